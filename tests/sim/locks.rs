//! Checks locks and elections against the committed history.
//!
//! - A successful Lock or Campaign owns the oldest key under its name, unless its key has been deleted since.
//! - Only Unlock, Resign or the end of the lease deletes such a key, so no other client can get the lock earlier.
//! - Leader and Observe return only keys that have been the leader, and never go back in time.
//! - After the faults have ended, every contender gets its lock and every observer learns the leader.

use bytes::Bytes;
use prost::Message;
use ringd::proto::mvccpb::KeyValue;
use ringd::proto::v3electionpb::{CampaignResponse, LeaderKey, LeaderResponse};
use ringd::proto::v3lockpb::LockResponse;

use crate::client::{InFlight, Role};
use crate::committed::{Check, CommittedHistory};
use crate::contender::{Conduct, Contender, ELECTION, KEEP_ALIVE_US, LOCK, Step};
use crate::model::{Model, Refused};
use crate::world::{Event, World};

/// Maximum time, once writes succeed again after the faults, until every Lock and Election client has acquired its lock
/// or won its election. It allows for one call timeout, for the expiry of abandoned leases, and for each waiting client
/// to hold the lock a few times.
const ALL_ACQUIRE_US: u64 = 40_000_000;
/// Maximum time until every client of an Observe stream has seen the final winner of the election. That winner may
/// first have to wait for its predecessor's lease to expire.
const ALL_OBSERVE_US: u64 = 20_000_000;

/// The key that a successful Lock or Campaign call acquired, and the revision in the header of the call's response.
pub struct Claim {
    key: Bytes,
    revision: i64,
}

/// The result of a call: the revision from the response header and the encoded rest of the response, or an error.
type Answer = Result<(i64, Vec<u8>), Refused>;

/// Returns the holder of a lock or election at `revision`: the oldest key under `name`.
fn holder(model: &Model, name: &[u8], revision: i64) -> Option<KeyValue> {
    let (start, end) = (Bytes::from([name, b"/"].concat()), [name, b"0"].concat());
    model.keys_at(&start, &end, revision).min_by_key(|kv| kv.create_revision).cloned()
}

fn leader(model: &Model, revision: i64) -> Option<KeyValue> {
    holder(model, ELECTION.as_bytes(), revision)
}

fn decode<M: Message + Default>(body: &[u8]) -> Result<M, String> {
    M::decode(body).map_err(|error| error.to_string())
}

/// Returns the lock or election key that `own` names, as stored at `revision`. Returns `None` if that key had been
/// deleted by then, even if it was created again.
fn own_key<'m>(model: &'m Model, own: &LeaderKey, revision: i64) -> Option<&'m KeyValue> {
    model.key_at(&own.key, revision).filter(|kv| kv.create_revision == own.rev)
}

/// Checks the response to a successful Lock or Campaign call for the key `own`. `proposed` is the store's revision just
/// after the call's first log entry was applied. Returns `own` with its create revision filled in.
fn check_acquired(
    model: &Model,
    own: &LeaderKey,
    proposed: i64,
    (revision, body): &(i64, Vec<u8>),
) -> Result<LeaderKey, String> {
    let is_possible = (proposed..=model.current).contains(revision);
    let kv = model.key_at(&own.key, *revision).filter(|kv| is_possible && kv.lease == own.lease);
    let kv = kv.ok_or_else(|| format!("{own:?} is acquired, and was not there at {revision}"))?;
    let own = LeaderKey { rev: kv.create_revision, ..own.clone() };
    let is_right = match own.name == LOCK {
        true => decode::<LockResponse>(body)?.key == own.key,
        false => decode::<CampaignResponse>(body)?.leader.as_ref() == Some(&own),
    };
    if !is_right {
        return Err(format!("{own:?} is acquired with a wrong answer at revision {revision}"));
    }
    match holder(model, &own.name, model.current) {
        Some(other) if other.key != own.key && own_key(model, &own, model.current).is_some() => {
            Err(format!("{own:?} is acquired while {other:?} has the lock"))
        }
        _ => Ok(own),
    }
}

