//! Catch-up scans: unsynced watchers read the history until they are synced.
//!
//! Many watchers share one scan, which reads each change once for all of them, in bounded steps. Watchers that are far
//! behind and watchers that have nearly caught up use different scans. So do heavy watchers and the others, because a scan
//! is only as fast as its output.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::events::{Bounds, DeferredEvents, Events};
use super::groups::GroupId;
use super::{Limits, RESPONSE_COST_BYTES, Sink, WatchHub, Watcher, WatcherSlot, work};
use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;

/// Maximum number of revisions that an unsynced watcher waits for a shared scan of past changes to reach its next
/// revision. If every usable scan is further behind, the watcher starts a new scan, unless too many are running.
const NEAR_REVISIONS: i64 = 10_000;

/// Maximum size in bytes of a watch response that may be added to a full send buffer. When an unsynced watcher's stream
/// has a full send buffer, the events just read for that watcher are normally dropped, and read again later. A response
/// up to this size is buffered anyway, because that is cheaper than the second read. `SMALL_TOGETHER_BYTES` limits the
/// total size of these extra responses.
pub(super) const SMALL_BYTES: usize = 4 << 10;
const SMALL_TOGETHER_BYTES: usize = 8 << 20;

#[derive(Default)]
pub(super) struct CatchUp {
    /// The queue of unsynced watchers that wait to start reading their missed events. A cancelled watcher's handle
    /// stays until it reaches the front.
    waiting: VecDeque<WatcherSlot>,
    /// Number of watchers that the current pass over the `waiting` queue has yet to examine. One pass may take several
    /// calls.
    unchecked: usize,
    scans: VecDeque<CatchUpScan>,
    /// Total bytes of small responses that were sent to unsynced watchers although their stream's send buffer was full.
    /// Reset whenever a scan of past changes starts sending its events.
    small_bytes: usize,
    /// No such responses are sent in this call.
    is_strict: bool,
}

struct CatchUpScan {
    /// The revision of the next change that this scan of past changes reads.
    at: Revision,
    members: Vec<Member>,
    /// Finds the watchers in this scan of past changes that watch a given key range. The map's key identifies the group
    /// of all watchers of that range, and the value lists indices in `members`. A group's ID may have been reused, so
    /// each watcher found must still be checked.
    by_group: FxHashMap<GroupId, SmallVec<[u32; 2]>>,
    events: Events,
    /// Number of buffered events, summed over all watchers that share this scan of past changes.
    pairs: usize,
    /// The size of those events.
    output_bytes: usize,
    /// Whether one response has as many revisions as it may have.
    has_full_response: bool,
    is_heavy: bool,
    /// While buffered events are being sent, the index in `members` of the next watcher to send to. No more changes are
    /// read until this is `None` again.
    sending: Option<usize>,
    /// The compact revision at the time when this scan of past changes started sending its buffered events. The scan
    /// resumes reading at this revision or later, because watchers that need older revisions are removed from it while
    /// it sends.
    compact: i64,
    /// True while this scan of past changes delays its first read, so that more unsynced watchers can join it.
    is_new: bool,
}

struct Member {
    slot: WatcherSlot,
    /// The indices of the buffered events for this watcher's next response. They span `revisions` revisions, of which
    /// `last` is the newest.
    events: Vec<u32>,
    /// Replaces `events` if they did not fit into the buffer.
    unbuffered: Option<Bounds>,
    revisions: u32,
    last: i64,
    /// Whether the watcher no longer takes part in this scan of past changes, because it became synced, went back to
    /// the waiting queue, or was cancelled.
    has_left: bool,
}

impl CatchUp {
    pub fn wait(&mut self, slot: WatcherSlot) {
        self.waiting.push_back(slot);
    }

