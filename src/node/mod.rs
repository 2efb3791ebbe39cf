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
mod extra_message;
mod integrity;
pub mod io;
mod limits;
mod log;
mod memory;
#[cfg(test)]
pub(crate) mod memory_disks;
mod message;
mod requests;
mod snapshot;
mod stopwatch;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub(crate) use crate::apply::omitted::Omitted;
pub(crate) use crate::apply::terms::KeptTerms;
pub use background::compactor::Retention;
pub use background::defrag::DefragCounts;
pub use backup::BackupStatus;
pub(crate) use backup::{CLOCK_RECORD_BYTES, CLOCK_RECORD_INTERVAL_MS, Uptime};
pub use cluster::leadership::Leadership;
pub use cluster::level::SUPPORTED_LEVEL;
pub use cluster::members::{change_entry, limited_change_entry};
pub use cluster::peers::{AppendCounts, TimeoutCause};
pub use compat::*;
pub(crate) use extra_message::{ExtraMessage, RemoteUser};
pub use integrity::checksum::Checksum;
pub use integrity::cluster_identity::{Claim, Conflict, History};
pub(crate) use integrity::last_effects::Effects;
pub(crate) use integrity::outline::open_outline;
pub use integrity::scrub::ScrubCounts;
pub(crate) use integrity::status::Status;
pub(crate) use limits::LARGE_REQUEST_BYTES;
pub use limits::{COLD_LOADS_MAX, FORWARDED_BYTES_MAX, REPLAY_DIRTY_BYTES, SNAPSHOT_DIRTY_BYTES};
pub use log::founding::FoundedLog;
pub use log::read_back::{LogRead, LogReads};
pub use log::record::{ENTRY, HARD_STATE, METADATA, Metadata, SNAPSHOT};
pub use log::recovery::{OpenError, Recovered};
pub(crate) use memory::MemoryBudget;
pub use message::{Class, PeerMessage, Refusal, SnapshotMessage};
pub(crate) use requests::delay_limit::{Applied, DelayLimit};
pub use requests::ids::ClockId;
pub use requests::lease_requests::LeaseResponse;
pub use requests::prefetch::{PageLoad, PageWait};
pub use requests::proposals::ProposeError;
pub use snapshot::{Arriving, ImportParams, SnapshotCounts, SnapshotOp, Transferred};
pub(crate) use stopwatch::{Lap, Stopwatch};

use crate::apply::{Applier, FOUNDING_INDEX, Notice, Outcome, Slices};
use crate::mvcc::MvccError;
use crate::raft::{self, LogIndex, NodeId, Raft, StepError, Term};
use crate::store::Corruption;
use crate::version::TooOld;
use background::Background;
use backup::Backup;
use cluster::{ClusterState, members};
use integrity::Integrity;
use limits::{APPLY_SLICES, LOG_KEPT_BYTES_MAX};
use log::{Log, record};
use requests::Requests;
use snapshot::Snapshots;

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
    options: Options,
    messages: Vec<(NodeId, PeerMessage)>,
    now_ms: u64,
    next_tick_ms: u64,
    backup: Option<Box<Backup>>,
    /// The Unix time in milliseconds at which `now_ms` was 0. It only dates backups and repairs.
    unix_ms_at_zero: u64,
    stop_reason: Option<StopReason>,
    log: Log,
    requests: Requests,
    cluster: ClusterState,
    integrity: Integrity,
    snapshots: Snapshots,
    background: Background,
}

