//! Generates shell completions and the manual page from the flag table.

use std::fmt::Write;

use clap::{Arg, ArgAction, Command, ValueHint};
use clap_complete::Shell;

use super::flags::{Effect, FLAGS, Flag, Group, env_name};
use super::value::Kind;
use super::{UsageError, err};

const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];
const SUBCOMMANDS: &[(&str, &str)] = &[
    ("ctl", "Read, write, watch and administer a cluster, like etcdctl"),
    ("utl", "Work with backups and the data of stopped members, like etcdutl"),
    ("check", "Verify the data directory of a stopped member"),
    ("snapshot", "Restore a backup, or show what it contains"),
    ("backup", "List, verify and restore the continuous backup, or undo changes"),
    ("resize", "Set the size of a self-managed cluster"),
    ("repair", "Show in what the members differ, or replace the data of one"),
    ("console", "Serve a web page about a cluster"),
    ("adopt", "Take over the data of a stopped etcd member"),
    ("export", "Write a data directory for etcd"),
    ("migrate", "Check a cluster before and during a migration"),
    ("bench", "Measure a server under load"),
    ("completion", "Print completions for a shell"),
    ("man", "Print the manual page"),
];

/// Iterates over the flags that ringd implements, each with its section in `--help` and its help text.
fn supported() -> impl Iterator<Item = (&'static Flag, Group, &'static str)> {
    FLAGS.iter().filter_map(|flag| match flag.effect {
        Effect::Supported(group, help) => Some((flag, group, help)),
        _ => None,
    })
}

/// Generates the shell completion script for `ringd`. `described` holds the clap definitions of subcommands, so that
/// the script can complete their arguments too.
pub fn completion(shell: &str, described: Vec<Command>) -> Result<String, UsageError> {
    let Some(known) = shell.parse::<Shell>().ok().filter(|_| SHELLS.contains(&shell)) else {
        return Err(err(format!("completion for {shell:?}: must be one of {}", SHELLS.join(", "))));
    };
    let flags = supported().map(|(flag, _, help)| {
        let arg = Arg::new(flag.name).long(flag.name).help(help);
        match flag.kind {
            Kind::Bool => arg.action(ArgAction::SetTrue),
            Kind::OneOf(names) | Kind::Words(names) => arg.value_parser(names.to_vec()),
            _ if is_path(flag.name) => arg.value_hint(ValueHint::AnyPath),
            _ => arg.value_hint(ValueHint::Other),
        }
    });
    let commands = SUBCOMMANDS.iter().map(|&(name, help)| {
        let command = match described.iter().find(|command| command.get_name() == name) {
            Some(command) => command.clone().bin_name(format!("ringd {name}")),
            None if name == "completion" => {
                Command::new(name).arg(Arg::new("SHELL").value_parser(SHELLS))
            }
            None => Command::new(name),
        };
        command.about(help)
    });
    let mut ringd =
        Command::new("ringd").args(flags).subcommands(commands).disable_help_subcommand(true);
    let mut script = Vec::new();
    clap_complete::generate(known, &mut ringd, "ringd", &mut script);
    Ok(String::from_utf8_lossy(&script).into_owned())
}

fn is_path(name: &str) -> bool {
    name.ends_with("-dir") || name.ends_with("-file") || name == "log-outputs"
}

/// The manual page, in roff.
pub fn man() -> String {
    let mut out = String::from(
        ".TH RINGD 8\n.SH NAME\nringd \\- a drop-in etcd v3 server\n.SH SYNOPSIS\n.B ringd\n[flags]\n",
    );
    for (name, _) in SUBCOMMANDS {
        let _ = writeln!(out, ".br\n.B ringd {name}");
    }
    out.push_str(
        ".SH DESCRIPTION\nRuns a member of a cluster. Flags, environment variables, configuration files and the API are those of etcd 3.7.\n\
         Each flag can also be set by an environment variable. Durations are written like 100ms, 10s or 1h30m.\n\
         .SH COMMANDS\n",
    );
    for (name, help) in SUBCOMMANDS {
        let _ = writeln!(out, ".TP\n.B {name}\n{help}.");
    }
    out.push_str(".SH OPTIONS\n");
    for (group, title) in Group::ALL {
        let _ = writeln!(out, ".SS {title}");
        for (flag, _, help) in supported().filter(|(_, of, _)| *of == group) {
            let default = if flag.shown_default().is_empty() { "\"\"" } else { flag.default };
            let _ = writeln!(
                out,
                ".TP\n.BI \\-\\-{} \" {}\"\n{}\n.br\n{}",
                roff(flag.name),
                roff(default),
                roff(help),
                env_name(flag.name)
            );
        }
    }
    out.push_str(
        ".SH EXIT STATUS\n0 after a requested stop, 2 if the command line is invalid, 1 for all other errors.\n",
    );
    out
}

/// Escapes `text` so that roff treats none of it as a command or escape sequence.
fn roff(text: &str) -> String {
    // Backslashes first, or the ones added for dashes would be escaped again.
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}
