//! Compression in a cluster: when it begins, and how compressed data reaches other members.

use super::cluster::{Net, newcomer};
use super::*;
use crate::membership::Change;
use crate::mvcc::compression::TREE as BASES;
use crate::node::limits::VERSION_CHECK_MS;
use crate::version;

/// A cluster of three members that compress as soon as the cluster level allows it.
fn compressing() -> Net {
    let mut net = Net::of(3);
    for id in 1..=3 {
        net.stop(id);
        net.fixture(id).compresses = true;
        net.fixture(id).reads_log = true;
        net.start(id);
    }
    net
}

/// Puts `count` documents of 9 kB, to ten keys.
fn put_documents(net: &mut Net, count: usize) {
    let (leader, mut random) = (net.leader(), Random::new(1));
    for number in 0..count {
        let value = String::from_utf8(random.document(9_000)).unwrap();
        net.put(leader, &format!("k{}", number % 10), &value);
        if number % 5 == 4 {
            net.step();
        }
    }
    net.put_now(leader, "last", "v");
}

fn bases(net: &mut Net, id: u64) -> u64 {
    net.node(id).applier.store.view().counted(BASES)
}

fn raise_level(net: &mut Net) {
    net.until("the level is raised", |net| {
        (1..=3).all(|id| net.node(id).applier.level == version::COMPRESSION)
    });
}

#[test]
fn nothing_is_compressed_until_all_members_support_it() {
    let mut net = compressing();
    net.isolate(3);
    put_documents(&mut net, 20);
    net.run(2 * VERSION_CHECK_MS);
    assert_eq!(bases(&mut net, 1), 0);
    let files = net.fixture(1).disks.log.files.values();
    assert!(
        files
            .flat_map(|file| file.chunks(wal::BLOCK_BYTES))
            .all(|block| !block.starts_with(b"ringdWAL\x02"))
    );
    net.heal();
    raise_level(&mut net);
    put_documents(&mut net, 20);
    net.settle();
    assert!((1..=3).all(|id| bases(&mut net, id) == 10));
    net.common_digest();
}

#[test]
fn one_follower_without_compression_keeps_the_level_of_release_0_2() {
    let mut net = compressing();
    net.stop(3);
    let leader = net.leader();
    net.fixture(3).compresses = false;
    net.start(3);
    net.run(4 * VERSION_CHECK_MS);
    assert_eq!(net.leader(), leader);
    assert_eq!(version::release_of(net.node(leader).applier.level), Some("0.2.0"));
}

#[test]
fn member_recovers_from_a_compressed_log() {
    let mut net = compressing();
    raise_level(&mut net);
    put_documents(&mut net, 200);
    net.settle();
    // The upper half of a digest covers the keys. The rest changes with each election.
    let digest = net.common_digest() >> 32;
    let log_bytes: u64 = net.node(1).log.writer.segments().map(|segment| segment.bytes).sum();
    assert!(log_bytes < 200 * 9_000 / 2, "{log_bytes} bytes of log");
    (1..=3).for_each(|id| net.stop(id));
    (1..=3).for_each(|id| net.start(id));
    net.leader();
    net.settle();
    assert_eq!(net.common_digest() >> 32, digest);
}

#[test]
fn lagging_member_catches_up_from_the_leaders_compressed_log() {
    let mut net = compressing();
    raise_level(&mut net);
    let follower = net.follower();
    net.isolate(follower);
    put_documents(&mut net, 700);
    let (leader, behind) = (net.leader(), net.node(follower).raft().last_index());
    assert!(net.node(leader).raft().start_index() > behind, "the entries are still in memory");
    net.heal();
    net.settle();
    net.common_digest();
    assert_eq!(net.node(follower).snapshot_counts().received, 0);
}

#[test]
fn new_member_gets_compressed_records_in_its_snapshot() {
    let mut net = compressing();
    raise_level(&mut net);
    put_documents(&mut net, 200);
    net.run(10_000);
    let leader = net.leader();
    net.change(leader, Change::Add(newcomer(9, true))).unwrap();
    net.join(9);
    net.until("the snapshot is installed", |net| net.node(9).snapshot_counts().received == 1);
    net.settle();
    net.common_digest();
    assert_eq!(bases(&mut net, 9), 10);
}
