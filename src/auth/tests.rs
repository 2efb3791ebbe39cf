//! Tests of auth requests: their effects and their permission checks.

use prost::Message;

use super::*;
use crate::proto::authpb::UserAddOptions;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;

/// The auth state of one member, with an in-memory map in place of the on-disk store.
#[derive(Default)]
struct Fixture {
    auth: Auth,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    index: u64,
}

impl Fixture {
    fn apply(&mut self, request: Request) -> Result<Vec<u8>, AuthError> {
        self.index += 1;
        let result = self.auth.apply(&request, self.index, self.index);
        for record in self.auth.take_records() {
            assert!(result.is_ok());
            match record.value {
                Some(value) => self.records.insert(record.key, value),
                None => self.records.remove(&record.key),
            };
        }
        result
    }

    fn do_all(&mut self, requests: impl IntoIterator<Item = Request>) {
        for request in requests {
            let shown = format!("{request:?}");
            self.apply(request).unwrap_or_else(|error| panic!("{shown}: {error}"));
        }
    }

    /// Loads a new state from the persisted records, as a restart does.
    fn reopened(&self) -> Auth {
        let mut auth = Auth::default();
        for (key, value) in &self.records {
            auth.load(key, value).unwrap();
        }
        auth.loaded();
        auth
    }

    fn who(&self, user: &str) -> Identity {
        Identity { user: user.to_owned(), revision: self.auth.revision() }
    }

    /// Auth is enabled, with users root and alice. Alice may read and write `[a, c)` through role r.
    fn enabled() -> Fixture {
        let mut fixture = Fixture::default();
        fixture.do_all([
            add_user("root", false),
            grant_role("root", "root"),
            add_user("alice", false),
            add_role("r"),
            grant_permission("r", Type::Readwrite, "a", "c"),
            grant_role("alice", "r"),
            enable(),
        ]);
        fixture
    }

    /// Lets all users have streams that begin now. Returns the number of losses so far.
    fn open_streams(&mut self) -> u64 {
        let Auth { users, losses, .. } = &mut self.auth;
        users.keys().for_each(|it| losses.track(it));
        losses.take_due().into_iter().for_each(|it| losses.forget(it, losses.count()));
        losses.count()
    }
}

fn enable() -> Request {
    Request::Enable(pb::AuthEnableRequest {})
}

fn disable() -> Request {
    Request::Disable(pb::AuthDisableRequest {})
}

fn add_user(name: &str, no_password: bool) -> Request {
    Request::UserAdd(pb::AuthUserAddRequest {
        name: name.to_owned(),
        hashed_password: if no_password { String::new() } else { encode_hash("hash") },
        options: no_password.then_some(UserAddOptions { no_password }),
        ..Default::default()
    })
}

fn delete_user(name: &str) -> Request {
    Request::UserDelete(pb::AuthUserDeleteRequest { name: name.to_owned() })
}

fn change_password(name: &str, hash: &str) -> Request {
    Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
        name: name.to_owned(),
        hashed_password: hash.to_owned(),
        ..Default::default()
    })
}

fn grant_role(user: &str, role: &str) -> Request {
    let (user, role) = (user.to_owned(), role.to_owned());
    Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user, role })
}

fn revoke_role(name: &str, role: &str) -> Request {
    let (name, role) = (name.to_owned(), role.to_owned());
    Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role })
}

fn add_role(name: &str) -> Request {
    Request::RoleAdd(pb::AuthRoleAddRequest { name: name.to_owned() })
}

fn delete_role(role: &str) -> Request {
    Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role.to_owned() })
}

fn grant_permission(role: &str, kind: Type, key: &str, range_end: &str) -> Request {
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
        name: role.to_owned(),
        perm: Some(authpb::Permission {
            perm_type: kind as i32,
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
        }),
    })
}

fn revoke_permission(role: &str, key: &str, range_end: &str) -> Request {
    Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
    })
}

fn authenticate(name: &str, prefix: &str) -> Request {
    Request::Authenticate(pb::InternalAuthenticateRequest {
        name: name.to_owned(),
        simple_token: prefix.to_owned(),
        ..Default::default()
    })
}

