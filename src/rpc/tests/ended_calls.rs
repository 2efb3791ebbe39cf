//! Calls that their client ends while they wait in one of the server's queues.

use bytes::Bytes;
use prost::Message;

use super::fixture::{Fixture, frame};
use super::flood::{Flood, PUT, RANGE, put};
use crate::auth::password::Op;
use crate::proto::etcdserverpb::{
    AuthUserAddRequest, AuthenticateRequest, CompactionRequest, RangeRequest,
};
use crate::proto::v3electionpb::LeaderRequest;
use crate::rpc::{ListenerKind, limits};

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Reset,
    Disconnect,
    Deadline,
}

/// Sends calls of all kinds that wait, lets them start, and ends them.
fn end_waiting_calls(end: End) -> Flood {
    let mut flood = Flood::new(1);
    flood.fill(3_000, 0);
    let headers: &[(&[u8], &[u8])] =
        if end == End::Deadline { &[(b"grpc-timeout", b"50m")] } else { &[] };
    let mut streams = Vec::new();
    let mut call = |flood: &mut Flood, path: &str, request: Vec<u8>, count: usize| {
        for _ in 0..count {
            let stream = flood.peers[0].open(&mut flood.fixture, path, headers);
            let message = [&[0], &(request.len() as u32).to_be_bytes()[..], &request].concat();
            flood.peers[0].send(&mut flood.fixture, &frame(0, 1, stream, &message));
            streams.push(stream);
        }
    };
    let compaction = CompactionRequest { revision: 3_000, physical: true };
    call(&mut flood, "/etcdserverpb.KV/Compact", compaction.encode_to_vec(), 1);
    call(&mut flood, "/etcdserverpb.Maintenance/Defragment", Vec::new(), 5);
    call(&mut flood, "/etcdserverpb.Maintenance/HashKV", Vec::new(), 50);
    call(&mut flood, "/etcdserverpb.Lease/LeaseLeases", Vec::new(), 500);
    let leader = LeaderRequest { name: "key".into() };
    call(&mut flood, "/v3electionpb.Election/Leader", leader.encode_to_vec(), 100);
    (0..2).for_each(|_| flood.turn());
    let list = RangeRequest { key: "key/".into(), range_end: "key0".into(), ..Default::default() };
    call(&mut flood, RANGE, list.encode_to_vec(), 100);
    call(&mut flood, PUT, put("a", vec![1]).encode_to_vec(), 3_000);
    flood.fixture.turn();
    assert_eq!(long_queues(&flood.fixture), [true; 5]);
    match end {
        End::Reset => streams.into_iter().for_each(|stream| {
            flood.peers[0].send(&mut flood.fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
        }),
        End::Disconnect => flood.fixture.server.disconnect(flood.peers[0].id),
        End::Deadline => {}
    }
    flood
}

/// For each queue of long calls, whether it has any.
fn long_queues(fixture: &Fixture) -> [bool; 5] {
    let core = &fixture.server.core;
    [
        !core.kv.physical.is_empty(),
        !core.maintenance.defragments.is_empty(),
        !core.maintenance.hashes.is_empty(),
        !core.lease.lists.is_empty(),
        !core.locks.searches.waiting.is_empty(),
    ]
}

fn metric_sum(fixture: &mut Fixture, name: &str) -> u64 {
    let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
    fixture.server.receive(id, Bytes::from("GET /metrics HTTP/1.1\r\n\r\n"), fixture.now_ms);
    fixture.turn();
    let mut page = Vec::new();
    fixture.server.take_output(id, usize::MAX, &mut page);
    let page = String::from_utf8(page).unwrap();
    let lines = page.lines().filter(|it| it.starts_with(name));
    lines.map(|it| it.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[test]
fn ended_calls_leave_the_queues_of_long_calls() {
    for end in [End::Reset, End::Disconnect] {
        let Flood { mut fixture, .. } = end_waiting_calls(end);
        let server = &mut fixture.server;
        server.core.expire(&mut server.connections, fixture.now_ms + limits::DEADLINE_SCAN_MS);
        assert_eq!(long_queues(&fixture), [false; 5], "{end:?}");
    }
}

#[test]
fn each_ended_call_is_counted_once() {
    for end in [End::Reset, End::Disconnect, End::Deadline] {
        let Flood { mut fixture, .. } = end_waiting_calls(end);
        for _ in 0..20 {
            fixture.now_ms += limits::DEADLINE_SCAN_MS;
            fixture.turn();
            fixture.finish_log_write();
        }
        let started = metric_sum(&mut fixture, "grpc_server_started_total");
        assert!(started > 6_000, "{started}");
        assert_eq!(metric_sum(&mut fixture, "grpc_server_handled_total"), started, "{end:?}");
    }
}

#[test]
fn login_keeps_only_as_much_of_its_password_as_is_compared() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    fixture.secure();
    let login = AuthenticateRequest { name: "root".into(), password: "€".repeat(100_000) };
    peers[0].call(&mut fixture, "/etcdserverpb.Auth/Authenticate", &login);
    (0..2).for_each(|_| fixture.server.turn(fixture.now_ms).unwrap());
    let Some((_, Op::Compare { password, .. })) = fixture.server.poll_password() else {
        panic!("no comparison");
    };
    assert_eq!(password.len(), 72);
}

#[test]
fn cancelled_large_reads_do_not_wait_for_the_periodic_scan() {
    let mut fixture = Fixture::unready();
    let mut peer = fixture.connect();
    let long = RangeRequest { key: vec![1; 900_000].into(), ..Default::default() };
    let turn = |fixture: &mut Fixture| fixture.server.turn(fixture.now_ms).unwrap();
    let is_dropped = |_: &usize| {
        let stream = peer.call(&mut fixture, RANGE, &long);
        assert!(fixture.server.core.reads.has_new());
        peer.send(&mut fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
        turn(&mut fixture);
        fixture.server.core.reads.is_empty()
    };
    assert!((0..12).filter(is_dropped).count() >= 2);
}

#[test]
fn large_calls_that_wait_for_a_password_count_until_they_end() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    let user = AuthUserAddRequest {
        name: "a".repeat(900_000),
        password: "a".into(),
        ..Default::default()
    };
    let streams = [(); 5].map(|()| {
        let stream = peers[0].call(&mut fixture, "/etcdserverpb.Auth/UserAdd", &user);
        fixture.server.turn(fixture.now_ms).unwrap();
        stream
    });
    assert!(fixture.server.connections.kept_requests.bytes() > 4_500_000);
    for stream in streams {
        peers[0].send(&mut fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
    }
    fixture.server.turn(fixture.now_ms + limits::DEADLINE_SCAN_MS).unwrap();
    assert_eq!(fixture.server.connections.kept_requests.bytes(), 0);
    assert!(fixture.server.core.auth.passwords.is_empty());
}

#[test]
fn deadlines_that_pass_together_end_their_calls_over_several_turns() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for nth in 0..10_000 {
        peer.open(&mut fixture, PUT, &[(b"grpc-timeout", b"1S")]);
        if nth % 100 == 0 {
            fixture.turn();
        }
    }
    fixture.now_ms += 2_000;
    let open = [(); 3].map(|()| {
        fixture.turn();
        fixture.server.connections.get(peer.id).unwrap().calls.len()
    });
    assert_eq!(open, [10_000 - limits::OVERDUE_PER_TURN, 10_000 - 2 * limits::OVERDUE_PER_TURN, 0]);
}
