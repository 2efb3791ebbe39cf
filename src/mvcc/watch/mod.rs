//! The watch hub. Every watcher is a cursor into the shared, revision-ordered history.
//!
//! Nothing is queued per watcher. A *synced* watcher receives the events of each new batch of revisions
//! ([`live_delivery`]). A watcher is *unsynced* if it started in the past or its stream was full. It keeps the revision
//! to resume from, and catches up in bounded steps ([`catch_up`]).
//!
//! Invariants:
//! - A synced watcher has been offered every event up to `notified`, and an unsynced one every event below its `next`.
//!   So each event is sent once, in order, and in whole revisions.
//! - A progress notification is never ahead of the events: it carries `notified`, and goes only to synced watchers.
//! - A call reads, buffers and sends a bounded amount, however large a revision is. A compaction waits until the revisions that
//!   it removes have been offered.
//! - A [`WatcherSlot`] always identifies the same watcher. Using the slot of a removed watcher has no effect, and that
//!   watcher's responses can be told apart from those of a later watcher at the same index.
//!
//! The hub knows nothing of gRPC. A `Sink` accepts events, and reports which streams are ready for more.

mod catch_up;
mod catch_up_job;
mod events;
mod groups;
mod intervals;
mod large_response;
mod live_delivery;
#[cfg(test)]
mod tests;

use std::num::NonZeroU32;

use bytes::Bytes;
use slab::Slab;

use super::changes::Change;
use crate::mutants::{self, Mutant};
use catch_up::CatchUp;
use groups::{GroupId, Groups};
use live_delivery::LiveDelivery;

pub use catch_up_job::Backlog;
pub use groups::KeyRange;
pub use large_response::LongEvents;

/// Limits on work and memory, chosen so that each call that delivers watch events takes a millisecond or two.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Maximum work that one call spends on reading changes and matching them to watchers. The function [`work`] gives
    /// the cost of one change.
    work: usize,
    /// Maximum bytes that one call sends. Each response adds [`RESPONSE_COST_BYTES`].
    sent_bytes: usize,
    /// Maximum number of calls for which one batch of live events delays later revisions. The watchers that have not got
    /// it by then become unsynced.
    late_calls: usize,
    /// A scan sends its events once its watchers together would get this many bytes. They then count as heavy.
    round_bytes: usize,
    /// The memory at which a buffer of events is full. Further events are read again while they are sent.
    buffer_bytes: usize,
    /// Maximum number of queued unsynced watchers that one call of `catch_up` examines to see whether they can start
    /// catching up.
    checks: usize,
    /// Once this many bytes of events are buffered, they are sent at the next revision boundary.
    read_bytes: usize,
    /// Maximum size in bytes of a watch response that is encoded in one call. It also limits the buffer of unsent
    /// events: once that holds this many bytes, further events are buffered without `prev_kv`, which is read when they
    /// are sent.
    response_bytes: usize,
    /// Sets how many events are buffered for synced watchers, counting an event once for each watcher that receives it.
    /// Fewer than twice this number can be sorted and sent in one call. At four times this number, buffering stops at
    /// the end of the revision, and the events are sent.
    pairs_at_once: usize,
    /// Maximum number of buffered events, counting an event once for each watcher that receives it. Beyond this, some
    /// watchers' events are dropped from memory, and those watchers read them from the store later.
    pairs: usize,
    /// If one change matches more watchers than this, live delivery may make them unsynced to save time.
    crowd: usize,
    /// Maximum number of revisions in one response to an unsynced watcher (etcd: `watchBatchMaxRevs`).
    revisions: u32,
    /// Maximum number of concurrent scans of past changes, each shared by many unsynced watchers. One scan serves
    /// watchers that start at the oldest revision, and a few serve the others. `members` is the maximum number of
    /// watchers per scan.
    scans: usize,
    members: usize,
    /// Minimum number of revisions that an unsynced watcher must be behind for its events to be read on another thread.
    far_revisions: i64,
}

const LIMITS: Limits = Limits {
    work: 8_000,
    sent_bytes: 2 << 20,
    late_calls: 6,
    round_bytes: 16 << 20,
    buffer_bytes: 16 << 20,
    checks: 2_000,
    read_bytes: 2 << 20,
    response_bytes: 4 << 20,
    pairs_at_once: 10_000,
    pairs: 4 << 20,
    crowd: 100,
    revisions: 1_000,
    scans: 4,
    members: 1 << 16,
    far_revisions: 32,
};

