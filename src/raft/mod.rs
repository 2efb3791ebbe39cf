//! The Raft state machine of one member. Names follow the paper (Ongaro, Ousterhout 2014) and Ongaro's thesis.
//!
//! The caller drives it: calls and messages go in, and [`Raft::ready`] returns the work to do. One event-loop iteration
//! is
//!
//! ```text
//! tick / step / propose / read_index / ...   any number of them
//! while let Some(ready) = raft.ready() {
//!     give ready.persist to the disk         do not wait: persisted(token) when it is durable
//!     send ready.messages                    at once, in this order
//!     apply ready.committed, applied(index)  a configuration change, which is always the last:
//!                                            apply_conf_change or skip_conf_change instead
//!     serve ready.read_states                when applied >= their index
//! }
//! ```
//!
//! **The durability contract.** Some messages promise that data is on this member's disk: votes, vote requests (they
//! state the local log and term), and append acknowledgements. `ready` returns these only after the caller has reported
//! the matching [`Persist`] to [`Raft::persisted`]. The leader's own log counts towards a commit under the same rule.
//! Nothing else waits for the disk: not heartbeats, appends, or leadership confirmations for reads. The caller sends
//! messages as soon as it gets them, so it cannot get the order wrong.
//!
//! Invariants, each asserted or checked by the tests after every step: the five properties of figure 3 in the paper;
//! terms never decrease; a member votes once per term; an entry is committed only when it is durable on a quorum; a
//! committed entry is never truncated.
//!
//! PreVote and CheckQuorum are always on. There are no lease reads: every read is confirmed by a round of heartbeats.
//! Known limitation: if a partial partition leaves only one member connected to a quorum, and its log is older than the
//! others', no leader can be elected.
//!
//! This module deliberately uses no files, sockets, clocks, threads or other parts of this crate. It does not know what
//! entries mean or how snapshots are transferred.

mod check;
mod codec;
mod compacted_terms;
mod config;
mod configuration;
mod election;
mod error;
mod lag;
mod log;
mod message;
mod progress;
mod quorum;
mod random;
mod read_back;
mod read_index;
mod ready;
mod reconfigure;
mod replication;
#[cfg(test)]
mod sim;
mod snapshot;
mod status;
mod step;
#[cfg(test)]
mod tests;
mod transfer;
mod types;

use bytes::Bytes;
use smallvec::SmallVec;

pub use config::{Config, limits};
pub use configuration::{ChangeStep, ConfChange, Configuration, MEMBERS_MAX, NodeSet, Transition};
pub use error::{
    ConfChangeError, ProposeConfChangeError, ProposeError, ReadError, RestoreError, StepError,
    TransferError,
};
pub use message::{Body, Message, SnapshotMeta};
pub use ready::{Persist, ReadState, Ready};
pub use status::{Mark, MemberStatus, Replication, Status};
pub use types::{
    Entry, EntryKind, HardState, LogIndex, LogPosition, NodeId, Role, SoftState, Term, Token,
};

use lag::Timeline;
use log::Log;
use progress::Progress;
use random::Random;
use read_index::Reads;
use ready::Durability;
use status::Marks;
use transfer::Transfer;

pub struct Raft {
    config: Config,
    random: Random,
    marks: Marks,

    // The state of figure 2 in the paper, and the leader as far as known.
    term: Term,
    vote: Option<NodeId>,
    log: Log,
    role: Role,
    leader: Option<NodeId>,
    /// The configuration in effect. A change takes effect when applied, not when appended; `reconfigure.rs` explains
    /// why that is safe.
    configuration: Configuration,

    // Time, in ticks.
    ticks: u64,
    /// On a follower or candidate: ticks since it last heard from the leader or restarted its election timer. On the
    /// leader: ticks since it last checked that a quorum is responding (CheckQuorum).
    election_elapsed: u32,
    election_timeout: u32,
    heartbeat_elapsed: u32,

    // Elections.
    votes: SmallVec<[(NodeId, bool); 8]>,
    is_campaign_wanted: bool,

