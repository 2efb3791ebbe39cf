//! How a cluster gets its history ID. `tests/sim/` and `tests/crash/histories.rs` test members that reject each other.

use super::cluster::{Net, newcomer};
use super::disasters::checkpoint;
use super::*;
use crate::apply::terms::KeptTerms;
use crate::autopilot::State;
use crate::membership::{Change, ProposedChange};
use crate::node::cluster::members::change_entry;
use crate::node::integrity::status::Status;
use crate::proto::etcdserverpb::AlarmType;
use crate::raft::{Body, ConfChange, LogPosition, Message as RaftMessage};
use crate::store;

/// Asserts that members 1 to 3 have committed the same random ID for this bootstrap of the cluster, and returns their
/// common identity.
fn common_history(net: &mut Net) -> History {
    let histories = [1, 2, 3].map(|id| net.node(id).history());
    assert!(matches!(histories[0], History::Bound { .. }), "{histories:?}");
    assert_eq!(histories, [histories[0]; 3]);
    histories[0]
}

/// Deletes the cluster's random ID from a member's store and restarts the member, as if an earlier release had written
/// the store.
fn forget_history(net: &mut Net, id: u64) {
    let applier = &mut net.node(id).applier;
    applier.store.delete(store::Tree(2), b"history").unwrap();
    applier.commit().unwrap();
    net.put_now(id, "k", "v");
    checkpoint(net, id);
    net.stop(id);
    net.start(id);
    assert_eq!(net.node(id).history(), History::Unknown);
}

#[test]
fn new_cluster_commits_a_random_cluster_identity_before_any_request() {
    let mut net = Net::of(3);
    net.stop(3);
    assert_eq!(net.node(1).history(), History::Founding { origin: 0, candidate: 0 });
    let puts = [1, 2].map(|id| net.put(id, "k", "v"));
    net.until("a write", |net| {
        assert!([1, 2].iter().all(|id| net.node(*id).history() != History::Unknown));
        net.outcome(1, puts[0]).is_some()
    });
    net.start(3);
    net.run(1_000);
    common_history(&mut net);
}

#[test]
fn upgraded_cluster_gets_a_random_cluster_identity_once_all_members_are_up() {
    let (mut net, ..) = Net::with_value("k", "v");
    let before = common_history(&mut net);
    // Delete the old ID on all members, so that none can pass it on.
    for id in 1..=3 {
        let applier = &mut net.node(id).applier;
        applier.store.delete(store::Tree(2), b"history").unwrap();
    }
    net.put_now(1, "k", "w");
    net.settle();
    (1..=3).for_each(|id| checkpoint(&mut net, id));
    (1..=3).for_each(|id| net.stop(id));
    (1..=2).for_each(|id| net.start(id));
    net.run(10_000);
    assert_eq!(net.node(1).history(), History::Unknown, "the third member may have an ID");
    net.start(3);
    net.run(3_000);
    assert_ne!(common_history(&mut net), before);
}

#[test]
fn member_without_a_cluster_identity_adopts_the_identity_of_its_peers() {
    for leads in [false, true] {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        let before = common_history(&mut net);
        forget_history(&mut net, follower);
        if leads {
            net.until("it follows", |net| net.node(follower).raft().leader().is_some());
            net.node(leader).transfer_leadership(NodeId(follower)).unwrap();
            net.until("it leads", |net| net.find_leader() == Some(follower));
            assert_eq!(net.node(follower).history(), History::Unknown);
        }
        net.run(3_000);
        assert_eq!(common_history(&mut net), before);
    }
}

#[test]
fn diverged_data_from_an_earlier_release_raises_corrupt_after_the_upgrade() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    super::checksums::plant(&mut net, follower, ("old", "right"), ("old", "wrong"));
    forget_history(&mut net, follower);
    net.run(6_000);
    assert!(net.node(leader).applier.alarms.raised_by(follower, AlarmType::Corrupt));
}

