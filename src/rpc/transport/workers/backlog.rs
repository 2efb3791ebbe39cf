//! Spreads HTTP/2 events over turns: those of I/O workers, and those of an expensive read on the main thread.
//!
//! A worker only estimates what its batch will cost the main thread. So the main thread measures that, and keeps the events that exceed
//! the input of a turn. Their clients then get fair shares, and a connection with many waiting events is not read.
//!
//! The backlog may take seconds to work off, and a socket that has not been read may be anybody's. So reading never waits until the
//! backlog is small. It waits only while the backlog has grown too far, and if that lasts, the largest connections are closed.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use rustc_hash::{FxHashMap, FxHashSet};

use super::WorkerEvent;
use crate::h2::Event;
use crate::rpc::scheduler::fair_queue::{FairQueue, Tier, User};
use crate::rpc::transport::backpressure::eviction::in_closing_order;
use crate::rpc::{ConnId, Server, limits};

#[derive(Default)]
pub(crate) struct Backlog {
    queues: FxHashMap<ConnId, VecDeque<Waiting>>,
    /// The connections in `queues` whose last step was cheap.
    cheap: FxHashSet<ConnId>,
    order: FairQueue<ConnId>,
    bytes: usize,
    /// The size that the backlog has reached before the throttle took effect. It falls with the backlog, and the backlog may not
    /// grow beyond it or `BACKLOG_BYTES_MAX`, whichever is more.
    ceiling_bytes: usize,
    /// The cost of the turns since the backlog has exceeded its ceiling.
    excess_cost: u64,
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
    /// The sources whose connections are not read, in ascending order.
    pub held: Vec<User>,
}

