//! A member publishes its name and client URLs after each start.

use super::cluster::Net;

/// The import of `822dbac` can lose what the other members have published.
#[test]
fn restarted_member_corrects_its_record_in_the_list_of_another() {
    let mut net = Net::of(3);
    let (leader, follower) = (net.leader(), net.follower());
    net.until("it has published its name", |net| net.node(follower).is_ready());
    net.settle();
    let complete = net.node(leader).applier.cluster.clone();
    net.node(leader).applier.cluster.member_mut(follower).unwrap().name.clear();
    net.stop(follower);
    net.start(follower);
    net.run(3_000);
    assert_eq!(net.node(leader).applier.cluster, complete);
    let applied = net.node(leader).applier.applied_index();
    net.run(5_000);
    assert_eq!(net.node(leader).applier.applied_index(), applied, "it is published only once");
}

#[test]
fn restarted_member_publishes_again_if_its_proposal_is_lost() {
    let mut net = Net::of(3);
    let (leader, follower) = (net.leader(), net.follower());
    net.run(3_000);
    net.stop(follower);
    net.cut.extend([(follower, leader)]);
    net.start(follower);
    net.run(20_000);
    assert!(net.node(follower).is_ready() && !net.node(follower).has_applied_own());
    net.heal();
    net.run(10_000);
    assert!(net.node(follower).has_applied_own());
}
