//! Background work: compaction, defragmentation, checkpoints and scrubbing.
//!
//! Under load, the work gets one slice per millisecond, and each slice is far shorter than that. When the node is idle,
//! slices run back to back. The work pauses before it dirties more pages than a checkpoint can write under load.
//!
//! Compaction is the exception: it keeps pace with the writes. For each change that is written during a compaction, it
//! processes 1.5 changes, in the same event-loop iteration if there are not too many. If its backlog exceeds a limit,
//! the server throttles writes until the compaction has caught up.

pub(super) mod checkpoint;
pub(super) mod compactor;
mod damage;
pub(super) mod defrag;
pub(super) mod periodic_checks;
mod store_io;

use crate::node::MemoryBudget;
use std::ops::Range;

use prost::Message;

use crate::apply::Applier;
use crate::apply::envelope::Kind;
use crate::node::Node;
use crate::node::Options;
use crate::node::integrity::scrub::{Scrub, ScrubCounts};
use crate::node::limits::COMPACTION_SLICE;
use crate::node::requests::prefetch::PageWait;
use crate::proto::etcdserverpb::CompactionRequest;
use crate::store::Corruption;
use checkpoint::CheckpointPolicy;
use compactor::Compactor;
use damage::Damage;
use defrag::{Defrag, DefragCounts};
use periodic_checks::PeriodicChecks;

/// Time without any applied log entry after which the node counts as idle. Background work, such as compaction, runs at
/// full speed on an idle node.
const IDLE_AFTER_MS: u64 = 50;
/// The most slices of a requested defragmentation in one turn. It gets one for each millisecond.
const AWAITED_SLICES_MAX: u64 = 8;
/// A requested defragmentation also waits for a compaction that begins this much later. Its client may have made that at another member.
const COMPACTION_LAG_MS: u64 = 1_000;
/// Lower and upper bound on the extra work that a running MVCC compaction does per event-loop iteration to keep up with
/// writes, in key versions. Between the bounds, the compaction processes as many versions as clients have just written.
/// Clients rarely write more than the upper bound in one iteration, and compacting that many takes a few milliseconds.
const COMPACTION_PACE: Range<u64> = 2_048..8_192;
/// Maximum backlog of a running MVCC compaction, in key versions, before the server throttles writes. Writes
/// during the compaction add to the backlog. The backlog is counted only up to twice this value, even if one entry
/// writes more keys.
const COMPACTION_BEHIND_MAX: u64 = 32_768;
/// Number of key versions for which a compaction loads missing store pages at once, although it processes fewer per step.
/// A disk serves many scattered reads together far faster than a few at a time.
const COMPACTION_AHEAD: usize = 512;
/// Threshold, in bytes, for the heap memory taken by outdated store pages that readers of older store versions still
/// need. Reaching the threshold triggers a store checkpoint.
const KEPT_BYTES_MAX: u64 = 96 << 20;

pub(super) struct Background {
    pub checkpoint: CheckpointPolicy,
    pub defrag: Defrag,
    /// The time of the first slice after the last request for a defragmentation.
    defrag_requested_ms: Option<u64>,
    /// The revision of the last compaction that this request waits for.
    defrag_after: i64,
    pub compactor: Compactor,
    pub checks: PeriodicChecks,
    /// Number of store operations in flight.
    pub store_ops_out: usize,
    /// Whether another thread is preallocating memory for dirty store pages (`Work::Memory`).
    pub is_preparing_memory: bool,
    scrub: Scrub,
    /// The next byte range of the store file for the background verification of page checksums. `poll_scrub` hands the
    /// range to the event loop, which reads it from disk before the checksums are verified.
    scrub_window: Option<Range<u64>>,
    last_slice_ms: u64,
    /// When the last entry was applied, or the member started.
    pub last_load_ms: u64,
    pace: Pace,
    /// The store pages that the compaction or the defragmentation is waiting for.
    pages: PageWait,
    /// Number of further key versions whose pages the compaction has already found in memory.
    compaction_probed: usize,
    damage: Damage,
}

/// Counts how much work an MVCC compaction has to do to keep up with concurrent writes.
#[derive(Default)]
struct Pace {
    /// Total number of key versions that puts and deletes had written at the last call of `step`.
    written: u64,
    /// Number of key versions that the compaction still has to process to catch up with concurrent writes.
    behind: u64,
}

