//! Lagging members: how they catch up under write load, and how much of the log is kept for them.

use super::cluster::{Net, member};
use super::disasters::checkpoint;
use super::slow_link::SlowLink;
use super::*;
use crate::membership::{Change, Member};
use crate::node::message::SnapshotMessage;
use crate::raft::{Body, Entry, EntryKind, LogIndex, LogPosition, Message, NodeId, Term};

/// A three-member cluster with a few megabytes of data.
fn loaded() -> Net {
    let mut net = Net::of(3);
    net.members.iter_mut().for_each(|fixture| fixture.reads_log = true);
    let leader = net.leader();
    for round in 0..40 {
        net.put_now(leader, &format!("state{round}"), &"x".repeat(100_000));
    }
    net.settle();
    net
}

impl Net {
    /// Advances the simulated cluster by `steps` steps, and proposes `writes` puts at member `at` in each step.
    fn write_on(&mut self, at: u64, steps: usize, writes: usize) {
        for _ in 0..steps {
            for n in 0..writes {
                self.put(at, &format!("k{n}"), &"y".repeat(300));
            }
            self.step();
            self.fixture(at).output.outcomes.clear();
        }
    }

    /// The size of a member's log segments after a checkpoint of all writes.
    fn log_bytes(&mut self, id: u64) -> u64 {
        self.put_now(id, "last", "v");
        checkpoint(self, id);
        self.run(200);
        self.node(id).log.writer.segments().map(|segment| segment.bytes).sum()
    }

    /// Adds a learner and starts it.
    fn add_learner(&mut self, id: u64) {
        let leader = self.leader();
        let learner = Member { is_learner: true, ..member(id) };
        assert_eq!(self.change(leader, Change::Add(learner)), Ok(()));
        self.join(id);
        self.fixture(id).reads_log = true;
    }
}

#[test]
fn restarted_member_is_rejoining_until_it_has_what_it_has_missed_or_gets_no_further() {
    for is_stalled in [false, true] {
        let mut net = loaded();
        let (leader, follower) = (net.leader(), net.follower());
        net.stop(follower);
        (0..100).for_each(|_| net.put_now(leader, "missed", &"x".repeat(100_000)));
        let missed = net.node(leader).applier.applied_index();
        net.start(follower);
        net.until("a leader", |net| net.node(follower).raft().leader().is_some());
        assert!(net.node(follower).is_rejoining() && !net.node(leader).is_rejoining());
        let began_ms = net.node(follower).now_ms;
        if is_stalled {
            net.isolate(follower);
        }
        net.until("its end", |net| !net.node(follower).is_rejoining());
        assert_eq!(net.node(follower).applier.applied_index() < missed, is_stalled);
        assert_eq!(net.node(follower).now_ms - began_ms > 9_000, is_stalled);
    }
}

#[test]
fn member_is_rejoining_until_it_catches_up_quickly_with_what_was_written_meanwhile() {
    // The leader sends the smaller backlog at once, so all its appends name an old commit index.
    for missed in [120, 300] {
        let mut net = loaded();
        let (leader, follower) = (net.leader(), net.follower());
        net.stop(follower);
        (0..missed).for_each(|_| net.put_now(leader, "missed", &"x".repeat(100_000)));
        net.slow_link = Some(SlowLink::to(follower, 20_000));
        net.start(follower);
        let began_ms = net.node(follower).now_ms;
        while net.node(follower).is_rejoining() {
            assert!(net.node(follower).now_ms < began_ms + 120_000, "it never serves");
            net.put(leader, "meanwhile", &"y".repeat(12_000));
            net.step();
            net.fixture(leader).output.outcomes.clear();
        }
        // Each step of 10 ms has added one entry.
        let [ahead, behind] = [leader, follower].map(|id| net.node(id).applier.applied_index());
        assert!(ahead - behind <= 300, "it serves {} entries behind", ahead - behind);
    }
}

#[test]
fn member_is_rejoining_while_data_arrives_that_it_cannot_apply_yet() {
    let mut net = loaded();
    let (leader, follower) = (NodeId(net.leader()), net.follower());
    let term = net.node(leader.0).raft().term();
    // The predecessor of these entries is missing.
    let prev = LogPosition { index: LogIndex(1_000), term };
    let entry = Entry { index: LogIndex(1_001), term, kind: EntryKind::Normal, data: "".into() };
    let body = Body::Append { prev, commit: prev.index, entries: vec![entry] };
    let append = PeerMessage::Raft(Message { from: leader, to: NodeId(follower), term, body });
    let chunk = SnapshotMessage::Piece { transfer: 1, offset: 0, data: "part".into() };
    for message in [append, PeerMessage::Snapshot(chunk)] {
        net.stop(follower);
        net.start(follower);
        net.isolate(follower);
        for _ in 0..4 {
            let node = net.node(follower);
            node.receive(leader, message.clone(), node.now_ms);
            net.run(5_000);
            assert!(net.node(follower).is_rejoining());
        }
        net.run(6_000);
        assert!(!net.node(follower).is_rejoining());
    }
}

