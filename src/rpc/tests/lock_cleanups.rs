//! The deletion of the keys that waiting Lock calls leave behind.

use prost::Message;

use super::fixture::{Fixture, Peer, frame};
use super::flood::{Flood, GRANT, TXN, get, op, put};
use super::floods::stall_checkpoint;
use super::trio::Trio;
use crate::apply::Notice;
use crate::apply::envelope::{self, Kind};
use crate::auth::Kind::RoleAdd;
use crate::mvcc::Interval;
use crate::node::{Node, PeerMessage, Refusal};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    AuthRoleAddRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, RangeRequest, TxnRequest,
};
use crate::proto::v3electionpb::LeaderRequest;
use crate::proto::v3lockpb::LockRequest;
use crate::raft::{self, Body, Entry, EntryKind, LogPosition, NodeId};
use crate::rpc::limits::TURN_COST;

const LOCK: &str = "/v3lockpb.Lock/Lock";

/// The number of keys of the locks whose names begin with `l`.
fn keys(fixture: &Fixture) -> i64 {
    let applier = &fixture.server.node().applier;
    applier.mvcc.reader(applier.store.view()).count(Interval::new(b"l", b"m"), 0).unwrap() as i64
}

fn has_key(fixture: &Fixture, key: &str) -> bool {
    let applier = &fixture.server.node().applier;
    applier.mvcc.reader(applier.store.view()).count(Interval::new(key.as_bytes(), b""), 0).unwrap()
        == 1
}

