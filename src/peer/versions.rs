//! Tests of version negotiation, against a version 1 peer simulated from that version's golden bytes.

use super::frame::{self, Frames};
use super::golden::{FROM, TO, cluster, golden, messages};
use super::hello::{self, VERSION};
use super::limits::RETRY_MIN_MS;
use super::*;
use crate::membership::Cluster;
use crate::node::{Class, PeerMessage};
use crate::raft::{Body, LogIndex, Message, Term};

const CLASSES: [&str; 3] = ["hello-urgent", "hello-data", "hello-bulk"];

fn roster(cluster: &Cluster, minimum: u16) -> Roster<'_> {
    Roster {
        own: TO,
        cluster,
        is_removal_settled: true,
        minimum,
        told: etcd::LocalState::default(),
    }
}

/// Returns what a peer that supports only protocol version 1 would respond to `stream`, the first bytes of a
/// connection.
fn version_1_response(stream: &[u8]) -> Vec<u8> {
    let golden = golden(1);
    let version = u16::from_le_bytes([stream[24], stream[25]]);
    let answer = match (version, stream[12]) {
        (1, hello::HELLO) => "welcome",
        (1, hello::QUERY) => "members",
        _ => "refused-version",
    };
    golden[answer].clone()
}

fn heartbeat(round: u64) -> PeerMessage {
    let body = Body::Heartbeat { commit: LogIndex(1), round };
    PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(1), body })
}

fn links(urls: &[String]) -> Links {
    let mut links = Links::new(Identity { cluster: 0x77, member: FROM });
    links.set_members([(TO, urls)], 0);
    links
}

fn dialled(links: &mut Links, now_us: u64) -> Vec<Dial> {
    let mut dials = Vec::new();
    links.tick(now_us, &mut dials);
    for dial in &dials {
        assert!(links.connected(dial.id, now_us));
    }
    dials
}

fn output(links: &mut Links, id: OutboundId) -> Vec<u8> {
    let mut out = Vec::new();
    links.take_output(id, usize::MAX, &mut out);
    out
}

/// Returns the kind byte of each frame in `stream`.
fn kinds(stream: Vec<u8>) -> Vec<u8> {
    let mut frames = Frames::of_dialled();
    frames.feed(stream.into());
    std::iter::from_fn(|| frames.next().unwrap()).map(|frame| frame.kind).collect()
}

#[test]
fn handshake_is_retried_with_the_peers_older_protocol_version() {
    let urls = ["http://a:1", "http://b:1", "http://c:1"].map(str::to_owned);
    let mut links = links(&urls);
    let first = dialled(&mut links, 0);
    links.send(TO, heartbeat(1));
    for dial in &first {
        let refusal = version_1_response(&output(&mut links, dial.id));
        let refused = links.receive(dial.id, refusal.into(), 0, &mut Vec::new());
        assert_eq!(refused, Err(PeerError::Refused(Refusal::Version(1))));
    }
    let again = dialled(&mut links, 0);
    assert_eq!(again.len(), 3, "at once");
    for ((dial, before), name) in again.iter().zip(&first).zip(CLASSES) {
        assert_eq!((&dial.url, dial.choice), (&before.url, before.choice));
        let hello = output(&mut links, dial.id);
        assert_eq!(hello, golden(1)[name]);
        assert_eq!(
            links.receive(dial.id, version_1_response(&hello).into(), 0, &mut Vec::new()),
            Ok(None)
        );
    }
    let events: Vec<_> = links.drain_events().collect();
    assert!(events.iter().all(|event| matches!(event, Event::Active { .. })), "{events:?}");
    // Messages that version 1 does not support are skipped. Messages queued before the second handshake are sent.
    links.send(TO, PeerMessage::Supports { level: 1 });
    links.send(TO, heartbeat(2));
    assert_eq!(kinds(output(&mut links, again[0].id)), [16, 16]);
    assert_eq!(links.members().next().unwrap().2.dropped, 0);

    // The peer restarts with a newer release.
    links.failed(again[0].id, "the other side closed the connection", 0);
    let upgraded = dialled(&mut links, RETRY_MIN_MS * 1000);
    let hello = output(&mut links, upgraded[0].id);
    assert_eq!(hello, golden(VERSION)[CLASSES[0]]);
    let welcome = golden(VERSION)["welcome"].clone();
    assert_eq!(links.receive(upgraded[0].id, welcome.into(), 60_000, &mut Vec::new()), Ok(None));
    assert_eq!(kinds(output(&mut links, upgraded[0].id)), [31], "it is told the level at once");
}

