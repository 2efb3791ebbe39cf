//! A grant replaces the permission on its range, whichever member proposes it and whatever the log still holds.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::cluster::{Net, member, newcomer};
use super::*;
use crate::apply::envelope;
use crate::auth::{self, Auth, Kind, Order};
use crate::membership::{Change, Member};
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::raft::NodeId;

fn permission(kind: Type, key: &str, end: &str) -> Permission {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    Permission { perm_type: kind as i32, key, range_end }
}

/// The grants of which etcd keeps all three.
fn lowering() -> [Permission; 3] {
    [(Type::Read, ""), (Type::Readwrite, "q"), (Type::Read, "q")]
        .map(|(kind, end)| permission(kind, "p", end))
}

fn ask(net: &mut Net, at: u64, kind: Kind, request: &impl Message) -> Vec<u8> {
    super::users::ask(net, at, None, kind as u32, request).unwrap()
}

/// Three members with the role `r`.
fn with_role() -> Net {
    let mut net = Net::of(3);
    let leader = net.leader();
    ask(&mut net, leader, Kind::RoleAdd, &pb::AuthRoleAddRequest { name: "r".to_owned() });
    net.run(200);
    net
}

fn propose(net: &mut Net, at: u64, given: &Permission) {
    let grant =
        pb::AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm: Some(given.clone()) };
    net.node(at)
        .propose_for(None, Kind::RoleGrantPermission as u32, &grant.encode_to_vec())
        .unwrap();
}

fn listed(net: &mut Net, at: u64) -> Vec<Permission> {
    let body = ask(net, at, Kind::RoleGet, &pb::AuthRoleGetRequest { role: "r".to_owned() });
    pb::AuthRoleGetResponse::decode(body.as_slice()).unwrap().perm
}

#[test]
fn grant_replaces_its_range_also_behind_unapplied_grants_and_with_a_member_down() {
    for (is_at_leader, pause_ms) in [(true, 0), (true, 200), (false, 0), (false, 200)] {
        let mut net = with_role();
        let (leader, follower) = (net.leader(), net.follower());
        net.isolate(6 - leader - follower);
        let grants = lowering();
        for given in &grants {
            propose(&mut net, if is_at_leader { leader } else { follower }, given);
            net.run(pause_ms);
        }
        net.run(200);
        net.heal();
        for at in 1..=3 {
            assert_eq!(listed(&mut net, at), [0, 2].map(|at| grants[at].clone()));
        }
    }
}

#[test]
fn new_leader_replaces_a_permission_that_it_has_not_applied_yet() {
    let mut net = with_role();
    let (leader, follower, grants) = (net.leader(), net.follower(), lowering());
    let other = 6 - leader - follower;
    // The follower gets the first two grants, but not their commit.
    net.cut.extend([(follower, leader), (leader, other)]);
    grants[..2].iter().for_each(|given| propose(&mut net, leader, given));
    net.run(30);
    net.stop(leader);
    net.until("a new leader", |net| net.node(follower).raft().is_leader());
    assert!(net.node(follower).raft().unapplied().count() > 2);
    propose(&mut net, follower, &grants[2]);
    assert_eq!(listed(&mut net, follower), [0, 2].map(|at| grants[at].clone()));
}

#[test]
fn grant_that_etcd_applies_correctly_is_one_entry() {
    let mut net = with_role();
    let (leader, grants) = (net.leader(), lowering());
    for given in [&grants[0], &grants[1], &permission(Type::Write, "p", "")] {
        let before = net.node(leader).raft().last_index();
        propose(&mut net, leader, given);
        assert_eq!(net.node(leader).raft().last_index(), before.next());
        net.run(200);
    }
}

#[test]
fn leader_refuses_a_grant_that_makes_its_role_too_large() {
    let mut net = with_role();
    let (leader, follower) = (net.leader(), net.follower());
    for number in 0..17 {
        let key = format!("{number:02}{}", "k".repeat(1_000_000));
        propose(&mut net, follower, &permission(Type::Read, &key, ""));
        net.run(100);
    }
    assert_eq!(listed(&mut net, leader).len(), 16);
}

