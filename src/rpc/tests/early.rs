//! A member that accepts clients before it is ready.

use super::fixture::{Fixture, Peer, frame};
use super::trio::Trio;
use crate::h2::{ErrorCode, encode_block};
use crate::proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, PutResponse, RangeRequest, StatusRequest, StatusResponse,
};

const HOW_FAR: &str = "catching up with the other members: entry ";

fn get(fixture: &mut Fixture, peer: &mut Peer, path: &[u8], stream: u32) -> String {
    let fields: [(&[u8], &[u8]); 4] =
        [(b":method", b"GET"), (b":scheme", b"http"), (b":path", path), (b":authority", b"test")];
    peer.send(fixture, &frame(1, 5, stream, &encode_block(&fields)));
    fixture.settle();
    peer.take(fixture);
    String::from_utf8(peer.answers[&stream].data.clone()).unwrap()
}

#[test]
fn member_that_is_not_ready_reports_catch_up_progress_and_rejects_other_calls() {
    const STATUS: &str = "/etcdserverpb.Maintenance/Status";
    const PUT: &str = "/etcdserverpb.KV/Put";
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let mut fixture = Fixture::ready();
    fixture.server.serve_early(true);

    let mut peer = fixture.connect();
    let status = peer.call(&mut fixture, STATUS, &StatusRequest::default());
    let refused = peer.call(&mut fixture, PUT, &put);
    fixture.settle();
    peer.take(&mut fixture);
    let errors = peer.answers[&status].message::<StatusResponse>().errors;
    assert!(errors.iter().any(|error| error.contains(HOW_FAR)), "{errors:?}");
    let answer = &peer.answers[&refused];
    assert_eq!((answer.reset, &answer.status), (Some(ErrorCode::REFUSED_STREAM.0), &None));
    assert!(fixture.server.should_close(peer.id), "the same connection would be chosen again");

    let mut peer = fixture.connect();
    let live = get(&mut fixture, &mut peer, b"/livez", 1);
    assert!(live.starts_with(&format!("[+]state {HOW_FAR}")), "{live}");
    let ready = get(&mut fixture, &mut peer, b"/readyz", 3);
    assert!(ready.starts_with(&format!("[-]state failed: {HOW_FAR}")), "{ready}");

    fixture.server.serve_early(false);
    let mut peer = fixture.connect();
    let taken = peer.call(&mut fixture, PUT, &put);
    fixture.settle();
    peer.take(&mut fixture);
    peer.answers[&taken].message::<PutResponse>();
    assert_eq!(get(&mut fixture, &mut peer, b"/readyz", 3), "ok\n");
}

#[test]
fn restarted_member_that_turns_out_to_be_far_behind_sends_its_clients_elsewhere() {
    let mut trio = Trio::new(true);
    let (leader, follower) = (trio.leader, trio.follower);
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    trio.lags = true;
    trio.ok(leader, "KV/Put", "", &put);
    trio.members[follower].restart();
    trio.members[follower].server.node_mut().note_partial_message();
    trio.clients[follower] = trio.members[follower].connect();
    trio.pass(200);
    let [watch, renewal, read, write] =
        ["Watch/Watch", "Lease/LeaseKeepAlive", "KV/Range", "KV/Put"]
            .map(|path| trio.open(follower, path, ""));
    let unsent = trio.open(follower, "KV/Put", "");
    let login = trio.open(follower, "Auth/Authenticate", "");
    let root = AuthenticateRequest { name: "root".into(), password: "secret".into() };
    trio.send(follower, login, &root, true);
    trio.send(follower, read, &range, true);
    trio.send(follower, write, &put, true);
    trio.pass(1_500);
    for stream in [watch, renewal] {
        let message = "ringd: this member is catching up with the others";
        assert_eq!(trio.clients[follower].status(stream), (Some("14"), message));
    }
    for stream in [read, login, unsent] {
        let reset = trio.clients[follower].answers[&stream].reset;
        assert_eq!(reset, Some(ErrorCode::REFUSED_STREAM.0));
    }

    let member = &mut trio.members[follower];
    let mut late = member.connect();
    let ready = get(member, &mut late, b"/readyz", 1);
    assert!(ready.contains(HOW_FAR), "{ready}");
    let mut late = member.connect();
    let refused = late.call(member, "/etcdserverpb.KV/Put", &put);
    late.take(member);
    assert_eq!(late.answers[&refused].reset, Some(ErrorCode::REFUSED_STREAM.0));

    trio.lags = false;
    trio.pass(500);
    assert_eq!(trio.clients[follower].status(write), (Some("0"), ""));
    trio.clients[follower] = trio.members[follower].connect();
    trio.ok(follower, "KV/Range", "", &range);
}
