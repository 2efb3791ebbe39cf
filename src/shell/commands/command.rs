//! Argument parsing and the summary line, shared by `ringd adopt`, `ringd backup`, `ringd export` and `ringd snapshot restore`.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

use super::out;
use crate::redact;

const EXIT_ERROR: u8 = 1;
const EXIT_USAGE: u8 = 2;

/// Runs a subcommand and returns its exit code. Parses the subcommand's arguments `args` and passes them to `work`.
/// Then prints the success message or error message that `work` returns.
pub fn run<A: Parser>(
    args: impl Iterator<Item = OsString>,
    work: impl FnOnce(&A) -> Result<String, String>,
) -> ExitCode {
    let arguments = match parse(args) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    finish(work(&arguments))
}

/// Prints the success message or error message of a command, and returns its exit code.
pub fn finish(done: Result<String, String>) -> ExitCode {
    match done {
        Ok(line) => {
            out::print(line + "\n");
            ExitCode::SUCCESS
        }
        Err(line) => {
            out::error(format!("Error: {line}"));
            ExitCode::from(EXIT_ERROR)
        }
    }
}

/// Parses the arguments. For `--help` or a usage error, prints the message and returns the exit code as `Err`.
pub fn parse<A: Parser>(args: impl Iterator<Item = OsString>) -> Result<A, ExitCode> {
    // clap expects the program's name as the first argument.
    let name = OsString::from(A::command().get_name());
    let args: Vec<OsString> = std::iter::once(name).chain(args).collect();
    redact::note_logins(&args);
    A::try_parse_from(&args).map_err(|error| {
        // clap reports `--help` as an error too, but one that belongs on standard output.
        if error.use_stderr() {
            eprint!("{}", redact::usage_error(&error.to_string(), &args));
            return ExitCode::from(EXIT_USAGE);
        }
        out::print(error.to_string());
        ExitCode::SUCCESS
    })
}

/// Formats the revision and the numbers of keys and members for a command's summary line.
pub fn summary(revision: i64, keys: u64, members: usize) -> String {
    let plural = if members == 1 { "" } else { "s" };
    format!("revision {revision}, {keys} keys, {members} member{plural}")
}
