//! Periodic corruption check. The leader hashes its key-value history, asks the other members for their hash at the
//! same revision, and raises CORRUPT for members that differ from the majority. Reading the history is slow, so it is
//! hashed in slices.
//!
//! Users and roles are hashed too. They have no history, so only members at the same auth revision are compared.
//! Releases before 0.3.0 are not compared either, because their hash of users includes the passwords. Leases are not
//! compared, because no revision says which leases a member should have.
//!
//! Hashes are compared only if they have the same compact revision. A member that cannot compute the hash, because it
//! lags or has compacted further, does not respond, and is asked again in the next round.
//!
//! With `InitialCorruptCheck`, a member compares its hash with its peers once before it serves clients, and exits on a
//! mismatch. If no peer responds in time, it starts serving, because the peers may be waiting for it.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;

use crate::apply::UsersValue;
use crate::apply::envelope::Kind;
use crate::mvcc::{HashKv, HashKvValue, MvccError};
use crate::node::limits::{
    HASH_EXTRA_CHECK_DELAY_MS, HASH_PEER_SLOWNESS, HASH_RECHECK_MS, HASH_REQUESTS_MAX,
    HASH_RETRY_MS, HASH_SLICE,
};
use crate::node::message::PeerMessage;
use crate::node::{Node, StopReason};
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::NodeId;
use crate::store::Corruption;

struct Work {
    /// The member that requested the KV hash.
    from: NodeId,
    /// The ID that the requesting member gave to its request.
    context: u64,
    revision: i64,
    /// The hash computation in progress. `None` until this member has applied `revision`.
    hash: Option<HashKv>,
    asked_ms: u64,
}

/// One round of comparing this member's hashes with those of its peers.
struct Round {
    context: u64,
    /// This member's KV hash, for comparison with ringd members. It leaves out the empty key-value record that etcd
    /// writes when it restores a backup with `--bump-revision`.
    own: HashKvValue,
    /// This member's KV hash, for comparison with etcd members. It includes the empty key-value record that etcd writes
    /// when it restores a backup with `--bump-revision`.
    own_as_etcd: u32,
    own_users: UsersValue,
    /// The time at which to resend the hash request to members that have not responded. Set only for the corruption
    /// check at startup.
    retry_ms: Option<u64>,
    /// The peers' KV hashes, by member ID.
    hashes: BTreeMap<u64, u32>,
    users: BTreeMap<u64, u32>,
    ends_ms: u64,
}

impl Round {
    fn equal_members(&self) -> impl Iterator<Item = u64> {
        let has_same_users = |id| self.users.get(id).is_none_or(|it| *it == self.own_users.hash);
        let equal =
            self.hashes.iter().filter(move |it| *it.1 == self.own.hash && has_same_users(it.0));
        equal.map(|(id, _)| *id)
    }
}

pub(in crate::node) struct HashCheck {
    interval_ms: Option<u64>,
    next_ms: u64,
    /// The time at which an extra hash comparison is due, if one is scheduled. Extra comparisons verify data that an
    /// earlier ringd release or etcd has written.
    early_ms: Option<u64>,
    /// The earliest time for the next KV hash comparison outside the periodic schedule. This rate-limits such
    /// comparisons.
    next_early_ms: u64,
    last_context: u64,
    work: VecDeque<Work>,
    round: Option<Round>,
    /// The state of the corruption check at startup: `Some(None)` before it begins, `Some(Some(request ID))` while it
    /// runs, and `None` if it is finished or disabled.
    initial: Option<Option<u64>>,
}

impl HashCheck {
    pub(in crate::node) fn new(interval_ms: Option<u64>, now_ms: u64, first_id: u64) -> HashCheck {
        HashCheck {
            interval_ms,
            next_ms: now_ms.saturating_add(interval_ms.unwrap_or(u64::MAX)),
            early_ms: None,
            next_early_ms: 0,
            // IDs differ between process starts, so late responses from before a restart match no round.
            last_context: first_id,
            work: VecDeque::new(),
            round: None,
            initial: None,
        }
    }

    /// Schedules a comparison of the members' KV hashes soon, in addition to the periodic ones. It runs only once this
    /// member is the leader.
    pub(in crate::node) fn expedite(&mut self, now_ms: u64) {
        self.early_ms.get_or_insert(self.next_early_ms.max(now_ms + HASH_EXTRA_CHECK_DELAY_MS));
    }

    /// Like [`HashCheck::expedite`], but without the rate limit.
    pub(super) fn force(&mut self, now_ms: u64) {
        let at_ms = now_ms + HASH_EXTRA_CHECK_DELAY_MS;
        self.early_ms = Some(self.early_ms.map_or(at_ms, |due_ms| due_ms.min(at_ms)));
    }

