//! The simulator's entry points: which seeds run, for how long, and what they must cover.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::params::Params;
use crate::random::Concern;
use crate::report::Report;
use crate::world::World;

/// Number of seeds that a normal test run simulates.
const SEEDS: u64 = 120;
/// A test run with at least this many seeds must cover every kind of event and fault.
const SEEDS_FOR_ALL: u64 = 120;
/// A long test run with at least this many seeds must also reach the rarest instrumented branches of the Raft code. The
/// rarest one was reached once in 10,876 seeds.
const SEEDS_FOR_LONG: u64 = 50_000;

/// The seed at which long test runs start by default. This seed and all higher ones inject faults for 60 simulated
/// seconds, not 15.
const LONG: u64 = 1_000_000;
/// Size of the range of seeds that each process gets when several processes share a long test run.
const SEEDS_PER_PART: u64 = 100_000_000;

const DAY_US: f64 = 86_400e6;

/// The seeds from this one up to [`LONG`] also damage, copy and lose data directories, as does every other long one.
pub const LIFE: u64 = 500_000;
/// Number of such seeds that a normal test run simulates, with those from [`TOTAL_LOSS`] on.
const LIFE_SEEDS: u64 = 66;

/// The seeds from this one up to [`LIFE`] lose all volumes, which few others do. They run with the seeds from [`LIFE`] on.
const TOTAL_LOSS: u64 = LIFE - 6;

/// The seeds from this one up to [`TOTAL_LOSS`] end with `--force-new-cluster` on a member of a sound cluster.
const FORCED: u64 = 400_000;
/// Number of such seeds that a normal test run simulates.
const FORCED_SEEDS: u64 = 60;

fn params_of(seed: u64) -> Params {
    if (TOTAL_LOSS..LIFE).contains(&seed) {
        let mut params = Params::of(seed, 60_000_000);
        params.add_total_loss(&mut Concern::Life.random(seed, 0));
        return params;
    }
    if (FORCED..TOTAL_LOSS).contains(&seed) {
        let mut params = Params::of(seed, 3_000_000);
        params.add_forced_start(&mut Concern::Life.random(seed, 0));
        return params;
    }
    let mut params = Params::of(seed, if seed < LIFE { 15_000_000 } else { 60_000_000 });
    if (LIFE..LONG).contains(&seed) || (seed >= LONG && !seed.is_multiple_of(2)) {
        params.add_life(&mut Concern::Life.random(seed, 0));
    }
    // These remainders leave the runs of the regression tests as they are.
    if seed % 6 == 2 || seed % 7 == 1 {
        params.add_slices(&mut Concern::Params.random(seed, 1));
    }
    params
}

pub fn setting<T: FromStr>(name: &str) -> Option<T> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name}={value} is not a valid number")))
}

/// Guard that, on a panic, prints the last events and the command to replay the seed.
struct Replay<'a>(&'a World);

impl Drop for Replay<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.trace.print();
            self.0.notes.iter().for_each(|note| eprintln!("{note}"));
            eprintln!("{:?}{}", self.0.params.life, self.0.describe());
            eprintln!(
                "replay: SIM_SEED={} cargo test --release --features internals --test sim one_seed -- --nocapture",
                self.0.seed
            );
        }
    }
}

/// Owns a running simulation. If the run panics, dropping this guard prints the last events and the command to replay
/// the seed.
struct Running(World);

impl Drop for Running {
    fn drop(&mut self) {
        drop(Replay(&self.0));
    }
}

fn run(seed: u64) -> World {
    run_with(seed, params_of(seed))
}

fn run_with(seed: u64, params: Params) -> World {
    let mut running = Running(World::new(seed, params));
    running.0.run();
    let Running(world) = &mut running;
    std::mem::replace(world, World::new(seed, Params::of(seed, 0)))
}

/// Runs a seed without printing a trace on failure, for callers that expect it to fail.
#[cfg(feature = "mutants")]
pub fn run_quietly(seed: u64) {
    World::new(seed, params_of(seed)).run();
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in [3, 11, LIFE + 1] {
        let [first, second] = [run(seed), run(seed)];
        assert_eq!(first.trace.hash, second.trace.hash, "seed {seed}");
        assert_eq!(first.trace.events, second.trace.events, "seed {seed}");
        assert_eq!(
            first.committed_history.digest(),
            second.committed_history.digest(),
            "seed {seed}"
        );
    }
    assert_ne!(run(3).trace.hash, run(11).trace.hash);
}

