//! Input backpressure: clients of large requests wait through flow control, instead of being rejected or filling
//! memory.
//!
//! ```text
//! Queued --fits the budget--> Arriving --last byte--> Complete --the scheduler--> served
//! ```
//!
//! A request reserves its whole size before its client gets the window for it, so half-received requests cannot block
//! each other. Users get equal shares of the bytes, and each connection may use only a share of the budget. HTTP/1.1 has no
//! windows, so its socket is not read instead. A request that fits into its initial window skips the first two stages.
//! Small requests bypass this module.
//!
//! A waiting call ends when its client cancels it, when its deadline passes, when the member applies nothing for the
//! request timeout, or after [`limits::LARGE_REQUEST_WAIT_MS`]. A call whose client stalls in the middle of a message
//! fails if other requests are waiting.

use bytes::Bytes;

use super::budget::{Budget, LargeRequest, Stage};
use crate::grpc::Code;
use crate::h2::StreamId;
use crate::node::LARGE_REQUEST_BYTES;
use crate::rpc::method::Method;
use crate::rpc::scheduler::Class;
use crate::rpc::scheduler::fair_queue::{FairQueue, Tier};
use crate::rpc::scheduler::job::Work;
use crate::rpc::services::kv::decode::DecodedRequest;
use crate::rpc::transport::connection::{
    Call, Caller, ConnId, Connection, Connections, Sender, StreamKey,
};
use crate::rpc::{Core, Server, error, limits};

// A small request must not need more than the narrowest window.
const _: () = assert!(
    LARGE_REQUEST_BYTES + crate::grpc::PREFIX_LEN <= crate::h2::PACED_WINDOW_NARROW_BYTES as usize
);

#[derive(Default)]
pub(crate) struct LargeRequestQueue {
    budget: Budget,
    /// Connections that have large requests, or whose initial HTTP/2 stream window is still reduced because of them.
    listed: Vec<ConnId>,
    /// Connections with large requests that wait for memory to be reserved.
    waiting: FairQueue<ConnId>,
    /// Further such connections, whose requests cannot be admitted although others can. They are tried again in each turn.
    blocked: Vec<ConnId>,
    /// The bytes that were reserved for slow uploads at the last scan.
    slow_bytes: usize,
    /// The bytes that requests have released while the budget was exceeded, as it can be after slow uploads. New requests may reserve half of
    /// these bytes, so that they need not wait until the budget is below its limit.
    freed_bytes: usize,
    /// The reserved bytes when `freed_bytes` was last updated.
    noted_bytes: usize,
    /// Tracks whether the member is making progress: its last seen applied index, and the time in milliseconds at which
    /// it last applied an entry or was idle. Waiting large requests time out if that time is more than a request
    /// timeout ago.
    applied: (u64, u64),
    next_scan_ms: u64,
}

impl LargeRequestQueue {
    pub fn next_deadline_ms(&self) -> u64 {
        if self.listed.is_empty() { u64::MAX } else { self.next_scan_ms }
    }

    /// Reduces the connection's initial HTTP/2 stream window if the server holds many large requests. Each waiting
    /// request can buffer one initial window of data, which adds up.
    fn note_waiting(&mut self, connection: &mut Connection) {
        if self.budget.requests() >= limits::WIDE_WINDOW_REQUESTS_MAX {
            connection.narrow_windows(true);
        }
    }

    /// Lists `connection` among the waiting ones if it has a queued request. It must be in neither list.
    fn list_waiting(&mut self, connection: &mut Connection) {
        let first = connection.large.first_queued();
        connection.large.awaits_window = first.is_some();
        if let Some((_, bytes)) = first {
            self.waiting.push(connection.client.share(), connection.id, Tier::of_large(bytes));
        }
    }

    fn insert(&mut self, connection: &mut Connection, stream: StreamId, request: LargeRequest) {
        connection.large.insert(stream, request);
        if !std::mem::replace(&mut connection.large.is_listed, true) {
            self.listed.push(connection.id);
        }
    }
}

impl Connection {
    /// Opens the flow-control window of an HTTP/2 stream, so that the client can send freely.
    pub(crate) fn open_window(&mut self, stream: StreamId) {
        if let Some(mut h2) = self.h2() {
            h2.open_window(stream);
        }
    }

