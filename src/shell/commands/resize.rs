//! `ringd resize`: stores the wanted members of a self-managed cluster, and waits until the others have left.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;

use super::command;
use crate::autopilot::{Report, Resize, WAITING_INTERVAL_MS};
use crate::config::{self, Command, Config};
use crate::member::serving::Round;
use crate::shell::autopilot::round::ReportClient;
use crate::shell::startup::config_file::read_config;

#[derive(Debug, Parser)]
#[command(
    name = "ringd resize",
    about = "Sets the size of a self-managed cluster, and waits until no other members are left",
    after_help = "Stop the members that are to go only after this command has succeeded."
)]
pub(super) struct Arguments {
    /// 1, 3, 5 or 7, or the names of that many members with commas between them
    #[arg(value_name = "SIZE", value_parser = Resize::parse)]
    wanted: Resize,
    /// Give up after this time. A size that was stored stays wanted
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = config::read_duration)]
    timeout: i64,
    /// The members' --ringd-peers, and their secret or peer certificates; also read from their environment variables
    #[arg(value_name = "SERVER FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<OsString>,
}

/// Runs the command. `args`: the arguments after `resize`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    // `--timeout` may also follow the server's flags.
    let mut args: Vec<OsString> = args.collect();
    if let Some(at) = args.iter().position(|arg| arg.to_string_lossy().starts_with("--timeout")) {
        let (len, count) = (args.len(), if args[at] == "--timeout" { 2 } else { 1 });
        if at + count <= len {
            args[..at + count].rotate_right(count);
        }
    }
    command::run(args.into_iter(), resize)
}

fn resize(arguments: &Arguments) -> Result<String, String> {
    let (client, wanted) = (client(arguments)?, &arguments.wanted);
    let deadline = Instant::now() + Duration::from_nanos(arguments.timeout.max(0) as u64);
    let (mut leader_urls, mut shown) = (Vec::new(), String::new());
    loop {
        let report = Report::of_command(0, Some(wanted.clone()));
        let responses = client.round(&Round::new(report, leader_urls.clone()));
        let reports = || responses.iter().filter_map(|response| response.report.as_ref().ok());
        let leader = reports().find_map(|it| it.view().filter(|view| view.leader == Some(it.id)));
        let views = || reports().filter_map(Report::view);
        let known = views().find_map(|view| view.member(view.leader?));
        leader_urls = known.map_or(Vec::new(), |leader| leader.peer_urls.clone());
        let status = match leader.map(|view| wanted.progress(view)) {
            Some(Ok(summary)) => return Ok(summary),
            Some(Err(status)) => status,
            None => {
                let silent = responses
                    .iter()
                    .filter_map(|it| Some((&it.address, it.report.as_ref().err()?)));
                silent.fold("waiting for a leader".to_owned(), |all, (at, error)| {
                    format!("{all}; {at}: {error}")
                })
            }
        };
        if Instant::now() >= deadline {
            return Err(format!(
                "timed out: {status}; a request that was stored applies until the next `ringd resize`"
            ));
        }
        if shown != status {
            eprintln!("{status}");
            shown = status;
        }
        std::thread::sleep(Duration::from_millis(WAITING_INTERVAL_MS));
    }
}

fn client(arguments: &Arguments) -> Result<ReportClient, String> {
    // The flags of a server are complete only with a size.
    let flags = arguments.flags.iter().cloned().chain([format!(
        "--ringd-cluster-size={}",
        arguments.wanted.size
    )
    .into()]);
    let usage = |error: config::UsageError| match error.to_string() {
        line if line.starts_with("--ringd-cluster-size needs") => {
            "give the members' --ringd-peers".to_owned()
        }
        line => line,
    };
    let (config, extensions) =
        match Config::parse_extended(flags, std::env::vars_os()).map_err(usage)? {
            (Command::Run(config), extensions) => (*config, extensions),
            (Command::ReadFile(path), _) => {
                Config::from_file_extended(&path, &read_config(&path)?).map_err(usage)?
            }
            _ => return Err("see `ringd resize --help`".to_owned()),
        };
    if extensions.self_managed.is_none() {
        return Err("give the members' --ringd-peers".to_owned());
    }
    ReportClient::open(&config, &extensions)
}
