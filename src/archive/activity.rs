//! Decides whether a cluster still writes to a timeline.

use std::collections::BTreeSet;
use std::io;

use super::catalog::{Chain, Timeline, annotations_at, newest};
use super::clock_check::measures;
use super::dates::{self, DatedBucket};
use super::jobs::PLACEHOLDER;
use super::names;

/// A cluster may still run if it has uploaded within this time, which exceeds the longest upload interval.
const ACTIVE_MS: u64 = 360_000;
/// A range that ends this far in the future has a wrong clock.
const AHEAD_MAX_MS: u64 = 60_000;

/// Whether a cluster seems to write to one of `chains`, or to entries of `timeline` that wait for their snapshot.
pub(super) fn is_active(timeline: &Timeline, chains: &[Chain], now_ms: u64) -> bool {
    // The store's dates do not count, because a copy of an archive has new ones.
    last_readings(timeline, chains).into_iter().any(|(_, ms)| now_ms.saturating_sub(ms) < ACTIVE_MS)
}

/// Like [`is_active`], but any recent date counts, even that of a copied archive. An orderly stop proves no end: it may be
/// that of a copy of a data directory.
pub(crate) fn may_be_active(timeline: &Timeline, chains: &[Chain], now_ms: u64) -> bool {
    let is_recent = |ms: u64| now_ms.saturating_sub(ms) < ACTIVE_MS;
    let last = last_readings(timeline, chains);
    // An idle leader of release 0.3.0 uploads nothing.
    if last.iter().any(|(writer, ms)| is_recent(*ms) || !measures(timeline, *writer)) {
        return true;
    }
    // Every writer counts, unless it is known to write to another chain. A new one may have uploaded only an annotation.
    let mut others = timeline.chains();
    others.retain(|other| chains.iter().all(|it| it.end() != other.end()));
    let mut elsewhere =
        BTreeSet::from_iter(Timeline::of_chains(&others).states().map(|it| it.writer));
    // After a jump of the clock, the highest time need not be that of the last writer.
    let idle = chains.iter().flat_map(|it| annotations_at(&it.annotations, it.end()));
    for writer in idle.map(|it| it.writer).chain(last.iter().map(|(writer, _)| *writer)) {
        elsewhere.remove(&writer);
    }
    timeline.store_clock.last_ms_without(&elsewhere).is_some_and(is_recent)
}

/// The last writer and time of each of `chains`, and of the entries that no chain has.
fn last_readings(timeline: &Timeline, chains: &[Chain]) -> Vec<(u32, u64)> {
    let orphaned = timeline.stranded(&timeline.chains()).into_iter();
    orphaned
        .map(|it| (it.last.writer, it.last.last_ms))
        .chain(chains.iter().map(Chain::last_reading))
        .collect()
}

/// Reads the store's clock from a test object. `number` must differ in each call.
pub(crate) fn store_time_ms(bucket: &mut dyn DatedBucket, number: u64) -> io::Result<u64> {
    let name = names::clock_probe(number);
    bucket.put(&name, PLACEHOLDER)?;
    let found = dates::look_up(bucket, &name);
    // The deletions that follow report a bucket that forbids this.
    let _ = bucket.delete(&[name]);
    found?
        .and_then(|(_, date_ms)| date_ms)
        .ok_or_else(|| io::Error::other("its date is not listed"))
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
