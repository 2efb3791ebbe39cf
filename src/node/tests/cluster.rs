//! Tests of several members, with a network that can be partitioned and disks that complete operations immediately.

use std::collections::{BTreeSet, VecDeque};

use super::leases::grant;
use super::slow_link::SlowLink;
use super::*;
use crate::apply::envelope::Kind;
use crate::membership::{Change, Member};
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::etcdserverpb::CompactionRequest;
use crate::raft::{Body, NodeId};

pub(super) struct Net {
    pub members: Vec<Fixture>,
    in_transit: VecDeque<(NodeId, NodeId, PeerMessage)>,
    /// The (from, to) pairs between which all messages are dropped.
    pub cut: BTreeSet<(u64, u64)>,
    /// Members whose log writes never complete.
    pub stalled: BTreeSet<u64>,
    /// Members whose store operations never complete.
    pub stalled_stores: BTreeSet<u64>,
    /// Members with a slow log disk, and the maximum duration of a write in milliseconds.
    pub slow: BTreeMap<u64, u64>,
    /// When the write in flight on each slow disk will complete.
    slow_until_ms: BTreeMap<u64, u64>,
    /// The member behind a slow link, if any.
    pub slow_link: Option<SlowLink>,
    /// The offsets of all snapshot chunks that were sent.
    chunk_offsets: Vec<u64>,
    /// The number of appends that were sent.
    pub appends: usize,
    now_ms: u64,
}

pub(super) fn member(id: u64) -> Member {
    Member { id, peer_urls: vec![format!("http://m{id}")], ..Member::default() }
}

/// Returns the `Member` value with which a test adds member `id` to the cluster.
pub(super) fn newcomer(id: u64, is_learner: bool) -> Member {
    Member { is_learner, ..member(id) }
}

impl Net {
    /// A cluster of the members 1 to `count`, which have all just been started.
    pub fn of(count: u64) -> Net {
        Net::founded(count, member)
    }

    pub fn founded(count: u64, member: impl Fn(u64) -> Member) -> Net {
        let cluster = Cluster::restore(1, (1..=count).map(member));
        let members = (1..=count).map(|id| Fixture::stopped(id, cluster.clone(), false)).collect();
        let mut net = Net {
            members,
            in_transit: VecDeque::new(),
            cut: BTreeSet::new(),
            stalled: BTreeSet::new(),
            stalled_stores: BTreeSet::new(),
            slow: BTreeMap::new(),
            slow_until_ms: BTreeMap::new(),
            slow_link: None,
            chunk_offsets: Vec::new(),
            appends: 0,
            now_ms: 0,
        };
        net.members.iter_mut().for_each(Fixture::start);
        net
    }

    /// A three-member cluster in which all members have this key and value. Also returns the leader and a follower.
    pub fn with_value(key: &str, value: &str) -> (Net, u64, u64) {
        let mut net = Net::of(3);
        let leader = net.leader();
        let follower = net.follower();
        net.put_now(leader, key, value);
        net.settle();
        (net, leader, follower)
    }

    pub fn fixture(&mut self, id: u64) -> &mut Fixture {
        self.members.iter_mut().find(|fixture| fixture.id == id).expect("the member exists")
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.fixture(id).node()
    }

    /// Starts a new member with empty disks that joins the cluster.
    pub fn join(&mut self, id: u64) {
        let leader = self.leader();
        let known = self.node(leader).applier.cluster.clone();
        let mut fixture = Fixture::stopped(id, known, true);
        fixture.now_ms = self.now_ms;
        fixture.start();
        self.members.push(fixture);
    }

