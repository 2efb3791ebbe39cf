//! Whether the members still hold the same: the leader hashes its history from time to time, asks
//! the others for their hash of the same revision, and raises CORRUPT for those that differ from the
//! majority. Reading the history costs time, so it goes in slices. With it goes a hash of users and
//! roles, of which there is no history: members that are at another auth revision are not compared.
//! Neither are releases before 0.3.0, whose hash of users includes the passwords.
//! Leases are not compared: none of their revisions says which of them a member should have.
//!
//! Hashes are compared only if they were made with the same bound of compaction; a member that
//! cannot make one — it is behind, or has compacted more — does not answer, and is asked next time.
//!
//! With `InitialCorruptCheck`, a member compares its hash with the others once before it serves clients, and ends if
//! it differs. If nobody answers in time, it serves: the others may be waiting for it.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;

use super::limits::{
    HASH_DOUBT_MS, HASH_NEWCOMER_MS, HASH_REQUESTS_MAX, HASH_RETRY_MS, HASH_SLICE,
};
use super::message::PeerMessage;
use super::{Node, StopReason};
use crate::apply::UsersValue;
use crate::apply::envelope::Kind;
use crate::mvcc::{HashKv, HashKvValue, MvccError};
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::NodeId;
use crate::store::Corruption;

struct Work {
    /// Who wants it, and under which number.
    from: NodeId,
    context: u64,
    revision: i64,
    /// Begun when the revision is there.
    hash: Option<HashKv>,
    until_ms: u64,
}

/// One comparison at the leader.
struct Round {
    context: u64,
    /// Without the record of a bumped revision.
    own: HashKvValue,
    /// The same hash as etcd computes it.
    own_as_etcd: u32,
    own_users: UsersValue,
    /// When to ask the members again that have not answered. Only in the comparison before this member serves.
    again_ms: Option<u64>,
    /// The hashes of the others.
    answers: BTreeMap<u64, u32>,
    users: BTreeMap<u64, u32>,
    ends_ms: u64,
}

pub(super) struct HashCheck {
    interval_ms: Option<u64>,
    next_ms: u64,
    /// When a comparison is wanted for data of an earlier release or of etcd, and the earliest time for the next such one.
    early_ms: Option<u64>,
    next_early_ms: u64,
    last_context: u64,
    work: VecDeque<Work>,
    round: Option<Round>,
    /// The comparison before this member serves: `None` if it is over or not wanted, else its number once it has
    /// begun.
    initial: Option<Option<u64>>,
}

impl HashCheck {
    pub(super) fn new(interval_ms: Option<u64>, now_ms: u64, first_id: u64) -> HashCheck {
        HashCheck {
            interval_ms,
            next_ms: now_ms.saturating_add(interval_ms.unwrap_or(u64::MAX)),
            early_ms: None,
            next_early_ms: 0,
            last_context: first_id,
            work: VecDeque::new(),
            round: None,
            initial: None,
        }
    }

    /// Asks for a comparison soon. It is made as soon as this member leads.
    pub(super) fn hasten(&mut self, now_ms: u64) {
        self.early_ms.get_or_insert(self.next_early_ms.max(now_ms + HASH_NEWCOMER_MS));
    }

    pub(super) fn is_busy(&self) -> bool {
        self.work.iter().any(|work| work.hash.is_some())
    }
}

impl Node {
    /// Makes this member compare its state with the others before it serves clients.
    pub fn check_before_serving(&mut self) {
        let is_alone = self.applier.cluster.members().len() == 1;
        // A member that joins has no state yet.
        if !is_alone && self.applier.applied_index() > 0 {
            self.hash_check.initial = Some(None);
        }
    }

    /// Whether the comparison before this member serves is over or not wanted.
    pub(super) fn permits_serving(&self) -> bool {
        self.hash_check.initial.is_none()
    }

