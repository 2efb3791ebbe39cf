//! Writes random histories from concurrent clients: puts, deletes, transactions, leases, compactions and users.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::request_op::Request as Op;
use tokio::sync::Notify;

use super::client_view::SECRET;
use crate::block_on;
use crate::client::Client;
use crate::server::{Server, TIMEOUT};
use seeded::Random;

const WRITERS: u64 = 4;
const LEASES: usize = 6;
const WRITES_TO_THREE: usize = 400;

async fn call(client: &Client, path: &str, request: &impl Message) -> bool {
    client.call(path, request).await.code() == 0
}

/// Makes `writes` changes that depend on `seed`; only their order between clients varies. With `kill`, the server is
/// killed during the writes.
pub fn write(server: &mut Server, seed: u64, writes: usize, kill: bool) {
    write_with(server, seed, writes, WRITERS, kill);
}

/// Like [`write`], but with a single client, so that a seed always gives the same history.
pub fn write_in_order(server: &mut Server, seed: u64, writes: usize) {
    write_with(server, seed, writes, 1, false);
}

fn write_with(server: &mut Server, seed: u64, writes: usize, clients: u64, kill: bool) {
    block_on(async {
        let client = Client::connect(server.client).await;
        users(&client, seed).await;
        for id in 1..=LEASES as i64 {
            let request = pb::LeaseGrantRequest { id, ttl: 10_000 + id };
            assert!(call(&client, "/etcdserverpb.Lease/LeaseGrant", &request).await);
        }
        let (done, enough) = (Arc::new(AtomicUsize::new(0)), Arc::new(Notify::new()));
        let mut writers = Vec::new();
        for number in 0..clients {
            let client = Client::connect(server.client).await;
            let (done, enough) = (Arc::clone(&done), Arc::clone(&enough));
            let mut rng = Random::new(seed * WRITERS + number);
            writers.push(tokio::spawn(async move {
                while kill || done.load(Ordering::Relaxed) < writes {
                    if !change(&client, &mut rng).await {
                        break;
                    }
                    if done.fetch_add(1, Ordering::Relaxed) + 1 == writes {
                        enough.notify_one();
                    }
                }
            }));
        }
        enough.notified().await;
        if kill {
            server.kill();
        }
        for writer in writers {
            writer.await.expect("a writer");
        }
    });
    if !kill {
        server.stop();
    }
}

/// Sends one random write. Returns false if the server is down.
async fn change(client: &Client, rng: &mut Random) -> bool {
    let key = |rng: &mut Random| -> Vec<u8> { format!("key/{:02}", rng.index(40)).into() };
    let put = |rng: &mut Random| pb::PutRequest {
        key: key(rng).into(),
        value: vec![b'a' + rng.index(26) as u8; rng.pick(&[0, 1, 20, 300, 5_000])].into(),
        lease: if rng.percent(25) { 1 + rng.index(LEASES) as i64 } else { 0 },
        ..Default::default()
    };
    let delete = |rng: &mut Random| {
        let range_end = if rng.percent(20) { b"key/1".to_vec() } else { Vec::new() };
        pb::DeleteRangeRequest { key: key(rng).into(), range_end: range_end.into(), prev_kv: false }
    };
    let reply = match rng.weighted(&[60, 15, 20, 2, 3]) {
        0 => client.call("/etcdserverpb.KV/Put", &put(rng)).await,
        1 => client.call("/etcdserverpb.KV/DeleteRange", &delete(rng)).await,
        2 => {
            let mut first = put(rng);
            first.key = "only/first".into();
            let mut operations = vec![Op::RequestPut(first), Op::RequestPut(put(rng))];
            if rng.percent(30) {
                let key = "key/9".into();
                operations.push(Op::RequestDeleteRange(pb::DeleteRangeRequest {
                    key,
                    ..Default::default()
                }));
            }
            let success =
                operations.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
            let txn = pb::TxnRequest { success, ..Default::default() };
            client.call("/etcdserverpb.KV/Txn", &txn).await
        }
        3 => {
            let id = 1 + rng.index(LEASES) as i64;
            let reply = client
                .call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id })
                .await;
            if reply.broken.is_none() {
                let request = pb::LeaseGrantRequest { id, ttl: 20_000 + id };
                client.call("/etcdserverpb.Lease/LeaseGrant", &request).await;
            }
            reply
        }
        _ => {
            let request = pb::RangeRequest { key: "x".into(), ..Default::default() };
            let now = client.call("/etcdserverpb.KV/Range", &request).await;
            if now.code() != 0 {
                return false;
            }
            let revision =
                now.message::<pb::RangeResponse>().header.map_or(0, |header| header.revision);
            let request =
                pb::CompactionRequest { revision: revision - 30, physical: rng.percent(50) };
            client.call("/etcdserverpb.KV/Compact", &request).await
        }
    };
    // Some requests are rejected, such as a put with a revoked lease. That is fine.
    reply.broken.is_none() && reply.code() != -1
}

