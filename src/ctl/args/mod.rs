//! The command line of `ringd ctl`: etcdctl's commands and options, parsed with clap.
//!
//! Where clap differs from cobra (etcdctl's parser), `crate::ctl::cobra` makes it behave like cobra.

mod auth;
mod cluster;
mod global;
mod kv;
mod tools;

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, Parser, Subcommand};

use super::cobra::{self, Read};
use super::failure::Failure;
use super::inspect::Inspect;
use crate::redact;
pub use auth::{Auth, Grant, Revoke, Role, User, UserAdd, UserGet};
pub use cluster::{
    Alarm, Cluster, Downgrade, Endpoint, HashKv, Lease, Member, MemberAdd, MemberList,
    MemberUpdate, Snapshot, TimeToLive, lease_id, member_id, target_version,
};
pub use global::{Global, Password, boolean};
pub use kv::{Compaction, Del, Get, Put, Txn, Watch, bytes, is_serializable, prefix_range};
pub use tools::{Check, Elect, Load, Lock, MakeMirror};

pub use super::compat::args::*;

#[derive(Debug, Parser)]
#[command(disable_version_flag = true, infer_subcommands = true)]
pub struct Arguments {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Invocation,
}

#[derive(Debug, Subcommand)]
pub enum Invocation {
    /// Read a key or a range of keys
    Get(Get),
    /// Write a key
    Put(Put),
    /// Delete a key or a range of keys
    Del(Del),
    /// Run a transaction: compare keys, then read and write atomically
    #[command(alias = "t")]
    Txn(Txn),
    /// Show changes of keys as they happen
    Watch(Watch),
    /// Discard the history of all keys before a revision
    Compaction(Compaction),
    /// Manage leases, which delete their keys unless renewed in time
    #[command(subcommand)]
    Lease(Lease),

    /// Add, remove, update or list cluster members
    #[command(subcommand)]
    Member(Member),
    /// Show the health, status or data hash of each endpoint
    Endpoint {
        #[command(flatten)]
        cluster: Cluster,
        #[command(subcommand)]
        command: Endpoint,
    },
    /// List or disarm alarms, such as NOSPACE
    #[command(subcommand)]
    Alarm(Alarm),
    /// Defragment the members' database files to free disk space
    #[command(after_help = "With --data-dir DIR, it works on a stopped member, as in etcdutl.")]
    Defrag(Cluster),
    /// Hand leadership to another member
    MoveLeader {
        /// ID of the member that is to become leader, in hexadecimal
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Manage a downgrade of the cluster to an older version
    #[command(subcommand)]
    Downgrade(Downgrade),
    /// Save, inspect or restore a snapshot of the data
    #[command(
        subcommand,
        after_help = "'snapshot restore' and 'snapshot status' work as in etcdutl."
    )]
    Snapshot(Snapshot),

    /// Acquire a named lock, and optionally run a command while holding it
    Lock(Lock),
    /// Campaign in a named election, or observe its leader
    Elect(Elect),

    /// Enable or disable authentication, or show its status
    #[command(subcommand)]
    Auth(Auth),
    /// Manage users and their roles
    // etcdctl takes these as abbreviations, since it has no `usage`.
    #[command(subcommand, aliases = ["u", "us"])]
    User(User),
    /// Manage roles and their permissions on keys
    #[command(subcommand)]
    Role(Role),

    /// Test the cluster's performance or memory use under load
    #[command(subcommand)]
    Check(Check),
    /// Copy keys to another cluster, then keep copying their changes
    MakeMirror(MakeMirror),
    /// Print completions for a shell
    Completion {
        #[arg(value_name = "SHELL", value_parser = PossibleValuesParser::new(SHELLS))]
        shell: String,
    },
    /// Show the options that all commands have
    Options,
    /// Show the version
    Version,
}

const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// The sections of the command list in `--help`. Each entry is a heading and the commands listed under it.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Keys", &["get", "put", "del", "txn", "watch", "compaction", "lease"]),
    ("Cluster", &["member", "endpoint", "alarm", "defrag", "move-leader", "downgrade", "snapshot"]),
    ("Inspection", &["usage", "top", "history"]),
    ("Coordination", &["lock", "elect"]),
    ("Users", &["auth", "user", "role"]),
    ("Tools", &["check", "make-mirror", "completion", "options", "version", "help"]),
];

/// Result of parsing a command line.
#[derive(Debug)]
pub enum Parsed {
    /// The command line is valid, and its command must be run. Holds the parsed arguments, and warnings about
    /// environment variables.
    Run(Box<Arguments>, Vec<String>),
    /// Print this text to standard output.
    Print(String),
}