fn cancel(peer: &mut Peer, fixture: &mut Fixture, stream: u32) {
    peer.send(fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
}

/// Makes `count` calls for the lock `name` on three connections. Returns those that wait.
fn contend(flood: &mut Flood, name: &str, count: i64) -> Vec<(usize, u32)> {
    let (before, mut calls) = (keys(&flood.fixture), Vec::new());
    let batch = if name.len() > 100 { 1 } else { 200 };
    for leases in Vec::from_iter(before + 1..=before + count).chunks(batch) {
        for &id in leases {
            flood.call(id as usize % 3, GRANT, &LeaseGrantRequest { id, ttl: 1_000_000 });
        }
        flood.finish();
        for &lease in leases {
            let (at, lock) =
                (lease as usize % 3, LockRequest { name: name.to_owned().into(), lease });
            calls.push((at, flood.peers[at].call(&mut flood.fixture, LOCK, &lock)));
        }
        flood.expect_turns_until(|it| Some(&keys(&it.fixture)) == leases.last());
    }
    calls.split_off(1)
}

/// The transaction with which the mutex of etcd's client asks for a lock, unless it has `keys_only`.
fn claim(key: &'static str, keys_only: bool) -> TxnRequest {
    let is_missing = Compare {
        key: key.into(),
        target: CompareTarget::Create as i32,
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![is_missing],
        success: vec![op(Request::RequestPut(put("unused", Vec::new())))],
        failure: vec![op(Request::RequestRange(RangeRequest { keys_only, ..get(key) }))],
    }
}

fn cancel_all(flood: &mut Flood, calls: Vec<(usize, u32)>) {
    for (at, stream) in calls {
        cancel(&mut flood.peers[at], &mut flood.fixture, stream);
    }
}

#[test]
fn keys_of_lock_calls_that_end_together_are_all_deleted() {
    let mut flood = Flood::new(3);
    let calls = contend(&mut flood, "l", crate::rpc::PENDING_PROPOSALS_MAX as i64 + 500);
    cancel_all(&mut flood, calls);
    // The holder keeps its key.
    flood.expect_turns_until(|it| keys(&it.fixture) == 1);
}

#[test]
fn long_keys_are_deleted_a_few_at_a_time_and_count_as_memory_until_then() {
    let mut flood = Flood::new(3);
    let long = contend(&mut flood, &"l".repeat(15_000), 100);
    let short = contend(&mut flood, "l", 2);
    cancel_all(&mut flood, [long, short].concat());
    flood.peers.drain(..).for_each(|it| flood.fixture.server.disconnect(it.id));
    assert!(flood.fixture.server.node().pending_proposals() < 10);
    let is_short_deleted = |it: &Flood| {
        let applier = &it.fixture.server.node().applier;
        let reader = applier.mvcc.reader(applier.store.view());
        reader.count(Interval::new(b"l/", b"l0"), 0).unwrap() == 1
    };
    flood.expect_turns_until(is_short_deleted);
    assert!(keys(&flood.fixture) > 50);
    assert!(flood.fixture.server.connections.lasting.bytes() > 50 * 15_000);
    flood.expect_turns_until(|it| keys(&it.fixture) == 2);
    assert_eq!(flood.fixture.server.connections.lasting.bytes(), 0);
}

#[test]
fn member_that_stops_deletes_the_keys_of_its_waiters_first() {
    for is_closed in [false, true] {
        let mut flood = Flood::new(3);
        contend(&mut flood, "l", 6_000);
        let Flood { mut fixture, peers, .. } = flood;
        peers.iter().filter(|_| is_closed).for_each(|it| fixture.server.disconnect(it.id));
        fixture.server.stop(fixture.now_ms);
        // The log is slow at first. A member that goes on would propose about 500.
        (0..50).for_each(|_| fixture.turn());
        assert!(fixture.server.node().pending_proposals() > 1_000);
        for _ in 0..1_000 {
            if fixture.server.is_drained() {
                break;
            }
            fixture.turn();
            fixture.finish_log_write();
        }
        assert!(fixture.server.is_drained());
        assert_eq!(keys(&fixture), 1);
    }
}

#[test]
fn deletion_is_repeated_if_a_change_of_roles_has_preceded_it() {
    let mut flood = Flood::new(3);
    let calls = contend(&mut flood, "l", 2);
    flood.fixture.secure();
    let (node, role) = (flood.fixture.server.node_mut(), AuthRoleAddRequest { name: "r".into() });
    let root = node.applier.auth.root();
    node.propose_for(root.as_ref(), RoleAdd as u32, &role.encode_to_vec()).unwrap();
    cancel_all(&mut flood, calls);
    (0..10).for_each(|_| flood.turn());
    let Flood { fixture, .. } = &flood;
    assert_eq!(keys(fixture), 2);
    assert!(fixture.server.next_deadline(fixture.now_ms) <= fixture.now_ms + 100);
    flood.expect_turns_until(|it| keys(&it.fixture) == 1);
}

/// Returns a cluster, and the stream of a Lock call that waits at its follower.
fn wait_at_follower() -> (Trio, u32) {
    let mut trio = Trio::new(true);
    let at = trio.follower;
    let [_, waiter] = [1, 2].map(|lease| {
        trio.ok(at, "Lease/LeaseGrant", "", &LeaseGrantRequest { id: lease, ttl: 1_000 });
        let lock = LockRequest { name: "l".into(), lease };
        let stream = trio.clients[at].call(&mut trio.members[at], LOCK, &lock);
        trio.pass(200);
        stream
    });
    (trio, waiter)
}

/// Cancels that call. Returns the messages with the deletion of its key, which no other member gets.
fn cancel_at_follower() -> (Trio, Vec<(NodeId, PeerMessage)>) {
    let (mut trio, waiter) = wait_at_follower();
    let at = trio.follower;
    cancel(&mut trio.clients[at], &mut trio.members[at], waiter);
    trio.members[at].turn();
    let messages = trio.members[at].server.take_messages();
    (trio, messages)
}

#[test]
fn deletion_that_has_timed_out_is_not_repeated_because_it_could_follow_a_takeover() {
    let (mut trio, _) = cancel_at_follower();
    trio.pass(20_000);
    let follower = &trio.members[trio.follower];
    assert_eq!(keys(follower), 2);
    assert!(follower.server.core.locks.cleanups.is_empty());
}

#[test]
fn deletion_that_the_leader_has_refused_is_repeated_unless_it_was_invalid() {
    for (refusal, left) in [(Refusal::TooManyRequests, 1), (Refusal::Invalid, 2)] {
        let (mut trio, messages) = cancel_at_follower();
        for (NodeId(leader), message) in messages {
            if let PeerMessage::Propose { id, attempt, .. } = message {
                let refused = PeerMessage::Refused { id, attempt, refusal };
                trio.members[trio.follower].hear(leader, refused);
            }
        }
        trio.pass(500);
        let follower = &trio.members[trio.follower];
        assert_eq!(keys(follower), left);
        assert!(follower.server.core.locks.cleanups.is_empty());
    }
}

#[test]
fn waiting_deletions_are_dropped_at_a_snapshot_because_it_may_have_a_takeover() {
    let mut flood = Flood::new(3);
    let calls = contend(&mut flood, "l", 3_000);
    cancel_all(&mut flood, calls);
    let server = &mut flood.fixture.server;
    server.core.notice(&mut server.connections, &Notice::StateReplaced);
    flood.expect_turns_until(|it| it.fixture.server.core.locks.cleanups.is_empty());
    assert!(keys(&flood.fixture) > 2_000, "{}", keys(&flood.fixture));
}

#[test]
fn long_keys_are_deleted_slowly_while_writes_are_throttled() {
    let mut flood = Flood::new(3);
    let calls = contend(&mut flood, &"l".repeat(15_000), 30);
    stall_checkpoint(&mut flood, Node::is_choked);
    cancel_all(&mut flood, calls);
    let turns = flood.expect_turns_until(|it| keys(&it.fixture) == 1);
    assert!(turns > 250, "{turns}");
    assert!(flood.fixture.server.node().is_choked());
}

#[test]
fn deletions_of_one_connection_do_not_wait_for_those_of_another() {
    let mut flood = Flood::new(3);
    let mut calls = contend(&mut flood, "l", 9_000);
    let last = calls.iter().rfind(|it| it.0 == 0).copied();
    calls.retain(|it| it.0 != 0);
    cancel_all(&mut flood, calls.into_iter().chain(last).collect());
    // The last lease is 9,000.
    flood.expect_turns_until(|it| !has_key(&it.fixture, "l/2328"));
    assert!(keys(&flood.fixture) > 7_000, "{}", keys(&flood.fixture));
}

#[test]
fn waiting_deletion_is_dropped_if_the_mutex_of_a_client_takes_its_key_over() {
    // With `keys_only`, this is the transaction of another Lock call, which disables the deletion only by its later write.
    for keys_only in [false, true] {
        let mut flood = Flood::new(3);
        let calls = contend(&mut flood, "l", 3_000);
        cancel_all(&mut flood, calls);
        // The last lease is 3,000.
        let key = "l/bb8";
        flood.time(0, TXN, &claim(key, keys_only));
        flood.expect_turns_until(|it| it.fixture.server.core.locks.cleanups.is_empty());
        assert_eq!(has_key(&flood.fixture, key), !keys_only);
        assert_eq!(keys(&flood.fixture), 1 + i64::from(!keys_only));
    }
}

#[test]
fn key_stays_if_it_is_taken_over_before_its_write_is_applied() {
    for is_taken in [false, true] {
        let mut flood = Flood::new(1);
        flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 1_000 });
        // A takeover before the call must not keep its key.
        flood.time(0, LOCK, &LockRequest { name: "other".into(), lease: 1 });
        flood.time(0, TXN, &claim("l/1", false));
        let lock = LockRequest { name: "l".into(), lease: 1 };
        let stream = flood.peers[0].call(&mut flood.fixture, LOCK, &lock);
        cancel_all(&mut flood, vec![(0, stream)]);
        if is_taken {
            flood.call(0, TXN, &claim("l/1", false));
        }
        (0..10).for_each(|_| flood.turn());
        assert_eq!(has_key(&flood.fixture, "l/1"), is_taken);
    }
}

