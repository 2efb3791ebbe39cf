//! Builds real etcd clusters with a random history of upgrades, restores and membership changes. Each cluster is
//! migrated to ringd, live or offline, and then back to its etcd release.
//!
//! `RINGD_PASTS` sets the number of clusters, and `RINGD_PASTS_SEED` sets the first seed.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use ringd::proto::etcdserverpb as pb;

use super::pasts::OLD_ETCDCTL;
use super::{NEWEST, NO_WAITING, V3_4, V3_5, V3_6, etcd, eventually, ringd};
use crate::cluster::Cluster;
use crate::rounds;
use crate::server::tool;
use seeded::Random;

const VERSIONS: [&str; 4] = ["3.4", "3.5", "3.6", "3.7"];
/// Number of clusters that run in parallel. They mostly wait for elections and process starts.
const THREADS: usize = 5;
/// A `done` argument for `retry` that matches no error, so that only success ends the retries.
const NEVER: &str = "\0";
const RARE_SNAPSHOTS: &str = "--snapshot-count=10000";
const ROOT: &str = "--user=root:secret";

struct Past<'a> {
    cluster: Cluster,
    rng: Random,
    /// The etcd binaries, in the order of [`VERSIONS`]. `release` is the index of the current one.
    programs: &'a [PathBuf],
    release: usize,
    /// Index of the newest release that this cluster can upgrade to. etcd 3.6 fails on the records that a restore by
    /// 3.4 leaves, and 3.7 fails on a log of 3.5.
    newest_release: usize,
    has_wal_dirs: bool,
    has_root: bool,
    /// Counter that gives new data directories unique names.
    generation: usize,
}

/// The state that a migration must preserve.
#[derive(Debug, PartialEq)]
struct State {
    members: Vec<pb::Member>,
    keys: Vec<ringd::proto::mvccpb::KeyValue>,
    hash: u32,
    leases: String,
    alarms: Vec<pb::AlarmMember>,
}

