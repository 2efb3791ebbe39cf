//! The replicated state machine: applies one committed entry and returns its outcome.
//!
//! The applier owns the replicated state: the store with its revisions, the leases, the alarms and the membership. An
//! entry's data is etcd's `InternalRaftRequest`. Applying is deterministic: the same entries in the same order give the
//! same state on every member. The only other inputs are the alarms, which are part of the state, and the time, which
//! only sets the local lease deadlines.
//!
//! Invariant: the applied index and term are written in the same store transaction as the changes of the entries up to
//! that index (`commit`). This module knows nothing about Raft, the log or the network.

mod alarm;
mod auth;
mod bump;
pub(crate) mod checksum;
mod compat;
pub(crate) mod encryption;
pub mod envelope;
pub mod export;
pub(crate) mod history;
pub mod import;
mod members;
pub(crate) mod omitted;
mod outline;
mod preparation;
pub mod replay;
mod slices;
pub(crate) mod spec;
pub(crate) mod starts;
mod state;
pub(crate) mod terms;
pub(crate) mod waiting_changes;
mod waiting_denials;
pub(crate) mod written_keys;

use prost::Message;

/// The response to an applied request, for the client that proposed it.
pub use crate::mvcc::Reply;
pub use alarm::Alarms;
pub(crate) use alarm::settling_entry;
pub(crate) use slices::Slices;
pub use state::{adopt, identity, touch};
pub(crate) use state::{is_half_filled, may_be_incomplete, may_have_lost_content};

use std::cell::Cell;

use crate::auth::{Auth, AuthError, Identity};
use crate::autopilot::Spec;
use crate::lease::{LeaseId, Lessor, TTL_MAX_S};
use crate::membership::{ChangeError, Cluster};
use crate::mutants::{self, Mutant};
use crate::mvcc::{HashKv, Interval, Mvcc, MvccError, Path};
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseGrantResponse, LeaseRevokeRequest, PutRequest, TxnRequest, alarm_request::AlarmAction,
    request_op,
};
use crate::proto::leasepb;
use crate::proto::membershippb::{ClusterMemberAttrSetRequest, DowngradeInfoSetRequest};
use crate::store::{Corruption, Store};
use crate::version::{self, CLUSTER_VERSION, TooOld};
use envelope::{DecodedEntry, LevelSetRequest, Request};
use omitted::Omitted;

/// The applied index at which a new cluster starts. The initial member list counts as the entry at this index, although
/// no log contains such an entry.
pub const FOUNDING_INDEX: u64 = 1;
const FOUNDING_TERM: u64 = 1;

/// Number of proposal IDs that a member reserves with one store write. The store holds an upper bound of the used IDs,
/// so that a restart does not reuse them. Setting the bound this far ahead avoids a write for each proposal.
const PROPOSALS_STEP: u64 = 1 << 16;

/// Why an applied entry failed. A failed entry changes nothing.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Mvcc(#[from] MvccError),
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("mvcc: database space exceeded")]
    NoSpace,
    #[error("corrupt cluster")]
    Corrupt,
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// The outcome of one applied entry. `id` is its proposal ID, or 0 if no caller waits for it.
#[derive(Debug)]
pub struct Outcome {
    pub id: u64,
    pub result: Result<Reply, ApplyError>,
}

/// A state change caused by applying a log entry, such as a revoked lease or a changed member list. It is reported to
/// the parts of the server that must react, such as requests that wait for the change. Puts and deletes of keys are not
/// reported this way.
#[derive(Debug, PartialEq, Eq)]
pub enum Notice {
    LeaseGranted {
        ttl_s: i64,
    },
    LeaseRevoked(LeaseId),
    AlarmsChanged,
    /// A member was added, removed or updated.
    MembersChanged,
    /// The cluster version has changed, for example in a downgrade.
    ClusterVersionChanged {
        from: String,
    },
    /// A snapshot has replaced the whole state, so anything may have changed.
    StateReplaced,
}

