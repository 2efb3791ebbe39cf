//! Tests of start tokens.

use prost::Message;

use super::cluster::{Net, member, newcomer};
use super::{Cluster, Fixture, between_two_writes};
use crate::apply::envelope::Kind;
use crate::apply::starts::Chain;
use crate::apply::terms::KeptTerms;
use crate::autopilot::SPLIT_ALARM;
use crate::membership::Change;
use crate::node::PeerMessage;
use crate::proto::etcdserverpb::AlarmRequest;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::raft::{self, NodeId};

#[test]
fn copy_follows_no_leader_that_knows_of_a_later_start() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let copy = Chain::default().extended(1, None);
    let original = copy.extended(2, None);
    net.node(follower).set_start(original.clone(), Vec::new());
    net.until("a stored start", |net| net.node(leader).applier.starts().of(follower).is_some());
    net.run(200);
    let status = net.node(leader).status().clone();
    for (chain, is_admitted) in [(original, true), (copy.extended(3, None), false)] {
        net.node(follower).set_start(chain, Vec::new());
        assert_eq!(net.node(follower).admits_process(NodeId(leader), &status, None), is_admitted);
    }
}

#[test]
fn copy_without_tokens_from_before_the_cluster_grew_is_refused_with_an_alarm() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.node(follower).set_start(Chain::default().extended(1, None), Vec::new());
    net.until("a stored start", |net| net.node(leader).applier.starts().of(follower).is_some());
    let mut copy = Fixture::stopped(follower, Cluster::restore(1, [member(follower)]), false);
    copy.start();
    copy.node().set_start(Chain::default().extended(2, None), Vec::new());
    let status = copy.node().status().clone();
    assert!(!net.node(leader).admits_process(NodeId(follower), &status, None));
    net.run(500);
    assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.len(), 1);
}

#[test]
fn fork_raises_the_alarm_although_another_process_of_that_member_agrees() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let (process, agreeing) =
        (net.node(leader).status().process, net.node(follower).status().clone());
    let mut forked = serde_json::to_value(&*agreeing).unwrap();
    forked["start"]["forks"] = serde_json::json!({ leader.to_string(): process });
    let forked = serde_json::from_value(forked).unwrap();
    assert!(!net.node(leader).admits_process(NodeId(follower), &forked, None));
    assert!(net.node(leader).admits_process(NodeId(follower), &agreeing, None));
    net.run(500);
    assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.len(), 1);
}

#[test]
fn copy_of_a_member_that_is_no_longer_alone_raises_no_alarm() {
    let mut net = Net::of(1);
    let first = Chain::default().extended(1, None);
    net.node(1).set_start(first.clone(), Vec::new());
    net.leader();
    net.change(1, Change::Add(newcomer(2, false))).unwrap();
    net.join(2);
    net.until("a stored start", |net| net.node(2).applier.starts().of(1) == first.last());
    net.run(500);
    // A message of this process may still be on its way after a restart.
    let (delayed, second) = (net.node(1).status().clone(), first.extended(2, None));
    net.node(1).set_start(second.clone(), Vec::new());
    net.until("the next start", |net| net.node(2).applier.starts().of(1) == second.last());
    assert!(!net.node(2).admits_process(NodeId(1), &delayed, None));
    net.fixture(2).turn();
    net.node(2).check_copies();
    net.run(500);
    assert_eq!(net.node(1).applier.alarms.all(), []);
}

#[test]
fn fork_of_a_copy_does_not_refuse_the_original() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let process = net.node(follower).status().process;
    let mut status = serde_json::to_value(&**net.node(leader).status()).unwrap();
    for (forked, is_admitted) in [(process ^ 1, true), (process, false)] {
        status["start"]["forks"] = serde_json::json!({ follower.to_string(): forked });
        let status = serde_json::from_value(status.clone()).unwrap();
        assert_eq!(net.node(follower).admits_process(NodeId(leader), &status, None), is_admitted);
    }
}

/// The terms of the member `id`, as it would send them after its retirement.
fn kept_terms(net: &mut Net, id: u64) -> KeptTerms {
    let node = net.node(id);
    let (cluster, history) = (node.applier.cluster.id, node.history_id());
    KeptTerms { cluster, history, member: id, was_compared: false, committed: node.committed() }
}

#[test]
fn retired_member_with_other_entries_raises_the_alarm() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    let same = kept_terms(&mut net, leader);
    let mut other = serde_json::to_value(&same).unwrap();
    other["terms"][0]["term"] = 99.into();
    let other: KeptTerms = serde_json::from_value(other).unwrap();
    let foreign = KeptTerms { cluster: same.cluster ^ 1, ..other.clone() };
    for (kept, alarms) in [(same, 0), (foreign, 0), (other, 1)] {
        net.node(leader).compare_kept_terms(Some(&kept));
        net.run(500);
        assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.len(), alarms);
    }
}

