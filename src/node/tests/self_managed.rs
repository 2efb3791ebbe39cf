//! Rules of self-managed clusters that the simulator reaches only rarely.

use super::checksums::corrupt_members;
use super::cluster::{Net, member};
use super::*;
use crate::apply::envelope::Cause;
use crate::autopilot::{FRESH_MS, Report, State, Waiting};
use crate::membership::{Change, Member};
use crate::node::limits::GONE_MS;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};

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
