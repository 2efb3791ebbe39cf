//! The `ringd bench` command. Workloads and measurements are in `crate::bench`; this module provides their sockets,
//! clock and files.

pub mod driver;
mod input;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use crate::bench::{self, Invocation, Options, Report};
use crate::shell::client::{Client, Login, Settings};
use crate::shell::commands::out;

/// Exit code for an invalid command line.
const EXIT_USAGE: u8 = 2;

/// Runs the command. `args`: the arguments after `bench`. Exits with 1 if the load could not start or no request
/// succeeded.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = match bench::parse(args) {
        Ok(Invocation::Run(options)) => *options,
        Ok(Invocation::Help(text)) => {
            out::print(text);
            return ExitCode::SUCCESS;
        }
        Err(line) => {
            eprintln!("{line}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    match load(&options) {
        Ok(report) if report.requests == 0 && report.failed + report.unsent > 0 => {
            ExitCode::FAILURE
        }
        Ok(_) => ExitCode::SUCCESS,
        Err(line) => {
            out::error(format!("ringd bench: {line}"));
            ExitCode::FAILURE
        }
    }
}

fn load(options: &Options) -> Result<Report, String> {
    let shows_progress = !options.quiet && std::io::stderr().is_terminal();
    let mut options = options.clone();
    if let Some(user) = &options.user {
        options.token = authenticate(&options, user)?;
    }
    let options = &options;
    let report = driver::drive(options.clone(), shows_progress)?;
    // JSON on standard output must not be mixed with the table.
    if options.json.as_deref() != Some(Path::new("-")) {
        out::print(bench::table(&report));
    }
    if let Some(path) = &options.json {
        let json = serde_json::to_string_pretty(&report).map_err(|error| error.to_string())?;
        write(path, &(json + "\n"))?;
    }
    if let Some(path) = &options.svg {
        let title = format!(
            "{}: {} connections x {} streams",
            report.shape, report.connections, report.streams
        );
        write(path, &bench::plot(&title, &report.curves())?)?;
    }
    Ok(report)
}

/// Logs in as `user` (`NAME:PASSWORD`) and returns the token for all connections. `None` if authentication is disabled.
fn authenticate(options: &Options, user: &str) -> Result<Option<String>, String> {
    let (name, password) = user.split_once(':').ok_or("--user: must be NAME:PASSWORD")?;
    let settings = Settings {
        tls: driver::files(options).read(&options.places)?,
        login: Login::Password { name: name.to_owned(), password: password.to_owned() },
        ..Settings::new(options.places.clone())
    };
    let until = Instant::now() + crate::shell::client::dial::attempt_timeout(&settings);
    Client::new(settings).token(until).map_err(|error| error.to_string())
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    if path == Path::new("-") {
        out::print(text);
        return Ok(());
    }
    std::fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}
