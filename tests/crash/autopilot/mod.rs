//! Clusters that form, repair and resize themselves. `RINGD_REPAIR_MEGABYTES` sets how much data a replaced member has
//! to fetch; the tests then print how long that takes.

mod founding;
mod members;
mod random_faults;
pub mod repair;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::ports::free_ports;
use crate::server::{Kind, choose_io};
use crate::traffic::Traffic;
use crate::{block_on, eventually, rounds};

/// Processes that all have the same flags, except for their names, directories and ports.
struct Managed {
    cluster: Cluster,
    dir: TempDir,
    size: usize,
    /// The number of members in `--ringd-peers`.
    listed: usize,
    credentials: Vec<String>,
    flags: Vec<String>,
}

impl Managed {
    /// Prepares `count` processes for a cluster of the first `size`.
    fn stopped(count: usize, size: usize) -> Managed {
        let cluster =
            Cluster::stopped_at(&(0..count).map(|_| free_ports()).collect::<Vec<_>>(), &[]);
        let dir = TempDir::new().expect("a temporary directory");
        let mut managed = Managed {
            cluster,
            dir,
            size,
            listed: size,
            credentials: Vec::new(),
            flags: Vec::new(),
        };
        managed.credentials =
            vec![managed.file("ringd-join-secret-file", "a secret that is long enough\n")];
        managed
    }

    fn start(count: usize, size: usize) -> Managed {
        let mut managed = Managed::stopped(count, size);
        managed.launch_first();
        managed.wait_for_voters(&(0..size).collect::<Vec<_>>());
        managed
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file, and returns `flag` with its path.
    fn file(&self, flag: &str, content: &str) -> String {
        let path = self.path(&format!("{flag}-{}", content.len()));
        std::fs::write(&path, content).expect("a file");
        format!("--{flag}={}", path.display())
    }

    fn peer_url(&self, at: usize) -> String {
        self.cluster.members[at].peer_url().replace("http:", "https:")
    }

    fn peer_flags(&self) -> Vec<String> {
        let urls: Vec<String> = (0..self.listed).map(|at| self.peer_url(at)).collect();
        [&[format!("--ringd-peers={}", urls.join(","))][..], &self.credentials].concat()
    }

    fn launch(&mut self, at: usize) {
        self.cluster.launch_as(at, self.command(at));
    }

    fn command(&self, at: usize) -> Command {
        let member = &self.cluster.members[at];
        let mut command = member.own_binary.as_ref().map_or_else(ringd, Command::new);
        command
            .args(["--name", &member.name, "--data-dir"])
            .arg(self.cluster.data_dir(at))
            .arg(format!("--listen-client-urls=http://{}", member.client))
            .arg(format!("--listen-peer-urls={}", self.peer_url(at)))
            .arg(format!("--ringd-cluster-size={}", self.size))
            .args(self.peer_flags())
            .args(&self.flags);
        choose_io(&mut command, at);
        command
    }

    fn launch_first(&mut self) {
        (0..self.size).for_each(|at| self.launch(at));
    }

    /// Kills a process and deletes its data.
    fn wipe(&mut self, at: usize) {
        self.cluster.kill(at);
        std::fs::remove_dir_all(self.cluster.data_dir(at)).expect("removed");
    }

    fn resize(&self, wanted: &str, timeout: &str) -> Result<String, String> {
        output(
            ringd().args(["resize", wanted]).args(self.peer_flags()).args(["--timeout", timeout]),
        )
    }

    #[track_caller]
    fn wait_for_voters(&self, wanted: &[usize]) {
        wait_for_voters(&self.cluster, wanted);
    }

    #[track_caller]
    fn wait_for_reason(&self, at: usize, text: &str) {
        eventually(text, || {
            Some(readyz(&self.cluster, at)).filter(|it| it.contains(" 503 ") && it.contains(text))
        });
    }
}

fn ringd() -> Command {
    Command::new(Kind::Ringd.binary().expect("the binary"))
}

/// Returns the standard output, or all output if the command fails.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().expect("a process");
    let [out, err] =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    if output.status.success() { Ok(out) } else { Err(out + &err) }
}

