//! Streams and logins whose tokens or passwords are outdated.

use super::*;

#[test]
fn jwt_of_a_deleted_user_keeps_no_watcher_when_authentication_is_enabled_again() {
    let mut world = World::new();
    world.log_in_with_jwt();
    let stream = world.watch(&["a"]);
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    let (name, password) = ("u".to_owned(), "other".to_owned());
    world.ok("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: name.clone() });
    let add = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    world.ok("Auth/UserAdd", &add);
    let role = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
    world.ok("Auth/UserGrantRole", &role);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a"]);
    assert_eq!(world.watched(stream), [vec![], vec![0]]);
}

#[test]
fn outdated_jwt_gives_a_stream_no_user_while_authentication_is_disabled() {
    let mut world = World::new();
    world.log_in_with_jwt();
    let (name, password) = ("u".to_owned(), "other".to_owned());
    world.ok(
        "Auth/UserChangePassword",
        &pb::AuthUserChangePasswordRequest { name, password, ..Default::default() },
    );
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    let stream = world.watch(&["a"]);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a"]);
    assert!(world.watched(stream)[0].is_empty());
    assert_eq!(world.user.status(stream).0, Some("14"));
}

#[test]
fn login_is_repeated_only_if_its_own_password_has_changed_since_its_check() {
    for (name, status) in [("v", "0"), ("u", "3")] {
        let mut world = World::new();
        let login = pb::AuthenticateRequest { name: "u".into(), password: "u".into() };
        let stream = world.user.call(&mut world.fixture, "/etcdserverpb.Auth/Authenticate", &login);
        let fixture = &mut world.fixture;
        let check = (0..10).find_map(|_| {
            fixture.server.turn(fixture.now_ms).unwrap();
            fixture.poll(Queue::Password)
        });
        let (name, password) = (name.to_owned(), "other".to_owned());
        world.ok(
            "Auth/UserChangePassword",
            &pb::AuthUserChangePasswordRequest { name, password, ..Default::default() },
        );
        world.fixture.perform(check.expect("a check of the password"));
        let index = world.fixture.server.node().applier.applied_index();
        world.settle();
        assert_eq!(world.user.status(stream).0, Some(status));
        assert_eq!(world.fixture.server.node().applier.applied_index(), index + 1);
    }
}

#[test]
fn watcher_that_began_before_a_snapshot_with_its_user_is_told_to_log_in() {
    for has_jwt in [false, true] {
        let mut world = World::new();
        if has_jwt {
            world.log_in_with_jwt();
        }
        world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: "other".to_owned() });
        // The member lags, and knows no user yet.
        let mut arrived = std::mem::take(&mut world.fixture.server.node_mut().applier.auth);
        let stream = world.watch(&["a"]);
        let auth = &mut world.fixture.server.node_mut().applier.auth;
        std::mem::swap(&mut auth.tokens, &mut arrived.tokens);
        let former = std::mem::replace(auth, arrived);
        auth.take_tokens(former);
        // A simple token is known only now. This gives the stream its user before the first watcher is checked.
        world.watch_on(stream, &["b"]);
        assert!(world.watched(stream)[1].is_empty(), "{has_jwt}");
        assert_eq!(world.user.status(stream).0, Some("14"), "{has_jwt}");
    }
}

#[test]
fn watcher_that_resumes_with_an_outdated_jwt_is_told_to_log_in_for_a_minute() {
    let mut world = World::new();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    world.log_in_with_jwt();
    // The status of the stream, and whether each response is a refusal.
    let watch = |world: &mut World, start_revision: i64| {
        let stream = world.open("/etcdserverpb.Watch/Watch");
        let create =
            pb::WatchCreateRequest { key: "a".into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        world.user.message(&mut world.fixture, stream, &request, false);
        world.settle();
        let responses = world.user.answers[&stream].messages::<pb::WatchResponse>();
        let status = world.user.status(stream).0.map(str::to_owned);
        (status, Vec::from_iter(responses.iter().map(|it| it.canceled)))
    };
    assert_eq!(watch(&mut world, 1), (None, vec![false]));
    world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: "other".to_owned() });
    assert_eq!(watch(&mut world, 1), (Some("14".to_owned()), vec![]));
    assert_eq!(watch(&mut world, 0), (None, vec![true]));
    world.fixture.now_ms += 60_000;
    world.settle();
    assert_eq!(watch(&mut world, 1), (None, vec![true]));
}
