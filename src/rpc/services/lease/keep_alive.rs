//! The LeaseKeepAlive stream: each request renews one lease, and responses keep the order of the requests.
//!
//! The leader handles each renewal, whichever member has the stream. If the lease has expired but is not revoked yet,
//! the leader waits, so that a client never sees a renewal succeed just before the revocation.
//!
//! With auth enabled, a renewal requires permission on each key of its lease. The scheduler charges these checks, and
//! [`super::freshness`] says when they may run.

use std::collections::VecDeque;

use prost::encoding::int64;
use smallvec::SmallVec;

use super::freshness::{Batch, State};
use crate::grpc::{self, Code};
use crate::h2::StreamId;
use crate::lease::LeaseId;
use crate::mutants::{self, Mutant};
use crate::node::RemoteUser;
use crate::proto::etcdserverpb::LeaseKeepAliveRequest;
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Header, Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::metrics::Count;
use crate::rpc::streaming::SliceStatus;
use crate::rpc::transport::connection::{Call, Connection, Connections, StreamKey};
use crate::rpc::{Core, limits};

pub struct KeepAliveCall {
    pub decoder: grpc::Decoder,
    queue: VecDeque<Renewal>,
    ended: bool,
    /// Whether its requests wait for the scheduler.
    pub is_held: bool,
    /// The lease of a request that is decoded, but not authorized yet.
    next: Option<LeaseId>,
    batch: Batch,
}

struct Renewal {
    /// The request ID that the Raft node assigned to this lease renewal. The leader's answer is matched by this ID.
    number: u64,
    lease: LeaseId,
    /// The header for the keep-alive response. As in etcd, its values are captured before the lease is renewed.
    header: Header,
    ttl_s: Option<i64>,
    /// Whether it began while authentication seemed to be disabled.
    is_unchecked: bool,
}

enum Permit {
    Granted,
    /// The leader must authorize this user.
    Delegated(RemoteUser),
}

impl KeepAliveCall {
    pub fn new(decoder: grpc::Decoder) -> KeepAliveCall {
        let (queue, batch) = (VecDeque::new(), Batch::default());
        KeepAliveCall { decoder, queue, ended: false, is_held: false, next: None, batch }
    }

    /// Records the client's half-close. Returns true if the stream can end at once.
    pub fn end(&mut self) -> bool {
        self.ended = true;
        self.is_over()
    }

    fn is_over(&self) -> bool {
        self.ended && !self.is_held && self.queue.is_empty()
    }
}

