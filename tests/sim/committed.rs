//! The committed history: all committed entries in order, and the model's result for each. Clients, watchers and
//! members are all checked against it.
//!
//! Entries come from the members' log writes, and commits from Raft's commit index. The code under test therefore needs
//! no special hooks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message;
use ringd::apply::envelope::{self, Request};
use ringd::auth::Identity;
use ringd::membership::{Change, ProposedChange};
use ringd::proto::authpb::permission::Type;
use ringd::proto::etcdserverpb::alarm_request::AlarmAction;
use ringd::proto::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeResponse, PutResponse, TxnRequest, TxnResponse, request_op,
};
use ringd::raft::ConfChange;
use rustc_hash::FxHashMap;

use crate::model::{At, MemberChange, Model, Refused, Summary};
use crate::random::Digest;
use crate::users::Users;

/// The result of a check. An error describes the violation.
pub type Check = Result<(), String>;

pub const NORMAL: u8 = 0;

/// An entry as a member wrote it to its log.
#[derive(Clone, Debug, PartialEq)]
pub struct Logged {
    pub kind: u8,
    pub data: Bytes,
    /// The term of the preceding entry.
    pub prev_term: u64,
}

impl Logged {
    /// Whether this entry has a request type that ringd 0.1.0 does not know: a raise of the cluster feature level, or a
    /// lease checkpoint.
    pub fn is_newer(&self) -> bool {
        let request = |entry| envelope::unwrap(entry).map(|unwrapped| unwrapped.request);
        let is_newer = |request| matches!(request, Request::Level(_) | Request::LeaseCheckpoint(_));
        self.kind == NORMAL && request(self.data.clone()).is_ok_and(is_newer)
    }
}

/// The response that the reference model computes for a committed log entry. The real server must send the same.
#[derive(Clone, Debug, PartialEq)]
pub enum ModelResponse {
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    LeaseGrant { id: i64, ttl: i64 },
    Nothing,
}

#[derive(Clone, Debug)]
pub struct Applied {
    pub term: u64,
    /// The proposal ID, or 0 for an entry without a request.
    pub proposal: u64,
    pub ends_lease: bool,
    pub summary: Summary,
    pub result: Result<ModelResponse, Refused>,
}

/// A committed lease grant or revocation.
#[derive(Clone, Copy)]
pub struct LeaseChange {
    pub id: i64,
    pub proposal: u64,
    /// The granted TTL in seconds. `None` for a revocation.
    pub granted_s: Option<i64>,
}

/// The field of an entry that FORMAT.md describes for the first half of a grant.
#[derive(Message)]
struct Marks {
    #[prost(bytes = "vec", optional, tag = "2013")]
    precedes_grant: Option<Vec<u8>>,
}

pub struct CommittedHistory {
    pub model: Model,
    founded: Summary,
    /// The users and roles from each log index on.
    users: BTreeMap<u64, Users>,
    /// The log indexes of the revocations that are the first half of a grant.
    first_halves: BTreeSet<u64>,
    entries: FxHashMap<(u64, u64), Logged>,
    /// The reference model's result for each committed entry, in log order. The first element is for log index 2,
    /// because index 1 stands for the cluster's bootstrap.
    applied: Vec<Applied>,
    by_id: FxHashMap<u64, u64>,
    /// Maps log index to term for entries that are known to be committed but that the reference model cannot apply yet.
    /// The model first has to see the entry, and all earlier ones, in some member's log write.
    waiting: BTreeMap<u64, u64>,
    /// Committed lease grants and revocations, oldest first, that the check for early lease expiry has not processed
    /// yet.
    pub lease_changes: VecDeque<LeaseChange>,
    /// Log index of the entry that gives this cluster a unique ID, which tells it apart from other clusters
    /// bootstrapped with the same flags. `None` until that entry is committed.
    pub history_id_index: Option<u64>,
    /// Whether the run damages disks and moves hosts. Otherwise CORRUPT and new addresses are errors.
    pub may_be_damaged: bool,
    pub expects_url_updates: bool,
}

/// The log index that stands for the cluster's bootstrap. No log contains an entry with this index; real entries start
/// at the next one.
pub const FOUNDING: u64 = 1;

