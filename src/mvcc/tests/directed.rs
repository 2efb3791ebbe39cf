//! One test for each etcd rule that is easy to get wrong.

use prost::Message;

use super::fixture::{
    Fixture, delete, op_delete, op_put, op_range, op_txn, put, put_with_lease, range, range_bytes,
};
use crate::mvcc::keys::{META, meta};
use crate::mvcc::{
    Chunk, HashKv, MvccError, Progress, RangeStream, Revision, is_read_only, is_serializable,
};
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};

const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const NOT_EQUAL: i32 = 3;

const BY_VERSION: i32 = 1;
const BY_MOD: i32 = 3;
const BY_VALUE: i32 = 4;
const ASCENDING: i32 = 1;
const DESCENDING: i32 = 2;

fn compare(key: &str, result: i32, union: TargetUnion) -> Compare {
    let target = match union {
        TargetUnion::Version(_) => 0,
        TargetUnion::CreateRevision(_) => 1,
        TargetUnion::ModRevision(_) => 2,
        TargetUnion::Value(_) => 3,
        TargetUnion::Lease(_) => 4,
    };
    let key = key.to_owned().into();
    Compare { result, target, key, target_union: Some(union), ..Default::default() }
}

fn then(ops: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success: ops, ..Default::default() }
}

fn branching(
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
    failure: Vec<RequestOp>,
) -> TxnRequest {
    TxnRequest { compare, success, failure }
}

fn revision_of(response: &Response) -> i64 {
    let header = match response {
        Response::ResponseRange(response) => &response.header,
        Response::ResponsePut(response) => &response.header,
        Response::ResponseDeleteRange(response) => &response.header,
        Response::ResponseTxn(response) => &response.header,
    };
    header.as_ref().unwrap().revision
}

fn revisions(response: &TxnResponse) -> Vec<i64> {
    let responses = response.responses.iter();
    responses.map(|op| revision_of(op.response.as_ref().unwrap())).collect()
}

fn keys(response: &RangeResponse) -> Vec<String> {
    response.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}

#[test]
fn an_empty_store_is_at_revision_one_and_was_never_compacted() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.mvcc.current_revision(), 1);
    assert_eq!(fixture.mvcc.compact_revision(), -1);
    assert_eq!(fixture.put("a", "1"), 2);
}

#[test]
fn no_op_requests_do_not_advance_the_revision() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    assert_eq!(fixture.put("a", "1"), 3, "the same value is a change");
    assert_eq!(fixture.delete("missing", ""), 3);
    assert_eq!(fixture.delete("b", "a"), 3, "the range ends before it starts");
    let read_only = then(vec![op_range(range("a", "")), op_delete(delete("missing", ""))]);
    assert_eq!(fixture.txn(&read_only).unwrap().header.unwrap().revision, 3);
    assert_eq!(fixture.mvcc.current_revision(), 3);
    assert_eq!(fixture.mvcc.delete_lease_keys(&mut fixture.store, 7).unwrap(), 0);
    assert_eq!(fixture.mvcc.current_revision(), 3);
}

#[test]
fn txn_changes_share_a_revision_with_increasing_sub_revisions() {
    let mut fixture = Fixture::new();
    fixture.put("old", "");
    let ops = vec![
        op_put(put("a", "1")),
        op_range(range("a", "")),
        op_delete(delete("old", "")),
        op_put(put("b", "2")),
    ];
    fixture.txn(&then(ops)).unwrap();
    let made: Vec<_> =
        fixture.history().into_iter().skip(1).map(|(r, delete, _)| (r, delete)).collect();
    let expected = [(0, false), (1, true), (2, false)];
    assert_eq!(made, expected.map(|(sub, delete)| (Revision::new(3, sub), delete)));
    for key in ["a", "b"] {
        let kv = fixture.get(key).unwrap();
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (3, 3, 1));
    }
}

#[test]
fn txn_op_responses_report_the_new_revision_after_the_first_write() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let nested = then(vec![op_range(range("a", ""))]);
    let ops = vec![
        op_range(range("a", "")),
        op_delete(delete("missing", "")),
        op_put(put("a", "2")),
        op_delete(delete("missing", "")),
        op_range(range("a", "")),
        op_txn(nested),
    ];
    let response = fixture.txn(&then(ops)).unwrap();
    assert_eq!(response.header.as_ref().unwrap().revision, 3);
    assert_eq!(revisions(&response), [2, 2, 3, 3, 3, 0]);
    let Some(Response::ResponseTxn(nested)) = &response.responses[5].response else { panic!() };
    assert_eq!(revisions(nested), [3]);
    let Some(Response::ResponseRange(seen)) = &response.responses[4].response else { panic!() };
    assert_eq!(seen.kvs[0].value, "2", "a range sees the puts before it");
}