    // Leader state.
    /// Replication progress of the other members.
    progress: Vec<Progress>,
    /// The index of this leader's first entry in its term. The leader's commit index may be stale until that entry is
    /// committed.
    term_start: LogIndex,
    /// No new configuration change may be proposed until this index is applied.
    pending_conf_index: LogIndex,
    uncommitted_bytes: usize,
    transfer: Option<Transfer>,
    /// Set on a leader that is no longer a voter: it steps down once this index is committed.
    steps_down_after: Option<LogIndex>,
    is_heartbeat_due: bool,
    timeline: Timeline,
    /// Whether the caller can supply compacted entries by reading them from disk. If not, a follower that needs
    /// compacted entries gets a snapshot.
    reads_back: bool,

    // Follower state.
    /// On a follower: the index up to which its log is known to match the leader's.
    matched: LogIndex,
    /// On a follower: the highest log index that it has acknowledged to the leader.
    acknowledged: LogIndex,
    is_ack_due: bool,
    responds_to_next_append: bool,

    reads: Reads,
    durability: Durability,

    // Output for the next `ready`.
    messages: Vec<Message>,
    last_soft_state: SoftState,
    /// The index of a configuration change that `ready` has returned and the caller has not yet applied or skipped.
    open_conf_change: Option<LogIndex>,
    /// A snapshot received from the leader that the caller must install. It is kept here until the next `ready` returns
    /// it.
    unhanded_snapshot: Option<SnapshotMeta>,
}

impl Raft {
    /// Creates a member from its persisted state. `log_start` is the position just before `entries`, and
    /// `configuration` is the one in effect at `applied`. All members of a new cluster start with the same
    /// configuration. A joining member starts with an empty configuration, `HardState::default()` and an empty log.
    ///
    /// A new cluster should use a `log_start` above 0. A member that joins later then gets a snapshot, and with it the
    /// initial configuration, which is not in the log.
    pub fn new(
        config: Config,
        hard_state: HardState,
        configuration: Configuration,
        log_start: (LogIndex, Term),
        entries: Vec<Entry>,
        applied: LogIndex,
    ) -> Result<Raft, RestoreError> {
        if let Some(what) = config.complaint() {
            return Err(RestoreError::Config { what });
        }
        if let Some(what) = configuration.complaint() {
            return Err(RestoreError::Configuration { what });
        }
        let start = LogPosition { index: log_start.0, term: log_start.1 };
        let HardState { term, vote, commit } = hard_state;
        // If the log starts in a later term than the hard state, adopt that term. Any saved vote belongs to an earlier
        // one.
        let (term, vote) = if start.term > term { (start.term, None) } else { (term, vote) };
        let log = Log::restore(start, entries, commit, applied, term)?;

        // Members that are given the same seed must still draw different timeouts.
        let mut random = Random::of(config.seed, [config.id.0, config.incarnation]);
        let election_timeout = election::random_timeout(&mut random, config.election_ticks);
        Ok(Raft {
            random,
            marks: Marks::default(),
            term,
            vote,
            role: Role::Follower,
            leader: None,
            configuration,
            ticks: 0,
            election_elapsed: 0,
            election_timeout,
            heartbeat_elapsed: 0,
            votes: SmallVec::new(),
            is_campaign_wanted: false,
            progress: Vec::new(),
            term_start: LogIndex(0),
            pending_conf_index: LogIndex(0),
            uncommitted_bytes: 0,
            transfer: None,
            steps_down_after: None,
            is_heartbeat_due: false,
            timeline: Timeline::default(),
            reads_back: false,
            // Only the committed part of the log is known to match the leader's.
            matched: log.commit(),
            acknowledged: log.commit(),
            is_ack_due: false,
            responds_to_next_append: false,
            reads: Reads::default(),
            durability: Durability::new(hard_state),
            messages: Vec::new(),
            last_soft_state: SoftState { role: Role::Follower, term, leader: None },
            open_conf_change: None,
            unhanded_snapshot: None,
            log,
            config,
        })
    }

