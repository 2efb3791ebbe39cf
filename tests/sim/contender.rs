//! Clients of the Lock and Election services. A contender keeps one lease alive, and reuses it when it retries on
//! another member. Some retry with the transaction of etcd's client-side mutex. An observer asks for the current leader.

use bytes::Bytes;
use prost::Message;
use ringd::client::Method;
use ringd::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use ringd::proto::etcdserverpb::request_op::Request;
use ringd::proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use ringd::proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use ringd::proto::v3lockpb::{LockRequest, UnlockRequest};

use crate::random::Random;

const LOCK_PATH: &str = "/v3lockpb.Lock/Lock";
const UNLOCK_PATH: &str = "/v3lockpb.Lock/Unlock";
const CAMPAIGN_PATH: &str = "/v3electionpb.Election/Campaign";
const PROCLAIM_PATH: &str = "/v3electionpb.Election/Proclaim";
const LEADER_PATH: &str = "/v3electionpb.Election/Leader";
const RESIGN_PATH: &str = "/v3electionpb.Election/Resign";

/// Name of the lock that the simulated clients compete for. Its keys sort before the keys that key-value clients use,
/// so their range deletes never remove a lock key.
pub const LOCK: &str = "a";
/// Name of the election in which the simulated clients campaign. Its keys sort before the keys that key-value clients
/// use, so their range deletes never remove an election key.
pub const ELECTION: &str = "e";

/// Interval at which a client that competes for a lock or an election renews its lease.
pub const KEEP_ALIVE_US: u64 = 1_000_000;

/// The kind of call that a client of etcd's Lock or Election service has in flight.
#[derive(Clone, Debug)]
pub enum Step {
    Grant(i64),
    Revoke,
    /// A Lock or Campaign call. The field is the key that the call will own; its create revision is not known yet.
    Acquire(LeaderKey),
    /// The transaction of the client-side mutex. It creates this key if that is missing, and holds the lock if it is the oldest.
    TryLock(LeaderKey),
    Proclaim(LeaderKey, Bytes),
    /// An Unlock or Resign call. The field is the key to release.
    Release(LeaderKey),
    Leader,
}

/// How the clients that compete for a lock or an election behave in the current phase of the simulation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Conduct {
    /// The clients that compete for a lock or an election sometimes revoke their leases, or stop renewing them.
    Careless,
    Careful,
    /// The client that has won the election (of etcd's Election service) neither resigns nor proclaims a new value.
    Staying,
}

pub struct Contender {
    name: &'static str,
    pub lease: Option<i64>,
    /// The lock or election key that this client owns. It is kept until the server confirms the Unlock or Resign.
    key: Option<LeaderKey>,
    is_releasing: bool,
    /// Whether it may follow a Lock call without success by a [`Step::TryLock`].
    has_mutex: bool,
    /// Whether its last call was a Lock call.
    has_asked: bool,
    /// Simulated time at which this client last acquired the lock or won the election.
    pub acquired_us: u64,
}

impl Contender {
    pub fn new(name: &'static str, has_mutex: bool) -> Contender {
        let (lease, key, is_releasing, has_asked) = (None, None, false, false);
        Contender { name, lease, key, is_releasing, has_mutex, has_asked, acquired_us: 0 }
    }

    /// Generates the next call of this Lock or Election client. `unique` serves as a new lease ID or as a proclaimed
    /// value, and must be different for every call.
    pub fn next(&mut self, conduct: Conduct, unique: i64, random: &mut Random) -> Call {
        let has_asked = std::mem::take(&mut self.has_asked);
        if conduct == Conduct::Careless
            && let Some(id) = self.lease.filter(|_| random.one_in(30))
        {
            self.lose_lease(id);
            if random.one_in(2) {
                return call(Step::Revoke, Method::LeaseRevoke.path(), &LeaseRevokeRequest { id });
            }
        }
        let Some(lease) = self.lease else {
            let request = LeaseGrantRequest { id: unique, ttl: random.between(3, 6) as i64 };
            return call(Step::Grant(unique), Method::LeaseGrant.path(), &request);
        };
        let Some(key) = self.key.clone() else {
            if self.has_mutex && has_asked {
                return try_lock(self.own_key(lease));
            }
            self.has_asked = true;
            return self.acquire(lease, random);
        };
        if self.name == LOCK {
            let request = UnlockRequest { key: key.key.clone() };
            return call(Step::Release(key), UNLOCK_PATH, &request);
        }
        if conduct == Conduct::Staying {
            return ask_for_leader();
        }
        let leader = Some(key.clone());
        if !self.is_releasing && random.one_in(2) {
            let value = Bytes::from(unique.to_string());
            let request = ProclaimRequest { leader, value: value.clone() };
            return call(Step::Proclaim(key, value), PROCLAIM_PATH, &request);
        }
        self.is_releasing = true;
        call(Step::Release(key), RESIGN_PATH, &ResignRequest { leader })
    }

    fn own_key(&self, lease: i64) -> LeaderKey {
        let key = format!("{}/{lease:x}", self.name).into();
        LeaderKey { name: self.name.into(), key, rev: 0, lease }
    }

    fn acquire(&self, lease: i64, random: &mut Random) -> Call {
        let (name, step) = (self.name.into(), Step::Acquire(self.own_key(lease)));
        if self.name == LOCK {
            return call(step, LOCK_PATH, &LockRequest { name, lease });
        }
        // A retry may or may not change the value.
        let value = random.pick(&["x", "y"]).into();
        call(step, CAMPAIGN_PATH, &CampaignRequest { name, lease, value })
    }

    pub fn acquired(&mut self, key: LeaderKey, now_us: u64) {
        if self.lease == Some(key.lease) {
            (self.key, self.is_releasing, self.acquired_us) = (Some(key), false, now_us);
        }
    }

    pub fn released(&mut self) {
        self.key = None;
    }

    pub fn lose_lease(&mut self, id: i64) {
        if self.lease.take_if(|lease| *lease == id).is_some() {
            self.key = None;
        }
    }
}

pub struct Call {
    pub step: Step,
    pub method: &'static str,
    pub request: Vec<u8>,
}

fn call(step: Step, method: &'static str, request: &impl Message) -> Call {
    Call { step, method, request: request.encode_to_vec() }
}

fn try_lock(own: LeaderKey) -> Call {
    let (key, op) = (|| own.key.clone(), |request| vec![RequestOp { request: Some(request) }]);
    let is_missing = Compare {
        key: key(),
        target: CompareTarget::Create as i32,
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };
    let put = PutRequest { key: key(), lease: own.lease, ..PutRequest::default() };
    let txn = TxnRequest {
        compare: vec![is_missing],
        success: op(Request::RequestPut(put)),
        failure: op(Request::RequestRange(RangeRequest { key: key(), ..RangeRequest::default() })),
    };
    call(Step::TryLock(own), Method::Txn.path(), &txn)
}

pub fn ask_for_leader() -> Call {
    call(Step::Leader, LEADER_PATH, &LeaderRequest { name: ELECTION.into() })
}
