//! Finds the times at which a copy of a data directory may already have written, while the original was idle.
//!
//! Such a copy can later continue the archive as the successor. Only the time of the next write rules that out. Other
//! entries do not, because the original and the copy can both begin a term with the same empty entry.

use super::times::Period;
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

fn has_recorded(writer: u32, period: &Period) -> bool {
    period.readings.iter().any(|it| it.0 == writer)
}

/// Whether another leader follows the time of `plan`, and its entries up to the next write have no times or are missing.
pub(super) fn may_exist(branch: &Timeline, chain: &Chain, plan: &Plan) -> bool {
    let Some(period) = &plan.period else { return false };
    let (between, write) = next_write(chain, plan);
    let late = between.iter().chain(write).filter(|it| it.is_late).map(|it| it.writer);
    let after_gap =
        branch.states().filter(|it| write.is_none() && it.at.index > chain.last_index());
    late.chain(after_gap.min_by_key(|it| it.at).map(|it| it.writer))
        .any(|writer| !has_recorded(writer, period))
}

/// Fails if an undo to `replay` could delete such writes. `is_unproven` says that `chain` may lack the cluster's uploads.
pub(crate) fn expect_none(
    (chain, plan): &(Chain, Plan),
    replay: &Replay,
    is_unproven: bool,
) -> Result<(), String> {
    let (Target::Time(ms), Some(period)) = (plan.target, &plan.period) else { return Ok(()) };
    let (index, revision) =
        (replay.applier.applied_index(), replay.applier.mvcc.current_revision());
    // A segment can also cover the time after its last entry.
    let has_later_entry = plan.segments.iter().any(|it| it.to.index > index)
        || plan.next.is_some_and(|next| period.readings.iter().all(|it| it.0 == next.writer));
    let why = match next_write(chain, plan).1 {
        _ if has_later_entry || ms <= replay.ms() => return Ok(()),
        None if is_unproven => "the archive may lack this cluster's next writes",
        Some(it) if it.is_late && !has_recorded(it.writer, period) => {
            "the next writes have no times"
        }
        _ => return Ok(()),
    };
    Err(format!(
        "a leader was idle at revision {revision} at this time, but {why}, and they may be older; choose a revision, or \
         --to-index {index} for that leader's state"
    ))
}