#[test]
fn force_new_cluster_assigns_a_new_random_cluster_identity() {
    let (mut net, _, follower) = Net::with_value("k", "v");
    let before = common_history(&mut net);
    net.run(500);
    (1..=3).for_each(|id| net.stop(id));
    net.fixture(follower).forces_new_cluster = true;
    net.start(follower);
    net.run(1_000);
    let after = net.node(follower).history();
    assert!(matches!(after, History::Bound { .. }) && after != before, "{after:?}");
    let applier = &net.node(follower).applier;
    assert!(
        matches!(before, History::Bound { id, .. } if id == applier.parent_timeline().unwrap())
    );
    assert!(
        applier.store.durable_mark() >= applier.history().unwrap().index,
        "a checkpoint has it"
    );
}

pub(super) fn append_from(from: u64, to: u64, prev: LogPosition) -> PeerMessage {
    let body = Body::Append { prev, commit: LogIndex(0), entries: Vec::new() };
    PeerMessage::Raft(RaftMessage { from: NodeId(from), to: NodeId(to), term: Term(9), body })
}

#[test]
fn member_rejects_a_leader_that_lacks_the_random_cluster_id() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let History::Bound { origin, id } = common_history(&mut net) else { unreachable!() };
    let append = append_from(leader, follower, LogPosition::default());
    for (candidate, is_admitted) in [(0, false), (id + 1, false), (id, true)] {
        let claim = Claim { history: History::Founding { origin, candidate }, ..Claim::default() };
        assert_eq!(net.node(follower).admits(NodeId(leader), claim, &append), is_admitted);
    }
}

#[test]
fn new_member_rejects_appends_that_would_mix_logs_of_two_clusters() {
    let mut net = Net::of(3);
    let has_candidate = |net: &mut Net, id| {
        matches!(net.node(id).history(), History::Founding { candidate: 1.., .. })
    };
    net.until("a candidate", |net| (1..=3).any(|id| has_candidate(net, id)));
    let id = (1..=3).find(|id| has_candidate(&mut net, *id)).unwrap();
    let node = net.node(id);
    let last = LogPosition { index: node.raft().last_index(), term: node.raft().term() };
    let claim = Claim { history: History::Bound { origin: 0, id: 1 }, ..Claim::default() };
    let start = LogPosition { index: LogIndex(1), term: Term(1) };
    node.note_status(NodeId(9), Some(&Default::default()));
    assert!(node.admits(NodeId(9), claim, &append_from(9, id, start)));
    assert!(!node.admits(NodeId(9), claim, &append_from(9, id, last)));
}

#[test]
fn cluster_that_began_empty_raises_an_alarm_if_it_meets_another_one_that_has_served() {
    // The other side began empty, began with data of etcd, or is a restored member without a majority.
    let others = [
        (History::Bound { origin: 0, id: 7 }, true),
        (History::Bound { origin: 7, id: 7 }, true),
        (History::Founding { origin: 7, candidate: 0 }, false),
    ];
    for (history, is_alarmed) in others {
        let (mut net, leader, follower) = Net::with_value("k", "v");
        let claim = Claim { history, ..Claim::default() };
        assert!(!net.node(leader).admits(NodeId(follower), claim, &PeerMessage::History(claim)));
        net.run(2_000);
        let alarms = net.node(leader).applier.alarms.get(crate::autopilot::SPLIT_ALARM).alarms;
        assert_eq!(!alarms.is_empty(), is_alarmed, "{history:?}");
    }
}

#[test]
fn forced_cluster_raises_an_alarm_only_if_another_history_keeps_its_leader() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    super::disasters::force(&mut net, leader);
    net.put_now(leader, "k", "alone");
    let claim = Claim { history: History::Bound { origin: 7, id: 8 }, ..Claim::default() };
    let last = LogPosition::default();
    let (led, unled) = (append_from(9, leader, last), PeerMessage::History(claim));
    for (message, is_alarmed) in [(&led, false), (&unled, false), (&led, true)] {
        assert!(!net.node(leader).admits(NodeId(9), claim, message));
        net.run(5_000);
        let alarms = net.node(leader).applier.alarms.get(crate::autopilot::SPLIT_ALARM).alarms;
        assert_eq!(!alarms.is_empty(), is_alarmed);
    }
}

/// Returns stopped members whose data has no history ID.
fn stopped_without_history() -> Net {
    let (mut net, ..) = Net::with_value("k", "v");
    for id in 1..=3 {
        net.node(id).applier.store.delete(store::Tree(2), b"history").unwrap();
    }
    net.put_now(1, "k", "w");
    net.run(6_000);
    (1..=3).for_each(|id| checkpoint(&mut net, id));
    (1..=3).for_each(|id| net.stop(id));
    net.isolate(3);
    net
}

