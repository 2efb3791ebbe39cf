//! Tests of etcd's peer protocol: decoding, translation and responses. Literal etcd bytes were captured from live
//! members.

use bytes::Bytes;
use prost::Message as _;

use super::http::{Body, HeaderParser};
use super::limits::{HEADER_BYTES_MAX, MESSAGE_BYTES_MAX};
use super::stream::{Malformed, Reader, Stream};
use super::{Ends, EtcdInbound, EtcdOutbound, LocalState, MembersQuery, translate};
use crate::etcd::messages::{self, RaftMessage, kind};
use crate::membership::{Change, Cluster, Member, ProposedChange};
use crate::node::{Class, PeerMessage, SnapshotMessage, limited_change_entry};
use crate::peer::{Hello, InboundEvent, PeerError, Refusal, Roster, VERSION};
use crate::raft::{
    Body as RaftBody, Entry, EntryKind, LogIndex, LogPosition, Message, NodeId, SnapshotMeta, Term,
};

const FROM: NodeId = NodeId(0xa1);
const TO: NodeId = NodeId(0xb2);
const CLUSTER: u64 = 0x77;

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(term) }
}

fn cluster() -> Cluster {
    let member = |id: NodeId| Member {
        id: id.0,
        name: format!("m{}", id.0),
        peer_urls: vec![format!("http://m{}:2380", id.0)],
        ..Member::default()
    };
    Cluster::restore(CLUSTER, [member(FROM), member(TO)]).with_removed([0xdead])
}

fn roster(cluster: &Cluster) -> Roster<'_> {
    let told = LocalState {
        cluster_version: "3.7.0",
        is_downgrading: false,
        has_leader: true,
        leads: true,
        revision: 12,
        compacted: 4,
        connection: 5,
        wall_ms: 1_766_300_000_042,
    };
    Roster { own: TO, cluster, is_removal_settled: true, minimum: 1, told }
}

fn normal(index: u64) -> Entry {
    // A header with the id, and a put of the key "k".
    let data = vec![0xa2, 6, 2, 8, index as u8, 0x22, 3, 10, 1, b'k'].into();
    Entry { term: Term(3), index: LogIndex(index), kind: EntryKind::Normal, data }
}

fn change(index: u64) -> Entry {
    let proposed = ProposedChange { proposal: index, change: Change::Remove(9) };
    let data = limited_change_entry(&Cluster::default(), &proposed);
    Entry { kind: EntryKind::ConfChange, data, ..normal(index) }
}

/// Returns one Raft message body of each kind that both ringd's and etcd's peer protocol have.
fn common_bodies() -> Vec<RaftBody> {
    // etcd's vote messages carry no commit position.
    let (last, committed) = (at(8, 3), LogPosition::default());
    vec![
        RaftBody::PreVoteRequest { last, committed },
        RaftBody::PreVoteResponse { granted: true, committed },
        RaftBody::VoteRequest { last, committed, transfer: true },
        RaftBody::VoteRequest { last, committed, transfer: false },
        RaftBody::VoteResponse { granted: false, committed },
        RaftBody::Append {
            prev: at(7, 2),
            commit: LogIndex(6),
            entries: vec![normal(8), change(9)],
        },
        RaftBody::Append { prev: at(7, 2), commit: LogIndex(7), entries: vec![] },
        RaftBody::AppendAccepted { matched: LogIndex(9) },
        RaftBody::AppendRejected { prev: LogIndex(9), hint: at(5, 2) },
        RaftBody::Heartbeat { commit: LogIndex(4), round: 0 },
        RaftBody::Heartbeat { commit: LogIndex(4), round: 1 << 40 },
        RaftBody::HeartbeatResponse { round: 0x0102_0304_0506_0708 },
        RaftBody::TimeoutNow,
        RaftBody::ReadIndexResponse { incarnation: 0, context: 6, index: LogIndex(7) },
    ]
}

fn streamed(stream: Stream, message: &PeerMessage) -> Vec<u8> {
    let mut out = Vec::new();
    stream.put_heartbeat(&mut out);
    stream.put(
        &translate::send(FROM, TO, (3, 7), message).expect("the message exists in etcd's protocol"),
        &mut out,
    );
    out
}

