//! Makes clap accept the syntax of cobra, the parser of etcdctl: `--prefix=true`, values that begin with a dash,
//! options that are repeated or precede their command, and abbreviated commands. Error messages and exit codes match
//! cobra's.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command};
use clap_complete::Shell;

use super::args::boolean;
use super::failure::Failure;

#[derive(Debug)]
pub enum Read {
    Matches(ArgMatches),
    /// The help text that the user requested.
    Help(String),
}

/// Parses `args` with the syntax of cobra, the Go library that parses etcdctl's command line. `name` is the name under
/// which the program was invoked.
pub fn read(name: &str, command: Command, args: Vec<OsString>) -> Result<Read, Failure> {
    let command = adapt(command);
    let args = prepare(&command, args)?;
    matches(name, &command, &args)
}

/// Parses `args` with clap, and converts clap's errors to etcdctl's messages. To get etcdctl's syntax, first pass
/// `args` through [`prepare`] and `command` through [`adapt`].
pub fn matches(name: &str, command: &Command, args: &[OsString]) -> Result<Read, Failure> {
    let all = [OsString::from(name)].into_iter().chain(args.iter().cloned());
    match command.clone().try_get_matches_from(all) {
        Ok(matches) => Ok(Read::Matches(matches)),
        Err(error) => explain(name, command, &error).map(Read::Help),
    }
}

/// Configures a clap command and its subcommands to parse like etcdctl: options may be repeated, and values may begin
/// with a dash.
pub fn adapt(command: Command) -> Command {
    let command = command.args_override_self(true).mut_args(|arg| {
        let has_no_default = arg.get_default_values().iter().all(|value| value.is_empty());
        match arg.get_action().takes_values() && !arg.is_positional() {
            true => arg.allow_hyphen_values(true).hide_default_value(has_no_default),
            false => arg,
        }
    });
    let names: Vec<String> =
        command.get_subcommands().map(|sub| sub.get_name().to_owned()).collect();
    names.into_iter().fold(command, |command, name| command.mut_subcommand(name, adapt))
}

/// Rewrites arguments for clap. Moves the subcommand names to the front. For boolean flags, turns `--flag=true` into
/// `--flag` and drops `--flag=false`.
pub fn prepare(command: &Command, args: Vec<OsString>) -> Result<Vec<OsString>, Failure> {
    let (path, args) = split_commands(command, args);
    let mut out: Vec<OsString> = path.iter().map(|command| command.get_name().into()).collect();
    // Look only at the commands on this path: the same name may be a switch in one command and take a value in another.
    let asked = [&[command], &path[..]].concat();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        // Everything after `--` is positional, and must not be rewritten.
        if arg == "--" {
            out.push(arg);
            out.extend(args);
            break;
        }
        let text = arg.to_str().unwrap_or_default();
        let switch = text.strip_prefix("--").and_then(|text| text.split_once('='));
        match switch.filter(|(name, _)| asked.iter().any(|command| has_switch(command, name))) {
            Some((name, value)) => {
                let flag = format!("--{name}");
                let is_on = boolean(value).map_err(|why| {
                    let text = format!("invalid argument {value:?} for {flag:?} flag: {why}");
                    Failure::error(text).with_hint("it is true or false")
                })?;
                // The last occurrence wins, so `--flag=false` must cancel an earlier `--flag`.
                out.retain(|before| *before != *flag);
                if is_on {
                    out.push(flag.into());
                }
            }
            None => out.push(arg),
        }
    }
    Ok(out)
}

/// Splits `args` into two lists: the nested subcommands of `root` that the arguments select, such as `lease` and
/// `grant`, and all other arguments in their original order.
pub(crate) fn split_commands(
    root: &Command,
    args: Vec<OsString>,
) -> (Vec<&Command>, Vec<OsString>) {
    let (mut path, mut rest) = (vec![root], Vec::new());
    let mut command = root;
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next_if(|arg| arg != "--" && command.has_subcommands()) {
        let named = |arg: &OsString| below(command, arg.to_str()?);
        if !arg.as_encoded_bytes().starts_with(b"-") {
            let Some(next) = named(&arg) else {
                // Put the unknown word first, so that clap reports it and not an earlier option of some other command.
                rest.insert(0, arg);
                break;
            };
            path.push(next);
            command = next;
            continue;
        }
        // cobra treats the word after an unknown option as its value, but the option may be a boolean flag of a
        // subcommand that comes later.
        let later = match args.peek() {
            Some(next) if next.as_encoded_bytes().starts_with(b"-") => Some(command),
            next => next.and_then(named),
        };
        let is_switch_below =
            find_option(&path, &arg).is_none() && later.is_some_and(|it| is_switch_in(it, &arg));
        let value = args.next_if(|_| takes_next(&path, &arg) && !is_switch_below);
        rest.extend([arg].into_iter().chain(value));
    }
    rest.extend(args);
    // Leave out the root, which the arguments do not name.
    (path.split_off(1), rest)
}

