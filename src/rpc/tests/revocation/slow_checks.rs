//! Streams of users whose roles take long to search.

use super::*;
use crate::auth::Kind::RoleDelete;

/// Grants 500 roles to the users `u` and `v`. The cache cannot hold the merged permissions of both. Two roles cover `k5/`.
fn with_many_roles() -> (World, [String; 2]) {
    let mut world = World::new();
    for (name, keys) in (0..500).map(|n| (format!("r{n}"), n..n + 1)).chain([("lost".into(), 4..7)])
    {
        world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.clone() });
        for n in keys {
            let perm = grant(Type::Read, &format!("k{n}/"), &format!("k{n}0")).perm;
            let request = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm };
            world.ok("Auth/RoleGrantPermission", &request);
        }
        for user in ["u", "v"] {
            let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: name.clone() };
            world.ok("Auth/UserGrantRole", &request);
        }
    }
    let tokens = ["u", "v"].map(|user| world.fixture.log_in(user, user));
    (world, tokens)
}

/// Deletes a role that nobody needs and puts `k5/1`, and checks the cost of each iteration.
fn put_during_slow_checks(world: &mut World) {
    world.settle();
    world.send("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: "lost".into() });
    propose_puts(world, &["k5/1"]);
    for _ in 0..100 {
        let steps = world.fixture.server.core.node.applier.auth.check_steps();
        world.fixture.turn();
        let steps = world.fixture.server.core.node.applier.auth.check_steps() - steps;
        assert!(steps < 200_000, "{steps}");
        world.fixture.finish_log_write();
    }
    world.settle();
}

#[test]
fn slow_checks_of_watchers_are_spread_over_iterations_and_lose_no_event() {
    let (mut world, tokens) = with_many_roles();
    // The check of all streams needs several more iterations after the put is applied.
    let streams: [u32; 12] = std::array::from_fn(|nth| {
        world.token = tokens[nth % 2].clone();
        world.open("/etcdserverpb.Watch/Watch")
    });
    let create = pb::WatchCreateRequest { key: "k5/1".into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    for stream in streams.repeat(1_000) {
        world.user.message(&mut world.fixture, stream, &request, false);
        world.fixture.turn();
    }
    put_during_slow_checks(&mut world);
    for [fed, denied] in streams.map(|it| world.watched(it)) {
        assert_eq!((fed.len(), denied.len()), (1_000, 0));
    }
}

#[test]
fn slow_checks_of_observers_are_spread_over_iterations_and_lose_no_leader() {
    let (mut world, tokens) = with_many_roles();
    world.user.send(&mut world.fixture, &frame(8, 0, 0, &(1u32 << 20).to_be_bytes()));
    world.put("k5/1");
    world.settle();
    let streams = Vec::from_iter((0..3_000).map(|nth| {
        let token: [(&[u8], &[u8]); 1] = [(b"token", tokens[nth % 2].as_bytes())];
        let stream = world.user.open(&mut world.fixture, "/v3electionpb.Election/Observe", &token);
        world.user.message(&mut world.fixture, stream, &LeaderRequest { name: "k5".into() }, true);
        world.fixture.settle();
        stream
    }));
    put_during_slow_checks(&mut world);
    for stream in streams {
        assert_eq!(world.user.answers[&stream].messages::<LeaderResponse>().len(), 2);
    }
}

/// Grants `count` redundant roles to `u` and `v`, and opens 20,000 watchers for `u`. Checking them takes several event-loop iterations.
fn with_redundant_roles(count: usize) -> (World, u32, Vec<pb::AuthRoleDeleteRequest>) {
    let (mut world, _) = with_many_roles();
    let names = Vec::from_iter((0..count).map(|n| format!("spare{n}")));
    for name in &names {
        world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.clone() });
        for n in 4..7 {
            let perm = grant(Type::Read, &format!("k{n}/"), &format!("k{n}0")).perm;
            world.ok(
                "Auth/RoleGrantPermission",
                &pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm },
            );
        }
        for user in ["u", "v"] {
            let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: name.clone() };
            world.ok("Auth/UserGrantRole", &request);
        }
    }
    world.token = world.fixture.log_in("u", "u");
    let stream = world.watch(&["b"; 20_000]);
    (world, stream, names.into_iter().map(|role| pb::AuthRoleDeleteRequest { role }).collect())
}

