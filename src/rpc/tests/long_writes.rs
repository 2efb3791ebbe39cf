//! Writes that take long to apply must enter the log one by one, because no other write can pass them.

use super::flood::{DELETE, Flood, GRANT, PUT, RANGE, REVOKE, TXN, op, put};
use super::trio::Trio;
use crate::apply::Slices;
use crate::proto::etcdserverpb::compare::CompareResult;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    TxnRequest,
};

/// A transaction that compares the version of all keys from `key` to `key0` this many `times`.
fn comparing(key: &'static str, times: usize) -> TxnRequest {
    let (key, range_end, result) = (key.into(), "key0".into(), CompareResult::Greater as i32);
    let compare = vec![Compare { key, range_end, result, ..Default::default() }; times];
    let success = vec![op(Request::RequestPut(put("own", Vec::new())))];
    TxnRequest { compare, success, ..Default::default() }
}

/// The number of entries in the log that are not applied.
fn backlog(flood: &Flood) -> usize {
    flood.fixture.server.node().raft().unapplied().count()
}

#[test]
fn entry_keeps_its_part_of_the_window_after_the_deadline_of_its_call() {
    let mut flood = Flood::new(1);
    flood.fill(2_000, 0);
    let slices = Slices { decoded_parts: 1_000, compared_keys: 1_000, weight_min: 1, cost: 1 };
    flood.fixture.server.node_mut().set_slices(slices);
    let mut most = 0;
    for _ in 0..30 {
        let stream = flood.peers[0].open(&mut flood.fixture, TXN, &[(b"grpc-timeout", b"50m")]);
        flood.peers[0].message(&mut flood.fixture, stream, &comparing("key/", 127), true);
        (0..3).for_each(|_| flood.turn());
        flood.fixture.now_ms += 100;
        flood.turn();
        most = most.max(backlog(&flood));
    }
    assert_eq!(most, 1);
    flood.expect_turns_until(|it| backlog(it) == 0);
    assert!(flood.time(0, TXN, &comparing("key/z", 1)) <= 5);
}

#[test]
fn earlier_cheap_transaction_does_not_let_many_long_ones_into_the_log() {
    let mut flood = Flood::new(1);
    flood.fill(5_000, 0);
    flood.time(0, TXN, &comparing("key/z", 1));
    for (key, proposed) in [("key/z", 20), ("key/", 1)] {
        (0..20).for_each(|_| flood.call(0, TXN, &comparing(key, 40)));
        assert_eq!(flood.fixture.server.core.proposals.len(), proposed);
        flood.finish();
    }
}

#[test]
fn compare_that_fails_at_its_first_key_and_its_other_branch_count_as_cheap() {
    let mut flood = Flood::new(1);
    flood.fill(5_000, 0);
    let mut txn = comparing("key/", 40);
    txn.compare[0].result = CompareResult::Equal as i32;
    let delete =
        DeleteRangeRequest { key: "key/".into(), range_end: "key0".into(), prev_kv: false };
    txn.failure =
        std::mem::replace(&mut txn.success, vec![op(Request::RequestDeleteRange(delete))]);
    flood.time(0, TXN, &txn);
    (0..50).for_each(|_| flood.call(0, TXN, &txn));
    assert_eq!(flood.fixture.server.core.proposals.len(), 50);
    flood.finish();
}

#[test]
fn puts_that_keep_a_large_value_count_with_its_size() {
    let mut flood = Flood::new(1);
    let keeping = |key: &'static str| PutRequest {
        key: key.into(),
        ignore_value: true,
        ..Default::default()
    };
    flood.time(0, PUT, &put("small", vec![1]));
    flood.time(0, PUT, &put("large", vec![1; 900_000]));
    flood.time(0, PUT, &keeping("small"));
    (0..50).for_each(|_| flood.call(0, PUT, &keeping("large")));
    assert_eq!(flood.fixture.server.core.proposals.len(), 3);
    flood.finish();
}

#[test]
fn pause_of_the_log_lets_in_no_more_work_than_it_lasts() {
    let mut flood = Flood::new(1);
    flood.fill(20_000, 0);
    // Each takes an estimated 152 ms.
    (0..30).for_each(|_| flood.call(0, TXN, &comparing("key/", 127)));
    (0..800).for_each(|_| flood.fixture.turn());
    let proposed = flood.fixture.server.core.proposals.len();
    assert!((1..=1 + 800 / 140).contains(&proposed), "{proposed}");
}

fn with_long_keys(count: usize) -> Flood {
    let mut flood = Flood::new(1);
    for number in 0..count {
        flood.time(0, PUT, &put(&format!("key/{number}{}", "k".repeat(200_000)), Vec::new()));
    }
    flood
}