fn force_third(net: &mut Net) {
    net.fixture(3).forces_new_cluster = true;
    net.start(3);
    net.until("it leads", |net| net.node(3).is_ready());
    net.put_now(3, "k", "alone");
}

#[test]
fn forced_cluster_without_a_history_id_compares_the_writes_of_old_members() {
    for has_write in [false, true] {
        let mut net = stopped_without_history();
        force_third(&mut net);
        net.start(1);
        let mut kept = net.node(1).running_terms();
        kept.committed = net.node(1).committed();
        let (index, term) = (kept.committed.index, net.node(1).raft().term().0);
        kept.committed.last_write = has_write.then_some((index + 1, term));
        assert_eq!(kept.history, 0);
        net.node(3).compare_kept_terms(Some(&kept));
        net.run(500);
        assert_eq!(net.node(3).has_split_alarm(), has_write);
    }
}

#[test]
fn majority_without_a_history_id_goes_on_beside_a_forced_member() {
    let mut net = stopped_without_history();
    force_third(&mut net);
    (1..=2).for_each(|id| net.start(id));
    net.run(5_000);
    net.put_now(1, "k", "majority");
    for id in 1..=3 {
        net.node(id).manage_members(3, super::cluster::member(id).peer_urls);
    }
    assert_eq!(net.node(1).history(), History::Unknown);
    let (request, terms) = (net.node(1).report(), net.node(1).running_terms());
    let response = net.node(3).respond_to_round(request, Some(&terms), 0);
    assert_eq!(response.view().unwrap().removed, [1]);
    net.node(1).receive_report(response, 0);
    assert!(net.node(1).stop_reason().is_none());
    net.run(500);
    assert!(net.node(1).has_split_alarm() && net.node(3).has_split_alarm());
}

#[test]
fn forced_member_follows_no_unknown_leader_without_a_history_id() {
    let mut net = stopped_without_history();
    force_third(&mut net);
    let append = append_from(9, 3, LogPosition::default());
    assert!(!net.node(3).admits(NodeId(9), Claim::default(), &append));
    net.run(500);
    assert!(net.node(3).has_split_alarm());
}

/// Returns a forced cluster with etcd's flags that has grown to the members 3 and 4. Member 4 leads.
fn grown_after_force() -> Net {
    let mut net = stopped_without_history();
    force_third(&mut net);
    net.heal();
    net.change(3, Change::Add(newcomer(4, false))).unwrap();
    let mut fixture = Fixture::stopped(4, net.node(3).applier.cluster.clone(), true);
    fixture.start();
    net.members.push(fixture);
    net.until("it has joined", |net| net.node(4).is_ready());
    net.node(3).transfer_leadership(NodeId(4)).unwrap();
    net.until("it leads", |net| net.find_leader() == Some(4));
    net.run(500);
    net
}

#[test]
fn grown_forced_cluster_tells_an_old_leader_from_a_new_one_by_its_term() {
    for (has_leader, is_old) in [(true, true), (false, true), (true, false), (false, false)] {
        let mut net = grown_after_force();
        if !has_leader {
            net.isolate(3);
            net.run(4_000);
        }
        let mut append = append_from(9, 3, LogPosition::default());
        let PeerMessage::Raft(message) = &mut append else { unreachable!() };
        message.term = if is_old { Term(1_000_000) } else { net.node(3).raft().term().next() };
        net.node(3).note_status(NodeId(9), Some(&Default::default()));
        let claim = Claim { history: net.node(3).history(), ..Claim::default() };
        assert_eq!(net.node(3).admits(NodeId(9), claim, &append), !is_old);
        net.heal();
        net.run(8_000);
        assert_eq!(net.node(3).has_split_alarm(), is_old);
    }
}

#[test]
fn forced_cluster_compares_the_writes_of_an_unknown_member_without_a_history_id() {
    let mut net = stopped_without_history();
    force_third(&mut net);
    net.node(3).manage_members(3, super::cluster::member(3).peer_urls);
    net.start(1);
    let mut terms = KeptTerms { member: 9, ..net.node(1).running_terms() };
    terms.committed = net.node(1).committed();
    for has_more in [false, true] {
        terms.committed.index += 100 * u64::from(has_more);
        net.node(3).compare_running_terms(Some(&terms));
        net.run(500);
        assert_eq!(net.node(3).has_split_alarm(), has_more);
    }
}

