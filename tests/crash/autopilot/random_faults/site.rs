//! The processes of one cluster with their flags and directories, and the report of a failure.
//!
//! Like a service manager, the site starts a member again that has exited. That is a failure unless a fault has hit the
//! member's data.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use prost::Message;
use ringd::tls::authority::Order;

use super::calls::Caller;
use super::clients::Clients;
use crate::autopilot::{output, ringd};
use crate::block_on;
use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::server::choose_io;
use crate::tls::{HERE, Pki};

pub const MEMBERS: [usize; 3] = [0, 1, 2];
/// A fourth process with other ports, for copies and namesakes.
pub const STRAY: usize = 3;
const UNCONFIRMED_COPY: &str = "only this member could have confirmed a copied store";
/// Guards against hangs. A suspended member may wait for a minute before it reads its log again.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPORTED_LINES: usize = 100;

pub struct Site {
    pub cluster: Cluster,
    pub clients: Clients,
    pub is_managed: bool,
    pub harm: [Harm; 3],
    /// A member that has a file system of its own in this round. It is dropped after the processes.
    pub small_disk: Option<(usize, Disk)>,
    /// The value of `--initial-cluster-state` for each member.
    pub states: [&'static str; 3],
    seed: u64,
    /// Its directory also holds the archive and the copies.
    pki: Pki,
    callers: Vec<Caller>,
    starts: usize,
    notes: Vec<String>,
    /// The last lines of the processes that have ended.
    logs: [Vec<String>; 4],
    /// The lines of those processes that ask a person to compare a member's old data.
    requests_to_compare: Vec<String>,
}

/// The effects of the current round's faults on one member.
#[derive(Clone, Copy, Default)]
pub struct Harm {
    /// Bits of its files were flipped.
    pub is_damaged: bool,
    /// It may have forgotten writes, and so may get a new ID.
    pub may_be_replaced: bool,
    /// The operator has added it, and has to promote it.
    pub is_added_by_hand: bool,
}

impl Site {
    pub fn start(seed: u64) -> Site {
        let (cluster, mut pki) = (Cluster::stopped_secure(4, &[]), Pki::new());
        ["member", "client"].into_iter().for_each(|name| pki.issue(name, &Order::new(name, HERE)));
        let callers: Vec<_> =
            cluster.members.iter().map(|it| Caller::new(it.client, &pki, "client")).collect();
        let mut site = Site {
            cluster,
            clients: Clients::start(callers.clone(), seed),
            is_managed: seed % 2 == 1,
            harm: Default::default(),
            small_disk: None,
            states: ["new"; 3],
            seed,
            pki,
            callers,
            starts: 0,
            notes: Vec::new(),
            logs: Default::default(),
            requests_to_compare: Vec::new(),
        };
        site.note(format!("seed {seed}, self-managed: {}", site.is_managed));
        MEMBERS.into_iter().for_each(|at| site.launch(at));
        site
    }

    pub fn note(&mut self, text: String) {
        let line = format!("{:7.2} s  {text}", self.clients.now_us() as f64 / 1e6);
        println!("{line}");
        self.notes.push(line);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.pki.path(name)
    }

    pub fn backup_url(&self) -> String {
        format!("file://{}", self.path("archive").display())
    }

    pub fn call<A: Message + Default>(
        &self,
        at: usize,
        method: &str,
        request: &impl Message,
    ) -> Result<A, String> {
        block_on(self.callers[at].clone().call(method, request))
    }

    pub fn launch(&mut self, at: usize) {
        self.launch_as(at, at);
    }