impl Node {
    pub fn new(
        applier: Applier,
        mut log: wal::Writer,
        mut recovered: Recovered,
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
        if applier.is_outline() {
            recovered.expect_outline()?;
        }
        // Only a sole voter is sure to log an entry before it applies it. With `--force-new-cluster`, the operator
        // accepts a loss.
        if is_sole_voter && !forces_new_cluster {
            recovered.expect_end()?;
        }
        let mut hard_state = recovered.hard_state();
        let restarts_log = recovered.has_stale_entries() || recovered.has_no_entry();
        let dropped = recovered.take_dropped();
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
        if restarts_log {
            // No entries lead to the store's state. This record makes the next recovery skip the old ones, and shows that
            // the log reaches an outline.
            log.append(SNAPSHOT, start.index.0, &[&record::encode_snapshot(start)]);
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
        let mut background = Background::new(&options, now_ms);
        if applier.store.durable_mark() == 0 {
            // Make the member's identity durable, so that it no longer depends on the command line.
            background.checkpoint.request_run();
        }
        // `--force-new-cluster` applies all entries before the driver runs, so replay cannot wait for a checkpoint.
        let replays_to = replays_to.filter(|_| !forces_new_cluster);
        if replays_to.is_some() {
            background.checkpoint.replay(options.replay_dirty_bytes);
        }
        let mut node = Node {
            log: Log::new(log, hard_state.commit, dropped),
            requests: Requests::new(options.first_id, replays_to),
            cluster: ClusterState::new(now_ms),
            integrity: Integrity::new(&applier, &options, forces_new_cluster, now_ms),
            snapshots: Snapshots::default(),
            background,
            next_tick_ms: now_ms + options.heartbeat_ms,
            applier,
            raft,
            options,
            messages: Vec::new(),
            now_ms,
            backup: None,
            unix_ms_at_zero: 0,
            stop_reason: None,
        };
        if forces_new_cluster {
            node.set_slices(Slices::UNLIMITED);
            node.force_new_cluster()
                .map_err(|corruption| OpenError::State(MvccError::Corruption(corruption)))?;
            node.set_slices(APPLY_SLICES);
        }
        node.renew_status();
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

    /// Why this member must shut down, or `None` if it can keep running.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason
            .clone()
            .or_else(|| self.cluster.is_removal_confirmed.then_some(StopReason::Removed))
    }

    /// Returns an ID that no other proposal or lease has used since startup.
    pub fn fresh_id(&mut self) -> u64 {
        self.requests.next_id += 1;
        self.requests.next_id
    }

    /// Whether this member can serve client requests. All of the following must hold:
    ///
    /// - A leader is known, and this member has applied all committed entries. Otherwise a serializable read right
    ///   after a restart could return older data than a read before the restart.
    /// - If this member is the leader, it has committed an entry in its term.
    /// - The member list has this member's name and client URLs.
    /// - The corruption check at startup is finished or disabled.
    /// - Authentication is on, if a root password was given.
    /// - After a forced start, the data directory is no longer marked as retired.
    pub fn is_ready(&self) -> bool {
        self.is_caught_up()
            && self.is_published()
            && self.permits_serving()
            && self.requests.root_user.is_none()
            && !self.cluster.is_retired
    }

    fn is_caught_up(&self) -> bool {
        let commit = self.raft.commit_index();
        // A new leader knows the true commit index only once it has committed an entry of its own term.
        let knows = || self.raft.term_at(commit) == Some(self.raft.term());
        // A joining member starts with an empty store.
        let is_founded = self.applier.applied_index() > 0 && self.has_store();
        is_founded
            && self.raft.leader().is_some()
            && (!self.raft.is_leader() || knows())
            && self.applier.applied_index() >= commit.0
    }

    pub fn is_learner(&self) -> bool {
        let member = self.applier.cluster.member(self.options.metadata.member_id);
        member.is_some_and(|member| member.is_learner)
    }

    /// Runs the first part of an event-loop iteration ([`Node::turn`]): prepares WAL writes and peer messages, but
    /// applies no entries. The caller may start those writes and send those messages before it calls `turn`, so that
    /// the disk and the peers need not wait while entries are applied.
    pub fn begin_turn(&mut self, now_ms: u64, messages: &mut Vec<(NodeId, PeerMessage)>) {
        self.now_ms = self.now_ms.max(now_ms);
        self.cluster.first_turn_ms.get_or_insert(self.now_ms);
        self.tick(now_ms);
        self.continue_failover();
        self.advance_raft();
        // These messages may announce a commit, and the process can stall after it has sent them.
        self.date_commits();
        messages.append(&mut self.messages);
        messages.append(&mut self.cluster.interop.relayed);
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
        self.continue_rejoining();
        // Collect the proposals and reads from the steps above, so that they need not wait for the next turn.
        self.advance_raft();
        let applied_term = self.applier.applied_term();
        let history = self.applier.history();
        self.requests.outcome_details.clear();
        self.requests.revisions.clear();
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
        output.refusals.append(&mut self.requests.refusals);
        output.messages.append(&mut self.messages);
        output.messages.append(&mut self.cluster.interop.relayed);
        output.transferred.append(&mut self.snapshots.transferred);
        if let Some(window) = self.schedule_scrub(now_ms) {
            compat::announce_scrub(output, window);
        }
        // After a disarm, NOSPACE may be raised again without waiting for the retry interval.
        if output.notices.contains(&Notice::AlarmsChanged) {
            self.requests.nospace_retry_ms = 0;
            self.forget_reported_fork();
        }
        self.assert_invariants();
        Ok(())
    }

    /// Checks what must hold after each turn. Its time does not depend on the load, and stays on in release builds.
    fn assert_invariants(&self) {
        let applied = self.applier.applied_index();
        assert!(applied <= self.raft.commit_index().0, "only committed entries are applied");
        assert!(
            self.applier.store.durable_mark() <= applied,
            "a checkpoint has only applied entries"
        );
        assert!(
            self.applier.applied_term() <= self.raft.term().0,
            "no entry is from a future term"
        );
        self.log.assert_invariants();
        self.snapshots.assert_invariants(self.has_store());
        self.integrity.assert_invariants(self.raft.id());
        self.cluster.assert_invariants(applied, self.raft.commit_index());
        // Raft goes on from a snapshot before its store is in place.
        if self.snapshots.incoming.is_none() {
            self.requests.assert_invariants(applied);
        }
        if let Some(backup) = &self.backup {
            backup.assert_invariants(applied);
        }
    }

    /// The time by which the event loop has to call `Node::turn` again, even if no message or I/O result arrives.
    pub fn next_deadline(&self, now_ms: u64) -> u64 {
        // No I/O completion will announce this work, so the driver must not sleep.
        if self.can_apply()
            || self.integrity.hash_check.is_busy()
            || self.compares_old_store()
            || self.is_sending()
            || self.has_read()
        {
            return now_ms;
        }
        let mut deadline = self.next_tick_ms.min(self.background_deadline(now_ms));
        let leases = self.next_expiry_ms(now_ms);
        let campaign = self.cluster.failover.as_ref().map(|failover| failover.campaign_ms);
        for other in
            [self.background.compactor.next_deadline(), leases, self.log.space.retry_ms, campaign]
        {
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
        if self.log.pending_batches.is_empty() && !knows_alone {
            self.raft.save_commit();
        }
        self.ask_whether_removed();
        self.log_missing_majority();
        self.check_copies();
        self.check_strangers();
        self.settle_difference();
        self.compare_received_stores();
        self.recheck_damage();
        self.continue_replacement();
        self.transfer_if_damaged();
        self.serve_store_requests();
        self.renew_status();
    }

    fn advance_raft(&mut self) {
        // The history marker must precede every request of a new cluster.
        self.mark_new_history();
        while let Some(ready) = self.raft.ready() {
            if let Some(persist) = ready.persist {
                match &mut self.snapshots.incoming {
                    Some(incoming) if incoming.is_installing() && !incoming.is_requested() => {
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
                self.cluster.appends.rejected +=
                    u64::from(matches!(message.body, raft::Body::AppendRejected { .. }));
                match message.body {
                    // Raft only asks for a snapshot. The `snapshot` module transfers the data.
                    raft::Body::Snapshot { .. } => self.want_snapshot(message.to),
                    _ if self.withholds_grant(&message) => {}
                    _ => self.messages.push((message.to, PeerMessage::Raft(message))),
                }
            }
            self.load_for_replay(&ready.committed);
            self.requests.backlog.add(&ready.committed, self.now_ms);
            self.requests.committed.extend(ready.committed);
            self.requests.lost_reads.extend(ready.lost_reads);
            self.requests.reads.extend(ready.read_states.iter().map(|read| (read.ctx, read.index)));
        }
    }

    /// Number of committed entries that are waiting to be applied.
    pub fn unapplied(&self) -> usize {
        self.requests.committed.len()
    }
}
