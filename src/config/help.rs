//! Generates the `--help` text from the flag table.

use std::fmt::Write;

use super::flags::{Effect, FLAGS, Flag, Group};
use super::value::Kind;

const WIDTH: usize = 100;

pub fn text() -> String {
    let mut out = String::from(
        "Usage:\n\
        \x20 ringd [flags]      run a member\n\
        \x20 ringd ctl          read, write, watch and administer a cluster, like etcdctl\n\
        \x20 ringd utl          work with backups and the data of stopped members, like etcdutl\n\
        \x20 ringd check        verify the data directory of a stopped member\n\
        \x20 ringd snapshot     restore a backup, or show what it contains\n\
        \x20 ringd backup       list, verify and restore a continuous backup, or undo writes\n\
        \x20 ringd resize       set the size of a self-managed cluster\n\
        \x20 ringd repair       show in what the members differ, or replace the data of one\n\
        \x20 ringd console      serve a web page about a cluster\n\
        \x20 ringd adopt        take over the data of a stopped etcd member\n\
        \x20 ringd export       write a data directory for etcd\n\
        \x20 ringd migrate      check a cluster before and during a migration\n\
        \x20 ringd bench        measure a server under load\n\
        \x20 ringd completion   print completions for bash, zsh or fish\n\
        \x20 ringd man          print the manual page\n\
        \x20 ringd --version    print the version\n\
        \x20 ringd --help       print this text\n\n\
        `ringd COMMAND --help` explains a command.\n\n\
        Each flag can also be set by an environment variable: --data-dir by ETCD_DATA_DIR. The command\n\
        line wins. Durations are written like 100ms, 10s or 1h30m.\n",
    );
    for (group, title) in Group::ALL {
        let _ = writeln!(out, "\n{title}:");
        for flag in FLAGS {
            if let Effect::Supported(of, help) = flag.effect
                && of == group
            {
                entry(&mut out, flag, help);
            }
        }
    }
    list(&mut out, "Flags of etcd that are accepted and have no effect", |flag| {
        matches!(flag.effect, Effect::None(_) | Effect::Legacy)
    });
    out
}

fn entry(out: &mut String, flag: &Flag, help: &str) {
    let shown = match (flag.kind, flag.shown_default()) {
        (Kind::Text | Kind::Urls, default) | (Kind::Bool, default @ "") => format!("'{default}'"),
        (_, default) => default.to_owned(),
    };
    let _ = writeln!(out, "  --{} {shown}", flag.name);
    wrap(out, help);
}

fn list(out: &mut String, title: &str, take: impl Fn(&Flag) -> bool) {
    let _ = writeln!(out, "\n{title}:");
    let names: Vec<_> = FLAGS.iter().filter(|flag| take(flag)).map(|flag| flag.name).collect();
    wrap(out, &names.join(" "));
}

fn wrap(out: &mut String, text: &str) {
    let mut column = 0;
    for word in text.split_whitespace() {
        if column > 0 && column + 1 + word.len() > WIDTH {
            out.push('\n');
            column = 0;
        }
        if column == 0 {
            out.push_str("      ");
            column = 6;
        } else {
            out.push(' ');
            column += 1;
        }
        out.push_str(word);
        column += word.len();
    }
    out.push('\n');
}
