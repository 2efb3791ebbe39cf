//! Members tell each other in their statuses which times their clocks repeat, because the next leader may have missed a jump.

use super::clock_record::Period;
use super::{Backup, Stage, propose_nothing};
use crate::node::{Node, Status};
use crate::raft::NodeId;

impl Backup {
    /// Forgets the jumps before `index`, up to which another member has uploaded.
    pub(super) fn drop_jumps_before(&mut self, node: &Node, index: u64) {
        // Release 0.3.0 records no jumps.
        if !node.earlier_members().is_empty() {
            let repeated = self.marks.jumps.repeated(node.unix_ms());
            self.marks.jumps.keep(&repeated, node.unix_ms());
        }
        self.marks.drop_jumps_before(index);
    }
}

impl Node {
    pub(in crate::node) fn repeated_times(&self) -> Vec<Period> {
        self.backup.as_ref().map_or_else(Vec::new, |it| it.marks.jumps.repeated(self.unix_ms()))
    }

    pub(in crate::node) fn recorded_times(&self) -> Vec<Period> {
        self.backup.as_ref().map_or_else(Vec::new, |it| it.marks.jumps.recorded(self.unix_ms()))
    }

    pub(in crate::node) fn recorded_for_ms(&self) -> u64 {
        self.backup.as_ref().map_or(0, |it| it.marks.jumps.remaining_ms())
    }

    /// Takes the times from a peer's status. Call it before the status is stored.
    pub(in crate::node) fn learn_times(&mut self, from: NodeId, status: &Status) {
        if status.repeated_times.is_empty() {
            return;
        }
        // This process has seen the later jumps of a shared clock itself.
        let is_first = !self.has_had_status(from);
        self.with_backup(|backup, node| {
            // If only a follower has seen a jump, the two members do not share a clock.
            let may_apply =
                is_first || backup.status.clock_jumps > 0 || node.raft.leader() == Some(from);
            let jumps = &mut backup.marks.jumps;
            let is_new = may_apply && jumps.keep(&status.recorded_times, node.unix_ms());
            let is_adopted = is_first && jumps.adopt(&status.repeated_times, node.unix_ms());
            if may_apply {
                jumps.keep_for(status.recorded_for_ms);
            }
            if !is_new && !is_adopted {
                return;
            }
            tracing::warn!(
                remote_peer_id = %format_args!("{:x}", from.0),
                "another member's clock was set back; the backup may refuse the times that it repeats"
            );
            if matches!(backup.stage, Stage::Uploading(_)) {
                backup.annotate_earlier_jumps(node, node.unix_ms());
                // The annotation applies only to the states after its index.
                propose_nothing(node);
            }
        });
    }
}