#[test]
fn compares_of_long_keys_take_several_iterations() {
    let iterations = with_long_keys(10).time(0, TXN, &comparing("key/", 100));
    assert!(iterations >= 8, "{iterations}");
}

#[test]
fn ranges_over_many_long_keys_are_not_read_at_once() {
    let all = RangeRequest { key: "key/".into(), range_end: "key0".into(), ..Default::default() };
    let cheap = RangeRequest { count_only: true, revision: 2, ..all.clone() };
    let range_end = format!("key0{}", "k".repeat(200_000)).into();
    let counting = RangeRequest { range_end, ..cheap.clone() };
    let filtering = RangeRequest { min_mod_revision: 1 << 40, ..all };
    for (keys, ranges, is_at_once) in [(10, 1, true), (10, 20, false), (30, 1, false)] {
        let flood = with_long_keys(keys);
        let applier = &flood.fixture.server.node().applier;
        for (range, is_at_once) in
            [(&counting, is_at_once), (&filtering, is_at_once), (&cheap, true)]
        {
            let success = vec![op(Request::RequestRange(range.clone())); ranges];
            let txn = TxnRequest { success, ..Default::default() };
            let reply = applier.mvcc.reader(applier.store.view()).read_txn_up_to(&txn, 1 << 20);
            assert_eq!(reply.unwrap().is_some(), is_at_once, "{keys} keys, {ranges} ranges");
        }
    }
}

#[test]
fn compares_of_long_keys_enter_the_log_one_by_one_also_behind_short_keys() {
    let mut flood = with_long_keys(10);
    (0..600).for_each(|n| flood.call(0, PUT, &put(&format!("key/!{n}"), Vec::new())));
    flood.finish();
    for (key, proposed) in [("key/z", 20), ("key/", 1)] {
        flood.time(0, TXN, &comparing("key/z", 1));
        (0..20).for_each(|_| flood.call(0, TXN, &comparing(key, 20)));
        assert_eq!(flood.fixture.server.core.proposals.len(), proposed);
        flood.finish();
    }
}

#[test]
fn deletion_of_a_few_long_keys_runs_in_slices() {
    let mut flood = with_long_keys(30);
    let (key, range_end) = ("key/".into(), "key0".into());
    flood.call(0, DELETE, &DeleteRangeRequest { key, range_end, prev_kv: false });
    flood.expect_turns_until(|it| it.fixture.server.node().applier.store.is_suspended());
    flood.finish();
}

/// A transaction that fails at once while `guard` does not exist. Otherwise it takes an estimated 152 ms for 20,000 keys.
fn guarded() -> TxnRequest {
    let mut txn = comparing("key/", 127);
    txn.compare.insert(0, Compare { key: "guard".into(), result: 1, ..Default::default() });
    txn
}

