//! The responses of a member without a leader and of a learner, and the responses to membership changes.

use super::fixture::{Fixture, MEMBER, Peer, REQUEST_TIMEOUT_MS, frame};
use crate::membership::Member;
use crate::node::PeerMessage;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{
    AlarmRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseTimeToLiveRequest, MemberAddRequest, MemberAddResponse,
    MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, PutRequest, RangeRequest, RangeResponse, SnapshotRequest, StatusRequest,
    StatusResponse, WatchCreateRequest, WatchRequest, watch_request,
};
use crate::proto::repairpb::ReplaceStoreRequest;
use crate::proto::v3electionpb::LeaderRequest;
use crate::proto::v3lockpb::LockRequest;
use crate::raft::{Body, LogIndex, Message, NodeId, Term};
use crate::rpc::method::{Kind, METHODS, Method};
use crate::rpc::{ConnId, ListenerKind};

const OTHER: u64 = 8;
const THIRD: u64 = 9;
const ELECTION_MS: u64 = 1_000;
const NO_LEADER: (Option<&str>, &str) = (Some("14"), "etcdserver: no leader");
const NOT_FOR_LEARNER: (Option<&str>, &str) =
    (Some("9"), "etcdserver: rpc not supported for learner");
const HAS_LEADER: &[(&[u8], &[u8])] = &[(b"hasleader", b"true")];

fn member(id: u64, is_learner: bool) -> Member {
    let peer_urls = vec![format!("http://127.0.0.{id}:2380")];
    Member { id, peer_urls, is_learner, ..Default::default() }
}

/// One member of three, which has not heard from the others.
fn one_of_three() -> Fixture {
    Fixture::of([member(MEMBER, false), member(OTHER, false), member(THIRD, false)])
}

/// Delivers a Raft heartbeat from the member `OTHER`, so that the server under test knows `OTHER` as its leader.
fn hear_the_leader(fixture: &mut Fixture, commit: u64) {
    let (from, to) = (NodeId(OTHER), NodeId(MEMBER));
    let body = Body::Heartbeat { commit: LogIndex(commit), round: 0 };
    let message = Message { from, to, term: Term(2), body };
    fixture.server.receive_peer(from, PeerMessage::Raft(message), fixture.now_ms);
    fixture.settle();
    assert_eq!(fixture.server.node().raft().leader(), Some(from));
}

/// Advances the time, without any messages from other members.
fn pass(fixture: &mut Fixture, ms: u64) {
    for _ in 0..ms / 50 {
        fixture.now_ms += 49;
        fixture.turn();
        fixture.finish_log_write();
    }
}

fn watch() -> WatchRequest {
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) }
}

fn serializable() -> RangeRequest {
    RangeRequest { key: "k".into(), serializable: true, ..Default::default() }
}

fn path(method: Method) -> &'static str {
    method.describe().path
}

#[test]
fn calls_that_require_a_leader_are_rejected_without_one() {
    let mut fixture = one_of_three();
    let mut peer = fixture.connect();
    for known in METHODS {
        let stream = peer.open(&mut fixture, known.path, HAS_LEADER);
        peer.take(&mut fixture);
        assert_eq!(peer.status(stream), NO_LEADER, "{}", known.path);
    }
    // Any value other than `true` does not require a leader.
    for fields in [&[][..], &[(&b"hasleader"[..], &b"false"[..])]] {
        let stream = peer.open(&mut fixture, path(Method::Range), fields);
        peer.message(&mut fixture, stream, &serializable(), true);
        fixture.settle();
        peer.take(&mut fixture);
        assert_eq!(peer.answers[&stream].message::<RangeResponse>().count, 0);
    }
    hear_the_leader(&mut fixture, 1);
    let stream = peer.open(&mut fixture, path(Method::Range), HAS_LEADER);
    peer.message(&mut fixture, stream, &serializable(), true);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream).0, Some("0"));
}

