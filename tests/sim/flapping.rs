//! On flapping links, fast detection of a dead leader must not cause more elections than timeouts alone do.

use crate::random::Concern;
use crate::runs::quiet;

/// Returns the number of elections in 20 simulated minutes in which links of a random member fail every few seconds. With
/// `has_firewalls`, a firewall refuses the member's connections to one peer; otherwise its packets are lost. With
/// `detects_ends`, members take a refused connection as a sign that the peer has died.
fn elections(detects_ends: bool, has_firewalls: bool) -> u64 {
    let mut world = quiet(2, 1_000);
    world.params.detects_ends = detects_ends;
    let mut random = Concern::Faults.random(2, 1);
    world.run_until(5_000_000);
    let before = world.invariants.elections;
    while world.now_us < 1_205_000_000 {
        let one = random.between(1, 3);
        let others = [one % 3 + 1, (one + 1) % 3 + 1];
        for other in &others[..if has_firewalls { 1 } else { 1 + random.index(2) }] {
            if has_firewalls || random.one_in(2) {
                world.reset(one, *other);
                world.run_until(world.now_us + 3_000);
            }
            let links = if has_firewalls { &mut world.net.firewalled } else { &mut world.net.cut };
            links.extend([(one, *other), (*other, one)]);
        }
        world.run_until(world.now_us + random.below(2_500_000));
        world.net.cut.clear();
        world.net.firewalled.clear();
        world.run_until(world.now_us + random.between(1_000_000, 3_000_000));
    }
    let detected = world.counts.get("ends of leaders detected").copied().unwrap_or(0);
    assert_eq!(detected > 0, detects_ends && has_firewalls, "{detected} ends were detected");
    world.invariants.elections - before
}

#[test]
fn dead_leader_detection_adds_no_elections_on_flapping_links() {
    for has_firewalls in [false, true] {
        let [with, without] = [true, false].map(|detects| elections(detects, has_firewalls));
        println!("firewalls: {has_firewalls}; {with} elections with detection, {without} without");
        assert!(with <= without);
        assert!(has_firewalls || without > 0, "the links are too good");
    }
}