#[test]
fn recreated_key_resets_version_and_create_revision() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    assert_eq!(fixture.get("a").unwrap().version, 2);
    assert_eq!(fixture.get("a").unwrap().create_revision, 2);
    fixture.delete("a", "");
    fixture.put("a", "3");
    let kv = fixture.get("a").unwrap();
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (5, 5, 1));
}

#[test]
fn nested_compares_see_the_state_before_the_txn() {
    let mut fixture = Fixture::new();
    let exists = || vec![compare("a", GREATER, TargetUnion::Version(0))];
    let nested = branching(exists(), vec![op_put(put("b", "yes"))], vec![op_put(put("b", "no"))]);
    fixture.txn(&then(vec![op_put(put("a", "1")), op_txn(nested)])).unwrap();
    assert_eq!(fixture.get("b").unwrap().value, "no");
}

#[test]
fn range_compare_must_hold_for_every_key() {
    let mut fixture = Fixture::new();
    fixture.put("a1", "x");
    fixture.put("a2", "x");
    fixture.put("a3", "y");
    let on = |key: &str, end: &str, result, union| Compare {
        range_end: end.to_owned().into(),
        ..compare(key, result, union)
    };
    let value = |text: &'static str| TargetUnion::Value(text.into());
    let cases = [
        (on("a1", "a3", EQUAL, value("x")), true),
        (on("a1", "a4", EQUAL, value("x")), false),
        (on("a1", "\0", GREATER, TargetUnion::Version(0)), true),
        (on("b", "c", EQUAL, TargetUnion::Version(0)), true),
        (on("b", "c", EQUAL, TargetUnion::ModRevision(0)), true),
        (on("b", "c", GREATER, TargetUnion::CreateRevision(0)), false),
        (on("b", "c", EQUAL, value("")), false),
        (on("b", "c", NOT_EQUAL, value("x")), false),
        (Compare { target_union: None, ..compare("b", EQUAL, TargetUnion::Lease(0)) }, true),
        (Compare { target_union: None, ..compare("a1", EQUAL, TargetUnion::Lease(9)) }, true),
        (Compare { target_union: None, ..compare("a1", EQUAL, value("x")) }, false),
    ];
    for (compare, expected) in cases {
        let response = fixture.txn(&branching(vec![compare.clone()], vec![], vec![])).unwrap();
        assert_eq!(response.succeeded, expected, "{compare:?}");
    }
}

#[test]
fn txn_with_a_failing_op_changes_nothing() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.put("a", "3");
    fixture.compact_fully(3);
    let at = |revision| op_range(RangeRequest { revision, ..range("a", "") });
    let keep_value = PutRequest { ignore_value: true, ..put("missing", "") };
    let keep_lease = PutRequest { ignore_lease: true, ..put("missing", "v") };
    let nested = |op| op_txn(then(vec![op]));
    let cases = [
        (at(5), "OutOfRange etcdserver: mvcc: required revision is a future revision"),
        (at(2), "OutOfRange etcdserver: mvcc: required revision has been compacted"),
        (at(-1), "OutOfRange etcdserver: mvcc: required revision has been compacted"),
        (op_put(put_with_lease("a", "4", 100)), "NotFound etcdserver: requested lease not found"),
        (op_put(keep_value.clone()), "InvalidArgument etcdserver: key not found"),
        (op_put(keep_lease), "InvalidArgument etcdserver: key not found"),
        (nested(op_put(keep_value.clone())), "InvalidArgument etcdserver: key not found"),
    ];
    for (op, expected) in cases {
        let error = fixture.txn(&then(vec![op_put(put("other", "1")), op])).unwrap_err();
        assert_eq!(format!("{} {error}", error.code().1), expected);
        assert_eq!(fixture.mvcc.current_revision(), 4);
        assert_eq!(fixture.get("other"), None);
    }
    // The branch that is not taken is not validated.
    let skipped = branching(vec![], vec![], vec![op_put(keep_value)]);
    assert!(fixture.txn(&skipped).unwrap().succeeded);
}

#[test]
fn range_in_a_txn_treats_a_negative_revision_as_a_past_revision() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let at = |revision| then(vec![op_range(RangeRequest { revision, ..range("a", "") })]);
    assert_eq!(fixture.txn(&at(-1)).unwrap().responses.len(), 1);
    assert!(matches!(fixture.txn(&at(-2)), Err(MvccError::Compacted)));
    fixture.compact(0).unwrap();
    assert!(matches!(fixture.txn(&at(-1)), Err(MvccError::Compacted)));
    let alone = RangeRequest { revision: -5, ..range("a", "") };
    assert_eq!(fixture.range(&alone).unwrap().count, 1, "by itself it means the current revision");
}

