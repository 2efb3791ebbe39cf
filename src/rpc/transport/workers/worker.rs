//! The connections of one additional thread: bytes become reports, and orders become bytes.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::{Condition, Order, Orders, Output, Report, Reports};
use crate::grpc;
use crate::h2::{self, ErrorCode, Event, Gathered, Sink, StreamId};
use crate::rpc::services::kv::decode::Checked;
use crate::rpc::streaming::read_job::Errands;
use crate::rpc::transport::connection::{begins_http2, open_http2};
use crate::rpc::transport::dispatch::known_method;
use crate::rpc::{ConnId, Endpoint, ListenerKind, encode, limits};

pub struct Front {
    h2: h2::Limits,
    txn_ops_max: usize,
    lines: FxHashMap<ConnId, Line>,
    last_id: u64,
    dirty: Vec<ConnId>,
    outbox: Outbox,
    errands: Errands,
    /// The sequence number of the last batch of orders.
    number: u64,
    condition: Condition,
    flushed: u64,
    next_scan_ms: u64,
}

/// The next batch of reports.
#[derive(Default)]
struct Outbox {
    reports: Reports,
    input_bytes: usize,
    stream_bytes_gone: usize,
    /// The server may be waiting for something in it. Other news does not wake the server.
    is_urgent: bool,
}

impl Outbox {
    fn push(&mut self, id: ConnId, report: Report) {
        self.reports.list.push((id, report));
        self.is_urgent = true;
    }
}

struct Line {
    kind: ListenerKind,
    is_secure: bool,
    speech: Speech,
    /// Output that the server still counts as waiting: all of it, and that of streaming answers.
    counted_total: usize,
    counted: FxHashMap<StreamId, usize>,
    is_paused: bool,
    is_dirty: bool,
    is_closing: bool,
    spoke_tls: bool,
}

enum Speech {
    /// The first bytes, which are too few to tell.
    Unknown(Vec<u8>),
    Http2(Box<h2::Connection>),
    /// The server parses this protocol. The queue holds unsent output.
    Other(VecDeque<Bytes>),
}

impl Front {
    pub(super) fn new(h2: h2::Limits, txn_ops_max: usize) -> Front {
        Front {
            h2,
            txn_ops_max,
            lines: FxHashMap::default(),
            last_id: 0,
            dirty: Vec::new(),
            outbox: Outbox::default(),
            errands: Errands::default(),
            number: 0,
            condition: Condition::default(),
            flushed: 0,
            next_scan_ms: 0,
        }
    }

    pub fn receive_orders(&mut self, orders: Orders) {
        (self.number, self.condition) = (orders.number, orders.condition);
        let all = self.errands.len() + orders.errands.len();
        orders.errands.into_iter().for_each(|errand| self.errands.push(errand));
        self.outbox.reports.errands_done += all - self.errands.len();
        for (id, order) in orders.list {
            if let Some(line) = self.lines.get_mut(&id) {
                line.touch(id, &mut self.dirty);
                line.obey(order, &orders.copied);
            }
        }
    }

    /// The next batch for the server. To be asked if there is room to pass it on.
    pub fn take_reports(&mut self) -> Option<Reports> {
        if !self.outbox.is_urgent && !self.is_full() {
            return None;
        }
        let reports = std::mem::take(&mut self.outbox).reports;
        self.outbox.reports.list.reserve(reports.list.len());
        Some(reports)
    }

    fn is_full(&self) -> bool {
        self.outbox.input_bytes >= limits::REPORTED_BYTES_MAX
    }

    /// Runs the next errand. False if there is none.
    pub fn run_errand(&mut self) -> bool {
        let Some(errand) = self.errands.pop() else { return false };
        errand.run();
        self.outbox.reports.errands_done += 1;
        self.outbox.is_urgent = true;
        true
    }

    /// Carries out what is due on idle connections, and releases the news that was not urgent.
    pub fn timeout(&mut self, now_ms: u64) {
        if now_ms < self.next_scan_ms {
            return;
        }
        self.next_scan_ms = now_ms + limits::CONNECTION_TIMEOUT_SCAN_MS;
        let reports = &self.outbox.reports;
        self.outbox.is_urgent |=
            reports.sent_bytes + reports.received_bytes + reports.list.len() > 0;
        for (id, line) in &mut self.lines {
            if let Speech::Http2(h2) = &mut line.speech
                && h2.next_timeout().is_some_and(|at_ms| at_ms <= now_ms)
            {
                h2.timeout(now_ms);
                line.touch(*id, &mut self.dirty);
            }
        }
    }

