//! The trace of a run: a hash of all events, which must be equal for two runs of a seed, and the most recent events for
//! debugging a failed seed.

use std::collections::VecDeque;

use ringd::node::{PeerMessage, SnapshotMessage};
use ringd::raft::Body;

use crate::params::Fault;
use crate::random::Digest;

/// Number of most recent simulator events, of any kind, that are kept to be printed when a run fails.
const KEPT: usize = 200;
/// Number of most recent client requests, responses, faults, starts and stops that are kept in a separate list, to be
/// printed when a run fails.
const LANDMARKS: usize = 60;

#[derive(Clone, Copy, Debug)]
pub enum What {
    Turn { term: u64, commit: u64, applied: u64, leads: bool },
    Deliver { from: u64, kind: &'static str, term: u64 },
    Lost { from: u64, kind: &'static str },
    LogDone,
    StoreDone,
    Asked { client: u64, op: u64 },
    Said { client: u64, bytes: usize },
    Fault(Fault),
    Start { incarnation: u64, applied: u64 },
    Stop,
    Heal,
}

impl What {
    fn is_landmark(self) -> bool {
        use What::{Asked, Fault, Heal, Said, Start, Stop};
        matches!(self, Asked { .. } | Said { .. } | Fault(_) | Start { .. } | Stop | Heal)
    }
}

/// A trace entry: the time, the member ID and what happened.
type Event = (u64, u64, What);

pub struct Trace {
    pub hash: Digest,
    pub events: u64,
    kept: VecDeque<Event>,
    landmarks: VecDeque<Event>,
    kept_max: usize,
}

impl Trace {
    pub fn new() -> Trace {
        let (kept, landmarks) = Default::default();
        let kept_max = crate::runs::setting("SIM_EVENTS").unwrap_or(KEPT);
        Trace { hash: Digest::EMPTY, events: 0, kept, landmarks, kept_max }
    }

    /// Adds an event that happened on `member` to the run's hash and to the list of recent events.
    pub fn note(&mut self, now_us: u64, member: u64, what: What) {
        self.events += 1;
        let hash = self.hash.word(now_us).word(member);
        self.hash = match what {
            What::Turn { term, commit, applied, leads } => {
                hash.word(term).word(commit << 1 | u64::from(leads)).word(applied)
            }
            What::Deliver { from, kind, term } => hash.word(from).word(term).bytes(kind.as_bytes()),
            What::Lost { from, kind } => hash.word(from).bytes(kind.as_bytes()),
            What::Asked { client, op } => hash.word(client).word(op),
            What::Said { client, bytes } => hash.word(client).word(bytes as u64),
            What::Fault(fault) => hash.word(fault as u64),
            What::Start { incarnation, applied } => hash.word(incarnation).word(applied),
            What::LogDone => hash.word(1),
            What::StoreDone => hash.word(2),
            What::Stop => hash.word(3),
            What::Heal => hash.word(4),
        };
        if self.kept.len() >= self.kept_max {
            self.kept.pop_front();
        }
        self.kept.push_back((now_us, member, what));
        if what.is_landmark() {
            if self.landmarks.len() == LANDMARKS {
                self.landmarks.pop_front();
            }
            self.landmarks.push_back((now_us, member, what));
        }
    }

    pub fn print(&self) {
        let print = |event: &Event| {
            let (now_us, member, what) = event;
            eprintln!("{:>12.3} ms  member {member}  {what:?}", *now_us as f64 / 1_000.0);
        };
        eprintln!("the last {} of {} events:", self.kept.len(), self.events);
        self.kept.iter().for_each(print);
        eprintln!("the last client requests, responses and faults:");
        self.landmarks.iter().for_each(print);
    }
}

pub fn kind(message: &PeerMessage) -> &'static str {
    #[allow(unreachable_patterns)]
    match message {
        PeerMessage::Raft(message) => match message.body {
            Body::PreVoteRequest { .. } => "PreVoteRequest",
            Body::PreVoteResponse { .. } => "PreVoteResponse",
            Body::VoteRequest { .. } => "VoteRequest",
            Body::VoteResponse { .. } => "VoteResponse",
            Body::Append { ref entries, .. } if entries.is_empty() => "Append of nothing",
            Body::Append { .. } => "Append",
            Body::AppendAccepted { .. } => "AppendAccepted",
            Body::AppendRejected { .. } => "AppendRejected",
            Body::Heartbeat { .. } => "Heartbeat",
            Body::HeartbeatResponse { .. } => "HeartbeatResponse",
            Body::Snapshot { .. } => "Snapshot",
            Body::TimeoutNow => "TimeoutNow",
            Body::ReadIndex { .. } => "ReadIndex",
            _ => "of Raft",
        },
        PeerMessage::Propose { .. } => "Propose",
        PeerMessage::Refused { .. } => "Refused",
        PeerMessage::LeaseRenew { .. } => "LeaseRenew",
        PeerMessage::LeaseRenewed { .. } => "LeaseRenewed",
        PeerMessage::LeaseTimeToLive { .. } => "LeaseTimeToLive",
        PeerMessage::LeaseTimeToLiveIs { .. } => "LeaseTimeToLiveIs",
        PeerMessage::HashKv { .. } => "HashKv",
        PeerMessage::HashKvIs { .. } => "HashKvIs",
        PeerMessage::Gone => "Gone",
        PeerMessage::History(_) => "History",
        PeerMessage::Checksum { .. } => "Checksum",
        PeerMessage::Damaged { .. } => "Damaged",
        PeerMessage::ChecksumIs { .. } => "ChecksumIs",
        PeerMessage::Snapshot(message) => match message {
            SnapshotMessage::Offer { .. } => "Offer",
            SnapshotMessage::Piece { .. } => "Piece",
            SnapshotMessage::Received { .. } => "Received",
            SnapshotMessage::Complete { .. } => "Complete",
            SnapshotMessage::Over { .. } => "Over",
            SnapshotMessage::Window { .. } => "Window",
            SnapshotMessage::OfferDatabase { .. } | SnapshotMessage::Database { .. } => "Database",
        },
        _ => "Supports",
    }
}