/// Runs the seeds from `first` on, on `threads` threads, while `goes_on` accepts the next one and the totals so far.
/// Prints the totals, and then panics if a seed has failed.
fn search(first: u64, threads: usize, goes_on: impl Fn(u64, &Report) -> bool + Sync) -> Report {
    let (started, next) = (Instant::now(), AtomicU64::new(first));
    let (report, failed) = (Mutex::new(Report::default()), Mutex::new(BTreeSet::new()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !goes_on(seed, &report.lock().unwrap()) {
                return;
            }
            match std::panic::catch_unwind(|| run(seed)) {
                Ok(world) => report.lock().unwrap().add(&world),
                Err(_) => _ = failed.lock().unwrap().insert(seed),
            }
        }
    };
    std::thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(work)));
    let (report, failed) = (report.into_inner().unwrap(), failed.into_inner().unwrap());
    report.print(started.elapsed());
    assert!(failed.is_empty(), "{} seeds have failed: {failed:?}", failed.len());
    // Only late proposals may delay a small write. That happens in about one run of 800.
    let delaying = report.delaying_seeds;
    assert!(delaying <= 1 + report.seeds / 100, "small writes have waited in {delaying} runs");
    report
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[test]
fn all_invariants_hold_under_random_faults() {
    let end = setting("SIM_SEEDS").unwrap_or(SEEDS);
    let report = search(0, cores(), |seed, _| seed < end);
    if report.seeds >= SEEDS_FOR_ALL {
        report.expect_coverage(false);
    }
}

#[test]
fn members_are_repaired_and_replaced_safely_under_random_faults() {
    let first = setting("SIM_FIRST").unwrap_or(TOTAL_LOSS);
    let end = first + setting("SIM_SEEDS").unwrap_or(LIFE_SEEDS);
    let report = search(first, cores(), |seed, _| seed < end);
    if report.seeds >= LIFE_SEEDS {
        report.expect_life_coverage();
    }
}

#[test]
fn forced_starts_keep_all_writes_and_raise_their_alarms() {
    let end = FORCED + setting("SIM_SEEDS").unwrap_or(FORCED_SEEDS);
    let report = search(FORCED, cores(), |seed, _| seed < end);
    if report.seeds >= FORCED_SEEDS {
        report.expect_forced_coverage();
    }
}

/// Regression test. With this seed, a member whose disk was full removed thousands of old log segments before it
/// created a new segment.
#[test]
fn writes_continue_while_many_log_segments_are_removed() {
    run(301_006_872);
}

/// Regression test. With the first seed, a member without a state gave up its ID while its peers were only suspended.
/// With the second, two copies of a cluster's only member met without an alarm. With the third, a member without a
/// state believed the namesake of a running peer. With the fourth, a retired member had a write that no alarm mentioned.
#[test]
fn seeds_that_have_found_faults_in_a_members_life_pass() {
    for seed in [500_031, 500_079, 500_205, 500_255] {
        let mut params = params_of(seed);
        let life = params.life.as_mut().expect("a life seed");
        // These faults would change the runs before they reach their cases.
        (life.hidden_leader_fault, life.forks_often, life.scrubs_soon) = (None, false, false);
        run_with(seed, params);
    }
}

/// Regression test. The checker did not find the entry of a put or a Lock that had waited. In these seeds, some wait.
#[test]
fn small_writes_that_wait_for_the_log_are_checked() {
    for seed in [3_301_000_626, 3_301_000_878] {
        assert!(run(seed).counts.contains_key("small writes that waited without overload"));
    }
}

/// Regression test. With this seed, a wall clock gains on a slow monotonic one during a pause. The model did not see that jump.
#[test]
fn time_in_a_pause_with_a_jump_is_refused() {
    assert!(run(3_301_000_947).counts.contains_key("times refused for a jump during a pause"));
}

/// Regression test. With these seeds, wrong clocks left a part of an expired range, and every restore needed `--range-id`.
#[test]
fn rest_of_an_expired_range_stops_no_restore() {
    [3_201_000_040, 3_301_001_248].into_iter().for_each(|seed| _ = run(seed));
}

