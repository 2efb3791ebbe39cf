//! Tests an exceeded quota and a full disk. Writes are rejected with etcd's NOSPACE alarm, requests that free space
//! still work, and no data is lost.

use bytes::Bytes;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::{Client, Reply};
use crate::disk::{DISK_MIB, Disk};
use crate::http;
use crate::server::{Kind, Server, kinds, skip_unprivileged};

const NOSPACE: i32 = 1;
const EXCEEDED: (i32, &str) = (8, "etcdserver: mvcc: database space exceeded");
const QUOTA_BYTES: usize = 8 << 20;
const VALUE_BYTES: usize = 256 << 10;

const LARGE_VALUE_BYTES: usize = 1 << 20;

async fn put(client: &Client, key: String, length: usize) -> Reply {
    let put = pb::PutRequest {
        key: key.into(),
        value: seeded::Random::new(0).bytes(length).into(),
        ..Default::default()
    };
    client.call("/etcdserverpb.KV/Put", &put).await
}

fn assert_exceeded(kind: Kind, reply: &Reply) {
    assert_eq!(reply.status(), (EXCEEDED.0, EXCEEDED.1.to_owned()), "{kind}: {reply:?}");
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        count_only: true,
        ..Default::default()
    }
}

async fn count(client: &Client) -> (i64, i64) {
    let range: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &all()).await.message();
    (range.count, range.header.expect("a header").revision)
}

async fn alarms(client: &Client, action: i32) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest { action, member_id: 0, alarm: NOSPACE };
    let list: pb::AlarmResponse =
        client.call("/etcdserverpb.Maintenance/Alarm", &request).await.message();
    list.alarms
}

async fn disarm(client: &Client) {
    for armed in alarms(client, 0).await {
        let request =
            pb::AlarmRequest { action: 2, member_id: armed.member_id, alarm: armed.alarm };
        let _: pb::AlarmResponse =
            client.call("/etcdserverpb.Maintenance/Alarm", &request).await.message();
    }
    assert!(alarms(client, 0).await.is_empty(), "the alarm is gone");
}

/// Checks that the NOSPACE alarm is raised, and that it blocks writes but not reads.
async fn assert_nospace(kind: Kind, client: &Client) {
    use pb::request_op::Request::{RequestPut, RequestRange};
    assert_exceeded(kind, &put(client, "one more".to_owned(), 1).await);
    let one = pb::PutRequest { key: Bytes::from_static(b"one more"), ..Default::default() };
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    let writes = txn(RequestPut(one));
    assert_exceeded(kind, &client.call("/etcdserverpb.KV/Txn", &writes).await);
    let grant = pb::LeaseGrantRequest { ttl: 1_000, id: 1 };
    assert_exceeded(kind, &client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await);
    let reads = txn(RequestRange(all()));
    let _: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &reads).await.message();
    assert_eq!(alarms(client, 0).await.len(), 1, "{kind}: the alarm of the only member");
    let status: pb::StatusResponse =
        client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await.message();
    assert!(status.errors.iter().any(|error| error.contains("NOSPACE")), "{kind}: {status:?}");
}

async fn free(client: &Client) {
    let delete = pb::DeleteRangeRequest {
        key: Bytes::from_static(b"fill/"),
        range_end: Bytes::from_static(b"fill0"),
        prev_kv: false,
    };
    let deleted: pb::DeleteRangeResponse =
        client.call("/etcdserverpb.KV/DeleteRange", &delete).await.message();
    assert!(deleted.deleted > 1);
    let revision = deleted.header.expect("a header").revision;
    let compact = pb::CompactionRequest { revision, physical: true };
    let _: pb::CompactionResponse =
        client.call("/etcdserverpb.KV/Compact", &compact).await.message();
    let _: pb::DefragmentResponse = client
        .call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {})
        .await
        .message();
}

#[test]
fn exceeded_quota_blocks_writes_until_space_is_freed_and_alarm_disarmed() {
    for kind in kinds() {
        let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
        let mut server = Server::start(kind, &[&quota]);
        block_on(async {
            let client = Client::connect(server.client).await;
            let mut written = 0;
            let refusal = loop {
                let reply = put(&client, format!("fill/{written}"), VALUE_BYTES).await;
                if reply.code() != 0 {
                    break reply;
                }
                written += 1;
                assert!(
                    written < 4 * QUOTA_BYTES / VALUE_BYTES,
                    "{kind}: the quota is not enforced"
                );
            };
            assert_exceeded(kind, &refusal);
            assert!(written > QUOTA_BYTES / VALUE_BYTES / 4, "{kind}: refused at {written}");
            assert_nospace(kind, &client).await;
            let health = http::get(server.client, "/health");
            assert_eq!(health.status, 503, "{kind}: {health:?}");
            let nospace = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
            assert_eq!(health.body, nospace, "{kind}");
            let excluded = http::get(server.client, "/health?exclude=NOSPACE");
            assert_eq!(excluded.status, 200, "{kind}: {excluded:?}");
            // If etcd's store grows past the quota while a put is in its log, it applies the put and reports an error.
            let most = written + usize::from(kind == Kind::Etcd);
            let keys = count(&client).await.0 as usize;
            assert!((written..=most).contains(&keys), "{kind}: {keys} keys after {written} puts");

            // The alarm survives a restart.
            server.kill();
            server.run().expect("it starts again");
            let client = Client::connect(server.client).await;
            assert_nospace(kind, &client).await;

            free(&client).await;
            assert_exceeded(kind, &put(&client, "not yet".to_owned(), 1).await);
            disarm(&client).await;
            let reply = put(&client, "again".to_owned(), 1).await;
            assert_eq!(reply.code(), 0, "{kind}: {reply:?}");
        });
    }
}

