//! The I/O worker: serves the connections of one extra thread. It turns input into events for the server, and the
//! server's commands into output.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::backlog::Throttle;
use super::{Output, WorkerCommand, WorkerCommands, WorkerEvent, WorkerEvents};
use crate::grpc;
use crate::h2::{self, ErrorCode, Event, IoVectors, RequestHeaders, Sink, StreamId};
use crate::rpc::services::kv::decode::DecodedRequest;
use crate::rpc::streaming::read_job::ReadJobQueue;
use crate::rpc::traffic::client::{Client, hash_of_user};
use crate::rpc::transport::backpressure::eviction::State;
use crate::rpc::transport::connection::{begins_http2, open_http2};
use crate::rpc::transport::dispatch::known_method;
use crate::rpc::{ConnId, Endpoint, ListenerKind, SizedReads, Unfinished, encode, limits};

/// The state of an I/O worker, which is an additional thread that serves client connections. The worker handles HTTP/2
/// framing, and reads the store to produce large responses. The main thread makes all decisions about the calls.
pub struct IoWorker {
    h2: h2::Limits,
    txn_ops_max: usize,
    connections: FxHashMap<ConnId, WorkerConnection>,
    last_id: u64,
    dirty: Vec<ConnId>,
    outbox: Outbox,
    read_jobs: ReadJobQueue,
    /// The sequence number of the last batch of commands that this worker has received from the main thread.
    number: u64,
    is_stopping: bool,
    calls_per_read: usize,
    is_crowded: bool,
    throttle: Throttle,
    flushed: u64,
    next_scan_ms: u64,
}

/// The events that an I/O worker thread has collected for its next batch to the main thread.
#[derive(Default)]
struct Outbox {
    events: WorkerEvents,
    input_bytes: usize,
    bytes_sent: usize,
    stream_bytes_sent: usize,
    /// Whether the collected events must be sent to the main thread now, because it may be waiting for one of them.
    /// Otherwise the I/O worker thread keeps collecting, to avoid waking the main thread needlessly.
    is_urgent: bool,
}

impl Outbox {
    fn push(&mut self, id: ConnId, report: WorkerEvent) {
        self.events.list.push((id, report));
        self.is_urgent = true;
    }
}

/// The worker's state for one connection.
struct WorkerConnection {
    kind: ListenerKind,
    is_secure: bool,
    /// The share that pays for the input, as the main thread computes it.
    source: u64,
    protocol: WireProtocol,
    /// Output bytes of this connection that the main thread still counts as unsent, because the worker has not yet
    /// reported them as sent.
    counted_total: usize,
    counted: FxHashMap<StreamId, usize>,
    is_paused: bool,
    /// The calls that have begun while the server was crowded, since the last pause for that reason.
    new_calls: usize,
    pinned_bytes: usize,
    state: State,
    is_dirty: bool,
    is_closing: bool,
    spoke_tls: bool,
}

enum WireProtocol {
    /// The bytes received so far, which are too few to detect the protocol.
    Unknown(Vec<u8>),
    Http2(Box<h2::Connection>),
    /// The connection does not speak HTTP/2, so the main thread parses its input. The queue holds its unsent output.
    Other(VecDeque<Bytes>),
}

impl IoWorker {
    pub(super) fn new(h2: h2::Limits, txn_ops_max: usize) -> IoWorker {
        IoWorker {
            h2,
            txn_ops_max,
            connections: FxHashMap::default(),
            last_id: 0,
            dirty: Vec::new(),
            outbox: Outbox::default(),
            read_jobs: ReadJobQueue::default(),
            number: 0,
            is_stopping: false,
            calls_per_read: limits::FEW_CALLS,
            is_crowded: false,
            throttle: Throttle::default(),
            flushed: 0,
            next_scan_ms: 0,
        }
    }

