//! Locks, elections, mirrors and checks.

use std::ffi::OsString;

use clap::{ArgAction, Args, Subcommand};

use super::global::boolean;
use crate::ctl::failure::Failure;

#[derive(Clone, Debug, Args)]
#[command(
    override_usage = "lock [OPTIONS] NAME [COMMAND [ARGUMENTS]]",
    after_help = "Options of COMMAND come after two dashes: lock NAME -- COMMAND -x. Without COMMAND the lock is held \
                  until this command is interrupted."
)]
pub struct Lock {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Seconds until the lock is released if this process is killed
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub ttl: i64,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "elect [OPTIONS] NAME [PROPOSAL]")]
pub struct Elect {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Observe the election's leader instead of campaigning
    #[arg(long, short)]
    pub listen: bool,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "make-mirror [OPTIONS] DESTINATION")]
pub struct MakeMirror {
    #[arg(hide = true)]
    pub args: Vec<String>,
    /// Copy only the keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "", help_heading = "Keys")]
    pub prefix: OsString,
    /// Prefix that replaces --prefix in the copied keys [default: unchanged]
    #[arg(long, value_name = "TEXT", default_value = "", help_heading = "Keys")]
    pub dest_prefix: OsString,
    /// Remove --prefix from the keys written to the destination
    #[arg(long, help_heading = "Keys")]
    pub no_dest_prefix: bool,
    /// Skip the initial copy of the keys; copy only changes from this revision on
    #[arg(
        long,
        value_name = "REVISION",
        default_value_t = 0,
        hide_default_value = true,
        help_heading = "Keys"
    )]
    pub rev: i64,
    /// Maximum number of writes in one transaction at the destination
    #[arg(long, value_name = "N", default_value_t = 128, help_heading = "Keys")]
    pub max_txn_ops: usize,
    /// CA file for verifying the destination cluster's servers
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    pub dest_cacert: Option<OsString>,
    /// Client certificate file for the destination cluster
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    pub dest_cert: Option<OsString>,
    /// Private key file of --dest-cert
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    pub dest_key: Option<OsString>,
    /// Connect without TLS if the destination has no scheme and no certificate is given
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_value = "true",
        default_missing_value = "true",
        value_parser = boolean,
        action = ArgAction::Set,
        value_name = "BOOL",
        help_heading = "Destination"
    )]
    pub dest_insecure_transport: bool,
    /// Destination user, as NAME or NAME:PASSWORD; a missing password is prompted for
    #[arg(long, value_name = "USER", default_value = "", help_heading = "Destination")]
    pub dest_user: String,
    /// Password of --dest-user
    #[arg(long, value_name = "PASSWORD", default_value = "", help_heading = "Destination")]
    pub dest_password: String,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Check {
    /// Write at a steady rate for a minute, and check throughput and latency
    Perf(Load),
    /// Write many keys, and show how much memory the server takes for them
    Datascale(Load),
}

#[derive(Clone, Debug, Args)]
pub struct Load {
    /// Size of the test load: s, m, l or xl
    #[arg(long, value_name = "LOAD", default_value = "s")]
    pub load: String,
    /// Prefix of the keys that the test writes; no existing key may have it
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Compact the key history after the test
    #[arg(long)]
    pub auto_compact: bool,
    /// Defragment the members after the test
    #[arg(long)]
    pub auto_defrag: bool,
}

impl Load {
    /// Returns the size that `--load` selects, as an index: 0 for small, 1 for medium, 2 for large and 3 for extra
    /// large.
    pub fn step(&self) -> Result<usize, Failure> {
        let names = [["s", "small"], ["m", "medium"], ["l", "large"], ["xl", "xLarge"]];
        let step = names.iter().position(|names| names.contains(&self.load.as_str()));
        step.ok_or_else(|| Failure::feature(format!("unknown load option {}", self.load)))
    }
}