#[test]
fn retired_member_of_an_earlier_founding_raises_the_alarm_unless_the_cluster_was_forced() {
    for is_forced in [false, true] {
        let (mut net, leader, _) = Net::with_value("k", "v");
        let same = kept_terms(&mut net, leader);
        if is_forced {
            super::disasters::force(&mut net, leader);
            net.put_now(leader, "k", "alone");
        }
        let earlier = KeptTerms { history: same.history ^ 1, ..same };
        net.node(leader).compare_kept_terms(Some(&earlier));
        net.run(500);
        assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.is_empty(), is_forced);
    }
}

#[test]
fn forced_cluster_raises_the_alarm_if_a_former_member_has_committed_more() {
    for (has_more, is_running) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        net.run(6_000);
        net.isolate(follower);
        if has_more {
            net.put_now(leader, "k", "later");
        }
        let kept = kept_terms(&mut net, leader);
        super::disasters::force(&mut net, follower);
        net.put_now(follower, "k", "alone");
        match is_running {
            true => net.node(follower).compare_running_terms(Some(&kept)),
            false => net.node(follower).compare_kept_terms(Some(&kept)),
        }
        net.run(500);
        assert_eq!(
            net.node(follower).applier.alarms.get(SPLIT_ALARM).alarms.len(),
            usize::from(has_more)
        );
    }
}

#[test]
fn forced_cluster_raises_the_alarm_after_it_has_forgotten_the_old_terms() {
    let (mut net, leader, forced) = Net::with_value("k", "v");
    net.run(6_000);
    net.isolate(forced);
    net.put_now(leader, "k", "later");
    let kept = kept_terms(&mut net, leader);
    super::disasters::force(&mut net, forced);
    for _ in 0..70 {
        net.put_now(forced, "k", "alone");
        net.stop(forced);
        net.start(forced);
        net.until("an election", |net| net.node(forced).is_ready());
    }
    net.node(forced).compare_kept_terms(Some(&kept));
    net.run(500);
    assert!(net.node(forced).has_split_alarm());
}

#[test]
fn forced_cluster_raises_the_alarm_for_a_write_whose_commit_was_forgotten() {
    for (is_lacking, is_running) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut net, leader, forced) = Net::with_value("k", "v");
        let old = 6 - leader - forced;
        net.run(6_000);
        if is_lacking {
            net.isolate(forced);
        }
        net.put_now(leader, "k", "last");
        let index = net.node(leader).applier.applied_index();
        net.isolate(old);
        net.stop(old);
        net.start(old);
        net.run(500);
        let kept =
            if is_running { net.node(old).running_terms() } else { kept_terms(&mut net, old) };
        assert!(kept.committed.index < index, "the commit is forgotten");
        super::disasters::force(&mut net, forced);
        net.put_now(forced, "other", "alone");
        assert_eq!(net.fixture(forced).get("k", 0).as_deref() == Some("v"), is_lacking);
        match is_running {
            true => net.node(forced).compare_running_terms(Some(&kept)),
            false => net.node(forced).compare_kept_terms(Some(&kept)),
        }
        net.run(500);
        assert_eq!(net.node(forced).has_split_alarm(), is_lacking);
    }
}

#[test]
fn report_of_a_running_member_with_other_entries_raises_the_alarm() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let same = net.node(follower).running_terms();
    let mut other = serde_json::to_value(&same).unwrap();
    other["terms"][0]["term"] = 99.into();
    let other: KeptTerms = serde_json::from_value(other).unwrap();
    let foreign = KeptTerms { history: same.history ^ 1, ..other.clone() };
    for (terms, alarms) in [(same, 0), (foreign, 0), (other, 1)] {
        let report = net.node(follower).report();
        net.node(leader).respond_to_round(report, Some(&terms), 0);
        net.run(500);
        assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.len(), alarms);
    }
}

#[test]
fn alarm_for_a_fork_that_is_gone_stays_away_after_a_quick_disarm() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let mut other = serde_json::to_value(net.node(follower).running_terms()).unwrap();
    other["terms"][0]["term"] = 99.into();
    net.node(leader).compare_kept_terms(Some(&serde_json::from_value(other).unwrap()));
    let is_raised = |net: &mut Net| !net.node(leader).applier.alarms.all().is_empty();
    net.until("the alarm", is_raised);
    let action = AlarmAction::Deactivate as i32;
    let disarm = AlarmRequest { action, member_id: leader, alarm: SPLIT_ALARM };
    net.node(leader).propose(Kind::Alarm, &disarm.encode_to_vec()).unwrap();
    net.run(10_000);
    assert!(!is_raised(&mut net));
}

/// The retired member has committed entries of the old term, at indexes that the cluster uses for its next term.
#[test]
fn retired_member_raises_the_alarm_once_the_cluster_has_overwritten_its_entries() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let mut kept = kept_terms(&mut net, leader);
    kept.committed.index += 10;
    net.node(follower).compare_kept_terms(Some(&kept));
    net.run(500);
    assert!(net.node(follower).applier.alarms.get(SPLIT_ALARM).alarms.is_empty());
    net.stop(leader);
    net.until("the alarm", |net| {
        !net.node(follower).applier.alarms.get(SPLIT_ALARM).alarms.is_empty()
    });
}

