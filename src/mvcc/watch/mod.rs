//! The watch hub: every watcher is a cursor into the one revision-ordered history.
//!
//! Nothing is queued for a watcher. One that has seen everything (`synced`) is handed the events of
//! each new batch of revisions ([`front`]); one that has not, because it began in the past or because its
//! stream does not take more, has a revision to go on from and catches up in slices ([`walk`]).
//!
//! Invariants:
//! - A synced watcher has been offered every event up to `notified`; one that is not, every event
//!   below its `next`. So each event is sent once, in order, and whole revisions at a time.
//! - A progress revision is never ahead of the events: it is `notified`, and only told to synced
//!   watchers.
//! - A call reads and sends a bounded part of the history, however large a revision is. A compaction waits until the
//!   revisions that it removes have been offered.
//! - A [`WatcherSlot`] names one watcher for ever. What is done with the slot of a watcher that has gone has no
//!   effect, and what was sent to it can be told from what its successor gets.
//!
//! Knows nothing of gRPC: a `Sink` takes events and tells which streams take more.

mod backlog;
mod events;
mod front;
mod groups;
mod long;
#[cfg(test)]
mod tests;
mod walk;

use std::num::NonZeroU32;

use bytes::Bytes;
use slab::Slab;

use super::changes::Change;
use crate::mutants::{self, Mutant};
use front::Front;
use groups::{GroupId, Groups};
use walk::Walks;

pub use backlog::Backlog;
pub use groups::KeyRange;
pub use long::LongEvents;

/// How much is done at a time. Chosen: a millisecond or two in each call of the hub.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Changes that a call reads, in the unit of [`work`].
    work: usize,
    /// Bytes that a call sends; a response counts for [`RESPONSE_COST_BYTES`] at least.
    sent_bytes: usize,
    /// Watchers that a call looks at to see whether they can go on.
    looks: usize,
    /// Bytes of events that are read before they are sent, at the end of a revision.
    read_bytes: usize,
    /// The largest response that is made in one piece. With so many bytes of events, the values before are not added to
    /// them.
    response_bytes: usize,
    /// Events, counted for each watcher that gets them, that are sorted and sent at once.
    pairs_at_once: usize,
    /// The same for events that are kept in memory. Beyond this, some watchers have to wait.
    pairs: usize,
    /// Revisions in one response to a watcher that catches up (etcd: `watchBatchMaxRevs`).
    revisions: u32,
    /// Walks at the same time: one for watchers that start at the oldest revision, some for others. `members` is the
    /// most watchers on one walk.
    walks: usize,
    members: usize,
    /// From this distance on, it is worth asking another thread to read for a watcher.
    far_revisions: i64,
}

const LIMITS: Limits = Limits {
    work: 8_000,
    sent_bytes: 6 << 20,
    looks: 2_000,
    read_bytes: 2 << 20,
    response_bytes: 4 << 20,
    pairs_at_once: 10_000,
    pairs: 4 << 20,
    revisions: 1_000,
    walks: 4,
    members: 1 << 16,
    far_revisions: 32,
};

const RESPONSE_COST_BYTES: usize = 1_000;

/// Cost of a change that `watchers` get, out of `looked_at` that were checked.
fn work(watchers: usize, looked_at: usize) -> usize {
    4 + (watchers + looked_at) / 8
}

/// What a watcher asks for. `S` is the sink's name for a stream, which no other stream ever has.
#[derive(Clone, Debug)]
pub struct NewWatcher<S> {
    pub stream: S,
    pub id: i64,
    pub range: KeyRange,
    /// The first revision wanted; 0 means from now on.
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

/// Where events go.
pub trait Sink<S> {
    /// Whether the stream takes more.
    fn ready(&mut self, stream: S) -> bool;
    /// Events of a watcher, each a whole field `events` of a `WatchResponse`, tag and length
    /// included. Whole revisions, in order; the watcher has been sent all that it wants up to `revision`.
    fn events(&mut self, to: Recipient<S>, revision: i64, events: &[&[u8]]);
    /// The same for a watcher that catches up.
    fn late_events(&mut self, to: Recipient<S>, revision: i64, events: &[&[u8]]) {
        self.events(to, revision, events);
    }
    /// The same for events that are too many for one piece. Until they have been sent, the stream takes no others.
    fn long_events(&mut self, to: Recipient<S>, revision: i64, is_late: bool, events: LongEvents);
    /// Whether another thread reads the events of a watcher of this stream. If so, the sink calls `order`, and returns
    /// the result with [`WatchHub::take_back`].
    fn read_elsewhere(&mut self, _stream: S, _order: &dyn Fn() -> Backlog) -> bool {
        false
    }
    /// The watcher wanted what is compacted; it is gone.
    fn compacted(&mut self, to: Recipient<S>, compact_revision: i64);
}

/// Names a watcher in the hub, and never its successor in the same place: a compaction can end a watcher whose slot is
/// still held elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatcherSlot {
    index: u32,
    generation: Generation,
}

/// Serial number of a watcher. It wraps around after four billion: no slot of an ended watcher is kept for so long.
type Generation = NonZeroU32;

struct Watcher<S> {
    stream: S,
    id: i64,
    start_revision: i64,
    /// The first revision that it was not offered; for a synced one, the first that it wants.
    next: i64,
    group: GroupId,
    place: u32,
    synced: bool,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    fragment: bool,
    /// Something was sent since the last look at its progress.
    active: bool,
    /// Its next events are not to be read by another thread.
    needs_walk: bool,
    generation: Generation,
}