#[test]
fn auth_revision_increments_only_on_successful_changes() {
    let mut fixture = Fixture::default();
    assert_eq!(fixture.auth.revision(), 1);
    let steps = [
        (enable(), Err(AuthError::RootUserNotExist)),
        (add_user("", true), Err(AuthError::UserEmpty)),
        (add_user("root", false), Ok(1)),
        (add_user("root", true), Err(AuthError::UserExists)),
        (enable(), Err(AuthError::RootRoleNotExist)),
        (grant_role("root", "r"), Err(AuthError::RoleNotFound)),
        (grant_role("nobody", "root"), Err(AuthError::UserNotFound)),
        // The root role can be granted without having been created.
        (grant_role("root", "root"), Ok(1)),
        (grant_role("root", "root"), Ok(0)),
        (enable(), Ok(0)),
        (enable(), Ok(0)),
        (add_role(""), Err(AuthError::RoleEmpty)),
        (add_role("r"), Ok(1)),
        (add_role("r"), Err(AuthError::RoleExists)),
        (grant_permission("r", Type::Read, "a", ""), Ok(1)),
        (grant_permission("r", Type::Write, "a", ""), Ok(1)),
        (grant_permission("r", Type::Read, "b", "a"), Err(AuthError::InvalidManagement)),
        (grant_permission("s", Type::Read, "a", "b"), Err(AuthError::RoleNotFound)),
        (revoke_permission("r", "a", "b"), Err(AuthError::PermissionNotGranted)),
        (revoke_permission("r", "a", ""), Ok(1)),
        (revoke_permission("s", "a", ""), Err(AuthError::RoleNotFound)),
        (add_user("alice", true), Ok(1)),
        (grant_role("alice", "r"), Ok(1)),
        (revoke_role("alice", "root"), Err(AuthError::RoleNotGranted)),
        (revoke_role("root", "root"), Err(AuthError::InvalidManagement)),
        (delete_user("root"), Err(AuthError::InvalidManagement)),
        (delete_role("root"), Err(AuthError::InvalidManagement)),
        (delete_role("r"), Ok(1)),
        (delete_role("r"), Err(AuthError::RoleNotFound)),
        (change_password("nobody", ""), Err(AuthError::UserNotFound)),
        (change_password("root", "no base64"), Err(AuthError::NoPasswordUser)),
        (change_password("alice", "no base64"), Ok(1)),
        (change_password("root", "aGFzaA=="), Ok(1)),
        (delete_user("alice"), Ok(1)),
        (delete_user("alice"), Err(AuthError::UserNotFound)),
        (add_user(&"n".repeat(NAME_BYTES_MAX + 1), true), Err(AuthError::NameTooLong)),
        (add_role(&"n".repeat(NAME_BYTES_MAX + 1)), Err(AuthError::NameTooLong)),
        (disable(), Ok(1)),
        (disable(), Ok(0)),
        (delete_user("root"), Ok(1)),
    ];
    for (request, expected) in steps {
        let (before, shown) = (fixture.auth.revision(), format!("{request:?}"));
        let result = fixture.apply(request).map(|_| fixture.auth.revision() - before);
        assert_eq!(result, expected, "{shown}");
        if expected.is_err() {
            assert_eq!(fixture.auth.revision(), before, "{shown}");
        }
        let reopened = fixture.reopened();
        assert_eq!(reopened.revision(), fixture.auth.revision(), "{shown}");
        assert_eq!(reopened.is_enabled(), fixture.auth.is_enabled(), "{shown}");
        let (users, roles) = (fixture.auth.users.values(), fixture.auth.roles.values());
        assert!(reopened.users.values().map(|user| &user.stored).eq(users.map(|u| &u.stored)));
        assert!(reopened.roles.values().eq(roles), "{shown}");
    }
}

#[test]
fn role_changes_apply_immediately_and_survive_restart() {
    let mut fixture = Fixture::enabled();
    let may = |fixture: &Fixture, right, key: &str| {
        let who = fixture.who("alice");
        let result = fixture.auth.permits(&who, right, key.as_bytes(), b"");
        assert_eq!(fixture.reopened().permits(&who, right, key.as_bytes(), b""), result);
        result.is_ok()
    };
    assert!(may(&fixture, Right::Read, "b") && may(&fixture, Right::Write, "b"));
    fixture.do_all([revoke_permission("r", "a", "c")]);
    assert!(!may(&fixture, Right::Read, "b"));
    fixture.do_all([grant_permission("r", Type::Read, "b", "")]);
    assert!(may(&fixture, Right::Read, "b") && !may(&fixture, Right::Write, "b"));
    fixture.do_all([grant_permission("r", Type::Write, "b", "")]);
    assert!(!may(&fixture, Right::Read, "b") && may(&fixture, Right::Write, "b"), "it was changed");
    fixture.do_all([revoke_role("alice", "r")]);
    assert!(!may(&fixture, Right::Write, "b"));
    fixture.do_all([grant_role("alice", "r")]);
    assert!(may(&fixture, Right::Write, "b"));
    fixture.do_all([delete_role("r"), add_role("r")]);
    assert!(!may(&fixture, Right::Write, "b"), "a role of the same name is another one");
    fixture.do_all([grant_role("alice", "root")]);
    assert!(may(&fixture, Right::Write, "anything"));
    assert_eq!(fixture.auth.require_admin(&fixture.who("alice")), Ok(()));
}

