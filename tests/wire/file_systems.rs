//! Data directories on XFS, btrfs and overlayfs, each of which allocates space in its own way.

use std::path::{Path, PathBuf};
use std::process::Command;

use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::disk::Disk;
use crate::server::{Kind, Server, skip_unprivileged};

const VALUE_BYTES: usize = 1 << 20;
const PUT: &str = "/etcdserverpb.KV/Put";

async fn put(client: &Client, n: usize, length: usize) -> (i32, String) {
    let value = seeded::Random::new(n as u64).bytes(length).into();
    let put = pb::PutRequest { key: format!("key/{n:04}").into(), value, ..Default::default() };
    client.call(PUT, &put).await.status()
}

/// Returns the number of keys.
async fn count_keys(client: &Client) -> usize {
    let all = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        ..Default::default()
    };
    let found: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &all).await.message();
    usize::try_from(found.count).expect("a count")
}

/// XFS needs free space for the whole range of an allocation, including the part that is already allocated.
#[test]
fn on_xfs_a_store_grows_until_the_disk_is_full() {
    /// Of the 1,024 MiB disk, XFS uses 64. The log uses at least 128, and up to 448 while checkpoints lag. A store that
    /// hit this XFS limitation would stop at 416 MiB or earlier.
    const STORE_MIB: usize = 440;
    let Some(disk) = Disk::make("xfs", 1024) else {
        return skip_unprivileged("XFS", &["mkfs.xfs", "mount"], "this user may not mount it");
    };
    let mut server = Server::start_at(Kind::Ringd, &[], &disk.data_dir());
    block_on(async {
        let client = Client::connect(server.client).await;
        for n in 0..STORE_MIB {
            assert_eq!(put(&client, n, VALUE_BYTES).await, (0, String::new()), "{n} MiB");
        }
    });
    // After this, not even an empty file can be created.
    drop(disk.fill_up());
    assert!(server.stop().success());
    server.run().expect("it starts on a full disk");
    assert_eq!(
        block_on(async { count_keys(&Client::connect(server.client).await).await }),
        STORE_MIB
    );
}

/// btrfs is copy-on-write, so on a full disk even overwriting existing blocks can fail.
#[test]
fn member_keeps_running_and_restarts_on_full_btrfs() {
    let Some(disk) = Disk::make("btrfs", 512) else {
        return skip_unprivileged("btrfs", &["mkfs.btrfs", "mount"], "this user may not mount it");
    };
    let mut server = Server::start_at(Kind::Ringd, &[], &disk.data_dir());
    block_on(async {
        let client = Client::connect(server.client).await;
        for n in 0..20 {
            assert_eq!(put(&client, n, VALUE_BYTES).await.0, 0);
        }
        drop(disk.fill_up());
        // Each put either succeeds or is rejected with NOSPACE.
        for n in 0..200 {
            let (code, text) = put(&client, n % 20, 1000).await;
            assert!(code == 0 || text.ends_with("database space exceeded"), "{n}: {code} {text}");
        }
        server.kill();
        server.run().expect("it starts on a full disk");
        let client = Client::connect(server.client).await;
        assert_eq!(count_keys(&client).await, 20);
    });
    assert!(server.stop().success());
}

/// This happens when a container image already contains a data directory.
#[test]
fn data_directory_in_overlayfs_lower_layer_works() {
    let layers = tempfile::tempdir().expect("a temporary directory");
    let folder = |name: &str| -> PathBuf {
        let path = layers.path().join(name);
        std::fs::create_dir(&path).expect("a directory");
        path
    };
    let lower = folder("lower");
    let mut server = Server::start_at(Kind::Ringd, &[], &lower.join("data.etcd"));
    block_on(async {
        let client = Client::connect(server.client).await;
        for n in 0..50 {
            assert_eq!(put(&client, n, 100_000).await.0, 0);
        }
    });
    // Round 0 starts after a clean shutdown, round 1 with a log to replay.
    for round in 0..2 {
        if round == 0 {
            assert!(server.stop().success());
        } else {
            server.kill();
        }
        let [upper, work, merged] =
            ["upper", "work", "merged"].map(|name| folder(&format!("{name}{round}")));
        let Some(mounted) = Overlay::mount(&lower, &upper, &work, &merged) else {
            return skip_unprivileged("overlayfs", &["mount"], "this user may not mount it");
        };
        let mut above = Server::start_at(Kind::Ringd, &[], &merged.join("data.etcd"));
        block_on(async {
            let client = Client::connect(above.client).await;
            for n in 0..100 {
                assert_eq!(put(&client, n, 100_000).await.0, 0);
            }
            let defragment = pb::DefragmentRequest {};
            let path = "/etcdserverpb.Maintenance/Defragment";
            assert_eq!(client.call(path, &defragment).await.code(), 0);
            let alarms = pb::AlarmRequest::default();
            let path = "/etcdserverpb.Maintenance/Alarm";
            let alarms: pb::AlarmResponse = client.call(path, &alarms).await.message();
            assert_eq!(alarms.alarms, []);
        });
        above.kill();
        above.run().expect("it starts again");
        assert_eq!(block_on(async { count_keys(&Client::connect(above.client).await).await }), 100);
        assert!(above.stop().success());
        drop(mounted);
        server.run().expect("the lower one is as it was");
        assert_eq!(block_on(async { count_keys(&Client::connect(server.client).await).await }), 50);
    }
}

/// An overlayfs mount, which is unmounted on drop.
struct Overlay(PathBuf);

impl Overlay {
    fn mount(lower: &Path, upper: &Path, work: &Path, merged: &Path) -> Option<Overlay> {
        let options = format!(
            "lowerdir={},upperdir={},workdir={}",
            lower.display(),
            upper.display(),
            work.display()
        );
        let mut mount = Command::new("mount");
        let mount = mount.args(["-t", "overlay", "-o", &options, "overlay"]).arg(merged);
        let mounted = mount.output().is_ok_and(|output| output.status.success());
        mounted.then(|| Overlay(merged.to_owned()))
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.0).output();
    }
}