#[test]
fn txn_may_put_a_key_inside_an_unbounded_range_that_it_deletes() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let ops = vec![op_delete(delete("a", "\0")), op_put(put("a", "2"))];
    fixture.txn(&then(ops)).unwrap();
    let kv = fixture.get("a").unwrap();
    assert_eq!((kv.create_revision, kv.version, &kv.value[..]), (3, 1, &b"2"[..]));

    // The key survives a compaction at this revision, which both deletes and puts it.
    fixture.compact_fully(3);
    assert_eq!(fixture.get("a").unwrap().value, "2");
    assert_eq!(fixture.history().len(), 1);
    assert_eq!(fixture.hash_kv(3, 100).unwrap().compact_revision, 3);

    let keep_value = PutRequest { ignore_value: true, ..put("a", "") };
    fixture.txn(&then(vec![op_delete(delete("a", "\0")), op_put(keep_value)])).unwrap();
    assert_eq!(fixture.get("a").unwrap().value, "");

    let ops = vec![op_put(put("b", "3")), op_delete(delete("a", "\0"))];
    fixture.txn(&then(ops)).unwrap();
    assert_eq!(fixture.get("a"), None);
    assert_eq!(fixture.get("b"), None);
    assert_eq!(fixture.range(&range("\0", "\0")).unwrap().count, 0);
    let before = RangeRequest { revision: 3, ..range("a", "\0") };
    assert_eq!(fixture.range(&before).unwrap().kvs[0].value, "2");

    fixture.compact_fully(5);
    assert_eq!(fixture.hash_kv(5, 100).unwrap().compact_revision, 5);
    fixture.put("c", "");
    fixture.compact_fully(6);
    assert_eq!(fixture.history().len(), 1);
}

#[test]
fn txns_are_classified_as_read_only_or_serializable() {
    let serializable = || op_range(RangeRequest { serializable: true, ..range("a", "") });
    let linearizable = || op_range(range("a", ""));
    let cases = [
        (then(vec![]), true, false),
        (branching(vec![], vec![serializable()], vec![serializable()]), true, true),
        (branching(vec![], vec![serializable()], vec![linearizable()]), true, false),
        (then(vec![op_txn(then(vec![serializable()]))]), false, false),
        (branching(vec![], vec![], vec![op_put(put("a", ""))]), false, false),
    ];
    for (request, read_only, local) in cases {
        assert_eq!(is_read_only(&request), read_only, "{request:?}");
        assert_eq!(is_serializable(&request), local, "{request:?}");
    }
}

#[test]
fn range_end_can_be_unbounded() {
    let mut fixture = Fixture::new();
    for key in ["\0", "a", "a\0", "b", "c"] {
        fixture.put(key, "");
    }
    let found = |key, end| keys(&fixture.range(&range(key, end)).unwrap());
    assert_eq!(found("a", ""), ["a"]);
    assert_eq!(found("a", "b"), ["a", "a\0"]);
    assert_eq!(found("a\0", "\0"), ["a\0", "b", "c"]);
    assert_eq!(found("\0", "\0"), ["\0", "a", "a\0", "b", "c"]);
    assert_eq!(found("b", "a"), [""; 0]);
    assert_eq!(found("b", "b"), [""; 0]);
}

#[test]
fn range_limit_sets_the_more_flag_but_does_not_change_count() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c"] {
        fixture.put(key, "");
    }
    for (limit, expected, more) in [(0, 3, false), (2, 2, true), (3, 3, false), (-1, 3, false)] {
        for revision in [0, 4] {
            let request = RangeRequest { limit, revision, ..range("a", "\0") };
            let response = fixture.range(&request).unwrap();
            assert_eq!((response.kvs.len(), response.more, response.count), (expected, more, 3));
        }
    }
}

#[test]
fn limit_applies_after_sorting_also_without_a_sort_order() {
    let mut fixture = Fixture::new();
    for (key, value) in [("a", "3"), ("b", "2"), ("c", "1"), ("d", "0")] {
        fixture.put(key, value);
    }
    let sorted = |order| RangeRequest {
        sort_target: BY_VALUE,
        sort_order: order,
        limit: 2,
        ..range("a", "\0")
    };
    assert_eq!(keys(&fixture.range(&sorted(ASCENDING)).unwrap()), ["d", "c"]);
    assert_eq!(keys(&fixture.range(&sorted(DESCENDING)).unwrap()), ["a", "b"]);
    let response = fixture.range(&sorted(0)).unwrap();
    assert_eq!(keys(&response), ["d", "c"]);
    assert!(response.more);
    assert_eq!(response.count, 4);
}