impl CommittedHistory {
    pub fn new(voters: u64, lease_ttl_min_s: i64) -> CommittedHistory {
        CommittedHistory::founded_with(Model::new(voters, lease_ttl_min_s))
    }

    fn founded_with(model: Model) -> CommittedHistory {
        let granted = |(id, ttl_s): (&i64, &i64)| LeaseChange {
            id: *id,
            proposal: 0,
            granted_s: Some(*ttl_s),
        };
        CommittedHistory {
            lease_changes: model.leases.iter().map(granted).collect(),
            history_id_index: None,
            may_be_damaged: false,
            expects_url_updates: false,
            founded: model.summary(),
            users: [(0, Users::default())].into(),
            first_halves: BTreeSet::new(),
            model,
            entries: FxHashMap::default(),
            applied: Vec::new(),
            by_id: FxHashMap::default(),
            waiting: BTreeMap::new(),
        }
    }

    /// Returns the expected state of a new cluster that is restored from a backup of this cluster. The backup contains
    /// the entries up to log index `index`. They are replayed into `empty`, which must be the state of this cluster
    /// just after its bootstrap.
    pub fn restored(&self, index: u64, mut empty: CommittedHistory) -> CommittedHistory {
        for index in FOUNDING + 1..=index {
            let term = self.term_of(index).expect("it is committed");
            empty.apply(index, term, &self.entries[&(index, term)]).expect("it was applied before");
        }
        // A backup records neither the cluster level nor the alarms that etcd does not know.
        empty.model.level = 1;
        empty.model.alarms.retain(|(_, alarm)| *alarm <= 2);
        CommittedHistory::founded_with(empty.model)
    }

    /// Returns the highest committed log index that the reference model has applied.
    pub fn committed(&self) -> u64 {
        FOUNDING + self.applied.len() as u64
    }

    pub fn applied(&self, index: u64) -> Option<&Applied> {
        self.applied.get(index.checked_sub(FOUNDING + 1)? as usize)
    }

    pub fn term_of(&self, index: u64) -> Option<u64> {
        match index {
            FOUNDING => Some(1),
            index => self.applied(index).map(|applied| applied.term),
        }
    }

    /// The state that every member must have after applying `index`.
    pub fn summary(&self, index: u64) -> Option<Summary> {
        match index {
            FOUNDING => Some(self.founded.clone()),
            index => self.applied(index).map(|applied| applied.summary.clone()),
        }
    }

    /// Returns the current revision and the compaction revision of the store after the committed entry at `index` is
    /// applied.
    pub fn at(&self, index: u64) -> At {
        self.applied(index).map_or(self.founded.at, |applied| applied.summary.at)
    }

    /// Returns the log index of the first entry that brings the store's revision to `revision` or higher.
    pub fn first_with(&self, revision: i64) -> u64 {
        let before = self.applied.partition_point(|it| it.summary.at.current < revision);
        FOUNDING + u64::from(self.founded.at.current < revision) + before as u64
    }

    pub fn users_at(&self, index: u64) -> &Users {
        self.users.range(..=index).next_back().expect("it begins at 0").1
    }

    /// The users and roles that clients notice at `index`. A grant in two entries is one change.
    pub fn visible_users_at(&self, index: u64) -> &Users {
        self.users_at(index - u64::from(self.first_halves.contains(&index)))
    }

    pub fn index_of(&self, id: u64) -> Option<u64> {
        self.by_id.get(&id).copied()
    }

    /// Records an entry that a member writes to its log. Checks Log Matching: index and term determine the entry's
    /// content and the term of the preceding entry.
    pub fn logged(&mut self, index: u64, term: u64, entry: Logged) -> Check {
        match self.entries.get(&(index, term)) {
            Some(known) if *known == entry => Ok(()),
            Some(known) => Err(format!(
                "Log Matching: two entries at index {index} of term {term}: {known:?} and {entry:?}"
            )),
            None => {
                self.entries.insert((index, term), entry);
                self.apply_waiting()
            }
        }
    }

