//! Behaviour that ordinary clients rely on: many logins at once, long metadata, and plain HTTP over HTTP/2.

use bytes::Bytes;

use super::fixture::{Fixture, Peer, REQUEST_TIMEOUT_MS, frame};
use crate::grpc::Code;
use crate::h2::{ErrorCode, PREFACE, encode_block};
use crate::proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, RangeRequest};
use crate::rpc::{ConnId, ListenerKind, limits};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PING: u8 = 6;
const GOAWAY: u8 = 7;

#[test]
fn login_does_not_time_out_while_its_password_check_is_queued() {
    let mut fixture = Fixture::ready();
    fixture.secure();
    let mut peer = fixture.connect();
    let login = AuthenticateRequest { name: "root".to_owned(), password: "secret".to_owned() };
    let path = "/etcdserverpb.Auth/Authenticate";
    let patient: Vec<u32> = (0..20).map(|_| peer.call(&mut fixture, path, &login)).collect();
    let hasty = peer.open(&mut fixture, path, &[(b"grpc-timeout", b"5S")]);
    peer.message(&mut fixture, hasty, &login, true);
    // No password is compared in this time.
    for _ in 0..10 {
        fixture.now_ms += REQUEST_TIMEOUT_MS;
        fixture.server.turn(fixture.now_ms).unwrap();
    }
    for _ in 0..20 {
        fixture.settle();
    }
    peer.take(&mut fixture);
    for stream in patient {
        assert_eq!(peer.status(stream), (Some("0"), ""));
        assert!(!peer.answers[&stream].message::<AuthenticateResponse>().token.is_empty());
    }
    let cancelled = Some(ErrorCode::CANCEL.0);
    assert_eq!(peer.answers[&hasty].reset, cancelled, "a client's own deadline holds");
}

#[test]
fn four_thousand_logins_wait_without_a_refusal() {
    let mut fixture = Fixture::ready();
    fixture.secure();
    let mut peer = fixture.connect();
    let login = AuthenticateRequest { name: "root".to_owned(), password: "secret".to_owned() };
    let path = "/etcdserverpb.Auth/Authenticate";
    let streams = Vec::from_iter((0..4_001).map(|_| peer.call(&mut fixture, path, &login)));
    // These turns compare no password.
    (0..100).for_each(|_| fixture.server.turn(fixture.now_ms).unwrap());
    peer.take(&mut fixture);
    let ended = streams.iter().map(|it| peer.status(*it)).filter(|it| it.0.is_some());
    assert_eq!(Vec::from_iter(ended), [(Some("2"), "etcdserver: too many requests")]);
}

/// Opens a stream whose header fields may need several frames.
fn open_with(
    fixture: &mut Fixture,
    peer: &mut Peer,
    stream: u32,
    fields: &[(&[u8], &[u8])],
    end: bool,
) {
    let block = encode_block(fields);
    let pieces: Vec<&[u8]> = block.chunks(16_000).collect();
    for (n, piece) in pieces.iter().enumerate() {
        let is_last = n + 1 == pieces.len();
        let (kind, end) = if n == 0 { (1, u8::from(end)) } else { (9, 0) };
        peer.send(fixture, &frame(kind, end | if is_last { 4 } else { 0 }, stream, piece));
    }
}

fn call_fields(more: &[u8]) -> [(&[u8], &[u8]); 6] {
    [
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", RANGE.as_bytes()),
        (b":authority", b"test"),
        (b"content-type", b"application/grpc"),
        (b"baggage", more),
    ]
}

#[test]
fn long_metadata_is_accepted_and_oversized_metadata_fails_only_its_call() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let range = RangeRequest { key: "a".into(), ..Default::default() };
    let long = vec![b'x'; 900_000];
    let too_long = vec![b'x'; 1_100_000];
    for (stream, more) in
        [(1, &b"with spaces  "[..]), (3, &long), (5, &too_long), (7, b" \tbefore"), (9, &long)]
    {
        open_with(&mut fixture, &mut peer, stream, &call_fields(more), false);
        peer.message(&mut fixture, stream, &range, true);
    }
    fixture.settle();
    peer.take(&mut fixture);
    for stream in [1, 3, 7, 9] {
        assert_eq!(peer.status(stream), (Some("0"), ""), "{stream}");
    }
    assert_eq!(peer.answers[&5].reset, Some(ErrorCode::FRAME_SIZE_ERROR.0));
}