    /// One slice of hashing, and what is due in a comparison.
    pub(super) fn check_hashes(&mut self) -> Result<(), Corruption> {
        let now_ms = self.now_ms;
        if self.hash_check.initial == Some(None) {
            self.hash_check.last_context += 1;
            let context = self.hash_check.last_context;
            self.hash_check.initial = Some(Some(context));
            self.take_hash_request(self.raft.id(), context, self.applier.mvcc.current_revision());
        }
        let check = &mut self.hash_check;
        if self.raft.is_leader()
            && check.early_ms.take_if(|at_ms| *at_ms <= now_ms).is_some()
            && self.applier.cluster.members().len() > 1
        {
            check.last_context += 1;
            let context = check.last_context;
            check.next_early_ms = now_ms + HASH_DOUBT_MS;
            self.take_hash_request(self.raft.id(), context, self.applier.mvcc.current_revision());
        }
        if let Some(interval_ms) = self.hash_check.interval_ms
            && now_ms >= self.hash_check.next_ms
        {
            self.hash_check.next_ms = now_ms + interval_ms;
            if self.raft.is_leader() && self.applier.cluster.members().len() > 1 {
                self.hash_check.last_context += 1;
                let context = self.hash_check.last_context;
                let revision = self.applier.mvcc.current_revision();
                self.take_hash_request(self.raft.id(), context, revision);
            }
        }
        self.hash_slice()?;
        self.ask_hashes_again();
        if self.hash_check.round.as_ref().is_some_and(|round| {
            let members = self.applier.cluster.members().len();
            let is_initial = self.hash_check.initial == Some(Some(round.context));
            let equal = round.answers.values().filter(|hash| **hash == round.own.hash).count();
            round.ends_ms <= now_ms
                || round.answers.len() + 1 >= members
                || (is_initial && equal >= members / 2)
        }) && let Some(round) = self.hash_check.round.take()
        {
            if self.hash_check.initial == Some(Some(round.context)) {
                self.hash_check.initial = None;
                self.judge_itself(&round);
            } else {
                self.judge_hashes(&round);
            }
        }
        self.give_up_initial();
        Ok(())
    }

    /// Ends the comparison before this member serves if its revision was compacted meanwhile: it has no hash then.
    fn give_up_initial(&mut self) {
        let Some(Some(context)) = self.hash_check.initial else { return };
        let own = self.raft.id();
        let mut work = self.hash_check.work.iter();
        let is_made = work.any(|work| (work.from, work.context) == (own, context));
        let is_compared = self.hash_check.round.as_ref().is_some_and(|r| r.context == context);
        if !is_made && !is_compared {
            self.hash_check.initial = None;
        }
    }

    /// Repeats the question to members that have not answered: after a start not all links are up at once.
    fn ask_hashes_again(&mut self) {
        let Some(round) = &mut self.hash_check.round else { return };
        if round.again_ms.take_if(|at_ms| *at_ms <= self.now_ms).is_none() {
            return;
        }
        round.again_ms = Some(self.now_ms + HASH_RETRY_MS);
        let (context, revision) = (round.context, round.own.hash_revision);
        let others = self.applier.cluster.members().map(|member| member.id);
        let silent = others.filter(|id| *id != self.raft.id().0 && !round.answers.contains_key(id));
        let question = |id| (NodeId(id), PeerMessage::HashKv { context, revision });
        self.messages.extend(silent.map(question));
    }

    pub(super) fn take_hash_request(&mut self, from: NodeId, context: u64, revision: i64) {
        let mut work = self.hash_check.work.iter();
        let is_known = work.any(|work| (work.from, work.context) == (from, context));
        // Hashes for others and those for this member are counted apart: neither can prevent the other.
        let (own, work) = (self.raft.id(), &self.hash_check.work);
        let waiting = work.iter().filter(|work| (work.from == own) == (from == own)).count();
        if !is_known && waiting < HASH_REQUESTS_MAX {
            let until_ms = self.now_ms + self.options.patience_ms;
            let hash = None;
            self.hash_check.work.push_back(Work { from, context, revision, hash, until_ms });
        }
    }

    fn hash_slice(&mut self) -> Result<(), Corruption> {
        let Some(mut work) = self.hash_check.work.pop_front() else { return Ok(()) };
        let reader = self.applier.mvcc.reader(self.applier.store.view());
        let step = match &mut work.hash {
            Some(hash) => hash.step(&reader, HASH_SLICE),
            None if reader.revisions().current < work.revision => {
                if self.now_ms < work.until_ms {
                    self.hash_check.work.push_back(work);
                }
                return Ok(());
            }
            None => HashKv::begin(&reader, work.revision).map(|hash| {
                work.hash = Some(hash);
                None
            }),
        };
        match step {
            Ok(None) => self.hash_check.work.push_back(work),
            Ok(Some(value)) => self.hash_is(&work, value)?,
            Err(MvccError::Corruption(corruption)) => return Err(corruption),
            // Compacted meanwhile.
            Err(_) => {}
        }
        Ok(())
    }