async fn users(client: &Client, seed: u64) {
    let auth = |method: &str| format!("/etcdserverpb.Auth/{method}");
    for name in ["root", "alice"] {
        let request = pb::AuthUserAddRequest {
            name: name.to_owned(),
            password: SECRET.to_owned(),
            ..Default::default()
        };
        assert!(call(client, &auth("UserAdd"), &request).await);
    }
    for name in ["root", "reader"] {
        let request = pb::AuthRoleAddRequest { name: name.to_owned() };
        assert!(call(client, &auth("RoleAdd"), &request).await);
    }
    let perm = ringd::proto::authpb::Permission {
        perm_type: (seed % 3) as i32,
        key: "key/".into(),
        range_end: "key0".into(),
    };
    let request =
        pb::AuthRoleGrantPermissionRequest { name: "reader".to_owned(), perm: Some(perm) };
    assert!(call(client, &auth("RoleGrantPermission"), &request).await);
    for (user, role) in [("root", "root"), ("alice", "reader")] {
        let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        assert!(call(client, &auth("UserGrantRole"), &request).await);
    }
}

/// Enables auth. Afterwards only root may read all keys.
pub fn enable_auth(server: &Server) {
    block_on(async {
        let client = Client::connect(server.client).await;
        assert!(call(&client, "/etcdserverpb.Auth/AuthEnable", &pb::AuthEnableRequest {}).await);
    });
}

/// Checks that a migrated member accepts writes. Does nothing if auth is enabled.
pub fn assert_accepts_writes(server: &mut Server, seed: u64) {
    block_on(async {
        let client = Client::connect(server.client).await;
        let status = client.call("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
        let status: pb::AuthStatusResponse = status.message();
        if !status.enabled {
            let mut rng = Random::new(seed);
            for _ in 0..20 {
                assert!(change(&client, &mut rng).await);
            }
        }
    });
}

/// Puts new keys through all three members, and calls `kill` during the writes. Returns the acknowledged keys.
pub fn write_to_three(members: [SocketAddr; 3], kill: impl FnOnce()) -> Vec<Vec<u8>> {
    block_on(async {
        let (done, enough) = (Arc::new(AtomicUsize::new(0)), Arc::new(Notify::new()));
        let mut writers = Vec::new();
        for (number, member) in members.into_iter().cycle().take(9).enumerate() {
            let client = Client::connect(member).await;
            let (done, enough) = (Arc::clone(&done), Arc::clone(&enough));
            writers.push(tokio::spawn(async move {
                let mut acknowledged = Vec::new();
                for write in 0.. {
                    let key: Vec<u8> = format!("new/{number}/{write}").into();
                    let request = pb::PutRequest { key: key.clone().into(), ..Default::default() };
                    match client.call("/etcdserverpb.KV/Put", &request).await.code() {
                        0 => {}
                        // Unavailable: a stall has caused an election.
                        14 => continue,
                        _ => break,
                    }
                    acknowledged.push(key);
                    if done.fetch_add(1, Ordering::Relaxed) + 1 == WRITES_TO_THREE {
                        enough.notify_one();
                    }
                }
                acknowledged
            }));
        }
        // An election can hold up the writers for several seconds.
        tokio::time::timeout(3 * TIMEOUT, enough.notified()).await.expect("enough writes");
        kill();
        let mut acknowledged = Vec::new();
        for writer in writers {
            acknowledged.extend(writer.await.expect("a writer"));
        }
        acknowledged
    })
}
