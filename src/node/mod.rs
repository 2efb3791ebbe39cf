//! One cluster member: Raft, the write-ahead log, the applied state and linearizable reads, composed into one state
//! machine.
//!
//! The driver (`shell` in production, the simulator in tests) passes in the time, requests and disk completions, and
//! executes the disk operations that the node returns ([`io`]). The node uses no files, sockets or clocks.
//!
//! Durability depends on this order:
//! 1. `propose` wraps a request in an entry and gives it to Raft.
//! 2. `turn` appends the entries and hard state that Raft wants persisted to the log's open batch.
//! 3. When the log reports that the batch is durable (`Done::Log`), the node tells Raft (`persisted`). Only then does
//!    this member count towards the quorum that commits the entry.
//! 4. Committed entries are applied in one store transaction together with the applied index.
//! 5. Outcomes and confirmed reads are collected for `rpc`.
//! 6. A checkpoint makes the store durable. Only then does the log release the entries that it covers.

mod background;
mod backup;
mod cluster;
mod compat;
mod integrity;
mod requests;
pub mod io;
mod limits;
mod log;
#[cfg(test)]
pub(crate) mod memory_disks;
mod message;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use prost::Message;

pub(crate) use crate::apply::omitted::Omitted;
pub use backup::BackupStatus;
pub use integrity::checksum::Checksum;
pub use integrity::cluster_identity::{Claim, Conflict, History};
pub use background::compactor::Retention;
pub use compat::*;
pub use background::defrag::DefragCounts;
pub use log::founding::FoundedLog;
pub use requests::ids::ClockId;
pub use requests::lease_requests::LeaseResponse;
pub use cluster::level::SUPPORTED_LEVEL;
pub(crate) use limits::LARGE_REQUEST_BYTES;
pub use limits::{COLD_LOADS_MAX, FORWARDED_BYTES_MAX, REPLAY_DIRTY_BYTES, SNAPSHOT_DIRTY_BYTES};
pub use cluster::members::{change_entry, limited_change_entry};
pub use message::{Class, PeerMessage, Refusal, SnapshotMessage};
pub use cluster::peers::{AppendCounts, TimeoutCause};
pub use requests::prefetch::{PageLoad, PageWait};
pub use requests::proposals::ProposeError;
pub use log::read_back::{LogRead, LogReads};
pub use log::record::{ENTRY, HARD_STATE, METADATA, Metadata, SNAPSHOT};
pub use log::recovery::{OpenError, Recovered};
pub use integrity::scrub::ScrubCounts;
pub use snapshot::{Arriving, ImportParams, SnapshotCounts, SnapshotOp, Transferred};

use crate::apply::envelope::{self, Kind};
use crate::apply::{Applier, FOUNDING_INDEX, Notice, Outcome};
use crate::lease::LeaseId;
use crate::mutants::{self, Mutant};
use crate::mvcc::MvccError;
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, LeaseRevokeRequest, alarm_request::AlarmAction,
};
use crate::proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use crate::raft::{self, Entry, LogIndex, NodeId, Raft, Role, SoftState, StepError, Term};
use crate::store::{self, Corruption};
use crate::version::TooOld;
use cluster::autopilot::Autopilot;
use background::Background;
use cluster::members;
use log::record;
use backup::Backup;
use integrity::checksum::Checksums;
use integrity::cluster_identity::Histories;
use log::commit_delay::CommitDelay;
use background::compactor::Compactor;
use log::compression::Compression;
use log::consumers::Consumers;
use cluster::etcd_interop::EtcdInterop;
use cluster::failover::Failover;
use integrity::hash_check::HashCheck;
use requests::lease_requests::LeaseRequests;
use limits::{LEASE_REVOKES_PER_TURN, LOG_KEPT_BYTES_MAX, SLOW_DISK_LAG_FACTOR};
use log::PendingBatch;
use log::space::LogSpace;
use cluster::peers::ContactPeriod;
use background::periodic_checks::PeriodicChecks;
use requests::prefetch::Cold;
use requests::proposals::{Deduplicator, Proposals};
use log::read_back::ReadBack;
use integrity::repair::Repairs;
use requests::root_user::RootUser;
use snapshot::{Incoming, Outgoing};