fn read(stream: Stream, bytes: &[u8], chunk: usize) -> Result<Vec<PeerMessage>, Malformed> {
    let (mut reader, mut found) = (Reader::new(stream), Vec::new());
    for chunk in bytes.chunks(chunk) {
        reader.feed(Bytes::copy_from_slice(chunk));
        while let Some(message) = reader.next()? {
            translate::receive(FROM, TO, message, &mut found)?;
        }
    }
    Ok(found)
}

#[test]
fn raft_messages_round_trip_through_etcd_protocol() {
    for body in common_bodies() {
        let message = PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(3), body });
        let stream = Stream::of(message.class()).expect("a stream");
        let bytes = streamed(stream, &message);
        for chunk in [1, 3, bytes.len()] {
            assert_eq!(read(stream, &bytes, chunk), Ok(vec![message.clone()]));
        }
    }
}

#[test]
fn proposals_and_read_index_requests_carry_no_term() {
    for entry in [normal(41), change(41)] {
        let Entry { kind, data: entry, .. } = entry;
        let proposed = |attempt, term| {
            let entry = entry.clone();
            PeerMessage::Propose { id: 41, attempt, term: Term(term), kind, entry }
        };
        let bytes = streamed(Stream::Message, &proposed(7, 3));
        assert_eq!(read(Stream::Message, &bytes, 5), Ok(vec![proposed(1, 0)]));
    }
    let asked = |term| {
        let body = RaftBody::ReadIndex { incarnation: 0, context: 9 };
        PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(term), body })
    };
    assert_eq!(
        read(Stream::Message, &streamed(Stream::Message, &asked(3)), 99),
        Ok(vec![asked(0)])
    );
    assert_eq!(translate::send(FROM, TO, (3, 7), &PeerMessage::Gone), None);
    // etcd gets back the eight bytes that it has sent.
    let body = RaftBody::ReadIndexResponse { incarnation: 0, context: 9, index: LogIndex(7) };
    let response = PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(3), body });
    let response = translate::send(FROM, TO, (3, 7), &response)
        .expect("the message exists in etcd's protocol");
    assert_eq!(response.entries[0].data.as_deref(), Some(&9_u64.to_le_bytes()[..]));
}

#[test]
fn append_without_term_and_index_continues_the_previous_append() {
    let first = RaftBody::Append { prev: at(7, 3), commit: LogIndex(6), entries: vec![normal(8)] };
    let first = PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(3), body: first });
    let mut bytes = streamed(Stream::MsgApp, &first);
    for (commit, indexes) in [(8_u64, 9_u64..11), (10, 11..11), (10, 11..12)] {
        bytes.push(1);
        bytes.extend_from_slice(&(indexes.end - indexes.start).to_be_bytes());
        for index in indexes {
            let entry = crate::etcd::entries::give_back(&normal(index)).unwrap().encode_to_vec();
            bytes.extend_from_slice(&(entry.len() as u64).to_be_bytes());
            bytes.extend_from_slice(&entry);
        }
        bytes.extend_from_slice(&commit.to_be_bytes());
    }
    let body = |prev, commit, entries| RaftBody::Append { prev: at(prev, 3), commit, entries };
    let expected = [
        body(7, LogIndex(6), vec![normal(8)]),
        body(8, LogIndex(8), vec![normal(9), normal(10)]),
        body(10, LogIndex(10), vec![]),
        body(10, LogIndex(10), vec![normal(11)]),
    ];
    let expected =
        expected.map(|body| PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(3), body }));
    for chunk in [1, 7, bytes.len()] {
        assert_eq!(read(Stream::MsgApp, &bytes, chunk), Ok(expected.to_vec()));
    }
}

/// Checks the encoding of etcd's stream keep-alive ("link heartbeat"), and that the decoder does not pass it on as a
/// Raft message. The expected bytes are those that etcd 3.7 and 3.6 send.
#[test]
fn keep_alive_message_matches_etcd_and_never_reaches_raft() {
    let mut out = Vec::new();
    Stream::Message.put_heartbeat(&mut out);
    assert_eq!(out, [0, 0, 0, 0, 0, 0, 0, 2, 8, 8]);
    // etcd 3.6 also writes zero-valued fields and an empty snapshot.
    let old = [8, 8, 16, 0, 24, 0, 32, 0, 40, 0, 48, 0, 64, 0, 74, 8, 18, 6, 10, 0, 16, 0, 24, 0];
    out.extend_from_slice(&(old.len() as u64).to_be_bytes());
    out.extend_from_slice(&old);
    assert_eq!(read(Stream::Message, &out, 4), Ok(vec![]));
}

