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

#[test]
fn grants_are_exact_only_from_the_level_that_all_members_support() {
    use crate::proto::etcdserverpb::{AuthRoleAddRequest, AuthRoleGrantPermissionRequest};
    let mut net = Net::of(3);
    (1..=3).for_each(|id| net.node(id).set_compression(true));
    net.isolate(3);
    let leader = net.leader();
    let ask = |net: &mut Net, kind: crate::auth::Kind, request: Vec<u8>| {
        let id = net.node(leader).propose_for(None, kind as u32, &request).unwrap();
        net.until("an outcome", |net| net.outcome(leader, id).is_some());
    };
    let grant = |perm_type, end: &'static str| {
        let perm =
            crate::proto::authpb::Permission { perm_type, key: "p".into(), range_end: end.into() };
        AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(perm) }
    };
    ask(
        &mut net,
        crate::auth::Kind::RoleAdd,
        AuthRoleAddRequest { name: "r".to_owned() }.encode_to_vec(),
    );
    for request in [grant(0, ""), grant(2, "q"), grant(0, "q")] {
        ask(&mut net, crate::auth::Kind::RoleGrantPermission, request.encode_to_vec());
    }
    let writes = |net: &mut Net, id| net.node(id).applier.auth.keeps_other_type(&grant(0, "q"));
    assert!(writes(&mut net, leader));
    net.heal();
    net.until("the level", |net| net.node(leader).applier.level == version::EXACT_GRANTS);
    ask(&mut net, crate::auth::Kind::RoleGrantPermission, grant(0, "q").encode_to_vec());
    net.settle();
    assert_eq!([1, 2, 3].map(|id| writes(&mut net, id)), [false; 3]);

    // A proposer that has missed a new member cannot know that it runs ringd.
    let node = net.node(leader);
    let members = Vec::from_iter(node.applier.cluster.members().map(|it| it.id));
    for (known, has_etcd, is_appended) in [(3, false, true), (2, false, false), (3, true, false)] {
        if has_etcd {
            node.receive(NodeId(leader % 3 + 1), PeerMessage::IsEtcd { release: (3, 7) }, 0);
        }
        use crate::apply::envelope::{NOBODY, mark_exact_grant, wrap_for};
        let (id, kind) = (node.fresh_id(), crate::auth::Kind::RoleGrantPermission as u32);
        let mut entry = wrap_for(NOBODY, id, kind, &grant(1, "q").encode_to_vec());
        mark_exact_grant(&mut entry, members.iter().copied().take(known));
        let before = node.raft().unapplied().count();
        node.submit(id, crate::raft::EntryKind::Normal, entry.into()).unwrap();
        assert_eq!(node.raft().unapplied().count() > before, is_appended);
    }
}

#[test]
fn member_that_has_moved_to_etcd_gets_a_snapshot_in_place_of_an_exact_grant() {
    let mut net = Net::of(3);
    // A leader ignores an etcd member that has never published its URLs.
    (1..=3).for_each(|id| net.node(id).options.client_urls = vec![format!("http://c{id}")]);
    let (leader, follower) = (net.leader(), net.follower());
    net.run(3_000);
    net.isolate(follower);
    let node = net.node(leader);
    let (id, kind) = (node.fresh_id(), crate::auth::Kind::RoleGrantPermission as u32);
    let mut entry = envelope::wrap_for(envelope::NOBODY, id, kind, b"");
    envelope::mark_exact_grant(&mut entry, 1..=3);
    node.submit(id, EntryKind::Normal, entry.into()).unwrap();
    let grant = node.raft().unapplied().last().unwrap().clone();
    net.until("the grant", |net| net.outcome(leader, id).is_some());
    net.heal();
    net.until("a snapshot", |net| {
        let now_ms = net.node(leader).now_ms();
        net.node(leader).receive(NodeId(follower), PeerMessage::IsEtcd { release: (3, 7) }, now_ms);
        assert!(net.node(follower).raft().last_index() < grant.index);
        net.node(leader).raft().pending_snapshot(NodeId(follower)) >= Some(grant.index)
    });
}
