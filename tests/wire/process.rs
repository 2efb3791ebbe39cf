//! Tests startup errors and shutdown of the ringd process.

use std::path::Path;
use std::process::Command;

use ringd::proto::etcdserverpb as pb;
use tempfile::TempDir;

use crate::block_on;
use crate::client::Client;
use crate::ports::free_ports;
use crate::server::{Ended, Kind, Server, run_to_end};

/// Exit code for a fatal error. An invalid command line exits with 2.
const EXIT_FATAL: i32 = 1;

fn ringd(data_dir: &Path) -> Command {
    let [client, peer] = free_ports();
    let mut command = Command::new(Kind::Ringd.binary().expect("the binary under test"));
    command
        .arg("--data-dir")
        .arg(data_dir)
        .arg(format!("--listen-client-urls=http://{client}"))
        .arg(format!("--advertise-client-urls=http://{client}"))
        .arg(format!("--listen-peer-urls=http://{peer}"));
    command
}

/// Asserts that the process failed with a single log line, which contains all strings in `says`.
fn assert_refused(ended: &Ended, says: &[&str]) {
    assert_eq!(ended.status.code(), Some(EXIT_FATAL), "{ended:#?}");
    assert_eq!(ended.log.len(), 1, "one line: {ended:#?}");
    for part in says {
        assert!(ended.log[0].contains(part), "{part:?} is missing: {ended:#?}");
    }
}

fn put(server: &Server, key: &'static str) -> i64 {
    block_on(async {
        let client = Client::connect(server.client).await;
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        let put: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.message();
        put.header.expect("a header").revision
    })
}

#[test]
fn startup_rejects_data_directory_in_use() {
    let server = Server::start(Kind::Ringd, &[]);
    put(&server, "before");
    let ended = run_to_end(&mut ringd(&server.data_dir()));
    let dir = server.data_dir().display().to_string();
    assert_refused(&ended, &["in use by another process", &dir, "--data-dir"]);
    assert_eq!(put(&server, "after"), 3);
}

#[test]
fn startup_rejects_etcd_data_directory_and_leaves_it_intact() {
    let home = TempDir::new().expect("a temporary directory");
    let dir = home.path().join("default.etcd");
    let is_etcds = |dir: &Path| {
        let ended = run_to_end(&mut ringd(dir));
        assert_refused(&ended, &["holds the data of an etcd member", &dir.display().to_string()]);
    };
    if Kind::Etcd.binary().is_some() {
        let mut etcd = Server::start_at(Kind::Etcd, &[], &dir);
        put(&etcd, "before");
        // Check both while etcd is running and after it has stopped.
        is_etcds(&dir);
        etcd.stop();
        is_etcds(&dir);
        etcd.run().expect("etcd finds its data");
        assert_eq!(put(&etcd, "after"), 3);
    } else {
        std::fs::create_dir_all(dir.join("member/snap")).expect("a directory");
        std::fs::write(dir.join("member/snap/db"), b"").expect("a file");
        is_etcds(&dir);
    }
}

#[test]
fn address_in_use_fails_startup_with_one_error_line() {
    let server = Server::start(Kind::Ringd, &[]);
    let home = TempDir::new().expect("a temporary directory");
    let mut command = ringd(home.path());
    command.arg(format!("--listen-client-urls=http://{}", server.client));
    assert_refused(&run_to_end(&mut command), &["cannot listen on", &server.endpoint()]);
}

#[test]
fn unusable_data_directory_fails_startup_with_one_error_line() {
    let home = TempDir::new().expect("a temporary directory");
    let file = home.path().join("file");
    std::fs::write(&file, b"").expect("a file");
    let ended = run_to_end(&mut ringd(&file.join("data")));
    assert_refused(&ended, &["cannot be used", &file.display().to_string()]);
}

#[test]
fn sigterm_closes_streams_and_exits_without_data_loss() {
    let mut server = Server::start(Kind::Ringd, &[]);
    put(&server, "kept");
    let addr = server.client;
    block_on(async {
        let client = Client::connect(addr).await;
        let mut watch = client.open("/etcdserverpb.Watch/Watch").await;
        let create = pb::WatchCreateRequest { key: "kept".into(), ..Default::default() };
        let union = pb::watch_request::RequestUnion::CreateRequest(create);
        watch.send(&pb::WatchRequest { request_union: Some(union) });
        assert!(watch.message::<pb::WatchResponse>().await.created);
        let status = server.stop();
        assert!(status.success(), "{status}");
        let end = watch.end().await;
        assert_eq!(end.code(), 14, "{end:?}");
    });
    server.run().expect("it starts again");
    assert_eq!(put(&server, "kept"), 3);
}
