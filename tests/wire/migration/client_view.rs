//! Captures the client-visible state of a member: keys and hashes at every readable revision, leases, users and
//! members.

use std::collections::BTreeMap;

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::{Client, frame};
use crate::server::Server;

/// The password of all test users, including root.
pub const SECRET: &str = "secret";

#[derive(Debug, Default)]
pub struct ClientView {
    pub revision: i64,
    /// Revision of the last compaction; -1 if there was none.
    pub compacted: i64,
    /// Keys and HashKV by revision. The compacted revision has no hash here, because etcd may return the one from
    /// before the compaction.
    pub at: BTreeMap<i64, (pb::RangeResponse, Option<u32>)>,
    pub leases: BTreeMap<i64, (i64, Vec<Vec<u8>>)>,
    pub users: BTreeMap<String, Vec<String>>,
    pub roles: BTreeMap<String, pb::AuthRoleGetResponse>,
    pub auth: (bool, u64),
    pub alarms: Vec<(u64, i32)>,
    pub members: Vec<pb::Member>,
    pub ids: (u64, u64),
}

impl ClientView {
    /// Clears the members, IDs and alarms, which belong to the cluster and not to its data.
    pub fn without_members(self) -> ClientView {
        ClientView { members: Vec::new(), ids: (0, 0), alarms: Vec::new(), ..self }
    }

    /// Compares part by part, so that a failure names the difference and does not print the whole state.
    pub fn assert_same(&self, other: &ClientView, what: &str) {
        assert_eq!(
            (self.revision, self.compacted, &self.members, self.ids, &self.alarms),
            (other.revision, other.compacted, &other.members, other.ids, &other.alarms),
            "{what}"
        );
        assert_eq!((self.auth, &self.users, &self.roles), (other.auth, &other.users, &other.roles));
        assert_eq!(self.at.len(), other.at.len(), "{what}: readable revisions");
        assert_eq!(self.leases, other.leases, "{what}: leases");
        for (revision, (keys, hash)) in &self.at {
            let other = other.at.get(revision).unwrap_or_else(|| panic!("{what}: no {revision}"));
            assert_eq!(keys.count, other.0.count, "{what}: number of keys at {revision}");
            assert!(*keys == other.0, "{what}: keys at {revision}");
            assert_eq!(*hash, other.1, "{what}: hash at {revision}");
        }
    }
}

/// A client that authenticates as root if auth is enabled.
struct Root {
    client: Client,
    token: Option<String>,
}

impl Root {
    async fn call<A: Message + Default>(&self, path: &str, request: &impl Message) -> A {
        let token = self.token.as_deref().map(|token| ("authorization", token));
        let metadata: Vec<(&str, &str)> = token.into_iter().collect();
        let body = frame(&request.encode_to_vec());
        let reply = self.client.call_with(path, &metadata, body).await;
        assert_eq!(reply.code(), 0, "{path}: {}", reply.text());
        reply.message()
    }
}

/// Logs in as root, and returns the token. Returns `None` while auth is disabled.
pub async fn token(client: &Client) -> Option<String> {
    let request = pb::AuthenticateRequest { name: "root".into(), password: SECRET.into() };
    let reply = client.call("/etcdserverpb.Auth/Authenticate", &request).await;
    (reply.code() == 0).then(|| reply.message::<pb::AuthenticateResponse>().token)
}

pub fn of(server: &Server) -> ClientView {
    block_on(async { look(Client::connect(server.client).await).await })
}

async fn look(client: Client) -> ClientView {
    let status = client.call("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
    let status: pb::AuthStatusResponse = status.message();
    let token = token(&client).await;
    let root = Root { client, token };
    let mut seen =
        ClientView { auth: (status.enabled, status.auth_revision), ..ClientView::default() };
    keys(&root, &mut seen).await;
    leases(&root, &mut seen).await;
    users(&root, &mut seen).await;
    let members: pb::MemberListResponse =
        root.call("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest::default()).await;
    let header = members.header.expect("a header");
    seen.ids = (header.cluster_id, header.member_id);
    seen.members = members.members;
    let alarms: pb::AlarmResponse =
        root.call("/etcdserverpb.Maintenance/Alarm", &pb::AlarmRequest::default()).await;
    seen.alarms = alarms.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
    seen
}

async fn keys(root: &Root, seen: &mut ClientView) {
    let hash = "/etcdserverpb.Maintenance/HashKV";
    let newest: pb::HashKvResponse = root.call(hash, &pb::HashKvRequest { revision: 0 }).await;
    seen.revision = newest.header.expect("a header").revision;
    seen.compacted = newest.compact_revision;
    for revision in seen.compacted.max(1)..=seen.revision {
        let everything = pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision,
            ..Default::default()
        };
        let mut keys: pb::RangeResponse = root.call("/etcdserverpb.KV/Range", &everything).await;
        keys.header = None;
        let hash: pb::HashKvResponse = root.call(hash, &pb::HashKvRequest { revision }).await;
        seen.at.insert(revision, (keys, (revision > seen.compacted).then_some(hash.hash)));
    }
}

async fn leases(root: &Root, seen: &mut ClientView) {
    let leases: pb::LeaseLeasesResponse =
        root.call("/etcdserverpb.Lease/LeaseLeases", &pb::LeaseLeasesRequest {}).await;
    for id in leases.leases.iter().map(|lease| lease.id) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let mut lease: pb::LeaseTimeToLiveResponse =
            root.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
        lease.keys.sort_unstable();
        let keys = lease.keys.iter().map(|key| key.to_vec()).collect();
        seen.leases.insert(id, (lease.granted_ttl, keys));
    }
}

async fn users(root: &Root, seen: &mut ClientView) {
    let users: pb::AuthUserListResponse =
        root.call("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {}).await;
    for name in users.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse = root.call("/etcdserverpb.Auth/UserGet", &request).await;
        seen.users.insert(name, user.roles);
    }
    let roles: pb::AuthRoleListResponse =
        root.call("/etcdserverpb.Auth/RoleList", &pb::AuthRoleListRequest {}).await;
    for role in roles.roles {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let mut found: pb::AuthRoleGetResponse =
            root.call("/etcdserverpb.Auth/RoleGet", &request).await;
        found.header = None;
        seen.roles.insert(role, found);
    }
}