    pub fn isolate(&mut self, id: u64) {
        let others: Vec<u64> = self.members.iter().map(|fixture| fixture.id).collect();
        self.cut.extend(others.iter().flat_map(|other| [(id, *other), (*other, id)]));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Ends a member's process.
    pub fn stop(&mut self, id: u64) {
        self.fixture(id).node = None;
        self.in_transit.retain(|(from, to, _)| from.0 != id && to.0 != id);
    }

    pub fn start(&mut self, id: u64) {
        self.at_current_time(id).start();
    }

    /// Returns a stopped member, with its clock set for a start.
    pub fn at_current_time(&mut self, id: u64) -> &mut Fixture {
        let now_ms = self.now_ms;
        let fixture = self.fixture(id);
        fixture.now_ms = now_ms;
        fixture
    }

    /// Runs one event-loop iteration and the disk operations of each member, then delivers all messages.
    pub fn step(&mut self) {
        self.now_ms += 10;
        for fixture in &mut self.members {
            if fixture.node.is_some() {
                fixture.now_ms = self.now_ms - 10;
                fixture.turn();
                fixture.start_log_ops();
                if fixture.disks.log.in_flight.is_none() {
                    self.slow_until_ms.remove(&fixture.id);
                }
                let is_busy = self.slow.get(&fixture.id).is_some_and(|max_ms| {
                    // Between half of `max_ms` and all of it.
                    let takes_ms = max_ms * (10 + (self.now_ms / 10 + fixture.id) * 7 % 11) / 20;
                    let until_ms = self.slow_until_ms.entry(fixture.id);
                    *until_ms.or_insert(self.now_ms + takes_ms) > self.now_ms
                });
                if !is_busy && !self.stalled.contains(&fixture.id) {
                    fixture.finish_log_write();
                }
                if !self.stalled_stores.contains(&fixture.id) {
                    fixture.store_op();
                }
                fixture.snapshot_op();
                if fixture.reads_log {
                    fixture.read_log();
                }
                if fixture.replaces_store {
                    fixture.drive_one(Queue::Scrub, u64::MAX);
                    fixture.save_outline();
                }
                let from = NodeId(fixture.id);
                let messages = fixture.output.messages.drain(..);
                self.in_transit.extend(messages.map(|(to, message)| (from, to, message)));
            }
        }
        self.pass_statuses();
        if let Some(link) = &mut self.slow_link {
            link.transmit(&mut self.in_transit);
        }
        for (from, to, message) in std::mem::take(&mut self.in_transit) {
            if let PeerMessage::Snapshot(message::SnapshotMessage::Piece { offset, .. }) = &message
            {
                self.chunk_offsets.push(*offset);
            }
            if let PeerMessage::Raft(message) = &message {
                self.appends += usize::from(matches!(message.body, Body::Append { .. }));
            }
            if self.cut.contains(&(from.0, to.0)) {
                continue;
            }
            let now_ms = self.now_ms;
            if let Some(fixture) = self.members.iter_mut().find(|fixture| fixture.id == to.0)
                && let Some(node) = &mut fixture.node
            {
                node.receive(from, message, now_ms);
            }
        }
    }

    fn pass_statuses(&mut self) {
        let running = self.members.iter().filter_map(|fixture| fixture.node.as_ref());
        let statuses: Vec<_> = running.map(|it| (it.raft().id(), it.status().clone())).collect();
        for node in self.members.iter_mut().filter_map(|fixture| fixture.node.as_mut()) {
            let to = node.raft().id();
            for (from, status) in &statuses {
                if *from != to && !self.cut.contains(&(from.0, to.0)) {
                    node.note_status(*from, Some(status));
                }
            }
        }
    }

    pub fn run(&mut self, ms: u64) {
        (0..ms / 10).for_each(|_| self.step());
    }

    /// Runs until the condition holds. Panics after 20 simulated seconds.
    pub fn until(&mut self, what: &str, mut condition: impl FnMut(&mut Net) -> bool) {
        for _ in 0..2000 {
            if condition(self) {
                return;
            }
            self.step();
        }
        panic!("timed out waiting for: {what}");
    }

    /// Waits for a ready leader in the newest term, and returns its ID.
    pub fn leader(&mut self) -> u64 {
        self.until("a leader", |net| net.find_leader().is_some());
        self.find_leader().expect("found before")
    }

    pub fn find_leader(&self) -> Option<u64> {
        let running =
            self.members.iter().filter_map(|fixture| Some((fixture.id, fixture.node.as_ref()?)));
        let newest = running.clone().map(|(_, node)| node.raft().term()).max()?;
        let mut leaders = running
            .filter(|(_, node)| node.raft().is_leader() && node.raft().term() == newest)
            .filter(|(_, node)| node.is_ready());
        leaders.next().map(|(id, _)| id)
    }

    pub fn follower(&mut self) -> u64 {
        let leader = self.leader();
        self.members.iter().map(|fixture| fixture.id).find(|id| *id != leader).expect("not alone")
    }

    pub fn put(&mut self, at: u64, key: &str, value: &str) -> u64 {
        self.fixture(at).put(key, value)
    }

    /// Puts a key through member `at`, and runs the cluster until the put has its outcome.
    pub fn put_now(&mut self, at: u64, key: &str, value: &str) {
        let id = self.put(at, key, value);
        self.until("the outcome of a put", |net| net.outcome(at, id).is_some_and(|r| r.is_ok()));
    }

    pub fn outcome(
        &mut self,
        at: u64,
        id: u64,
    ) -> Option<Result<crate::apply::Reply, crate::apply::ApplyError>> {
        let outcomes = &mut self.fixture(at).output.outcomes;
        let place = outcomes.iter().position(|outcome| outcome.id == id)?;
        Some(outcomes.remove(place).result)
    }

    pub fn change(&mut self, at: u64, change: Change) -> Result<(), String> {
        let id = self.node(at).propose_change(change).map_err(|error| format!("{error:?}"))?;
        let mut result = None;
        self.until("the outcome of a change", |net| {
            if let Some((_, refusal)) = net.fixture(at).output.refusals.iter().find(|r| r.0 == id) {
                result = Some(Err(format!("{refusal:?}")));
            } else if let Some(outcome) = net.outcome(at, id) {
                result = Some(outcome.map(drop).map_err(|error| error.to_string()));
            }
            result.is_some()
        });
        result.expect("the wait ended with a result")
    }

    /// Asserts that members 1 to 3 have the same hash of their applied state, and returns that hash.
    pub fn common_digest(&mut self) -> u64 {
        let digests = [1, 2, 3].map(|id| self.node(id).applier.digest().unwrap());
        assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:x?}");
        digests[0]
    }