#[test]
fn member_is_rejoining_while_a_large_append_arrives_slowly() {
    let mut net = loaded();
    let (leader, follower) = (NodeId(net.leader()), net.follower());
    net.stop(follower);
    net.start(follower);
    net.isolate(follower);
    let (to, term) = (NodeId(follower), net.node(leader.0).raft().term());
    let body = Body::Heartbeat { commit: LogIndex(0), round: 0 };
    let heartbeat = PeerMessage::Raft(Message { from: leader, to, term, body });
    for step in 0..50 {
        let node = net.node(follower);
        // The heartbeats end after 12 s, as when those of etcd wait behind the append.
        if step < 24 {
            node.receive(leader, heartbeat.clone(), node.now_ms);
        }
        node.note_partial_message();
        net.run(500);
        assert!(net.node(follower).is_rejoining());
        assert!(step < 4 || net.node(follower).is_far_behind(), "{step}");
    }
    assert!(net.node(follower).is_leaderless());
}

#[test]
fn member_that_drops_the_appends_that_arrive_serves_what_it_has() {
    let mut net = loaded();
    let (leader, follower) = (NodeId(net.leader()), net.follower());
    let term = net.node(leader.0).raft().term();
    let prev = LogPosition { index: LogIndex(1_000), term };
    let undecodable = vec![0xff; 3].into();
    let entry = Entry { index: LogIndex(1_001), term, kind: EntryKind::Normal, data: undecodable };
    let body = Body::Append { prev, commit: prev.index, entries: vec![entry] };
    let append = PeerMessage::Raft(Message { from: leader, to: NodeId(follower), term, body });
    net.stop(follower);
    net.start(follower);
    net.isolate(follower);
    for _ in 0..3 {
        let node = net.node(follower);
        node.note_partial_message();
        node.receive(leader, append.clone(), node.now_ms);
        net.run(4_000);
    }
    assert!(!net.node(follower).is_rejoining());
}

#[test]
fn member_rejoins_although_its_round_trip_exceeds_an_election_timeout() {
    let mut net = loaded();
    let (leader, follower) = (net.leader(), net.follower());
    net.stop(follower);
    net.slow_link = Some(SlowLink::to(follower, 1 << 20).with_delay(150));
    net.start(follower);
    net.write_on(leader, 800, 1);
    assert!(!net.node(follower).is_rejoining());
}

#[test]
fn member_without_space_for_a_snapshot_serves_what_it_has() {
    let mut net = loaded();
    net.members.iter_mut().for_each(|fixture| fixture.reads_log = false);
    let (leader, follower) = (net.leader(), net.follower());
    net.stop(follower);
    net.write_on(leader, 2_000, 5);
    net.log_bytes(leader);
    net.fixture(follower).disks.is_incoming_full = true;
    net.start(follower);
    net.until("a snapshot", |net| net.node(follower).arriving().is_some());
    net.run(1_000);
    for _ in 0..2_000 {
        net.step();
        assert!(!net.node(follower).is_rejoining());
    }
}

#[test]
fn member_whose_complete_snapshot_waits_for_a_leader_serves_what_it_has() {
    let mut net = loaded();
    net.members.iter_mut().for_each(|fixture| fixture.reads_log = false);
    let (leader, follower) = (net.leader(), net.follower());
    net.stop(follower);
    net.write_on(leader, 2_000, 5);
    net.log_bytes(leader);
    net.start(follower);
    net.until("a complete snapshot", |net| {
        net.node(follower).arriving().is_some_and(|it| it.received == it.length)
    });
    net.isolate(follower);
    // A later term makes the member forget its leader before the snapshot is durable.
    let node = net.node(follower);
    let (from, to, term) = (NodeId(leader), NodeId(follower), Term(node.raft().term().0 + 1));
    let body = Body::HeartbeatResponse { round: 0 };
    node.receive(from, PeerMessage::Raft(Message { from, to, term, body }), node.now_ms);
    net.run(5_000);
    assert!(net.node(follower).is_rejoining());
    net.run(6_000);
    assert!(net.node(follower).arriving().is_some() && !net.node(follower).is_rejoining());
}

