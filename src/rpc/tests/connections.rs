//! State left by a closed connection must not be attributed to a new connection in the same slot.

use super::fixture::{Fixture, Peer};
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RangeStreamResponse, SnapshotRequest};
use crate::rpc::limits;

fn filled(keys: usize, value_bytes: usize) -> Fixture {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for n in 0..keys {
        let (key, value) = (format!("key-{n}").into(), vec![b'v'; value_bytes].into());
        peer.call(
            &mut fixture,
            "/etcdserverpb.KV/Put",
            &PutRequest { key, value, ..Default::default() },
        );
    }
    fixture.settle();
    fixture.server.disconnect(peer.id);
    fixture
}

fn range_stream(fixture: &mut Fixture, peer: &mut Peer) -> u32 {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    peer.call(fixture, "/etcdserverpb.KV/RangeStream", &all)
}

/// Counts what a client has received on a RangeStream call. Returns the number of keys, and the number of messages that
/// carry a `ResponseHeader`. Only the last message should carry one.
fn told(peer: &Peer, stream: u32) -> (usize, usize) {
    let chunks = peer.answers[&stream].messages::<RangeStreamResponse>();
    let ranges = chunks.iter().filter_map(|chunk| chunk.range_response.as_ref());
    let ends = ranges.clone().filter(|range| range.header.is_some()).count();
    (ranges.map(|range| range.kvs.len()).sum(), ends)
}

#[test]
fn range_stream_succeeds_after_another_client_disconnects_during_its_read() {
    let mut fixture = filled(10, 10);
    let mut first = fixture.connect();
    range_stream(&mut fixture, &mut first);
    // The call is still waiting for its read index.
    fixture.server.disconnect(first.id);
    let mut second = fixture.connect();
    let stream = range_stream(&mut fixture, &mut second);
    fixture.settle();
    second.take(&mut fixture);
    assert_eq!(second.status(stream), (Some("0"), ""));
    assert_eq!(told(&second, stream), (10, 1));
}

#[test]
fn disconnected_clients_do_not_use_up_the_concurrent_backup_limit() {
    let mut fixture = filled(100, 1_000);
    for _ in 0..3 * limits::BACKUPS_MAX {
        let mut peer = fixture.connect();
        peer.call(&mut fixture, "/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
        fixture.server.disconnect(peer.id);
    }
    let mut peer = fixture.connect();
    let stream = peer.call(&mut fixture, "/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
    peer.grant(&mut fixture, stream, 1 << 20);
    for _ in 0..20 {
        fixture.settle();
        peer.take(&mut fixture);
    }
    assert_eq!(peer.status(stream), (Some("0"), ""));
}
