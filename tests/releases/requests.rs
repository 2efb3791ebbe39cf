//! The requests that fill the archived data directories. They cover every feature of the on-disk format.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ringd::proto::authpb;
use ringd::proto::etcdserverpb as pb;

use super::admin::{Admin, PASSWORD};

/// Base lease TTL in seconds, long enough that no lease expires during a test.
const TTL_S: i64 = 1_000_000;
/// Key lengths that exceed the inline limit of a tree node. The last one also exceeds a page.
const LONG_KEYS: [usize; 3] = [3_489, 3_600, 20_000];
/// Value lengths that exceed the inline limit of a leaf, a page, and a log batch, respectively.
const LARGE_VALUES: [usize; 3] = [2_049, 30_000, 1_200_000];
/// Number of writes that are acknowledged before the process is killed.
const UNDER_LOAD: usize = 300;
/// Number of clients that write until the process is killed.
pub const WRITERS: usize = 4;

/// Writes leases and keys before auth is enabled. Also adds and removes a learner with the unused peer URL `learner`.
pub async fn first_half(admin: &Admin, learner: &str) {
    for id in 1..=3 {
        let grant = pb::LeaseGrantRequest { id, ttl: id * TTL_S };
        let _: pb::LeaseGrantResponse = admin.call("/etcdserverpb.Lease/LeaseGrant", &grant).await;
    }
    for number in 0..60 {
        admin.put(format!("a/{number:02}"), format!("first {number}"), number % 4).await;
    }
    for (number, length) in LONG_KEYS.into_iter().enumerate() {
        // These keys differ only in their last byte.
        for last in *b"abc" {
            let mut key = vec![b'l'; length];
            key.push(last);
            admin.put(key, format!("value of a long key {number}"), 0).await;
        }
    }
    for length in LARGE_VALUES {
        let value: Vec<u8> = (0..length).map(|at| (at / 100) as u8).collect();
        admin.put(format!("large/{length}"), value, 2).await;
    }
    for name in ["a/10", "a/11"] {
        delete(admin, name, "").await;
    }
    let member = pb::MemberAddRequest { peer_urls: vec![learner.to_owned()], is_learner: true };
    let added: pb::MemberAddResponse = admin.call("/etcdserverpb.Cluster/MemberAdd", &member).await;
    let remove = pb::MemberRemoveRequest { id: added.member.expect("the new member").id };
    let _: pb::MemberRemoveResponse =
        admin.call("/etcdserverpb.Cluster/MemberRemove", &remove).await;
}

/// Adds users, enables auth and logs `admin` in. Then adds transactions, a compaction and deletes.
pub async fn second_half(admin: &mut Admin) {
    users(admin).await;
    for round in 0..5 {
        for number in 0..40 {
            admin.put(format!("a/{number:02}"), format!("round {round}"), number % 3).await;
        }
        several(admin, round).await;
    }
    let revoke = pb::LeaseRevokeRequest { id: 3 };
    let _: pb::LeaseRevokeResponse = admin.call("/etcdserverpb.Lease/LeaseRevoke", &revoke).await;
    let revision = admin.revision().await - 150;
    let compact = pb::CompactionRequest { revision, physical: true };
    let _: pb::CompactionResponse = admin.call("/etcdserverpb.KV/Compact", &compact).await;
    delete(admin, "a/2", "a/25").await;
    delete(admin, "large/30000", "").await;
}

/// Forces a checkpoint, and then writes some entries that exist only in the log.
pub async fn the_end(admin: &Admin) {
    let path = "/etcdserverpb.Maintenance/Defragment";
    let _: pb::DefragmentResponse = admin.call(path, &pb::DefragmentRequest {}).await;
    for number in 0..20 {
        admin.put(format!("end/{number}"), "in the log", 0).await;
    }
    several(admin, 9).await;
}