#[test]
fn oversized_length_prefix_is_rejected_before_the_message_arrives() {
    let long = (MESSAGE_BYTES_MAX as u64 + 1).to_be_bytes();
    assert_eq!(read(Stream::Message, &long, 8), Err(Malformed));
    assert_eq!(read(Stream::MsgApp, &[&[2][..], &long].concat(), 9), Err(Malformed));
    assert_eq!(read(Stream::MsgApp, &[&[1][..], &long].concat(), 9), Err(Malformed));
    assert_eq!(read(Stream::MsgApp, &[3], 1), Err(Malformed));
    assert_eq!(read(Stream::Message, &(MESSAGE_BYTES_MAX as u64).to_be_bytes(), 8), Ok(vec![]));
    // A context of any other length would crash a leader.
    let odd = RaftMessage {
        kind: kind::HEARTBEAT,
        from: FROM.0,
        context: Bytes::from_static(b"seven b"),
        ..RaftMessage::default()
    };
    assert_eq!(translate::receive(FROM, TO, odd, &mut Vec::new()), Err(Malformed));
}

fn head(path: &str, change: (&str, &str)) -> Vec<u8> {
    let mut fields = vec![
        ("X-Server-From", "a1"),
        ("X-Server-Version", "3.7.5"),
        ("X-Min-Cluster-Version", "3.0.0"),
        ("X-Etcd-Cluster-ID", "77"),
        ("X-Raft-To", "b2"),
    ];
    fields.retain(|(name, _)| *name != change.0);
    fields.push(change);
    let fields: String =
        fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("{path} HTTP/1.1\r\nHost: m:2380\r\n{fields}\r\n").into_bytes()
}

/// Feeds an HTTP request to a new inbound connection. Returns the response text and the events that the connection
/// reported.
fn ask(request: &[u8]) -> (String, Vec<InboundEvent>) {
    let cluster = cluster();
    let (mut served, mut out, mut into) = (EtcdInbound::default(), Vec::new(), Vec::new());
    for chunk in request.chunks(11) {
        let chunk = Bytes::copy_from_slice(chunk);
        served.receive(chunk, roster(&cluster), &mut out, &mut into).expect("HTTP");
    }
    (String::from_utf8_lossy(&out).into_owned(), into)
}

#[test]
fn raft_stream_requests_get_etcd_compatible_status_codes() {
    let same = ("X-Raft-To", "b2");
    for (path, lane) in [("message", Class::Urgent), ("msgapp", Class::Data)] {
        let (response, arrived) = ask(&head(&format!("GET /raft/stream/{path}/a1"), same));
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        assert!(response.contains("X-Server-Version: 3.7.5\r\n") && !response.contains("Length"));
        let hello = Hello { version: VERSION, cluster: CLUSTER, from: FROM, to: TO, lane };
        let release = InboundEvent::Message(PeerMessage::IsEtcd { release: (3, 7) });
        assert_eq!(arrived, [InboundEvent::Greeting(hello), release]);
    }
    let stream = "GET /raft/stream/message/a1";
    for (path, change, status, line) in [
        (stream, ("X-Server-Version", "2.3.8"), 412, "incompatible version"),
        (stream, ("X-Server-Version", "new"), 412, "incompatible version"),
        (stream, ("X-Min-Cluster-Version", "3.9.0"), 412, "incompatible version"),
        (stream, ("X-Etcd-Cluster-ID", "78"), 412, "cluster ID mismatch"),
        (stream, ("X-Raft-To", "b3"), 412, "to field mismatch"),
        ("GET /raft/stream/message/x", same, 404, "invalid from"),
        ("GET /raft/stream/message/dead", same, 410, "removed member"),
        ("GET /raft/stream/else/a1", same, 404, "404 page not found"),
        ("GET /raft", same, 404, "404 page not found"),
    ] {
        let (response, arrived) = ask(&head(path, change));
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{path} {change:?}: {response}"
        );
        assert!(response.ends_with(&format!("\r\n\r\n{line}\n")), "{path} {change:?}: {response}");
        assert!(arrived.iter().all(|arrived| matches!(arrived, InboundEvent::Refused(..))));
    }
}