fn ctl_within(cluster: &Cluster, at: usize, line: &str, timeout: &str) -> Result<String, String> {
    let endpoint = format!("--endpoints={}", cluster.members[at].client);
    let timeout = format!("--command-timeout={timeout}");
    output(ringd().args(["ctl", &endpoint, &timeout]).args(line.split(' ')))
}

/// Runs a command that may fail, and gives up soon.
fn ctl(cluster: &Cluster, at: usize, line: &str) -> Result<String, String> {
    ctl_within(cluster, at, line, "3s")
}

/// Runs a command that must succeed. Its timeout outlasts a stall and an election.
#[track_caller]
fn ctl_ok(cluster: &Cluster, at: usize, line: &str) -> String {
    ctl_within(cluster, at, line, "30s").expect(line)
}

fn get(cluster: &Cluster, at: usize, path: &str) -> String {
    let mut response = String::new();
    let _ = TcpStream::connect(cluster.members[at].client).and_then(|mut tcp| {
        tcp.set_read_timeout(Some(Duration::from_secs(10)))?;
        write!(tcp, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        tcp.read_to_string(&mut response)
    });
    response
}

fn readyz(cluster: &Cluster, at: usize) -> String {
    get(cluster, at, "/readyz")
}

fn member_list(cluster: &Cluster, at: usize) -> Vec<Value> {
    let list = ctl(cluster, at, "member list -w json").ok();
    let list = list.map(|text| serde_json::from_str::<Value>(&text).expect("JSON"));
    list.and_then(|list| list["members"].as_array().cloned()).unwrap_or_default()
}

/// Waits until exactly the processes `wanted` are the members, and are ready.
#[track_caller]
fn wait_for_voters(cluster: &Cluster, wanted: &[usize]) {
    eventually(&format!("{wanted:?} are the voters"), || {
        let are_ready = wanted.iter().all(|at| readyz(cluster, *at).contains(" 200 "));
        (are_ready && member_list(cluster, wanted[0]).len() == wanted.len()).then_some(())
    });
}

/// Waits until the process `at` is a voter with another ID than `old`, and prints how long that took.
#[track_caller]
fn wait_for_successor(cluster: &Cluster, at: usize, old: u64, what: &str) {
    let begun = Instant::now();
    eventually(&format!("{what} is a voter again"), || {
        let status = block_on(cluster.status(at)).filter(|status| !status.is_learner)?;
        (status.header?.member_id != old && readyz(cluster, at).contains(" 200 ")).then_some(())
    });
    println!("{what} is a voter again after {:.1} s", begun.elapsed().as_secs_f64());
}

/// Writes incompressible values that the checks of [`Traffic`] ignore.
fn fill(cluster: &Cluster) {
    let keys = rounds("RINGD_REPAIR_MEGABYTES", 2) * 100;
    let flags = format!("--prefix=other/ --value-size=10000 --prefill={keys} --total=1 --quiet");
    let endpoint = format!("--endpoints={}", cluster.members[0].client);
    output(ringd().args(["bench", "put", &endpoint]).args(flags.split(' ')))
        .expect("the keys are written");
}

/// Starts clients of the members `of`. They wait longer than an election takes.
fn traffic(cluster: &Cluster, of: &[usize]) -> Traffic {
    let traffic = Traffic::start(of.iter().map(|at| cluster.members[*at].client).collect(), 1);
    traffic.shared().timeout_ms.store(20_000, Ordering::Relaxed);
    traffic.shared().rest_ms.store(5, Ordering::Relaxed);
    block_on(traffic.progress(20));
    traffic
}

#[track_caller]
fn expect_no_errors(traffic: Traffic) {
    block_on(traffic.progress(20));
    let errors = traffic.shared().errors.lock().expect("no poison").clone();
    assert_eq!((traffic.shared().failed.load(Ordering::Relaxed), errors), (0, Vec::new()));
    traffic.finish();
}
