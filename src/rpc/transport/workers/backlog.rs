//! Spreads HTTP/2 events over turns: those of I/O workers, and those of an expensive read on the main thread.
//!
//! A worker only estimates what its batch will cost the main thread. So the main thread measures that, and keeps the events that exceed
//! the input of a turn. Their clients then get fair shares, and a connection with many waiting events is not read.
//!
//! The backlog may take seconds to work off. So at its limit, only the clients that fill it are no longer read.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;

use super::WorkerEvent;
use crate::h2::Event;
use crate::rpc::scheduler::fair_queue::{FairQueue, Tier, User};
use crate::rpc::{ConnId, Server, limits};

#[derive(Default)]
pub(crate) struct Backlog {
    queues: FxHashMap<ConnId, VecDeque<Waiting>>,
    order: FairQueue<ConnId>,
    bytes: usize,
    /// The part of `bytes` of each source.
    sources: FxHashMap<User, usize>,
    pub(super) throttle: Throttle,
}

struct Waiting {
    event: WorkerEvent,
    source: User,
    bytes: usize,
}

/// How the backlog limits the reading of sockets.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Throttle {
    /// Whether batches must be short, so that the backlog does not grow far beyond its limit.
    pub has_short_batches: bool,
    /// The sources whose connections are not read.
    pub held: Vec<User>,
}

/// The memory of an event, without the input that the worker has counted for its batch.
fn memory_bytes(event: &WorkerEvent) -> usize {
    limits::WORKER_EVENT_BYTES
        + match event {
            // A long header block may have arrived during earlier batches.
            WorkerEvent::Event(Event::Headers { head, .. }) => match head.bytes() {
                bytes if bytes > 8 << 10 => bytes,
                _ => head.fields().count() * 64,
            },
            WorkerEvent::Request { decoded, .. } => decoded.parts_bytes(),
            WorkerEvent::Bytes(input) => input.len(),
            _ => 0,
        }
}

impl Backlog {
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Whether a new event of this connection must wait behind earlier ones.
    #[inline]
    pub(super) fn has(&self, id: ConnId) -> bool {
        !self.is_empty() && self.queues.contains_key(&id)
    }

    #[inline]
    pub(super) fn takes_more_of(&self, id: ConnId) -> bool {
        self.is_empty()
            || self
                .queues
                .get(&id)
                .is_none_or(|it| it.len() <= limits::CONNECTION_BACKLOG_EVENTS_MAX)
    }

    /// Keeps the `events` of a batch that had `input_bytes`. They share those, because they refer to the input buffers.
    pub(super) fn keep(&mut self, events: Vec<(User, ConnId, WorkerEvent)>, input_bytes: usize) {
        let share = input_bytes / events.len();
        for (source, id, event) in events {
            let queue = self.queues.entry(id).or_insert_with(|| {
                self.order.push(source, id, Tier::default());
                VecDeque::new()
            });
            let bytes = share + memory_bytes(&event);
            self.bytes += bytes;
            *self.sources.entry(source).or_default() += bytes;
            queue.push_back(Waiting { event, source, bytes });
        }
        self.update_throttle();
    }

    fn uncount(&mut self, source: User, bytes: usize) {
        self.bytes -= bytes;
        if let Entry::Occupied(mut counted) = self.sources.entry(source) {
            *counted.get_mut() -= bytes;
            if *counted.get() == 0 {
                counted.remove();
            }
        }
    }

    fn update_throttle(&mut self) {
        let mut held = Vec::new();
        if self.bytes > limits::BACKLOG_BYTES_MAX {
            let large = self.sources.iter().filter(|(_, bytes)| **bytes > limits::HELD_BYTES_MIN);
            let mut large = Vec::from_iter(large.map(|(source, bytes)| (*bytes, *source)));
            large.sort_unstable();
            // Sources of equal size are held all or none, because their numbers are random.
            let least = large.iter().nth_back(limits::HELD_SOURCES_MAX).map_or(0, |it| it.0);
            held.extend(large.iter().filter(|it| it.0 > least).map(|it| it.1));
            held.sort_unstable();
        }
        let has_short_batches = self.bytes > limits::BACKLOG_BYTES_MAX / 2;
        self.throttle = Throttle { has_short_batches, held };
    }
}

impl Server {
    /// Whether the driver should pass on further batches of the I/O workers. Held sources add no more, so their part does not
    /// count, unless the heap is full.
    pub(crate) fn wants_events(&self) -> bool {
        let Backlog { bytes, sources, throttle, .. } = &self.core.input_backlog;
        let held_bytes = match self.core.node.memory_budget().is_full() {
            true => 0,
            false => throttle.held.iter().filter_map(|source| sources.get(source)).sum(),
        };
        bytes - held_bytes <= limits::BACKLOG_BYTES_MAX
    }

    /// Whether events of the I/O workers wait. A long queue of batches would then delay modest clients.
    pub(crate) fn has_waiting_events(&self) -> bool {
        !self.core.input_backlog.is_empty()
    }

    #[inline]
    pub(in crate::rpc) fn has_waiting_events_of(&self, id: ConnId) -> bool {
        self.core.input_backlog.has(id)
    }

    /// Whether the backlog allows a read from a socket of the main thread.
    #[inline]
    pub(in crate::rpc) fn backlog_allows_read(&mut self, id: ConnId) -> bool {
        if !self.has_waiting_events() {
            return true;
        }
        let held = &self.core.input_backlog.throttle.held;
        let is_held = self.connections.get(id).is_some_and(|it| held.contains(&it.source()));
        !is_held && !self.has_waiting_events_of(id) && self.wants_events()
    }

    /// Keeps the remaining events of a read of `input_bytes` on the main thread.
    pub(in crate::rpc) fn keep_own_events(&mut self, id: ConnId, input_bytes: usize) {
        let Some(source) = self.connections.get(id).map(|it| it.source()) else { return };
        let events = std::iter::from_fn(|| self.next_event(id));
        let events = Vec::from_iter(events.map(|event| (source, id, WorkerEvent::Event(event))));
        if !events.is_empty() {
            self.core.input_backlog.keep(events, input_bytes);
        }
    }

    /// Handles waiting events for one turn.
    pub(in crate::rpc) fn work_off_backlog(&mut self) {
        if !self.has_waiting_events() {
            return;
        }
        let end = self.core.scheduler.received + limits::TURN_COST;
        while self.core.scheduler.received < end
            && let Some((user, id)) = self.core.input_backlog.order.pop()
        {
            let before = self.core.scheduler.received;
            let mut queue = self.core.input_backlog.queues.remove(&id).expect("it has events");
            self.measure_input(|server| {
                let step = queue.drain(..queue.len().min(limits::BACKLOG_STEP_EVENTS));
                for Waiting { event, source, bytes } in step {
                    server.core.input_backlog.uncount(source, bytes);
                    server.core.scheduler.received += limits::WORKER_EVENT_COST;
                    // This ignores the events of a closed connection.
                    server.receive_worker_event(id, event);
                }
            });
            let backlog = &mut self.core.input_backlog;
            backlog.order.charge(user, id, self.core.scheduler.received - before);
            if let Some(next) = queue.front() {
                backlog.order.push(next.source, id, Tier::default());
                backlog.queues.insert(id, queue);
            }
        }
        self.core.input_backlog.order.forget_idle();
        self.core.input_backlog.update_throttle();
    }
}
