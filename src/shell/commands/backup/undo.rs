//! `ringd backup undo`: returns keys of a running cluster to an earlier moment, as new writes.
//!
//! It compares the earlier keys, from the cluster's history or from the archive, with the keys at one current revision.
//! Each write then requires that its key is still as it was at that revision.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;

use bytes::Bytes;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgGroup, Args, CommandFactory};
use prost::Message;

use super::Backup;
use super::archive::{Archive, Place};
use super::choose::{self, Access, Moment, show};
use crate::apply::Applier;
use crate::archive::Target;
use crate::archive::undo::{self, Change, Difference};
use crate::client::Method;
use crate::ctl::args::Global;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::quote::quote;
use crate::proto::{etcdserverpb as pb, prefix_end};
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::{self, Context};
use crate::shell::commands::out;

pub const AFTER_HELP: &str = "The cluster is reached with the options of `ringd ctl`, such as --endpoints, --cacert, --cert, \
    --key and --user, or their ETCDCTL_* variables. The exit code is 1 if a key had changed and was left alone.";
/// Keys in one response. With the largest values, that is 300 MB.
const PAGE_KEYS: i64 = 200;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("to").required(true))]
pub struct Arguments {
    /// The archive. It is not needed for a revision that the cluster has not compacted
    #[arg(value_name = "URL")]
    url: Option<String>,
    /// The keys that begin with this; may be repeated
    #[arg(long, required = true, value_name = "PREFIX", value_parser = clap::builder::OsStringValueParser::new())]
    prefix: Vec<OsString>,
    /// Of these, only the keys that contain this text
    #[arg(long, value_name = "TEXT")]
    containing: Option<OsString>,
    /// Only bring back deleted keys; change and delete none
    #[arg(long)]
    deleted_only: bool,
    #[command(flatten)]
    moment: Moment,
    /// Write a key whose lease is gone without a lease, so that it never expires. By default it is left alone
    #[arg(long)]
    drop_lost_leases: bool,
    /// Apply the changes, instead of only showing them
    #[arg(long)]
    yes: bool,
    /// Leave alone the keys that have changed since this revision, at which an earlier run showed the changes
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    shown_at: Option<i64>,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    _client: Global,
}

/// Where the earlier keys come from.
enum Earlier {
    History(i64),
    Restored(Box<Applier>),
}

