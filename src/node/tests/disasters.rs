//! Stalled disks, and members that are permanently lost.

use super::cluster::Net;
use super::*;
use crate::apply::envelope::Kind;
use crate::lease::LeaseId;
use crate::membership::{Change, Member};
use crate::proto::etcdserverpb::LeaseGrantRequest;
use crate::store;

/// Simulates a power failure at a member. Its log write in flight is lost.
fn lose_power(net: &mut Net, id: u64) {
    net.stop(id);
    net.fixture(id).disks.log.in_flight = None;
    net.stalled.remove(&id);
}

/// Checkpoints a member's store, and waits until the checkpoint is durable.
pub(super) fn checkpoint(net: &mut Net, id: u64) {
    net.node(id).background.checkpoint.request_run();
    let applied = net.node(id).applier.applied_index();
    net.until("a checkpoint", |net| net.node(id).applier.store.durable_mark() >= applied);
}

#[test]
fn leader_with_a_stalled_disk_keeps_serving_then_transfers_leadership() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let term = net.node(leader).raft().term();
    net.put_now(leader, "k", "before");
    net.stalled.insert(leader);
    // The followers form a quorum, so the leader responds before its own write completes.
    for round in 0..10 {
        net.put_now(leader, "k", &format!("{round}"));
        let read = net.node(leader).read();
        net.until("a read", |net| net.fixture(leader).output.reads.contains(&read));
    }
    let raft = net.node(leader).raft();
    assert!(raft.is_leader() && raft.term() == term);
    assert!(raft.persisted_index() < raft.applied_index());
    net.until("another leader", |net| net.find_leader().is_some_and(|id| id != leader));
    let next = net.leader();
    net.put_now(next, "k", "after");
    net.stalled.clear();
    net.settle();
    for id in 1..=3 {
        assert_eq!(net.fixture(id).get("k", 0).as_deref(), Some("after"), "member {id}");
    }
}

#[test]
fn member_recovers_when_its_store_on_disk_is_ahead_of_its_wal() {
    // One member's log disk stalls while its store disk keeps working. Then the member loses power, and loses it again
    // after its log has continued.
    for by_leader in [true, false] {
        let mut net = Net::of(3);
        let leader = net.leader();
        let victim = if by_leader { leader } else { net.follower() };
        net.put_now(leader, "k", "before");
        net.settle();
        net.stalled.insert(victim);
        for round in 0..20 {
            net.put_now(leader, &format!("k{round}"), "v");
        }
        net.until("all is applied", |net| net.fixture(victim).get("k19", 0).is_some());
        checkpoint(&mut net, victim);
        let raft = net.node(victim).raft();
        let (applied, persisted) = (raft.applied_index(), raft.persisted_index());
        assert!(applied > persisted);
        lose_power(&mut net, victim);
        net.start(victim);
        assert_eq!(net.node(victim).raft().start_index(), applied);
        net.settle();
        let leader = net.leader();
        net.put_now(leader, "k", "later");
        net.settle();
        let position = net.node(victim).raft().last_index();
        lose_power(&mut net, victim);
        net.start(victim);
        let raft = net.node(victim).raft();
        assert!(raft.last_index() >= position, "what was acknowledged is there");
        net.settle();
        for round in 0..20 {
            assert!(net.fixture(victim).get(&format!("k{round}"), 0).is_some());
        }
        assert_eq!(net.fixture(victim).get("k", 0).as_deref(), Some("later"));
    }
}

#[test]
fn the_commit_index_is_durable_soon_after_the_last_write() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.put_now(leader, "k", "v");
    net.run(500);
    let commit = net.node(leader).raft().commit_index();
    for id in 1..=3 {
        lose_power(&mut net, id);
    }
    net.start(leader);
    assert_eq!(net.node(leader).raft().commit_index(), commit);
}

#[test]
fn aborted_snapshot_waits_for_file_creation_before_deleting_the_file() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.stop(follower);
    for round in 0..400 {
        net.put(leader, &format!("k{}", round % 90), "v");
        net.run(if round % 50 == 0 { 30 } else { 0 });
    }
    net.run(500);
    net.start(follower);
    net.until("an offer", |net| net.node(follower).snapshot_counts().receiving == 1);
    assert_eq!(net.node(follower).poll_snapshot(), Some(SnapshotOp::Create));
    // The transfer times out while the disk is still creating the file.
    net.isolate(follower);
    net.run(15_000);
    assert_eq!(net.node(follower).snapshot_counts().receive_failed, 1);
    assert_eq!(net.node(follower).poll_snapshot(), None);
    let disk = MemoryDisk::new(64 << 20, &store::Options { store_id: 77 });
    let store = disk.open().unwrap();
    net.fixture(follower).disks.incoming = Some(disk);
    net.node(follower).handle_snapshot_created(store);
    net.run(50);
    assert!(net.fixture(follower).disks.incoming.is_none(), "it is removed now");
    net.heal();
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    net.settle();
}