    /// Lets the client send the rest of a large request that had to wait: opens the HTTP/2 stream's window, or resumes
    /// reading the HTTP/1.1 socket.
    pub(crate) fn allow_upload(&mut self, stream: StreamId) {
        match self.sender() {
            Sender::Http2(mut h2) => h2.open_window(stream),
            Sender::Http1(http1) => http1.release(),
            Sender::None => {}
        }
    }

    /// The cost of an upload in the fair queue. It is the largest size that the request's log entry can have.
    fn upload_cost(&self, (stream, bytes): (StreamId, usize)) -> u64 {
        // The entry of a Lock or Campaign call repeats the name up to six times.
        let is_lock = matches!(
            self.calls.get(&stream).and_then(Call::method),
            Some(Method::Lock | Method::Campaign)
        );
        bytes as u64 * if is_lock { 6 } else { 1 }
    }

    fn narrow_windows(&mut self, is_narrow: bool) {
        if std::mem::replace(&mut self.large.is_narrow, is_narrow) != is_narrow
            && let Some(mut h2) = self.h2()
        {
            h2.narrow_windows(is_narrow);
        }
    }
}

impl Server {
    /// Handles the arrival of `bytes` more bytes of a gRPC request message that is still incomplete. If the message's
    /// length prefix shows a large request, the client may have to wait before it can send the rest.
    pub(in crate::rpc) fn await_message(&mut self, id: ConnId, stream: StreamId, bytes: usize) {
        let Some(connection) = self.connections.touch(id) else { return };
        let call = match connection.calls.get(&stream) {
            Some(Call::Open(call)) => call,
            // The body of a plain request is discarded as it arrives.
            Some(Call::Plain(_)) => return connection.open_window(stream),
            _ => return,
        };
        // The size is unknown until the gRPC prefix is complete.
        let Some(announced) = call.decoder.announced_bytes() else { return };
        let client_deadline_ms = call.client_deadline_ms;
        self.await_request(id, stream, bytes, announced, client_deadline_ms);
    }

    /// Handles the arrival of `bytes` more bytes of a request that is still incomplete. `announced` is an upper bound
    /// on the request's total size. If the request is large, its client gets no more flow-control window until the
    /// server has reserved memory for the whole request.
    pub(in crate::rpc) fn await_request(
        &mut self,
        id: ConnId,
        stream: StreamId,
        bytes: usize,
        announced: usize,
        client_deadline_ms: u64,
    ) {
        let Some(connection) = self.connections.get(id) else { return };
        if announced <= LARGE_REQUEST_BYTES {
            // Even a small request may need more window, because padding can use it up.
            return connection.open_window(stream);
        }
        let now_ms = self.core.now_ms;
        connection.large.received(bytes, now_ms);
        // Only the first data of a request queues it.
        if connection.large.get(stream).is_some() {
            return;
        }
        // The gateway has identified the client of a JSON request.
        if matches!(connection.calls.get(&stream), Some(Call::Open(_))) {
            self.core.identify(connection, stream);
        }
        let large_requests = &mut self.core.large_requests;
        let stage = Stage::Queued { bytes: announced };
        let request = LargeRequest::new(&large_requests.budget, stage, now_ms, client_deadline_ms);
        large_requests.insert(connection, stream, request);
        if !connection.large.awaits_window {
            large_requests.list_waiting(connection);
        }
        // Try at once, so that a request that fits does not wait for the next iteration.
        self.core.admit_queued(&mut self.connections);
        let Some(connection) = self.connections.get(id) else { return };
        let is_http1 = matches!(connection.sender(), Sender::Http1(_));
        if let Some(request) = connection.large.get(stream)
            && matches!(request.stage, Stage::Queued { .. })
        {
            // HTTP/1.1 has no flow-control window to withhold, so stop reading the socket instead.
            request.was_held = is_http1;
            if is_http1 {
                connection.hold(stream);
            }
            self.core.large_requests.note_waiting(connection);
        }
    }

