//! Slow but working disks: which member ends up as leader, and whether requests still succeed.

use super::cluster::Net;

/// Maximum duration of a WAL write on a simulated slow disk. It is so long that two writes in a row can exceed the
/// election timeout. An entry may have to wait for two: the write in flight, and its own.
const SLOW_MS: u64 = 900;

/// Puts keys through all members for 30 seconds, and checks that each put succeeds. Returns the sequence of leaders.
fn write_through_all(net: &mut Net) -> Vec<u64> {
    let mut leaders = vec![net.leader()];
    let mut open = Vec::new();
    for round in 0..60 {
        for id in 1..=3 {
            open.push((id, net.put(id, &format!("k{id}"), &format!("{round}"))));
        }
        for _ in 0..50 {
            net.step();
            let leader = net.find_leader();
            leaders.extend(leader.filter(|id| leaders.last() != Some(id)));
        }
    }
    net.until("all are answered", |net| (1..=3).all(|id| net.node(id).pending_proposals() == 0));
    for (at, id) in open {
        let outcome = net.outcome(at, id);
        assert!(outcome.is_some_and(|result| result.is_ok()), "put {id} at {at}");
    }
    leaders
}

#[test]
fn leader_does_not_change_and_writes_succeed_when_all_disks_are_slow() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.slow.extend([1, 2, 3].map(|id| (id, SLOW_MS)));
    assert_eq!(write_through_all(&mut net), [leader]);
}

#[test]
fn leader_with_the_only_slow_disk_transfers_leadership_once() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.slow.insert(leader, 2 * SLOW_MS);
    let leaders = write_through_all(&mut net);
    assert_eq!(leaders.len(), 2, "{leaders:?}");
    // Leadership does not return to the slow member.
    assert_eq!(leaders[0], leader);
    let leaders = write_through_all(&mut net);
    assert_eq!(leaders.len(), 1, "{leaders:?}");
}