#[test]
fn corrupt_snapshot_does_not_replace_the_store() {
    const META: store::Tree = store::Tree(2);
    const DAMAGE: &[u8] = b"alarm/with half a key";
    let (mut net, leader, follower) = Net::with_value("before", "v");
    checkpoint(&mut net, follower);
    net.stop(follower);
    for round in 0..400 {
        net.put(leader, &format!("k{}", round % 90), "v");
        net.run(if round % 50 == 0 { 30 } else { 0 });
    }
    net.run(500);
    let store = &mut net.node(leader).applier.store;
    store.put(META, DAMAGE, b"", false).unwrap();
    store.commit(store.committed_mark());
    net.start(follower);
    net.until("a refusal", |net| net.node(follower).snapshot_counts().receive_failed > 0);
    // The follower keeps its old store, also after a restart.
    net.isolate(follower);
    net.stop(follower);
    net.start(follower);
    assert_eq!(net.fixture(follower).get("before", 0).as_deref(), Some("v"));
    assert!(net.fixture(follower).get("k7", 0).is_none());
    let store = &mut net.node(leader).applier.store;
    store.delete(META, DAMAGE).unwrap();
    store.commit(store.committed_mark());
    net.heal();
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    net.settle();
    assert!(net.fixture(follower).get("k7", 0).is_some());
}

#[test]
fn expiry_of_an_old_lease_spares_a_new_lease_with_the_same_id() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let grant = |net: &mut Net, ttl| {
        let request = LeaseGrantRequest { id: 5, ttl }.encode_to_vec();
        net.node(leader).propose(Kind::LeaseGrant, &request).unwrap()
    };
    let id = grant(&mut net, 2);
    net.until("the lease", |net| net.outcome(leader, id).is_some_and(|result| result.is_ok()));
    // Stall commits until the lease has expired, has been granted again, and would be reported as expired a second
    // time.
    net.stalled.extend([1, 2, 3]);
    net.until("its end", |net| {
        let now_ms = net.node(leader).now_ms();
        net.node(leader).applier.lessor.is_expired(LeaseId(5), now_ms)
    });
    net.run(200);
    let id = grant(&mut net, 600);
    net.run(4_000);
    net.stalled.clear();
    net.until("the new lease", |net| net.outcome(leader, id).is_some_and(|result| result.is_ok()));
    net.settle();
    net.run(4_000);
    assert_eq!(net.node(leader).applier.lessor.ttl(LeaseId(5)), Some(600));
}

/// All members lose power, and `survivor` restarts alone with `--force-new-cluster`.
pub(super) fn force(net: &mut Net, survivor: u64) {
    for id in net.members.iter().map(|fixture| fixture.id).collect::<Vec<_>>() {
        lose_power(net, id);
    }
    net.fixture(survivor).forces_new_cluster = true;
    net.start(survivor);
    net.fixture(survivor).forces_new_cluster = false;
    net.until("the survivor leads", |net| net.node(survivor).is_ready());
}