impl Throttle {
    #[inline]
    pub fn holds(&self, source: User) -> bool {
        self.held.binary_search(&source).is_ok()
    }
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
    pub(super) fn keep(
        &mut self,
        events: Vec<(User, ConnId, WorkerEvent)>,
        input_bytes: usize,
        was_throttled: bool,
    ) {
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
        if !was_throttled {
            self.ceiling_bytes = self.ceiling_bytes.max(self.bytes);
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

    /// Charges a step of a connection, and keeps the `rest` of its events.
    fn end_step(&mut self, source: User, id: ConnId, rest: VecDeque<Waiting>, cost: u64) {
        self.order.charge(source, id, cost);
        self.cheap.remove(&id);
        if let Some(next) = rest.front() {
            self.order.push(next.source, id, Tier::default());
            self.queues.insert(id, rest);
            self.cheap.extend((cost <= limits::CHEAP_STEP_COST).then_some(id));
        }
    }

    /// The largest connections go first. Cheap input counts far less, because one read of ordinary calls can take more memory than
    /// the requests that hold it up.
    fn closing_order(&self) -> Vec<ConnId> {
        let held = self.queues.iter().filter_map(|(id, queue)| {
            let bytes: usize = queue.iter().map(|it| it.bytes).sum();
            let divisor = if self.cheap.contains(id) { limits::CHEAP_INPUT_DIVISOR } else { 1 };
            Some((queue.back()?.source, bytes.div_ceil(divisor), *id))
        });
        in_closing_order(held.collect()).map(|(_, id)| id).collect()
    }

    fn excess_bytes(&self) -> usize {
        self.bytes.saturating_sub(self.ceiling_bytes.max(limits::BACKLOG_BYTES_MAX))
    }

    fn update_throttle(&mut self) {
        self.throttle.has_short_batches = self.bytes > limits::BACKLOG_BYTES_MAX / 2;
        self.throttle.held.clear();
        if self.excess_bytes() > 0 {
            let large = self.sources.iter().filter(|(_, bytes)| **bytes > limits::HELD_BYTES_MIN);
            self.throttle.held.extend(large.map(|(source, _)| *source));
            self.throttle.held.sort_unstable();
        } else {
            self.excess_cost = 0;
        }
    }
}

impl Server {
    /// Whether the driver should pass on further batches of the I/O workers. Sources that are not held could keep an excess up
    /// for good, so they too wait before any connection is closed.
    pub(crate) fn wants_events(&self) -> bool {
        let backlog = &self.core.input_backlog;
        backlog.excess_bytes() <= limits::BACKLOG_EXCESS_BYTES_MAX
            && backlog.excess_cost <= limits::BACKLOG_EXCESS_COST / 2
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
        let throttle = &self.core.input_backlog.throttle;
        let is_held = self.connections.get(id).is_some_and(|it| throttle.holds(it.source()));
        !is_held && !self.has_waiting_events_of(id) && self.wants_events()
    }

    /// Keeps the remaining events of a read of `input_bytes` on the main thread.
    pub(in crate::rpc) fn keep_own_events(&mut self, id: ConnId, input_bytes: usize) {
        let Some(source) = self.connections.get(id).map(|it| it.source()) else { return };
        let events = std::iter::from_fn(|| self.next_event(id));
        let events = Vec::from_iter(events.map(|event| (source, id, WorkerEvent::Event(event))));
        if !events.is_empty() {
            let backlog = &mut self.core.input_backlog;
            backlog.keep(events, input_bytes, backlog.throttle.has_short_batches);
        }
    }

    /// Handles waiting events for one turn.
    pub(in crate::rpc) fn work_off_backlog(&mut self) {
        if !self.has_waiting_events() {
            return;
        }
        let began = self.core.scheduler.received;
        while self.core.scheduler.received < began + limits::TURN_COST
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
            let cost = self.core.scheduler.received - before;
            self.core.input_backlog.end_step(user, id, queue, cost);
        }
        let is_heap_full = self.core.node.memory_budget().is_full();
        let backlog = &mut self.core.input_backlog;
        backlog.order.forget_idle();
        let ceiling_bytes = backlog.ceiling_bytes.min(backlog.bytes + limits::BACKLOG_BYTES_MAX);
        backlog.ceiling_bytes = if is_heap_full { 0 } else { ceiling_bytes };
        // The whole process may have been paused during one turn.
        backlog.excess_cost += (self.core.scheduler.received - began).min(4 * limits::TURN_COST);
        let cost_max = limits::BACKLOG_EXCESS_COST
            + self.core.workers.len() as u64 * limits::WORKER_EXCESS_COST;
        if backlog.excess_cost > cost_max {
            self.evict_from_backlog();
        }
        self.core.input_backlog.update_throttle();
    }

    /// Closes connections until the backlog is within its ceiling.
    fn evict_from_backlog(&mut self) {
        for id in self.core.input_backlog.closing_order() {
            let backlog = &mut self.core.input_backlog;
            if backlog.excess_bytes() == 0 {
                break;
            }
            // The empty queue stays until it is next in the order.
            let queue = backlog.queues.insert(id, VecDeque::new());
            queue.into_iter().flatten().for_each(|it| backlog.uncount(it.source, it.bytes));
            if let Some(connection) = self.connections.get(id) {
                tracing::warn!(
                    client = connection.client.host(),
                    "expensive requests keep other sockets from being read, so a connection of the client with the most is closed"
                );
                self.abort(id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cheap_input_is_closed_after_less_input_that_is_expensive_unless_it_is_huge() {
        let mut backlog = Backlog::default();
        let ids = [0, 1, 2].map(ConnId::numbered);
        for (source, events) in [(0, 1_000), (1, 100), (2, 10_000)] {
            let events = (0..events).map(|_| (source, ids[source as usize], WorkerEvent::Paused));
            backlog.keep(events.collect(), 0, true);
        }
        assert_eq!(backlog.closing_order(), [ids[2], ids[0], ids[1]]);
        for cost in [limits::CALL_COST, limits::TURN_COST, limits::CALL_COST] {
            let (source, id) = backlog.order.pop().unwrap();
            let rest = backlog.queues.remove(&id).unwrap();
            backlog.end_step(source, id, rest, cost);
        }
        assert_eq!(backlog.closing_order(), [ids[2], ids[1], ids[0]]);
    }
}