#[derive(Clone, Debug)]
pub struct Options {
    pub metadata: Metadata,
    /// The name that this member publishes to the cluster, together with `client_urls`.
    pub name: String,
    pub client_urls: Vec<String>,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub quota_bytes: Option<u64>,
    pub request_bytes_max: usize,
    pub pending_max: usize,
    /// Request timeout. A proposal without an outcome after this time is no longer tracked.
    pub patience_ms: u64,
    pub retention: Retention,
    /// Percentage of unused space in the store file that starts a defragmentation; 0 disables it.
    pub defrag_threshold_percent: u32,
    /// Number of applied entries between two compactions of the in-memory Raft log (`--snapshot-count`).
    pub snapshot_count: u64,
    /// Number of entries that a compaction of the in-memory Raft log keeps for slow followers
    /// (`--snapshot-catchup-entries`).
    pub catch_up_entries: u64,
    /// Log replay at startup begins a store checkpoint when this many bytes of pages are dirty, and pauses at 1.5 times
    /// this value. It is [`REPLAY_DIRTY_BYTES`], except in tests with small stores.
    pub replay_dirty_bytes: u64,
    /// The receiver of a snapshot begins a checkpoint when this many bytes of the new store's pages are dirty. At twice
    /// this value, the sender has to wait.
    pub snapshot_dirty_bytes: u64,
    /// Interval at which the members compare hashes of their key-value history.
    pub corrupt_check_ms: Option<u64>,
    /// Reject membership changes that put the quorum at risk.
    pub strict_reconfig_check: bool,
    /// First value of the counter for proposal and lease IDs. It differs between process starts and between members.
    pub first_id: u64,
    /// Maximum number of append messages in flight to one follower.
    pub inflight_appends_max: usize,
    /// Seed of the randomized election timeouts.
    pub seed: u64,
}

impl Options {
    /// Returns how much of the applied log to keep in memory for lagging followers at startup, as (maximum entries,
    /// maximum bytes). `members` is the size of the cluster. A cluster of one member has no followers, and keeps one
    /// entry.
    pub fn kept_log(&self, members: usize) -> (usize, usize) {
        let entries = if members == 1 { 1 } else { self.catch_up_entries };
        (usize::try_from(entries).unwrap_or(usize::MAX), LOG_KEPT_BYTES_MAX / 2)
    }
}

/// Why a member must shut down.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// Raft received a message that contradicts what a member has acknowledged earlier, so continuing would be unsafe.
    #[error("{0}")]
    Contradiction(StepError),
    /// The cluster has a feature level that this ringd release is too old to support.
    #[error(transparent)]
    TooOld(TooOld),
    /// The corruption check at startup found that this member's data differs from that of its peers.
    #[error("found data inconsistency with peers")]
    Inconsistent,
}

/// What one event-loop iteration ([`Node::turn`]) has produced for the caller to act on, such as outcomes of proposals,
/// confirmed reads and messages to peers.
#[derive(Default)]
pub struct Output {
    pub outcomes: Vec<Outcome>,
    /// IDs of linearizable reads that may now be served from the applied state.
    pub reads: Vec<u64>,
    /// IDs of linearizable reads whose read index request was lost. The caller has to retry them.
    pub lost_reads: Vec<u64>,
    pub notices: Vec<Notice>,
    /// Responses to lease requests, with their request IDs.
    pub lease_answers: Vec<(u64, LeaseResponse)>,
    /// The IDs of proposals that were refused, each with the reason. They will never become log entries.
    pub refusals: Vec<(u64, Refusal)>,
    /// Completed snapshot transfers, both sent and received.
    pub transferred: Vec<Transferred>,
    /// Messages to send immediately. Any may be lost, but messages to the same member should stay in order.
    pub messages: Vec<(NodeId, PeerMessage)>,
    #[doc(hidden)]
    #[deprecated(note = "poll `Queue::Scrub`")]
    pub scrub_window: Option<Range<u64>>,
}

