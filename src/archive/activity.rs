//! Decides whether a cluster still writes to a timeline.

use super::catalog::{Chain, Timeline, annotations_at, newest};
use super::dates::{self, DatedBucket};
use super::jobs::PLACEHOLDER;
use super::names;

/// A cluster may still run if it has uploaded within this time, which exceeds the longest upload interval.
const ACTIVE_MS: u64 = 360_000;
/// After the orderly stop of a leader, a successor uploads sooner.
const STOPPED_MS: u64 = 10_000;
/// A range that ends this far in the future has a wrong clock.
const AHEAD_MAX_MS: u64 = 60_000;

/// Whether a cluster may still write to one of `chains`, or to entries of `timeline` that wait for their snapshot.
pub(crate) fn is_active(timeline: &Timeline, chains: &[Chain], now_ms: u64) -> bool {
    // A leader's clock may be behind, so the store's date counts too.
    let is_within = |ms: u64, writer: u32, limit_ms: u64| {
        let date_ms = timeline.store_clock.of(writer).map_or(0, |it| it.dates.1);
        now_ms.saturating_sub(ms.max(date_ms)) < limit_ms
    };
    let runs = |chain: &Chain| {
        let (writer, ms) = chain.last_reading();
        let limit_ms = if chain.has_stopped() { STOPPED_MS } else { ACTIVE_MS };
        // After a jump of the clock, the highest time need not be that of the last writer.
        let idle = annotations_at(&chain.annotations, chain.end()).iter().map(|it| it.writer);
        idle.chain([writer]).any(|it| is_within(ms, it, limit_ms))
    };
    let orphaned = timeline.stranded(&timeline.chains());
    chains.iter().any(runs)
        || orphaned.iter().any(|it| is_within(it.last.last_ms, it.last.writer, ACTIVE_MS))
}

/// The earlier of `own_ms` and the store's date of a test object, if one can be written. The own clock may be ahead.
pub(crate) fn cautious_now_ms(bucket: &mut dyn DatedBucket, own_ms: u64) -> u64 {
    let name = names::probe(0, own_ms);
    let found = bucket.put(&name, PLACEHOLDER).and_then(|()| {
        let found = dates::look_up(bucket, &name);
        // The deletions that follow report a bucket that forbids this.
        let _ = bucket.delete(&[name]);
        found
    });
    found.ok().flatten().and_then(|(_, date_ms)| date_ms).map_or(own_ms, |ms| ms.min(own_ms))
}

/// Whether `child` was restored from `parent` and has taken its place. A copy for a test runs beside its parent.
pub(crate) fn succeeds(child: &Timeline, parent: &Timeline) -> bool {
    child.origin().is_some_and(|(_, id)| id == Some(parent.id()))
        && newest(&parent.chains()).is_none_or(|last| {
            last.has_stopped() || child.chains().iter().all(|it| last.last_ms() <= it.root().ms)
        })
}

/// The last time of `chains` that is not in the future.
pub(crate) fn newest_ms(chains: &[Chain], now_ms: u64) -> Option<u64> {
    chains.iter().map(Chain::last_ms).filter(|ms| *ms <= now_ms + AHEAD_MAX_MS).max()
}