    /// Runs until all running members have applied the same entries.
    pub fn settle(&mut self) {
        self.until("all members are equal", |net| {
            let mut applied = Vec::new();
            for fixture in net.members.iter_mut().filter(|fixture| fixture.node.is_some()) {
                let node = fixture.node();
                if node.stop_reason().is_none() {
                    applied.push((node.raft().commit_index().0, node.applier.applied_index()));
                }
            }
            applied.iter().all(|pair| pair.0 == pair.1 && *pair == applied[0])
        });
    }
}

#[test]
fn put_through_any_member_is_applied_on_all() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.put_now(leader, "a", "1");
    net.put_now(follower, "b", "2");
    net.settle();
    for id in 1..=3 {
        assert_eq!(net.fixture(id).get("a", 0).as_deref(), Some("1"));
        assert_eq!(net.fixture(id).get("b", 0).as_deref(), Some("2"));
        assert_eq!(net.node(id).pending_proposals(), 0);
    }
}

#[test]
fn linearizable_read_on_a_follower_sees_acknowledged_writes() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    for round in 0..20 {
        let value = format!("{round}");
        net.put_now(leader, "k", &value);
        let read = net.node(follower).read();
        net.until("a read", |net| net.fixture(follower).output.reads.contains(&read));
        assert_eq!(net.fixture(follower).get("k", 0), Some(value));
    }
}

#[test]
fn put_without_a_leader_waits_for_the_election() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.put_now(leader, "k", "old");
    net.stop(leader);
    let survivor = net.members.iter().map(|fixture| fixture.id).find(|id| *id != leader).unwrap();
    net.until("the loss is noticed", |net| net.node(survivor).raft().leader().is_none());
    let id = net.put(survivor, "k", "new");
    net.until("the outcome", |net| net.outcome(survivor, id).is_some());
    assert_eq!(net.fixture(survivor).get("k", 0).as_deref(), Some("new"));
    net.start(leader);
    net.settle();
    assert_eq!(net.fixture(leader).get("k", 0).as_deref(), Some("new"));
}

#[test]
fn former_leader_does_not_reject_a_resent_proposal_it_already_appended() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.put(follower, "a", "1");
    // The leader accepts the proposal, a duplicate is still in flight, and no response gets back.
    net.cut.extend([(leader, 1), (leader, 2), (leader, 3)]);
    net.fixture(follower).turn();
    let sent = &net.fixture(follower).output.messages;
    let proposals = sent.iter().find(|(_, m)| matches!(m, PeerMessage::Propose { .. }));
    let (to, copy) = proposals.cloned().expect("a proposal on its way");
    assert_eq!(to.0, leader);
    net.step();
    net.until("it has stepped down", |net| !net.node(leader).raft().is_leader());
    let now_ms = net.now_ms;
    net.node(leader).receive(NodeId(follower), copy, now_ms);
    net.fixture(leader).turn();
    let messages = &net.fixture(leader).output.messages;
    let refused = messages.iter().any(|(_, m)| matches!(m, PeerMessage::Refused { .. }));
    assert!(!refused, "the proposal may be in the former leader's log");
}

#[test]
fn proposal_sent_to_a_failed_leader_does_not_stay_pending() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.until("it has published its name", |net| net.node(follower).is_ready());
    net.isolate(leader);
    net.put(follower, "other", "made again");
    net.put(leader, "k", "lost");
    assert_eq!(net.node(follower).pending_proposals(), 1);
    net.run(8_000);
    for id in 1..=3 {
        assert_eq!(net.node(id).pending_proposals(), 0, "member {id}");
    }
    net.heal();
    net.settle();
    assert_eq!(net.fixture(leader).get("k", 0), None);
}