pub struct Node {
    pub applier: Applier,
    raft: Raft,
    log: wal::Writer,
    options: Options,
    /// Decides when the next log write begins.
    commit_delay: CommitDelay,
    compression: Compression,
    /// The log write in flight, and its start time in microseconds.
    log_write: Option<(wal::OpId, u64)>,
    /// The log write that is queued behind the one in flight.
    log_write_ahead: Option<wal::OpId>,
    /// Log batches that are not durable yet and that Raft is waiting for, oldest first.
    pending_batches: VecDeque<PendingBatch>,
    /// The last commit index that was appended to the WAL, which may not be durable yet.
    written_commit: LogIndex,
    /// The last commit index that is durable in the WAL.
    durable_commit: LogIndex,
    /// Index of the last member removal that was applied since startup.
    last_removal: LogIndex,
    /// Index of the last entry that `--force-new-cluster` committed without a quorum. No store checkpoint is written
    /// until this entry is durable in the WAL. Otherwise, after a crash, the store would contain an entry that no log
    /// ever had.
    forced_to: LogIndex,
    /// A peer has sent entries that this release cannot decode, and the error has been logged.
    logged_undecodable_entries: bool,
    /// The earliest time at which this leader may again transfer leadership because its disk is slow.
    next_handover_ms: u64,
    /// Committed entries that were not applied yet.
    committed: VecDeque<Entry>,
    /// The log index at which replay at startup ends: the last entry that was in the log then. `None` once that entry
    /// is applied.
    replays_to: Option<u64>,
    /// Linearizable reads that wait until their read index is applied, as (read ID, read index).
    reads: VecDeque<(u64, LogIndex)>,
    lost_reads: Vec<u64>,
    last_read: u64,
    proposals: Proposals,
    dedup: Deduplicator,
    refusals: Vec<(u64, Refusal)>,
    messages: Vec<(NodeId, PeerMessage)>,
    /// When each peer was last heard from.
    heard: Vec<ContactPeriod>,
    /// Members that could not be reached and have not been heard from since.
    unreached: Vec<NodeId>,
    /// Members that run a ringd release before 0.3.0.
    older: BTreeSet<NodeId>,
    /// Members with an open peer connection, and the time at which it was established.
    linked: Vec<(NodeId, u64)>,
    interop: EtcdInterop,
    next_id: u64,
    now_ms: u64,
    next_tick_ms: u64,
    leadership: Leadership,
    failover: Option<Failover>,
    /// After being deposed as leader, this member expects a new leader until this time.
    deposed_until_ms: u64,
    lease_requests: LeaseRequests,
    hash_check: HashCheck,
    histories: Histories,
    checksums: Checksums,
    upkeep: PeriodicChecks,
    autopilot: Autopilot,
    repairs: Repairs,
    /// Set while this member must not serve, because it has not seen authentication on yet.
    root_user: Option<RootUser>,
    /// Snapshots that are being sent to other members.
    outgoing: Outgoing,
    /// The snapshot that is being received.
    incoming: Option<Incoming>,
    transferred: Vec<Transferred>,
    read_back: ReadBack,
    consumers: Consumers,
    backup: Option<Box<Backup>>,
    /// The Unix time in milliseconds at which `now_ms` was 0. It only dates backups and repairs.
    unix_ms_at_zero: u64,
    cold: Cold,
    /// Number of store operations in flight.
    store_ops_out: usize,
    /// Whether another thread is preallocating memory for dirty store pages (`Work::Memory`).
    is_preparing_memory: bool,
    /// Another member has reported that this member was removed from the cluster.
    is_removal_confirmed: bool,
    stop_reason: Option<StopReason>,
    compactor: Compactor,
    background: Background,
    /// The earliest time at which to propose the NOSPACE alarm again.
    nospace_retry_ms: u64,
    /// The earliest time at which to propose this member's name and client URLs again.
    publish_retry_ms: u64,
    log_space: LogSpace,
    /// Number of expired leases that this member has proposed to revoke as leader, for metrics.
    expired_leases: u64,
    audit: Option<Box<audit::Audit>>,
    appends: AppendCounts,
}

/// The current leader and past leader changes, for operators and for choosing timeout errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    /// The time at which `leader` last changed.
    pub since_ms: u64,
    /// The time at which this member last learned of a newly elected leader.
    pub elected_ms: u64,
    /// Number of leader changes that this member has seen.
    pub changes: u64,
    /// The last term in which this member noticed that it was the leader.
    pub led_term: Term,
}

