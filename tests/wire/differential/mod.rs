//! Differential test: sends the same generated requests to ringd and to a real etcd, and compares the responses field
//! by field.
//!
//! `RINGD_DIFFERENTIAL_REQUESTS` sets the number of requests (15,000 by default). One fifth of them run with auth
//! enabled (`permissions.rs`). They are sent in sequences of [`SEQUENCE_REQUESTS`], with the seeds 1, 2, 3 and so on,
//! each on fresh servers. `RINGD_DIFFERENTIAL_SEED` sets the first seed; if no number of requests is set, only that
//! seed runs.
//!
//! Each sequence calls every RPC once, and then continues at random. A mismatch is printed with its seed, step, request
//! and both responses, and with the shortest failing sequence found in [`SHRINK_RUNS_MAX`] runs.

mod administration;
mod everything;
mod gateway;
mod generate;
mod intended;
mod json;
mod permissions;
mod request;
mod run;
mod ties;
mod watching;

use std::fmt::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use everything::everything;
use generate::{Generator, Limits, Step, World};
use run::{Difference, Tally};

use crate::block_on;
use crate::server::{Kind, etcd_or_skip};

const SEQUENCE_REQUESTS: usize = 5_000;
const DEFAULT_REQUESTS: usize = 15_000;
/// Maximum number of reruns for shrinking a failing sequence. Each rerun starts two servers.
const SHRINK_RUNS_MAX: usize = 60;
/// A failure report shows at most this many steps from the end of the shrunk sequence.
const SHOWN_STEPS_MAX: usize = 40;
/// Number of sequences that run in parallel. One sequence mostly waits, for a response or a restart.
const THREADS: usize = 4;

#[test]
fn random_requests_get_same_responses_as_from_etcd() {
    // Auth is never enabled in this run.
    let exempt = [PROMOTE, "/etcdserverpb.Auth/AuthEnable", "/etcdserverpb.Auth/Authenticate"];
    run_seeds("differential", 4, sequence, &exempt);
}

#[test]
fn random_requests_with_auth_get_same_responses_as_from_etcd() {
    run_seeds("differential with auth", 1, permissions::sequence, &[PROMOTE]);
}

/// This RPC never succeeds here, because the learners are never started. `tests/crash/members.rs` covers promotion.
const PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";

/// Runs `sequence` for as many seeds as needed to send `fifths` / 5 of all requests, on [`THREADS`] threads. Every RPC
/// except those in `exempt` must succeed at least once.
fn run_seeds(
    test: &str,
    fifths: usize,
    sequence: impl Fn(u64, &mut Tally) -> Result<(), String> + Sync,
    exempt: &[&str],
) {
    let Some(etcd) = etcd_or_skip(test) else { return };
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let (first, requests) =
        (number("RINGD_DIFFERENTIAL_SEED"), number("RINGD_DIFFERENTIAL_REQUESTS"));
    let count = match (first, requests) {
        (Some(_), None) => 1,
        (_, requests) => {
            let requests = requests.unwrap_or(DEFAULT_REQUESTS as u64) * fifths as u64 / 5;
            requests.div_ceil(SEQUENCE_REQUESTS as u64)
        }
    };
    let first = first.unwrap_or(1);

    let next = AtomicU64::new(first);
    let stop = AtomicBool::new(false);
    let total = Mutex::new(Tally::default());
    let failures = Mutex::new(String::new());
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        break;
                    }
                    let mut tally = Tally::default();
                    if let Err(report) = sequence(seed, &mut tally) {
                        stop.store(true, Ordering::Relaxed);
                        failures.lock().expect("no poison").push_str(&report);
                    }
                    total.lock().expect("no poison").add(tally);
                }
            });
        }
    });

    let total = total.into_inner().expect("no poison");
    println!("{:?} beside {etcd:?}", Kind::Ringd.binary().expect("the binary under test"));
    println!("{total}");
    let failures = failures.into_inner().expect("no poison");
    assert!(failures.is_empty(), "{failures}");
    total.assert_coverage(exempt);
}

/// Returns the command that reruns a seed.
fn replay(seed: u64) -> String {
    format!("RINGD_DIFFERENTIAL_SEED={seed} cargo test --test wire differential")
}

/// Runs one seed on fresh servers. On a mismatch, returns a report as the error.
fn sequence(seed: u64, tally: &mut Tally) -> Result<(), String> {
    let limits = Limits::of_seed(seed);
    let mut generator = Generator::new(seed);
    let mut done = Vec::new();
    let mut has_ended = false;
    let mut source = |world: &World, requests| match requests {
        _ if has_ended => None,
        0 => Some(everything()),
        SEQUENCE_REQUESTS.. => {
            has_ended = true;
            Some(generator.last(world))
        }
        _ => Some(generator.next(world)),
    };
    let outcome = block_on(run::run(limits, &mut source, &mut done, tally));
    let Err(difference) = outcome else { return Ok(()) };

    let mut report =
        format!("\nseed {seed} differs ({limits:?}, replay: {})\n{difference}", replay(seed));
    // Shrinking may take minutes, and would look like a hang. The test harness would capture `eprintln`.
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("{report}\n").as_bytes());
    let (shortest, difference) = shrink(limits, done, difference);
    let _ = writeln!(report, "shrunk to {} steps:", shortest.len());
    for step in shortest.iter().rev().take(SHOWN_STEPS_MAX).rev() {
        let _ = writeln!(report, "  {}", run::shorten(step));
    }
    let _ = writeln!(report, "{difference}");
    Err(report)
}

/// Shrinks a failing sequence by removing steps as long as it still fails: first whole kinds of steps, then ever
/// smaller slices.
fn shrink(limits: Limits, steps: Vec<Step>, last: Difference) -> (Vec<Step>, Difference) {
    let steps: Vec<Step> = steps.into_iter().flat_map(one_by_one).collect();
    let mut best = Shrinking { limits, steps, last, runs: 0 };
    for kind in [Step::only_reads, Step::is_watch, Step::is_lease] {
        let end = best.steps.len().saturating_sub(1);
        best.try_without(|at, step| at < end && kind(step));
    }
    let mut part = best.steps.len() / 2;
    while part > 0 && best.runs < SHRINK_RUNS_MAX {
        let mut at = 0;
        while at < best.steps.len() && best.runs < SHRINK_RUNS_MAX {
            if !best.try_without(|index, _| (at..at + part).contains(&index)) {
                at += part;
            }
        }
        part /= 2;
    }
    (best.steps, best.last)
}

struct Shrinking {
    limits: Limits,
    steps: Vec<Step>,
    last: Difference,
    runs: usize,
}

impl Shrinking {
    fn try_without(&mut self, leave_out: impl Fn(usize, &Step) -> bool) -> bool {
        let kept = self.steps.iter().enumerate().filter(|(at, step)| !leave_out(*at, step));
        let mut fewer: Vec<Step> = kept.map(|(_, step)| step.clone()).collect();
        if fewer.len() == self.steps.len() {
            return false;
        }
        let mut script = Some(fewer.clone());
        let mut source = |_: &World, _| script.take();
        let mut done = Vec::new();
        let mut tally = Tally::default();
        self.runs += 1;
        let run = run::run(self.limits, &mut source, &mut done, &mut tally);
        let Err(difference) = block_on(run) else { return false };
        fewer.truncate(difference.step + 1);
        self.steps = fewer;
        self.last = difference;
        true
    }
}

fn one_by_one(step: Step) -> Vec<Step> {
    match step {
        Step::Calls(requests) => requests.into_iter().map(|one| Step::Calls(vec![one])).collect(),
        step => vec![step],
    }
}