#[test]
fn repeated_requests_of_other_members_do_not_displace_waiting_terms() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let same = kept_terms(&mut net, leader);
    let mut ahead = same.clone();
    ahead.committed.index += 10;
    net.node(follower).compare_kept_terms(Some(&ahead));
    for member in 100..200 {
        net.node(follower).compare_kept_terms(Some(&KeptTerms { member, ..same.clone() }));
    }
    net.stop(leader);
    net.until("the alarm", |net| {
        !net.node(follower).applier.alarms.get(SPLIT_ALARM).alarms.is_empty()
    });
}

#[test]
fn kept_terms_include_committed_entries_that_are_not_applied() {
    let (mut fixture, _) = between_two_writes(80);
    let node = fixture.node();
    assert_eq!(node.committed().index, node.applier.applied_index() + 200);
}

#[test]
fn former_member_that_is_too_old_for_a_comparison_raises_the_alarm() {
    for (elections, was_compared, alarms) in [(4, false, 0), (70, false, 1), (70, true, 0)] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        let old = KeptTerms { was_compared, ..kept_terms(&mut net, leader) };
        let turns = [(leader, follower), (follower, leader)].into_iter().cycle();
        for (from, to) in turns.take(elections) {
            net.node(from).raft.transfer_leadership(NodeId(to)).unwrap();
            net.until("a new leader", |net| net.find_leader() == Some(to));
            net.put_now(to, "k", "v");
        }
        net.node(leader).compare_kept_terms(Some(&old));
        net.run(500);
        assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.len(), alarms);
    }
}

#[test]
fn sole_voter_counts_its_last_write_as_committed_before_its_replay() {
    let mut net = Net::of(1);
    let id = net.leader();
    ["1", "2", "3"].into_iter().for_each(|value| net.put_now(id, "k", value));
    let last = net.node(id).applier.applied_index();
    net.stop(id);
    net.start(id);
    let node = net.node(id);
    assert!(node.applier.applied_index() < node.raft().commit_index().0);
    assert!(node.committed().index >= last);
}

#[test]
fn fork_raises_the_alarm_of_type_3_beside_release_0_3() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.stop(follower);
    net.node(leader).note_status(NodeId(follower), None);
    let same = kept_terms(&mut net, leader);
    net.node(leader).compare_kept_terms(Some(&KeptTerms { history: same.history ^ 1, ..same }));
    net.run(10_000);
    let alarms = net.node(leader).applier.alarms.all().iter().map(|it| it.alarm);
    assert_eq!(alarms.collect::<Vec<_>>(), [crate::autopilot::REPAIRS_ALARM]);
    net.start(follower);
    net.until("type 4", |net| !net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.is_empty());
}

#[test]
fn leader_that_contradicts_a_committed_entry_raises_the_alarm_and_stops_nobody() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let prev = raft::LogPosition { index: raft::LogIndex(1), term: raft::Term(8) };
    let append = super::histories::append_from(leader, follower, prev);
    let claim = net.node(leader).claim_for(NodeId(follower));
    assert!(!net.node(follower).admits(NodeId(leader), claim, &append));
    net.until("the alarm", |net| net.node(leader).has_split_alarm());
}

#[test]
fn member_that_acknowledges_more_than_the_leader_has_is_refused_with_an_alarm() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let (status, claim) = (net.node(follower).status().clone(), Default::default());
    let (node, from) = (net.node(leader), NodeId(follower));
    node.note_status(from, Some(&status));
    let last = node.raft().last_index();
    for (matched, is_admitted) in [(last, true), (last.next(), false)] {
        let body = raft::Body::AppendAccepted { matched };
        let accepted = raft::Message { from, to: NodeId(leader), term: node.raft().term(), body };
        assert_eq!(node.admits(from, claim, &PeerMessage::Raft(accepted)), is_admitted);
        assert_eq!(node.admits_process(from, &status, None), is_admitted);
    }
    net.until("the alarm", |net| net.node(leader).has_split_alarm());
}

#[test]
fn member_takes_no_vote_from_a_copy_before_it_has_replayed_the_later_start() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let copy = Chain::default().extended(1, None);
    let original = copy.extended(2, None);
    net.node(follower).set_start(original.clone(), Vec::new());
    net.until("a stored start", |net| net.node(leader).applier.starts().of(follower).is_some());
    net.put_now(leader, "k", "w");
    net.run(300);
    net.stop(leader);
    net.start(leader);
    assert_eq!(net.node(leader).applier.starts().of(follower), None, "it has not replayed it");
    for (chain, is_admitted) in [(original, true), (copy.extended(3, None), false)] {
        net.node(follower).set_start(chain, Vec::new());
        let (status, claim) = (net.node(follower).status().clone(), Default::default());
        let (node, from) = (net.node(leader), NodeId(follower));
        let body = raft::Body::VoteResponse { granted: true, committed: Default::default() };
        let vote = raft::Message { from, to: NodeId(leader), term: node.raft().term(), body };
        node.note_status(from, Some(&status));
        assert_eq!(node.admits(from, claim, &PeerMessage::Raft(vote)), is_admitted);
    }
}
