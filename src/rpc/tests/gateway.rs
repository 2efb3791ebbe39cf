//! How the JSON gateway handles streams and connections, over HTTP/2 and HTTP/1.1.

use bytes::Bytes;

use super::fixture::{Fixture, Peer, frame};
use crate::grpc;
use crate::h2::encode_block;
use crate::proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, watch_request};
use crate::rpc::http::Request;
use crate::rpc::{ConnId, ListenerKind};

fn post(
    fixture: &mut Fixture,
    peer: &mut Peer,
    stream: u32,
    path: &str,
    pieces: &[&str],
    end: bool,
) {
    let fields: [(&[u8], &[u8]); 5] = [
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path.as_bytes()),
        (b":authority", b"test"),
        (b"content-type", b"application/json"),
    ];
    peer.send(fixture, &frame(1, 4, stream, &encode_block(&fields)));
    for (at, piece) in pieces.iter().enumerate() {
        let flags = u8::from(end && at + 1 == pieces.len());
        peer.send(fixture, &frame(0, flags, stream, piece.as_bytes()));
    }
    fixture.settle();
    peer.take(fixture);
}

fn text(peer: &Peer, stream: u32) -> String {
    peer.answers
        .get(&stream)
        .map(|answer| String::from_utf8_lossy(&answer.data).into_owned())
        .unwrap_or_default()
}

