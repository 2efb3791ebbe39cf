//! `ringd backup undo`: returns keys of a running cluster to an earlier moment, as new writes.
//!
//! It compares the earlier keys, from the cluster's history or from the archive, with the keys at one current revision.
//! Each write then requires that its key is still as it was at that revision.

mod apply;
mod claims;
mod compare;
mod containers;
mod freeze;
mod history;
mod own_archive;
mod ownership;
mod review;
mod roots;
mod second_look;
mod skips;
mod watch;
mod write;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::builder::ArgPredicate;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgGroup, Args, CommandFactory};

use super::Backup;
use super::choose::{Access, Moment, show};
use crate::archive::kubernetes;
use crate::archive::undo::Change;
use crate::archive::{Target, moment};
use crate::ctl::args::Global;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::shell::commands::ctl::{self, Context};
use crate::shell::commands::out;
use apply::{apply, compare_settled};
use compare::Earlier;
use review::review;
use second_look::have_others_stayed;

pub const AFTER_HELP: &str = "The cluster is reached with the options of `ringd ctl`, such as --endpoints, --cacert, --cert, \
    --key and --user, or their ETCDCTL_* variables. The exit code is 1 if a key could not be written.";

/// The garbage collector caches missing owners, and other controllers wait for the pods that they have tried to replace.
const RESTART: &str = "Restart kube-controller-manager right after this undo. Until then it may take restored objects for \
    deleted: it can delete what they own, and fail to replace pods.";

const CONTROLLERS: &str = "Controllers act on these changes, and may delete other objects. If that is a claim, the data of its \
    volume goes too, unless its reclaim policy is Retain.";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("to").required(true))]
pub struct Arguments {
    /// The archive. It is not needed for a revision that the cluster has not compacted
    #[arg(value_name = "URL")]
    url: Option<String>,
    /// The keys that begin with this; may be repeated
    #[arg(
        default_value_if("namespace", ArgPredicate::IsPresent, kubernetes::ROOT),
        required_unless_present = "namespace"
    )]
    #[arg(long, value_name = "PREFIX", value_parser = clap::builder::OsStringValueParser::new())]
    prefix: Vec<OsString>,
    /// Bring back this Kubernetes namespace, with its deleted and terminating objects. --prefix is /registry/ by default
    #[arg(long, value_name = "NAME", conflicts_with_all = ["containing", "deleted_only"])]
    namespace: Option<String>,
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
    /// Also change the keys of locks and elections. Two clients may then hold the same lock
    #[arg(long)]
    include_locks: bool,
    /// Also write objects of Kubernetes that were terminating, or whose namespace or definition seems to be
    #[arg(long)]
    ignore_terminating: bool,
    /// Also make changes after which objects of Kubernetes seem to have no owner
    #[arg(long)]
    ignore_owners: bool,
    /// State that no kube-controller-manager runs, so that live objects can get their earlier owners back
    #[arg(long)]
    controllers_stopped: bool,
    /// Also overwrite live objects that the API server has encrypted. Kubernetes deletes one whose earlier owner is gone
    #[arg(long)]
    overwrite_encrypted: bool,
    /// Also make changes after which a volume may lose its claim. Kubernetes then deletes its data, unless its policy is Retain
    #[arg(long)]
    include_volumes: bool,
    /// Also change objects while Kubernetes is about to delete the data of a volume. That may unblock the deletion
    #[arg(long)]
    ignore_pending_deletions: bool,
    /// For how long the objects of a terminating namespace must stay. A webhook can hold up a deletion for 30 s
    #[arg(long, value_name = "DURATION", default_value = "35s", value_parser = moment::parse_length_ms)]
    wait: u64,
    /// Write a value that is too large for a transaction with a plain put. That overwrites a write at the same instant
    #[arg(long)]
    put_large_values: bool,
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

impl Arguments {
    /// Whether a person has chosen a history, which need not be the cluster's own.
    fn names_archive(&self) -> bool {
        self.access.names_timeline() || self.moment.names_range()
    }
}

