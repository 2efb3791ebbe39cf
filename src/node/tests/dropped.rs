//! Writes that a leader replaces are handed to the driver.

use super::cluster::Net;
use crate::apply::envelope;

/// Lets a leader log a write that the others never get. They then commit `writes` of their own. Returns the former
/// leader, which has caught up, and the ID of its write.
fn replace_a_write(writes: usize) -> (Net, u64, u64) {
    let (mut net, ..) = Net::with_value("k", "v");
    let old = net.leader();
    net.isolate(old);
    let id = net.put(old, "dropped", "v");
    net.run(50);
    net.stop(old);
    net.heal();
    let leader = net.leader();
    (0..writes).for_each(|_| _ = net.put(leader, "k", &"x".repeat(2000)));
    net.run(1_000);
    net.start(old);
    net.node(old).keep_dropped_entries();
    net.settle();
    (net, old, id)
}

fn poll(net: &mut Net, at: u64) -> Vec<u64> {
    let entries = net.node(at).poll_dropped().unwrap_or_default();
    entries.iter().map(|entry| envelope::id_of(&entry.data)).collect()
}

#[test]
fn write_that_entries_or_a_snapshot_replace_is_found_again_after_a_crash() {
    for (writes, snapshots) in [(1, 0), (400, 1)] {
        let (mut net, old, id) = replace_a_write(writes);
        assert_eq!(net.node(old).snapshot_counts().received, snapshots);
        assert_eq!(poll(&mut net, old), [id]);
        net.run(500);
        net.stop(old);
        net.start(old);
        net.settle();
        assert_eq!(poll(&mut net, old), [id], "after a crash, with {snapshots} snapshots");
    }
}

#[test]
fn failed_save_is_repeated() {
    let (mut net, old, id) = replace_a_write(1);
    for is_saved in [false, true] {
        assert_eq!(poll(&mut net, old), [id]);
        net.node(old).dropped_saved(is_saved);
        net.run(crate::node::limits::SAVE_RETRY_MS + 100);
    }
    assert_eq!(poll(&mut net, old), [0; 0]);
}

#[test]
fn log_keeps_a_dropped_write_until_it_is_saved() {
    let (mut net, old, id) = replace_a_write(1);
    let leader = net.leader();
    for _ in 0..40 {
        (0..10).for_each(|_| _ = net.put(leader, "k", &"x".repeat(2_500)));
        net.run(50);
    }
    super::disasters::checkpoint(&mut net, old);
    net.run(500);
    assert_eq!(net.node(old).snapshot_counts().received, 0);
    net.stop(old);
    net.start(old);
    net.settle();
    assert_eq!(poll(&mut net, old), [id]);
}