const RESPONSE_COST_BYTES: usize = 500;
const COMPARED_BYTES_PER_WORK: usize = 2 << 10;

/// The cost of processing one put or delete, which counts against `Limits::work`. `looked_at` watchers were checked for
/// the change, and `watchers` of them receive its event. Its `key` was compared with the ranges of `groups` groups.
fn work(watchers: usize, looked_at: usize, key: &[u8], groups: usize) -> usize {
    4 + (watchers + looked_at) / 8 + (groups + 1) * key.len() / COMPARED_BYTES_PER_WORK
}

/// The parameters of a new watcher. `S` identifies the watch stream that it belongs to; stream IDs are never reused.
#[derive(Clone, Debug)]
pub struct NewWatcher<S> {
    pub stream: S,
    pub id: i64,
    pub range: KeyRange,
    /// The first revision to deliver; 0 means from now on.
    pub start_revision: i64,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    pub fragment: bool,
}

/// The watcher that a response is for.
#[derive(Clone, Copy, Debug)]
pub struct Recipient<S> {
    pub slot: WatcherSlot,
    pub stream: S,
    pub id: i64,
    pub fragment: bool,
}

/// The interface through which [`WatchHub`] sends responses on the clients' watch streams. `S` identifies a stream.
pub trait Sink<S> {
    /// Whether the stream can accept more responses.
    fn ready(&mut self, stream: S) -> bool;
    /// Sends a watcher's events, each encoded as a complete `events` field of a `WatchResponse`. They are whole
    /// revisions, in order, and the watcher has now received all its events up to `revision`.
    fn events(&mut self, to: Recipient<S>, revision: i64, events: &[&[u8]]);
    /// Like [`Sink::events`], for an unsynced watcher that is catching up.
    fn late_events(&mut self, to: Recipient<S>, revision: i64, events: &[&[u8]]) {
        self.events(to, revision, events);
    }
    /// Like [`Sink::events`], for a response that is too large to encode at once. The stream is not ready again until
    /// that response is sent.
    fn long_events(&mut self, to: Recipient<S>, revision: i64, is_late: bool, events: LongEvents);
    /// Asks the server to read an unsynced watcher's missed events on another thread. Returns false to decline. To
    /// accept, the implementation creates the job by calling `_order`, and returns true. It later passes the finished
    /// job to [`WatchHub::take_back`].
    fn read_elsewhere(&mut self, _stream: S, _order: &dyn Fn() -> Backlog) -> bool {
        false
    }
    /// Reports that the watcher was cancelled because its next revision is compacted.
    fn compacted(&mut self, to: Recipient<S>, compact_revision: i64);
}

/// A handle of a watcher: its index in the table of watchers, and its serial number. The handle never matches a later
/// watcher that reuses the index. This matters because a compaction can cancel a watcher whose handle is still held
/// elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatcherSlot {
    index: u32,
    generation: Generation,
}

/// Serial number of a watcher, which lets a handle to a removed watcher be recognised as stale. The number wraps after
/// four billion watchers, and no stale handle lives that long.
type Generation = NonZeroU32;

/// [`WatchHub::behind`] looks at no more watchers than this, which takes about a millisecond.
const LISTED_MAX: usize = 500_000;

/// Hashes of a watcher's user and connection. Under overload, those with the fewest events are served first.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    pub user: u16,
    pub connection: u16,
}

struct Watcher<S> {
    stream: S,
    id: i64,
    start_revision: i64,
    /// The lowest revision whose events this watcher may still be sent. An unsynced watcher resumes catching up from
    /// here.
    next: i64,
    group: GroupId,
    /// The position among the synced watchers of the group.
    group_index: u32,
    owner: Owner,
    synced: bool,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    fragment: bool,
    /// Whether this watcher was sent events since the last check for a periodic progress notification.
    active: bool,
    /// Whether this unsynced watcher must get its next events from a shared scan of past changes, instead of having
    /// another thread read them.
    needs_scan: bool,
    /// Whether this unsynced watcher is part of a large fan-out. Such watchers share no scan with others, and may take only
    /// half of the scans.
    is_heavy: bool,
    generation: Generation,
}

pub struct WatchHub<S> {
    watchers: Slab<Watcher<S>>,
    groups: Groups,
    unsynced: usize,
    /// Serial number of the most recently created watcher.
    generation: u32,
    notified: i64,
    live: LiveDelivery,
    scans: CatchUp,
    limits: Limits,
    /// Number of events sent, for metrics.
    pub events_total: u64,
}

