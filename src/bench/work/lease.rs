//! The lease workload: each slot grants a lease, renews it several times and revokes it.
//!
//! Each slot has its own stream for keep-alives. Grant and revoke are unary calls.

use super::super::options::Options;
use super::super::stats::Stats;
use super::super::wire::{self, Fields, Malformed};
use super::{LongStream, Reaction, Request, RequestContext, SlotId, Via, Workload};
use crate::client::{Method, Want};

/// The TTL of the leases that the benchmark grants. Long enough that they do not expire during a run, and short enough
/// that the leases of an interrupted run soon disappear.
const TTL_SECONDS: i64 = 300;

const GRANT: usize = 0;
const KEEP_ALIVE: usize = 1;
const REVOKE: usize = 2;

#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    /// The ID of the granted lease, or 0 if a new lease must be granted first.
    id: i64,
    kept_alive: u64,
}

pub struct Leases {
    leases: Vec<Lease>,
    streams: Vec<LongStream>,
    keep_alives: u64,
}

impl Leases {
    pub fn new(options: &Options) -> Leases {
        let stream = |slot: usize| LongStream {
            method: Method::LeaseKeepAlive,
            connection: slot / options.streams,
        };
        Leases {
            leases: vec![Lease::default(); options.slots()],
            streams: (0..options.slots()).map(stream).collect(),
            keep_alives: options.keep_alives,
        }
    }
}

impl Workload for Leases {
    fn operations(&self) -> &'static [&'static str] {
        &["grant", "keepalive", "revoke"]
    }

    fn prepare(&mut self, _: RequestContext<'_>) -> Option<Request> {
        None
    }

    /// Encodes the next request for the lease at index `slot`. Each lease is granted, kept alive several times,
    /// revoked, and then granted anew. The request has only protobuf field 1: the TTL for a grant, and otherwise the
    /// lease ID.
    fn next(&mut self, slot: SlotId, draw: RequestContext<'_>) -> Request {
        let lease = &mut self.leases[slot];
        let (via, operation, number) = match lease.id {
            0 => (Via::Unary(Method::LeaseGrant), GRANT, TTL_SECONDS),
            id if lease.kept_alive < self.keep_alives => (Via::Stream(slot), KEEP_ALIVE, id),
            id => (Via::Unary(Method::LeaseRevoke), REVOKE, id),
        };
        wire::number(1, number, draw.message);
        let want = if operation == REVOKE { Want::Nothing } else { Want::Message };
        Request { via, operation, want, tag: operation as u64 }
    }

    /// Stores the lease ID (protobuf field 2) from a `LeaseGrantResponse`.
    fn handle_response(&mut self, slot: SlotId, tag: u64, message: &[u8]) -> Result<(), Malformed> {
        if tag == GRANT as u64 {
            let id = Fields(message).number(2)?;
            self.leases[slot] = Lease { id, kept_alive: 0 };
            if id == 0 {
                return Err(Malformed);
            }
        }
        Ok(())
    }

    fn finished(&mut self, slot: SlotId, tag: u64, is_ok: bool) {
        // After a failure the lease may be gone, so start with a new one. The old one expires by itself.
        if !is_ok || tag == REVOKE as u64 {
            self.leases[slot] = Lease::default();
        } else if tag == KEEP_ALIVE as u64 {
            self.leases[slot].kept_alive += 1;
        }
    }

    fn streams(&self) -> &[LongStream] {
        &self.streams
    }

    /// Checks that a `LeaseKeepAliveResponse` has the expected lease ID (protobuf field 2) and a positive TTL (field
    /// 3). A TTL of 0 means that the lease no longer exists.
    fn stream_message(
        &mut self,
        stream: usize,
        message: &[u8],
        _: u64,
        _: &mut Stats,
    ) -> Result<Reaction, Malformed> {
        let is_alive =
            Fields(message).number(2)? == self.leases[stream].id && Fields(message).number(3)? > 0;
        if is_alive { Ok(Reaction::Completes(stream)) } else { Ok(Reaction::Fails(stream)) }
    }
}