#[test]
fn key_stays_if_its_takeover_is_not_yet_or_no_longer_in_the_unapplied_log_of_a_follower() {
    for is_at_leader in [false, true] {
        let (mut trio, waiter) = wait_at_follower();
        let at = if is_at_leader { trio.leader } else { trio.follower };
        trio.clients[at].call(&mut trio.members[at], TXN, &claim("l/2", false));
        trio.pass(if is_at_leader { 200 } else { 0 });
        let at = trio.follower;
        trio.members[at].turn();
        cancel(&mut trio.clients[at], &mut trio.members[at], waiter);
        trio.pass(500);
        assert!(has_key(&trio.members[at], "l/2"));
    }
}

#[test]
fn takeover_from_before_the_call_keeps_no_key_although_a_follower_applies_it_late_or_never() {
    for is_given_up in [false, true] {
        let (mut trio, waiter) = wait_at_follower();
        let Trio { leader, follower: at, .. } = trio;
        cancel(&mut trio.clients[at], &mut trio.members[at], waiter);
        trio.pass(200);
        trio.lags = true;
        if is_given_up {
            let stream = trio.clients[at].call(&mut trio.members[at], TXN, &claim("l/2", false));
            cancel(&mut trio.clients[at], &mut trio.members[at], stream);
            trio.pass(200);
            assert!(!has_key(&trio.members[leader], "unused"), "the proposal was not sent");
        } else {
            trio.ok(leader, "KV/Txn", "", &claim("l/2", false));
        }
        let lock = LockRequest { name: "l".into(), lease: 2 };
        let waiter = trio.clients[at].call(&mut trio.members[at], LOCK, &lock);
        trio.lags = false;
        trio.pass(500);
        assert!(has_key(&trio.members[at], "l/2"));
        cancel(&mut trio.clients[at], &mut trio.members[at], waiter);
        trio.pass(500);
        assert!(!has_key(&trio.members[at], "l/2"), "{is_given_up}");
    }
}

