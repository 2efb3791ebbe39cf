//! The files of an etcd member other than its database: the WAL and, up to etcd 3.5, the member list.
//!
//! ```text
//! messages.rs   the protobuf messages in these files
//! log.rs        the WAL files: records, checksums, torn writes
//! entries.rs    converts log entries between etcd and ringd
//! members.rs    the list of members as etcd up to 3.5 stores it (the "v2 store")
//! replay.rs     determines the members from Raft's configuration
//! v2_keys.rs    finds keys of the v2 API
//! ```
//!
//! The files are untrusted: corruption gives an error with its offset, never a panic. This module does no I/O.

mod compat;
pub mod entries;
pub mod log;
pub mod members;
pub mod messages;
pub(crate) mod replay;
#[cfg(test)]
mod tests;
pub(crate) mod v2_keys;
