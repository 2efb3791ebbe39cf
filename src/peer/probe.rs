//! Distinguishes a leader whose process has exited from an interrupted network path.
//!
//! In both cases the leader's connections close and new ones are refused. But a restarting proxy or a reloading
//! firewall also affects the paths to the other voters. So the leader counts as exited only if a quorum of voters is
//! unaffected: this member has stayed connected to them since before it lost the leader, and they accept a new
//! connection now. The probe redials the snapshot connection, which is idle between followers.

use super::Links;
use super::outbound::State;
use crate::node::{Class, Node};
use crate::raft::NodeId;

pub(super) struct Probe {
    pub leader: NodeId,
    /// The voters to which this member opens new connections in order to test the network, after the leader has refused
    /// a connection. If enough of these voters accept, the network works, so the leader's process must have exited.
    witnesses: Vec<NodeId>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Pending,
    Ended,
    Unproven,
}

impl Probe {
    /// Starts checking whether the leader's process has exited, after the leader's host refused a connection. To rule
    /// out a network fault, the check opens new connections to the voters that are still connected. Returns `None` if
    /// those voters and this member are too few to form a majority.
    pub fn begin(links: &mut Links, node: &Node, leader: NodeId, now_us: u64) -> Option<Probe> {
        // A proxy restart breaks the other connections too, so one that is newer than the loss proves nothing.
        let lost_us = links.lost_us(leader);
        let is_unaffected = |id: &NodeId| {
            let Some(State::Up { since_us }) = links.state(*id, Class::Urgent) else {
                return false;
            };
            since_us <= lost_us && links.is_up(*id, Class::Bulk)
        };
        let voters = node.applier.cluster.voters().map(|voter| NodeId(voter.id));
        let witnesses: Vec<NodeId> = voters.filter(is_unaffected).collect();
        if !is_majority(node, witnesses.len()) {
            return None;
        }
        for id in &witnesses {
            // A firewall may let established connections through and refuse only new ones, so test with a new one.
            links.dial_again(*id, Class::Bulk, now_us);
        }
        Some(Probe { leader, witnesses })
    }

    pub fn judge(&mut self, links: &Links, node: &Node) -> Verdict {
        self.witnesses.retain(|id| {
            let is_idle = matches!(links.state(*id, Class::Bulk), Some(State::Idle { .. }));
            // `dial_again` also leaves the connection idle until the next tick, which is not a failure.
            let has_failed = is_idle && !links.is_reconnecting(*id, Class::Bulk);
            !has_failed && links.is_up(*id, Class::Urgent)
        });
        let is_back =
            [Class::Urgent, Class::Data, Class::Bulk].map(|it| links.is_up(self.leader, it));
        let accepted = self.witnesses.iter().filter(|id| links.is_up(**id, Class::Bulk)).count();
        if is_back.contains(&true) || !is_majority(node, self.witnesses.len()) {
            Verdict::Unproven
        } else if is_majority(node, accepted) {
            Verdict::Ended
        } else {
            Verdict::Pending
        }
    }
}

/// Whether this member and `others` other voters together form a majority of the cluster's voters. This member counts
/// only if it is a voter itself.
fn is_majority(node: &Node, others: usize) -> bool {
    others + usize::from(!node.is_learner()) > node.applier.cluster.voters().count() / 2
}