#[test]
fn force_new_cluster_continues_with_a_single_survivor() {
    for survivor in 1..=3 {
        let mut net = Net::of(3);
        let leader = net.leader();
        net.put_now(leader, "k", "acknowledged");
        net.settle();
        net.run(500);
        // A write that never reached a quorum must be dropped.
        for other in (1..=3).filter(|id| *id != survivor) {
            net.isolate(other);
        }
        let id = net.put(survivor, "k", "never acknowledged");
        net.run(300);
        force(&mut net, survivor);
        let saved = net.node(survivor).poll_dropped().unwrap_or_default();
        let saved: Vec<u64> =
            saved.iter().map(|it| crate::apply::envelope::id_of(&it.data)).collect();
        assert_eq!(saved, Vec::from_iter((survivor == leader).then_some(id)));
        assert_eq!(net.fixture(survivor).get("k", 0).as_deref(), Some("acknowledged"));
        let cluster = &net.node(survivor).applier.cluster;
        assert_eq!(cluster.members().map(|member| member.id).collect::<Vec<_>>(), [survivor]);
        net.put_now(survivor, "k", "alone");

        // A restart without the flag finds the same data, before and after a checkpoint.
        for _ in 0..2 {
            lose_power(&mut net, survivor);
            net.start(survivor);
            net.until("it leads again", |net| net.node(survivor).is_ready());
            assert_eq!(net.fixture(survivor).get("k", 0).as_deref(), Some("alone"));
            checkpoint(&mut net, survivor);
        }
        // A lost member that comes back is told that it was removed.
        net.heal();
        let lost = (1..=3).find(|id| *id != survivor).unwrap();
        net.start(lost);
        net.until("it is told", |net| net.node(lost).stop_reason() == Some(StopReason::Removed));
        net.stop(lost);
        // The cluster can grow again.
        let member = Member { id: 9, peer_urls: vec!["http://m9".into()], ..Default::default() };
        net.change(survivor, Change::Add(member)).unwrap();
        net.join(9);
        net.until("it joins", |net| net.node(9).is_ready());
        assert_eq!(net.fixture(9).get("k", 0).as_deref(), Some("alone"));
    }
}

#[test]
fn force_new_cluster_promotes_a_surviving_learner() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let member = Member { id: 9, is_learner: true, ..Member::default() };
    net.change(leader, Change::Add(member)).unwrap();
    net.join(9);
    net.put_now(leader, "k", "v");
    net.until("the learner is ready", |net| net.node(9).is_ready());
    net.settle();
    net.run(500);
    force(&mut net, 9);
    assert!(!net.node(9).is_learner());
    assert_eq!(net.node(9).applier.cluster.members().len(), 1);
    net.put_now(9, "k", "alone");
}

#[test]
fn force_new_cluster_can_be_repeated_after_a_crash() {
    for steps in 0..12 {
        let mut net = Net::of(3);
        let leader = net.leader();
        net.put_now(leader, "k", "v");
        net.settle();
        net.run(500);
        for id in 1..=3 {
            lose_power(&mut net, id);
        }
        net.fixture(leader).forces_new_cluster = true;
        net.start(leader);
        net.fixture(leader).forces_new_cluster = false;
        net.stalled.insert(leader);
        net.node(leader).background.checkpoint.request_run();
        for _ in 0..steps {
            net.step();
        }
        // A restart without the flag finds either the old cluster or the new one.
        lose_power(&mut net, leader);
        net.start(leader);
        force(&mut net, leader);
        assert_eq!(net.fixture(leader).get("k", 0).as_deref(), Some("v"));
        net.put_now(leader, "k", "alone");
    }
}

#[test]
fn forced_member_stays_retired_until_its_new_history_is_durable() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    let old = net.node(leader).history_id();
    (1..=3).for_each(|id| lose_power(&mut net, id));
    net.fixture(leader).forces_new_cluster = true;
    net.start(leader);
    net.fixture(leader).forces_new_cluster = false;
    net.node(leader).set_retired(true);
    net.slow.insert(leader, 100);
    net.until("the end of the retirement", |net| net.node(leader).can_end_retirement());
    lose_power(&mut net, leader);
    net.start(leader);
    net.put_now(leader, "k", "alone");
    assert_ne!(net.node(leader).history_id(), old);
}

#[test]
fn force_new_cluster_changes_nothing_on_a_removed_member() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    net.run(6_000);
    net.node(leader).propose_change(Change::Remove(leader)).unwrap();
    net.until("the removal is durable", |net| {
        let node = net.node(leader);
        node.applier.cluster.is_removed(leader) && node.settled_removal().is_some()
    });
    lose_power(&mut net, leader);
    net.fixture(leader).forces_new_cluster = true;
    net.start(leader);
    let removed: Vec<u64> = net.node(leader).applier.cluster.removed().collect();
    assert_eq!(removed, [leader]);
}

/// A member that joins etcd replays the log from its beginning, and is not listed until it applies its own addition.
#[test]
fn force_new_cluster_changes_nothing_on_a_member_that_is_not_listed_yet() {
    let mut net = Net::of(3);
    let mut fixture = Fixture::stopped(9, net.node(1).applier.cluster.clone(), false);
    fixture.forces_new_cluster = true;
    fixture.start();
    assert_eq!(fixture.node().applier.cluster.members().len(), 3);
}