#[test]
fn gateway_calls_work_over_http2_with_split_bodies() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let put = [r#"{"key":"#, r#""YQ==","val"#, r#"ue":"Yg=="}"#];
    post(&mut fixture, &mut peer, 1, "/v3/kv/put", &put, true);
    assert!(text(&peer, 1).starts_with(r#"{"header":{"#), "{}", text(&peer, 1));
    post(&mut fixture, &mut peer, 3, "/v3/kv/range", &[r#"{"key":"YQ=="}"#], true);
    assert!(text(&peer, 3).ends_with(r#""value":"Yg=="}],"count":"1"}"#), "{}", text(&peer, 3));
    post(&mut fixture, &mut peer, 5, "/v3/kv/range", &["{"], true);
    assert_eq!(text(&peer, 5), r#"{"code":3,"message":"unexpected EOF"}"#);
    post(&mut fixture, &mut peer, 7, "/v3/nowhere", &["{}"], true);
    assert_eq!(text(&peer, 7), r#"{"code":5,"message":"Not Found"}"#);
}

#[test]
fn headers_and_queries_of_many_parts_are_refused_or_count_with_their_memory() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for (stream, count, expected) in [(1, 256, r#"{"header":"#), (3, 257, "Request Header Fields")]
    {
        let mut fields: Vec<(&[u8], &[u8])> = vec![
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", b"/v3/maintenance/status"),
            (b":authority", b"test"),
        ];
        fields.resize(4 + count, (b"a", b""));
        peer.send(&mut fixture, &frame(1, 4, stream, &encode_block(&fields)));
        peer.send(&mut fixture, &frame(0, 1, stream, b"{}"));
        fixture.settle();
        peer.take(&mut fixture);
        assert!(text(&peer, stream).starts_with(expected), "{}", text(&peer, stream));
    }
    let fields = vec![(String::new(), Default::default()); 200];
    let request = Request::new("GET", &format!("/?{}", "=&".repeat(1_000)), "", fields);
    assert_eq!(request.header_bytes(), "GET/".len() + 2_000 + 200 * size_of::<(String, Bytes)>());
}

#[test]
fn errors_quote_a_long_value_only_while_few_such_errors_are_kept() {
    let mut fixture = Fixture::ready();
    let (mut holder, mut other) = (fixture.connect(), fixture.connect());
    let body = format!(r#"{{"limit":"{}"}}"#, "é".repeat(7_000));
    let mut error_bytes = |fixture: &mut Fixture, stream: u32| {
        post(fixture, &mut other, stream, "/v3/kv/range", &[&body], true);
        assert!(text(&other, stream).starts_with(r#"{"code":3,"#));
        text(&other, stream).len()
    };
    assert!(error_bytes(&mut fixture, 1) > 14_000);
    for n in 0..700 {
        post(&mut fixture, &mut holder, 2 * n + 1, "/v3/kv/range", &[&body], false);
    }
    assert!(fixture.server.core.long_errors.bytes() < 9 << 20);
    assert!((4_000..4_200).contains(&error_bytes(&mut fixture, 3)));
    fixture.server.disconnect(holder.id);
    assert!(error_bytes(&mut fixture, 5) > 14_000);
}

#[test]
fn errors_quote_only_the_beginning_of_a_long_header() {
    let long = [b'x'; 100_000];
    let timeout = grpc::Status::from(grpc::parse_timeout(&long).unwrap_err());
    let statuses =
        [timeout, grpc::Status::unknown_encoding(&long), grpc::Status::unknown_content_type(&long)];
    let mut texts = statuses
        .map(|it| it.message.into_owned())
        .into_iter()
        .chain([crate::rpc::method::unknown(&long)]);
    assert!(texts.all(|it| (1_024..1_200).contains(&it.len())));
}

#[test]
fn json_watch_streams_both_ways_until_the_client_resets_it() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let create = r#"{"create_request":{"key":"YQ==","watch_id":"5"}}"#;
    post(&mut fixture, &mut peer, 1, "/v3/watch", &[create], false);
    assert!(text(&peer, 1).contains(r#""watch_id":"5","created":true"#), "{}", text(&peer, 1));
    post(&mut fixture, &mut peer, 3, "/v3/kv/put", &[r#"{"key":"YQ=="}"#], true);
    // The client can send more requests, and still gets events after its last one.
    peer.send(&mut fixture, &frame(0, 1, 1, br#"{"progress_request":{}}"#));
    fixture.settle();
    post(&mut fixture, &mut peer, 5, "/v3/kv/put", &[r#"{"key":"YQ=="}"#], true);
    let lines: Vec<String> = text(&peer, 1).lines().map(str::to_owned).collect();
    assert_eq!(lines.len(), 4, "{lines:#?}");
    assert!(lines[1].contains(r#""events":[{"kv":{"key":"YQ==""#), "{}", lines[1]);
    assert!(lines[2].contains(r#""watch_id":"-1""#), "{}", lines[2]);
    assert!(lines[3].contains(r#""version":"2""#), "{}", lines[3]);
    assert_eq!(fixture.server.core.watch.hub.len(), 1);
    // RST_STREAM removes the watcher.
    peer.send(&mut fixture, &frame(3, 0, 1, &8_u32.to_be_bytes()));
    fixture.settle();
    assert_eq!(fixture.server.core.watch.hub.len(), 0);
}

#[test]
fn watch_continues_after_client_half_close() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let stream = peer.open(&mut fixture, "/etcdserverpb.Watch/Watch", &[]);
    let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
    let create = watch_request::RequestUnion::CreateRequest(create);
    peer.message(&mut fixture, stream, &WatchRequest { request_union: Some(create) }, true);
    fixture.settle();
    let put = PutRequest { key: "a".into(), ..Default::default() };
    peer.call(&mut fixture, "/etcdserverpb.KV/Put", &put);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&stream].status, None);
    let mut decoder = grpc::Decoder::new(1 << 20);
    decoder.push(peer.answers[&stream].data.clone().into());
    let mut messages = 0;
    while decoder.next_message().unwrap().is_some() {
        messages += 1;
    }
    assert_eq!(messages, 2, "created, and an event");
}

/// Sends a request in chunks on a new HTTP/1.1 connection, and returns the response.
fn http1(fixture: &mut Fixture, pieces: &[&str]) -> (ConnId, String) {
    let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
    for piece in pieces {
        fixture.server.receive(id, Bytes::copy_from_slice(piece.as_bytes()), fixture.now_ms);
        fixture.settle();
    }
    (id, output(fixture, id))
}

fn output(fixture: &mut Fixture, id: ConnId) -> String {
    let mut out = Vec::new();
    let mut before = usize::MAX;
    while out.len() != before {
        before = out.len();
        fixture.server.take_output(id, 1 << 20, &mut out);
        fixture.settle();
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[test]
fn pipelined_http1_requests_are_answered_in_order() {
    let mut fixture = Fixture::ready();
    let two = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}\
               GET /nonsense HTTP/1.1\r\nHost: x\r\n\r\n\
               POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    let (_, answers) = http1(&mut fixture, &[two]);
    let at = |part: &str| answers.find(part).unwrap_or_else(|| panic!("no {part} in {answers}"));
    assert!(at("\"revision\":\"2\"") < at("404 page not found"), "{answers}");
    assert!(at("404 page not found") < at("\"kvs\":["), "{answers}");
}

#[test]
fn disconnect_removes_gateway_watchers() {
    let mut fixture = Fixture::ready();
    let body = r#"{"create_request":{"key":"YQ=="}}"#;
    let head =
        format!("POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
    let (id, answer) = http1(&mut fixture, &[&head, body]);
    assert!(
        answer.contains("Transfer-Encoding: chunked") && answer.contains("created"),
        "{answer}"
    );
    assert_eq!(fixture.server.core.watch.hub.len(), 1);
    fixture.server.disconnect(id);
    assert_eq!(fixture.server.core.watch.hub.len(), 0);
}

#[test]
fn expired_grpc_timeout_returns_http_504() {
    let mut fixture = Fixture::ready();
    let lock = |fields: &str| {
        format!(
            "POST /v3/lock/lock HTTP/1.1\r\nHost: x\r\nContent-Length: 19\r\n{fields}\r\n{{\"name\":\"bG9jaw==\"}}"
        )
    };
    let (_, answer) = http1(&mut fixture, &[&lock("")]);
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    let (id, answer) = http1(&mut fixture, &[&lock("Grpc-Timeout: 500m\r\n")]);
    assert_eq!(answer, "");
    fixture.now_ms += 1_000;
    fixture.settle();
    let answer = output(&mut fixture, id);
    assert!(answer.starts_with("HTTP/1.1 504 "), "{answer}");
    assert!(answer.ends_with(r#"{"code":4,"message":"context deadline exceeded"}"#), "{answer}");
}

#[test]
fn oversized_json_request_is_rejected() {
    let mut fixture = Fixture::ready();
    let piece = "A".repeat(1 << 20);
    let mut pieces =
        vec!["POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 9000000\r\n\r\n{\"key\":\""];
    pieces.extend([piece.as_str(); 8]);
    let rest = "A".repeat(9_000_000 - 8 - (8 << 20));
    pieces.push(&rest);
    let (_, answer) = http1(&mut fixture, &pieces);
    assert!(answer.starts_with("HTTP/1.1 429 "), "{}", &answer[..answer.len().min(200)]);
    assert!(answer.contains("received message larger than max"), "{answer}");
}

#[test]
fn websocket_with_invalid_timeout_gets_an_error_and_is_closed() {
    let mut fixture = Fixture::ready();
    for path in ["/v3/watch", "/v3/maintenance/snapshot"] {
        let head = format!(
            "GET {path} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nGrpc-Timeout: soon\r\n\r\n"
        );
        let (id, answer) = http1(&mut fixture, &[&head]);
        assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
        let told = r#"{"code":3,"message":"invalid grpc-timeout: soon"}"#;
        assert!(answer.contains(told), "{path}: {answer}");
        // A WebSocket close frame with status 1000.
        assert!(answer.ends_with("\u{fffd}\u{2}\u{3}\u{fffd}"), "{path}: {answer:?}");
        assert!(fixture.server.should_close(id), "{path}");
    }
}

#[test]
fn buffered_messages_of_many_websockets_are_parsed_over_several_turns() {
    const MESSAGES: usize = 7_000;
    let mut fixture = Fixture::ready();
    let head = "GET /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\n\
                Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let frames = b"\x81\x89\0\0\0\0{\"ID\":77}".repeat(MESSAGES);
    let mut sockets = [(); 12].map(|()| (http1(&mut fixture, &[head]).0, Vec::new()));
    for (id, _) in &sockets {
        fixture.server.receive(*id, frames.clone().into(), fixture.now_ms);
    }
    for _ in 0..400 {
        fixture.turn();
        for (id, output) in &mut sockets {
            fixture.server.take_output(*id, usize::MAX, output);
        }
        let received = fixture.server.core.scheduler.received;
        assert!(received < 3 * crate::rpc::limits::TURN_COST, "{received}");
    }
    for (_, output) in sockets {
        assert_eq!(String::from_utf8_lossy(&output).matches("result").count(), MESSAGES);
    }
}

#[test]
fn json_upload_counts_for_its_user_before_it_is_complete() {
    let mut fixture = Fixture::ready();
    let token = fixture.secure();
    let head = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nAuthorization: {token}\r\nContent-Length: 9000\r\n\r\n{{"
    );
    let (id, _) = http1(&mut fixture, &[&head]);
    assert_eq!(&*fixture.server.connections.get(id).unwrap().client.user, "root");
}
