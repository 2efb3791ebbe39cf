//! `usage`, `top`, `history`, the audit log and the console's server. `tests/console/` tests the page in a browser.

mod audit;
mod console;
mod monitoring;
mod top;
mod usage;

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use prost::Message;
use ringd::proto::etcdserverpb as pb;
use serde_json::Value;

use crate::block_on;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::eventually;
use crate::server::Kind;

/// A key that would control a terminal, end a line of JSON or run in a page, and its escaped form.
const HOSTILE: (&[u8], &str) = (
    b"/app/\x1b[2J\"}\n<img src=x onerror=alert(1)>\xff\0\\/k",
    r#"/app/\x1b[2J"}\x0a<img src=x onerror=alert(1)>\xff\x00\\/k"#,
);

fn ringd() -> Command {
    Command::new(Kind::Ringd.binary().expect("the binary"))
}

/// Runs `ringd ctl`. Returns its standard output, or its standard error if it fails.
fn try_ctl(at: SocketAddr, args: &[&str]) -> Result<String, String> {
    let output = ringd()
        .args(["ctl", &format!("--endpoints={at}"), "--command-timeout=30s"])
        .args(args)
        .output();
    let output = output.expect("a process");
    let [out, err] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).expect("text"));
    if output.status.success() { Ok(out) } else { Err(err) }
}

#[track_caller]
fn ctl(at: SocketAddr, line: &str) -> String {
    try_ctl(at, &Vec::from_iter(line.split(' '))).expect(line)
}

#[track_caller]
fn json(at: SocketAddr, line: &str) -> Value {
    serde_json::from_str(&ctl(at, &format!("{line} -w json"))).expect("JSON")
}

/// The field `name` of each row.
fn column(rows: &Value, name: &str) -> Vec<Value> {
    rows.as_array().expect("rows").iter().map(|row| row[name].clone()).collect()
}

fn call<R: Message + Default>(
    at: SocketAddr,
    method: &str,
    requests: impl IntoIterator<Item = impl Message>,
) -> Vec<R> {
    block_on(async {
        let (client, mut responses) = (Client::connect(at).await, Vec::new());
        for request in requests {
            responses
                .push(client.call(&format!("/etcdserverpb.KV/{method}"), &request).await.message());
        }
        responses
    })
}

fn put(at: SocketAddr, pairs: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>) {
    let request = |(key, value): (Vec<u8>, Vec<u8>)| pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    call::<pb::PutResponse>(
        at,
        "Put",
        pairs.into_iter().map(|(key, value)| request((key.into(), value.into()))),
    );
}

const ROOT: &str = "--user=root:sesame";
const ALICE: &str = "--user=alice:wonderland";

/// Turns authentication on. Alice may read and write below `/app/`, and read the key `/other/one`.
fn add_users(at: SocketAddr) {
    for line in [
        "user add root:sesame",
        "user grant-role root root",
        "user add alice:wonderland",
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "role grant-permission app read /other/one",
        "user grant-role alice app",
        "auth enable",
    ] {
        ctl(at, line);
    }
}

fn single(args: &[&str]) -> (Cluster, SocketAddr) {
    let cluster = Cluster::start_direct(1, &[args, &["--bcrypt-cost=4"]].concat());
    let at = cluster.members[0].client;
    (cluster, at)
}
