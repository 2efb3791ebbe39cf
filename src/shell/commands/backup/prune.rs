//! `ringd backup prune`: deletes timelines, or one range, that a person names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use indicatif::HumanBytes;

use super::archive::Archive;
use super::choose::{self, Access, now_ms};
use super::list;
use crate::archive::prune::Unneeded;
use crate::archive::prune_range::{self, Consent, Objection};
use crate::archive::{Bucket, Catalog, ROOT, activity};
use crate::shell::archive::ObjectBucket;
use crate::shell::commands::out;

#[derive(Debug, Args)]
pub struct Arguments {
    /// The archive, as in --ringd-backup-url
    #[arg(value_name = "URL")]
    url: String,
    /// The timeline, or the beginning of its ID; may be repeated
    #[arg(long, required = true, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    timeline: Vec<String>,
    /// Only the range that ends at this time, exactly as `ringd backup list` shows it. What other ranges need stays
    #[arg(long, value_name = "TIME")]
    range_ending: Option<String>,
    /// File with the age secret key, to find what an encrypted range shares with others; may be repeated
    #[arg(long, short = 'i', value_name = "FILE")]
    identity: Vec<PathBuf>,
    /// Also delete the part of the range that cannot be compared with the others
    #[arg(long, requires = "range_ending")]
    without_comparing: bool,
    /// Delete, instead of only showing what would go
    #[arg(long)]
    yes: bool,
    /// Also delete what a cluster may still write to
    #[arg(long)]
    force: bool,
    /// Also delete the object in which two ranges part, or a range of the same history as the others
    #[arg(long, requires = "range_ending")]
    give_up_shared: bool,
    /// Delete even if nothing can be restored afterwards
    #[arg(long)]
    leave_nothing: bool,
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    // The number of a range would name another one in a second run.
    let end_ms =
        arguments.range_ending.as_ref().map(|it| choose::time("--range-ending", it)).transpose()?;
    let (listed_ms, listed) = (now_ms(), Instant::now());
    let (mut archive, catalog) =
        Archive::open_with(&arguments.url, &arguments.identity, Catalog::list_whole)?;
    let mut named = BTreeMap::new();
    for id in &arguments.timeline {
        let access = Access { identity: Vec::new(), timeline: Some(id.clone()) };
        let timeline = choose::only(&access.timelines(&catalog)?)?;
        named.insert(timeline.id(), timeline);
    }
    out::print(list::text(named.values().copied()) + "\n");
    let store_ms = match arguments.yes && !arguments.force {
        true => store_time_ms(&mut archive.bucket, listed),
        false => Ok(listed_ms),
    };
    let listed_ms = store_ms.as_ref().map_or(listed_ms, |ms| listed_ms.min(*ms));
    let mut others = catalog.timelines().iter().filter(|it| !named.contains_key(&it.id()));
    let (mut keeps_some, mut all) = (others.any(|it| it.origin().is_some()), Vec::new());
    let consent =
        Consent { shared: arguments.give_up_shared, uncompared: arguments.without_comparing };
    for (id, timeline) in &named {
        let (chains, kept): (Vec<_>, Vec<_>) = timeline
            .chains()
            .into_iter()
            .partition(|it| end_ms.is_none_or(|ms| it.last_ms() == ms));
        keeps_some |= !kept.is_empty();
        all.push(match (end_ms, &chains[..]) {
            (None, _) => Unneeded::all(timeline),
            (_, [chain]) => archive
                .read(|source| prune_range::plan(source, timeline, chain, consent))
                .map_err(|all| Vec::from_iter(all.into_iter().map(explain)).join("\n"))?,
            _ => {
                return Err(format!(
                    "{} ranges of timeline {id:016x} end at that time",
                    chains.len()
                ));
            }
        });
        if activity::may_be_active(timeline, &chains, listed_ms) && !arguments.force {
            return Err(format!(
                "a cluster may still write to timeline {id:016x}: an object is less than six minutes old, or the last \
                 writer has no annotations, as with release 0.3.0 or after an interrupted prune; if you are sure, add --force"
            ));
        }
    }
    // A running cluster is the more important reason to refuse.
    store_ms?;
    if !keeps_some && !arguments.leave_nothing {
        return Err(
            "nothing could be restored afterwards; if you are sure, add --leave-nothing".to_owned()
        );
    }
    let batches: Vec<_> = all
        .iter()
        .flat_map(|it| in_order(it, end_ms.is_some()))
        .filter(|it| !it.is_empty())
        .collect();
    let objects: usize = all.iter().map(Unneeded::objects).sum();
    let annotations = batches.iter().map(Vec::len).sum::<usize>() - objects;
    let size = HumanBytes(all.iter().map(Unneeded::bytes).sum());
    let what = format!("{objects} objects with {size}, and {annotations} annotations");
    if !arguments.yes {
        return Ok(format!("Nothing was deleted. To delete {what}, add --yes."));
    }
    for names in batches {
        delete(&mut archive.bucket, &names)
            .map_err(|error| format!("cannot delete all objects: {error}"))?;
    }
    archive.bucket.remove_staging_files();
    Ok(format!("deleted {what}"))
}

/// The store's time at `instant`. This machine's clock may be ahead.
fn store_time_ms(bucket: &mut ObjectBucket, instant: Instant) -> Result<u64, String> {
    let ms = bucket.while_throttled(|it| activity::store_time_ms(it, now_ms())).map_err(|error| {
        format!("cannot read the store's clock from a test object: {error}\nIf no cluster writes there, add --force.")
    })?;
    Ok(ms.saturating_sub(instant.elapsed().as_millis() as u64))
}

fn explain(objection: Objection) -> String {
    const GIVE_UP: &str = "to give up these moments, add --give-up-shared";
    match objection {
        Objection::Uncompared(why) => format!(
            "{why}\nThis range may have the past of another one, or continue it; if you are sure, add --without-comparing."
        ),
        Objection::Mixed(segment) => format!(
            "the writes from {} to {} are in one object, and the first of them are also the past of another range; {GIVE_UP}",
            choose::show(segment.first_ms),
            choose::show(segment.last_ms)
        ),
        Objection::Latest => {
            format!("no other range differs from this one, and it has the latest state; {GIVE_UP}")
        }
        Objection::Continued => format!(
            "this range is the past of a later one, which may lack some of its writes or times; {GIVE_UP}"
        ),
    }
}

/// A proxy may answer a deletion that the store has not seen, so only a listing proves it.
fn delete(bucket: &mut ObjectBucket, names: &[String]) -> io::Result<()> {
    bucket.delete(names)?;
    let deleted: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let left = bucket.while_throttled(|bucket| {
        let mut left = 0;
        bucket.list(ROOT, "", &mut |name, _| left += usize::from(deleted.contains(name)))?;
        Ok(left)
    })?;
    if left > 0 {
        return Err(io::Error::other(format!(
            "the store still lists {left} of them; `ringd backup list` shows what is left"
        )));
    }
    Ok(())
}

/// After an interruption, the rest of a range can still be named, unless the store has skipped a segment.
/// The rest of a timeline must not pass for all of it.
fn in_order(unneeded: &Unneeded, is_range: bool) -> [Vec<String>; 3] {
    let [annotations, snapshots, segments] = unneeded.batches();
    if is_range {
        [annotations, segments.into_iter().rev().collect(), snapshots]
    } else {
        [annotations, snapshots, segments]
    }
}
