//! Tests of the server's command line: output and exit codes.

use std::process::{Command, Output};

fn ringd(args: &[&str], env: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD_") {
            command.env_remove(name);
        }
    }
    command.args(args).envs(env.iter().copied()).output().expect("the program starts")
}

/// One test case: the command-line arguments, the environment variables as (name, value), and the error line that ringd
/// must print.
type Case<'a> = (&'a [&'a str], &'a [(&'a str, &'a str)], &'a str);

#[test]
fn bad_flags_print_one_line_and_exit_with_2() {
    let cases: &[Case<'_>] = &[
        (
            &["grpc-proxy", "start"],
            &[],
            "ringd does not include `etcd grpc-proxy`; run that command with etcd's own program, which works in front \
             of ringd\n",
        ),
        (&["--nope"], &[], "flag provided but not defined: -nope\n"),
        (
            &["--listen-client-urls=http://127.0.0.1:1"],
            &[],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly\n",
        ),
        (
            &[],
            &[("ETCD_UNSAFE_NO_FSYNC", "maybe")],
            "invalid value \"maybe\" for ETCD_UNSAFE_NO_FSYNC: must be true or false\n",
        ),
        (
            &["--config-file", "/no/such/file"],
            &[],
            "cannot read the configuration file /no/such/file: No such file or directory (os error 2)\n",
        ),
        (&["completion", "tcsh"], &[], "completion for \"tcsh\": must be one of bash, zsh, fish\n"),
        (
            &["--cert-file", "server.crt"],
            &[],
            "--cert-file and --key-file must both be present or both absent (cert: \"server.crt\", key: \"\")\n",
        ),
    ];
    for (args, env, line) in cases {
        let output = ringd(args, env);
        assert_eq!(output.status.code(), Some(2), "{args:?} {env:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr), *line, "{args:?} {env:?}");
        assert!(output.stdout.is_empty(), "{args:?} {env:?}");
    }
}

#[test]
fn unwritable_output_changes_no_exit_code() {
    let full = || std::fs::File::create("/dev/full").unwrap();
    for (line, code) in [
        ("--nope", 2),
        ("--config-file /no/such/file", 2),
        ("backup list file:///no/such/folder", 1),
        ("check --help", 1),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
        let status = command.args(line.split(' ')).stdout(full()).stderr(full()).status().unwrap();
        assert_eq!(status.code(), Some(code), "{line}");
    }
}

#[test]
fn version_prints_the_same_four_lines_as_etcd() {
    let output = ringd(&["--version"], &[("ETCD_NAME", "not looked at")]);
    assert_eq!(output.status.code(), Some(0));
    let text = String::from_utf8(output.stdout).unwrap();
    let heads: Vec<_> = text.lines().map(|line| line.split(": ").next().unwrap()).collect();
    assert_eq!(heads, ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]);
    assert!(output.stderr.is_empty());
}

#[test]
fn help_goes_to_stdout() {
    for flag in ["--help", "-h"] {
        let output = ringd(&[flag], &[]);
        assert_eq!(output.status.code(), Some(0));
        assert!(String::from_utf8_lossy(&output.stdout).contains("--listen-client-urls"));
        assert!(output.stderr.is_empty());
    }
}

#[test]
fn completion_scripts_pass_shell_syntax_checks() {
    for (shell, args) in [("bash", &["-n"][..]), ("zsh", &["-n"]), ("fish", &["--no-execute"])] {
        let output = ringd(&["completion", shell], &[]);
        assert_eq!(output.status.code(), Some(0));
        let folder = tempfile::tempdir().unwrap();
        let script = folder.path().join("script");
        std::fs::write(&script, output.stdout).unwrap();
        // Skip the syntax check if the shell is not installed.
        if let Ok(checked) = Command::new(shell).args(args).arg(&script).output() {
            assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
        }
    }
    let man = ringd(&["man"], &[]);
    assert_eq!(man.status.code(), Some(0));
    assert!(man.stdout.starts_with(b".TH RINGD 8\n"));
}