#[test]
fn sort_ties_stay_in_key_order() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c"] {
        fixture.put(key, "");
    }
    fixture.put("b", "");
    for (sort_order, expected) in [(ASCENDING, ["a", "c", "b"]), (DESCENDING, ["b", "a", "c"])] {
        let request = RangeRequest { sort_target: BY_VERSION, sort_order, ..range("a", "\0") };
        assert_eq!(keys(&fixture.range(&request).unwrap()), expected);
    }
}

#[test]
fn filters_apply_before_limit_and_do_not_change_count() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c", "d"] {
        fixture.put(key, "");
    }
    let filtered = RangeRequest { min_mod_revision: 3, limit: 2, ..range("a", "\0") };
    let response = fixture.range(&filtered).unwrap();
    assert_eq!(keys(&response), ["b", "c"]);
    assert_eq!((response.more, response.count), (true, 4));
    let filtered = RangeRequest { max_create_revision: 3, limit: 2, ..range("a", "\0") };
    let response = fixture.range(&filtered).unwrap();
    assert_eq!(keys(&response), ["a", "b"]);
    assert_eq!((response.more, response.count), (false, 4));
    let counted = RangeRequest { count_only: true, ..filtered };
    let response = fixture.range(&counted).unwrap();
    assert_eq!((response.kvs.len(), response.more, response.count), (0, false, 4));
}

#[test]
fn historical_read_reports_the_current_revision_in_its_header() {
    let mut fixture = Fixture::new();
    for value in ["1", "2", "3", "4"] {
        fixture.put("a", value);
    }
    fixture.compact(3).unwrap();
    let at = |revision| fixture.range(&RangeRequest { revision, ..range("a", "") });
    assert!(matches!(at(2), Err(MvccError::Compacted)));
    assert!(matches!(at(6), Err(MvccError::FutureRevision)));
    for (revision, value) in [(3, "2"), (4, "3"), (5, "4"), (0, "4"), (-1, "4")] {
        let response = at(revision).unwrap();
        assert_eq!(response.kvs[0].value, value);
        assert_eq!(response.header.unwrap().revision, 5);
    }
}

#[test]
fn historical_reads_are_unaffected_by_later_writes() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c", "gone"] {
        fixture.put(key, "first");
    }
    fixture.delete("gone", "");
    fixture.put("d", "first");
    let past = fixture.mvcc.current_revision();
    let at_past = RangeRequest { revision: past, ..range("a", "\0") };
    let expected = fixture.range(&at_past).unwrap().kvs;
    assert_eq!(keys(&fixture.range(&at_past).unwrap()), ["a", "b", "c", "d"]);
    fixture.delete("c", "");
    for i in 0..3_000 {
        let key = ["a", "b", "new", "gone"][i % 4];
        if i % 100 == 2 {
            fixture.delete(key, "");
        } else {
            fixture.put(key, "later");
        }
        // Check after few changes, after many, and after more than a count would undo one by one.
        if [10, 500, 1_100, 2_999].contains(&i) {
            let response = fixture.range(&at_past).unwrap();
            assert_eq!(response.kvs, expected);
            assert_eq!(response.count, 4);
            let limited = RangeRequest { limit: 2, ..at_past.clone() };
            assert_eq!(fixture.range(&limited).unwrap().count, 4);
            assert_eq!(fixture.range(&range("a", "b\0")).unwrap().count, 2);
        }
    }
}

#[test]
fn keys_only_keeps_the_lease() {
    let mut fixture = Fixture::new();
    fixture.put_request(&put_with_lease("a", "v", 7)).unwrap();
    for (key, range_end) in [("a", ""), ("a", "\0")] {
        let keys_only = RangeRequest { keys_only: true, ..range(key, range_end) };
        let kv = fixture.range(&keys_only).unwrap().kvs.remove(0);
        assert_eq!((&kv.value[..], kv.lease, kv.version), (&b""[..], 7, 1));
        let by_mod = RangeRequest { sort_target: BY_MOD, ..keys_only.clone() };
        assert_eq!(fixture.range(&by_mod).unwrap().kvs[0].lease, 7);
        let by_value = RangeRequest { sort_target: BY_VALUE, ..keys_only };
        let kv = fixture.range(&by_value).unwrap().kvs.remove(0);
        assert_eq!((&kv.value[..], kv.lease), (&b""[..], 7));
    }
}

#[test]
fn key_is_attached_only_to_the_lease_of_its_newest_version() {
    let mut fixture = Fixture::new();
    fixture.put_request(&put_with_lease("a", "v", 7)).unwrap();
    fixture.put_request(&put_with_lease("b", "v", 7)).unwrap();
    fixture.put_request(&put_with_lease("b", "v", 8)).unwrap();
    fixture.put_request(&put_with_lease("c", "v", -1)).unwrap();
    assert_eq!(
        (fixture.keys_of_lease(7), fixture.keys_of_lease(8)),
        (vec![b"a".into()], vec![b"b".into()])
    );
    assert_eq!(fixture.keys_of_lease(-1), [b"c"]);
    fixture.put_request(&PutRequest { ignore_lease: true, ..put("a", "w") }).unwrap();
    assert_eq!(fixture.keys_of_lease(7), [b"a"]);
    fixture.put("a", "x");
    fixture.delete("b", "");
    assert_eq!(fixture.keys_of_lease(7).len() + fixture.keys_of_lease(8).len(), 0);
}