#[test]
fn buffered_request_headers_are_limited_per_connection() {
    let mut fixture = Fixture::ready();
    let long = vec![b'x'; 1_000_000];
    let page: [(&[u8], &[u8]); 5] = [
        (b":method", b"GET"),
        (b":scheme", b"http"),
        (b":path", b"/version"),
        (b":authority", b"test"),
        (b"cookie", &long),
    ];
    let mut token = call_fields(&long);
    token[5].0 = b"token";
    let mut gateway = page;
    (gateway[0].1, gateway[2].1) = (b"POST", b"/v3/kv/range");
    let count = limits::CONNECTION_INPUT_MAX_BYTES as u32 / 1_000_000;
    let mut moved = page;
    moved[2].1 = b"//version";
    for head in [&page[..], &moved, &token, &gateway] {
        let mut peer = fixture.connect();
        for n in 0..count + 10 {
            open_with(&mut fixture, &mut peer, 2 * n + 1, head, false);
        }
        peer.take(&mut fixture);
        let ended = |answer: &super::fixture::Received| {
            answer.reset.is_some() || answer.status.as_deref() == Some("2")
        };
        let refused =
            (0..count + 10).filter(|n| peer.answers.get(&(2 * n + 1)).is_some_and(&ended)).count();
        // The gateway rejects a request only at its end.
        let is_gateway = head[2].1 == b"/v3/kv/range";
        assert_eq!(refused, if is_gateway { 0 } else { 10 });
        for n in 0..count + 10 {
            peer.send(&mut fixture, &frame(3, 0, 2 * n + 1, &8_u32.to_be_bytes()));
        }
        // The calls have ended, so the connection accepts another one.
        let last = 2 * (count + 10) + 1;
        open_with(&mut fixture, &mut peer, last, head, true);
        fixture.settle();
        peer.take(&mut fixture);
        let answer = &peer.answers[&last];
        let is_served = match head[2].1 {
            b"/version" => answer.data.starts_with(b"{\"etcdserver\""),
            b"//version" => answer.data.starts_with(b"<a href="),
            b"/v3/kv/range" => answer.data.starts_with(b"{\"code\":3"),
            _ => answer.text == "EOF",
        };
        assert!(is_served, "{answer:?}");
        fixture.server.disconnect(peer.id);
    }
}

/// Takes a connection's output, and returns the type and payload of each frame.
fn frames(fixture: &mut Fixture, id: ConnId) -> Vec<(u8, Vec<u8>)> {
    let mut out = Vec::new();
    fixture.server.take_output(id, usize::MAX, &mut out);
    let mut rest = &out[..];
    let mut frames = Vec::new();
    while let Some((header, after)) = rest.split_first_chunk::<9>() {
        let (payload, after) =
            after.split_at(u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize);
        frames.push((header[3], payload.to_vec()));
        rest = after;
    }
    frames
}

fn connect(fixture: &mut Fixture, kind: ListenerKind, is_secure: bool) -> ConnId {
    let id = fixture.server.connect(kind, fixture.now_ms).unwrap();
    if is_secure {
        fixture.server.secured(id, None);
    }
    let preface = [&PREFACE[..], &frame(4, 0, 0, &[]), &frame(4, 1, 0, &[])].concat();
    fixture.server.receive(id, preface.into(), fixture.now_ms);
    id
}

#[test]
fn pings_are_not_rate_limited_over_tls() {
    let mut fixture = Fixture::ready();
    let pings = frame(PING, 0, 0, &[0; 8]).repeat(50);
    for is_secure in [true, false] {
        let id = connect(&mut fixture, ListenerKind::Client, is_secure);
        fixture.server.receive(id, pings.clone().into(), fixture.now_ms);
        let frames = frames(&mut fixture, id);
        let count = |wanted: u8| frames.iter().filter(|(kind, _)| *kind == wanted).count();
        let expected = if is_secure { (50, 0) } else { (4, 1) };
        assert_eq!((count(PING), count(GOAWAY)), expected);
    }
}

