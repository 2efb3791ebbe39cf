//! Simulation of clusters that form, repair and resize themselves. Hosts keep their names while their volumes, member
//! IDs and addresses change, which the main simulation cannot express.
//!
//! It runs the production `Node` and `Joiner`, on the same simulated disks. Messages travel whole, without the transport.
//!
//! ```text
//! world.rs     events, the network and DNS
//! host.rs      a host's volume and process; it does what the shell does in production
//! operator.rs  faults and resizes
//! checks.rs    what must hold at all times, and at the end
//! ```
//!
//! `AUTOPILOT_SEED=17` replays one seed, `AUTOPILOT_DAYS=100` runs seeds for that much simulated time, and
//! `AUTOPILOT_FIRST` sets the first of them.

mod checks;
mod host;
mod operator;
mod world;

use std::collections::BTreeMap;

use crate::runs::setting;
use world::World;

const SEEDS: u64 = 200;
const DAY_MS: f64 = 86_400e3;

/// What a run with the default seeds must have seen.
const COVERAGE: &[&str] = &[
    "clusters founded",
    "lost volumes",
    "rotten stores",
    "rotten logs",
    "diverged members",
    "damage found at a start",
    "repairs with ordinary flags",
    "removed members that joined again",
    "resizes by command",
    "resizes by flags",
    "new addresses",
    "stale lookups",
    "runs that stopped for a lost majority",
    "runs that recovered",
];

#[test]
fn clusters_form_repair_and_resize_themselves_under_random_faults() {
    let (only, days) = (setting::<u64>("AUTOPILOT_SEED"), setting::<f64>("AUTOPILOT_DAYS"));
    let first = only.or(setting("AUTOPILOT_FIRST")).unwrap_or(0);
    let (mut seed, mut simulated_ms, mut counts) = (first, 0, BTreeMap::<&str, u64>::new());
    let last = only.unwrap_or(first + SEEDS - 1);
    while days.map_or(seed <= last, |days| (simulated_ms as f64) < days * DAY_MS) {
        let mut world = World::new(seed);
        world.run();
        simulated_ms += world.now_ms;
        world.counts.iter().for_each(|(what, count)| *counts.entry(what).or_default() += count);
        seed += 1;
        if seed % 2_000 == 0 {
            println!("before seed {seed}: {:.1} simulated days", simulated_ms as f64 / DAY_MS);
        }
    }
    println!(
        "{} seeds, {:.2} simulated days: {counts:#?}",
        seed - first,
        simulated_ms as f64 / DAY_MS
    );
    let missing: Vec<_> = COVERAGE.iter().filter(|what| !counts.contains_key(**what)).collect();
    assert!(only.is_some() || missing.is_empty(), "never seen: {missing:?}");
}