impl<S: Copy> WatchHub<S> {
    /// Creates a hub without watchers. It will deliver the events of the revisions after `current_revision`.
    pub fn new(current_revision: i64) -> WatchHub<S> {
        WatchHub {
            watchers: Slab::new(),
            groups: Groups::default(),
            unsynced: 0,
            generation: 0,
            notified: current_revision,
            live: LiveDelivery::default(),
            scans: CatchUp::default(),
            limits: LIMITS,
            events_total: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    pub fn unsynced(&self) -> usize {
        self.unsynced
    }

    /// The unsynced watchers: the stream, the keys and the next revision of each.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (S, &KeyRange, i64)> {
        let all = self.watchers.iter().map(|(_, watcher)| watcher).take(LISTED_MAX);
        let unsynced = all.filter(|watcher| !watcher.synced).take(self.unsynced);
        unsynced.map(|it| (it.stream, &self.groups.get(it.group).range, it.next))
    }

    /// The revision up to which the synced watchers have been sent all their events.
    pub fn notified(&self) -> i64 {
        self.notified
    }

    /// Registers a watcher, and returns its handle. `current` is the revision in the creation response to the client. A
    /// watcher without a start revision gets only later events, even if delivery to other watchers has not reached
    /// `current`. That happens between installing a Raft snapshot and the call of [`WatchHub::replaced`].
    pub fn create(&mut self, new: NewWatcher<S>, current: i64) -> WatcherSlot {
        let index = self.watchers.vacant_key() as u32;
        let group = self.groups.join(new.range);
        // A revision that is partly delivered counts as past: a new synced watcher would miss the part already read.
        let offered = self.live.partial_revision().unwrap_or(self.notified);
        let synced = new.start_revision == 0 || new.start_revision > offered;
        let gets_all = synced && mutants::is_on(Mutant::FutureWatchGetsAll);
        let start_revision = if gets_all { 0 } else { new.start_revision };
        let next = match (synced, start_revision) {
            // The client is told `current`, and must not get events at or below it.
            (true, 0) => current.max(self.notified) + 1,
            (true, _) => start_revision.max(self.notified + 1),
            (false, _) => start_revision,
        };
        let generation = Generation::MIN.saturating_add(self.generation);
        self.generation = generation.get() % u32::MAX;
        self.watchers.insert(Watcher {
            stream: new.stream,
            id: new.id,
            start_revision: new.start_revision,
            next,
            group,
            group_index: 0,
            owner: Owner::default(),
            synced: false,
            no_put: new.no_put,
            no_delete: new.no_delete,
            prev_kv: new.prev_kv,
            fragment: new.fragment,
            active: false,
            needs_scan: false,
            is_heavy: false,
            generation,
        });
        let slot = WatcherSlot { index, generation };
        self.unsynced += 1;
        match synced {
            true => self.set_synced(index, true),
            false => self.scans.wait(slot),
        }
        slot
    }

    /// The key and the range end that a watcher's request had.
    pub(crate) fn keys_of(&self, slot: WatcherSlot) -> Option<(&[u8], &[u8])> {
        Some(self.groups.get(self.get(slot)?.group).range.bounds())
    }

    /// The first revision that a watcher has not got.
    pub(crate) fn next_revision(&self, slot: WatcherSlot) -> Option<i64> {
        let watcher = self.get(slot)?;
        Some(watcher.next.max(if watcher.synced { self.notified + 1 } else { 0 }))
    }

    pub(crate) fn set_owner(&mut self, slot: WatcherSlot, owner: Owner) {
        self.watchers[slot.index as usize].owner = owner;
    }

    fn set_synced(&mut self, index: u32, is_synced: bool) {
        let watcher = &mut self.watchers[index as usize];
        match (std::mem::replace(&mut watcher.synced, is_synced), is_synced) {
            (false, true) => {
                watcher.group_index = self.groups.add_synced(watcher.group, index);
                watcher.is_heavy = false;
                self.unsynced -= 1;
            }
            (true, false) => {
                let position = watcher.group_index;
                if let Some(moved) = self.groups.remove_synced(watcher.group, position) {
                    self.watchers[moved as usize].group_index = position;
                }
                self.unsynced += 1;
            }
            _ => {}
        }
    }

    /// The watcher with this handle, unless it has been removed.
    fn get(&self, slot: WatcherSlot) -> Option<&Watcher<S>> {
        let watcher = self.watchers.get(slot.index as usize)?;
        (watcher.generation == slot.generation).then_some(watcher)
    }

    /// Whether the range of a watcher is in the tree of intervals, which takes longer to change.
    pub(crate) fn has_interval(&self, slot: WatcherSlot) -> bool {
        self.get(slot).is_some_and(|it| self.groups.is_interval(it.group))
    }

    /// Removes a watcher. Does nothing if it was already removed.
    pub fn cancel(&mut self, slot: WatcherSlot) {
        let index = slot.index as usize;
        let takes_any =
            mutants::is_on(Mutant::CancelTakesSuccessor) && self.watchers.contains(index);
        if self.get(slot).is_none() && !takes_any {
            return;
        }
        self.set_synced(slot.index, false);
        self.groups.leave(self.watchers.remove(index).group);
        self.unsynced -= 1;
    }

    /// Marks a synced watcher as unsynced. It will catch up from the history, starting at revision `next`.
    fn mark_unsynced(&mut self, slot: WatcherSlot, next: i64) {
        self.watchers[slot.index as usize].next = next;
        self.set_synced(slot.index, false);
        self.scans.wait(slot);
    }

    /// Whether a progress notification may be sent for these watchers. All must exist and be synced, and none may start
    /// after the last delivered revision ([`WatchHub::notified`]).
    pub fn all_synced(&self, slots: impl IntoIterator<Item = WatcherSlot>) -> bool {
        let is_sending = self.live.is_sending();
        slots.into_iter().all(|slot| {
            let Some(watcher) = self.get(slot) else { return false };
            let told_early = mutants::is_on(Mutant::ProgressBeforeEvents);
            // During a delivery, some watchers already have events beyond `notified`. A progress notification would take
            // them back in time.
            let is_synced = watcher.synced && !(is_sending && watcher.next > self.notified + 1);
            // As in etcd, a watcher that starts in the future gets no progress notification until then.
            told_early || (is_synced && self.notified >= watcher.start_revision)
        })
    }

    /// Whether a synced watcher needs a progress notification, because its client could resume at a `compacted` revision.
    /// Events that the sink has denied count as sent here.
    pub(crate) fn needs_progress(&self, slot: WatcherSlot, compacted: i64) -> bool {
        let Some(watcher) = self.get(slot).filter(|_| self.all_synced([slot])) else {
            return false;
        };
        // Catching up advances `next` without a message.
        watcher.next <= compacted || (1..compacted).contains(&watcher.start_revision)
    }

    /// Whether the watcher was sent no events since the last call. Used for periodic progress notifications.
    pub fn was_quiet(&mut self, slot: WatcherSlot) -> bool {
        let exists = self.get(slot).is_some();
        exists && !std::mem::take(&mut self.watchers[slot.index as usize].active)
    }

    /// Reports that a Raft snapshot replaced the state with a newer one at revision `current`. Watchers become unsynced
    /// and catch up, or are cancelled if the revisions that they missed are compacted.
    pub fn replaced(&mut self, current: i64) {
        if current <= self.notified {
            return;
        }
        // A delivery in progress refers to the replaced state. Watchers that it has served have `next` beyond its
        // events, so they do not get them twice.
        self.live.clear();
        let notified = std::mem::replace(&mut self.notified, current);
        let behind = self.watchers.iter().filter_map(|(index, watcher)| {
            let next = watcher.next.max(notified + 1);
            (watcher.synced && next <= current).then(|| (watcher.slot(index as u32), next))
        });
        for (slot, next) in behind.collect::<Vec<_>>() {
            self.mark_unsynced(slot, next);
        }
    }
}

impl<S: Copy> Watcher<S> {
    /// Builds this watcher's handle from its `index` in the table of watchers.
    fn slot(&self, index: u32) -> WatcherSlot {
        WatcherSlot { index, generation: self.generation }
    }

    /// The stream, watch ID and other details that are needed to send a response to this watcher.
    fn recipient(&self, slot: WatcherSlot) -> Recipient<S> {
        Recipient { slot, stream: self.stream, id: self.id, fragment: self.fragment }
    }

    fn wants(&self, change: &Change<'_>) -> bool {
        let filtered = if change.delete { self.no_delete } else { self.no_put };
        change.revision.main >= self.next && !filtered
    }
}

/// Normalises the key of a watch request: an empty key means the smallest key, `"\0"`.
pub fn watch_key(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(b"\0") } else { key }
}
