//! The LeaseKeepAlive stream: each request renews one lease, and responses keep the order of the requests.
//!
//! The leader handles each renewal, whichever member has the stream. If the lease has expired but is not revoked yet,
//! the leader waits, so that a client never sees a renewal succeed just before the revocation.
//!
//! With auth enabled, a renewal requires permission on each key of its lease. All streams share a budget of key checks
//! per event-loop iteration. Streams with requests left over queue for the next iteration.

use std::collections::{BTreeMap, VecDeque};

use prost::encoding::int64;

use crate::grpc::{self, Code};
use crate::lease::LeaseId;
use crate::mutants::{self, Mutant};
use crate::proto::etcdserverpb::LeaseKeepAliveRequest;
use crate::rpc::encode::{Header, Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::metrics::Count;
use crate::rpc::streaming::SliceStatus;
use crate::rpc::transport::connection::{Call, Connections, StreamKey};
use crate::rpc::{Core, limits};

pub struct KeepAliveCall {
    pub decoder: grpc::Decoder,
    queue: VecDeque<Renewal>,
    ended: bool,
    /// Whether its requests wait until the client has read some responses.
    is_unread: bool,
    /// This keep-alive stream's position in the queue of streams that wait to have their permissions checked. A stream
    /// waits there if the current event-loop iteration has reached its limit on these checks. `None` if it is not
    /// waiting.
    position: Option<u64>,
}

/// Limits how many keys have their permissions checked for lease keep-alives in one event-loop iteration, over all
/// streams. Also queues the streams that must wait for the next iteration.
#[derive(Default)]
pub struct KeyCheckBudget {
    /// The number of per-key permission checks that lease keep-alives may still do in this event-loop iteration.
    keys_left: u64,
    /// Keep-alive streams that wait for the next event-loop iteration to have their permissions checked, keyed by queue
    /// position.
    waiting: BTreeMap<u64, StreamKey>,
    last_position: u64,
}

impl KeyCheckBudget {
    pub fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }
}

struct Renewal {
    /// The request ID that the Raft node assigned to this lease renewal. The leader's answer is matched by this ID.
    number: u64,
    lease: LeaseId,
    /// The header for the keep-alive response. As in etcd, its values are captured before the lease is renewed.
    header: Header,
    ttl_s: Option<i64>,
}

impl KeepAliveCall {
    pub fn new(decoder: grpc::Decoder) -> KeepAliveCall {
        KeepAliveCall {
            decoder,
            queue: VecDeque::new(),
            ended: false,
            is_unread: false,
            position: None,
        }
    }

    /// Records the client's half-close. Returns true if the stream can end at once.
    pub fn end(&mut self) -> bool {
        self.ended = true;
        self.is_over()
    }

    fn is_over(&self) -> bool {
        self.ended && !self.is_unread && self.queue.is_empty() && self.position.is_none()
    }
}