    /// Makes the extra comparison due now, if one is scheduled.
    pub(super) fn skip_delay(&mut self) {
        self.early_ms = self.early_ms.map(|_| 0);
    }

    /// Drops the hashes of the member `id` from the open round, because they may be those of its old store.
    pub(super) fn forget_hashes_of(&mut self, id: u64) {
        if let Some(round) = &mut self.round {
            round.hashes.remove(&id);
            round.users.remove(&id);
        }
    }

    /// Whether no comparison is under way.
    pub(super) fn is_idle(&self) -> bool {
        self.round.is_none() && self.work.is_empty()
    }

    /// Whether no comparison is under way, and no extra one is scheduled.
    pub(super) fn is_finished(&self) -> bool {
        self.is_idle() && self.early_ms.is_none()
    }

    pub(in crate::node) fn is_busy(&self) -> bool {
        self.work.iter().any(|work| work.hash.is_some())
    }
}

impl Node {
    /// Makes this member compare its KV hash with those of its peers before it serves clients.
    pub fn check_before_serving(&mut self) {
        let is_alone = self.applier.cluster.members().len() == 1;
        // A joining member has no data yet.
        if !is_alone && self.applier.applied_index() > 0 && self.has_store() {
            self.integrity.hash_check.initial = Some(None);
        }
    }

    /// Whether the corruption check at startup is finished or disabled, so that this member may serve clients.
    pub(in crate::node) fn permits_serving(&self) -> bool {
        self.integrity.hash_check.initial.is_none()
    }

    /// Advances a pending KV hash computation by one short step. Also starts or finishes a comparison of hashes with
    /// the other members, if that is due.
    pub(in crate::node) fn check_hashes(&mut self) {
        let now_ms = self.now_ms;
        if self.integrity.hash_check.initial == Some(None) {
            self.integrity.hash_check.last_context += 1;
            let context = self.integrity.hash_check.last_context;
            self.integrity.hash_check.initial = Some(Some(context));
            self.take_hash_request(self.raft.id(), context, self.applier.mvcc.current_revision());
        }
        let check = &mut self.integrity.hash_check;
        // A new comparison would replace one that still waits for a silent member, and lose its responses.
        let is_comparing =
            check.round.is_some() || check.work.iter().any(|work| work.from == self.raft.id());
        if self.raft.is_leader()
            && !is_comparing
            && check.early_ms.take_if(|at_ms| *at_ms <= now_ms).is_some()
            && self.applier.cluster.members().len() > 1
        {
            check.last_context += 1;
            let context = check.last_context;
            check.next_early_ms = now_ms + HASH_RECHECK_MS;
            self.take_hash_request(self.raft.id(), context, self.applier.mvcc.current_revision());
        } else if let Some(interval_ms) = self.integrity.hash_check.interval_ms
            && !is_comparing
            && now_ms >= self.integrity.hash_check.next_ms
        {
            self.integrity.hash_check.next_ms = now_ms + interval_ms;
            if self.raft.is_leader() && self.applier.cluster.members().len() > 1 {
                self.integrity.hash_check.last_context += 1;
                let context = self.integrity.hash_check.last_context;
                let revision = self.applier.mvcc.current_revision();
                self.take_hash_request(self.raft.id(), context, revision);
            }
        }
        if let Err(corruption) = self.hash_slice() {
            // The hash is dropped, so its requester gets no response.
            self.report_damage(corruption);
        }
        self.retry_hash_requests();
        if self.integrity.hash_check.round.as_ref().is_some_and(|round| {
            let members = self.applier.cluster.members().len();
            let is_initial = self.integrity.hash_check.initial == Some(Some(round.context));
            // The check at startup ends as soon as a majority agrees, so that a member that is down does not delay it.
            let equal = round.hashes.values().filter(|hash| **hash == round.own.hash).count();
            round.ends_ms <= now_ms
                || round.hashes.len() + 1 >= members
                || (is_initial && equal >= members / 2)
        }) && let Some(round) = self.integrity.hash_check.round.take()
        {
            if self.integrity.hash_check.initial == Some(Some(round.context)) {
                self.integrity.hash_check.initial = None;
                self.evaluate_initial_check(&round);
            } else {
                self.integrity.settling.note_equal(round.equal_members());
                self.integrity.received.equal.extend(round.equal_members());
                self.evaluate_hashes(&round);
            }
        }
        self.abandon_initial_check();
    }