#[test]
fn partitioned_follower_rejoins_without_an_election() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    let term = net.node(leader).raft().term();
    net.isolate(follower);
    for round in 0..60 {
        net.put_now(leader, &format!("k{round}"), "v");
        net.run(200);
    }
    net.heal();
    net.settle();
    assert_eq!(net.node(leader).raft().term(), term);
    assert!(net.fixture(follower).get("k59", 0).is_some());
}

#[test]
fn acknowledged_writes_survive_a_full_cluster_restart() {
    let mut net = Net::of(3);
    for round in 0..5 {
        let follower = net.follower();
        net.put_now(follower, &format!("k{round}"), "v");
        for id in 1..=3 {
            net.stop(id);
        }
        (1..=3).for_each(|id| net.start(id));
        let follower = net.follower();
        net.settle();
        assert!(net.fixture(follower).get(&format!("k{round}"), 0).is_some());
    }
}

#[test]
fn commit_index_is_sent_to_followers_before_entries_are_applied() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.settle();
    let put = net.put(leader, "a", "v");
    net.until("a commit", |net| {
        let node = net.node(leader);
        node.raft().commit_index().0 > node.applier.applied_index()
    });
    let now_ms = net.now_ms;
    let node = net.node(leader);
    let (commit, applied) = (node.raft().commit_index(), node.applier.applied_index());
    let mut messages = Vec::new();
    node.begin_turn(now_ms, &mut messages);
    assert!(node.unapplied() > 0 && node.applier.applied_index() == applied);
    let tells = |message: &PeerMessage| match message {
        PeerMessage::Raft(raft::Message {
            body: raft::Body::Append { commit: told, .. }, ..
        }) => *told == commit,
        _ => false,
    };
    assert_eq!(messages.iter().filter(|(_, message)| tells(message)).count(), 2);
    net.until("its outcome", |net| net.outcome(leader, put).is_some());
}

#[test]
fn lagging_member_catches_up_by_snapshot_and_then_by_log() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.put_now(leader, "before", "v");
    net.stop(follower);
    for round in 0..400 {
        net.put(leader, &format!("k{}", round % 90), &"x".repeat(2000));
        if round % 50 == 0 {
            net.run(30);
        }
    }
    net.run(500);
    assert!(net.node(leader).raft().start_index().0 > 200, "the log was cut");
    net.start(follower);
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    net.settle();
    assert_eq!(net.node(follower).metadata().member_id, follower);
    let text = net.fixture(leader).get("k7", 0);
    assert!(text.is_some() && net.fixture(follower).get("k7", 0) == text);
    // The snapshot and the later entries survive a restart.
    net.put_now(follower, "after", "v");
    net.settle();
    net.stop(follower);
    net.start(follower);
    net.settle();
    assert_eq!(net.node(follower).snapshot_counts().received, 0, "no second snapshot");
    assert_eq!(net.fixture(follower).get("after", 0).as_deref(), Some("v"));
    assert_eq!(net.node(leader).snapshot_counts().sent, 1);
    let by_member = net.node(leader).snapshot_counts_by_member();
    assert_eq!(by_member[&NodeId(follower)].sent, 1);
}

#[test]
fn snapshot_with_values_larger_than_the_dirty_page_limit_is_installed() {
    // The dirty limit decides whether a value arrives during a checkpoint, and at which stage of it.
    (1..40).for_each(|n| install_snapshot_with(n * (8 << 10)));
}

fn install_snapshot_with(snapshot_dirty_bytes: u64) {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.put_now(leader, "before", "v");
    net.isolate(follower);
    for round in 0..200 {
        let bytes = if round % 40 == 0 { 400_000 } else { 3_000 };
        net.put_now(leader, &format!("k{}", round % 50), &"x".repeat(bytes));
    }
    net.stop(follower);
    net.fixture(follower).snapshot_dirty_bytes = snapshot_dirty_bytes;
    net.start(follower);
    // Corruption of the old store must not be attributed to the new one.
    let page = crate::store::PageId(5);
    let damage = Corruption::new(page, "a test says so");
    net.node(follower).report_damage(damage);
    assert!(net.node(follower).background.is_damaged());
    net.heal();
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    assert!(!net.node(follower).background.is_damaged());
    // No chunk was resent while the receiver waited for its disk.
    let once: BTreeSet<u64> = net.chunk_offsets.iter().copied().collect();
    assert!(once.len() > 16, "more than a window");
    assert_eq!(once.len(), net.chunk_offsets.len(), "{:?}", net.chunk_offsets);
}

