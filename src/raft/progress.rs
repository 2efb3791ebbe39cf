//! The leader's view of one follower's log.
//!
//! Invariant: `0 <= matched < next`. Entries up to `matched` are durable on the follower. Entries between `matched` and
//! `next` are in flight or only assumed to be there.
//!
//! - *Probe*: the point where the logs match is unknown. One `Append` is sent per response, and an empty one per heartbeat.
//! - *Replicate*: that point is known. `Append`s are pipelined, up to the `Inflight` window.
//! - *Snapshot*: the entries that the follower needs are compacted. No `Append` is sent until the snapshot has arrived
//!   or failed.

use std::collections::VecDeque;

use super::lag::MaxLag;
use super::types::{LogIndex, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgressState {
    Probe {
        /// Whether the leader is waiting for the response to an `Append` that tests where the follower's log matches
        /// its own. While this is true, the leader sends the follower no further entries. A heartbeat response causes
        /// an empty `Append`.
        sent: bool,
    },
    Replicate,
    Snapshot {
        index: LogIndex,
    },
}

pub(super) struct Progress {
    pub(super) id: NodeId,
    pub(super) matched: LogIndex,
    pub(super) next: LogIndex,
    pub(super) state: ProgressState,
    pub(super) inflight: Inflight,
    /// The commit index that the leader put into its last `Append` to this follower. When the commit index rises above
    /// this value, the leader sends another `Append` to announce it.
    pub(super) sent_commit: LogIndex,
    /// Whether the follower has responded since the leader last checked that a quorum is reachable (CheckQuorum).
    pub(super) is_recently_active: bool,
    /// The tick at which the follower last responded.
    pub(super) heard_ticks: u64,
    /// The highest recent replication lag of this follower, in ticks.
    pub(super) max_lag: MaxLag,
    /// The highest heartbeat sequence number that the follower has echoed in a response. A linearizable read is
    /// confirmed once a quorum has echoed a number that was first sent after the read arrived.
    pub(super) confirmed_round: u64,
    /// Set when the follower answers a heartbeat while it still has unacknowledged entries. The leader then sends an
    /// `Append`, even an empty one, to detect whether an earlier `Append` was lost.
    pub(super) needs_append: bool,
    /// Whether the follower's next heartbeat response may make the leader send an extra `Append`, to detect lost ones.
    /// The flag limits these extra `Append`s to one per heartbeat interval: each periodic heartbeat sets it, and using
    /// it clears it. Without the limit, each of the frequent heartbeats for linearizable reads would cause an `Append`.
    pub(super) may_force_append: bool,
}

impl Progress {
    /// Creates the leader's record of follower `id`, in the `Probe` state: it is not yet known where the logs match.
    /// `ticks` is the current time, and is recorded as the time of the follower's last response.
    pub(super) fn new(id: NodeId, next: LogIndex, ticks: u64) -> Progress {
        Progress {
            id,
            matched: LogIndex(0),
            next,
            state: ProgressState::Probe { sent: false },
            inflight: Inflight::default(),
            sent_commit: LogIndex(0),
            is_recently_active: false,
            heard_ticks: ticks,
            max_lag: MaxLag::default(),
            confirmed_round: 0,
            needs_append: false,
            may_force_append: false,
        }
    }

    pub(super) fn heard(&mut self, ticks: u64) {
        self.is_recently_active = true;
        self.heard_ticks = ticks;
    }

    pub(super) fn become_probe(&mut self) {
        self.next = self.matched.next();
        self.state = ProgressState::Probe { sent: false };
        self.inflight.clear();
    }

    pub(super) fn become_replicate(&mut self) {
        self.next = self.matched.next();
        self.state = ProgressState::Replicate;
        self.inflight.clear();
    }

    pub(super) fn become_snapshot(&mut self, index: LogIndex) {
        self.state = ProgressState::Snapshot { index };
        self.inflight.clear();
    }

    pub(super) fn pending_snapshot(&self) -> Option<LogIndex> {
        match self.state {
            ProgressState::Snapshot { index } => Some(index),
            ProgressState::Probe { .. } | ProgressState::Replicate => None,
        }
    }

    /// Moves the follower back to the `Probe` state after the transfer of the snapshot at `index` has ended. `arrived`
    /// is whether the transfer succeeded. The follower's next response shows whether it installed the snapshot.
    pub(super) fn snapshot_finished(&mut self, index: LogIndex, arrived: bool) {
        self.become_probe();
        // Wait for a heartbeat response before probing, so that a failing transfer is not restarted in a tight loop.
        self.state = ProgressState::Probe { sent: true };
        if arrived {
            self.next = self.matched.max(index).next();
        }
    }

    /// Records that the follower has acknowledged the entries up to `matched`. Returns whether its match index
    /// advanced.
    pub(super) fn accept(&mut self, matched: LogIndex) -> bool {
        // Acknowledgements may arrive out of order, so neither index may move back.
        self.next = self.next.max(matched.next());
        self.inflight.free_up_to(matched);
        let has_changed = matched > self.matched;
        self.matched = self.matched.max(matched);
        has_changed
    }

    /// Lowers the next index to send to this follower, after the follower has rejected an `Append`. `prev` is the index
    /// just before the rejected entries. `hint` is the last index at which the logs could match. Returns false if the
    /// rejection is outdated and was ignored.
    pub(super) fn reject(&mut self, prev: LogIndex, hint: LogIndex) -> bool {
        // The follower has since acknowledged `prev`, so this rejection was delayed.
        if prev <= self.matched {
            return false;
        }
        match self.state {
            ProgressState::Replicate => {
                // The appends after the rejected one will fail too, so stop pipelining.
                self.become_probe();
                true
            }
            ProgressState::Probe { .. } => {
                // Only one probe is outstanding. A rejection of any other index belongs to an earlier one.
                if self.next.prev() != prev {
                    return false;
                }
                // Go back at least one entry, further if the hint allows, but never into the acknowledged part.
                self.next = prev.min(hint.next()).max(self.matched.next());
                self.state = ProgressState::Probe { sent: false };
                true
            }
            ProgressState::Snapshot { .. } => false,
        }
    }
}

/// The window of sent but unacknowledged `Append`s: the last index and size of each, oldest first.
#[derive(Default)]
pub(super) struct Inflight {
    sent: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

impl Inflight {
    pub(super) fn add(&mut self, last: LogIndex, bytes: usize) {
        self.sent.push_back((last, bytes));
        self.bytes += bytes;
    }

    pub(super) fn free_up_to(&mut self, matched: LogIndex) {
        while let Some((_, bytes)) = self.sent.pop_front_if(|(last, _)| *last <= matched) {
            self.bytes -= bytes;
        }
    }

    fn clear(&mut self) {
        self.sent.clear();
        self.bytes = 0;
    }

    pub(super) fn is_full(&self, count_max: usize, bytes_max: usize) -> bool {
        self.sent.len() >= count_max || (self.bytes >= bytes_max && !self.sent.is_empty())
    }

    pub(super) fn count(&self) -> usize {
        self.sent.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probing(matched: u64, next: u64) -> Progress {
        let mut progress = Progress::new(NodeId(2), LogIndex(next), 0);
        progress.matched = LogIndex(matched);
        progress
    }

    #[test]
    fn rejected_appends_lower_next_index_but_not_below_match_index() {
        let mut progress = probing(3, 20);
        assert!(progress.reject(LogIndex(19), LogIndex(12)));
        assert_eq!(progress.next, LogIndex(13));
        // A stale rejection of an earlier probe.
        assert!(!progress.reject(LogIndex(19), LogIndex(5)));
        // A hint beyond the rejected index must not advance `next`.
        assert!(progress.reject(LogIndex(12), LogIndex(18)));
        assert_eq!(progress.next, LogIndex(12));
        assert!(progress.reject(LogIndex(11), LogIndex(0)));
        assert_eq!(progress.next, LogIndex(4));
        assert!(!progress.reject(LogIndex(3), LogIndex(0)));
        assert_eq!(progress.next, LogIndex(4));
    }

    #[test]
    fn unacknowledged_appends_are_limited_in_number_and_bytes() {
        let mut inflight = Inflight::default();
        assert!(!inflight.is_full(2, 0));
        inflight.add(LogIndex(5), 700);
        assert!(inflight.is_full(2, 700) && !inflight.is_full(2, 701));
        inflight.add(LogIndex(9), 1);
        assert!(inflight.is_full(2, 9999));
        inflight.free_up_to(LogIndex(8));
        assert_eq!((inflight.count(), inflight.bytes()), (1, 1));
        inflight.free_up_to(LogIndex(9));
        assert_eq!((inflight.count(), inflight.bytes()), (0, 0));
    }

    #[test]
    fn next_index_moves_past_snapshot_only_if_the_transfer_succeeded() {
        for (arrived, next) in [(true, 51), (false, 4)] {
            let mut progress = probing(3, 4);
            progress.become_snapshot(LogIndex(50));
            assert!(!progress.reject(LogIndex(10), LogIndex(9)));
            progress.snapshot_finished(LogIndex(50), arrived);
            assert_eq!(progress.next, LogIndex(next));
            assert_eq!(progress.state, ProgressState::Probe { sent: true });
        }
    }
}
