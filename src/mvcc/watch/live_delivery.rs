//! Live delivery: sends new revisions to the synced watchers.
//!
//! Most calls deliver all new revisions. A larger batch is read, and then sent, over several calls. `notified` advances
//! only once all watchers have been offered the batch, and later revisions wait until then.

use std::collections::hash_map::IntoIter;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::events::{DeferredEvents, Events};
use super::{LongEvents, RESPONSE_COST_BYTES, Sink, WatchHub, WatcherSlot, work};
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;

/// Indices of a watcher's events in [`Events`].
type EventIndices = SmallVec<[u32; 4]>;

/// Sets how fast watch delivery speeds up while it lags behind the writes. After this many consecutive calls of
/// `notify` that leave new revisions undelivered, one call may do twice the normal work.
const BOOST_CALLS: usize = 32;

/// Events that were read for synced watchers but not yet sent. Events remain here after a call of `notify` only if that
/// call stopped in the middle of reading a revision or of sending.
#[derive(Default)]
pub(super) struct LiveDelivery {
    /// The main and sub revision at which reading resumes, if the last call of `notify` read only part of a revision.
    at: Option<Revision>,
    events: Events,
    /// The events that the current call of `notify` has found for synced watchers, as (watcher, event index) pairs.
    /// They are not yet sorted by watcher.
    pairs: Vec<(WatcherSlot, u32)>,
    /// For each synced watcher, the indices of the events that earlier calls of `notify` found for it but have not
    /// sent. `set_aside_len` is their total number.
    set_aside: FxHashMap<WatcherSlot, EventIndices>,
    set_aside_len: usize,
    sending: Option<Sending>,
    /// Number of consecutive calls of `notify` that left new revisions undelivered. Each one raises the next call's
    /// work limit, so that delivery outpaces the writes.
    boost: usize,
}

/// A batch of events whose sending to the synced watchers takes several calls of `notify`.
struct Sending {
    /// The newest revision in the batch of events that is being sent.
    up_to: i64,
    rest: IntoIter<WatcherSlot, EventIndices>,
}

impl LiveDelivery {
    /// The revision whose events are in the middle of being delivered to the synced watchers. Either only some of its
    /// changes were read, or only some watchers were sent its events. `None` if no delivery is in progress.
    pub fn partial_revision(&self) -> Option<i64> {
        let sending = self.sending.as_ref().map(|sending| sending.up_to);
        sending.or_else(|| self.at.map(|at| at.main))
    }

    pub fn is_sending(&self) -> bool {
        self.sending.is_some()
    }

    pub fn clear(&mut self) {
        self.at = None;
        self.sending = None;
        self.forget();
    }

    fn forget(&mut self) {
        self.events.clear();
        self.pairs.clear();
        self.set_aside.clear();
        self.set_aside_len = 0;
    }

    /// Groups the newly found events by watcher: moves them from the list `pairs` into the map `set_aside`, where they
    /// wait until they are sent.
    fn put_aside(&mut self) {
        self.set_aside_len += self.pairs.len();
        for (slot, event) in self.pairs.drain(..) {
            self.set_aside.entry(slot).or_default().push(event);
        }
    }
}

impl<S: Copy> WatchHub<S> {
    /// Sends the events of new revisions to the synced watchers. Each call does bounded work, and leaves the rest for
    /// the next call. [`WatchHub::catch_up`] reports whether any is left.
    pub fn notify(&mut self, reader: Reader<'_>, sink: &mut dyn Sink<S>) -> Result<(), MvccError> {
        let current = reader.revisions().current;
        if self.notified >= current {
            return Ok(());
        }
        // Without synced watchers there is nothing to read. Unsynced ones get these revisions from the history.
        if self.watchers.len() == self.unsynced {
            self.live.clear();
            self.notified = current;
            return Ok(());
        }
        // Take the state out, so that `offer` can borrow it and the hub at the same time.
        let mut live = std::mem::take(&mut self.live);
        let result = self.offer(reader, &mut live, sink);
        self.live = live;
        result
    }