#[test]
fn undecodable_entries_are_not_appended() {
    let (mut net, leader, follower) = Net::with_value("before", "v");
    let now_ms = net.fixture(follower).now_ms;
    let node = net.node(follower);
    let (prev, term) = (node.raft().last_index(), node.raft().term());
    let prev = raft::LogPosition { index: prev, term: node.raft().term_at(prev).unwrap() };
    for kind in [raft::EntryKind::ConfChange, raft::EntryKind::Normal] {
        let index = prev.index.next();
        let entry = raft::Entry { index, term, kind, data: "x".into() };
        let body = raft::Body::Append { prev, commit: index, entries: vec![entry] };
        let message = raft::Message { from: NodeId(leader), to: NodeId(follower), term, body };
        net.node(follower).receive(NodeId(leader), PeerMessage::Raft(message), now_ms);
        assert_eq!(net.node(follower).raft().last_index(), prev.index, "{kind:?}");
    }
    net.put_now(follower, "after", "v");
}

#[test]
fn snapshot_from_a_new_leader_replaces_a_stalled_transfer() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.put_now(leader, "before", "v");
    net.stop(follower);
    for round in 0..400 {
        net.put(leader, &format!("k{}", round % 90), &"x".repeat(20_000));
        if round % 50 == 0 {
            net.run(30);
        }
    }
    net.run(500);
    net.start(follower);
    net.until("a part of a snapshot", |net| net.node(follower).snapshot_counts().receiving == 1);
    // The lagging member is now needed for a quorum.
    net.isolate(leader);
    let gone_ms = net.now_ms;
    net.until("another leader", |net| net.find_leader().is_some_and(|found| found != leader));
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    let took_ms = net.now_ms - gone_ms;
    assert!(took_ms < crate::node::limits::SNAPSHOT_IDLE_TIMEOUT_MS / 2, "{took_ms} ms");
}

#[test]
fn crash_while_receiving_a_snapshot_leaves_the_old_or_the_new_store() {
    let mut crashes = 0;
    for step in 0.. {
        let (mut net, leader, follower) = Net::with_value("before", "v");
        net.stop(follower);
        for round in 0..300 {
            net.put(leader, &format!("k{}", round % 50), "v");
        }
        net.run(500);
        net.start(follower);
        let mut steps = 0;
        let is_done = loop {
            net.step();
            let node = net.node(follower);
            if node.snapshot_counts().receiving > 0 {
                steps += 1;
                if steps > step {
                    break false;
                }
            } else if steps > 0 {
                break true;
            }
        };
        if is_done {
            break;
        }
        crashes += 1;
        net.stop(follower);
        net.start(follower);
        let applied = net.node(follower).applier.applied_index();
        let is_between = (50..=200).contains(&applied);
        assert!(!is_between, "step {step}: neither the old nor the new state");
        let restart_ms = net.now_ms;
        net.until("catch-up", |net| net.fixture(follower).get("k49", 0).is_some());
        let took_ms = net.now_ms - restart_ms;
        assert!(took_ms < limits::SNAPSHOT_IDLE_TIMEOUT_MS / 4, "step {step}: waited {took_ms} ms");
        net.settle();
        assert!(net.fixture(follower).get("before", 0).is_some(), "step {step}");
        assert!(net.fixture(follower).get("k49", 0).is_some(), "step {step}");
    }
    assert!(crashes > 5, "only {crashes} steps");
}

#[test]
fn new_learner_catches_up_and_is_promoted() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.put_now(leader, "k", "v");
    net.settle();
    let mut learner = member(9);
    learner.is_learner = true;
    assert_eq!(net.change(leader, Change::Promote(9)), Err("member not found".to_owned()));
    assert_eq!(net.change(leader, Change::Add(learner.clone())), Ok(()));
    assert_eq!(net.change(leader, Change::Add(learner)), Err("member ID already exist".to_owned()));
    assert_eq!(net.change(leader, Change::Promote(9)), Err("LearnerNotReady".to_owned()));
    net.join(9);
    net.settle();
    assert_eq!(net.fixture(9).get("k", 0).as_deref(), Some("v"));
    assert!(net.node(9).is_learner());
    // Let the leader learn that the learner has caught up.
    net.run(300);
    let follower = net.follower();
    assert_eq!(net.change(follower, Change::Promote(9)), Ok(()));
    net.settle();
    assert!(!net.node(9).is_learner());
    for id in [1, 2, 3, 9] {
        assert!(net.node(id).raft().configuration().is_voter(NodeId(9)), "at {id}");
    }
}

