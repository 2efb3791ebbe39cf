//! Runs a server process for a test: ringd, or a real etcd for comparison.
//!
//! Invariants: each server has its own data directory and loopback ports. It is only stopped through its own child
//! handle, at the latest on drop. A server panic fails the test. Stdout and stderr are captured, and a log line signals
//! that the server is ready.

use std::fmt;
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tempfile::TempDir;

use crate::ports::free_ports;

/// Timeout for all waits in tests. It only guards against hangs; a healthy server needs a fraction of it.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two calls of [`wake_earlier_release`] for a server that is not ready.
pub const WAKE_INTERVAL: Duration = Duration::from_secs(5);
/// Placeholder in server arguments, which is replaced with the server's client address.
pub const CLIENT: &str = "{client}";
/// Environment variable that selects ringd's I/O backend, io_uring or epoll.
pub const IO: &str = "ETCD_RINGD_IO";
pub const THREADS: &str = "ETCD_RINGD_THREADS";
/// Only a server with the feature `internals` reads this variable.
const SEGMENT_BYTES: &str = "RINGD_TEST_SEGMENT_BYTES";
const READY: &str = "ready to serve client requests";
/// Maximum number of start attempts. An unrelated program may take a port between its allocation and its use.
const STARTS_MAX: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Ringd,
    Etcd,
}

impl Kind {
    /// Returns the path of the server binary, or `None` if a real etcd is wanted and is not installed.
    pub fn binary(self) -> Option<PathBuf> {
        match self {
            Kind::Ringd => Some(
                std::env::var_os("RINGD_BIN")
                    .map_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_ringd")), PathBuf::from),
            ),
            Kind::Etcd => {
                std::env::var_os("RINGD_ETCD_BIN").map(PathBuf::from).or_else(|| tool("etcd"))
            }
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Ringd => "ringd",
            Kind::Etcd => "etcd",
        })
    }
}

/// Returns the path of a program built by `tests/tools/build`, if it exists.
pub fn tool(name: &str) -> Option<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/bin").join(name);
    path.is_file().then_some(path)
}

/// Set by `.ci/run`: a test that lacks a program fails, instead of being skipped.
const NEED_TOOLS: &str = "RINGD_TESTS_NEED_TOOLS";

/// Prints that a test is skipped because a program is missing. Panics instead if [`NEED_TOOLS`] is set.
pub fn skip(test: &str, why: &str) {
    assert!(std::env::var_os(NEED_TOOLS).is_none(), "{test} would be skipped: {why}");
    eprintln!("skipped {test}: {why}");
}

/// Prints that a test is skipped for lack of privileges, which is never a failure. If one of `programs` is missing,
/// calls [`skip`] instead.
pub fn skip_unprivileged(test: &str, programs: &[&str], why: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there = |name: &str| std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    match programs.iter().find(|name| !is_there(name)) {
        Some(program) => skip(test, &format!("no {program} in PATH")),
        None => eprintln!("skipped {test}: {why}"),
    }
}

/// Returns the path of the etcd binary. If there is none, reports the test as skipped.
pub fn etcd_or_skip(test: &str) -> Option<PathBuf> {
    let found = Kind::Etcd.binary();
    if found.is_none() {
        skip(test, "no etcd to compare with (tests/tools/build makes it, and needs Go)");
    }
    found
}

/// Returns the servers to test: ringd, and a real etcd if one is installed, which validates the test's expectations.
pub fn kinds() -> Vec<Kind> {
    match etcd_or_skip("the part with a real etcd") {
        Some(_) => vec![Kind::Ringd, Kind::Etcd],
        None => vec![Kind::Ringd],
    }
}

enum Home {
    Own(TempDir),
    Given(PathBuf),
}

