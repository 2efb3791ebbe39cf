//! A cluster of server processes, by default with a proxy in front of each peer port. Members are identified by their
//! index in `Cluster::members`, usually called `at`.
//!
//! Invariants: every process is stopped through its own child handle, at the latest when the cluster is dropped. A
//! panic in a member fails the test.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringd::proto::etcdserverpb as pb;
use tempfile::TempDir;

use crate::client::Client;
use crate::ports::free_ports;
use crate::proxy::{self, Net};
use crate::server::{Kind, TIMEOUT, WAKE_INTERVAL, choose_io, wake_earlier_release};

const READY: &str = "ready to serve client requests";

pub struct Cluster {
    pub net: Net,
    pub members: Vec<Member>,
    dir: TempDir,
    args: Vec<String>,
    token: String,
    peer_scheme: &'static str,
}

pub struct Member {
    pub name: String,
    pub client: SocketAddr,
    listen: SocketAddr,
    /// The peer address that other members dial. This is the proxy, unless there is none: the proxy cannot inspect TLS.
    advertised: SocketAddr,
    peer_scheme: &'static str,
    initial_cluster: String,
    state: &'static str,
    /// Overrides the default data directory, which is inside the cluster's temporary directory.
    pub own_data_dir: Option<PathBuf>,
    /// Overrides the binary under test, for example with an earlier release or with etcd.
    pub own_binary: Option<PathBuf>,
    /// Extra flags for this member, appended to the flags of the cluster.
    pub own_args: Vec<String>,
    /// The network namespace in which the process runs, if any.
    namespace: Option<String>,
    starts: usize,
    running: Option<Running>,
}

struct Running {
    child: Child,
    log: Arc<Mutex<Vec<String>>>,
}

impl Cluster {
    /// Starts `count` members at once and waits until all of them serve.
    pub fn start(count: usize, args: &[&str]) -> Cluster {
        Cluster::stopped(count, args).started()
    }

    /// Like [`Self::start`], but without proxies between the members.
    pub fn start_direct(count: usize, args: &[&str]) -> Cluster {
        Cluster::stopped_at(&(0..count).map(|_| free_ports()).collect::<Vec<_>>(), args).started()
    }

    fn started(mut self) -> Cluster {
        (0..self.members.len()).for_each(|at| self.launch(at));
        (0..self.members.len()).for_each(|at| self.wait_ready(at));
        self
    }

    /// Creates `count` members behind proxies, without starting them.
    pub fn stopped(count: usize, args: &[&str]) -> Cluster {
        Cluster::stopped_as("http", count, args)
    }

    /// Like [`Self::stopped`], but with `https` peer URLs. The caller must pass the TLS flags, in `args` or per member.
    pub fn stopped_secure(count: usize, args: &[&str]) -> Cluster {
        Cluster::stopped_as("https", count, args)
    }

    /// Creates one member per network namespace, at the given IP address and without a proxy. Does not start them.
    pub fn stopped_in(namespaces: &[(String, IpAddr)], args: &[&str]) -> Cluster {
        let at = |(_, ip): &(_, IpAddr)| [2379, 2380].map(|port| SocketAddr::new(*ip, port));
        let addresses: Vec<_> = namespaces.iter().map(at).collect();
        let mut cluster = Cluster::stopped_at(&addresses, args);
        for (member, (namespace, _)) in cluster.members.iter_mut().zip(namespaces) {
            member.namespace = Some(namespace.clone());
        }
        cluster
    }

    /// Creates one member per pair of client and peer address, without a proxy. Does not start them.
    pub fn stopped_at(addresses: &[[SocketAddr; 2]], args: &[&str]) -> Cluster {
        let mut cluster = Cluster::stopped_as("http", addresses.len(), args);
        for (member, [client, peer]) in cluster.members.iter_mut().zip(addresses) {
            (member.client, member.listen, member.advertised) = (*client, *peer, *peer);
        }
        cluster.introduce();
        cluster
    }