impl Past<'_> {
    fn wal_flag(&self, at: usize) -> Option<String> {
        let dir = self.cluster.data_dir(at).with_extension("log");
        self.has_wal_dirs.then(|| format!("--wal-dir={}", dir.display()))
    }

    /// Starts all members, which must be stopped, with the binary `program`, or with ringd if it is `None`.
    fn start(&mut self, program: Option<&Path>) {
        for at in 0..3 {
            self.cluster.members[at].own_binary = program.map(Path::to_owned);
            self.cluster.members[at].own_args = self.wal_flag(at).into_iter().collect();
            self.cluster.launch(at);
        }
        (0..3).for_each(|at| self.cluster.wait_ready(at));
    }

    fn start_etcd(&mut self) {
        self.start(Some(&self.programs[self.release]));
        (0..3).for_each(|at| self.cluster.expect_cluster_version(at, VERSIONS[self.release]));
    }

    fn stop(&mut self, at: usize) {
        if self.rng.percent(50) { self.cluster.kill(at) } else { self.cluster.shut_down(at) }
    }

    /// Retries an etcdctl command, which may fail during an election. An error that contains `done` shows that an
    /// earlier attempt succeeded.
    fn retry(&self, args: &[&str], done: &str) {
        eventually(args[0], || {
            let result = self.cluster.try_ctl(0, args).map(drop);
            result.or_else(|error| if error.contains(done) { Ok(()) } else { Err(error) })
        });
    }

    fn write(&mut self) {
        let (key, value) = (format!("k{}", self.rng.index(5)), self.rng.next_u64().to_string());
        self.retry(&["put", &key, &value], NEVER);
        self.cluster.fill(0, 2, 1 + self.rng.index(25), 10);
        match self.rng.index(3) {
            0 => self.retry(&["lease", "grant", "3600"], NEVER),
            1 => self.retry(&["del", "--prefix", "fill/0"], NEVER),
            _ => {
                let status = crate::block_on(self.cluster.wait_status(0));
                let revision = status.header.expect("a header").revision - 1;
                self.retry(&["compact", "--physical", &revision.to_string()], "compacted");
            }
        }
    }

    fn change_members(&mut self) {
        let id = eventually("a learner", || self.cluster.add_absent_learner());
        for _ in 0..self.rng.index(3) {
            self.cluster.add_absent_learner().expect_err("one learner is the limit");
        }
        if self.rng.percent(50) {
            self.cluster.update_url(id);
        }
        self.cluster.fill(0, 1, self.rng.index(30), 10);
        self.cluster.retry(0, "Cluster/MemberRemove", &pb::MemberRemoveRequest { id }, "not found");
    }

    fn new_directories(&mut self) -> Vec<PathBuf> {
        self.generation += 1;
        let name = |at| format!("m{at}-{}", self.generation);
        (0..3).map(|at| self.cluster.data_dir(at).with_file_name(name(at))).collect()
    }

    fn restore(&mut self) {
        let backup = self.cluster.save_backup(0);
        (0..3).for_each(|at| self.cluster.kill(at));
        let program = match self.release {
            0 => Some(OLD_ETCDCTL.into()),
            3 => tool("etcdutl"),
            release => tool(&format!("etcdutl-{}", VERSIONS[release])),
        };
        let bumps = self.release > 0 && self.rng.percent(50);
        let bump: &[&str] = if bumps { &["--bump-revision=1000", "--mark-compacted"] } else { &[] };
        for (at, dir) in self.new_directories().into_iter().enumerate() {
            self.cluster.members[at].own_data_dir = Some(dir);
            let wal = self.wal_flag(at);
            let more: Vec<&str> = bump.iter().copied().chain(wal.as_deref()).collect();
            self.cluster.restore_with(program.as_ref().expect("a tool"), &backup, at, &more);
        }
        if self.release == 0 {
            self.newest_release = 1;
        }
        self.start_etcd();
    }

    fn upgrade(&mut self) {
        if self.release < self.newest_release {
            // etcd 3.6 needs Raft's configuration in the database, which only a membership change writes.
            if self.release == 1 {
                self.change_members();
            }
            // etcd 3.7 panics if it replays a request of 3.5, so a snapshot must follow the last one.
            if self.release == 2 {
                self.cluster.fill(0, 1, 30, 10);
            }
            self.release += 1;
            (0..3).for_each(|at| self.cluster.shut_down(at));
            self.start_etcd();
        }
    }

    fn step(&mut self) {
        match self.rng.weighted(&[3, 2, 2, 2, 2]) {
            0 => self.change_members(),
            1 => self.restore(),
            2 => self.upgrade(),
            3 => {
                let at = self.rng.index(3);
                self.cluster.kill(at);
                self.cluster.run(at);
            }
            _ => {
                self.retry(&["user", "add", "root:secret"], "already exists");
                self.retry(&["user", "grant-role", "root", "root"], NEVER);
                self.has_root = true;
            }
        }
        self.write();
    }

    /// Waits until all members have the same state, and returns it.
    fn state(&self) -> State {
        let at = |at: usize| -> Result<State, String> {
            let call = |reply: crate::client::Reply| {
                if reply.code() == 0 { Ok(reply) } else { Err(reply.text()) }
            };
            let all =
                pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
            let keys: pb::RangeResponse = call(self.cluster.call(at, "KV/Range", &all))?.message();
            let hash = self.cluster.call(at, "Maintenance/HashKV", &pb::HashKvRequest::default());
            let list =
                self.cluster.call(at, "Cluster/MemberList", &pb::MemberListRequest::default());
            let mut leases: Vec<String> =
                self.cluster.try_ctl(at, &["lease", "list"])?.lines().map(str::to_owned).collect();
            leases.sort();
            Ok(State {
                members: call(list)?.message::<pb::MemberListResponse>().members,
                keys: keys.kvs,
                hash: call(hash)?.message::<pb::HashKvResponse>().hash,
                leases: leases.join(" "),
                alarms: self.cluster.alarms(at),
            })
        };
        eventually("all members agree", || {
            let [first, second, third] = [at(0)?, at(1)?, at(2)?];
            if first == second && first == third {
                Ok(first)
            } else {
                Err(format!("{first:?}\n{second:?}\n{third:?}"))
            }
        })
    }

    fn expect(&self, expected: &State, when: &str) {
        assert_eq!(&self.state(), expected, "{when}");
        if self.has_root {
            self.retry(&["auth", "enable"], "user name is empty");
            for at in 0..3 {
                eventually("a login", || self.cluster.try_ctl(at, &[ROOT, "get", "k"]));
                assert!(self.cluster.try_ctl(at, &["--user=root:wrong", "get", "k"]).is_err());
            }
            self.cluster.ctl(0, &[ROOT, "auth", "disable"]);
        }
    }

    fn adopt(&mut self, at: usize) {
        let wal = self.wal_flag(at);
        let more: Vec<&str> = wal.iter().map(String::as_str).collect();
        self.cluster.convert(at, "migrate check", &more).expect("nothing blocks");
        self.cluster.convert(at, "adopt", &more).expect("adopted");
    }

    fn migrate(&mut self) {
        if self.rng.percent(50) {
            (0..3).for_each(|at| self.stop(at));
            (0..3).for_each(|at| self.adopt(at));
            return self.start(None);
        }
        for at in 0..3 {
            self.stop(at);
            self.adopt(at);
            self.cluster.replace(at);
            self.state();
        }
    }

    fn go_back(&mut self) {
        (0..3).for_each(|at| self.stop(at));
        for (at, dir) in self.new_directories().into_iter().enumerate() {
            let wal = self.wal_flag(at);
            let more: Vec<&str> =
                [dir.to_str().expect("UTF-8")].into_iter().chain(wal.as_deref()).collect();
            self.cluster.convert(at, "export", &more).expect("exported");
            self.cluster.members[at].own_data_dir = Some(dir);
        }
        self.has_wal_dirs = false;
        self.start_etcd();
    }
}