#[derive(Clone, Debug)]
pub struct Options {
    /// Minimum lease TTL in seconds. etcd derives it from the election timeout.
    pub lease_ttl_min_s: i64,
    /// Whether this member joins an existing cluster. If so, a new store starts empty and gets its state from the
    /// leader, and the configured members serve only to find the cluster. Ignored if the store already has a member ID.
    pub joins: bool,
    /// The highest cluster feature level (version of the rules for applying entries) that this member supports:
    /// `version::LEVEL`, or less to simulate an earlier release.
    pub level_max: u16,
}

/// A hash of all users and roles, with their auth revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsersValue {
    /// The auth revision, which increases with each change of a user or role.
    pub revision: u64,
    pub hash: u32,
}

/// Counters of applied requests since startup, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub txns: u64,
    /// Number of applied requests that can make the store grow: puts, lease grants, and transactions with a put.
    pub growing: u64,
    pub leases_granted: u64,
    pub leases_revoked: u64,
}

pub struct Applier {
    pub store: Store,
    pub mvcc: Mvcc,
    pub lessor: Lessor,
    pub alarms: Alarms,
    pub cluster: Cluster,
    pub auth: Auth,
    /// The target version of a downgrade in progress.
    pub downgrade: Option<String>,
    /// The cluster version: the etcd version whose behaviour all members have agreed on.
    pub cluster_version: String,
    /// The etcd version to which the cluster version may be raised. It is set when an operator cancels a downgrade.
    pub(crate) version_goal: Option<String>,
    /// The cluster feature level: the version of ringd's rules for applying entries that all members use
    /// (`version::LEVELS`).
    pub level: u16,
    /// The first ringd release that supports the cluster's current feature level (the version of the rules for applying
    /// entries).
    release: String,
    history: Option<history::Record>,
    checksum: checksum::Running,
    spec: Spec,
    starts: starts::Starts,
    terms: terms::Terms,
    encryption: encryption::Encryption,
    member_id: u64,
    /// The last proposal ID that this member has used.
    pub last_proposal: u64,
    /// The stored upper bound of the proposal IDs that this member has used. It keeps a restart from reusing an ID.
    proposals: u64,
    pub notices: Vec<Notice>,
    pub counts: Counts,
    /// Number of keys that were visited to check a user's permissions on all keys of a lease.
    pub lease_keys_checked: Cell<u64>,
    options: Options,
    applied_index: u64,
    applied_term: u64,
    /// Whether this is only the outline of a store (`outline.rs`).
    is_outline: bool,
    /// The compares of the next entry, as far as they are evaluated. A snapshot replaces the whole `Applier`.
    path: Path,
    /// The next entry, if it is partly decoded or compared.
    preparation: Option<Box<preparation::Preparation>>,
    garbage: crate::proto::TxnGarbage,
    /// The next entry, if some of its writes have run.
    long: Option<Box<slices::LongEntry>>,
}

