//! Decides when a checkpoint makes the store durable, and how fast it writes.
//!
//! When: often enough to keep log replay short and dirty pages bounded, but rarely enough that a hot page is written
//! once for many changes. The best time depends on the workload. If keys are added, each page is written only once
//! anyway, so checkpoints start early and few pages stay dirty. If the same pages change repeatedly, a later checkpoint
//! saves writes, which is worth the memory.
//!
//! How fast: the log has priority on the disk. Checkpoint writes delay the next log write, so they are spread over
//! seconds: evenly over time, or faster if pages get dirty faster. Clients do not wait for a checkpoint unless the disk
//! cannot keep up. In that case the server accepts only as much as the checkpoint has written, so it slows down to the
//! speed of the disk, write by write, instead of stalling at a limit.
//!
//! Log replay at startup is different: there are no clients to protect or to throttle. It runs at CPU speed, and would
//! otherwise keep all pages that it changes in memory. So it begins checkpoints sooner, writes them at full speed, and
//! pauses when it gets ahead of them.
//!
//! The thresholds are those for a large [`MemoryBudget`].

use crate::node::MemoryBudget;
use crate::store::Store;
use crate::store::limits::KEPT_BYTES_MIN;

/// Threshold for telling a workload that adds keys from one that overwrites them; checkpoints begin earlier when keys
/// are added. A workload counts as adding keys if at most 1/`REWRITTEN_SHARE` of the dirty pages are modified copies of
/// pages on disk.
const REWRITTEN_SHARE: u64 = 16;
const NEW: Bounds = Bounds { begin: 40 << 20, at_once: 32 << 20, total: 72 << 20 };
const CHANGED: Bounds = Bounds { begin: 104 << 20, at_once: 40 << 20, total: 144 << 20 };
/// Size in bytes above which a store counts as large, and may keep more dirty pages in memory. Random writes to a large
/// B-tree rarely hit the same page, unless many pages stay dirty. The limits on dirty pages rise by a quarter of the
/// store's bytes beyond this size, but by at most `EXTRA_BYTES_MAX`.
const LARGE_BYTES: u64 = 1 << 30;
const EXTRA_BYTES_MAX: u64 = 768 << 20;
/// How many more bytes of pages may get dirty after the server has begun to throttle writes. This margin is for
/// open proposals, for a few cheap writes, and for proposals that other members forward.
const OVERRUN_BYTES: u64 = 24 << 20;
/// Time between two checkpoints of a changed store, unless its load is heavy or light.
const INTERVAL_MS: u64 = 10_000;
/// Under a light load, a checkpoint comes up to this much later. It would write the same few pages each time, which adds
/// up to as many bytes as the log writes.
const POSTPONED_MS_MAX: u64 = 170_000;
/// The load is light while log replay would have less than this many bytes of entries, and of pages to load.
const LIGHT_BYTES: u64 = 8 << 20;
/// The same for the cost of applying those entries. Small entries can be expensive without changing any page.
const LIGHT_COST: u64 = 100_000_000;
/// A checkpoint begins once entries of this many bytes were applied since the last one began, and writes at full speed
/// after half as many more. This limits the time and the memory of log replay. Dirty pages are no measure of it: an update that is stored as
/// a difference dirties far fewer bytes than its entry has.
const REPLAY_BYTES: u64 = 96 << 20;
/// Retry interval for a checkpoint that failed because the disk was full.
const RETRY_MS: u64 = 1_000;
/// Time over which the disk writes of one checkpoint are spread while clients are writing.
const SPREAD_MS: u64 = 8_000;
/// Time over which the disk writes of one checkpoint are spread while no client is writing.
const SPREAD_IDLE_MS: u64 = 500;
/// A checkpoint of at most this many bytes is written at full speed, because it is too small to delay WAL writes.
const SMALL_BYTES: u64 = 1 << 20;
/// Interval at which a rate-limited checkpoint checks whether it may issue its next disk write.
const PACE_MS: u64 = 2;
/// Maximum bytes of store pages on the heap before writers have to wait. It counts dirty pages, and outdated pages that
/// readers still need.
const HEAP_BYTES_MAX: u64 = 384 << 20;
/// Compaction and defragmentation pause when this many bytes of pages have become dirty during a running checkpoint, so
/// that they do not slow down clients.
const BACKGROUND_DIRTY_BYTES: u64 = 64 << 20;