    /// Abandons the corruption check at startup if the revision to hash was compacted meanwhile, so that no hash can be
    /// computed.
    fn abandon_initial_check(&mut self) {
        let Some(Some(context)) = self.integrity.hash_check.initial else { return };
        let own = self.raft.id();
        let mut work = self.integrity.hash_check.work.iter();
        let is_made = work.any(|work| (work.from, work.context) == (own, context));
        let is_compared =
            self.integrity.hash_check.round.as_ref().is_some_and(|r| r.context == context);
        if !is_made && !is_compared {
            self.integrity.hash_check.initial = None;
        }
    }

    /// Resends the hash request to members that have not responded. Some peer connections come up late after a start.
    fn retry_hash_requests(&mut self) {
        let Some(round) = &mut self.integrity.hash_check.round else { return };
        if round.retry_ms.take_if(|at_ms| *at_ms <= self.now_ms).is_none() {
            return;
        }
        round.retry_ms = Some(self.now_ms + HASH_RETRY_MS);
        let (context, revision) = (round.context, round.own.hash_revision);
        let others = self.applier.cluster.members().map(|member| member.id);
        let silent = others.filter(|id| *id != self.raft.id().0 && !round.hashes.contains_key(id));
        let request = |id| (NodeId(id), PeerMessage::HashKv { context, revision });
        self.messages.extend(silent.map(request));
    }

    pub(in crate::node) fn take_hash_request(&mut self, from: NodeId, context: u64, revision: i64) {
        let mut work = self.integrity.hash_check.work.iter();
        // The check at startup resends its request, which must not start a second hash.
        let is_known = work.any(|work| (work.from, work.context) == (from, context));
        // Own requests and peer requests have separate limits, so that neither kind can starve the other.
        let (own, work) = (self.raft.id(), &self.integrity.hash_check.work);
        let waiting = work.iter().filter(|work| (work.from == own) == (from == own)).count();
        if !is_known && waiting < HASH_REQUESTS_MAX && self.has_store() {
            let (hash, asked_ms) = (None, self.now_ms);
            self.integrity.hash_check.work.push_back(Work {
                from,
                context,
                revision,
                hash,
                asked_ms,
            });
        }
    }

    fn hash_slice(&mut self) -> Result<(), Corruption> {
        let Some(mut work) = self.integrity.hash_check.work.pop_front() else { return Ok(()) };
        let reader = self.applier.mvcc.reader(self.applier.store.view());
        let step = match &mut work.hash {
            Some(hash) => hash.step(&reader, HASH_SLICE),
            None if reader.revisions().current < work.revision => {
                // This member lags. Wait for the revision, but no longer than the requester waits.
                if self.now_ms < work.asked_ms + self.options.patience_ms {
                    self.integrity.hash_check.work.push_back(work);
                }
                return Ok(());
            }
            None => HashKv::begin(&reader, work.revision).map(|hash| {
                work.hash = Some(hash);
                None
            }),
        };
        match step {
            // Requeue at the back, so that several hashes advance in turn.
            Ok(None) => self.integrity.hash_check.work.push_back(work),
            Ok(Some(value)) => self.finish_hash(&work, value)?,
            Err(MvccError::Corruption(corruption)) => return Err(corruption),
            // The revision was compacted meanwhile.
            Err(_) => {}
        }
        Ok(())
    }

    fn finish_hash(&mut self, work: &Work, value: HashKvValue) -> Result<(), Corruption> {
        let users = self.applier.users()?;
        let context = work.context;
        let as_etcd = value.hash;
        // ringd members compare hashes without the bump record, because releases before 0.3.0 dropped it on import.
        let hash = work.hash.as_ref().map_or(as_etcd, HashKv::without_bump);
        let value = HashKvValue { hash, ..value };
        if work.from != self.raft.id() {
            let (revision, compact_revision) = (value.hash_revision, value.compact_revision);
            // Requests from etcd members do not identify their sender.
            let hash = if work.from == NodeId(0) { as_etcd } else { hash };
            let response = PeerMessage::HashKvIs {
                context,
                revision,
                compact_revision,
                hash,
                // 0 is never a valid auth revision, so the older member skips the comparison.
                auth_revision: if self.cluster.older.contains(&work.from) {
                    0
                } else {
                    users.revision
                },
                users_hash: users.hash,
            };
            self.messages.push((work.from, response));
            return Ok(());
        }
        // The peers begin only now, and a large store takes them minutes.
        let took_ms = self.now_ms.saturating_sub(work.asked_ms);
        let ends_ms = self.now_ms + self.options.patience_ms + HASH_PEER_SLOWNESS * took_ms;
        let revision = value.hash_revision;
        let is_initial = self.integrity.hash_check.initial == Some(Some(context));
        self.integrity.hash_check.round = Some(Round {
            context,
            own: value,
            own_as_etcd: as_etcd,
            own_users: users,
            retry_ms: is_initial.then_some(self.now_ms + HASH_RETRY_MS),
            hashes: BTreeMap::new(),
            users: BTreeMap::new(),
            ends_ms,
        });
        let peers: Vec<NodeId> = self.peers().map(|(id, _)| id).collect();
        let request = |id| (id, PeerMessage::HashKv { context, revision });
        self.messages.extend(peers.into_iter().map(request));
        Ok(())
    }

