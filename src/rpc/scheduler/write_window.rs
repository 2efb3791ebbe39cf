//! Keeps the queue of proposals short in time, because no write can pass another one in the log.

use super::Class;
use crate::node::{Applied, DelayLimit};
use crate::rpc::limits::WRITE_WINDOW_COST;

/// The cost that one core handles in a millisecond.
pub const COST_PER_MS: u64 = 1_000_000;
/// A trickle of writes may make up for this much time without any, because a turn under overload takes milliseconds.
const TRICKLE_BURST_MS: u64 = 16;
/// The cost of large and costly writes that may trickle in a millisecond. That is about one pod in two milliseconds.
const COSTLY_TRICKLE_PER_MS: u64 = 4_000;
/// The work of one write holds back the next one for 50 ms at most, because that may belong to another client.
const TRICKLE_WORK_MAX: u64 = 50 * COSTLY_TRICKLE_PER_MS;
/// However late the proposals are, there is room for 500 puts. The upper bound exceeds the cost of all puts that can be open.
const DELAY_LIMIT: DelayLimit = DelayLimit::new(2_000_000..=64_000_000);
/// Without an outcome for this long, the open proposals may be lost, and must not keep others out.
const SILENCE_MS: u64 = 100;

pub struct WriteWindow {
    limit: DelayLimit,
    /// The estimated cost of the proposals that have no outcome yet.
    open: u64,
    /// A leaky bucket: the cost of all proposals, less `COST_PER_MS` for each millisecond up to `last_ms`.
    recent: u64,
    /// The time of the last proposal.
    last_ms: u64,
    /// Each proposal uses up one millisecond. This is the last used one.
    trickle_ms: u64,
    /// The last millisecond that the last costly write has used up, and the same for the last large write.
    costly_trickle_ms: [u64; 2],
}

impl Default for WriteWindow {
    fn default() -> WriteWindow {
        let (open, recent, last_ms, trickle_ms, costly_trickle_ms) = Default::default();
        WriteWindow { limit: DELAY_LIMIT, open, recent, last_ms, trickle_ms, costly_trickle_ms }
    }
}

impl WriteWindow {
    /// Whether another write may be proposed. `is_applying` says that committed entries wait for the processor. If none
    /// do, the proposals wait for a disk or the network, and a full window must not leave the processor idle.
    #[inline]
    pub fn has_room(&self, cost_max: u64, is_applying: bool, now_ms: u64) -> bool {
        let is_silent = || self.limit.changed_ms() + SILENCE_MS < now_ms;
        match is_applying {
            true => self.open < self.limit.get().min(cost_max),
            false if self.open >= self.limit.get() && !is_silent() => false,
            false => self.open < cost_max || self.recent(now_ms) < cost_max,
        }
    }

    /// Call this before the proposal is removed.
    #[inline]
    pub fn note_applied(&mut self, applied: Applied) {
        self.limit.adjust(applied, self.open);
    }

    /// Whether another write keeps the rate below one a millisecond.
    pub fn may_trickle(&self, now_ms: u64) -> bool {
        self.trickle_ms < now_ms
    }

    /// Like [`WriteWindow::may_trickle`], for a large or costly write. Each class has a rate of its own, so that it
    /// delays no other.
    pub fn may_trickle_costly(&self, class: Class, now_ms: u64) -> bool {
        self.costly_trickle_ms[usize::from(class == Class::LargeWrite)] < now_ms
    }

    /// Returns the cost with which the write counts towards the rate of its class.
    pub fn add_costly(&mut self, class: Class, bytes: u64, work: u64, now_ms: u64) -> u64 {
        let cost = bytes.max(work.min(TRICKLE_WORK_MAX)).min(WRITE_WINDOW_COST);
        self.costly_trickle_ms[usize::from(class == Class::LargeWrite)] =
            now_ms + cost / COSTLY_TRICKLE_PER_MS;
        cost
    }

    #[inline]
    pub fn add(&mut self, cost: u32, now_ms: u64) {
        self.open += u64::from(cost);
        self.recent = (self.recent(now_ms) + u64::from(cost)).min(self.open);
        self.last_ms = now_ms;
        self.trickle_ms =
            (self.trickle_ms.max(now_ms.saturating_sub(TRICKLE_BURST_MS)) + 1).min(now_ms);
    }

    #[inline]
    pub fn remove(&mut self, cost: u32) {
        self.open -= u64::from(cost);
    }

    fn recent(&self, now_ms: u64) -> u64 {
        self.recent.saturating_sub(now_ms.saturating_sub(self.last_ms).saturating_mul(COST_PER_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trickle_keeps_its_rate_when_turns_are_long() {
        let mut window = WriteWindow::default();
        let writes = [1_000, 1_001, 1_011, 1_011, 2_000].map(|now_ms| {
            std::iter::from_fn(|| window.may_trickle(now_ms).then(|| window.add(1, now_ms))).count()
        });
        assert_eq!(writes, [16, 1, 10, 0, 16]);
    }

    #[test]
    fn lost_proposals_keep_others_out_only_for_a_moment() {
        let mut window = WriteWindow::default();
        window.add(64_000_000, 1_000);
        let term = crate::raft::Term(1);
        window.note_applied(Applied { proposed_ms: 1_000, now_ms: 1_001, term, slack_us: 0 });
        assert_eq!(
            [1_101, 1_102].map(|now_ms| window.has_room(WRITE_WINDOW_COST, false, now_ms)),
            [false, true]
        );
        assert!(!window.has_room(WRITE_WINDOW_COST, true, 1_102), "committed entries are not lost");
    }
}