fn run(seed: u64, programs: &[PathBuf]) {
    let mut rng = Random::new(seed);
    let snapshots = rng.pick(&["--snapshot-count=20", RARE_SNAPSHOTS]);
    let release = rng.index(4);
    let mut past = Past {
        cluster: Cluster::stopped(3, &[NO_WAITING, "--bcrypt-cost=4", snapshots]),
        programs,
        release,
        newest_release: if release < 2 && snapshots == RARE_SNAPSHOTS { 2 } else { 3 },
        has_wal_dirs: rng.percent(30),
        has_root: false,
        generation: 0,
        rng,
    };
    past.start_etcd();
    past.write();
    (0..2 + past.rng.index(4)).for_each(|_| past.step());
    if past.release == 0 {
        past.upgrade();
    }
    let has_alarm = past.rng.percent(20);
    if has_alarm {
        let (action, alarm) =
            (pb::alarm_request::AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
        let request = pb::AlarmRequest { action, member_id: past.cluster.roles(0)[0].0, alarm };
        past.cluster.retry(0, "Maintenance/Alarm", &request, NEVER);
    }
    let before = past.state();
    past.migrate();
    past.expect(&before, "migrated");
    past.retry(&["alarm", "disarm"], NEVER);
    past.write();
    let endpoint = past.cluster.members[0].client.to_string();
    eventually("the cluster check", || ringd(&["migrate", "verify", "--endpoints", &endpoint]));

    let before = past.state();
    past.go_back();
    past.expect(&before, "back at etcd");
    past.write();
}

#[test]
fn randomly_generated_etcd_clusters_migrate_to_ringd_and_back() {
    let programs: Option<Vec<PathBuf>> = [V3_4, V3_5, V3_6, NEWEST].into_iter().map(etcd).collect();
    let Some(programs) = programs else { return };
    let first = rounds("RINGD_PASTS_SEED", 0);
    let (next, end) = (AtomicUsize::new(first), first + rounds("RINGD_PASTS", 2));
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let fails =
            |seed: &usize| std::panic::catch_unwind(|| run(*seed as u64, &programs)).is_err();
        let report =
            |seed: &usize| eprintln!("repeat it with RINGD_PASTS=1 RINGD_PASTS_SEED={seed}");
        seeds.take_while(|seed| *seed < end).filter(fails).inspect(report).collect::<Vec<_>>()
    };
    let failed: Vec<usize> = std::thread::scope(|scope| {
        let threads = [(); THREADS].map(|()| scope.spawn(work));
        threads.into_iter().flat_map(|thread| thread.join().expect("a thread")).collect()
    });
    assert_eq!(failed, [0; 0], "these seeds have failed");
}
