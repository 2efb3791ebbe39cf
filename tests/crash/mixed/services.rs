//! Leases, tokens, alarms and hashes work through ringd and etcd members, under a ringd or an etcd leader.

use std::path::Path;
use std::time::Instant;

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use super::{NEWEST, NO_WAITING, RINGD, V3_5, etcd, eventually, with_each_release};
use crate::block_on;
use crate::client::{Client, Reply, frame};
use crate::cluster::Cluster;

with_each_release!(leases_and_alarms_work_through_every_member);
fn leases_and_alarms_work_through_every_member(etcd: &Path) {
    let cluster = Cluster::mixed(etcd, &[]);
    let grant = |at, id, ttl| {
        eventually("a key with a lease", || {
            let (begun, request) = (Instant::now(), pb::LeaseGrantRequest { id, ttl });
            assert_eq!(cluster.call(at, "Lease/LeaseGrant", &request).code(), 0);
            let put = ["put", &format!("leased{id}"), "", &format!("--lease={id}")];
            // A short lease may expire before the put arrives.
            cluster.try_ctl(at, &put).inspect_err(|error| {
                let is_late = begun.elapsed().as_secs_f64() >= ttl as f64;
                assert!(is_late && error.contains("lease not found"), "{error}");
            })
        });
    };
    grant(1, 1, 600);
    for leader in [1, 0] {
        cluster.move_leader(leader);
        grant(2, 2, 2);
        for at in 0..3 {
            assert!(cluster.ctl(at, &["lease", "keep-alive", "--once", "1"]).contains("TTL(600)"));
            let told = cluster.ctl(at, &["lease", "timetolive", "--keys", "1"]);
            assert!(told.contains("TTL(600s)") && told.contains("keys([leased1])"), "{told}");
            assert!(cluster.ctl(at, &["lease", "timetolive", "9"]).contains("already expired"));
            assert!(cluster.try_ctl(at, &["lease", "keep-alive", "--once", "9"]).is_err());

            let alarm =
                pb::AlarmRequest { action: 1, member_id: cluster.listed_id(at, at), alarm: 1 };
            assert_eq!(cluster.call(at, "Maintenance/Alarm", &alarm).code(), 0);
            let refused = cluster.try_ctl((at + 1) % 3, &["put", "a", "b"]).unwrap_err();
            assert!(refused.contains("database space exceeded"), "{refused}");
            assert!(cluster.ctl((at + 2) % 3, &["alarm", "disarm"]).contains("NOSPACE"));
        }
        eventually("the end of a lease", || {
            let found = cluster.ctl(2, &["get", "leased2"]);
            if found.is_empty() { Ok(()) } else { Err(found) }
        });
        cluster.expect_service();
        for at in 0..3 {
            let lines = cluster.ctl(at, &["endpoint", "hashkv", "--cluster"]);
            let hashes: Vec<_> = lines.lines().filter_map(|line| line.split(", ").nth(1)).collect();
            assert_eq!(hashes, [hashes[0]; 3]);
        }
    }
}

fn enable_auth(cluster: &Cluster) {
    cluster.ctl(1, &["user", "add", "root:secret"]);
    cluster.ctl(1, &["auth", "enable"]);
}

fn log_in(cluster: &Cluster, at: usize) -> String {
    let request = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    cluster.call(at, "Auth/Authenticate", &request).message::<pb::AuthenticateResponse>().token
}

fn call_as(
    cluster: &Cluster,
    at: usize,
    token: &str,
    method: &str,
    request: &impl Message,
) -> Reply {
    block_on(async {
        let client = Client::connect(cluster.members[at].client).await;
        let body = frame(&request.encode_to_vec());
        client.call_with(&format!("/etcdserverpb.{method}"), &[("token", token)], body).await
    })
}

with_each_release!(txn_with_unauthorized_read_writes_on_no_member);
fn txn_with_unauthorized_read_writes_on_no_member(etcd: &Path) {
    use pb::request_op::Request as Op;
    let cluster = Cluster::mixed(etcd, &["--bcrypt-cost=4"]);
    for command in [
        "user add u:p",
        "role add r",
        "role grant-permission r readwrite own",
        "user grant-role u r",
    ] {
        cluster.ctl(1, &command.split(' ').collect::<Vec<_>>());
    }
    enable_auth(&cluster);
    let login = pb::AuthenticateRequest { name: "u".to_owned(), password: "p".to_owned() };
    let login: pb::AuthenticateResponse = cluster.call(1, "Auth/Authenticate", &login).message();
    let put = Op::RequestPut(pb::PutRequest { key: "own".into(), ..Default::default() });
    let get = Op::RequestRange(pb::RangeRequest { key: "other".into(), ..Default::default() });
    let success = [put, get].map(|op| pb::RequestOp { request: Some(op) }).into();
    let txn = pb::TxnRequest { success, ..Default::default() };
    assert_eq!(
        call_as(&cluster, 1, &login.token, "KV/Txn", &txn).text(),
        "etcdserver: permission denied"
    );
    assert_eq!(cluster.ctl(0, &["--user=u:p", "get", "own"]), "");
}