/// Whether `arg` is an option that takes the next argument as its value. `path` holds the command and the subcommands
/// whose options are searched. An unknown option is assumed to take a value.
pub(crate) fn takes_next(path: &[&Command], arg: &OsString) -> bool {
    let is_bare = match arg.as_encoded_bytes() {
        b"--" | b"--help" | b"-h" => false,
        [b'-', b'-', name @ ..] => !name.contains(&b'='),
        other => matches!(other, [b'-', _]),
    };
    let needs_value = |arg: &Arg| arg.get_action().takes_values() && !arg.is_require_equals_set();
    is_bare && find_option(path, arg).is_none_or(needs_value)
}

/// Whether `arg` is an option that takes no value, according to `command` or to any of its subcommands.
fn is_switch_in(command: &Command, arg: &OsString) -> bool {
    !takes_next(&[command], arg) || command.get_subcommands().any(|sub| is_switch_in(sub, arg))
}

fn find_option<'a>(path: &[&'a Command], arg: &OsString) -> Option<&'a Arg> {
    let text = arg.to_str()?;
    path.iter().flat_map(|command| command.get_arguments()).find(|option| {
        option.get_long().is_some_and(|long| text.strip_prefix("--") == Some(long))
            || option.get_short().is_some_and(|short| text.chars().eq(['-', short]))
    })
}

/// Finds a subcommand by its name or by an unambiguous prefix.
fn below<'a>(command: &'a Command, name: &str) -> Option<&'a Command> {
    let mut found = command.get_subcommands().filter(|sub| sub.get_name().starts_with(name));
    // An exact name wins even if it is also a prefix of another command.
    let exact = command.find_subcommand(name);
    exact.or_else(|| found.next().filter(|_| !name.is_empty() && found.next().is_none()))
}

fn has_switch(command: &Command, name: &str) -> bool {
    let mut args = command.get_arguments().filter(|arg| arg.get_long() == Some(name));
    args.any(|arg| matches!(arg.get_action(), ArgAction::SetTrue))
}

/// Converts a clap error to the help text that the user requested, or to a failure with etcdctl's error message and
/// exit code.
fn explain(name: &str, command: &Command, error: &clap::Error) -> Result<String, Failure> {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.join(", "),
        _ => String::new(),
    };
    let flag = || {
        // clap names an option together with its value placeholder, as in `--rev <REV>`.
        let arg = context(ContextKind::InvalidArg);
        arg.split([' ', '=', '[']).next().unwrap_or_default().to_owned()
    };
    let value = || context(ContextKind::InvalidValue);
    let complaint = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            return Ok(error.render().to_string());
        }
        ErrorKind::MissingSubcommand => {
            return Ok(command.clone().render_help().to_string());
        }
        ErrorKind::InvalidSubcommand => {
            format!("unknown command {:?} for {name:?}", context(ContextKind::InvalidSubcommand))
        }
        ErrorKind::UnknownArgument => match flag() {
            long if long.starts_with("--") => format!("unknown flag: {long}"),
            short if short.starts_with('-') => {
                format!("unknown shorthand flag: '{}' in {short}", &short[1..])
            }
            // etcdctl reports extra arguments with this exit code, not with 1.
            _ => {
                let arg = context(ContextKind::InvalidArg);
                return Err(Failure::arguments(format!("unexpected argument {arg:?}")));
            }
        },
        ErrorKind::MissingRequiredArgument => {
            let missing = context(ContextKind::InvalidArg);
            let names = missing.split(", ").map(|arg| {
                let name = arg.trim_start_matches('-').split([' ', '=']).next();
                format!("{:?}", name.unwrap_or_default())
            });
            format!("required flag(s) {} not set", names.collect::<Vec<_>>().join(", "))
        }
        ErrorKind::InvalidValue if value().is_empty() => {
            format!("flag needs an argument: {}", flag())
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let why = std::error::Error::source(error).map(ToString::to_string);
            let why = why.unwrap_or_else(|| format!("one of {}", context(ContextKind::ValidValue)));
            format!("invalid argument {:?} for {:?} flag: {why}", value(), flag())
        }
        _ => {
            let text = error.to_string();
            let first = text.split("\n\n").next().unwrap_or_default();
            first.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ")
        }
    };
    let suggested = [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand].map(context);
    let hint = match suggested.iter().find(|text| !text.is_empty()) {
        Some(suggested) => format!("did you mean {suggested}?"),
        None => format!("{name} COMMAND --help shows what a command takes"),
    };
    Err(Failure::error(complaint).with_hint(hint))
}

/// Generates the completion script for `shell`. It is empty if clap does not support that shell.
pub fn completion(shell: &str, mut command: Command, name: &str) -> String {
    let mut out = Vec::new();
    if let Ok(shell) = shell.parse::<Shell>() {
        clap_complete::generate(shell, &mut command, name, &mut out);
    }
    String::from_utf8(out).unwrap_or_default()
}