    /// Fails the large requests that have timed out. If memory is free, it then lets more clients send the rest of theirs.
    pub(in crate::rpc) fn resume_large_requests(&mut self) {
        let large_requests = &mut self.core.large_requests;
        if large_requests.listed.is_empty() {
            return;
        }
        for id in std::mem::take(&mut large_requests.blocked) {
            self.connections.get(id).into_iter().for_each(|it| large_requests.list_waiting(it));
        }
        if self.core.now_ms >= self.core.large_requests.next_scan_ms {
            self.scan_large_requests();
        }
        // Last, because the scan frees budget.
        self.core.admit_queued(&mut self.connections);
    }

    /// Ends the large requests that have timed out. Once no large request waits, it also restores the initial HTTP/2
    /// stream windows that were reduced.
    fn scan_large_requests(&mut self) {
        let Core { large_requests, scheduler, node, options, now_ms, .. } = &mut self.core;
        let now_ms = *now_ms;
        large_requests.next_scan_ms = now_ms + limits::DEADLINE_SCAN_MS;
        let applied = node.applier.applied_index();
        // A member that has nothing to apply is not stuck: the budget is held by slow senders.
        let is_idle =
            node.large_proposal_bytes() == 0 && !scheduler.has_large_writes() && !node.is_choked();
        if large_requests.applied.0 != applied || is_idle {
            large_requests.applied = (applied, now_ms);
        }
        large_requests.waiting.forget_idle();
        let (is_contended, applied_ms) =
            (!large_requests.waiting.is_empty(), large_requests.applied.1);
        let is_calm = !is_contended && !scheduler.has_large_writes();
        let mut late = Vec::new();
        large_requests.slow_bytes = 0;
        large_requests.listed.retain(|id| {
            let Some(connection) = self.connections.get(*id) else { return false };
            let large = &mut connection.large;
            for (stream, request) in large.iter() {
                large_requests.slow_bytes += request.slow_bytes(now_ms);
                let end_ms = match request.stage {
                    // A slow sender only fails if its reservation makes other requests wait.
                    Stage::Arriving { since_ms } if is_contended => {
                        since_ms.max(large.progress_ms) + limits::UPLOAD_STALL_MS
                    }
                    Stage::Arriving { .. } => u64::MAX,
                    Stage::Queued { .. } | Stage::Complete { .. } => {
                        // The request timeout restarts whenever an entry is applied: a long queue that moves is no
                        // error.
                        let stuck_ms =
                            request.since_ms.max(applied_ms) + options.request_timeout_ms;
                        stuck_ms.min(request.since_ms + limits::LARGE_REQUEST_WAIT_MS)
                    }
                };
                if end_ms.min(request.client_deadline_ms) <= now_ms {
                    late.push((*id, stream));
                }
            }
            // Widen the windows only when no request waits on any connection.
            if is_calm
                && large.is_narrow
                && let Some(connection) = self.connections.touch(*id)
            {
                connection.narrow_windows(false);
            }
            let Some(Connection { large, .. }) = self.connections.get(*id) else { return false };
            large.is_listed = !large.is_empty() || large.is_narrow;
            large.is_listed
        });
        // Ending a request needs the whole server, which the scan above has partly borrowed.
        for (id, stream) in late {
            self.end_large_request(id, stream);
        }
    }

    fn end_large_request(&mut self, id: ConnId, stream: StreamId) {
        let Some(connection) = self.connections.get(id) else { return };
        let Some(request) = connection.large.remove(stream) else { return };
        let is_overdue = request.client_deadline_ms <= self.core.now_ms;
        let method = connection.calls.get(&stream).and_then(Call::method);
        match (request.stage, method) {
            // The client has stopped waiting, so the stream is only reset.
            (Stage::Complete { caller: Caller { method, .. }, .. }, _) | (_, Some(method))
                if is_overdue =>
            {
                self.core.metrics.handled(method, Code::DeadlineExceeded);
                self.connections.cancel(id, stream);
            }
            (Stage::Complete { caller, .. }, _) => {
                self.core.reply(&mut self.connections, caller, Err(error::TIMEOUT));
            }
            (_, Some(_)) => self.fail(id, stream, error::TIMEOUT),
            // A gateway call only starts when its body is complete.
            (_, None) => {
                let error = if is_overdue { error::DEADLINE_EXCEEDED } else { error::TIMEOUT };
                self.connections.refuse(id, stream, error);
            }
        }
    }
}

