//! ringd and real etcd members in one cluster. This file has what an operator does to such a cluster.

mod check;
mod entries;
mod log_lines;
mod members;
mod migration;
mod pasts;
mod paths;
mod permissions;
mod random;
mod random_pasts;
mod services;
mod states;
mod verify;
mod way_back;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::{Client, Reply};
use crate::cluster::Cluster;
use crate::members::etcdctl_at;
use crate::server::{Kind, PATIENCE, skip, tool};

/// The programs of etcd 3.7, 3.6, 3.5 and 3.4.
const NEWEST: &str = "etcd";
const V3_6: &str = "etcd-3.6";
const V3_5: &str = "etcd-3.5";
const V3_4: &str = "etcd-3.4";

/// Without this flag, etcd changes its members only when they have been connected for five seconds.
const NO_WAITING: &str = "--strict-reconfig-check=false";
/// Stands for ringd where the program of a member is asked for.
const RINGD: Option<&Path> = None;

/// Makes a test for each release of etcd from a function that takes its program.
macro_rules! with_each_release {
    ($test:ident) => {
        mod $test {
            use crate::mixed::{NEWEST, V3_5, V3_6, etcd};

            #[test]
            fn etcd_3_7() {
                etcd(NEWEST).inspect(|etcd| super::$test(etcd));
            }

            #[test]
            fn etcd_3_6() {
                etcd(V3_6).inspect(|etcd| super::$test(etcd));
            }

            #[test]
            fn etcd_3_5() {
                etcd(V3_5).inspect(|etcd| super::$test(etcd));
            }
        }
    };
}
use with_each_release;

/// A real etcd, or none if the test is to be skipped.
fn etcd(program: &str) -> Option<PathBuf> {
    let found = tool("etcdctl").and(tool(program));
    if found.is_none() {
        let why = format!("no {program} or no etcdctl (see docs/TESTING.md)");
        skip(std::thread::current().name().unwrap_or_default(), &why);
    }
    found
}

/// Runs a command of ringd. Returns all its output, as an error if the exit code is 1.
fn ringd(args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(Kind::Ringd.binary().expect("the binary under test"));
    let output = command.args(args).output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    match output.status.code() {
        Some(0) => Ok(text),
        Some(1) => Err(text),
        code => panic!("{args:?} ends with {code:?}: {text}"),
    }
}