    /// Records that a member considers the entry with this index and term committed.
    pub fn commit(&mut self, index: u64, term: u64) -> Check {
        let known = self.term_of(index).or_else(|| self.waiting.get(&index).copied());
        match known {
            Some(known) if known == term => Ok(()),
            Some(known) => Err(format!(
                "State Machine Safety: at index {index} the entries of terms {known} and {term} are both \
                 committed"
            )),
            None => {
                self.wait_for(index, term);
                self.apply_waiting()
            }
        }
    }

    /// Records as committed the entry with this index and term, and all entries before it. Members do not always report
    /// the earlier ones: a member that has become the sole voter compacts its log in the same event-loop iteration in
    /// which it commits, and so reports only its last entry.
    fn wait_for(&mut self, mut index: u64, mut term: u64) {
        while index > self.committed() && self.waiting.insert(index, term).is_none() {
            let Some(logged) = self.entries.get(&(index, term)) else { break };
            (index, term) = (index - 1, logged.prev_term);
        }
    }

    fn apply_waiting(&mut self) -> Check {
        while let Some((&index, &term)) = self.waiting.first_key_value() {
            let Some(logged) = self.entries.get(&(index, term)).cloned() else { break };
            if index != self.committed() + 1 {
                break;
            }
            let before = self.term_of(index - 1).expect("in their order");
            if logged.prev_term != before {
                return Err(format!(
                    "the entry at {index} of term {term} follows one of term {}, committed is term {before}",
                    logged.prev_term
                ));
            }
            self.waiting.remove(&index);
            self.apply(index, term, &logged)?;
        }
        Ok(())
    }

    fn apply(&mut self, index: u64, term: u64, entry: &Logged) -> Check {
        let (mut proposal, mut ends_lease) = (0, false);
        let result = if entry.data.is_empty() {
            Ok(ModelResponse::Nothing)
        } else if entry.kind == NORMAL {
            let unwrapped = envelope::unwrap(entry.data.clone())
                .map_err(|_| format!("the entry at {index} cannot be decoded"))?;
            self.note_id(unwrapped.id, index)?;
            if let Request::Alarm(request) = &unwrapped.request {
                self.note_alarm(index, request)?;
            }
            if matches!(unwrapped.request, Request::Auth(_))
                && Marks::decode(&entry.data[..]).is_ok_and(|it| it.precedes_grant.is_some())
            {
                self.first_halves.insert(index);
            }
            proposal = unwrapped.id;
            ends_lease = matches!(unwrapped.request, Request::LeaseRevoke(_));
            self.authorize(index, &unwrapped.who, &unwrapped.request)
                .and_then(|()| self.request(unwrapped.id, unwrapped.request))
        } else {
            self.change(index, &entry.data)?
        };
        self.applied.push(Applied {
            term,
            proposal,
            ends_lease,
            summary: self.model.summary(),
            result,
        });
        Ok(())
    }

    fn note_alarm(&mut self, index: u64, request: &AlarmRequest) -> Check {
        if request.action == AlarmAction::Get as i32 {
            self.history_id_index.get_or_insert(index);
        }
        if request.action == AlarmAction::Activate as i32
            && request.alarm == AlarmType::Corrupt as i32
            && !self.may_be_damaged
        {
            return Err(format!("CORRUPT is raised for member {} at {index}", request.member_id));
        }
        Ok(())
    }

    fn note_id(&mut self, id: u64, index: u64) -> Check {
        if id != 0 && self.by_id.insert(id, index).is_some() {
            return Err(format!("the proposal {id:x} is committed twice, the second at {index}"));
        }
        Ok(())
    }

    fn change(
        &mut self,
        index: u64,
        data: &Bytes,
    ) -> Result<Result<ModelResponse, Refused>, String> {
        let change = ConfChange::decode(data).map_err(|error| format!("at {index}: {error}"))?;
        if change.is_leave() {
            return Ok(Ok(ModelResponse::Nothing));
        }
        let proposed = ProposedChange::decode(&change.context)
            .ok_or_else(|| format!("the change at {index} cannot be decoded"))?;
        self.note_id(proposed.proposal, index)?;
        let change = match proposed.change {
            Change::Add(member) => {
                MemberChange::Add { id: member.id, is_learner: member.is_learner }
            }
            Change::Promote(id) => MemberChange::Promote(id),
            Change::Remove(id) => MemberChange::Remove(id),
            Change::UpdatePeerUrls { .. } if self.may_be_damaged || self.expects_url_updates => {
                return Ok(Ok(ModelResponse::Nothing));
            }
            other => return Err(format!("nobody asked for {other:?}")),
        };
        Ok(self.model.change_members(&change).map(|()| ModelResponse::Nothing))
    }

