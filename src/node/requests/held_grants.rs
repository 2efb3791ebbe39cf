//! After a user has lost a right to read, a grant waits until the server has checked the open streams.
//!
//! Otherwise the check could miss the loss. All later entries wait too, and a check of many watchers takes many event-loop
//! iterations. So long waits are rate-limited. Over the limit, the grant is applied at once, and the check can miss the loss.

use crate::apply::envelope;
use crate::node::Node;
use crate::raft::{Entry, EntryKind};

/// The first iterations of each wait are not limited.
const FREE_ITERATIONS: u32 = 2;
/// The others take a fifth of the time at most, and a quarter of a second in a row.
const SHARE: u64 = 5;
const DEBT_MAX_MS: u64 = 250 * (SHARE - 1);
/// A pause of the process counts only this much.
const ITERATION_MAX_MS: u64 = 10;

#[derive(Default)]
pub(super) struct HeldGrants {
    has_streams: bool,
    /// The iterations of the present wait, and the time of the last one.
    iterations: u32,
    last_ms: u64,
    /// The time from which on the earlier waits are within their share.
    paid_until_ms: u64,
}

impl HeldGrants {
    /// Counts one more iteration of a wait. Returns false if no wait may begin.
    fn wait(&mut self, now_ms: u64) -> bool {
        if self.iterations == 0 && self.paid_until_ms > now_ms + DEBT_MAX_MS {
            return false;
        }
        self.iterations = self.iterations.saturating_add(1);
        if self.iterations > FREE_ITERATIONS {
            let took_ms = now_ms.saturating_sub(self.last_ms).min(ITERATION_MAX_MS);
            self.paid_until_ms = self.paid_until_ms.max(self.last_ms) + SHARE * took_ms;
        }
        self.last_ms = now_ms;
        true
    }
}

impl Node {
    /// Says whether clients have open watches or `Observe` calls.
    pub(crate) fn set_has_streams(&mut self, has_streams: bool) {
        self.requests.held_grants.has_streams = has_streams;
    }

    /// Whether the next committed `entry` waits, because it could return a permission.
    #[inline]
    pub(super) fn waits_for_streams(&mut self, entry: &Entry, now_ms: u64) -> bool {
        let (auth, held) = (&self.applier.auth, &mut self.requests.held_grants);
        if !auth.has_unchecked_loss || !held.has_streams {
            held.iterations = 0;
            return false;
        }
        !auth.is_replacing()
            && entry.kind == EntryKind::Normal
            && envelope::may_add_permissions(&entry.data)
            && held.wait(now_ms)
    }
}
