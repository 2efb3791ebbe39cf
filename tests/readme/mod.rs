//! Runs the README's commands in order in a shell, in a temporary directory and on free ports.
//!
//! Two commands are stubbed: `cargo build` links the binary that was built for this test, and `cargo test` does
//! nothing, because it would run this test again.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use crate::ports::free_ports;
use crate::read;

/// Timeout against hangs. The commands take a few seconds.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Shell prelude for the commands. Its `cargo` stub puts the binary where a build would.
const BEFORE: &str = r#"
set -euo pipefail
cargo() {
    case "$*" in
    "build --release") mkdir -p target/release && ln -s "$RINGD" target/release/ringd ;;
    "test --workspace") ;;
    *) echo "the README's test knows no 'cargo $*'" >&2; return 1 ;;
    esac
}
ready() {
    for _ in $(seq 300); do
        "$RINGD" ctl endpoint health >/dev/null 2>&1 && return
        sleep 0.1
    done
    echo "no server after 30 s" >&2
    return 1
}
"#;

/// Returns the contents of all `sh` code blocks.
pub fn commands(document: &str) -> Vec<&str> {
    let blocks = document.split("\n```sh\n").skip(1);
    blocks.filter_map(|rest| rest.split_once("```")).map(|(commands, _)| commands).collect()
}

/// Joins the blocks into one script, which waits until each server that it starts in the background is ready.
fn script(blocks: &[&str], directory: &str, client: &str) -> String {
    let mut script = BEFORE.to_owned();
    for line in blocks.iter().flat_map(|block| block.lines()) {
        script.push_str(&line.replace("/tmp", directory).replace("localhost:2379", client));
        script.push_str(if line.ends_with('&') { "\nready\n" } else { "\n" });
    }
    script
}

/// A shell process. Dropping it kills the shell's whole process group.
struct Shell(Child);

impl Shell {
    fn wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            if let Some(status) = self.0.try_wait()? {
                return Ok(Some(status));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(None)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let group = libc::pid_t::try_from(self.0.id()).expect("a process id");
        // SAFETY: plain system call. The shell was started as the leader of this process group.
        unsafe { libc::kill(-group, libc::SIGKILL) };
        let _ = self.0.wait();
    }
}

#[test]
fn every_command_of_the_readme_works() {
    let readme = read("README.md");
    let blocks = commands(&readme);
    assert!(blocks.len() > 3, "only {} blocks of commands in README.md", blocks.len());
    run(&blocks, &["greeting\nhello\n", "SUCCESS", "greeting\nhello again\n"]);
}

#[test]
fn tutorial_of_the_continuous_backup_works() {
    let expected = ["range 1: ", "/app/config\nimportant\n", "is sound", "1 keys, 1 member"];
    let page = read("docs/BACKUP.md");
    run(&[&["PATH=$(dirname \"$RINGD\"):$PATH"], &commands(&page)[..]].concat(), &expected);
}

/// Runs the blocks as one script, whose output must contain each of `expected`.
fn run(blocks: &[&str], expected: &[&str]) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [client, peer] = free_ports().map(|address| format!("http://{address}"));
    let output = directory.path().join("output");
    let written = fs::File::create(&output).expect("a file for the output");
    let place = directory.path().to_str().expect("a path of text");
    let mut command = Command::new("bash");
    command
        .args(["-c", &script(blocks, place, client.trim_start_matches("http://"))])
        .current_dir(&directory)
        .env("RINGD", env!("CARGO_BIN_EXE_ringd"))
        .env("ETCDCTL_ENDPOINTS", &client)
        .env("ETCD_LISTEN_CLIENT_URLS", &client)
        .env("ETCD_ADVERTISE_CLIENT_URLS", &client)
        .env("ETCD_LISTEN_PEER_URLS", &peer)
        .env("ETCD_INITIAL_ADVERTISE_PEER_URLS", &peer)
        .env("ETCD_INITIAL_CLUSTER", format!("default={peer}"))
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(written.try_clone().expect("the same file"))
        .stderr(written);
    let status = Shell(command.spawn().expect("bash")).wait().expect("waiting for bash");
    let output = fs::read_to_string(&output).expect("the output");
    assert!(status.is_some_and(|status| status.success()), "{status:?}\n{output}");
    for expected in expected {
        assert!(output.contains(expected), "no {expected:?} in\n{output}");
    }
}
