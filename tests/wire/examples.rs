//! Runs the example programs of docs/CLIENTS.md. Each takes a lease and a lock, and watches keys while the server is
//! killed and restarted.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};

use etcd_client::{Client, GetOptions};

use crate::block_on;
use crate::server::{Kind, Server, TIMEOUT, skip};

/// The key changes that each program must print, despite the server restart.
const CHANGES: [&str; 4] =
    ["config/a = 1", "config/color = red", "config/color = blue", "config/color deleted"];

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients").join(name)
}

/// Returns the installed example programs, each with the name that it uses in its keys.
fn programs() -> Vec<(&'static str, Command)> {
    let mut python = Command::new(file("bin/venv/bin/python"));
    python.arg(file("python/example.py"));
    let mut node = Command::new("node");
    node.arg(file("node/example.js"));
    // `cargo test` builds the Rust example along with the tests.
    let rust = Path::new(env!("CARGO_BIN_EXE_ringd")).with_file_name("examples").join("client");
    let all = [
        ("python", file("bin/python.stamp"), python),
        ("go", file("bin/go.stamp"), Command::new(file("bin/go-example"))),
        ("node", file("bin/node.stamp"), node),
        ("rust", rust.clone(), Command::new(rust)),
    ];
    let mut there = Vec::new();
    for (name, needed, command) in all {
        if needed.is_file() {
            there.push((name, command));
        } else {
            skip(name, "its example is not there (tests/clients/build and cargo build --examples)");
        }
    }
    there
}

/// The running example programs and their output. They are killed on drop.
struct Running {
    children: Vec<Child>,
    lines: Receiver<(&'static str, String)>,
    written: BTreeMap<&'static str, Vec<String>>,
}

impl Running {
    fn start(endpoint: &str) -> Running {
        let (sender, lines) = mpsc::channel();
        let mut running = Running { children: Vec::new(), lines, written: BTreeMap::new() };
        for (name, mut command) in programs() {
            let child = command.arg(endpoint).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
            let mut child = child.unwrap_or_else(|error| panic!("{name} does not start: {error}"));
            let output = child.stdout.take().expect("piped");
            let sender = sender.clone();
            std::thread::spawn(move || pass_on(name, output, &sender));
            running.children.push(child);
            running.written.insert(name, Vec::new());
        }
        running
    }

    /// Waits until every program has printed `line`, with `NAME` replaced by the program's name.
    fn wait_for(&mut self, line: &str) {
        let is_there =
            |(name, written): (&&str, &Vec<String>)| written.contains(&line.replace("NAME", name));
        while !self.written.iter().all(is_there) {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok((name, line)) => self.written.get_mut(name).expect("it was started").push(line),
                Err(_) => panic!("not all have written {line:?}: {:#?}", self.written),
            }
        }
    }
}

fn pass_on(
    name: &'static str,
    output: impl std::io::Read,
    sender: &Sender<(&'static str, String)>,
) {
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        let _ = sender.send((name, line));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

async fn connect(server: &Server) -> Client {
    Client::connect([server.endpoint()], None).await.expect("a connection")
}

#[test]
fn documented_client_examples_work_across_server_restart() {
    let mut server = Server::start(Kind::Ringd, &[]);
    block_on(async { connect(&server).await.put("config/a", "1", None).await }).expect("a put");
    let mut running = Running::start(&server.endpoint());
    for line in ["registered services/NAME", "report written", CHANGES[0]] {
        running.wait_for(line);
    }
    block_on(async {
        let mut client = connect(&server).await;
        let services = client.get("services/", Some(GetOptions::new().with_prefix())).await;
        let services = services.expect("the services");
        assert_eq!(services.kvs().len(), running.written.len());
        assert!(services.kvs().iter().all(|service| service.lease() != 0));
        client.put("config/color", "red", None).await.expect("a put");
    });
    running.wait_for(CHANGES[1]);

    server.kill();
    server.run().expect("it starts again");
    block_on(async {
        let mut client = connect(&server).await;
        client.put("config/color", "blue", None).await.expect("a put");
        client.delete("config/color", None).await.expect("a deletion");
    });
    running.wait_for(CHANGES[3]);
    for (name, written) in &running.written {
        let changes: Vec<_> = written.iter().filter(|line| line.starts_with("config/")).collect();
        assert_eq!(changes, CHANGES.each_ref(), "{name}");
    }
}
