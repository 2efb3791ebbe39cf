//! Runs the same commands with etcdctl 3.7.5, Debian's etcdctl 3.4 and `ringd ctl`, against ringd and against a real
//! etcd, and compares the output.
//!
//! The commands are in `script.txt`, and in `tls.txt` for TLS with auth. Each program runs once against each server.
//! Each run is compared, command by command, with etcdctl against etcd; set `RINGD_SHOW` to print that reference run.
//! `normalize.rs` masks values that may differ between servers: addresses, lease IDs, terms, indexes, sizes and
//! durations. `differences.rs` lists the intentional differences of `ringd ctl`.

mod coverage;
mod differences;
mod normalize;
mod permutations;
mod responses;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use ringd::tls::authority::Order;
use tempfile::TempDir;

use crate::server::{CLIENT, Kind, Server, TIMEOUT, etcd_or_skip, skip, tool};
use crate::tls::Pki;

const SCRIPT: &str = include_str!("script.txt");
const TLS_SCRIPT: &str = include_str!("tls.txt");
const SERVER: [&str; 2] = ["--unsafe-no-fsync", "--bcrypt-cost=4"];
const NO_LINE: &str = "no further line";
const FORMATS: [&str; 3] = ["simple", "json", "fields"];

/// The program that the scripts run under the name `etcdctl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    /// etcdctl 3.7.5.
    Newest,
    /// Debian's etcdctl 3.4.
    Old,
    /// `ringd ctl`.
    Own,
}

const OLD: &str = "/usr/bin/etcdctl";

#[test]
fn etcdctl_output_is_same_for_ringd_and_etcd() {
    match tool("etcdctl") {
        Some(_) => compare("etcdctl", SCRIPT, &[Program::Newest, Program::Own], Session::plain),
        None => skip("etcdctl", "no etcdctl (tests/tools/build makes it, and needs Go)"),
    }
}

#[test]
fn etcdctl_3_4_output_is_same_for_ringd_and_etcd() {
    if Path::new(OLD).is_file() {
        compare("etcdctl 3.4", SCRIPT, &[Program::Old], Session::plain);
    } else {
        skip("etcdctl 3.4", "no /usr/bin/etcdctl (tests/tools/install-debian installs it)");
    }
}

#[test]
fn etcdctl_output_with_tls_and_auth_is_same_for_ringd_and_etcd() {
    let Some(etcdctl) = tool("etcdctl") else {
        return skip("etcdctl as a user", "no etcdctl (tests/tools/build makes it, and needs Go)");
    };
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["localhost", "127.0.0.1"]));
    pki.issue("alice", &Order::new("alice", &[]));
    let pki = pki;
    let programs = [Program::Newest, Program::Own];
    std::thread::scope(|scope| {
        scope.spawn(|| check_perf(Command::new(&etcdctl)));
        scope.spawn(|| {
            let mut own = Command::new(Kind::Ringd.binary().expect("the binary under test"));
            own.arg("ctl");
            check_perf(own);
        });
        compare("etcdctl as a user", TLS_SCRIPT, &programs, |kind, program| {
            Session::secure(kind, program, &pki)
        });
    });
}

/// Runs `check perf`, which always takes a minute. The measured performance is not checked.
fn check_perf(mut program: Command) {
    let server = Server::start(Kind::Ringd, &SERVER);
    let args = "check perf --load=s --prefix=perf/ --auto-compact --auto-defrag";
    let output = program
        .env("ETCDCTL_ENDPOINTS", server.endpoint())
        .args(args.split(' '))
        .output()
        .expect("the program starts");
    let written = String::from_utf8_lossy(&output.stdout);
    for part in ["Compacted with", "Defragmented", "Throughput", "Slowest request", "Stddev"] {
        assert!(written.contains(part), "no {part}: {output:?}");
    }
    assert!(!written.contains("too many errors"), "{output:?}");
}

