//! Finds from a listing the objects that a timeline should have and lacks.

use super::branches::Branch;
use super::catalog::{Chain, Timeline};
use super::names::{self, Annotation, Event, SegmentName, SnapshotName};
use super::{Recipients, Settings, times};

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

/// Checks each branch by itself, so that none hides a loss of another.
pub(crate) fn losses_of(branches: &[Branch]) -> Vec<Loss> {
    distinct(branches.iter().flat_map(|it| losses(&it.objects)).collect())
}

pub(super) fn losses(timeline: &Timeline) -> Vec<Loss> {
    let chains = timeline.chains();
    let (last, end_ms) = (chains.last(), chains.last().map_or(0, Chain::last_ms));
    let retention_s = timeline.snapshots.iter().map(|it| it.retention_s).min().unwrap_or(0);
    let settings = Settings::new(Recipients::default(), u64::from(retention_s) * 1_000);
    // The leader's present is a little later than the end of the archive.
    let cutoff_ms =
        end_ms.saturating_add(settings.idle_interval_ms()).saturating_sub(settings.retention_ms);
    let recorded = || timeline.annotations.iter().filter(|it| it.event == Event::Snapshot);
    // Pruning deletes the annotation of a snapshot first. Release 0.3.0 neither writes nor deletes annotations.
    let first_recorded = recorded().next().map(|it| it.at.index);
    // A clock that was set back makes the earlier objects look younger by that much.
    let set_back_ms = |chain: &Chain| {
        let sum: i128 = times::jumps(chain)
            .into_iter()
            .map(|(from, to)| i128::from(from) - i128::from(to))
            .sum();
        u64::try_from(sum).unwrap_or(0)
    };
    let cutoff_ms = cutoff_ms.saturating_add(chains.iter().map(set_back_ms).max().unwrap_or(0));
    let is_old = |it: &SnapshotName| {
        let clock = &timeline.store_clock;
        let age_ms = clock.age_ms(it.writer, it.ms).map(|ms| ms + settings.idle_interval_ms());
        match age_ms {
            // The leaders of another branch prune this one too.
            Some(ms) if ms >= settings.retention_ms => true,
            // Otherwise the dates may be those of a copy of the archive.
            Some(_) if clock.error_ms(it.writer).is_none() => false,
            _ => it.ms <= cutoff_ms,
        }
    };
    let is_pruned = |index: u64, ms: u64| {
        let is_before_all = first_recorded.is_some_and(|first| index < first);
        let successor = timeline.snapshots.iter().find(|it| index < it.at.index);
        successor.is_some_and(|it| is_old(it) && (ms <= cutoff_ms.max(it.ms) || is_before_all))
    };
    let mut found = Vec::new();
    let mut add = |object: String, ms: u64, is_explained: bool, is_latest: bool| {
        found.push(Loss { object, ms, is_expected: is_explained && !is_latest, is_latest });
    };
    for it in recorded().filter(|it| timeline.snapshots.iter().all(|name| name.at != it.at)) {
        add(object_of(it), it.until_ms, is_pruned(it.at.index, it.until_ms), false);
    }
    for it in lost_ends(timeline, &chains) {
        let is_latest = last.is_none_or(|chain| it.at.index > chain.last_index());
        add(object_of(&it), it.until_ms, is_pruned(it.at.index, it.until_ms), is_latest);
    }
    for run in timeline.stranded(&chains) {
        // A failed snapshot is soon repeated.
        let is_short =
            run.last.last_ms.abs_diff(run.first.first_ms) < settings.snapshot_interval_ms() / 2;
        let has_failed = run.lacks_snapshot() && first_recorded.is_some() && is_short;
        let is_latest =
            last.is_none_or(|chain| run.last.last_ms > end_ms || run.goes_beyond(chain));
        let is_explained = has_failed || is_pruned(run.last.from.index, run.last.last_ms);
        add(run.missing(), run.first.first_ms, is_explained, is_latest);
    }
    // A loss right before a snapshot leaves no orphaned segments, so the loop above misses it.
    for root in chains.iter().map(Chain::root).filter(|it| !it.at.is_root()) {
        let before = root.at.index.saturating_sub(1);
        let earlier = || chains.iter().filter(|it| it.root().at.index <= before);
        if earlier()
            .map(Chain::last_index)
            .max()
            .map_or(first_recorded.is_some(), |last| last <= before)
            && !timeline.has_segment_to(root.at)
        {
            add(
                names::leading_to(timeline.id(), root.at),
                root.ms,
                is_pruned(before, root.ms),
                false,
            );
        }
    }
    distinct(found)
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
    let all = timeline.annotations.iter();
    all.filter(|it| (it.is_idle() || it.event == Event::Snapshot) && !is_known(it))
        .copied()
        .collect()
}

/// A pattern for the name of the object that was uploaded before `annotation`.
pub(super) fn object_of(annotation: &Annotation) -> String {
    let Annotation { at, timeline, .. } = *annotation;
    match annotation.event {
        Event::Snapshot => format!("{}/{at}-*", names::snapshots_folder(timeline)),
        _ => names::leading_to(timeline, at),
    }
}
