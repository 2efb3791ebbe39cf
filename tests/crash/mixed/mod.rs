//! Tests of clusters that mix ringd and real etcd members. This file has the operator actions that the tests share.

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
mod rollback;
mod services;
mod snapshots;
mod verify;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::{Client, Reply};
use crate::cluster::Cluster;
use crate::members::etcdctl_at;
use crate::server::{Kind, TIMEOUT, skip, tool};

/// Name of the etcd 3.7 binary. Those of 3.6, 3.5 and 3.4 follow.
const NEWEST: &str = "etcd";
const V3_6: &str = "etcd-3.6";
const V3_5: &str = "etcd-3.5";
const V3_4: &str = "etcd-3.4";

/// Without this flag, etcd rejects membership changes until its members have been connected for five seconds.
const NO_WAITING: &str = "--strict-reconfig-check=false";
/// Selects ringd in a parameter that takes the path of a member's binary.
const RINGD: Option<&Path> = None;
/// The gRPC code of a request that has timed out or has met a leader change.
const UNAVAILABLE: i32 = 14;

/// Defines one test each for etcd 3.5, 3.6 and 3.7, from a function that takes the path of the etcd binary.
macro_rules! with_each_release {
    ($test:ident) => {
        mod $test {
            use crate::mixed::{NEWEST, V3_5, V3_6, etcd};

            #[test]
            fn scenario_passes_with_etcd_3_7() {
                etcd(NEWEST).inspect(|etcd| super::$test(etcd));
            }

            #[test]
            fn scenario_passes_with_etcd_3_6() {
                etcd(V3_6).inspect(|etcd| super::$test(etcd));
            }

            #[test]
            fn scenario_passes_with_etcd_3_5() {
                etcd(V3_5).inspect(|etcd| super::$test(etcd));
            }
        }
    };
}
use with_each_release;

/// Returns the path of an etcd binary. If it or etcdctl is missing, reports the test as skipped and returns `None`.
fn etcd(program: &str) -> Option<PathBuf> {
    let found = tool("etcdctl").and(tool(program));
    if found.is_none() {
        let why = format!("no {program} or no etcdctl (see docs/TESTING.md)");
        skip(std::thread::current().name().unwrap_or_default(), &why);
    }
    found
}

/// Runs a ringd subcommand, and returns its stderr and stdout: as `Ok` for exit code 0, and as `Err` for exit code 1.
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

