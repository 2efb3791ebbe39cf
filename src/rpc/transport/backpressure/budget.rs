//! Accounts for the memory of large requests, per connection and per server, from their first bytes until they are
//! served. [`super::large_requests`] moves them through their stages.
//!
//! Invariant: a request is removed when its call ends, and returns its share of the budget when it is dropped.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;

use crate::h2::StreamId;
use crate::rpc::limits;
use crate::rpc::transport::connection::Caller;

/// The bytes that the large requests of all connections have reserved.
#[derive(Clone, Default)]
pub(crate) struct Budget(Rc<Cell<usize>>);

impl Budget {
    pub fn reserved_bytes(&self) -> usize {
        self.0.get()
    }

    /// The number of large requests in the server: each holds a reference.
    pub fn requests(&self) -> usize {
        // The server's own reference is not a request.
        Rc::strong_count(&self.0) - 1
    }
}

/// One request's share of the budget.
struct Reservation {
    budget: Budget,
    bytes: usize,
}

impl Reservation {
    fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.budget.0.set(self.budget.0.get() + bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.set(self.budget.0.get() - self.bytes);
    }
}

pub(crate) enum Stage {
    /// The client waits for its flow-control window. `bytes` is the size of the request.
    Queued { bytes: usize },
    /// The request has its reservation, and the client has been allowed to send since `since_ms`.
    Arriving { since_ms: u64 },
    /// The request is complete. It waits for capacity in the node, and at least until `not_before_ms`.
    Complete { caller: Caller, message: Bytes, not_before_ms: u64 },
}

pub(crate) struct LargeRequest {
    pub stage: Stage,
    pub since_ms: u64,
    pub client_deadline_ms: u64,
    /// The request's HTTP/1.1 socket was not read while the request was queued.
    pub was_held: bool,
    reservation: Reservation,
}

impl LargeRequest {
    pub fn new(budget: &Budget, stage: Stage, since_ms: u64, client_deadline_ms: u64) -> Self {
        let reservation = Reservation { budget: budget.clone(), bytes: 0 };
        LargeRequest { stage, since_ms, client_deadline_ms, was_held: false, reservation }
    }
}

#[derive(Default)]
pub(crate) struct LargeRequests {
    requests: BTreeMap<StreamId, LargeRequest>,
    queued: BTreeSet<StreamId>,
    complete: usize,
    reserved_bytes: usize,
    /// When the client last made progress. `unnoticed_bytes` counts the bytes received since then.
    pub progress_ms: u64,
    unnoticed_bytes: usize,
    /// Whether the connection is in the server's list of connections with large requests.
    pub is_listed: bool,
    /// Whether the connection is in the server's round-robin queue for windows.
    pub awaits_window: bool,
    /// Whether the initial window of the connection's streams is narrowed.
    pub is_narrow: bool,
}

impl LargeRequests {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn complete(&self) -> usize {
        self.complete
    }

    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    pub fn iter(&self) -> impl Iterator<Item = (StreamId, &LargeRequest)> {
        self.requests.iter().map(|(stream, request)| (*stream, request))
    }

    pub fn get(&mut self, stream: StreamId) -> Option<&mut LargeRequest> {
        self.requests.get_mut(&stream)
    }

    /// Adds the request of a stream that has none.
    pub fn insert(&mut self, stream: StreamId, mut request: LargeRequest) {
        match &request.stage {
            Stage::Queued { .. } => _ = self.queued.insert(stream),
            Stage::Arriving { .. } => {}
            Stage::Complete { message, .. } => {
                // A queued request reserves nothing until `admit`, but a complete one already occupies memory.
                request.reservation.grow(message.len());
                self.complete += 1;
            }
        }
        self.reserved_bytes += request.reservation.bytes;
        self.requests.insert(stream, request);
    }

    #[inline]
    pub fn remove(&mut self, stream: StreamId) -> Option<LargeRequest> {
        if self.requests.is_empty() {
            return None;
        }
        let request = self.requests.remove(&stream)?;
        self.queued.remove(&stream);
        self.complete -= usize::from(matches!(request.stage, Stage::Complete { .. }));
        self.reserved_bytes -= request.reservation.bytes;
        Some(request)
    }

    /// The oldest queued request, and its size.
    pub fn first_queued(&self) -> Option<(StreamId, usize)> {
        let stream = *self.queued.first()?;
        match self.requests.get(&stream)?.stage {
            Stage::Queued { bytes } => Some((stream, bytes)),
            _ => None,
        }
    }

    /// Reserves the memory for a queued request.
    pub fn admit(&mut self, stream: StreamId, now_ms: u64) {
        if let Some(request) = self.requests.get_mut(&stream)
            && let Stage::Queued { bytes } = request.stage
        {
            request.stage = Stage::Arriving { since_ms: now_ms };
            request.reservation.grow(bytes);
            self.reserved_bytes += bytes;
            self.queued.remove(&stream);
        }
    }

    /// Records that bytes of a large request have arrived. All streams of a connection share one socket, so this counts
    /// as progress for all of them.
    pub fn received(&mut self, bytes: usize, now_ms: u64) {
        // Progress counts only in whole steps, so that a client cannot keep its reservation by sending single bytes.
        self.unnoticed_bytes += bytes;
        if self.unnoticed_bytes >= limits::UPLOAD_PROGRESS_BYTES {
            (self.progress_ms, self.unnoticed_bytes) = (now_ms, 0);
        }
    }
}
