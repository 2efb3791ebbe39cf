//! Linearizable reads: each waits for its read index, and then until that index is applied.

use std::collections::BTreeSet;

use crate::apply::attached;
use crate::node::{Node, Output};
use crate::raft::{EntryKind, LogIndex};

/// Searching this many bytes of small operations takes a few milliseconds.
const SEARCHED_BYTES_MAX: usize = 4 << 20;

impl Node {
    /// Requests a linearizable read and returns its ID. The ID appears later in `Output::reads`, or in
    /// `Output::lost_reads` if the read has to be retried.
    pub fn read(&mut self) -> u64 {
        self.requests.last_read += 1;
        if self.raft.read_index(self.requests.last_read).is_err() {
            // Report the failure through `Output`, so that the caller has only one way to retry.
            self.requests.lost_reads.push(self.requests.last_read);
        }
        self.requests.last_read
    }

    /// The ID of the next read. IDs grow with the time of the request.
    pub(crate) fn next_read(&self) -> u64 {
        self.requests.last_read + 1
    }

    /// The newest read that only waits for committed entries of the log, and the leases to which those attach keys.
    /// `None` if they change a permission, or are too many to tell.
    pub(crate) fn leases_attached_before_read(&self) -> Option<(u64, BTreeSet<i64>)> {
        let mut reads = self.requests.reads.iter().rev();
        let &(read, index) = reads.find(|(_, index)| *index <= self.raft.commit_index())?;
        let (mut leases, mut bytes) = (BTreeSet::new(), 0);
        let mut next = self.applier.applied_index() + 1;
        for entry in self.raft.unapplied().take_while(|entry| entry.index <= index) {
            next += u64::from(entry.index.0 == next);
            if entry.kind == EntryKind::Normal {
                bytes += attached::collect(&entry.data, &mut leases)?;
            }
            if bytes > SEARCHED_BYTES_MAX {
                return None;
            }
        }
        // A snapshot may stand for some of the entries.
        (next > index.0).then_some((read, leases))
    }

    pub(in crate::node) fn serve_reads(&mut self, output: &mut Output) {
        for read in std::mem::take(&mut self.requests.lost_reads) {
            if !self.own_read_done(read, false) {
                output.lost_reads.push(read);
            }
        }
        let applied = LogIndex(self.applier.applied_index());
        while let Some((read, _)) = self.requests.reads.pop_front_if(|(_, index)| *index <= applied)
        {
            if !self.own_read_done(read, true) {
                output.reads.push(read);
            }
        }
        if !self.requests.reads.is_empty() {
            self.renew_before_backlog();
        }
    }

    /// Handles the result of a read that the node has requested for itself. Returns false for a client's read.
    fn own_read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        self.lease_read_done(read, is_confirmed)
            || self.backup_read_done(read, is_confirmed)
            || self.stranger_read_done(read, is_confirmed)
    }
}