    fn offer(
        &mut self,
        reader: Reader<'_>,
        live: &mut LiveDelivery,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let (limits, current) = (self.limits, reader.revisions().current);
        let boost = live.boost;
        let allowed = |of| of + of * boost / BOOST_CALLS;
        let (mut left, mut bytes_left) = (allowed(limits.work), allowed(limits.sent_bytes));
        // Finish the earlier delivery first, or a watcher could get newer events before older ones.
        if !self.resume_sending(reader, live, &mut bytes_left, sink)? {
            live.boost += usize::from(live.partial_revision().is_some_and(|part| part < current));
            return Ok(());
        }
        let mut last = live.partial_revision().unwrap_or(self.notified);
        let from = live.at.take().unwrap_or(Revision::new(self.notified + 1, 0));
        let mut changes = reader.changes(from);
        let mut found = Vec::new();
        while let Some(change) = changes.next()? {
            let main = change.revision.main;
            let is_next = main > last;
            let is_much = live.events.bytes() >= limits.read_bytes
                || live.pairs.len() >= 4 * limits.pairs_at_once;
            // Deliver only between revisions, because a response must contain whole revisions.
            let is_due = is_next && (left == 0 || is_much);
            if is_due && !self.deliver(reader, live, main - 1, &mut bytes_left, sink)? {
                live.boost += 1;
                return Ok(());
            }
            if left == 0 {
                live.boost += usize::from(is_next);
                // The budget ran out within a revision. Keep its events, and resume reading at this change.
                if !is_next {
                    live.at = Some(change.revision);
                    live.put_aside();
                }
                return Ok(());
            }
            last = main;
            live.events.next();
            self.groups.matching(change.key, &mut found);
            let (before, mut looked_at) = (live.pairs.len(), 0);
            for group in found.drain(..) {
                let members = &self.groups.get(group).members;
                looked_at += members.len();
                for index in members {
                    let watcher = &self.watchers[*index as usize];
                    if watcher.synced && watcher.wants(&change) {
                        let (prev_kv, bytes_max) = (watcher.prev_kv, limits.response_bytes);
                        let event = live.events.add(reader, &change, prev_kv, bytes_max)?;
                        live.pairs.push((watcher.slot(*index), event));
                    }
                }
            }
            left = left.saturating_sub(work(live.pairs.len() - before, looked_at));
            if live.pairs.len() + live.set_aside_len >= limits.pairs {
                self.shed(live);
            }
        }
        live.boost = 0;
        // An incomplete delivery is continued by the next call.
        self.deliver(reader, live, current, &mut bytes_left, sink)?;
        Ok(())
    }

    /// Sends the synced watchers their buffered events up to revision `up_to`, until `bytes_left` is used up. Returns
    /// true once all events are sent.
    fn deliver(
        &mut self,
        reader: Reader<'_>,
        live: &mut LiveDelivery,
        up_to: i64,
        bytes_left: &mut usize,
        sink: &mut dyn Sink<S>,
    ) -> Result<bool, MvccError> {
        // A small batch is sent straight from the sorted pairs, without the hash map that a resumable delivery needs.
        let is_little = live.set_aside.is_empty()
            && live.pairs.len() < 2 * self.limits.pairs_at_once
            && live.events.bytes() < self.limits.response_bytes;
        let bytes = || live.pairs.iter().map(|(_, event)| live.events.size(*event)).sum();
        if let Some(left) = is_little.then(bytes).and_then(|bytes| bytes_left.checked_sub(bytes)) {
            *bytes_left = left;
            // Sorting groups the pairs by watcher. Event indices ascend with the revision, so each watcher's events
            // stay in order.
            live.pairs.sort_unstable();
            let mut deferred = DeferredEvents::default();
            for run in live.pairs.chunk_by(|a, b| a.0 == b.0) {
                let events = run.iter().map(|(_, event)| *event);
                self.offer_to(reader, run[0].0, &live.events, events, &mut deferred, sink)?;
            }
            live.forget();
            self.notified = up_to;
            return Ok(true);
        }
        live.put_aside();
        let rest = std::mem::take(&mut live.set_aside).into_iter();
        live.sending = Some(Sending { up_to, rest });
        self.resume_sending(reader, live, bytes_left, sink)
    }

