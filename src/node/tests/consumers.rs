//! Consumers of applied entries: what they read, and how they hold back the log.

use super::cluster::Net;
use super::disasters::checkpoint;
use super::*;
use crate::apply::envelope;
use crate::node::log::consumers::{Compacted, ConsumerId};
use crate::raft::{Body, Entry, EntryKind, LogPosition, Message};

/// Starts a cluster whose members can read old entries back from their WAL segments.
fn cluster(members: u64) -> Net {
    let mut net = Net::of(members);
    net.members.iter_mut().for_each(|fixture| fixture.reads_log = true);
    net.settle();
    net
}

/// Registers a reader of all entries that member `at` applies from now on. Returns the reader's ID and the member's
/// applied index.
fn follow(net: &mut Net, at: u64) -> (ConsumerId, LogIndex) {
    let applied = LogIndex(net.node(at).applier.applied_index());
    (net.node(at).add_consumer(applied), applied)
}

/// Puts the keys `k0` to `k{count - 1}`, with values of `value_bytes`.
fn write(net: &mut Net, count: usize, value_bytes: usize) {
    let leader = net.leader();
    for number in 0..count {
        net.put_now(leader, &format!("k{number}"), &"v".repeat(value_bytes));
    }
    net.settle();
}

/// Fetches all entries that member `at` has applied after index `after`, through the registered log reader `consumer`.
/// Returns the keys that those entries put.
fn read_all(
    net: &mut Net,
    at: u64,
    consumer: ConsumerId,
    mut after: LogIndex,
) -> Result<Vec<String>, Compacted> {
    let mut keys = Vec::new();
    for _ in 0..2_000 {
        if after.0 == net.node(at).applier.applied_index() {
            return Ok(keys);
        }
        for entry in net.node(at).poll_entries(consumer)? {
            assert_eq!(entry.index, after.next(), "a gap or a duplicate");
            after = entry.index;
            let request = envelope::unwrap(entry.data).map(|entry| entry.request);
            if let Ok(envelope::Request::Put(put)) = request {
                keys.push(String::from_utf8(put.key.to_vec()).unwrap());
            }
        }
        net.step();
    }
    panic!("the consumer is stuck at {after:?}");
}

fn keys(count: usize) -> Result<Vec<String>, Compacted> {
    Ok((0..count).map(|number| format!("k{number}")).collect())
}

/// The number of log segments that remain after a checkpoint.
fn segments(net: &mut Net, at: u64) -> usize {
    let leader = net.leader();
    net.put_now(leader, "last", "v");
    net.settle();
    checkpoint(net, at);
    net.run(200);
    net.node(at).log.writer.segments().count()
}

#[test]
fn local_log_reader_that_keeps_up_gets_its_entries_from_memory() {
    // This member cannot read its segments, and would otherwise keep no applied entry in memory.
    let mut net = Net::of(1);
    net.settle();
    let (consumer, mut after) = follow(&mut net, 1);
    for _ in 0..3 {
        write(&mut net, 20, 100);
        assert_eq!(read_all(&mut net, 1, consumer, after), keys(20));
        assert_eq!(net.node(1).poll_entries(consumer), Ok(Vec::new()));
        let start = net.node(1).raft().start_index();
        assert!(start >= after, "entries that were read stay in memory");
        after = LogIndex(net.node(1).applier.applied_index());
    }
}

#[test]
fn local_log_reader_gets_only_applied_entries() {
    let mut net = cluster(3);
    let leader = net.leader();
    let (consumer, after) = follow(&mut net, leader);
    net.isolate(leader);
    net.put(leader, "lost", "v");
    net.run(100);
    assert!(net.node(leader).raft().last_index() > after);
    assert_eq!(net.node(leader).poll_entries(consumer), Ok(Vec::new()));
}

#[test]
fn local_log_reader_gets_no_uncommitted_entry_from_the_batch_of_an_applied_one() {
    let mut net = cluster(3);
    let (from, at) = (NodeId(net.leader()), net.follower());
    net.isolate(at);
    let node = net.node(at);
    let (to, term, after) = (node.raft().id(), node.raft().term(), node.raft().last_index());
    let entry = |index| Entry { term, index, kind: EntryKind::Normal, data: Default::default() };
    let (prev, commit) = (LogPosition { index: after, term }, after.next());
    let body = Body::Append { prev, commit, entries: vec![entry(commit), entry(commit.next())] };
    node.receive(from, PeerMessage::Raft(Message { from, to, term, body }), node.now_ms);
    net.run(100);
    assert_eq!(net.node(at).raft.compact(commit), commit, "the entry must come from the disk");

    let consumer = net.node(at).add_consumer(after);
    let mut read = Vec::new();
    for _ in 0..100 {
        read.extend(net.node(at).poll_entries(consumer).unwrap());
        net.step();
    }
    assert_eq!(read, [entry(commit)]);
}

#[test]
fn wal_segments_are_kept_while_a_log_reader_needs_them() {
    for on_leader in [true, false] {
        let mut net = cluster(3);
        let at = if on_leader { net.leader() } else { net.follower() };
        let (consumer, after) = follow(&mut net, at);
        write(&mut net, 400, 20_000);
        let held = segments(&mut net, at);
        assert!(net.node(at).raft().start_index() > after, "the entries are still in memory");
        let mut read = read_all(&mut net, at, consumer, after).unwrap();
        assert_eq!(read.pop().as_deref(), Some("last"));
        assert_eq!(Ok(read), keys(400));
        assert!(segments(&mut net, at) >= held, "reading alone must not release the log");
        let delivered = net.node(at).log.consumers.delivered(consumer).unwrap();
        net.node(at).release_entries(consumer, delivered);
        assert!(segments(&mut net, at) < held / 2, "{held} segments are still held");
    }
}

#[test]
fn unregistering_a_log_reader_frees_its_wal_segments() {
    let mut net = cluster(1);
    let (consumer, _) = follow(&mut net, 1);
    write(&mut net, 400, 20_000);
    let held = segments(&mut net, 1);
    net.node(1).remove_consumer(consumer);
    assert!(segments(&mut net, 1) < held / 2, "{held} segments are still held");
}

#[test]
fn full_disk_drops_entries_that_a_slow_log_reader_needs() {
    let mut net = cluster(1);
    let (consumer, after) = follow(&mut net, 1);
    write(&mut net, 400, 20_000);
    let held = segments(&mut net, 1);
    net.fixture(1).disks.log.is_full = true;
    for number in 0..100 {
        net.put(1, &format!("more{number}"), &"v".repeat(20_000));
        net.step();
    }
    assert!(net.node(1).log.writer.segments().count() < held / 2, "{held} segments are still held");
    net.fixture(1).disks.log.is_full = false;
    net.settle();
    assert_eq!(read_all(&mut net, 1, consumer, after), Err(Compacted));
}

#[test]
fn log_reader_gets_an_error_when_a_snapshot_replaces_the_log() {
    let mut net = Net::of(3);
    let follower = net.follower();
    net.fixture(follower).reads_log = true;
    net.settle();
    let (consumer, after) = follow(&mut net, follower);
    net.isolate(follower);
    let leader = net.leader();
    (0..400).for_each(|number| net.put_now(leader, &format!("k{number}"), "v"));
    net.heal();
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    assert_eq!(read_all(&mut net, follower, consumer, after), Err(Compacted));
}
