//! Watches that are created at a member that has not applied all changes of permissions.

use prost::Message;

use super::trio::Trio;
use crate::auth::Kind;
use crate::proto::authpb::permission::Type;
use crate::proto::authpb::{Permission, UserAddOptions};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_request::RequestUnion;

/// The clients of the leader and the follower have the certificates of `root` and of `u`, who may read the key `p`.
struct World {
    trio: Trio,
    stream: u32,
}

impl World {
    fn new() -> World {
        let mut trio = Trio::new(true);
        for (at, name) in [(trio.leader, "root"), (trio.follower, "u")] {
            trio.members[at].server.auth_options_mut().client_cert_auth = true;
            trio.members[at].server.secured(trio.clients[at].id, Some(name));
        }
        let stream = trio.open(trio.follower, "Watch/Watch", "");
        let mut world = World { trio, stream };
        for name in ["root", "u"].map(str::to_owned) {
            let options = Some(UserAddOptions { no_password: true });
            world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.clone() });
            let add = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
            world.ok("Auth/UserAdd", &add);
            let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
            world.ok("Auth/UserGrantRole", &grant);
        }
        world.grant();
        world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
        world
    }

    fn ok(&mut self, path: &str, request: &impl Message) {
        self.trio.ok(self.trio.leader, path, "", request);
    }

    fn grant(&mut self) {
        let perm = Some(Permission {
            perm_type: Type::Read as i32,
            key: "p".into(),
            ..Default::default()
        });
        let request = pb::AuthRoleGrantPermissionRequest { name: "u".to_owned(), perm };
        self.ok("Auth/RoleGrantPermission", &request);
    }

    fn revoke(&mut self) {
        self.ok("Auth/RoleRevokePermission", &revocation());
    }

    fn put(&mut self) {
        self.ok("KV/Put", &pb::PutRequest { key: "p".into(), ..Default::default() });
    }

    /// Creates a watcher, which must not wait for the entries that the follower lacks.
    fn watch(&mut self) {
        let create = pb::WatchCreateRequest { key: "p".into(), ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.trio.send(self.trio.follower, self.stream, &request, false);
        self.trio.pass(50);
        assert!(self.responses().last().is_some_and(|it| it.created && !it.canceled));
    }

    fn responses(&self) -> Vec<pb::WatchResponse> {
        self.trio.clients[self.trio.follower].answers[&self.stream].messages()
    }

    /// The watcher of each event, and those that have ended.
    fn watched(&self) -> [Vec<i64>; 2] {
        let all = self.responses();
        let events = all.iter().flat_map(|it| it.events.iter().map(|_| it.watch_id));
        [events.collect(), all.iter().filter(|it| it.canceled).map(|it| it.watch_id).collect()]
    }

    fn catch_up(&mut self) {
        self.trio.lags = false;
        self.trio.pass(500);
    }
}

fn revocation() -> pb::AuthRoleRevokePermissionRequest {
    let (role, key) = ("u".to_owned(), "p".into());
    pb::AuthRoleRevokePermissionRequest { role, key, ..Default::default() }
}

#[test]
fn only_watchers_that_are_older_than_an_undone_revocation_end() {
    let mut world = World::new();
    world.trio.lags = true;
    world.watch();
    world.revoke();
    world.watch();
    world.grant();
    world.watch();
    world.put();
    world.catch_up();
    assert_eq!(world.watched(), [vec![2], vec![0, 1]]);
}

#[test]
fn watcher_gets_no_event_while_its_member_applies_a_long_entry_before_its_start() {
    for is_granted in [true, false] {
        let mut world = World::new();
        world.put();
        world.trio.lags = true;
        world.trio.slow_down(world.trio.follower);
        world.revoke();
        world.put();
        world.trio.propose_long(Vec::new());
        world.trio.pass(50);
        if is_granted {
            world.grant();
        }
        world.watch();
        world.catch_up();
        world.trio.pass(1_000);
        assert!(world.watched().iter().all(Vec::is_empty));
        world.trio.pass(5_000);
        let expected = if is_granted { [vec![0], vec![]] } else { [vec![], vec![0]] };
        assert_eq!(world.watched(), expected);
    }
}

#[test]
fn watcher_ends_within_a_second_if_its_member_gets_no_read_index() {
    let mut world = World::new();
    world.trio.loses_reads = true;
    world.watch();
    world.trio.propose(Kind::RoleRevokePermission as u32, &revocation().encode_to_vec());
    world.trio.pass(100);
    world.put();
    world.trio.pass(750);
    assert_eq!(world.watched(), [vec![], vec![0]]);
}

#[test]
fn watcher_begins_at_a_later_read_index_if_the_first_is_lost() {
    let mut world = World::new();
    world.trio.loses_reads = true;
    world.watch();
    world.trio.loses_reads = false;
    world.trio.pass(200);
    world.trio.lags = true;
    world.revoke();
    world.grant();
    world.catch_up();
    assert_eq!(world.watched(), [vec![], vec![0]]);
}