fn auth_revision(world: &World) -> u64 {
    world.fixture.server.node().applier.auth.revision()
}

#[test]
fn entries_that_take_rights_wait_while_the_check_is_behind() {
    let (mut world, stream, deletions) = with_redundant_roles(5);
    let (root, first) =
        (Identity { user: "root".to_owned(), revision: u64::MAX }, auth_revision(&world));
    for deletion in deletions {
        let node = world.fixture.server.node_mut();
        node.propose_for(Some(&root), RoleDelete as u32, &deletion.encode_to_vec()).unwrap();
    }
    propose_puts(&mut world, &["b"]);
    for _ in 0..200 {
        let is_behind = world.fixture.server.node().is_stream_check_behind();
        let before = auth_revision(&world);
        world.fixture.turn();
        world.fixture.finish_log_write();
        assert!(auth_revision(&world) <= before + u64::from(!is_behind));
    }
    // The stream's output takes only a part of the events at a time.
    (0..4).for_each(|_| world.settle());
    assert_eq!(auth_revision(&world), first + 5);
    assert_eq!(world.watched(stream).map(|it| it.len()), [20_000, 0]);
}

#[test]
fn calls_that_take_rights_wait_before_the_log_while_the_check_is_behind() {
    let (mut world, _, deletions) = with_redundant_roles(3);
    world.send("Auth/RoleDelete", &deletions[0]);
    while !world.fixture.server.node().is_stream_check_behind() {
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    let later = [1, 2].map(|nth| world.send("Auth/RoleDelete", &deletions[nth]));
    let put = pb::PutRequest { key: "x".into(), ..Default::default() };
    let put = world.send("KV/Put", &put);
    for _ in 0..4 {
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    world.root.take(&mut world.fixture);
    assert!(world.fixture.server.node().is_stream_check_behind());
    assert_eq!(world.root.status(put), (Some("0"), ""));
    (0..4).for_each(|_| world.settle());
    assert_eq!(later.map(|it| world.root.status(it).0), [Some("0"); 2]);
}

/// The password equals the name.
fn add_user(world: &mut World, name: &str, roles: &[&str]) {
    let (user, password) = (name.to_owned(), name.to_owned());
    world.ok(
        "Auth/UserAdd",
        &pb::AuthUserAddRequest { name: user.clone(), password, ..Default::default() },
    );
    for role in roles {
        let request = pb::AuthUserGrantRoleRequest { user: user.clone(), role: (*role).into() };
        world.ok("Auth/UserGrantRole", &request);
    }
}

/// Deletes `role`, and runs event-loop iterations until the only watcher of `stream` is denied.
fn delete_role_until_denial(world: &mut World, role: &str, stream: u32) {
    world.send("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: role.into() });
    let is_denied = |_: &usize| {
        world.fixture.turn();
        world.fixture.finish_log_write();
        world.user.take(&mut world.fixture);
        world.watched(stream)[1] == [0]
    };
    (0..200).find(is_denied).expect("a denial");
}

#[test]
fn watcher_with_a_quick_check_ends_before_the_slow_checks_of_others() {
    let (mut world, tokens) = with_many_roles();
    world.user.send(&mut world.fixture, &frame(8, 0, 0, &(1u32 << 20).to_be_bytes()));
    let create = pb::WatchCreateRequest { key: "k5/1".into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // Each of these has the 500 roles of `u` or `v` searched.
    for nth in 0..3_000 {
        let token: [(&[u8], &[u8]); 1] = [(b"token", tokens[nth % 2].as_bytes())];
        let stream = world.user.open(&mut world.fixture, "/etcdserverpb.Watch/Watch", &token);
        world.user.message(&mut world.fixture, stream, &request, false);
        world.fixture.turn();
    }
    add_user(&mut world, "w", &["lost"]);
    world.token = world.fixture.log_in("w", "w");
    let stream = world.watch(&["k5/1"]);
    delete_role_until_denial(&mut world, "lost", stream);
    assert!(world.fixture.server.node().applier.auth.losses.has_unchecked());
}

#[test]
fn losses_of_users_without_streams_are_not_kept() {
    let (mut world, stream, deletions) = with_redundant_roles(5);
    // Only `u` has a stream.
    for role in deletions.iter().map(|it| it.role.clone()) {
        world.ok("Auth/UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name: "u".into(), role });
        (0..4).for_each(|_| world.settle());
    }
    let (first, losses) =
        (auth_revision(&world), world.fixture.server.node().applier.auth.losses.count());
    deletions.iter().for_each(|it| _ = world.send("Auth/RoleDelete", it));
    for _ in 0..20 {
        world.fixture.turn();
        assert_eq!(world.fixture.server.node().applier.auth.losses.count(), losses);
        world.fixture.finish_log_write();
    }
    assert_eq!(auth_revision(&world), first + 5);
    assert!(world.watched(stream)[1].is_empty());
}

#[test]
fn user_with_few_watchers_does_not_wait_for_one_with_many() {
    let mut world = World::new();
    world.ok(
        "Auth/UserGrantRole",
        &pb::AuthUserGrantRoleRequest { user: "v".into(), role: "u".into() },
    );
    world.token = world.fixture.log_in("u", "u");
    world.watch(&["a"; 20_000]);
    world.token = world.fixture.log_in("v", "v");
    let stream = world.watch(&["a"]);
    // Both users lose the key, and the stream of `u` is older.
    delete_role_until_denial(&mut world, "u", stream);
    assert!(world.fixture.server.core.watch.hub.len() > 15_000);
}

#[test]
fn stream_that_replaces_the_last_one_of_its_user_during_a_pass_sees_only_later_losses() {
    let mut world = World::new();
    let old = world.watch(&["b"; 20_000]);
    world.revoke_a();
    while !world.fixture.server.node().applier.auth.losses.has_unchecked() {
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    world.user.send(&mut world.fixture, &frame(3, 0, old, &8u32.to_be_bytes()));
    assert_eq!(world.fixture.server.core.watch.revocations.stream_count(), 0);
    world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "a", "b"));
    let new = world.watch(&["a", "b"]);
    assert!(world.watched(new)[1].is_empty());
    world.revoke_a();
    put_behind(&mut world, &["a", "b"]);
    assert_eq!(world.watched(new), [[1], [0]]);
}

#[test]
fn user_without_large_roles_is_checked_before_many_users_with_them() {
    let (mut world, _) = with_many_roles();
    for n in 0..200 {
        world.ok("Auth/RoleGrantPermission", &grant(Type::Read, &format!("z{n}/"), ""));
    }
    // The last name is that of the user without the large role `u`.
    let names = Vec::from_iter((100..128).map(|n| format!("n{n}")));
    names.iter().for_each(|it| add_user(&mut world, it, &["lost", "u"]));
    add_user(&mut world, "w", &["lost"]);
    for name in &names {
        world.token = world.fixture.log_in(name, name);
        world.watch(&["k5/1"; 200]);
    }
    world.token = world.fixture.log_in("w", "w");
    let stream = world.watch(&["k5/1"]);
    delete_role_until_denial(&mut world, "lost", stream);
    assert!(world.fixture.server.core.watch.hub.len() > 3_000);
}

#[test]
fn long_pass_ends_although_the_short_passes_of_other_users_keep_beginning() {
    let mut world = World::new();
    let names = Vec::from_iter((0..28).map(|n| format!("n{n}")));
    names.iter().for_each(|it| add_user(&mut world, it, &["u"]));
    for name in &names {
        world.token = world.fixture.log_in(name, name);
        world.watch(&["a"; 90]);
    }
    world.token = world.fixture.log_in("u", "u");
    world.watch(&["a"; 10_000]);
    world.send("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "u".into() });
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    let revocation = pb::AuthRoleRevokePermissionRequest {
        role: "u".into(),
        key: "x".into(),
        range_end: "y".into(),
    };
    for _ in 0..20 {
        let node = world.fixture.server.node_mut();
        let grant = grant(Type::Read, "x", "y").encode_to_vec();
        node.propose_for(Some(&root), RoleGrantPermission as u32, &grant).unwrap();
        node.propose_for(Some(&root), RoleRevokePermission as u32, &revocation.encode_to_vec())
            .unwrap();
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    assert_eq!(world.fixture.server.core.watch.hub.len(), 28 * 90);
}
