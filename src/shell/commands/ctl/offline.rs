//! Commands that moved from etcdctl to etcdutl after 3.5: `snapshot restore`, `snapshot status` and `defrag
//! --data-dir`. Many scripts still use them.

use std::ffi::OsString;

use clap::{Arg, Command, ValueHint};

use crate::ctl::{args, cobra};
use crate::shell::commands::utl;

/// Returns etcdctl's clap definition, extended with the commands that need no server: `snapshot restore`,
/// `snapshot status` and `defrag --data-dir`.
pub fn command(name: &'static str) -> Command {
    let utl = cobra::adapt(utl::command());
    let snapshot = utl.find_subcommand("snapshot").into_iter().flat_map(Command::get_subcommands);
    let data_dir = Arg::new("data-dir")
        .long("data-dir")
        .value_hint(ValueHint::DirPath)
        .help("Defragment the data directory of a stopped member");
    args::command(name)
        .mut_subcommand("snapshot", |command| command.subcommands(snapshot.cloned()))
        .mut_subcommand("defrag", |command| command.arg(data_dir))
}

/// Translates etcdctl arguments into etcdutl arguments, dropping connection options such as `--endpoints`. Returns
/// `None` unless the command is `snapshot restore`, `snapshot status` or `defrag --data-dir`.
pub fn arguments(name: &'static str, args: &[OsString]) -> Option<Vec<OsString>> {
    let command = command(name);
    let (path, rest) = cobra::split_commands(&command, args.to_vec());
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    let has_data_dir = rest.iter().any(|arg| long_name(arg) == Some("data-dir"));
    match names[..] {
        ["snapshot", "restore" | "status"] => {}
        ["defrag"] if has_data_dir => {}
        _ => return None,
    }
    let mut kept: Vec<OsString> = names.iter().map(OsString::from).collect();
    let mut rest = rest.into_iter();
    while let Some(arg) = rest.next() {
        if arg == "--" {
            kept.extend([arg].into_iter().chain(rest));
            break;
        }
        // etcdutl knows none of etcdctl's global options except `--write-out`.
        let is_for_connections = long_name(&arg).is_some_and(|name| {
            name != "write-out" && command.get_arguments().any(|it| it.get_long() == Some(name))
        });
        // Consume the option's value too, so that it is dropped or kept with its option.
        let has_value = cobra::takes_next(&[&[&command], &path[..]].concat(), &arg);
        let value = if has_value { rest.next() } else { None };
        if !is_for_connections {
            kept.extend([arg].into_iter().chain(value));
        }
    }
    Some(kept)
}

fn long_name(arg: &OsString) -> Option<&str> {
    let option = arg.as_encoded_bytes().strip_prefix(b"--")?;
    str::from_utf8(option.split(|byte| *byte == b'=').next()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offline_etcdctl_commands_are_translated_to_etcdutl_commands() {
        let table = [
            ("--data-dir d snapshot restore f", Some("snapshot restore --data-dir d f")),
            (
                "--endpoints e --debug -w table snapshot status f",
                Some("snapshot status -w table f"),
            ),
            ("snapshot restore --cacert=c --name --key f", Some("snapshot restore --name --key f")),
            ("--skip-hash-check snapshot restore -", Some("snapshot restore --skip-hash-check -")),
            ("defrag --data-dir=d --user u", Some("defrag --data-dir=d")),
            ("defrag --cluster", None),
            ("snapshot s f", None),
            ("put snapshot restore", None),
        ];
        for (line, expected) in table {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let found = arguments("etcdctl", &args).map(|args| args.join(" ".as_ref()));
            assert_eq!(found, expected.map(OsString::from), "{line}");
        }
    }
}