/// A suspended entry waits for a spill at this many bytes of dirty pages.
const SPILL_BYTES: u64 = CHANGED.total;
/// An entry that changes its spilled pages again may keep that many more, up to this share of the memory budget.
const RESPILLED_SHARE: u64 = 5;

/// Three thresholds on the bytes of dirty store pages: one starts a checkpoint, one makes the checkpoint write at full
/// speed, and one throttles clients. The thresholds are just large enough for checkpoints to run back to back; larger
/// ones would waste memory.
#[derive(Clone, Copy)]
struct Bounds {
    /// A checkpoint begins at this many dirty bytes.
    begin: u64,
    /// A running checkpoint writes at full speed once this many bytes of pages have become dirty since it began. Below
    /// this threshold, its speed rises in proportion to those bytes.
    at_once: u64,
    /// Clients have to wait for the disk while more than this many bytes are dirty. Pages that the running checkpoint
    /// has not written yet count as dirty.
    total: u64,
}

pub struct CheckpointPolicy {
    pub memory: MemoryBudget,
    not_before_ms: u64,
    due_ms: u64,
    demanded: bool,
    /// The highest ticket number whose checkpoint has begun. Each checkpoint request (`request_run`) gets the next
    /// ticket number.
    begun: u64,
    /// The highest ticket number whose checkpoint has ended: the checkpoint is durable, or had nothing to write. Each
    /// checkpoint request (`request_run`) gets the next ticket number.
    ended: u64,
    wanted: u64,
    started_ms: u64,
    /// The time of the last event-loop iteration.
    turn_ms: u64,
    /// Rate limit of the running checkpoint: the total bytes that it may have submitted to the disk by now.
    allowed_bytes: u64,
    hurry: bool,
    /// Until the store is durable up to this applied index, checkpoints begin immediately and write at full speed.
    hurry_mark: u64,
    /// The applied index that the most recently started checkpoint makes durable.
    begun_mark: u64,
    /// Bytes of the entries that were applied since the most recent checkpoint began.
    applied_bytes: u64,
    /// The cost of applying those entries.
    applied_cost: u64,
    /// When the last entry was applied.
    applied_ms: u64,
    /// Whether a compaction has freed pages since the most recent checkpoint began. Only checkpoints make them reusable.
    has_compacted: bool,
    /// Only tests use a value other than [`POSTPONED_MS_MAX`].
    pub postponed_ms_max: u64,
    /// Whether the running checkpoint writes mostly newly allocated pages, rather than modified copies of pages on
    /// disk.
    writes_new_pages: bool,
    /// During log replay at startup: the bytes of dirty pages at which a checkpoint begins, unless the normal threshold
    /// is lower. `None` outside of replay.
    replay_bytes: Option<u64>,
    /// A large store may keep extra dirty pages in memory, beyond the normal limits. This is the maximum of that
    /// allowance, in bytes.
    extra_max: u64,
    /// A large store may keep extra dirty pages in memory, beyond the normal limits. This is the size of that allowance
    /// when the last checkpoint began, in bytes. The allowance does not fall below it during that checkpoint.
    extra_at_begin: u64,
    /// Size in bytes above which a store counts as large, and may keep more dirty pages in memory. Only tests use a
    /// value other than [`LARGE_BYTES`].
    large_bytes: u64,
    /// Only tests use a value other than [`SPILL_BYTES`].
    pub spill_bytes: u64,
    /// Whether a slice of an entry has run since the last spill began.
    has_new_slice: bool,
    /// The bytes of spilled pages that the suspended entry has modified again.
    respilled_bytes: u64,
}

impl CheckpointPolicy {
    pub fn new(now_ms: u64) -> CheckpointPolicy {
        CheckpointPolicy {
            memory: MemoryBudget::default(),
            not_before_ms: now_ms,
            due_ms: now_ms + INTERVAL_MS,
            demanded: false,
            begun: 0,
            ended: 0,
            wanted: 0,
            started_ms: now_ms,
            turn_ms: now_ms,
            allowed_bytes: 0,
            hurry: false,
            hurry_mark: 0,
            begun_mark: 0,
            applied_bytes: 0,
            applied_cost: 0,
            applied_ms: 0,
            has_compacted: false,
            postponed_ms_max: POSTPONED_MS_MAX,
            writes_new_pages: true,
            replay_bytes: None,
            extra_max: 0,
            extra_at_begin: 0,
            large_bytes: LARGE_BYTES,
            spill_bytes: SPILL_BYTES,
            has_new_slice: false,
            respilled_bytes: 0,
        }
    }

