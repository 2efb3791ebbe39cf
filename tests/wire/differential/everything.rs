//! A fixed sequence that calls each RPC successfully at least once, because random requests may miss an RPC.

use bytes::Bytes;
use ringd::proto::authpb;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::health::{HealthCheckRequest, HealthListRequest};
use ringd::proto::{v3electionpb as election, v3lockpb as lock};

use super::generate::{Step, unreachable_urls};
use super::request::{ADDED, ELECTED, Request};

/// This lease ID and the name below are reserved for the fixed sequence, which deletes everything it creates.
const LEASE: i64 = 0x0ce;
const NAME: &str = "once";

/// Returns the fixed sequence. It omits RPCs that need auth to be on or off, and RPCs that are only safe at the end of
/// a run.
pub fn everything() -> Vec<Step> {
    [keys(), leases(), locks_and_elections(), users(), members(), maintenance()].concat()
}

fn one(request: Request) -> Step {
    Step::Calls(vec![request])
}

fn put(value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: NAME.into(), value: value.into(), ..Default::default() }
}

/// KV and watch requests. Most RPCs are called a second time, with a request that is rejected.
fn keys() -> Vec<Step> {
    let range = |revision| pb::RangeRequest { key: NAME.into(), revision, ..Default::default() };
    let txn = |puts| {
        let op = pb::request_op::Request::RequestPut(put("txn"));
        let op = pb::RequestOp { request: Some(op) };
        Request::Txn(pb::TxnRequest { success: vec![op; puts], ..Default::default() })
    };
    let delete = pb::DeleteRangeRequest { key: NAME.into(), ..Default::default() };
    let compact = || one(Request::Compact(pb::CompactionRequest { revision: 2, physical: true }));
    let watch = pb::WatchCreateRequest { key: NAME.into(), ..Default::default() };
    vec![
        Step::WatchCreate { stream: 0, request: watch },
        one(Request::Put(put("1"))),
        one(Request::Put(pb::PutRequest::default())),
        one(Request::Range(range(0))),
        one(Request::Range(range(i64::MAX))),
        one(Request::RangeStream(range(0))),
        one(Request::RangeStream(range(i64::MAX))),
        one(txn(1)),
        one(txn(2)),
        one(Request::DeleteRange(delete)),
        Step::Drain,
        Step::WatchCancel { stream: 0, watch_id: 0 },
        Step::Settle,
        compact(),
        compact(),
    ]
}

fn leases() -> Vec<Step> {
    vec![
        one(Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: 5_000 })),
        one(Request::KeepAlive(pb::LeaseKeepAliveRequest { id: LEASE })),
        one(Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true })),
        one(Request::LeaseLeases(pb::LeaseLeasesRequest {})),
    ]
}

/// Lock and election requests. They use the lease from [`leases`], and revoke it at the end.
fn locks_and_elections() -> Vec<Step> {
    let key = Bytes::from(format!("{NAME}/{LEASE:x}"));
    let name = || Bytes::from(NAME);
    let asked = || election::LeaderRequest { name: name() };
    let leader =
        || Some(election::LeaderKey { name: name(), key: key.clone(), rev: ELECTED, lease: LEASE });
    let campaign =
        election::CampaignRequest { name: name(), lease: LEASE, value: Bytes::from("1") };
    let proclaim = election::ProclaimRequest { leader: leader(), value: Bytes::from("2") };
    vec![
        one(Request::Lock(lock::LockRequest { name: name(), lease: LEASE })),
        one(Request::Unlock(lock::UnlockRequest { key: key.clone() })),
        one(Request::Campaign(campaign)),
        one(Request::Leader(asked())),
        one(Request::Proclaim(proclaim)),
        Step::Observing { request: Request::Observe(asked()), then: Vec::new() },
        one(Request::Resign(election::ResignRequest { leader: leader() })),
        one(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE })),
    ]
}

fn users() -> Vec<Step> {
    let (name, role) = (|| NAME.to_owned(), || NAME.to_owned());
    let password = || "once".to_owned();
    let (key, range_end) = (|| Bytes::from(NAME), Bytes::new);
    let perm = Some(authpb::Permission { perm_type: 0, key: key(), range_end: range_end() });
    vec![
        one(Request::RoleAdd(pb::AuthRoleAddRequest { name: role() })),
        one(Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
            name: role(),
            perm,
        })),
        one(Request::RoleGet(pb::AuthRoleGetRequest { role: role() })),
        one(Request::RoleList(pb::AuthRoleListRequest {})),
        one(Request::UserAdd(pb::AuthUserAddRequest {
            name: name(),
            password: password(),
            ..Default::default()
        })),
        one(Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
            name: name(),
            password: password(),
            ..Default::default()
        })),
        one(Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name(), role: role() })),
        one(Request::UserGet(pb::AuthUserGetRequest { name: name() })),
        one(Request::UserList(pb::AuthUserListRequest {})),
        one(Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name(), role: role() })),
        one(Request::UserDelete(pb::AuthUserDeleteRequest { name: name() })),
        one(Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
            role: role(),
            key: key(),
            range_end: range_end(),
        })),
        one(Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role() })),
        one(Request::AuthStatus(pb::AuthStatusRequest {})),
    ]
}

/// Adds a learner that is never started, and removes it.
fn members() -> Vec<Step> {
    let [url, other] = unreachable_urls(0);
    vec![
        one(Request::MemberAdd(pb::MemberAddRequest { peer_urls: vec![url], is_learner: true })),
        one(Request::MemberUpdate(pb::MemberUpdateRequest { id: ADDED, peer_urls: vec![other] })),
        one(Request::MemberRemove(pb::MemberRemoveRequest { id: ADDED })),
        one(Request::MemberList(pb::MemberListRequest { linearizable: true })),
    ]
}

fn maintenance() -> Vec<Step> {
    let health = || HealthCheckRequest { service: String::new() };
    vec![
        one(Request::Alarm(pb::AlarmRequest::default())),
        one(Request::Status(pb::StatusRequest {})),
        one(Request::Defragment(pb::DefragmentRequest {})),
        one(Request::Hash(pb::HashRequest {})),
        one(Request::HashKv(pb::HashKvRequest { revision: 0 })),
        one(Request::Snapshot(pb::SnapshotRequest {})),
        one(Request::HealthList(HealthListRequest {})),
        one(Request::HealthCheck(health())),
        Step::Observing { request: Request::HealthWatch(health()), then: Vec::new() },
    ]
}