fn posted(message: &RaftMessage, chunked: bool) -> Vec<u8> {
    let body = message.encode_to_vec();
    let request = match chunked {
        true => head("POST /raft", ("Transfer-Encoding", "chunked")),
        false => head("POST /raft", ("Content-Length", &body.len().to_string())),
    };
    let from = format!("From: {:x}", message.from);
    let mut request = String::from_utf8_lossy(&request).replace("From: a1", &from).into_bytes();
    if !chunked {
        request.extend_from_slice(&body);
        return request;
    }
    for chunk in body.chunks(5) {
        request.extend_from_slice(format!("{:x};x=y\r\n", chunk.len()).as_bytes());
        request.extend_from_slice(chunk);
        request.extend_from_slice(b"\r\n");
    }
    request.extend_from_slice(b"0\r\nTrailer: 1\r\n\r\n");
    request
}

#[test]
fn one_connection_can_post_several_raft_messages() {
    let body = RaftBody::AppendAccepted { matched: LogIndex(9) };
    let message = PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(3), body });
    let sent = translate::send(FROM, TO, (3, 7), &message).unwrap();
    let release = PeerMessage::IsEtcd { release: (3, 7) };
    let both = || [&release, &message].map(|message| InboundEvent::Message(message.clone()));
    for chunked in [true, false] {
        let twice = [posted(&sent, chunked), posted(&sent, chunked)].concat();
        let (response, arrived) = ask(&twice);
        assert_eq!(response.matches("HTTP/1.1 204 No Content\r\n").count(), 2, "{response}");
        assert_eq!(arrived, both().into_iter().chain(both()).collect::<Vec<_>>());
    }
    for (wrong, status) in
        [(RaftMessage { to: 1, ..sent.clone() }, 412), (RaftMessage { from: 0xdead, ..sent }, 403)]
    {
        let (response, arrived) = ask(&posted(&wrong, false));
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")) && arrived.is_empty(),
            "{response}"
        );
    }
}

