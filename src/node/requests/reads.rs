//! Linearizable reads: each waits for its read index, and then until that index is applied.

use crate::node::{Node, Output};
use crate::raft::LogIndex;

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

    /// The ID and the index of each read that the leader has confirmed, and that waits for entries to be applied.
    pub(crate) fn confirmed_reads(&self) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        self.requests.reads.iter().map(|(read, index)| (*read, index.0))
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
            || self.rejoining_read_done(read, is_confirmed)
    }
}