#[test]
fn anonymous_user_unknown_user_and_old_revision_get_distinct_errors() {
    let mut fixture = Fixture::enabled();
    let read =
        |fixture: &Fixture, who: &Identity| fixture.auth.permits(who, Right::Read, b"a", b"");
    assert_eq!(read(&fixture, &Identity::default()), Err(AuthError::UserEmpty));
    assert_eq!(read(&fixture, &fixture.who("stranger")), Err(AuthError::PermissionDenied));
    assert_eq!(read(&fixture, &fixture.who("")), Err(AuthError::PermissionDenied));
    assert_eq!(read(&fixture, &fixture.who("alice")), Ok(()));
    let (alice, root) = (fixture.who("alice"), fixture.who("root"));
    fixture.do_all([add_role("another")]);
    assert_eq!(read(&fixture, &alice), Err(AuthError::OldRevision));
    assert_eq!(read(&fixture, &root), Err(AuthError::OldRevision));
    // etcd does not check the auth revision of admin requests.
    assert_eq!(fixture.auth.require_admin(&root), Ok(()));
    let admin = |who: &Identity| fixture.auth.require_admin(who);
    assert_eq!(admin(&Identity::default()), Err(AuthError::UserEmpty));
    assert_eq!(admin(&fixture.who("stranger")), Err(AuthError::UserNotFound));
    assert_eq!(admin(&alice), Err(AuthError::PermissionDenied));
    fixture.do_all([disable()]);
    assert_eq!(read(&fixture, &Identity::default()), Ok(()));
    assert_eq!(fixture.auth.require_admin(&Identity::default()), Ok(()));
}

#[test]
fn non_admin_can_get_only_own_user_and_roles() {
    let fixture = Fixture::enabled();
    let get_user = |name: &str| Request::UserGet(pb::AuthUserGetRequest { name: name.to_owned() });
    let get_role = |role: &str| Request::RoleGet(pb::AuthRoleGetRequest { role: role.to_owned() });
    let alice = fixture.who("alice");
    let admit = |request| fixture.auth.admit(&alice, &request);
    assert_eq!(admit(get_user("alice")), Ok(()));
    assert_eq!(admit(get_user("root")), Err(AuthError::PermissionDenied));
    assert_eq!(admit(get_role("r")), Ok(()));
    assert_eq!(admit(get_role("root")), Err(AuthError::PermissionDenied));
    for kind in Kind::ALL {
        let request = Request::decode(*kind as u32, Bytes::new()).unwrap().unwrap();
        let open = matches!(kind, Kind::Authenticate | Kind::Status);
        assert_eq!(fixture.auth.admit(&alice, &request).is_ok(), open, "{kind:?}");
        assert_eq!(fixture.auth.admit(&fixture.who("root"), &request), Ok(()), "{kind:?}");
        assert_eq!(request.kind(), *kind);
    }
}

#[test]
fn root_role_reports_full_access_without_any_grant() {
    let mut fixture = Fixture::enabled();
    let get = || Request::RoleGet(pb::AuthRoleGetRequest { role: ROOT.to_owned() });
    assert_eq!(fixture.apply(get()), Err(AuthError::RoleNotFound));
    fixture.do_all([add_role(ROOT)]);
    let role = pb::AuthRoleGetResponse::decode(fixture.apply(get()).unwrap().as_slice()).unwrap();
    let everything = authpb::Permission {
        perm_type: Type::Readwrite as i32,
        key: Bytes::new(),
        range_end: Bytes::from_static(b"\0"),
    };
    assert_eq!(role.perm, [everything]);
}

