//! Applies committed entries in batches, and reports each outcome for the request that waits for it.

use crate::apply::{Slices, envelope};
use crate::node::limits::{
    APPLY_BYTES_MAX, APPLY_COST_MAX, APPLY_ENTRIES_MAX, APPLY_ENTRIES_MIN, APPLY_LATE_MS,
    APPLY_SHARE,
};
use crate::node::{Lap, Node, Output, Stopwatch};
use crate::raft::{Entry, EntryKind, LogIndex};
use crate::store::Corruption;

impl Node {
    /// The store's revision after the entry `index`, if the last turn has applied it.
    pub(crate) fn revision_after(&self, index: u64) -> Option<i64> {
        let revisions = &self.requests.revisions;
        revisions.binary_search_by_key(&index, |it| it.0).ok().map(|at| revisions[at].1)
    }

    /// Applies one batch of committed entries. Returns whether the batch ended with a configuration change.
    pub(in crate::node) fn apply_committed(
        &mut self,
        now_ms: u64,
        output: &mut Output,
    ) -> Result<bool, Corruption> {
        self.applier.free_garbage();
        let (mut applied, mut bytes, mut total_cost) = (0, 0, 0);
        let mut cost_max = self.applier.store.cost() + self.requests.batch_cost;
        let bytes_max =
            APPLY_BYTES_MAX * self.requests.batch_cost as usize / APPLY_COST_MAX as usize;
        // Split large batches, so that the first clients get their responses and send again while the rest is applied.
        let open = self.requests.proposals.len().max(self.requests.committed.len());
        let most = (open / APPLY_SHARE).clamp(APPLY_ENTRIES_MIN, APPLY_ENTRIES_MAX);
        // The batch ends with a suspended entry. Otherwise a series of them would leave no moment for a checkpoint.
        let most = if self.applier.store.is_suspended() { 1 } else { most };
        let (mut is_changed, mut requests) = (false, None);
        // Set for each batch, because the level may have risen, or a snapshot may have replaced the applier.
        self.applier.mvcc.set_compression(self.may_compress());
        self.applier.mvcc.share_responses(open);
        let dated_to = self.date_commits();
        let offered = self.applier.mvcc.current_revision();
        let is_held = self.waits_for_checkpoint();
        while !is_changed
            && !is_held
            && self.has_applicable_entry()
            && let Some(entry) = self.requests.committed.pop_front()
        {
            // A compaction of this batch's revisions starts a new one, so that watchers get their events first.
            let cost = self.applier.store.cost();
            let is_enough = applied >= most || bytes >= bytes_max || cost >= cost_max;
            let is_later = dated_to.is_some_and(|last| entry.index > last);
            // A backup must not end between a revocation and its grant.
            let is_enough = is_enough && !self.applier.auth.is_replacing();
            if is_enough
                || (applied > 0 && (is_later || envelope::compacts_after(&entry.data, offered)))
            {
                self.requests.committed.push_front(entry);
                break;
            }
            if self.applier.applied_index() == 0 {
                // The log of an etcd cluster begins with entries that add its initial members.
                self.applier.forget_members()?;
            }
            let term_before = self.applier.applied_term();
            let lap = self.start_lap();
            let outcome = match entry.kind {
                EntryKind::Normal => {
                    let Some(outcome) = self.apply_request(&entry, now_ms)? else {
                        self.background.loaded(now_ms);
                        self.background.checkpoint.applied_slice();
                        self.requests.entry_cost += self.applier.store.cost() - cost;
                        self.requests.committed.push_front(entry);
                        break;
                    };
                    if !entry.data.is_empty() {
                        requests =
                            Some((requests.map_or(entry.term, |(term, _)| term), entry.index));
                    }
                    outcome
                }
                EntryKind::ConfChange => {
                    is_changed = true;
                    self.integrity.outlines.renew();
                    self.apply_change(&entry)?
                }
            };
            applied += 1;
            bytes += entry.data.len();
            if self.applier.note_term(term_before, outcome.id)? {
                // A peer must learn of the term before it can get a snapshot with it.
                self.renew_status();
            }
            self.integrity.checksums.add(&self.applier);
            self.requests.revisions.push((entry.index.0, self.applier.mvcc.current_revision()));
            let earlier = std::mem::take(&mut self.requests.entry_cost);
            let estimate = self.applier.store.cost() - cost;
            let excess = lap.excess(estimate);
            cost_max = cost_max.saturating_sub(excess);
            total_cost += earlier + estimate;
            self.report_outcome(outcome, (earlier + estimate + excess, entry.index.0), output);
        }
        if applied > 0 {
            self.background.loaded(now_ms);
            self.background.checkpoint.applied(bytes, total_cost, now_ms);
            // Commit once per batch, not per entry. The applied index is part of the same transaction.
            // A suspended entry has committed those before it.
            if !self.applier.store.is_suspended() {
                self.applier.commit()?;
            }
            requests.inspect(|requests| self.mark_backup_time(*requests, bytes));
            let index = self.applier.applied_index();
            self.raft.applied(LogIndex(index));
            self.requests.polls.raise_highest(index);
            if is_changed {
                self.count_log_as_known();
            }
            self.compact_log();
            self.drop_earlier_writes();
            if self.requests.replays_to.take_if(|last| *last <= index).is_some() {
                self.background.checkpoint.replayed();
            }
        }
        self.requests.backlog.remove_to(self.applier.applied_index());
        Ok(is_changed)
    }