#[test]
fn streams_that_require_a_leader_end_after_three_election_timeouts_without_one() {
    let mut fixture = one_of_three();
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    let open = |peer: &mut Peer, fixture: &mut Fixture, fields| {
        let watching = peer.open(fixture, path(Method::Watch), fields);
        peer.message(fixture, watching, &watch(), false);
        let keeping = peer.open(fixture, path(Method::LeaseKeepAlive), fields);
        [watching, keeping]
    };
    let strict = open(&mut peer, &mut fixture, HAS_LEADER);
    let patient = open(&mut peer, &mut fixture, &[]);
    let mut leaderless_ms = 0;
    while leaderless_ms < 3 * ELECTION_MS - 200 {
        pass(&mut fixture, 50);
        let is_known = fixture.server.node().raft().leader().is_some();
        leaderless_ms = if is_known { 0 } else { leaderless_ms + 50 };
        peer.take(&mut fixture);
        for stream in strict.into_iter().chain(patient) {
            assert_eq!(peer.status(stream), (None, ""), "after {leaderless_ms} ms");
        }
    }
    pass(&mut fixture, 500);
    peer.take(&mut fixture);
    for stream in strict {
        assert_eq!(peer.status(stream), NO_LEADER);
    }
    for stream in patient {
        assert_eq!(peer.status(stream), (None, ""), "streams that require no leader stay open");
    }
}

#[test]
fn range_stream_fails_if_the_leader_is_lost_before_it_responds() {
    let mut fixture = one_of_three();
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    let stream = peer.open(&mut fixture, path(Method::RangeStream), HAS_LEADER);
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    peer.message(&mut fixture, stream, &range, true);
    pass(&mut fixture, REQUEST_TIMEOUT_MS - 500);
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream), NO_LEADER);
}

#[test]
fn learner_fails_the_readyz_check_named_non_learner() {
    let mut fixture = Fixture::of([member(MEMBER, true), member(OTHER, false)]);
    hear_the_leader(&mut fixture, 1);
    let id = get(&mut fixture, "/readyz/non_learner");
    fixture.settle();
    let report = "[-]non_learner failed: not supported for learner\n\n";
    assert_eq!(page(&mut fixture, id), Some((503, report.to_owned())));
}

#[test]
fn brief_leader_loss_does_not_end_streams() {
    let mut fixture = one_of_three();
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    let stream = peer.open(&mut fixture, path(Method::Watch), HAS_LEADER);
    peer.message(&mut fixture, stream, &watch(), false);
    for _ in 0..4 {
        while fixture.server.node().raft().leader().is_some() {
            pass(&mut fixture, 50);
        }
        pass(&mut fixture, 2 * ELECTION_MS);
        hear_the_leader(&mut fixture, 1);
    }
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream), (None, ""));
}

#[test]
fn learner_serves_only_status_serializable_ranges_and_backups() {
    let mut fixture = Fixture::of([member(MEMBER, true), member(OTHER, false)]);
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    for known in METHODS {
        let stream = peer.open(&mut fixture, known.path, &[]);
        if known.kind == Kind::Unary {
            // An empty message is valid for every request type.
            peer.message(&mut fixture, stream, &StatusRequest::default(), true);
        }
        fixture.settle();
        peer.take(&mut fixture);
        let answer = peer.status(stream);
        match known.method {
            Method::Status => assert_eq!(answer, (Some("0"), "")),
            Method::Snapshot => assert_eq!(answer, (None, "")),
            _ => assert_eq!(answer, NOT_FOR_LEARNER, "{}", known.path),
        }
    }
    let stream = peer.call(&mut fixture, path(Method::Range), &serializable());
    let status = peer.call(&mut fixture, path(Method::Status), &StatusRequest::default());
    let snapshot = peer.call(&mut fixture, path(Method::Snapshot), &SnapshotRequest::default());
    for _ in 0..20 {
        fixture.settle();
    }
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&stream].message::<RangeResponse>().count, 0);
    assert!(peer.answers[&status].message::<StatusResponse>().is_learner);
    assert!(!peer.answers[&snapshot].data.is_empty());
    assert_ne!(peer.status(snapshot), NOT_FOR_LEARNER);
}

/// Makes a call, and reads its response.
fn call(
    fixture: &mut Fixture,
    peer: &mut Peer,
    method: Method,
    request: &impl prost::Message,
) -> u32 {
    let stream = peer.call(fixture, path(method), request);
    fixture.settle();
    peer.take(fixture);
    stream
}