/// Writes at full speed, and calls `kill` when `UNDER_LOAD` writes are acknowledged.
pub async fn load_until_killed(admins: Vec<Admin>, kill: impl FnOnce()) {
    let written = Arc::new(AtomicUsize::new(0));
    let mut writers = Vec::new();
    for (number, admin) in admins.into_iter().enumerate() {
        let written = Arc::clone(&written);
        writers.push(tokio::spawn(async move {
            for round in 0.. {
                let (key, value) = (format!("load/{number}/{}", round % 7), format!("{round}"));
                let (key, value) = (key.into(), value.into());
                let request = pb::PutRequest { key, value, ..Default::default() };
                if admin.try_call("/etcdserverpb.KV/Put", &request).await.code() != 0 {
                    return;
                }
                written.fetch_add(1, Ordering::Relaxed);
            }
        }));
    }
    while written.load(Ordering::Relaxed) < UNDER_LOAD {
        assert!(writers.iter().any(|writer| !writer.is_finished()), "all writes fail");
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    kill();
    for writer in writers {
        writer.await.expect("a writer ends with its connection");
    }
}

async fn delete(admin: &Admin, from: &'static str, to: &'static str) {
    let request =
        pb::DeleteRangeRequest { key: from.into(), range_end: to.into(), ..Default::default() };
    let _: pb::DeleteRangeResponse = admin.call("/etcdserverpb.KV/DeleteRange", &request).await;
}

/// Sends a transaction with two puts and a delete.
async fn several(admin: &Admin, round: usize) {
    use pb::request_op::Request::{RequestDeleteRange, RequestPut};
    let put = |key: String| {
        let value = format!("{round}").into();
        RequestPut(pb::PutRequest { key: key.into(), value, lease: 1, ..Default::default() })
    };
    let gone = format!("t/gone/{}", round.wrapping_sub(1)).into();
    let gone = pb::DeleteRangeRequest { key: gone, ..Default::default() };
    let ops = [put(format!("t/gone/{round}")), put("t/often".to_owned()), RequestDeleteRange(gone)];
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    let request = pb::TxnRequest { success, ..Default::default() };
    let _: pb::TxnResponse = admin.call("/etcdserverpb.KV/Txn", &request).await;
}

async fn users(admin: &mut Admin) {
    let permission = |perm_type, key: &'static str, range_end: &'static str| authpb::Permission {
        perm_type: perm_type as i32,
        key: key.into(),
        range_end: range_end.into(),
    };
    use authpb::permission::Type;
    for (name, permissions) in [
        ("root", vec![]),
        ("reader", vec![permission(Type::Read, "a/", "a0"), permission(Type::Read, "t/often", "")]),
        ("writer", vec![permission(Type::Write, "a/", "\0"), permission(Type::Readwrite, "b", "")]),
    ] {
        let name = name.to_owned();
        let add = pb::AuthRoleAddRequest { name: name.clone() };
        let _: pb::AuthRoleAddResponse = admin.call("/etcdserverpb.Auth/RoleAdd", &add).await;
        for perm in permissions {
            let grant = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(perm) };
            let _: pb::AuthRoleGrantPermissionResponse =
                admin.call("/etcdserverpb.Auth/RoleGrantPermission", &grant).await;
        }
    }
    for (name, no_password, roles) in [
        ("root", false, &["root"][..]),
        ("alice", false, &["reader", "writer"]),
        ("certificate", true, &["reader"]),
    ] {
        let add = pb::AuthUserAddRequest {
            name: name.to_owned(),
            password: if no_password { String::new() } else { PASSWORD.to_owned() },
            options: Some(authpb::UserAddOptions { no_password }),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse = admin.call("/etcdserverpb.Auth/UserAdd", &add).await;
        for role in roles {
            let (user, role) = (name.to_owned(), (*role).to_owned());
            let grant = pb::AuthUserGrantRoleRequest { user, role };
            let _: pb::AuthUserGrantRoleResponse =
                admin.call("/etcdserverpb.Auth/UserGrantRole", &grant).await;
        }
    }
    let path = "/etcdserverpb.Auth/AuthEnable";
    let _: pb::AuthEnableResponse = admin.call(path, &pb::AuthEnableRequest {}).await;
    admin.log_in("root").await;
}
