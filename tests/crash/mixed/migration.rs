//! Live migration from etcd to ringd and back: three members are replaced in place, three etcd members are added, and
//! the ringd members are removed.
//!
//! `RINGD_MIXED_ROUNDS` sets the number of migrations with random requests and a killed member, and `RINGD_MIXED_SEED`
//! sets the first seed. These begin on the newest etcd. The other migration begins on 3.5, and with more rounds also on
//! each later release.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::services::checks;
use super::{NEWEST, NO_WAITING, V3_5, V3_6, etcd, random};
use crate::cluster::Cluster;
use crate::lease::Lease;
use crate::traffic::Traffic;
use crate::{block_on, rounds};
use seeded::Random;

/// Number of steps in [`Migration::there_and_back`].
const STEPS: usize = 15;
/// Number of migrations that run in parallel. They mostly wait for elections and process starts.
const THREADS: usize = 4;

struct Migration {
    cluster: Cluster,
    traffic: Traffic,
    lease: Lease,
    rng: Random,
    /// A random member is killed before the step with this number.
    kill_at: Option<usize>,
    /// The name, start time and end time of each step, in microseconds on the traffic's clock.
    steps: Vec<(&'static str, u64, u64)>,
}

impl Migration {
    fn start(etcd: &Path, args: &[&str], seed: u64) -> Migration {
        let cluster =
            Cluster::stopped(3, &[&[NO_WAITING, "--bcrypt-cost=4"], args].concat()).run_by(etcd);
        let lease = block_on(Lease::begin(cluster.endpoints()));
        let traffic = Traffic::start(cluster.endpoints(), seed);
        Migration {
            cluster,
            traffic,
            lease,
            rng: Random::new(seed),
            kill_at: None,
            steps: Vec::new(),
        }
    }

    fn any_member(&mut self) -> usize {
        self.rng.pick(&self.cluster.running())
    }

    /// Runs one migration step under load, and then compares the hashes of all members.
    fn step(&mut self, what: &'static str, action: impl FnOnce(&mut Cluster)) {
        if self.kill_at == Some(self.steps.len()) {
            let victim = self.any_member();
            self.cluster.kill(victim);
            block_on(self.traffic.progress(20));
            self.cluster.run(victim);
        }
        let begun_us = self.traffic.shared().now_us();
        action(&mut self.cluster);
        let running = self.cluster.running().into_iter();
        let endpoints: Vec<_> = running.map(|at| self.cluster.members[at].client).collect();
        self.lease.set_endpoints(endpoints.clone());
        self.traffic.set_endpoints(endpoints);
        block_on(self.traffic.progress(20));
        block_on(self.cluster.expect_equal_hashes());
        self.steps.push((what, begun_us, self.traffic.shared().now_us()));
    }

    fn there_and_back(&mut self, etcd: &Path) {
        let first = self.rng.index(3);
        let [a, b, c] = [first, first + 1, first + 2].map(|at| at % 3);
        for (at, leader) in [(a, a), (b, c), (c, b)] {
            self.step("ringd replaces an etcd member", |cluster| cluster.replace(at));
            self.step("move-leader", |cluster| cluster.move_leader(leader));
        }
        for leader in [3, a, self.rng.index(6)] {
            let through = self.any_member();
            self.step("an etcd member joins", |cluster| _ = cluster.join(through, Some(etcd)));
            self.step("move-leader", |cluster| cluster.move_leader(leader));
        }
        for at in 0..3 {
            let through = at + 1 + self.rng.index(5 - at);
            self.step("a ringd member is removed", |cluster| cluster.remove(through, at));
        }
    }

    /// Checks the lease and the client history. Returns the longest write pause of each step, in milliseconds.
    fn finish(self) -> Vec<(&'static str, u64)> {
        block_on(self.lease.end());
        assert_eq!(self.cluster.alarms(3), []);
        let history = self.traffic.finish();
        let pause = |(what, from, to)| (what, history.longest_pause_us(from, to) / 1_000);
        self.steps.into_iter().map(pause).collect()
    }
}

#[test]
fn cluster_migrates_to_ringd_and_back_under_load() {
    let releases = [V3_5, V3_6, NEWEST].into_iter().take(rounds("RINGD_MIXED_ROUNDS", 1));
    releases.filter_map(etcd).for_each(|from| migrate_under_load(&from));
}

fn migrate_under_load(from: &Path) {
    let Some(newest) = etcd(NEWEST) else { return };
    let mut migration = Migration::start(from, &[], 0);
    migration.traffic.shared().rest_ms.store(5, Ordering::Relaxed);
    migration.step("for comparison, the leader of etcd is killed", |cluster| {
        let leader = block_on(cluster.leader());
        cluster.kill(leader);
        cluster.run(leader);
    });
    migration.there_and_back(&newest);
    println!("longest pause of writes:");
    for (what, ms) in migration.finish() {
        println!("  {ms} ms: {what}");
    }
}

#[test]
fn a_migration_survives_random_requests_and_a_killed_member() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let first = rounds("RINGD_MIXED_SEED", 1) as u64;
    let seeds = first..first + rounds("RINGD_MIXED_ROUNDS", 1) as u64;
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (seeds, etcd) = (seeds.clone().skip(thread).step_by(THREADS), &etcd);
            scope.spawn(move || seeds.for_each(|seed| migrate_at_random(etcd, seed)));
        }
    });
}

fn migrate_at_random(etcd: &Path, seed: u64) {
    println!("seed {seed} begins");
    // With a short log, members that were down need a snapshot.
    let short_log = ["--snapshot-count=50", "--snapshot-catchup-entries=20"];
    let args = [checks(etcd), if seed % 2 == 1 { &short_log } else { &[] }].concat();
    let mut migration = Migration::start(etcd, &args, seed);
    migration.kill_at = Some(migration.rng.index(STEPS));
    let traffic = Arc::clone(migration.traffic.shared());
    traffic.rest_ms.store(40, Ordering::Relaxed);
    let requests = std::thread::spawn(move || block_on(random::beside(&traffic, seed)));
    migration.there_and_back(etcd);
    let pauses = migration.finish();
    let succeeded = requests.join().expect("no panic");
    assert!(succeeded > 0 && pauses.len() == STEPS);
    let longest = pauses.iter().max_by_key(|(_, ms)| *ms);
    println!(
        "seed {seed} passed: {succeeded} random requests succeeded; longest pause in ms: {longest:?}"
    );
}
