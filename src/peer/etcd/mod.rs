//! etcd's protocol between members, for clusters in which some members are etcd's.
//!
//! etcd speaks HTTP/1.1. Each member asks every other one for two streams, on which it receives, and sends single
//! messages and snapshots with POST. ringd's own protocol is tried first: an etcd member answers it with an HTTP error,
//! and is then spoken to as described here. A member that dials is known by its first bytes.
//!
//! ```text
//! limits.rs     every bound
//! http.rs       heads and bodies of HTTP/1.1
//! pieces.rs     finds fields again in what arrives in pieces
//! stream.rs     the frames of both streams
//! translate.rs  etcd's messages as ringd's, and back
//! dialled.rs    a stream that this member has asked for
//! asks.rs       requests to an etcd member: about leases, for hashes, with the state
//! served.rs     a connection that an etcd member has dialled
//! questions.rs  what only the node can answer: leases, hashes, promotions
//! pages.rs      what an etcd member asks for: members, versions
//! ```
//!
//! Invariants: bytes from the network never panic, and cost no more memory than has arrived. Nothing here knows Raft's
//! rules: the node is told what a member is, and takes care of what etcd does differently (`src/node/foreign.rs`).

mod asks;
mod decode;
mod dialled;
mod http;
pub mod limits;
mod pages;
mod pieces;
mod questions;
mod served;
mod stream;
#[cfg(test)]
mod tests;
mod translate;

pub use asks::Ends;
pub use dialled::Dialled;
pub use pages::{MembersQuery, Told};
pub use questions::{ASKER, KeysOf, connection_of};
pub use served::Served;

/// Whether a connection that begins so is made by a client of HTTP/1.1.
pub fn is_request(first: &[u8]) -> bool {
    [&b"GET "[..], b"POST ", b"HEAD ", b"PUT "].iter().any(|method| first.starts_with(method))
}

/// Whether these are the first bytes of an answer of HTTP/1.1.
pub fn is_answer(first: &[u8]) -> bool {
    first.starts_with(b"HTTP/1.")
}