pub struct WatchHub<S> {
    watchers: Slab<Watcher<S>>,
    groups: Groups,
    unsynced: usize,
    /// Serial number of the last watcher.
    generation: u32,
    notified: i64,
    front: Front,
    walks: Walks,
    limits: Limits,
    /// Events sent, for the metric.
    pub events_total: u64,
}

impl<S: Copy> WatchHub<S> {
    /// A hub that takes up where the history stands.
    pub fn new(current_revision: i64) -> WatchHub<S> {
        WatchHub {
            watchers: Slab::new(),
            groups: Groups::default(),
            unsynced: 0,
            generation: 0,
            notified: current_revision,
            front: Front::default(),
            walks: Walks::default(),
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

    /// The revision up to which synced watchers have been offered everything.
    pub fn notified(&self) -> i64 {
        self.notified
    }

    /// `current`: the revision that the watcher's client is told. It can be ahead of `notified`, since the
    /// state of another member is there before the hub hears of it.
    pub fn create(&mut self, new: NewWatcher<S>, current: i64) -> WatcherSlot {
        let index = self.watchers.vacant_key() as u32;
        let (group, place) = self.groups.join(new.range, index);
        let offered = self.front.part_of().unwrap_or(self.notified);
        let synced = new.start_revision == 0 || new.start_revision > offered;
        let gets_all = synced && mutants::is_on(Mutant::FutureWatchGetsAll);
        let start_revision = if gets_all { 0 } else { new.start_revision };
        let next = match (synced, start_revision) {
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
            place,
            synced,
            no_put: new.no_put,
            no_delete: new.no_delete,
            prev_kv: new.prev_kv,
            fragment: new.fragment,
            active: false,
            needs_walk: false,
            generation,
        });
        let slot = WatcherSlot { index, generation };
        if !synced {
            self.unsynced += 1;
            self.walks.wait(slot);
        }
        slot
    }

    /// The watcher that got this slot, if it is still there.
    fn get(&self, slot: WatcherSlot) -> Option<&Watcher<S>> {
        let watcher = self.watchers.get(slot.index as usize)?;
        (watcher.generation == slot.generation).then_some(watcher)
    }

    /// Ends a watcher. Does nothing if it has ended already.
    pub fn cancel(&mut self, slot: WatcherSlot) {
        let place = slot.index as usize;
        let takes_any =
            mutants::is_on(Mutant::CancelTakesSuccessor) && self.watchers.contains(place);
        if self.get(slot).is_none() && !takes_any {
            return;
        }
        let watcher = self.watchers.remove(place);
        if let Some(moved) = self.groups.leave(watcher.group, watcher.place) {
            self.watchers[moved as usize].place = watcher.place;
        }
        if !watcher.synced {
            self.unsynced -= 1;
        }
    }

    /// Makes a synced watcher catch up: it gets the events from revision `next` on from the history.
    fn fall_behind(&mut self, slot: WatcherSlot, next: i64) {
        let watcher = &mut self.watchers[slot.index as usize];
        (watcher.synced, watcher.next) = (false, next);
        self.unsynced += 1;
        self.walks.wait(slot);
    }

    /// Whether a progress revision may be told for these watchers: all of them are there, have
    /// seen it, and have not been told a later one.
    pub fn all_synced(&self, slots: impl IntoIterator<Item = WatcherSlot>) -> bool {
        let is_sending = self.front.is_sending();
        slots.into_iter().all(|slot| {
            let Some(watcher) = self.get(slot) else { return false };
            let told_early = mutants::is_on(Mutant::ProgressBeforeEvents);
            let is_synced = watcher.synced && !is_sending;
            told_early || (is_synced && self.notified >= watcher.start_revision)
        })
    }

    /// For a periodic progress notification: whether nothing was sent since the last call.
    pub fn was_quiet(&mut self, slot: WatcherSlot) -> bool {
        let is_there = self.get(slot).is_some();
        is_there && !std::mem::take(&mut self.watchers[slot.index as usize].active)
    }

    /// The state was replaced by a later one, at revision `current`: watchers catch up with it, and
    /// those who have missed what is compacted there hear so.
    pub fn replaced(&mut self, current: i64) {
        if current <= self.notified {
            return;
        }
        self.front.clear();
        let notified = std::mem::replace(&mut self.notified, current);
        let behind = self.watchers.iter().filter_map(|(index, watcher)| {
            let next = watcher.next.max(notified + 1);
            (watcher.synced && next <= current).then(|| (watcher.slot(index as u32), next))
        });
        for (slot, next) in behind.collect::<Vec<_>>() {
            self.fall_behind(slot, next);
        }
    }
}

impl<S: Copy> Watcher<S> {
    /// Its slot. `index` is its place in the hub.
    fn slot(&self, index: u32) -> WatcherSlot {
        WatcherSlot { index, generation: self.generation }
    }

    /// What a sink has to know of it.
    fn recipient(&self, slot: WatcherSlot) -> Recipient<S> {
        Recipient { slot, stream: self.stream, id: self.id, fragment: self.fragment }
    }

    fn wants(&self, change: &Change<'_>) -> bool {
        let filtered = if change.delete { self.no_delete } else { self.no_put };
        change.revision.main >= self.next && !filtered
    }
}

/// Keys of watch requests: an empty key stands for the smallest.
pub fn watch_key(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(b"\0") } else { key }
}
