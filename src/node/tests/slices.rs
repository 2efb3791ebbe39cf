//! Entries that take many turns.

use super::cluster::Net;
use super::leases::{grant, lease_response};
use super::*;
use crate::lease::LeaseId;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Each turn deletes a leaf or two.
const SMALL: Slices = Slices { cost: 50_000, ..APPLY_SLICES };

/// Proposes puts of `count` keys that begin with `k`.
fn propose_keys(node: &mut Node, count: usize, lease: i64) -> u64 {
    let put =
        |n| PutRequest { key: format!("k{n:04}{:200}", "").into(), lease, ..Default::default() };
    let ops = (0..count).map(|n| RequestOp { request: Some(Request::RequestPut(put(n))) });
    let txn = TxnRequest { success: ops.collect(), ..Default::default() };
    node.propose(Kind::Txn, &txn.encode_to_vec()).unwrap()
}

/// Returns a member that has begun to delete 4,000 keys.
fn deleting(spill_bytes: u64) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.settle();
    propose_keys(fixture.node(), 4_000, 0);
    (0..3).for_each(|_| fixture.settle());
    fixture.node().set_slices(SMALL);
    fixture.node().set_spill_bytes(spill_bytes);
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    fixture.node().propose(Kind::DeleteRange, &delete.encode_to_vec()).unwrap();
    fixture.settle();
    assert!(fixture.node().applier.store.is_suspended());
    fixture
}

#[test]
fn long_deletion_is_invisible_until_its_end_and_keeps_few_dirty_pages() {
    let (mut fixture, mut turns) = (deleting(256 << 10), 0);
    while fixture.node().applier.store.is_suspended() {
        assert_eq!(fixture.node().applier.key_count().unwrap(), 4_000);
        fixture.turn();
        while fixture.drive_one(Queue::Store, u64::MAX) {}
        let dirty_bytes = fixture.node().applier.store.dirty_bytes();
        // A checkpoint may have to end before the first spill.
        assert!(turns == 0 || dirty_bytes < 800 << 10, "{dirty_bytes} bytes after {turns} turns");
        // The scrubber must not take a spilled page for an outdated one.
        fixture.node().applier.store.check_paths(0..u32::MAX, store::Uncached::Wait).unwrap();
        turns += 1;
    }
    assert!(turns > 20, "{turns}");
    assert_eq!(fixture.node().applier.key_count().unwrap(), 0);
    fixture.node().applier.store.check().unwrap();
}

#[test]
fn spilled_pages_that_change_again_do_not_grow_the_file() {
    let mut fixture = deleting(0);
    let store = &mut fixture.node.as_mut().unwrap().applier.store;
    let mut extents = Vec::new();
    for round in 0..20_u8 {
        fixture.disks.store.run(store);
        store.resume();
        store.put(store::Tree(0), b"again", &[round], false).unwrap();
        store.suspend();
        store.begin_spill();
        extents.push(store.extent_bytes());
    }
    assert_eq!(extents[5], extents[19]);
}

#[test]
fn crash_during_a_long_deletion_loses_nothing() {
    for turns in [1, 7, 20] {
        let mut fixture = deleting(64 << 10);
        for _ in 0..turns {
            fixture.turn();
            (0..3).for_each(|_| fixture.store_op());
        }
        assert!(fixture.node().applier.store.is_suspended());
        fixture.crash(&mut Random::new(turns));
        (0..3).for_each(|_| fixture.settle());
        assert_eq!(fixture.node().applier.key_count().unwrap(), 0);
        assert_eq!(fixture.node().applier.mvcc.current_revision(), 3);
        assert!(fixture.get(&format!("k0007{:200}", ""), 2).is_some());
    }
}