#[test]
fn membership_change_responses_match_etcd() {
    let mut fixture = Fixture::of([member(MEMBER, false)]);
    while !fixture.server.is_ready() {
        fixture.settle();
    }
    let mut peer = fixture.connect();
    let own_url = || vec![format!("http://127.0.0.{MEMBER}:2380")];
    let add = |peer_urls: Vec<String>| MemberAddRequest { peer_urls, is_learner: true };
    let update = |id, peer_urls| MemberUpdateRequest { id, peer_urls };

    let stream = call(&mut fixture, &mut peer, Method::MemberAdd, &add(vec!["http://a:1".into()]));
    let added = peer.answers[&stream].message::<MemberAddResponse>();
    let learner = added.member.expect("the new member");
    assert!(learner.is_learner && learner.peer_urls == ["http://a:1"] && learner.name.is_empty());
    assert_eq!(added.members.len(), 2);

    type Expected = (Option<&'static str>, &'static str);
    let bad_urls: Expected = (Some("3"), "etcdserver: given member URLs are invalid");
    let not_found: Expected = (Some("5"), "etcdserver: member not found");
    let url_exists: Expected = (Some("9"), "etcdserver: Peer URLs already exists");
    let too_many: Expected = (Some("9"), "etcdserver: too many learner members in cluster");
    let not_learner: Expected = (Some("9"), "etcdserver: can only promote a learner member");
    let not_ready: Expected =
        (Some("9"), "etcdserver: can only promote a learner member which is in sync with leader");
    let quorum: Expected =
        (Some("2"), "etcdserver: re-configuration failed due to not enough started members");
    let voter = MemberAddRequest { peer_urls: own_url(), is_learner: false };
    for (expected, stream) in [
        (bad_urls, call(&mut fixture, &mut peer, Method::MemberAdd, &add(vec![]))),
        (bad_urls, call(&mut fixture, &mut peer, Method::MemberAdd, &add(vec!["a:1".into()]))),
        (
            too_many,
            call(&mut fixture, &mut peer, Method::MemberAdd, &add(vec!["http://b:1".into()])),
        ),
        (
            bad_urls,
            call(&mut fixture, &mut peer, Method::MemberUpdate, &update(learner.id, vec![])),
        ),
        (not_found, call(&mut fixture, &mut peer, Method::MemberUpdate, &update(1, own_url()))),
        (
            url_exists,
            call(&mut fixture, &mut peer, Method::MemberUpdate, &update(learner.id, own_url())),
        ),
        (
            not_found,
            call(&mut fixture, &mut peer, Method::MemberRemove, &MemberRemoveRequest { id: 1 }),
        ),
        (
            not_found,
            call(&mut fixture, &mut peer, Method::MemberPromote, &MemberPromoteRequest { id: 1 }),
        ),
        (
            not_learner,
            call(
                &mut fixture,
                &mut peer,
                Method::MemberPromote,
                &MemberPromoteRequest { id: MEMBER },
            ),
        ),
        (
            not_ready,
            call(
                &mut fixture,
                &mut peer,
                Method::MemberPromote,
                &MemberPromoteRequest { id: learner.id },
            ),
        ),
        (
            quorum,
            call(
                &mut fixture,
                &mut peer,
                Method::MemberRemove,
                &MemberRemoveRequest { id: MEMBER },
            ),
        ),
    ] {
        assert_eq!(peer.status(stream), expected);
    }
    // A voter with the peer URL of an existing member.
    let refused = call(&mut fixture, &mut peer, Method::MemberAdd, &voter);
    assert_eq!(peer.status(refused), url_exists);

    let there = update(learner.id, vec!["http://c:2".into(), "http://b:2".into()]);
    let stream = call(&mut fixture, &mut peer, Method::MemberUpdate, &there);
    let updated = peer.answers[&stream].message::<MemberListResponse>();
    let found = updated.members.iter().find(|found| found.id == learner.id).expect("it is there");
    assert_eq!(found.peer_urls, ["http://b:2", "http://c:2"]);

    let remove = MemberRemoveRequest { id: learner.id };
    let stream = call(&mut fixture, &mut peer, Method::MemberRemove, &remove);
    assert_eq!(peer.answers[&stream].message::<MemberListResponse>().members.len(), 1);
    let stream = call(&mut fixture, &mut peer, Method::MemberRemove, &remove);
    assert_eq!(peer.status(stream), not_found);
    let list = MemberListRequest { linearizable: true };
    let stream = call(&mut fixture, &mut peer, Method::MemberList, &list);
    let members = peer.answers[&stream].message::<MemberListResponse>().members;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [MEMBER]);
}

