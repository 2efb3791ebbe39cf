//! Membership changes that would put the quorum at risk.

use super::cluster::{Net, newcomer};
use super::*;
use crate::membership::Change;

/// Stops the `lost` members, and tells member `from` that they are unreachable.
fn lose(net: &mut Net, from: u64, lost: &[u64]) {
    for id in lost {
        net.stop(*id);
        net.node(from).unreachable(NodeId(*id));
    }
}

#[test]
fn member_add_and_remove_follow_etcds_quorum_rules() {
    // Voters, how many of them are down, whether a member may be added, and whether a live one may be removed. One
    // that is down may always be removed.
    let unhealthy = || Err("Unhealthy".to_owned());
    for (voters, down, add, remove_live) in [
        (1, 0, Ok(()), None),
        (2, 0, Ok(()), Some(Ok(()))),
        (3, 0, Ok(()), Some(Ok(()))),
        (3, 1, unhealthy(), Some(unhealthy())),
        (4, 1, Ok(()), Some(Ok(()))),
        (5, 1, Ok(()), Some(Ok(()))),
        (5, 2, unhealthy(), Some(unhealthy())),
    ] {
        for is_learner in [false, true] {
            let mut net = Net::of(voters);
            let leader = net.leader();
            net.settle();
            net.run(6_000);
            let others: Vec<u64> = (1..=voters).filter(|id| *id != leader).collect();
            let (lost, live) = others.split_at(down);
            lose(&mut net, leader, lost);
            let what = format!("{down} of {voters} are down, learner: {is_learner}");
            if is_learner || remove_live.is_none() {
                let change = Change::Add(newcomer(9, is_learner));
                assert_eq!(net.change(leader, change), add, "{what}");
            } else {
                let change = Change::Remove(live[0]);
                assert_eq!(
                    net.change(leader, change).err(),
                    remove_live.clone().unwrap().err(),
                    "{what}"
                );
                if let Some(id) = lost.first() {
                    assert_eq!(net.change(leader, Change::Remove(*id)), Ok(()), "{what}");
                }
            }
        }
    }
}

#[test]
fn leader_accepts_a_membership_change_right_after_its_election() {
    for (down, expected) in [(0, Ok(())), (1, Err("Unhealthy".to_owned()))] {
        let mut net = Net::of(3);
        let leader = net.leader();
        net.settle();
        let follower = net.follower();
        lose(&mut net, leader, &[follower][..down]);
        assert!(net.node(leader).now_ms() < 5_000);
        assert_eq!(net.change(leader, Change::Add(newcomer(9, true))), expected);
    }
}

#[test]
fn recently_reconnected_member_does_not_count_as_healthy() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.run(6_000);
    net.node(leader).unreachable(NodeId(follower));
    net.run(1_000);
    let change = Change::Add(newcomer(9, true));
    assert_eq!(net.change(leader, change.clone()), Err("Unhealthy".to_owned()));
    net.run(5_000);
    assert_eq!(net.change(leader, change), Ok(()));
}

#[test]
fn isolated_member_detects_that_it_has_no_quorum() {
    let mut net = Net::of(3);
    let leader = net.leader();
    assert!((1..=3).all(|id| !net.node(id).is_cut_off()));
    net.isolate(leader);
    net.until("it notices", |net| net.node(leader).is_cut_off());
    net.leader();
    assert!((1..=3).all(|id| net.node(id).is_cut_off() == (id == leader)));
}

#[test]
fn pending_member_add_fails_without_quorum() {
    let mut net = Net::of(5);
    let leader = net.leader();
    net.settle();
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    let asked = others[0];
    lose(&mut net, asked, &[leader, others[1], others[2]]);
    assert!(!net.node(asked).is_cut_off(), "two others may be about to elect a leader");
    let change = Change::Add(newcomer(9, true));
    assert_eq!(net.change(asked, change), Err("Unhealthy".to_owned()));
}

#[test]
fn member_names_the_missing_voters_only_after_a_while_without_a_majority() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let other = 6 - leader - follower;
    net.stop(other);
    net.run(15_000);
    assert_eq!(net.node(follower).missing_majority(), None);
    net.stop(leader);
    net.run(5_000);
    assert_eq!(net.node(follower).missing_majority(), None);
    net.run(10_000);
    let missing = vec![leader.min(other), leader.max(other)];
    assert_eq!(net.node(follower).missing_majority(), Some(missing));
}