    /// Whether the next committed entry has had some of its slices.
    pub(crate) fn is_in_long_entry(&self) -> bool {
        self.requests.entry_cost > 0
    }

    /// How long the oldest committed entry has waited, if it is late and needs only the processor.
    pub(crate) fn late_apply_ms(&self) -> Option<u64> {
        let waited_ms = self.now_ms.saturating_sub(self.requests.backlog.since_ms()?);
        (waited_ms >= APPLY_LATE_MS && self.can_apply()).then_some(waited_ms)
    }

    /// Whether the next committed entry can be applied without waiting for the disk.
    pub(in crate::node) fn can_apply(&self) -> bool {
        self.has_applicable_entry() && !self.waits_for_checkpoint()
    }

    fn has_applicable_entry(&self) -> bool {
        let store = &self.applier.store;
        if store.is_suspended() {
            let waits = store.is_spilling() || self.background.checkpoint.needs_spill(store);
            // A snapshot from the leader drops the waiting entries.
            return !waits && !self.requests.committed.is_empty();
        }
        self.requests.committed.front().is_some_and(|entry| {
            !self.entry_waits_for_pages(entry.index) && !self.waits_for_streams(entry)
        }) && !self.holds_replay()
            && !self.is_store_final()
    }

    /// Whether `entry` may take rights, and must wait until the streams have been checked for earlier losses.
    #[inline]
    fn waits_for_streams(&self, entry: &Entry) -> bool {
        self.is_stream_check_behind()
            && entry.kind == EntryKind::Normal
            && envelope::may_lower_rights(&entry.data)
            // A backup must not end between a revocation and its grant, or before its last entries.
            && !self.applier.auth.is_replacing()
            && !self.is_backup_stopping()
    }

    #[inline]
    pub(crate) fn is_stream_check_behind(&self) -> bool {
        self.applier.auth.losses.is_check_behind()
    }

    /// Sets the work on one entry in a turn. Without a driver for the store's writes, it must be unlimited.
    pub(crate) fn set_slices(&mut self, slices: Slices) {
        self.requests.slices = slices;
    }

    /// Sets the cost at which a batch of entries ends. Its limit on bytes changes in proportion.
    pub(crate) fn set_batch_cost(&mut self, cost: u64) {
        self.requests.batch_cost = cost.min(APPLY_COST_MAX);
    }

    pub(crate) fn set_stopwatch(&mut self, stopwatch: Stopwatch) {
        self.requests.stopwatch = stopwatch;
    }

    /// Begins to measure some work.
    #[inline]
    pub(crate) fn start_lap(&mut self) -> Lap {
        self.requests.stopwatch.start()
    }

    /// Makes every write that can pause do so after work of this `cost`, or after this many `decoded_parts`.
    #[cfg(feature = "internals")]
    pub(crate) fn slice_all_writes(&mut self, cost: u64, decoded_parts: usize) {
        self.set_slices(Slices { decoded_parts, compared_keys: 3, weight_min: 0, cost });
    }

    /// Whether log replay at startup has to pause, because it dirties store pages faster than the disk writes them.
    pub(in crate::node) fn holds_replay(&self) -> bool {
        self.background.checkpoint.holds_replay(&self.applier.store)
    }
}
