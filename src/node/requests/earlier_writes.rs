//! Finds the keys that pending writes may change. The entries are scanned only on demand, and each about twice.

use crate::apply::waiting_changes::SEARCHED_OPERATIONS;
use crate::apply::written_keys::WrittenKeys;
use crate::mvcc::Interval;
use crate::node::Node;

/// The writes in the log and in this member's proposals. Some may have been applied since.
pub(super) struct EarlierWrites {
    keys: WrittenKeys,
    /// The last searched entry, and the last searched proposal.
    index: u64,
    id: u64,
    /// The search is dropped once this index is applied. Until then, the log holds most of its entries anyway.
    until: u64,
}

impl Node {
    /// Whether an unapplied entry or an open proposal of this member may write a key in one of `intervals`.
    pub(crate) fn may_change<'k>(
        &mut self,
        mut intervals: impl Iterator<Item = Interval<'k>>,
    ) -> bool {
        let (applied, last) = (self.applier.applied_index(), self.raft.last_index().0);
        let new =
            || EarlierWrites { keys: WrittenKeys::default(), index: applied, id: 0, until: last };
        let writes = self.requests.earlier_writes.get_or_insert_with(new);
        let entries = self.raft.unapplied_after(writes.index).map(|it| &it.data);
        // The proposals of a leader are in its log.
        let proposals =
            self.requests.proposals.entries_after(writes.id).filter(|_| !self.raft.is_leader());
        let (reader, mut budget) =
            (self.applier.mvcc.reader(self.applier.store.view()), SEARCHED_OPERATIONS);
        for entry in entries.chain(proposals) {
            if writes.keys.has_any() {
                break;
            }
            writes.keys.add(entry, &reader, &mut budget);
        }
        (writes.index, writes.id) = (last, self.requests.next_id);
        intervals.any(|it| writes.keys.overlaps(it))
    }

    #[inline]
    pub(super) fn drop_earlier_writes(&mut self) {
        self.requests.earlier_writes.take_if(|it| it.until <= self.applier.applied_index());
    }
}