/// Checks a response to the Election service's Leader call. The response must not reflect a state older than log index
/// `floor`, the highest index whose effect any client had seen when the call was sent.
fn check_leader(committed_history: &CommittedHistory, floor: u64, answer: &Answer) -> Check {
    let model = &committed_history.model;
    let mut possible = committed_history.at(floor).current..=model.current;
    let is_right = match answer {
        Ok((revision, body)) => {
            let kv = decode::<LeaderResponse>(body)?.kv;
            possible.contains(revision) && kv.is_some() && kv == leader(model, *revision)
        }
        Err(Refused::NoElectionLeader) => possible.any(|it| leader(model, it).is_none()),
        Err(_) => false,
    };
    if is_right { Ok(()) } else { Err(format!("Leader after index {floor} says {answer:?}")) }
}

impl World {
    fn contender(&mut self, number: u64) -> &mut Contender {
        match &mut self.client(number).role {
            Role::Contender(contender) => contender,
            _ => panic!("client {number} is no contender"),
        }
    }

    pub fn keep_alive(&mut self, number: u64) {
        self.plan(self.now_us + KEEP_ALIVE_US, number, Event::KeepAlive);
        if !self.clients_stop
            && let Some(lease) = self.contender(number).lease
        {
            let now_us = self.now_us;
            let ask = self.client(number).renew_lease(lease, now_us);
            self.send_without_waiting(number, ask);
        }
    }

    /// Checks the response to a call by client `number`, which uses the Lock or Election service. `is_awaited` is false
    /// if the client has already stopped waiting for this response.
    pub fn check_step_response(
        &mut self,
        number: u64,
        call: &InFlight,
        answer: Answer,
        is_awaited: bool,
    ) -> Check {
        let step = call.step.as_ref().expect("a step");
        match step {
            Step::Grant(_) | Step::Revoke => {
                if let (Step::Grant(id), Ok(_), true) = (step, &answer, is_awaited) {
                    self.contender(number).lease = Some(*id);
                }
                self.completed(call, answer);
                return Ok(());
            }
            Step::TryLock(own) => {
                let result = answer.as_ref().map(|(revision, _)| *revision).map_err(|it| *it);
                self.completed(call, answer);
                return self.tried_lock(number, own, result, is_awaited);
            }
            Step::Leader => {
                self.count("leaders of elections read");
                return check_leader(
                    &self.committed_history,
                    self.history.finish(call.op),
                    &answer,
                );
            }
            Step::Acquire(_) | Step::Proclaim(..) | Step::Release(_) => {}
        }
        let proposal = call.proposal.ok_or_else(|| format!("{call:?} has no proposal"))?;
        let index = self.history.finish_write(call.op, proposal, &self.committed_history)?;
        let applied = self.committed_history.applied(index).expect("it has an index");
        let (model, proposed) = (&self.committed_history.model, applied.summary.at.current);
        let wrong = || Err(format!("{call:?} at index {index} is answered with {answer:?}"));
        match (step, &answer) {
            _ if applied.result.as_ref().is_err_and(|error| answer != Err(*error)) => {
                return wrong();
            }
            (Step::Acquire(own), Ok(answer)) => {
                let own = check_acquired(model, own, proposed, answer)?;
                self.claims.push(Claim { key: own.key.clone(), revision: answer.0 });
                self.count("locks acquired");
                if is_awaited {
                    let now_us = self.now_us;
                    self.contender(number).acquired(own, now_us);
                }
            }
            (Step::Acquire(own), Err(Refused::SessionExpired | Refused::NotElectionLeader)) => {
                if model.first_deletion(&own.key, proposed).is_none() {
                    return wrong();
                }
            }
            (Step::Acquire(own) | Step::Proclaim(own, _), Err(Refused::LeaseNotFound)) => {
                if model.leases.contains_key(&own.lease) {
                    return wrong();
                }
                self.contender(number).lose_lease(own.lease);
            }
            (Step::Proclaim(own, value), Ok(_)) => {
                if own_key(model, own, proposed).is_none_or(|kv| kv.value != value) {
                    return wrong();
                }
            }
            (Step::Release(own), Ok(_))
            | (Step::Proclaim(own, _), Err(Refused::NotElectionLeader)) => {
                if own_key(model, own, proposed).is_some() {
                    return wrong();
                }
                if is_awaited {
                    self.contender(number).released();
                }
            }
            (_, Err(Refused::NoSpace)) => {}
            _ => return wrong(),
        }
        self.check_claims()
    }