impl Pace {
    /// Returns how many key versions the compaction has to process now. `written` is the total number of key versions
    /// that puts and deletes have written so far.
    fn step(&mut self, written: u64) -> u64 {
        // The counter restarts at 0 when a snapshot replaces the store.
        let new = written.saturating_sub(std::mem::replace(&mut self.written, written));
        // 1.5 old changes for each new one, so that the compaction gains on the writes.
        self.behind = (self.behind + new + new / 2).min(2 * COMPACTION_BEHIND_MAX);
        self.behind.min(new.clamp(COMPACTION_PACE.start, COMPACTION_PACE.end))
    }

    fn is_far_behind(&self) -> bool {
        self.behind > COMPACTION_BEHIND_MAX
    }
}

impl Background {
    pub fn new(options: &Options, now_ms: u64) -> Background {
        Background {
            checkpoint: CheckpointPolicy::new(now_ms),
            defrag: Defrag::new(options.defrag_threshold_percent, now_ms),
            defrag_requested_ms: None,
            defrag_after: 0,
            compactor: Compactor::new(options.retention, now_ms),
            checks: PeriodicChecks::default(),
            store_ops_out: 0,
            is_preparing_memory: false,
            scrub: Scrub::new(now_ms),
            scrub_window: None,
            last_slice_ms: now_ms,
            last_load_ms: now_ms,
            pace: Pace::default(),
            pages: PageWait::default(),
            compaction_probed: 0,
            damage: Damage::default(),
        }
    }

    /// Records that entries were applied, so the node is not idle.
    pub fn loaded(&mut self, now_ms: u64) {
        self.last_load_ms = now_ms;
    }

    /// Forgets the old store's running checkpoint and corrupt pages, after a snapshot has replaced that store.
    pub fn store_replaced(&mut self, now_ms: u64) {
        // A running checkpoint of the old store will never complete.
        self.checkpoint.finished(now_ms);
        self.damage = Damage::default();
    }

    pub(super) fn has_contradiction(&self) -> bool {
        self.damage.has_contradiction
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.damage.pages.is_empty()
    }

    fn is_idle(&self, now_ms: u64) -> bool {
        now_ms >= self.last_load_ms + IDLE_AFTER_MS
    }
}

impl Node {
    pub(in crate::node) fn auto_compact(&mut self, now_ms: u64) {
        let mvcc = &self.applier.mvcc;
        let (current, compacted) = (mvcc.current_revision(), mvcc.compact_revision());
        let leads = self.raft.is_leader() && self.has_store();
        if let Some(revision) = self.background.compactor.due(now_ms, current, compacted, leads) {
            let request = CompactionRequest { revision, physical: false };
            // If this fails, the next interval compacts these revisions too.
            let _ = self.propose(Kind::Compaction, &request.encode_to_vec());
        }
    }

    /// Runs one short step of background work, such as compaction, defragmentation or a checkpoint. Call it only after
    /// the watchers have been offered the events from the last `Node::turn`. Otherwise a compaction could remove events
    /// that the watchers have not seen.
    pub fn background(&mut self, now_ms: u64) -> Result<(), Corruption> {
        self.applier.store.let_go();
        if !self.has_store_file() {
            return Ok(());
        }
        self.update_corrupt_alarm();
        self.check_hashes();
        let idle = self.requests.proposals.len() == 0 && self.background.is_idle(now_ms);
        if self.applier.store.is_suspended() {
            // Nothing else may write until the entry ends.
            self.background.checkpoint.run(&mut self.applier.store, now_ms, idle);
            return Ok(());
        }
        self.keep_pace()?;
        let may_be_damaged = self.may_be_damaged();
        let background = &mut self.background;
        // Skip a corrupt store: changing it reads pages first, and a corrupt page found there ends the process.
        if (idle || now_ms > background.last_slice_ms) && !may_be_damaged {
            let passed_ms =
                now_ms - std::mem::replace(&mut background.last_slice_ms, now_ms).min(now_ms);
            let is_compacting = self.applier.mvcc.compaction_pending();
            if is_compacting && background.checkpoint.allows_background_work(&self.applier.store) {
                self.compact(COMPACTION_SLICE)?;
            }
            // Compaction goes first, because it frees the pages that a defragmentation can then fill. A client does not wait
            // for later ones, which may follow each other without a pause.
            let Background { defrag, defrag_requested_ms, defrag_after, .. } = &mut self.background;
            let (is_awaited, revisions) = (defrag.is_awaited(), self.applier.mvcc.revisions());
            if is_awaited
                && now_ms <= *defrag_requested_ms.get_or_insert(now_ms) + COMPACTION_LAG_MS
            {
                *defrag_after = revisions.compact;
            }
            if !is_compacting || (is_awaited && revisions.removed >= *defrag_after) {
                // A flood makes turns long, and must not take the share of a client that waits.
                let most = if is_awaited { AWAITED_SLICES_MAX } else { 1 };
                for _ in 0..passed_ms.clamp(1, most) {
                    self.defragment(now_ms, idle)?;
                }
            }
        }
        let store = &self.applier.store;
        let keeps_much =
            store.kept_bytes() >= self.memory_budget().share(KEPT_BYTES_MAX) && !store.is_durable();
        if keeps_much && !store.checkpoint_running() {
            self.background.checkpoint.request_run();
        }
        // A client would otherwise wait for up to twelve checkpoints of eight seconds.
        let is_awaited = self.background.defrag.has_client_at_checkpoint();
        self.background.checkpoint.run(&mut self.applier.store, now_ms, idle || is_awaited);
        Ok(())
    }