/// Runs the command. `args` are all arguments after `backup`.
pub fn run(mut arguments: Arguments, args: &[OsString]) -> ExitCode {
    // The prefix of one API server must not match that of another, as /a would match /ab.
    for prefix in arguments.prefix.iter_mut().filter(|_| arguments.namespace.is_some()) {
        if !prefix.as_encoded_bytes().ends_with(b"/") {
            prefix.push("/");
        }
    }
    let arguments = &arguments;
    ctl::with_client(client_options(args), |context| {
        let target = arguments.moment.target().map_err(Failure::error)?;
        let (mut earlier, (changes, shown_at)) = find_changes(arguments, context, target)?;
        let shown = BTreeSet::from_iter(changes.iter().map(|it| it.key.clone()));
        let reviewed = review(arguments, context, &earlier, changes)?;
        // A time such as "10m ago" would mean another moment in the next run.
        let time = if let Target::Time(ms) = target {
            format!("--to-time {} ", show(ms))
        } else {
            String::new()
        };
        let flags = format!("{time}--shown-at {shown_at} --yes");
        let is_relative = arguments.moment.to_time.as_deref().is_some_and(moment::is_relative);
        if is_relative && arguments.yes && !reviewed.changes.is_empty() {
            let based_on = (&reviewed.changes[..], shown_at);
            history::expect_no_earlier_undo(arguments, context, &mut earlier, based_on)?;
        }
        out::print(&reviewed.text);
        // The watch of a namespace may write more than was shown.
        let revives =
            arguments.namespace.is_some() || reviewed.changes.iter().any(Change::revives_object);
        if revives && !arguments.controllers_stopped {
            eprintln!("warning: {RESTART}");
        }
        if reviewed.changes.iter().any(Change::is_object) {
            eprintln!("warning: {CONTROLLERS}");
        }
        if reviewed.changes.iter().any(Change::hides_owners) {
            eprintln!(
                "warning: Kubernetes may delete an encrypted object after this undo; an undo with --to-revision {shown_at} brings it back"
            );
        }
        if !arguments.yes && !reviewed.changes.is_empty() {
            if reviewed.is_incomplete {
                out::print(
                    "The next run also makes a skipped change if its cause is gone by then.\n",
                );
            }
            out::print(format!(
                "Nothing was changed. To apply exactly this, run it with: {flags}\n"
            ));
            return Ok(ExitCode::SUCCESS);
        }
        if !reviewed.changes.is_empty() {
            eprintln!("If this run is interrupted, continue it with: {flags}");
        }
        let is_complete = !reviewed.is_incomplete;
        let mut is_done = apply(arguments, context, &mut earlier, reviewed).map_err(|failure| {
            if failure.hint.as_deref() == Some(freeze::RUN_AGAIN) {
                return failure;
            }
            failure.with_hint(format!(
                "some changes may be applied; for the rest, run it with: {flags}"
            ))
        })?;
        if revives && arguments.namespace.is_none() {
            is_done &= have_others_stayed(arguments, context, &mut earlier, &shown);
        }
        Ok(if is_done && is_complete { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ERROR) })
    })
}

/// Returns the earlier state, the changes that lead to it, and the revision that they are based on.
fn find_changes(
    arguments: &Arguments,
    context: &mut Context,
    target: Target,
) -> Result<(Earlier, (Vec<Change>, i64)), Failure> {
    let mut earlier = compare::earlier(arguments, context, target)?;
    if let (&Earlier::History(revision), Some(url)) = (&earlier, &arguments.url) {
        // The cluster may compact the revision during the check. Only objects of Kubernetes need it once their changes are known.
        let known =
            arguments.namespace.is_none().then(|| compare_settled(arguments, context, &earlier));
        let known = known.and_then(Result::ok).filter(|it| !it.0.iter().any(Change::is_object));
        history::expect_same_keys(arguments, context, url, revision)?;
        match (compare::is_compacted(arguments, context, revision)?, known) {
            (true, Some(known)) => {
                eprintln!(
                    "warning: the cluster has compacted that revision meanwhile; writes after revision {} stay",
                    known.1
                );
                return Ok((earlier, known));
            }
            (true, None) => earlier = compare::earlier(arguments, context, target)?,
            (false, _) => {}
        }
    }
    if let Some(name) = &arguments.namespace {
        earlier.expect_namespace(context, &arguments.prefix[0], name)?;
    }
    let found = compare_settled(arguments, context, &earlier)?;
    Ok((earlier, found))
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
