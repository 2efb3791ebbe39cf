//! Tests that a repair loses no store that may show the data of another member to be wrong.

use super::checksums::{branching, corrupt_members, plant};
use super::cluster::Net;
use super::disasters::checkpoint;
use super::replacement::{
    alarm, cluster, damage, fill, link, receive_store, restart, start_without_store,
    until_receiving,
};
use super::*;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;

/// Replaces the damaged store of the member `id`, and starts it again as `Life::open` does. Returns whether it has kept
/// the old store.
fn repair(net: &mut Net, id: u64) -> bool {
    link(net, id);
    damage(net, id);
    let is_kept = receive_store(net, id);
    restart(net, id);
    net.node(id).note_received_store();
    net.run(500);
    is_kept
}

#[test]
fn lagging_member_keeps_its_store_if_another_one_is_an_uncompared_copy() {
    let (mut net, leader, follower, other) = cluster();
    link(&mut net, follower);
    net.isolate(follower);
    net.node(other).note_received_store();
    net.run(11_000);
    fill(&mut net, leader, 60);
    checkpoint(&mut net, leader);
    net.heal();
    until_receiving(&mut net, follower);
    assert!(net.node(follower).keeps_replaced_store());
}

#[test]
fn lagging_member_raises_an_alarm_if_its_store_contradicts_the_snapshot() {
    let others = [(true, true), (true, false), (false, false)];
    for (value, (is_linked, is_copy)) in
        others.iter().flat_map(|it| [("right", *it), ("wrong", *it)])
    {
        let (mut net, leader, follower, other) = cluster();
        // No checksum shows the difference, as after a restart of the others.
        plant(&mut net, follower, ("k", value), ("k", "right"));
        net.isolate(follower);
        // Without a link, the other member does not count as running.
        if is_linked {
            link(&mut net, follower);
        }
        if is_copy {
            net.node(other).note_received_store();
        }
        net.run(11_000);
        fill(&mut net, leader, 60);
        checkpoint(&mut net, leader);
        net.heal();
        net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
        net.run(8_000);
        let alarms = net.node(leader).applier.alarms.all();
        let alarms: Vec<_> = alarms.iter().map(|it| (it.member_id, it.alarm)).collect();
        let expected = (value == "wrong").then_some((follower, crate::autopilot::SPLIT_ALARM));
        assert_eq!(alarms, Vec::from_iter(expected), "{is_linked} {is_copy}");
    }
}

#[test]
fn lagging_member_compares_its_store_also_beside_an_earlier_release() {
    let (mut net, leader, follower, other) = cluster();
    plant(&mut net, follower, ("k", "wrong"), ("k", "right"));
    net.isolate(follower);
    link(&mut net, follower);
    net.node(follower).note_release(NodeId(other), true);
    net.run(11_000);
    fill(&mut net, leader, 60);
    assert!(
        !is_alarmed_by_snapshot(&mut net, leader, follower),
        "an earlier release knows no such alarm"
    );
    net.node(follower).note_release(NodeId(other), false);
    net.run(3_000);
    assert_eq!(net.node(leader).applier.alarms.get(crate::autopilot::SPLIT_ALARM).alarms.len(), 1);
}

#[test]
fn snapshot_of_a_founder_without_a_history_is_refused_if_it_contradicts_the_store() {
    for (value, is_refused) in [("right", false), ("other", true)] {
        let (mut net, leader, follower, _) = cluster();
        plant(&mut net, follower, ("k", value), ("k", "right"));
        net.isolate(follower);
        // To this member, the leader is a founder of an earlier release that it has never seen running.
        let node = net.node(follower);
        let founder = node.applier.cluster.member_mut(leader).unwrap();
        (founder.name, founder.client_urls) = ("founder".to_owned(), Vec::new());
        node.note_release(NodeId(leader), true);
        net.run(11_000);
        fill(&mut net, leader, 60);
        checkpoint(&mut net, leader);
        net.heal();
        net.until("the end of a transfer", |net| {
            let counts = net.node(follower).snapshot_counts();
            counts.received + counts.receive_failed > 0
        });
        let node = net.node(follower);
        assert_eq!(node.snapshot_counts().received == 0, is_refused);
        assert_eq!(node.other_histories().any(|(id, _)| id.0 == leader), is_refused);
    }
}

