//! Tests that checksums detect entries that have different effects on two members.

use super::cluster::Net;
use super::*;
use crate::apply::envelope::Kind;
use crate::node::integrity::hash_check::HashCheck;
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, RequestOp, TxnRequest, request_op};

/// Corrupts member `odd` by giving it different data than the other members. Writes the (key, value) pair `wrong`
/// directly to its store, and the pair `right` to the other stores, bypassing Raft. All members end up at the same
/// revision.
pub(super) fn plant(net: &mut Net, odd: u64, right: (&str, &str), wrong: (&str, &str)) {
    for fixture in &mut net.members {
        let (key, value) = if fixture.id == odd { wrong } else { right };
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        let applier = &mut fixture.node().applier;
        applier
            .mvcc
            .put(&mut applier.store, &PutRequest { key, value, ..Default::default() })
            .unwrap();
        applier.commit().unwrap();
    }
}

pub(super) fn corrupt_members(net: &mut Net, at: u64) -> Vec<u64> {
    let alarms = net.node(at).applier.alarms.get(AlarmType::Corrupt as i32).alarms;
    alarms.iter().map(|alarm| alarm.member_id).collect()
}

/// Returns a transaction whose effect depends on the stored data. It puts key "a" if key "k" has the value "right", and
/// otherwise key "b".
pub(super) fn branching() -> TxnRequest {
    let put = |key: &'static str| {
        let put = PutRequest { key: key.into(), ..Default::default() };
        vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }]
    };
    let compare = Compare {
        target: CompareTarget::Value as i32,
        key: "k".into(),
        target_union: Some(TargetUnion::Value("right".into())),
        ..Default::default()
    };
    TxnRequest { compare: vec![compare], success: put("a"), failure: put("b") }
}

#[test]
fn corrupt_alarm_is_raised_soon_after_members_apply_an_entry_differently() {
    let delete = DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let cases = [
        (("k", "wrong"), Kind::Txn, branching().encode_to_vec()),
        (("other", "right"), Kind::DeleteRange, delete.encode_to_vec()),
        (("other", "right"), Kind::Put, put.encode_to_vec()),
    ];
    for ((wrong, kind, request), leads) in cases.iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut net, leader, follower) = Net::with_value("before", "v");
        let odd = if leads { leader } else { follower };
        plant(&mut net, odd, ("k", "right"), *wrong);
        net.run(2_000);
        assert_eq!(corrupt_members(&mut net, leader), [0_u64; 0], "no entry has touched it");
        net.node(follower).propose(*kind, request).unwrap();
        net.run(5_000);
        assert_eq!(corrupt_members(&mut net, leader), [odd], "{kind:?}");
    }
}

