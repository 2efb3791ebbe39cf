//! A transaction of many operations is validated and applied over many event-loop iterations.

use prost::Message;

use super::fixture::frame;
use super::flood::{Flood, RANGE, TXN, get, op, put};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, TxnRequest};
use crate::rpc::limits;

fn txn(requests: Vec<Request>) -> TxnRequest {
    TxnRequest { success: requests.into_iter().map(op).collect(), ..Default::default() }
}

/// Has 160,000 empty transactions, and then `last`.
fn long(last: Vec<Request>) -> TxnRequest {
    let nest = |inner: TxnRequest| txn(vec![Request::RequestTxn(inner); 20]);
    let mut long = nest(nest(nest(nest(TxnRequest::default()))));
    long.success.push(op(Request::RequestTxn(txn(last))));
    long
}

fn put_of(key: &str) -> Request {
    Request::RequestPut(put(key, Vec::new()))
}

/// Calls `txn`, with a window for its large response.
fn call(flood: &mut Flood, connection: usize, txn: &TxnRequest) {
    flood.call(connection, TXN, txn);
    let (_, stream) = *flood.open.last().unwrap();
    flood.peers[connection].grant(&mut flood.fixture, stream, 1 << 22);
}

fn key_count(flood: &Flood) -> u64 {
    flood.fixture.server.node().applier.key_count().unwrap()
}

#[test]
fn validation_and_decoding_take_many_iterations_and_let_reads_pass() {
    let mut flood = Flood::new(2);
    call(&mut flood, 0, &long(vec![put_of("b")]));
    let validation = flood.expect_turns_until(|it| !it.fixture.server.core.proposals.is_empty());
    let decoding =
        flood.expect_turns_until(|it| it.fixture.server.node().applier.store.is_suspended());
    assert!(flood.time(1, RANGE, &get("b")) <= 3);
    let running = flood.finish();
    assert!(validation > 15 && decoding > 12 && running > 2, "{validation} {decoding} {running}");
    assert_eq!(key_count(&flood), 1);
}

#[test]
fn nested_compares_choose_their_branches_across_slices() {
    let mut flood = Flood::new(1);
    flood.fill(1, 1);
    let guarded = |number: usize| {
        // The compare holds for a missing key.
        let key = if number.is_multiple_of(3) { "key/0" } else { "none" }.into();
        let [success, failure] = ["s", "f"].map(|it| vec![op(put_of(&format!("{it}{number}")))]);
        let compare = vec![Compare { key, ..Default::default() }];
        Request::RequestTxn(TxnRequest { compare, success, failure })
    };
    let nest = |width: usize, of: &dyn Fn(usize) -> Request| txn((0..width).map(of).collect());
    let inner = |at: usize| Request::RequestTxn(nest(30, &|it| guarded(30 * at + it)));
    let middle = |at: usize| Request::RequestTxn(nest(30, &|it| inner(30 * at + it)));
    call(&mut flood, 0, &nest(10, &middle));
    flood.finish();
    let applier = &flood.fixture.server.node().applier;
    let reader = applier.mvcc.reader(applier.store.view());
    for number in 0..9_000_usize {
        let key = format!("{}{number}", if number.is_multiple_of(3) { "f" } else { "s" });
        assert_eq!(reader.count(crate::mvcc::Interval::new(key.as_bytes(), b""), 0).unwrap(), 1);
    }
    assert_eq!(key_count(&flood), 9_001);
}

#[test]
fn error_in_the_last_operation_is_reported_and_changes_nothing() {
    let leased = Request::RequestPut(PutRequest { lease: 7, ..put("b", Vec::new()) });
    for (last, error) in [
        (vec![put_of("")], "etcdserver: key is not provided"),
        (vec![put_of("b"), put_of("b")], "etcdserver: duplicate key given in txn request"),
        (vec![put_of("c"), leased], "etcdserver: requested lease not found"),
    ] {
        let mut flood = Flood::new(1);
        let stream = flood.peers[0].call(&mut flood.fixture, TXN, &long(last));
        flood.expect_turns_until(|it| it.peers[0].status(stream).0.is_some());
        assert_eq!((flood.peers[0].status(stream).1, key_count(&flood)), (error, 0));
    }
}