/// Lets the isolated `follower` get a snapshot, and returns whether it has raised the alarm of type 4. No checksum shows a
/// difference, as after a restart of the others.
fn is_alarmed_by_snapshot(net: &mut Net, leader: u64, follower: u64) -> bool {
    net.node(leader).integrity.checksums.pause();
    checkpoint(net, leader);
    net.heal();
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    net.run(3_000);
    let alarms = net.node(leader).applier.alarms.get(crate::autopilot::SPLIT_ALARM).alarms;
    alarms.iter().any(|it| it.member_id == follower)
}

#[test]
fn lagging_member_raises_an_alarm_if_a_later_snapshot_has_a_lower_revision() {
    for is_wrong in [false, true] {
        let (mut net, leader, follower, _) = cluster();
        net.run(10_000);
        link(&mut net, follower);
        net.isolate(follower);
        if is_wrong {
            let applier = &mut net.node(follower).applier;
            let put = PutRequest { key: "k".into(), ..Default::default() };
            applier.mvcc.put(&mut applier.store, &put).unwrap();
            applier.commit().unwrap();
        }
        net.run(11_000);
        let key = "x".repeat(2_500).into();
        let nothing = crate::proto::etcdserverpb::DeleteRangeRequest { key, ..Default::default() };
        for _ in 0..60 {
            (0..10).for_each(|_| {
                _ = net.node(leader).propose(Kind::DeleteRange, &nothing.encode_to_vec())
            });
            net.step();
        }
        net.run(200);
        assert_eq!(is_alarmed_by_snapshot(&mut net, leader, follower), is_wrong);
    }
}

#[test]
fn damaged_store_stays_and_raises_corrupt_if_it_contradicts_its_only_source() {
    let (mut net, leader, follower, other) = cluster();
    net.run(10_000);
    plant(&mut net, follower, ("k", "wrong"), ("k", "right"));
    net.stop(other);
    damage(&mut net, follower);
    net.until("the alarm", |net| net.node(leader).applier.alarms.is_corrupt_without_checksum());
    net.run(8_000);
    assert!(!net.node(follower).has_replaced_store());
    assert_eq!(net.fixture(follower).get("k", 0).as_deref(), Some("right"));
    net.node(follower).request_store_replacement(NodeId(leader)).unwrap();
    assert!(receive_store(&mut net, follower));
}

#[test]
fn damaged_store_stays_and_raises_corrupt_if_it_has_just_decided_a_write_differently() {
    for has_store in [true, false] {
        let (mut net, leader, follower, _) = cluster();
        net.run(10_000);
        (1..=3).for_each(|id| link(&mut net, id));
        net.node(leader).integrity.checksums.pause();
        plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
        net.node(follower).propose(Kind::Txn, &branching().encode_to_vec()).unwrap();
        net.run(300);
        if has_store {
            damage(&mut net, follower);
        } else {
            let effects = net.node(follower).last_effects();
            start_without_store(&mut net, follower).unwrap();
            net.node(follower).inherit_effects(effects);
        }
        net.run(8_000);
        assert!(!net.node(follower).has_replaced_store());
        assert!(net.node(leader).applier.alarms.is_raised_without_checksum(follower));
    }
}

#[test]
fn damaged_store_is_kept_if_no_peer_remembers_its_last_effects() {
    for is_remembered in [true, false] {
        let (mut net, leader, follower, other) = cluster();
        net.run(10_000);
        let effects = net.node(follower).last_effects();
        net.put_now(leader, "k", "v");
        for id in [leader, other].into_iter().filter(|_| !is_remembered) {
            net.settle();
            checkpoint(&mut net, id);
            restart(&mut net, id);
        }
        net.run(3_000);
        start_without_store(&mut net, follower).unwrap();
        net.node(follower).inherit_effects(effects);
        link(&mut net, follower);
        assert_eq!(receive_store(&mut net, follower), !is_remembered);
    }
}

#[test]
fn store_that_does_not_open_is_kept_because_its_last_effects_are_unknown() {
    let (mut net, _, follower, _) = cluster();
    net.run(10_000);
    start_without_store(&mut net, follower).unwrap();
    net.node(follower).inherit_effects(None);
    link(&mut net, follower);
    assert!(receive_store(&mut net, follower));
}