#[test]
fn membership_changes_survive_restarts() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let (mut four, mut five) = (member(4), member(5));
    five.is_learner = true;
    four.name = "four".to_owned();
    let moved = Change::UpdatePeerUrls { id: 2, peer_urls: vec!["http://elsewhere".to_owned()] };
    let changes =
        [Change::Add(five), Change::Add(four), moved, Change::Promote(5), Change::Remove(4)];
    net.settle();
    for change in changes {
        let leader = net.leader();
        if net.change(leader, change.clone()).is_err() {
            // Only the promotion may be rejected: a member that was not started does not count for the quorum.
            assert!(matches!(change, Change::Promote(5)));
        }
        if matches!(change, Change::Add(_)) {
            let id = if net.members.len() == 3 { 5 } else { 4 };
            net.join(id);
            net.until("it has published its name", |net| net.node(id).is_ready());
        }
        net.settle();
        let running: Vec<u64> = net.members.iter().map(|fixture| fixture.id).collect();
        for id in running {
            if net.node(id).stop_reason().is_some() {
                continue;
            }
            let configuration = net.node(id).raft().configuration().clone();
            let cluster = net.node(id).applier.cluster.clone();
            net.stop(id);
            net.start(id);
            net.settle();
            assert_eq!(*net.node(id).raft().configuration(), configuration, "{change:?} at {id}");
            assert_eq!(net.node(id).applier.cluster, cluster, "{change:?} at {id}");
        }
    }
    assert!(net.node(leader).applier.cluster.is_removed(4));
}

#[test]
fn removed_leader_hands_over_leadership_and_stops() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.settle();
    assert_eq!(net.change(leader, Change::Remove(leader)), Ok(()));
    net.until("the end", |net| net.node(leader).stop_reason() == Some(StopReason::Removed));
    net.stop(leader);
    net.members.retain(|fixture| fixture.id != leader);
    let next = net.leader();
    net.put_now(next, "k", "v");
}

/// Removes one member of a two-member cluster while crashes occur, and checks that the remaining member can still
/// write.
///
/// - `is_leader`: whether the removed member is the leader.
/// - `steps`: the number of simulation steps after which the remaining member's disk stalls.
/// - `crashes`: whether [the remaining member, the removed member] then crashes. A crashed member restarts, unless it
///   had already exited because of its removal.
fn one_of_two_is_removed(is_leader: bool, steps: usize, crashes: [bool; 2]) {
    let mut net = Net::of(2);
    let leader = net.leader();
    net.put_now(leader, "k", "old");
    net.settle();
    let removed = if is_leader { leader } else { 3 - leader };
    let remains = 3 - removed;
    let both = [(remains, crashes[0]), (removed, crashes[1])];
    let crashed: Vec<u64> =
        both.iter().filter(|(_, crashes)| *crashes).map(|(id, _)| *id).collect();
    net.node(leader).propose_change(Change::Remove(removed)).unwrap();
    let step = |net: &mut Net| {
        net.step();
        let fixture = net.fixture(removed);
        if fixture.node.as_ref().is_some_and(|node| node.stop_reason() == Some(StopReason::Removed))
        {
            net.stop(removed);
            return true;
        }
        false
    };
    let mut has_ended = false;
    for _ in 0..steps {
        has_ended |= step(&mut net);
    }
    // All writes of the remaining member from here on are lost in the crash.
    net.stalled.insert(remains);
    for _ in 0..30 {
        has_ended |= step(&mut net);
    }
    for id in crashed.iter().copied() {
        net.stop(id);
        net.fixture(id).disks.log.in_flight = None;
    }
    net.stalled.clear();
    for _ in 0..30 {
        has_ended |= step(&mut net);
    }
    for id in crashed.iter().copied() {
        if id == remains || !has_ended {
            net.start(id);
        }
    }
    net.until("somebody leads", |net| {
        has_ended |= step(net);
        net.find_leader().is_some()
    });
    if has_ended || net.node(remains).applier.cluster.is_removed(removed) {
        net.until("the removed member stops", |net| {
            has_ended |= step(net);
            has_ended
        });
    }
    net.put_now(remains, "k", "new");
}

#[test]
fn removed_member_keeps_running_until_its_removal_is_durable() {
    for is_leader in [false, true] {
        for crashes in [[true, false], [false, true], [true, true]] {
            (0..25).for_each(|steps| one_of_two_is_removed(is_leader, steps, crashes));
        }
    }
}