impl Applier {
    /// Loads the applied state from the store. Leases restart with their full TTL.
    ///
    /// For an existing store, pass the `cluster` and `member_id` that [`identity`] reads from it. For a new store, pass
    /// the initial members and this member's ID.
    pub fn open(
        mut store: Store,
        cluster: Cluster,
        member_id: u64,
        options: Options,
        now_ms: u64,
    ) -> Result<Applier, MvccError> {
        let mut mvcc = Mvcc::open(&store)?;
        let mut lessor = Lessor::new(now_ms);
        state::leases(&store, &mut |lease| {
            lessor.grant(LeaseId(lease.id), lease.ttl, now_ms);
            lessor.checkpoint(LeaseId(lease.id), lease.remaining_ttl);
        })?;
        let alarms = Alarms::load(&store)?;
        let auth = auth::load(&store)?;
        let downgrade = state::downgrade(&store)?;
        let version_goal = state::version_goal(&store)?;
        let cluster_version = state::cluster_version(&store)?;
        let cluster_version = cluster_version.unwrap_or_else(|| CLUSTER_VERSION.to_owned());
        if state::identity(&store)?.is_none() {
            state::set_identity(&mut store, &cluster, member_id)?;
            // The initial members count as a first entry, which no log contains.
            // A joining member starts at index 0, so that the leader sends it everything.
            let (index, term) =
                if options.joins { (0, 0) } else { (FOUNDING_INDEX, FOUNDING_TERM) };
            state::set_applied(&mut store, index, term)?;
            if !options.joins {
                history::set_origin(&mut store, history::EMPTY_ORIGIN)?;
            }
            if !options.joins
                && cluster.members().len() == 1
                && let Some(release) = version::release_of(options.level_max)
                && options.level_max > 1
            {
                // The only member supports the level, so the cluster can begin with it.
                state::set_level(&mut store, options.level_max, release)?;
            }
            store.commit(index);
        }
        let (level, release) = state::level(&store)?;
        // Earlier releases cannot read chunked records, so none are written below their level.
        mvcc.may_cut = level >= version::CHUNKED_RECORDS;
        let history = history::Record::load(&store)?;
        let proposals = state::proposals(&store)?;
        let (applied_index, applied_term) = state::applied(&store)?;
        let checksum = checksum::Running::load(&store, applied_index)?;
        let spec = spec::load(&store)?;
        let starts = starts::Starts::load(&store)?;
        let terms = terms::Terms::load(&store, (applied_index, applied_term))?;
        let encryption = encryption::load(&store)?;
        Ok(Applier {
            store,
            mvcc,
            lessor,
            alarms,
            cluster,
            auth,
            downgrade,
            cluster_version,
            version_goal,
            level,
            release,
            history,
            checksum,
            spec,
            starts,
            terms,
            encryption,
            member_id,
            last_proposal: proposals,
            proposals,
            notices: Vec::new(),
            counts: Counts::default(),
            lease_keys_checked: Cell::new(0),
            options,
            applied_index,
            applied_term,
            is_outline: false,
            path: Path::default(),
            preparation: None,
            garbage: Default::default(),
            long: None,
        })
    }

    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    pub fn options(&self) -> &Options {
        &self.options
    }

    pub fn applied_term(&self) -> u64 {
        self.applied_term
    }

    pub fn member_id(&self) -> u64 {
        self.member_id
    }

    /// Fails if this ringd release is too old for the cluster's feature level (the version of the rules for applying
    /// entries). The loaded state must not be used in that case.
    pub fn expect_support(&self) -> Result<(), TooOld> {
        let is_known = self.level <= self.options.level_max;
        if is_known { Ok(()) } else { Err(TooOld { release: self.release.clone() }) }
    }

    /// Upper bound of the proposal IDs that this member has used.
    pub fn proposals(&self) -> u64 {
        self.proposals
    }

    /// Keeps the stored upper bound of this member's proposal IDs above the last used ID. The bound is set far ahead,
    /// so it is rarely rewritten.
    fn save_proposals(&mut self) -> Result<(), Corruption> {
        let last_id = self.last_proposal;
        // The second condition lowers the bound after the counter has restarted at a lower value.
        if last_id > self.proposals || self.proposals - last_id > 2 * PROPOSALS_STEP {
            self.proposals = last_id + PROPOSALS_STEP;
            state::set_proposals(&mut self.store, self.proposals)?;
        }
        Ok(())
    }

    /// Applies one entry. `Err` means that the store is corrupt, and the member must stop.
    pub fn apply(
        &mut self,
        index: u64,
        term: u64,
        data: &bytes::Bytes,
        now_ms: u64,
    ) -> Result<Outcome, Corruption> {
        let slices = Slices::UNLIMITED;
        let outcome = self.apply_observed((index, term), data, now_ms, slices, |_, _, _, _| Ok(()));
        Ok(outcome?.expect("an unlimited slice has the whole entry"))
    }

