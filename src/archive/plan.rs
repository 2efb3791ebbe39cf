//! Chooses the objects from which a moment is restored.

use std::ops::Range;

use super::catalog::Chain;
use super::codec;
use super::names::{SegmentName, SnapshotName};
use super::times::{self, Occurs, Period};

/// The moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Latest,
    /// After the last entry that was committed by this Unix time, in milliseconds.
    Time(u64),
    /// Right after the write that made this revision.
    Revision(i64),
    /// After the log entry with this index.
    Index(u64),
}

/// A snapshot, and the segments that lead from it to a target.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Plan {
    pub target: Target,
    pub snapshot: SnapshotName,
    pub segments: Vec<SegmentName>,
    /// The segment after those, if the chain has one.
    pub(super) next: Option<SegmentName>,
    /// Where the chain has the target, if that is a time.
    pub(super) period: Option<Period>,
}

impl Plan {
    /// Returns `None` if the target is outside of the chain, or is a time that occurs repeatedly.
    pub fn new(chain: &Chain, target: Target) -> Option<Plan> {
        let (root, all) = (chain.root(), chain.segments_after(chain.root()));
        let (last, mut period) = (chain.last_index(), None);
        // A snapshot may be used up to the first index, and the segments are needed up to the second.
        let (start_max, end) = match target {
            Target::Latest => (last, last),
            Target::Index(index) => {
                (root.at.index..=last).contains(&index).then_some((index, index))?
            }
            Target::Time(ms) => {
                let Occurs::Once(found) = times::find(chain, ms) else { return None };
                period = Some(found);
                (found.first, found.last)
            }
            Target::Revision(revision) => {
                (root.revision..=chain.last_revision()).contains(&revision).then_some(())?;
                // A snapshot at the same revision may have later leases and users.
                let before = chain.snapshots().iter().rfind(|name| name.revision < revision);
                let reaching = all.iter().find(|segment| segment.revision >= revision);
                match before {
                    Some(before) => (before.at.index, reaching.map_or(last, |it| it.to.index)),
                    None => (root.at.index, root.at.index),
                }
            }
        };
        let usable = || chain.snapshots().iter().filter(|name| name.at.index <= start_max);
        // An unconfirmed segment has writes from after its last time, so a snapshot from after the target may have them too.
        let earlier = usable().rfind(|name| matches!(target, Target::Time(ms) if name.ms <= ms));
        let snapshot = earlier.or(usable().next_back())?;
        Some(Plan { period, ..Plan::between(chain, snapshot, end, target) })
    }

    /// Plans the way from `snapshot` to the next snapshot of the chain, or to its end.
    pub fn from_snapshot(chain: &Chain, snapshot: &SnapshotName) -> Plan {
        let next = chain.snapshots().iter().find(|name| name.at.index > snapshot.at.index);
        let end = next.map_or(chain.last_index(), |name| name.at.index);
        Plan::between(chain, snapshot, end, Target::Index(end))
    }

    /// Plans the same target from the previous snapshot, for when this plan's is damaged.
    pub fn from_previous(&self, chain: &Chain) -> Option<Plan> {
        let previous =
            chain.snapshots().iter().take_while(|name| **name != self.snapshot).last()?;
        let end = self.segments.last().map_or(self.snapshot.at, |segment| segment.to).index;
        Some(Plan { period: self.period, ..Plan::between(chain, previous, end, self.target) })
    }

    /// Plans the rest from the first snapshot after `index`, for when an object at that index is damaged.
    pub(crate) fn rest_after(&self, chain: &Chain, index: u64) -> Option<Plan> {
        let (index, end) = (index.max(self.snapshot.at.index), self.segments.last()?.to.index);
        let next = chain.snapshots().iter().find(|it| (index + 1..end).contains(&it.at.index))?;
        Some(Plan::between(chain, next, end, self.target))
    }

    pub(super) fn between(
        chain: &Chain,
        snapshot: &SnapshotName,
        end: u64,
        target: Target,
    ) -> Plan {
        let all = chain.segments_after(snapshot);
        let (segments, later) = all.split_at(all.partition_point(|it| it.from.index < end));
        Plan {
            target,
            snapshot: *snapshot,
            segments: segments.to_vec(),
            next: later.first().copied(),
            period: None,
        }
    }

    /// The number of segments that cannot have a write from after the target. Several unconfirmed ones in a row can have such writes.
    pub(super) fn whole_segments(&self) -> usize {
        let passes = |pair: &&[SegmentName]| {
            pair[0].writer == pair[1].writer
                && matches!(self.target, Target::Time(ms) if (pair[0].last_ms..pair[1].first_ms).contains(&ms))
        };
        self.segments
            .len()
            .saturating_sub(1 + self.segments.windows(2).rev().take_while(passes).count())
    }

    /// Whether the target is a time by which some entries of the next segment may have been applied.
    pub(super) fn precedes_late_entries(&self) -> bool {
        self.period.is_some_and(|it| it.first == it.last && !it.is_idle)
            && self.next.is_some_and(|it| it.is_late)
    }

    /// Whether the target is a time within or right before a segment whose times are exact.
    pub(super) fn has_timed_entries(&self) -> bool {
        let Target::Time(ms) = self.target else { return false };
        self.segments
            .last()
            .into_iter()
            .chain(&self.next)
            .find(|it| it.last_ms > ms)
            .is_some_and(|it| !it.is_late)
    }

    /// The name and the range of each read of a restore, in their order.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (String, Range<u64>)> + use<> {
        codec::requests(self.snapshot.to_string(), self.snapshot.bytes)
            .chain(segment_requests(self.segments.clone()))
    }

    /// The size of all objects.
    pub fn bytes(&self) -> u64 {
        self.snapshot.bytes + self.segments.iter().map(|segment| segment.bytes).sum::<u64>()
    }
}

/// The same as [`Plan::requests`], for segments alone.
pub(crate) fn segment_requests(
    segments: Vec<SegmentName>,
) -> impl Iterator<Item = (String, Range<u64>)> {
    segments.into_iter().flat_map(|it| codec::requests(it.to_string(), it.bytes))
}