    pub fn applied_slice(&mut self) {
        self.has_new_slice = true;
    }

    /// Whether a suspended entry must wait until its pages are written. On a full disk it goes on in memory, because it may
    /// be the deletion that frees space.
    pub fn needs_spill(&self, store: &Store) -> bool {
        self.has_new_slice
            && store.is_suspended()
            && !store.is_short_of_space()
            && store.dirty_bytes()
                >= self.memory.share(self.spill_bytes)
                    + self.extra(store)
                    + self.respilled_bytes.min(self.memory.limit_bytes / RESPILLED_SHARE)
    }

    /// Records that entries of `bytes` bytes were applied at this `cost`.
    pub fn applied(&mut self, bytes: usize, cost: u64, now_ms: u64) {
        self.applied_bytes += bytes as u64;
        self.applied_cost += cost;
        self.applied_ms = now_ms;
    }

    pub fn compacted(&mut self) {
        self.has_compacted = true;
    }

    /// Sets how much memory the process may use. A large store may use up to an eighth of it for extra dirty pages.
    pub fn set_memory(&mut self, bytes: u64) {
        self.extra_max = (bytes / 8).min(EXTRA_BYTES_MAX);
    }

    /// Returns how many bytes of dirty pages a large store may keep in memory beyond the normal limits. The allowance
    /// helps only when writes modify pages that are already on disk, so it is at most four times the bytes of those
    /// modified pages.
    fn extra(&self, store: &Store) -> u64 {
        let by_size = store.extent_bytes().saturating_sub(self.large_bytes) / 4;
        let now = by_size
            .min(self.extra_max)
            .min(self.memory.limit_bytes / 8)
            .min(4 * store.rewritten_bytes());
        // The pages of a running checkpoint were admitted under the earlier bounds. Lowering them now would stall
        // writers.
        if store.checkpoint_running() { now.max(self.extra_at_begin) } else { now }
    }

    /// Whether compaction and defragmentation may run now. They have to pause while too many store pages are dirty, or
    /// while a checkpoint must first free space on a full disk.
    pub fn allows_background_work(&self, store: &Store) -> bool {
        let is_low_on_space = store.is_short_of_space()
            && store.extent_bytes() + SLICE_RESERVE_BYTES > store.file_len();
        // The file cannot grow, so wait for the pages that this checkpoint frees.
        if is_low_on_space && store.checkpoint_running() {
            return false;
        }
        let bound = if store.checkpoint_running() { BACKGROUND_DIRTY_BYTES } else { CHANGED.begin };
        new_dirty_bytes(store) < self.share(store, bound) + self.extra(store) / 2
    }

    /// Switches to the checkpoint rules for log replay at startup, until `replayed` is called. Checkpoints then write
    /// at full speed, and one begins at the latest when `dirty_bytes` bytes of pages are dirty.
    pub fn replay(&mut self, dirty_bytes: u64) {
        self.replay_bytes = Some(dirty_bytes);
    }

    pub fn replayed(&mut self) {
        self.replay_bytes = None;
    }

    /// Whether log replay at startup has to pause until a checkpoint has written some of the dirty pages. Replay never
    /// pauses on a full disk, because the member must finish it to serve the deletions that free space. The replayed
    /// entries already fitted into the store before the restart.
    pub fn holds_replay(&self, store: &Store) -> bool {
        let bound = self.replay_bytes.map(|bytes| self.memory.share(bytes + bytes / 2));
        let is_ahead = bound.is_some_and(|bytes| store.dirty_bytes() >= bytes);
        is_ahead && !store.is_short_of_space()
    }

    /// Whether the server should throttle writes, because pages get dirty faster than the disk writes them,
    /// or the log gets too far ahead of the running checkpoint.
    pub fn is_choked(&self, store: &Store) -> bool {
        self.is_beyond(store, 0) || self.applied_bytes > self.applied_bytes_max(store)
    }

    /// Returns how many bytes of entries may have been applied since the running checkpoint began. The limit rises as the
    /// checkpoint is written, so that writers slow down evenly.
    fn applied_bytes_max(&self, store: &Store) -> u64 {
        // On a full disk, clients must be able to delete.
        let is_awaited = store.durable_mark() < self.begun_mark && !store.is_short_of_space();
        let Some(progress) = store.checkpoint_progress().filter(|_| is_awaited) else {
            return u64::MAX;
        };
        let percent = (progress.handed_out_bytes * 100 / progress.total_bytes.max(1)).min(100);
        self.memory.share(REPLAY_BYTES + REPLAY_BYTES / 2 * percent / 100)
    }

