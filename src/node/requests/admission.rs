//! Admission control for large proposals.
//!
//! Large proposals are held back well before the limits that would reject or delay all writes. The
//! rest of each limit is reserved for small proposals.

use std::collections::BTreeMap;

use super::delay_limit::{Applied, DelayLimit};
use crate::node::Node;
use crate::node::limits::{
    BACKLOG_BYTES_MAX, BACKLOG_BYTES_MIN, BACKLOG_RETRIED_BYTES_MAX, DIRTY_RESERVE_BYTES,
    FORWARDED_ATTEMPTS_YIELDING, LARGE_OPEN_BYTES_MAX, LARGE_OPEN_BYTES_MIN, LARGE_OPEN_SLOW_MS,
    LARGE_REQUEST_BYTES, LARGE_SLACK_US,
};
use crate::raft::{NodeId, Term};

/// This member's pending proposals of more than `LARGE_REQUEST_BYTES` bytes, with the size and start time of each. They
/// are tracked so that their total size can be limited.
pub(in crate::node) struct LargeProposals {
    open: BTreeMap<u64, (usize, u64)>,
    bytes: usize,
    limit: DelayLimit,
}

impl Default for LargeProposals {
    fn default() -> LargeProposals {
        let limit = DelayLimit::new(2 * LARGE_OPEN_BYTES_MIN as u64..=LARGE_OPEN_BYTES_MAX as u64);
        LargeProposals { open: BTreeMap::new(), bytes: 0, limit }
    }
}

impl LargeProposals {
    /// Records that proposal `id` was applied, if it is a large one.
    #[inline]
    pub(super) fn note_applied(&mut self, id: u64, term: Term, now_ms: u64) {
        if let Some(&(_, proposed_ms)) = self.open.get(&id) {
            let applied = Applied { proposed_ms, now_ms, term, slack_us: LARGE_SLACK_US };
            self.limit.adjust(applied, self.bytes as u64);
        }
    }

    pub(in crate::node) fn insert(&mut self, id: u64, bytes: usize, now_ms: u64) {
        self.open.insert(id, (bytes, now_ms));
        self.bytes += bytes;
    }

    pub(in crate::node) fn remove(&mut self, id: u64) {
        // This runs for every proposal, and usually none is large.
        if self.bytes > 0 {
            self.bytes -= self.open.remove(&id).map_or(0, |(bytes, _)| bytes);
        }
    }

    /// Whether the oldest pending large proposal has waited for at least `LARGE_OPEN_SLOW_MS`. If so, fewer large
    /// proposals are admitted, because they could time out while queued behind the oldest one.
    fn is_slow(&self, now_ms: u64) -> bool {
        // IDs increase, so the first proposal is the oldest.
        let oldest = self.open.first_key_value();
        oldest.is_some_and(|(_, (_, since_ms))| since_ms + LARGE_OPEN_SLOW_MS <= now_ms)
    }
}

/// Whether `used + more` bytes stay within `max`. Always true if `used` is 0, so that even a proposal larger than `max`
/// can be admitted.
fn fits(used: usize, more: usize, max: usize) -> bool {
    used == 0 || used + more <= max
}

impl Node {
    /// The value of `--max-request-bytes`.
    pub(crate) fn request_bytes_max(&self) -> usize {
        self.options.request_bytes_max
    }

    pub(crate) fn large_proposal_bytes(&self) -> usize {
        self.requests.proposals.large.bytes
    }

    /// Describes a proposal that was just applied. It may have waited for one write of the log, and then for its own.
    #[inline]
    pub(crate) fn applied_now(&self, proposed_ms: u64) -> Applied {
        let slack_us = 2 * self.log.write_us();
        Applied { proposed_ms, now_ms: self.now_ms, term: self.raft.term(), slack_us }
    }

    /// Whether a large client request of `bytes` bytes fits into the log now. While the node
    /// [is choked](Node::is_choked), the caller must also throttle such requests.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let room = if self.requests.proposals.large.is_slow(self.now_ms) {
            0
        } else {
            self.dirty_budget_bytes()
        };
        // The lower bound keeps large writes moving, however far behind the checkpoints are.
        let open_max = room
            .min(self.requests.proposals.large.limit.get() as usize)
            .min(self.memory_budget().client_share(LARGE_OPEN_BYTES_MAX))
            .max(LARGE_OPEN_BYTES_MIN);
        fits(self.large_proposal_bytes(), bytes, open_max)
            && self.backlog_allows(bytes, BACKLOG_BYTES_MAX)
    }

    /// Whether this leader has capacity now for a proposal that member `from` has forwarded. If not, `from` retries
    /// later.
    pub(in crate::node) fn has_capacity_for_forwarded(
        &self,
        from: NodeId,
        bytes: usize,
        attempt: u64,
    ) -> bool {
        // An etcd member is not told about rejections, so it would not retry.
        if bytes <= LARGE_REQUEST_BYTES || self.is_etcd(from) {
            return true;
        }
        // This proposal has waited long enough. A higher limit keeps newer proposals from starving it.
        if attempt > FORWARDED_ATTEMPTS_YIELDING {
            return self.backlog_allows(bytes, BACKLOG_RETRIED_BYTES_MAX);
        }
        let max = self.dirty_budget_bytes().clamp(BACKLOG_BYTES_MIN, BACKLOG_BYTES_MAX);
        !self.background.checkpoint.is_choked(&self.applier.store)
            && self.backlog_allows(bytes, max)
    }

    /// Whether a new entry of `bytes` bytes keeps the backlog within `max` bytes. The backlog is the entries that are
    /// uncommitted or not yet on this member's disk.
    fn backlog_allows(&self, bytes: usize, max: usize) -> bool {
        // An entry is usually both uncommitted and unwritten, so the sum would count it twice.
        let backlog = self.raft.uncommitted_bytes().max(self.log.writer.pending_bytes());
        // Small writes may keep the backlog above zero indefinitely, so a small backlog always admits a proposal.
        backlog < BACKLOG_BYTES_MIN || backlog + bytes <= self.memory_budget().client_share(max)
    }

    /// Returns how many more bytes of store pages may get dirty before large proposals are slowed down. That is the
    /// room left below the limit on dirty pages, minus a reserve for small proposals.
    fn dirty_budget_bytes(&self) -> usize {
        let room = self.background.checkpoint.dirty_headroom_bytes(&self.applier.store);
        usize::try_from(room)
            .unwrap_or(usize::MAX)
            .saturating_sub(self.memory_budget().share(DIRTY_RESERVE_BYTES as u64) as usize)
    }
}
