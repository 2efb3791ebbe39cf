//! Lets another thread read and encode the events of a watcher that is far behind, one response at a time.
//!
//! Meanwhile the watcher stays in the hub, outside any catch-up scan. The hub sends the result, so a cancelled watcher
//! receives nothing. A catch-up scan handles the last few revisions, and revisions that are too large for one response.

use super::events::EVENTS_FIELD;
use super::{KeyRange, Limits, Sink, WatchHub, WatcherSlot};
use crate::mvcc::{MvccError, Reader, ResidencyProbe, Revision};

/// A job that reads and encodes an unsynced watcher's missed events on another thread, enough for one response. The
/// finished job carries the encoded events back.
pub struct Backlog {
    slot: WatcherSlot,
    range: KeyRange,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    limits: Limits,
    /// The first revision that this job has not yet read. `until` is the last revision that it may read.
    next: i64,
    until: i64,
    /// The encoded watch events, concatenated. `ends` holds the end offset of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Backlog {
    /// Does a dry run of the first reads of `read`, to find the store pages that must first be loaded from disk.
    pub fn try_read(&self, reader: Reader<'_>) {
        ResidencyProbe::of_slice(reader, 64, 64 << 10).history(Revision::new(self.next, 0));
    }

    /// Reads and encodes the watcher's missed events for one response, in whole revisions. `reader` must show the store
    /// as it was when this job was created.
    pub fn read(&mut self, reader: Reader<'_>) -> Result<(), MvccError> {
        let limits = self.limits;
        let mut changes = reader.changes(Revision::new(self.next, 0));
        // Changes scanned, revisions with events, and the number of events in revisions below `next`.
        let (mut seen, mut revisions, mut whole) = (0, 0, 0);
        while let Some(change) = changes.next()?.filter(|it| it.revision.main <= self.until) {
            // Stop only between revisions: a response must contain whole revisions.
            if change.revision.main > self.next {
                revisions += u32::from(self.ends.len() > whole);
                (self.next, whole) = (change.revision.main, self.ends.len());
                if revisions == limits.revisions || self.bytes.len() >= limits.read_bytes {
                    return Ok(());
                }
            }
            seen += 1;
            let is_filtered = if change.delete { self.no_delete } else { self.no_put };
            if !is_filtered && self.range.contains(change.key) {
                let prev_kv = if self.prev_kv { reader.prev_kv(&change)? } else { None };
                change.put_event(&mut self.bytes, EVENTS_FIELD, prev_kv)?;
                self.ends.push(self.bytes.len());
            }
            // The limit was hit within a revision. Drop that revision's events; `next` still points at it.
            if seen > limits.work || self.bytes.len() > limits.response_bytes {
                self.ends.truncate(whole);
                return Ok(());
            }
        }
        self.next = self.until + 1;
        Ok(())
    }
}

impl<S: Copy> WatchHub<S> {
    /// Asks `sink` to have another thread read the next missed events of an unsynced watcher. Returns false if no such
    /// job was started; the watcher must then join a shared scan of past changes on this thread.
    pub(super) fn start_read_job(&mut self, slot: WatcherSlot, sink: &mut dyn Sink<S>) -> bool {
        let watcher = &self.watchers[slot.index as usize];
        let is_far = self.notified - watcher.next >= self.limits.far_revisions;
        if !is_far || watcher.needs_scan {
            return false;
        }
        sink.read_elsewhere(watcher.stream, &|| Backlog {
            slot,
            range: self.groups.get(watcher.group).range.clone(),
            no_put: watcher.no_put,
            no_delete: watcher.no_delete,
            prev_kv: watcher.prev_kv,
            limits: self.limits,
            next: watcher.next,
            until: self.notified,
            bytes: Vec::new(),
            ends: Vec::new(),
        })
    }

    /// Sends an unsynced watcher the events that another thread has read for it. Drops them if the watcher was
    /// cancelled, or if its stream cannot accept a response.
    pub fn take_back(&mut self, backlog: Backlog, sink: &mut dyn Sink<S>) {
        let Backlog { slot, next, until, bytes, ends, .. } = backlog;
        let Some(to) = self.get(slot).map(|watcher| watcher.recipient(slot)) else { return };
        // The watcher left the queue when its job started. Queue it again, whatever the result.
        self.scans.wait(slot);
        let watcher = &mut self.watchers[slot.index as usize];
        let is_ready = sink.ready(to.stream);
        // Fall back to a catch-up scan if the job made no progress, has reached `until`, or found the stream full. If
        // other watchers keep the stream full, every job's result would be dropped like this one.
        watcher.needs_scan = !is_ready || next == watcher.next || next > until;
        if !is_ready {
            // `next` stays unchanged, so the dropped events are read again.
            return;
        }
        watcher.next = next;
        if !ends.is_empty() {
            watcher.active = true;
            self.events_total += ends.len() as u64;
            let starts = std::iter::once(&0).chain(&ends);
            let events: Vec<&[u8]> =
                starts.zip(&ends).map(|(start, end)| &bytes[*start..*end]).collect();
            sink.late_events(to, next - 1, &events);
        }
    }
}
