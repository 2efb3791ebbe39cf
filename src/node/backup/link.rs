//! A follower checks that it learns of commits promptly, because it may have to upload their times.
//!
//! A link with a steady delay has no silence. So the follower times linearizable reads. It does that before a write too,
//! because the link may recover while it carries the write. An entry that a read lacks was committed after that read began.

use super::marks::{LAG_MS, Marks};
use crate::node::Node;
use crate::raft::Term;

/// The time between two reads after a write, and without one.
const BUSY_MS: u64 = 100;
const IDLE_MS: u64 = 500;

#[derive(Default)]
pub(super) struct Link {
    read: Option<u64>,
    /// The monotonic time of the last read, and the applied index at that time.
    requested_ms: u64,
    requested: u64,
    /// The marks up to this index are judged.
    checked: u64,
    term: Term,
}

impl Link {
    /// Requests a read if one is due. Returns whether it has.
    pub fn check(&mut self, node: &mut Node, marks: &mut Marks) -> bool {
        let applied = node.applier.applied_index();
        // A read says nothing about the link to an earlier leader.
        if std::mem::replace(&mut self.term, node.raft.term()) != node.raft.term()
            && marks.has_any_after(self.checked)
        {
            self.doubt(node, marks);
        }
        let interval_ms = if marks.has_any_after(self.checked) { BUSY_MS } else { IDLE_MS };
        if self.read.is_some() {
            if node.now_ms > self.requested_ms + LAG_MS {
                self.doubt(node, marks);
            }
        } else if node.raft.is_leader() {
            self.checked = node.raft.commit_index().0;
        } else if node.raft.leader().is_some() && node.now_ms >= self.requested_ms + interval_ms {
            (self.read, self.requested_ms, self.requested) =
                (Some(node.read()), node.now_ms, applied);
            return true;
        }
        false
    }

    /// Takes the result of a linearizable read. Returns false if another part has requested it.
    pub fn read_done(
        &mut self,
        node: &Node,
        marks: &mut Marks,
        read: u64,
        is_confirmed: bool,
    ) -> bool {
        let is_own = self.read.take_if(|own| *own == read).is_some();
        match (is_own, is_confirmed) {
            (true, true) => self.checked = self.checked.max(self.requested),
            (true, false) => self.doubt(node, marks),
            _ => {}
        }
        is_own
    }

    fn doubt(&mut self, node: &Node, marks: &mut Marks) {
        marks.lagged_after(self.checked, node.now_ms + IDLE_MS + LAG_MS);
        self.checked = self.checked.max(node.applier.applied_index());
    }
}