    fn request(&mut self, id: u64, request: Request) -> Result<ModelResponse, Refused> {
        self.admit(&request)?;
        let model = &mut self.model;
        match request {
            Request::Put(request) => Ok(ModelResponse::Put(model.put(&request)?.0)),
            Request::DeleteRange(request) => {
                Ok(ModelResponse::DeleteRange(model.delete_range(&request).0))
            }
            Request::Txn(request) => Ok(ModelResponse::Txn(model.txn(&request)?.0)),
            Request::Compaction(request) => {
                model.compact(request.revision).map(|()| ModelResponse::Nothing)
            }
            Request::LeaseGrant(request) => {
                let ttl = model.lease_grant(request.id, request.ttl)?;
                let change = LeaseChange { id: request.id, proposal: id, granted_s: Some(ttl) };
                self.lease_changes.push_back(change);
                Ok(ModelResponse::LeaseGrant { id: request.id, ttl })
            }
            Request::LeaseRevoke(request) => {
                model.lease_revoke(request.id)?;
                let change = LeaseChange { id: request.id, proposal: id, granted_s: None };
                self.lease_changes.push_back(change);
                Ok(ModelResponse::Nothing)
            }
            Request::Alarm(request) => {
                let alarm = (request.member_id, request.alarm);
                let is_one = request.alarm != AlarmType::None as i32;
                match AlarmAction::try_from(request.action) {
                    Ok(AlarmAction::Activate) if is_one => drop(model.alarms.insert(alarm)),
                    Ok(AlarmAction::Deactivate) => drop(model.alarms.remove(&alarm)),
                    _ => {}
                }
                Ok(ModelResponse::Nothing)
            }
            Request::Level(request) => {
                model.level = model.level.max(request.level as u16);
                Ok(ModelResponse::Nothing)
            }
            _ => Ok(ModelResponse::Nothing),
        }
    }

    /// Applies a change of users, or rejects a request that `who` may not make. With authentication, only root has other
    /// writes than plain puts.
    fn authorize(&mut self, index: u64, who: &Identity, request: &Request) -> Result<(), Refused> {
        let users = self.users_at(index);
        let is_permitted = match request {
            Request::Put(put) => {
                !users.is_outdated(who) && users.permits(&who.user, Type::Write, &put.key)
            }
            Request::DeleteRange(_) | Request::Txn(_) => !users.is_outdated(who),
            Request::Auth(request) if !users.is_enabled || who.user == "root" => {
                let mut users = users.clone();
                users.apply(request);
                self.users.insert(index, users);
                true
            }
            _ => true,
        };
        is_permitted.then_some(()).ok_or(Refused::Denied)
    }

    /// Rejects the request if an active alarm forbids it.
    fn admit(&self, request: &Request) -> Result<(), Refused> {
        let raised =
            |kind: AlarmType| self.model.alarms.iter().any(|(_, alarm)| *alarm == kind as i32);
        let (changes, grows) = match request {
            Request::Put(_) | Request::LeaseGrant(_) => (true, true),
            Request::Txn(request) => (true, puts(request)),
            Request::DeleteRange(_) | Request::Compaction(_) | Request::LeaseRevoke(_) => {
                (true, false)
            }
            _ => (false, false),
        };
        if changes && raised(AlarmType::Corrupt) {
            return Err(Refused::Corrupt);
        }
        if grows && raised(AlarmType::Nospace) {
            return Err(Refused::NoSpace);
        }
        Ok(())
    }