impl Core {
    /// Handles the next request of a keep-alive stream, unless too many of its client's renewals are unanswered or unread.
    pub(crate) fn serve_renewal(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> Result<SliceStatus, RpcError> {
        let Some((connection, stream)) = connections.stream(key) else {
            return Ok(SliceStatus::Finished);
        };
        let is_full = |call: &Call| matches!(call, Call::KeepAlive(call) if call.queue.len() >= limits::KEEP_ALIVE_QUEUE_MAX);
        if connection.renewals.is_beyond_fair_share()
            || connection.calls.get(&stream).is_some_and(is_full)
            || connection.has_unread_responses(stream)
        {
            return Ok(SliceStatus::Waits);
        }
        let Some((lease, batch)) = self.next_renewal(connection, stream)? else {
            // All buffered requests are handled, so the client may send again.
            connection.release(stream);
            if let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) {
                call.is_held = false;
            }
            self.conclude_keep_alive(connections, key, Ok(()));
            return Ok(SliceStatus::Finished);
        };
        let state = self.state_for(batch)?;
        if state == State::Old && self.leader_for_late(batch).is_none() {
            return Ok(SliceStatus::Waits);
        }
        let (credentials, mut result) = (&connection.credentials(stream), Ok(None));
        // With authentication, the token is checked too.
        let base = if batch.is_none() { limits::RENEWAL_COST } else { limits::CALL_COST };
        self.estimate_from(base, |core| {
            result = core.permit_renewal(credentials, lease, batch, state)
        });
        let Some(permit) = result? else { return Ok(SliceStatus::Waits) };
        self.renew(connection, stream, lease, permit);
        // Most renewals arrive alone, and need no second pass.
        if let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream)
            && call.decoder.is_between_messages()
        {
            let was_held = std::mem::take(&mut call.is_held);
            connection.release(stream);
            if was_held {
                // The release may have queued a window update.
                connections.touch(key.connection);
            }
            return Ok(SliceStatus::Finished);
        }
        Ok(SliceStatus::More)
    }

    /// Returns the lease of a stream's next request, and the read that it waits for.
    fn next_renewal(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
    ) -> Result<Option<(LeaseId, Batch)>, RpcError> {
        let Some(Call::KeepAlive(call)) = connection.calls.get(&stream) else { return Ok(None) };
        if let Some(lease) = call.next {
            return Ok(Some((lease, call.batch)));
        }
        let unread_before = call.decoder.unread_bytes();
        let message = connection.next_message(stream)?;
        if let Some(message) = &message {
            self.metrics.received(Method::LeaseKeepAlive);
            self.scheduler.charge(message.len() as u64);
            self.note_request(connection, stream, Method::LeaseKeepAlive, message);
        }
        let request: Option<LeaseKeepAliveRequest> = message.map(decode).transpose()?;
        let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) else {
            return Ok(None);
        };
        call.next = request.map(|it| LeaseId(it.id));
        let unread = call.decoder.unread_bytes();
        call.batch = match call.batch.bytes.checked_sub((unread_before - unread).max(1)) {
            _ if call.next.is_none() || !self.node.may_have_auth() => Batch::default(),
            Some(bytes) => call.batch.with_bytes(bytes),
            None => self.begin_renewals(unread),
        };
        Ok(call.next.map(|lease| (lease, call.batch)))
    }

    /// Returns `None` if the renewal must wait.
    fn permit_renewal(
        &mut self,
        credentials: &Credentials,
        lease: LeaseId,
        batch: Batch,
        state: State,
    ) -> Result<Option<Permit>, RpcError> {
        let who = self.identity(credentials);
        if self.authorize_renewal(state, who.clone(), lease)? {
            return Ok(Some(Permit::Granted));
        }
        let Some(leader) = self.leader_for_late(batch) else { return Ok(None) };
        // This check also runs if the leader decides, so that the client pays for the leader's work.
        let permitted = self.permit_keep_alive(who?.as_ref(), lease.0);
        match self.node.takes_extra_messages(leader) {
            true => self.remote_user(credentials).map(|user| Some(Permit::Delegated(user))),
            // etcd and earlier releases use the old state too. Waiting would let the lease expire.
            false => permitted.map(|()| Some(Permit::Granted)),
        }
    }

    /// Sends the next request of a stream to the leader.
    fn renew(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
        lease: LeaseId,
        permit: Permit,
    ) {
        let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) else { return };
        call.next = None;
        if mutants::is_on(Mutant::KeepAliveLost) && !call.queue.is_empty() {
            return;
        }
        let (header, is_unchecked) = (self.current_header(), call.batch.is_none());
        let number = match permit {
            Permit::Granted => self.node.renew_lease(lease),
            Permit::Delegated(user) => self.node.delegate_renewal(lease, user),
        };
        self.lease.keep_alives.insert(number, StreamKey::new(connection.id, stream));
        call.queue.push_back(Renewal { number, lease, header, ttl_s: None, is_unchecked });
        connection.renewals.set(connection.renewals.bytes() + limits::RENEWAL_BYTES);
        // The node may already have had its part of this turn.
        self.needs_turn = true;
    }

    /// Records the result of a renewal, and sends all responses that are now ready in request order.
    pub(crate) fn finish_renewal(
        &mut self,
        connections: &mut Connections,
        number: u64,
        answer: Result<i64, RpcError>,
    ) {
        let Some(key) = self.lease.keep_alives.remove(&number) else { return };
        if let Some(Connection { renewals, .. }) = connections.get(key.connection) {
            renewals.set(renewals.bytes() - limits::RENEWAL_BYTES);
        }
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) else { return };
        // The stream ID may have been reused meanwhile.
        let Some(renewal) = call.queue.iter_mut().find(|renewal| renewal.number == number) else {
            return;
        };
        // The leader's status arrives before its response.
        let is_stale = renewal.is_unchecked && self.node.may_have_auth();
        let answer = if is_stale { answer.and(Err(error::AUTH_OLD_REVISION)) } else { answer };
        if answer.as_ref().is_ok_and(|ttl_s| *ttl_s > 0) {
            self.metrics.count(Count::LeaseRenewed, 1);
        }
        let result = answer.map(|ttl_s| renewal.ttl_s = Some(ttl_s));
        let mut messages = SmallVec::<[Message; 1]>::new();
        // Stop at the first renewal without a result, to keep the order of the requests.
        while let Some(Renewal { lease, header, ttl_s: Some(ttl_s), .. }) = call.queue.front() {
            messages.push(renewed(header, *lease, *ttl_s));
            call.queue.pop_front();
        }
        let may_end = result.is_err() || call.ended;
        self.metrics.sent(Method::LeaseKeepAlive, messages.len() as u64);
        for message in messages {
            connection.send_message(stream, message);
        }
        if may_end {
            self.conclude_keep_alive(connections, key, result);
        }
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
    // Each of the two fields has a key and up to ten bytes.
    let mut message = Message::with_capacity(header.field_len() + 22);
    header.encode(message.out());
    if id.0 != 0 {
        int64::encode(2, &id.0, message.out());
    }
    if ttl != 0 {
        int64::encode(3, &ttl, message.out());
    }
    message
}