#[test]
fn leader_neither_repeats_entries_nor_exceeds_its_window_on_a_slow_link() {
    let mut net = loaded();
    let (leader, follower) = (net.leader(), net.follower());
    net.slow_link = Some(SlowLink::to(follower, 2_000).with_urgent_lane());
    net.node(leader).raft.unreachable(NodeId(follower));
    let queued = |net: &Net| net.slow_link.as_ref().unwrap().queued_bytes();
    // The first value is the probe, which takes 4.5 s.
    net.put_now(leader, "probe", &"x".repeat(900_000));
    (0..30).for_each(|_| net.put_now(leader, "later", &"x".repeat(900_000)));
    net.run(1_000);
    assert!((900_000..1_000_000).contains(&queued(&net)), "{}", queued(&net));
    net.run(8_000);
    let window = crate::raft::limits::INFLIGHT_BYTES_MAX;
    assert!(queued(&net).abs_diff(window) < 1_000_000, "{}", queued(&net));
}

#[test]
fn joining_member_needs_only_one_snapshot_under_write_load() {
    let mut net = loaded();
    let leader = net.leader();
    net.add_learner(9);
    let mut steps = 0;
    let mut ahead = 0;
    while !net.node(leader).raft().is_following(NodeId(9)) {
        net.write_on(leader, 1, 40);
        let raft = net.node(leader).raft();
        let from = raft.pending_snapshot(NodeId(9)).map_or(u64::MAX, |index| index.0);
        ahead = ahead.max(raft.start_index().0.saturating_sub(from));
        steps += 1;
        assert!(steps < 2_000, "it never catches up: {:?}", net.node(leader).raft().status());
    }
    assert!(ahead > 500, "the log was only {ahead} entries ahead of what is kept");
    net.write_on(leader, 100, 40);
    assert!(net.node(leader).raft().is_following(NodeId(9)));
    assert_eq!(net.node(leader).snapshot_counts().sent, 1);
    assert_eq!(net.node(9).snapshot_counts().received, 1);
    assert_eq!(net.change(leader, Change::Promote(9)), Ok(()));
    net.settle();
    let digests = [leader, 9].map(|id| net.node(id).applier.digest().unwrap());
    assert_eq!(digests[0], digests[1]);
    // The leader keeps no more segments for the learner.
    let (with, without) = (net.log_bytes(leader), net.log_bytes(9));
    assert!(with <= without + (512 << 10), "{with} bytes of log, and {without} elsewhere");
}

#[test]
fn log_is_not_kept_for_an_unresponsive_joining_member() {
    let mut net = loaded();
    let leader = net.leader();
    net.add_learner(9);
    net.until("a snapshot chunk", |net| net.node(9).arriving().is_some_and(|a| a.received > 0));
    net.stop(9);
    net.write_on(leader, 500, 20);
    let held = net.log_bytes(leader);
    assert!(held > 2 << 20, "{held} bytes: too few after a short absence");
    net.run(10_000);
    let left = net.log_bytes(leader);
    assert!(left < held / 2, "{left} of {held} bytes");
    // The learner can still join, with a new snapshot.
    net.start(9);
    net.until("it follows", |net| net.node(leader).raft().is_following(NodeId(9)));
}

#[test]
fn wal_segments_kept_for_lagging_members_are_deleted_on_a_full_disk() {
    let mut net = loaded();
    let leader = net.leader();
    net.add_learner(9);
    net.until("a snapshot chunk", |net| net.node(9).arriving().is_some_and(|a| a.received > 0));
    net.isolate(9);
    net.write_on(leader, 300, 20);
    let held = net.log_bytes(leader);
    net.fixture(leader).disks.log.is_full = true;
    let segments = net.node(leader).log.writer.segments().count();
    let mut steps = 0;
    while net.node(leader).log.writer.segments().count() > segments / 2 {
        net.write_on(leader, 1, 10);
        steps += 1;
        assert!(steps < 100, "{held} bytes are still held");
    }
    net.fixture(leader).disks.log.is_full = false;
}

#[test]
fn leader_falls_back_to_a_snapshot_if_its_wal_is_unreadable() {
    let mut net = loaded();
    let leader = net.leader();
    net.add_learner(9);
    net.until("a snapshot chunk", |net| net.node(9).arriving().is_some_and(|a| a.received > 0));
    net.write_on(leader, 50, 40);
    let segments: Vec<SegmentId> =
        net.node(leader).log.writer.segments().map(|s| s.segment).collect();
    for segment in &segments[..segments.len() - 1] {
        let file = net.fixture(leader).disks.log.files.get_mut(segment).unwrap();
        file.iter_mut().step_by(1_000).for_each(|byte| *byte ^= 1);
    }
    net.until("it follows", |net| net.node(leader).raft().is_following(NodeId(9)));
    assert_eq!(net.node(9).snapshot_counts().received, 2);
    net.settle();
    let digests = [leader, 9].map(|id| net.node(id).applier.digest().unwrap());
    assert_eq!(digests[0], digests[1]);
}