    pub fn receive_commands(&mut self, commands: WorkerCommands) {
        (self.number, self.is_stopping) = (commands.number, commands.is_stopping);
        (self.calls_per_read, self.is_crowded) = (commands.calls_per_read, commands.is_crowded);
        self.throttle = commands.throttle;
        // `push` may drop cancelled jobs. Report them as done, or the server would count this worker as busy forever.
        let all = self.read_jobs.len() + commands.read_jobs.len();
        commands.read_jobs.into_iter().for_each(|read_job| self.read_jobs.push(read_job));
        self.outbox.events.read_jobs_done += all - self.read_jobs.len();
        for (id, command) in commands.list {
            if matches!(command, WorkerCommand::Abort) {
                self.outbox.events.aborts_done += 1;
                self.outbox.is_urgent = true;
            }
            // The connection may have closed while the commands were in flight.
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.touch(id, &mut self.dirty);
                connection.execute(command, &commands.copied);
            }
        }
    }

    /// Takes the connection events that this I/O worker has collected for the main thread. Returns `None` if they can
    /// wait: none of them is urgent, and the limit on collected input is not reached. Call this only if the events can
    /// be delivered now.
    pub fn take_events(&mut self) -> Option<WorkerEvents> {
        // A full batch must go even if it is not urgent, because the worker reads nothing until then.
        if !self.outbox.is_urgent && !self.is_full() {
            return None;
        }
        let events = std::mem::take(&mut self.outbox).events;
        self.outbox.events.list.reserve(events.list.len());
        Some(events)
    }

    fn is_full(&self) -> bool {
        let bytes_max = match self.throttle.has_short_batches {
            true => limits::SHORT_BATCH_BYTES,
            false => limits::REPORTED_BYTES_MAX,
        };
        self.outbox.input_bytes >= bytes_max
    }

    /// Runs the next store read that the main thread has delegated to this worker. Returns false if none is queued.
    pub fn run_read_job(&mut self) -> bool {
        let Some(read_job) = self.read_jobs.pop() else { return false };
        read_job.run();
        self.outbox.events.read_jobs_done += 1;
        self.outbox.is_urgent = true;
        true
    }

    /// Runs the timers of the I/O worker's HTTP/2 connections. It also makes all events collected so far due for
    /// delivery to the main thread, so that a quiet worker does not hold them back indefinitely.
    pub fn timeout(&mut self, now_ms: u64) {
        if now_ms < self.next_scan_ms {
            return;
        }
        self.next_scan_ms = now_ms + limits::CONNECTION_TIMEOUT_SCAN_MS;
        let events = &self.outbox.events;
        self.outbox.is_urgent |= events.sent_bytes + events.received_bytes + events.list.len() > 0;
        let mut budget = limits::SHRUNK_PLACES_MAX;
        for (id, connection) in &mut self.connections {
            let WireProtocol::Http2(h2) = &mut connection.protocol else { continue };
            h2.shrink_if_idle(&mut budget);
            if h2.next_timeout().is_some_and(|at_ms| at_ms <= now_ms) {
                h2.timeout(now_ms);
                connection.touch(*id, &mut self.dirty);
            }
            connection.report_state(*id, &mut self.outbox);
        }
    }

    /// The latest time at which this worker must run again.
    pub fn next_deadline(&self, now_ms: u64) -> u64 {
        if self.read_jobs.len() == 0 && self.dirty.is_empty() { self.next_scan_ms } else { now_ms }
    }

    /// Whether the server is stopping and waits for confirmation that all output was written to the sockets.
    pub fn awaits_flush(&self) -> bool {
        self.is_stopping && self.flushed < self.number
    }

    pub fn flushed(&mut self) {
        (self.flushed, self.outbox.events.flushed) = (self.number, self.number);
        self.outbox.is_urgent = true;
    }
}

impl WorkerConnection {
    fn touch(&mut self, id: ConnId, dirty: &mut Vec<ConnId>) {
        if !std::mem::replace(&mut self.is_dirty, true) {
            dirty.push(id);
        }
    }

    #[inline]
    fn report_state(&mut self, id: ConnId, outbox: &mut Outbox) {
        let WireProtocol::Http2(h2) = &self.protocol else { return };
        let state = State::of_h2(h2);
        if std::mem::replace(&mut self.state, state) != state {
            outbox.push(id, WorkerEvent::State(state));
        }
    }