/// Regression test. With this seed, a log without entries lost its SNAPSHOT record, so that no outline fitted it.
#[test]
fn outline_fits_a_log_that_has_only_votes_after_its_restart() {
    run(3_301_001_235);
}

/// Regression test. With these seeds, the clock was set back while several processes waited to be added. Each of their
/// statuses led to an empty entry.
#[test]
fn repeated_times_of_waiting_processes_are_adopted_once() {
    [6_101_000_518, 6_101_001_082].into_iter().for_each(|seed| _ = run(seed));
}

/// Regression test. With this seed, a leader that had been paused made a last upload, which looked like that of a copy.
#[test]
fn paused_leader_leaves_no_rival_range_in_the_backup() {
    run(504_910);
}

/// Regression test. With this seed, a member committed entries of a lost cluster, because a snapshot had the same terms.
#[test]
fn snapshot_commits_no_entries_of_an_earlier_founding() {
    run(2_001_642);
}

/// Regression test. With this seed, two sides of a fork exchanged nothing but reports, and raised no alarm.
#[test]
fn fork_between_members_that_only_exchange_reports_raises_the_alarm() {
    run(507_379);
}

/// Regression test. With this seed, early copies of a restored cluster formed a second majority.
#[test]
fn two_histories_from_one_backup_raise_the_alarm() {
    run(500_065);
}

/// Regression test. With this seed, the only voter was retired before it had found its last writes committed again.
#[test]
fn retired_sole_voter_with_later_writes_raises_the_alarm() {
    run(5_001_715);
}

/// Regression test. With this seed, a member in a crash loop had lost the record with which its log reached its outline.
#[test]
fn outline_fits_after_restarts_that_follow_a_snapshot() {
    run(5_002_197);
}

/// Regression test. With this seed, a member got the restored state in a snapshot, and took its own log for an old one.
#[test]
fn member_that_has_joined_a_restored_cluster_keeps_its_log() {
    run(501_228);
}

/// Regression test. With this seed, a removed member waited for a cluster that had lost all volumes, and named no remedy.
#[test]
fn removed_member_names_a_remedy_if_its_cluster_is_gone() {
    run(120_000_617);
}

/// Regression test. A late message of a crashed only voter raised an alarm that named no remedy.
#[test]
fn alarm_for_late_messages_of_a_sole_voter_names_its_remedy() {
    let world = run_with(120_002_478, params_of(120_002_477));
    assert!(world.members.keys().any(|it| crate::log::last_remedy_us(*it, "late mess").is_some()));
}

/// With this seed, all volumes are lost while CORRUPT is raised.
#[test]
fn founders_restore_no_alarm_of_the_lost_cluster() {
    run(120_001_043);
}

/// Regression test. With this seed, a restored founder ran on an outline at once, and then took its store for a foreign one.
#[test]
fn restored_founder_knows_its_store_after_early_damage() {
    run(120_023_561);
}

/// Clients give up Lock calls, and take their keys over through any member.
#[test]
fn member_never_deletes_a_key_with_which_a_mutex_holds_the_lock() {
    let acquired = seeds(20).map(|seed| {
        let params = Params {
            members: 3,
            older: 0,
            lockers: 3,
            has_mutexes: true,
            hasty: 500,
            disaster: None,
            ..Params::of(seed, 15_000_000)
        };
        run_with(seed, params).counts.get("locks acquired by a mutex").copied().unwrap_or_default()
    });
    assert!(acquired.sum::<u64>() > 0 || seeds(20).count() == 1, "no mutex has got a lock");
}

/// Returns a simulation of three members without faults, whose clients send a request every few seconds. The load is
/// kept low because the whole in-memory Raft log is checked after every step, which is slow for a long log.
pub fn quiet(seed: u64, snapshot_count: u64) -> World {
    World::new(seed, quiet_params(snapshot_count))
}