/// Parses a command line. `name` is the name under which the program was invoked, and `env` is the environment.
pub fn parse(
    name: &'static str,
    args: Vec<OsString>,
    env: &[(OsString, OsString)],
) -> Result<Parsed, Failure> {
    let (matches, all, warnings) = match read(name, &command(name), args, env)? {
        Ok(read) => read,
        Err(help) => return Ok(Parsed::Print(help)),
    };
    let arguments = Arguments::from_arg_matches(&matches);
    let mut arguments = arguments.map_err(|error| Failure::error(error.to_string()))?;
    match &mut arguments.command {
        Invocation::Options => return Ok(Parsed::Print(options(name))),
        Invocation::Watch(watch) => {
            // clap drops a trailing `--`, but `watch` must notice that no command follows it.
            watch.ends_with_separator = all.last().is_some_and(|last| last == "--");
        }
        Invocation::Endpoint { cluster, .. } => {
            let variable = env.iter().find(|(name, _)| name == global::ENV_CLUSTER);
            let value = variable.and_then(|(_, value)| boolean(value.to_str()?).ok());
            cluster.cluster |= value.unwrap_or(false);
        }
        _ => {}
    }
    Ok(Parsed::Run(Box::new(arguments), warnings))
}

/// What was parsed, or the help text that was asked for.
type OrHelp<T> = Result<Result<T, String>, Failure>;

/// Finds an option that has taken one of the secret options in `args` for its value.
fn option_without_value(
    command: &Command,
    matches: &ArgMatches,
    args: &[OsString],
) -> Option<String> {
    let mut options =
        matches.ids().filter(|id| command.get_positionals().all(|it| it.get_id() != *id));
    let found = options.find_map(|id| {
        let name = id.as_str().replace('_', "-");
        let mut values = matches.try_get_raw(id.as_str()).ok()??;
        let is_taken = |value: &std::ffi::OsStr| {
            args.iter().any(|arg| arg == value)
                && redact::lacks_value(&name, &value.to_string_lossy())
        };
        let lacks_value = values.any(is_taken);
        lacks_value.then_some(name)
    });
    found.or_else(|| {
        let (name, matches) = matches.subcommand()?;
        option_without_value(command.find_subcommand(name)?, matches, args)
    })
}

/// Returns the matches, the arguments including those from variables, and warnings about the variables.
fn read(
    name: &str,
    command: &Command,
    args: Vec<OsString>,
    env: &[(OsString, OsString)],
) -> OrHelp<(ArgMatches, Vec<OsString>, Vec<String>)> {
    redact::note_logins(&args);
    let given = args.clone();
    let redacted =
        |failure: Failure| Failure { text: redact::usage_error(&failure.text, &given), ..failure };
    let args = cobra::prepare(command, args).map_err(redacted)?;
    // Parse twice: the first pass shows which options the command line sets, to detect conflicts with variables.
    let first = match cobra::matches(name, command, &args).map_err(redacted)? {
        Read::Matches(matches) => matches,
        Read::Help(text) => return Ok(Err(text)),
    };
    let options: Vec<_> = given.iter().take_while(|arg| *arg != "--").cloned().collect();
    if let Some(name) = option_without_value(command, &first, &options) {
        return Err(Failure::error(format!("flag needs an argument: --{name}")));
    }
    // The environment comes first, as if it had been written in front of the command line.
    let (from_env, warnings) = global::from_environment(command, &first, env)?;
    redact::note_logins(&from_env);
    let all = [from_env, args].concat();
    Ok(match cobra::matches(name, command, &all).map_err(redacted)? {
        Read::Matches(matches) => Ok((matches, all, warnings)),
        Read::Help(text) => Err(text),
    })
}

/// Parses a command line with one of the commands that [`Invocation`] does not have. Returns `None` for any other line;
/// [`parse`] then also reports errors and prints help.
pub(crate) fn parse_inspect(
    name: &'static str,
    args: Vec<OsString>,
    env: &[(OsString, OsString)],
) -> Option<(Inspect, Global, Vec<String>)> {
    let command = command(name);
    let (path, _) = cobra::split_commands(&command, args.clone());
    path.first().filter(|first| Inspect::has_subcommand(first.get_name()))?;
    let (matches, _, warnings) = read(name, &command, args, env).ok()?.ok()?;
    Some((
        Inspect::from_arg_matches(&matches).ok()?,
        Global::from_arg_matches(&matches).ok()?,
        warnings,
    ))
}

/// Serves a read-only web page about a cluster on loopback, and prints its URL
#[derive(Debug, Parser)]
#[command(name = "ringd console", disable_version_flag = true)]
#[command(
    after_help = "It takes the endpoints and credentials of `ringd ctl`; see `ringd ctl options`."
)]
pub(crate) struct Console {
    /// The port on 127.0.0.1; 0 takes a free one
    #[arg(long, default_value_t = 0)]
    pub port: u16,
    #[command(flatten)]
    pub global: Global,
}

