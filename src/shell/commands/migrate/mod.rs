//! `ringd migrate`: read-only checks for a migration from etcd.
//!
//! ```text
//! report.rs     the findings of `check`
//! cluster.rs    examines a running cluster
//! data.rs       examines a data directory or a backup
//! settings.rs   finds and examines the flags in a manifest, a unit or a configuration file
//! ```
//!
//! `verify` is in `ctl/verify.rs`, because it is a client like the commands there.

mod cluster;
mod data;
mod report;
mod settings;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;

use super::{command, ctl};
use report::Report;

#[derive(Debug, Parser)]
#[command(
    name = "ringd migrate",
    about = "Checks a cluster before and during a migration from etcd"
)]
pub(super) enum Migrate {
    /// Lists what would block a migration or behave differently, and the space and time that it needs
    #[command(
        override_usage = "ringd migrate check [--wal-dir DIR] [PATH]... [OPTIONS]",
        after_help = "It changes nothing. The exit code is 0 if the migration may go on."
    )]
    Check {
        /// WAL directory, if etcd runs with --wal-dir
        #[arg(long, value_name = "DIR")]
        wal_dir: Option<PathBuf>,
        /// Data directories, backups, Kubernetes manifests, systemd units or etcd configuration files to check; then
        /// `ringd ctl` options such as --endpoints, to check a running cluster. Default: the cluster in ETCDCTL_*
        #[arg(value_name = "PATH", allow_hyphen_values = true)]
        rest: Vec<OsString>,
    },
    /// Verifies that all members serve, follow one leader, and have the same data
    #[command(after_help = "It changes nothing. The exit code is 0 if the migration may go on.")]
    Verify {
        /// Options of `ringd ctl`, such as --endpoints, --cacert and --user; ETCDCTL_* variables work too
        #[arg(value_name = "OPTIONS", allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
}

/// Runs the command. `args`: the arguments after `migrate`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    match command::parse(wal_dir_first(args.collect()).into_iter()) {
        Ok(Migrate::Check { wal_dir, rest }) => check(wal_dir.as_deref(), rest),
        Ok(Migrate::Verify { options }) => ctl::with_client(options, ctl::verify::run),
        Err(code) => code,
    }
}

/// Moves `--wal-dir` in front of the paths, because the parser does not recognize options after the first path.
fn wal_dir_first(mut args: Vec<OsString>) -> Vec<OsString> {
    let is_flag =
        |arg: &OsString| arg == "--wal-dir" || arg.as_encoded_bytes().starts_with(b"--wal-dir=");
    if let Some(at) = args.iter().position(is_flag).filter(|at| *at > 1) {
        let words = if args[at] == "--wal-dir" { 2 } else { 1 };
        if let Some(moved) = args.get_mut(1..at + words) {
            moved.rotate_right(words);
        }
    }
    args
}

fn check(wal_dir: Option<&Path>, mut paths: Vec<OsString>) -> ExitCode {
    // Everything from the first option on belongs to `ringd ctl`.
    let first_option = paths.iter().position(|arg| arg.as_encoded_bytes().starts_with(b"-"));
    let options = paths.split_off(first_option.unwrap_or(paths.len()));
    let mut report = Report::default();
    for path in paths.iter().map(Path::new) {
        report.subject(&path.display().to_string());
        if path.is_dir() {
            data::directory(path, wal_dir, &mut report);
        } else if data::is_backup(path) {
            data::backup(path, &mut report);
        } else {
            settings::examine(path, &mut report);
        }
    }
    if options.is_empty() && !paths.is_empty() {
        return report.finish();
    }
    ctl::with_client(options, |context| {
        report.subject("the running cluster");
        cluster::examine(context, &mut report)?;
        Ok(report.finish())
    })
}