    fn stopped_as(peer_scheme: &'static str, count: usize, args: &[&str]) -> Cluster {
        let mut cluster = Cluster {
            net: Net::default(),
            members: Vec::new(),
            dir: TempDir::new().expect("a temporary directory"),
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            token: format!("crash-{}", std::process::id()),
            peer_scheme,
        };
        for number in 0..count {
            cluster.prepare(&format!("m{number}"));
        }
        cluster.introduce();
        cluster
    }

    /// Sets every member's `--initial-cluster` to the list of all members.
    fn introduce(&mut self) {
        let all: Vec<_> = self.members.iter().map(Member::in_cluster).collect();
        for member in &mut self.members {
            member.initial_cluster = all.join(",");
        }
    }

    fn prepare(&mut self, name: &str) {
        let [client, listen] = free_ports();
        let is_direct = self.members.first().is_some_and(|first| first.advertised == first.listen);
        let has_proxy = self.peer_scheme == "http" && !is_direct;
        self.members.push(Member {
            name: name.to_owned(),
            client,
            listen,
            advertised: if has_proxy { proxy::start(&self.net, listen) } else { listen },
            peer_scheme: self.peer_scheme,
            initial_cluster: String::new(),
            state: "new",
            own_data_dir: None,
            own_binary: None,
            own_args: Vec::new(),
            namespace: None,
            starts: 0,
            running: None,
        });
    }

    /// Configures a new member that will join the existing cluster, and returns its index. Does not call MemberAdd.
    pub fn prepare_joining(&mut self, name: &str) -> usize {
        self.prepare(name);
        let all: Vec<_> = self.members.iter().map(Member::in_cluster).collect();
        let at = self.members.len() - 1;
        self.members[at].initial_cluster = all.join(",");
        self.members[at].state = "existing";
        at
    }

    pub fn data_dir(&self, at: usize) -> PathBuf {
        let member = &self.members[at];
        member.own_data_dir.clone().unwrap_or_else(|| self.dir.path().join(&member.name))
    }

