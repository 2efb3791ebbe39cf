//! Options are accepted anywhere on the command line, even before their command.

use super::{Program, Session};
use crate::server::{Kind, skip, tool};

/// Commands that do not modify the server, each with the options to move around.
const COMMANDS: &[(&str, &[&str])] = &[
    ("etcdctl get a", &["--rev=2", "--print-value-only"]),
    ("etcdctl get a", &["--rev 2", "-w fields"]),
    ("etcdctl get a", &["--prefix=true", "--dial-timeout=0s"]),
    ("etcdctl get get", &["--sort-by KEY", "--hex"]),
    ("etcdctl del none", &["--prefix=false", "--command-timeout 9s"]),
    ("etcdctl member list", &["--consistency s", "-wtable"]),
    ("etcdctl endpoint hashkv", &["--rev=2", "--keepalive-timeout=0s"]),
    ("etcdctl lease timetolive 1", &["--keys"]),
    ("etcdutl snapshot status $DIR/s.db", &["--write-out json", "--timeout=1s"]),
    ("etcdutl snapshot restore $DIR/s.db", &["--data-dir $DIR/$$", "--skip-hash-check"]),
];

/// Returns every command line that results from inserting `options` anywhere after the program name.
fn placements(command: &str, options: &[&str]) -> Vec<String> {
    let mut lines: Vec<Vec<&str>> = vec![command.split(' ').collect()];
    for option in options {
        let insert = |words: &Vec<_>, at| [&words[..at], &[*option], &words[at..]].concat();
        lines = lines.iter().flat_map(|it| (1..=it.len()).map(move |at| insert(it, at))).collect();
    }
    lines.into_iter().map(|words| words.join(" ")).collect()
}

#[test]
fn ringd_accepts_every_option_order_that_etcdctl_and_etcdutl_accept() {
    if tool("etcdctl").is_none() {
        return skip("orders of options", "no etcdctl (tests/tools/build makes it, and needs Go)");
    }
    let mut session = Session::plain(Kind::Ringd, Program::Own);
    let folder = session.dir.path().display().to_string();
    session.variables.insert("DIR".to_owned(), folder);
    for line in ["put a 1", "put a 2", "put get 3", "snapshot save $DIR/s.db"] {
        assert!(!session.output_of(&format!("etcdctl {line}")).contains("exit status"), "{line}");
    }
    let tools = tool("etcdctl").expect("the file exists").with_file_name("");
    let run = |line: String| {
        let output = session.shell(&line).stderr(std::process::Stdio::piped()).output();
        let output = output.expect("a shell");
        output.status.success().then_some(output.stdout)
    };
    let mut accepted = 0;
    for (command, options) in COMMANDS {
        let of_etcd = |line: &str| run(format!("{}/{line}", tools.display()));
        let expected = of_etcd(&format!("{command} {}", options.join(" ")));
        assert!(expected.is_some(), "{command} {options:?}");
        for line in placements(command, options) {
            // etcd's tools reject some orders: if a boolean flag precedes its command, they take the next word as its
            // value.
            accepted += usize::from(of_etcd(&line) == expected);
            assert_eq!(run(line.clone()), expected, "{line}");
        }
    }
    assert!(accepted > 100, "etcd's tools accept only {accepted} of the orders");
}