#[test]
fn token_carries_log_index_and_is_revoked_by_password_change() {
    let mut fixture = Fixture::enabled();
    let log_in = |fixture: &mut Fixture, name: &str| {
        let body = fixture.apply(authenticate(name, name)).unwrap();
        pb::AuthenticateResponse::decode(body.as_slice()).unwrap().token
    };
    let token = log_in(&mut fixture, "alice");
    assert_eq!(token, format!("alice.{}", fixture.index));
    assert_eq!(fixture.auth.tokens.user_of(&token, 1), Some("alice"));
    // Changes of roles leave tokens alone, as in etcd.
    fixture.do_all([revoke_role("alice", "r")]);
    assert_eq!(fixture.auth.tokens.user_of(&token, 1), Some("alice"));
    fixture.do_all([change_password("alice", "")]);
    assert_eq!(fixture.auth.tokens.user_of(&token, 1), None);
    let (token, roots) = (log_in(&mut fixture, "alice"), log_in(&mut fixture, "root"));
    fixture.do_all([delete_user("alice")]);
    assert_eq!(fixture.auth.tokens.user_of(&token, 1), None);
    assert_eq!(fixture.auth.tokens.user_of(&roots, 1), Some("root"));
    fixture.do_all([disable()]);
    assert_eq!(fixture.auth.tokens.user_of(&roots, 1), None);
    assert_eq!(fixture.apply(authenticate("root", "prefix")), Err(AuthError::NotEnabled));
}

#[test]
fn tokens_survive_snapshot_install_unless_user_or_password_changed() {
    let others = vec![add_user("bob", false), change_password("root", "")];
    let changes = [others, vec![change_password("alice", "")], vec![delete_user("alice")]];
    for (stays, changes) in [true, false, false].into_iter().zip(changes) {
        let mut fixture = Fixture::enabled();
        fixture.apply(authenticate("alice", "prefix")).unwrap();
        let token = format!("prefix.{}", fixture.index);
        let reopened = fixture.reopened();
        let former = std::mem::replace(&mut fixture.auth, reopened);
        fixture.do_all(changes);
        let mut arrived = fixture.reopened();
        arrived.take_tokens(former);
        let expected = stays.then_some("alice");
        assert_eq!(arrived.tokens.user_of(&token, 1), expected);
        fixture.auth = arrived;
        fixture.apply(authenticate("root", "new")).unwrap();
        let token = format!("new.{}", fixture.index);
        assert_eq!(fixture.auth.tokens.user_of(&token, 1), Some("root"), "new tokens are accepted");
    }
}

#[test]
fn snapshot_with_a_new_password_is_a_loss_only_if_it_may_hide_a_new_user() {
    for (others, is_loss) in [(&["x"][..], false), (&["x", "y"], true)] {
        let mut fixture = Fixture::enabled();
        let (since, reopened) = (fixture.open_streams(), fixture.reopened());
        let who = fixture.who("alice");
        let former = std::mem::replace(&mut fixture.auth, reopened);
        fixture.do_all([change_password("alice", "")]);
        fixture.do_all(others.iter().map(|name| add_role(name)));
        let mut arrived = fixture.reopened();
        arrived.take_tokens(former);
        assert_eq!(arrived.has_lost(&who, since, (b"a", b"")), is_loss);
    }
}

#[test]
fn root_loses_nothing_by_a_snapshot_with_new_passwords() {
    let mut fixture = Fixture::enabled();
    let (since, reopened) = (fixture.open_streams(), fixture.reopened());
    let former = std::mem::replace(&mut fixture.auth, reopened);
    let root = former.root().unwrap();
    fixture.do_all(["root", "alice", "root"].map(|name| change_password(name, "")));
    let mut arrived = fixture.reopened();
    arrived.take_tokens(former);
    assert!(!arrived.has_lost(&root, since, (b"a", b"")));
}

#[test]
fn user_without_password_cannot_authenticate() {
    let mut fixture = Fixture::enabled();
    fixture.do_all([add_user("silent", true)]);
    assert_eq!(fixture.auth.password_of("silent"), Err(AuthError::NoPasswordUser));
    assert_eq!(fixture.auth.password_of("nobody"), Err(AuthError::Failed));
    let expected = (Bytes::from_static(b"hash"), fixture.auth.revision());
    assert_eq!(fixture.auth.password_of("alice"), Ok(expected));
    assert_eq!(fixture.apply(authenticate("silent", "prefix")), Err(AuthError::Failed));
    fixture.do_all([disable()]);
    assert_eq!(fixture.auth.password_of("alice"), Err(AuthError::NotEnabled));
}

