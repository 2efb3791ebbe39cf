//! Streams and roles while permissions change.

mod logins;
mod slow_checks;

use std::sync::Arc;

use prost::Message;

use super::fixture::{Fixture, Peer, frame};
use super::flood::{op, put};
use crate::apply::envelope::Kind;
use crate::auth::Identity;
use crate::auth::Kind::{RoleGrantPermission, RoleRevokePermission};
use crate::auth::jwt::Jwt;
use crate::node::io::Queue;
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::v3electionpb::{LeaderRequest, LeaderResponse};
use crate::rpc::access::TokenKind;

/// The header revision of an end that may be for etcd's grpc-proxy.
const END_REVISION: i64 = 7_777_777_777_777_777_777;
const DENIED: &str = "etcdserver: permission denied";

/// A server with authentication, and the user `u`, who may read `[a, b)` and `[b, c)`.
struct World {
    fixture: Fixture,
    root: Peer,
    user: Peer,
    token: String,
}

fn grant(kind: Type, key: &str, end: &str) -> pb::AuthRoleGrantPermissionRequest {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    let perm = Some(Permission { perm_type: kind as i32, key, range_end });
    pb::AuthRoleGrantPermissionRequest { name: "u".to_owned(), perm }
}

impl World {
    fn new() -> World {
        let mut fixture = Fixture::ready();
        fixture.add_writer("u", "w", "x");
        fixture.add_writer("v", "v", "w");
        fixture.secure();
        fixture.server.auth_options_mut().client_cert_auth = true;
        let (root, user, token) = (fixture.connect(), fixture.connect(), fixture.log_in("u", "u"));
        fixture.server.secured(root.id, Some("root"));
        let mut world = World { fixture, root, user, token };
        world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "a", "b"));
        world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "b", "c"));
        world
    }

    fn send(&mut self, path: &str, request: &impl Message) -> u32 {
        self.root.call(&mut self.fixture, &format!("/etcdserverpb.{path}"), request)
    }

    fn ok(&mut self, path: &str, request: &impl Message) -> u32 {
        let stream = self.send(path, request);
        self.settle();
        assert_eq!(self.root.status(stream), (Some("0"), ""), "{path}");
        stream
    }

    fn put(&mut self, key: &str) {
        self.send("KV/Put", &pb::PutRequest { key: key.to_owned().into(), ..Default::default() });
    }

    fn settle(&mut self) {
        (0..4).for_each(|_| self.fixture.settle());
        self.root.take(&mut self.fixture);
        self.user.take(&mut self.fixture);
    }

    fn open(&mut self, path: &str) -> u32 {
        let token: [(&[u8], &[u8]); 1] = [(b"token", self.token.as_bytes())];
        let headers = if self.token.is_empty() { &[][..] } else { &token };
        let stream = self.user.open(&mut self.fixture, path, headers);
        self.user.grant(&mut self.fixture, stream, 1 << 26);
        stream
    }

    /// Opens a stream with a watcher for each key. Their IDs begin at 0.
    fn watch(&mut self, keys: &[&'static str]) -> u32 {
        let stream = self.open("/etcdserverpb.Watch/Watch");
        self.watch_on(stream, keys);
        stream
    }

    fn watch_on(&mut self, stream: u32, keys: &[&'static str]) {
        for some in keys.chunks(500) {
            for key in some {
                let create = pb::WatchCreateRequest { key: (*key).into(), ..Default::default() };
                let request_union = Some(RequestUnion::CreateRequest(create));
                self.user.message(
                    &mut self.fixture,
                    stream,
                    &pb::WatchRequest { request_union },
                    false,
                );
            }
            self.settle();
        }
    }

    fn observe(&mut self) -> u32 {
        let stream = self.open("/v3electionpb.Election/Observe");
        self.user.message(&mut self.fixture, stream, &LeaderRequest { name: "a".into() }, true);
        self.settle();
        stream
    }

    /// The IDs of the watchers that got events, and of those that were denied.
    fn watched(&self, stream: u32) -> [Vec<i64>; 2] {
        let all = self.user.answers[&stream].messages::<pb::WatchResponse>();
        let denied = all.iter().filter(|it| it.canceled && it.cancel_reason.ends_with(DENIED));
        let fed = all.iter().filter(|it| !it.events.is_empty());
        [fed.map(|it| it.watch_id).collect(), denied.map(|it| it.watch_id).collect()]
    }

    /// Deletes `u`, and adds a user with the same name and role.
    fn replace_user(&mut self) {
        let (name, password) = ("u".to_owned(), "other".to_owned());
        self.ok("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: name.clone() });
        let add = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        self.ok("Auth/UserAdd", &add);
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
        self.ok("Auth/UserGrantRole", &grant);
    }

    /// Switches the server to JWTs, and logs `u` in again.
    fn log_in_with_jwt(&mut self) {
        let jwt = Jwt::new("HS256", None, Some(b"a secret"), 300).unwrap();
        self.fixture.server.auth_options_mut().tokens = TokenKind::Jwt(Arc::new(jwt));
        self.token = self.fixture.log_in("u", "u");
    }

    fn revoke_a(&mut self) {
        let (role, key, range_end) = ("u".to_owned(), "a".into(), "b".into());
        let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
        self.send("Auth/RoleRevokePermission", &request);
    }
}

/// Proposes puts that are applied in the same event-loop iteration as the last change, as those of another member can be.
fn put_behind(world: &mut World, keys: &[&'static str]) {
    propose_puts(world, keys);
    world.settle();
}

/// A put of a client would be refused for its old auth revision.
fn propose_puts(world: &mut World, keys: &[&'static str]) {
    world.fixture.turn();
    let node = world.fixture.server.node_mut();
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    for key in keys {
        let put = pb::PutRequest { key: (*key).into(), ..Default::default() };
        node.propose_for(Some(&root), Kind::Put as u32, &put.encode_to_vec()).unwrap();
    }
}

/// The header revision and the compact revision of each cancellation.
fn ends(world: &World, stream: u32) -> Vec<(i64, i64)> {
    let all = world.user.answers[&stream].messages::<pb::WatchResponse>();
    let ends = all.iter().filter(|it| it.canceled);
    ends.map(|it| (it.header.unwrap().revision, it.compact_revision)).collect()
}

#[test]
fn denial_has_the_first_missing_revision_as_its_compact_revision() {
    let mut world = World::new();
    let stream = world.watch(&["a"]);
    ["a", "b"].into_iter().for_each(|key| world.put(key));
    world.settle();
    world.revoke_a();
    put_behind(&mut world, &["a"]);
    assert_eq!((world.watched(stream), ends(&world, stream)), ([vec![0], vec![0]], vec![(3, 4)]));
}

/// Creates a watcher with the options of etcd's grpc-proxy.
fn watch_as_proxy(world: &mut World, stream: u32, start_revision: i64) {
    let (key, progress_notify, prev_kv) = ("a".into(), true, true);
    let create = pb::WatchCreateRequest {
        key,
        start_revision,
        progress_notify,
        prev_kv,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    world.user.message(&mut world.fixture, stream, &request, false);
    world.settle();
}

#[test]
fn denial_has_a_future_header_revision_if_it_may_be_for_the_grpc_proxy() {
    for (has_certificate, revision) in [(false, END_REVISION), (true, 1)] {
        let mut world = World::new();
        if has_certificate {
            world.token.clear();
            world.fixture.server.secured(world.user.id, Some("u"));
        }
        let stream = world.watch(&[]);
        watch_as_proxy(&mut world, stream, 0);
        world.revoke_a();
        world.settle();
        assert_eq!(ends(&world, stream), [(revision, 2)]);
    }
}

#[test]
fn only_watchers_that_lose_their_permission_end_and_get_no_later_event() {
    // Checking the permissions of 7,000 watchers takes several event-loop iterations.
    for count in [1, 7_000] {
        let mut world = World::new();
        let stream = world.watch(&[vec!["b"], vec!["a"; count]].concat());
        world.revoke_a();
        put_behind(&mut world, &["a", "b"]);
        // The permitted watcher catches up behind the cancelled ones.
        (0..3).for_each(|_| world.settle());
        assert_eq!(world.watched(stream), [vec![0], (1..=count as i64).collect()]);
        assert_eq!(world.fixture.server.core.watch.hub.len(), 1);
    }
}

#[test]
fn watcher_that_catches_up_gets_no_event_before_its_stream_is_checked() {
    let mut world = World::new();
    // The scan of these changes ends after the revocation, and before the check reaches the last watcher.
    let nth = |it: usize| op(Request::RequestPut(put(&format!("z{it}"), Vec::new())));
    let txn = pb::TxnRequest { success: (0..1_000).map(nth).collect(), ..Default::default() };
    world.root.send(&mut world.fixture, &frame(8, 0, 0, &(1u32 << 20).to_be_bytes()));
    (0..12).for_each(|_| _ = world.ok("KV/Txn", &txn));
    let stream = world.watch(&vec!["b"; 20_000]);
    let create =
        pb::WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    world.user.message(&mut world.fixture, stream, &request, false);
    world.revoke_a();
    put_behind(&mut world, &["a"]);
    assert_eq!(world.watched(stream), [vec![], vec![20_000]]);
}

#[test]
fn requests_of_a_stream_get_their_responses_during_its_check() {
    let mut world = World::new();
    let stream = world.watch(&[vec!["b0"], vec!["b"; 20_000], vec!["a"]].concat());
    world.revoke_a();
    propose_puts(&mut world, &["b0"]);
    for _ in 0..3 {
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    let create = pb::WatchCreateRequest { key: "b1".into(), ..Default::default() };
    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    for request in [progress.clone(), progress, RequestUnion::CreateRequest(create)] {
        let request = pb::WatchRequest { request_union: Some(request) };
        world.user.message(&mut world.fixture, stream, &request, false);
    }
    put_behind(&mut world, &["b1", "a"]);
    assert_eq!(world.watched(stream), [vec![0, 20_002], vec![20_001]]);
    let all = world.user.answers[&stream].messages::<pb::WatchResponse>();
    assert_eq!(all.iter().filter(|it| it.watch_id == -1).count(), 2);
}

/// Puts `key`, and returns the number of event-loop iterations until the user has another response on `stream`.
fn iterations_until_event(world: &mut World, stream: u32, key: &'static str) -> usize {
    let before = world.user.answers[&stream].data.len();
    propose_puts(world, &[key]);
    let has_event = |_: &usize| {
        world.fixture.turn();
        world.fixture.finish_log_write();
        world.user.take(&mut world.fixture);
        world.user.answers[&stream].data.len() > before
    };
    (1..5_000).find(has_event).expect("an event")
}

#[test]
fn further_permission_delays_no_event() {
    let mut world = World::new();
    let stream = world.watch(&[vec!["b"; 20_000], vec!["a"]].concat());
    // The last one takes a revocation and a grant.
    for (kind, end) in [(Type::Read, "y"), (Type::Read, "z"), (Type::Readwrite, "z")] {
        world.send("Auth/RoleGrantPermission", &grant(kind, "x", end));
        let iterations = iterations_until_event(&mut world, stream, "a");
        assert!(iterations <= 4, "{iterations}");
    }
}

#[test]
fn series_of_revocations_and_grants_holds_up_no_entry_and_hides_no_loss() {
    let mut world = World::new();
    world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "c", "d"));
    let stream = world.watch(&[vec!["b"; 20_000], vec!["c"]].concat());
    let node = world.fixture.server.node_mut();
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    // Only one pair in the middle concerns a watcher.
    for (key, end) in [vec![("a", "b"); 80], vec![("c", "d")], vec![("a", "b"); 19]].concat() {
        let (role, again) = ("u".to_owned(), grant(Type::Read, key, end).encode_to_vec());
        let revoke =
            pb::AuthRoleRevokePermissionRequest { role, key: key.into(), range_end: end.into() };
        node.propose_for(Some(&root), RoleRevokePermission as u32, &revoke.encode_to_vec())
            .unwrap();
        node.propose_for(Some(&root), RoleGrantPermission as u32, &again).unwrap();
    }
    let applied = |world: &World| world.fixture.server.node().applier.auth.revision();
    let last = applied(&world) + 200;
    (0..2).for_each(|_| world.fixture.settle());
    assert!(applied(&world) >= last, "{} of {last}", applied(&world));
    put_behind(&mut world, &["c"]);
    world.settle();
    assert_eq!(world.watched(stream), [vec![], vec![20_000]]);
}

#[test]
fn revocations_delay_no_event_of_other_watchers() {
    let mut world = World::new();
    let stream = world.watch(&[vec!["b0"; 20_000], vec!["b"]].concat());
    for _ in 0..3 {
        world.revoke_a();
        let iterations = iterations_until_event(&mut world, stream, "b");
        assert!(iterations <= 4, "{iterations}");
        world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "a", "b"));
    }
}

#[test]
fn watcher_ends_within_a_second_although_iterations_are_long() {
    let mut world = World::new();
    let stream = world.watch(&[vec!["b"; 30_000], vec!["a"]].concat());
    world.revoke_a();
    for _ in 0..7 {
        world.fixture.now_ms += 140;
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    world.user.take(&mut world.fixture);
    assert_eq!(world.watched(stream), [vec![], vec![30_000]]);
}

#[test]
fn revocation_without_authentication_ends_no_watcher() {
    let mut world = World::new();
    let stream = world.watch(&["a", "b"]);
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    let [a, b] = [("a", "b"), ("b", "c")].map(|(key, end)| {
        let (role, key, range_end) = ("u".to_owned(), key.into(), end.into());
        (
            RoleRevokePermission,
            pb::AuthRoleRevokePermissionRequest { role, key, range_end }.encode_to_vec(),
        )
    });
    for (kind, request) in [a, (crate::auth::Kind::Disable, Vec::new()), b] {
        world.fixture.server.node_mut().propose_for(Some(&root), kind as u32, &request).unwrap();
    }
    put_behind(&mut world, &["a", "b"]);
    assert_eq!(world.watched(stream), [[1], [0]]);
}

#[test]
fn watcher_that_the_check_has_not_reached_gets_no_large_response() {
    let mut world = World::new();
    for number in 0..12 {
        world.ok("KV/Put", &put(&format!("a{number}"), vec![1; 500_000]));
    }
    let stream = world.watch(&vec!["b"; 20_000]);
    let (key, range_end) = (bytes::Bytes::from("a"), bytes::Bytes::from("b"));
    let delete =
        pb::DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: false };
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    world.user.message(&mut world.fixture, stream, &request, false);
    world.revoke_a();
    world.fixture.turn();
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    let node = world.fixture.server.node_mut();
    node.propose_for(Some(&root), Kind::DeleteRange as u32, &delete.encode_to_vec()).unwrap();
    world.settle();
    assert_eq!(world.watched(stream), [vec![], vec![20_000]]);
    assert_eq!(ends(&world, stream), [(13, 14)]);
}

#[test]
fn watcher_ends_if_its_user_loses_the_root_role_for_a_moment() {
    let mut world = World::new();
    let (name, role) = ("u".to_owned(), "root".to_owned());
    let again = pb::AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
    world.ok("Auth/UserGrantRole", &again);
    let stream = world.watch(&["a", "secret"]);
    world.send("Auth/UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name, role });
    world.send("Auth/UserGrantRole", &again);
    put_behind(&mut world, &["a", "secret"]);
    assert_eq!(world.watched(stream), [[0], [1]]);
}

#[test]
fn watcher_ends_if_its_permission_is_granted_only_after_authentication_is_enabled() {
    let mut world = World::new();
    let stream = world.watch(&["a"]);
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.watch_on(stream, &["early", "late"]);
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    let [early, late] = ["early", "late"].map(|key| grant(Type::Read, key, "").encode_to_vec());
    let enable = (crate::auth::Kind::Enable, Vec::new());
    for (kind, request) in [(RoleGrantPermission, early), enable, (RoleGrantPermission, late)] {
        world.fixture.server.node_mut().propose_for(Some(&root), kind as u32, &request).unwrap();
    }
    put_behind(&mut world, &["a", "early", "late"]);
    assert_eq!(world.watched(stream), [vec![0, 1], vec![2]]);
}

#[test]
fn user_with_a_certificate_keeps_a_watcher_that_is_younger_than_its_replacement() {
    let mut world = World::new();
    world.fixture.server.secured(world.user.id, Some("u"));
    let stream = world.user.open(&mut world.fixture, "/etcdserverpb.Watch/Watch", &[]);
    world.watch_on(stream, &["a"]);
    world.replace_user();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.watch_on(stream, &["b"]);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a", "b"]);
    assert_eq!(world.watched(stream), [[1], [0]]);
}

#[test]
fn backup_that_begins_between_the_two_entries_of_a_grant_has_the_permission() {
    let mut world = World::new();
    let given = grant(Type::Read, "a", "b").perm.unwrap();
    world.fixture.server.node_mut().append_revocation_alone("u", given.clone());
    world.settle();
    let stream = world.send("Maintenance/Snapshot", &pb::SnapshotRequest {});
    world.root.grant(&mut world.fixture, stream, 1 << 20);
    (0..10).for_each(|_| world.settle());
    let parts = world.root.answers[&stream].messages::<pb::SnapshotResponse>();
    let bytes = Vec::from_iter(parts.iter().flat_map(|it| &it.blob).copied());
    let file = crate::bbolt::read::File::open(&bytes).unwrap();
    let mut roles = file.bucket(b"authRoles").unwrap().unwrap();
    let role = std::iter::from_fn(|| roles.next().unwrap()).find(|it| it.key == b"u").unwrap();
    assert!(
        crate::proto::authpb::Role::decode(role.value).unwrap().key_permission.contains(&given)
    );
}

#[test]
fn watcher_is_cancelled_while_a_large_response_is_unread_and_its_end_follows_that() {
    let mut world = World::new();
    for number in 0..40 {
        world.ok("KV/Put", &put(&format!("b{number}"), vec![1; 500_000]));
    }
    let (key, range_end) = (bytes::Bytes::from("b"), bytes::Bytes::from("c"));
    let stream = world.watch(&["a"]);
    let (all, prev_kv) = ((key.clone(), range_end.clone()), true);
    let create = pb::WatchCreateRequest { key, range_end, prev_kv, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    world.user.message(&mut world.fixture, stream, &request, false);
    let delete = pb::DeleteRangeRequest { key: all.0, range_end: all.1, prev_kv: false };
    world.send("KV/DeleteRange", &delete);
    world.fixture.settle();
    world.revoke_a();
    world.fixture.settle();
    assert_eq!(world.fixture.server.core.watch.hub.len(), 1);
    (0..50).for_each(|_| world.settle());
    assert_eq!(world.watched(stream), [vec![1], vec![0]]);
    let all = world.user.answers[&stream].messages::<pb::WatchResponse>();
    assert!(all.last().unwrap().canceled);
}

#[test]
fn observer_ends_with_its_permission_and_gets_no_later_leader() {
    let mut world = World::new();
    let stream = world.observe();
    world.revoke_a();
    put_behind(&mut world, &["a/1"]);
    assert_eq!(world.user.status(stream), (Some("7"), DENIED));
    assert_eq!(world.user.answers[&stream].data, b"");
}

#[test]
fn streams_end_if_their_permission_is_revoked_and_granted_again_at_once() {
    let mut world = World::new();
    let (watch, observe) = (world.watch(&["a", "b"]), world.observe());
    world.revoke_a();
    world.send("Auth/RoleGrantPermission", &grant(Type::Read, "a", "b"));
    put_behind(&mut world, &["a/1", "b"]);
    assert_eq!(world.watched(watch), [vec![1], vec![0]]);
    assert_eq!(world.user.status(observe), (Some("7"), DENIED));
    world.token = world.fixture.log_in("u", "u");
    let again = world.watch(&["a"]);
    world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "x", "y"));
    put_behind(&mut world, &["a"]);
    assert_eq!(world.watched(again), [vec![0], vec![]]);
}

#[test]
fn watcher_ends_if_authentication_is_disabled_right_after_its_revocation() {
    let mut world = World::new();
    // Its check takes several event-loop iterations.
    let stream = world.watch(&[vec!["b"; 5_000], vec!["a"]].concat());
    world.revoke_a();
    propose_puts(&mut world, &["a"]);
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    assert_eq!(world.watched(stream), [vec![], vec![5_000]]);
}

#[test]
fn streams_end_if_their_user_is_deleted_and_added_again_at_once() {
    let mut world = World::new();
    let (watch, observe) = (world.watch(&["a"]), world.observe());
    let (name, options) =
        ("u".to_owned(), Some(crate::proto::authpb::UserAddOptions { no_password: true }));
    world.send("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: name.clone() });
    let add = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
    world.send("Auth/UserAdd", &add);
    world
        .ok("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user: name.clone(), role: name });
    assert_eq!(world.watched(watch), [vec![], vec![0]]);
    assert_eq!(world.user.status(observe), (Some("7"), DENIED));
}

#[test]
fn new_user_of_the_same_name_keeps_a_watcher_that_it_creates_during_a_check() {
    let mut world = World::new();
    world.fixture.server.secured(world.user.id, Some("u"));
    let other = world.user.open(&mut world.fixture, "/etcdserverpb.Watch/Watch", &[]);
    world.user.grant(&mut world.fixture, other, 1 << 26);
    let stream = world.user.open(&mut world.fixture, "/etcdserverpb.Watch/Watch", &[]);
    let create = |world: &mut World, start_revision| {
        let create =
            pb::WatchCreateRequest { key: "b".into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        world.user.message(&mut world.fixture, stream, &request, false);
    };
    ["z", "z"].into_iter().for_each(|key| world.put(key));
    world.settle();
    world.ok("KV/Compact", &pb::CompactionRequest { revision: 3, physical: false });
    create(&mut world, 1);
    world.settle();
    world.replace_user();
    // This stream is checked first, and takes several event-loop iterations.
    world.watch_on(other, &vec!["b0"; 20_000]);
    world.revoke_a();
    for _ in 0..3 {
        world.fixture.turn();
        world.fixture.finish_log_write();
    }
    create(&mut world, 0);
    put_behind(&mut world, &["b"]);
    assert_eq!(world.watched(stream), [vec![1], vec![]]);
}

#[test]
fn stream_of_a_deleted_user_never_gets_the_rights_of_a_later_one() {
    let mut world = World::new();
    let stream = world.watch(&["a"]);
    world.replace_user();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.watch_on(stream, &["b"]);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["b"]);
    assert_eq!(world.watched(stream), [vec![], vec![0, 1]]);
}

#[test]
fn watch_goes_on_when_users_are_loaded_again_after_an_unrelated_change() {
    let mut world = World::new();
    let stream = world.watch(&["a"]);
    world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: "other".to_owned() });
    world.fixture.server.node_mut().applier.auth.loaded();
    put_behind(&mut world, &["a"]);
    assert_eq!(world.watched(stream), [vec![0], vec![]]);
}

#[test]
fn streams_outlive_their_token() {
    let mut world = World::new();
    world.put("a/1");
    let (watch, observe) = (world.watch(&["a/2"]), world.observe());
    world.fixture.now_ms += 400_000;
    world.settle();
    world.ok("Auth/RoleGrantPermission", &grant(Type::Read, "c", "d"));
    world.put("a/2");
    world.ok("KV/DeleteRange", &pb::DeleteRangeRequest { key: "a/1".into(), ..Default::default() });
    assert_eq!(world.watched(watch), [vec![0], vec![]]);
    assert_eq!(world.user.answers[&observe].messages::<LeaderResponse>().len(), 2);
    let refused = world.watch(&["a"]);
    let response = &world.user.answers[&refused].messages::<pb::WatchResponse>()[0];
    assert!(response.cancel_reason.ends_with("invalid auth token"), "{response:?}");
}

#[test]
fn watcher_without_a_user_ends_when_authentication_is_enabled() {
    let mut fixture = Fixture::ready();
    let (root, user) = (fixture.connect(), fixture.connect());
    let mut world = World { fixture, root, user, token: String::new() };
    let stream = world.watch(&["a"]);
    world.fixture.secure();
    world.settle();
    put_behind(&mut world, &["a"]);
    assert!(world.watched(stream).iter().all(Vec::is_empty));
    assert_eq!(world.user.status(stream).0, Some("14"));
    assert_eq!(world.fixture.server.core.watch.hub.len(), 0);
}

#[test]
fn watchers_of_the_grpc_proxy_end_as_compacted_on_a_stream_without_a_user() {
    for token in ["", "forgotten.1"] {
        let mut fixture = Fixture::ready();
        let (root, user) = (fixture.connect(), fixture.connect());
        let mut world = World { fixture, root, user, token: token.to_owned() };
        let stream = world.watch(&[]);
        watch_as_proxy(&mut world, stream, 0);
        world.fixture.secure();
        world.settle();
        put_behind(&mut world, &["a"]);
        [1, 0].into_iter().for_each(|start| watch_as_proxy(&mut world, stream, start));
        let later = world.watch(&[]);
        watch_as_proxy(&mut world, later, 0);
        let [kinds, refusal] = [stream, later].map(|it| {
            let all = world.user.answers[&it].messages::<pb::WatchResponse>();
            Vec::from_iter(all.iter().map(|it| (it.watch_id, it.created, it.canceled)))
        });
        let expected = (0..3).flat_map(|id| [(id, true, false), (id, false, true)]);
        assert_eq!((kinds, refusal), (expected.collect(), vec![(-1, true, true)]), "{token}");
        assert_eq!(ends(&world, stream), [2, 1, 3].map(|it| (END_REVISION, it)));
        assert_eq!(world.fixture.server.core.watch.hub.len(), 0);
    }
}

#[test]
fn own_watcher_of_the_grpc_proxy_does_not_end_its_stream() {
    let mut fixture = Fixture::ready();
    let (root, user) = (fixture.connect(), fixture.connect());
    let mut world = World { fixture, root, user, token: String::new() };
    let stream = world.watch(&["own"]);
    watch_as_proxy(&mut world, stream, 0);
    world.fixture.secure();
    world.settle();
    assert_eq!((world.watched(stream), world.user.status(stream).0), ([vec![], vec![0, 1]], None));
}

#[test]
fn refusals_after_a_denial_are_compactions_for_the_grpc_proxy_unless_a_login_may_help() {
    for (is_deleted, has_new_password) in [(true, false), (false, false), (false, true)] {
        let mut world = World::new();
        let stream = world.watch(&[]);
        watch_as_proxy(&mut world, stream, 0);
        match is_deleted {
            true => world.replace_user(),
            false => world.revoke_a(),
        }
        world.settle();
        if has_new_password {
            let (name, password) = ("u".to_owned(), "other".to_owned());
            let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            world.ok("Auth/UserChangePassword", &change);
        }
        watch_as_proxy(&mut world, stream, 0);
        let compacted = Vec::from_iter(ends(&world, stream).iter().map(|it| it.1));
        assert_eq!(compacted, [2, if has_new_password { 0 } else { 2 }]);
    }
}

#[test]
fn watcher_that_resumes_from_the_future_header_revision_ends_as_compacted() {
    let mut world = World::new();
    let stream = world.watch(&[]);
    for start in [END_REVISION + 1, END_REVISION as f64 as i64, i64::MAX - 2] {
        watch_as_proxy(&mut world, stream, start);
    }
    assert_eq!(ends(&world, stream), [(END_REVISION, 2); 2]);
    assert_eq!(world.fixture.server.core.watch.hub.len(), 1);
}

#[test]
fn client_whose_certificate_lacks_the_permission_may_log_in_when_authentication_is_enabled() {
    let mut world = World::new();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.fixture.server.secured(world.user.id, Some("no user"));
    let stream = world.user.open(&mut world.fixture, "/etcdserverpb.Watch/Watch", &[]);
    world.watch_on(stream, &["a"]);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a"]);
    assert!(world.watched(stream).iter().all(Vec::is_empty));
    assert_eq!(world.user.status(stream).0, Some("14"));
}

#[test]
fn stream_keeps_its_user_while_authentication_is_disabled() {
    let mut world = World::new();
    let stream = world.watch(&["a"]);
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    let create = pb::WatchCreateRequest { key: "secret".into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    world.user.message(&mut world.fixture, stream, &request, false);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a", "secret"]);
    assert_eq!(world.watched(stream), [[0], [1]]);
}

#[test]
fn lowered_permission_replaces_the_former_one() {
    let mut world = World::new();
    let grants = [(Type::Read, ""), (Type::Readwrite, "q"), (Type::Read, "q")];
    let grants = grants.map(|(kind, end)| grant(kind, "p", end));
    grants.iter().for_each(|it| _ = world.ok("Auth/RoleGrantPermission", it));
    let stream = world.ok("Auth/RoleGet", &pb::AuthRoleGetRequest { role: "u".to_owned() });
    let mut listed = world.root.answers[&stream].message::<pb::AuthRoleGetResponse>().perm;
    listed.retain(|it| it.key == "p");
    assert_eq!(listed, [0, 2].map(|at| grants[at].perm.clone().unwrap()));
}

#[test]
fn revocation_before_a_grant_takes_effect_only_with_the_next_entry() {
    for is_granted in [true, false] {
        let mut world = World::new();
        let (stream, again) = (world.watch(&["a"]), grant(Type::Read, "a", "b"));
        let node = world.fixture.server.node_mut();
        node.append_revocation_alone("u", again.perm.clone().unwrap());
        world.settle();
        let read = world.open("/etcdserverpb.KV/Range");
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
        world.user.message(&mut world.fixture, read, &range, true);
        world.settle();
        assert_eq!(world.user.status(read), (Some("0"), ""));
        assert!(world.watched(stream).iter().all(Vec::is_empty));
        if is_granted {
            world.ok("Auth/RoleGrantPermission", &again);
        }
        world.put("a");
        world.settle();
        let expected = if is_granted { [vec![0], vec![]] } else { [vec![], vec![0]] };
        assert_eq!(world.watched(stream), expected);
    }
}

#[test]
fn role_cannot_grow_beyond_its_limit_but_its_permissions_can_be_lowered() {
    let mut world = World::new();
    let long = |number: usize| format!("{number:02}{}", "k".repeat(1_000_000));
    for number in 0..16 {
        world.ok("Auth/RoleGrantPermission", &grant(Type::Readwrite, &long(number), ""));
    }
    let applied = world.fixture.server.node().applier.applied_index();
    let stream = world.send("Auth/RoleGrantPermission", &grant(Type::Read, &long(16), ""));
    world.settle();
    assert_eq!(world.root.status(stream), (Some("3"), "etcdserver: request is too large"));
    assert_eq!(world.fixture.server.node().applier.applied_index(), applied);
    world.ok("Auth/RoleGrantPermission", &grant(Type::Read, &long(0), ""));
    // With a leader of etcd, a repeated grant can be appended.
    let short = |end: &str| grant(Type::Read, "s", end);
    let repeated = short(&"t".repeat(500_000));
    [&short(""), &repeated].into_iter().for_each(|it| _ = world.ok("Auth/RoleGrantPermission", it));
    let (auth, request) = (
        &world.fixture.server.node().applier.auth,
        crate::auth::Request::RoleGrantPermission(repeated),
    );
    assert_eq!(
        [true, false].map(|replaces| auth.would_be_too_large(&request, replaces)),
        [false, true]
    );
}

/// The user, the type and the bytes of a request in the log.
type Entry = (&'static str, u32, Vec<u8>);

fn puts(user: &'static str, lease: i64, keys: impl IntoIterator<Item = String>) -> Entry {
    let put = |key: String| pb::PutRequest { key: key.into(), lease, ..Default::default() };
    let op = |key| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(key))) };
    let txn = pb::TxnRequest { success: keys.into_iter().map(op).collect(), ..Default::default() };
    (user, Kind::Txn as u32, txn.encode_to_vec())
}

fn delete_user(user: &'static str, name: &str) -> Entry {
    let request = pb::AuthUserDeleteRequest { name: name.to_owned() };
    (user, crate::auth::Kind::UserDelete as u32, request.encode_to_vec())
}

/// Renews lease 7 of `u`, which has the key `w`, behind a long entry and `entries`. The user `v` may write `[v, w)`.
/// A learner responds to no poll. Returns whether the renewal has passed them, and its TTL or its error.
fn renew_behind(entries: Vec<Entry>) -> (bool, Result<i64, String>) {
    let propose = |world: &mut World, (user, field, request): Entry| {
        let who = Identity { user: user.to_owned(), revision: u64::MAX };
        world.fixture.server.node_mut().propose_for(Some(&who), field, &request).unwrap();
    };
    let mut world = World::new();
    let add = pb::MemberAddRequest { peer_urls: vec!["http://m:1".to_owned()], is_learner: true };
    let added = world.ok("Cluster/MemberAdd", &add);
    let learner = world.root.answers[&added].message::<pb::MemberAddResponse>().member.unwrap().id;
    world.fixture.hear(learner, crate::node::PeerMessage::Supports { level: 1 });
    world.ok("Auth/RoleGrantPermission", &grant(Type::Write, "y", ""));
    world.ok("Lease/LeaseGrant", &pb::LeaseGrantRequest { id: 7, ttl: 60 });
    propose(&mut world, puts("root", 0, (0..200).map(|at| format!("k{at}"))));
    propose(&mut world, puts("u", 7, ["w".to_owned()]));
    world.settle();
    let slices =
        crate::apply::Slices { decoded_parts: 1_000, compared_keys: 1, weight_min: 1, cost: 1 };
    world.fixture.server.node_mut().set_slices(slices);
    // Proposed directly, because the scheduler would hold writes back.
    let (key, range_end) = ("k".into(), "l".into());
    let compare = vec![pb::Compare { key, range_end, result: 1, ..Default::default() }];
    let long = pb::TxnRequest { compare, ..Default::default() }.encode_to_vec();
    let count = entries.len() + 1;
    propose(&mut world, ("root", Kind::Txn as u32, long));
    entries.into_iter().for_each(|entry| propose(&mut world, entry));
    (0..2).for_each(|_| world.fixture.settle());
    let stream = world.open("/etcdserverpb.Lease/LeaseKeepAlive");
    world.user.message(&mut world.fixture, stream, &pb::LeaseKeepAliveRequest { id: 7 }, true);
    world.fixture.now_ms += 30;
    world.fixture.settle();
    world.user.take(&mut world.fixture);
    assert_eq!(world.fixture.server.node().unapplied(), count);
    let has_passed = world.user.status(stream).0.is_some();
    (0..20).for_each(|_| world.settle());
    let result = match world.user.status(stream).1 {
        "" => Ok(world.user.answers[&stream].message::<pb::LeaseKeepAliveResponse>().ttl),
        error => Err(error.to_owned()),
    };
    (has_passed, result)
}

#[test]
fn renewal_passes_a_long_entry_unless_a_later_one_may_take_its_permission() {
    let own = |count: usize| (0..count).map(|at| format!("w{at}"));
    let scattered = puts("u", 7, own(100).chain(["y".to_owned()]));
    for entry in
        [puts("root", 7, own(1)), puts("root", 7, own(100)), scattered, delete_user("root", "v")]
    {
        assert_eq!(renew_behind(vec![entry]), (true, Ok(60)));
    }
    for (entry, error) in [
        (puts("root", 7, ["secret".to_owned()]), DENIED),
        (puts("root", 7, own(100).chain(["x".to_owned()])), DENIED),
        (delete_user("root", "u"), "etcdserver: invalid auth token"),
    ] {
        assert_eq!(renew_behind(vec![entry]), (false, Err(error.to_owned())));
    }
}

#[test]
fn renewal_passes_entries_that_will_be_denied() {
    let attach = || puts("v", 7, ["v".to_owned()]);
    let revoke =
        || ("v", Kind::LeaseRevoke as u32, pb::LeaseRevokeRequest { id: 7 }.encode_to_vec());
    let delete = |user, key: &'static str, end: &'static str| {
        let (key, range_end) = (key.into(), end.into());
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        (user, Kind::DeleteRange as u32, request.encode_to_vec())
    };
    let grant_role = |user| {
        let request = pb::AuthUserGrantRoleRequest { user: "v".to_owned(), role: "u".to_owned() };
        (user, crate::auth::Kind::UserGrantRole as u32, request.encode_to_vec())
    };
    // None of these lets `v` use the lease.
    let others =
        [delete("v", "w", ""), delete("v", "v", "w"), delete("u", "w1", "w2"), grant_role("v")];
    for entry in [attach(), revoke(), delete_user("v", "u"), delete_user("", "u")] {
        assert_eq!(renew_behind([&others[..], &[entry]].concat()), (true, Ok(60)));
    }
    let detach = puts("u", 0, ["w".to_owned()]);
    for first in [delete("u", "w", ""), delete("root", "u", "\0"), detach, grant_role("root")] {
        assert_eq!(renew_behind(vec![first.clone(), attach()]), (false, Err(DENIED.to_owned())));
        assert_eq!(renew_behind(vec![first, revoke()]), (false, Ok(0)));
    }
}
