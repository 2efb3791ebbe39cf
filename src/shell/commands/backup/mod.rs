//! `ringd backup`: the commands for the archive of a continuous backup.
//!
//! ```text
//! archive.rs   opens an archive, and restores a state from it
//! choose.rs    the flags that choose a timeline and a moment
//! founding.rs  the restore at the founding of a self-managed cluster
//! list.rs, log.rs, verify.rs, restore.rs, undo.rs, prune.rs
//! ```

mod archive;
mod choose;
pub(crate) mod founding;
mod list;
mod log;
mod prune;
mod restore;
mod undo;
mod verify;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

use super::command;

#[derive(Debug, Parser)]
#[command(
    name = "ringd backup",
    about = "Works with the archive that members with --ringd-backup-url write",
    after_help = "URL is the value of that flag. Credentials come from the environment, as for the members."
)]
pub(super) enum Backup {
    /// Shows the timelines, and which times and revisions can be restored
    List(list::Arguments),
    /// Lists when keys were changed or deleted, to find the moment for a restore or an undo
    Log(Box<log::Arguments>),
    /// Restores the archive into a temporary directory, and compares it with the hashes that the cluster recorded
    Verify(verify::Arguments),
    /// Makes a member's data directory or an etcd backup file from a moment, by default the latest
    Restore(Box<restore::Arguments>),
    /// Returns keys of a running cluster to an earlier moment, as new writes
    #[command(after_help = undo::AFTER_HELP)]
    Undo(Box<undo::Arguments>),
    /// Deletes timelines that are no longer needed, or the range of a copy that was booted
    Prune(prune::Arguments),
}

/// Runs the command. `args`: the arguments after `backup`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.collect();
    let done = match command::parse(args.iter().cloned()) {
        Ok(Backup::List(arguments)) => list::run(&arguments),
        Ok(Backup::Log(arguments)) => log::run(&arguments),
        Ok(Backup::Prune(arguments)) => prune::run(&arguments),
        Ok(Backup::Verify(arguments)) => verify::run(&arguments),
        Ok(Backup::Restore(arguments)) => restore::run(&arguments),
        Ok(Backup::Undo(arguments)) => return undo::run(*arguments, &args),
        Err(code) => return code,
    };
    command::finish(done)
}