/// Polls `found` until it returns `Ok`. On timeout, panics with its last error.
fn eventually<T>(what: &str, mut found: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match found() {
            Ok(value) => return value,
            Err(error) => assert!(begun.elapsed() < TIMEOUT, "{what}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the Raft term of the member behind `client`, or 0 if the request fails.
async fn term(client: &Client) -> u64 {
    let request = pb::StatusRequest::default();
    let reply = client.call("/etcdserverpb.Maintenance/Status", &request).await;
    if reply.code() == 0 { reply.message::<pb::StatusResponse>().raft_term } else { 0 }
}

/// Sends a request that is safe to repeat, and repeats it if an election has made it fail, as happens with etcd.
/// `known` is the member's term from before the request, and is updated after a failure.
async fn call_across_elections(
    client: &Client,
    known: &mut u64,
    method: &str,
    request: &impl Message,
) -> Reply {
    let (path, begun) = (format!("/etcdserverpb.{method}"), Instant::now());
    loop {
        let reply = client.call(&path, request).await;
        if reply.code() != UNAVAILABLE || begun.elapsed() >= TIMEOUT {
            return reply;
        }
        let before = std::mem::replace(known, term(client).await);
        if *known <= before && reply.text() != "etcdserver: leader changed" {
            return reply;
        }
    }
}

impl Cluster {
    /// Starts all members with the given etcd binary.
    fn run_by(mut self, etcd: &Path) -> Cluster {
        for at in 0..self.members.len() {
            self.members[at].own_binary = Some(etcd.to_owned());
            self.launch(at);
        }
        (0..self.members.len()).for_each(|at| self.wait_ready(at));
        self
    }

    /// Starts a three-member cluster: an etcd leader at index 0, a ringd member at index 1, and etcd at index 2.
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
        // A proposal may be lost while etcd still opens its streams, and etcd's protocol cannot repeat one safely.
        eventually("a proposal of the new member", || {
            let reply = self.call(at, "Maintenance/Alarm", &pb::AlarmRequest::default());
            if reply.text().contains("request timed out") { Err(reply.text()) } else { Ok(()) }
        });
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

    /// Creates a member's data directory from `backup` with `PROGRAM snapshot restore`.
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

    /// Returns the member list of member `at`, as pairs of ID and learner flag.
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

    /// Sends one unary request to member `at`. `method` has the form `KV/Put`.
    fn call(&self, at: usize, method: &str, request: &impl Message) -> Reply {
        block_on(async {
            let client = Client::connect(self.members[at].client).await;
            client.call(&format!("/etcdserverpb.{method}"), request).await
        })
    }

    /// Like [`Self::call`], but repeats the request if an election has made it fail.
    fn call_repeatable(&self, at: usize, method: &str, request: &impl Message) -> Reply {
        block_on(async {
            let client = Client::connect(self.members[at].client).await;
            let mut known = term(&client).await;
            call_across_elections(&client, &mut known, method, request).await
        })
    }

    /// Retries a request until it succeeds, or until its error contains `done`, which shows that an earlier attempt
    /// succeeded.
    fn retry(&self, at: usize, method: &str, request: &impl Message, done: &str) {
        eventually(method, || {
            let reply = self.call(at, method, request);
            if reply.code() == 0 || reply.text().contains(done) {
                Ok(())
            } else {
                Err(reply.text())
            }
        });
    }

    /// Adds a learner through the member `through`, without starting it. Returns its index.
    pub fn add_learner(&mut self, through: usize, binary: Option<&Path>) -> usize {
        let at = self.prepare_joining(&format!("m{}", self.members.len()));
        self.members[at].own_binary = binary.map(Path::to_owned);
        let request =
            pb::MemberAddRequest { peer_urls: vec![self.members[at].peer_url()], is_learner: true };
        self.retry(through, "Cluster/MemberAdd", &request, "already exist");
        // Wait until all members know the learner, because it may fetch the member list from any of them.
        for other in self.running() {
            self.listed_id(other, at);
        }
        at
    }

    /// Waits until member `at` lists the member with index `of`, and returns that member's ID.
    fn listed_id(&self, at: usize, of: usize) -> u64 {
        eventually("the member is listed", || {
            let reply = self.call(at, "Cluster/MemberList", &pb::MemberListRequest::default());
            // The member may not have applied an `auth disable` yet.
            if reply.text().contains("user name is empty") {
                return Err(reply.text());
            }
            let list: pb::MemberListResponse = reply.message();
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

    /// Adds a learner, starts it, and promotes it to a voter. Returns its index.
    fn join(&mut self, through: usize, binary: Option<&Path>) -> usize {
        let at = self.add_learner(through, binary);
        self.run(at);
        self.promote(through, at);
        at
    }

    /// Removes member `at` through the member `through`, and waits for it to exit.
    fn remove(&mut self, through: usize, at: usize) {
        let request = pb::MemberRemoveRequest { id: self.listed_id(through, at) };
        self.retry(through, "Cluster/MemberRemove", &request, "member not found");
        self.wait_end(at);
    }

    /// Transfers leadership to member `to`, and waits until all running members follow it.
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

    /// Checks that a write through each running member is visible on all of them, and that their hashes match.
    fn expect_service(&self) {
        for writer in self.running() {
            let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
            let put: pb::PutResponse = self.call_repeatable(writer, "KV/Put", &put).message();
            for reader in self.running() {
                let get = pb::RangeRequest { key: "probe".into(), ..Default::default() };
                let got: pb::RangeResponse =
                    self.call_repeatable(reader, "KV/Range", &get).message();
                assert_eq!(got.kvs[0].mod_revision, put.header.expect("a header").revision);
            }
        }
        block_on(self.expect_equal_hashes());
    }

    fn alarms(&self, at: usize) -> Vec<pb::AlarmMember> {
        let reply = self.call_repeatable(at, "Maintenance/Alarm", &pb::AlarmRequest::default());
        reply.message::<pb::AlarmResponse>().alarms
    }

    /// Runs `writers` concurrent writers against member `at`. Each puts `each` values of length `bytes`.
    fn fill(&self, at: usize, writers: usize, each: usize, bytes: usize) {
        block_on(async {
            let client = Client::connect(self.members[at].client).await;
            let first_term = term(&client).await;
            let mut tasks = tokio::task::JoinSet::new();
            for writer in 0..writers {
                let (client, mut known) = (client.clone(), first_term);
                tasks.spawn(async move {
                    for number in 0..each {
                        let (key, value) = (
                            format!("fill/{writer}/{number}").into(),
                            seeded::Random::new(0).bytes(bytes).into(),
                        );
                        let put = pb::PutRequest { key, value, ..Default::default() };
                        let reply =
                            call_across_elections(&client, &mut known, "KV/Put", &put).await;
                        assert_eq!(reply.code(), 0, "{reply:?}");
                    }
                });
            }
            tasks.join_all().await;
        });
    }
}