    /// Advances Raft's clock by one tick. A caller that has missed ticks calls this once for each of them. It must then
    /// also deliver the waiting peer messages (with `step`) at least once every `election_ticks` ticks.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.expire_forwarded_reads();
        if self.role == Role::Leader { self.tick_leader() } else { self.tick_election() }
    }

    fn tick_leader(&mut self) {
        self.heartbeat_elapsed += 1;
        if self.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.heartbeat_elapsed = 0;
            // Only set a flag, so that many ticks in a row cause one heartbeat.
            self.is_heartbeat_due = true;
        }
        self.tick_lags();
        self.tick_transfer();
        // An aborted transfer may have unblocked this, without anything being applied.
        self.maybe_leave_joint();
        // Last, because it may end the leadership that the steps above assume.
        self.election_elapsed += 1;
        if self.election_elapsed >= self.config.election_ticks {
            self.election_elapsed = 0;
            self.check_quorum();
        }
    }

    /// Appends an entry on the leader. `ready` returns it once it is committed; a leader change may drop it.
    pub fn propose(&mut self, data: Bytes) -> Result<LogIndex, ProposeError> {
        self.check_can_propose(data.len())?;
        Ok(self.append_entry(EntryKind::Normal, data))
    }

    /// Appends both entries, or none. Returns the index of the second one.
    pub(crate) fn propose_pair(
        &mut self,
        first: Bytes,
        second: Bytes,
    ) -> Result<LogIndex, ProposeError> {
        self.check_can_propose(first.len() + Entry::OVERHEAD_BYTES + second.len())?;
        self.append_entry(EntryKind::Normal, first);
        Ok(self.append_entry(EntryKind::Normal, second))
    }

    /// Reports that the caller has applied all entries up to `index`.
    pub fn applied(&mut self, index: LogIndex) {
        if let Some(open) = self.open_conf_change {
            assert!(
                index < open,
                "the configuration change at {open} was neither applied nor skipped"
            );
        }
        self.log.apply_to(index);
        self.after_applying();
    }

    fn after_applying(&mut self) {
        // Both may have been waiting for a configuration change to be applied.
        self.maybe_leave_joint();
        self.campaign_if_wanted();
    }

    /// Drops entries up to `index` from memory, as far as they are applied and durable. Returns the index up to which
    /// the caller may also delete entries from disk, once its applied state is durable.
    ///
    /// A follower that is receiving a snapshot will need the entries after that snapshot. They stay in memory, unless
    /// the caller can supply them from disk (`set_reads_back`) or the log exceeds `log_bytes_max`.
    pub fn compact(&mut self, index: LogIndex) -> LogIndex {
        let mut index = index;
        if !self.reads_back && self.log.bytes() <= self.config.log_bytes_max {
            index = self
                .progress
                .iter()
                .filter_map(Progress::pending_snapshot)
                .fold(index, LogIndex::min);
        }
        self.log.compact(index);
        // While a snapshot is being installed, the log's start is not durable yet, and a crash needs the old entries.
        self.log.start().index.min(self.log.persisted())
    }

    pub fn id(&self) -> NodeId {
        self.config.id
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub fn commit_index(&self) -> LogIndex {
        self.log.commit()
    }

    pub fn applied_index(&self) -> LogIndex {
        self.log.applied()
    }

    /// The index of the last entry that was dropped from memory. The in-memory log begins just after it.
    pub fn start_index(&self) -> LogIndex {
        self.log.start().index
    }

    pub fn last_index(&self) -> LogIndex {
        self.log.last().index
    }

    /// The last index that is durable on this member.
    pub fn persisted_index(&self) -> LogIndex {
        self.log.persisted()
    }

    /// The configuration in effect on this member.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The term of the entry at `index`, or `None` if it is compacted or beyond the end of the log.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term(index)
    }

    /// The total size in bytes of the log entries held in memory. `compact` reduces it.
    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    fn send(&mut self, to: NodeId, body: Body) {
        self.messages.push(Message { from: self.config.id, to, term: self.term, body });
    }

    fn mark(&mut self, mark: Mark) {
        self.marks.count(mark);
    }

    fn progress_of(&mut self, id: NodeId) -> Option<&mut Progress> {
        self.progress.iter_mut().find(|progress| progress.id == id)
    }
}
