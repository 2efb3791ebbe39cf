//! Accounts for the memory of large requests, per connection and per server, from their first bytes until they are
//! served. [`super::large_requests`] moves them through their stages.
//!
//! Invariant: a request is removed when its call ends, and returns its share of the budget when it is dropped.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::h2::StreamId;
use crate::rpc::limits;
use crate::rpc::transport::connection::Caller;

/// A shared counter of the bytes of memory that are reserved for the large requests of all connections.
#[derive(Clone, Default)]
pub(crate) struct Budget(Rc<Cell<usize>>);

impl Budget {
    pub fn reserved_bytes(&self) -> usize {
        self.0.get()
    }

    /// Returns the number of large requests that the server currently holds. Each of them owns a clone of this
    /// `Budget`, so the number is derived from the reference count.
    pub fn requests(&self) -> usize {
        // The server's own reference is not a request.
        Rc::strong_count(&self.0) - 1
    }
}

/// The bytes that one large request has reserved in the server-wide memory budget. Dropping the reservation returns
/// them.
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
    /// The request waits for memory to be reserved for it. Until then, its client gets no flow-control window to send
    /// the rest. `bytes` is the size of the request.
    Queued { bytes: usize },
    /// Memory is reserved for the request, and the client has been allowed to send the rest of it since `since_ms`.
    Arriving { since_ms: u64 },
    /// The request has been received completely, and waits in the scheduler. It is not served before the time `not_before_ms`.
    /// One that has arrived within its first window has no reservation, because a flood of them would leave none for uploads.
    Complete { caller: Caller, bytes: usize, not_before_ms: u64, is_reserved: bool },
}

pub(crate) struct LargeRequest {
    pub stage: Stage,
    pub since_ms: u64,
    pub client_deadline_ms: u64,
    /// Whether the server stopped reading the request's HTTP/1.1 socket while the request waited for memory. If so, a
    /// cancellation by the client may still be unread.
    pub was_held: bool,
    /// Whether the request is complete, and the memory is for its decompression.
    pub is_compressed: bool,
    reservation: Reservation,
}

impl LargeRequest {
    /// The bytes that count for its connection.
    fn bytes(&self) -> usize {
        match self.stage {
            Stage::Complete { bytes, .. } => bytes,
            _ => self.reservation.bytes,
        }
    }

    /// The reserved bytes, if the client has been sending them for a long time.
    pub fn slow_bytes(&self, now_ms: u64) -> usize {
        match self.stage {
            Stage::Arriving { since_ms } if since_ms + limits::SLOW_UPLOAD_MS <= now_ms => {
                self.reservation.bytes
            }
            _ => 0,
        }
    }

    pub fn new(budget: &Budget, stage: Stage, since_ms: u64, client_deadline_ms: u64) -> Self {
        let reservation = Reservation { budget: budget.clone(), bytes: 0 };
        LargeRequest {
            stage,
            since_ms,
            client_deadline_ms,
            was_held: false,
            is_compressed: false,
            reservation,
        }
    }
}

#[derive(Default)]
pub(crate) struct LargeRequests {
    requests: BTreeMap<StreamId, LargeRequest>,
    queued: BTreeSet<StreamId>,
    reserved_bytes: usize,
    /// The time at which the client last made progress in uploading its large requests on this connection.
    pub progress_ms: u64,
    /// Bytes of large requests that have arrived on this connection since the client was last credited with upload
    /// progress. Progress is credited only for [`limits::UPLOAD_PROGRESS_BYTES`] at a time, so that a trickle of single
    /// bytes counts as a stall.
    unnoticed_bytes: usize,
    /// Whether the connection is in the server's list of connections with large requests.
    pub is_listed: bool,
    /// Whether the connection is in the server's queue of connections whose large requests wait for a
    /// flow-control window.
    pub awaits_window: bool,
    /// Whether the connection's initial HTTP/2 stream window is currently reduced, because many large requests are
    /// waiting.
    pub is_narrow: bool,
}

impl LargeRequests {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether the complete request of `stream` must wait for its cancellation to be read.
    pub fn is_held(&self, stream: StreamId, now_ms: u64) -> bool {
        let stage = self.requests.get(&stream).map(|it| &it.stage);
        matches!(stage, Some(Stage::Complete { not_before_ms, .. }) if now_ms < *not_before_ms)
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

    /// Adds a large request. Its stream must not have one already.
    pub fn insert(&mut self, stream: StreamId, mut request: LargeRequest) {
        match &request.stage {
            Stage::Queued { .. } => _ = self.queued.insert(stream),
            Stage::Complete { bytes, is_reserved: true, .. } => request.reservation.grow(*bytes),
            Stage::Arriving { .. } | Stage::Complete { .. } => {}
        }
        self.reserved_bytes += request.bytes();
        self.requests.insert(stream, request);
    }

    #[inline]
    pub fn remove(&mut self, stream: StreamId) -> Option<LargeRequest> {
        if self.requests.is_empty() {
            return None;
        }
        let request = self.requests.remove(&stream)?;
        self.queued.remove(&stream);
        self.reserved_bytes -= request.bytes();
        Some(request)
    }

    /// The stream and the size in bytes of the oldest request that still waits for memory to be reserved.
    pub fn first_queued(&self) -> Option<(StreamId, usize)> {
        let stream = *self.queued.first()?;
        match self.requests.get(&stream)?.stage {
            Stage::Queued { bytes } => Some((stream, bytes)),
            _ => None,
        }
    }

    /// Reserves memory for a large request that was waiting for it, and marks the request as arriving.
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

    /// Records that bytes of a large request have arrived, to detect stalled uploads. All streams of a connection share
    /// one socket, so the bytes count as progress for every upload on the connection.
    pub fn received(&mut self, bytes: usize, now_ms: u64) {
        // Progress counts only in whole steps, so that a client cannot keep its reservation by sending single bytes.
        self.unnoticed_bytes += bytes;
        if self.unnoticed_bytes >= limits::UPLOAD_PROGRESS_BYTES {
            (self.progress_ms, self.unnoticed_bytes) = (now_ms, 0);
        }
    }
}