/// Twelve start keys. After a grant for `g`, etcd has the two equal ones in the opposite order.
const KEYS: &str = "abcdeppvwxyz";

/// Gives the role a permission for each of `keys`, and returns one for `g`.
fn fill_role(net: &mut Net, keys: &str) -> Permission {
    let leader = net.leader();
    for (at, key) in keys.chars().enumerate() {
        propose(net, leader, &permission(Type::Read, &key.to_string(), &format!("~{at:02}")));
        net.run(200);
    }
    permission(Type::Read, "g", "")
}

fn say_is_etcd(net: &mut Net, at: u64, member: u64) {
    let now_ms = net.node(at).now_ms();
    net.node(at).receive(NodeId(member), PeerMessage::IsEtcd { release: (3, 7) }, now_ms);
}

#[test]
fn grant_has_the_order_of_etcd_only_beside_an_etcd_member() {
    for (has_etcd, ends) in [(false, ["~05", "~06"]), (true, ["~06", "~05"])] {
        let mut net = with_role();
        let (leader, follower, last) = (net.leader(), net.follower(), fill_role(&mut net, KEYS));
        net.isolate(6 - leader - follower);
        if has_etcd {
            say_is_etcd(&mut net, leader, 6 - leader - follower);
        }
        propose(&mut net, leader, &last);
        for at in [leader, follower] {
            let same_key = listed(&mut net, at).into_iter().filter(|it| it.key == "p");
            assert_eq!(Vec::from_iter(same_key.map(|it| it.range_end)), ends);
        }
    }
}

#[test]
fn member_that_has_moved_to_etcd_gets_a_snapshot_in_place_of_a_grant_with_another_order() {
    let mut net = with_role();
    // A leader ignores an etcd member that has never published its URLs.
    (1..=3).for_each(|id| net.node(id).options.client_urls = vec![format!("http://c{id}")]);
    net.run(3_000);
    let (leader, follower, last) = (net.leader(), net.follower(), fill_role(&mut net, KEYS));
    net.isolate(follower);
    propose(&mut net, leader, &last);
    let grant = net.node(leader).raft().unapplied().last().unwrap().clone();
    net.run(100);
    // The role no longer shows that the order has mattered.
    ask(&mut net, leader, Kind::RoleDelete, &pb::AuthRoleDeleteRequest { role: "r".to_owned() });
    net.heal();
    net.until("a snapshot", |net| {
        say_is_etcd(net, leader, follower);
        assert!(net.node(follower).raft().last_index() < grant.index);
        net.node(leader).raft().pending_snapshot(NodeId(follower)) >= Some(grant.index)
    });
}

#[test]
fn grant_replaces_its_range_behind_an_unapplied_one_that_reorders_the_role() {
    let mut net = with_role();
    let (leader, follower, last) = (net.leader(), net.follower(), fill_role(&mut net, KEYS));
    net.isolate(follower);
    say_is_etcd(&mut net, leader, follower);
    let changed = permission(Type::Write, "p", "~05");
    [&last, &changed].into_iter().for_each(|it| propose(&mut net, leader, it));
    let mut found = listed(&mut net, leader);
    found.retain(|it| it.range_end == changed.range_end);
    assert_eq!(found, [changed]);
}

#[test]
fn unapplied_grants_differ_in_etcd_if_together_they_make_a_role_large() {
    for (keys, more, differs) in [
        (KEYS, "g", true),
        (&KEYS[1..], "g", false),
        (&KEYS[1..], "ag", true),
        ("abcdeopvwxyz", "g", false),
        ("abcdeopvwxyz", "p", true),
        ("abcdeopvwxyz", "gh", false),
    ] {
        let mut net = with_role();
        let leader = net.leader();
        fill_role(&mut net, keys);
        more.chars().for_each(|key| {
            propose(&mut net, leader, &permission(Type::Read, &key.to_string(), ""))
        });
        let node = net.node(leader);
        assert_eq!(node.grants_that_differ_in_etcd().next().is_some(), differs, "{keys} {more}");
    }
}

