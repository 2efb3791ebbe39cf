//! Intentional differences between `ringd ctl` and etcdctl.

/// Prefixes of the script lines whose output differs, each with the reason.
const LISTED: &[(&str, &str)] = &[
    ("etcdctl check nonsense", "a misspelt command is an error; etcdctl shows help and succeeds"),
    (
        "etcdctl $ROOT --debug",
        "--debug shows what ringd's client does, and not what that of etcd does",
    ),
    (
        "etcdctl $ROOT check datascale",
        "etcdctl does not trust --cacert when it asks for metrics, and fails",
    ),
    ("etcdctl help", "the commands have descriptions of their own"),
    ("for shell in", "the completions are made by another program, and are of other lengths"),
];

/// Prefixes of stderr lines that only one of the two programs writes: log lines of etcd's client (as normalized by
/// `normalize.rs`), and hints for the user.
const ONLY_ONE: [&str; 3] = ["\"msg\":", "hint: ", "Run 'etcdctl"];

/// Whether the two outputs differ exactly if `command` is in [`LISTED`].
pub fn are_as_listed(command: &str, own: &str, theirs: &str) -> bool {
    let is_same = comparable(own) == comparable(theirs);
    let is_listed = LISTED.iter().any(|(line, _)| command.starts_with(line));
    // An obsolete entry in the list also fails the test.
    is_same != is_listed
}

/// Removes output that is meant only for people: logs, hints, and the usage text after an error.
fn comparable(written: &str) -> String {
    let (out, err) = written.split_once("stderr:\n").unwrap_or((written, ""));
    let is_for_programs = |line: &&str| !ONLY_ONE.iter().any(|start| line.starts_with(start));
    let errors = err.lines().filter(is_for_programs);
    let before_usage = errors.take_while(|line| !line.starts_with("Usage:"));
    let ended = status(written);
    let kept: Vec<&str> = before_usage.filter(|line| !line.is_empty() && *line != ended).collect();
    format!("{}\n{}\n{ended}", out.trim_end(), kept.join("\n"))
}

/// Returns the line with the exit status, or an empty string if the command succeeded.
fn status(written: &str) -> &str {
    written.lines().last().filter(|line| line.contains("exit status: ")).unwrap_or_default()
}
