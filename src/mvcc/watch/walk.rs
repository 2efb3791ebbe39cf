//! Watchers that have not seen all revisions walk over the history until they have.
//!
//! Many watchers share a walk, which reads each change once for all of them, in slices. Watchers that are far behind
//! and those that have nearly caught up are on different walks.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::events::{Events, Late};
use super::groups::GroupId;
use super::{Limits, LongEvents, RESPONSE_COST_BYTES, Sink, WatchHub, WatcherSlot, work};
use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;

/// A watcher joins a walk that is at most this many revisions behind it, rather than begin a new one.
const NEAR_REVISIONS: i64 = 10_000;

/// A response of at most this size is sent even if its stream takes no more: to keep it costs less than to read the
/// history again. `SMALL_TOGETHER_BYTES` bounds all such responses of one walk.
pub(super) const SMALL_BYTES: usize = 4 << 10;
const SMALL_TOGETHER_BYTES: usize = 32 << 20;

#[derive(Default)]
pub(super) struct Walks {
    /// Watchers that are on no walk; the slots of those that have gone stay until they are looked at.
    waiting: VecDeque<WatcherSlot>,
    /// How many of them are still to be looked at in this round.
    unlooked: usize,
    walks: VecDeque<Walk>,
    /// Bytes that were sent to streams that took no more, since a walk began to send.
    small_bytes: usize,
}

struct Walk {
    /// The change to be read next.
    at: Revision,
    members: Vec<Member>,
    /// Members by their group. The number of a group that has gone may have passed to another group; the slots of the
    /// members tell them apart.
    by_group: FxHashMap<GroupId, SmallVec<[u32; 2]>>,
    events: Events,
    /// How many events all members have together.
    pairs: usize,
    /// The next member to be sent its events. The walk reads nothing meanwhile.
    sending: Option<usize>,
    /// The compact revision when the walk began to send. No member that stays needs anything below it.
    compact: i64,
    /// The walk has not begun to read: more watchers may join first.
    is_new: bool,
}

struct Member {
    slot: WatcherSlot,
    /// The events of its next response, the number of their revisions, and the last of these.
    events: Vec<u32>,
    revisions: u32,
    last: i64,
    /// It has left the walk: it is synced, it waits, or it has ended.
    has_left: bool,
}

impl Walks {
    pub fn wait(&mut self, slot: WatcherSlot) {
        self.waiting.push_back(slot);
    }

    /// Puts a watcher on a walk that has yet to reach revision `next`, or on a new one. False if there is no such walk
    /// and no room for a new one.
    fn join(&mut self, slot: WatcherSlot, group: GroupId, next: i64, limits: Limits) -> bool {
        let start = Revision::new(next, 0);
        let comes_by = |walk: &Walk| {
            walk.at <= start && walk.sending.is_none() && walk.members.len() < limits.members
        };
        let fitting = self.walks.iter().enumerate().filter(|(_, walk)| comes_by(walk));
        let nearest = fitting.max_by_key(|(_, walk)| walk.at).map(|(nth, walk)| (nth, walk.at));
        let may_begin = self.walks.len() < limits.walks;
        match nearest {
            Some((nth, at)) if !may_begin || next - at.main <= NEAR_REVISIONS => {
                self.walks[nth].add(slot, group);
            }
            _ if may_begin => {
                let mut walk = Walk::new(start);
                walk.add(slot, group);
                self.walks.push_back(walk);
            }
            _ => return false,
        }
        true
    }
}