#[test]
fn lease_keys_are_deleted_in_one_revision_in_key_order() {
    let mut fixture = Fixture::new();
    for key in ["b", "a\0", "a", "c"] {
        fixture.put_request(&put_with_lease(key, "v", 7)).unwrap();
    }
    fixture.put("c", "kept");
    assert_eq!(fixture.mvcc.delete_lease_keys(&mut fixture.store, 7).unwrap(), 3);
    let deleted: Vec<_> = fixture.history().into_iter().skip(5).collect();
    let expected = ["a", "a\0", "b"];
    for (sub, (revision, delete, kv)) in deleted.iter().enumerate() {
        assert_eq!((*revision, *delete), (Revision::new(7, sub as u32), true));
        assert_eq!(kv.key, expected[sub]);
    }
    assert_eq!(fixture.mvcc.current_revision(), 7);
    assert_eq!(fixture.keys_of_lease(7).len(), 0);
}

#[test]
fn range_stream_chunk_stays_small_when_large_values_follow_small_ones() {
    let mut fixture = Fixture::new();
    for i in 0..400 {
        fixture.put(&format!("k{i:03}"), &"v".repeat(if i < 310 { 1 } else { 10_000 }));
    }
    let mut stream = RangeStream::new(range("k", "l"), 20_000);
    let mut bytes = Vec::new();
    loop {
        let from = bytes.len();
        let chunk = stream.next_chunk(&fixture.reader(), &mut bytes).unwrap();
        assert!(bytes.len() - from <= 80_000, "{}", bytes.len() - from);
        if chunk != Chunk::More {
            assert_eq!(chunk, Chunk::Last { revision: 401, more: false, count: 400 });
            break;
        }
    }
    let keys = RangeResponse::decode(&bytes[..]).unwrap().kvs.into_iter().map(|it| it.key);
    assert!(keys.eq((0..400).map(|i| format!("k{i:03}"))));
}

#[test]
fn range_stream_chunks_start_at_ten_keys_and_double() {
    let mut fixture = Fixture::new();
    for i in 0..100 {
        fixture.put(&format!("k{i:03}"), "value");
    }
    let all = range("k", "l");
    let mut stream = RangeStream::new(all.clone(), 1 << 20);
    let mut chunks = Vec::new();
    let mut bytes = Vec::new();
    let last = loop {
        let from = bytes.len();
        let chunk = stream.next_chunk(&fixture.reader(), &mut bytes).unwrap();
        chunks.push(RangeResponse::decode(&bytes[from..]).unwrap().kvs.len());
        if chunk != Chunk::More {
            break chunk;
        }
    };
    assert_eq!(chunks, [10, 20, 40, 30]);
    assert_eq!(last, Chunk::Last { revision: 101, more: false, count: 100 });
    let whole = range_bytes(&fixture.reader(), &all).unwrap();
    assert!(whole.windows(bytes.len()).any(|window| window == bytes));
}

#[test]
fn range_stream_halves_oversized_chunks_down_to_one_key() {
    let mut fixture = Fixture::new();
    for i in 0..20 {
        fixture.put(&format!("k{i:03}"), &"x".repeat(1000));
    }
    let mut stream = RangeStream::new(range("k", "l"), 400);
    let mut chunks = Vec::new();
    loop {
        let mut bytes = Vec::new();
        let chunk = stream.next_chunk(&fixture.reader(), &mut bytes).unwrap();
        chunks.push(RangeResponse::decode(&bytes[..]).unwrap().kvs.len());
        if chunk != Chunk::More {
            break;
        }
    }
    assert_eq!(chunks, [10, 5, 2, 1, 1, 1]);
}

