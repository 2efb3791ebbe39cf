//! Random requests have the same effect on ringd and etcd members, also with restricted users, leases and a NOSPACE
//! alarm. `RINGD_MIXED_REQUESTS` sets the number of requests per leader.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::request_op::Request as Op;

use super::{V3_5, V3_6, etcd, eventually, with_each_release};
use crate::client::{Client, Reply, frame};
use crate::cluster::Cluster;
use crate::{block_on, rounds};
use seeded::Random;

const USERS: [&str; 2] = ["root", "app"];
const LEASES: usize = 3;

/// A user's authenticated connection to one member.
struct Session {
    client: Client,
    token: String,
}

impl Session {
    async fn open(cluster: &Cluster, at: usize, user: &str) -> Session {
        let client = Client::connect(cluster.members[at].client).await;
        let request = pb::AuthenticateRequest { name: user.into(), password: "secret".into() };
        let response: pb::AuthenticateResponse =
            client.call("/etcdserverpb.Auth/Authenticate", &request).await.message();
        Session { client, token: response.token }
    }

    async fn call(&self, method: &str, request: &impl Message) -> Reply {
        let (path, body) = (format!("/etcdserverpb.{method}"), frame(&request.encode_to_vec()));
        self.client.call_with(&path, &[("token", &self.token)], body).await
    }

    /// Returns the member's keys, hash and lease IDs.
    async fn state(&self) -> (pb::RangeResponse, u32, Vec<i64>) {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let keys: pb::RangeResponse = self.call("KV/Range", &all).await.message();
        let hash: pb::HashKvResponse =
            self.call("Maintenance/HashKV", &pb::HashKvRequest::default()).await.message();
        let leases: pb::LeaseLeasesResponse =
            self.call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}).await.message();
        let mut leases: Vec<i64> = leases.leases.iter().map(|lease| lease.id).collect();
        leases.sort_unstable();
        (pb::RangeResponse { header: None, ..keys }, hash.hash, leases)
    }
}

/// Picks a random key. The user `app` may read and write `both/`, only write `write/`, and not access `none/`.
fn key(rng: &mut Random, number: usize) -> Bytes {
    format!("{}/{number}", rng.pick(&["both", "both", "write", "none"])).into()
}

fn lease(rng: &mut Random) -> i64 {
    1 + rng.index(LEASES) as i64
}

fn put(rng: &mut Random, number: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key(rng, number),
        value: rng.next_u64().to_string().into(),
        lease: if rng.percent(40) { lease(rng) } else { 0 },
        prev_kv: rng.percent(30),
        ..Default::default()
    }
}

/// Generates a random transaction without reads. If a read is denied, etcd 3.5 and 3.6 apply the writes on only some of
/// their members.
fn txn(rng: &mut Random, depth: usize) -> pb::TxnRequest {
    let mut success = Vec::new();
    for number in (depth * 2..).take(1 + rng.index(2)) {
        let request =
            match rng.weighted(&[5, 1, if success.is_empty() && depth < 2 { 4 } else { 0 }]) {
                0 => Op::RequestPut(put(rng, number)),
                1 => Op::RequestDeleteRange(pb::DeleteRangeRequest {
                    key: key(rng, number),
                    prev_kv: rng.percent(30),
                    ..Default::default()
                }),
                _ => Op::RequestTxn(txn(rng, depth + 1)),
            };
        success.push(pb::RequestOp { request: Some(request) });
    }
    let compare = rng.percent(30).then(|| pb::Compare { key: key(rng, 9), ..Default::default() });
    pb::TxnRequest { compare: compare.into_iter().collect(), success, failure: Vec::new() }
}

async fn send(root: &Session, user: &Session, rng: &mut Random) -> Reply {
    match rng.weighted(&[55, 15, 12, 4, 8, 9]) {
        0 => user.call("KV/Txn", &txn(rng, 0)).await,
        1 => user.call("KV/Put", &put(rng, 0)).await,
        2 => {
            user.call("Lease/LeaseGrant", &pb::LeaseGrantRequest { id: lease(rng), ttl: 3_600 })
                .await
        }
        3 => user.call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: lease(rng) }).await,
        4 => {
            let request = pb::DeleteRangeRequest { key: key(rng, 0), ..Default::default() };
            user.call("KV/DeleteRange", &request).await
        }
        _ => set_no_space(root, rng.percent(30)).await,
    }
}

async fn set_no_space(root: &Session, is_raised: bool) -> Reply {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let action = if is_raised { Activate } else { Deactivate }.into();
    let alarm = pb::AlarmType::Nospace.into();
    root.call("Maintenance/Alarm", &pb::AlarmRequest { action, member_id: 1, alarm }).await
}