    fn execute(&mut self, command: WorkerCommand, copied: &[u8]) {
        let mut count = |output: Output| {
            let bytes = match output {
                Output::Copied(place) => Cow::Borrowed(&copied[place]),
                Output::Moved(bytes) => Cow::Owned(bytes),
            };
            self.counted_total += bytes.len();
            bytes
        };
        match (command, &mut self.protocol) {
            (WorkerCommand::Respond(stream, message), WireProtocol::Http2(h2)) => {
                h2.respond(stream, &encode::HEADERS, count(message), &encode::TRAILERS_OK);
            }
            (WorkerCommand::Headers(stream, block, end), WireProtocol::Http2(h2)) => {
                h2.send_headers(stream, &count(block), end)
            }
            (WorkerCommand::Data(stream, data, end), WireProtocol::Http2(h2)) => {
                let data = count(data);
                *self.counted.entry(stream).or_default() += data.len();
                h2.send_data(stream, data, end);
            }
            (WorkerCommand::Reset(stream, code), WireProtocol::Http2(h2)) => h2.reset(stream, code),
            (WorkerCommand::Hold(stream), WireProtocol::Http2(h2)) => h2.hold(stream),
            (WorkerCommand::Release(stream), WireProtocol::Http2(h2)) => h2.release(stream),
            (WorkerCommand::OpenWindow(stream), WireProtocol::Http2(h2)) => h2.open_window(stream),
            (WorkerCommand::RenewSmallWindow(stream), WireProtocol::Http2(h2)) => {
                h2.renew_small_window(stream)
            }
            (WorkerCommand::NarrowWindows(is_narrow), WireProtocol::Http2(h2)) => {
                h2.narrow_windows(is_narrow)
            }
            (WorkerCommand::GoAway(debug), WireProtocol::Http2(h2)) => {
                h2.go_away(ErrorCode::NO_ERROR, debug)
            }
            (WorkerCommand::Bytes(bytes), WireProtocol::Other(output)) => {
                self.counted_total += bytes.len();
                output.push_back(bytes.into());
            }
            (WorkerCommand::Abort, protocol) => {
                (*protocol, self.is_closing) = (WireProtocol::Other(Default::default()), true)
            }
            (WorkerCommand::Read(reads), _) => self.is_paused = !reads,
            (WorkerCommand::Source(source), _) => self.source = source,
            (WorkerCommand::Close { spoke_tls }, _) => {
                (self.is_closing, self.spoke_tls) = (true, spoke_tls)
            }
            _ => unreachable!("the server knows the connection's protocol"),
        }
    }

    /// Adds events to `outbox` that tell the main thread how much of this connection's output was sent, or dropped by a
    /// stream reset.
    fn report_sent(&mut self, id: ConnId, outbox: &mut Outbox) {
        let queued_total = match &self.protocol {
            WireProtocol::Unknown(_) => 0,
            WireProtocol::Other(output) => output.iter().map(Bytes::len).sum(),
            WireProtocol::Http2(h2) => {
                self.counted.retain(|stream, counted| {
                    // Derive the amount from what is still queued. That also covers output that a reset has dropped.
                    let gone = *counted - h2.queued(*stream).min(*counted);
                    if gone > 0 {
                        // Bypass `Outbox::push`: a few sent bytes are no reason to wake the server.
                        outbox.events.list.push((id, WorkerEvent::StreamSent(*stream, gone)));
                        outbox.stream_bytes_sent += gone;
                    }
                    *counted -= gone;
                    *counted > 0
                });
                let pinned = h2.pinned_bytes();
                if std::mem::replace(&mut self.pinned_bytes, pinned) != pinned {
                    outbox.push(id, WorkerEvent::Pinned(pinned));
                }
                h2.queued_total()
            }
        };
        outbox.is_urgent |= outbox.stream_bytes_sent >= limits::UNREPORTED_STREAM_BYTES_MAX;
        let gone = self.counted_total.saturating_sub(queued_total);
        if gone >= limits::UNREPORTED_BYTES_MAX {
            self.counted_total -= gone;
            outbox.events.list.push((id, WorkerEvent::Sent(gone)));
            // Less than this holds up no call.
            outbox.bytes_sent += gone;
            outbox.is_urgent |= outbox.bytes_sent >= limits::STREAM_OUTPUT_MIN_BYTES;
        }
    }
}