#[test]
fn other_leases_are_renewed_during_a_long_revocation() {
    let mut net = Net::of(3);
    let (leader, follower) = (net.leader(), net.follower());
    [1, 2].into_iter().for_each(|lease| grant(&mut net, leader, lease, 60));
    let id = propose_keys(net.node(leader), 4_000, 1);
    net.until("the keys", |net| net.outcome(leader, id).is_some());
    net.node(leader).set_slices(SMALL);
    let revoke = LeaseRevokeRequest { id: 1 }.encode_to_vec();
    net.node(leader).propose(Kind::LeaseRevoke, &revoke).unwrap();
    net.until("a slice", |net| net.node(leader).applier.store.is_suspended());
    let grant = LeaseGrantRequest { id: 4, ttl: 60 }.encode_to_vec();
    net.node(leader).propose(Kind::LeaseGrant, &grant).unwrap();
    net.until("the grant", |net| net.node(leader).unapplied() == 2);
    let [revoked, other, missing, granted] =
        [1, 2, 3, 4].map(|lease| net.node(follower).renew_lease(LeaseId(lease)));
    assert_eq!(lease_response(&mut net, follower, missing), LeaseResponse::Renewed { ttl_s: 0 });
    assert_eq!(lease_response(&mut net, follower, other), LeaseResponse::Renewed { ttl_s: 60 });
    assert!(net.node(leader).applier.store.is_suspended());
    assert_eq!(lease_response(&mut net, follower, revoked), LeaseResponse::Renewed { ttl_s: 0 });
    assert_eq!(lease_response(&mut net, follower, granted), LeaseResponse::Renewed { ttl_s: 60 });
    net.settle();
    net.common_digest();
}

#[test]
fn leases_are_renewed_during_a_backlog_of_short_entries() {
    let mut net = Net::of(3);
    let (leader, follower) = (net.leader(), net.follower());
    grant(&mut net, leader, 1, 60);
    let id = propose_keys(net.node(leader), 4_000, 0);
    net.until("the keys", |net| net.outcome(leader, id).is_some());
    let (key, range_end) = ("k".into(), "l".into());
    let list = RangeRequest { key, range_end, min_mod_revision: 1 << 40, ..Default::default() };
    let success = vec![RequestOp { request: Some(Request::RequestRange(list)) }];
    let txn = TxnRequest { success, ..Default::default() }.encode_to_vec();
    net.node(leader).options.pending_max = 2_000;
    (0..1_000).for_each(|_| _ = net.node(leader).propose(Kind::Txn, &txn).unwrap());
    net.until("a backlog", |net| net.node(leader).unapplied() > 900);
    let renewal = net.node(follower).renew_lease(LeaseId(1));
    assert_eq!(lease_response(&mut net, follower, renewal), LeaseResponse::Renewed { ttl_s: 60 });
    assert!(net.node(leader).unapplied() > 500);
}

#[test]
fn polls_cover_the_entries_of_a_leader_that_has_not_applied_its_own_removal() {
    let mut net = Net::of(3);
    let (leader, follower) = (net.leader(), net.follower());
    let id = propose_keys(net.node(leader), 4_000, 0);
    net.until("the keys", |net| net.outcome(leader, id).is_some());
    net.node(leader).set_slices(SMALL);
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    net.node(leader).propose(Kind::DeleteRange, &delete.encode_to_vec()).unwrap();
    net.node(leader).propose_change(crate::membership::Change::Remove(leader)).unwrap();
    net.until("the removal", |net| net.node(follower).applier.cluster.is_removed(leader));
    net.node(follower).set_slices(SMALL);
    propose_keys(net.node(leader), 4_000, 0);
    net.until("a slice", |net| net.node(follower).applier.store.is_suspended());
    let node = net.node(follower);
    assert_eq!(node.highest_known_index(), node.applier.applied_index() + 1);
}

#[test]
fn poll_does_not_count_if_it_has_missed_a_new_member() {
    for adds in [false, true] {
        let mut net = Net::of(3);
        let (leader, follower) = (net.leader(), net.follower());
        net.put_now(follower, "k", "v");
        let read = net.node(follower).read();
        assert!(!net.node(follower).has_applied_all_known(read));
        let polls = net.node(follower).messages.iter().filter_map(|(to, message)| {
            let ExtraMessage::Poll { context } = ExtraMessage::unwrap(message)? else {
                return None;
            };
            Some((*to, context))
        });
        let polls = Vec::from_iter(polls);
        if adds {
            net.run(6_000);
            let add = crate::membership::Change::Add(super::cluster::newcomer(4, true));
            assert_eq!(net.change(leader, add), Ok(()));
        }
        net.settle();
        let node = net.node(follower);
        let index = node.applier.applied_index();
        polls.into_iter().for_each(|(from, context)| node.handle_applied(from, context, index));
        assert_eq!(node.has_applied_all_known(read), !adds);
    }
}