#[test]
fn damaged_store_is_kept_if_a_snapshot_from_raft_replaces_it() {
    for is_damaged in [false, true] {
        let (mut net, leader, follower, _) = cluster();
        link(&mut net, follower);
        net.isolate(follower);
        net.run(11_000);
        fill(&mut net, leader, 60);
        checkpoint(&mut net, leader);
        net.heal();
        until_receiving(&mut net, follower);
        if is_damaged {
            damage(&mut net, follower);
        }
        assert_eq!(net.node(follower).keeps_replaced_store(), is_damaged);
    }
}

#[test]
fn uncompared_copy_is_not_kept_when_it_is_damaged_in_turn() {
    let (mut net, _, follower, other) = cluster();
    net.stop(other);
    net.node(follower).note_received_store();
    assert!(!repair(&mut net, follower));
}

#[test]
fn copy_of_a_wrong_store_raises_corrupt() {
    let (mut net, leader, follower, other) = cluster();
    net.run(10_000);
    plant(&mut net, other, ("k", "right"), ("k", "wrong"));
    repair(&mut net, follower);
    net.until("the alarm", |net| !corrupt_members(net, leader).is_empty());
}

/// Gives the victim's entry in the key index a wrong version, under valid checksums.
fn falsify_index(net: &mut Net, id: u64) {
    let applier = &mut net.node(id).applier;
    let mut cursor = applier.store.view().cursor(store::Tree(0));
    assert!(cursor.seek(b"victim").unwrap());
    let (key, mut meta) = (cursor.key().to_vec(), cursor.value().unwrap().to_vec());
    drop(cursor);
    meta[2] ^= 2;
    applier.store.put(store::Tree(0), &key, &meta, true).unwrap();
    applier.commit().unwrap();
}

#[test]
fn lagging_member_applies_its_last_entries_before_it_compares_them_with_a_snapshot() {
    use crate::proto::etcdserverpb::{Compare, compare::TargetUnion};
    for is_wrong in [false, true] {
        let (mut net, leader, follower, _) = cluster();
        net.run(10_000);
        link(&mut net, follower);
        let (mut txn, target_union) = (branching(), Some(TargetUnion::Version(1)));
        txn.compare = vec![Compare { key: "victim".into(), target_union, ..Compare::default() }];
        let index = net.node(leader).raft.last_index().0 + 1;
        net.node(leader).propose(Kind::Txn, &txn.encode_to_vec()).unwrap();
        net.until("the entry", |net| net.node(follower).raft.last_index().0 == index);
        net.isolate(follower);
        net.run(11_000);
        assert!(net.node(follower).applier.applied_index() < index);
        fill(&mut net, leader, 60);
        if is_wrong {
            falsify_index(&mut net, follower);
        }
        assert_eq!(is_alarmed_by_snapshot(&mut net, leader, follower), is_wrong);
    }
}

#[test]
fn wrong_index_raises_corrupt_on_a_copy_and_its_source_and_waits_for_a_person() {
    let (mut net, leader, follower, other) = cluster();
    falsify_index(&mut net, other);
    repair(&mut net, follower);
    link(&mut net, follower);
    link(&mut net, other);
    net.until("two alarms", |net| corrupt_members(net, leader).len() == 2);
    net.run(8_000);
    assert!(net.node(leader).applier.alarms.is_corrupt_without_checksum());
    assert!(!net.node(follower).has_replaced_store() && !net.node(other).has_replaced_store());
    net.node(other).request_store_replacement(NodeId(leader)).unwrap();
    assert!(receive_store(&mut net, other), "it may have decided writes that the others lack");
}