#[test]
fn range_stream_count_includes_keys_beyond_the_limit() {
    let mut fixture = Fixture::new();
    for i in 0..50 {
        fixture.put(&format!("k{i:03}"), "");
    }
    for (limit, messages) in [(5, 1), (10, 1), (12, 2)] {
        let request = RangeRequest { limit, ..range("k", "l") };
        let mut stream = RangeStream::new(request, 1 << 20);
        let mut bytes = Vec::new();
        let mut count = 1;
        let last = loop {
            match stream.next_chunk(&fixture.reader(), &mut bytes).unwrap() {
                Chunk::More => count += 1,
                last => break last,
            }
        };
        assert_eq!(last, Chunk::Last { revision: 51, more: true, count: 50 });
        assert_eq!(count, messages);
        assert_eq!(RangeResponse::decode(&bytes[..]).unwrap().kvs.len() as i64, limit);
    }
    let counting = RangeRequest { count_only: true, limit: 3, ..range("k", "l") };
    let mut bytes = Vec::new();
    let only = RangeStream::new(counting, 100).next_chunk(&fixture.reader(), &mut bytes).unwrap();
    assert_eq!(only, Chunk::Last { revision: 51, more: false, count: 50 });
    assert!(bytes.is_empty());
}

/// A RangeStream at an old revision must spread counting its keys over several calls. One call would have to scan all
/// keys or all later changes, and would delay every other request.
#[test]
fn range_stream_at_old_revision_counts_its_keys_over_several_calls() {
    let mut fixture = Fixture::new();
    for i in 0..50 {
        fixture.put(&format!("k{i:03}"), "");
    }
    for i in 0..10_100 {
        fixture.put(&format!("k{:03}", i % 100), "later");
    }
    for (count_only, limit) in [(false, 7), (true, 0)] {
        let request = RangeRequest { revision: 51, limit, count_only, ..range("k", "l") };
        let mut stream = RangeStream::new(request, 1 << 20);
        let mut bytes = Vec::new();
        let mut met = Vec::new();
        let last = loop {
            match stream.next_chunk(&fixture.reader(), &mut bytes).unwrap() {
                last @ Chunk::Last { .. } => break last,
                chunk => met.push(chunk),
            }
            fixture.put("k000", "still later");
        };
        assert_eq!(met, [if count_only { Chunk::Counting } else { Chunk::More }]);
        let revision = if count_only { 10_152 } else { 10_151 };
        assert_eq!(last, Chunk::Last { revision, more: !count_only, count: 50 });
        assert_eq!(RangeResponse::decode(&bytes[..]).unwrap().kvs.len() as i64, limit);
    }
}

#[test]
fn range_stream_keeps_its_revision_and_fails_once_compacted() {
    let mut fixture = Fixture::new();
    for i in 0..40 {
        fixture.put(&format!("k{i:03}"), "old");
    }
    let mut stream = RangeStream::new(range("k", "l"), 1 << 20);
    let mut doomed = stream.clone();
    let mut bytes = Vec::new();
    assert_eq!(stream.next_chunk(&fixture.reader(), &mut bytes).unwrap(), Chunk::More);
    doomed.next_chunk(&fixture.reader(), &mut Vec::new()).unwrap();
    fixture.put("k000", "new");
    fixture.put("k039", "new");
    fixture.put("k039a", "new");
    fixture.delete("k020", "");
    stream.next_chunk(&fixture.reader(), &mut bytes).unwrap();
    let last = stream.next_chunk(&fixture.reader(), &mut bytes).unwrap();
    assert_eq!(last, Chunk::Last { revision: 41, more: false, count: 40 });
    let kvs = RangeResponse::decode(&bytes[..]).unwrap().kvs;
    assert!(kvs.len() == 40 && kvs.iter().all(|kv| kv.value == "old"));
    fixture.compact(42).unwrap();
    let error = doomed.next_chunk(&fixture.reader(), &mut Vec::new()).unwrap_err();
    assert!(matches!(error, MvccError::Compacted));
}

#[test]
fn compact_rejects_already_compacted_and_future_revisions() {
    let mut fixture = Fixture::new();
    assert!(matches!(fixture.compact(-1), Err(MvccError::Compacted)));
    assert!(fixture.compact(0).is_ok(), "a fresh store can be compacted to 0, once");
    assert!(matches!(fixture.compact(0), Err(MvccError::Compacted)));
    assert!(matches!(fixture.compact(2), Err(MvccError::FutureRevision)));
    fixture.put("a", "1");
    assert!(fixture.compact(2).is_ok(), "the current revision is allowed");
    assert!(matches!(fixture.compact(1), Err(MvccError::Compacted)));
    fixture.reopen();
    assert_eq!(fixture.mvcc.compact_revision(), 2);
}

#[test]
fn tombstone_at_compact_revision_is_kept_but_not_hashed() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("b", "1");
    fixture.delete("a", "");
    let before = fixture.hash_kv(4, 10).unwrap();
    fixture.compact_fully(4);
    let left: Vec<_> =
        fixture.history().into_iter().map(|(r, delete, _)| (r.main, delete)).collect();
    assert_eq!(left, [(3, false), (4, true)]);
    let after = fixture.hash_kv(4, 10).unwrap();
    assert_ne!(before.hash, after.hash);
    let mut only_b = b"key\0\0\0\0\0\0\0\x03_\0\0\0\0\0\0\0\0".to_vec();
    only_b.extend(fixture.get("b").unwrap().encode_to_vec());
    assert_eq!(after.hash, crc32c::crc32c(&only_b));
    fixture.put("c", "1");
    fixture.compact_fully(5);
    let left: Vec<_> =
        fixture.history().into_iter().map(|(r, delete, _)| (r.main, delete)).collect();
    assert_eq!(left, [(3, false), (5, false)]);
}

