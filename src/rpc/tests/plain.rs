//! Plain HTTP requests over HTTP/2, whose response is known while the client is still sending.

use super::fixture::{Fixture, Peer, frame};
use crate::h2::{ErrorCode, encode_block};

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