    /// Lets an unsynced watcher start catching up from revision `next`. The watcher joins a running scan of past
    /// changes that has not passed `next`, or starts a new scan. Returns false if it can join none and the maximum
    /// number of scans is running.
    fn join<S>(&mut self, slot: WatcherSlot, watcher: &Watcher<S>, limits: Limits) -> bool {
        let Watcher { group, next, is_heavy, .. } = *watcher;
        let start = Revision::new(next, 0);
        // A scan only moves forwards, so it must not have passed the watcher's first revision.
        let will_reach = |scan: &CatchUpScan| {
            scan.at <= start
                && scan.is_heavy == is_heavy
                && scan.sending.is_none()
                && scan.members.len() < limits.members
        };
        let fitting = self.scans.iter().enumerate().filter(|(_, scan)| will_reach(scan));
        let nearest = fitting.max_by_key(|(_, scan)| scan.at).map(|(nth, scan)| (nth, scan.at));
        let heavy = self.scans.iter().filter(|scan| scan.is_heavy).count();
        let may_begin =
            self.scans.len() < limits.scans && !(is_heavy && heavy >= limits.scans.div_ceil(2));
        match nearest {
            // With no scan to spare, joining a distant one is better than waiting.
            Some((nth, at)) if !may_begin || next - at.main <= NEAR_REVISIONS => {
                self.scans[nth].add(slot, group);
            }
            _ if may_begin => {
                let mut scan = CatchUpScan::new(start, is_heavy);
                scan.add(slot, group);
                self.scans.push_back(scan);
            }
            _ => return false,
        }
        true
    }
}

impl CatchUpScan {
    fn new(at: Revision, is_heavy: bool) -> CatchUpScan {
        CatchUpScan {
            at,
            members: Vec::new(),
            by_group: FxHashMap::default(),
            events: Events::default(),
            pairs: 0,
            output_bytes: 0,
            has_full_response: false,
            is_heavy,
            sending: None,
            compact: 0,
            is_new: true,
        }
    }

    fn begin_to_send(&mut self, compact: i64) {
        self.sending = Some(0);
        self.compact = compact;
    }

    fn add(&mut self, slot: WatcherSlot, group: GroupId) {
        self.by_group.entry(group).or_default().push(self.members.len() as u32);
        let (events, revisions, last, has_left) = (Vec::new(), 0, 0, false);
        self.members.push(Member { slot, events, unbuffered: None, revisions, last, has_left });
    }
}

