//! HTTP/2 requests that are not gRPC: when they are answered, and what many of them may cost.

use super::fixture::{Fixture, Peer, frame};
use super::flood::{Flood, RANGE, get};
use crate::h2::{ErrorCode, encode_block};
use crate::node::MemoryBudget;

/// Sends the headers of a request with this method, path and authority on the stream with the number `nth`.
fn request(flood: &mut Flood, at: usize, nth: u32, parts: [&str; 3], is_complete: bool) {
    let [method, path, authority] = parts.map(str::as_bytes);
    let fields: [(&[u8], &[u8]); 4] =
        [(b":method", method), (b":scheme", b"http"), (b":path", path), (b":authority", authority)];
    let headers = frame(1, 4 | u8::from(is_complete), 2 * nth + 1, &encode_block(&fields));
    flood.peers[at].send(&mut flood.fixture, &headers);
}

/// The number of responses on a connection that contain `text`.
fn responses(flood: &Flood, at: usize, text: &str) -> usize {
    let answers = flood.peers[at].answers.values();
    answers.filter(|it| String::from_utf8_lossy(&it.data).contains(text)).count()
}

/// Sends the headers of a request without a content type, and without END_STREAM.
fn begin(fixture: &mut Fixture, peer: &mut Peer, method: &[u8], stream: u32) {
    let fields: [(&[u8], &[u8]); 4] = [
        (b":method", method),
        (b":scheme", b"http"),
        (b":path", b"/version"),
        (b":authority", b"test"),
    ];
    peer.send(fixture, &frame(1, 4, stream, &encode_block(&fields)));
    fixture.settle();
    peer.take(fixture);
    assert!(!peer.answers.contains_key(&stream), "an answer to half a request");
}

#[test]
fn malformed_trailers_reset_the_stream_without_a_response() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for (stream, method) in [(1, &b"POST"[..]), (3, b"GET")] {
        begin(&mut fixture, &mut peer, method, stream);
        let trailers = encode_block(&[(b":method", b"POST")]);
        peer.send(&mut fixture, &frame(1, 5, stream, &trailers));
        fixture.settle();
        peer.take(&mut fixture);
        let answer = &peer.answers[&stream];
        assert_eq!(answer.reset, Some(ErrorCode::PROTOCOL_ERROR.0));
        assert!(answer.data.is_empty() && answer.status.is_none());
    }
}

#[test]
fn plain_http_response_is_sent_only_after_the_request_has_ended() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    begin(&mut fixture, &mut peer, b"POST", 1);
    begin(&mut fixture, &mut peer, b"GET", 3);
    for stream in [1, 3] {
        peer.send(&mut fixture, &frame(0, 0, stream, b"a body"));
        peer.send(&mut fixture, &frame(0, 1, stream, b" and its end"));
    }
    fixture.settle();
    peer.take(&mut fixture);
    let (refused, served) = (&peer.answers[&1], &peer.answers[&3]);
    assert_eq!((refused.status.as_deref(), refused.reset), (Some("3"), None));
    assert!(served.data.starts_with(b"{\"etcdserver\""), "{served:?}");
    assert_eq!(served.reset, None);
}

#[test]
fn unfinished_requests_count_with_their_headers_and_are_refused_while_memory_is_short() {
    let long = "A".repeat(10_000);
    for (parts, admitted) in [
        (["POST", "/v3/x", "x"], 900..1_000),
        (["POST", "/v3/kv/range", "x"], 900..1_000),
        (["GET", "/version", "x"], 900..1_000),
        ([&long, "/v3/kv/range", "x"], 80..100),
        (["GET", "/version", &long], 80..100),
    ] {
        let mut flood = Flood::new(1);
        let budget = MemoryBudget { limit_bytes: 10_000_000, used_bytes: 6_000_000 };
        flood.fixture.server.set_memory_budget(budget);
        (0..1_200).for_each(|nth| request(&mut flood, 0, nth, parts, false));
        flood.turn();
        let kept = 1_200 - responses(&flood, 0, "too many requests");
        assert!(admitted.contains(&kept), "{kept} of {}", parts[1]);
        for stream in (1..2_400).step_by(2) {
            flood.peers[0].send(&mut flood.fixture, &frame(0, 1, stream, b""));
        }
        flood.expect_turns_until(|it| it.fixture.server.core.scheduler.is_idle());
        let connection = flood.fixture.server.connections.get(flood.peers[0].id).unwrap();
        assert_eq!(connection.count_lasting(), 0);
    }
}

#[test]
fn unfinished_json_requests_of_a_closed_connection_are_freed_over_several_turns() {
    let mut flood = Flood::new(1);
    (0..10_000).for_each(|nth| request(&mut flood, 0, nth, ["POST", "/v3/x", "x"], false));
    flood.turn();
    flood.fixture.server.disconnect(flood.peers.remove(0).id);
    assert!(flood.expect_turns_until(|it| it.fixture.server.core.release.is_empty()) > 3);
}

#[test]
fn flood_of_health_checks_delays_neither_reads_nor_a_probe() {
    let mut flood = Flood::new(3);
    for turn in 0..6 {
        for nth in 1_000 * turn..1_000 * (turn + 1) {
            request(&mut flood, 0, nth, ["GET", "/health", "x"], true);
        }
        if turn == 0 {
            flood.call(1, RANGE, &get("a"));
        }
        request(&mut flood, 2, turn, ["GET", "/health", "x"], true);
        flood.turn();
    }
    assert!(flood.open.is_empty(), "the read still waits");
    assert_eq!(responses(&flood, 2, "true"), 6);
    flood.expect_turns_until(|it| responses(it, 0, "true") == 6_000);
}
