//! The files of an etcd member other than its database: the log, and up to etcd 3.5 the list of members.
//!
//! ```text
//! messages.rs   the protobuf messages in these files
//! log.rs        the files of the log: records, checksums, torn ends
//! entries.rs    converts log entries between etcd and ringd
//! members.rs    the list of members as etcd up to 3.5 stores it (the "v2 store")
//! replay.rs     finds the members by Raft's configuration
//! v2_keys.rs    finds keys of the v2 API
//! ```
//!
//! The files are untrusted: damage is an error with its offset, never a panic. Nothing here does I/O.

pub mod entries;
pub mod log;
pub mod members;
pub mod messages;
pub(crate) mod replay;
#[cfg(test)]
mod tests;
pub(crate) mod v2_keys;
