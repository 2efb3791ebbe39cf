//! The other members: who they are, who leads, and what their releases support.

mod attributes;
pub(super) mod autopilot;
pub(super) mod etcd_interop;
pub(super) mod failover;
mod flow_control;
pub(super) mod leadership;
pub(super) mod learner_records;
pub(super) mod level;
pub(super) mod log_lines;
pub(super) mod members;
pub(super) mod peers;
mod rejoining;
pub(super) mod versions;

use std::collections::BTreeSet;

use crate::apply::terms::Committed;
use crate::raft::{LogIndex, NodeId};
use autopilot::Autopilot;
use etcd_interop::EtcdInterop;
use failover::Failover;
use flow_control::FlowControl;
use leadership::Leadership;
use peers::{AppendCounts, ContactPeriod};
use rejoining::Rejoining;

/// What this member knows of the others, besides the replicated member list.
pub(super) struct ClusterState {
    pub leadership: Leadership,
    pub failover: Option<Failover>,
    /// After being deposed as leader, this member expects a new leader until this time.
    deposed_until_ms: u64,
    /// The earliest time at which this leader may again transfer leadership because of its disk or its store.
    next_handover_ms: u64,
    /// The earliest time at which to log again that too few voters run.
    next_majority_log_ms: u64,
    /// When each peer was last heard from.
    heard: Vec<ContactPeriod>,
    /// Members that could not be reached and have not been heard from since.
    unreached: Vec<NodeId>,
    /// Members that run a ringd release before 0.3.0.
    pub older: BTreeSet<NodeId>,
    /// Members with an open peer connection, and the time at which it was established.
    linked: Vec<(NodeId, u64)>,
    pub appends: AppendCounts,
    flow: FlowControl,
    pub interop: EtcdInterop,
    autopilot: Autopilot,
    /// Index of the last member removal that was applied since startup.
    last_removal: LogIndex,
    /// Index of the last entry that `--force-new-cluster` has appended. No store checkpoint is written until this entry
    /// is durable in the WAL. Otherwise, after a crash, the store would contain an entry that no log ever had.
    pub forced_to: LogIndex,
    before_force: Committed,
    /// See `Node::set_retired`.
    pub is_retired: bool,
    /// Another member has reported that this member was removed from the cluster.
    pub is_removal_confirmed: bool,
    /// The time of the first turn. Until then the member has read its log, and could hear no leader.
    pub first_turn_ms: Option<u64>,
    /// The earliest time at which to propose this member's name and client URLs again.
    publish_retry_ms: u64,
    has_proposed_attributes: bool,
    rejoining: Rejoining,
    /// A peer has sent entries that this release cannot decode, and the error has been logged.
    logged_undecodable_entries: bool,
}

impl ClusterState {
    pub fn new(now_ms: u64) -> ClusterState {
        ClusterState {
            leadership: Leadership { since_ms: now_ms, ..Leadership::default() },
            failover: None,
            deposed_until_ms: 0,
            next_handover_ms: now_ms,
            next_majority_log_ms: 0,
            heard: Vec::new(),
            unreached: Vec::new(),
            older: BTreeSet::new(),
            linked: Vec::new(),
            appends: AppendCounts::default(),
            flow: FlowControl::default(),
            interop: EtcdInterop::default(),
            autopilot: Autopilot::default(),
            last_removal: LogIndex(0),
            forced_to: LogIndex(0),
            before_force: Committed::default(),
            is_retired: false,
            is_removal_confirmed: false,
            first_turn_ms: None,
            publish_retry_ms: 0,
            has_proposed_attributes: false,
            rejoining: Rejoining::default(),
            logged_undecodable_entries: false,
        }
    }

    pub fn assert_invariants(&self, applied: u64, commit: LogIndex) {
        assert!(self.last_removal.0 <= applied, "a removal counts once it is applied");
        assert!(self.before_force.index <= commit.0, "a forced start keeps all committed entries");
    }
}
