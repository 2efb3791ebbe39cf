//! Finds from a listing the objects that a timeline should have and lacks.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::branches::Branch;
use super::catalog::{Chain, Stranded, Timeline, annotations_at};
use super::clock_check::measures;
use super::names::{self, Annotation, Event, Point, SegmentName};
use super::tombstones::Leftovers;
use super::{Settings, old_pruning, times};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    /// A pattern for the name of the object.
    pub object: String,
    /// A Unix time for which the object is needed.
    pub ms: u64,
    /// Whether an interrupted pruning or a failed upload explains it.
    pub is_expected: bool,
    /// Whether the latest state needs it.
    pub is_latest: bool,
}

/// Checks each branch by itself, so that none hides a loss of another. `now_ms` is the Unix time.
pub(crate) fn losses_of(branches: &[Branch], now_ms: u64) -> Vec<Loss> {
    distinct(branches.iter().flat_map(|it| find(&it.objects, now_ms)).collect())
}

/// Without a time, this includes what an idle leader of release 0.3.0 may have pruned.
pub(crate) fn losses(timeline: &Timeline) -> Vec<Loss> {
    distinct(find(timeline, 0))
}

fn find(timeline: &Timeline, now_ms: u64) -> Vec<Loss> {
    let chains = timeline.chains();
    let last = chains.iter().max_by_key(|it| it.last_index());
    let settings = Settings::of_retention(
        timeline.snapshots.iter().map(|it| it.retention_s).min().unwrap_or(0),
    );
    let recorded = || timeline.annotations.iter().filter(|it| it.is_of_snapshot());
    // Pruning deletes the annotation of a snapshot first. Release 0.3.0 neither writes nor deletes annotations.
    let has_recorded = recorded().next().is_some();
    let has_jumps = chains.iter().any(|it| times::has_wrong_clock(it, u64::MAX));
    let bases = vec![OnceCell::new(); timeline.snapshots.len()];
    let is_pruned = |index: u64| {
        let next = timeline.snapshots.iter().zip(&bases).find(|(it, _)| index < it.at.index);
        next.is_some_and(|(it, known)| {
            *known.get_or_init(|| {
                timeline.is_pruned_before(it)
                    || old_pruning::may_be_base(timeline, it, has_jumps)
                    || old_pruning::may_have_pruned_all_before(timeline, it, now_ms)
            })
        })
    };
    let mut found = Vec::new();
    let mut add = |object: String, ms: u64, is_explained: bool, is_latest: bool| {
        found.push(Loss { object, ms, is_expected: is_explained && !is_latest, is_latest });
    };
    for it in recorded().filter(|it| timeline.snapshots.iter().all(|name| name.at != it.at)) {
        add(object_of(it), it.until_ms, is_pruned(it.at.index), false);
    }
    for it in lost_ends(timeline, &chains) {
        let is_latest = last.is_none_or(|chain| it.at.index > chain.last_index());
        add(object_of(&it), it.until_ms, is_pruned(it.at.index), is_latest);
    }
    for run in orphaned(timeline, &chains) {
        // A failed snapshot is soon repeated.
        let is_short =
            run.last.last_ms.abs_diff(run.first.first_ms) < settings.snapshot_interval_ms() / 2;
        // A complete snapshot would have an annotation beside that of the start.
        let has_start = annotations_at(&timeline.annotations, run.first.from)
            .iter()
            .any(|it| it.event == Event::Start);
        let has_failed = run.lacks_snapshot() && has_recorded && (has_start || is_short);
        let is_latest = last.is_none_or(|chain| run.goes_beyond(chain));
        let is_explained = has_failed || is_pruned(run.last.from.index);
        add(run.missing(), run.first.first_ms, is_explained, is_latest);
    }
    for it in after_covered_losses(timeline) {
        add(
            names::leading_to(timeline.id(), it.from),
            it.first_ms,
            is_pruned(it.from.index.saturating_sub(1)),
            false,
        );
    }
    // A loss right before a snapshot leaves no orphaned segments, so the loop above misses it.
    for root in chains.iter().map(Chain::root).filter(|it| !it.at.is_root()) {
        let before = root.at.index.saturating_sub(1);
        let earlier = || chains.iter().filter(|it| it.root().at.index <= before);
        if earlier().map(Chain::last_index).max().map_or(has_recorded, |last| last <= before)
            && !timeline.has_segment_to(root.at)
        {
            // A snapshot can overtake the upload of that segment. Any later object shows that the upload has ended.
            // Release 0.3.0 writes no such object after its last snapshot.
            let is_pending = timeline
                .annotations
                .iter()
                .any(|it| it.writer == root.writer && it.is_about_writer())
                && annotations_at(&timeline.annotations, root.at).is_empty()
                && timeline.segments.iter().all(|it| it.from < root.at);
            add(
                names::leading_to(timeline.id(), root.at),
                root.ms,
                is_pending || is_pruned(before),
                false,
            );
        }
    }
    found
}