#[test]
fn leader_without_a_history_id_takes_its_own_removal_for_no_forced_start() {
    let mut net = stopped_without_history();
    (1..=2).for_each(|id| net.start(id));
    let (leader, other) = (net.leader(), net.follower());
    let entry = ProposedChange { proposal: 0, change: Change::Remove(leader) };
    let entry = change_entry(&net.node(leader).applier.cluster, &entry);
    net.node(leader).raft.propose_conf_change(&ConfChange::decode(&entry).unwrap()).unwrap();
    net.until("the removal", |net| net.node(leader).applier.cluster.is_removed(leader));
    let mut response = net.node(other).report();
    let State::Member(view) = &mut response.state else { unreachable!() };
    (view.leader, view.removed) = (Some(other), vec![leader]);
    let node = net.node(leader);
    node.manage_members(3, super::cluster::member(leader).peer_urls);
    assert!(node.hears_leader() && node.history_id() == 0);
    node.receive_report(response, 0);
    assert!(matches!(node.stop_reason(), Some(StopReason::Removed)));
}

#[test]
fn forced_data_without_a_history_id_has_no_parent_timeline() {
    let mut net = stopped_without_history();
    force_third(&mut net);
    assert_eq!(net.node(3).applier.parent_timeline().unwrap(), 0);
}

#[test]
fn unknown_etcd_counts_as_a_member_only_while_the_list_may_lag() {
    let mut net = grown_after_force();
    net.node(3).receive(NodeId(9), PeerMessage::IsEtcd { release: (3, 5) }, 0);
    assert!(!net.node(3).has_older_members() && !net.node(3).has_older_etcd());
    net.isolate(3);
    net.run(4_000);
    assert!(net.node(3).has_older_members());
    let append = append_from(9, 3, LogPosition::default());
    assert!(!net.node(3).admits(NodeId(9), Claim::default(), &append));
    assert!(!net.node(3).has_older_members());
    net.heal();
    net.until("the alarm", |net| net.node(3).has_split_alarm());
}

#[test]
fn member_refuses_an_unknown_leader_from_a_later_epoch() {
    let mut net = grown_after_force();
    let mut append = append_from(9, 3, LogPosition::default());
    let PeerMessage::Raft(message) = &mut append else { unreachable!() };
    message.term = Term(net.node(3).raft().term().0 + 1_000_000_000);
    net.isolate(3);
    net.run(8_000);
    assert!(!net.node(3).admits(NodeId(9), Claim::default(), &append));
}

#[test]
fn forced_starts_on_equal_data_begin_different_epochs() {
    let [first, second] = [0, 1].map(|starts| {
        let mut net = stopped_without_history();
        net.fixture(3).starts += starts;
        force_third(&mut net);
        net.node(3).raft().term().0 / 1_000_000_000
    });
    assert_ne!(first, second);
}

#[test]
fn sole_voter_refuses_an_unknown_leader_unless_it_is_adding_one() {
    for is_adding in [false, true] {
        let mut net = Net::of(1);
        net.leader();
        if is_adding {
            let change = ProposedChange { proposal: 0, change: Change::Add(newcomer(9, false)) };
            let entry = change_entry(&net.node(1).applier.cluster, &change);
            net.node(1).raft.propose_conf_change(&ConfChange::decode(&entry).unwrap()).unwrap();
        }
        let append = append_from(9, 1, LogPosition::default());
        // Release 0.3.0 has a history ID, but no status.
        let claim = Claim { history: net.node(1).history(), ..Claim::default() };
        assert!(!net.node(1).admits(NodeId(9), claim, &append));
        assert_eq!(net.node(1).is_refused_peer(NodeId(9)), !is_adding);
    }
}

#[test]
fn unknown_leader_of_an_earlier_release_gets_no_alarm_of_type_4() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.node(follower).note_release(NodeId(9), true);
    assert!(!net.node(follower).has_older_members(), "its list is current");
    net.stop(leader);
    let node = net.node(follower);
    node.receive(NodeId(9), append_from(9, follower, LogPosition::default()), 0);
    assert_eq!(node.raft().leader(), Some(NodeId(9)));
    assert!(!node.raise_warning_alarm(node.split_alarm()));
}