#[test]
fn costly_revocation_is_applied_in_one_batch_with_its_grant() {
    let mut net = with_role();
    let leader = net.leader();
    propose(&mut net, leader, &permission(Type::Read, &"k".repeat(1_000_000), ""));
    for given in lowering() {
        propose(&mut net, leader, &given);
        for _ in 0..20 {
            net.step();
            assert!((1..=3).all(|id| !net.node(id).applier.auth.is_replacing()));
        }
    }
    assert_eq!(listed(&mut net, leader).len(), 3);
}

#[test]
fn snapshot_waits_briefly_for_the_second_entry_of_a_grant() {
    let mut net = with_role();
    let (leader, given) = (net.leader(), permission(Type::Read, "p", ""));
    propose(&mut net, leader, &given);
    net.change(leader, Change::Add(newcomer(9, true))).unwrap();
    net.node(leader).append_revocation_alone("r", given);
    net.until("the first entry", |net| net.node(leader).applier.auth.is_replacing());
    net.join(9);
    net.until("a request", |net| net.node(leader).raft().pending_snapshot(NodeId(9)).is_some());
    for (ms, has_snapshot) in [(400, false), (1_000, true)] {
        net.run(ms);
        assert_eq!(net.node(9).applier.applied_index() > 0, has_snapshot);
    }
}

fn add_unknown_voter(net: &mut Net) {
    let leader = net.leader();
    net.run(5_000);
    net.change(leader, Change::Add(newcomer(4, false))).unwrap();
    // After a restart, this is all that the leader knows of an etcd member.
    net.node(leader).note_status(NodeId(4), None);
}

/// Applies `entries` to a role with `first`, with each grant in one `order`. Returns its permissions.
fn replayed(first: &[Permission], entries: &[bytes::Bytes], order: Order) -> Vec<Permission> {
    let (mut auth, name) = (Auth::default(), "r".to_owned());
    auth.apply(&auth::Request::RoleAdd(pb::AuthRoleAddRequest { name: name.clone() }), 1, 0)
        .unwrap();
    for given in first {
        let grant =
            pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(given.clone()) };
        auth.grant_permission(&grant, Order::Stable).unwrap();
    }
    for entry in entries.iter().filter_map(|it| envelope::unwrap(it.clone()).ok()) {
        let envelope::Request::Auth(request) = entry.request else { continue };
        match *request {
            auth::Request::RoleGrantPermission(grant) => {
                auth.grant_permission(&grant, order).unwrap()
            }
            other => _ = auth.apply(&other, 1, 0),
        }
    }
    let body = auth.apply(&auth::Request::RoleGet(pb::AuthRoleGetRequest { role: name }), 1, 0);
    pb::AuthRoleGetResponse::decode(&body.unwrap()[..]).unwrap().perm
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// etcd sorts each grant in its own order, and 0.3.0 sorts each one stably.
    #[test]
    fn every_kind_of_member_gets_the_same_role_from_the_entries_beside_an_unknown_voter(
        len in prop::sample::select(vec![10, 12, 14, 20, 48, 51]),
        // The action, the key, its range end, and the steps until the next action.
        actions in prop::collection::vec((0..8, 0..60_usize, any::<bool>(), 0..12_usize), 1..40),
    ) {
        let key = |at: usize| char::from(b'0' + at as u8).to_string();
        let mut net = with_role();
        let leader = net.leader();
        let first = (0..len - 1).map(|at| (at, "")).chain([(5, "~")]);
        let first = Vec::from_iter(first.map(|(at, end)| permission(Type::Read, &key(at), end)));
        for given in &first {
            propose(&mut net, leader, given);
            net.run(50);
        }
        add_unknown_voter(&mut net);
        let mut log = BTreeMap::new();
        let mut run = |net: &mut Net, steps: usize| {
            for step in 0..=steps {
                for id in 1..=3 {
                    net.node(id).note_status(NodeId(4), None);
                    let entries = net.node(id).raft().unapplied();
                    log.extend(entries.map(|it| ((it.index, it.term), it.data.clone())));
                }
                if step < steps {
                    net.step();
                }
            }
        };
        for (action, at, has_end, steps) in actions {
            let (leader, at) = (net.find_leader().unwrap_or(1), at % (len + 2));
            let given = permission(Type::Write, &key(at), if has_end { "~" } else { "" });
            match action {
                0 => _ = net.node(leader).transfer_leadership(NodeId(leader % 3 + 1)),
                1 | 2 => {
                    let Permission { key, range_end, .. } = given;
                    let revoke = pb::AuthRoleRevokePermissionRequest { role: "r".to_owned(), key, range_end };
                    net.node(leader).propose_for(None, Kind::RoleRevokePermission as u32, &revoke.encode_to_vec()).unwrap();
                }
                _ => propose(&mut net, at as u64 % 3 + 1, &given),
            }
            run(&mut net, steps);
        }
        // The waiting grants have been appended or have timed out by then.
        run(&mut net, 1_500);
        // The entry of the latest term replaces the others at its index.
        let entries = BTreeMap::from_iter(log.into_iter().map(|((index, _), data)| (index, data)));
        let (entries, leader) = (Vec::from_iter(entries.into_values()), net.leader());
        let found = listed(&mut net, leader);
        prop_assert_eq!(&replayed(&first, &entries, Order::Stable), &found);
        prop_assert_eq!(&replayed(&first, &entries, Order::Etcd), &found);
    }
}