    /// Continues sending a partly sent batch of events to the synced watchers, until `bytes_left` is used up. Returns
    /// true once the whole batch is sent.
    fn resume_sending(
        &mut self,
        reader: Reader<'_>,
        live: &mut LiveDelivery,
        bytes_left: &mut usize,
        sink: &mut dyn Sink<S>,
    ) -> Result<bool, MvccError> {
        let Some(sending) = &mut live.sending else { return Ok(true) };
        let mut deferred = DeferredEvents::default();
        while *bytes_left > 0 {
            let Some((slot, events)) = sending.rest.next() else {
                self.notified = sending.up_to;
                live.sending = None;
                live.forget();
                return Ok(true);
            };
            let events = events.iter().copied();
            let bytes = self.offer_to(reader, slot, &live.events, events, &mut deferred, sink)?;
            *bytes_left = bytes_left.saturating_sub(bytes.max(RESPONSE_COST_BYTES));
        }
        Ok(false)
    }

    /// Sends a synced watcher one response with its events, and returns their size in bytes. The response header has
    /// the revision of the last event. If the watcher's stream cannot accept a response, the watcher becomes unsynced
    /// instead.
    fn offer_to(
        &mut self,
        reader: Reader<'_>,
        slot: WatcherSlot,
        events: &Events,
        numbers: impl Iterator<Item = u32> + Clone,
        deferred: &mut DeferredEvents,
        sink: &mut dyn Sink<S>,
    ) -> Result<usize, MvccError> {
        let Some(first) = numbers.clone().next() else { return Ok(0) };
        // A delivery can span calls, so the watcher may have been cancelled since its events were read.
        let Some(watcher) = self.get(slot).filter(|watcher| watcher.synced) else { return Ok(0) };
        let (to, prev_kv) = (watcher.recipient(slot), watcher.prev_kv);
        // Nothing is queued for a slow client. It reads these events from the history later.
        if !sink.ready(to.stream) {
            self.mark_unsynced(slot, events.revision(first));
            return Ok(0);
        }
        let bytes_max = self.limits.response_bytes;
        let bytes = events.complete(reader, numbers.clone(), prev_kv, bytes_max, deferred)?;
        let (count, last) = numbers.clone().fold((0, first), |(count, _), last| (count + 1, last));
        let revision = events.revision(last);
        let watcher = &mut self.watchers[slot.index as usize];
        watcher.active = true;
        watcher.next = revision + 1;
        self.events_total += count;
        if bytes.is_some() {
            sink.events(to, revision, &events.fields(numbers, prev_kv, deferred));
        } else {
            let changes = numbers.map(|number| events.change(number));
            sink.long_events(to, revision, false, LongEvents::new(changes, prev_kv));
        }
        Ok(bytes.unwrap_or(bytes_max))
    }

    /// Drops all buffered events, to bound memory when there are too many. The watchers that were to receive them
    /// become unsynced, and read them from the store later.
    fn shed(&mut self, live: &mut LiveDelivery) {
        live.put_aside();
        for (slot, events) in std::mem::take(&mut live.set_aside) {
            if self.get(slot).is_some_and(|watcher| watcher.synced) {
                // A watcher has an entry only if it has an event, and the first one is the oldest.
                self.mark_unsynced(slot, live.events.revision(events[0]));
            }
        }
        live.forget();
    }
}