#[test]
fn the_revision_does_not_go_back_when_everything_is_deleted_and_compacted() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.delete("a", "");
    fixture.compact_fully(3);
    fixture.reopen();
    assert_eq!(fixture.mvcc.current_revision(), 3);
    assert_eq!(fixture.put("a", "1"), 4);
    assert_eq!(fixture.get("a").unwrap().version, 1);
}

#[test]
fn store_without_history_reopens_at_its_compact_revision() {
    let mut fixture = Fixture::new();
    fixture.store.put(META, meta::COMPACT_SCHEDULED, &10i64.to_be_bytes(), false).unwrap();
    fixture.reopen();
    assert_eq!(fixture.mvcc.current_revision(), 10);
    assert_eq!(fixture.mvcc.compact_step(&mut fixture.store, 1).unwrap(), Progress::Done);
    assert_eq!(fixture.put("a", ""), 11);
}

#[test]
fn reads_and_hashes_are_independent_of_compaction_progress() {
    let mut fixture = Fixture::new();
    for round in 0..4 {
        for key in ["a", "b", "c", "d"] {
            fixture.put(key, &round.to_string());
        }
        fixture.delete("b", "");
    }
    fixture.compact(17).unwrap();
    let all = RangeRequest { revision: 17, ..range("\0", "\0") };
    let expected = fixture.range(&all).unwrap();
    let hashes: Vec<_> = [17, 19, 0].map(|revision| fixture.hash_kv(revision, 3).unwrap()).into();
    loop {
        // A restart repeats the scan, so remove exactly one more version that is still there.
        let before = fixture.history().len();
        let mut progress = Progress::More;
        while progress == Progress::More && fixture.history().len() == before {
            progress = fixture.mvcc.compact_step(&mut fixture.store, 1).unwrap();
        }
        // A crash here restores the state after one of the steps.
        fixture.reopen();
        assert_eq!(fixture.range(&all).unwrap(), expected);
        let now: Vec<_> = [17, 19, 0].map(|revision| fixture.hash_kv(revision, 2).unwrap()).into();
        assert_eq!(now, hashes);
        if progress == Progress::Done {
            break;
        }
    }
    let kept: Vec<_> = fixture.history().iter().map(|(revision, ..)| revision.main).collect();
    assert_eq!(kept, [14, 15, 17, 18, 19, 20, 21]);
}

#[test]
fn new_compaction_completes_an_unfinished_one() {
    // The steps end within the scan of the deletes at the compact revision, and within the removal.
    for steps in 0..10 {
        let mut fixture = Fixture::new();
        (0..7).for_each(|key| _ = fixture.put(&key.to_string(), "1"));
        fixture.delete("\0", "\0");
        fixture.put("c", "1");
        fixture.put("c", "2");
        fixture.compact(9).unwrap();
        for _ in 0..steps {
            fixture.mvcc.compact_step(&mut fixture.store, 1).unwrap();
        }
        fixture.compact_fully(11);
        let left: Vec<_> = fixture.history().iter().map(|(revision, ..)| revision.main).collect();
        assert_eq!(left, [11], "after {steps} steps");
    }
}

/// In the order of the updates, each removal would change a page of its own.
#[test]
fn compaction_removes_versions_in_revision_order() {
    let mut fixture = Fixture::new();
    for key in (0..50).chain((0..50).rev()) {
        fixture.put(&key.to_string(), "");
    }
    fixture.compact(101).unwrap();
    while fixture.history().len() > 90 {
        fixture.mvcc.compact_step(&mut fixture.store, 1).unwrap();
    }
    assert_eq!(fixture.history()[0].0.main, 12);
}

