//! Finds a leader that seems to have been idle after another writer had continued its log.
//!
//! The other writer may run on a copy, and the leader may have ended before it could append an entry because of that. A
//! wrong clock looks the same, and no write is lost either way. So this causes a warning, and never a refusal.

use std::collections::BTreeMap;

use super::catalog::{Timeline, annotations_at};
use super::names::Annotation;
use super::times::TOLERANCE_MS;

/// Returns the last annotation of each such leader in the objects of one `branch`.
pub(crate) fn find(branch: &Timeline) -> Vec<Annotation> {
    let mut states = Vec::from_iter(branch.states());
    states.sort_unstable_by_key(|it| (it.at.index, it.since_ms));
    let idle = branch.annotations.iter().filter(|it| it.is_idle());
    let last = BTreeMap::from_iter(idle.map(|it| ((it.at, it.writer), *it)));
    let overlapping = last.into_values().filter(|idle| {
        let is_own_jump = |it: &Annotation| it.writer == idle.writer && it.jumped_to().is_some();
        let next = states.get(states.partition_point(|it| it.at.index <= idle.at.index));
        next.is_some_and(|next| {
            // After a handover, the successor's segment may begin with the leader's own writes.
            let next_ms = if next.from < idle.at.index { next.until_ms } else { next.since_ms };
            next.writer != idle.writer
                && idle.until_ms.saturating_sub(next_ms) > TOLERANCE_MS
                && !annotations_at(&branch.annotations, idle.at).iter().any(is_own_jump)
        })
    });
    overlapping.collect()
}
