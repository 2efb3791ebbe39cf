//! A member whose disk cannot keep up with the writes of the other members' clients.

use super::cluster::Net;
use crate::archive::{Recipients, Settings};
use crate::node::MemoryBudget;
use crate::raft::NodeId;

const BUDGET: MemoryBudget = MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 };
const MIB: usize = 1 << 20;

/// Puts a quarter of a MiB through member `at`.
fn put(net: &mut Net, at: u64, number: usize) {
    net.put_now(at, &number.to_string(), &"v".repeat(MIB / 4));
}

#[test]
fn follower_with_a_stalled_store_keeps_little_in_memory_and_catches_up_later() {
    let (mut net, leader, follower) = Net::with_value("a", "1");
    net.node(follower).set_memory_budget(BUDGET);
    net.stalled_stores.insert(follower);
    (0..400).for_each(|number| put(&mut net, leader, number));
    let node = net.node(follower);
    let (dirty, log) = (node.applier.store.dirty_bytes() as usize, node.raft().log_bytes());
    assert!(dirty < 70 * MIB && log < 30 * MIB, "{dirty} {log}");
    net.stalled_stores.clear();
    // The fixture runs one store operation in a step.
    net.run(15_000);
    net.settle();
    net.common_digest();
    assert_eq!(net.leader(), leader);
}

#[test]
fn follower_with_a_stalled_log_keeps_little_in_memory_and_catches_up_later() {
    let (mut net, leader, follower) = Net::with_value("a", "1");
    net.node(follower).set_memory_budget(BUDGET);
    net.stalled.insert(follower);
    (0..80).for_each(|number| put(&mut net, leader, number));
    let pending = net.node(follower).log.writer.pending_bytes();
    assert!(pending < 10 * MIB, "{pending}");
    net.stalled.clear();
    net.settle();
    net.common_digest();
}

#[test]
fn reads_make_the_leader_repeat_no_append_that_a_follower_has_dropped() {
    let (mut net, leader, follower) = Net::with_value("a", "1");
    net.node(follower).set_memory_budget(BUDGET);
    net.stalled.insert(follower);
    (0..40).for_each(|number| put(&mut net, leader, number));
    net.node(leader).unreachable(NodeId(follower));
    let before = net.appends;
    for _ in 0..100 {
        net.node(leader).read();
        net.step();
    }
    assert!(
        net.appends - before <= 12,
        "{} appends in ten heartbeat intervals",
        net.appends - before
    );
}

#[test]
fn followers_throttle_their_clients_while_the_leader_is_choked() {
    let (mut net, leader, follower) = Net::with_value("a", "1");
    net.node(leader).set_memory_budget(BUDGET);
    net.stalled_stores.insert(leader);
    for number in 0.. {
        if net.node(leader).is_choked() {
            break;
        }
        assert!(!net.node(follower).is_choked());
        put(&mut net, follower, number);
    }
    let id = net.put(follower, "a", "2");
    net.until("the follower is told", |net| net.node(follower).is_choked());
    net.run(80);
    assert!(net.outcome(follower, id).is_some(), "the write itself is not deferred");
    assert!(!net.node(follower).is_choked(), "the notice expires");
}

#[test]
fn segments_and_parts_of_the_backup_shrink_with_the_memory_budget() {
    let mib = [4_096, 256, 128].map(|limit: u64| {
        let (mut net, leader, _) = Net::with_value("a", "1");
        let node = net.node(leader);
        node.set_memory_budget(MemoryBudget { limit_bytes: limit << 20, used_bytes: 0 });
        node.back_up(Settings::new(Recipients::default(), 1_000));
        let settings = &node.backup.as_ref().unwrap().settings;
        (settings.segment_bytes / MIB, settings.part_bytes / MIB)
    });
    assert_eq!(mib, [(16, 8), (4, 5), (2, 5)]);
}
