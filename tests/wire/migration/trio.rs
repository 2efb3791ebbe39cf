//! A local three-member cluster that can run as etcd or as ringd, on the same addresses and directories.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ringd::proto::etcdserverpb as pb;

use super::{ARGS, text};
use crate::block_on;
use crate::client::Client;
use crate::ports::free_ports;
use crate::server::{Kind, TIMEOUT};

const NAMES: [&str; 3] = ["m1", "m2", "m3"];

pub struct Trio {
    home: PathBuf,
    /// Client address and peer address of each member.
    ports: [[SocketAddr; 2]; 3],
    running: Vec<Child>,
}

impl Trio {
    pub fn new(home: &Path) -> Trio {
        let ports = [free_ports(), free_ports(), free_ports()];
        Trio { home: home.to_owned(), ports, running: Vec::new() }
    }

    pub fn dirs(&self) -> [PathBuf; 3] {
        NAMES.map(|name| self.home.join(name))
    }

    pub fn clients(&self) -> [SocketAddr; 3] {
        self.ports.map(|[client, _]| client)
    }

    pub fn pids(&self) -> Vec<u32> {
        self.running.iter().map(Child::id).collect()
    }

    /// Returns the flags of member `index` that both its first start and `snapshot restore` need.
    pub fn flags(&self, index: usize) -> Vec<String> {
        let peer = |index: usize| format!("http://{}", self.ports[index][1]);
        let cluster = [0, 1, 2].map(|index| format!("{}={}", NAMES[index], peer(index)));
        let flags = [
            ("--name", NAMES[index].to_owned()),
            ("--initial-cluster", cluster.join(",")),
            ("--initial-advertise-peer-urls", peer(index)),
        ];
        flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
    }

    pub fn start(&mut self, kind: Kind) {
        self.start_with(kind, &[]);
    }

    pub fn start_with(&mut self, kind: Kind, args: &[&str]) {
        assert!(self.running.is_empty());
        for (index, dir) in self.dirs().iter().enumerate() {
            let [client, peer] = self.ports[index];
            let client = format!("http://{client}");
            let mut command = Command::new(kind.binary().expect("the server binary"));
            command.args(self.flags(index)).args(ARGS).args(["--data-dir", text(dir)]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &format!("http://{peer}")]);
            command.args(args).stdout(Stdio::null()).stderr(Stdio::null());
            self.running.push(command.spawn().expect("it starts"));
        }
    }

    /// Kills all members.
    pub fn kill(&mut self) {
        for member in &mut self.running {
            let _ = member.kill();
        }
        for mut member in self.running.drain(..) {
            let _ = member.wait();
        }
    }

    /// Waits until all members have the same revision, keys and hash, and returns the revision and keys. There must be
    /// no concurrent writes.
    pub fn agreed(&self) -> (i64, Vec<ringd::proto::mvccpb::KeyValue>) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let states = block_on(async {
                let mut states = Vec::new();
                for port in self.clients() {
                    states.push(state(port).await);
                }
                states
            });
            match &states[..] {
                [Some(first), Some(second), Some(third)] if first == second && first == third => {
                    return (first.0, first.2.clone());
                }
                _ => assert!(Instant::now() < deadline, "the members do not agree: {states:?}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

type State = (i64, u32, Vec<ringd::proto::mvccpb::KeyValue>);

/// Returns a member's revision, hash and keys, or `None` if a request fails, for example because there is no leader.
async fn state(member: SocketAddr) -> Option<State> {
    let client = Client::try_connect(member).await.ok()?;
    let everything =
        pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let keys = client.call("/etcdserverpb.KV/Range", &everything).await;
    if keys.code() != 0 {
        return None;
    }
    let keys: pb::RangeResponse = keys.message();
    let revision = keys.header?.revision;
    let request = pb::HashKvRequest { revision };
    let hash = client.call("/etcdserverpb.Maintenance/HashKV", &request).await;
    if hash.code() != 0 {
        return None;
    }
    Some((revision, hash.message::<pb::HashKvResponse>().hash, keys.kvs))
}

impl Drop for Trio {
    fn drop(&mut self) {
        self.kill();
    }
}
