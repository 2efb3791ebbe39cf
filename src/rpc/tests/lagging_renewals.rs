//! Lease renewals with authentication, at members that have not applied all entries.

use std::sync::Arc;

use prost::Message;

use super::trio::Trio;
use crate::apply::envelope::Kind;
use crate::auth::jwt::Jwt;
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::rpc::access::TokenKind;

const LEASE: i64 = 7;
const DENIED: &str = "etcdserver: permission denied";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// The user `u` may write `[p, q)`, and has a lease with the key `p1`.
struct World {
    trio: Trio,
    root: String,
    user: String,
}

impl World {
    fn without_auth(has_statuses: bool) -> World {
        let mut world =
            World { trio: Trio::new(has_statuses), root: String::new(), user: String::new() };
        world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: "u".to_owned() });
        ["root", "u"].into_iter().for_each(|name| world.add_user(name));
        world.grant("p", "q");
        world.ok("Lease/LeaseGrant", &pb::LeaseGrantRequest { id: LEASE, ttl: 5 });
        world.attach("p1");
        world
    }

    fn new(has_statuses: bool) -> World {
        let mut world = World::without_auth(has_statuses);
        world.enable_auth_and_lag();
        world
    }

    fn enable_auth_and_lag(&mut self) {
        self.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
        (self.root, self.user) = (self.log_in("root"), self.log_in("u"));
        self.trio.lags = true;
    }

    fn ok(&mut self, path: &str, request: &impl Message) -> u32 {
        self.trio.ok(self.trio.leader, path, &self.root, request)
    }

    fn add_user(&mut self, name: &str) {
        let (name, password) = (name.to_owned(), name.to_owned());
        let add = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        self.ok("Auth/UserAdd", &add);
        self.ok(
            "Auth/UserGrantRole",
            &pb::AuthUserGrantRoleRequest { user: name.clone(), role: name },
        );
    }

    fn log_in(&mut self, name: &str) -> String {
        let (name, password) = (name.to_owned(), name.to_owned());
        let stream = self.ok("Auth/Authenticate", &pb::AuthenticateRequest { name, password });
        let response = &self.trio.clients[self.trio.leader].answers[&stream];
        response.message::<pb::AuthenticateResponse>().token
    }

    fn grant(&mut self, key: &'static str, end: &'static str) {
        let (perm_type, key, range_end) = (Type::Write as i32, key.into(), end.into());
        let perm = Some(Permission { perm_type, key, range_end });
        let request = pb::AuthRoleGrantPermissionRequest { name: "u".to_owned(), perm };
        self.ok("Auth/RoleGrantPermission", &request);
    }

    fn attach(&mut self, key: &'static str) {
        self.ok("KV/Put", &pb::PutRequest { key: key.into(), lease: LEASE, ..Default::default() });
    }

    /// Sends 100 renewals on one stream to the follower. Returns the number that succeed within half a second, and the error.
    fn renew(&mut self) -> (usize, String) {
        let at = self.trio.follower;
        let stream = self.trio.open(at, "Lease/LeaseKeepAlive", &self.user);
        for _ in 0..100 {
            self.trio.send(at, stream, &pb::LeaseKeepAliveRequest { id: LEASE }, false);
        }
        self.trio.pass(500);
        let client = &self.trio.clients[at];
        let all = client.answers.get(&stream).map(|it| it.messages::<pb::LeaseKeepAliveResponse>());
        let renewed = all.unwrap_or_default().iter().filter(|it| it.ttl == 5).count();
        (renewed, client.status(stream).1.to_owned())
    }
}

#[test]
fn lease_stays_alive_at_a_lagging_follower() {
    for has_statuses in [true, false] {
        let mut world = World::new(has_statuses);
        world.attach("p2");
        world.grant("r", "s");
        for _ in 0..20 {
            assert_eq!(world.renew(), (100, String::new()));
        }
    }
}