with_each_release!(auth_token_is_valid_on_every_member);
fn auth_token_is_valid_on_every_member(etcd: &Path) {
    let mut cluster = Cluster::mixed(etcd, &[NO_WAITING, "--bcrypt-cost=4"]);
    let ids = [0, 1, 2].map(|at| cluster.listed_id(0, at));
    enable_auth(&cluster);
    let tokens = [0, 1, 2].map(|at| log_in(&cluster, at));
    let expect_tokens = |cluster: &Cluster| {
        for at in cluster.running() {
            for token in &tokens {
                let put = pb::PutRequest { key: "a".into(), ..Default::default() };
                assert_eq!(
                    call_as(cluster, at, token, "KV/Put", &put).text(),
                    "",
                    "{token} at {at}"
                );
            }
        }
    };
    // Every member knows the first token by now, because each has since applied its own login.
    expect_tokens(&cluster);
    let request = pb::MoveLeaderRequest { target_id: ids[1] };
    // The first member leads, unless a stall has caused an election.
    let mut asked = 0;
    eventually("the change of the leader", || {
        let reply = call_as(&cluster, asked % 3, &tokens[1], "Maintenance/MoveLeader", &request);
        asked += 1;
        if reply.text() == "etcdserver: not leader" {
            return Err(reply.text());
        }
        assert_eq!(reply.code(), 0, "{reply:?}");
        Ok(())
    });
    log_in(&cluster, 2);
    expect_tokens(&cluster);
    for at in [0, 2] {
        let request = pb::MemberRemoveRequest { id: ids[at] };
        assert_eq!(call_as(&cluster, 1, &tokens[0], "Cluster/MemberRemove", &request).code(), 0);
        cluster.wait_end(at);
    }
    cluster.wait_for_line(1, "the last etcd member has left");
    expect_tokens(&cluster);
}

#[test]
fn member_promote_forwards_auth_token_to_etcd_leader() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::mixed(&etcd, &[NO_WAITING, "--bcrypt-cost=4"]);
    let learner = cluster.add_learner(0, RINGD);
    let id = format!("{:x}", cluster.listed_id(0, learner));
    cluster.run(learner);
    enable_auth(&cluster);
    assert!(cluster.try_ctl(1, &["member", "promote", &id]).is_err());
    eventually("the promotion", || {
        cluster.try_ctl(1, &["--user=root:secret", "member", "promote", &id])
    });
}

/// Returns the flags that make the leader compare the members' hashes every 300 ms, for the given etcd release.
pub fn checks(etcd: &Path) -> &'static [&'static str] {
    match etcd.ends_with(V3_5) {
        true => {
            &["--experimental-corrupt-check-time=300ms", "--experimental-initial-corrupt-check"]
        }
        false => &[
            "--corrupt-check-time=300ms",
            "--compact-hash-check-time=300ms",
            "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
        ],
    }
}

with_each_release!(ringd_leader_raises_corrupt_alarm_for_diverged_etcd_member);
fn ringd_leader_raises_corrupt_alarm_for_diverged_etcd_member(etcd: &Path) {
    const VALUE: &str = "a value that will be damaged";
    let mut cluster = Cluster::mixed(etcd, &checks(etcd)[..1]);
    cluster.move_leader(1);
    cluster.ctl(2, &["put", "a", VALUE]);
    let id = cluster.listed_id(1, 2);
    cluster.signal(2, libc::SIGTERM);
    cluster.wait_end(2);
    let path = cluster.data_dir(2).join("member/snap/db");
    let mut database = std::fs::read(&path).expect("etcd's database");
    while let Some(at) = database.windows(VALUE.len()).position(|bytes| bytes == VALUE.as_bytes()) {
        database[at] = b'A';
    }
    std::fs::write(&path, database).expect("a writable file");
    cluster.launch(2);
    let alarms = eventually("an alarm", || {
        Some(cluster.alarms(1)).filter(|all| !all.is_empty()).ok_or(String::new())
    });
    assert_eq!(alarms, [pb::AlarmMember { member_id: id, alarm: pb::AlarmType::Corrupt as i32 }]);
}