impl Walk {
    fn new(at: Revision) -> Walk {
        Walk {
            at,
            members: Vec::new(),
            by_group: FxHashMap::default(),
            events: Events::default(),
            pairs: 0,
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
        self.members.push(Member { slot, events, revisions, last, has_left });
    }
}

impl<S: Copy> WatchHub<S> {
    /// One slice of catching up. Tells whether more could be done at once, here or by [`WatchHub::notify`]; watchers
    /// whose stream takes no more are not counted.
    pub fn catch_up(
        &mut self,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<bool, MvccError> {
        let is_notified = self.notified >= reader.revisions().current;
        if self.unsynced == 0 {
            self.walks = Walks::default();
            return Ok(!is_notified);
        }
        self.look_around(reader.revisions().compact, sink);
        if let Some(nth) = self.walks.walks.iter().position(|walk| !walk.is_new)
            && let Some(mut walk) = self.walks.walks.remove(nth)
        {
            self.go_on(&mut walk, reader, sink)?;
            if !walk.members.is_empty() {
                self.walks.walks.push_back(walk);
            }
        }
        Ok(!is_notified || !self.walks.walks.is_empty() || self.walks.unlooked > 0)
    }

    /// Watchers that wait and can go on join a walk, those that waited longest first. Those whose revision is compacted
    /// are told so and removed.
    fn look_around(&mut self, compact: i64, sink: &mut dyn Sink<S>) {
        if self.walks.unlooked == 0 {
            self.walks.unlooked = self.walks.waiting.len();
        }
        for _ in 0..self.walks.unlooked.min(self.limits.looks) {
            self.walks.unlooked -= 1;
            let Some(slot) = self.walks.waiting.pop_front() else { break };
            let Some(watcher) = self.get(slot) else { continue };
            let (to, next, group) = (watcher.recipient(slot), watcher.next, watcher.group);
            if !sink.ready(to.stream) {
                self.walks.wait(slot);
            } else if next < compact {
                self.cancel(slot);
                sink.compacted(to, compact);
            } else if self.hand_out(slot, sink) {
                continue;
            } else if self.walks.join(slot, group, next, self.limits) {
                self.watchers[slot.index as usize].needs_walk = false;
            } else {
                self.walks.wait(slot);
            }
        }
        if self.walks.unlooked == 0 {
            self.walks.walks.iter_mut().for_each(|walk| walk.is_new = false);
        }
    }

    fn go_on(
        &mut self,
        walk: &mut Walk,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let compact = reader.revisions().compact;
        let is_there = |member: &Member| !member.has_left && self.get(member.slot).is_some();
        if !walk.members.iter().any(is_there) {
            walk.members.clear();
            return Ok(());
        }
        if walk.sending.is_none() && walk.at.main < compact {
            // The next change may have been removed. Members that need it leave the walk, and are told of the
            // compaction.
            walk.begin_to_send(compact);
        }
        if walk.sending.is_none() {
            self.read(walk, reader, sink)?;
        }
        self.send(reader, walk, sink)
    }

    /// Reads on until the slice is full, or it is time to send.
    fn read(
        &mut self,
        walk: &mut Walk,
        reader: Reader<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let (limits, compact) = (self.limits, reader.revisions().compact);
        let mut left = limits.work;
        let mut changes = reader.changes(walk.at);
        let mut found = Vec::new();
        loop {
            let notified = self.notified;
            let Some(change) = changes.next()?.filter(|next| next.revision.main <= notified) else {
                walk.at = walk.at.max(Revision::new(notified + 1, 0));
                // While the next revision is offered in part, no watcher can become synced.
                if self.front.part_of().is_none() || walk.pairs > 0 {
                    walk.begin_to_send(compact);
                }
                return Ok(());
            };
            let main = change.revision.main;
            if main > walk.at.main && walk.events.bytes() >= limits.read_bytes {
                walk.at = Revision::new(main, 0);
                walk.begin_to_send(compact);
                return Ok(());
            }
            if left == 0 {
                walk.at = change.revision;
                return Ok(());
            }
            walk.at = change.revision.next();
            walk.events.next();
            self.groups.matching(change.key, &mut found);
            let (mut watchers, mut looked_at) = (0, 0);
            for group in found.drain(..) {
                let Some(members) = walk.by_group.get(&group) else { continue };
                looked_at += members.len();
                watchers += self.collect(walk, group, reader, &change, sink)?;
            }
            left = left.saturating_sub(work(watchers, looked_at));
            if walk.pairs >= limits.pairs {
                self.relieve(reader, walk, sink)?;
            }
        }
    }

    /// Notes a change for the members of a group, and answers with how many want it.
    fn collect(
        &mut self,
        walk: &mut Walk,
        group: GroupId,
        reader: Reader<'_>,
        change: &Change<'_>,
        sink: &mut dyn Sink<S>,
    ) -> Result<usize, MvccError> {
        let Walk { members, by_group, events, pairs, .. } = walk;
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
            if revision > member.last && member.revisions == self.limits.revisions {
                *pairs -= member.events.len();
                let (is_ready, _) = self.respond(reader, member, events, revision, sink)?;
                if !is_ready {
                    self.leave(member);
                    continue;
                }
            }
            member.revisions += u32::from(revision > member.last);
            member.last = revision;
            let bytes_max = self.limits.response_bytes;
            member.events.push(events.add(reader, change, prev_kv, bytes_max)?);
            *pairs += 1;
            watchers += 1;
        }
        Ok(watchers)
    }