impl Core {
    /// Whether a complete compressed request may be decompressed. Beside many large requests, one that expands much must first
    /// reserve its size.
    pub(crate) fn may_decompress(&mut self, connections: &mut Connections, key: StreamKey) -> bool {
        let max = self.node.memory_budget().client_share(limits::LARGE_REQUESTS_BYTES_MAX);
        let is_crowded = connections.large_messages.bytes() > max / 2;
        let Some((connection, stream)) = connections.stream(key) else { return true };
        if let Some(request) = connection.large.get(stream).filter(|it| it.is_compressed) {
            return !matches!(request.stage, Stage::Queued { .. });
        }
        if connection.flows.is_full() || connection.kept_requests.share.is_beyond_fair_share() {
            return false;
        }
        let Some(Call::Open(call)) = connection.calls.get(&stream).filter(|_| is_crowded) else {
            return true;
        };
        let Some((compressed, bytes)) = call.decoder.compressed_sizes() else { return true };
        let deadline_ms = call.client_deadline_ms;
        if bytes <= (compressed * limits::UNRESERVED_EXPANSION).max(limits::UNRESERVED_BYTES) {
            return true;
        }
        self.identify(connection, stream);
        // Compressed requests that kept the reservation of their upload could block each other.
        connection.large.remove(stream);
        let stage = Stage::Queued { bytes };
        let large_requests = &mut self.large_requests;
        let mut request =
            LargeRequest::new(&large_requests.budget, stage, self.now_ms, deadline_ms);
        request.is_compressed = true;
        large_requests.insert(connection, stream, request);
        if !connection.large.awaits_window {
            large_requests.list_waiting(connection);
        }
        self.needs_turn = true;
        false
    }

    /// Reserves memory for waiting large requests, as far as the limits allow, and lets their clients send the rest.
    fn admit_queued(&mut self, connections: &mut Connections) {
        let large_requests = &mut self.large_requests;
        let max = self.node.memory_budget().client_share(limits::LARGE_REQUESTS_BYTES_MAX);
        let reserved = large_requests.budget.reserved_bytes();
        large_requests.freed_bytes += large_requests.noted_bytes.saturating_sub(reserved);
        large_requests.noted_bytes = reserved;
        while let Some((user, id)) = large_requests.waiting.peek() {
            let large = connections.get(id).map(|it| &mut it.large);
            let (mut admitted, mut is_blocked, mut freed_bytes) = (None, false, 0);
            if let Some(large) = large
                && let Some((stream, bytes)) = large.first_queued()
            {
                let (own, all) = (large.reserved_bytes(), large_requests.budget.reserved_bytes());
                let (used, slow) =
                    (all + self.node.large_proposal_bytes(), large_requests.slow_bytes);
                // A request that exceeds a limit by itself is admitted when nothing else is reserved.
                if own > 0 && own + bytes > limits::CONNECTION_LARGE_REQUESTS_BYTES_MAX {
                    is_blocked = true;
                } else if all > slow && used - slow + bytes > max {
                    // The connection keeps its place, so that smaller requests cannot starve this one.
                    let Some(left) = large_requests.freed_bytes.checked_sub(2 * bytes) else {
                        return;
                    };
                    freed_bytes = left;
                } else {
                    let share = (2 * max).saturating_sub(used) / limits::SLOW_UPLOADS_SHARE;
                    is_blocked = all > 0 && used + bytes > max && bytes > share;
                }
                if !is_blocked {
                    large.admit(stream, self.now_ms);
                    (large_requests.freed_bytes, large_requests.noted_bytes) =
                        (freed_bytes, all + bytes);
                    admitted = Some((stream, bytes));
                    // No further input starts a compressed request.
                    self.needs_turn |= large.get(stream).is_some_and(|it| it.is_compressed);
                }
            }
            large_requests.waiting.pop();
            let cost =
                connections.get(id).zip(admitted).map(|(it, admitted)| it.upload_cost(admitted));
            large_requests.waiting.charge(user, id, cost.unwrap_or(0));
            if is_blocked {
                large_requests.blocked.push(id);
            } else if let Some(connection) = connections.touch(id) {
                admitted.into_iter().for_each(|(stream, _)| connection.allow_upload(stream));
                large_requests.list_waiting(connection);
            }
        }
    }

