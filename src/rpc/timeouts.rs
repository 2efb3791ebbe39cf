//! Ends calls whose deadline has passed, and streams that require a leader when there is none.

use super::error::{self, RpcError};
use super::method::Method;
use super::metrics::Count;
use super::reads::Read;
use super::services::lock_election::Step;
use super::transport::connection::{Caller, Connections, StreamKey};
use super::transport::release;
use super::unary::AfterApply;
use super::{Core, Server, limits};
use crate::grpc::Code;
use crate::node::TimeoutCause;

impl Core {
    /// Fails the calls whose deadline has passed. Their proposals may still be applied later.
    pub(crate) fn expire(&mut self, connections: &mut Connections, now_ms: u64) {
        // The scan visits every pending call, so it runs at intervals and not in every iteration.
        if now_ms < self.next_scan_ms && self.unscanned_bytes < limits::UNSCANNED_BYTES_MAX {
            return;
        }
        (self.next_scan_ms, self.unscanned_bytes) = (now_ms + limits::DEADLINE_SCAN_MS, 0);
        let mut late: Vec<(Caller, RpcError)> = Vec::new();
        let node = &mut self.node;
        self.proposals.retain(|id, proposal| {
            let over = proposal.caller.deadline_ms <= now_ms;
            if over {
                let error = match node.why_late(proposal.since_ms) {
                    TimeoutCause::Unknown => error::TIMEOUT,
                    TimeoutCause::LeaderFailure => error::TIMEOUT_LEADER_FAILURE,
                    TimeoutCause::ConnectionLost => error::TIMEOUT_CONNECTION_LOST,
                    // As in etcd, whose server waits for a leader with a deadline of its own.
                    TimeoutCause::NoLeader => error::DEADLINE_EXCEEDED,
                };
                late.push((proposal.caller, error));
                if proposal.caller.cost > 0 {
                    self.scheduler.orphans.insert(*id, (proposal.caller, proposal.since_ms));
                }
                // The call has spent a part of its timeout in the scheduler. Its proposal must not block others for longer.
                if !proposal.caller.is_clients_deadline
                    && proposal.since_ms > proposal.caller.since_ms
                {
                    node.expire_proposal(*id);
                }
                // The entry may still be applied, and would write a lock key that no call owns. `applied_late` then
                // deletes that key.
                if matches!(
                    proposal.then,
                    AfterApply::LockOrElection(Step::Acquired | Step::Rewritten)
                ) {
                    self.locks.timed_out.insert(*id);
                }
            }
            !over
        });
        self.expire_orphans();
        self.maintenance.transfers.retain(|(caller, _)| {
            let over = caller.deadline_ms <= now_ms;
            if over {
                late.push((*caller, error::TRANSFER_TIMEOUT));
            }
            !over
        });
        let given_up = self.auth.passwords.expire(connections, now_ms);
        late.extend(given_up.into_iter().map(|caller| (caller, error::TIMEOUT)));
        // The limits on open calls bound these queues only if ended calls leave them.
        self.locks.searches.waiting.retain(|caller| caller.waits(connections));
        self.lease.lists.retain(|caller| caller.waits(connections));
        self.maintenance.hashes.retain(|task| task.caller.waits(connections));
        self.maintenance.defragments.retain(|(caller, _)| caller.waits(connections));
        self.kv.physical.retain(|(caller, _)| caller.waits(connections));
        let searching = self.locks.searches.expire(now_ms);
        late.extend(searching.into_iter().map(|caller| (caller, error::TIMEOUT)));
        for read in self.reads.expire(connections, now_ms) {
            self.metrics.count(Count::ReadIndexFailed, 1);
            match read {
                Read::Http(key, _) => self.finish_check(connections, key, Err(error::TIMEOUT)),
                read => late.extend(read.caller().map(|caller| {
                    let why = self.node.why_late(caller.since_ms);
                    (caller, read_timeout_error(caller.method, why == TimeoutCause::NoLeader))
                })),
            }
        }
        for (caller, why) in late {
            self.end_late(connections, caller, why);
        }
        // The client's deadline also ends calls that are in none of the queues above, such as streams and incomplete
        // requests.
        let overdue = connections.overdue(now_ms);
        if overdue.len() == limits::OVERDUE_PER_TURN {
            (self.next_scan_ms, self.needs_turn) = (now_ms, true);
        }
        for (id, stream, method) in overdue {
            if let Some(call) = connections.cancel(id, stream) {
                self.metrics.handled(method, Code::DeadlineExceeded);
                self.abandon(StreamKey::new(id, stream), call);
            }
        }
        self.expire_waiting(connections);
    }

    /// Ends a call whose deadline has passed.
    pub(crate) fn end_late(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        why: RpcError,
    ) {
        // Observe has already sent its headers, so it cannot get a unary reply.
        if caller.method == Method::Observe {
            self.fail_lock_call(connections, caller, why);
        } else if caller.is_clients_deadline {
            // The client has stopped waiting, so the stream is only reset.
            self.note_response(&caller, None);
            if let Some(call) = connections.cancel(caller.connection, caller.stream) {
                self.metrics.handled(caller.method, Code::DeadlineExceeded);
                self.abandon(StreamKey::new(caller.connection, caller.stream), call);
            }
        } else {
            self.reply(connections, caller, Err(why));
        }
    }

    /// Returns a copy of `caller` whose deadline is one request timeout from now. A call with several steps, such as
    /// Lock, uses this to give each step (such as a proposal) its own timeout. The whole call may last until the
    /// client's deadline.
    pub(crate) fn caller_for_step(&self, caller: Caller) -> Caller {
        let deadline_ms = self.now_ms + self.options.request_timeout_ms;
        Caller { deadline_ms, is_clients_deadline: false, ..caller }
    }

    /// Like [`Core::caller_for_step`], for a step that may wait in the scheduler. That limits its wait from now on.
    pub(crate) fn caller_for_job(&self, caller: Caller) -> Caller {
        Caller { since_ms: self.now_ms, ..self.caller_for_step(caller) }
    }
}

impl Server {
    /// Fails the streams whose clients require a Raft leader (`hasleader` metadata). Called when there has been no
    /// leader for three election timeouts.
    pub(super) fn end_streams_without_leader(&mut self) {
        // This runs in every iteration without a leader, so avoid allocating the list of IDs.
        if !self.connections.any_needs_leader() {
            return;
        }
        for id in self.connections.ids() {
            while self.core.may_release()
                && let Some(connection) = self.connections.get(id)
                && let Some(stream) = connection.needs_leader.pop_first()
            {
                self.core.release.charge(connection.calls.get(&stream).map_or(0, release::cost_of));
                self.fail(id, stream, error::NO_LEADER);
            }
        }
    }
}

/// Returns the error that etcd gives when a read with this RPC method times out.
///
/// Three methods differ from the usual timeout error, because etcd serves them differently. It lists alarms through a
/// Raft entry. It asks the leader for a lease's TTL. It looks up an election's leader with an internal client, whose
/// errors have no gRPC code.
fn read_timeout_error(method: Method, is_leaderless: bool) -> RpcError {
    match method {
        Method::Alarm if is_leaderless => error::DEADLINE_EXCEEDED,
        Method::LeaseTimeToLive if is_leaderless => error::NO_LEADER,
        Method::Leader => RpcError { code: Code::Unknown, ..error::TIMEOUT },
        _ => error::TIMEOUT,
    }
}
