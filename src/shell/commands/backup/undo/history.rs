//! Compares the keys of the running cluster with those of the archive, to show that both have the same history.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc::{self, RecvTimeoutError, SendError, SyncSender};
use std::time::{Duration, Instant};

use super::Arguments;
use super::compare::{
    Earlier, PageReader, header, is_compacted, restored_page, timelines, visit_pages,
};
use crate::archive::same_history::{self, Fingerprint};
use crate::archive::undo::{self, Change};
use crate::archive::{Chain, Plan, Target};
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::shell::commands::backup::archive::{Archive, Place};
use crate::shell::commands::backup::choose::{Access, POLL_INTERVAL, now_ms};
use crate::shell::commands::ctl::Context;

/// The time in which the archive should get the cluster's last writes.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time for which a comparison holds up an undo to a revision.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(20);

const CHOOSE: &str = "for the keys of this archive, add --timeline; for the cluster's own, give the URL of its archive or none";
const EXACT_TIME: &str =
    "nothing was changed; give an exact time, such as the one that an interrupted run has printed";

/// A result from the thread that reads the archive.
enum Finding {
    Fingerprint(u64),
    Doubt(String),
    /// The newest timeline has not reached the revision.
    Lag,
    Refusal(String),
}

fn fingerprint(prefixes: &[OsString], read: PageReader<'_>) -> Result<u64, Failure> {
    let mut all = Fingerprint::default();
    for prefix in prefixes {
        visit_pages(read, prefix.as_bytes(), |kv| all.add(kv))?;
    }
    Ok(all.finish())
}

fn of_cluster(prefixes: &[OsString], context: &mut Context, revision: i64) -> Result<u64, Failure> {
    fingerprint(prefixes, &mut |key, end| Earlier::History(revision).page(context, key, end))
}

fn of_archive(
    prefixes: &[OsString],
    archive: &mut Archive,
    plan: &(Chain, Plan),
) -> Result<u64, String> {
    // The other lines of an error advise on a restore.
    let first_line = |error: String| error.lines().next().unwrap_or_default().to_owned();
    let (replay, _) = archive.restore(plan, Place::Temporary(None), true).map_err(first_line)?;
    fingerprint(prefixes, &mut |key, end| restored_page(&replay.applier, key, end))
        .map_err(|it| it.text)
}

fn warn(why: &str) {
    eprintln!("warning: a revision may mean other keys in the archive than in this cluster: {why}");
}

fn describe_difference(revision: i64) -> String {
    format!("at revision {revision}, the archive has other keys than this cluster")
}

