//! Rules of self-managed clusters that the simulator reaches only rarely.

use super::checksums::corrupt_members;
use super::cluster::{Net, member};
use super::*;
use crate::apply::envelope::Cause;
use crate::autopilot::{FRESH_MS, REPAIRS_ALARM, Report, SPLIT_ALARM, State, View, Waiting};
use crate::membership::{Change, Member};
use crate::node::limits::GONE_MS;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::NodeId;

/// Returns how long a new member waits for its first snapshot, while an empty process with the name of its only peer
/// reports from `url`.
fn wait_for_state(url: &str) -> u64 {
    let named = |id| Member { name: format!("m{id}"), ..member(id) };
    let mut fixture = Fixture::stopped(2, Cluster::restore(1, [1, 2].map(named)), true);
    fixture.start();
    fixture.node().manage_members(3, member(2).peer_urls);
    let (name, state) = ("m1".to_owned(), State::Waiting(Waiting::default()));
    let empty = Report { name, id: 7, peer_urls: vec![url.to_owned()], size: 3, state };
    while !fixture.node().must_start_over() {
        let now_ms = fixture.now_ms;
        assert!(now_ms < 2 * GONE_MS, "it waits for ever");
        fixture.node().receive_report(empty.clone(), now_ms);
        fixture.turn();
    }
    fixture.now_ms
}

#[test]
fn member_without_a_state_believes_a_namesake_only_after_a_long_silence() {
    assert!((FRESH_MS..2 * FRESH_MS).contains(&wait_for_state("http://m1")));
    assert!(wait_for_state("http://elsewhere") >= GONE_MS);
}

#[test]
fn alarm_of_a_removed_member_ends_only_if_a_checksum_has_raised_it() {
    for cause in [Some(Cause::Checksum), None] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        net.stop(follower);
        net.node(leader).manage_members(3, member(leader).peer_urls);
        let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
        let request = AlarmRequest { action, member_id: follower, alarm }.encode_to_vec();
        net.node(leader).propose_because(None, Kind::Alarm as u32, &request, cause).unwrap();
        net.run(8_000);
        assert_eq!(corrupt_members(&mut net, leader), [follower]);
        net.change(leader, Change::Remove(follower)).unwrap();
        net.run(2_000);
        assert_eq!(corrupt_members(&mut net, leader).is_empty(), cause.is_some());
    }
}

/// The response of a member of `history` that `own` has never heard of, and that has removed the IDs `removed`.
fn stranger(own: &Node, history: u64, removed: Vec<u64>) -> Report {
    let (cluster, members) = (own.applier.cluster.id, vec![member(9)]);
    let view = View {
        cluster,
        history,
        members,
        leader: Some(9),
        has_state: true,
        removed,
        ..View::default()
    };
    Report {
        name: "m9".to_owned(),
        id: 9,
        peer_urls: member(9).peer_urls,
        size: 3,
        state: State::Member(view),
    }
}

fn has_split_alarm(net: &mut Net, id: u64) -> bool {
    net.run(500);
    !net.node(id).applier.alarms.get(SPLIT_ALARM).alarms.is_empty()
}

#[test]
fn member_with_a_leader_stays_if_another_history_has_removed_it() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let node = net.node(follower);
    node.manage_members(3, member(follower).peer_urls);
    let history = node.history_id();
    node.receive(NodeId(6 - leader - follower), PeerMessage::Gone, 0);
    node.receive_report(stranger(node, 7, vec![follower]), 0);
    assert!(node.stop_reason().is_none());
    assert!(has_split_alarm(&mut net, leader));

    let node = net.node(follower);
    node.receive_report(stranger(node, history, vec![follower]), 0);
    assert!(matches!(node.stop_reason(), Some(StopReason::Removed)));
}

#[test]
fn member_without_a_leader_gives_way_to_another_history_unless_it_has_the_alarm() {
    let alarms = [None, Some(SPLIT_ALARM), Some(REPAIRS_ALARM)];
    for (alarm, is_report) in alarms.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        let is_alarmed = alarm.is_some();
        if let Some(alarm) = alarm {
            net.node(leader).raise_own_alarm(alarm);
        }
        net.run(500);
        net.isolate(follower);
        net.run(5_000);
        let node = net.node(follower);
        node.manage_members(3, member(follower).peer_urls);
        match is_report {
            true => node.receive_report(stranger(node, 7, vec![follower]), 0),
            false => node.receive(NodeId(leader), PeerMessage::Gone, 0),
        }
        assert_eq!(node.stop_reason().is_none(), is_alarmed);
        assert_eq!(node.urls_of_remover() == member(leader).peer_urls, is_alarmed && !is_report);
    }
}

#[test]
fn report_of_another_history_raises_the_alarm_if_that_history_keeps_its_leader() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    net.node(leader).manage_members(3, member(leader).peer_urls);
    let led = stranger(net.node(leader), 7, Vec::new());
    let view = View { leader: None, ..led.view().unwrap().clone() };
    let unled = Report { state: State::Member(view), ..led.clone() };
    for (report, is_alarmed) in [(&led, false), (&unled, false), (&led, true)] {
        net.node(leader).receive_report(report.clone(), 0);
        assert_eq!(has_split_alarm(&mut net, leader), is_alarmed);
        net.run(5_000);
    }
}

#[test]
fn forced_member_reports_no_removal_under_the_old_history_id() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let (old, request) = (net.node(leader).history_id(), net.node(follower).report());
    (1..=3).for_each(|id| net.stop(id));
    net.slow.insert(leader, 100);
    for is_forced in [true, false] {
        net.fixture(leader).forces_new_cluster = is_forced;
        net.start(leader);
        net.until("a removal", |net| {
            let response = net.node(leader).respond_to_report(request.clone(), 0);
            let view = response.view().unwrap();
            assert!(view.removed.is_empty() || view.history != old);
            !view.removed.is_empty()
        });
        net.stop(leader);
    }
}

#[test]
fn member_gives_way_only_after_its_replay() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    super::disasters::checkpoint(&mut net, follower);
    ["1", "2", "3"].into_iter().for_each(|value| net.put_now(leader, "k", value));
    net.isolate(follower);
    net.stop(follower);
    net.start(follower);
    for is_replayed in [false, true] {
        let node = net.node(follower);
        node.manage_members(3, member(follower).peer_urls);
        node.receive(NodeId(leader), PeerMessage::Gone, 0);
        node.receive_report(stranger(node, 7, vec![follower]), 0);
        assert_eq!(node.stop_reason().is_some(), is_replayed);
        net.run(500);
    }
}

#[test]
fn only_an_informed_member_stops_its_cluster_and_only_for_one_above_the_wanted_size() {
    for (is_leader, size) in [(false, 3), (true, 5), (true, 3)] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        let id = if is_leader { leader } else { follower };
        let now_ms = net.fixture(id).now_ms;
        let node = net.node(id);
        node.manage_members(size, member(id).peer_urls);
        let mut report = stranger(node, 1, Vec::new());
        let State::Member(view) = &mut report.state else { unreachable!() };
        view.cluster += 1;
        view.members.extend(node.applier.cluster.members().cloned());
        node.receive_report(report, now_ms);
        net.run(500);
        assert_eq!(corrupt_members(&mut net, leader).len(), usize::from(is_leader && size == 3));
    }
}