/// Shows in what the members of a cluster differ, or replaces the data of one member
#[derive(Debug, Parser)]
#[command(name = "ringd repair", disable_version_flag = true)]
#[command(
    after_help = "It takes the endpoints and credentials of `ringd ctl`; see `ringd ctl options`."
)]
pub(crate) struct Repair {
    /// The name or ID of the member whose data is replaced; without it, nothing is changed
    pub name: Option<String>,
    /// The member whose data is copied; required if the other members differ
    #[arg(long, value_name = "NAME", requires = "name")]
    pub from: Option<String>,
    /// Do not ask for a confirmation
    #[arg(long, requires = "name")]
    pub yes: bool,
    /// How long to wait for the replacement
    #[arg(long, value_parser = global::duration, value_name = "TIME", default_value = "30m")]
    pub wait: Duration,
    #[command(flatten)]
    pub global: Global,
}

/// Parses the arguments of a command that takes the global options of `ringd ctl`, such as `ringd console`. Also
/// returns warnings about environment variables.
pub(crate) fn parse_own<T: Parser>(
    name: &str,
    args: Vec<OsString>,
    env: &[(OsString, OsString)],
) -> OrHelp<(T, Vec<String>)> {
    let (matches, _, warnings) = match read(name, &cobra::adapt(T::command()), args, env)? {
        Ok(read) => read,
        Err(help) => return Ok(Err(help)),
    };
    let parsed =
        T::from_arg_matches(&matches).map_err(|error| Failure::error(error.to_string()))?;
    Ok(Ok((parsed, warnings)))
}

/// Parses the words that follow `watch` on an input line in interactive mode.
pub fn read_watch(words: Vec<OsString>) -> Result<Watch, Failure> {
    let ends_with_separator = words.last().is_some_and(|last| last == "--");
    let line = [OsString::from("watch")].into_iter().chain(words).collect();
    match parse("etcdctl", line, &[])? {
        Parsed::Run(arguments, _) => match arguments.command {
            Invocation::Watch(watch) => Ok(Watch { ends_with_separator, ..watch }),
            _ => Err(Failure::arguments("args[0] must be 'watch' for interactive calls")),
        },
        Parsed::Print(text) => Err(Failure::arguments(text)),
    }
}

/// Builds the clap command tree, for parsing and for shell completions.
pub fn command(name: &'static str) -> Command {
    let command =
        cobra::adapt(Inspect::augment_subcommands(Arguments::command())).name(name).bin_name(name);
    let overview = overview(name, &command);
    command.override_help(overview)
}

fn overview(name: &str, command: &Command) -> String {
    let mut out = format!(
        "A client for ringd and etcd. Commands, options and output are those of etcdctl.\n\n\
        Usage: {name} COMMAND [OPTIONS]\n"
    );
    let about = |name: &str| match command.get_subcommands().find(|sub| sub.get_name() == name) {
        Some(sub) => sub.get_about().map(ToString::to_string).unwrap_or_default(),
        None => "Show the options of a command".to_owned(),
    };
    for (title, names) in GROUPS {
        out.push_str(&format!("\n{title}:\n"));
        for name in names {
            out.push_str(&format!("  {name:12} {}\n", about(name)));
        }
    }
    out.push_str(&format!(
        "\n'{name} COMMAND --help' shows the options of a command, '{name} options' those that all have.\n\
        Each of these is also an environment variable: --endpoints as ETCDCTL_ENDPOINTS.\n"
    ));
    out
}

fn options(name: &'static str) -> String {
    #[derive(Parser)]
    #[command(disable_version_flag = true, disable_help_flag = true)]
    struct Only {
        #[command(flatten)]
        _global: Global,
    }
    let command =
        Only::command().mut_args(|arg| arg.hide(false)).help_template("{options}\n").name(name);
    let list = command.clone().render_help().to_string();
    format!("Options that can be given to any command:\n\n{list}")
}

/// Generates the completion script for one of [`SHELLS`].
pub fn completion(name: &'static str, shell: &str) -> String {
    // Global options are hidden from the help, but must still be completed.
    cobra::completion(shell, command(name).mut_args(|arg| arg.hide(false)), name)
}

/// Whether the subcommand at `path` exists. Tests use it to check that no etcdctl command is missing.
pub fn has_command(path: &[&str]) -> bool {
    let root = command("etcdctl");
    let found =
        path.iter().try_fold(&root, |command, name| command.find_subcommand(OsStr::new(name)));
    found.is_some()
}

#[cfg(test)]
mod tests;
