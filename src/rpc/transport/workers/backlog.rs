//! Spreads the events of I/O workers over turns.
//!
//! A worker only estimates what its batch will cost the main thread. So the main thread measures that, and keeps the events that exceed
//! the input of a turn. Their clients then get fair shares, and a connection with many waiting events is not read.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::WorkerEvent;
use crate::h2::Event;
use crate::rpc::scheduler::fair_queue::{FairQueue, Tier, User};
use crate::rpc::{ConnId, Server, limits};

#[derive(Default)]
pub(crate) struct Backlog {
    /// The events of each connection, with their memory.
    queues: FxHashMap<ConnId, VecDeque<(WorkerEvent, usize)>>,
    order: FairQueue<ConnId>,
    bytes: usize,
}

/// The memory of an event, without the input that the worker has counted for its batch.
fn memory_bytes(event: &WorkerEvent) -> usize {
    256 + match event {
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
        for (user, id, event) in events {
            let queue = self.queues.entry(id).or_insert_with(|| {
                self.order.push(user, id, Tier::default());
                VecDeque::new()
            });
            let bytes = share + memory_bytes(&event);
            self.bytes += bytes;
            queue.push_back((event, bytes));
        }
    }
}

impl Server {
    /// Whether the driver should pass on further batches of the I/O workers.
    pub(crate) fn wants_events(&self) -> bool {
        self.core.worker_backlog.bytes <= limits::BACKLOG_BYTES_MAX
    }

    /// Whether events of the I/O workers wait. A long queue of batches would then delay modest clients.
    pub(crate) fn has_waiting_events(&self) -> bool {
        !self.core.worker_backlog.is_empty()
    }

    /// Handles waiting events for one turn.
    pub(in crate::rpc) fn work_off_backlog(&mut self) {
        if !self.has_waiting_events() {
            return;
        }
        let end = self.core.scheduler.received + limits::TURN_COST;
        while self.core.scheduler.received < end
            && let Some((user, id)) = self.core.worker_backlog.order.pop()
        {
            let before = self.core.scheduler.received;
            let mut queue = self.core.worker_backlog.queues.remove(&id).expect("it has events");
            self.measure_input(|server| {
                for (event, bytes) in queue.drain(..queue.len().min(limits::BACKLOG_STEP_EVENTS)) {
                    server.core.worker_backlog.bytes -= bytes;
                    server.core.scheduler.received += limits::WORKER_EVENT_COST;
                    // This ignores the events of a closed connection.
                    server.receive_worker_event(id, event);
                }
            });
            let backlog = &mut self.core.worker_backlog;
            backlog.order.charge(user, id, self.core.scheduler.received - before);
            if !queue.is_empty() {
                backlog.queues.insert(id, queue);
                backlog.order.push(user, id, Tier::default());
            }
        }
        self.core.worker_backlog.order.forget_idle();
    }
}