    /// Like [`Applier::apply`]. If the request succeeds, `observe` gets the new state, and the proposal ID, the user and
    /// the request of the entry.
    ///
    /// Returns `None` if the entry needs more [`slices`]. The next call must get the same entry, and continues it. Nothing
    /// may write or commit in between.
    #[inline]
    pub(crate) fn apply_observed(
        &mut self,
        (index, term): (u64, u64),
        data: &bytes::Bytes,
        now_ms: u64,
        slices: Slices,
        observe: impl FnOnce(&Applier, u64, &Identity, &Request) -> Result<(), Corruption>,
    ) -> Result<Option<Outcome>, Corruption> {
        if let Some(long) = self.long.take() {
            return self.apply_slice(long, (index, term), slices, observe);
        }
        // Users keep their rights until the grant is applied, so that only a real loss makes the server check their streams.
        let ends_replacement = self.auth.is_replacing() && envelope::is_grant(data);
        if !ends_replacement {
            self.auth.end_replacement();
        }
        if data.is_empty() {
            self.advance(index, term);
            // The empty entry that a new leader appends to find out what is committed.
            self.apply_empty()?;
            return Ok(Some(Outcome { id: 0, result: Ok(self.reply(Vec::new())) }));
        }
        let Some(prepared) = self.prepare(data, slices)? else { return Ok(None) };
        if self.needs_slices(&prepared, data, slices)? {
            let long = self.begin_slices(prepared, data)?;
            return self.apply_slice(long, (index, term), slices, observe);
        }
        let DecodedEntry { id, ref who, ref request } = prepared.entry;
        self.advance(index, term);
        if self.is_outline && !outline::is_changed_by(request) {
            return Ok(Some(Outcome { id, result: Err(ApplyError::Corrupt) }));
        }
        if matches!(request, Request::Alarm(_))
            && let Some(mark) = history::Mark::of(data)
        {
            self.apply_mark(mark)?;
            // All members apply the marker at the same index, so their checksums get a common base.
            self.checksum = checksum::Running { base: index, sum: 0 };
        }
        let before = self.counters();
        let result = self.dispatch(who, request, data, now_ms);
        if ends_replacement {
            self.auth.end_replacement();
        }
        self.add_effect(before, id);
        if result.is_ok() {
            observe(self, id, who, request)?;
        }
        self.discard(prepared);
        match result {
            // Corruption is local to this member. As an outcome, it would fail an entry that the others apply.
            Err(ApplyError::Mvcc(MvccError::Corruption(corruption))) => Err(corruption),
            result => Ok(Some(Outcome { id, result })),
        }
    }

    fn apply_slice(
        &mut self,
        mut long: Box<slices::LongEntry>,
        (index, term): (u64, u64),
        slices: Slices,
        observe: impl FnOnce(&Applier, u64, &Identity, &Request) -> Result<(), Corruption>,
    ) -> Result<Option<Outcome>, Corruption> {
        let Some(reply) = self.write_slice(&mut long, slices)? else {
            self.long = Some(long);
            return Ok(None);
        };
        let DecodedEntry { id, ref who, ref request } = long.prepared.entry;
        self.advance(index, term);
        self.add_effect(long.before, id);
        observe(self, id, who, request)?;
        self.discard(long.prepared);
        Ok(Some(Outcome { id, result: Ok(reply) }))
    }

    fn advance(&mut self, index: u64, term: u64) {
        assert_eq!(index, self.applied_index + 1, "entries are applied one by one, in their order");
        self.applied_index = index;
        self.applied_term = term;
    }

    /// Commits the store transaction: all entries applied so far, atomically with the applied index.
    pub fn commit(&mut self) -> Result<(), Corruption> {
        if !mutants::is_on(Mutant::IndexInItsOwnCommit) || self.applied_index.is_multiple_of(2) {
            state::set_applied(&mut self.store, self.applied_index, self.applied_term)?;
        }
        self.checksum.save(&mut self.store, self.applied_index)?;
        self.save_proposals()?;
        self.store.commit(self.applied_index);
        Ok(())
    }

    /// The number of keys at the current revision.
    pub fn key_count(&self) -> Result<u64, MvccError> {
        self.mvcc.reader(self.store.view()).count(Interval::new(b"\0", b"\0"), 0)
    }