    /// Serves a large unary request that has been received completely, or queues it until the Raft node can accept it.
    /// `arrived` is the state that was kept during the upload; it is `None` if the request arrived all at once.
    pub(crate) fn call_large(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        client_deadline_ms: u64,
        message: Bytes,
        decoded: Option<DecodedRequest>,
        arrived: Option<LargeRequest>,
    ) {
        let Some(connection) = connections.touch(caller.connection) else { return };
        connection.large.progress_ms = self.now_ms;
        let is_reserved =
            arrived.as_ref().is_some_and(|it| matches!(it.stage, Stage::Arriving { .. }));
        let (since_ms, was_held) =
            arrived.map_or((self.now_ms, false), |it| (it.since_ms, it.was_held));
        // One read from a socket can complete hundreds of transactions. The scheduler decodes the further ones.
        let is_deferred = decoded.is_none()
            && caller.method == Method::Txn
            && self.scheduler.received >= 2 * limits::INPUT_COST_MAX;
        let decoded = match is_deferred {
            true => None,
            false => decoded.or_else(|| self.decode_kv(caller.method, &message)),
        };
        let is_overdue = client_deadline_ms <= self.now_ms;
        // Other calls need no room in the log. As large writes, they would escape the limits of their own class.
        let is_write = is_deferred
            || matches!(caller.method, Method::Alarm | Method::MemberAdd | Method::MemberUpdate)
            || Class::of_call(caller.method, message.len(), decoded.as_ref())
                .is_some_and(Class::is_write);
        if !is_overdue && !is_write {
            return self.call(connections, caller, message, decoded);
        }
        // Do not overtake complete requests that already wait. If the socket was held, a cancellation may still be
        // unread. A request past its deadline is queued only to be ended.
        let must_wait = was_held
            || is_overdue
            || is_deferred
            || self.scheduler.has_large_writes()
            || decoded.as_ref().is_some_and(DecodedRequest::is_long_txn);
        if !must_wait
            && !self.waits_for_signature(connections, caller)
            && self.node.has_room_for(message.len())
            && self.may_start(connections, caller.connection, Class::LargeWrite)
        {
            self.start_call(connections, Class::LargeWrite, caller, message, decoded);
            return;
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        // Flow control does not bound requests that were compressed or that fit into their initial window.
        let kept_max = limits::CONNECTION_INPUT_MAX_BYTES + self.message_bytes_max();
        if connection.large.reserved_bytes() + message.len() > kept_max {
            return self.reply(connections, caller, Err(error::TOO_MANY_REQUESTS));
        }
        // Copy a short message, because a slice would keep the whole receive buffer alive. A longer one has its own
        // buffer.
        let is_slice = message.len() <= crate::h2::FRAME_BYTES_MAX;
        let message = if is_slice { Bytes::copy_from_slice(&message) } else { message };
        let not_before_ms = if was_held { self.now_ms + limits::CANCELLATION_GRACE_MS } else { 0 };
        let stage = Stage::Complete { caller, bytes: message.len(), not_before_ms, is_reserved };
        let large_requests = &mut self.large_requests;
        let request =
            LargeRequest::new(&large_requests.budget, stage, since_ms, client_deadline_ms);
        large_requests.insert(connection, caller.stream, request);
        large_requests.note_waiting(connection);
        self.enqueue(connections, Class::LargeWrite, caller, Work::Call(message, decoded));
    }

    /// Gives a large write that has no message the time limits of a large request.
    pub(crate) fn limit_large_wait(&mut self, connections: &mut Connections, caller: Caller) {
        let Some(connection) = connections.get(caller.connection) else { return };
        let stage = Stage::Complete { caller, bytes: 0, not_before_ms: 0, is_reserved: false };
        let request = LargeRequest::new(&self.large_requests.budget, stage, self.now_ms, u64::MAX);
        self.large_requests.insert(connection, caller.stream, request);
    }

    /// Restarts the request timeout of a large request that has waited. The client's deadline is unchanged.
    pub(crate) fn after_waiting(&self, caller: Caller, client_deadline_ms: u64) -> Caller {
        let own_ms = caller.deadline_ms.max(self.now_ms + self.options.request_timeout_ms);
        let is_clients_deadline = caller.is_clients_deadline || client_deadline_ms < own_ms;
        Caller { deadline_ms: own_ms.min(client_deadline_ms), is_clients_deadline, ..caller }
    }
}