#[test]
fn http_only_listeners_accept_http2_only_over_tls() {
    let mut fixture = Fixture::ready();
    let get = |path: &str, kind: &[u8]| {
        let method: &[u8] = if kind.is_empty() { b"GET" } else { b"POST" };
        let mut fields: Vec<(&[u8], &[u8])> = vec![
            (b":method", method),
            (b":scheme", b"https"),
            (b":path", path.as_bytes()),
            (b":authority", b"test"),
        ];
        fields.extend((!kind.is_empty()).then_some((&b"content-type"[..], kind)));
        frame(1, 5, 1, &encode_block(&fields))
    };
    for kind in [ListenerKind::Http, ListenerKind::Metrics] {
        let id = connect(&mut fixture, kind, true);
        fixture.server.receive(id, get("/version", b"").into(), fixture.now_ms);
        let found = frames(&mut fixture, id);
        let is_body = |(_, payload): &(u8, Vec<u8>)| payload.starts_with(b"{\"etcdserver\"");
        assert!(found.iter().any(is_body), "{kind:?}: {found:?}");
        // These listeners serve no gRPC.
        let id = connect(&mut fixture, kind, true);
        fixture.server.receive(id, get(RANGE, b"application/grpc").into(), fixture.now_ms);
        let found = frames(&mut fixture, id);
        assert!(found.iter().any(|(_, payload)| payload == b"404 page not found\n"), "{found:?}");
        let id = connect(&mut fixture, kind, false);
        let mut out = Vec::new();
        fixture.server.take_output(id, usize::MAX, &mut out);
        assert!(out.starts_with(b"HTTP/1.1 400"), "{kind:?}: HTTP/2 is not offered without TLS");
    }
}

#[test]
fn health_request_allows_a_large_cookie_but_not_a_large_query() {
    let mut fixture = Fixture::ready();
    for (query, cookie, status) in [(10, 900_000, "200 OK"), (20_000, 10, "431 ")] {
        let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
        let (query, cookie) = ("q".repeat(query), "c".repeat(cookie));
        let request = format!("GET /health?{query} HTTP/1.1\r\nCookie: {cookie}\r\n\r\n");
        fixture.server.receive(id, request.into(), fixture.now_ms);
        fixture.settle();
        let mut out = Vec::new();
        fixture.server.take_output(id, usize::MAX, &mut out);
        let answer = String::from_utf8_lossy(&out);
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
    }
}

#[test]
fn path_with_double_slash_is_redirected_over_http1_and_http2() {
    let mut fixture = Fixture::ready();
    for request in ["GET //health?x=1 HTTP/1.1", "POST //v3//kv/range HTTP/1.1"] {
        let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
        let request = format!("{request}\r\nHost: x\r\nContent-Length: 2\r\n\r\n{{}}");
        fixture.server.receive(id, request.into(), fixture.now_ms);
        let mut out = Vec::new();
        fixture.server.take_output(id, usize::MAX, &mut out);
        let answer = String::from_utf8_lossy(&out).into_owned();
        assert!(answer.starts_with("HTTP/1.1 307 Temporary Redirect\r\nLocation: /"), "{answer}");
        assert!(!answer.contains("//"), "{answer}");
    }
    let id = connect(&mut fixture, ListenerKind::Client, false);
    let fields: [(&[u8], &[u8]); 4] = [
        (b":method", b"GET"),
        (b":scheme", b"http"),
        (b":path", b"//health"),
        (b":authority", b"test"),
    ];
    fixture.server.receive(id, frame(1, 5, 1, &encode_block(&fields)).into(), fixture.now_ms);
    let found = frames(&mut fixture, id);
    let is_link = |(_, body): &(u8, Vec<u8>)| body.starts_with(b"<a href=\"/health\">");
    assert!(found.iter().any(is_link), "{found:?}");
}

/// Prometheus alerts use `increase()`, which misses the first error if the counter was not exported as 0 before that
/// error.
#[test]
fn grpc_status_counters_are_exported_as_zero_from_the_start() {
    let mut fixture = Fixture::ready();
    let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
    fixture.server.receive(
        id,
        Bytes::from_static(b"GET /metrics HTTP/1.1\r\n\r\n"),
        fixture.now_ms,
    );
    let mut out = Vec::new();
    fixture.server.take_output(id, usize::MAX, &mut out);
    let metrics = String::from_utf8_lossy(&out);
    for (service, method, kind) in
        [("KV", "Put", "unary"), ("Watch", "Watch", "bidi_stream"), ("Auth", "RoleAdd", "unary")]
    {
        for code in Code::ALL {
            let line = format!(
                "\ngrpc_server_handled_total{{grpc_code=\"{}\",grpc_method=\"{method}\",\
                 grpc_service=\"etcdserverpb.{service}\",grpc_type=\"{kind}\"}} 0\n",
                code.name()
            );
            assert!(metrics.contains(&line), "{line}");
        }
    }
}
