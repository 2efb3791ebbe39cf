//! Members must not mistake a proxy restart for a leader crash, or a leader crash for a proxy restart.

use crate::faults::PROXY_DOWN_US;
use crate::params::Params;
use crate::random::Concern;
use crate::runs::quiet_params;
use crate::world::World;

/// Maximum simulated time that these tests allow from the crash of a leader to the election of the next one.
const FAILOVER_US: u64 = 100_000;

/// Starts a cluster on a fast network, with clients that write and read continuously.
fn busy(seed: u64, members: u64) -> World {
    let params = Params {
        members,
        delay_us: (100, 1_000),
        turn_us: 200,
        mail_us: 200,
        clients: 6,
        think_us: 50_000,
        // Clients never time out, so only the server ends a call.
        client_timeout_us: 60_000_000,
        slow_watchers: 0,
        requests: [10, 0, 0, 5, 0, 1, 0, 2, 0, 0],
        older: 0,
        ..quiet_params(1_000)
    };
    let mut world = World::new(seed, params);
    world.run_until(5_000_000);
    world
}

#[test]
fn restarting_a_proxy_between_members_causes_no_election_or_client_error() {
    for members in [3, 5] {
        let mut world = busy(1, members);
        let mut random = Concern::Faults.random(1, 1);
        let (leader, unknown) = (world.invariants.last_leader(), world.history.unknown);
        for restart in 0..40 {
            assert!(world.restart_proxy(PROXY_DOWN_US));
            let writes = world.history.writes;
            world.run_until(world.now_us + random.between(1_000_000, 2_000_000));
            assert_eq!(
                world.invariants.last_leader(),
                leader,
                "restart {restart} of {members} members"
            );
            assert!(world.history.writes > writes, "no write after restart {restart}");
        }
        world.clients_stop = true;
        world.run_until(world.now_us + 10_000_000);
        world.require(world.find_open_call(true));
        assert_eq!(world.history.unknown, unknown, "calls have failed");
        for failure in ["requests refused", "requests timed out"] {
            assert_eq!(world.counts.get(failure), None, "{failure}");
        }
    }
}

#[test]
fn failover_stays_fast_after_a_proxy_between_members_restarts() {
    for members in [3, 5] {
        let mut world = busy(2, members);
        for crash in 0..10 {
            world.restart_proxy(PROXY_DOWN_US);
            world.run_until(world.now_us + 1_500_000);
            let (term, leader) = world.invariants.last_leader().expect("a leader");
            world.stop(leader);
            world.run_until(world.now_us + FAILOVER_US);
            let is_replaced = world.invariants.last_leader().is_some_and(|(later, _)| later > term);
            assert!(is_replaced, "crash {crash} of {members} members: {}", world.describe());
            world.start(leader);
            world.run_until(world.now_us + 1_500_000);
        }
    }
}

#[test]
fn failover_stays_fast_just_after_a_follower_restarts() {
    let mut world = busy(3, 3);
    for crash in 0..10 {
        let (term, leader) = world.invariants.last_leader().expect("a leader");
        let follower = world.member_ids().into_iter().find(|id| *id != leader).expect("a follower");
        world.stop(follower);
        // Meanwhile the backoff for dialling the follower grows.
        world.run_until(world.now_us + 3_000_000 + crash * 80_000);
        world.start(follower);
        world.run_until(world.now_us + 150_000);
        world.stop(leader);
        world.run_until(world.now_us + FAILOVER_US);
        let is_replaced = world.invariants.last_leader().is_some_and(|(later, _)| later > term);
        assert!(is_replaced, "crash {crash}: {}", world.describe());
        world.start(leader);
        world.run_until(world.now_us + 1_500_000);
    }
}