/// Waits until `found` gives something. Its last error is shown if it never does.
fn eventually<T>(what: &str, mut found: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match found() {
            Ok(value) => return value,
            Err(error) => assert!(begun.elapsed() < PATIENCE, "{what}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Cluster {
    /// Starts all members as etcd.
    fn run_by(mut self, etcd: &Path) -> Cluster {
        for at in 0..self.members.len() {
            self.members[at].own_binary = Some(etcd.to_owned());
            self.launch(at);
        }
        (0..self.members.len()).for_each(|at| self.wait_ready(at));
        self
    }

    /// An etcd leader at place 0, a ringd member at place 1, and another etcd member.
    fn mixed(etcd: &Path, args: &[&str]) -> Cluster {
        let mut cluster = Cluster::stopped(3, args).run_by(etcd);
        cluster.move_leader(0);
        cluster.replace(1);
        cluster
    }

    /// Stops an etcd member, and starts ringd with its flags and data.
    fn replace(&mut self, at: usize) {
        self.shut_down(at);
        self.members[at].own_binary = None;
        self.members[at].own_args.push("--ringd-adopt-etcd-data".to_owned());
        self.run(at);
    }

    fn shut_down(&mut self, at: usize) {
        if self.runs(at) {
            self.signal(at, libc::SIGTERM);
            self.wait_end(at);
        }
    }

    /// Runs `ringd COMMAND DATA-DIR MORE…` for a stopped member.
    fn convert(&self, at: usize, command: &str, more: &[&str]) -> Result<String, String> {
        let data_dir = self.data_dir(at);
        let command: Vec<&str> = command.split(' ').collect();
        ringd(&[&command[..], &[data_dir.to_str().expect("UTF-8")], more].concat())
    }

    fn save_backup(&self, at: usize) -> PathBuf {
        let backup = self.data_dir(at).with_file_name("backup.db");
        self.ctl(at, &["snapshot", "save", backup.to_str().expect("UTF-8")]);
        backup
    }

    /// Makes the data directory of a member with `PROGRAM snapshot restore`.
    fn restore_with(&self, program: &Path, backup: &Path, at: usize, more: &[&str]) {
        let all = self.members.iter().map(|it| format!("{}={}", it.name, it.peer_url()));
        let mut restore = Command::new(program);
        restore.args(["snapshot", "restore"]).arg(backup).arg("--data-dir").arg(self.data_dir(at));
        restore.args(["--name", &self.members[at].name]).args(more);
        restore.args(["--initial-advertise-peer-urls", &self.members[at].peer_url()]);
        restore.args(["--initial-cluster", &all.collect::<Vec<_>>().join(",")]);
        let output = restore.output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
    }

    /// The IDs of the members that `at` lists, and whether each is a learner.
    fn roles(&self, at: usize) -> Vec<(u64, bool)> {
        let list: pb::MemberListResponse =
            self.call(at, "Cluster/MemberList", &pb::MemberListRequest::default()).message();
        list.members.iter().map(|member| (member.id, member.is_learner)).collect()
    }

    fn try_ctl(&self, at: usize, args: &[&str]) -> Result<String, String> {
        etcdctl_at(&self.members[at].client.to_string(), args)
    }

    fn ctl(&self, at: usize, args: &[&str]) -> String {
        let done = self.try_ctl(at, args);
        done.unwrap_or_else(|error| panic!("{args:?} at {}: {error}", self.members[at].name))
    }

    /// One call. The method is named as in `KV/Put`.
    fn call(&self, at: usize, method: &str, request: &impl Message) -> Reply {
        block_on(async {
            let client = Client::connect(self.members[at].client).await;
            client.call(&format!("/etcdserverpb.{method}"), request).await
        })
    }

    /// Repeats a change of the members until it succeeds, or until `done` in the error shows that an earlier attempt did.
    fn insist(&self, at: usize, method: &str, request: &impl Message, done: &str) {
        eventually(method, || {
            let reply = self.call(at, method, request);
            if reply.code() == 0 || reply.text().contains(done) {
                Ok(())
            } else {
                Err(reply.text())
            }
        });
    }

    /// Adds a learner through the member `through`, and does not start it. Returns its place.
    pub fn add_learner(&mut self, through: usize, binary: Option<&Path>) -> usize {
        let at = self.prepare_joining(&format!("m{}", self.members.len()));
        self.members[at].own_binary = binary.map(Path::to_owned);
        let request =
            pb::MemberAddRequest { peer_urls: vec![self.members[at].peer_url()], is_learner: true };
        self.insist(through, "Cluster/MemberAdd", &request, "already exist");
        // At its start, the new member may ask any of them for the members.
        for other in self.running() {
            self.listed_id(other, at);
        }
        at
    }

    /// The ID of the member `of`, as soon as the member `at` knows it.
    fn listed_id(&self, at: usize, of: usize) -> u64 {
        eventually("the member is listed", || {
            let list: pb::MemberListResponse =
                self.call(at, "Cluster/MemberList", &pb::MemberListRequest::default()).message();
            let found = list.members.iter().find(|m| m.peer_urls == [self.members[of].peer_url()]);
            found.map(|member| member.id).ok_or_else(|| format!("{list:?}"))
        })
    }

    fn promote(&self, through: usize, at: usize) {
        let request = pb::MemberPromoteRequest { id: self.listed_id(through, at) };
        eventually("the promotion", || {
            let reply = self.call(through, "Cluster/MemberPromote", &request);
            let is_voter = block_on(self.status(at)).is_some_and(|status| !status.is_learner);
            if is_voter { Ok(()) } else { Err(reply.text()) }
        });
    }

    /// Adds a learner, starts it, and makes it a voter. Returns its place.
    fn join(&mut self, through: usize, binary: Option<&Path>) -> usize {
        let at = self.add_learner(through, binary);
        self.run(at);
        self.promote(through, at);
        at
    }

    /// Removes a member, which must end by itself.
    fn remove(&mut self, through: usize, at: usize) {
        let request = pb::MemberRemoveRequest { id: self.listed_id(through, at) };
        self.insist(through, "Cluster/MemberRemove", &request, "member not found");
        self.wait_end(at);
    }

    /// Returns when all running members follow `to`.
    fn move_leader(&self, to: usize) {
        let request = pb::MoveLeaderRequest { target_id: self.listed_id(to, to) };
        eventually("the change of the leader", || {
            let leader = block_on(self.leader());
            if leader != to {
                return Err(self.call(leader, "Maintenance/MoveLeader", &request).text());
            }
            let follows =
                |at| block_on(self.status(at)).is_some_and(|s| s.leader == request.target_id);
            self.running().into_iter().all(follows).then_some(()).ok_or("not all follow".to_owned())
        });
    }

    /// Writes through each running member, reads that through all, and compares their hashes.
    fn expect_service(&self) {
        for writer in self.running() {
            let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
            let put: pb::PutResponse = self.call(writer, "KV/Put", &put).message();
            for reader in self.running() {
                let get = pb::RangeRequest { key: "probe".into(), ..Default::default() };
                let got: pb::RangeResponse = self.call(reader, "KV/Range", &get).message();
                assert_eq!(got.kvs[0].mod_revision, put.header.expect("a header").revision);
            }
        }
        block_on(self.expect_equal_hashes());
    }

    fn alarms(&self, at: usize) -> Vec<pb::AlarmMember> {
        let reply = self.call(at, "Maintenance/Alarm", &pb::AlarmRequest::default());
        reply.message::<pb::AlarmResponse>().alarms
    }

    /// Makes `each` puts of so many bytes with each of so many concurrent writers.
    fn fill(&self, at: usize, writers: usize, each: usize, bytes: usize) {
        block_on(async {
            let client = Client::connect(self.members[at].client).await;
            let mut tasks = tokio::task::JoinSet::new();
            for writer in 0..writers {
                let client = client.clone();
                tasks.spawn(async move {
                    for number in 0..each {
                        let (key, value) =
                            (format!("fill/{writer}/{number}").into(), vec![b'x'; bytes].into());
                        let put = pb::PutRequest { key, value, ..Default::default() };
                        let reply = client.call("/etcdserverpb.KV/Put", &put).await;
                        assert_eq!(reply.code(), 0, "{reply:?}");
                    }
                });
            }
            tasks.join_all().await;
        });
    }
}