/// Compares the cluster's keys at `revision` with each range at `url` that has it. Fails if all compared ranges differ,
/// unless the cluster's own uploads may be late.
pub fn expect_same_keys(
    arguments: &Arguments,
    context: &mut Context,
    url: &str,
    revision: i64,
) -> Result<(), Failure> {
    let own = of_cluster(&arguments.prefix, context, revision);
    let Ok(wanted) = own.inspect_err(|it| warn(&it.text)) else { return Ok(()) };
    let cluster = header(arguments, context)?.cluster_id;
    let (url, access, prefixes) =
        (url.to_owned(), arguments.access.clone(), arguments.prefix.clone());
    let ((sender, findings), deadline) = (mpsc::sync_channel(0), Instant::now() + COMPARE_TIMEOUT);
    // The undo does not need the store, so it leaves this thread behind if that hangs.
    let work = move || examine((&url, &access, &prefixes), (cluster, revision), &sender);
    std::thread::Builder::new().spawn(work).map_err(|error| Failure::error(error.to_string()))?;
    let (mut found, mut lags) = (Vec::new(), false);
    loop {
        match findings.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(Finding::Fingerprint(it)) => found.push(it),
            Ok(Finding::Doubt(why)) => warn(&why),
            Ok(Finding::Lag) => lags = true,
            Ok(Finding::Refusal(why)) => return Err(Failure::error(why)),
            Err(RecvTimeoutError::Timeout) => {
                warn("the comparison takes too long");
                break;
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    if found.iter().any(|it| *it != wanted) {
        if !found.contains(&wanted) && !lags {
            return Err(Failure::error(describe_difference(revision)).with_hint(CHOOSE));
        }
        warn("another timeline or range has other keys; --timeline and --range-id choose it");
    }
    Ok(())
}

/// Fails if `chain` has other keys than the cluster, at the first revision after the compacted one that both have.
pub fn expect_same_later_keys(
    arguments: &Arguments,
    context: &mut Context,
    (archive, chain): (&mut Archive, &Chain),
    mut compacted: i64,
) -> Result<(), Failure> {
    let mut first = header(arguments, context)?.revision.min(chain.last_revision());
    while first - compacted > 1 {
        let middle = compacted.midpoint(first);
        match is_compacted(arguments, context, middle)? {
            true => compacted = middle,
            false => first = middle,
        }
    }
    if let Some(plan) = Plan::new(chain, Target::Revision(first))
        && let Ok(own) = of_cluster(&arguments.prefix, context, first)
        && of_archive(&arguments.prefix, archive, &(chain.clone(), plan)).is_ok_and(|it| it != own)
    {
        return Err(Failure::error(describe_difference(first)).with_hint(CHOOSE));
    }
    Ok(())
}

fn examine(
    (url, access, prefixes): (&str, &Access, &[OsString]),
    (cluster, revision): (u64, i64),
    findings: &SyncSender<Finding>,
) -> Result<(), SendError<Finding>> {
    let (mut archive, catalog) = match Archive::open(url, &access.identity) {
        Ok(opened) => opened,
        Err(error) => return findings.send(Finding::Doubt(error)),
    };
    let timelines = match timelines(access, &mut archive, &catalog, cluster) {
        Ok(timelines) => timelines,
        // Only a snapshot names its cluster.
        Err(_) if catalog.timelines().iter().any(|it| it.origin().is_none()) => Vec::new(),
        Err(why) => return findings.send(Finding::Refusal(why)),
    };
    let plans = Vec::from_iter(timelines.iter().flat_map(|it| same_history::plans(it, revision)));
    if plans.is_empty() || timelines.iter().any(|it| same_history::may_have_lost(it, revision)) {
        findings.send(Finding::Doubt(format!(
            "the archive lacks revision {revision} or some objects"
        )))?;
    }
    if same_history::may_lag(&timelines, revision, now_ms()) {
        findings.send(Finding::Lag)?;
    }
    plans.iter().try_for_each(|plan| {
        eprintln!("comparing revision {revision} with timeline {:016x}", plan.0.root().timeline);
        let found = of_archive(prefixes, &mut archive, plan);
        findings.send(found.map_or_else(Finding::Doubt, Finding::Fingerprint))
    })
}

/// Fails unless the archive shows that `changes`, which are based on `revision`, revert no earlier undo.
pub fn expect_no_earlier_undo(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &mut Earlier,
    (changes, revision): (&[Change], i64),
) -> Result<(), Failure> {
    let Earlier::Restored(applier, archive, chain) = earlier else { return Ok(()) };
    let refuse = |why: String| Failure::error(why).with_hint(EXACT_TIME);
    let cannot_show = |why: &str| refuse(format!("{why}, so it cannot show an earlier undo"));
    if applier.mvcc.current_revision() > revision {
        return Err(cannot_show("the archive is ahead of this cluster"));
    }
    let wanted = of_cluster(&arguments.prefix, context, revision)?;
    let mut why = "the archive lacks some of the cluster's last writes".to_owned();
    for plan in wait_for(archive, chain.root().timeline, revision).map_err(refuse)? {
        let Some(later) = same_history::entries_after(&plan.0, chain, applier.applied_index())
        else {
            continue;
        };
        if of_archive(&arguments.prefix, archive, &plan).map_err(refuse)? != wanted {
            why = describe_difference(revision);
            continue;
        }
        archive.expect(later.0);
        let found = archive.read(|source| undo::find_earlier_undo(source, later, changes));
        let Some(key) = found.map_err(refuse)? else { return Ok(()) };
        let key = quote(&key);
        return Err(refuse(format!("this would revert what an earlier undo has written to {key}")));
    }
    Err(cannot_show(&why))
}

/// Waits a while for the upload of `revision`, and returns the ways to restore it.
fn wait_for(
    archive: &mut Archive,
    timeline: u64,
    revision: i64,
) -> Result<Vec<(Chain, Plan)>, String> {
    let deadline = Instant::now() + UPLOAD_TIMEOUT;
    loop {
        let catalog = archive.list()?;
        let found = catalog.timelines().iter().find(|it| it.id() == timeline);
        let plans = same_history::plans(found.ok_or("the timeline is gone")?, revision);
        if !plans.is_empty() || Instant::now() >= deadline {
            return Ok(plans);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