    /// Starts the process `at` with the name and the flags of the member `like`, but with its own ports and directory.
    pub fn launch_as(&mut self, at: usize, like: usize) {
        let (members, mut command) = (&self.cluster.members, ringd());
        command
            .args(["--name", &members[like].name, "--data-dir"])
            .arg(self.cluster.data_dir(at))
            .arg(format!("--listen-client-urls=https://{}", members[at].client))
            .arg(format!("--advertise-client-urls=https://{}", members[at].client))
            .arg(format!("--listen-peer-urls={}", members[at].peer_url()))
            .arg(format!("--initial-advertise-peer-urls={}", members[at].peer_url()))
            .args(self.pki.mutual("member"))
            .arg(self.pki.flag("cert-file", "member.pem"))
            .arg(self.pki.flag("key-file", "member-key.pem"))
            .arg(self.pki.flag("trusted-ca-file", "ca.pem"))
            .arg("--client-cert-auth")
            .arg(format!("--ringd-backup-url={}", self.backup_url()));
        if self.is_managed {
            let peers = MEMBERS.map(|it| members[it].peer_url()).join(",");
            command.arg(format!("--ringd-peers={peers}")).arg("--ringd-cluster-size=3");
        } else {
            let url = |it| members[if it == like { at } else { it }].peer_url();
            let all = MEMBERS.map(|it| format!("{}={}", members[it].name, url(it))).join(",");
            command.arg(format!("--initial-cluster={all}")).arg("--ringd-repair=true");
            command.arg(format!("--initial-cluster-state={}", self.states[like]));
        }
        self.starts += 1;
        choose_io(&mut command, self.starts);
        self.cluster.launch_as(at, command);
    }

    /// Ends a process with `signal`, if it runs.
    pub fn stop(&mut self, at: usize, signal: libc::c_int) {
        if self.cluster.runs(at) && !self.has_exited(at) {
            self.cluster.signal(at, signal);
            self.keep_log(at);
            self.cluster.wait_end(at);
        }
    }

    /// Whether the process has exited by itself since the last call.
    pub fn has_exited(&mut self, at: usize) -> bool {
        if !self.cluster.has_exited(at) {
            return false;
        }
        // Another thread reads the last lines.
        std::thread::sleep(POLL_INTERVAL);
        self.keep_log(at);
        let status = self.cluster.wait_end(at);
        self.note(format!("process {at} has ended: {status}"));
        let has_reason = self.harm.get(at).is_none_or(|it| it.is_damaged || it.may_be_replaced);
        assert!(has_reason && status.code().is_some(), "process {at} must not end like this");
        true
    }

    /// Whether a leader has said that it replaced the member `id` before that could confirm a copied store.
    pub fn was_last_second_opinion(&self, id: u64) -> bool {
        let running = MEMBERS.into_iter().filter(|at| self.cluster.runs(*at));
        let mut lines =
            running.flat_map(|at| self.cluster.log(at)).chain(self.requests_to_compare.clone());
        lines.any(|line| line.contains(UNCONFIRMED_COPY) && line.contains(&format!("{id:x}")))
    }

    fn keep_log(&mut self, at: usize) {
        let lines = self.cluster.log(at).into_iter();
        self.requests_to_compare.extend(lines.filter(|line| line.contains(UNCONFIRMED_COPY)));
        let log = &mut self.logs[at];
        log.extend(self.cluster.log(at));
        log.push("(the end of this process)".to_owned());
        log.drain(..log.len().saturating_sub(REPORTED_LINES));
    }

    /// Calls `attempt` until it succeeds, and keeps the members running meanwhile, except those that the test has
    /// stopped.
    #[track_caller]
    pub fn until<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut Site) -> Result<T, String>,
    ) -> T {
        let begun = Instant::now();
        loop {
            self.clients.expect_no_wrong_read();
            for at in MEMBERS {
                // A member that was added by hand is left to the operator.
                if self.has_exited(at) && !self.harm[at].is_added_by_hand {
                    self.launch(at);
                }
            }
            match attempt(self) {
                Ok(found) => return found,
                Err(why) => assert!(begun.elapsed() < TIMEOUT, "timed out: {what}: {why}"),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for at in self.cluster.running() {
            self.keep_log(at);
        }
        for (at, log) in self.logs.iter().enumerate() {
            log.iter().for_each(|line| eprintln!("process {at} wrote: {line}"));
        }
        eprintln!("The faults were:\n{}", self.notes.join("\n"));
        let (seed, minutes) = (self.seed, self.clients.now_us() / 60_000_000 + 1);
        eprintln!(
            "To repeat them: RINGD_FAULT_SEED={seed} RINGD_FAULT_MINUTES={minutes} \
             cargo test --test crash random_faults -- --nocapture"
        );
    }
}

pub fn remove(dir: &Path) {
    if dir.exists() {
        std::fs::remove_dir_all(dir).expect("a directory is removed");
    }
}

/// Replaces the directory `to` with a copy of `from`.
pub fn copy(from: &Path, to: &Path) -> Result<String, String> {
    remove(to);
    output(Command::new("cp").arg("-aT").args([from, to]))
}
