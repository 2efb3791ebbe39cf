//! Tracks the proposals that members make for client calls.
//!
//! Invariant: once a member has processed the end of a call, it never forwards or appends the call's proposal again. A
//! call ends with a cancellation, a deadline, a disconnect or a response. An attempt that was already in flight may
//! still be committed, and so may one sent in the same event-loop iteration.
//!
//! Most writes are proposed when their last byte arrives. A write may first wait for capacity, and its proposal
//! is then recognised by the bytes of its request. A call of the Lock or Election service has other bytes in its entry, so a
//! small write is recognised by its stream.

use std::collections::BTreeMap;

use ringd::apply::envelope;
use ringd::h2::StreamId;
use ringd::internals::{caller_of, waiting_writes};
use ringd::raft::{EntryKind, Raft};
use ringd::rpc::{ConnId, Server};
use rustc_hash::FxHashMap;

use crate::calls::Conn;
use crate::committed::Check;
use crate::history::OpId;
use crate::world::World;

/// A note that the simulator attaches to input from a client, for the test's own checks. It says that the input
/// completes a write request, cancels a call or closes the connection.
#[derive(Clone, Copy, Debug)]
pub enum Signal {
    /// The last byte of a write request has arrived.
    Write(OpId, Fingerprint),
    Cancel(OpId),
    Close,
}

/// The length and the checksum of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(usize, u32);

impl Fingerprint {
    pub fn of(request: &[u8]) -> Fingerprint {
        Fingerprint(request.len(), crc32c::crc32c(request))
    }

    /// Whether the log entry `entry` contains the request that has this length and checksum. A request forms the last
    /// bytes of its entry.
    fn is_in(self, entry: &[u8]) -> bool {
        entry
            .len()
            .checked_sub(self.0)
            .is_some_and(|start| Fingerprint::of(&entry[start..]) == self)
    }
}

/// Without overload, a request with fewer bytes than this waits only in the scheduler's queue for the log.
const WAITING_BYTES_MIN: usize = 1_000;

/// A write that has arrived but has not been proposed yet.
struct Waiting {
    member: u64,
    conn: Conn,
    op: OpId,
    request: Fingerprint,
    /// For a small write, the member's incarnation and the call in its server.
    call: Option<(u64, (ConnId, StreamId))>,
    ended_us: Option<u64>,
}

#[derive(Default)]
struct Proposal {
    last_attempt_us: u64,
    ended_us: Option<u64>,
}

impl Proposal {
    fn check(&self, id: u64) -> Check {
        match self.ended_us {
            Some(ended_us) if ended_us < self.last_attempt_us => Err(format!(
                "the call of proposal {id:x} ended at {ended_us} us, and its member repeats it at {} us",
                self.last_attempt_us
            )),
            _ => Ok(()),
        }
    }
}

#[derive(Default)]
pub struct Proposals {
    by_id: FxHashMap<u64, Proposal>,
    /// Maps each write call (connection, request ID) to its proposal ID, until the member has processed the end of the
    /// call.
    open: BTreeMap<(Conn, OpId), u64>,
    waiting: Vec<Waiting>,
    /// Maps each leader's member ID to the (term, index) of its last log entry at the previous check.
    appended: BTreeMap<u64, (u64, u64)>,
}

impl Proposals {
    /// Whether a client call caused this proposal. False for proposals that members make on their own.
    pub fn is_of_client(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    fn made(&mut self, conn: Conn, op: OpId, id: u64) {
        self.by_id.insert(id, Proposal::default());
        assert_eq!(self.open.insert((conn, op), id), None, "a call is proposed twice");
    }

    /// Records that call `op` had ended on its member by time `at_us`, through a response, a cancellation, a deadline
    /// or a disconnect. Returns an error if the member forwarded or appended the call's proposal after that time.
    pub fn ended(&mut self, conn: Conn, op: OpId, at_us: u64) -> Check {
        for write in self.waiting.iter_mut().filter(|it| (it.conn, it.op) == (conn, op)) {
            write.ended_us.get_or_insert(at_us);
        }
        let Some(id) = self.open.remove(&(conn, op)) else { return Ok(()) };
        let proposal = self.by_id.get_mut(&id).expect("it was made");
        proposal.ended_us = Some(at_us);
        proposal.check(id)
    }

    fn closed(&mut self, conn: Conn, now_us: u64) -> Check {
        let open = self.open.range((conn, OpId(0))..(conn + 1, OpId(0)));
        let waiting = self.waiting.iter().filter(|it| it.conn == conn).map(|it| it.op);
        let ops: Vec<OpId> = open.map(|((_, op), _)| *op).chain(waiting).collect();
        ops.into_iter().try_for_each(|op| self.ended(conn, op, now_us))
    }

    /// Records that the member that made proposal `id` has forwarded it to a leader, or appended it to its own log as
    /// the leader. Returns an error if the client call behind the proposal had already ended.
    pub fn attempted(&mut self, id: u64, now_us: u64) -> Check {
        let Some(proposal) = self.by_id.get_mut(&id) else { return Ok(()) };
        proposal.last_attempt_us = now_us;
        proposal.check(id)
    }

    /// Called after each event-loop iteration of `member`. If it is the leader, finds the proposals of its own clients
    /// that it has newly appended to its log. Returns an error if the client call behind one of them had already ended.
    pub fn after_turn(&mut self, member: u64, raft: &Raft, now_us: u64) -> Check {
        if !raft.is_leader() {
            return Ok(());
        }
        let last = (raft.term().0, raft.last_index().0);
        let seen = self.appended.insert(member, last).unwrap_or_default();
        if seen == last {
            return Ok(());
        }
        for entry in raft.unapplied() {
            let is_new = entry.term.0 == last.0 && (entry.term.0, entry.index.0) > seen;
            if is_new
                && entry.kind == EntryKind::Normal
                && let Ok(unwrapped) = envelope::unwrap(entry.data.clone())
                && unwrapped.id >> MEMBER_SHIFT == member
            {
                self.attempted(unwrapped.id, now_us)?;
            }
        }
        Ok(())
    }
}

/// Position of the lowest bit of the member's part in a proposal ID. The top 16 bits of a proposal ID come from the ID
/// of the proposing member.
const MEMBER_SHIFT: u32 = 48;

impl World {
    /// Finds the client call behind the new proposal `id`, if it is a write that the server held back before
    /// proposing it. `entry` is its log entry.
    pub fn recognise_proposal(&mut self, member: u64, id: u64, entry: &[u8]) {
        let proposals = &mut self.proposals;
        if proposals.waiting.is_empty() || proposals.is_of_client(id) {
            return;
        }
        let host = &self.members[&member];
        let process = host.process.as_ref().expect("it has a turn");
        let (served, caller) = (&process.served, caller_of(&process.server, id));
        let is_it = |it: &Waiting| match it.call {
            Some(call) => Some(call) == caller.map(|caller| (host.incarnation, caller)),
            None => it.request.is_in(entry),
        };
        let writes = proposals.waiting.iter().enumerate();
        let equal = writes.filter(|(_, it)| it.member == member && is_it(it));
        // A client may have sent the request twice. Open calls are served in order of arrival.
        let found =
            equal.min_by_key(|(_, it)| it.ended_us.is_some() || !served.contains_key(&it.conn));
        let Some((at, _)) = found else { return };
        let Waiting { conn, op, ended_us, .. } = proposals.waiting.remove(at);
        proposals.made(conn, op, id);
        if let Some(ended_us) = ended_us {
            proposals.ended(conn, op, ended_us).expect("it has no attempt yet");
        }
        self.note_proposal(conn, op, id);
    }

