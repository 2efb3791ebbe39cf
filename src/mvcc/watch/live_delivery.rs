//! Live delivery: sends new revisions to the synced watchers.
//!
//! Most calls deliver all new revisions. A larger batch is read, and then sent, over several calls. `notified` advances
//! only once all watchers have been offered the batch, and later revisions wait until then.
//!
//! Such a batch goes first to the users and connections that get the least of it. If it keeps later revisions waiting for
//! long, the remaining watchers become unsynced. So the fan-out of one client does not delay the events of another.

use std::vec::IntoIter;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::events::{Bounds, DeferredEvents, Events};
use super::groups::GroupId;
use super::{Owner, RESPONSE_COST_BYTES, Sink, WatchHub, WatcherSlot, work};
use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;

/// Indices of a watcher's events in [`Events`].
type EventIndices = SmallVec<[u32; 4]>;

/// Sets how fast the reading of changes speeds up while it lags behind the writes. After this many consecutive calls of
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
    /// The synced watchers whose events did not fit into `events`.
    unbuffered: FxHashMap<WatcherSlot, Bounds>,
    sending: Option<Sending>,
    /// Number of consecutive calls of `notify` that left new revisions undelivered. Each one raises the next call's
    /// work limit, so that delivery outpaces the writes.
    boost: usize,
    /// Number of consecutive calls of `notify` that have reached their limit while reading changes.
    limited_calls: usize,
    /// The number of watchers that the changes of the current revision have matched, each change counted separately.
    matches: usize,
}