#[test]
fn calls_without_a_leader_time_out_with_etcds_errors() {
    let mut fixture = one_of_three();
    let mut peer = fixture.connect();
    let read = RangeRequest { key: "k".into(), ..Default::default() };
    let read = peer.call(&mut fixture, path(Method::Range), &read);
    let members = MemberListRequest { linearizable: true };
    let members = peer.call(&mut fixture, path(Method::MemberList), &members);
    let left = LeaseTimeToLiveRequest { id: 5, keys: false };
    let left = peer.call(&mut fixture, path(Method::LeaseTimeToLive), &left);
    let alarms = peer.call(&mut fixture, path(Method::Alarm), &AlarmRequest::default());
    let elected = LeaderRequest { name: "n".into() };
    let elected = peer.call(&mut fixture, path(Method::Leader), &elected);
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let put = peer.call(&mut fixture, path(Method::Put), &put);
    let grant = LeaseGrantRequest { id: 5, ttl: 60 };
    let grant = peer.call(&mut fixture, path(Method::LeaseGrant), &grant);
    pass(&mut fixture, 8_000);
    peer.take(&mut fixture);
    for stream in [put, grant, alarms] {
        assert_eq!(peer.status(stream), (Some("4"), "context deadline exceeded"));
    }
    for stream in [read, members] {
        assert_eq!(peer.status(stream), (Some("14"), "etcdserver: request timed out"));
    }
    assert_eq!(peer.status(left), NO_LEADER);
    assert_eq!(peer.status(elected), (Some("2"), "etcdserver: request timed out"));
    // A write that was forwarded to a leader that is gone.
    hear_the_leader(&mut fixture, 0);
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let put = peer.call(&mut fixture, path(Method::Put), &put);
    pass(&mut fixture, 8_000);
    peer.take(&mut fixture);
    let (code, text) = peer.status(put);
    assert_eq!(code, Some("14"));
    assert!(text.starts_with("etcdserver: request timed out"), "{text}");
    // A single member elects itself, and then the same calls succeed.
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let grant = LeaseGrantRequest { id: 5, ttl: 60 };
    let grant = call(&mut fixture, &mut peer, Method::LeaseGrant, &grant);
    assert_eq!(peer.answers[&grant].message::<LeaseGrantResponse>().id, 5);
    let keeping = peer.open(&mut fixture, path(Method::LeaseKeepAlive), HAS_LEADER);
    peer.message(&mut fixture, keeping, &LeaseKeepAliveRequest { id: 5 }, true);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&keeping].message::<LeaseKeepAliveResponse>().ttl, 60);
}

/// Sends a GET request over HTTP/1.1.
fn get(fixture: &mut Fixture, path: &str) -> ConnId {
    let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n");
    fixture.server.receive(id, request.into_bytes().into(), fixture.now_ms);
    id
}