#[test]
fn a_full_disk_raises_nospace_and_loses_nothing() {
    let Some(disk) = Disk::mount() else {
        let why = "this user may not mount a small file system";
        return skip_unprivileged("a full disk", &["mount"], why);
    };
    let kind = Kind::Ringd;
    let mut server = Server::start_at(kind, &[], &disk.data_dir());
    block_on(async {
        let client = Client::connect(server.client).await;
        let mut written = 0;
        let refusal = loop {
            let reply = put(&client, format!("fill/{written}"), LARGE_VALUE_BYTES).await;
            if reply.code() != 0 {
                break reply;
            }
            written += 1;
            assert!(written < 2 * DISK_MIB, "more was written than the disk holds");
        };
        assert_exceeded(kind, &refusal);
        assert_nospace(kind, &client).await;
        assert_eq!(count(&client).await.0 as usize, written);

        server.kill();
        server.run().expect("it starts on a full disk");
        let client = Client::connect(server.client).await;
        assert_nospace(kind, &client).await;
        assert_eq!(count(&client).await.0 as usize, written);

        disk.grow();
        free(&client).await;
        disarm(&client).await;
        let reply = put(&client, "again".to_owned(), LARGE_VALUE_BYTES).await;
        assert_eq!(reply.code(), 0, "{reply:?}");
        assert_eq!(count(&client).await.0, 1);
    });
    drop(server);
}

/// The store is copy-on-write, so even freeing space needs new pages. The member keeps a reserve for that.
#[test]
fn delete_and_compaction_free_space_on_full_disk() {
    let Some(disk) = Disk::mount() else {
        let why = "this user may not mount a small file system";
        return skip_unprivileged("a full disk", &["mount"], why);
    };
    let kind = Kind::Ringd;
    let mut server = Server::start_at(kind, &[], &disk.data_dir());
    block_on(async {
        let client = Client::connect(server.client).await;
        // Write 40 MiB into the store, and then use up the rest of the disk with another file.
        let mut written = 0;
        while written < 40 {
            let reply = put(&client, format!("fill/{written}"), LARGE_VALUE_BYTES).await;
            assert_eq!(reply.code(), 0, "{reply:?}");
            written += 1;
        }
        let ballast = disk.fill_up();
        let refusal = loop {
            let reply = put(&client, format!("fill/{written}"), LARGE_VALUE_BYTES).await;
            if reply.code() != 0 {
                break reply;
            }
            written += 1;
            assert!(written < DISK_MIB, "more was written than the disk holds");
        };
        assert_exceeded(kind, &refusal);
        assert_nospace(kind, &client).await;
        assert_eq!(count(&client).await.0 as usize, written);

        free(&client).await;
        disarm(&client).await;
        assert_eq!(count(&client).await.0, 0);
        let reply = put(&client, "again".to_owned(), LARGE_VALUE_BYTES).await;
        assert_eq!(reply.code(), 0, "{reply:?}");
        assert!(
            ballast.metadata().expect("the ballast").len() > 0,
            "the disk was full all the time"
        );

        server.kill();
        server.run().expect("it starts on a full disk");
        let client = Client::connect(server.client).await;
        assert_eq!(count(&client).await.0, 1);
    });
    drop(server);
}

/// Appends `mib` MiB to the log without changing the store, through large deletes that match no key.
async fn fill_log(client: &Client, mib: usize) {
    // Random bytes, because the log is compressed if the disk seems slow.
    let range_end =
        [b"z".to_vec(), seeded::Random::new(0).bytes(LARGE_VALUE_BYTES)].concat().into();
    let delete = pb::DeleteRangeRequest { key: "z".into(), range_end, prev_kv: false };
    for _ in 0..mib {
        let reply = client.call("/etcdserverpb.KV/DeleteRange", &delete).await;
        assert_eq!(reply.code(), 0, "{reply:?}");
    }
}

/// Starts a server whose store has allocated its space reserve, and whose log has two segments.
fn with_two_segments(disk: &Disk) -> Server {
    let server = Server::start_at(Kind::Ringd, &[], &disk.data_dir());
    block_on(async {
        let client = Client::connect(server.client).await;
        let path = "/etcdserverpb.Maintenance/Defragment";
        assert_eq!(client.call(path, &pb::DefragmentRequest {}).await.code(), 0);
        fill_log(&client, 70).await;
    });
    server
}

#[test]
fn full_disk_raises_no_alarm_while_wal_segments_can_be_reused() {
    let Some(disk) = Disk::mount() else {
        let why = "this user may not mount a small file system";
        return skip_unprivileged("a full disk", &["mount"], why);
    };
    let server = with_two_segments(&disk);
    drop(disk.fill_up());
    block_on(async {
        let client = Client::connect(server.client).await;
        fill_log(&client, 140).await;
        assert_eq!(alarms(&client, 0).await, []);
        assert_eq!(put(&client, "k".to_owned(), 10).await.code(), 0);
    });
    drop(server);
}

/// Writing to blocks that are shared with a reflink copy needs free space. Only the older segment can provide it.
#[test]
fn puts_succeed_on_full_disk_if_wal_segment_has_reflink_copy() {
    let Some(disk) = Disk::make("xfs", 512) else {
        return skip_unprivileged("XFS", &["mkfs.xfs", "mount"], "this user may not mount it");
    };
    let server = with_two_segments(&disk);
    let newest =
        disk.data_dir().join("member/ringd/wal").join(wal::SegmentId::FIRST.next().file_name());
    let mut copy = std::process::Command::new("cp");
    copy.arg("--reflink=always").arg(newest).arg(disk.path().join("copy"));
    assert!(copy.status().expect("cp runs").success());
    drop(disk.fill_up());
    block_on(async { fill_log(&Client::connect(server.client).await, 5).await });
    drop(server);
}