impl Node {
    pub fn new(
        applier: Applier,
        mut log: wal::Writer,
        recovered: Recovered,
        options: Options,
        now_ms: u64,
    ) -> Result<Node, OpenError> {
        if let Some(found) = recovered.metadata
            && found != options.metadata
        {
            return Err(OpenError::Foreign { log: found, configured: options.metadata });
        }
        let is_sole_voter =
            applier.cluster.voters().all(|member| member.id == options.metadata.member_id);
        let forces_new_cluster = recovered.forces_new_cluster;
        // Only a sole voter is sure to log an entry before it applies it. With `--force-new-cluster`, the operator
        // accepts a loss.
        if is_sole_voter && !forces_new_cluster {
            recovered.expect_end()?;
        }
        let mut hard_state = recovered.hard_state();
        let has_stale_entries = recovered.has_stale_entries();
        let (start, entries) = recovered.into_log()?;
        let applied = applier.applied_index();
        let replays_to = entries.last().map(|last| last.index.0).filter(|last| *last > applied);
        // The commit index is written lazily, so it may be behind the applied index of the last checkpoint.
        hard_state.commit = LogIndex(hard_state.commit.0.max(applied));
        if applied == FOUNDING_INDEX {
            // The implicit first entry has a term that no hard state records, and Raft's term must not be below it.
            hard_state.term = Term(hard_state.term.0.max(applier.applied_term()));
        }

        // The log does not remember its preambles across restarts.
        log.set_preamble(METADATA, 0, &record::encode_metadata(options.metadata));
        log.set_preamble(HARD_STATE, 0, &record::encode_hard_state(&hard_state));
        if has_stale_entries {
            // The old entries do not lead to the store's state. This record makes the next recovery skip them.
            log.append(SNAPSHOT, 0, &[&record::encode_snapshot(start)]);
        }

        let config = raft::Config {
            election_ticks: (options.election_ms / options.heartbeat_ms).max(2) as u32,
            seed: options.seed,
            // Read index responses that were meant for an earlier process must not match the reads of this one.
            incarnation: options.first_id,
            // A committed entry is durable on a quorum, so applying it need not wait for this member's disk.
            apply_unpersisted: true,
            inflight_appends_max: options.inflight_appends_max,
            ..raft::Config::new(NodeId(options.metadata.member_id))
        };
        let configuration = members::configuration(&applier)?;
        let is_alone = configuration.is_sole_voter(config.id);
        let mut raft = Raft::new(
            config,
            hard_state,
            configuration,
            (start.index, start.term),
            entries,
            LogIndex(applied),
        )?;
        // A sole voter need not wait for an election timeout.
        if is_alone && !forces_new_cluster {
            raft.campaign();
        }
        let mut background = Background::new(options.defrag_threshold_percent, now_ms);
        if applier.store.durable_mark() == 0 {
            // Make the member's identity durable, so that it no longer depends on the command line.
            background.checkpoint.request_run();
        }
        // `--force-new-cluster` applies all entries before the driver runs, so replay cannot wait for a checkpoint.
        let replays_to = replays_to.filter(|_| !forces_new_cluster);
        if replays_to.is_some() {
            background.checkpoint.replay(options.replay_dirty_bytes);
        }
        let lease_requests = LeaseRequests::new(options.first_id);
        let hash_check = HashCheck::new(options.corrupt_check_ms, now_ms, options.first_id);
        let mut node = Node {
            compactor: Compactor::new(options.retention, now_ms),
            background,
            histories: Histories::new(forces_new_cluster),
            checksums: Checksums::new(&applier),
            next_id: options.first_id,
            next_tick_ms: now_ms + options.heartbeat_ms,
            applier,
            raft,
            log,
            options,
            commit_delay: CommitDelay::default(),
            compression: Compression::default(),
            log_write: None,
            log_write_ahead: None,
            pending_batches: VecDeque::new(),
            written_commit: hard_state.commit,
            durable_commit: hard_state.commit,
            last_removal: LogIndex(0),
            forced_to: LogIndex(0),
            logged_undecodable_entries: false,
            next_handover_ms: now_ms,
            committed: VecDeque::new(),
            replays_to,
            reads: VecDeque::new(),
            lost_reads: Vec::new(),
            last_read: 0,
            proposals: Proposals::default(),
            dedup: Deduplicator::default(),
            refusals: Vec::new(),
            messages: Vec::new(),
            heard: Vec::new(),
            unreached: Vec::new(),
            older: BTreeSet::new(),
            linked: Vec::new(),
            interop: EtcdInterop::default(),
            now_ms,
            leadership: Leadership { since_ms: now_ms, ..Leadership::default() },
            failover: None,
            deposed_until_ms: 0,
            lease_requests,
            hash_check,
            upkeep: PeriodicChecks::default(),
            autopilot: Autopilot::default(),
            repairs: Repairs::default(),
            root_user: None,
            outgoing: Outgoing::default(),
            incoming: None,
            transferred: Vec::new(),
            read_back: ReadBack::default(),
            consumers: Consumers::default(),
            backup: None,
            unix_ms_at_zero: 0,
            cold: Cold::default(),
            store_ops_out: 0,
            is_preparing_memory: false,
            is_removal_confirmed: false,
            stop_reason: None,
            nospace_retry_ms: 0,
            publish_retry_ms: 0,
            log_space: LogSpace::default(),
            expired_leases: 0,
            audit: None,
            appends: AppendCounts::default(),
        };
        if forces_new_cluster {
            node.force_new_cluster()
                .map_err(|corruption| OpenError::State(MvccError::Corruption(corruption)))?;
        }
        Ok(node)
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    pub fn metadata(&self) -> Metadata {
        self.options.metadata
    }

    /// The current time as the node knows it: the latest `now_ms` passed to `Node::turn` or `Node::receive`.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The current leader and past leader changes.
    pub fn leadership(&self) -> Leadership {
        self.leadership
    }

    /// Why this member must shut down, or `None` if it can keep running.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason
            .clone()
            .or_else(|| self.is_removal_confirmed.then_some(StopReason::Removed))
    }

