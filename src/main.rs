//! The `ringd` binary: dispatches to a subcommand or runs the server. All logic is in the library.

use ringd::config::{self, Command, Config, UsageError};
use ringd::{shell, version};
use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

/// The exit code for an invalid command line or configuration.
const EXIT_USAGE: u8 = 2;
/// If one of these is empty, the TLS library trusts no CA. Go programs take it for unset.
const TRUST_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

fn main() -> ExitCode {
    for name in
        TRUST_VARIABLES.iter().filter(|it| std::env::var_os(it).is_some_and(|it| it.is_empty()))
    {
        // SAFETY: there is no other thread yet.
        unsafe { std::env::remove_var(name) };
    }
    let mut args = std::env::args_os();
    let called = args.next().unwrap_or_default();
    let mut args = args.peekable();
    // When invoked through a link named `etcdctl` or `etcdutl`, act as that tool.
    match Path::new(&called).file_name().and_then(OsStr::to_str) {
        Some("etcdctl") => return shell::commands::ctl::run("etcdctl", args),
        Some("etcdutl") => return shell::commands::utl::run(args),
        _ => {}
    }
    if args.next_if(|arg| arg == "ctl").is_some() {
        return shell::commands::ctl::run("ringd ctl", args);
    }
    if args.next_if(|arg| arg == "utl").is_some() {
        return shell::commands::utl::run(args);
    }
    if args.next_if(|arg| arg == "check").is_some() {
        return shell::commands::check::run(args);
    }
    if args.next_if(|arg| arg == "bench").is_some() {
        return shell::commands::bench::run(args);
    }
    if args.next_if(|arg| arg == "snapshot").is_some() {
        return shell::commands::snapshot::run(args);
    }
    if args.next_if(|arg| arg == "backup").is_some() {
        return shell::commands::backup::run(args);
    }
    if args.next_if(|arg| arg == "adopt").is_some() {
        return shell::commands::adopt::run(args);
    }
    if args.next_if(|arg| arg == "export").is_some() {
        return shell::commands::export::run(args);
    }
    if args.next_if(|arg| arg == "migrate").is_some() {
        return shell::commands::migrate::run(args);
    }
    if args.next_if(|arg| arg == "resize").is_some() {
        return shell::commands::resize::run(args);
    }
    if args.next_if(|arg| arg == "repair").is_some() {
        return shell::commands::ctl::run("ringd repair", args);
    }
    if args.next_if(|arg| arg == "console").is_some() {
        return shell::commands::console::run(args);
    }
    if args.next_if(|arg| arg == "completion").is_some() {
        let shell = args.next().unwrap_or_default();
        return print(shell::commands::completion::script(&shell.to_string_lossy()));
    }
    if args.next_if(|arg| arg == "man").is_some() {
        return print(Ok(config::man()));
    }
    // As in etcd, a configuration file replaces all flags and variables. `config` does no I/O, so the file is read
    // here.
    let command = match Config::parse_extended(args, std::env::vars_os()) {
        Ok((Command::ReadFile(path), _)) => match shell::read_config(&path) {
            Ok(text) => Config::from_file_extended(&path, &text)
                .map(|(config, extensions)| (Command::Run(Box::new(config)), extensions)),
            Err(line) => return refuse(line),
        },
        command => command,
    };
    match command {
        Ok((Command::Run(config), extensions)) => shell::run_extended(&config, &extensions),
        Ok((Command::ReadFile(_), _)) => unreachable!("a file names no other file"),
        Ok((Command::Version, _)) => print(Ok(version::text())),
        Ok((Command::Help, _)) => print(Ok(config::help())),
        Err(error) => print(Err(error)),
    }
}

fn print(text: Result<String, UsageError>) -> ExitCode {
    match text {
        Ok(text) => {
            shell::commands::out::print(text);
            ExitCode::SUCCESS
        }
        Err(error) => refuse(error),
    }
}

fn refuse(line: impl Display) -> ExitCode {
    // The exit code must tell the cause even if nobody reads the message.
    let _ = writeln!(io::stderr(), "{line}");
    ExitCode::from(EXIT_USAGE)
}