fn compare(
    test: &str,
    script: &str,
    programs: &[Program],
    start: impl Fn(Kind, Program) -> Session + Sync,
) {
    let start = &start;
    if etcd_or_skip(test).is_none() {
        return;
    }
    let runs =
        programs.iter().flat_map(|program| [(Kind::Etcd, *program), (Kind::Ringd, *program)]);
    let mut runs: Vec<_> = std::thread::scope(|scope| {
        let runs = runs.map(|(kind, program)| {
            let run = scope.spawn(move || start(kind, program).run(script));
            (format!("{program:?} against {kind}"), program, run)
        });
        let runs: Vec<_> = runs.collect();
        runs.into_iter()
            .map(|(name, program, run)| (name, program, run.join().expect("a run of the script")))
            .collect()
    });
    let (_, _, expected) = runs.remove(0);
    if std::env::var_os("RINGD_SHOW").is_some() {
        for (command, written) in &expected {
            println!("$ {command}\n{written}\n");
        }
    }
    assert!(expected.len() > 100, "the script is hardly run");
    for (command, written) in &expected {
        assert!(
            !written.contains(NO_LINE),
            "the script expects too many lines of {command}: {written}"
        );
    }
    let mut report = String::new();
    for (name, program, found) in &runs {
        assert_eq!(found.len(), expected.len(), "{name}: the run is shorter");
        for ((command, found), (_, expected)) in found.iter().zip(&expected) {
            let is_same = match program {
                Program::Own => differences::are_as_listed(command, found, expected),
                Program::Newest | Program::Old => found == expected,
            };
            if !is_same {
                let _ =
                    writeln!(report, "{command}\n--- {name}\n{found}\n--- expected\n{expected}\n");
            }
        }
    }
    assert!(report.is_empty(), "{test} writes something else:\n\n{report}");
}

/// A script line and its normalized output.
type Outcome = (String, String);

struct Session {
    server: Server,
    dir: TempDir,
    bin: PathBuf,
    newest: bool,
    /// Script variables by name.
    variables: BTreeMap<String, String>,
    background: Option<(Child, usize, String)>,
    outcomes: Vec<Outcome>,
}

impl Session {
    fn plain(kind: Kind, program: Program) -> Session {
        let session = Session::new(Server::start(kind, &SERVER), program);
        session.settle();
        session
    }

    fn secure(kind: Kind, program: Program, pki: &Pki) -> Session {
        let mut args = pki.mutual();
        args.push("--watch-progress-notify-interval=200ms".to_owned());
        args.push(format!("--advertise-client-urls=https://{CLIENT}"));
        let args: Vec<&str> = SERVER.into_iter().chain(args.iter().map(String::as_str)).collect();
        let mut session = Session::new(Server::start_tls(kind, &args), program);
        let files = [("cacert", "ca.pem"), ("cert", "alice.pem"), ("key", "alice-key.pem")];
        let flags = |prefix: &str| {
            let flags = files.map(|(flag, file)| pki.flag(&format!("{prefix}{flag}"), file));
            flags.join(" ")
        };
        let at = format!("https://{}", session.server.endpoint());
        let tls = flags("");
        let mirror = format!(
            "--dest-insecure-transport=false {} --dest-user root --dest-password rootpw {at}",
            flags("dest-")
        );
        let dir = session.dir.path().display().to_string();
        for (name, value) in [
            ("ROOT", format!("{tls} --user root --password rootpw")),
            ("ALICE", format!("{tls} --user alice --password alicepw")),
            ("TLS", tls),
            ("MIRROR", mirror),
            ("DIR", dir),
            ("ETCDCTL_ENDPOINTS", at),
        ] {
            session.variables.insert(name.to_owned(), value);
        }
        session.settle();
        session
    }

    fn new(server: Server, program: Program) -> Session {
        let dir = TempDir::new().expect("a temporary directory");
        let newest = program != Program::Old;
        let bin = match program {
            Program::Newest => tool("etcdctl").expect("the file exists").with_file_name(""),
            Program::Old => Path::new(OLD).with_file_name(""),
            Program::Own => {
                let bin = dir.path().join("bin");
                std::fs::create_dir(&bin).expect("a directory");
                let ringd = Kind::Ringd.binary().expect("the binary under test");
                for name in ["etcdctl", "etcdutl"] {
                    std::os::unix::fs::symlink(&ringd, bin.join(name)).expect("a link");
                }
                bin
            }
        };
        let (variables, outcomes) = (BTreeMap::new(), Vec::new());
        Session { server, dir, bin, newest, variables, background: None, outcomes }
    }

    /// Waits until the server reports its storage version. etcd does so only some seconds after startup.
    fn settle(&self) {
        let started = Instant::now();
        while self.newest
            && !self.output_of("etcdctl $TLS -w json endpoint status").contains("3.7.0")
        {
            assert!(started.elapsed() < TIMEOUT, "{} has no storage version", self.server.kind);
        }
    }