/// Member 1 of three named founders, at its first start on data with this origin.
fn founder(origin: u64) -> Fixture {
    let named =
        |id| crate::membership::Member { name: format!("m{id}"), ..super::cluster::member(id) };
    let mut fixture = Fixture::stopped(1, Cluster::restore(1, (1..=3).map(named)), false);
    let (store, options) = (fixture.disks.store.open().unwrap(), fixture.apply_options());
    let mut applier = Applier::open(store, fixture.founding.clone(), 1, options, 0).unwrap();
    applier.set_origin(origin).unwrap();
    fixture.start_with(applier).unwrap();
    fixture
}

fn marker(origin: u64) -> Vec<u8> {
    crate::apply::history::Mark { id: 5, origin, replaces: 0 }.entry()
}

/// The first append of the leader 2. It commits its entries, of which `first` is the first request.
fn first_append(first: Vec<u8>) -> PeerMessage {
    let mut append = append_from(2, 1, LogPosition { index: LogIndex(1), term: Term(1) });
    let PeerMessage::Raft(RaftMessage { body: Body::Append { entries, commit, .. }, .. }) =
        &mut append
    else {
        unreachable!()
    };
    for (index, data) in [(2, Vec::new()), (3, first)] {
        let (index, term, kind) = (LogIndex(index), Term(9), crate::raft::EntryKind::Normal);
        entries.push(crate::raft::Entry { index, term, kind, data: data.into() });
        *commit = index;
    }
    append
}

#[test]
fn restored_member_takes_only_a_log_that_begins_with_its_marker() {
    let request = crate::apply::envelope::wrap(1, Kind::Put, &[]);
    for (first, is_taken) in [(marker(77), true), (marker(78), false), (request, false)] {
        let mut fixture = founder(77);
        let node = fixture.node();
        node.receive(NodeId(2), first_append(first), 0);
        assert_eq!(node.raft().last_index() == LogIndex(3), is_taken);
        assert_eq!(node.stop_reason().is_none(), is_taken);
    }
}

#[test]
fn cluster_that_has_restored_itself_raises_the_alarm_for_a_member_of_another_history() {
    // The other history is from the same backup, from another one, or the one that was backed up.
    for (origin, is_running) in [(77, true), (78, true), (0, true), (77, false)] {
        for is_automatic in [false, true] {
            let mut fixture = founder(77);
            let node = fixture.node();
            if is_automatic {
                node.note_automatic_restores();
            }
            node.receive(NodeId(2), first_append(marker(77)), 0);
            let claim = Claim { history: History::Bound { origin, id: 6 }, ..Claim::default() };
            let (cluster, committed) = (node.applier.cluster.id, Default::default());
            let kept = KeptTerms { cluster, history: 6, member: 3, was_compared: false, committed };
            match is_running {
                true => assert!(!node.admits(NodeId(3), claim, &PeerMessage::History(claim))),
                false => node.compare_kept_terms(Some(&kept)),
            }
            assert_eq!(node.is_split_alarm_due(), is_automatic, "{origin}, {is_running}");
        }
    }
}

#[test]
fn self_managed_founder_without_entries_retires_if_it_has_served_unless_it_was_restored_again() {
    let chain = crate::apply::starts::Chain::default().extended(1, None);
    for (origin, is_managed, has_run, retires) in [
        (0, true, false, true),
        (0, false, true, false),
        (77, true, true, true),
        (77, true, false, false),
    ] {
        let mut fixture = founder(origin);
        let node = fixture.node();
        node.manage_members(if is_managed { 3 } else { 0 }, Vec::new());
        let earlier = if has_run { chain.clone() } else { Default::default() };
        node.set_start(earlier.extended(2, None), Vec::new());
        let status =
            serde_json::json!({ "start": { "stored": { "1": chain.extended(3, None).last() } } });
        let history = History::Bound { origin, id: 5 };
        let claim = Claim { history, knows_receiver: true, has_lost_data: false };
        let status: Status = serde_json::from_value(status).unwrap();
        node.check_lost_marker(NodeId(2), Claim { knows_receiver: false, ..claim }, &status);
        assert_eq!(node.evidence_of_copy(), None, "it may be a late founder");
        node.check_lost_marker(NodeId(2), claim, &status);
        assert_eq!(node.evidence_of_copy().is_some(), retires, "{origin}, {is_managed}, {has_run}");
    }
}

