//! Checks that the archive has the history of the running cluster, wherever an undo relies on that.

use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use super::Arguments;
use super::compare::{Earlier, Origin, timelines};
use crate::archive::same_history::{self, Fingerprint};
use crate::archive::undo::{self, Change};
use crate::archive::{Chain, Plan, Timeline};
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::shell::commands::backup::archive::{Archive, Place};
use crate::shell::commands::backup::choose::POLL_INTERVAL;
use crate::shell::commands::ctl::Context;

/// The time in which the archive should get the cluster's last writes.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

const UNCOMPARED: &str = "so a revision from its log may mean other keys in this cluster";
const CHOOSE: &str = "add --timeline for the keys of the archive, or leave out the URL for those of the cluster's own history";
const EXACT_TIME: &str =
    "nothing was changed; give an exact time, such as the one that an interrupted run has printed";

fn fingerprint(
    arguments: &Arguments,
    context: &mut Context,
    state: &Earlier,
) -> Result<u64, Failure> {
    let mut all = Fingerprint::default();
    for prefix in &arguments.prefix {
        state.visit(context, prefix.as_bytes(), |kv| all.add(kv))?;
    }
    Ok(all.finish())
}

fn restore(archive: &mut Archive, plan: &(Chain, Plan)) -> Result<Earlier, String> {
    let (replay, _) = archive.restore(plan, Place::Temporary(None), true)?;
    Ok(Earlier::Restored(Box::new(replay.applier), None))
}

fn describe_difference(revision: i64) -> String {
    format!("at revision {revision}, the archive has other keys than this cluster")
}

/// Returns the cluster's own state at `revision`. That number is probably from the log of the archive at `url`, so this
/// fails if it means other keys there. It does not need a store that works.
pub fn own_state(
    arguments: &Arguments,
    context: &mut Context,
    url: &str,
    (cluster, revision): (u64, i64),
) -> Result<Earlier, Failure> {
    let own = Earlier::History(revision);
    let (mut archive, catalog) = match Archive::open_once(url, &arguments.access.identity) {
        Ok(opened) => opened,
        Err(error) => {
            eprintln!("warning: cannot list the archive, {UNCOMPARED}: {error}");
            return Ok(own);
        }
    };
    let timelines = timelines(arguments, &catalog, cluster).map_err(Failure::error)?;
    let is_lost = |it: &&Timeline| same_history::may_have_lost(it, revision);
    let has_doubt = timelines.iter().any(is_lost);
    let plans = timelines.into_iter().flat_map(|it| same_history::plans(it, revision));
    let plans = Vec::from_iter(plans);
    if plans.is_empty() || has_doubt {
        eprintln!("warning: the archive lacks revision {revision} or objects, {UNCOMPARED}");
    }
    let (wanted, mut same) = (fingerprint(arguments, context, &own)?, None);
    for plan in plans {
        eprintln!("comparing revision {revision} with timeline {:016x}", plan.0.root().timeline);
        match restore(&mut archive, &plan) {
            Ok(state) if fingerprint(arguments, context, &state)? == wanted => same = Some(state),
            Ok(_) => return Err(Failure::error(describe_difference(revision)).with_hint(CHOOSE)),
            Err(error) => {
                let cause = error.lines().next().unwrap_or_default();
                eprintln!("warning: cannot read the archive, {UNCOMPARED}: {cause}");
            }
        }
    }
    // The cluster may have compacted the revision meanwhile.
    Ok(same.filter(|_| own.get(context, arguments.first_key()).is_err()).unwrap_or(own))
}

/// Fails unless the archive shows that `changes`, which are based on `revision`, revert no earlier undo.
pub fn expect_no_earlier_undo(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &mut Earlier,
    (changes, revision): (&[Change], i64),
) -> Result<(), Failure> {
    let Earlier::Restored(applier, Some(origin)) = earlier else { return Ok(()) };
    let Origin { archive, chain } = &mut **origin;
    let refuse = |why: String| Failure::error(why).with_hint(EXACT_TIME);
    let cannot_show = |why: &str| refuse(format!("{why}, so it cannot show an earlier undo"));
    if applier.mvcc.current_revision() > revision {
        return Err(cannot_show("the archive is ahead of this cluster"));
    }
    let wanted = fingerprint(arguments, context, &Earlier::History(revision))?;
    let mut why = "the archive lacks some of the cluster's last writes".to_owned();
    for plan in wait_for(archive, chain.root().timeline, revision).map_err(refuse)? {
        let Some(later) = same_history::entries_after(&plan.0, chain, applier.applied_index())
        else {
            continue;
        };
        if fingerprint(arguments, context, &restore(archive, &plan).map_err(refuse)?)? != wanted {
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