    fn run(mut self, script: &str) -> Vec<Outcome> {
        for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let line = match line.strip_prefix('!') {
                Some(_) if !self.newest => continue,
                Some(line) => line,
                None => line,
            };
            let in_format =
                |line: &str, format| line.replacen("etcdctl", &format!("etcdctl -w {format}"), 1);
            if let Some(line) = line.strip_prefix('*') {
                for format in FORMATS {
                    self.step(&in_format(line, format));
                }
            } else if let Some(line) = line.strip_prefix('+') {
                self.step(&in_format(line, "table"));
            } else {
                self.step(line);
            }
        }
        self.outcomes
    }

    fn step(&mut self, line: &str) {
        let written = if line == "wait" {
            let (child, lines, _) =
                self.background.take().expect("something runs in the background");
            first_lines(child, lines)
        } else if let Some((lines, command)) = counted(line, '&') {
            let child = self.shell(command).stdout(Stdio::piped()).spawn().expect("a shell");
            self.background = Some((child, lines, command.to_owned()));
            return;
        } else if let Some((lines, command)) = counted(line, '~') {
            let child = self.shell(command).stdout(Stdio::piped()).spawn().expect("a shell");
            first_lines(child, lines)
        } else if let Some((name, command)) = assignment(line) {
            if command == "revision" {
                let written = self.output_of("etcdctl $ROOT -w json get nothing");
                let after = written.split_once("\"revision\":").expect("a revision").1;
                let digits = after.split(|char: char| !char.is_ascii_digit()).next();
                self.variables.insert(name.to_owned(), digits.unwrap_or_default().to_owned());
                return;
            }
            let written = self.output_of(&format!("etcdctl {command}"));
            let id = written.split_whitespace().nth(1).expect("lease ID granted").to_owned();
            self.variables.insert(name.to_owned(), id);
            written
        } else {
            self.output_of(line)
        };
        let normal = normalize::normal(&written, line, &self.server.endpoint(), &self.variables);
        self.outcomes.push((line.to_owned(), normal));
    }

    fn shell(&self, command: &str) -> Command {
        let mut shell = Command::new("/bin/sh");
        shell
            .arg("-c")
            // Use `exec`, so that killing the child kills etcdctl and not only the shell.
            .arg(if command.starts_with("etcdctl") {
                format!("exec {command}")
            } else {
                command.to_owned()
            })
            .env_clear()
            .env("PATH", format!("{}:/usr/bin:/bin", self.bin.display()))
            .env("ETCDCTL_ENDPOINTS", self.server.endpoint())
            .envs((!self.newest).then_some(("ETCDCTL_API", "3")))
            .envs(&self.variables)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit());
        shell
    }

    /// Runs a shell command, and returns its stdout, its stderr and, on failure, its exit status.
    fn output_of(&self, command: &str) -> String {
        let output = self
            .shell(command)
            .stderr(Stdio::piped())
            .output()
            .unwrap_or_else(|err| panic!("{command}: {err}"));
        let mut written = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.stderr.is_empty() {
            let _ = write!(written, "stderr:\n{}", String::from_utf8_lossy(&output.stderr));
        }
        if !output.status.success() {
            let _ = write!(written, "{}", output.status);
        }
        written
    }
}

fn counted(line: &str, mark: char) -> Option<(usize, &str)> {
    let (lines, command) = line.strip_prefix(mark)?.split_once(' ')?;
    Some((lines.parse().expect("a number of lines"), command))
}

fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, command) = line.split_once(" = ")?;
    let is_name = |char: char| char.is_ascii_uppercase() || char.is_ascii_digit();
    name.chars().all(is_name).then_some((name, command))
}

/// Reads the first `lines` lines of the child's stdout, or until a timeout, and then kills the child.
fn first_lines(mut child: Child, lines: usize) -> String {
    let output = child.stdout.take().expect("piped");
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || read_lines(output, &sender));
    let mut written = String::new();
    for _ in 0..lines {
        match receiver.recv_timeout(TIMEOUT) {
            Ok(line) => written.push_str(&line),
            Err(err) => {
                let _ = writeln!(written, "{NO_LINE}: {err}");
                break;
            }
        }
    }
    let _ = child.kill();
    let _ = child.wait();
    written
}

fn read_lines(output: impl Read, sender: &std::sync::mpsc::Sender<String>) {
    let mut output = BufReader::new(output);
    loop {
        let mut line = Vec::new();
        match output.read_until(b'\n', &mut line) {
            Ok(length) if length > 0 => {}
            _ => break,
        }
        if sender.send(String::from_utf8_lossy(&line).into_owned()).is_err() {
            break;
        }
    }
}
