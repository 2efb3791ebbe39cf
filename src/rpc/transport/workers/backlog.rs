//! Spreads the events of I/O workers over turns.
//!
//! A worker only estimates what its batch will cost the main thread. So the main thread measures that, and keeps the events that exceed
//! the input of a turn. The connections then take turns, and one with many waiting events is not read.

use std::collections::VecDeque;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::WorkerEvent;
use crate::h2::Event;
use crate::rpc::transport::backpressure::share::{Share, Total};
use crate::rpc::{ConnId, Server, limits};

/// The clock is read once for this many events. A connection's turn in the backlog is as long.
pub(super) const EVENTS_PER_STEP: usize = 8;

/// A connection with more waiting events is not read.
const CONNECTION_EVENTS_MAX: usize = 64;

/// Beyond this much memory, further batches stay with their workers.
const BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(crate) struct Backlog {
    /// Each event keeps the memory of its whole batch, because it may refer to any input buffer.
    queues: FxHashMap<ConnId, VecDeque<(WorkerEvent, Rc<Share>)>>,
    order: VecDeque<ConnId>,
    memory: Total,
}

/// The memory of an event, without the input that the worker has counted for its batch.
fn memory_bytes(event: &WorkerEvent) -> usize {
    256 + match event {
        // A long header block may have arrived during earlier batches.
        WorkerEvent::Event(Event::Headers { head, .. }) => match head.bytes() {
            bytes if bytes > 8 << 10 => bytes,
            _ => head.fields().count() * 64,
        },
        WorkerEvent::Bytes(input) => input.len(),
        _ => 0,
    }
}

impl Backlog {
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Whether a new event of this connection must wait behind earlier ones.
    #[inline]
    pub(super) fn has(&self, id: ConnId) -> bool {
        !self.is_empty() && self.queues.contains_key(&id)
    }

    #[inline]
    pub(super) fn takes_more_of(&self, id: ConnId) -> bool {
        self.is_empty() || self.queues.get(&id).is_none_or(|it| it.len() <= CONNECTION_EVENTS_MAX)
    }

    /// Keeps the `events` of a batch that had `input_bytes`.
    pub(super) fn keep(&mut self, events: Vec<(ConnId, WorkerEvent)>, input_bytes: usize) {
        let mut memory = self.memory.share();
        memory.set(input_bytes + events.iter().map(|(_, it)| memory_bytes(it)).sum::<usize>());
        let memory = Rc::new(memory);
        for (id, event) in events {
            let queue = self.queues.entry(id).or_insert_with(|| {
                self.order.push_back(id);
                VecDeque::new()
            });
            queue.push_back((event, memory.clone()));
        }
    }
}

impl Server {
    /// Whether the driver should pass on further batches of the I/O workers.
    pub(crate) fn wants_events(&self) -> bool {
        self.core.worker_backlog.memory.bytes() <= BYTES_MAX
    }

    /// Handles waiting events for one turn.
    pub(in crate::rpc) fn work_off_backlog(&mut self) {
        let end = self.core.scheduler.received + limits::TURN_COST;
        while self.core.scheduler.received < end
            && let Some(id) = self.core.worker_backlog.order.pop_front()
        {
            let mut queue = self.core.worker_backlog.queues.remove(&id).expect("it has events");
            self.measure_input(|server| {
                for (event, _) in queue.drain(..queue.len().min(EVENTS_PER_STEP)) {
                    server.receive_worker_event(id, event);
                }
            });
            // The events of a closed connection are dropped.
            if !queue.is_empty() && self.connections.touch(id).is_some() {
                self.core.worker_backlog.queues.insert(id, queue);
                self.core.worker_backlog.order.push_back(id);
            }
        }
    }
}