    /// A hash of all state that must be equal on members at the same applied index. It reads the whole store, and is
    /// meant for cluster tests. It excludes compaction progress, because each member compacts at its own pace.
    pub fn digest(&self) -> Result<u64, MvccError> {
        let view = self.store.view();
        let reader = self.mvcc.reader(view);
        let mut history = HashKv::begin(&reader, 0)?;
        let value = loop {
            if let Some(value) = history.step(&reader, usize::MAX)? {
                break value;
            }
        };
        let mut state = crc32c::crc32c(&self.cluster.id.to_be_bytes());
        for tree in [state::META, state::LEASE] {
            let mut cursor = view.cursor(tree);
            let mut found = cursor.first()?;
            while found {
                if state::is_replicated(tree, cursor.key()) {
                    state = crc32c::crc32c_append(state, cursor.key());
                    // Earlier releases and etcd do not record the cause of an alarm.
                    if tree != state::META || !cursor.key().starts_with(alarm::PREFIX) {
                        state = crc32c::crc32c_append(state, cursor.value()?);
                    }
                }
                found = cursor.next()?;
            }
        }
        let bounds = value.hash_revision.to_be_bytes();
        state = crc32c::crc32c_append(state, &bounds);
        state = crc32c::crc32c_append(state, &value.compact_revision.to_be_bytes());
        Ok(u64::from(value.hash) << 32 | u64::from(state))
    }

    /// The hash of users and roles, which must be equal on members at the same auth revision.
    pub fn users(&self) -> Result<UsersValue, Corruption> {
        let hash = state::hash_of_users(self.store.view())?;
        Ok(UsersValue { revision: self.auth.revision(), hash })
    }

    /// The size of the store in bytes. This is the larger of the file's current length and the length that the file
    /// will have once the pending changes are written to disk.
    pub fn size_bytes(&self) -> u64 {
        self.store.file_len().max(self.store.extent_bytes())
    }

    /// Removes up to `budget` compacted changes from the store.
    pub fn compact_step(&mut self, budget: usize) -> Result<(), Corruption> {
        let was_pending = self.mvcc.compaction_pending();
        let step = self.mvcc.compact_step(&mut self.store, budget);
        if was_pending && !self.mvcc.compaction_pending() {
            tracing::info!(
                "compact-revision" = self.mvcc.compact_revision(),
                "current-db-size-bytes" = self.size_bytes(),
                "current-db-size-in-use-bytes" = self.store.in_use_bytes(),
                "finished scheduled compaction"
            );
        }
        step.map(drop).map_err(MvccError::into_corruption)
    }

    fn dispatch(
        &mut self,
        who: &Identity,
        request: &Request,
        entry: &[u8],
        now_ms: u64,
    ) -> Result<Reply, ApplyError> {
        // The path is taken before any early return, so that the next entry cannot inherit it.
        let path = std::mem::take(&mut self.path);
        // Same order as in etcd: alarms, then permissions. It decides which error the client gets.
        self.counts.growing += u64::from(self.admit(request, entry)?);
        if self.auth.is_enabled() {
            self.authorize(who, request, entry)?;
        }
        match request {
            Request::Put(request) => self.put(request),
            Request::Txn(request) => self.txn(request, path),
            Request::DeleteRange(request) => {
                Ok(self.mvcc.delete_range(&mut self.store, request)?)
            }
            Request::Compaction(request) => self.compact(request),
            Request::LeaseGrant(request) => self.lease_grant(request, now_ms),
            Request::LeaseRevoke(request) => self.lease_revoke(request),
            Request::Alarm(request) => {
                // ringd's own records travel in an extra field of a request to list the alarms.
                self.apply_bump(entry)?;
                self.apply_spec(entry).map_err(MvccError::from)?;
                self.apply_starts(entry).map_err(MvccError::from)?;
                self.apply_encryption(entry).map_err(MvccError::from)?;
                self.alarms.settle(&mut self.store, entry).map_err(MvccError::from)?;
                let had_no_space = self.alarms.active(AlarmType::Nospace);
                let reply = self.alarm(request, entry)?;
                if self.alarms.active(AlarmType::Nospace) != had_no_space {
                    // Some etcd 3.5 releases stop checking permissions when NOSPACE is raised; see `omitted.rs`.
                    let omits =
                        Omitted::of_entry(entry).contains(Omitted::PERMISSIONS_WITHOUT_SPACE);
                    self.set_unchecked(omits && !had_no_space)?;
                }
                Ok(reply)
            }
            Request::MemberAttributes(request) => {
                // etcd 3.5 publishes itself with a v2 request at each start.
                if envelope::original_of(entry).is_some() {
                    self.set_unchecked(false)?;
                }
                self.set_member_attributes(request)
            }
            Request::Auth(request) => self.apply_auth(request, entry, now_ms),
            Request::Downgrade(request) => self.set_downgrade(request),
            Request::ClusterVersion(request) => self.set_cluster_version(&request.ver),
            Request::LeaseCheckpoint(request) => self.lease_checkpoint(request),
            Request::Level(request) => self.set_level(request),
            Request::Other => Ok(self.reply(Vec::new())),
        }
    }