#[test]
fn corrupt_auth_records_fail_to_load() {
    for (key, value) in [
        (&b"revision"[..], &b"short"[..]),
        (b"user/a", b"\xff"),
        (b"role/a", b"\xff"),
        (b"user/\xff", b""),
        (b"something", b""),
    ] {
        assert_eq!(Auth::default().load(key, value), Err(Damaged), "{key:?}");
    }
}

#[test]
fn change_of_a_role_visits_its_ranges_once_for_all_users() {
    let mut fixture = Fixture::enabled();
    fixture.do_all([add_role("other"), grant_permission("other", Type::Read, "k007", "")]);
    fixture.do_all((0..100).map(|it| grant_permission("r", Type::Read, &format!("k{it:03}"), "")));
    let names = Vec::from_iter((0..100).map(|it| format!("u{it}")));
    fixture.do_all(names.iter().flat_map(|it| [add_user(it, false), grant_role(it, "r")]));
    fixture.do_all(names.iter().flat_map(|it| [add_role(it), grant_role(it, it)]));
    fixture.do_all([grant_role("u50", "other")]);
    let (visited, since) = (fixture.auth.visited(), fixture.open_streams());
    fixture.do_all([revoke_permission("r", "k007", "")]);
    assert!(fixture.auth.visited() - visited < 1_000);
    for name in &names {
        let who = fixture.who(name);
        let lost = [b"k006", b"k007"].map(|key| fixture.auth.has_lost(&who, since, (key, b"")));
        assert_eq!(lost, [false, name != "u50"], "{name}");
        let readable = fixture.auth.readable(&who).unwrap().unwrap();
        assert_eq!(readable.len(), 100 + usize::from(name == "u50"), "{name}");
    }
}

#[test]
fn range_that_only_several_roles_cover_follows_each_change_of_them() {
    for others in [0, 3] {
        let mut fixture = Fixture::enabled();
        fixture.do_all([add_role("next"), grant_role("alice", "next")]);
        fixture.do_all(
            (0..others)
                .map(|it| format!("o{it}"))
                .flat_map(|it| [add_role(&it), grant_role("alice", &it)]),
        );
        let grant = || grant_permission("next", Type::Read, "c", "e");
        for (change, is_permitted) in [
            (grant(), true),
            (revoke_permission("next", "c", "e"), false),
            (grant(), true),
            (revoke_role("alice", "next"), false),
            (grant_role("alice", "next"), true),
            (delete_role("next"), false),
        ] {
            let since = fixture.open_streams();
            fixture.do_all([change]);
            let (auth, who) = (&fixture.auth, fixture.who("alice"));
            assert_eq!(auth.permits(&who, Right::Read, b"a", b"e").is_ok(), is_permitted);
            assert_eq!(auth.has_lost(&who, since, (b"a", b"e")), !is_permitted);
            assert!(!auth.has_lost(&who, since, (b"a", b"c")));
        }
    }
}

#[test]
fn snapshot_is_a_loss_only_for_the_users_whose_roles_have_changed() {
    let mut fixture = Fixture::enabled();
    fixture.do_all([add_user("bob", false), add_role("b"), grant_role("bob", "b")]);
    fixture.do_all([
        grant_permission("b", Type::Read, "x", ""),
        grant_permission("b", Type::Read, "y", ""),
    ]);
    let mut former = fixture.reopened();
    ["alice", "bob"].iter().for_each(|it| former.losses.track(it));
    fixture.do_all([revoke_permission("b", "y", "")]);
    let mut arrived = fixture.reopened();
    arrived.take_tokens(former);
    assert_eq!(arrived.losses.take_due(), ["bob"]);
    assert_eq!(
        [b"x", b"y"].map(|key| arrived.has_lost(&fixture.who("bob"), 0, (key, b""))),
        [false, true]
    );
}

