//! Helps an undo to find out whether an archive has the history of a running cluster.
//!
//! No ID shows that: a restored cluster keeps its cluster ID, and a copy of a data directory its timeline too. So the undo
//! compares the keys at a revision that the cluster still has, or looks for a request of its own in the archive.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use super::activity::is_active;
use super::listing::Listing;
use super::losses::losses;
use super::{Chain, Plan, SegmentName, Source, Target, Timeline};
use crate::apply::envelope;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{self as pb, request_op::Request};
use crate::proto::mvccpb::KeyValue;

/// Maximum number of segments in which a marker is searched. Another cluster's archive may have any number.
const SEARCHED_MAX: usize = 64;

/// A unique no-op transaction. It compares its key with a random negative revision, which never matches.
pub(crate) struct Marker {
    pub txn: pb::TxnRequest,
    searched: BTreeSet<SegmentName>,
}

impl Marker {
    pub fn new(key: Bytes, random: u64) -> Marker {
        let compare = vec![pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(random as i64 | i64::MIN)),
            ..Default::default()
        }];
        // A transaction that only reads does not get into the log.
        let delete =
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() });
        let success = vec![pb::RequestOp { request: Some(delete) }];
        Marker {
            txn: pb::TxnRequest { compare, success, ..Default::default() },
            searched: BTreeSet::new(),
        }
    }

    /// Finds the segment with this marker, if it follows `chain` without a gap. The cluster has applied the marker at `revision`.
    pub fn find(
        &mut self,
        source: &mut Source<'_>,
        chain: &Chain,
        revision: i64,
    ) -> Result<Option<SegmentName>, String> {
        let listed = Listing::from(source.bucket, chain.root().timeline, chain.last_index() + 1);
        let segments = listed.map_err(|error| error.to_string())?.timeline.segments;
        for name in
            following(chain, segments).filter(|it| it.revision >= revision).take(SEARCHED_MAX)
        {
            if !self.searched.insert(name) {
                continue;
            }
            for (_, data) in source.segment_or_merged(name)?.1.entries {
                if let Ok(envelope::Request::Txn(txn)) = envelope::unwrap(data).map(|it| it.request)
                    && txn.compare == self.txn.compare
                {
                    return Ok(Some(name));
                }
            }
        }
        Ok(None)
    }
}

/// Those of the sorted `segments` that continue `chain`. A disk that was rolled back writes to the same timeline.
fn following(chain: &Chain, segments: Vec<SegmentName>) -> impl Iterator<Item = SegmentName> {
    let (mut points, writer) =
        (BTreeSet::from([chain.end()]), chain.segments.last().map(|it| it.writer));
    segments.into_iter().filter(move |it| {
        // A merged segment may pass over the end.
        let follows =
            points.contains(&it.from) || (Some(it.writer) == writer && chain.has(it.from));
        points.extend(follows.then_some(it.to));
        follows
    })
}

/// Whether `chain` has the last entry of `segment`, which may have been merged meanwhile.
pub(crate) fn includes(chain: &Chain, segment: &SegmentName) -> bool {
    let covers = |it: &SegmentName| (it.from.index..it.to.index).contains(&segment.to.index);
    chain.has(segment.to)
        || chain.segments.iter().any(|it| it.writer == segment.writer && covers(it))
}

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

/// Whether the one of `timelines` with the latest time is still being written, and has not reached `revision`.
pub(crate) fn may_lag(timelines: &[&Timeline], revision: i64, now_ms: u64) -> bool {
    let newest = timelines.iter().max_by_key(|it| it.chains().iter().map(Chain::last_ms).max());
    newest.filter(|it| it.revision() < revision).is_some_and(|timeline| {
        let running = Vec::from_iter(timeline.chains().into_iter().filter(|it| !it.has_stopped()));
        is_active(timeline, &running, now_ms)
    })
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
