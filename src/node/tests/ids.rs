//! Proposal IDs across restarts: old IDs are not reused, and the leader accepts the new ones.

use super::cluster::Net;
use super::*;
use crate::node::limits::DEDUP_IDS_MAX;

#[test]
fn leader_accepts_lower_proposal_ids_after_a_follower_restarts() {
    let mut net = Net::of(3);
    net.leader();
    let follower = net.follower();
    // In these tests, the first ID is derived from the number of starts.
    net.stop(follower);
    net.fixture(follower).starts = 10;
    net.start(follower);
    net.settle();
    for _ in 0..=DEDUP_IDS_MAX / 500 {
        for _ in 0..500 {
            net.put(follower, "k", "v");
        }
        net.until("their outcomes", |net| net.node(follower).pending_proposals() == 0);
    }
    net.stop(follower);
    net.fixture(follower).starts = 5;
    net.start(follower);
    net.settle();
    net.put_now(follower, "k", "new");
}

#[test]
fn proposal_ids_after_a_restart_are_above_all_used_ids() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    let mut last = 0;
    for _ in 0..3 {
        let id = net.put(follower, "k", "v");
        assert!(id > last);
        net.settle();
        net.run(100);
        last = id;
        // The bound in the store is enough, even without the log.
        let node = net.node(follower);
        assert!(node.applier.proposals() >= id);
        let recovered = Recovered::new((1, 1), 10, 1 << 20);
        assert!(recovered.first_id(&node.applier, 0) > id + 1_000);
        net.put_now(leader, "k", "v");
    }
}