/// The status and body of an HTTP response; `None` if there is none yet.
fn page(fixture: &mut Fixture, id: ConnId) -> Option<(u16, String)> {
    let mut out = Vec::new();
    fixture.server.take_output(id, 1 << 20, &mut out);
    let text = String::from_utf8(out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

#[test]
fn reads_locks_and_health_checks_time_out_without_quorum() {
    let mut fixture = one_of_three();
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    let leader = LeaderRequest { name: "e".into() };
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    let lock = LockRequest { name: "l".into(), lease: 5 };
    let stream = peer.call(&mut fixture, path(Method::RangeStream), &range);
    let unary = peer.call(&mut fixture, path(Method::Range), &range);
    let asks = peer.call(&mut fixture, path(Method::Leader), &leader);
    let locks = peer.call(&mut fixture, path(Method::Lock), &lock);
    let observes = peer.call(&mut fixture, path(Method::Observe), &leader);
    let [health, readyz] = ["/health", "/readyz"].map(|path| get(&mut fixture, path));
    let [own, alone] =
        ["/health?serializable=true", "/readyz/non_learner"].map(|path| get(&mut fixture, path));
    pass(&mut fixture, REQUEST_TIMEOUT_MS - 500);
    peer.take(&mut fixture);
    for stream in [stream, unary, asks, locks, observes] {
        assert_eq!(peer.status(stream), (None, ""));
    }
    for id in [own, alone] {
        assert_eq!(page(&mut fixture, id).map(|(status, _)| status), Some(200));
    }
    assert_eq!((page(&mut fixture, health), page(&mut fixture, readyz)), (None, None));
    pass(&mut fixture, 1_000);
    peer.take(&mut fixture);
    let late = "etcdserver: request timed out";
    for stream in [stream, unary] {
        assert_eq!(peer.status(stream), (Some("14"), late));
    }
    // Locks and elections return the errors of etcd's client, which ends an observer without an error.
    for stream in [asks, locks] {
        assert_eq!(peer.status(stream), (Some("2"), late));
    }
    assert_eq!(peer.status(observes), (Some("0"), ""));
    let reason = r#"{"health":"false","reason":"RANGE ERROR:context deadline exceeded"}"#;
    assert_eq!(page(&mut fixture, health), Some((503, format!("{reason}\n"))));
    let (status, report) = page(&mut fixture, readyz).expect("an answer");
    assert_eq!(status, 503);
    assert!(report.contains(&format!("[-]linearizable_read failed: {late}\n")), "{report}");
    assert!(fixture.server.core.reads.is_empty());
    assert_eq!(fixture.server.core.locks.count, 0);
}

#[test]
fn cancelled_reads_are_removed_from_the_queue() {
    let mut fixture = one_of_three();
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    for method in [Method::Range, Method::RangeStream] {
        let stream = peer.call(&mut fixture, path(method), &range);
        fixture.turn();
        assert!(!fixture.server.core.reads.is_empty());
        peer.send(&mut fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
        pass(&mut fixture, 200);
        assert!(fixture.server.core.reads.is_empty(), "{method:?}");
    }
    let id = get(&mut fixture, "/health");
    fixture.turn();
    fixture.server.disconnect(id);
    pass(&mut fixture, 200);
    assert!(fixture.server.core.reads.is_empty());
}

#[test]
fn replace_store_is_refused_unless_it_names_this_member_and_another_one() {
    let mut fixture = one_of_three();
    hear_the_leader(&mut fixture, 1);
    let mut peer = fixture.connect();
    for (member_id, source_id, expected) in [
        (OTHER, THIRD, (Some("9"), "the request is meant for another member")),
        (MEMBER, MEMBER, (Some("3"), "a member cannot be its own source")),
        (MEMBER, 99, (Some("5"), "etcdserver: member not found")),
    ] {
        let request = ReplaceStoreRequest { member_id, source_id };
        let stream = peer.call(&mut fixture, path(Method::ReplaceStore), &request);
        fixture.settle();
        peer.take(&mut fixture);
        assert_eq!(peer.status(stream), expected);
    }
}

#[test]
fn alarm_that_etcd_does_not_know_can_be_disarmed_but_not_raised_beside_etcd() {
    let mut fixture = one_of_three();
    fixture.hear(OTHER, PeerMessage::IsEtcd { release: (3, 5) });
    let mut peer = fixture.connect();
    for (action, is_refused) in [(AlarmAction::Activate, true), (AlarmAction::Deactivate, false)] {
        let request = AlarmRequest { action: action as i32, member_id: MEMBER, alarm: 4 };
        let stream = peer.call(&mut fixture, path(Method::Alarm), &request);
        pass(&mut fixture, 8_000);
        peer.take(&mut fixture);
        assert_eq!(peer.status(stream) == (Some("3"), "unknown alarm type"), is_refused);
    }
}