#[test]
fn lagging_follower_renews_only_with_the_permissions_that_the_leader_knows() {
    let name = || "u".to_owned();
    type Change<'a> = &'a dyn Fn(&mut World);
    let cases: [(Change<'_>, &str); 5] = [
        (&|world| world.attach("secret"), DENIED),
        (
            &|world| {
                let request = pb::AuthUserRevokeRoleRequest { name: name(), role: name() };
                world.ok("Auth/UserRevokeRole", &request);
            },
            DENIED,
        ),
        (
            &|world| {
                world.ok("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: name() });
                world.add_user("u");
            },
            INVALID_TOKEN,
        ),
        (
            &|world| {
                let (name, password) = (name(), "other".to_owned());
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                world.ok("Auth/UserChangePassword", &request);
            },
            INVALID_TOKEN,
        ),
        (
            &|world| {
                world.trio.lags = false;
                world.attach("r1");
                world.trio.lags = true;
                world.grant("r", "s");
            },
            "",
        ),
    ];
    for (change, error) in cases {
        let mut world = World::new(true);
        change(&mut world);
        assert_eq!(world.renew(), (if error.is_empty() { 100 } else { 0 }, error.to_owned()));
    }
}

#[test]
fn jwt_renews_at_a_lagging_follower_until_its_user_is_replaced() {
    let mut world = World::without_auth(true);
    let jwt = Arc::new(Jwt::new("HS256", None, Some(b"a secret"), 300).unwrap());
    for member in &mut world.trio.members {
        member.server.auth_options_mut().tokens = TokenKind::Jwt(jwt.clone());
    }
    world.enable_auth_and_lag();
    world.attach("p2");
    assert_eq!(world.renew(), (100, String::new()));
    world.grant("r", "s");
    assert_eq!(world.renew(), (100, String::new()));
    let known = world.user.clone();
    world.user = world.log_in("u");
    assert_eq!(world.renew(), (100, String::new()));
    world.ok("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "u".to_owned() });
    world.add_user("u");
    assert_eq!(world.renew(), (0, "etcdserver: revision of auth store is old".to_owned()));
    world.user = known;
    assert_eq!(world.renew(), (0, INVALID_TOKEN.to_owned()));
}

#[test]
fn follower_that_has_missed_auth_enable_renews_only_for_a_permitted_certificate() {
    for (name, error) in
        [(Some("u"), ""), (Some("other"), DENIED), (None, "etcdserver: user name is empty")]
    {
        let mut world = World::without_auth(true);
        let (at, trio) = (world.trio.follower, &mut world.trio);
        trio.members[at].server.auth_options_mut().client_cert_auth = true;
        trio.members[at].server.secured(trio.clients[at].id, name);
        trio.lags = true;
        world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
        assert_eq!(world.renew(), (if error.is_empty() { 100 } else { 0 }, error.to_owned()));
    }
}

/// Proposes an entry that takes the `slow` members 4 s, and then a request of this type.
fn propose_behind_long_entry(trio: &mut Trio, slow: &[usize], entry: &(u32, Vec<u8>)) {
    trio.lags = false;
    slow.iter().for_each(|at| trio.slow_down(*at));
    trio.propose_long(Vec::new());
    trio.propose(entry.0, &entry.1);
    trio.pass(100);
}

fn user_deletion() -> (u32, Vec<u8>) {
    let delete = pb::AuthUserDeleteRequest { name: "u".to_owned() };
    (crate::auth::Kind::UserDelete as u32, delete.encode_to_vec())
}

#[test]
fn renewal_passes_any_entry_unless_a_member_has_applied_it() {
    let revoke = (Kind::LeaseRevoke as u32, pb::LeaseRevokeRequest { id: LEASE }.encode_to_vec());
    for entry in [revoke, user_deletion()] {
        for (slow, renewed) in [(3, 100), (2, 0)] {
            let mut world = World::new(true);
            let (leader, follower) = (world.trio.leader, world.trio.follower);
            let members = [leader, follower, 3 - leader - follower];
            propose_behind_long_entry(&mut world.trio, &members[..slow], &entry);
            assert_eq!(world.renew(), (renewed, String::new()));
            assert_eq!(world.trio.members[leader].server.node().unapplied(), 2);
        }
    }
}

#[test]
fn poll_ends_although_a_response_takes_longer_than_its_retry() {
    let World { mut trio, user, .. } = World::new(true);
    trio.delay_ms = 1_200;
    propose_behind_long_entry(&mut trio, &[0, 1, 2], &user_deletion());
    let at = trio.leader;
    let stream = trio.open(at, "Lease/LeaseKeepAlive", &user);
    trio.send(at, stream, &pb::LeaseKeepAliveRequest { id: LEASE }, true);
    trio.pass(1_500);
    assert_eq!(trio.clients[at].status(stream), (Some("0"), ""));
    assert_eq!(trio.members[at].server.node().unapplied(), 2);
}

#[test]
fn renewal_does_not_pass_an_expiry_that_a_former_leader_has_proposed() {
    let World { mut trio, root, user } = World::new(true);
    let (former, at) = (trio.leader, trio.follower);
    trio.lags = false;
    let remaining_s = |it: &super::fixture::Fixture| {
        it.server.node().applier.lessor.remaining_s(crate::lease::LeaseId(LEASE), it.now_ms)
    };
    while remaining_s(&trio.members[former]) > Some(0) {
        trio.pass(100);
    }
    (0..3).for_each(|member| trio.slow_down(member));
    trio.propose_long(Vec::new());
    trio.pass(1_200);
    let request = pb::MoveLeaderRequest { target_id: trio.members[at].id };
    trio.ok(former, "Maintenance/MoveLeader", &root, &request);
    let stream = trio.open(at, "Lease/LeaseKeepAlive", &user);
    trio.send(at, stream, &pb::LeaseKeepAliveRequest { id: LEASE }, true);
    trio.pass(4_000);
    assert_eq!(trio.clients[at].answers[&stream].message::<pb::LeaseKeepAliveResponse>().ttl, 0);
}
