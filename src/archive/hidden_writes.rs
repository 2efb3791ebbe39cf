//! Finds the times at which a copy of a data directory may already have written, while the original was idle.
//!
//! Such a copy can later continue the archive as the successor. Only the time of the next write rules that out. Other
//! entries do not, because the original and the copy can both begin a term with the same empty entry.

use super::choice::has_timed_write;
use super::replay::PRECISION_MS;
use super::{Chain, Plan, Replay, SegmentName, Target, Timeline};

/// The segments after `plan` that make no revision, and the first that makes one.
fn next_write<'a>(chain: &'a Chain, plan: &Plan) -> (&'a [SegmentName], Option<&'a SegmentName>) {
    let end = plan.segments.last().map_or(plan.snapshot.at, |it| it.to);
    let revision =
        plan.segments.iter().map(|it| it.revision).fold(plan.snapshot.revision, i64::max);
    let later = &chain.segments[chain.segments.partition_point(|it| it.to.index <= end.index)..];
    let count = later.iter().take_while(|it| it.revision <= revision).count();
    (&later[..count], later.get(count))
}

/// The writer with the last reading up to the time of `plan`.
fn last_writer(plan: &Plan) -> Option<u32> {
    plan.period.map(|it| it.readings[0].0)
}

/// Whether another leader follows the time of `plan`, and its entries up to the next write have no times or are missing.
pub(super) fn may_exist(branch: &Timeline, chain: &Chain, plan: &Plan) -> bool {
    let Some(writer) = last_writer(plan) else { return false };
    let (between, write) = next_write(chain, plan);
    let late = between.iter().chain(write).filter(|it| it.is_late).map(|it| it.writer);
    let after_gap =
        branch.states().filter(|it| write.is_none() && it.at.index > chain.last_index());
    late.chain(after_gap.min_by_key(|it| it.at).map(|it| it.writer)).any(|it| it != writer)
}

/// Fails if an undo to `replay` could delete such writes. `is_unproven` says that `chain` may lack the cluster's uploads.
pub(crate) fn expect_none(
    (chain, plan): &(Chain, Plan),
    replay: &Replay,
    is_unproven: bool,
) -> Result<(), String> {
    let (Target::Time(ms), Some(writer)) = (plan.target, last_writer(plan)) else { return Ok(()) };
    let (index, revision) =
        (replay.applier.applied_index(), replay.applier.mvcc.current_revision());
    let is_at_write = ms.saturating_sub(replay.ms()) <= PRECISION_MS
        && plan.segments.last().is_some_and(|it| has_timed_write(plan, it));
    let why = match next_write(chain, plan).1 {
        _ if is_at_write || plan.segments.iter().any(|it| it.revision > revision) => return Ok(()),
        None if is_unproven => "the archive may lack this cluster's next writes",
        Some(it) if it.is_late && it.writer != writer => "the next writes have no times",
        _ => return Ok(()),
    };
    Err(format!(
        "a leader was idle at revision {revision} at this time, but {why}; choose a revision, or --to-index {index} if \
         no copy of a data directory was running then"
    ))
}
