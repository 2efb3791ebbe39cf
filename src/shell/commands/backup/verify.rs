//! `ringd backup verify`: restores each snapshot and the entries after it, and compares the results with the hashes that
//! the cluster has recorded.

use std::collections::BTreeSet;

use clap::Args;

use super::archive::{Archive, Place};
use super::choose::{Access, show};
use crate::archive::{Chain, Plan, Timeline};
use crate::shell::commands::out;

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
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    let (mut archive, catalog) = Archive::open(&arguments.url, &arguments.access.identity)?;
    let mut failures = 0;
    for timeline in arguments.access.timelines(&catalog)? {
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
        plans.iter().for_each(|(chain, plan)| report(verify(&mut archive, chain, plan)));
        missing(timeline, &chains, arguments.latest).into_iter().for_each(report);
    }
    match failures {
        0 => Ok("the archive is sound".to_owned()),
        _ => Err(format!("{failures} of the checks failed")),
    }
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
        replay.verify(next, &archive.manifest(next)?)?;
    }
    let (times, revision) =
        ([snapshot.ms, replay.ms()].map(show), replay.applier.mvcc.current_revision());
    Ok(format!("ok: {} to {}, revisions {} to {revision}", times[0], times[1], snapshot.revision))
}

/// Reports the entries that lack an object before them.
fn missing(timeline: &Timeline, chains: &[Chain], is_latest: bool) -> Vec<Result<String, String>> {
    let reports = timeline.stranded(chains).into_iter().map(|run| {
        let line = format!(
            "the entries from {} on lack the object {}",
            show(run.first.first_ms),
            run.missing()
        );
        // Pruning that was interrupted leaves old entries, and an outage leaves entries whose snapshot has failed.
        let is_pruned = chains.iter().all(|chain| run.last.last_ms < chain.root().ms);
        let is_passed = chains
            .last()
            .is_some_and(|chain| run.last.last_ms <= chain.last_ms() && !run.goes_beyond(chain));
        match is_passed && (is_latest || is_pruned || run.lacks_snapshot()) {
            true => Ok(format!("note: {line}")),
            false => Err(line),
        }
    });
    reports.collect()
}