/// Runs the command. `args` are all arguments after `backup`.
pub fn run(arguments: &Arguments, args: &[OsString]) -> ExitCode {
    ctl::with_client(client_options(args), |context| {
        let target = arguments.moment.target().map_err(Failure::error)?;
        let earlier = earlier(arguments, context, target)?;
        let (changes, shown_at) = compare(arguments, context, &earlier)?;
        drop(earlier);
        let mut changes = show_changes(arguments, context, changes)?;
        undo::sort_for_writing(&mut changes);
        if arguments.yes || changes.is_empty() {
            return apply(context, &changes);
        }
        // A time such as "10m ago" would mean another moment in the next run.
        let time = if let Target::Time(ms) = target {
            format!("--to-time {} ", show(ms))
        } else {
            String::new()
        };
        out::print(format!(
            "Nothing was changed. To apply exactly this, run it with: {time}--shown-at {shown_at} --yes\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}

/// Picks the options of `ringd ctl` from the arguments, so that its parser can add those of the environment.
fn client_options(args: &[OsString]) -> Vec<OsString> {
    let matches = Backup::command().no_binary_name(true).get_matches_from(args);
    let matches = matches.subcommand().map_or(&matches, |(_, undo)| undo);
    let (globals, mut options) = (Global::augment_args(clap::Command::new("")), Vec::new());
    for arg in globals.get_arguments() {
        let (id, long) = (arg.get_id().as_str(), arg.get_long().unwrap_or_default());
        if matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        if matches!(arg.get_action(), ArgAction::SetTrue) {
            options.push(format!("--{long}").into());
            continue;
        }
        for value in matches.get_raw(id).into_iter().flatten() {
            options.push([format!("--{long}=").as_ref(), value].join("".as_ref()));
        }
    }
    options
}

fn is_compacted(error: &Error) -> bool {
    error.to_string().contains("required revision has been compacted")
}

fn earlier(
    arguments: &Arguments,
    context: &mut Context,
    target: Target,
) -> Result<Earlier, Failure> {
    let key = range_of(&arguments.prefix[0]).0;
    let mut probe = pb::RangeRequest { key, count_only: true, ..Default::default() };
    // The cluster's own revisions may be those of another timeline or range.
    let names_archive = arguments.access.timeline.is_some() || arguments.moment.range.is_some();
    if let (Target::Revision(revision), false) = (target, names_archive) {
        probe.revision = revision;
        match context.try_call::<pb::RangeResponse>(Method::Range, &probe) {
            Ok(_) => {
                eprintln!("using revision {revision} of the cluster's own history");
                return Ok(Earlier::History(revision));
            }
            Err(error) if is_compacted(&error) => probe.revision = 0,
            Err(error) => return Err(ctl::failure(EXIT_ERROR, &error)),
        }
    }
    let Some(url) = &arguments.url else {
        let why = match target {
            _ if names_archive => "--timeline and --range choose within an archive".to_owned(),
            Target::Revision(revision) => format!("the cluster has compacted revision {revision}"),
            _ => "the cluster's own history has no times".to_owned(),
        };
        return Err(Failure::error(format!("{why}, so the URL of an archive is needed")));
    };
    let header = context.call::<pb::RangeResponse>(Method::Range, &probe)?.header;
    restore(arguments, url, target, header.unwrap_or_default().cluster_id).map_err(Failure::error)
}

fn restore(
    arguments: &Arguments,
    url: &str,
    target: Target,
    cluster: u64,
) -> Result<Earlier, String> {
    let (mut archive, catalog) = Archive::open(url, &arguments.access.identity)?;
    let mut timelines = arguments.access.timelines(&catalog)?;
    if arguments.access.timeline.is_none() {
        timelines.retain(|it| it.origin().is_some_and(|(id, _)| id == cluster));
        if timelines.is_empty() {
            return Err(format!(
                "the archive has no timeline of cluster {cluster:x}; choose one with --timeline"
            ));
        }
    }
    // A restored copy has the same cluster ID, so that alone cannot choose among several.
    let timeline = choose::only(&timelines)?;
    let plan = arguments.moment.plan(&mut archive, timeline, target)?;
    let (replay, _) = archive.restore(&plan, Place::Temporary(None), true)?;
    let (id, revision) = (timeline.id(), replay.applier.mvcc.current_revision());
    eprintln!("using timeline {id:016x} at {}, revision {revision}", show(replay.ms()));
    Ok(Earlier::Restored(Box::new(replay.applier)))
}

fn range_of(prefix: &OsString) -> (Bytes, Bytes) {
    match prefix.as_bytes() {
        [] => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        prefix => (Bytes::copy_from_slice(prefix), prefix_end(prefix)),
    }
}

/// The key after the last one of a page, if there are more.
fn next_key(page: &pb::RangeResponse) -> Option<Bytes> {
    page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat().into())
}

fn page_request(key: Bytes, range_end: &Bytes, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key,
        range_end: range_end.clone(),
        revision,
        limit: PAGE_KEYS,
        ..Default::default()
    }
}

fn read(context: &mut Context, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
    context.try_call(Method::Range, request).map_err(|error| match is_compacted(&error) {
        true => Failure::error(format!(
            "the cluster has compacted revision {} meanwhile",
            request.revision
        ))
        .with_hint("nothing was changed; show the changes again, without --shown-at"),
        false => ctl::failure(EXIT_ERROR, &error),
    })
}

impl Earlier {
    fn page(
        &self,
        context: &mut Context,
        key: Bytes,
        end: &Bytes,
    ) -> Result<pb::RangeResponse, Failure> {
        let applier = match self {
            Earlier::History(revision) => {
                return read(context, &page_request(key, end, *revision));
            }
            Earlier::Restored(applier) => applier,
        };
        let mut body = Vec::new();
        let read = applier.mvcc.range(applier.store.view(), &page_request(key, end, 0), &mut body);
        let more = read.map_err(|error| Failure::error(error.to_string()))?.more;
        // The body has only the keys.
        let page = pb::RangeResponse::decode(Bytes::from(body));
        Ok(pb::RangeResponse { more, ..page.map_err(|error| Failure::error(error.to_string()))? })
    }
}

/// Returns the changes, and the revision of the current keys that they are based on.
fn compare(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
) -> Result<(Vec<Change>, i64), Failure> {
    let (mut difference, mut revision) = (Difference::default(), arguments.shown_at.unwrap_or(0));
    for (first, end) in arguments.prefix.iter().map(range_of) {
        let mut next = Some(first);
        while let Some(start) = next {
            let page = earlier.page(context, start.clone(), &end)?;
            next = next_key(&page);
            difference.add_earlier(page.kvs);
            // The current keys in the same range may take several pages.
            let mut next_current = Some(start);
            while let Some(key) = next_current {
                let request = page_request(key, next.as_ref().unwrap_or(&end), revision);
                let page = read(context, &request)?;
                if revision == 0 {
                    revision = page.header.unwrap_or_default().revision;
                }
                next_current = next_key(&page);
                difference.add_current(page.kvs);
            }
        }
    }
    let text = arguments.containing.as_deref().unwrap_or_default().as_bytes();
    let mut changes = difference.finish();
    changes.retain(|it| {
        memchr::memmem::find(&it.key, text).is_some() && (it.seen == 0 || !arguments.deleted_only)
    });
    Ok((changes, revision))
}

/// Prints the changes, and returns those that can be made.
fn show_changes(
    arguments: &Arguments,
    context: &mut Context,
    changes: Vec<Change>,
) -> Result<Vec<Change>, Failure> {
    let (mut alive, mut kept, mut counts) = (BTreeMap::from([(0, true)]), Vec::new(), [0; 4]);
    for mut change in changes {
        let id = change.earlier.as_ref().map_or(0, |(_, lease)| *lease);
        if let std::collections::btree_map::Entry::Vacant(entry) = alive.entry(id) {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let lease: pb::LeaseTimeToLiveResponse =
                context.call(Method::LeaseTimeToLive, &request)?;
            entry.insert(lease.ttl >= 0);
        }
        let (kind, note) = match (&mut change.earlier, alive[&id]) {
            (None, _) => (2, String::new()),
            (Some(_), false) if !arguments.drop_lost_leases => {
                (3, format!(": its lease {id:x} is gone"))
            }
            (Some((_, lease)), false) => {
                *lease = 0;
                (usize::from(change.seen != 0), format!(" without its lease {id:x}, which is gone"))
            }
            (Some(_), true) => (usize::from(change.seen != 0), String::new()),
        };
        let verb = ["create", "update", "delete", "skip  "][kind];
        out::print(format!("{verb} {}{note}\n", quote(&change.key)));
        counts[kind] += 1;
        kept.extend((kind != 3).then_some(change));
    }
    let [created, updated, deleted, skipped] = counts;
    out::print(format!("{created} to create, {updated} to update, {deleted} to delete\n"));
    if skipped > 0 {
        out::print(format!(
            "{skipped} skipped, because their leases are gone; --drop-lost-leases writes them too\n"
        ));
    }
    Ok(kept)
}

fn apply(context: &mut Context, changes: &[Change]) -> Result<ExitCode, Failure> {
    let (mut rest, mut applied, mut singles) = (changes, 0, 0);
    while !rest.is_empty() {
        let batch = if singles > 0 { &rest[..1] } else { undo::batch(rest) };
        let refusal =
            match context.try_call::<pb::TxnResponse>(Method::Txn, &undo::transaction(batch)) {
                Ok(response) if response.succeeded => None,
                // An earlier run was interrupted.
                Ok(response) if undo::is_done_already(&batch[0], &response) => None,
                Ok(_) => Some("it has changed since it was shown"),
                Err(error) if error.to_string().contains("requested lease not found") => {
                    Some("its lease is gone now")
                }
                // The server may allow smaller transactions than etcd does by default.
                Err(error) if batch.len() > 1 && error.to_string().contains(" too ") => Some(""),
                Err(error) => {
                    let hint = format!(
                        "at least {applied} of {} changes are applied; run it again for the rest",
                        changes.len()
                    );
                    return Err(ctl::failure(EXIT_ERROR, &error).with_hint(hint));
                }
            };
        match refusal {
            None => applied += batch.len(),
            // Nothing of the batch was written. Its changes are tried one by one.
            Some(_) if batch.len() > 1 => {
                singles = batch.len();
                continue;
            }
            Some(why) => out::print(format!("left alone {}: {why}\n", quote(&batch[0].key))),
        }
        (rest, singles) = (&rest[batch.len()..], singles.saturating_sub(1));
    }
    out::print(format!("applied {applied} of {} changes\n", changes.len()));
    Ok(if applied == changes.len() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ERROR) })
}