impl Core {
    /// Processes the keep-alive requests of a stream. Flow control pauses the stream while it has too many unanswered
    /// renewals, or when this event-loop iteration's limit on permission checks is reached.
    pub(crate) fn keep_alive(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> Result<(), RpcError> {
        let header = self.current_header();
        loop {
            let Some((connection, stream)) = connections.touch_stream(key) else { return Ok(()) };
            let is_unread = connection.has_unread_responses(stream);
            if is_unread {
                self.scheduler.add_stream(connection, stream);
            }
            let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) else {
                return Ok(());
            };
            call.is_unread = is_unread;
            let is_full = is_unread || call.queue.len() >= limits::KEEP_ALIVE_QUEUE_MAX;
            let key_checks = &mut self.lease.key_checks;
            // A full stream needs no place in this queue: `finish_renewal` or the scheduler resumes it.
            if key_checks.keys_left == 0 && !is_full && call.position.is_none() {
                key_checks.last_position += 1;
                key_checks.waiting.insert(key_checks.last_position, key);
                call.position = Some(key_checks.last_position);
            }
            if is_full || call.position.is_some() {
                return if connection.hold(stream) {
                    Ok(())
                } else {
                    Err(error::TOO_MANY_REQUESTS)
                };
            }
            let next = connection.next_message(stream)?;
            if next.is_some() {
                self.metrics.received(Method::LeaseKeepAlive);
            }
            let Some(message) = next else {
                // All buffered requests are handled, so the client may send again.
                connection.release(stream);
                return Ok(());
            };
            self.note_request(connection, stream, Method::LeaseKeepAlive, &message);
            let request: LeaseKeepAliveRequest = decode(message)?;
            let lease = LeaseId(request.id);
            let credentials = &connection.credentials(stream);
            let permitted = self.permit_keep_alive(credentials, request.id);
            permitted?;
            if let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) {
                if mutants::is_on(Mutant::KeepAliveLost) && !call.queue.is_empty() {
                    continue;
                }
                let number = self.node.renew_lease(lease);
                self.lease.keep_alives.insert(number, key);
                call.queue.push_back(Renewal { number, lease, header, ttl_s: None });
            }
        }
    }

    /// Continues a stream once its client has read enough responses.
    pub(crate) fn resume_unread_keep_alive(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> SliceStatus {
        if connections.stream(key).is_some_and(|(it, stream)| it.has_unread_responses(stream)) {
            return SliceStatus::Waits;
        }
        let result = self.keep_alive(connections, key);
        self.conclude_keep_alive(connections, key, result);
        SliceStatus::Finished
    }

    /// Starts a new event-loop iteration's allowance of permission checks for lease keep-alives. Then resumes the
    /// keep-alive streams that had to wait because the previous allowance was used up, as far as the new one lasts.
    pub(crate) fn resume_keep_alives(&mut self, connections: &mut Connections) {
        self.lease.key_checks.keys_left = limits::KEEP_ALIVE_KEYS_PER_ITERATION;
        while self.lease.key_checks.keys_left > 0
            && let Some((_, key)) = self.lease.key_checks.waiting.pop_first()
        {
            let Some((connection, stream)) = connections.stream(key) else { continue };
            let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) else { continue };
            call.position = None;
            let result = self.keep_alive(connections, key);
            self.conclude_keep_alive(connections, key, result);
        }
    }

    /// Removes an ended keep-alive stream from the queue of streams that wait for their permission checks.
    pub(crate) fn abandon_keep_alive(&mut self, call: &KeepAliveCall) {
        if let Some(position) = call.position {
            self.lease.key_checks.waiting.remove(&position);
        }
    }

    /// Counts the permission checks of one lease renewal towards the limit of this event-loop iteration. `keys` is the
    /// number of the lease's keys that were checked.
    pub(crate) fn charge_key_checks(&mut self, keys: u64) {
        let left = &mut self.lease.key_checks.keys_left;
        *left = left.saturating_sub(keys + 1);
    }

    /// Records the result of a renewal, and sends all responses that are now ready in request order.
    pub(crate) fn finish_renewal(
        &mut self,
        connections: &mut Connections,
        number: u64,
        answer: Result<i64, RpcError>,
    ) {
        let Some(key) = self.lease.keep_alives.remove(&number) else { return };
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) else { return };
        // The stream ID may have been reused meanwhile.
        let Some(renewal) = call.queue.iter_mut().find(|renewal| renewal.number == number) else {
            return;
        };
        if answer.as_ref().is_ok_and(|ttl_s| *ttl_s > 0) {
            self.metrics.count(Count::LeaseRenewed, 1);
        }
        let result = answer.map(|ttl_s| renewal.ttl_s = Some(ttl_s));
        let was_full = call.queue.len() >= limits::KEEP_ALIVE_QUEUE_MAX;
        let mut messages = Vec::new();
        // Stop at the first renewal without a result, to keep the order of the requests.
        while let Some(Renewal { lease, header, ttl_s: Some(ttl_s), .. }) = call.queue.front() {
            messages.push(renewed(header, *lease, *ttl_s));
            call.queue.pop_front();
        }
        self.metrics.sent(Method::LeaseKeepAlive, messages.len() as u64);
        for message in messages {
            connection.send_message(stream, message);
        }
        // Process the requests that were held back, before deciding whether the stream is finished.
        let result = match result {
            Ok(()) if was_full => self.keep_alive(connections, key),
            result => result,
        };
        self.conclude_keep_alive(connections, key, result);
    }

    /// Ends a keep-alive stream if `result` is an error, or if the client has half-closed it and all renewals are
    /// answered.
    fn conclude_keep_alive(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        result: Result<(), RpcError>,
    ) {
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(Call::KeepAlive(call)) = connection.calls.get(&stream) else { return };
        if result.is_err() || call.is_over() {
            // `forget` does not remove the stream from the queue for the next iteration.
            self.abandon_keep_alive(call);
            if let Err(error) = &result {
                self.audit_refusal(connection, stream, Method::LeaseKeepAlive, error);
            }
            connection.forget(stream);
            let code = result.as_ref().err().map_or(Code::Ok, |error| error.code);
            self.metrics.handled(Method::LeaseKeepAlive, code);
            connection.finish_stream(stream, result);
        }
    }
}

fn renewed(header: &Header, id: LeaseId, ttl: i64) -> Message {
    let mut message = Message::new(header, b"");
    if id.0 != 0 {
        int64::encode(2, &id.0, message.out());
    }
    if ttl != 0 {
        int64::encode(3, &ttl, message.out());
    }
    message
}