/// Returns the entries that no restorable range contains, except those that a tombstone covers.
pub(crate) fn orphaned(timeline: &Timeline, chains: &[Chain]) -> Vec<Stranded> {
    let (mut runs, leftovers) = (timeline.stranded(chains), Leftovers::of(timeline));
    let bases = || timeline.snapshots.iter().filter(|it| timeline.is_pruned_before(it));
    runs.retain(|run| !leftovers.has_segment(&run.last) && bases().all(|it| it.at != run.last.to));
    runs
}

/// The segments whose predecessor is missing, while a late segment of another writer has its entries. Their times are lost.
fn after_covered_losses(timeline: &Timeline) -> impl Iterator<Item = &SegmentName> {
    let mut ends = BTreeMap::<u32, Point>::new();
    timeline.unmerged().filter(move |it| {
        // Release 0.3.0 keeps its writer while another member leads.
        let has_hole = ends.insert(it.writer, it.to).is_some_and(|end| end.index < it.from.index)
            && measures(timeline, it.writer);
        let is_reached = it.from.is_root()
            || timeline.is_restorable(it.from)
            || timeline.has_segment_to(it.from);
        (has_hole || !is_reached)
            && timeline.segments.iter().any(|other| {
                other.is_late && (other.from.index + 1..=other.to.index).contains(&it.from.index)
            })
    })
}

fn distinct(mut found: Vec<Loss>) -> Vec<Loss> {
    found.sort_by_key(|it| (it.object.clone(), it.is_expected, !it.is_latest));
    found.dedup_by(|a, b| a.object == b.object);
    found
}

/// The annotations of states that no object leads to.
pub(super) fn lost_ends(timeline: &Timeline, chains: &[Chain]) -> Vec<Annotation> {
    let is_known = |it: &Annotation| {
        let is_own = |chain: &Chain| chain.may_have(it.at.index, it.until_ms);
        // A merged segment may have replaced the one that led there.
        let is_merged =
            |name: &SegmentName| name.writer == it.writer && (name.from..name.to).contains(&it.at);
        chains.iter().any(is_own)
            || timeline.has_segment_to(it.at)
            || timeline.segments.iter().any(is_merged)
    };
    // The times of these annotations may be wrong, so only their indexes count.
    let is_passed = |it: &Annotation| {
        timeline.is_restorable(it.at)
            || timeline.segments.iter().any(|name| name.from < it.at && it.at <= name.to)
    };
    let (all, leftovers) = (timeline.annotations.iter(), Leftovers::of(timeline));
    all.filter(|it| (it.is_idle() || it.is_of_snapshot()) && !is_known(it))
        .chain(timeline.trailing_annotations().filter(|it| !is_passed(it)))
        .filter(|it| !leftovers.has_annotation(it))
        .copied()
        .collect()
}

/// A pattern for the name of the object that was uploaded before `annotation`.
pub(super) fn object_of(annotation: &Annotation) -> String {
    let Annotation { at, timeline, .. } = *annotation;
    match annotation.event {
        Event::Snapshot | Event::OldSnapshot => {
            format!("{}/{at}-*", names::snapshots_folder(timeline))
        }
        _ => names::leading_to(timeline, at),
    }
}