#[test]
fn replacing_the_member_with_the_last_second_opinion_raises_an_alarm() {
    use crate::autopilot::{Former, Report, SPLIT_ALARM, State, Waiting};
    for (has_copy, is_compared) in [(false, false), (true, false), (true, true)] {
        let (mut net, leader, follower, other) = cluster();
        if has_copy {
            net.node(other).note_received_store();
        }
        net.run(if is_compared { 8_000 } else { 300 });
        net.stop(follower);
        net.run(3_000);
        let now_ms = net.at_current_time(leader).now_ms;
        let (node, peer_urls) = (net.node(leader), super::cluster::member(follower).peer_urls);
        let former = Some(Former { id: follower, is_damaged: true, ..Former::default() });
        let state = State::Waiting(Waiting { former, has_data: true, ..Waiting::default() });
        node.note_reached(&peer_urls[0], 7);
        node.receive_report(
            Report { id: 7, peer_urls, state, ..Report::of_command(0, None) },
            now_ms,
        );
        net.until("a repair", |net| net.node(leader).applier.spec().repair_of(follower).is_some());
        assert!(!net.node(leader).has_split_alarm(), "the member may still come back");
        net.until("its removal", |net| net.node(leader).applier.cluster.is_removed(follower));
        let alarms = net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms;
        assert_eq!(!alarms.is_empty(), has_copy && !is_compared, "{has_copy} {is_compared}");
    }
}

#[test]
fn request_for_a_successor_ends_when_its_member_resumes() {
    use crate::autopilot::{Former, Report, State, Waiting};
    let (mut net, leader, follower, _) = cluster();
    let now_ms = net.at_current_time(leader).now_ms;
    let (node, peer_urls) = (net.node(leader), super::cluster::member(follower).peer_urls);
    let former = Some(Former { id: follower, is_damaged: true, ..Former::default() });
    let state = State::Waiting(Waiting { former, has_data: true, ..Waiting::default() });
    node.note_reached(&peer_urls[0], 7);
    node.receive_report(Report { id: 7, peer_urls, state, ..Report::of_command(0, None) }, now_ms);
    net.run(300);
    net.stop(follower);
    net.run(5_000);
    assert!(net.node(leader).applier.spec().repair_of(follower).is_none());
}

/// Stops the member `id`, and lets a successor at another address ask for its place until the leader has removed it.
fn replace_at_new_address(net: &mut Net, leader: u64, id: u64, has_data: bool) {
    use crate::autopilot::{Former, Report, State, Waiting};
    net.stop(id);
    net.node(leader).manage_members(3, super::cluster::member(leader).peer_urls);
    let former = Some(Former { id, is_damaged: true, ..Former::default() });
    let state = State::Waiting(Waiting { former, has_data, ..Waiting::default() });
    let peer_urls = vec!["http://elsewhere".to_owned()];
    let report = Report { id: 7, peer_urls, state, ..Report::of_command(0, None) };
    for _ in 0..70 {
        let now_ms = net.at_current_time(leader).now_ms;
        net.node(leader).receive_report(report.clone(), now_ms);
        net.run(1_000);
    }
    assert!(net.node(leader).applier.cluster.is_removed(id));
}

#[test]
fn replacing_that_member_at_a_new_address_raises_an_alarm_even_if_it_is_empty() {
    for (has_copy, has_data) in [(false, false), (true, false), (true, true)] {
        let (mut net, leader, follower, other) = cluster();
        if has_copy {
            net.node(other).note_received_store();
        }
        net.run(300);
        replace_at_new_address(&mut net, leader, follower, has_data);
        assert_eq!(net.node(leader).has_split_alarm(), has_copy);
    }
}

#[test]
fn empty_successor_raises_an_alarm_if_its_member_was_not_compared_after_a_difference() {
    for is_compared in [false, true] {
        let (mut net, leader, follower, _) = cluster();
        if !is_compared {
            net.isolate(follower);
        }
        alarm(&mut net, leader, AlarmAction::Activate, follower);
        alarm(&mut net, leader, AlarmAction::Deactivate, follower);
        net.run(5_000);
        replace_at_new_address(&mut net, leader, follower, false);
        assert_eq!(net.node(leader).has_split_alarm(), !is_compared);
    }
}

#[test]
fn damaged_store_is_kept_while_the_other_two_are_uncompared_copies_of_each_other() {
    for (waited_ms, is_kept) in [(0, true), (70_000, false)] {
        let (mut net, _, follower, other) = cluster();
        assert!(!repair(&mut net, follower));
        net.run(waited_ms);
        assert_eq!(repair(&mut net, other), is_kept);
    }
}