#[test]
fn member_removed_while_partitioned_learns_of_its_removal() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.settle();
    net.isolate(follower);
    assert_eq!(net.change(leader, Change::Remove(follower)), Ok(()));
    net.heal();
    net.until("it hears", |net| net.node(follower).stop_reason() == Some(StopReason::Removed));
    let term = net.node(leader).raft().term();
    net.put_now(leader, "k", "v");
    assert_eq!(net.node(leader).raft().term(), term);
}

#[test]
fn membership_change_that_risks_the_quorum_is_rejected() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.settle();
    net.stop(follower);
    net.run(1_500);
    let other = (1..=3).find(|id| *id != leader && *id != follower).unwrap();
    assert_eq!(net.change(leader, Change::Add(member(4))), Err("Unhealthy".to_owned()));
    assert_eq!(net.change(leader, Change::Remove(other)), Err("Unhealthy".to_owned()));
    assert_eq!(net.change(leader, Change::Remove(follower)), Ok(()));
}

#[test]
fn leadership_is_handed_over_without_losing_a_put() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.settle();
    let to = net.node(leader).successor().expect("two are heard from");
    net.node(leader).transfer_leadership(to).unwrap();
    let id = net.put(leader, "k", "v");
    net.until("the outcome", |net| net.outcome(leader, id).is_some());
    assert_eq!(net.node(leader).raft().leader(), Some(to));
}

#[test]
fn alarm_from_one_member_applies_to_the_whole_cluster() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.node(follower).raise_nospace();
    net.until("the alarm everywhere", |net| {
        (1..=3).all(|id| net.node(id).applier.alarms.active(AlarmType::Nospace))
    });
    let id = net.put(leader, "k", "v");
    let mut result = None;
    net.until("a refusal", |net| {
        result = net.outcome(leader, id);
        result.is_some()
    });
    assert!(matches!(result, Some(Err(crate::apply::ApplyError::NoSpace))));
}

#[test]
fn hash_check_raises_corrupt_for_a_diverged_member() {
    let (mut net, leader, follower) = Net::with_value("k", "right");
    net.run(61_000);
    assert!(!net.node(leader).applier.alarms.active(AlarmType::Corrupt), "all are equal");
    // No entry touches the key, so only the hash check can find the difference.
    super::checksums::plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    net.put_now(leader, "other", "more");
    net.run(61_000);
    assert!(net.node(leader).applier.alarms.raised_by(follower, AlarmType::Corrupt));
    assert!(!net.node(leader).applier.alarms.raised_by(leader, AlarmType::Corrupt));
}

#[test]
fn members_have_equal_state_after_catching_up_by_log_or_by_snapshot() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.isolate(follower);
    for round in 0..300 {
        net.put(leader, &format!("k{}", round % 20), "v");
    }
    grant(&mut net, leader, 5, 100);
    let request = CompactionRequest { revision: 250, physical: false };
    net.node(leader).propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
    net.run(500);
    net.heal();
    net.settle();
    assert!(net.node(follower).snapshot_counts().received > 0, "it got a snapshot");
    let digest = net.common_digest();
    net.put_now(follower, "k", "v");
    net.settle();
    assert_ne!(net.node(leader).applier.digest().unwrap(), digest);
}

impl Net {
    /// Advances the cluster by one simulation step in which messages are randomly lost, duplicated and delayed, and
    /// disks are slow.
    fn faulty_step(&mut self, random: &mut Random) {
        self.now_ms += 10;
        for fixture in &mut self.members {
            fixture.now_ms = self.now_ms - 10;
            if fixture.node.is_none() {
                continue;
            }
            fixture.turn();
            fixture.start_log_ops();
            if random.below(3) > 0 {
                fixture.finish_log_write();
            }
            (0..random.below(3)).for_each(|_| fixture.store_op());
            fixture.snapshot_op();
            if fixture.reads_log && random.below(2) == 0 {
                fixture.read_log();
            }
            let from = NodeId(fixture.id);
            let messages = fixture.output.messages.drain(..);
            self.in_transit.extend(messages.map(|(to, message)| (from, to, message)));
        }
        for (from, to, message) in std::mem::take(&mut self.in_transit) {
            match random.below(20) {
                _ if self.cut.contains(&(from.0, to.0)) => continue,
                0 => continue,
                1 => self.in_transit.push_back((from, to, message.clone())),
                2 => {
                    self.in_transit.push_front((from, to, message));
                    continue;
                }
                _ => {}
            }
            let now_ms = self.now_ms;
            if let Some(fixture) = self.members.iter_mut().find(|fixture| fixture.id == to.0)
                && let Some(node) = &mut fixture.node
            {
                node.receive(from, message, now_ms);
            }
        }
    }