#[test]
fn grant_whose_order_matters_waits_while_a_voter_may_run_etcd() {
    let mut net = with_role();
    let (leader, last) = (net.leader(), fill_role(&mut net, &KEYS[1..]));
    add_unknown_voter(&mut net);
    for (given, len) in [(&permission(Type::Read, "a", ""), 12), (&last, 12)] {
        propose(&mut net, leader, given);
        net.run(500);
        assert_eq!(listed(&mut net, leader).len(), len);
    }
    say_is_etcd(&mut net, leader, 4);
    net.run(500);
    let found = listed(&mut net, leader);
    assert_eq!((found.len(), &*found[6].range_end), (13, &b"~05"[..]), "{found:?}");
}

#[test]
fn grant_passes_an_unknown_voter_if_both_orders_give_the_same_list() {
    let many =
        String::from_iter(KEYS.chars().chain('A'..='Z').chain('0'..='9').chain("hi".chars()));
    // The cases are the last key, a new type for a key that begins one range, and a role that is sorted stably.
    for (keys, key, end, len) in
        [(KEYS, "zz", "", 13), (KEYS, "a", "~00", 12), (&many, "g", "", 51)]
    {
        let mut net = with_role();
        let leader = net.leader();
        fill_role(&mut net, keys);
        add_unknown_voter(&mut net);
        let given = permission(Type::Write, key, end);
        propose(&mut net, leader, &given);
        assert_eq!(net.node(leader).grants_that_differ_in_etcd().count(), 0);
        let found = listed(&mut net, leader);
        assert!(found.len() == len && found.contains(&given), "{key}");
    }
}

