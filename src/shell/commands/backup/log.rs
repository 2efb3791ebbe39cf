//! `ringd backup log`: replays the archive, and lists when keys were changed or deleted.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use serde_json::json;

use super::archive::{Archive, Place};
use super::choose::{self, Access, show};
use crate::archive::branches::{self, Branch};
use crate::archive::changes::{self, Action, ChangeLog, Row};
use crate::archive::losses::losses_of;
use crate::archive::{Chain, Plan, clock_check};
use crate::ctl::quote::quote;
use crate::mvcc::Change;
use crate::shell::commands::out;
use crate::text;

#[derive(Debug, Args)]
pub struct Arguments {
    /// The archive, as in --ringd-backup-url
    #[arg(value_name = "URL")]
    url: String,
    /// The keys that begin with this; may be repeated. By default all keys
    #[arg(long, value_name = "PREFIX", value_parser = clap::builder::OsStringValueParser::new())]
    prefix: Vec<OsString>,
    /// Of these, only the keys that contain this text
    #[arg(long, value_name = "TEXT")]
    containing: Option<OsString>,
    /// Only deletions
    #[arg(long)]
    deleted_only: bool,
    /// Only changes from this time on, such as "2h ago". This is faster, because less is replayed
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only changes up to this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// List each key of a large deletion
    #[arg(long)]
    all_keys: bool,
    /// The format of the output
    #[arg(long, short = 'w', value_name = "FORMAT", default_value = "simple", value_parser = ["simple", "json"])]
    write_out: String,
    #[command(flatten)]
    access: Access,
}

impl Arguments {
    fn wants(&self, change: &Change<'_>) -> bool {
        (change.delete || !self.deleted_only)
            && (self.prefix.is_empty()
                || self.prefix.iter().any(|it| change.key.starts_with(it.as_bytes())))
            && self
                .containing
                .as_ref()
                .is_none_or(|it| memchr::memmem::find(change.key, it.as_bytes()).is_some())
    }
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    let since_ms = arguments.since.as_ref().map_or(Ok(0), |it| choose::time("--since", it))?;
    let until_ms =
        arguments.until.as_ref().map_or(Ok(u64::MAX), |it| choose::time("--until", it))?;
    if since_ms > until_ms {
        return Err("--since is later than --until".to_owned());
    }
    let (mut archive, catalog) = Archive::open(&arguments.url, &arguments.access.identity)?;
    let timeline = choose::only(&arguments.access.timelines(&catalog)?)?;
    let (chains, is_json) = (timeline.chains(), arguments.write_out == "json");
    let branches = archive.read(|source| branches::split(source, timeline));
    let (mut errors, mut rows, mut has_marks) = (missing(&branches), 0, false);
    if clock_check::has_doubted_times(timeline, choose::now_ms()) {
        eprintln!(
            "warning: a leader's clock may have been wrong, so times may be wrong too, and --since and --until may hide changes"
        );
    }
    if is_json {
        out::print(format!(r#"{{"timeline":"{:016x}","changes":["#, timeline.id()));
    }
    for (number, chain) in (1..).zip(&chains) {
        // The reader must see which times the archive lacks.
        eprintln!("range {number}: {} to {}", show(chain.root().ms), show(chain.last_ms()));
        let times = (since_ms, until_ms);
        let mut next = changes::plan(&branches, chain, &chains, times);
        let mut print = |row: Row| {
            let comma = if rows == 0 { "" } else { "," };
            out::print(if is_json {
                format!("{comma}\n{}", as_json(&row, number))
            } else {
                line(&row)
            });
            rows += 1;
            has_marks |= row.action == Action::Terminate;
        };
        let is_wanted = |change: &Change<'_>| arguments.wants(change);
        let mut log = ChangeLog::new(&is_wanted, !arguments.all_keys, &mut print);
        while let Some(plan) = next
            && let Err((index, error)) = replay(&mut archive, (chain, &plan), times, &mut log)
        {
            errors.push(error);
            next = plan.rest_after(chain, index);
        }
        log.flush();
    }
    let end = match rows {
        _ if is_json => "]}",
        0 => "No such change was found in the ranges above.",
        _ if has_marks => {
            "The moment before a change is --to-revision with its revision minus 1. The deletion of an object of Kubernetes \
             begins with its first `terminate` line."
        }
        _ => "The moment before a change is --to-revision with its revision minus 1.",
    };
    if errors.is_empty() {
        return Ok(end.to_owned());
    }
    out::print(format!("{end}\n"));
    Err(format!("the list may lack changes: {}", errors.join("; ")))
}

fn missing(branches: &[Branch]) -> Vec<String> {
    let unexpected = losses_of(branches, choose::now_ms()).into_iter().filter(|it| !it.is_expected);
    unexpected.map(|it| format!("the object {} is missing", it.object)).collect()
}

/// An error comes with the last index that was replayed.
fn replay(
    archive: &mut Archive,
    (chain, plan): (&Chain, &Plan),
    (since_ms, until_ms): (u64, u64),
    log: &mut ChangeLog<'_>,
) -> Result<(), (u64, String)> {
    let (place, after) = (Place::Temporary(None), plan.snapshot.at.index);
    let (snapshot, plan) =
        archive.download_any(chain, plan, place).map_err(|error| (after, error))?;
    let (mut replay, mut output) = snapshot.import(place, true).map_err(|error| (after, error))?;
    // A change with a late time may be as old as the last one with an exact time.
    let mut earliest_ms = 0;
    let done = archive.read(|source| {
        replay.run_observed(source, &mut output, &plan, &mut |applier, ms, is_late| {
            earliest_ms = if is_late { earliest_ms } else { ms };
            match applier.applied_index() > after && since_ms <= ms && earliest_ms <= until_ms {
                true => log.add(applier, ms, is_late).map_err(|error| error.to_string()),
                false => Ok(()),
            }
        })
    });
    done.map_err(|error| (replay.last_good.0, error))
}

fn verb(action: Action) -> &'static str {
    match action {
        Action::Create => "create",
        Action::Update => "update",
        Action::Terminate => "terminate",
        Action::Delete => "delete",
    }
}

fn line(row: &Row) -> String {
    let (time, key, (first, last)) = (show(row.ms.0), quote(&row.key), row.revisions);
    let late = if row.is_late { " or earlier" } else { "" };
    let until = if first < last { format!(", until revision {last}") } else { String::new() };
    let what = match row.keys {
        1 => key,
        keys => format!(
            "{keys} keys that begin with {key}{until}; before that: --to-revision {}",
            first - 1
        ),
    };
    format!("{time}{late}  revision {first}  {} {what}\n", verb(row.action))
}

fn as_json(row: &Row, range: usize) -> serde_json::Value {
    let mut value = json!({
        "time": show(row.ms.0),
        "time_is_exact": !row.is_late,
        "revision": row.revisions.0,
        "range": range,
        "action": verb(row.action),
        "keys": row.keys,
    });
    value[if row.keys == 1 { "key" } else { "prefix" }] = text::escape(&row.key).into();
    if row.keys > 1 {
        value["last_time"] = show(row.ms.1).into();
        value["last_revision"] = row.revisions.1.into();
    }
    value
}
