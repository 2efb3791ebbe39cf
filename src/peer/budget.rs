//! Limits the memory that incomplete messages take on all peer connections together.
//!
//! Connections are closed instead of paused: paused ones could wait for each other, and a heartbeat must never wait.
//! The connections on which a cluster depends are never closed for the budget.

use std::collections::BTreeMap;

use super::limits::{MESSAGE_OVERHEAD_BYTES, RECEIVING_BYTES_FREE, RECEIVING_BYTES_MAX};
use super::{End, Inbound, Links};
use crate::node::Node;
use crate::raft::NodeId;

/// Who is sending on a peer connection: the leader, another member, or an unknown peer. This decides whether a partly
/// received message on that connection counts towards the memory limit for receive buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    /// The peer is the current leader. The leader may send very large messages, because its log can contain entries
    /// larger than this member's `--max-request-bytes`.
    Leader,
    /// A member of the cluster that is not the leader.
    Member,
    Unknown,
}

/// Describes the partly received message on one peer connection: its size so far and its sender.
#[derive(Clone, Copy, Debug)]
pub(super) struct Receiving {
    pub end: End,
    pub bytes: usize,
    pub sender: Sender,
    /// Whether the partly received message is an HTTP request in etcd's peer protocol. Only an unverified header names
    /// the sender of an HTTP request, so any number of connections can pretend to come from the same member.
    pub is_request: bool,
    pub is_etcd: bool,
}

/// Lists the peer connections that have buffered more than `RECEIVING_BYTES_FREE` of a partly received message. Only
/// these connections can count towards the memory limit for receive buffers.
pub(super) fn receiving(
    node: &Node,
    links: &Links,
    accepted: &BTreeMap<u64, Inbound>,
) -> Vec<Receiving> {
    let dialled = links.connections_up().map(|(id, outbound)| {
        (End::Dialled(id), (outbound.receiving_bytes(), Some(id.member), outbound.is_etcd()))
    });
    let accepted = accepted.iter().map(|(number, it)| (End::Accepted(*number), it.receiving()));
    let sender = |from: Option<NodeId>| match from {
        Some(_) if from == node.raft().leader() => Sender::Leader,
        Some(from) if node.applier.cluster.member(from.0).is_some() => Sender::Member,
        _ => Sender::Unknown,
    };
    let counted = dialled.chain(accepted).filter(|(_, (bytes, ..))| *bytes > RECEIVING_BYTES_FREE);
    let describe = |(end, (bytes, from, is_etcd))| {
        let is_request = is_etcd && matches!(end, End::Accepted(_));
        Receiving { end, bytes, sender: sender(from), is_request, is_etcd }
    };
    counted.map(describe).collect()
}

#[derive(Default)]
pub(super) struct Budget {
    /// The size and age of the partly received message on each connection. The `usize` is the number of bytes buffered
    /// at the last call of `check`. The `u64` is the value of the call counter `checks` when the message was first
    /// seen, so a lower value means an older message.
    seen: BTreeMap<End, (usize, u64)>,
    checks: u64,
}

impl Budget {
    /// Returns the connections to close so that partly received messages stay within their memory limit. The
    /// connections whose messages began earliest are chosen first.
    pub fn check(&mut self, mut all: Vec<Receiving>, request_bytes_max: usize) -> Vec<End> {
        self.checks += 1;
        let since = |it: &Receiving| match self.seen.get(&it.end) {
            // A buffer only grows within one message, so a smaller size means that a new message has begun.
            Some((bytes, since)) if *bytes <= it.bytes => *since,
            _ => self.checks,
        };
        all.sort_by_key(since);
        self.seen = all.iter().map(|it| (it.end, (it.bytes, since(it)))).collect();

        let usual_max = request_bytes_max + MESSAGE_OVERHEAD_BYTES;
        // Entries in etcd's protocol are decoded on arrival, which can take many times their size.
        let is_refused =
            |it: &Receiving| it.is_etcd && it.sender != Sender::Leader && it.bytes > usual_max;
        let mut closed: Vec<End> =
            all.extract_if(.., |it| is_refused(it)).map(|it| it.end).collect();
        all.retain(|it| match it.sender {
            // Requests are never exempt: any number of connections can claim to come from the leader.
            _ if it.is_request => true,
            Sender::Leader => false,
            Sender::Member => it.bytes > usual_max,
            Sender::Unknown => true,
        });
        let mut total: usize = all.iter().map(|it| it.bytes).sum();
        for it in all {
            if total <= RECEIVING_BYTES_MAX + usual_max {
                break;
            }
            total -= it.bytes;
            closed.push(it.end);
        }
        closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST_BYTES_MAX: usize = 3 << 19;

    fn receiving(number: u64, sender: Sender, mib: usize) -> Receiving {
        let end = End::Accepted(number);
        Receiving { end, bytes: mib << 20, sender, is_request: false, is_etcd: false }
    }

    #[test]
    fn oldest_large_sender_is_disconnected_when_receive_buffers_exceed_the_limit() {
        let mut budget = Budget::default();
        let mut all = vec![receiving(1, Sender::Leader, 500), receiving(9, Sender::Unknown, 30)];
        all.extend((100..200).map(|number| receiving(number, Sender::Member, 2)));
        assert_eq!(budget.check(all.clone(), REQUEST_BYTES_MAX), []);
        all.insert(0, receiving(3, Sender::Member, 30));
        assert_eq!(budget.check(all.clone(), REQUEST_BYTES_MAX), []);
        all.insert(0, receiving(2, Sender::Unknown, 30));
        assert_eq!(budget.check(all, REQUEST_BYTES_MAX), [End::Accepted(9)]);
    }

    #[test]
    fn only_the_leader_may_send_large_messages_in_etcds_protocol() {
        let of_etcd =
            |number, sender, mib| Receiving { is_etcd: true, ..receiving(number, sender, mib) };
        let all = vec![
            of_etcd(1, Sender::Leader, 100),
            of_etcd(2, Sender::Member, 3),
            of_etcd(3, Sender::Member, 4),
        ];
        assert_eq!(Budget::default().check(all, REQUEST_BYTES_MAX), [End::Accepted(3)]);
    }
}