    /// Whether dirty pages exceed the hard limit, at which all writes stall. Below it, writes are only throttled.
    pub fn is_overrun(&self, store: &Store) -> bool {
        self.is_beyond(store, OVERRUN_BYTES)
    }

    /// Whether committed entries must wait for the running checkpoint. The pages that readers keep do not count, because
    /// no client may stop the member. On a full disk, the next entry may be the one that frees space.
    pub fn holds_entries(&self, store: &Store, hold_bytes: Option<u64>) -> bool {
        store.checkpoint_running()
            && !store.is_short_of_space()
            && store.dirty_bytes()
                > hold_bytes.unwrap_or_else(|| self.total(store) + 2 * OVERRUN_BYTES)
    }

    /// Returns how many more bytes of store pages may get dirty before client writes have to wait for the disk.
    pub fn dirty_headroom_bytes(&self, store: &Store) -> u64 {
        self.total(store).saturating_sub(store.dirty_bytes())
    }

    fn is_beyond(&self, store: &Store, more: u64) -> bool {
        let dirty = store.dirty_bytes();
        dirty > self.total(store) + more
            || dirty + store.kept_bytes() > self.heap_bytes_max(store) + more
    }

    /// On a full disk, only deletions and compactions can free dirty pages, so a small budget must not throttle them.
    fn share(&self, store: &Store, full_bytes: u64) -> u64 {
        if store.is_short_of_space() { full_bytes } else { self.memory.share(full_bytes) }
    }

    /// The pages of readers get less room while memory is tight. They would displace the page cache, which the checkpoint that
    /// frees them needs.
    fn heap_bytes_max(&self, store: &Store) -> u64 {
        if store.is_short_of_space() {
            return HEAP_BYTES_MAX + self.extra(store);
        }
        let kept = self.memory.client_share((HEAP_BYTES_MAX - CHANGED.total) as usize) as u64;
        self.memory.share(CHANGED.total) + kept + self.extra(store)
    }

    /// Returns the current limit on dirty store pages, in bytes. Above it, client writes have to wait for the disk.
    fn total(&self, store: &Store) -> u64 {
        // If no checkpoint is running, one is about to begin or the disk is full.
        let Some(progress) = store.checkpoint_progress() else {
            return self.heap_bytes_max(store);
        };
        let total = self.bounds(store).total;
        // A single entry can go far beyond the bound. Then the bound is raised by the part of the excess that is not
        // written yet, so that other writers do not wait for all of it.
        let beyond = progress.total_bytes.saturating_sub(total);
        if beyond == 0 || !progress.writing {
            return total;
        }
        let left = progress.total_bytes.saturating_sub(progress.handed_out_bytes);
        // The product of two byte counts can overflow 64 bits.
        let share = u128::from(beyond) * u128::from(left) / u128::from(progress.total_bytes);
        total + share as u64
    }

    /// Returns the amounts of dirty pages at which a checkpoint starts, speeds up and throttles clients, for the
    /// current workload. The amounts are low if most dirty pages are newly allocated. They are higher if many are
    /// modified copies of pages on disk. The pages of a running checkpoint count too.
    fn bounds(&self, store: &Store) -> Bounds {
        let is_new = match store.checkpoint_running() {
            // The bounds must not fall during a checkpoint, so this does not compare with the growing dirty bytes.
            true => self.writes_new_pages && store.rewritten_bytes() <= NEW.total / REWRITTEN_SHARE,
            false => is_mostly_new(store),
        };
        let (full, extra) = if is_new { (NEW, 0) } else { (CHANGED, self.extra(store)) };
        Bounds {
            begin: self.memory.share(full.begin) + extra / 2,
            at_once: self.memory.share(full.at_once) + extra / 2,
            total: self.share(store, full.total) + extra,
        }
    }

    /// Requests a checkpoint that begins after this call. Returns a ticket number; `is_past(ticket)` tells when that
    /// checkpoint is durable.
    pub fn request_run(&mut self) -> u64 {
        self.demanded = true;
        self.wanted += 1;
        self.wanted
    }

    /// Requests the final checkpoint at shutdown, and lets checkpoints write at full speed from now on.
    pub fn hurry(&mut self) {
        self.hurry = true;
        self.request_run();
    }