    /// Sends a member its events of the revisions below `next`, from where it goes on. Returns whether its stream takes
    /// more, and how many bytes were sent.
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
        member.revisions = 0;
        let Some(watcher) = self.get(member.slot) else { return Ok(NOTHING) };
        let (to, prev_kv) = (watcher.recipient(member.slot), watcher.prev_kv);
        got.truncate(got.partition_point(|event| events.revision(*event) < next));
        let numbers = || got.iter().copied();
        let bytes_max = self.limits.response_bytes;
        let mut late = Late::default();
        let bytes = events.complete(reader, numbers(), prev_kv, bytes_max, &mut late)?;
        let is_ready = sink.ready(to.stream);
        if !is_ready {
            let Some(bytes) = bytes.filter(|bytes| *bytes <= SMALL_BYTES) else {
                return Ok(NOTHING);
            };
            self.walks.small_bytes += bytes;
            if self.walks.small_bytes > SMALL_TOGETHER_BYTES {
                return Ok(NOTHING);
            }
        }
        let compact = reader.revisions().compact;
        if bytes.is_none() && got.first().is_some_and(|event| events.revision(*event) < compact) {
            // They cannot be read once more. It will be told of the compaction.
            return Ok(NOTHING);
        }
        let watcher = &mut self.watchers[member.slot.index as usize];
        watcher.next = watcher.next.max(next);
        if !got.is_empty() {
            watcher.active = true;
            self.events_total += got.len() as u64;
            if bytes.is_some() {
                sink.late_events(to, next - 1, &events.fields(numbers(), prev_kv, &late));
            } else {
                let changes = numbers().map(|number| events.change(number));
                sink.long_events(to, next - 1, true, LongEvents::new(changes, prev_kv));
            }
        }
        Ok((is_ready, bytes.unwrap_or(bytes_max)))
    }

    /// Takes a member off the walk. It waits until its stream takes more, or until it is told of a compaction.
    fn leave(&mut self, member: &mut Member) {
        member.has_left = true;
        member.events = Vec::new();
        self.walks.wait(member.slot);
    }

    /// Sends members their events, as far as this call may. Members that have seen all revisions become synced.
    fn send(
        &mut self,
        reader: Reader<'_>,
        walk: &mut Walk,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let compact = reader.revisions().compact;
        let mut left = self.limits.sent_bytes;
        if walk.sending == Some(0) {
            self.walks.small_bytes = 0;
        }
        while let Some(nth) = walk.sending {
            let Some(member) = walk.members.get_mut(nth) else {
                walk.sending = None;
                walk.at = walk.at.max(Revision::new(walk.compact, 0));
                walk.rest();
                return Ok(());
            };
            if left == 0 {
                return Ok(());
            }
            walk.sending = Some(nth + 1);
            if member.has_left || self.get(member.slot).is_none() {
                member.has_left = true;
                continue;
            }
            let next = walk.at.main;
            let (is_ready, bytes) = self.respond(reader, member, &walk.events, next, sink)?;
            left = left.saturating_sub(bytes.max(RESPONSE_COST_BYTES));
            let watcher = &mut self.watchers[member.slot.index as usize];
            if watcher.next > self.notified && self.front.part_of().is_none() {
                watcher.synced = true;
                self.unsynced -= 1;
                member.has_left = true;
            } else if !is_ready || watcher.next < compact {
                self.leave(member);
            }
        }
        Ok(())
    }

    /// Frees memory when one revision has too many events for the members: the first member stays, others leave and
    /// catch up later.
    fn relieve(
        &mut self,
        reader: Reader<'_>,
        walk: &mut Walk,
        sink: &mut dyn Sink<S>,
    ) -> Result<(), MvccError> {
        let next = walk.at.main;
        for member in walk.members.iter_mut().filter(|member| !member.events.is_empty()).skip(1) {
            if walk.pairs < self.limits.pairs / 2 {
                break;
            }
            walk.pairs -= member.events.len();
            if self.get(member.slot).is_some() {
                self.respond(reader, member, &walk.events, next, sink)?;
                self.leave(member);
            }
        }
        Ok(())
    }
}

impl Walk {
    /// Ends the sending: drops the events, and the members that have left.
    fn rest(&mut self) {
        self.events.clear();
        self.pairs = 0;
        if !self.members.iter().any(|member| member.has_left) {
            return;
        }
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
