//! Random faults on three real processes, with TLS on all ports, the continuous backup and checked clients.
//!
//! Each round has one fault, often a second one during the recovery, and ends when the cluster has healed. An odd seed
//! makes the cluster self-managed, and an even one gives it etcd's flags and `--ringd-repair=true`. The seed fixes the
//! faults, but not their timing. Jumps of the clock are left to the simulator.
//!
//! `RINGD_FAULT_MINUTES` sets the duration, and `RINGD_FAULT_SEED` the first seed.

mod calls;
mod checks;
mod clients;
mod damage;
mod faults;
mod operator;
mod site;

use std::time::{Duration, Instant};

use seeded::Random;

use self::faults::Round;
use self::site::Site;
use crate::rounds;

/// The seeds and their numbers of rounds, if no duration is given: a rollback, a damaged log and a damaged store.
const SHORT_RUNS: [(u64, usize); 2] = [(253, 1), (370, 2)];
/// A long run begins a new cluster after this time. That limits the history, and the time to repeat a failure.
const CLUSTER_MINUTES: usize = 10;

#[test]
fn cluster_heals_and_loses_nothing() {
    let minutes = rounds("RINGD_FAULT_MINUTES", 0);
    let first_seed = std::env::var("RINGD_FAULT_SEED").ok().map(|it| it.parse().expect("a seed"));
    if minutes == 0 {
        let runs = first_seed.map_or(SHORT_RUNS.to_vec(), |seed| vec![(seed, 2)]);
        return runs.into_iter().for_each(|(seed, count)| run(seed, |round| round < count));
    }
    for (seed, minute) in (first_seed.unwrap_or(1)..).zip((0..minutes).step_by(CLUSTER_MINUTES)) {
        let duration = Duration::from_secs(60 * CLUSTER_MINUTES.min(minutes - minute) as u64);
        let begun = Instant::now();
        run(seed, |_| begun.elapsed() < duration);
    }
}

/// Runs one cluster for as long as `goes_on` accepts the number of the next round.
fn run(seed: u64, goes_on: impl Fn(usize) -> bool) {
    let (mut site, mut random) = (Site::start(seed), Random::new(seed));
    let mut ids = operator::heal(&mut site);
    for number in (0..).take_while(|number| goes_on(*number)) {
        operator::wait_for_writes(&mut site, 50);
        let round = Round::draw(&mut random, site.is_managed);
        site.note(format!("round {number}: {round:?}"));
        round.inflict(&mut site);
        let healed = operator::recover(&mut site);
        checks::expect_same_members(&site, ids, healed);
        checks::expect_writes_on_all_members(&mut site);
        operator::clean_up(&mut site);
        ids = healed;
    }
    checks::finish(site);
}
