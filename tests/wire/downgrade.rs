//! Runs a downgrade on ringd and on a real etcd, and compares the responses at each step. Timing is not compared: both
//! lower the version at the leader's next periodic check.

use std::time::{Duration, Instant};

use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::downgrade_request::DowngradeAction::{
    self, Cancel, Enable, Validate,
};

use crate::block_on;
use crate::client::Client;
use crate::http;
use crate::server::{Kind, Server, TIMEOUT, etcd_or_skip};

async fn downgrade(client: &Client, action: DowngradeAction, version: &str) -> String {
    let request = pb::DowngradeRequest { action: action as i32, version: version.to_owned() };
    let reply = client.call("/etcdserverpb.Maintenance/Downgrade", &request).await;
    match reply.code() {
        0 => format!("{action:?} {version}: {}", reply.message::<pb::DowngradeResponse>().version),
        code => format!("{action:?} {version}: {code} {}", reply.text()),
    }
}

async fn status(client: &Client) -> String {
    let path = "/etcdserverpb.Maintenance/Status";
    let status: pb::StatusResponse = client.call(path, &pb::StatusRequest {}).await.message();
    let info = status.downgrade_info.expect("downgrade info");
    format!("{} {} {:?}", status.storage_version, info.enabled, info.target_version)
}

/// Waits until both the Status RPC and `/version` report `version`, and returns the status.
async fn until_version(server: &Server, client: &Client, version: &str) -> String {
    let started = Instant::now();
    let page = format!(r#""etcdcluster":"{version}","storage":"{version}""#);
    loop {
        let found = status(client).await;
        if found.starts_with(version) && http::get(server.client, "/version").body.contains(&page) {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "{}: never {version}, still {found}", server.kind);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn until_line(server: &Server, text: &str) -> String {
    let started = Instant::now();
    loop {
        if let Some(line) = server.log().into_iter().find(|line| line.contains(text)) {
            return line;
        }
        assert!(started.elapsed() < TIMEOUT, "{}: no line with {text:?}", server.kind);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn run_downgrade(kind: Kind) -> Vec<String> {
    let mut server = Server::start(kind, &["--unsafe-no-fsync"]);
    let client = Client::connect(server.client).await;
    let mut transcript = vec![until_version(&server, &client, "3.7.0").await];
    transcript.push(downgrade(&client, Enable, "3.6").await);
    transcript.push(until_version(&server, &client, "3.6.0").await);
    for (action, version) in
        [(Validate, "3.5"), (Validate, "3.6"), (Validate, "3.7"), (Enable, "3.6"), (Enable, "x")]
    {
        transcript.push(downgrade(&client, action, version).await);
    }
    let metrics = http::get(server.client, "/metrics").body;
    assert!(metrics.contains("etcd_cluster_version{cluster_version=\"3.6\"} 1"), "{kind}");
    for line in ["updating cluster version using v3 API", "updated cluster version"] {
        until_line(&server, line).await;
    }
    let ready = until_line(&server, "The server is ready to downgrade").await;
    for part in [r#""target-version":"3.6.0""#, r#""server-version":"3.7.5""#] {
        assert!(ready.contains(part), "{kind}: {ready}");
    }

    // The downgrade survives a restart.
    server.stop();
    server.run().expect("it starts again");
    let client = Client::connect(server.client).await;
    transcript.push(until_version(&server, &client, "3.6.0").await);
    transcript.push(downgrade(&client, Cancel, "").await);
    transcript.push(until_version(&server, &client, "3.7.0").await);
    transcript.push(downgrade(&client, Cancel, "").await);
    transcript.push(downgrade(&client, Validate, "3.6.2").await);
    transcript
}

#[test]
fn downgrade_responses_match_etcd() {
    if etcd_or_skip("a downgrade").is_none() {
        return;
    }
    let [ringd, etcd] = std::thread::scope(|scope| {
        [Kind::Ringd, Kind::Etcd]
            .map(|kind| scope.spawn(move || block_on(run_downgrade(kind))))
            .map(|run_downgrade| run_downgrade.join().expect("a story"))
    });
    assert_eq!(ringd, etcd);
}