async fn exercise(cluster: &Cluster, rng: &mut Random) {
    let mut sessions = Vec::new();
    for at in 0..3 {
        let [root, app] = USERS.map(|user| Session::open(cluster, at, user));
        sessions.push([root.await, app.await]);
    }
    let (count, mut succeeded) = (rounds("RINGD_MIXED_REQUESTS", 200), 0);
    for number in 1..=count {
        let [root, app] = &sessions[rng.index(3)];
        let user = if rng.percent(25) { root } else { app };
        succeeded += u64::from(send(root, user, rng).await.code() == 0);
        if number % 50 == 0 {
            let first = sessions[0][0].state().await;
            for (at, [root, _]) in sessions.iter().enumerate() {
                assert_eq!(root.state().await, first, "member {at} after {number} requests");
            }
        }
    }
    assert!((count as u64 / 5..count as u64).contains(&succeeded), "{succeeded} of {count}");
    // The ringd member checks all permissions of its own clients, even where etcd skips checks.
    let [root, app] = &sessions[1];
    set_no_space(root, true).await;
    let delete = pb::DeleteRangeRequest { key: "none/0".into(), ..Default::default() };
    for reply in [
        app.call("KV/DeleteRange", &delete).await,
        app.call("KV/Txn", &nested_delete("none/0")).await,
        app.call("Auth/AuthDisable", &pb::AuthDisableRequest {}).await,
    ] {
        assert_eq!(reply.text(), "etcdserver: permission denied");
    }
    set_no_space(root, false).await;
}

with_each_release!(all_members_stay_equal);
fn all_members_stay_equal(etcd: &Path) {
    let mut cluster = Cluster::mixed(etcd, &["--bcrypt-cost=4"]);
    add_users(&cluster);
    let (mut rng, root) = (Random::new(31), "--user=root:secret");
    for leader in [0, 1] {
        cluster.move_leader(leader);
        cluster.ctl(0, &["auth", "enable"]);
        (0..3).for_each(|at| {
            drop(eventually("a login", || cluster.try_ctl(at, &[root, "get", "k"])))
        });
        block_on(exercise(&cluster, &mut rng));
        cluster.ctl(0, &[root, "auth", "disable"]);
    }
    // After a restart, the member replays its log before it has contact with the others.
    cluster.kill(1);
    cluster.run(1);
    cluster.expect_service();
}

fn add_users(cluster: &Cluster) {
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "user add app:secret",
        "role add app",
        "role grant-permission app readwrite --prefix both/",
        "role grant-permission app write --prefix write/",
        "user grant-role app app",
    ] {
        cluster.ctl(0, &command.split(' ').collect::<Vec<_>>());
    }
}

fn nested_delete(key: &'static str) -> pb::TxnRequest {
    let nest = |op| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(op) }],
        ..Default::default()
    };
    let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    nest(Op::RequestTxn(nest(Op::RequestDeleteRange(delete))))
}

/// Adds the users, puts the key `none/0`, and enables authentication.
fn protect(cluster: &Cluster) {
    add_users(cluster);
    cluster.ctl(0, &["put", "none/0", "secret"]);
    cluster.ctl(0, &["auth", "enable"]);
}

fn expect_secret_everywhere(cluster: &Cluster) {
    for at in 0..3 {
        let get = ["--user=root:secret", "get", "none/0"];
        let found = eventually("a login", || cluster.try_ctl(at, &get));
        assert!(found.contains("secret"), "member {at} has lost the key");
    }
}

#[test]
fn restarting_etcd_3_5_during_nospace_alarm_does_not_disable_auth() {
    let Some(etcd) = etcd(V3_5) else { return };
    let mut cluster = Cluster::mixed(&etcd, &["--bcrypt-cost=4"]);
    protect(&cluster);
    block_on(async { set_no_space(&Session::open(&cluster, 0, "root").await, true).await });
    for at in [0, 2] {
        cluster.shut_down(at);
        cluster.run(at);
    }
    assert!(cluster.try_ctl(0, &["--user=app:secret", "del", "none/0"]).is_err());
    assert!(cluster.try_ctl(0, &["auth", "disable"]).is_err());
    expect_secret_everywhere(&cluster);
    assert!(cluster.try_ctl(1, &["get", "none/0"]).is_err(), "authentication is off");
}

#[test]
fn unauthorized_request_is_not_proposed_while_etcd_member_is_unreachable() {
    let Some(etcd) = etcd(V3_6) else { return };
    let mut cluster = Cluster::mixed(&etcd, &["--bcrypt-cost=4"]);
    cluster.replace(2);
    protect(&cluster);
    cluster.shut_down(0);
    cluster.shut_down(1);
    cluster.run(1);
    eventually("a login", || cluster.try_ctl(1, &["--user=root:secret", "get", "k"]));
    let reply = block_on(async {
        Session::open(&cluster, 1, "app").await.call("KV/Txn", &nested_delete("none/0")).await
    });
    assert_eq!(reply.text(), "etcdserver: permission denied");
    cluster.run(0);
    expect_secret_everywhere(&cluster);
}