    /// Whether the store has known damage. After a restart, only this member's alarm tells of it. An alarm without a cause
    /// may be for damage too, so it counts until the scrubber has read everything.
    pub(crate) fn may_be_damaged(&self) -> bool {
        let (own, alarms) = (self.raft.id().0, &self.applier.alarms);
        self.background.is_damaged()
            || alarms.is_raised_by_checksum(own)
            || (alarms.is_raised_without_checksum(own) && self.background.scrub.counts.passes == 0)
    }

    /// Does extra work on a running MVCC compaction, so that the compaction keeps up with client writes. The work is
    /// proportional to the number of key versions just written. So a slow disk, by throttling the writes, also
    /// throttles the compaction.
    fn keep_pace(&mut self) -> Result<(), Corruption> {
        let mvcc = &self.applier.mvcc;
        let is_damaged = self.may_be_damaged();
        let pace = &mut self.background.pace;
        // Step even without a compaction, so that the next one does not start with a backlog of earlier writes.
        let changes = pace.step(mvcc.counts.changes);
        // On a full disk a checkpoint has to free pages first.
        let must_wait = self.applier.store.is_short_of_space();
        if !mvcc.compaction_pending() || must_wait || is_damaged {
            pace.behind = 0;
        } else if changes > 0 && self.compact(changes as usize)? {
            self.background.pace.behind -= changes;
        }
        Ok(())
    }

    /// Advances the MVCC compaction by up to `changes` key versions. Returns false, and does nothing, if the store
    /// pages for that step must first be loaded from disk.
    fn compact(&mut self, changes: usize) -> Result<bool, Corruption> {
        if self.background.compaction_probed < changes {
            let ahead = if self.is_cold() { changes.max(COMPACTION_AHEAD) } else { changes };
            if self.background_waits(|it| it.mvcc.try_compaction(&it.store, ahead)) {
                return Ok(false);
            }
            self.background.compaction_probed = ahead;
        }
        self.background.compaction_probed -= changes;
        self.background.checkpoint.compacted();
        self.applier.compact_step(changes)?;
        self.applier.commit()?;
        Ok(true)
    }

    /// Runs one step of defragmentation, unless the store pages for that step must first be loaded from disk.
    fn defragment(&mut self, now_ms: u64, idle: bool) -> Result<(), Corruption> {
        let Background { defrag, checkpoint, .. } = &self.background;
        let step =
            defrag.next_step().filter(|_| checkpoint.allows_background_work(&self.applier.store));
        if step.is_some_and(|step| self.background_waits(|it| step.try_on(&it.store))) {
            return Ok(());
        }
        let Background { defrag, checkpoint, .. } = &mut self.background;
        defrag.run(&mut self.applier, checkpoint, now_ms, idle)
    }

    /// Whether background work must wait for store pages. `dry_run` does the reads of its next step.
    fn background_waits(&mut self, dry_run: impl FnOnce(&Applier)) -> bool {
        // `waits_for_pages` borrows the whole node, so it works on a copy.
        let mut wait = self.background.pages;
        let waits = self.waits_for_pages(&mut wait, dry_run);
        self.background.pages = wait;
        waits
    }