#[test]
fn uncompared_leader_raises_corrupt_if_the_only_other_member_has_no_store() {
    for is_compared in [false, true] {
        let (mut net, leader, follower, other) = cluster();
        net.isolate(follower);
        alarm(&mut net, leader, AlarmAction::Activate, follower);
        alarm(&mut net, leader, AlarmAction::Deactivate, follower);
        net.run(8_000);
        if !is_compared {
            net.stop(other);
        }
        start_without_store(&mut net, leader).unwrap();
        net.heal();
        net.run(15_000);
        assert!(!net.node(leader).has_replaced_store());
        assert_eq!(corrupt_members(&mut net, follower).is_empty(), is_compared);
    }
}

#[test]
fn learner_is_promoted_after_the_comparison_unless_a_voter_is_down() {
    for is_down in [false, true] {
        let (mut net, leader, follower, _) = cluster();
        net.change(leader, crate::membership::Change::Add(super::cluster::newcomer(4, true)))
            .unwrap();
        net.join(4);
        net.run(8_000);
        if is_down {
            net.stop(follower);
            net.run(2_000);
        }
        net.node(4).note_received_store();
        net.until("the status", |net| {
            net.node(leader).status_of(NodeId(4)).is_some_and(|it| it.store.uncompared.is_some())
        });
        net.node(leader).manage_members(4, super::cluster::member(leader).peer_urls);
        let mut spec = net.node(leader).applier.spec().clone();
        spec.size = 4;
        net.node(leader).raft.propose(crate::apply::spec::entry(&spec).into()).unwrap();
        net.until("the promotion", |net| {
            net.node(leader).applier.cluster.voters().any(|it| it.id == 4)
        });
        assert_eq!(net.node(4).independent_store_id().is_none(), is_down);
    }
}

#[test]
fn only_a_successor_is_compared_without_a_delay_in_a_cluster_with_etcds_flags() {
    use super::cluster::{member, newcomer};
    let [ordinary_ms, successor_ms] = [false, true].map(|is_successor| {
        let (mut net, leader, ..) = cluster();
        net.change(leader, crate::membership::Change::Add(newcomer(4, true))).unwrap();
        net.join(4);
        net.run(8_000);
        net.node(4).note_received_store();
        net.run(200);
        if is_successor {
            let mut spec = net.node(leader).applier.spec().clone();
            spec.repairs.push(crate::autopilot::Repair { old: member(9), new: 4, unix_ms: 0 });
            net.node(leader).raft.propose(crate::apply::spec::entry(&spec).into()).unwrap();
        }
        let began_ms = net.node(4).now_ms;
        net.until("the comparison", |net| net.node(4).independent_store_id().is_some());
        net.node(4).now_ms - began_ms
    });
    let saved_ms = crate::node::limits::HASH_EXTRA_CHECK_DELAY_MS / 2;
    assert!(successor_ms + saved_ms < ordinary_ms, "{successor_ms} and {ordinary_ms}");
}

#[test]
fn copy_of_a_learner_counts_as_compared_only_with_its_own_hash() {
    let (mut net, leader, ..) = cluster();
    net.change(leader, crate::membership::Change::Add(super::cluster::newcomer(4, true))).unwrap();
    net.join(4);
    net.run(8_000);
    net.node(4).note_received_store();
    net.run(500);
    net.isolate(4);
    net.run(20_000);
    net.heal();
    net.run(1_000);
    assert!(net.node(4).independent_store_id().is_none());
    net.until("the comparison", |net| net.node(4).independent_store_id().is_some());
}

#[test]
fn hash_of_a_replaced_store_raises_no_alarm() {
    for is_replaced in [false, true] {
        let (mut net, leader, follower, other) = cluster();
        net.run(10_000);
        plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
        // The round stays open, because it waits for this member.
        net.stop(other);
        let now_ms = net.at_current_time(leader).now_ms;
        net.node(leader).integrity.hash_check.expedite(now_ms);
        net.run(4_000);
        if is_replaced {
            net.node(follower).note_received_store();
        }
        let timeout_ms = net.node(leader).options.patience_ms;
        net.run(timeout_ms);
        assert_eq!(corrupt_members(&mut net, leader).is_empty(), is_replaced);
    }
}