    /// Fails if [`Applier::dispatch`] would refuse the request without reading a key.
    fn check(&self, who: &Identity, request: &Request, entry: &[u8]) -> Result<(), ApplyError> {
        self.admit(request, entry)?;
        if self.auth.is_enabled() { self.authorize(who, request, entry) } else { Ok(()) }
    }

    /// Fails if a CORRUPT or NOSPACE alarm forbids the request. Otherwise returns whether it can make the store grow.
    fn admit(&self, request: &Request, entry: &[u8]) -> Result<bool, ApplyError> {
        // Alarm requests must stay allowed, or an alarm could never be disarmed.
        let writes = !matches!(
            request,
            Request::Alarm(_)
                | Request::MemberAttributes(_)
                | Request::Downgrade(_)
                | Request::ClusterVersion(_)
                | Request::Auth(_)
                | Request::LeaseCheckpoint(_)
                | Request::Level(_)
                | Request::Other
        );
        if writes && self.alarms.active(AlarmType::Corrupt) {
            return Err(ApplyError::Corrupt);
        }
        // Deletions, revocations and compactions stay allowed, because they free space.
        let grows = match request {
            Request::Put(_) | Request::LeaseGrant(_) => true,
            Request::Txn(request) => puts(request, entry),
            _ => false,
        };
        if grows && self.alarms.active(AlarmType::Nospace) {
            return Err(ApplyError::NoSpace);
        }
        Ok(grows)
    }

    /// Applies a log entry that starts or ends a downgrade. An entry that ends one may name a version, and the cluster
    /// version may then be raised to it again. ringd names a version when it cancels a downgrade. etcd never names one,
    /// and sends the same entry after a cancelled and after a successful downgrade.
    fn set_downgrade(&mut self, request: &DowngradeInfoSetRequest) -> Result<Reply, ApplyError> {
        self.downgrade = request.enabled.then(|| request.ver.clone());
        state::set_downgrade(&mut self.store, self.downgrade.as_deref())
            .map_err(MvccError::from)?;
        if !request.enabled
            && let Some((major, minor)) = version::minor_of(&request.ver)
        {
            let goal = self.version_goal.insert(format!("{major}.{minor}.0"));
            state::set_version_goal(&mut self.store, goal).map_err(MvccError::from)?;
        }
        Ok(self.reply(Vec::new()))
    }

    fn set_cluster_version(&mut self, to: &str) -> Result<Reply, ApplyError> {
        if to != self.cluster_version {
            state::set_cluster_version(&mut self.store, to).map_err(MvccError::from)?;
            let from = std::mem::replace(&mut self.cluster_version, to.to_owned());
            self.notices.push(Notice::ClusterVersionChanged { from });
        }
        Ok(self.reply(Vec::new()))
    }