/// The bytes that a request's headers count towards the batch limit. The wire size is no measure, because HPACK compresses them.
fn weight(head: &RequestHeaders) -> usize {
    match known_method(head) {
        Some(_) => head.bytes() / 4,
        // The main thread copies and parses the headers of other requests.
        None => head.bytes() + 256,
    }
}

/// Converts an HTTP/2 event into the event that this I/O worker passes to the main thread. A KV request that arrived in
/// one frame, as nearly all do, is decoded and validated here. Other data is passed on unchanged, because the main
/// thread enforces the limits on incomplete messages.
fn event_for_server(event: Event, h2: &mut h2::Connection, txn_ops_max: usize) -> WorkerEvent {
    match event {
        Event::Headers { stream, ref head, .. } => {
            let method = known_method(head).map(|known| known.method);
            let place = DecodedRequest::METHODS.iter().position(|decoded| Some(*decoded) == method);
            // Remember the method with the stream, because DATA frames do not name it.
            h2.swap_memo(stream, place.map(|place| place as u8));
            WorkerEvent::Event(event)
        }
        // Clear the memo: a later frame may continue a message and only look like a whole one.
        Event::Data { stream, data, end_stream } => match h2.swap_memo(stream, None) {
            Some(place) if grpc::is_one_message(&data) => {
                let (method, message) =
                    (DecodedRequest::METHODS[usize::from(place)], data.slice(grpc::PREFIX_LEN..));
                WorkerEvent::Request {
                    stream,
                    data,
                    decoded: DecodedRequest::of(method, message, txn_ops_max),
                    end_stream,
                }
            }
            _ => WorkerEvent::Event(Event::Data { stream, data, end_stream }),
        },
        event => WorkerEvent::Event(event),
    }
}

impl SizedReads for IoWorker {
    fn charge_records(&mut self, overhead_bytes: usize) {
        self.outbox.input_bytes += overhead_bytes;
    }

    fn calls_per_read(&self) -> usize {
        self.calls_per_read
    }

    fn bytes_per_call(&mut self, id: ConnId) -> Option<usize> {
        let WireProtocol::Http2(h2) = &self.connections.get(&id)?.protocol else { return None };
        Some(h2.bytes_per_stream())
    }

    fn source(&mut self, id: ConnId) -> Option<u64> {
        Some(self.connections.get(&id)?.source)
    }

    fn unfinished(&mut self, id: ConnId) -> Unfinished {
        let header_bytes = match self.connections.get(&id).map(|it| &it.protocol) {
            Some(WireProtocol::Http2(h2)) => h2.unfinished_header_bytes(),
            _ => 0,
        };
        Unfinished { header_bytes, body_bytes: 0 }
    }
}

impl Endpoint for IoWorker {
    fn connect(&mut self, kind: ListenerKind, _: u64) -> Option<ConnId> {
        self.last_id += 1;
        let id = ConnId::numbered(self.last_id);
        let connection = WorkerConnection {
            kind,
            is_secure: false,
            source: Client::share_of_host(""),
            protocol: WireProtocol::Unknown(Vec::new()),
            counted_total: 0,
            counted: FxHashMap::default(),
            is_paused: false,
            new_calls: 0,
            pinned_bytes: 0,
            state: State::default(),
            is_dirty: false,
            is_closing: false,
            spoke_tls: false,
        };
        self.connections.insert(id, connection);
        self.outbox.push(id, WorkerEvent::Connected(kind));
        Some(id)
    }