pub fn quiet_params(snapshot_count: u64) -> Params {
    Params {
        members: 3,
        loss: 0,
        repeat: 0,
        late: 0,
        delay_us: (200, 2_000),
        log_write_us: (100, 2_000),
        store_op_us: (100, 2_000),
        snapshot_count,
        catch_up_entries: snapshot_count,
        skew_ppm: 1_000,
        fault_every_us: u64::MAX / 100,
        clients: 3,
        think_us: 8_000_000,
        client_timeout_us: 7_000_000,
        hasty: 0,
        deadlines: 0,
        lockers: 0,
        candidates: 0,
        observers: 0,
        large_from_us: None,
        disaster: None,
        backs_up: false,
        ..Params::of(1, 0)
    }
}

#[test]
fn member_partitioned_for_an_hour_rejoins_without_disruption() {
    // The member catches up from the log in the first run, and from a snapshot in the second.
    for snapshot_count in [100_000, 30] {
        let mut world = quiet(1, snapshot_count);
        world.run_until(5_000_000);
        let (term, leader) = world.invariants.last_leader().expect("a leader");
        let lost = world.member_ids().into_iter().find(|id| *id != leader).expect("three members");
        world.avoided_by_clients = Some(lost);
        for number in 1..=3 {
            world.move_on(number);
        }
        world.run_until(world.now_us + 20_000_000);
        let failures = |world: &World| {
            let kinds = ["requests given up", "requests refused", "connections broken"];
            kinds.map(|kind| world.counts.get(kind).copied().unwrap_or_default())
        };
        let before = (failures(&world), world.history.unknown);
        let writes = world.history.writes;
        for other in world.member_ids().into_iter().filter(|id| *id != lost) {
            world.net.cut.extend([(lost, other), (other, lost)]);
        }
        world.run_until(world.now_us + 3_600_000_000);
        world.net.cut.clear();
        world.run_until(world.now_us + 30_000_000);
        assert!(world.history.writes > writes + 60, "{} writes", world.history.writes);
        assert_eq!((failures(&world), world.history.unknown), before, "clients notice");
        assert_eq!(world.invariants.last_leader(), Some((term, leader)));
        let committed = world.committed_history.committed();
        for member in world.members.values() {
            let node = member.process.as_ref().expect("nobody ends").server.node();
            assert_eq!(node.raft().term().0, term, "member {}", member.id);
            assert!(node.applier.applied_index() + 10 > committed, "member {} lags", member.id);
        }
        let installed = world.counts.get("snapshots installed").copied().unwrap_or_default();
        assert_eq!(installed > 0, snapshot_count == 30);
    }
}

#[test]
fn simulation_replays_one_seed_given_in_the_environment() {
    setting("SIM_SEED").into_iter().for_each(replay);
}

pub fn replay(seed: u64) {
    let started = Instant::now();
    let mut report = Report::default();
    let world = run(seed);
    println!("{:?}", world.params);
    report.add(&world);
    report.print(started.elapsed());
}

/// Runs seeds until `SIM_MINUTES` of real time or `SIM_DAYS` of simulated time have passed, whichever comes first.
/// Processes with different values of `SIM_PART` run different seeds.
#[test]
fn simulation_runs_random_seeds_for_hours_on_request() {
    let (minutes, days) = (setting::<f64>("SIM_MINUTES"), setting::<f64>("SIM_DAYS"));
    if minutes.is_none() && days.is_none() {
        return;
    }
    let started = Instant::now();
    let first = setting("SIM_FIRST").unwrap_or(LONG);
    let report =
        search(first + setting("SIM_PART").unwrap_or(0) * SEEDS_PER_PART, 1, |seed, report| {
            if seed.is_multiple_of(500) {
                println!(
                    "before seed {seed}: {} simulated hours",
                    report.simulated_us / 3_600_000_000
                );
            }
            minutes.is_none_or(|minutes| started.elapsed().as_secs_f64() < 60.0 * minutes)
                && days.is_none_or(|days| (report.simulated_us as f64) < DAY_US * days)
        });
    if report.seeds >= SEEDS_FOR_LONG {
        report.expect_coverage(true);
    }
}

/// The seeds of a scripted test: `SIM_SEED`, or as many as `SIM_SEEDS` or else `count` says.
pub fn seeds(count: u64) -> std::ops::Range<u64> {
    setting("SIM_SEED").map_or(0..setting("SIM_SEEDS").unwrap_or(count), |it: u64| it..it + 1)
}