    pub fn command(&self, at: usize) -> Command {
        let member = &self.members[at];
        let binary = member.own_binary.clone().or_else(|| Kind::Ringd.binary());
        let binary = binary.expect("the server binary");
        let mut command = match &member.namespace {
            // `ip netns exec` replaces itself with the member's process.
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(binary);
                command
            }
            None => Command::new(binary),
        };
        command
            .args(["--name", &member.name])
            .arg("--data-dir")
            .arg(self.data_dir(at))
            .arg(format!("--listen-client-urls=http://{}", member.client))
            .arg(format!("--advertise-client-urls=http://{}", member.client))
            .arg(format!("--listen-peer-urls={}://{}", member.peer_scheme, member.listen))
            .arg(format!("--initial-advertise-peer-urls={}", member.peer_url()))
            .arg(format!("--initial-cluster={}", member.initial_cluster))
            .arg(format!("--initial-cluster-token={}", self.token))
            .arg(format!("--initial-cluster-state={}", member.state))
            .args(&self.args)
            .args(&member.own_args);
        // Vary the I/O backend between members, and between the restarts of each member.
        choose_io(&mut command, at + member.starts);
        command
    }

    /// Starts a member without waiting for it to be ready.
    pub fn launch(&mut self, at: usize) {
        let command = self.command(at);
        self.launch_as(at, command);
    }

    /// Like [`Self::launch`], but with a custom command.
    pub fn launch_as(&mut self, at: usize, mut command: Command) {
        let member = &mut self.members[at];
        assert!(member.running.is_none(), "{} runs already", member.name);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("a process");
        let log = Arc::new(Mutex::new(Vec::new()));
        let lines = Arc::clone(&log);
        let output = child.stderr.take().expect("piped");
        std::thread::spawn(move || {
            use std::io::{BufRead, BufReader};
            for line in BufReader::new(output).split(b'\n') {
                let Ok(line) = line else { break };
                let line = String::from_utf8_lossy(&line).into_owned();
                lines.lock().expect("no poison").push(line);
            }
        });
        member.starts += 1;
        member.running = Some(Running { child, log });
    }

    pub fn run(&mut self, at: usize) {
        self.launch(at);
        self.wait_ready(at);
    }

    /// Waits until a member logs that it is ready to serve clients.
    pub fn wait_ready(&self, at: usize) {
        self.wait_for_line(at, READY);
    }

    pub fn wait_for_line(&self, at: usize, text: &str) {
        let tries = TIMEOUT.as_millis() / 10;
        for tried in 1..=tries {
            if self.log(at).iter().any(|line| line.contains(text)) {
                return;
            }
            if tried % (WAKE_INTERVAL.as_millis() / 10) == 0 {
                self.wake_starting_members();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("{} never said {text:?}: {:#?}", self.members[at].name, self.log(at));
    }

    fn wake_starting_members(&self) {
        for running in self.members.iter().filter_map(|member| member.running.as_ref()) {
            if !running.log.lock().expect("no poison").iter().any(|line| line.contains(READY)) {
                wake_earlier_release(running.child.id());
            }
        }
    }

    pub fn log(&self, at: usize) -> Vec<String> {
        let running = self.members[at].running.as_ref().expect("the member runs");
        running.log.lock().expect("no poison").clone()
    }

    pub fn runs(&self, at: usize) -> bool {
        self.members[at].running.is_some()
    }

    /// Kills a member with SIGKILL, and waits for it to exit.
    pub fn kill(&mut self, at: usize) {
        let mut running = self.members[at].running.take().expect("the member runs");
        running.child.kill().expect("killing a child");
        running.child.wait().expect("waiting for a child");
        assert_no_panic(&running.log);
    }

    /// Whether a member has exited by itself. If so, [`Self::wait_end`] must follow before any signal.
    pub fn has_exited(&mut self, at: usize) -> bool {
        let running = self.members[at].running.as_mut();
        running.is_some_and(|it| it.child.try_wait().expect("waiting for a child").is_some())
    }

    /// Waits for a member to exit by itself.
    pub fn wait_end(&mut self, at: usize) -> ExitStatus {
        let mut running = self.members[at].running.take().expect("the member runs");
        let tries = TIMEOUT.as_millis() / 10;
        for _ in 0..tries {
            if let Some(status) = running.child.try_wait().expect("waiting for a child") {
                assert_no_panic(&running.log);
                return status;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = running.child.kill();
        let _ = running.child.wait();
        panic!("{} did not end: {:#?}", self.members[at].name, running.log.lock());
    }

    pub fn signal(&self, at: usize, signal: libc::c_int) {
        let running = self.members[at].running.as_ref().expect("the member runs");
        let pid = libc::pid_t::try_from(running.child.id()).expect("a process id");
        // SAFETY: plain system call; the child has not been waited for, so the id is still its own.
        assert_eq!(unsafe { libc::kill(pid, signal) }, 0, "a signal to a child");
    }

    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.client).collect()
    }

    /// Returns a member's status, or `None` if it is down, fails the request, or does not respond within two seconds.
    pub async fn status(&self, at: usize) -> Option<pb::StatusResponse> {
        if !self.runs(at) {
            return None;
        }
        let response = async {
            let client = Client::try_connect(self.members[at].client).await.ok()?;
            let path = "/etcdserverpb.Maintenance/Status";
            let reply = client.call(path, &pb::StatusRequest::default()).await;
            (reply.code() == 0).then(|| reply.message())
        };
        tokio::time::timeout(Duration::from_secs(2), response).await.ok().flatten()
    }

    /// Returns the status of a running member. Asks again if the member is slow to respond.
    pub async fn wait_status(&self, at: usize) -> pb::StatusResponse {
        let asking = async {
            loop {
                if let Some(status) = self.status(at).await {
                    return status;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, asking).await.expect("the member responds")
    }

    /// Returns a member's response to `GET /metrics`.
    pub fn metrics(&self, at: usize) -> String {
        use std::io::{Read, Write};
        let addr = self.members[at].client;
        let mut tcp = std::net::TcpStream::connect(addr).expect("a connection");
        tcp.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        write!(tcp, "GET /metrics HTTP/1.0\r\nHost: {addr}\r\nConnection: close\r\n\r\n")
            .expect("a request is sent");
        let mut response = String::new();
        tcp.read_to_string(&mut response).expect("a response");
        response
    }

    /// Returns the sum of a member's metrics whose lines begin with `name`.
    pub fn counted(&self, at: usize, name: &str) -> f64 {
        let text = self.metrics(at);
        let values = text.lines().filter(|line| line.starts_with(name));
        values.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    }

    /// Returns the indexes of the running members.
    pub fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|at| self.runs(*at)).collect()
    }

    /// Asserts that all running members have the same HashKV at the leader's current revision.
    pub async fn expect_equal_hashes(&self) {
        let compared = async {
            loop {
                // Hashes are only comparable if the compacted revisions are equal.
                if let Some(hashes) = self.hashes().await
                    && hashes.iter().all(|(compacted, _)| *compacted == hashes[0].0)
                {
                    return hashes;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let hashes = tokio::time::timeout(TIMEOUT, compared).await.expect("all members respond");
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }

    /// Returns the compacted revision and the hash of each running member, or `None` if a request fails.
    async fn hashes(&self) -> Option<Vec<(i64, u32)>> {
        let revision = self.status(self.leader().await).await?.header?.revision;
        let mut hashes = Vec::new();
        for at in self.running() {
            let client = Client::try_connect(self.members[at].client).await.ok()?;
            let request = pb::HashKvRequest { revision };
            let reply = loop {
                let reply = client.call("/etcdserverpb.Maintenance/HashKV", &request).await;
                if !reply.text().contains("future revision") {
                    break reply;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            };
            let response: pb::HashKvResponse = (reply.code() == 0).then(|| reply.message())?;
            hashes.push((response.compact_revision, response.hash));
        }
        Some(hashes)
    }

    pub async fn id(&self, at: usize) -> u64 {
        self.wait_status(at).await.header.expect("a header").member_id
    }

    /// Waits until a majority of the responding members agree on a leader, and returns the leader's index.
    pub async fn leader(&self) -> usize {
        for _ in 0..TIMEOUT.as_millis() / 20 {
            let mut votes = std::collections::BTreeMap::<u64, usize>::new();
            let mut ids = Vec::new();
            for at in 0..self.members.len() {
                if let Some(status) = self.status(at).await {
                    ids.push((status.header.expect("a header").member_id, at));
                    *votes.entry(status.leader).or_default() += 1;
                }
            }
            let leader = votes.iter().find(|(_, count)| **count * 2 > ids.len()).map(|(id, _)| *id);
            if let Some((_, at)) = ids.iter().find(|(id, _)| Some(*id) == leader) {
                return *at;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("no leader");
    }
}

impl Member {
    pub fn peer_url(&self) -> String {
        format!("{}://{}", self.peer_scheme, self.advertised)
    }

    fn in_cluster(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            let Some(mut running) = member.running.take() else { continue };
            let _ = running.child.kill();
            let _ = running.child.wait();
            if std::thread::panicking() {
                let log = running.log.lock().expect("no poison");
                for line in log.iter().skip(log.len().saturating_sub(12)) {
                    eprintln!("{} wrote: {line}", member.name);
                }
            } else {
                assert_no_panic(&running.log);
            }
        }
    }
}

fn assert_no_panic(log: &Mutex<Vec<String>>) {
    let log = log.lock().expect("no poison");
    if let Some(at) = log.iter().position(|line| line.contains("panicked at")) {
        panic!("a member panicked: {:#?}", &log[at..log.len().min(at + 20)]);
    }
}