/// Selects io_uring or epoll, one or three threads, and the size of log segments, from the test name and `number`.
///
/// So the whole suite covers all four combinations, and each test always gets the same one. Environment variables set
/// for the test run take precedence. Benchmarks, which run on the main thread, get the default number of threads.
pub fn choose_io(command: &mut Command, number: usize) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or_default();
    let choice = name.bytes().map(usize::from).sum::<usize>() + number;
    if std::env::var_os(IO).is_none() {
        command.env(IO, ["auto", "epoll"][choice % 2]);
    }
    if std::env::var_os(THREADS).is_none() && name != "main" {
        command.env(THREADS, ["1", "3"][choice / 2 % 2]);
    }
    if std::env::var_os(SEGMENT_BYTES).is_none() && name != "main" && !has_full_segments(name) {
        command.env(SEGMENT_BYTES, (4 << 20).to_string());
    }
}

/// Whether the servers of a test have log segments of production's size. Small ones save most of the suite's disk writes.
fn has_full_segments(test: &str) -> bool {
    ["space::", "disk::", "file_systems::", "kill::", "faults::", "upgrade::", "releases::"]
        .iter()
        .any(|module| test.starts_with(module))
}

/// Interrupts the child `pid` if it is a sleeping process of an earlier release. The caller must not have reaped it.
///
/// On a busy machine, releases up to 0.3.0 can sleep in io_uring for ever at their start, although tasks are runnable
/// (`src/shell/runtime/parking.rs`). The current build is never interrupted, so the same fault would fail its tests.
pub fn wake_earlier_release(pid: u32) {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let is_affected =
        ["ringd-0a01d17", "ringd-822dbac", "ringd-b46aeed"].iter().any(|it| program.ends_with(it));
    if is_affected && status.contains("State:\tS") {
        let pid = libc::pid_t::try_from(pid).expect("a process id");
        for signal in [libc::SIGSTOP, libc::SIGCONT] {
            // SAFETY: plain system call; the child has not been waited for, so the id is still its own.
            assert_eq!(unsafe { libc::kill(pid, signal) }, 0, "a signal to a child");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// A hook that modifies the server's command before each start.
pub type Prepare = Arc<dyn Fn(&mut Command) + Send + Sync>;

pub struct Server {
    pub kind: Kind,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    home: Home,
    args: Vec<String>,
    scheme: &'static str,
    prepare: Option<Prepare>,
    /// Number of starts so far. ringd alternates between io_uring and epoll with each start.
    starts: usize,
    running: Option<Running>,
}

struct Running {
    child: Child,
    log: Arc<Mutex<Vec<String>>>,
    /// Threads that read stdout and stderr until the pipes close.
    readers: Vec<JoinHandle<()>>,
}

/// Exit status and output of a server process that has ended.
#[derive(Debug)]
pub struct Ended {
    pub status: ExitStatus,
    pub log: Vec<String>,
}

impl Server {
    pub fn start(kind: Kind, args: &[&str]) -> Server {
        Self::start_in(kind, "http", args, None, None)
    }

    /// Starts ringd, with `prepare` applied to its command.
    pub fn start_prepared(scheme: &'static str, args: &[&str], prepare: Prepare) -> Server {
        Self::start_in(Kind::Ringd, scheme, args, None, Some(prepare))
    }

    /// Starts a server with an `https` client URL. `args` must contain the TLS flags.
    pub fn start_tls(kind: Kind, args: &[&str]) -> Server {
        Self::start_in(kind, "https", args, None, None)
    }

    pub fn start_tls_at(kind: Kind, args: &[&str], data_dir: &Path) -> Server {
        Self::start_in(kind, "https", args, Some(data_dir), None)
    }

    /// Starts a server on the given data directory, which is not deleted on drop.
    pub fn start_at(kind: Kind, args: &[&str], data_dir: &Path) -> Server {
        Self::start_in(kind, "http", args, Some(data_dir), None)
    }

    pub fn start_in(
        kind: Kind,
        scheme: &'static str,
        args: &[&str],
        data_dir: Option<&Path>,
        prepare: Option<Prepare>,
    ) -> Server {
        let mut endings = Vec::new();
        for _ in 0..STARTS_MAX {
            let home = match data_dir {
                Some(dir) => Home::Given(dir.to_path_buf()),
                None => Home::Own(TempDir::new().expect("a temporary directory")),
            };
            let [client, peer] = free_ports();
            let args = args.iter().map(|arg| (*arg).to_owned()).collect();
            let prepare = prepare.clone();
            let mut server = Server {
                kind,
                client,
                peer,
                home,
                args,
                scheme,
                prepare,
                starts: 0,
                running: None,
            };
            match server.run() {
                Ok(()) => return server,
                Err(ended) if ended.log.iter().any(|line| line.contains("in use")) => {
                    endings.push(ended);
                }
                Err(ended) => panic!("{kind} did not start: {ended:#?}"),
            }
        }
        panic!("{kind} found no free ports: {endings:#?}")
    }

    /// Starts the process on the same directory and ports, and returns when it serves.
    pub fn run(&mut self) -> Result<(), Ended> {
        self.run_watched(|_| {})
    }

    /// Like [`Self::run`], and calls `begun` with the process ID right after the spawn.
    pub fn run_watched(&mut self, begun: impl FnOnce(u32)) -> Result<(), Ended> {
        assert!(self.running.is_none(), "the server runs already");
        let (mut running, ready) = launch(&mut self.command());
        self.starts += 1;
        begun(running.child.id());
        let mut result = ready.recv_timeout(WAKE_INTERVAL);
        for _ in 1..TIMEOUT.as_secs() / WAKE_INTERVAL.as_secs() {
            if result == Err(RecvTimeoutError::Timeout) {
                wake_earlier_release(running.child.id());
                result = ready.recv_timeout(WAKE_INTERVAL);
            }
        }
        match result {
            Ok(()) => {
                self.running = Some(running);
                Ok(())
            }
            Err(RecvTimeoutError::Disconnected) => {
                let status = running.child.wait().expect("waiting for a child");
                Err(Ended { status, log: take_log(&running.log) })
            }
            Err(RecvTimeoutError::Timeout) => {
                let _ = running.child.kill();
                let status = running.child.wait().expect("waiting for a child");
                Err(Ended { status, log: take_log(&running.log) })
            }
        }
    }

    /// Builds the server's command line. ringd and etcd advertise the same fixed addresses, so that they get the same
    /// member and cluster IDs. A single-member cluster never dials these addresses.
    pub fn command(&self) -> Command {
        let binary = self.kind.binary().expect("the server binary");
        let mut command = Command::new(binary);
        command
            .args(["--name", "default"])
            .arg("--data-dir")
            .arg(self.data_dir())
            .arg(format!("--listen-client-urls={}://{}", self.scheme, self.client))
            .arg(format!("--advertise-client-urls={}://127.0.0.1:2379", self.scheme))
            .arg(format!("--listen-peer-urls=http://{}", self.peer))
            .arg("--initial-advertise-peer-urls=http://127.0.0.1:2380")
            .arg("--initial-cluster=default=http://127.0.0.1:2380")
            .args(self.args.iter().map(|arg| arg.replace(CLIENT, &self.endpoint())));
        if self.kind == Kind::Ringd {
            choose_io(&mut command, self.starts);
        }
        if let Some(prepare) = &self.prepare {
            prepare(&mut command);
        }
        command
    }

    pub fn data_dir(&self) -> PathBuf {
        match &self.home {
            Home::Own(dir) => dir.path().join("data.etcd"),
            Home::Given(dir) => dir.clone(),
        }
    }

    pub fn endpoint(&self) -> String {
        self.client.to_string()
    }

    pub fn pid(&self) -> u32 {
        self.running.as_ref().expect("the server runs").child.id()
    }

    /// Returns the lines that the server has written so far.
    pub fn log(&self) -> Vec<String> {
        let running = self.running.as_ref().expect("the server runs");
        running.log.lock().expect("no poison").clone()
    }

    /// Waits for the process to exit by itself.
    pub fn wait(&mut self) -> Ended {
        let mut running = self.running.take().expect("the server runs");
        let status = running.child.wait().expect("waiting for a child");
        for reader in running.readers {
            reader.join().expect("a reader");
        }
        Ended { status, log: take_log(&running.log) }
    }

    /// Kills the process with SIGKILL, and waits for it to exit.
    pub fn kill(&mut self) {
        let mut running = self.running.take().expect("the server runs");
        running.child.kill().expect("killing a child");
        running.child.wait().expect("waiting for a child");
        assert_no_panic(self.kind, &running.log);
    }

    /// Sends SIGTERM.
    pub fn begin_stop(&self) {
        let pid = libc::pid_t::try_from(self.pid()).expect("a process id");
        // SAFETY: plain system call; the child has not been waited for, so the id is still its own.
        let sent = unsafe { libc::kill(pid, libc::SIGTERM) };
        assert_eq!(sent, 0, "SIGTERM to a child");
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub fn stop(&mut self) -> ExitStatus {
        self.begin_stop();
        let mut running = self.running.take().expect("the server runs");
        let status = running.child.wait().expect("waiting for a child");
        assert_no_panic(self.kind, &running.log);
        status
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let Some(mut running) = self.running.take() else { return };
        let _ = running.child.kill();
        let _ = running.child.wait();
        if std::thread::panicking() {
            let log = running.log.lock().expect("no poison");
            for line in log.iter().skip(log.len().saturating_sub(10)) {
                eprintln!("{} wrote: {line}", self.kind);
            }
        } else {
            assert_no_panic(self.kind, &running.log);
        }
    }
}

fn assert_no_panic(kind: Kind, log: &Mutex<Vec<String>>) {
    let log = log.lock().expect("no poison");
    if let Some(at) = log.iter().position(|line| line.contains("panicked at")) {
        panic!("{kind} panicked: {:#?}", &log[at..log.len().min(at + 20)]);
    }
}

fn take_log(log: &Mutex<Vec<String>>) -> Vec<String> {
    std::mem::take(&mut *log.lock().expect("no poison"))
}

/// Spawns a process, and collects its stdout and stderr line by line. The receiver gets a message when the server logs
/// that it is ready, and disconnects when both pipes close.
fn launch(command: &mut Command) -> (Running, mpsc::Receiver<()>) {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|err| panic!("{:?} does not start: {err}", command.get_program()));
    let log = Arc::new(Mutex::new(Vec::new()));
    let (sender, receiver) = mpsc::channel();
    let outputs: [Box<dyn Read + Send>; 2] = [
        Box::new(child.stdout.take().expect("piped")),
        Box::new(child.stderr.take().expect("piped")),
    ];
    let mut readers = Vec::new();
    for output in outputs {
        let log = Arc::clone(&log);
        let sender = sender.clone();
        readers.push(std::thread::spawn(move || {
            for line in BufReader::new(output).split(b'\n') {
                let Ok(line) = line else { break };
                let line = String::from_utf8_lossy(&line).into_owned();
                let ready = line.contains(READY);
                log.lock().expect("no poison").push(line);
                if ready {
                    let _ = sender.send(());
                }
            }
        }));
    }
    (Running { child, log, readers }, receiver)
}

/// Runs a process that is expected to end by itself.
pub fn run_to_end(command: &mut Command) -> Ended {
    let (mut running, ready) = launch(command);
    match ready.recv_timeout(TIMEOUT) {
        Ok(()) | Err(RecvTimeoutError::Timeout) => {
            let _ = running.child.kill();
            let _ = running.child.wait();
            panic!("{command:?} was expected to end: {:#?}", take_log(&running.log));
        }
        Err(RecvTimeoutError::Disconnected) => {
            let status = running.child.wait().expect("waiting for a child");
            Ended { status, log: take_log(&running.log) }
        }
    }
}