#[test]
fn takeover_keeps_no_later_key_although_a_follower_applies_both_in_one_turn() {
    let (mut trio, waiter) = wait_at_follower();
    let Trio { leader, follower: at, .. } = trio;
    cancel(&mut trio.clients[at], &mut trio.members[at], waiter);
    trio.pass(200);
    trio.lags = true;
    // These entries make no revision.
    for id in 10..16 {
        trio.ok(leader, "Lease/LeaseGrant", "", &LeaseGrantRequest { id, ttl: 1_000 });
    }
    trio.ok(leader, "KV/Txn", "", &claim("l/2", false));
    let lock = LockRequest { name: "l".into(), lease: 2 };
    let first = trio.clients[leader].call(&mut trio.members[leader], LOCK, &lock);
    trio.pass(50);
    trio.lags = false;
    trio.pass(500);
    let second = trio.clients[at].call(&mut trio.members[at], LOCK, &lock);
    trio.pass(200);
    assert!(has_key(&trio.members[at], "l/2"));
    for (member, stream) in [(leader, first), (at, second)] {
        cancel(&mut trio.clients[member], &mut trio.members[member], stream);
        trio.pass(500);
    }
    assert!(!has_key(&trio.members[at], "l/2"));
}

#[test]
fn leader_refuses_a_deletion_that_follows_a_takeover_through_another_member() {
    // A leader searches its log only once it has seen a call or a deletion.
    for (is_searching, is_taken) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut trio, waiter) = wait_at_follower();
        let Trio { leader, follower, .. } = trio;
        if is_searching {
            let lock = LockRequest { name: "other".into(), lease: 1 };
            trio.clients[leader].call(&mut trio.members[leader], LOCK, &lock);
            trio.pass(200);
        }
        trio.lags = true;
        trio.ok(leader, "KV/Txn", "", &claim(if is_taken { "l/2" } else { "l/1" }, false));
        cancel(&mut trio.clients[follower], &mut trio.members[follower], waiter);
        trio.pass(500);
        // The takeover of another key delays nothing.
        assert_eq!(has_key(&trio.members[leader], "l/2"), is_taken || !is_searching);
        trio.lags = false;
        trio.pass(1_000);
        assert_eq!(has_key(&trio.members[leader], "l/2"), is_taken);
        assert!(trio.members[follower].server.core.locks.cleanups.is_empty());
    }
}

#[test]
fn key_that_is_older_than_a_snapshot_is_deleted_only_if_it_does_not_hold_the_lock() {
    for is_first in [false, true] {
        let mut flood = Flood::new(3);
        let calls = contend(&mut flood, "l", 2);
        let server = &mut flood.fixture.server;
        server.core.notice(&mut server.connections, &Notice::StateReplaced);
        unlock_and_cancel(&mut flood, is_first, calls);
    }
}

/// Cancels the `calls` that wait with the key `l/2`, after `l/1` was unlocked if `is_first`. Checks that `l/2` stays only then.
fn unlock_and_cancel(flood: &mut Flood, is_first: bool, calls: Vec<(usize, u32)>) {
    if is_first {
        let unlock = DeleteRangeRequest { key: "l/1".into(), ..Default::default() };
        flood.call(0, "/etcdserverpb.KV/DeleteRange", &unlock);
    }
    cancel_all(flood, calls);
    (0..10).for_each(|_| flood.turn());
    flood.expect_turns_until(|it| it.fixture.server.core.locks.cleanups.is_empty());
    assert_eq!(["l/1", "l/2"].map(|it| has_key(&flood.fixture, it)), [!is_first, is_first]);
}