#[test]
fn checksum_mismatch_raises_the_corrupt_alarm_with_one_member_down() {
    let (mut net, leader, follower) = Net::with_value("before", "v");
    plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    net.stop(6 - leader - follower);
    net.node(leader).propose(Kind::Txn, &branching().encode_to_vec()).unwrap();
    net.run(5_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn follower_that_restarts_with_a_different_revision_raises_corrupt() {
    let (mut net, leader, follower) = Net::with_value("before", "v");
    let applier = &mut net.node(follower).applier;
    applier
        .mvcc
        .put(&mut applier.store, &PutRequest { key: "k".into(), ..Default::default() })
        .unwrap();
    applier.commit().unwrap();
    net.isolate(follower);
    net.node(follower).start_defragment();
    net.run(500);
    net.stop(follower);
    net.start(follower);
    net.heal();
    net.run(5_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn difference_that_is_gone_raises_no_further_alarm_after_a_quick_disarm() {
    let (mut net, leader, follower) = Net::with_value("before", "v");
    let put_directly = |net: &mut Net, id| {
        let (applier, put) =
            (&mut net.node(id).applier, PutRequest { key: "k".into(), ..Default::default() });
        applier.mvcc.put(&mut applier.store, &put).unwrap();
        applier.commit().unwrap();
    };
    put_directly(&mut net, follower);
    net.node(leader).propose(Kind::Alarm, &[]).unwrap();
    net.until("the alarm", |net| !corrupt_members(net, leader).is_empty());
    [leader, 6 - leader - follower].into_iter().for_each(|id| put_directly(&mut net, id));
    let disarm = crate::proto::etcdserverpb::alarm_request::AlarmAction::Deactivate;
    super::replacement::alarm(&mut net, leader, disarm, follower);
    net.run(5_000);
    assert_eq!(corrupt_members(&mut net, leader), [0_u64; 0]);
}

#[test]
fn diverged_members_are_detected_after_a_cluster_restart() {
    let (mut net, leader, follower) = Net::with_value("before", "v");
    plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    // Keep the leader from requesting checksums before the restart.
    net.node(leader).integrity.checksums.pause();
    net.node(leader).propose(Kind::Txn, &branching().encode_to_vec()).unwrap();
    net.run(200);
    (1..=3).for_each(|id| super::disasters::checkpoint(&mut net, id));
    (1..=3).for_each(|id| net.stop(id));
    (1..=3).for_each(|id| net.start(id));
    net.leader();
    net.run(5_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn restarts_snapshots_and_leader_changes_raise_no_false_corrupt_alarm() {
    let (mut net, ..) = Net::with_value("before", "v");
    for round in 0..6 {
        let away = round % 3 + 1;
        net.stop(away);
        let leader = net.leader();
        // In every second round the member misses so many entries that it needs a snapshot.
        for n in 0..20 + round % 2 * 300 {
            net.put(leader, &format!("k{}", n % 7), "v");
            net.step();
        }
        net.start(away);
        net.run(3_000);
        assert_eq!(corrupt_members(&mut net, away), [0_u64; 0]);
    }
}

#[test]
fn old_rule_removes_a_member_that_differs_from_the_majority() {
    crate::mutants::old_rules::set(&[crate::mutants::OldRule::MajorityIsRight]);
    for leads in [false, true] {
        let (mut net, leader, follower) = Net::with_value("before", "v");
        (1..=3).for_each(|id| net.node(id).enable_repairs());
        let (odd, sound) = if leads { (leader, follower) } else { (follower, leader) };
        plant(&mut net, odd, ("k", "right"), ("k", "wrong"));
        net.node(follower).propose(Kind::Txn, &branching().encode_to_vec()).unwrap();
        net.until("it has to join again", |net| net.node(odd).must_rejoin().is_some());
        assert!(net.node(sound).applier.spec().repair_of(odd).is_some());
        assert_eq!(corrupt_members(&mut net, sound), [0_u64; 0]);
    }
}

#[test]
fn differing_member_gets_the_corrupt_alarm_if_it_cannot_be_repaired() {
    for has_majority in [false, true] {
        let (mut net, leader, follower) = Net::with_value("before", "v");
        net.node(leader).enable_repairs();
        plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
        // Either the member has repairs turned off, or nobody confirms the leader's data.
        if !has_majority {
            net.node(follower).enable_repairs();
            net.stop(6 - leader - follower);
        }
        net.node(leader).propose(Kind::Txn, &branching().encode_to_vec()).unwrap();
        net.run(8_000);
        assert_eq!(corrupt_members(&mut net, leader), [follower]);
        assert_eq!(net.node(leader).applier.cluster.members().len(), 3);
    }
}

#[test]
fn periodic_hashes_find_a_wrong_member_while_another_one_is_down() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.run(10_000);
    plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    net.stop(6 - leader - follower);
    // The interval is shorter than the wait for the silent member.
    let now_ms = net.fixture(leader).now_ms;
    net.node(leader).integrity.hash_check = HashCheck::new(Some(2_000), now_ms, 1);
    net.run(12_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn hashes_are_compared_although_they_take_longer_than_the_request_timeout() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    for _ in 0..20 {
        net.fixture(leader).puts(500);
        net.put_now(leader, "k", "v");
    }
    net.run(10_000);
    plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    // Each step of 10 ms hashes 512 versions.
    net.node(leader).options.patience_ms = 100;
    let now_ms = net.fixture(leader).now_ms;
    net.node(leader).integrity.hash_check = HashCheck::new(Some(2_000), now_ms, 1);
    net.run(5_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}