    pub(super) fn background_deadline(&self, now_ms: u64) -> u64 {
        let background = &self.background;
        let store = &self.applier.store;
        let compacts = self.applier.mvcc.compaction_pending();
        let mut deadline = background.checkpoint.next_deadline(store, now_ms);
        deadline = deadline.min(background.scrub.next_deadline());
        // Each call of `background` frees only a bounded batch of pages.
        if store.is_letting_go() {
            return now_ms;
        }
        if !self.has_store_file() {
            return u64::MAX;
        }
        if store.is_suspended() {
            return deadline;
        }
        // A finished page load wakes the node. A deadline would only make it spin until then.
        let is_loading = self.is_loading(background.pages);
        if background.pace.behind > 0 && !is_loading {
            return now_ms;
        }
        if !self.may_be_damaged() && !is_loading {
            let works = compacts || background.defrag.is_moving();
            if works && self.background.checkpoint.allows_background_work(store) {
                let idle = self.requests.proposals.len() == 0 && background.is_idle(now_ms);
                let slice_ms = if idle { now_ms } else { background.last_slice_ms + 1 };
                deadline = deadline.min(slice_ms);
            }
        }
        deadline
    }

    /// Sets how many bytes of memory are free. A large store uses a part of them.
    pub fn set_memory(&mut self, bytes: u64) {
        self.background.checkpoint.set_memory(bytes);
    }

    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn set_spill_bytes(&mut self, bytes: u64) {
        self.background.checkpoint.spill_bytes = bytes;
    }

    #[cfg(feature = "internals")]
    pub(crate) fn never_postpone_checkpoints(&mut self) {
        self.background.checkpoint.postponed_ms_max = 0;
    }

    pub(crate) fn memory_budget(&self) -> MemoryBudget {
        self.background.checkpoint.memory
    }

    pub(crate) fn set_memory_budget(&mut self, budget: MemoryBudget) {
        self.background.checkpoint.memory = budget;
        if budget.is_tight() {
            self.applier.store.release_memory();
        }
    }

    /// Whether pages get dirty faster than the disk writes them, or keys are written faster than a running MVCC
    /// compaction can follow.
    pub(in crate::node) fn is_store_choked(&self) -> bool {
        let background = &self.background;
        background.pace.is_far_behind() || background.checkpoint.is_choked(&self.applier.store)
    }

    /// Whether dirty pages exceed the hard limit, at which all writes stall. A leader then also rejects the
    /// proposals that followers forward, and they retry later.
    pub(crate) fn is_overrun(&self) -> bool {
        self.background.checkpoint.is_overrun(&self.applier.store)
    }

    /// Requests a defragmentation. Returns a ticket number; `defragmented(ticket)` tells when the work has finished.
    pub fn start_defragment(&mut self) -> u64 {
        self.background.defrag_requested_ms = None;
        self.background.defrag.request_run()
    }

    pub fn defragmented(&self, ticket: u64) -> bool {
        // A corrupt store is never defragmented, so do not keep the caller waiting.
        self.background.defrag.is_past(ticket) || self.may_be_damaged()
    }

    pub fn defrag_counts(&self) -> DefragCounts {
        self.background.defrag.counts
    }

    pub fn scrub_counts(&self) -> ScrubCounts {
        self.background.scrub.counts
    }

    /// Begins shutdown with a final checkpoint, so that the next start need not replay the log.
    pub fn stop(&mut self) {
        self.background.checkpoint.hurry();
        self.flush_backup();
    }

    /// Whether shutdown may complete: the final store checkpoint is durable, or a full disk or a corrupt store prevents
    /// it; and the backup has the last entries, or cannot take them.
    pub fn is_stopped(&self) -> bool {
        let settled = self.background.checkpoint.is_settled(&self.applier.store);
        (settled || self.background.is_damaged() || !self.has_store_file())
            && self.is_backup_flushed()
    }

    /// If the background verification of page checksums is due, queues a disk read of the next byte range of the store
    /// file, and returns that range.
    pub(super) fn schedule_scrub(&mut self, now_ms: u64) -> Option<Range<u64>> {
        if !self.has_store_file() {
            return None;
        }
        let window = self.background.scrub.window(&self.applier.store, now_ms)?;
        self.background.scrub_window = Some(window.clone());
        Some(window)
    }

    pub(super) fn poll_scrub(&mut self) -> Option<Range<u64>> {
        self.background.scrub_window.take()
    }

    /// Verifies the page checksums in the part of the store file that was just read for background verification.
    pub(super) fn handle_scrub(&mut self, now_ms: u64) {
        if let Err(corruption) = self.background.scrub.verify(&self.applier.store, now_ms) {
            self.report_damage(corruption);
        }
    }
}
