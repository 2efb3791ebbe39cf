//! `etcdutl snapshot` and `ringd snapshot`: inspect and restore a backup of etcd or ringd.
//!
//! Flags, defaults, checks and exit codes are those of `etcdutl snapshot`.
//!
//! ```text
//! source.rs    maps the file of the backup and verifies its hash
//! unpack.rs    reads compressed files and pipes
//! status.rs    summarizes a backup
//! restore.rs   creates a data directory from a backup
//! ```

mod restore;
pub mod source;
mod status;
pub(super) mod unpack;

#[doc(hidden)]
#[deprecated]
pub use crate::shell::compat::fill;
pub use restore::run as restore;
pub use status::run as status;

use crate::shell::commands::utl;
use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

/// Exit code for a general error, the same as in etcd's tools.
pub const EXIT_ERROR: u8 = 1;
pub const EXIT_FORMAT: u8 = 4;
pub const EXIT_ARGUMENTS: u8 = 128;

/// A failed command's exit code and one-line error message.
#[derive(Debug)]
pub struct Failure {
    pub code: u8,
    pub line: String,
}

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure { code: EXIT_ERROR, line: error.to_string() }
    }
}

impl Failure {
    pub fn arguments(line: impl Into<String>) -> Failure {
        Failure { code: EXIT_ARGUMENTS, line: line.into() }
    }
}

#[derive(Debug, Args)]
pub struct Restore {
    /// A backup, which may be compressed with gzip or zstd; - for the standard input; or the data directory of a
    /// stopped ringd member
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    member: NewMember,
    /// The --wal-dir of the source member, if FILE is a data directory
    #[arg(long, value_name = "DIR")]
    source_wal_dir: Option<PathBuf>,
    /// Accept a backup whose hash is wrong or missing, as in a copy of member/snap/db
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, default_value_t)]
    skip_hash_check: bool,
    /// Add this number to the revision, so that it exceeds every revision that clients have seen
    #[arg(long, default_value_t, value_name = "NUMBER")]
    bump_revision: u64,
    /// Mark old revisions as compacted, so that watchers reload their keys (required with --bump-revision)
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, default_value_t)]
    mark_compacted: bool,
    /// Accepted for compatibility; without effect
    #[arg(long, value_name = "BYTES", hide = true)]
    initial_memory_map_size: Option<u64>,
}

// The flags that describe the member to create. clap would show a doc comment in the help of each command.
#[derive(Debug, Args)]
pub(super) struct NewMember {
    /// Directory to create. The default is NAME.etcd
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for the log. The default is inside the data directory
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,
    /// Name of this member
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the restored cluster, as NAME=PEER-URL,...
    #[arg(long, default_value = "default=http://localhost:2380", value_name = "MEMBERS")]
    initial_cluster: String,
    /// Token of the restored cluster
    #[arg(long, default_value = "etcd-cluster", value_name = "TOKEN")]
    initial_cluster_token: String,
    /// Peer URLs of this member
    #[arg(long, default_value = "http://localhost:2380", value_name = "URLS")]
    initial_advertise_peer_urls: String,
    /// Store large values compressed. Releases before 0.3.0 cannot open such a directory
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, default_value_t = true, action = clap::ArgAction::Set)]
    pub ringd_compression: bool,
}

/// Runs `ringd snapshot`, an alias of `etcdutl snapshot`. `args`: the arguments after `snapshot`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    utl::run_as("ringd", std::iter::once(OsString::from("snapshot")).chain(args))
}