    fn hash_is(&mut self, work: &Work, value: HashKvValue) -> Result<(), Corruption> {
        let users = self.applier.users()?;
        let context = work.context;
        let as_etcd = value.hash;
        let hash = work.hash.as_ref().map_or(as_etcd, HashKv::without_bump);
        let value = HashKvValue { hash, ..value };
        if work.from != self.raft.id() {
            let (revision, compact_revision) = (value.hash_revision, value.compact_revision);
            // Questions of etcd members do not name their sender.
            let hash = if work.from == NodeId(0) { as_etcd } else { hash };
            let answer = PeerMessage::HashKvIs {
                context,
                revision,
                compact_revision,
                hash,
                // No auth revision is 0, so the other member compares nothing.
                auth_revision: if self.older.contains(&work.from) { 0 } else { users.revision },
                users_hash: users.hash,
            };
            self.messages.push((work.from, answer));
            return Ok(());
        }
        let ends_ms = self.now_ms + self.options.patience_ms;
        let revision = value.hash_revision;
        let is_initial = self.hash_check.initial == Some(Some(context));
        self.hash_check.round = Some(Round {
            context,
            own: value,
            own_as_etcd: as_etcd,
            own_users: users,
            again_ms: is_initial.then_some(self.now_ms + HASH_RETRY_MS),
            answers: BTreeMap::new(),
            users: BTreeMap::new(),
            ends_ms,
        });
        let peers: Vec<NodeId> = self.peers().map(|(id, _)| id).collect();
        let question = |id| (id, PeerMessage::HashKv { context, revision });
        self.messages.extend(peers.into_iter().map(question));
        Ok(())
    }

    pub(super) fn handle_hash(
        &mut self,
        from: NodeId,
        context: u64,
        value: HashKvValue,
        users: UsersValue,
    ) {
        let is_etcd = self.is_etcd(from);
        let Some(round) = &mut self.hash_check.round else { return };
        if round.context != context || self.applier.cluster.member(from.0).is_none() {
            return;
        }
        if round.own.hash_revision == value.hash_revision
            && round.own.compact_revision == value.compact_revision
        {
            let hash = if value.hash == round.own_as_etcd { round.own.hash } else { value.hash };
            let differs = hash != round.own.hash;
            if is_etcd && self.foreign.is_first_doubt(from, differs) {
                self.hash_check.next_ms = self.hash_check.next_ms.min(self.now_ms + HASH_DOUBT_MS);
            } else {
                round.answers.insert(from.0, hash);
            }
        }
        if round.own_users.revision == users.revision && !self.older.contains(&from) {
            round.users.insert(from.0, users.hash);
        }
    }

    /// Result of the comparison before this member serves: it ends if another one differs, unless a majority agrees
    /// with it.
    fn judge_itself(&mut self, round: &Round) {
        let members = self.applier.cluster.members().len();
        let differs = |own: u32, answers: &BTreeMap<u64, u32>| {
            let equal = answers.values().filter(|hash| **hash == own).count();
            equal < answers.len() && equal < members / 2
        };
        if differs(round.own.hash, &round.answers) || differs(round.own_users.hash, &round.users) {
            self.stop_reason = Some(StopReason::Inconsistent);
        }
    }

    /// Who is not with the majority; if there is none, who is not with the leader.
    fn judge_hashes(&mut self, round: &Round) {
        self.judge(round.own.hash, &round.answers);
        self.judge(round.own_users.hash, &round.users);
    }

    fn judge(&mut self, own: u32, answers: &BTreeMap<u64, u32>) {
        let own = (self.raft.id().0, own);
        let all: Vec<(u64, u32)> =
            answers.iter().map(|(id, hash)| (*id, *hash)).chain([own]).collect();
        let share = |hash: u32| all.iter().filter(|(_, other)| *other == hash).count();
        let is_majority = |hash: u32| share(hash) > self.applier.cluster.members().len() / 2;
        let right = all.iter().map(|(_, hash)| *hash).find(|hash| is_majority(*hash));
        let right = right.unwrap_or(own.1);
        for (member_id, _) in all.into_iter().filter(|(_, hash)| *hash != right) {
            if self.applier.alarms.raised_by(member_id, AlarmType::Corrupt) {
                continue;
            }
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
            let request = AlarmRequest { action, member_id, alarm };
            // If it is refused, the next round finds it again.
            self.propose_as_leader(None, Kind::Alarm, &request.encode_to_vec());
        }
    }
}
