//! Clients that repeatedly acquire a lock or win an election. No two may hold the same one at once.

use std::collections::BTreeMap;

use crate::proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use crate::proto::v3electionpb::{CampaignRequest, CampaignResponse, LeaderKey, ProclaimRequest};
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use bytes::Bytes;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    Lock,
    Election,
}

/// The state of a contender: a simulated client that repeatedly acquires a lock or campaigns in an election.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    /// The simulated client has not yet been granted the lease that it needs to lock or campaign.
    New,
    HasLease,
    /// The client waits for the lock, or to be elected.
    Waits,
    /// The client holds the lock or leads the election, and gives that up at `until_ms`.
    Has {
        until_ms: u64,
        key: LeaderKey,
    },
    /// The simulated client is giving up the lock or leadership. Either it has asked to release it, or it has lost the
    /// response to its Lock or Campaign call. The client revokes its lease before it competes again.
    Leaves,
}

pub struct Contender {
    pub kind: Kind,
    pub name: &'static str,
    pub lease: i64,
    pub state: State,
    /// The pending call of this lock or election client, if any: the ID of its simulated connection, and its stream ID.
    pub asked: Option<(u64, u32)>,
}

/// The lease of the current holder of each lock and election.
#[derive(Default)]
pub struct Holders(BTreeMap<(Kind, &'static str), i64>);

pub enum Request {
    Grant(LeaseGrantRequest),
    Lock(LockRequest),
    Campaign(CampaignRequest),
    Proclaim(ProclaimRequest),
    Unlock(UnlockRequest),
    Revoke(LeaseRevokeRequest),
}

impl Request {
    pub fn path(&self) -> &'static str {
        match self {
            Request::Grant(_) => "/etcdserverpb.Lease/LeaseGrant",
            Request::Revoke(_) => "/etcdserverpb.Lease/LeaseRevoke",
            Request::Lock(_) => "/v3lockpb.Lock/Lock",
            Request::Unlock(_) => "/v3lockpb.Lock/Unlock",
            Request::Campaign(_) => "/v3electionpb.Election/Campaign",
            Request::Proclaim(_) => "/v3electionpb.Election/Proclaim",
        }
    }
}

impl Contender {
    /// Returns the next request of this lock or election client, if one is due. `value` is the value to proclaim if the
    /// client leads an election. `goes_on` says whether the client competes again after it has released the lock or
    /// leadership.
    pub fn ask(
        &mut self,
        holders: &mut Holders,
        value: Bytes,
        goes_on: bool,
        now_ms: u64,
    ) -> Option<Request> {
        let name = Bytes::from_static(self.name.as_bytes());
        let lease = self.lease;
        match &self.state {
            State::New | State::HasLease if !goes_on => {
                self.state = State::New;
                None
            }
            State::New => Some(Request::Grant(LeaseGrantRequest { id: lease, ttl: 1_000_000 })),
            State::HasLease => {
                self.state = State::Waits;
                Some(match self.kind {
                    Kind::Lock => Request::Lock(LockRequest { name, lease }),
                    Kind::Election => Request::Campaign(CampaignRequest { name, lease, value }),
                })
            }
            State::Waits => None,
            State::Has { until_ms, key } if *until_ms <= now_ms => {
                // Another contender may acquire it as soon as the server receives this request.
                let key = key.key.clone();
                holders.0.remove(&(self.kind, self.name));
                self.state = State::Leaves;
                Some(match self.kind {
                    Kind::Lock => Request::Unlock(UnlockRequest { key }),
                    Kind::Election => Request::Revoke(LeaseRevokeRequest { id: lease }),
                })
            }
            State::Has { key, .. } if goes_on && self.kind == Kind::Election => {
                Some(Request::Proclaim(ProclaimRequest { leader: Some(key.clone()), value }))
            }
            State::Has { .. } => None,
            State::Leaves => Some(Request::Revoke(LeaseRevokeRequest { id: lease })),
        }
    }

    /// Records that the pending call will never get a response.
    pub fn lose(&mut self) {
        self.asked = None;
        if self.state == State::Waits {
            // The contender's key may or may not have been created.
            self.state = State::Leaves;
        }
    }

    /// Handles the response to this client's pending call, or the call's error message. Fails if two clients now hold
    /// the same lock or lead the same election.
    pub fn hear(
        &mut self,
        answer: Result<Bytes, &str>,
        holders: &mut Holders,
        until_ms: u64,
        next_lease: &mut i64,
    ) -> Result<(), String> {
        self.asked = None;
        let is_gone = answer == Err("etcdserver: requested lease not found");
        match (&self.state, answer) {
            (State::New, Ok(_)) => self.state = State::HasLease,
            (State::New, Err("etcdserver: lease already exists")) => self.state = State::HasLease,
            (State::New | State::HasLease, Err(_)) => {}
            (State::Waits, Ok(message)) => {
                let holder = holders.0.insert((self.kind, self.name), self.lease);
                if let Some(holder) = holder {
                    let (kind, name, lease) = (self.kind, self.name, self.lease);
                    return Err(format!("{kind:?} {name}: {lease} and {holder} both hold it"));
                }
                let key = match self.kind {
                    Kind::Lock => {
                        let LockResponse { key, .. } = prost::Message::decode(message).unwrap();
                        LeaderKey { key, ..LeaderKey::default() }
                    }
                    Kind::Election => {
                        let answer: CampaignResponse = prost::Message::decode(message).unwrap();
                        answer.leader.expect("the response has a leader key")
                    }
                };
                self.state = State::Has { until_ms, key };
            }
            (State::Waits, Err(_)) => self.lose(),
            (State::Has { .. }, _) => {}
            (State::Leaves, answer) if answer.is_ok() || is_gone => {
                *next_lease += 1;
                self.lease = *next_lease;
                self.state = State::New;
            }
            (State::Leaves, _) => {}
            (State::HasLease, Ok(_)) => {}
        }
        Ok(())
    }
}
