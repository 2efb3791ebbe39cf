//! The `ringd bench` command. Workloads and measurements are in `crate::bench`; this module provides their sockets,
//! clock and files.

pub mod driver;
mod input;
mod record;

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
    let has_succeeded = match options.recording() {
        Some((path, prefix)) => record::run(&options, path, prefix).map(|()| true),
        None => load(&options).map(|it| it.requests > 0 || it.failed + it.unsent == 0),
    };
    match has_succeeded {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(line) => {
            out::error(format!("ringd bench: {line}"));
            ExitCode::FAILURE
        }
    }
}

fn load(options: &Options) -> Result<Report, String> {
    let shows_progress = !options.quiet && std::io::stderr().is_terminal();
    let mut options = options.clone();
    if options.user.is_some() {
        options.token = authenticate(&options)?;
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

fn client_settings(options: &Options) -> Result<Settings, String> {
    let login = match &options.user {
        Some(user) => {
            let (name, password) = user.split_once(':').ok_or("--user: must be NAME:PASSWORD")?;
            Login::Password { name: name.to_owned(), password: password.to_owned() }
        }
        None => Login::Anonymous,
    };
    let tls = driver::files(options).read(&options.places)?;
    Ok(Settings { tls, login, ..Settings::new(options.places.clone()) })
}

/// Logs in as `--user` and returns the token for all connections. `None` if authentication is disabled.
fn authenticate(options: &Options) -> Result<Option<String>, String> {
    let settings = client_settings(options)?;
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
