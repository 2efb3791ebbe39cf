//! The leader's view of one follower's log.
//!
//! Invariant: `0 <= matched < next`. Entries up to `matched` are durable on the follower. Entries between `matched` and
//! `next` are in flight or only assumed to be there.
//!
//! - *Probe*: the point where the logs match is unknown. One `Append` is sent per response or heartbeat.
//! - *Replicate*: that point is known. `Append`s are pipelined, up to the `Inflight` window.
//! - *Snapshot*: the entries that the follower needs are compacted. No `Append` is sent until the snapshot has arrived
//!   or failed.

use std::collections::VecDeque;

use super::lag::MaxLag;
use super::types::{LogIndex, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgressState {
    Probe {
        /// A probe is in flight. The next one waits for its response or for a heartbeat response.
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
    /// The commit index in the last `Append`. Another `Append` is sent when the leader's commit index exceeds it.
    pub(super) sent_commit: LogIndex,
    /// Whether the follower has responded since the last CheckQuorum.
    pub(super) is_recently_active: bool,
    /// The tick at which the follower last responded.
    pub(super) heard_ticks: u64,
    /// The follower's maximum recent lag.
    pub(super) max_lag: MaxLag,
    /// The latest ReadIndex round that the follower has confirmed.
    pub(super) confirmed_round: u64,
    /// A heartbeat response showed that the follower is behind. Send an `Append`, even an empty one, to detect whether
    /// an earlier one was lost.
    pub(super) needs_append: bool,
    /// Limits `needs_append` to once per timed heartbeat, because heartbeats for reads are much more frequent.
    pub(super) may_force_append: bool,
}

impl Progress {
    /// Starts in the probe state. `ticks` is the current time, which counts as the follower's last response.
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

    /// Returns to probing after a snapshot transfer has succeeded or failed. The follower's next response shows whether
    /// it installed the snapshot.
    pub(super) fn snapshot_finished(&mut self, index: LogIndex, arrived: bool) {
        self.become_probe();
        // Wait for a heartbeat response before probing, so that a failing transfer is not restarted in a tight loop.
        self.state = ProgressState::Probe { sent: true };
        if arrived {
            self.next = self.matched.max(index).next();
        }
    }

    /// Records an acknowledgement up to `matched`. Returns whether the match index advanced.
    pub(super) fn accept(&mut self, matched: LogIndex) -> bool {
        // Acknowledgements may arrive out of order, so neither index may move back.
        self.next = self.next.max(matched.next());
        self.inflight.free_up_to(matched);
        let has_changed = matched > self.matched;
        self.matched = self.matched.max(matched);
        has_changed
    }

    /// Handles the rejection of the `Append` after `prev`; `hint` is the last index where the logs could match. Returns
    /// false if the rejection is stale.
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

    /// Frees the oldest slot of the window, because its acknowledgement may have been lost.
    pub(super) fn free_first(&mut self) {
        if let Some((_, bytes)) = self.sent.pop_front() {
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
    fn rejections_lower_next_index_but_not_below_match_index() {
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
    fn inflight_window_limits_count_and_bytes_until_acknowledged() {
        let mut inflight = Inflight::default();
        assert!(!inflight.is_full(2, 0));
        inflight.add(LogIndex(5), 700);
        assert!(inflight.is_full(2, 700) && !inflight.is_full(2, 701));
        inflight.add(LogIndex(9), 1);
        assert!(inflight.is_full(2, 9999));
        inflight.free_up_to(LogIndex(8));
        assert_eq!((inflight.count(), inflight.bytes()), (1, 1));
        inflight.free_first();
        inflight.free_first();
        assert_eq!((inflight.count(), inflight.bytes()), (0, 0));
    }

    #[test]
    fn next_index_moves_past_snapshot_only_if_it_arrived() {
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