    /// When the thread needs its next turn at the latest.
    pub fn next_deadline(&self, now_ms: u64) -> u64 {
        if self.errands.len() == 0 && self.dirty.is_empty() { self.next_scan_ms } else { now_ms }
    }

    /// Whether a stopping server waits to hear that the sockets have taken all output.
    pub fn awaits_flush(&self) -> bool {
        self.condition.is_stopping && self.flushed < self.number
    }

    pub fn flushed(&mut self) {
        (self.flushed, self.outbox.reports.flushed) = (self.number, self.number);
        self.outbox.is_urgent = true;
    }
}

impl Line {
    fn touch(&mut self, id: ConnId, dirty: &mut Vec<ConnId>) {
        if !std::mem::replace(&mut self.is_dirty, true) {
            dirty.push(id);
        }
    }

    fn obey(&mut self, order: Order, copied: &[u8]) {
        let mut count = |output: Output| {
            let bytes = match output {
                Output::Copied(place) => Cow::Borrowed(&copied[place]),
                Output::Moved(bytes) => Cow::Owned(bytes),
            };
            self.counted_total += bytes.len();
            bytes
        };
        match (order, &mut self.speech) {
            (Order::Respond(stream, message), Speech::Http2(h2)) => {
                h2.respond(stream, &encode::HEADERS, count(message), &encode::TRAILERS_OK);
            }
            (Order::Headers(stream, block, end), Speech::Http2(h2)) => {
                h2.send_headers(stream, &count(block), end)
            }
            (Order::Data(stream, data, end), Speech::Http2(h2)) => {
                let data = count(data);
                *self.counted.entry(stream).or_default() += data.len();
                h2.send_data(stream, data, end);
            }
            (Order::Reset(stream, code), Speech::Http2(h2)) => h2.reset(stream, code),
            (Order::Hold(stream), Speech::Http2(h2)) => h2.hold(stream),
            (Order::Release(stream), Speech::Http2(h2)) => h2.release(stream),
            (Order::OpenWindow(stream), Speech::Http2(h2)) => h2.open_window(stream),
            (Order::NarrowWindows(is_narrow), Speech::Http2(h2)) => h2.narrow_windows(is_narrow),
            (Order::GoAway(debug), Speech::Http2(h2)) => h2.go_away(ErrorCode::NO_ERROR, debug),
            (Order::Bytes(bytes), Speech::Other(output)) => {
                self.counted_total += bytes.len();
                output.push_back(bytes.into());
            }
            (Order::Read(reads), _) => self.is_paused = !reads,
            (Order::Close { spoke_tls }, _) => {
                (self.is_closing, self.spoke_tls) = (true, spoke_tls)
            }
            _ => unreachable!("the server has heard which protocol a connection speaks"),
        }
    }

    /// Reports output that was sent or dropped.
    fn report_gone(&mut self, id: ConnId, outbox: &mut Outbox) {
        let queued_total = match &self.speech {
            Speech::Unknown(_) => 0,
            Speech::Other(output) => output.iter().map(Bytes::len).sum(),
            Speech::Http2(h2) => {
                self.counted.retain(|stream, counted| {
                    let gone = *counted - h2.queued(*stream).min(*counted);
                    if gone > 0 {
                        outbox.reports.list.push((id, Report::StreamGone(*stream, gone)));
                        outbox.stream_bytes_gone += gone;
                    }
                    *counted -= gone;
                    *counted > 0
                });
                h2.queued_total()
            }
        };
        outbox.is_urgent |= outbox.stream_bytes_gone >= limits::UNREPORTED_STREAM_BYTES_MAX;
        let gone = self.counted_total.saturating_sub(queued_total);
        if gone >= limits::UNREPORTED_BYTES_MAX {
            self.counted_total -= gone;
            outbox.push(id, Report::Gone(gone));
        }
    }
}

/// Decodes and validates a request for keys that has come in one frame, as nearly all do. The server collects other
/// messages itself, because it keeps the limits on incomplete ones.
fn report_of(event: Event, h2: &mut h2::Connection, txn_ops_max: usize) -> Report {
    match event {
        Event::Headers { stream, ref head, .. } => {
            let method = known_method(head).map(|known| known.method);
            let place = Checked::METHODS.iter().position(|checked| Some(*checked) == method);
            h2.swap_memo(stream, place.map(|place| place as u8));
            Report::Event(event)
        }
        Event::Data { stream, data, end_stream } => match h2.swap_memo(stream, None) {
            Some(place) if grpc::is_one_message(&data) => {
                let (method, message) =
                    (Checked::METHODS[usize::from(place)], data.slice(grpc::PREFIX_LEN..));
                Report::Request {
                    stream,
                    data,
                    checked: Checked::of(method, message, txn_ops_max),
                    end_stream,
                }
            }
            _ => Report::Event(Event::Data { stream, data, end_stream }),
        },
        event => Report::Event(event),
    }
}