    /// Makes checkpoints run at full disk speed until the store is durable up to the log index `mark`. The entries up
    /// to `mark` must already be applied, and their store transaction committed.
    pub fn hurry_to(&mut self, mark: u64) {
        self.hurry_mark = self.hurry_mark.max(mark);
    }

    fn is_urgent(&self, store: &Store) -> bool {
        store.durable_mark() < self.hurry_mark
    }

    /// Whether a checkpoint is running that will make the store durable up to the applied index `mark`.
    pub fn is_running_to(&self, store: &Store, mark: u64) -> bool {
        store.checkpoint_running() && !store.is_spilling() && self.begun_mark >= mark
    }

    /// Whether the checkpoint for which `request_run` returned `ticket` is durable.
    pub fn is_past(&self, ticket: u64) -> bool {
        self.ended >= ticket
    }

    /// Whether all requested checkpoints are durable, or impossible because the disk is full.
    pub fn is_settled(&self, store: &Store) -> bool {
        self.ended >= self.wanted || store.is_short_of_space()
    }

    /// Begins a checkpoint if one is due, or advances the running one. With `idle`, it writes as fast as without clients.
    pub fn run(&mut self, store: &mut Store, now_ms: u64, idle: bool) {
        // With one batch for each iteration, a flood that makes them long would make a fast disk seem slow.
        let passed_ms = now_ms.saturating_sub(std::mem::replace(&mut self.turn_ms, now_ms));
        // A leader throttles writes to the speed of its own checkpoints, so a follower that is further behind must be faster.
        let is_far_behind = self.is_beyond(store, OVERRUN_BYTES / 3);
        store.allow_batches(if is_far_behind { usize::MAX } else { passed_ms as usize });
        if !store.is_suspended() {
            self.respilled_bytes = 0;
        } else if self.needs_spill(store) {
            // A running checkpoint must end first.
            self.allowed_bytes = u64::MAX;
            if !store.checkpoint_running() {
                self.respilled_bytes += store.begin_spill();
                self.has_new_slice = false;
            }
        }
        if store.checkpoint_running() {
            return self.pace(store, now_ms, idle);
        }
        // A checkpoint must contain whole transactions, or the data would not match its applied index.
        if now_ms < self.not_before_ms || store.has_uncommitted() || !self.is_due(store, now_ms) {
            return;
        }
        self.demanded = false;
        self.due_ms = now_ms + INTERVAL_MS;
        self.started_ms = now_ms;
        self.allowed_bytes = 0;
        // This checkpoint covers only the tickets issued so far. Later ones wait for the next checkpoint.
        self.begun = self.wanted;
        self.begun_mark = store.committed_mark();
        (self.applied_bytes, self.applied_cost, self.has_compacted) = (0, 0, false);
        self.writes_new_pages = is_mostly_new(store);
        self.extra_at_begin = self.extra(store);
        store.set_kept_bytes_min(self.memory.share(KEPT_BYTES_MIN));
        if store.begin_checkpoint() {
            self.pace(store, now_ms, idle);
        } else {
            // Nothing has changed since the last one.
            self.ended = self.begun;
        }
    }

    /// Whether memory is tight, and a checkpoint would free much of it by writing the pages that readers keep.
    fn keeps_too_much(&self, store: &Store) -> bool {
        self.memory.is_tight() && store.kept_bytes() >= 2 * self.memory.share(KEPT_BYTES_MIN)
    }

    fn is_due(&self, store: &Store, now_ms: u64) -> bool {
        let changed = !store.is_durable();
        // On a full disk, new writes can only use the pages that a checkpoint frees.
        let is_low_on_space =
            store.is_short_of_space() && store.dirty_bytes() > store.reserve_bytes() / 2;
        let dirty = store.dirty_bytes();
        let begin = self.bounds(store).begin;
        let many = dirty >= self.replay_bytes.map_or(begin, |it| self.memory.share(it).min(begin))
            || self.applied_bytes >= self.memory.share(REPLAY_BYTES)
            || self.keeps_too_much(store);
        let is_time = now_ms >= self.periodic_ms(store);
        self.demanded || (changed && (many || is_low_on_space || self.is_urgent(store) || is_time))
    }

