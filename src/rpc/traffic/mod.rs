//! Who sends which requests: the statistics of `ringd ctl top`, and the refusals in the audit log.
//!
//! - [`client`]: the user, certificate and address of a call.
//! - [`target`]: the keys that a request names, read without decoding it.
//! - [`slow_calls`]: how many slow calls are logged.
//! - [`table`]: the busiest names, in fixed memory.
//! - [`statistics`]: the tables of prefixes, clients and methods.

pub mod client;
pub mod slow_calls;
pub mod statistics;
mod table;
mod target;

use bytes::Bytes;

use super::Core;
use super::error::{self, RpcError};
use super::method::Method;
use super::transport::connection::{Caller, Connection};
use crate::grpc::Code;
use crate::h2::StreamId;
use statistics::Tag;
use target::Target;

/// The audit log keeps at most this much of a request, to name its key if it is refused.
const KEPT_BYTES_MAX: usize = 4 << 10;

impl Core {
    /// Counts a request message. The result identifies its rows, for the response.
    #[inline]
    pub(super) fn note_request(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
        method: Method,
        message: &Bytes,
    ) -> Tag {
        if self.node.audit_log().is_some() && target::has_target(method, message) {
            // A slice keeps the whole buffer alive, so large requests and calls that wait long get a copy.
            let kept = match message.len() <= KEPT_BYTES_MAX && !method.is_lock_or_election() {
                true => message.clone(),
                false => Bytes::copy_from_slice(&message[..message.len().min(KEPT_BYTES_MAX)]),
            };
            connection.audited.insert(stream, kept);
        }
        if self.statistics.is_none() {
            return Tag::NONE;
        }
        self.identify(connection, stream);
        let (Some(statistics), client) = (&mut self.statistics, &connection.client) else {
            return Tag::NONE;
        };
        let scope = Target::of(method, message).scope();
        statistics.request(self.now_ms, method, client, scope, message.len())
    }

    /// The time since the request of `caller` has arrived.
    #[inline]
    pub(super) fn took_us(&self, caller: &Caller) -> u64 {
        let took_ms = self.now_ms.saturating_sub(caller.since_ms);
        // The clock was read after such a call has run.
        if !matches!(caller.method, Method::Range | Method::Put) {
            self.metrics.clock();
        }
        match u64::from(self.metrics.last_us().wrapping_sub(caller.since_us)) {
            // The finer clock may have wrapped around, or not been read since.
            took_us if took_us == 0 || took_us / 1_000 + 1 < took_ms => took_ms * 1_000,
            took_us => took_us,
        }
    }

    /// Counts the end of a call. `sent_bytes` is `None` after an error.
    pub(super) fn note_response(&mut self, caller: &Caller, sent_bytes: Option<usize>) {
        self.note_timed_response(caller, self.took_us(caller), sent_bytes);
    }

    #[inline]
    pub(super) fn note_timed_response(
        &mut self,
        caller: &Caller,
        took_us: u64,
        sent_bytes: Option<usize>,
    ) {
        if let Some(statistics) = &mut self.statistics {
            // These calls wait for other clients, so their time is no latency.
            let took_us = (!caller.method.is_lock_or_election()).then_some(took_us);
            statistics.response(self.now_ms, caller.method, caller.tag, took_us, sent_bytes);
        }
    }

    /// Counts bytes of a streamed response.
    #[inline]
    pub(super) fn note_sent(&mut self, method: Method, tag: Tag, bytes: usize) {
        if let Some(statistics) = &mut self.statistics {
            statistics.sent(self.now_ms, method, tag, bytes);
        }
    }

    /// Logs the error of a call that is still open, unless it leaves the outcome unknown.
    pub(super) fn audit_refusal(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
        method: Method,
        error: &RpcError,
    ) {
        let is_unknown =
            matches!(error.code, Code::Unavailable | Code::DeadlineExceeded | Code::Canceled)
                || [error::TIMEOUT.message, error::DEADLINE_EXCEEDED.message]
                    .contains(&error.message);
        if is_unknown || self.node.audit_log().is_none() {
            return;
        }
        self.identify_now(connection, stream);
        let (unix_ms, revision) = (self.unix_ms(), self.node.applier.mvcc.current_revision());
        let message = connection.audited.get(&stream).map_or(&[][..], |message| message);
        let Target { key, range_end, name } = Target::of(method, message);
        // Only the first key of a transaction is known here.
        let (is_always_logged, index) =
            (key.is_empty() || method == Method::Txn, self.node.audit_position());
        let Some(log) =
            self.node.audit_log().filter(|it| is_always_logged || it.covers(key, range_end))
        else {
            return;
        };
        log.write(unix_ms, "refused", |line| {
            line.text("method", method.describe().name).text("error", error.message.as_bytes());
            line.text("key", key).text("range_end", range_end).text("name", name);
            line.number("revision", revision as u64).text("user", &*connection.client.user);
            line.extend(&connection.client.origin);
            index.map(|index| line.number("index", index));
        });
    }
}