/// The expected hashes come from etcd 3.7.1 for the same requests. etcd was restarted first, because it caches the hash
/// at a compact revision.
#[test]
fn hash_kv_matches_etcd() {
    let mut fixture = Fixture::new();
    let check = |fixture: &Fixture, compact_revision, hashes: &[(i64, u32)]| {
        for &(revision, hash) in hashes {
            for budget in [1, 3, 100] {
                let value = fixture.hash_kv(revision, budget).unwrap();
                assert_eq!(value.hash, hash, "at {revision}");
                assert_eq!(value.compact_revision, compact_revision);
                assert_eq!(value.hash_revision, if revision == 0 { 1 } else { revision });
            }
        }
    };
    check(&fixture, -1, &[(0, 0x40a4756d)]);
    fixture.put("a", "1");
    fixture.put_request(&put_with_lease("b", "2", 7)).unwrap();
    fixture.put("a", "3");
    fixture.delete("a", "");
    fixture.put("c", "4");
    fixture.delete("\0", "\0");
    fixture.put("a", "5");
    let hashes = [
        (2, 0x9a396dd7),
        (4, 0xa212cb7d),
        (5, 0xea730960),
        (6, 0xf056908f),
        (7, 0x2523bade),
        (8, 0xd3748e1e),
    ];
    check(&fixture, -1, &hashes);
    fixture.compact_fully(5);
    check(&fixture, 5, &[(5, 0x7bee3824), (6, 0x705aaa5d), (7, 0x7a7089fd), (8, 0x5c0962b2)]);
    fixture.compact_fully(7);
    check(&fixture, 7, &[(7, 0x40a4756d), (8, 0x6536f9aa)]);
}

#[test]
fn hash_kv_stays_correct_during_concurrent_writes_and_compactions() {
    let mut fixture = Fixture::new();
    for i in 0..20 {
        fixture.put(&format!("k{}", i % 5), &i.to_string());
    }
    let expected = fixture.hash_kv(15, 100).unwrap();
    let mut hash = HashKv::begin(&fixture.reader(), 15).unwrap();
    let mut doomed = hash.clone();
    assert_eq!(hash.step(&fixture.reader(), 8).unwrap(), None);
    fixture.put("k0", "later");
    assert_eq!(hash.step(&fixture.reader(), 100).unwrap(), Some(expected));

    let mut hash = HashKv::begin(&fixture.reader(), 15).unwrap();
    assert_eq!(hash.step(&fixture.reader(), 8).unwrap(), None);
    fixture.compact_fully(15);
    let value = hash.step(&fixture.reader(), 100).unwrap().unwrap();
    assert_eq!(value, fixture.hash_kv(15, 100).unwrap());
    assert_eq!((value.compact_revision, value.hash_revision), (15, 15));
    fixture.compact(16).unwrap();
    assert!(matches!(doomed.step(&fixture.reader(), 8), Err(MvccError::Compacted)));
    assert!(matches!(fixture.hash_kv(99, 8), Err(MvccError::FutureRevision)));
}

#[test]
fn event_omits_prev_kv_if_previous_revision_is_compacted() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.delete("a", "");
    fixture.put("a", "3");
    let prev_values = |fixture: &Fixture| {
        let reader = fixture.reader();
        let mut changes = reader.changes(Revision::new(3, 0));
        let mut values = Vec::new();
        while let Some(change) = changes.next().unwrap() {
            let prev = reader.prev_kv(&change).unwrap();
            values.push(prev.map(|kv| {
                crate::proto::mvccpb::KeyValue::decode(&*kv.whole().unwrap()).unwrap().value
            }));
        }
        values
    };
    assert_eq!(prev_values(&fixture), [Some("1".into()), Some("2".into()), None]);
    fixture.compact(3).unwrap();
    assert_eq!(prev_values(&fixture), [None, Some("2".into()), None]);
}

#[test]
fn a_key_may_be_as_long_as_a_request() {
    let mut fixture = Fixture::new();
    let (long, longer, zeros) = ("x".repeat(4000), "x".repeat(500_000), "\0".repeat(100_000));
    for (nth, key) in [&long, &longer, &zeros].into_iter().enumerate() {
        assert_eq!(fixture.put(key, "1"), 2 + 2 * nth as i64);
        assert_eq!(fixture.put(key, "2"), 3 + 2 * nth as i64);
        assert_eq!(fixture.get(key).unwrap().value, "2");
    }
    let longest = "x".repeat(500_001);
    assert_eq!(fixture.get(&longest), None);
    assert_eq!(fixture.range(&range("a", &longest)).unwrap().count, 2);
    assert_eq!(fixture.range(&range(&longer, "\0")).unwrap().count, 1);
    assert_eq!(fixture.range(&range(&longest, "\0")).unwrap().count, 0);
    let before = RangeRequest { revision: 4, ..range("a", &longest) };
    let kvs = fixture.range(&before).unwrap().kvs;
    assert_eq!(kvs.iter().map(|kv| kv.key.len()).collect::<Vec<_>>(), [4000, 500_000]);
    assert!(kvs[0].value == "2" && kvs[1].value == "1");
    assert_eq!(fixture.delete(&longest, "\0"), 7);
    assert_eq!(fixture.delete("a", &longest), 8);
    assert_eq!(fixture.get(&longer), None);
    fixture.compact_fully(8);
    assert_eq!(fixture.history().len(), 3);
}
