//! Tests of conversion between JSON and protobuf. The expected error texts were recorded from etcd 3.7.1.

use prost::Message;

use super::*;
use crate::proto::etcdserverpb::{
    Compare, HashKvResponse, MemberListResponse, PutRequest, RangeRequest, RangeResponse,
    ResponseHeader, TxnRequest, WatchResponse, compare, request_op,
};
use crate::proto::mvccpb::{Event, KeyValue, event::EventType};
use crate::proto::schema::{Kind, MESSAGES};

fn method(path: &str) -> &'static Method {
    match route(path) {
        Route::Method(method) => method,
        other => panic!("{path}: {other:?}"),
    }
}

/// Also checks that the result is the same if the request arrives byte by byte.
fn request(path: &str, json: &str) -> Result<Vec<u8>, String> {
    let [whole, bytewise] = [usize::MAX, 1].map(|len| {
        let mut requests = Requests::new(method(path));
        for chunk in json.as_bytes().chunks(len) {
            requests.push(chunk);
            if let Some(message) = requests.next_message()? {
                return Ok(message);
            }
        }
        requests.end();
        requests.next_message().map(|message| message.expect("a message"))
    });
    assert_eq!(whole, bytewise, "{json}");
    whole
}

#[test]
fn request_is_converted_while_it_arrives() {
    let mut requests = Requests::new(method("/v3/kv/txn"));
    requests.push(br#"{"success":["#);
    for count in 1..=3 {
        requests.push(br#"{"request_put":{"key":"Zm9v"}},"#);
        assert_eq!((requests.next_message(), requests.converted_bytes()), (Ok(None), 9 * count));
    }
    let broken = request("/v3/kv/put", r#"{"key":7,"value":x}"#).unwrap_err();
    assert!(broken.starts_with("invalid character 'x'"), "a syntax error comes first: {broken}");
}

#[test]
fn escapes_and_control_characters_are_found_anywhere_in_a_long_string() {
    for at in 0..100 {
        let with = |middle: &str| {
            let name = format!("{}{middle}{}", "a".repeat(at), "b".repeat(99 - at));
            request("/v3/auth/role/add", &format!(r#"{{"name":"{name}"}}"#))
        };
        let message = with(r#"\""#).unwrap();
        assert_eq!((message.len(), message[2 + at]), (102, b'"'));
        assert_eq!(with("\n").unwrap_err(), r"invalid character '\n' in string literal");
    }
    let wrapped = request("/v3/kv/put", r#"{"key":"Zm9v\r\nYmFy\r\n"}"#);
    assert_eq!(wrapped.unwrap(), b"\x0a\x06foobar");
}

#[test]
fn json_requests_accept_every_notation_that_protojson_allows() {
    let expected = PutRequest {
        key: "foo".into(),
        value: "\u{3ff}\u{3ff}".into(),
        lease: -5,
        prev_kv: true,
        ..PutRequest::default()
    };
    for json in [
        r#"{"key":"Zm9v","value":"z7/Pvw==","lease":-5,"prev_kv":true}"#,
        r#"{"prevKv":true,"lease":"-5","value":"z7_Pvw","key":"Zm9v","ignoreValue":false}"#,
        r#" {"lease":-50e-1 , "key":"Zm\u0039v","nope":{"a":[{}]},"value":"z7/Pvw","prev_kv":true,"ignore_lease":null}"#,
    ] {
        let message = request("/v3/kv/put", json).unwrap();
        assert_eq!(PutRequest::decode(&message[..]).unwrap(), expected, "{json}");
    }
    assert_eq!(request("/v3/kv/put", "").unwrap(), b"");
    assert_eq!(request("/v3/kv/put", "{} nonsense").unwrap(), b"");
    let range = request("/v3/kv/range", r#"{"sort_order":"DESCEND","sort_target":4}"#).unwrap();
    let range = RangeRequest::decode(&range[..]).unwrap();
    assert_eq!((range.sort_order, range.sort_target), (2, 4));
    let range = request("/v3/kv/range", r#"{"sort_order":"NOPE"}"#).unwrap();
    assert_eq!(RangeRequest::decode(&range[..]).unwrap(), RangeRequest::default());
}

#[test]
fn oneof_field_is_encoded_even_if_zero() {
    let json = r#"{"compare":[{"key":"YQ==","version":"0","target":"VERSION"}],
        "success":[{"request_range":{"key":"YQ=="}},{}]}"#;
    let message = request("/v3/kv/txn", json).unwrap();
    let txn = TxnRequest::decode(&message[..]).unwrap();
    let expected = Compare {
        key: "a".into(),
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Compare::default()
    };
    assert_eq!(txn.compare, [expected]);
    assert!(matches!(txn.success[0].request, Some(request_op::Request::RequestRange(_))));
    assert_eq!(txn.success[1].request, None);
}

#[test]
fn request_errors_match_protojson() {
    let cases = [
        (r#"{"key":"%%%"}"#, r#"proto: (line 1:8): invalid value for bytes field key: "%%%""#),
        (r#"{"key":"a"}"#, r#"proto: (line 1:8): invalid value for bytes field key: "a""#),
        (r#"{"key":5}"#, "proto: (line 1:8): invalid value for bytes field key: 5"),
        (
            r#"{"key":"Zm9v","lease":"x"}"#,
            r#"proto: (line 1:23): invalid value for int64 field lease: "x""#,
        ),
        (r#"{"lease":1.5}"#, "proto: (line 1:10): invalid value for int64 field lease: 1.5"),
        ("{\n\"prev_kv\":1}", "proto: (line 2:11): invalid value for bool field prevKv: 1"),
        (r#"{"key":"YQ","key":"YQ"}"#, r#"proto: (line 1:13): duplicate field "key""#),
        ("null", "proto: syntax error (line 1:1): unexpected token null"),
        ("[]", "proto: syntax error (line 1:1): unexpected token ["),
        ("{", "unexpected EOF"),
        ("x", "invalid character 'x' looking for beginning of value"),
    ];
    for (json, error) in cases {
        assert_eq!(request("/v3/kv/put", json).unwrap_err(), error, "{json}");
    }
    let twice = r#"{"compare":[{"version":1,"lease":2}]}"#;
    assert_eq!(
        request("/v3/kv/txn", twice).unwrap_err(),
        r#"proto: (line 1:26): error parsing "lease", oneof etcdserverpb.Compare.target_union is already set"#
    );
    let list = r#"{"compare":{}}"#;
    assert_eq!(
        request("/v3/kv/txn", list).unwrap_err(),
        "proto: syntax error (line 1:12): unexpected token {"
    );
    let deep = r#"{"success":[{"request_txn":"#.repeat(60) + &"}]}".repeat(60);
    assert!(request("/v3/kv/txn", &deep).is_err());
}

#[test]
fn each_json_value_in_a_streamed_body_becomes_one_request() {
    let mut requests = Requests::new(method("/v3/lease/keepalive"));
    requests.push(br#"{"ID":1}{"I"#);
    assert_eq!(requests.next_message().unwrap(), Some(vec![8, 1]));
    assert_eq!(requests.next_message().unwrap(), None);
    requests.push(br#"D":"2"}"#);
    assert_eq!(requests.next_message().unwrap(), Some(vec![8, 2]));
    requests.end();
    assert_eq!(requests.next_message().unwrap(), None);
}

#[test]
fn json_responses_follow_the_proto_schema_and_omit_zero_values() {
    let header =
        Some(ResponseHeader { cluster_id: 1, member_id: u64::MAX, revision: 2, raft_term: 0 });
    let kv = KeyValue {
        key: "foo".into(),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        value: "<a>".into(),
        lease: -1,
    };
    let range = RangeResponse { header, kvs: vec![kv.clone()], more: true, count: 1 };
    assert_eq!(
        response(method("/v3/kv/range"), &range.encode_to_vec()).unwrap(),
        r#"{"header":{"cluster_id":"1","member_id":"18446744073709551615","revision":"2"},"kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"3","version":"2","value":"PGE+","lease":"-1"}],"more":true,"count":"1"}"#
    );
    let hash = HashKvResponse { hash: u32::MAX, compact_revision: -1, ..Default::default() };
    assert_eq!(
        response(method("/v3/maintenance/hashkv"), &hash.encode_to_vec()).unwrap(),
        r#"{"hash":4294967295,"compact_revision":"-1"}"#
    );
    let events = vec![
        Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None },
        Event { r#type: 7, kv: None, prev_kv: None },
        Event::default(),
    ];
    let watch = WatchResponse {
        cancel_reason: "<&>\u{2028}\"\n\u{1}".into(),
        events,
        ..Default::default()
    };
    assert_eq!(
        streamed(method("/v3/watch"), &watch.encode_to_vec()).unwrap(),
        concat!(
            r#"{"result":{"cancel_reason":"\u003c\u0026\u003e\u2028\"\n\u0001","#,
            r#""events":[{"type":"DELETE","kv":{"key":"Zm9v","create_revision":"2","mod_revision":"3","version":"2","value":"PGE+","lease":"-1"}},{"type":7},{}]}}"#,
            "\n"
        )
    );
    assert_eq!(response(method("/v3/kv/put"), b"").unwrap(), "{}");
    assert_eq!(failure(3, "a <\"b\">"), r#"{"code":3,"message":"a <\"b\">"}"#);
    assert_eq!(
        streamed_failure(11, "a <b>"),
        "{\"error\":{\"code\":11,\"message\":\"a \\u003cb\\u003e\"}}\n"
    );
}

#[test]
fn member_list_json_keeps_uppercase_field_names() {
    let member = crate::proto::etcdserverpb::Member {
        id: 1,
        peer_urls: vec!["http://a:1".into(), "http://b:2".into()],
        is_learner: true,
        ..Default::default()
    };
    let list = MemberListResponse { header: None, members: vec![member] };
    assert_eq!(
        response(method("/v3/cluster/member/list"), &list.encode_to_vec()).unwrap(),
        r#"{"members":[{"ID":"1","peerURLs":["http://a:1","http://b:2"],"isLearner":true}]}"#
    );
}

/// Every message type, with every field set, must survive conversion to JSON and back.
#[test]
fn every_message_type_round_trips_through_json() {
    for (index, described) in MESSAGES.iter().enumerate() {
        for seed in 0..4 {
            let bytes = sample(index, seed, 0);
            let mut json = String::new();
            encode::message(index, &bytes, Escape::Plain, &mut json).unwrap();
            let back = Converter::new(index).finish(json.as_bytes());
            let back = back.unwrap_or_else(|error| panic!("{}: {error}: {json}", described.name));
            let mut again = String::new();
            encode::message(index, &back, Escape::Plain, &mut again).unwrap();
            assert_eq!(json, again, "{}", described.name);
            assert_eq!(back, bytes, "{}: {json}", described.name);
        }
    }
}

/// Encodes a sample message with every field set, but only one field of each oneof.
fn sample(index: usize, seed: u64, depth: u32) -> Vec<u8> {
    use prost::encoding::{WireType, encode_key, encode_varint};
    let mut out = Vec::new();
    let mut groups = Vec::new();
    for field in MESSAGES[index].fields {
        if field.oneof.is_some_and(|group| groups.contains(&group)) {
            continue;
        }
        groups.extend(field.oneof);
        let times = if field.repeated { 2 } else { 1 };
        for time in 0..times {
            let number =
                seed.wrapping_mul(0x9e37_79b9).wrapping_add(u64::from(field.number) + time);
            let bytes = match field.kind {
                Kind::Message(of) if depth < 3 => sample(of, seed + time, depth + 1),
                Kind::Message(_) => Vec::new(),
                Kind::String => format!("\"text\\ {number}\u{e9}\n").into_bytes(),
                Kind::Bytes => number.to_le_bytes().to_vec(),
                _ => {
                    let value = match field.kind {
                        Kind::Bool => 1,
                        Kind::Enum(_) => 1,
                        Kind::Int32 | Kind::Uint32 => number & 0x7fff_ffff,
                        _ => number << 20 | 1,
                    };
                    encode_key(field.number, WireType::Varint, &mut out);
                    encode_varint(value, &mut out);
                    continue;
                }
            };
            encode_key(field.number, WireType::LengthDelimited, &mut out);
            encode_varint(bytes.len() as u64, &mut out);
            out.extend_from_slice(&bytes);
        }
    }
    out
}

/// Random input must not cause a panic in either direction of the conversion.
#[test]
fn json_conversion_never_panics_on_random_input() {
    let mut generator = seeded::Random::new(1);
    let mut random = move |len: usize| generator.index(len);
    const FRAGMENTS: &[&str] = &[
        "{",
        "}",
        "[",
        "]",
        ",",
        ":",
        "\"",
        "\\",
        "\\u",
        "d83d",
        "\"key\"",
        "\"success\"",
        "\"request_txn\"",
        "\"compare\"",
        "\"lease\"",
        "1",
        "-",
        "0",
        ".5",
        "e9",
        "null",
        "true",
        " ",
        "\n",
        "\u{e9}",
        "\u{1f600}",
        "YQ==",
        "\"YQ==\"",
        "\\ud83d\\ude00",
        "\"target\"",
    ];
    for _ in 0..20_000 {
        let mut text: Vec<u8> = Vec::new();
        for _ in 0..random(24) {
            match random(12) {
                0 => text.push(random(256) as u8),
                _ => text.extend_from_slice(FRAGMENTS[random(FRAGMENTS.len())].as_bytes()),
            }
        }
        let mut requests = Requests::new(method("/v3/watch"));
        let mut unary = Requests::new(method("/v3/kv/txn"));
        for requests in [&mut requests, &mut unary] {
            let cut = random(text.len() + 1);
            requests.push(&text[..cut]);
            let _ = requests.next_message();
            requests.push(&text[cut..]);
            requests.end();
            while let Ok(Some(_)) = requests.next_message() {}
        }
        let index = random(MESSAGES.len());
        let mut bytes = sample(index, 1, 2);
        for _ in 0..random(4) {
            if !bytes.is_empty() {
                let at = random(bytes.len());
                bytes[at] = random(256) as u8;
            }
        }
        let _ = encode::message(index, &bytes, Escape::Html, &mut String::new());
    }
}

fn with_prefix(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

#[test]
fn parts_of_any_size_give_the_json_of_the_whole_message() {
    let header = Some(ResponseHeader { revision: 1 << 40, ..Default::default() });
    let kv = KeyValue { key: "k".into(), value: vec![7; 300].into(), ..Default::default() };
    let kvs = vec![kv.clone(), KeyValue::default(), kv.clone()];
    let range = RangeResponse { header, kvs, more: true, count: 3 };
    let event = Event { r#type: 1, kv: Some(kv.clone()), prev_kv: Some(kv) };
    let (events, cancel_reason) = (vec![event; 2], "<é>".into());
    let watch = WatchResponse { header, events, cancel_reason, ..Default::default() };
    for (path, message) in [
        ("/v3/kv/range", range.encode_to_vec()),
        ("/v3/kv/range", Vec::new()),
        ("/v3/watch", watch.encode_to_vec()),
    ] {
        let method = method(path);
        let whole = if method.server_streams { streamed } else { response }(method, &message);
        let framed = with_prefix(&message);
        let mut parts = Parts::new(method);
        for size in 1..=framed.len() {
            let json: Result<String, _> = framed.chunks(size).map(|it| parts.push(it)).collect();
            assert_eq!((json, parts.is_within_message()), (whole.clone(), false), "{size}");
        }
    }
    // A field beyond its message, a list that continues after another field, and an endless varint.
    for bad in [&[0x12, 9][..], &[0x12, 0, 0x18, 1, 0x12, 0], &[0x18, 0x80]] {
        assert_eq!(Parts::new(method("/v3/kv/range")).push(&with_prefix(bad)), Err(Malformed));
    }
}