#[test]
fn cancelled_transaction_is_not_proposed_and_holds_up_no_other() {
    for iterations in [2, 17] {
        let mut flood = Flood::new(2);
        let stream = flood.peers[0].call(&mut flood.fixture, TXN, &long(vec![put_of("a")]));
        (0..iterations).for_each(|_| flood.turn());
        flood.peers[0].send(&mut flood.fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
        call(&mut flood, 1, &long(vec![put_of("b"), put_of("c")]));
        flood.finish();
        assert_eq!(key_count(&flood), 2);
    }
}

#[test]
fn entry_with_a_malformed_end_is_undecodable_also_if_only_its_beginning_is_kept() {
    use crate::apply::envelope::{Kind, unwrap_checking, unwrap_up_to, wrap};
    let valid = txn(vec![put_of("a"), put_of("b")]).encode_to_vec();
    let entry = wrap(1, Kind::Txn, &[&valid[..], b"\x12\x05"].concat());
    assert!(unwrap_checking(wrap(1, Kind::Txn, &valid).into()).is_ok());
    assert!(unwrap_checking(entry.clone().into()).is_err());
    for later in [wrap(1, Kind::Txn, &valid), wrap(1, Kind::Put, b"")] {
        assert!(unwrap_up_to([&entry[..], &later].concat().into(), 1).is_err());
    }
}

/// Has 1,728 puts, which is not long.
fn many_puts() -> TxnRequest {
    let nest = |of: &dyn Fn(usize) -> Request| txn((0..12).map(of).collect());
    let inner = |at: usize| Request::RequestTxn(nest(&|it| put_of(&format!("{at}/{it}"))));
    nest(&|at| Request::RequestTxn(nest(&|it| inner(12 * at + it))))
}

#[test]
fn transactions_of_a_new_client_count_with_their_operations() {
    let mut flood = Flood::new(1);
    (0..30).for_each(|_| flood.call(0, TXN, &many_puts()));
    let proposed = flood.fixture.server.core.proposals.len();
    assert!((1..=5).contains(&proposed), "{proposed}");
}

#[test]
fn transactions_beyond_the_input_of_an_iteration_are_decoded_later() {
    let mut flood = Flood::new(1);
    (0..100).for_each(|_| call(&mut flood, 0, &many_puts()));
    let read = Request::RequestRange(RangeRequest { key: vec![1; 5_000].into(), ..get("") });
    for txn in [txn(vec![read]), long(vec![put_of("b")])] {
        call(&mut flood, 0, &txn);
    }
    let received = flood.fixture.server.core.scheduler.received;
    assert!(received < 3 * limits::INPUT_COST_MAX, "{received}");
    flood.finish();
    assert_eq!(flood.fixture.server.node().applier.counts.txns, 101, "the read is no entry");
}

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    prost::encoding::encode_varint(bytes.len() as u64, &mut field);
    [&field, bytes].concat()
}

#[test]
fn other_requests_that_repeat_their_fields_are_refused_at_every_depth() {
    let mut flood = Flood::new(1);
    let Flood { fixture, peers, .. } = &mut flood;
    for count in [64, 65] {
        let unknown = field(15, b"").repeat(count);
        for (path, message) in [
            ("etcdserverpb.Lease/LeaseGrant", unknown.clone()),
            ("etcdserverpb.Auth/RoleAdd", unknown.clone()),
            ("etcdserverpb.Auth/UserAdd", field(3, &unknown)),
            ("etcdserverpb.Auth/RoleGrantPermission", field(2, &unknown)),
            ("etcdserverpb.Watch/Watch", field(1, &unknown)),
            ("etcdserverpb.Watch/Watch", field(1, &field(5, &vec![0; count]))),
            ("etcdserverpb.Watch/Watch", field(3, &unknown)),
            ("v3electionpb.Election/Proclaim", field(1, &unknown)),
            ("v3electionpb.Election/Resign", field(1, &unknown)),
            ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", field(5, &unknown)),
        ] {
            let stream = peers[0].open(fixture, &format!("/{path}"), &[]);
            let framed = [&crate::grpc::encode_prefix(message.len())[..], &message].concat();
            peers[0].send(fixture, &frame(0, 1, stream, &framed));
            fixture.settle();
            peers[0].take(fixture);
            let text = peers[0].status(stream).1;
            assert_eq!(text.ends_with("64 protobuf fields"), count > 64, "{path}: {text}");
        }
    }
}

#[test]
fn operations_that_repeat_their_fields_are_refused_before_they_are_decoded() {
    let mut flood = Flood::new(1);
    let Flood { fixture, peers, .. } = &mut flood;
    for (count, status) in [(64, "0"), (65, "3")] {
        let keys = field(1, b"a").repeat(count);
        let in_txn = field(2, &field(2, &keys));
        // The repeated fields follow many other operations.
        let many =
            txn(vec![Request::RequestTxn(txn(vec![Request::RequestTxn(txn(Vec::new())); 56])); 56]);
        for (method, message) in [
            ("Put", keys.clone()),
            ("Range", keys.clone()),
            ("DeleteRange", keys.clone()),
            ("RangeStream", keys.clone()),
            ("Txn", field(1, &field(3, b"a").repeat(count))),
            ("Txn", field(2, &field(2, &field(1, b"a")).repeat(count))),
            ("Txn", [many.encode_to_vec(), in_txn.clone()].concat()),
            ("Txn", in_txn),
        ] {
            let stream = peers[0].open(fixture, &format!("/etcdserverpb.KV/{method}"), &[]);
            peers[0].grant(fixture, stream, 1 << 20);
            let framed = [&crate::grpc::encode_prefix(message.len())[..], &message].concat();
            peers[0].send(fixture, &frame(0, 1, stream, &framed));
            (0..20).for_each(|_| fixture.settle());
            peers[0].take(fixture);
            let (code, text) = peers[0].status(stream);
            assert_eq!(code, Some(status), "{method} of {} bytes: {text}", message.len());
            assert_eq!(text.ends_with("64 protobuf fields"), count > 64);
        }
    }
}