    fn secured(&mut self, id: ConnId, common_name: Option<&str>) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.is_secure = true;
            if let Some(name) = common_name.filter(|name| !name.is_empty()) {
                connection.source = hash_of_user(name);
            }
            self.outbox.push(id, WorkerEvent::Secured(common_name.map(str::to_owned)));
        }
    }

    fn addressed(&mut self, id: ConnId, address: &str) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.source = Client::share_of_host(address);
        }
        self.outbox.push(id, WorkerEvent::Addressed(address.into()));
    }

    fn wants_read(&mut self, id: ConnId) -> bool {
        let Some(connection) = self.connections.get(&id) else { return false };
        let is_backed_up =
            matches!(&connection.protocol, WireProtocol::Http2(h2) if !h2.wants_input());
        let is_paused = connection.is_paused || self.throttle.holds(connection.source);
        !(is_backed_up || is_paused || connection.is_closing || self.is_full())
    }

    fn receive(&mut self, id: ConnId, mut input: Bytes, now_ms: u64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        self.outbox.input_bytes += input.len();
        self.outbox.events.is_unthrottled |= !self.throttle.has_short_batches;
        if let WireProtocol::Unknown(seen) = &mut connection.protocol {
            seen.extend_from_slice(&input);
            let Some(is_http2) = begins_http2(seen, connection.kind, connection.is_secure) else {
                return;
            };
            input = std::mem::take(seen).into();
            connection.protocol = WireProtocol::Other(VecDeque::new());
            if is_http2 {
                connection.protocol =
                    WireProtocol::Http2(open_http2(&self.h2, connection.is_secure));
                self.outbox.push(id, WorkerEvent::Http2);
            }
        }
        let WireProtocol::Http2(h2) = &mut connection.protocol else {
            // Pass on one read at a time. Only the server, which parses this protocol, knows if it can take more.
            connection.is_paused = true;
            return self.outbox.push(id, WorkerEvent::Bytes(input));
        };
        self.outbox.events.received_bytes += input.len();
        let unfinished = h2.unfinished_header_bytes();
        connection.is_closing |= h2.receive(input, now_ms).is_err();
        // A header block is decoded with its last byte.
        self.outbox.input_bytes += unfinished.saturating_sub(h2.unfinished_header_bytes());
        while let Some(event) = h2.poll_event() {
            if let Event::Headers { head, .. } = &event {
                connection.new_calls += usize::from(self.is_crowded);
                self.outbox.input_bytes += weight(head);
            }
            let event = event_for_server(event, h2, self.txn_ops_max);
            self.outbox.input_bytes += match &event {
                WorkerEvent::Request { decoded, .. } => decoded.parts_bytes(),
                WorkerEvent::Event(Event::Headers { .. }) => 0,
                // A frame of ten bytes can complete a request of any size.
                _ => limits::WORKER_EVENT_BYTES,
            };
            self.outbox.push(id, event);
        }
        connection.report_state(id, &mut self.outbox);
        // The server's own pause would come several reads too late.
        if connection.new_calls >= self.calls_per_read {
            (connection.new_calls, connection.is_paused) = (0, true);
            self.outbox.push(id, WorkerEvent::Paused);
        }
        connection.touch(id, &mut self.dirty);
    }

    fn end_input(&mut self, id: ConnId) {
        // Do not close yet: the server may still have responses, and sends `Close` after them.
        self.outbox.push(id, WorkerEvent::InputEnded);
    }

    fn drain_dirty(&mut self, into: &mut Vec<ConnId>) {
        for id in self.dirty.drain(..) {
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.is_dirty = false;
                into.push(id);
            }
        }
    }

    fn take_output(&mut self, id: ConnId, max: usize, out: &mut IoVectors) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let before = out.len();
        match &mut connection.protocol {
            WireProtocol::Unknown(_) => {}
            WireProtocol::Http2(h2) => {
                h2.take_output(max, out);
                self.outbox.events.sent_bytes += out.len() - before;
            }
            WireProtocol::Other(output) => {
                if let Some(first) = output.front_mut() {
                    out.share(first.split_to(first.len().min(max)));
                }
                output.pop_front_if(|first| first.is_empty());
            }
        }
        connection.report_sent(id, &mut self.outbox);
    }

    fn should_close(&mut self, id: ConnId) -> bool {
        self.connections.get(&id).is_none_or(|connection| match &connection.protocol {
            WireProtocol::Unknown(_) => connection.is_closing,
            WireProtocol::Http2(h2) => {
                h2.is_closed() || (connection.is_closing && !h2.wants_output())
            }
            WireProtocol::Other(output) => connection.is_closing && output.is_empty(),
        })
    }

    fn spoke_tls(&mut self, id: ConnId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.spoke_tls)
    }

    fn disconnect(&mut self, id: ConnId) {
        if self.connections.remove(&id).is_some() {
            self.outbox.push(id, WorkerEvent::Closed);
        }
    }
}
