//! Linearizable reads pass a long entry, unless a client may know of it.

use super::flood::{get, op, put};
use super::trio::Trio;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{MemberUpdateRequest, RangeResponse};

/// Three members, of which the last two or all are slow. The first one is a follower.
fn slow(count: usize) -> (Trio, [usize; 3]) {
    let mut trio = Trio::new(true);
    trio.ok(trio.leader, "KV/Put", "", &put("p1", Vec::new()));
    let members = [3 - trio.leader - trio.follower, trio.follower, trio.leader];
    members[3 - count..].iter().for_each(|at| trio.slow_down(*at));
    (trio, members)
}

fn create_slowly(trio: &mut Trio) {
    trio.propose_long(vec![op(Request::RequestPut(put("new", Vec::new())))]);
}

fn begin_read(trio: &mut Trio, at: usize) -> u32 {
    let stream = trio.open(at, "KV/Range", "");
    trio.send(at, stream, &get("new"), true);
    stream
}

/// The number of keys in the response, if there is one.
fn count(trio: &Trio, at: usize, stream: u32) -> Option<i64> {
    let client = &trio.clients[at];
    client.status(stream).0.map(|_| client.answers[&stream].message::<RangeResponse>().count)
}

#[track_caller]
fn expect_reads_wait(trio: &mut Trio, members: &[usize]) {
    let streams = Vec::from_iter(members.iter().map(|at| (*at, begin_read(trio, *at))));
    for (ms, wanted) in [(2_000, None), (3_000, Some(1))] {
        trio.pass(ms);
        streams.iter().for_each(|(at, stream)| assert_eq!(count(trio, *at, *stream), wanted));
    }
}

#[test]
fn reads_pass_an_entry_that_no_member_has_applied() {
    let (mut trio, members) = slow(3);
    create_slowly(&mut trio);
    trio.pass(100);
    for at in members.repeat(3) {
        let stream = begin_read(&mut trio, at);
        trio.pass(50);
        assert_eq!(count(&trio, at, stream), Some(0));
    }
}

#[test]
fn reads_wait_for_an_entry_that_one_member_has_applied() {
    let (mut trio, members) = slow(2);
    create_slowly(&mut trio);
    trio.pass(100);
    expect_reads_wait(&mut trio, &members[1..]);
}

#[test]
fn reads_wait_for_an_entry_that_a_member_had_applied_before_its_restart() {
    let (mut trio, members @ [fast, ..]) = slow(2);
    create_slowly(&mut trio);
    trio.pass(100);
    let applied = |trio: &Trio| trio.members[fast].server.node().applier.applied_index();
    let before = applied(&trio);
    trio.members[fast].restart();
    trio.slow_down(fast);
    trio.clients[fast] = trio.members[fast].connect();
    trio.pass(300);
    assert!(applied(&trio) < before);
    expect_reads_wait(&mut trio, &members[1..]);
}

#[test]
fn reads_wait_for_entries_that_are_in_the_log_with_a_change_of_members() {
    for is_change_first in [false, true] {
        let (mut trio, members @ [other, _, leader]) = slow(3);
        if !is_change_first {
            create_slowly(&mut trio);
        }
        let (id, peer_urls) = (trio.members[other].id, vec!["http://new:2380".to_owned()]);
        let stream = trio.open(leader, "Cluster/MemberUpdate", "");
        trio.send(leader, stream, &MemberUpdateRequest { id, peer_urls }, true);
        if is_change_first {
            create_slowly(&mut trio);
        }
        trio.pass(200);
        assert_eq!(trio.clients[leader].status(stream).0, is_change_first.then_some("0"));
        expect_reads_wait(&mut trio, &members);
    }
}