    /// Raises the cluster feature level, which is the version of the rules for applying entries. The level is never
    /// lowered, so a duplicate entry has no effect.
    fn set_level(&mut self, request: &LevelSetRequest) -> Result<Reply, ApplyError> {
        // Saturate, so that a huge level fails the assertion instead of wrapping to a supported one.
        let level = u16::try_from(request.level).unwrap_or(u16::MAX);
        // An entry with an unsupported level is rejected earlier: when it is received, or read from the log.
        assert!(level <= self.options.level_max, "the cluster needs ringd {}", request.release);
        if level > self.level {
            if self.level < version::LEASE_CHECKPOINTS && level >= version::LEASE_CHECKPOINTS {
                self.forget_lease_checkpoints()?;
            }
            state::set_level(&mut self.store, level, &request.release).map_err(MvccError::from)?;
            self.level = level;
            self.mvcc.may_cut = level >= version::CHUNKED_RECORDS;
            self.release.clone_from(&request.release);
        }
        Ok(self.reply(Vec::new()))
    }

    /// Clears the lease checkpoints (stored remaining TTLs) that were imported from etcd. Called when the cluster
    /// enables lease checkpoints. Until then, renewals did not reset the imported values, so they are out of date.
    fn forget_lease_checkpoints(&mut self) -> Result<(), ApplyError> {
        // Collect first: the store cannot be changed while a cursor is reading it.
        let mut marked = Vec::new();
        state::leases(&self.store, &mut |lease| {
            if lease.remaining_ttl != 0 {
                marked.push(leasepb::Lease { remaining_ttl: 0, ..lease });
            }
        })?;
        for lease in &marked {
            state::put_lease(&mut self.store, lease).map_err(MvccError::from)?;
            self.lessor.checkpoint(LeaseId(lease.id), 0);
        }
        Ok(())
    }

    fn reply(&self, body: Vec<u8>) -> Reply {
        Reply::new(self.mvcc.current_revision(), body)
    }

    fn put(&mut self, request: &PutRequest) -> Result<Reply, ApplyError> {
        if request.lease != 0 && !self.lessor.contains(LeaseId(request.lease)) {
            return Err(ApplyError::LeaseNotFound);
        }
        Ok(self.mvcc.put(&mut self.store, request)?)
    }

    fn txn(&mut self, request: &TxnRequest, path: Path) -> Result<Reply, ApplyError> {
        self.counts.txns += 1;
        let lessor = &self.lessor;
        let lease_exists = |id| lessor.contains(LeaseId(id));
        Ok(self.mvcc.resume_txn(&mut self.store, request, path, &lease_exists)?)
    }

    fn compact(&mut self, request: &CompactionRequest) -> Result<Reply, ApplyError> {
        self.mvcc.compact(&mut self.store, request.revision)?;
        tracing::info!(revision = request.revision, "compact tree index");
        Ok(self.reply(Vec::new()))
    }

    fn lease_grant(
        &mut self,
        request: &LeaseGrantRequest,
        now_ms: u64,
    ) -> Result<Reply, ApplyError> {
        // 0 means "no lease". The member that receives a grant chooses an ID before it proposes the entry.
        if request.id == 0 {
            return Err(ApplyError::LeaseNotFound);
        }
        if request.ttl > TTL_MAX_S {
            return Err(ApplyError::LeaseTtlTooLarge);
        }
        if self.lessor.contains(LeaseId(request.id)) {
            return Err(ApplyError::LeaseExists);
        }
        // etcd raises a TTL that is too short, even a negative one, instead of rejecting it.
        let ttl = request.ttl.max(self.options.lease_ttl_min_s);
        let record = leasepb::Lease { id: request.id, ttl, remaining_ttl: 0 };
        state::put_lease(&mut self.store, &record).map_err(MvccError::from)?;
        self.lessor.grant(LeaseId(request.id), ttl, now_ms);
        self.counts.leases_granted += 1;
        self.notices.push(Notice::LeaseGranted { ttl_s: ttl });
        let response =
            LeaseGrantResponse { header: None, id: request.id, ttl, error: String::new() };
        Ok(self.reply(response.encode_to_vec()))
    }