#[test]
fn key_with_which_a_mutex_has_waited_since_before_the_call_stays_once_it_holds_the_lock() {
    // A member searches its log only from its first call on.
    for (is_searching, is_first) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut flood = Flood::new(1);
        flood.time(0, GRANT, &LeaseGrantRequest { id: 2, ttl: 1_000 });
        if is_searching {
            flood.time(0, LOCK, &LockRequest { name: "other".into(), lease: 2 });
        }
        for key in ["l/1", "l/2"] {
            let success = vec![op(Request::RequestPut(put(key, Vec::new())))];
            flood.time(0, TXN, &TxnRequest { success, ..claim(key, false) });
        }
        let lock = LockRequest { name: "l".into(), lease: 2 };
        let call = flood.peers[0].call(&mut flood.fixture, LOCK, &lock);
        (0..10).for_each(|_| flood.turn());
        if is_searching && !is_first {
            // The member knows of the mutex, so its key stays even while it waits.
            cancel_all(&mut flood, vec![(0, call)]);
            (0..10).for_each(|_| flood.turn());
            assert_eq!(keys(&flood.fixture), 2);
        } else {
            unlock_and_cancel(&mut flood, is_first, vec![(0, call)]);
        }
    }
}

#[test]
fn key_that_holds_the_lock_stays_although_its_takeover_was_forgotten() {
    let mut flood = Flood::new(3);
    let calls = contend(&mut flood, "l", 2);
    flood.time(0, TXN, &claim("l/2", false));
    for number in 0..33_000 {
        let mut txn = claim("", false);
        txn.compare[0].key = format!("other/{number}").into();
        flood.fixture.server.core.note_proposed_txn(&txn.encode_to_vec());
    }
    unlock_and_cancel(&mut flood, true, calls);
}

#[test]
fn takeover_is_found_in_entries_that_replace_others_within_one_term() {
    let (mut trio, waiter) = wait_at_follower();
    let (member, peer) = (&mut trio.members[trio.follower], &mut trio.clients[trio.follower]);
    let raft = member.server.node().raft();
    let (last, term, commit) = (raft.last_index(), raft.term(), raft.commit_index());
    let (from, to) = (raft.leader().expect("a leader"), raft.id());
    let takeover = envelope::wrap(1, Kind::Txn, &claim("l/2", false).encode_to_vec());
    // A new leader announces its term before it replaces the entry that the former one has left.
    for (new_term, data) in
        [(term, Some(Vec::new())), (term.next(), None), (term.next(), Some(takeover))]
    {
        let entry = |data: Vec<u8>| Entry {
            index: last.next(),
            term: new_term,
            kind: EntryKind::Normal,
            data: data.into(),
        };
        let entries = Vec::from_iter(data.map(entry));
        let prev = LogPosition { index: last, term };
        let body = Body::Append { prev, entries, commit };
        member.hear(from.0, PeerMessage::Raft(raft::Message { from, to, term: new_term, body }));
        member.turn();
    }
    cancel(peer, member, waiter);
    member.turn();
    assert!(member.server.core.locks.cleanups.is_empty());
}

#[test]
fn leader_deletes_all_keys_although_the_first_deletions_time_out() {
    let mut flood = Flood::new(3);
    let calls = contend(&mut flood, "l", 1_500);
    cancel_all(&mut flood, calls);
    for _ in 0..100 {
        flood.fixture.now_ms += 100;
        flood.fixture.turn();
    }
    flood.expect_turns_until(|it| keys(&it.fixture) == 1);
}

#[test]
fn free_lock_does_not_wait_for_long_searches() {
    let mut flood = Flood::new(2);
    flood.fill(20_000, 1);
    flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 1_000 });
    let leader = LeaderRequest { name: "key".into() };
    (0..300).for_each(|_| flood.call(1, "/v3electionpb.Election/Leader", &leader));
    (0..20).for_each(|_| flood.turn());
    flood.call(0, LOCK, &LockRequest { name: "l".into(), lease: 1 });
    for _ in 0..3 {
        // Reads have used up the turn before it begins.
        flood.fixture.server.core.scheduler.charge(TURN_COST);
        flood.turn();
    }
    flood.turn();
    assert!(flood.open.iter().all(|it| it.0 == 1) && flood.open.len() > 250);
}
