//! Helps an undo to find out whether an archive has the history of a running cluster.
//!
//! No ID shows that: a restored cluster keeps its cluster ID, and a copy of a data directory its timeline too. So the undo
//! restores a revision that the cluster still has, and compares the keys.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::losses::losses;
use super::{Chain, Plan, SegmentName, Target, Timeline};
use crate::proto::mvccpb::KeyValue;

/// A hash of keys with their values, leases and revisions.
#[derive(Default)]
pub(crate) struct Fingerprint(DefaultHasher);

impl Fingerprint {
    pub fn add(&mut self, kv: &KeyValue) {
        (&kv.key, &kv.value, kv.lease, kv.create_revision, kv.mod_revision).hash(&mut self.0);
    }

    pub fn finish(&self) -> u64 {
        self.0.finish()
    }
}

/// Each way to restore `revision`, newest first. Ranges that part after that revision count as one.
pub(crate) fn plans(timeline: &Timeline, revision: i64) -> Vec<(Chain, Plan)> {
    let mut ends = BTreeSet::new();
    let plan_of = |chain: Chain| {
        let plan = Plan::new(&chain, Target::Revision(revision))?;
        let end = plan.segments.last().map_or(plan.snapshot.at, |it| it.to);
        ends.insert(end).then_some((chain, plan))
    };
    timeline.chains().into_iter().rev().filter_map(plan_of).collect()
}

/// Whether `timeline` may have had a state at `revision` that [`plans`] cannot find.
pub(crate) fn may_have_lost(timeline: &Timeline, revision: i64) -> bool {
    losses(timeline).iter().any(|it| !it.is_expected)
        || (timeline.revision() >= revision && plans(timeline, revision).is_empty())
}

/// Finds the entries of `own` that the state of `earlier` at `index` may lack: their segments, and the index before the first.
/// `None` if the two chains share no point up to there, so that some of these entries may be missing.
pub(crate) fn entries_after<'a>(
    own: &'a Chain,
    earlier: &Chain,
    index: u64,
) -> Option<(&'a [SegmentName], u64)> {
    let mut points = earlier.segments.iter().rev().map(|it| it.to).chain([earlier.root().at]);
    let after = points.find(|it| own.has(*it))?.index.min(index);
    let later = &own.segments[own.segments.partition_point(|it| it.to.index <= after)..];
    (own.root().at.index <= after).then_some((later, after))
}
