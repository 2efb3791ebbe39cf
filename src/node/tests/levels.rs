//! The cluster level: when it rises, and what happens to members that do not support it.

use super::cluster::{Net, newcomer};
use super::disasters::checkpoint;
use super::*;
use crate::apply::envelope;
use crate::apply::envelope::Kind;
use crate::apply::envelope::LevelSetRequest;
use crate::apply::export::{Export, Item, Versions};
use crate::apply::import::Import;
use crate::lease::LeaseId;
use crate::membership::Change;
use crate::node::limits::VERSION_CHECK_MS;
use crate::proto::leasepb::Lease;
use crate::raft::EntryKind;
use crate::version;

pub(super) fn is_raised(net: &Net) -> bool {
    let running = net.members.iter().filter_map(|fixture| fixture.node.as_ref());
    // The members of these tests do not compress, so they do not go on to the level of compression.
    running.into_iter().all(|node| node.applier.level == version::UNCOMPRESSED)
}

#[test]
fn cluster_feature_level_rises_when_all_members_support_the_higher_level() {
    let mut net = Net::of(3);
    // A member that is not heard from might run an earlier release.
    let follower = 3;
    net.isolate(follower);
    let leader = net.leader();
    net.run(4 * VERSION_CHECK_MS);
    assert!((1..=3).all(|id| net.node(id).applier.level == 1));
    assert_eq!(net.node(leader).minimum_peer_version(), 1);
    net.heal();
    net.until("the level is raised", |net| is_raised(net));
    net.settle();
    net.common_digest();
    assert_eq!(net.node(leader).minimum_peer_version(), 2);
    net.stop(follower);
    net.start(follower);
    net.settle();
    assert!(is_raised(&net), "it is part of the state");
}

#[test]
fn learner_that_never_started_keeps_the_cluster_feature_level_from_rising() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.change(leader, Change::Add(newcomer(9, true))).unwrap();
    net.run(4 * VERSION_CHECK_MS);
    assert_eq!(net.node(leader).applier.level, 1);
    net.join(9);
    net.until("the level is raised", |net| is_raised(net));
}

#[test]
fn single_member_cluster_starts_at_the_newest_feature_level() {
    let mut net = Net::of(1);
    assert_eq!(net.node(1).applier.level, version::LEVEL);
    net.leader();
    net.stop(1);
    net.start(1);
    assert_eq!(net.node(1).applier.level, version::LEVEL);
}

fn exported_values(applier: &mut Applier) -> Vec<Vec<u8>> {
    let mut export =
        Export::begin(applier, Versions { cluster: "3.6.0".to_owned(), downgrade: None });
    let mut values = Vec::new();
    let mut visit = |item: Item<'_>| {
        if let Item::Entry(_, value) = item {
            values.push(value.to_vec());
        }
    };
    while export.step(&applier.store, usize::MAX, &mut visit).unwrap() {}
    values
}

/// Data imported from etcd can contain lease checkpoints (saved remaining TTLs). At a low cluster feature level,
/// keep-alives do not reset these TTLs, so they become outdated. They must therefore be cleared when the cluster
/// reaches the level that uses them.
#[test]
fn raising_the_cluster_feature_level_clears_imported_lease_checkpoints() {
    let mut net = Net::of(3);
    let lease = Lease { id: 7, ttl: 600, remaining_ttl: 5 };
    for member in 1..=3 {
        let Applier { store, lessor, .. } = &mut net.node(member).applier;
        let mut import = Import::default();
        import.entry(store, b"lease", &lease.id.to_be_bytes(), &lease.encode_to_vec()).unwrap();
        lessor.grant(LeaseId(lease.id), lease.ttl, 0);
        lessor.checkpoint(LeaseId(lease.id), lease.remaining_ttl);
        net.node(member).applier.commit().unwrap();
    }
    let renewed = Lease { remaining_ttl: 0, ..lease }.encode_to_vec();
    assert!(
        exported_values(&mut net.node(1).applier).contains(&renewed),
        "a backup has the checkpoint"
    );
    net.until("the level is raised", |net| is_raised(net));
    for member in 1..=3 {
        let is_checkpointed = |net: &mut Net| {
            let lessor = &net.node(member).applier.lessor;
            assert!(lessor.contains(LeaseId(lease.id)));
            lessor.is_checkpointed(LeaseId(lease.id))
        };
        assert!(!is_checkpointed(&mut net), "member {member}");
        checkpoint(&mut net, member);
        net.stop(member);
        net.start(member);
        assert!(!is_checkpointed(&mut net), "member {member} after a restart");
    }
    net.settle();
    net.common_digest();
}

#[test]
fn member_stops_if_the_cluster_moves_to_an_unsupported_feature_level() {
    let (mut net, leader, follower) = Net::with_value("before", "v");
    let now_ms = net.fixture(follower).now_ms;
    let node = net.node(follower);
    let (index, term) = (node.raft().last_index(), node.raft().term());
    let prev = raft::LogPosition { index, term: node.raft().term_at(index).unwrap() };
    let level = u32::from(version::LEVEL) + 1;
    let request = LevelSetRequest { level, release: "9.8.7".to_owned() }.encode_to_vec();
    let data = envelope::wrap(1, Kind::Level, &request).into();
    let entry = raft::Entry { index: index.next(), term, kind: EntryKind::Normal, data };
    let body = raft::Body::Append { prev, commit: entry.index, entries: vec![entry] };
    let message = raft::Message { from: NodeId(leader), to: NodeId(follower), term, body };
    node.receive(NodeId(leader), PeerMessage::Raft(message), now_ms);
    assert_eq!(node.raft().last_index(), index);
    let reason = node.stop_reason().expect("it ends").to_string();
    assert!(reason.contains("needs ringd 9.8.7 or later"), "{reason}");
}

#[test]
fn follower_knows_that_its_peers_run_ringd() {
    let mut net = Net::of(3);
    let follower = net.follower();
    net.run(1_000);
    assert!(!net.node(follower).may_have_etcd_members());
}
