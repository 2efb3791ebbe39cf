//! `ringd completion`: one script for the server's flags and for all commands.

use clap::{Arg, ArgAction, Command, CommandFactory, ValueHint};

use super::{adopt, backup, ctl, export, migrate, resize, utl};
use crate::bench::Options;
use crate::config::{self, UsageError};
use crate::ctl::args::{Console, Repair};

/// Generates the completion script for bash, zsh or fish.
pub fn script(shell: &str) -> Result<String, UsageError> {
    let check = Command::new("check")
        .arg(Arg::new("DATA-DIR").value_hint(ValueHint::DirPath))
        .arg(Arg::new("wal-dir").long("wal-dir").value_hint(ValueHint::DirPath))
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue));
    let snapshot = utl::command().find_subcommand("snapshot").cloned();
    let commands = [
        ctl::completed("ctl"),
        utl::command().name("utl"),
        check,
        backup::Backup::command().name("backup"),
        resize::Arguments::command().name("resize"),
        Repair::command().name("repair").mut_args(|arg| arg.hide(false)),
        Console::command().name("console").mut_args(|arg| arg.hide(false)),
        adopt::Adopt::command().name("adopt"),
        export::Arguments::command().name("export"),
        migrate::Migrate::command().name("migrate"),
        Options::command().name("bench"),
    ];
    config::completion_with(shell, commands.into_iter().chain(snapshot).collect())
}