    /// Returns a hash of all committed key changes and of the number of log entries, to check that two runs are
    /// identical.
    pub fn digest(&self) -> Digest {
        let revision = self.model.current;
        self.model.digest_at(revision).word(self.committed()).word(self.entries.len() as u64)
    }
}

fn puts(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(request_op::Request::RequestPut(_)) => true,
        Some(request_op::Request::RequestTxn(nested)) => puts(nested),
        _ => false,
    })
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use prost::Message;
    use ringd::apply::envelope::Kind;
    use ringd::proto::etcdserverpb::PutRequest;

    pub fn put(id: u64, key: &str, value: &str) -> Bytes {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        let request = PutRequest { key, value, ..Default::default() };
        envelope::wrap(id, Kind::Put, &request.encode_to_vec()).into()
    }

    pub fn normal(data: Bytes, prev_term: u64) -> Logged {
        Logged { kind: NORMAL, data, prev_term }
    }

    #[test]
    fn checker_detects_a_log_matching_violation() {
        let mut committed_history = CommittedHistory::new(1, 2);
        committed_history.logged(2, 1, normal(put(1, "k", "a"), 1)).unwrap();
        committed_history.logged(2, 1, normal(put(1, "k", "a"), 1)).unwrap();
        assert!(
            committed_history
                .logged(2, 1, normal(put(1, "k", "b"), 1))
                .unwrap_err()
                .contains("Matching")
        );
        assert!(
            committed_history
                .logged(2, 1, normal(put(1, "k", "a"), 0))
                .unwrap_err()
                .contains("Matching")
        );
    }

    #[test]
    fn checker_detects_two_entries_committed_at_one_index() {
        let mut committed_history = CommittedHistory::new(1, 2);
        committed_history.commit(2, 3).unwrap();
        assert!(committed_history.commit(2, 4).unwrap_err().contains("State Machine Safety"));
        committed_history.logged(2, 3, normal(Bytes::new(), 1)).unwrap();
        assert_eq!(committed_history.committed(), 2);
        assert!(committed_history.commit(2, 4).unwrap_err().contains("State Machine Safety"));
    }

    #[test]
    fn committing_an_entry_commits_its_predecessors() {
        let mut committed_history = CommittedHistory::new(1, 2);
        for index in 2..=4 {
            committed_history.logged(index, 1, normal(put(index, "k", "a"), 1)).unwrap();
        }
        committed_history.commit(4, 1).unwrap();
        assert_eq!(committed_history.committed(), 4);
    }

    #[test]
    fn checker_detects_a_term_mismatch_with_the_previous_committed_entry() {
        let mut committed_history = CommittedHistory::new(1, 2);
        committed_history.logged(2, 3, normal(Bytes::new(), 1)).unwrap();
        committed_history.commit(2, 3).unwrap();
        committed_history.logged(3, 4, normal(Bytes::new(), 2)).unwrap();
        assert!(committed_history.commit(3, 4).unwrap_err().contains("follows one of term 2"));
    }

    #[test]
    fn checker_detects_a_proposal_committed_twice() {
        let mut committed_history = CommittedHistory::new(1, 2);
        committed_history.logged(2, 1, normal(put(9, "k", "a"), 1)).unwrap();
        committed_history.logged(3, 1, normal(put(9, "k", "a"), 1)).unwrap();
        committed_history.commit(2, 1).unwrap();
        assert!(committed_history.commit(3, 1).unwrap_err().contains("twice"));
    }

    #[test]
    fn checker_applies_commits_in_log_order_not_arrival_order() {
        let mut committed_history = CommittedHistory::new(1, 2);
        committed_history.commit(3, 1).unwrap();
        committed_history.logged(3, 1, normal(put(2, "k", "b"), 1)).unwrap();
        committed_history.commit(2, 1).unwrap();
        assert_eq!((committed_history.committed(), committed_history.model.current), (1, 1));
        committed_history.logged(2, 1, normal(put(1, "k", "a"), 1)).unwrap();
        assert_eq!((committed_history.committed(), committed_history.model.current), (3, 3));
        assert_eq!(committed_history.model.key_at(b"k", 3).unwrap().value, "b");
        assert_eq!(committed_history.index_of(1), Some(2));
    }
}