#[test]
fn inbound_version_1_peer_gets_version_1_responses() {
    let (cluster, golden) = (cluster(), golden(1));
    let mut inbound = Inbound::new(0);
    let mut arrived = Vec::new();
    let mut expected = Vec::new();
    let mut stream = golden["hello-data"].clone();
    for (name, message) in messages() {
        if let Some(bytes) = golden.get(name) {
            stream.extend_from_slice(bytes);
            expected.push(InboundEvent::Message(message));
        }
    }
    stream.extend_from_slice(&golden["ping"]);
    inbound.receive(stream.into(), roster(&cluster, 1), 0, &mut arrived).unwrap();
    let hello = arrived.remove(0);
    assert!(matches!(hello, InboundEvent::Greeting(Hello { version: 1, lane: Class::Data, .. })));
    assert_eq!(arrived, expected);
    let mut answer = Vec::new();
    inbound.take_output(usize::MAX, &mut answer);
    assert_eq!(answer, [&golden["welcome"][..], &golden["pong"]].concat());
}

#[test]
fn member_query_works_across_protocol_versions() {
    // This release queries a version 1 member.
    let (mut query, request) = Query::new();
    let error = query.receive(version_1_response(&request).into()).unwrap_err();
    let (mut query, request) = query.again(&error).expect("it is asked again");
    assert_eq!(request, golden(1)["query"]);
    let listing = query.receive(version_1_response(&request).into()).unwrap().expect("all of it");
    assert_eq!((listing.cluster, listing.member, listing.members.len()), (0x77, TO, 2));
    assert!(query.again(&error).is_none(), "there is nothing older");
    // A version 1 member queries this release. The cluster's minimum version does not apply to queries.
    let cluster = cluster();
    let mut inbound = Inbound::new(0);
    let request = golden(1)["query"].clone();
    inbound.receive(request.into(), roster(&cluster, VERSION), 0, &mut Vec::new()).unwrap();
    let mut answer = Vec::new();
    inbound.take_output(usize::MAX, &mut answer);
    assert_eq!(answer, golden(1)["members"]);
}

#[test]
fn outdated_protocol_version_is_refused_in_both_directions() {
    // The old release dials this member.
    let cluster = cluster();
    let mut inbound = Inbound::new(0);
    let mut arrived = Vec::new();
    let hello = golden(1)["hello-urgent"].clone();
    inbound.receive(hello.into(), roster(&cluster, 2), 0, &mut arrived).unwrap();
    assert!(matches!(
        arrived[..],
        [InboundEvent::Refused(Hello { version: 1, .. }, Refusal::Version(_))]
    ));
    let mut answer = Vec::new();
    inbound.take_output(usize::MAX, &mut answer);
    assert!(inbound.is_over());
    assert_eq!(answer, golden(VERSION)["refused-version"], "which tells it our version");

    // This member dials the old release: no retry with the old version, and existing connections are closed.
    let urls = ["http://a:1".to_owned()];
    let mut links = links(&urls);
    let first = dialled(&mut links, 0);
    let refusal = golden(1)["refused-version"].clone();
    links.receive(first[0].id, refusal.clone().into(), 0, &mut Vec::new()).unwrap_err();
    links.receive(first[1].id, refusal.clone().into(), 0, &mut Vec::new()).unwrap_err();
    let again = dialled(&mut links, 0);
    links.receive(again[0].id, golden(1)["welcome"].clone().into(), 0, &mut Vec::new()).unwrap();
    links.drain_events().for_each(drop);
    links.set_minimum(2, 0);
    let mut closing: Vec<_> = links.drain_closing().collect();
    closing.sort();
    assert_eq!(closing, [again[0].id, again[1].id]);
    links.receive(first[2].id, refusal.into(), 0, &mut Vec::new()).unwrap_err();
    assert_eq!(dialled(&mut links, 0), [], "not at once");
    let reasons: Vec<_> = links.drain_events().map(|event| format!("{event:?}")).collect();
    assert!(reasons.iter().any(|reason| reason.contains("too old for the cluster")), "{reasons:?}");
}

#[test]
fn protocol_version_negotiation_cannot_loop_forever() {
    let mut links = links(&["http://a:1".to_owned()]);
    let mut dials = 0;
    for _ in 0..100 {
        for dial in dialled(&mut links, 0) {
            dials += 1;
            let version = if dials % 2 == 0 { VERSION } else { 1 };
            let mut refusal = Vec::new();
            hello::put_refused(version, Refusal::Version(version), &mut refusal);
            links.receive(dial.id, refusal.into(), 0, &mut Vec::new()).unwrap_err();
        }
    }
    assert!(dials <= 3 * usize::from(VERSION), "{dials} dials at one time");
}

#[test]
fn peer_with_newer_protocol_version_is_refused_and_told_the_supported_version() {
    let cluster = cluster();
    for name in ["hello-urgent", "query"] {
        let mut stream = frame::MAGIC.to_vec();
        let kind = if name == "query" { hello::QUERY } else { hello::HELLO };
        let later = [&(VERSION + 1).to_le_bytes()[..], b"what nobody knows yet"].concat();
        frame::put(&mut stream, kind, |out| out.extend_from_slice(&later));
        let mut inbound = Inbound::new(0);
        inbound.receive(stream.into(), roster(&cluster, 1), 0, &mut Vec::new()).unwrap();
        let mut answer = Vec::new();
        inbound.take_output(usize::MAX, &mut answer);
        assert_eq!(answer, golden(VERSION)["refused-version"]);
    }
}