#[test]
fn large_loss_is_checked_quickly_for_a_range_that_many_permissions_join() {
    for (prefix, steps_max) in [("x", 1_000), ("k", 4_000)] {
        let mut fixture = Fixture::enabled();
        fixture.do_all(
            ["odd", "lost"].into_iter().flat_map(|it| [add_role(it), grant_role("alice", it)]),
        );
        let key = |n: usize| format!("k{n:03}");
        fixture.do_all(
            (0..200)
                .map(|n| grant_permission(["r", "odd"][n % 2], Type::Read, &key(n), &key(n + 1))),
        );
        fixture.do_all(
            (0..20).map(|n| grant_permission("lost", Type::Read, &format!("{prefix}{n:03}"), "")),
        );
        let since = fixture.open_streams();
        fixture.do_all([delete_role("lost")]);
        let (auth, who) = (&fixture.auth, fixture.who("alice"));
        assert!((0..1_000).all(|_| !auth.has_lost(&who, since, (b"k000", b"k200"))));
        assert!(auth.check_steps() <= steps_max, "{prefix}: {}", auth.check_steps());
        assert_eq!(auth.has_lost(&who, since, (b"x007", b"")), prefix == "x");
    }
}

#[test]
fn changes_of_a_small_role_merge_the_large_roles_of_its_users_once() {
    let mut fixture = Fixture::enabled();
    fixture.do_all(["even", "odd", "small"].map(add_role));
    let key = |n: usize| format!("k{n:03}");
    let part =
        |n: usize| grant_permission(["even", "odd"][n % 2], Type::Read, &key(n), &key(n + 1));
    fixture.do_all((0..200).map(part));
    let names = Vec::from_iter((0..20).map(|it| format!("u{it}")));
    for name in &names {
        fixture.do_all([add_user(name, false), add_role(name)]);
        fixture.do_all(["even", "odd", "small", name].map(|role| grant_role(name, role)));
    }
    for _ in 0..20 {
        let since = fixture.open_streams();
        fixture.do_all([
            grant_permission("small", Type::Read, "k", "l"),
            revoke_permission("small", "k", "l"),
        ]);
        for who in names.iter().map(|it| fixture.who(it)) {
            assert!(!fixture.auth.has_lost(&who, since, (b"k000", b"k200")));
            assert!(fixture.auth.has_lost(&who, since, (b"k000", b"k201")));
        }
    }
    assert!(fixture.auth.check_steps() < 20_000, "{}", fixture.auth.check_steps());
    // The joined ranges must go with one of their roles.
    let since = fixture.open_streams();
    fixture.do_all([revoke_permission("odd", &key(101), &key(102))]);
    assert!(fixture.auth.has_lost(&fixture.who("u7"), since, (b"k000", b"k200")));
}

/// Twenty users, each with a role of its own, the role `spare`, and 100 roles whose ranges join from `k000` to `k200`.
fn with_many_equal_roles() -> (Fixture, Vec<String>) {
    let mut fixture = Fixture::enabled();
    let roles = Vec::from_iter((0..100).map(|it| format!("r{it}")).chain(["spare".to_owned()]));
    fixture.do_all(roles.iter().map(|it| add_role(it)));
    let key = |n: usize| format!("k{n:03}");
    fixture.do_all(
        (0..200).map(|n| grant_permission(&roles[n % 100], Type::Read, &key(n), &key(n + 1))),
    );
    let names = Vec::from_iter((0..20).map(|it| format!("u{it}")));
    for name in &names {
        fixture.do_all([add_user(name, false), add_role(name)]);
        fixture.do_all(roles.iter().chain([name]).map(|role| grant_role(name, role)));
    }
    (fixture, names)
}

#[test]
fn check_searches_only_the_doubted_part_of_a_range() {
    let (mut fixture, names) = with_many_equal_roles();
    fixture.do_all(["k010", "k020"].map(|key| grant_permission("spare", Type::Read, key, "")));
    let since = fixture.open_streams();
    fixture.do_all([delete_role("spare")]);
    assert!(!fixture.auth.has_lost(&fixture.who(&names[0]), since, (b"k000", b"k200")));
    assert!(fixture.auth.check_steps() < 400, "{}", fixture.auth.check_steps());
}

#[test]
fn users_share_the_joined_ranges_of_many_small_roles() {
    let (mut fixture, names) = with_many_equal_roles();
    fixture.do_all(
        [("k", "l"), ("x", "y")].map(|(key, end)| grant_permission("spare", Type::Read, key, end)),
    );
    let since = fixture.open_streams();
    fixture.do_all([delete_role("spare")]);
    for who in names.iter().map(|it| fixture.who(it)) {
        assert!(!fixture.auth.has_lost(&who, since, (b"k000", b"k200")));
    }
    assert!(fixture.auth.check_steps() < 4_000, "{}", fixture.auth.check_steps());
}