#[test]
fn long_writes_enter_the_log_one_by_one_behind_a_write_of_their_guard() {
    let nested = |request| {
        let inner = TxnRequest { success: vec![op(request)], ..Default::default() };
        TxnRequest { success: vec![op(Request::RequestTxn(inner))], ..Default::default() }
    };
    let deleting = |key: &'static str, end: &'static str| {
        let (key, range_end) = (key.into(), end.into());
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let putting = |key| Request::RequestPut(put(key, Vec::new()));
    // The transactions that are known as cheap may still meet a write of another member.
    for (earlier, is_known_as_cheap, limits) in [
        (putting("guard"), true, 1..=1),
        (deleting("g", "h"), true, 1..=1),
        (deleting("g", "guard"), true, 10..=48),
        (putting("guard2"), true, 10..=48),
        (putting("key/1"), true, 10..=48),
        (putting("key/1"), false, 1..=16),
    ] {
        let mut flood = Flood::new(2);
        flood.fill(20_000, 0);
        if is_known_as_cheap {
            flood.time(0, TXN, &guarded());
        }
        flood.call(1, TXN, &nested(earlier));
        (0..200).for_each(|_| flood.call(0, TXN, &guarded()));
        let proposed = flood.fixture.server.core.proposals.len() - 1;
        assert!(limits.contains(&proposed), "{proposed} in {limits:?}");
    }
}

#[test]
fn failing_compare_of_a_range_depends_only_on_the_keys_up_to_its_failure() {
    for (earlier, limits) in [("key/!", 1..=1), ("key/5", 20..=24)] {
        let mut flood = Flood::new(1);
        flood.fill(20_000, 0);
        let mut txn = comparing("key/", 127);
        txn.compare[0].result = CompareResult::Equal as i32;
        flood.time(0, TXN, &txn);
        flood.call(0, PUT, &put(earlier, Vec::new()));
        (0..200).for_each(|_| flood.call(0, TXN, &txn));
        let proposed = flood.fixture.server.core.proposals.len() - 1;
        assert!(limits.contains(&proposed), "{proposed} in {limits:?}");
    }
}

#[test]
fn follower_counts_the_worst_case_until_its_write_of_the_guard_is_applied() {
    let mut trio = Trio::new(true);
    let at = trio.follower;
    for chunk in 0..40 {
        let puts =
            (0..100).map(|n| op(Request::RequestPut(put(&format!("key/{chunk}/{n}"), Vec::new()))));
        trio.ok(at, "KV/Txn", "", &TxnRequest { success: puts.collect(), ..Default::default() });
    }
    let mut txn = guarded();
    // The guard stays closed.
    txn.compare[0].result = CompareResult::Less as i32;
    trio.ok(at, "KV/Txn", "", &txn);
    for (is_written, limits) in [(true, 1..=1), (false, 20..=20)] {
        if is_written {
            let stream = trio.open(at, "KV/Put", "");
            trio.send(at, stream, &put("guard", Vec::new()), true);
        }
        for _ in 0..20 {
            let stream = trio.open(at, "KV/Txn", "");
            trio.send(at, stream, &txn, true);
        }
        let proposed = trio.members[at].server.core.proposals.len() - usize::from(is_written);
        assert!(limits.contains(&proposed), "{proposed} in {limits:?}");
        trio.pass(2_000);
    }
}

#[test]
fn revocations_count_with_the_keys_of_their_leases() {
    let mut flood = Flood::new(1);
    for id in 1..=24 {
        flood.time(0, GRANT, &LeaseGrantRequest { id, ttl: 1_000 });
        for n in 0..if id > 21 { 2_500 } else { 1 } {
            flood.call(0, PUT, &PutRequest { lease: id, ..put(&format!("{id}/{n}"), Vec::new()) });
        }
        flood.finish();
    }
    for (ids, proposed) in [(1..=1, 1), (2..=21, 20), (22..=24, 1)] {
        ids.for_each(|id| flood.call(0, REVOKE, &LeaseRevokeRequest { id }));
        assert_eq!(flood.fixture.server.core.proposals.len(), proposed);
        flood.finish();
    }
}

#[test]
fn one_long_key_does_not_make_all_large_ranges_count_as_long() {
    let mut flood = Flood::new(1);
    flood.fill(2_500, 0);
    // The bytes of all keys limit the estimate too.
    (0..2_000).for_each(|n| flood.call(0, PUT, &put(&format!("y{n:3000}"), Vec::new())));
    flood.finish();
    flood.time(0, PUT, &put(&"z".repeat(8_000), Vec::new()));
    flood.time(0, TXN, &comparing("key/", 1));
    (0..9).for_each(|_| flood.call(0, TXN, &comparing("key/", 1)));
    assert_eq!(flood.fixture.server.core.proposals.len(), 9);
}

#[test]
fn compares_of_keys_before_a_long_one_make_no_long_iteration() {
    // Only a long bound needs the whole key to be read.
    let long = format!("key/!{:4000}", "");
    for (range_end, count) in [("", 900), ("key/!", 900), (&long, 200)] {
        let mut flood = with_long_keys(1);
        let (key, is_long) = ("key/".into(), range_end == long);
        let compare = Compare { key, range_end: range_end.to_owned().into(), ..Default::default() };
        let success = vec![op(Request::RequestPut(put("own", Vec::new())))];
        let txn = TxnRequest { compare: vec![compare; count], success, ..Default::default() };
        let iterations = flood.time(0, TXN, &txn);
        assert_eq!(iterations > 5, is_long, "{iterations}");
    }
}

#[test]
fn long_entry_gets_most_of_each_iteration_beside_a_flood_of_lists() {
    let mut flood = Flood::new(3);
    flood.fill(5_000, 0);
    let cost = |flood: &Flood| flood.fixture.server.node().applier.store.cost();
    let entry_takes = |flood: &mut Flood| {
        let before = cost(flood);
        flood.time(0, TXN, &comparing("key/", 127));
        cost(flood) - before
    };
    let alone = entry_takes(&mut flood);
    let (key, range_end) = ("key/".into(), "key0".into());
    let list = RangeRequest {
        key,
        range_end,
        min_mod_revision: 1 << 40,
        serializable: true,
        ..Default::default()
    };
    (0..900).for_each(|_| flood.call(1, RANGE, &list));
    let beside = entry_takes(&mut flood);
    assert!(!flood.open.is_empty() && beside < alone * 7 / 4, "{beside} against {alone}");
}