    /// Searches the unapplied log entries that `member` proposed for writes that the server had held back, and
    /// links each to its client call.
    pub fn recognise_appended(&mut self, member: u64) {
        if self.proposals.waiting.is_empty() {
            return;
        }
        let raft =
            self.members[&member].process.as_ref().expect("it has a turn").server.node().raft();
        let entries =
            raft.unapplied().map(|entry| (envelope::id_of(&entry.data), entry.data.clone()));
        let own: Vec<_> = entries.filter(|(id, _)| id >> MEMBER_SHIFT == member).collect();
        for (id, entry) in own {
            self.recognise_proposal(member, id, &entry);
        }
    }

    /// Passes client input to member `id`'s server by calling `input`. `signal` says whether the input completes a
    /// write request, cancels a call or closes the connection. For a write, records the proposal ID that the server
    /// assigns. Clients never see that ID, but the checks need it to find the log entry.
    pub fn feed_server(
        &mut self,
        id: u64,
        signal: Option<(Conn, Signal)>,
        input: impl FnOnce(&mut Server),
    ) {
        let (is_overloaded, incarnation) =
            (self.params.is_overloaded, self.members[&id].incarnation);
        let server = &mut self.process(id).server;
        let check = match signal {
            None => return input(server),
            Some((conn, Signal::Write(op, request))) => {
                let proposal = server.node_mut().fresh_id() + 1;
                let is_small = request.0 < WAITING_BYTES_MIN && !is_overloaded;
                let before = is_small.then(|| waiting_writes(server));
                input(server);
                let new = before.and_then(|before| {
                    waiting_writes(server).into_iter().find(|it| !before.contains(it))
                });
                if server.node_mut().fresh_id() > proposal {
                    self.proposals.made(conn, op, proposal);
                    self.note_proposal(conn, op, proposal);
                } else if !is_small || new.is_some() {
                    if is_small {
                        self.count("small writes that waited without overload");
                    }
                    let (call, ended_us) = (new.map(|it| (incarnation, it)), None);
                    self.proposals.waiting.push(Waiting {
                        member: id,
                        conn,
                        op,
                        request,
                        call,
                        ended_us,
                    });
                }
                return;
            }
            Some((conn, Signal::Cancel(op))) => {
                input(server);
                self.proposals.ended(conn, op, self.now_us)
            }
            Some((conn, Signal::Close)) => {
                input(server);
                self.proposals.closed(conn, self.now_us)
            }
        };
        self.require(check);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_calls() -> Proposals {
        let mut proposals = Proposals::default();
        proposals.made(1, OpId(1), 7);
        proposals.made(2, OpId(2), 8);
        proposals
    }

    #[test]
    fn checker_detects_a_proposal_retried_after_the_client_call_ended() {
        let mut proposals = two_calls();
        proposals.closed(1, 100).unwrap();
        proposals.attempted(7, 100).unwrap();
        proposals.attempted(8, 101).unwrap();
        assert!(proposals.attempted(7, 101).unwrap_err().contains("repeats"));
    }

    #[test]
    fn checker_detects_a_proposal_retried_after_its_response_was_sent() {
        let mut proposals = two_calls();
        proposals.attempted(7, 101).unwrap();
        assert!(proposals.ended(1, OpId(1), 100).unwrap_err().contains("repeats"));
    }
}
