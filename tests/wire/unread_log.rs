//! Tests a log output that is not being read, as with a stalled container runtime or a suspended terminal.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Command;

use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::http;
use crate::server::{Kind, Server};

/// Capacity of a pipe. Once it is full, the next write blocks until a reader drains it.
const PIPE_BYTES: usize = 64 << 10;

/// Creates a named pipe, opens it for reading and writing, and fills it.
fn full_pipe(path: &Path) -> File {
    assert!(Command::new("mkfifo").arg(path).status().expect("mkfifo runs").success());
    let mut pipe = OpenOptions::new().read(true).write(true).open(path).expect("a pipe");
    let mut line = vec![b'x'; PIPE_BYTES - 1];
    line.push(b'\n');
    pipe.write_all(&line).expect("it holds that much");
    pipe
}

#[test]
fn blocked_log_output_does_not_block_requests_or_shutdown() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let path = home.path().join("log");
    let pipe = full_pipe(&path);
    let outputs = format!("--log-outputs=stderr,{}", path.display());
    // The ready line arrives on stderr: a blocked log output does not block the other outputs.
    let mut server = Server::start(Kind::Ringd, &[&outputs]);
    block_on(async {
        let client = Client::connect(server.client).await;
        let put = pb::PutRequest { key: "key".into(), ..Default::default() };
        assert_eq!(client.call("/etcdserverpb.KV/Put", &put).await.code(), 0);
    });
    assert_eq!(http::get(server.client, "/livez").status, 200);
    let metrics = http::get(server.client, "/metrics").body;
    assert!(metrics.contains("\nringd_log_lines_dropped_total 0\n"), "{metrics}");
    // A late reader gets all lines in order.
    let mut lines = BufReader::new(pipe).lines().skip(1);
    for line in server.log() {
        assert_eq!(lines.next().expect("a line").expect("text"), line);
    }
    let status = server.stop();
    assert!(status.success(), "{status}");

    let other = home.path().join("other");
    let _unread = full_pipe(&other);
    let outputs = format!("--log-outputs=stderr,{}", other.display());
    let mut server = Server::start(Kind::Ringd, &[&outputs]);
    let status = server.stop();
    assert!(status.success(), "{status}");
}