impl Endpoint for Front {
    fn connect(&mut self, kind: ListenerKind, _: u64) -> Option<ConnId> {
        self.last_id += 1;
        let id = ConnId::numbered(self.last_id);
        let line = Line {
            kind,
            is_secure: false,
            speech: Speech::Unknown(Vec::new()),
            counted_total: 0,
            counted: FxHashMap::default(),
            is_paused: false,
            is_dirty: false,
            is_closing: false,
            spoke_tls: false,
        };
        self.lines.insert(id, line);
        self.outbox.push(id, Report::Connected(kind));
        Some(id)
    }

    fn secured(&mut self, id: ConnId, common_name: Option<&str>) {
        if let Some(line) = self.lines.get_mut(&id) {
            line.is_secure = true;
            self.outbox.push(id, Report::Secured(common_name.map(str::to_owned)));
        }
    }

    fn wants_read(&mut self, id: ConnId) -> bool {
        let Some(line) = self.lines.get(&id) else { return false };
        let is_stuffed = matches!(&line.speech, Speech::Http2(h2) if !h2.wants_input());
        !(is_stuffed
            || line.is_paused
            || line.is_closing
            || self.condition.is_choked
            || self.is_full())
    }

    fn receive(&mut self, id: ConnId, mut input: Bytes, now_ms: u64) {
        let Some(line) = self.lines.get_mut(&id) else { return };
        self.outbox.input_bytes += input.len();
        if let Speech::Unknown(seen) = &mut line.speech {
            seen.extend_from_slice(&input);
            let Some(is_http2) = begins_http2(seen, line.kind, line.is_secure) else { return };
            input = std::mem::take(seen).into();
            line.speech = Speech::Other(VecDeque::new());
            if is_http2 {
                line.speech = Speech::Http2(open_http2(&self.h2, line.is_secure));
                self.outbox.push(id, Report::Http2);
            }
        }
        let Speech::Http2(h2) = &mut line.speech else {
            line.is_paused = true;
            return self.outbox.push(id, Report::Bytes(input));
        };
        self.outbox.reports.received_bytes += input.len();
        line.is_closing |= h2.receive(input, now_ms).is_err();
        while let Some(event) = h2.poll_event() {
            self.outbox.push(id, report_of(event, h2, self.txn_ops_max));
        }
        line.touch(id, &mut self.dirty);
    }

    fn end_input(&mut self, id: ConnId) {
        self.outbox.push(id, Report::InputEnded);
    }

    fn drain_dirty(&mut self, into: &mut Vec<ConnId>) {
        for id in self.dirty.drain(..) {
            if let Some(line) = self.lines.get_mut(&id) {
                line.is_dirty = false;
                into.push(id);
            }
        }
    }

    fn take_output(&mut self, id: ConnId, max: usize, out: &mut Gathered) {
        let Some(line) = self.lines.get_mut(&id) else { return };
        let before = out.len();
        match &mut line.speech {
            Speech::Unknown(_) => {}
            Speech::Http2(h2) => {
                h2.take_output(max, out);
                self.outbox.reports.sent_bytes += out.len() - before;
            }
            Speech::Other(output) => {
                if let Some(first) = output.front_mut() {
                    out.share(first.split_to(first.len().min(max)));
                }
                output.pop_front_if(|first| first.is_empty());
            }
        }
        line.report_gone(id, &mut self.outbox);
    }

    fn should_close(&mut self, id: ConnId) -> bool {
        self.lines.get(&id).is_none_or(|line| match &line.speech {
            Speech::Unknown(_) => line.is_closing,
            Speech::Http2(h2) => h2.is_closed() || (line.is_closing && !h2.wants_output()),
            Speech::Other(output) => line.is_closing && output.is_empty(),
        })
    }

    fn spoke_tls(&mut self, id: ConnId) -> bool {
        self.lines.get(&id).is_some_and(|line| line.spoke_tls)
    }

    fn disconnect(&mut self, id: ConnId) {
        if self.lines.remove(&id).is_some() {
            self.outbox.push(id, Report::Closed);
        }
    }
}