    fn crash(&mut self, id: u64, random: &mut Random) {
        self.in_transit.retain(|(from, to, _)| from.0 != id && to.0 != id);
        let now_ms = self.now_ms;
        let fixture = self.fixture(id);
        fixture.now_ms = now_ms;
        fixture.crash(random);
    }
}

#[test]
fn acknowledged_writes_survive_random_crashes_and_network_faults() {
    let (mut snapshots, mut leaders, mut done) = (0, 0, 0);
    for seed in 0..12 {
        let mut random = Random::new(seed * 77 + 5);
        let mut net = Net::of(3);
        for fixture in &mut net.members {
            fixture.log_kept = (20, 10);
            fixture.reads_log = seed % 2 == 0;
        }
        net.leader();
        let mut open: Vec<(u64, u64, String, String)> = Vec::new();
        let mut acknowledged: Vec<(String, String, i64)> = Vec::new();
        for step in 0..3000 {
            net.faulty_step(&mut random);
            match random.below(200) {
                0..=60 => {
                    let at = 1 + random.below(3);
                    let (key, value) = (format!("k{}", random.below(9)), format!("{seed} {step}"));
                    if net.fixture(at).node.is_some() && net.node(at).pending_proposals() < 50 {
                        let id = net.put(at, &key, &value);
                        open.push((at, id, key, value));
                    }
                }
                61 => net.isolate(1 + random.below(3)),
                62 | 63 => net.heal(),
                64 => {
                    let id = 1 + random.below(3);
                    net.crash(id, &mut random);
                    open.retain(|(at, ..)| *at != id);
                }
                65 if net.find_leader().is_some() => {
                    let leader = net.leader();
                    let to = NodeId(1 + random.below(3));
                    let _ = net.node(leader).transfer_leadership(to);
                }
                66 => {
                    let at = 1 + random.below(3);
                    net.node(at).start_defragment();
                }
                _ => {}
            }
            for at in 1..=3 {
                for outcome in std::mem::take(&mut net.fixture(at).output.outcomes) {
                    let place = open.iter().position(|(a, id, ..)| (*a, *id) == (at, outcome.id));
                    if let Some(place) = place {
                        let (_, _, key, value) = open.swap_remove(place);
                        acknowledged.push((key, value, outcome.result.unwrap().revision));
                    }
                }
                if let Some(reason) = net.node(at).stop_reason() {
                    panic!("seed {seed}, step {step}: member {at}: {reason}");
                }
            }
        }
        net.heal();
        net.settle();
        for at in 1..=3 {
            net.crash(at, &mut random);
        }
        net.leader();
        net.settle();
        net.run(1_000);
        let digests: Vec<u64> = (1..=3).map(|id| net.node(id).applier.digest().unwrap()).collect();
        assert!(digests.iter().all(|digest| *digest == digests[0]), "seed {seed}: {digests:x?}");
        // No put has taken effect twice, whether it was acknowledged or not.
        let values = net.fixture(2).history();
        let distinct: BTreeSet<&String> = values.iter().collect();
        assert_eq!(distinct.len(), values.len(), "seed {seed}");
        for (key, value, revision) in &acknowledged {
            let found = net.fixture(2).get(key, *revision);
            assert_eq!(found.as_ref(), Some(value), "seed {seed}, revision {revision}");
        }
        done += acknowledged.len();
        for id in 1..=3 {
            net.node(id).applier.store.check().unwrap();
            snapshots += net.node(id).snapshot_counts().received;
            leaders += net.node(id).leadership().changes;
        }
    }
    assert!(done > 1000 && leaders > 20, "{done} puts, {leaders} leaders, {snapshots} snapshots");
}

/// The simulated disk writes store pages at 6 MB per second. The puts in this test arrive faster, so the leader has to
/// throttle them.
#[test]
fn forwarded_writes_wait_and_succeed_when_the_leaders_disk_is_slow() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let (value, mut ids, mut late) = ("v".repeat(500_000), Vec::new(), 0);
    while late < 5 {
        ids.push(net.put(follower, "k", &value));
        net.step();
        late += usize::from(net.node(leader).is_overrun());
        assert!(ids.len() < 400, "the store keeps up");
    }
    for id in ids {
        net.until("the outcome", |net| net.outcome(follower, id).is_some_and(|it| it.is_ok()));
    }
}
