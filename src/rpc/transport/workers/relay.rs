//! The server's side of its fronts: it acts on their reports, and collects orders for them.

use std::cell::RefCell;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::{Condition, Front, Order, Orders, Remote, Report, Reports};
use crate::rpc::metrics::Count;
use crate::rpc::streaming::read_job::Errand;
use crate::rpc::transport::connection::Protocol;
use crate::rpc::{ConnId, Endpoint, ListenerKind, Server, limits};

/// The server's state for one front.
#[derive(Default)]
pub struct Relay {
    /// The next batch. Each connection of the front adds to it.
    orders: Rc<RefCell<Orders>>,
    /// The server's IDs of connections, by those of the front.
    ids: FxHashMap<ConnId, ConnId>,
    paused: Vec<ConnId>,
    errands: usize,
    /// The sequence number of the last batch of orders.
    number: u64,
    condition: Condition,
    flushed: u64,
}

impl Relay {
    pub fn send(&mut self, errand: Errand) {
        self.errands += 1;
        self.orders.borrow_mut().errands.push(errand);
    }

    pub fn is_busy(&self) -> bool {
        self.errands >= limits::FRONT_BUSY_ERRANDS
    }

    /// Whether the front has sent all answers. It tells that only after the server has begun to stop.
    pub fn is_flushed(&self) -> bool {
        self.condition.is_stopping
            && self.flushed == self.number
            && self.orders.borrow().list.is_empty()
    }
}

impl Server {
    /// Adds a front. Fronts are numbered from 0.
    pub fn add_front(&mut self) -> Front {
        self.core.fronts.push(Relay::default());
        let options = &self.core.options;
        Front::new(options.h2, options.max_txn_ops)
    }

    pub fn receive_reports(&mut self, front: usize, reports: Reports, now_ms: u64) {
        let core = &mut self.core;
        core.now_ms = now_ms;
        core.metrics.count(Count::ReceivedBytes, reports.received_bytes as u64);
        core.metrics.count(Count::SentBytes, reports.sent_bytes as u64);
        let relay = &mut core.fronts[front];
        relay.errands -= reports.errands_done;
        relay.flushed = relay.flushed.max(reports.flushed);
        for (theirs, report) in reports.list {
            if let Report::Connected(kind) = report {
                self.connect_remote(front, theirs, kind);
            } else if let Some(&id) = self.core.fronts[front].ids.get(&theirs) {
                self.receive_report(id, report);
            }
        }
    }

    fn connect_remote(&mut self, front: usize, theirs: ConnId, kind: ListenerKind) {
        let remote = Remote::new(front, theirs, self.core.fronts[front].orders.clone());
        let Some(connection) =
            self.connect(kind, self.core.now_ms).and_then(|id| self.connections.get(id))
        else {
            return remote.order(Order::Close { spoke_tls: false });
        };
        connection.remote = Some(remote);
        self.core.fronts[front].ids.insert(theirs, connection.id);
    }

    fn receive_report(&mut self, id: ConnId, report: Report) {
        let now_ms = self.core.now_ms;
        let Some(connection) = self.connections.touch(id) else { return };
        let Some(remote) = &mut connection.remote else { return };
        match report {
            Report::Connected(_) => {}
            Report::Secured(common_name) => self.secured(id, common_name.as_deref()),
            Report::Bytes(input) => {
                if !std::mem::replace(&mut remote.is_paused, true) {
                    self.core.fronts[remote.front].paused.push(id);
                }
                self.receive(id, input, now_ms);
            }
            Report::Http2 => connection.protocol = Protocol::RemoteHttp2,
            Report::Event(event) => self.event(id, event, now_ms),
            Report::Request { stream, data, checked, end_stream } => {
                self.checked_request(id, stream, data, checked, end_stream);
            }
            Report::Gone(bytes) => remote.queued_total -= bytes,
            Report::StreamGone(stream, bytes) => remote.stream_gone(stream, bytes),
            Report::InputEnded => self.end_input(id),
            Report::Closed => {
                self.core.fronts[remote.front].ids.remove(&remote.id);
                self.disconnect(id);
            }
        }
    }

    fn remote(&mut self, id: ConnId) -> Option<&mut Remote> {
        self.connections.get(id)?.remote.as_mut()
    }

    /// Forwards a connection's output and state changes to its front. Returns `None` if it has no front.
    pub(in crate::rpc) fn relay(&mut self, id: ConnId) -> Option<()> {
        while self.remote(id)?.queued_total < limits::STREAM_OUTPUT_MAX_BYTES {
            let mut output = Vec::new();
            self.take_output(id, limits::STREAM_OUTPUT_MAX_BYTES, &mut output);
            if output.is_empty() {
                break;
            }
            let remote = self.remote(id)?;
            remote.queued_total += output.len();
            remote.order(Order::Bytes(output));
        }
        let should_close = self.should_close(id);
        let connection = self.connections.get(id)?;
        let wants_read = connection.wants_read();
        let remote = connection.remote.as_mut()?;
        let relay = &mut self.core.fronts[remote.front];
        if should_close {
            remote.order(Order::Close { spoke_tls: connection.spoke_tls });
            relay.ids.remove(&remote.id);
            self.disconnect(id);
        } else if !wants_read && !std::mem::replace(&mut remote.is_paused, true) {
            remote.order(Order::Read(false));
            relay.paused.push(id);
        }
        Some(())
    }

    /// The next batch for a front. To be asked after `drain_dirty`, if there is room to pass it on.
    pub fn take_orders(&mut self, front: usize) -> Option<Orders> {
        let condition =
            Condition { is_choked: self.core.node.is_choked(), is_stopping: self.core.stopping };
        let relay = &mut self.core.fronts[front];
        relay.paused.retain(|id| {
            let Some(connection) = self.connections.get(*id) else { return false };
            let stays = !connection.wants_read();
            if let Some(remote) = connection.remote.as_mut().filter(|_| !stays) {
                remote.is_paused = false;
                remote.order(Order::Read(true));
            }
            stays
        });
        let mut orders = relay.orders.borrow_mut();
        if orders.list.is_empty() && orders.errands.is_empty() && condition == relay.condition {
            return None;
        }
        (relay.number, relay.condition) = (relay.number + 1, condition);
        // The next batch will probably be as large.
        let (list, copied) =
            (Vec::with_capacity(orders.list.len()), Vec::with_capacity(orders.copied.len()));
        let taken = std::mem::replace(&mut *orders, Orders { list, copied, ..Orders::default() });
        Some(Orders { number: relay.number, condition, ..taken })
    }
}
