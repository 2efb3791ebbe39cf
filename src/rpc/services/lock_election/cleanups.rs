//! Proposes the deletions of the keys of failed calls, a few at a time.
//!
//! Thousands of calls can end together. Their proposals would delay other writes, or be refused and leave keys that block a lock.

use std::collections::VecDeque;

use crate::apply::envelope::{Cause, Kind};
use crate::node::ProposeError;
use crate::rpc::Core;

/// The most deletions that are proposed and not applied. That is about 5 ms of work.
const OPEN_MAX: usize = 512;
/// The limit on the waiting transactions. Further ones are proposed at once, if that is possible.
const WAITING_BYTES_MAX: usize = 32 << 20;

#[derive(Default)]
pub struct Cleanups {
    /// Encoded transactions.
    waiting: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The IDs of the proposals, oldest first.
    open: VecDeque<u64>,
}

impl Core {
    pub(super) fn queue_cleanup(&mut self, txn: Vec<u8>) {
        let cleanups = &mut self.locks.cleanups;
        if self.node.has_older_members() || cleanups.bytes + txn.len() > WAITING_BYTES_MAX {
            // Older members do not rewrite a key that they find (rule 2), so the cleanup is attempted only once, as in etcd.
            if let Ok(id) = self.propose_cleanup_txn(&txn)
                && self.node.has_older_members()
            {
                self.node.propose_only_once(id);
            }
            return;
        }
        cleanups.bytes += txn.len();
        cleanups.waiting.push_back(txn);
        self.propose_cleanups();
    }

    /// Proposes waiting deletions, as far as there is room.
    pub(crate) fn propose_cleanups(&mut self) {
        while let Some(txn) = self.locks.cleanups.waiting.pop_front() {
            let open = &mut self.locks.cleanups.open;
            while open.pop_front_if(|id| !self.node.is_proposal_open(*id)).is_some() {}
            // A late deletion is not safe once an older member has joined. The key then ends with its lease.
            if !self.node.has_older_members() {
                let result = (open.len() < OPEN_MAX).then(|| self.propose_cleanup_txn(&txn));
                match result {
                    None | Some(Err(ProposeError::TooManyRequests)) => {
                        return self.locks.cleanups.waiting.push_front(txn);
                    }
                    Some(Err(ProposeError::TooLarge)) => {}
                    Some(Ok(id)) => self.locks.cleanups.open.push_back(id),
                }
            }
            self.locks.cleanups.bytes -= txn.len();
            self.needs_turn = true;
        }
    }

    fn propose_cleanup_txn(&mut self, txn: &[u8]) -> Result<u64, ProposeError> {
        // Propose as root, because the caller may have lost its permissions meanwhile.
        let root = self.node.applier.auth.root();
        self.node.propose_because(root.as_ref(), Kind::Txn as u32, txn, Some(Cause::WaitEnded))
    }
}
