//! `ringd ctl`, the replacement for etcdctl. This module does the I/O: sockets, files, signals and processes. Argument
//! parsing and output formatting are in `crate::ctl`.
//!
//! Each file has one group of commands. `context.rs` has their shared state: options, a client and a printer.

mod auth;
mod check;
mod context;
mod coordination;
mod endpoints;
pub(super) mod inspect;
mod kv;
mod leases;
mod members;
mod mirror;
mod offline;
mod password;
mod repair;
mod save;
mod signals;
pub(super) mod verify;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use super::{out, utl};
use crate::ctl::args::{self, Arguments, Invocation, Parsed, Snapshot};
use crate::ctl::cobra;
use crate::ctl::failure::Failure;
use crate::version::{CLUSTER_VERSION, VERSION};
pub(super) use context::{Context, failure};

/// Result of a command: an exit code, or an error to print.
type Ended = Result<ExitCode, Failure>;

/// Runs the command. `name` is the program name for messages, and `args` are the arguments after it. The name
/// `ringd repair` selects that command.
pub fn run(name: &'static str, args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut args: Vec<OsString> = args.into_iter().collect();
    let env: Vec<_> = std::env::vars_os().collect();
    if name == repair::NAME {
        return exit_code(repair::run(args, &env));
    }
    // etcdctl takes this as an abbreviation, since it has no `history`.
    args.iter_mut().take(1).filter(|first| *first == "h").for_each(|first| *first = "help".into());
    if let Some((command, global, warnings)) = args::parse_inspect(name, args.clone(), &env) {
        warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        return exit_code(inspect::run(&command, &global));
    }
    match offline::arguments(name, &args) {
        Some(args) => utl::run(args.into_iter()),
        None => run_with(name, args, execute),
    }
}

/// Returns the clap definition from which shell completions are generated. It includes the global options, which
/// `--help` hides.
pub(super) fn completed(name: &'static str) -> clap::Command {
    offline::command(name).mut_args(|arg| arg.hide(false))
}

/// Builds a client from `options`, which are global options of `ringd ctl` such as `--endpoints`, and runs `command`
/// with it. `ringd migrate` uses this to reach a cluster.
pub(super) fn with_client(
    options: Vec<OsString>,
    command: impl FnOnce(&mut Context) -> Ended,
) -> ExitCode {
    // `alarm list` has no options of its own. It is only a placeholder, so that the global options get parsed.
    let args = ["alarm", "list"].map(OsString::from).into_iter().chain(options);
    run_with("ringd ctl", args, |_, arguments| command(&mut Context::new(&arguments.global)?))
}

fn run_with(
    name: &'static str,
    args: impl IntoIterator<Item = OsString>,
    execute: impl FnOnce(&'static str, Arguments) -> Ended,
) -> ExitCode {
    let env: Vec<_> = std::env::vars_os().collect();
    let ended = match args::parse(name, args.into_iter().collect(), &env) {
        Ok(Parsed::Print(text)) => {
            out::print(text);
            Ok(ExitCode::SUCCESS)
        }
        Ok(Parsed::Run(arguments, warnings)) => {
            for warning in warnings {
                eprintln!("warning: {warning}");
            }
            execute(name, *arguments)
        }
        Err(failure) => Err(failure),
    };
    exit_code(ended)
}

fn exit_code(ended: Ended) -> ExitCode {
    ended.unwrap_or_else(|failure| {
        eprintln!("{failure}");
        ExitCode::from(failure.code)
    })
}

fn execute(name: &'static str, Arguments { global, command }: Arguments) -> Ended {
    // A closure, so that each command checks its arguments before any password prompt or DNS lookup.
    let context = || Context::new(&global);
    match command {
        Invocation::Get(get) => kv::get(&get, context),
        Invocation::Put(put) => kv::put(&put, context),
        Invocation::Del(del) => kv::del(&del, context),
        Invocation::Txn(txn) => kv::txn(&txn, context),
        Invocation::Compaction(compaction) => kv::compaction(&compaction, context),
        Invocation::Watch(watch) => watch::run(&watch, context),
        Invocation::Lease(lease) => leases::run(&lease, context),
        Invocation::Member(member) => members::run(&member, context),
        Invocation::MoveLeader { args } => members::move_leader(&args, context),
        Invocation::Downgrade(downgrade) => members::downgrade(&downgrade, context),
        Invocation::Endpoint { cluster, command } => {
            endpoints::run(cluster.cluster, &command, context)
        }
        Invocation::Defrag(cluster) => endpoints::defrag(cluster.cluster, context),
        Invocation::Alarm(alarm) => endpoints::alarm(alarm, context),
        Invocation::Snapshot(Snapshot::Save { args }) => save::run(&args, context),
        Invocation::Lock(lock) => coordination::lock(&lock, context),
        Invocation::Elect(elect) => coordination::elect(&elect, context),
        Invocation::Auth(auth) => auth::auth(auth, context),
        Invocation::User(user) => auth::user(&user, context),
        Invocation::Role(role) => auth::role(&role, context),
        Invocation::Check(check) => check::run(&check, context),
        Invocation::MakeMirror(mirror) => mirror::run(&mirror, context),
        Invocation::Completion { shell } => {
            // Shells complete programs, so `ringd ctl` gets the script for all of `ringd`.
            let whole = super::completion::script(&shell).ok().filter(|_| name != "etcdctl");
            out::print(
                whole.unwrap_or_else(|| cobra::completion(&shell, completed("etcdctl"), "etcdctl")),
            );
            Ok(ExitCode::SUCCESS)
        }
        // The argument parser has already printed the options.
        Invocation::Options => Ok(ExitCode::SUCCESS),
        Invocation::Version => {
            let api = CLUSTER_VERSION.trim_end_matches(".0");
            out::print(format!("etcdctl version: {VERSION}\nAPI version: {api}\n"));
            Ok(ExitCode::SUCCESS)
        }
    }
}
