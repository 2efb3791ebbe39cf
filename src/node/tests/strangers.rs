//! Senders that are not in the member list, and have neither a status nor a history ID.

use super::cluster::{Net, newcomer};
use super::histories::append_from;
use super::*;
use crate::autopilot::SPLIT_ALARM;
use crate::membership::Change;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::raft::{Body, EntryKind, LogPosition, Message as RaftMessage};

const STRANGER: NodeId = NodeId(9);

fn admits_append(net: &mut Net, to: u64) -> bool {
    net.node(to).admits(STRANGER, Claim::default(), &append_from(9, to, LogPosition::default()))
}

fn admits(net: &mut Net, to: u64, body: Body) -> bool {
    let message = RaftMessage { from: STRANGER, to: NodeId(to), term: Term(0), body };
    net.node(to).admits(STRANGER, Claim::default(), &PeerMessage::Raft(message))
}

#[test]
fn stranger_that_the_leader_does_not_list_is_refused_with_an_alarm() {
    for is_leader in [false, true] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        let id = if is_leader { leader } else { follower };
        assert!(!admits_append(&mut net, id));
        net.run(1_000);
        assert!(net.node(id).has_split_alarm());
        // The transport sends this message on each new connection.
        net.node(id).admits(STRANGER, Claim::default(), &PeerMessage::IsEtcd { release: (3, 7) });
        assert!(net.node(id).is_refused_peer(STRANGER));

        net.node(leader).propose_alarm(AlarmAction::Deactivate, id, SPLIT_ALARM);
        net.run(8_000);
        assert!(!net.node(id).has_split_alarm() && !admits_append(&mut net, id));
        net.until("the alarm returns", |net| net.node(id).has_split_alarm());
    }
}

#[test]
fn stranger_that_has_joined_while_the_member_lagged_raises_no_alarm() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.run(6_000);
    net.isolate(follower);
    net.change(leader, Change::Add(newcomer(9, true))).unwrap();
    assert!(!admits_append(&mut net, follower));
    net.heal();
    net.run(3_000);
    assert!(admits_append(&mut net, follower) && !net.node(follower).has_split_alarm());
}

#[test]
fn stranger_waits_for_a_listed_leader_also_after_a_restart() {
    let (mut net, _, follower) = Net::with_value("k", "v");
    net.isolate(follower);
    for restarts in [false, true] {
        if restarts {
            net.stop(follower);
            net.start(follower);
        }
        net.run(4_000);
        assert!(!admits_append(&mut net, follower));
        net.run(3_000);
        assert!(admits_append(&mut net, follower));
    }
}

#[test]
fn member_with_the_alarm_follows_no_stranger_after_a_restart() {
    let (mut net, _, follower) = Net::with_value("k", "v");
    admits_append(&mut net, follower);
    net.run(2_000);
    net.isolate(follower);
    net.stop(follower);
    net.start(follower);
    net.run(8_000);
    assert!(!admits_append(&mut net, follower));
}

#[test]
fn leader_takes_no_request_from_a_stranger() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    assert!(!admits(&mut net, leader, Body::ReadIndex { incarnation: 0, context: 1 }));
    assert!(!admits(&mut net, leader, Body::HeartbeatResponse { round: 0 }));
    let (term, kind, entry) = (Term(0), EntryKind::Normal, Default::default());
    let proposal = PeerMessage::Propose { id: 1, attempt: 0, term, kind, entry };
    assert!(!net.node(leader).admits(STRANGER, Claim::default(), &proposal));
}

#[test]
fn unlisted_leader_gets_no_alarm_and_is_refused_if_it_never_adds_itself() {
    let (mut net, _, follower) = Net::with_value("k", "v");
    net.isolate(follower);
    net.run(7_000);
    assert!(admits_append(&mut net, follower));
    let fixture = net.at_current_time(follower);
    let now_ms = fixture.now_ms;
    fixture.node().receive(STRANGER, append_from(9, follower, LogPosition::default()), now_ms);
    assert!(!fixture.node().raise_warning_alarm(SPLIT_ALARM));
    net.run(200);
    let node = net.node(follower);
    let (incarnation, context) = (node.options.first_id, node.read() - 1);
    let body = Body::ReadIndexResponse { incarnation, context, index: node.raft().commit_index() };
    let message = RaftMessage { from: STRANGER, to: NodeId(follower), term: Term(9), body };
    let message = PeerMessage::Raft(message);
    assert!(node.admits(STRANGER, Claim::default(), &message));
    node.receive(STRANGER, message, now_ms);
    net.run(100);
    assert!(!admits_append(&mut net, follower));
}

#[test]
fn unlisted_leader_with_a_status_gets_an_alarm() {
    let (mut net, _, follower) = Net::with_value("k", "v");
    let node = net.node(follower);
    node.receive(STRANGER, append_from(9, follower, LogPosition::default()), 0);
    node.note_status(STRANGER, Some(&Default::default()));
    assert!(node.raise_warning_alarm(SPLIT_ALARM));
}

#[test]
fn leader_that_contradicts_a_committed_entry_is_never_followed() {
    for (term, differs) in [(1, false), (8, true)] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        net.isolate(follower);
        net.run(7_000);
        let (node, prev) =
            (net.node(follower), LogPosition { index: LogIndex(1), term: Term(term) });
        assert_eq!(
            node.admits(STRANGER, Claim::default(), &append_from(9, follower, prev)),
            !differs
        );
        // Raft stops the member if a listed sender without a status does the same.
        node.receive(NodeId(leader), append_from(leader, follower, prev), 0);
        assert_eq!(matches!(node.stop_reason(), Some(StopReason::Contradiction(_))), differs);
    }
}