    /// Transfers leadership to another voter, after bringing that voter up to date. Proposals that arrive meanwhile
    /// wait for the next leader.
    pub fn transfer_leadership(&mut self, to: NodeId) -> Result<(), raft::TransferError> {
        self.raft.transfer_leadership(to)
    }

    /// The best target for a leadership transfer: the reachable voter with the most up-to-date log.
    pub fn successor(&self) -> Option<NodeId> {
        self.reachable_voters().max_by_key(|id| self.raft.matched(*id))
    }

    /// The other voters that this member has heard from recently.
    fn reachable_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.peers().map(|(id, _)| id);
        others.filter(|id| self.raft.configuration().is_voter(*id) && self.is_heard(*id))
    }

    /// Returns an ID that no other proposal or lease has used since startup.
    pub fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Requests a linearizable read and returns its ID. The ID appears later in `Output::reads`, or in
    /// `Output::lost_reads` if the read has to be retried.
    pub fn read(&mut self) -> u64 {
        self.last_read += 1;
        if self.raft.read_index(self.last_read).is_err() {
            // Report the failure through `Output`, so that the caller has only one way to retry.
            self.lost_reads.push(self.last_read);
        }
        self.last_read
    }

    /// Whether this member can serve client requests. All of the following must hold:
    ///
    /// - A leader is known, and this member has applied all committed entries. Otherwise a serializable read right
    ///   after a restart could return older data than a read before the restart.
    /// - If this member is the leader, it has committed an entry in its term.
    /// - The member list has this member's name and client URLs.
    /// - The corruption check at startup is finished or disabled.
    /// - Authentication is on, if a root password was given.
    pub fn is_ready(&self) -> bool {
        self.is_caught_up()
            && self.is_published()
            && self.permits_serving()
            && self.root_user.is_none()
    }

    /// Whether the member list has this member's current name and client URLs, so that clients can discover them.
    pub(crate) fn is_published(&self) -> bool {
        let Options { metadata, name, client_urls, .. } = &self.options;
        let known = self.applier.cluster.member(metadata.member_id);
        known.is_some_and(|own| own.name == *name && own.client_urls == *client_urls)
    }

    fn is_caught_up(&self) -> bool {
        let commit = self.raft.commit_index();
        // A new leader knows the true commit index only once it has committed an entry of its own term.
        let knows = || self.raft.term_at(commit) == Some(self.raft.term());
        // A joining member starts with an empty store.
        let is_founded = self.applier.applied_index() > 0;
        is_founded
            && self.raft.leader().is_some()
            && (!self.raft.is_leader() || knows())
            && self.applier.applied_index() >= commit.0
    }

    /// Whether `cost` more bytes fit into the storage quota. If not, raises the NOSPACE alarm.
    pub fn admit(&mut self, cost: u64) -> bool {
        let Some(quota) = self.options.quota_bytes else { return true };
        // Unlike etcd, count the bytes in use and not the file size: free pages are reused without a defragmentation.
        if cost == 0 || self.applier.store.in_use_bytes() + cost < quota {
            return true;
        }
        self.raise_nospace();
        false
    }

    pub fn expired_leases(&self) -> u64 {
        self.expired_leases
    }

    pub fn is_learner(&self) -> bool {
        let member = self.applier.cluster.member(self.options.metadata.member_id);
        member.is_some_and(|member| member.is_learner)
    }

    pub fn quota_bytes(&self) -> Option<u64> {
        self.options.quota_bytes
    }

    fn raise_nospace(&mut self) {
        let member_id = self.options.metadata.member_id;
        let raised = self.applier.alarms.raised_by(member_id, AlarmType::Nospace);
        // This runs for each write above the quota. One proposal per request timeout is enough.
        if raised || self.now_ms < self.nospace_retry_ms {
            return;
        }
        let request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        if self.propose(Kind::Alarm, &request.encode_to_vec()).is_ok() {
            self.nospace_retry_ms = self.now_ms + self.options.patience_ms;
        }
    }

    /// Runs the first part of an event-loop iteration ([`Node::turn`]): prepares WAL writes and peer messages, but
    /// applies no entries. The caller may start those writes and send those messages before it calls `turn`, so that
    /// the disk and the peers need not wait while entries are applied.
    pub fn begin_turn(&mut self, now_ms: u64, messages: &mut Vec<(NodeId, PeerMessage)>) {
        self.now_ms = self.now_ms.max(now_ms);
        self.tick(now_ms);
        self.continue_failover();
        self.advance_raft();
        messages.append(&mut self.messages);
        messages.append(&mut self.interop.relayed);
    }

    /// Runs one event-loop iteration of this member: advances Raft, applies committed entries, and does all other work
    /// that needs no wait for the disk. The results are added to `output`.
    pub fn turn(&mut self, now_ms: u64, output: &mut Output) -> Result<(), Corruption> {
        self.begin_turn(now_ms, &mut output.messages);
        self.check_log_space();
        self.transfer_if_disk_is_slow();
        self.publish();
        self.run_periodic_checks();
        self.expire_leases(now_ms);
        self.auto_compact(now_ms);
        self.retry_proposals();
        self.confirm_lease_requests();
        // Collect the proposals and reads from the steps above, so that they need not wait for the next turn.
        self.advance_raft();
        let applied_term = self.applier.applied_term();
        let history = self.applier.history();
        // Raft releases the entries after a membership change only when that change has been applied.
        while self.apply_committed(now_ms, output)? {
            self.advance_raft();
        }
        if history.is_some_and(|before| before.id != 0) && self.applier.history() != history {
            // An earlier release would ignore this history marker during replay, and keep the old history ID.
            self.background.checkpoint.request_run();
        }
        if self.applier.applied_term() > applied_term {
            // Pending proposals of earlier terms can no longer be committed, so it is safe to retry them.
            self.retry_proposals();
            self.advance_raft();
        }
        self.receive_snapshot();
        // A read view needs a store without uncommitted changes, which holds once the batch is applied.
        self.send_snapshots()?;
        self.read_back();
        self.continue_backup();
        // This follows the apply, so that reads see the entries of this turn.
        self.serve_reads(output);
        output.notices.append(&mut self.applier.notices);
        // This needs the notices: a revocation completes the renewals that wait for it.
        self.collect_lease_responses(output);
        output.refusals.append(&mut self.refusals);
        output.messages.append(&mut self.messages);
        output.messages.append(&mut self.interop.relayed);
        output.transferred.append(&mut self.transferred);
        if let Some(window) = self.schedule_scrub(now_ms) {
            compat::announce_scrub(output, window);
        }
        // After a disarm, NOSPACE may be raised again without waiting for the retry interval.
        if output.notices.contains(&Notice::AlarmsChanged) {
            self.nospace_retry_ms = 0;
        }
        Ok(())
    }

    /// The time by which the event loop has to call `Node::turn` again, even if no message or I/O result arrives.
    pub fn next_deadline(&self, now_ms: u64) -> u64 {
        // No I/O completion will announce this work, so the driver must not sleep.
        if self.can_apply() || self.hash_check.is_busy() || self.is_sending() || self.has_read() {
            return now_ms;
        }
        let mut deadline = self.next_tick_ms.min(self.background_deadline(now_ms));
        // Only the leader revokes leases. Other members would busy-loop on the deadline of an expired lease.
        let leases = self.applier.lessor.next_deadline().filter(|_| self.may_expire_leases());
        let campaign = self.failover.as_ref().map(|failover| failover.campaign_ms);
        for other in [self.compactor.next_deadline(), leases, self.log_space.retry_ms, campaign] {
            deadline = deadline.min(other.unwrap_or(u64::MAX));
        }
        deadline
    }

    fn tick(&mut self, now_ms: u64) {
        if now_ms < self.next_tick_ms {
            return;
        }
        // A late call counts as one tick. A burst of catch-up ticks would look like a lost leader.
        self.next_tick_ms = now_ms + self.options.heartbeat_ms;
        self.raft.tick();
        // Buffered appends must also time out when no further message arrives.
        self.step_early();
        let (configuration, id) = (self.raft.configuration(), self.raft.id());
        // A sole voter need not save its commit index: at its next start, its whole log counts as committed.
        let knows_alone = configuration.is_sole_voter(id) && self.settled_removal().is_some();
        // Under load, the commit index is saved with the next entries. Only an idle log needs an extra write.
        if self.pending_batches.is_empty() && !knows_alone {
            self.raft.save_commit();
        }
        self.ask_whether_removed();
    }

    /// Transfers leadership if this leader's log disk lags by an election timeout and another voter's disk is clearly
    /// faster.
    ///
    /// While the followers form a quorum, a leader can commit without its own disk. But its unwritten entries pile up,
    /// and one more failed member would stop the cluster. If all disks are slow, a transfer would only cost time.
    fn transfer_if_disk_is_slow(&mut self) {
        if self.now_ms < self.next_handover_ms || !self.raft.is_accepting() {
            return;
        }
        let own_lag = self.raft.own_lag();
        // Lag is measured in ticks, which are heartbeat intervals.
        if u64::from(own_lag) < self.options.election_ms / self.options.heartbeat_ms {
            return;
        }
        let is_faster = |id: &NodeId| {
            self.raft.slowest_lag(*id).is_some_and(|lag| lag * SLOW_DISK_LAG_FACTOR <= own_lag)
        };
        let Some(to) =
            self.reachable_voters().filter(is_faster).max_by_key(|id| self.raft.matched(*id))
        else {
            return;
        };
        if self.raft.transfer_leadership(to).is_ok() {
            // Leave time for this transfer to finish or time out before another one blocks proposals again.
            self.next_handover_ms = self.now_ms + 2 * self.options.election_ms;
            tracing::warn!(
                to = format!("{:x}", to.0),
                "log disk is slow; transferring leadership to a member with a faster disk"
            );
        }
    }

    /// Whether this member may revoke expired leases. It must be a leader that accepts proposals, and must already have
    /// extended all leases after its election. Otherwise a revocation could be forwarded to the next leader, and revoke
    /// a lease that the next leader has just renewed.
    fn may_expire_leases(&self) -> bool {
        self.raft.is_accepting() && self.leadership.led_term == self.raft.term()
    }

    fn expire_leases(&mut self, now_ms: u64) {
        if !self.may_expire_leases() {
            return;
        }
        let expired = self.applier.lessor.expired(now_ms, LEASE_REVOKES_PER_TURN);
        if expired.is_empty() {
            return;
        }
        // An unapplied entry may grant the same lease ID again, after a client has revoked the old lease. A revocation
        // after that entry would hit the new lease.
        let unapplied = self.raft.unapplied();
        let granted: BTreeSet<i64> =
            unapplied.filter_map(|entry| envelope::granted_lease(&entry.data)).collect();
        self.expired_leases += expired.len() as u64;
        for LeaseId(id) in expired.into_iter().filter(|lease| !granted.contains(&lease.0)) {
            let request = LeaseRevokeRequest { id }.encode_to_vec();
            // With auth enabled, a revocation needs write permission for all keys of the lease.
            let root = self.applier.auth.root();
            // If the proposal is rejected, the lessor reports the lease as expired again later.
            self.propose_as_leader(root.as_ref(), Kind::LeaseRevoke, &request);
        }
    }

    /// Proposes this member's name and client URLs if the member list has different ones.
    fn publish(&mut self) {
        let is_due = self.publish_retry_ms <= self.now_ms && self.is_caught_up();
        // Peers take published URLs as proof that this member has stored the history marker.
        if !is_due || self.is_published() || !self.has_durable_history() {
            return;
        }
        let Options { metadata, name, client_urls, .. } = &self.options;
        let attributes = Attributes { name: name.clone(), client_urls: client_urls.clone() };
        let request = ClusterMemberAttrSetRequest {
            member_id: metadata.member_id,
            member_attributes: Some(attributes),
        };
        if self.propose(Kind::MemberAttributes, &request.encode_to_vec()).is_ok() {
            self.publish_retry_ms = self.now_ms + self.options.election_ms;
        }
    }

    fn auto_compact(&mut self, now_ms: u64) {
        let mvcc = &self.applier.mvcc;
        let (current, compacted) = (mvcc.current_revision(), mvcc.compact_revision());
        let leads = self.raft.is_leader();
        if let Some(revision) = self.compactor.due(now_ms, current, compacted, leads) {
            let request = CompactionRequest { revision, physical: false };
            // If this fails, the next interval compacts these revisions too.
            let _ = self.propose(Kind::Compaction, &request.encode_to_vec());
        }
    }

    fn advance_raft(&mut self) {
        // The history marker must precede every request of a new cluster.
        self.mark_new_history();
        while let Some(ready) = self.raft.ready() {
            if let Some(persist) = ready.persist {
                match &mut self.incoming {
                    Some(incoming) if incoming.is_installing() => {
                        // The SNAPSHOT record and the entries after it must not reach the log before the new store is
                        // in place.
                        incoming.deferred.push_back(persist);
                    }
                    _ => self.write_persist(persist),
                }
            }
            if let Some(state) = ready.soft_state {
                self.note_leadership(state);
            }
            for message in ready.messages {
                self.appends.rejected +=
                    u64::from(matches!(message.body, raft::Body::AppendRejected { .. }));
                match message.body {
                    // Raft only asks for a snapshot. The `snapshot` module transfers the data.
                    raft::Body::Snapshot { .. } => self.want_snapshot(message.to),
                    _ => self.messages.push((message.to, PeerMessage::Raft(message))),
                }
            }
            self.load_for_replay(&ready.committed);
            self.committed.extend(ready.committed);
            self.lost_reads.extend(ready.lost_reads);
            self.reads.extend(ready.read_states.iter().map(|read| (read.ctx, read.index)));
        }
    }

    fn note_leadership(&mut self, state: SoftState) {
        let now_ms = self.now_ms;
        if state.role == Role::Leader && self.leadership.led_term != state.term {
            // A new leader does not know when leases were last renewed. A deposed leader that has not noticed yet may
            // keep renewing them for another election timeout.
            self.leadership.led_term = state.term;
            self.applier.lessor.extend_all(now_ms, self.options.election_ms);
        }
        if state.leader == self.leadership.leader {
            return;
        }
        if self.leadership.leader == Some(self.raft.id()) && state.term > self.leadership.led_term {
            // A higher term means that an election is under way, so clients should wait instead of failing.
            self.deposed_until_ms = now_ms + self.options.election_ms;
        }
        self.log_leader(self.leadership.leader, state.leader, state.term);
        self.leadership.leader = state.leader;
        self.leadership.since_ms = now_ms;
        if state.leader.is_some() {
            self.leadership.elected_ms = now_ms;
            self.leadership.changes += 1;
            // Waiting requests can go to the new leader at once.
            self.proposals.expedite();
            self.lease_requests.expedite();
        }
    }

    fn serve_reads(&mut self, output: &mut Output) {
        for read in std::mem::take(&mut self.lost_reads) {
            // Lease requests use read indexes too. Those results are consumed here, and never reach `rpc`.
            if !self.lease_read_done(read, false) {
                output.lost_reads.push(read);
            }
        }
        let applied = LogIndex(self.applier.applied_index());
        while let Some((read, _)) = self.reads.pop_front_if(|(_, index)| *index <= applied) {
            if !self.lease_read_done(read, true) {
                output.reads.push(read);
            }
        }
    }

    /// Number of committed entries that are waiting to be applied.
    pub fn unapplied(&self) -> usize {
        self.committed.len()
    }

    /// Handles a full disk: frees the log segments kept for lagging members, or raises NOSPACE if there are none.
    fn handle_full_disk(&mut self) {
        if !self.release_held_log() {
            self.raise_nospace();
        }
    }

    fn poll_store(&mut self) -> Option<(store::OpId, store::Op)> {
        // The old store is about to be replaced, and the rename waits until none of its operations is in flight.
        let installing = self.incoming.as_ref().is_some_and(Incoming::is_installing);
        // A checkpoint must not get ahead of entries that were committed by force; see `forced_to`.
        let is_forced = self.raft.persisted_index() < self.forced_to;
        if installing || is_forced || !self.background.checkpoint.permits(&self.applier.store) {
            return None;
        }
        let next = self.applier.store.next_op()?;
        self.store_ops_out += 1;
        Some(next)
    }

    fn handle_store_done(&mut self, op: store::OpId, now_ms: u64) {
        self.store_ops_out -= 1;
        let before = self.applier.store.durable_mark();
        self.applier.store.op_done(op);
        let durable = self.applier.store.durable_mark();
        if durable != before {
            // The log may drop entries only now that a durable checkpoint contains their effects.
            if mutants::is_on(Mutant::LogCutBehindMemory) {
                self.cut_log(self.applier.applied_index());
            } else {
                self.release_log(durable);
            }
            // The released segments may make room for one that could not be created.
            self.log.retry_space();
        }
        if !self.applier.store.checkpoint_running() {
            self.background.checkpoint.finished(now_ms);
        }
    }

    /// Reports that the store file could not grow because the disk is full.
    fn handle_store_no_space(&mut self, op: store::OpId, now_ms: u64) {
        self.store_ops_out -= 1;
        self.applier.store.no_space(op);
        // If the checkpoint fits into the file as it is, it continues. Otherwise the store has aborted it.
        if !self.applier.store.checkpoint_running() {
            self.background.checkpoint.postponed(now_ms);
        }
        self.handle_full_disk();
    }
}