impl<S: Copy> WatchHub<S> {
    /// Does a bounded amount of work to send unsynced watchers their missed events. Returns whether this method or
    /// [`WatchHub::notify`] has more work right now. Watchers whose stream cannot accept a response do not count as
    /// work.
    pub fn catch_up(
        &mut self,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<bool, MvccError> {
        self.catch_up_with(reader, sink, false)
    }

    /// With `is_strict`, a stream that is not ready gets no small response either.
    pub(crate) fn catch_up_with(
        &mut self,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
        is_strict: bool,
    ) -> Result<bool, MvccError> {
        self.scans.is_strict = is_strict;
        let is_notified = self.notified >= reader.revisions().current;
        if self.unsynced == 0 {
            // The queue and the scans can hold only stale handles now, so free their memory.
            self.scans = CatchUp::default();
            return Ok(!is_notified);
        }
        self.schedule_waiting(reader.revisions().compact, sink);
        // One scan advances per call, and then goes to the back of the queue.
        if let Some(nth) = self.scans.scans.iter().position(|scan| !scan.is_new)
            && let Some(mut scan) = self.scans.scans.remove(nth)
        {
            self.advance_scan(&mut scan, reader, sink)?;
            if !scan.members.is_empty() {
                self.scans.scans.push_back(scan);
            }
        }
        Ok(!is_notified || !self.scans.scans.is_empty() || self.scans.unchecked > 0)
    }

    /// Starts catching up the unsynced watchers in the waiting queue, oldest first. Each watcher joins a shared scan of
    /// past changes, or has its missed events read on another thread. A watcher is skipped if its stream cannot accept
    /// a response, and cancelled if its next revision is compacted.
    fn schedule_waiting(&mut self, compact: i64, sink: &mut dyn Sink<S>) {
        // A round checks each waiting watcher once. Those that are queued again wait for the next round.
        if self.scans.unchecked == 0 {
            self.scans.unchecked = self.scans.waiting.len();
        }
        for _ in 0..self.scans.unchecked.min(self.limits.checks) {
            self.scans.unchecked -= 1;
            let Some(slot) = self.scans.waiting.pop_front() else { break };
            let Some(watcher) = self.get(slot) else { continue };
            let (to, next) = (watcher.recipient(slot), watcher.next);
            if !sink.ready(to.stream) {
                self.scans.wait(slot);
            } else if next < compact {
                self.cancel(slot);
                sink.compacted(to, compact);
            } else if self.start_read_job(slot, sink) {
                continue;
            } else if self.scans.join(slot, &self.watchers[slot.index as usize], self.limits) {
                self.watchers[slot.index as usize].needs_scan = false;
            } else {
                self.scans.wait(slot);
            }
        }
        // New scans start only after the round, so that watchers that arrived together share one.
        if self.scans.unchecked == 0 {
            self.scans.scans.iter_mut().for_each(|scan| scan.is_new = false);
        }
    }

    fn advance_scan(
        &mut self,
        scan: &mut CatchUpScan,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let compact = reader.revisions().compact;
        let exists = |member: &Member| !member.has_left && self.get(member.slot).is_some();
        if !scan.members.iter().any(exists) {
            scan.members.clear();
            return Ok(());
        }
        if scan.sending.is_none() && scan.at.main < compact {
            // The next change may have been compacted. Members that need it leave the scan, and are then cancelled.
            scan.begin_to_send(compact);
        }
        if scan.sending.is_none() {
            self.read(scan, reader, sink)?;
        }
        self.send(reader, scan, sink)
    }

    /// Reads past changes, and buffers their events for the unsynced watchers that share `scan`. Stops when this call's
    /// work limit is reached, or when the buffered events should be sent.
    fn read(
        &mut self,
        scan: &mut CatchUpScan,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let (limits, compact) = (self.limits, reader.revisions().compact);
        let mut left = limits.work;
        let mut changes = reader.changes(scan.at);
        let mut found = Vec::new();
        loop {
            let notified = self.notified;
            // Stop at `notified`: later revisions belong to live delivery, which takes over once a watcher is synced.
            let Some(change) = changes.next()?.filter(|next| next.revision.main <= notified) else {
                scan.at = scan.at.max(Revision::new(notified + 1, 0));
                // No watcher can become synced while the next revision is only partly delivered.
                if self.live.partial_revision().is_none() || scan.pairs > 0 {
                    scan.begin_to_send(compact);
                }
                return Ok(());
            };
            let main = change.revision.main;
            // Start sending only between revisions, because a response must contain whole revisions.
            let is_much = scan.has_full_response
                || scan.events.is_full(scan.pairs, &limits)
                || scan.events.bytes() >= limits.read_bytes
                || scan.output_bytes >= limits.round_bytes;
            if main > scan.at.main && is_much {
                scan.at = Revision::new(main, 0);
                scan.begin_to_send(compact);
                return Ok(());
            }
            if left == 0 {
                scan.at = change.revision;
                return Ok(());
            }
            scan.at = change.revision.next();
            scan.events.next();
            self.groups.matching(change.key, &mut found);
            let groups = found.len();
            let (mut watchers, mut looked_at) = (0, groups);
            for group in found.drain(..) {
                let Some(members) = scan.by_group.get(&group) else { continue };
                looked_at += members.len();
                watchers += self.collect(scan, group, reader, &change)?;
            }
            left = left.saturating_sub(work(watchers, looked_at, change.key, groups));
            if scan.pairs >= limits.pairs {
                self.shed_members(reader, scan, sink)?;
            }
        }
    }

    /// Buffers the event of `change` for the watchers in `scan` that watch the key range of `group`. Returns the number
    /// of watchers that will receive the event.
    fn collect(
        &self,
        scan: &mut CatchUpScan,
        group: GroupId,
        reader: Reader<'_>,
        change: &Change<'_>,
    ) -> Result<usize, MvccError> {
        let CatchUpScan {
            members, by_group, events, pairs, output_bytes, has_full_response, ..
        } = scan;
        let mut watchers = 0;
        let revision = change.revision.main;
        for nth in by_group.get(&group).into_iter().flatten() {
            let member = &mut members[*nth as usize];
            let Some(watcher) = self.get(member.slot).filter(|_| !member.has_left) else {
                continue;
            };
            let prev_kv = watcher.prev_kv;
            if !watcher.wants(change) {
                continue;
            }
            member.revisions += u32::from(revision > member.last);
            member.last = revision;
            *has_full_response |= member.revisions >= self.limits.revisions;
            watchers += 1;
            if let Some(bounds) = &mut member.unbuffered {
                bounds.extend(change);
            } else if events.is_full(*pairs, &self.limits)
                && let Some(bounds) = events.overflow(&member.events, change)
            {
                *pairs -= std::mem::take(&mut member.events).len();
                member.unbuffered = Some(bounds);
            } else {
                let event = events.add(reader, change, prev_kv, self.limits.response_bytes)?;
                member.events.push(event);
                *output_bytes += events.size(event);
                *pairs += 1;
            }
        }
        Ok(watchers)
    }

    /// Sends one unsynced watcher its buffered events below revision `next`, and records that the watcher resumes at
    /// `next`. Returns whether its stream can accept more responses, and the number of bytes sent.
    fn respond(
        &mut self,
        reader: Reader<'_>,
        member: &mut Member,
        events: &Events,
        next: i64,
        sink: &mut dyn Sink<S>,
    ) -> Result<(bool, usize), MvccError> {
        const NOTHING: (bool, usize) = (false, 0);
        let mut got = std::mem::take(&mut member.events);
        let unbuffered = member.unbuffered.take();
        member.revisions = 0;
        let Some(watcher) = self.get(member.slot) else { return Ok(NOTHING) };
        let (to, prev_kv) = (watcher.recipient(member.slot), watcher.prev_kv);
        // The scan may be in the middle of revision `next`, and a response must contain whole revisions.
        got.truncate(got.partition_point(|event| events.revision(*event) < next));
        let numbers = || got.iter().copied();
        let bytes_max = self.limits.response_bytes;
        let mut deferred = DeferredEvents::default();
        let bytes = events.complete(reader, numbers(), prev_kv, bytes_max, &mut deferred)?;
        let is_ready = sink.ready(to.stream);
        let Some(bytes) = bytes.filter(|_| unbuffered.is_none()) else {
            let bounds = unbuffered.unwrap_or_else(|| Bounds {
                first: events.change(got[0]),
                last: events.change(got[got.len() - 1]),
                count: got.len() as u64,
            });
            // Compacted events cannot be reread, so their watcher will be cancelled.
            if !is_ready
                || bounds.first.main < reader.revisions().compact
                || bounds.last.main >= next
            {
                return Ok(NOTHING);
            }
            self.send_long(member.slot, bounds, (next - 1, true), sink);
            return Ok((true, bytes_max));
        };
        if !is_ready {
            if bytes > SMALL_BYTES || self.scans.is_strict {
                return Ok(NOTHING);
            }
            self.scans.small_bytes += bytes;
            if self.scans.small_bytes > SMALL_TOGETHER_BYTES {
                return Ok(NOTHING);
            }
        }
        let watcher = &mut self.watchers[member.slot.index as usize];
        // A watcher may have joined the scan ahead of its position, and must not move back.
        watcher.next = watcher.next.max(next);
        if !got.is_empty() {
            watcher.active = true;
            self.events_total += got.len() as u64;
            sink.late_events(to, next - 1, &events.fields(numbers(), prev_kv, &deferred));
            reader.view().charge(bytes as u64);
        }
        Ok((is_ready, bytes))
    }

    /// Moves an unsynced watcher from its scan of past changes back to the waiting queue. Once its stream can accept
    /// responses, the watcher resumes, or is cancelled if its next revision is compacted.
    fn leave(&mut self, member: &mut Member) {
        member.has_left = true;
        member.events = Vec::new();
        self.scans.wait(member.slot);
    }

    /// Sends the buffered events of `scan` to its watchers, up to the byte limit of one call. Watchers that have caught
    /// up become synced.
    fn send(
        &mut self,
        reader: Reader<'_>,
        scan: &mut CatchUpScan,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let compact = reader.revisions().compact;
        let mut left = self.limits.sent_bytes;
        if scan.sending == Some(0) {
            self.scans.small_bytes = 0;
        }
        while let Some(nth) = scan.sending {
            let Some(member) = scan.members.get_mut(nth) else {
                scan.sending = None;
                // The members that needed compacted revisions have left, so skip those revisions.
                scan.at = scan.at.max(Revision::new(scan.compact, 0));
                scan.finish_sending();
                return Ok(());
            };
            if left == 0 {
                return Ok(());
            }
            scan.sending = Some(nth + 1);
            if member.has_left || self.get(member.slot).is_none() {
                member.has_left = true;
                continue;
            }
            let next = scan.at.main;
            let is_heavy =
                scan.output_bytes >= self.limits.round_bytes && !member.events.is_empty();
            let (is_ready, bytes) = self.respond(reader, member, &scan.events, next, sink)?;
            left = left.saturating_sub(bytes + RESPONSE_COST_BYTES);
            let watcher = &mut self.watchers[member.slot.index as usize];
            watcher.is_heavy |= is_heavy;
            // During a partial delivery, a newly synced watcher would miss the part that was already read.
            if watcher.next > self.notified && self.live.partial_revision().is_none() {
                self.set_synced(member.slot.index, true);
                member.has_left = true;
            } else if !is_ready || watcher.next < compact || is_heavy {
                // A heavy watcher may never catch up, so it gives its place to those that wait.
                self.leave(member);
            }
        }
        Ok(())
    }

    /// Frees memory when a shared scan of past changes has buffered too many events, as one huge revision can cause.
    /// The first watcher with buffered events stays in `scan`. Others are removed from it, and wait to catch up later.
    fn shed_members(
        &mut self,
        reader: Reader<'_>,
        scan: &mut CatchUpScan,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let next = scan.at.main;
        // The first member always stays, so that the scan makes progress however large the revision is.
        for member in scan.members.iter_mut().filter(|member| !member.events.is_empty()).skip(1) {
            if scan.pairs < self.limits.pairs / 2 {
                break;
            }
            scan.pairs -= member.events.len();
            if self.get(member.slot).is_some() {
                self.respond(reader, member, &scan.events, next, sink)?;
                self.leave(member);
            } else {
                // The watcher was cancelled. Its events must go too, or the next call would subtract them again.
                member.events = Vec::new();
            }
        }
        debug_assert_eq!(scan.pairs, scan.members.iter().map(|it| it.events.len()).sum::<usize>());
        Ok(())
    }
}

impl CatchUpScan {
    /// Cleans up after the buffered events were sent: drops the events, and removes the watchers that no longer take
    /// part in this scan.
    fn finish_sending(&mut self) {
        self.events.clear();
        (self.pairs, self.output_bytes, self.has_full_response) = (0, 0, false);
        if !self.members.iter().any(|member| member.has_left) {
            return;
        }
        // Removing members shifts the indices of the others, which `by_group` refers to.
        let mut places = Vec::with_capacity(self.members.len());
        let mut kept = 0;
        for member in &self.members {
            places.push((!member.has_left).then_some(kept));
            kept += u32::from(!member.has_left);
        }
        self.members.retain(|member| !member.has_left);
        self.by_group.retain(|_, members| {
            members.retain(|nth| match places[*nth as usize] {
                Some(place) => {
                    *nth = place;
                    true
                }
                None => false,
            });
            !members.is_empty()
        });
    }
}
