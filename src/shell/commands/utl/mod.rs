//! `ringd utl`, the replacement for etcdutl: commands for backups and for the data of a stopped member.
//!
//! Commands, flags, output and exit codes match etcdutl 3.7.5, but the data directories are in ringd's format.
//!
//! ```text
//! hashkv.rs     the KV hash, for comparing members
//! history.rs    the KV hash of a backup
//! defrag.rs     shrinks a member's store
//! migrate.rs    explains how to move data to another version
//! ../snapshot/  inspects and restores a backup
//! ```

mod defrag;
mod hashkv;
mod history;
mod migrate;

use super::out;
use super::snapshot::{self, EXIT_ERROR, EXIT_FORMAT, Failure, Restore};
use crate::config::read_duration;
use crate::ctl::cobra::{self, Read};
use crate::ctl::print::table::table;
use crate::version;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use serde::Serialize;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

const NAME: &str = "etcdutl";

#[derive(Debug, Parser)]
#[command(
    name = NAME,
    about = "Commands for backups, and for the data of a member that does not run",
    infer_subcommands = true
)]
struct Utl {
    #[command(subcommand)]
    command: Command,
    /// Output format: fields, json, simple or table
    #[arg(short, long, global = true, default_value = "simple", value_name = "FORMAT")]
    write_out: String,
    /// How long to wait for another process to unlock the data; 0s waits forever
    #[arg(long, global = true, default_value = "10s", value_name = "DURATION", value_parser = duration)]
    timeout: Duration,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show what is in a backup, and restore it
    Snapshot {
        #[command(subcommand)]
        command: Snapshot,
    },
    /// Print the hash of the key-value history, for comparing members and backups
    Hashkv {
        /// A backup, or the data directory of a member
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Highest revision to include in the hash. The default is the latest
        #[arg(long, default_value_t, value_name = "REVISION", allow_hyphen_values = true)]
        rev: i64,
        #[command(flatten)]
        log: LogDir,
    },
    /// Shrink a stopped member's database file by releasing its free space
    Defrag {
        /// Data directory of a stopped member
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        log: LogDir,
    },
    /// Prepare data for another version of etcd
    Migrate(migrate::Migrate),
    /// Print completions for a shell
    Completion {
        /// bash, zsh, fish or powershell
        #[arg(value_name = "SHELL")]
        shell: String,
    },
    /// Show the version
    Version {
        #[arg(hide = true)]
        ignored: Vec<OsString>,
    },
}

#[derive(Debug, Subcommand)]
#[command(infer_subcommands = true)]
enum Snapshot {
    /// Create a data directory from a backup
    Restore(Box<Restore>),
    /// Print hash, revision, number of keys, size and version of a backup
    Status {
        /// A backup, which may be compressed with gzip or zstd; - for the standard input
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct LogDir {
    /// Directory of the log, if the member has --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

/// Runs the command. `args`: the arguments after `utl`, or all arguments if the program is invoked as `etcdutl`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    run_as(NAME, args)
}

pub(super) fn command() -> clap::Command {
    Utl::command()
}

/// Like [`run`], with `name` as the program name in help and error messages.
pub fn run_as(name: &'static str, args: impl Iterator<Item = OsString>) -> ExitCode {
    let command = || Utl::command().name(name).bin_name(name);
    let done = match cobra::read(name, command(), args.collect()) {
        Ok(Read::Help(text)) => Ok(text),
        Ok(Read::Matches(matches)) => Utl::from_arg_matches(&matches)
            .map_err(Failure::from)
            .and_then(|arguments| execute(arguments, name, command)),
        Err(failure) => {
            eprintln!("{failure}");
            return ExitCode::from(failure.code);
        }
    };
    match done {
        Ok(text) => {
            out::print(text);
            ExitCode::SUCCESS
        }
        Err(Failure { code, line }) => {
            out::error(format!("Error: {line}"));
            ExitCode::from(code)
        }
    }
}

fn execute(
    arguments: Utl,
    name: &str,
    command: impl Fn() -> clap::Command,
) -> Result<String, Failure> {
    let Utl { command: asked, write_out: format, timeout } = arguments;
    match asked {
        Command::Snapshot { command: Snapshot::Restore(options) } => {
            let summary = snapshot::restore(&options)?;
            if name != NAME {
                return Ok(summary);
            }
            // etcdutl writes nothing to the standard output.
            eprint!("{summary}");
            Ok(String::new())
        }
        Command::Snapshot { command: Snapshot::Status { files } } => {
            snapshot::status(&files, &format)
        }
        Command::Hashkv { files, rev, log } => {
            let [file] = &files[..] else {
                let line = format!("accepts 1 arg(s), received {}", files.len());
                return Err(Failure { code: EXIT_ERROR, line });
            };
            hashkv::run(file, rev, log.wal_dir.as_deref(), &format)
        }
        Command::Defrag { data_dir, log } => {
            defrag::run(&data_dir, log.wal_dir.as_deref(), timeout).map_err(|why| {
                let dir = data_dir.display();
                format!("Failed to defragment etcd data[{dir}] ({why})").into()
            })
        }
        Command::Migrate(options) => options.run(),
        Command::Completion { shell } => match cobra::completion(&shell, command(), name) {
            script if script.is_empty() => {
                Err(format!("invalid argument {shell:?} for \"{name} completion\"").into())
            }
            script => Ok(script),
        },
        Command::Version { .. } => {
            let api = version::CLUSTER_VERSION.rsplit_once('.').map_or("", |(minor, _)| minor);
            Ok(format!("etcdutl version: {}\nAPI version: {api}\n", version::VERSION))
        }
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let ns = read_duration(text)?;
    u64::try_from(ns).map(Duration::from_nanos).map_err(|_| "must not be negative".to_owned())
}

/// The result of a command such as `snapshot status`, as one table row with `N` columns. It holds the values and their
/// names for the output formats of `--write-out`.
pub struct Row<const N: usize> {
    pub titles: [&'static str; N],
    pub fields: [&'static str; N],
    /// Human-readable values, for the `simple` and `table` formats.
    pub cells: [String; N],
    /// Raw values, for the `fields` format.
    pub values: [String; N],
}

impl<const N: usize> Row<N> {
    /// Formats the row as text in `format`, the value of `--write-out`. The `json` format ignores the row and
    /// serializes `all`, the command's complete result.
    pub fn print(&self, format: &str, all: &impl Serialize) -> Result<String, Failure> {
        let unsupported = |line: &str| Err(Failure { code: EXIT_FORMAT, line: line.to_owned() });
        match format {
            "simple" => Ok(self.cells.join(", ") + "\n"),
            "fields" => {
                let fields = self.fields.iter().zip(&self.values);
                Ok(fields.map(|(name, value)| format!("\"{name}\" : {value}\n")).collect())
            }
            "json" => Ok(serde_json::to_string(all)? + "\n"),
            "table" => Ok(table(self.titles, &[()], |()| self.cells.clone())),
            "protobuf" => unsupported("protobuf not supported as output format"),
            _ => unsupported("unsupported output format"),
        }
    }
}