    /// Stores the remaining TTLs that the leader has measured, so that the next leader does not reset these leases to
    /// their full TTL. 0 means that the lease was renewed.
    fn lease_checkpoint(&mut self, request: &LeaseCheckpointRequest) -> Result<Reply, ApplyError> {
        // Members of earlier releases ignore this entry, so all members must.
        if self.level < version::LEASE_CHECKPOINTS {
            return Ok(self.reply(Vec::new()));
        }
        for checkpoint in &request.checkpoints {
            let lease = LeaseId(checkpoint.id);
            // The lease may have been revoked since the leader proposed this entry.
            let Some(ttl) = self.lessor.ttl(lease) else { continue };
            let remaining_ttl = checkpoint.remaining_ttl.clamp(0, ttl);
            let record = leasepb::Lease { id: lease.0, ttl, remaining_ttl };
            state::put_lease(&mut self.store, &record).map_err(MvccError::from)?;
            self.lessor.checkpoint(lease, remaining_ttl);
        }
        Ok(self.reply(Vec::new()))
    }

    fn lease_revoke(&mut self, request: &LeaseRevokeRequest) -> Result<Reply, ApplyError> {
        let id = LeaseId(request.id);
        if !self.lessor.contains(id) {
            return Err(ApplyError::LeaseNotFound);
        }
        self.mvcc.delete_lease_keys(&mut self.store, request.id)?;
        self.remove_lease(id).map_err(MvccError::from)?;
        Ok(self.reply(Vec::new()))
    }

    /// Removes a lease whose keys are deleted.
    fn remove_lease(&mut self, id: LeaseId) -> Result<(), Corruption> {
        state::delete_lease(&mut self.store, id.0)?;
        self.lessor.revoke(id);
        self.counts.leases_revoked += 1;
        self.notices.push(Notice::LeaseRevoked(id));
        Ok(())
    }

    /// Stores the name and client URLs that a member has published.
    fn set_member_attributes(
        &mut self,
        request: &ClusterMemberAttrSetRequest,
    ) -> Result<Reply, ApplyError> {
        // The member may have been removed since it proposed this entry.
        if let (Some(member), Some(attributes)) =
            (self.cluster.member_mut(request.member_id), &request.member_attributes)
        {
            member.name.clone_from(&attributes.name);
            member.client_urls.clone_from(&attributes.client_urls);
            state::put_member(&mut self.store, member).map_err(MvccError::from)?;
        }
        Ok(self.reply(Vec::new()))
    }

    fn alarm(&mut self, request: &AlarmRequest, entry: &[u8]) -> Result<Reply, ApplyError> {
        let action = AlarmAction::try_from(request.action).unwrap_or(AlarmAction::Get);
        let response = match action {
            AlarmAction::Get => Ok(self.alarms.get(request.alarm)),
            AlarmAction::Activate => {
                let is_checksum = envelope::Cause::of(entry) == Some(envelope::Cause::Checksum);
                self.alarms.activate_because(&mut self.store, request, is_checksum)
            }
            AlarmAction::Deactivate => {
                self.alarms.deactivate_after(&mut self.store, request, self.applied_index - 1)
            }
        }
        .map_err(MvccError::from)?;
        if action != AlarmAction::Get {
            self.notices.push(Notice::AlarmsChanged);
        }
        Ok(self.reply(response.encode_to_vec()))
    }
}

/// Whether the transaction in `entry` may add a key in one of its branches.
fn puts(request: &TxnRequest, entry: &[u8]) -> bool {
    has_put(request, false)
        || (has_put(request, true) && !Omitted::of_entry(entry).contains(Omitted::NESTED_QUOTA))
}

fn has_put(request: &TxnRequest, counts_nested: bool) -> bool {
    // As in etcd, both branches count, whichever one the comparisons will choose.
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(request_op::Request::RequestPut(_)) => true,
        Some(request_op::Request::RequestTxn(nested)) => counts_nested && has_put(nested, true),
        _ => false,
    })
}