#[test]
fn concurrent_grants_pass_an_unknown_voter_unless_their_order_may_matter() {
    let long =
        String::from_iter(KEYS.chars().chain('A'..='Z').chain('0'..='9').chain("hijklmn".chars()));
    let distinct = "abcdeopvwxyz";
    for (keys, more, passed) in
        [(distinct, "ghi", 3), (distinct, "ghgi", 2), (distinct, "gai", 1), (&long, "gaq", 3)]
    {
        let mut net = with_role();
        let leader = net.leader();
        fill_role(&mut net, keys);
        add_unknown_voter(&mut net);
        let other = pb::AuthRoleDeleteRequest { role: "other".to_owned() }.encode_to_vec();
        net.node(leader).propose_for(None, Kind::RoleDelete as u32, &other).unwrap();
        let is_appended = |(at, key): &(usize, char)| {
            let before = net.node(leader).raft().last_index();
            propose(
                &mut net,
                leader,
                &permission(Type::Read, &key.to_string(), &format!("~~{at}")),
            );
            net.node(leader).raft().last_index() > before
        };
        assert_eq!(more.chars().enumerate().take_while(is_appended).count(), passed, "{more}");
    }
}

#[test]
fn new_type_from_a_new_leader_keeps_the_order_of_an_earlier_release() {
    let mut net = with_role();
    let (leader, follower) = (net.leader(), net.follower());
    fill_role(&mut net, &format!("{KEYS}g"));
    net.run(5_000);
    net.change(leader, Change::Add(newcomer(4, false))).unwrap();
    net.run(200);
    net.node(leader).transfer_leadership(NodeId(follower)).unwrap();
    net.until("a new leader", |net| net.node(follower).raft().is_leader());
    net.node(follower).note_status(NodeId(4), None);
    let given = permission(Type::Write, "g", "~12");
    propose(&mut net, follower, &given);
    net.run(500);
    let found = listed(&mut net, follower);
    let same_key = found.iter().filter(|it| it.key == "p").map(|it| it.range_end.clone());
    assert_eq!(Vec::from_iter(same_key), ["~05", "~06"]);
    assert!(found.contains(&given));
}

#[test]
fn grant_whose_order_matters_waits_behind_an_unapplied_revocation() {
    let mut net = with_role();
    let leader = net.leader();
    fill_role(&mut net, &format!("{KEYS}h"));
    add_unknown_voter(&mut net);
    let (role, key, range_end) = ("r".to_owned(), "h".into(), "~12".into());
    let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end }.encode_to_vec();
    net.node(leader).propose_for(None, Kind::RoleRevokePermission as u32, &revoke).unwrap();
    let before = net.node(leader).raft().last_index();
    propose(&mut net, leader, &permission(Type::Read, "zz", ""));
    assert_eq!(net.node(leader).raft().last_index(), before);
    net.run(500);
    assert_eq!(listed(&mut net, leader).len(), 13);
}

#[test]
fn grant_whose_order_matters_passes_a_founder_that_has_never_started() {
    let mut net = Net::founded(3, |id| Member { name: format!("m{id}"), ..member(id) });
    net.stop(3);
    let leader = net.leader();
    ask(&mut net, leader, Kind::RoleAdd, &pb::AuthRoleAddRequest { name: "r".to_owned() });
    let last = fill_role(&mut net, KEYS);
    net.node(leader).note_status(NodeId(3), None);
    propose(&mut net, leader, &last);
    assert_eq!(listed(&mut net, leader).len(), 13);
}

#[test]
fn unapplied_grant_that_only_changes_a_type_differs_in_etcd_only_behind_a_revocation() {
    for is_revoked in [false, true] {
        let mut net = with_role();
        let leader = net.leader();
        fill_role(&mut net, KEYS);
        if is_revoked {
            let (role, key, range_end) = ("r".to_owned(), "p".into(), "~05".into());
            let revoke =
                pb::AuthRoleRevokePermissionRequest { role, key, range_end }.encode_to_vec();
            net.node(leader).propose_for(None, Kind::RoleRevokePermission as u32, &revoke).unwrap();
        }
        propose(&mut net, leader, &permission(Type::Write, "p", "~05"));
        assert_eq!(net.node(leader).grants_that_differ_in_etcd().count(), usize::from(is_revoked));
    }
}
