//! The leader ends: how soon there is another one, and what becomes of the requests that were on their way to it.

use super::cluster::Net;

fn revision(net: &mut Net, id: u64) -> i64 {
    net.node(id).applier.mvcc.current_revision()
}

#[test]
fn a_write_takes_effect_once_wherever_the_leader_ends() {
    for steps in 0..8 {
        let (mut net, leader, follower) = Net::with_value("k", "old");
        let before = revision(&mut net, follower);
        let id = net.put(follower, "k", "new");
        (0..steps).for_each(|_| net.step());
        net.stop(leader);
        net.until("the outcome", |net| net.outcome(follower, id).is_some_and(|r| r.is_ok()));
        net.start(leader);
        net.run(8_000);
        assert_eq!(revision(&mut net, leader), before + 1, "after {steps} steps");
    }
}

#[test]
fn a_write_is_not_made_again_if_a_received_state_may_contain_it() {
    let (mut net, leader, follower) = Net::with_value("k", "old");
    net.members.iter_mut().for_each(|bed| bed.reads_log = false);
    let third = 6 - leader - follower;
    net.put(follower, "k", "new");
    net.step();
    net.isolate(follower);
    net.node(leader).transfer_leadership(crate::raft::NodeId(third)).unwrap();
    net.until("another leader", |net| net.find_leader() == Some(third));
    (0..20).for_each(|_| {
        (0..50).for_each(|_| _ = net.put(third, "k", "newer"));
        net.run(50);
    });
    net.heal();
    net.until("a state", |net| net.node(follower).snapshot_counts().received == 1);
    assert_eq!(net.node(follower).pending_proposals(), 1);
    net.run(8_000);
    assert_eq!(net.bed(follower).get("k", 0).as_deref(), Some("newer"));
}