    /// The time of the next checkpoint, unless there is a reason for an earlier one. A light load postpones it only while the
    /// entries keep coming.
    fn periodic_ms(&self, store: &Store) -> u64 {
        let is_light = self.applied_bytes.max(store.dirty_bytes()) < LIGHT_BYTES
            && self.applied_cost < LIGHT_COST
            && !self.has_compacted
            && !store.is_short_of_space();
        let latest_ms = self.due_ms + if is_light { self.postponed_ms_max } else { 0 };
        (self.applied_ms + INTERVAL_MS).clamp(self.due_ms, latest_ms)
    }

    fn pace(&mut self, store: &Store, now_ms: u64, idle: bool) {
        let Some(progress) = store.checkpoint_progress() else { return };
        // Pacing protects the latency of clients. At shutdown, in replay and on a full disk, finishing soon matters
        // more.
        let hurry = self.hurry || self.replay_bytes.is_some() || store.is_short_of_space();
        let is_urgent = self.is_urgent(store) || self.keeps_too_much(store);
        if hurry || is_urgent || progress.total_bytes <= SMALL_BYTES {
            self.allowed_bytes = u64::MAX;
            return;
        }
        let spread_ms = if idle { SPREAD_IDLE_MS } else { SPREAD_MS };
        let total = progress.total_bytes;
        let by_time = total * (now_ms - self.started_ms).min(spread_ms) / spread_ms;
        let Bounds { at_once, total: bound, .. } = self.bounds(store);
        // A large checkpoint leaves less room below the total bound, so it must finish sooner. The minimum keeps the
        // divisor above 0.
        let at_once = at_once.min(bound.saturating_sub(total)).max(SMALL_BYTES);
        let new = new_dirty_bytes(store).min(at_once);
        let by_load = (u128::from(total) * u128::from(new) / u128::from(at_once)) as u64;
        let replay_bytes = self.memory.share(REPLAY_BYTES);
        let by_log =
            total * ((2 * self.applied_bytes).min(replay_bytes) >> 20) / (replay_bytes >> 20);
        self.allowed_bytes = self.allowed_bytes.max(by_time).max(by_load).max(by_log);
        // Once clients are waiting for the disk, pacing would only prolong their wait.
        if self.allowed_bytes >= total || self.is_choked(store) {
            // The total is an estimate.
            self.allowed_bytes = u64::MAX;
        }
    }

    /// Whether the rate limit on checkpoint writes allows the store to start its next disk operation.
    pub fn permits(&self, store: &Store) -> bool {
        let progress = store.checkpoint_progress();
        progress.is_none_or(|progress| {
            !progress.writing || progress.handed_out_bytes < self.allowed_bytes
        })
    }

    pub fn finished(&mut self, now_ms: u64) {
        self.ended = self.begun;
        self.due_ms = now_ms + INTERVAL_MS;
    }

    /// Records that a full disk has aborted the running checkpoint, and schedules a retry after `RETRY_MS`. Callers
    /// that have requested a checkpoint keep waiting.
    pub fn postponed(&mut self, now_ms: u64) {
        self.begun = self.ended;
        self.not_before_ms = now_ms + RETRY_MS;
        self.demanded = true;
    }

    pub fn next_deadline(&self, store: &Store, now_ms: u64) -> u64 {
        if store.checkpoint_running() {
            // If an operation is permitted, its completion wakes the node. Only pacing needs a timer.
            return if self.permits(store) { u64::MAX } else { now_ms + PACE_MS };
        }
        if store.is_suspended() {
            return if self.needs_spill(store) { now_ms } else { u64::MAX };
        }
        let changed = !store.is_durable();
        let due = if self.demanded || (changed && self.is_urgent(store)) {
            0
        } else if changed {
            self.periodic_ms(store)
        } else {
            u64::MAX
        };
        due.max(self.not_before_ms)
    }
}

/// Bytes that became dirty since the running checkpoint began, or all dirty bytes if none is running.
fn new_dirty_bytes(store: &Store) -> u64 {
    let pinned = store.checkpoint_progress().map_or(0, |progress| {
        if progress.writing {
            progress.total_bytes.saturating_sub(progress.handed_out_bytes)
        } else {
            0
        }
    });
    store.dirty_bytes().saturating_sub(pinned)
}

/// Whether the dirty pages are mostly newly allocated, rather than modified copies of pages that are already on disk.
fn is_mostly_new(store: &Store) -> bool {
    store.rewritten_bytes() <= new_dirty_bytes(store) / REWRITTEN_SHARE
}

/// Bytes of growth that the store file must allow for one step of compaction or defragmentation. With less room on a
/// full disk, that work waits until the running checkpoint has freed pages.
const SLICE_RESERVE_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests;