    /// Notes that the client-side mutex holds the lock if `own` was the oldest key at the revision in `result`.
    fn tried_lock(
        &mut self,
        number: u64,
        own: &LeaderKey,
        result: Result<i64, Refused>,
        is_awaited: bool,
    ) -> Check {
        if result == Err(Refused::LeaseNotFound) {
            self.contender(number).lose_lease(own.lease);
        }
        if let Ok(revision) = result
            && let Some(kv) = holder(&self.committed_history.model, &own.name, revision)
            && kv.key == own.key
        {
            self.claims.push(Claim { key: kv.key, revision });
            self.count("locks acquired by a mutex");
            if is_awaited {
                let (own, now_us) =
                    (LeaderKey { rev: kv.create_revision, ..own.clone() }, self.now_us);
                self.contender(number).acquired(own, now_us);
            }
        }
        self.check_claims()
    }

    /// Checks that each key acquired by a Lock or Campaign call was deleted only by a client request or by the end of
    /// its lease, never by a member on its own.
    pub fn check_claims(&mut self) -> Check {
        let committed_history = &self.committed_history;
        let deletion =
            |claim: &Claim| committed_history.model.first_deletion(&claim.key, claim.revision);
        for claim in self.claims.extract_if(.., |claim| deletion(claim).is_some()) {
            let deleted = deletion(&claim).expect("it was extracted for that");
            let applied = committed_history
                .applied(committed_history.first_with(deleted))
                .expect("it is committed");
            if !applied.ends_lease && !self.proposals.is_of_client(applied.proposal) {
                return Err(format!(
                    "a member has deleted {:?} on its own at revision {deleted}, which a call acquired at {}",
                    claim.key, claim.revision
                ));
            }
        }
        Ok(())
    }

    /// Checks a response that client `number` received on the Election service's Observe stream. It must name a key
    /// that really was the election's leader, and not an older one than the previous response did.
    pub fn observed(&mut self, number: u64, response: LeaderResponse) -> Check {
        self.count("leaders of elections observed");
        let model = &self.committed_history.model;
        let Role::Observer(last) = &mut self.clients[number as usize - 1].role else {
            panic!("client {number} is no observer");
        };
        let header_revision = response.header.as_ref().map_or(0, |header| header.revision);
        let age = |kv: &KeyValue| (kv.create_revision, kv.mod_revision);
        let is_right = response.kv.as_ref().is_some_and(|kv| {
            let has_led = |revision| leader(model, revision).as_ref() == Some(kv);
            (kv.mod_revision..=model.current).contains(&header_revision)
                && (has_led(kv.mod_revision) || has_led(header_revision))
                && last.as_ref().is_none_or(|last| age(last) <= age(kv))
        });
        if !is_right {
            return Err(format!("client {number} observes {response:?} after {last:?}"));
        }
        *last = response.kv;
        Ok(())
    }

    /// Runs the simulation until every Lock or Election client has acquired its lock after `healed_us`, when the faults
    /// ended, and every Observe stream has reported the election's leader. Fails if this takes too long. Clients no
    /// longer time out and retry at this point, so the check detects a waiter that the server never wakes.
    pub fn expect_locks(&mut self, healed_us: u64) {
        self.run_until_passed(ALL_ACQUIRE_US, |world| {
            world.clients.iter().try_for_each(|client| match &client.role {
                Role::Contender(it) if it.acquired_us <= healed_us => Err(format!(
                    "client {} with {:x?} never gets its lock",
                    client.number, it.lease
                )),
                _ => Ok(()),
            })
        });
        self.conduct = Conduct::Staying;
        self.run_until_passed(ALL_OBSERVE_US, |world| {
            let model = &world.committed_history.model;
            let leader = leader(model, model.current);
            world.clients.iter().try_for_each(|client| match &client.role {
                Role::Observer(last) if leader.is_none() || *last != leader => {
                    Err(format!("client {} observes {last:?}, not {leader:?}", client.number))
                }
                _ => Ok(()),
            })
        });
        self.conduct = Conduct::Careful;
    }
}
