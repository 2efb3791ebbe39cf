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
    /// Time after which the lock of a killed holder ends, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub ttl: i64,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "elect [OPTIONS] NAME [PROPOSAL]")]
pub struct Elect {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Show only the leader
    #[arg(long, short)]
    pub listen: bool,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "make-mirror [OPTIONS] DESTINATION")]
pub struct MakeMirror {
    #[arg(hide = true)]
    pub args: Vec<String>,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "", help_heading = "Keys")]
    pub prefix: OsString,
    /// Prefix of the keys at the destination [default: the same]
    #[arg(long, value_name = "TEXT", default_value = "", help_heading = "Keys")]
    pub dest_prefix: OsString,
    /// Remove the prefix at the destination
    #[arg(long, help_heading = "Keys")]
    pub no_dest_prefix: bool,
    /// Copy no keys, only changes from this revision on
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
    /// CA file for verifying the destination
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    pub dest_cacert: Option<OsString>,
    /// Client certificate
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    pub dest_cert: Option<OsString>,
    /// Private key of the certificate
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    pub dest_key: Option<OsString>,
    /// Use no TLS for a destination without a scheme, unless certificates are given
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
    /// NAME or NAME:PASSWORD; without a password, the command asks for it
    #[arg(long, value_name = "USER", default_value = "", help_heading = "Destination")]
    pub dest_user: String,
    /// Password of the user
    #[arg(long, value_name = "PASSWORD", default_value = "", help_heading = "Destination")]
    pub dest_password: String,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Check {
    /// Write at a steady rate for a minute, and judge how long it took
    Perf(Load),
    /// Write many keys, and show how much memory the server takes for them
    Datascale(Load),
}

#[derive(Clone, Debug, Args)]
pub struct Load {
    /// Load: s, m, l or xl
    #[arg(long, value_name = "LOAD", default_value = "s")]
    pub load: String,
    /// Prefix of the test keys; no such keys may exist
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Compact the history afterwards
    #[arg(long)]
    pub auto_compact: bool,
    /// Defragment the members afterwards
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