/// A batch of events whose sending to the synced watchers takes several calls of `notify`.
struct Sending {
    /// The newest revision in the batch of events that is being sent.
    up_to: i64,
    rest: IntoIter<(WatcherSlot, EventIndices)>,
    /// The number of calls that have ended with this batch unfinished, although later revisions waited.
    late_calls: usize,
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
        self.unbuffered.clear();
        self.forget();
    }

    /// Notes `change` in the bounds of a watcher, unless it may be buffered. `pairs` must be empty before each change.
    fn skips_buffer(&mut self, slot: WatcherSlot, change: &Change<'_>) -> bool {
        if let Some(bounds) = self.unbuffered.get_mut(&slot) {
            bounds.extend(change);
            return true;
        }
        let buffered = self.set_aside.get(&slot).map_or(&[][..], |it| it);
        let Some(bounds) = self.events.overflow(buffered, change) else { return false };
        self.set_aside_len -= self.set_aside.remove(&slot).map_or(0, |it| it.len());
        self.unbuffered.insert(slot, bounds);
        true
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
        let mut left = limits.work + limits.work * live.boost / BOOST_CALLS;
        let mut bytes_left = limits.sent_bytes;
        // Finish the earlier delivery first, or a watcher could get newer events before older ones.
        if !self.resume_sending(reader, live, &mut bytes_left, sink)? {
            return Ok(());
        }
        let mut last = live.partial_revision().unwrap_or(self.notified);
        let from = live.at.take().unwrap_or(Revision::new(self.notified + 1, 0));
        let mut changes = reader.changes(from);
        let mut found = Vec::new();
        while let Some(change) = changes.next()? {
            let main = change.revision.main;
            let is_next = main > last;
            let is_full = !live.unbuffered.is_empty()
                || live.events.is_full(live.pairs.len() + live.set_aside_len, &limits);
            let is_much = is_full
                || live.events.bytes() >= limits.read_bytes
                || live.pairs.len() >= 4 * limits.pairs_at_once;
            // Deliver only between revisions, because a response must contain whole revisions.
            let is_due = is_next && (left == 0 || is_much);
            if is_due && !self.deliver(reader, live, main - 1, &mut bytes_left, sink)? {
                return Ok(());
            }
            if left == 0 {
                live.limited_calls += 1;
                live.boost += usize::from(is_next);
                // The budget ran out within a revision. Keep its events, and resume reading at this change.
                if !is_next {
                    live.at = Some(change.revision);
                    live.put_aside();
                }
                return Ok(());
            }
            last = main;
            // A delivery has emptied the buffer.
            let is_full = is_full && !is_due;
            if is_full {
                live.put_aside();
            }
            live.events.next();
            found.clear();
            self.groups.matching_synced(change.key, &mut found);
            let (mut watchers, mut looked_at) = (0, found.len());
            for group in &found {
                let members = &self.groups.get(*group).members;
                looked_at += members.len();
                for index in members {
                    let watcher = &self.watchers[*index as usize];
                    if !watcher.wants(&change) {
                        continue;
                    }
                    watchers += 1;
                    if !(is_full && live.skips_buffer(watcher.slot(*index), &change)) {
                        let (prev_kv, bytes_max) = (watcher.prev_kv, limits.response_bytes);
                        let event = live.events.add(reader, &change, prev_kv, bytes_max)?;
                        live.pairs.push((watcher.slot(*index), event));
                    }
                }
            }
            left = left.saturating_sub(work(watchers, looked_at, change.key, found.len()));
            live.matches = looked_at + if is_next { 0 } else { live.matches };
            if live.matches >= limits.pairs && looked_at > limits.crowd {
                self.shed_crowd(live, &found);
            } else if live.limited_calls > limits.late_calls && looked_at - watchers > limits.crowd
            {
                let members = found.iter().flat_map(|it| &self.groups.get(*it).members).copied();
                let filtering = members.filter(|it| !self.watchers[*it as usize].wants(&change));
                self.shed_watchers(live, filtering.collect());
            }
            if live.pairs.len() + live.set_aside_len >= limits.pairs {
                self.shed(live);
            }
        }
        (live.boost, live.limited_calls) = (0, 0);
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
            && live.unbuffered.is_empty()
            && live.pairs.len() < 2 * self.limits.pairs_at_once
            && live.events.bytes() < self.limits.response_bytes;
        let bytes = is_little.then(|| {
            // Sorting groups the pairs by watcher. Event indices ascend with the revision, so each watcher's events
            // stay in order.
            live.pairs.sort_unstable();
            let responses = live.pairs.chunk_by(|a, b| a.0 == b.0).count();
            let sizes = live.pairs.iter().map(|(_, event)| live.events.size(*event));
            responses * RESPONSE_COST_BYTES + sizes.sum::<usize>()
        });
        if let Some(left) = bytes.and_then(|bytes| bytes_left.checked_sub(bytes)) {
            *bytes_left = left;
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
        let mut rest = Vec::from_iter(live.set_aside.drain());
        self.sort_by_share(&mut rest, &live.events);
        live.sending = Some(Sending { up_to, rest: rest.into_iter(), late_calls: 0 });
        self.resume_sending(reader, live, bytes_left, sink)
    }

    /// Sorts watchers by the bytes that their user gets, and then by those of their connection. The watchers of a
    /// connection stay together, so that their responses share a system call.
    fn sort_by_share(&self, watchers: &mut [(WatcherSlot, EventIndices)], events: &Events) {
        let owner = |slot: WatcherSlot| self.get(slot).map_or(Owner::default(), |it| it.owner);
        let mut connections = FxHashMap::<Owner, usize>::default();
        for (slot, numbers) in &*watchers {
            // One event stands for all, because a watcher may have very many.
            let bytes = RESPONSE_COST_BYTES + numbers.len() * events.size(numbers[0]);
            *connections.entry(owner(*slot)).or_default() += bytes;
        }
        let mut users = FxHashMap::<u16, usize>::default();
        connections.iter().for_each(|(it, bytes)| *users.entry(it.user).or_default() += bytes);
        watchers.sort_by_cached_key(|(slot, _)| {
            let owner = owner(*slot);
            (users[&owner.user], connections[&owner], owner.connection)
        });
    }

    /// Continues sending a partly sent batch of events to the synced watchers, until `bytes_left` is used up. Returns
    /// true once the whole batch is sent, or its remaining watchers are unsynced.
    fn resume_sending(
        &mut self,
        reader: Reader<'_>,
        live: &mut LiveDelivery,
        bytes_left: &mut usize,
        sink: &mut dyn Sink<S>,
    ) -> Result<bool, MvccError> {
        let Some(sending) = &mut live.sending else { return Ok(true) };
        let mut deferred = DeferredEvents::default();
        while *bytes_left > 0
            && let Some((slot, events)) = sending.rest.next()
        {
            let events = events.iter().copied();
            let bytes = self.offer_to(reader, slot, &live.events, events, &mut deferred, sink)?;
            *bytes_left = bytes_left.saturating_sub(bytes + RESPONSE_COST_BYTES);
        }
        sending.late_calls += usize::from(sending.up_to < reader.revisions().current);
        if sending.rest.len() > 0 && sending.late_calls <= self.limits.late_calls {
            return Ok(false);
        }
        self.notified = sending.up_to;
        let rest = std::mem::take(&mut sending.rest);
        self.leave_behind(rest, &live.events);
        // These come last, because each blocks its stream.
        for (slot, bounds) in live.unbuffered.drain() {
            let Some(stream) = self.get(slot).map(|it| it.stream) else { continue };
            match sink.ready(stream) {
                true => self.send_long(slot, bounds, (bounds.last.main, false), sink),
                false => self.mark_unsynced(slot, bounds.first.main),
            }
        }
        live.sending = None;
        live.forget();
        Ok(true)
    }

    /// Makes watchers unsynced, so that they read their buffered events from the store later.
    fn leave_behind(
        &mut self,
        watchers: impl Iterator<Item = (WatcherSlot, EventIndices)>,
        events: &Events,
    ) {
        for (slot, numbers) in watchers {
            if self.get(slot).is_some_and(|watcher| watcher.synced) {
                // A watcher has an entry only if it has an event, and the first one is the oldest.
                self.mark_unsynced(slot, events.revision(numbers[0]));
                self.watchers[slot.index as usize].is_heavy = true;
            }
        }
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
        let Some(bytes) = bytes else {
            let bounds = Bounds { first: events.change(first), last: events.change(last), count };
            self.send_long(slot, bounds, (revision, false), sink);
            return Ok(bytes_max);
        };
        let watcher = &mut self.watchers[slot.index as usize];
        watcher.active = true;
        watcher.next = revision + 1;
        self.events_total += count;
        sink.events(to, revision, &events.fields(numbers, prev_kv, deferred));
        reader.view().charge(bytes as u64);
        Ok(bytes)
    }

    /// Makes the watchers of the largest of `groups` unsynced, because a huge revision would take too long with them.
    fn shed_crowd(&mut self, live: &mut LiveDelivery, groups: &[GroupId]) {
        let members = |group: &GroupId| &self.groups.get(*group).members;
        let is_large = |group: &GroupId| members(group).len() > self.limits.crowd;
        let has_large = groups.iter().any(is_large);
        let shed = groups.iter().filter(|it| !has_large || is_large(it)).flat_map(members);
        self.shed_watchers(live, shed.copied().collect());
    }

    /// Makes the synced watchers with these `indices` unsynced, and drops their buffered events.
    fn shed_watchers(&mut self, live: &mut LiveDelivery, indices: Vec<u32>) {
        live.put_aside();
        for index in indices {
            let watcher = &mut self.watchers[index as usize];
            let (slot, next) = (watcher.slot(index), watcher.next.max(self.notified + 1));
            watcher.is_heavy = true;
            live.set_aside_len -= live.set_aside.remove(&slot).map_or(0, |it| it.len());
            live.unbuffered.remove(&slot);
            self.mark_unsynced(slot, next);
        }
    }

    /// Drops all buffered events, to bound memory when there are too many. The watchers that were to receive them
    /// become unsynced, and read them from the store later.
    fn shed(&mut self, live: &mut LiveDelivery) {
        live.put_aside();
        self.leave_behind(live.set_aside.drain(), &live.events);
        live.forget();
    }
}
