//! How members talk: the bytes of what they say, and one link to each other member.
//!
//! A member dials every other one and sends on the connections that it has dialled. On them it receives the answer to
//! the greeting, pongs and, from version 2 on, messages of a member that has no connection of its own to this one,
//! because it cannot dial it or does not know its address yet. There are three connections to each member, one for
//! each [`Class`](crate::node::Class): a *lane*. So an urgent message waits for nothing: not for entries
//! in the same queue, not for a megabyte that a socket's buffer already holds, and not for the
//! retransmission of a packet of another lane. One connection with frames cut into pieces would
//! keep the order of what has not been given to the kernel, and nothing else. The price is four
//! more sockets to each member.
//!
//! ```text
//! limits.rs  every bound
//! budget.rs  the memory of incomplete messages on all connections
//! frame.rs   frames: head, checksums, and finding them again in what arrives
//! codec.rs   what members say, in bytes
//! hello.rs   who is there: greeting, its answers, the list of members
//! claims.rs  to which history each end of a connection belongs
//! queue.rs   what waits to be sent
//! lane.rs    one connection to a member: back-off, greeting, pings
//! inbound.rs one connection from a member
//! links.rs   all lanes to all members
//! probe.rs   whether a leader that refuses connections has ended
//! transport.rs the lanes and the accepted connections together
//! etcd/      the protocol of etcd members, which is spoken with those who do not know this one
//! golden/    the bytes of each version of the protocol, held by tests
//! ```
//!
//! Invariants: bytes from the network never panic, and cost no more memory than has arrived; a
//! message reaches the node only from a connection that was greeted by a member of this cluster.
//! Messages of one class arrive in the order in which they were sent, or not at all. There is one exception: the
//! first messages on a new connection from here may overtake earlier ones on a connection from there.
//!
//! Knows no sockets, names or clocks: what is to be dialled is handed out, the time is an argument.

mod budget;
mod claims;
mod codec;
pub mod etcd;
mod frame;
#[cfg(test)]
mod golden;
mod hello;
mod inbound;
mod lane;
pub mod limits;
mod links;
mod probe;
mod queue;
#[cfg(test)]
mod tests;
mod transport;
#[cfg(test)]
mod versions;

pub use hello::{Hello, Identity, Listing, Query, Refusal, Roster, VERSION};
pub use inbound::{Arrived, Inbound, StateOf};
pub use lane::{Counters, Lane, State};
pub use links::{Dial, Event, LaneId, Links};
pub use transport::{Effect, End, Measure, Transport};

/// What makes a connection useless. One line each, to be logged.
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
    /// It is to be dialled again and spoken to as etcd does.
    #[error("the other end is an etcd member")]
    Etcd,
    #[error("an etcd member has answered with HTTP status {0}")]
    Status(u16),
    #[error("the etcd member has ended its stream")]
    Ended,
}

impl PeerError {
    /// The version in which to greet again after this answer to a greeting of `greeted`; `minimum` is the oldest that
    /// will do. It is older each time, so this ends.
    fn older_version(&self, greeted: u16, minimum: u16) -> Option<u16> {
        match self {
            PeerError::Refused(Refusal::Version(theirs)) => {
                (minimum..greeted).contains(theirs).then_some(*theirs)
            }
            _ => None,
        }
    }
}
