//! Committed versions, and the read views that pin them.

use super::meta::Roots;
use super::page::TxnId;
use std::sync::Arc;

/// The version of the store that a commit produced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    pub txn: TxnId,
    pub mark: u64,
    pub roots: Roots,
}

/// An unchanging, committed version of the store. Its pages are not overwritten while this value or a clone exists.
/// Read it through [`Store::view_at`](super::Store::view_at).
#[derive(Clone)]
pub struct ReadView {
    pub(super) root: Arc<Committed>,
    /// Identifies the store that this read view belongs to.
    pub(super) store: Arc<()>,
}

impl ReadView {
    /// The applied Raft log index of the commit that this read view shows.
    pub fn mark(&self) -> u64 {
        self.root.mark
    }

    pub fn txn(&self) -> TxnId {
        self.root.txn
    }
}
