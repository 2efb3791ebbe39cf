//! Tracks the last time at which this member is proven to have led the cluster.
//!
//! A leader may be paused or cut off, and be replaced without knowing it. So no object claims a later time than the
//! proven one, and pruning counts back from that time. Otherwise a stale state would hide the uploads of a successor.

use crate::node::Node;

/// The time between two proofs while the log grows, and while it does not.
const BUSY_MS: u64 = 100;
const IDLE_MS: u64 = 1_000;
/// The longest time after a proof for which this member's times are trusted.
const SUCCESSOR_MS: u64 = 500;

/// A time by both clocks. The monotonic one stands still while the machine is suspended.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    ms: u64,
    unix_ms: u64,
}

impl Moment {
    fn now(node: &Node) -> Moment {
        Moment { ms: node.now_ms, unix_ms: node.unix_ms() }
    }
}

#[derive(Default)]
pub(super) struct Leadership {
    proven: Moment,
    /// The monotonic time of the proof at the last call of [`Leadership::take_gap_ms`].
    taken_ms: u64,
    /// The last turn in which this member did not lead.
    followed: Moment,
    /// The linearizable read that is on its way. It proves the time of its request.
    read: Option<u64>,
    /// When the last read was requested, and the applied index at that time.
    requested: (Moment, u64),
}

impl Leadership {
    /// Notes what is proven without a read.
    pub fn observe(&mut self, node: &Node) {
        if !node.raft.is_leader() {
            self.followed = Moment::now(node);
        } else if node.raft.configuration().is_sole_voter(node.raft.id()) {
            self.proven = Moment::now(node);
        } else if node.applier.applied_term() == node.raft.term().0 {
            // A majority has accepted an entry that was sent after that turn.
            self.proven = self.proven.max(self.followed);
        }
    }

    /// Requests a read if one is due, or if an object `waits` for it. Returns whether it has.
    pub fn renew(&mut self, node: &mut Node, waits: bool) -> bool {
        let (Moment { ms: requested_ms, .. }, index) = self.requested;
        let interval_ms = if node.raft.last_index().0 > index { BUSY_MS } else { IDLE_MS };
        // A read that has failed is not repeated at once.
        let is_due =
            node.now_ms >= requested_ms + interval_ms || (waits && self.proves(requested_ms));
        let asks =
            is_due && self.read.is_none() && node.raft.is_leader() && !self.proves(node.now_ms);
        if asks {
            self.requested = (Moment::now(node), node.applier.applied_index());
            self.read = Some(node.read());
        }
        asks
    }

    /// Takes the result of a linearizable read. Returns false if another part has requested it.
    pub fn read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        let is_own = self.read.take_if(|own| *own == read).is_some();
        if is_own && is_confirmed {
            self.proven = self.proven.max(self.requested.0);
        }
        is_own
    }

    /// How far the proof has advanced since the last call, and its monotonic time.
    pub fn take_gap_ms(&mut self) -> (u64, u64) {
        (self.proven.ms - std::mem::replace(&mut self.taken_ms, self.proven.ms), self.proven.ms)
    }

    /// The proven time since the monotonic time `ms`.
    pub fn proven_since(&self, ms: u64) -> u64 {
        self.proven.ms.saturating_sub(ms)
    }

    /// The age of the last proof at the monotonic time `now_ms`, if the next one is overdue. Otherwise 0.
    pub fn overdue_ms(&self, now_ms: u64) -> u64 {
        let age_ms = now_ms.saturating_sub(self.proven.ms);
        if age_ms > IDLE_MS + 2 * BUSY_MS { age_ms } else { 0 }
    }

    /// Whether the monotonic time `ms` is proven.
    pub fn proves(&self, ms: u64) -> bool {
        ms <= self.proven.ms
    }

    /// The proven time as a Unix time. It follows a wall clock that is set back, but not one that jumps ahead.
    pub fn unix_ms(&self, node: &Node) -> u64 {
        self.proven.unix_ms.min(node.unix_ms().saturating_sub(node.now_ms - self.proven.ms))
    }

    /// The Unix time after which another member may have led. A refused connection starts an election at once, so a
    /// long election timeout gives no more time.
    pub fn successor_ms(&self, node: &Node) -> u64 {
        self.unix_ms(node) + (node.options.election_ms / 2).min(SUCCESSOR_MS)
    }
}
