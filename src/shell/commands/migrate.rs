//! `ringd migrate`: the arguments of the commands that accompany a migration from etcd.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

use super::{command, ctl};

#[derive(Debug, Parser)]
#[command(name = "ringd migrate", about = "Checks a cluster during a migration from or to etcd")]
enum Migrate {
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
    match command::parse(args) {
        Ok(Migrate::Verify { options }) => ctl::verify(options),
        Err(code) => code,
    }
}