#[test]
fn http_get_returns_the_member_list_and_versions() {
    let page = |path: &str| {
        let (response, _) = ask(&head(&format!("GET {path}"), ("Accept", "*/*")));
        let (head, content) = response.split_once("\r\n\r\n").expect("a head");
        assert!(head.contains("X-Etcd-Cluster-Id: 77\r\n"), "{head}");
        (response.clone(), content.trim_end().to_owned())
    };
    assert_eq!(
        page("/version").1,
        r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#
    );
    assert_eq!(page("/raft/probing").1, r#"{"OK":true,"Now":"2025-12-21T06:53:20.042Z"}"#);
    assert_eq!(page("/downgrade/enabled").1, "false");
    let (response, content) = page("/members");
    assert!(content.starts_with(r#"[{"id":161,"peerURLs":["http://m161:2380"],"name":"m161"},"#));
    for chunk in [1, 13, response.len()] {
        let mut query = MembersQuery::default();
        let found: Vec<_> = response
            .as_bytes()
            .chunks(chunk)
            .filter_map(|chunk| query.receive(Bytes::copy_from_slice(chunk)).expect("an answer"))
            .collect();
        let members: Vec<Member> = cluster().members().cloned().collect();
        assert_eq!(found, vec![(CLUSTER, members)]);
    }
}

#[test]
fn lease_and_hash_requests_get_etcd_compatible_responses() {
    let renewed = |ttl_s| PeerMessage::LeaseRenewed { context: 5, lease: 7, ttl_s };
    let granted = |granted_s| PeerMessage::LeaseTimeToLiveIs {
        context: 5,
        lease: 7,
        granted_s,
        remaining_s: 20,
    };
    let hash = PeerMessage::HashKvIs {
        context: 5,
        revision: 9,
        compact_revision: 4,
        hash: 77,
        auth_revision: 1,
        users_hash: 1,
    };
    for (path, content, asked, response, status, expected) in [
        (
            "POST /leases",
            "\x08\x07",
            PeerMessage::LeaseRenew { context: 5, lease: 7 },
            renewed(60),
            200,
            "\x0a\x00\x10\x07\x18\x3c",
        ),
        (
            "POST /leases",
            "\x08\x07",
            PeerMessage::LeaseRenew { context: 5, lease: 7 },
            renewed(0),
            404,
            "lease not found\n",
        ),
        (
            "POST /leases/internal",
            "\x0a\x04\x08\x07\x10\x01",
            PeerMessage::LeaseTimeToLive { context: 5, lease: 7 },
            granted(60),
            200,
            "\x0a\x0b\x0a\x00\x10\x07\x18\x14\x20\x3c\x2a\x01k",
        ),
        (
            "POST /leases/internal",
            "\x0a\x02\x08\x07",
            PeerMessage::LeaseTimeToLive { context: 5, lease: 7 },
            granted(-1),
            404,
            "lease not found\n",
        ),
        (
            "GET /members/hashkv",
            r#"{"revision":9}"#,
            PeerMessage::HashKv { context: 5, revision: 9 },
            hash,
            200,
            r#"{"header":{"revision":12},"hash":77,"compact_revision":4,"hash_revision":9}"#,
        ),
    ] {
        let mut request = head(path, ("Content-Length", &content.len().to_string()));
        request.extend_from_slice(content.as_bytes());
        let cluster = cluster();
        let (mut served, mut out, mut into) = (EtcdInbound::default(), Vec::new(), Vec::new());
        served
            .receive(request.clone().into(), roster(&cluster), &mut out, &mut into)
            .expect("HTTP");
        assert_eq!((into, out.len()), (vec![InboundEvent::Question(asked)], 0));
        assert_eq!(super::connection_of(&response), Some(5));
        let keys_of = |_| Some(vec![b"k".to_vec()]);
        served.hear(&PeerMessage::Gone, &keys_of, &mut out);
        assert!(out.is_empty());
        served.hear(&response, &keys_of, &mut out);
        assert!(out.starts_with(format!("HTTP/1.1 {status} ").as_bytes()), "{path}");
        assert!(out.ends_with(format!("\r\n\r\n{expected}").as_bytes()), "{path}: {out:?}");
        out.clear();
        served.receive(request.into(), roster(&cluster), &mut out, &mut Vec::new()).expect("HTTP");
        served.hear(&response, &keys_of, &mut out);
        assert!(out.is_empty(), "a late response must not complete the next request");
    }
}

#[test]
fn outbound_stream_receives_messages_from_etcd_member() {
    let hello =
        Hello { version: VERSION, cluster: CLUSTER, from: TO, to: FROM, lane: Class::Urgent };
    let mut dialled = EtcdOutbound::new(Class::Urgent);
    let mut request = Vec::new();
    dialled.ask(&hello, &mut request);
    let mut input = Bytes::from(request);
    let asked = HeaderParser::default().request(&mut input).unwrap().expect("a whole head");
    assert_eq!((asked.method.as_str(), &*asked.path), ("GET", "/raft/stream/message/b2"));
    assert_eq!(
        (asked.fields.id("x-raft-to"), asked.fields.id("X-Server-From")),
        (Some(0xa1), Some(0xb2))
    );
    assert!(Body::of(&asked.fields, false).unwrap().is_over());

    let message = PeerMessage::Raft(Message {
        from: FROM,
        to: TO,
        term: Term(3),
        body: RaftBody::TimeoutNow,
    });
    let content = streamed(Stream::Message, &message);
    let mut response =
        b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.6.4\r\nTransfer-Encoding: chunked\r\n\r\n"
            .to_vec();
    for chunk in content.chunks(9) {
        response.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
        response.extend_from_slice(chunk);
        response.extend_from_slice(b"\r\n");
    }
    let mut heard = Vec::new();
    for chunk in response.chunks(17) {
        dialled.receive(&hello, Bytes::copy_from_slice(chunk), &mut heard).expect("a stream");
    }
    assert!(dialled.is_open());
    assert_eq!(
        heard,
        [PeerMessage::IsEtcd { release: (3, 6) }, PeerMessage::EtcdOmits(7), message]
    );
    let ended = dialled.receive(&hello, Bytes::from_static(b"0\r\n\r\n"), &mut heard);
    assert_eq!(ended, Err(PeerError::Ended));

    for (status, error) in [
        (410, PeerError::Refused(Refusal::Removed)),
        (404, PeerError::Status(404)),
        (412, PeerError::Status(412)),
    ] {
        let response = format!("HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n");
        let refused = EtcdOutbound::new(Class::Data).receive(&hello, response.into(), &mut heard);
        assert_eq!(refused, Err(error));
    }
}

/// Returns one peer message for each kind of HTTP request that ringd sends to an etcd member.
fn requests() -> Vec<PeerMessage> {
    let meta = SnapshotMeta { position: at(9, 3), configuration: Default::default() };
    let (term, cluster, version) = (Term(3), cluster(), "3.7.0".to_owned());
    vec![
        PeerMessage::LeaseRenew { context: 1, lease: 7 },
        PeerMessage::LeaseTimeToLive { context: 1, lease: 7 },
        PeerMessage::HashKv { context: 1, revision: 9 },
        PeerMessage::Promote { id: 1, attempt: 1, member: FROM.0, token: "a.1".to_owned() },
        PeerMessage::Raft(Message { from: FROM, to: TO, term, body: RaftBody::TimeoutNow }),
        PeerMessage::Snapshot(SnapshotMessage::OfferDatabase {
            transfer: 1,
            term,
            meta,
            length: 0,
            cluster,
            version,
        }),
    ]
}

/// Sends `message` as an HTTP request on a new outbound connection. Returns the connection, which now awaits the
/// response, and the request bytes. The `X-Ringd` header in those bytes is renamed, so that they look like a request
/// from etcd.
fn request_of(message: &PeerMessage) -> (EtcdOutbound, Vec<u8>) {
    let hello = Hello { version: VERSION, cluster: CLUSTER, from: FROM, to: TO, lane: Class::Bulk };
    let ends = Ends { own_urls: "http://a:1".to_owned(), release: Some((3, 7)) };
    let (mut dialled, mut request) = (EtcdOutbound::new(Class::Bulk), Vec::new());
    dialled.asks.put(&hello, &ends, message, &mut request);
    assert_eq!(ask(&request), (String::new(), Vec::new()), "ringd ignores requests from ringd");
    let mark = request.windows(7).position(|name| name == b"X-Ringd").expect("it is marked");
    request[mark] = b'Y';
    (dialled, request)
}

#[test]
fn request_without_response_times_out() {
    let (mut dialled, _) = request_of(&requests()[0]);
    assert!(dialled.asks.tick(0).is_ok() && !dialled.asks.takes_more());
    assert!(dialled.asks.tick(10_000_000).is_err());
}

/// Fuzzes the decoders of etcd's peer protocol with mutated, truncated and random input. `RINGD_FUZZ_ROUNDS` sets the
/// number of rounds.
#[test]
fn arbitrary_input_never_panics() {
    let rounds = std::env::var("RINGD_FUZZ_ROUNDS").ok().and_then(|text| text.parse().ok());
    let rounds: u64 = rounds.unwrap_or(20_000);
    let mut random = seeded::Random::new(1);
    let mut next = move |len: usize| random.index(len.max(1));
    let messages = common_bodies()
        .into_iter()
        .map(|body| PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(3), body }));
    let samples: Vec<Vec<u8>> = messages
        .flat_map(|message| {
            let raw = translate::send(FROM, TO, (3, 7), &message).unwrap();
            let requests = [posted(&raw, true), posted(&raw, false)];
            let streams =
                [Stream::Message, Stream::MsgApp].map(|stream| streamed(stream, &message));
            requests.into_iter().chain(streams)
        })
        .chain([head("GET /raft/stream/msgapp/a1", ("a", "b"))])
        .chain(requests().iter().map(|question| request_of(question).1))
        .chain([&b"\x0a\x04\x10\x07\x18\x14"[..], br#"{"hash":7}"#, br#"[{"id":1}]"#].map(|body| {
            let head = format!(
                "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 77\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            [head.as_bytes(), body].concat()
        }))
        .collect();
    let cluster = cluster();
    let hello = Hello { version: VERSION, cluster: CLUSTER, from: TO, to: FROM, lane: Class::Data };
    let questions = requests();
    for _ in 0..rounds {
        let mut bytes = samples[next(samples.len())].clone();
        for _ in 0..next(4) {
            let place = next(bytes.len());
            match next(4) {
                0 => bytes.truncate(place),
                1 => bytes.insert(place, next(256) as u8),
                2 => bytes.extend_from_within(place..),
                _ => {
                    if let Some(byte) = bytes.get_mut(place) {
                        *byte = next(256) as u8;
                    }
                }
            }
        }
        let chunk = 1 + next(60);
        let _ = read(Stream::Message, &bytes, chunk);
        let _ = read(Stream::MsgApp, &bytes, chunk);
        let (mut served, mut out, mut into) = (EtcdInbound::default(), Vec::new(), Vec::new());
        let mut dialled = EtcdOutbound::new(Class::Data);
        let _ = dialled.receive(
            &hello,
            Bytes::from_static(b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7\r\n\r\n"),
            &mut Vec::new(),
        );
        let mut query = MembersQuery::default();
        let mut asking = EtcdOutbound::new(Class::Bulk);
        asking.asks.put(
            &hello,
            &Ends::default(),
            &questions[next(questions.len())],
            &mut Vec::new(),
        );
        let _ = bytes
            .chunks(chunk)
            .try_for_each(|chunk| asking.asks.receive(Bytes::copy_from_slice(chunk)));
        // After an error a connection is closed.
        let (mut is_served, mut is_heard, mut is_answered) = (true, true, true);
        for chunk in bytes.chunks(chunk).map(Bytes::copy_from_slice) {
            let roster = roster(&cluster);
            is_served =
                is_served && served.receive(chunk.clone(), roster, &mut out, &mut into).is_ok();
            is_heard = is_heard && dialled.receive(&hello, chunk.clone(), &mut Vec::new()).is_ok();
            is_answered = is_answered && query.receive(chunk).is_ok();
        }
        let _ = messages::RaftMessage::decode(&bytes[..]);
    }
}

#[test]
fn oversized_headers_and_chunk_lines_are_rejected() {
    let mut input = Bytes::from(vec![b'a'; 2 * HEADER_BYTES_MAX]);
    assert!(HeaderParser::default().request(&mut input).is_err());
    let mut input =
        Bytes::from([b"GET / HTTP/1.1\r\nA: ".to_vec(), vec![b'a'; HEADER_BYTES_MAX]].concat());
    assert!(HeaderParser::default().request(&mut input).is_err());
    let request = head("POST /raft", ("Transfer-Encoding", "chunked"));
    let cluster = cluster();
    let (mut served, mut out) = (EtcdInbound::default(), Vec::new());
    served.receive(request.into(), roster(&cluster), &mut out, &mut Vec::new()).unwrap();
    let endless = Bytes::from(vec![b'1'; 8 << 10]);
    assert!(served.receive(endless, roster(&cluster), &mut out, &mut Vec::new()).is_err());
}

#[test]
fn connection_closes_on_oversized_requests_or_when_the_client_asks() {
    let cluster = cluster();
    let serve = |request: Vec<u8>| {
        let mut served = EtcdInbound::default();
        let received =
            served.receive(request.into(), roster(&cluster), &mut Vec::new(), &mut Vec::new());
        received.map(|()| served.is_over())
    };
    let long = |head: &[u8]| [head, &[0; 100_000]].concat();
    let length = ("Content-Length", "1000000");
    assert_eq!(serve(long(&head("POST /raft", length))), Ok(false));
    assert!(serve(long(&head("POST /leases", length))).is_err());
    assert!(serve(long(b"POST /raft HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n")).is_err());
    assert!(serve(b"GET /members HTTP/1.1\r\n\r\n".repeat(10)).is_err());
    assert_eq!(serve(head("GET /version", ("Connection", "keep-alive"))), Ok(false));
    assert_eq!(serve(head("GET /version", ("Connection", "close"))), Ok(true));
}
