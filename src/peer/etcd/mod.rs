//! etcd's peer protocol, for clusters with both etcd and ringd members.
//!
//! etcd uses HTTP/1.1. Each member opens two streams to every other member and receives on them. It sends single
//! messages and snapshots with POST. ringd tries its own protocol first; an etcd member responds with an HTTP error,
//! and ringd then falls back to this protocol. On inbound connections, the first bytes identify the protocol.
//!
//! ```text
//! limits.rs     all limits
//! http.rs       HTTP/1.1 headers and bodies
//! chunks.rs     reassembles fields that are split across reads
//! stream.rs     the frames of both streams
//! translate.rs  converts between etcd's and ringd's messages
//! outbound.rs   an outbound connection to an etcd member
//! client.rs     requests to an etcd member: leases, hashes, snapshots
//! inbound.rs    an inbound connection from an etcd member
//! requests.rs   requests that need the node: leases, hashes, promotions
//! endpoints.rs      simple GET endpoints: members, versions
//! ```
//!
//! Invariants: network input never causes a panic, and memory is allocated only for bytes that have arrived. This
//! module knows no Raft rules: it tells the node which peers are etcd members, and the node handles etcd's differences
//! (`src/node/cluster/etcd_interop.rs`).

mod chunks;
mod client;
mod decode;
mod endpoints;
mod http;
mod inbound;
pub mod limits;
mod outbound;
mod requests;
mod stream;
#[cfg(test)]
mod tests;
mod translate;

pub use client::Ends;
pub use endpoints::{LocalState, MembersQuery};
pub use inbound::EtcdInbound;
pub use outbound::EtcdOutbound;
pub use requests::{ASKER, KeysOf, connection_of};

pub use super::compat::etcd::*;

/// Whether a connection's first bytes are the start of an HTTP/1.1 request.
pub fn is_request(first: &[u8]) -> bool {
    [&b"GET "[..], b"POST ", b"HEAD ", b"PUT "].iter().any(|method| first.starts_with(method))
}

/// Whether a connection's first bytes are the start of an HTTP/1.1 response.
pub fn is_response(first: &[u8]) -> bool {
    first.starts_with(b"HTTP/1.")
}