    pub(in crate::node) fn handle_hash(
        &mut self,
        from: NodeId,
        context: u64,
        value: HashKvValue,
        users: UsersValue,
    ) {
        let is_etcd = self.is_etcd(from);
        let Some(round) = &mut self.integrity.hash_check.round else { return };
        if round.context != context || self.applier.cluster.member(from.0).is_none() {
            return;
        }
        // A hash covers the revisions between these two, so hashes with other bounds differ without any corruption.
        if round.own.hash_revision == value.hash_revision
            && round.own.compact_revision == value.compact_revision
        {
            // etcd includes the bump record in its hash. That variant also counts as equal.
            let hash = if value.hash == round.own_as_etcd { round.own.hash } else { value.hash };
            let differs = hash != round.own.hash;
            if is_etcd && self.cluster.interop.is_first_mismatch(from, differs) {
                // etcd may have been compacting. Ask again soon, instead of raising an alarm.
                self.integrity.hash_check.next_ms =
                    self.integrity.hash_check.next_ms.min(self.now_ms + HASH_RECHECK_MS);
            } else {
                round.hashes.insert(from.0, hash);
            }
        }
        if round.own_users.revision == users.revision && !self.cluster.older.contains(&from) {
            round.users.insert(from.0, users.hash);
        }
    }

    /// Evaluates the hashes from the corruption check at startup. This member exits if a peer's hash differs from its
    /// own, unless a majority has the same hash as this member.
    fn evaluate_initial_check(&mut self, round: &Round) {
        let members = self.applier.cluster.members().len();
        let differs = |own: u32, hashes: &BTreeMap<u64, u32>| {
            let equal = hashes.values().filter(|hash| **hash == own).count();
            // With this member itself, `members / 2` equal peers are a majority.
            equal < hashes.len() && equal < members / 2
        };
        if differs(round.own.hash, &round.hashes) || differs(round.own_users.hash, &round.users) {
            self.stop_reason = Some(StopReason::Inconsistent);
        }
    }

    /// Raises CORRUPT for the members that differ from the majority, or from the leader if there is no majority.
    fn evaluate_hashes(&mut self, round: &Round) {
        self.raise_corrupt_for_outliers(round.own.hash, &round.hashes);
        self.raise_corrupt_for_outliers(round.own_users.hash, &round.users);
    }

    fn raise_corrupt_for_outliers(&mut self, own: u32, hashes: &BTreeMap<u64, u32>) {
        let own = (self.raft.id().0, own);
        let all: Vec<(u64, u32)> =
            hashes.iter().map(|(id, hash)| (*id, *hash)).chain([own]).collect();
        let share = |hash: u32| all.iter().filter(|(_, other)| *other == hash).count();
        let is_majority = |hash: u32| share(hash) > self.applier.cluster.members().len() / 2;
        // Learners are recent copies of a leader, so the voters decide first.
        let voters = || self.applier.cluster.voters();
        let votes = |hash: u32| voters().filter(|it| all.contains(&(it.id, hash))).count();
        let hashes = || all.iter().map(|(_, hash)| *hash);
        let right = hashes().find(|hash| votes(*hash) > voters().count() / 2);
        let right = right.or_else(|| hashes().find(|hash| is_majority(*hash))).unwrap_or(own.1);
        let witnesses: Vec<u64> = all.iter().filter(|it| it.1 == right).map(|it| it.0).collect();
        for (member_id, hash) in all.into_iter().filter(|(_, hash)| *hash != right) {
            if self.applier.alarms.is_raised_without_checksum(member_id)
                || self.repair_differing(member_id, &witnesses)
            {
                continue;
            }
            tracing::error!(
                member = format!("{member_id:x}"),
                hash,
                expected_hash = right,
                remedy = "compare the members with `ringd repair`",
                "members have different hashes; raising the alarm CORRUPT"
            );
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
            let request = AlarmRequest { action, member_id, alarm };
            // If the proposal is rejected, the next round finds the mismatch again.
            self.propose_as_leader(None, Kind::Alarm, &request.encode_to_vec());
        }
    }
}
