//! The peer transport: the wire protocol, and the connections to the other members.
//!
//! A member dials every other member and sends on these outbound connections. It receives handshake responses and pongs
//! on them. From version 2 on it also receives messages there from a peer that cannot dial this member or does not know
//! its address yet.
//!
//! There are three connections to each member, one per [`Class`](crate::node::Class), which fields named `lane` hold.
//! An urgent message therefore never waits behind queued entries, a megabyte in a socket buffer, or another
//! connection's retransmitted packet. Multiplexing one connection could only prioritise data that has not reached the
//! kernel yet. The cost is four more sockets per member.
//!
//! ```text
//! limits.rs    all limits
//! budget.rs    the memory budget for incomplete messages on all connections
//! frame.rs     framing: header, checksums and reassembly
//! codec.rs     the wire format of messages
//! hello.rs     the handshake and the member list query
//! reports.rs   the exchange of reports in a cluster that manages or repairs itself
//! claims.rs    which cluster history each end of a connection belongs to
//! queue.rs     the send queue
//! outbound.rs  one outbound connection: backoff, handshake, pings
//! inbound.rs   one inbound connection
//! links.rs     the outbound connections to all members
//! probe.rs     detects whether a leader that refuses connections has exited
//! transport.rs outbound and inbound connections together
//! etcd/        etcd's peer protocol, used with etcd members
//! golden/      the bytes of each protocol version, checked by tests
//! ```
//!
//! Invariants: network input never causes a panic, and memory is allocated only for bytes that have arrived. A message
//! reaches the node only after a handshake with a member of this cluster. Messages of one class arrive in order or not
//! at all, with one exception: the first messages on a new outbound connection may overtake earlier ones that were sent
//! on an inbound connection.
//!
//! This module uses no sockets, DNS or clocks: the caller does the dialling and passes in the time.

mod budget;
mod claims;
mod codec;
mod compat;
pub mod etcd;
mod frame;
#[cfg(test)]
mod golden;
mod hello;
mod inbound;
pub mod limits;
mod links;
mod outbound;
mod probe;
mod queue;
pub(crate) mod reports;
#[cfg(test)]
mod tests;
mod transport;
#[cfg(test)]
mod versions;

pub use compat::*;
pub use hello::{Hello, Identity, Listing, Query, Refusal, Roster, VERSION};
pub use inbound::{Inbound, InboundEvent, SnapshotInfo};
pub use links::{Dial, Event, Links, OutboundId};
pub use outbound::{Counters, Outbound, State};
pub use transport::{Effect, End, Measurement, Transport};

/// An error that closes a peer connection. Each variant displays as a single line, for the server log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("the other side does not use ringd's peer protocol")]
    NotRingd,
    #[error("a frame is damaged: {0}")]
    Frame(&'static str),
    #[error("a message of kind {kind} is malformed")]
    Malformed { kind: u8 },
    #[error("a frame of kind {kind} is not allowed here")]
    OutOfPlace { kind: u8 },
    #[error("refused: {0}")]
    Refused(Refusal),
    #[error("no message for {0} ms")]
    Silent(u64),
    /// The peer turned out to be an etcd member. The caller must reconnect with etcd's protocol.
    #[error("the other end is an etcd member")]
    Etcd,
    #[error("an etcd member has answered with HTTP status {0}")]
    Status(u16),
    #[error("the etcd member has ended its stream")]
    Ended,
}

impl PeerError {
    /// Returns the protocol version with which to retry the handshake, if this error is a refusal in which the peer
    /// named an older version. The named version must be at least `minimum`, and lower than the version that was just
    /// offered (`greeted`). Each retry thus uses a lower version, so the retries end.
    fn older_version(&self, greeted: u16, minimum: u16) -> Option<u16> {
        match self {
            PeerError::Refused(Refusal::Version(theirs)) => {
                (minimum..greeted).contains(theirs).then_some(*theirs)
            }
            _ => None,
        }
    }
}