#[test]
fn founder_without_a_history_cannot_undo_a_restore() {
    let (from, to, term) = (NodeId(3), NodeId(1), Term(10));
    let last = LogPosition { index: LogIndex(60), term: Term(9) };
    for (origin, has_id) in [(0, false), (0, true), (77, false), (77, true)] {
        let mut fixture = founder(origin);
        let node = fixture.node();
        if has_id {
            node.receive(NodeId(2), first_append(marker(origin)), 0);
        }
        assert_eq!(matches!(node.history(), History::Bound { .. }), has_id);
        node.note_status(from, Some(&Default::default()));
        let body = Body::PreVoteRequest { last, committed: last };
        let vote = PeerMessage::Raft(RaftMessage { from, to, term, body });
        let meta = crate::raft::SnapshotMeta {
            position: last,
            configuration: node.raft().configuration().clone(),
        };
        let offer =
            PeerMessage::Snapshot(SnapshotMessage::Offer { transfer: 1, term, meta, length: 9 });
        let unknown = Default::default();
        assert_eq!(node.admits(from, unknown, &offer), origin == 0 || has_id);
        assert_eq!(node.admits(from, unknown, &vote), origin == 0);
        assert_eq!(node.other_histories().next().is_some(), origin != 0, "it says why");
        node.note_release(from, true);
        assert_eq!(node.admits(from, unknown, &offer), origin == 0 && !has_id, "it does not lead");
        node.note_release(from, false);
        node.handle_is_etcd(from, (3, 6));
        assert_eq!(node.admits(from, unknown, &vote), origin == 0 && !has_id, "it runs etcd");
    }
}

#[test]
fn leader_of_an_earlier_release_must_show_the_marker_if_it_has_never_run_here() {
    let request = crate::apply::envelope::wrap(1, Kind::Put, &[]);
    for (first, is_related) in [(marker(0), true), (request, false)] {
        let mut fixture = founder(0);
        let (node, from, unknown) = (fixture.node(), NodeId(3), Claim::default());
        node.receive(NodeId(2), first_append(marker(0)), 0);
        node.note_release(from, true);
        // The logs match by index and term, as those of two foundings often do.
        let probe = append_from(3, 1, LogPosition { index: LogIndex(3), term: Term(9) });
        assert!(!node.admits(from, unknown, &probe) && node.may_have_more_than(from));
        let Some((_, PeerMessage::Raft(response))) = node.messages.last() else { panic!() };
        assert!(matches!(response.body, Body::AppendRejected { hint, .. } if hint.index.0 == 2));
        assert_eq!(node.other_histories().count(), 0);

        assert_eq!(node.admits(from, unknown, &first_append(first)), is_related);
        assert_eq!(node.admits(from, unknown, &probe), is_related);
        assert_eq!(node.other_histories().next(), (!is_related).then_some((from, Conflict::Id)));
        node.note_release(from, true);
        assert_eq!(node.admits(from, unknown, &probe), is_related, "after a new connection");
    }
}

#[test]
fn paused_leader_from_before_a_second_founding_is_not_followed() {
    // It has acknowledgements of the old member 1, or leads the same term as member 2.
    for (term, commit, is_etcd) in [(10, 60, false), (9, 0, false), (10, 60, true)] {
        let mut fixture = founder(0);
        let (node, from, to) = (fixture.node(), NodeId(3), NodeId(1));
        node.receive(NodeId(2), first_append(marker(0)), 0);
        if is_etcd {
            node.handle_is_etcd(from, (3, 6))
        } else {
            node.note_release(from, true)
        }
        let body = Body::Heartbeat { commit: LogIndex(commit), round: 1 };
        let heartbeat = PeerMessage::Raft(RaftMessage { from, to, term: Term(term), body });
        assert!(!node.admits(from, Claim::default(), &heartbeat));
        let deposes = |(to, message): &(NodeId, PeerMessage)| {
            *to == from && matches!(message, PeerMessage::Raft(it) if it.term.0 > term)
        };
        assert_eq!(node.messages.iter().any(deposes), !is_etcd);
    }
}
