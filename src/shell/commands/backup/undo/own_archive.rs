//! Restores the earlier state from the archive, and checks that the running cluster backs up to it.

use std::time::{Duration, Instant};

use super::Arguments;
use super::compare::{Earlier, header, probe, timelines};
use super::history;
use crate::archive::same_history::{self, Marker};
use crate::archive::selection::{RENUMBERED, Selected};
use crate::archive::{Catalog, Chain, Plan, SegmentName, Target, hidden_writes, ranges};
use crate::client::Method;
use crate::ctl::failure::Failure;
use crate::proto::etcdserverpb::TxnResponse;
use crate::shell::commands::backup::archive::{Archive, Place};
use crate::shell::commands::backup::choose::{self, POLL_INTERVAL, show};
use crate::shell::commands::backup::list;
use crate::shell::commands::ctl::Context;
use crate::shell::disk::files;

/// The timeout for a marker's upload.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);
const NOT_REACHED: &str = "a test request has not reached this range in time";

/// Restores `target`. Warns unless the cluster backs up to its range.
pub fn restore(
    arguments: &Arguments,
    context: &mut Context,
    url: &str,
    target: Target,
) -> Result<Earlier, Failure> {
    let cluster = header(arguments, context)?.cluster_id;
    let (mut archive, catalog) =
        Archive::open(url, &arguments.access.identity).map_err(Failure::error)?;
    let select = |archive: &mut Archive, catalog: Catalog| {
        select(arguments, archive, &catalog, (cluster, target)).map_err(Failure::error)
    };
    let mut plan = select(&mut archive, catalog)?;
    let doubt = if plan.0.root().cluster != cluster {
        Some("it has another cluster ID".to_owned())
    } else if arguments.moment.numbers_range() {
        // A marker could change the numbers of the ranges.
        Some("--range turns the check off, unlike --range-id".to_owned())
    } else {
        let traced = trace_marker(arguments, context, &mut archive, &plan.0);
        // The uploads before the marker may change or contradict the first selection.
        let catalog = archive.list().map_err(Failure::error)?;
        plan = select(&mut archive, catalog)?;
        let is_own = |segment: SegmentName| same_history::includes(&plan.0, &segment);
        traced.map_or_else(Some, |it| (!is_own(it)).then(|| NOT_REACHED.to_owned()))
    };
    if let Some(why) = &doubt {
        eprintln!(
            "warning: this archive may be that of a copy or a predecessor of this cluster: {why}"
        );
    }
    if let Target::Revision(revision) = target
        && doubt.is_some()
        && !arguments.names_archive()
    {
        history::expect_same_later_keys(arguments, context, (&mut archive, &plan.0), revision)?;
    }
    let (replay, _) =
        archive.restore(&plan, Place::Temporary(None), true).map_err(Failure::error)?;
    hidden_writes::expect_none(&plan, &replay, doubt.is_some()).map_err(Failure::error)?;
    let (id, revision) = (plan.0.root().timeline, replay.applier.mvcc.current_revision());
    eprintln!("using timeline {id:016x} at {}, revision {revision}", show(replay.ms()));
    Ok(Earlier::Restored(Box::new(replay.applier), Box::new(archive), plan.0))
}

fn select(
    arguments: &Arguments,
    archive: &mut Archive,
    catalog: &Catalog,
    (cluster, target): (u64, Target),
) -> Result<(Chain, Plan), String> {
    // A restored copy has the same cluster ID, so that alone cannot choose among several.
    let timeline = choose::only(&timelines(&arguments.access, archive, catalog, cluster)?)?;
    if arguments.moment.numbers_range()
        && arguments.yes
        && ranges::may_be_renumbered(&timeline.chains(), choose::now_ms())
    {
        return Err(format!("{RENUMBERED}\n{}", list::text([timeline])));
    }
    let Selected { chain, plan, may_be_mixed, .. } =
        arguments.moment.select(archive, timeline, target)?;
    let plan = (chain, plan);
    let may_be_mixed =
        archive.check_takeovers(timeline, &plan, Place::Temporary(None)) || may_be_mixed;
    if may_be_mixed && arguments.yes && !arguments.moment.names_range() {
        return Err(format!(
            "this range may have the keys of a copy; if a run without --yes shows the right changes, add --range-id {}",
            ranges::RangeId::of(&plan.0)
        ));
    }
    Ok(plan)
}

/// Sends a marker through the cluster's log, and returns the segment after `chain` in which it arrives.
fn trace_marker(
    arguments: &Arguments,
    context: &mut Context,
    archive: &mut Archive,
    chain: &Chain,
) -> Result<SegmentName, String> {
    eprintln!("checking that the cluster backs up to timeline {:016x}", chain.root().timeline);
    let random = u64::from_be_bytes(files::random().map_err(|error| error.to_string())?);
    let mut marker = Marker::new(probe(arguments).key, random);
    let response = context.call::<TxnResponse>(Method::Txn, &marker.txn);
    let header = response.map_err(|it| format!("a test request has failed: {}", it.text))?.header;
    let (revision, deadline) =
        (header.unwrap_or_default().revision, Instant::now() + MARKER_TIMEOUT);
    loop {
        match archive.read(|source| marker.find(source, chain, revision))? {
            Some(segment) => return Ok(segment),
            None if Instant::now() >= deadline => return Err(NOT_REACHED.to_owned()),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
