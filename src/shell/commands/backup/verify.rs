//! `ringd backup verify`: restores each snapshot and the entries after it, and compares the results with the hashes that
//! the cluster has recorded.

use std::collections::BTreeSet;

use clap::Args;
use jiff::tz::TimeZone;

use super::archive::{Archive, Place};
use super::choose::{Access, now_ms, show};
use crate::archive::losses::{Loss, losses_of};
use crate::archive::selection::{describe_fork, describe_outlasting, describe_unproven_gap};
use crate::archive::{
    Catalog, Chain, Plan, SnapshotName, Timeline, activity, branches, clock_check, moment,
    outlasting, shared_points,
};
use crate::shell::commands::out;

/// How often the command starts again because objects were pruned during its run.
const RESTARTS_MAX: usize = 3;

#[derive(Debug, Args)]
pub struct Arguments {
    /// The archive, as in --ringd-backup-url
    #[arg(value_name = "URL")]
    url: String,
    #[command(flatten)]
    access: Access,
    /// Verify only the last snapshot of each range, and the entries after it
    #[arg(long)]
    latest: bool,
    /// Fail if the newest restorable moment is older than this, such as 10m. A timeline that a later one continues is exempt
    #[arg(long, value_name = "DURATION", value_parser = moment::parse_length_ms)]
    max_age: Option<u64>,
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    let listed_ms = now_ms();
    let (archive, catalog) = Archive::open(&arguments.url, &arguments.access.identity)?;
    verify_all(arguments, archive, (listed_ms, catalog), RESTARTS_MAX)
}

fn verify_all(
    arguments: &Arguments,
    mut archive: Archive,
    (listed_ms, catalog): (u64, Catalog),
    restarts: usize,
) -> Result<String, String> {
    let mut failures = 0;
    let timelines = arguments.access.timelines(&catalog)?;
    for timeline in &timelines {
        let id = timeline.id();
        let mut report = |result: Result<String, String>| {
            failures += usize::from(result.is_err());
            let line = result.unwrap_or_else(|error| format!("FAILED: {error}"));
            out::print(format!("timeline {id:016x}: {line}\n"));
        };
        let chains = timeline.chains();
        let (mut plans, mut seen) = (Vec::new(), BTreeSet::new());
        for chain in &chains {
            let skipped = if arguments.latest { chain.snapshots().len() - 1 } else { 0 };
            let all = chain.snapshots()[skipped..]
                .iter()
                .map(|it| (chain, Plan::from_snapshot(chain, it)));
            // Branches share their first snapshots.
            plans.extend(
                all.filter(|(_, it)| seen.insert((it.snapshot, it.segments.last().copied()))),
            );
        }
        for (chain, plan) in &plans {
            let result = verify(&mut archive, chain, plan);
            if result.is_err()
                && restarts > 0
                && let (listed_ms, Ok(catalog)) = (now_ms(), archive.list())
                && may_be_pruned(&catalog, &plan.snapshot)
            {
                eprintln!("a snapshot was deleted during this run; starting again");
                return verify_all(arguments, archive, (listed_ms, catalog), restarts - 1);
            }
            report(result);
        }
        let branches = archive.read(|source| branches::split(source, timeline));
        for other in branches.iter().skip(1) {
            let fork = describe_fork([&branches[0], other], &chains);
            report(Ok(format!("note: a restore needs --range-id, because {fork}")));
        }
        for index in branches.iter().flat_map(|it| &it.unproven_gaps) {
            report(Ok(format!("note: {}", describe_unproven_gap(*index))));
        }
        let describe =
            |chain: &Chain| archive.read(|it| shared_points::describe(it, timeline, chain));
        for note in BTreeSet::from_iter(chains.iter().flat_map(describe)) {
            report(Ok(format!("note: {note}")));
        }
        for idle in branches.iter().flat_map(|it| outlasting::find(&it.objects)) {
            report(Ok(format!("note: {}", describe_outlasting(&idle, &TimeZone::system()))));
        }
        for time in clock_check::doubted_ends(timeline).into_iter().map(show) {
            report(Ok(format!("note: one leader's times up to {time} may need --trust-clock")));
        }
        for Loss { object, ms, is_latest, .. } in
            losses_of(&branches, now_ms()).into_iter().filter(|it| !it.is_expected)
        {
            let line = format!("the object {object} is missing, which is needed for {}", show(ms));
            let is_harmless = arguments.latest && !is_latest;
            report(if is_harmless { Ok(format!("note: {line}")) } else { Err(line) });
        }
        if chains.is_empty() {
            report(
                Err("no moment can be restored; if this cluster has ended, prune it".to_owned()),
            );
        } else if let Some(max_ms) = arguments.max_age {
            report(match timelines.iter().find(|it| activity::succeeds(it, timeline)) {
                Some(child) => Ok(format!(
                    "note: its age is not checked, because timeline {:016x} continues it",
                    child.id()
                )),
                None => check_age(&chains, listed_ms, max_ms),
            });
        }
    }
    match failures {
        0 => Ok("the archive is sound".to_owned()),
        _ => Err(format!("{failures} of the checks failed")),
    }
}

/// Whether `catalog` has other snapshots, but not this one.
fn may_be_pruned(catalog: &Catalog, snapshot: &SnapshotName) -> bool {
    let chains = Vec::from_iter(catalog.timelines().iter().flat_map(Timeline::chains));
    !chains.is_empty() && chains.iter().all(|it| !it.snapshots().contains(snapshot))
}

/// Restores from a snapshot up to the next one, or to the end of the chain.
fn verify(archive: &mut Archive, chain: &Chain, plan: &Plan) -> Result<String, String> {
    let (snapshot, place) = (&plan.snapshot, Place::Temporary(None));
    let downloaded = archive.download(plan, place)?;
    let manifest = downloaded.manifest.clone();
    let (mut replay, mut output) = downloaded.import(place, true)?;
    replay.verify(snapshot, &manifest)?;
    archive.apply(plan, &mut replay, &mut output)?;
    let end = replay.applier.applied_index();
    if let Some(next) = chain.snapshots().iter().find(|it| it.at.index == end && *it != snapshot) {
        replay.verify(next, &archive.read(|source| source.manifest(next))?)?;
    }
    let (times, revision) =
        ([snapshot.ms, replay.ms()].map(show), replay.applier.mvcc.current_revision());
    Ok(format!("ok: {} to {}, revisions {} to {revision}", times[0], times[1], snapshot.revision))
}

fn check_age(chains: &[Chain], listed_ms: u64, max_ms: u64) -> Result<String, String> {
    let last = chains.last().ok_or("no moment can be restored")?;
    let Some(ms) = activity::newest_ms(chains, now_ms()) else {
        return Err(format!(
            "it ends in the future, at {}, so a clock is wrong",
            show(last.last_ms())
        ));
    };
    let age_ms = listed_ms.saturating_sub(ms);
    let line = format!("the newest restorable moment is {}, {} s ago", show(ms), age_ms / 1_000);
    if age_ms <= max_ms {
        Ok(line)
    } else {
        Err(format!(
            "{line}, which exceeds --max-age; if this cluster has ended, prune it or use --timeline"
        ))
    }
}
