//! The servers under test: one member or a cluster. Each member has its own data directory, ports and log file. It is
//! stopped only through its child handle, and its files are removed afterwards.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::cloud_disk::CloudDisk;
use crate::ports::free_ports;
use crate::{process, tls};

const READY: &str = "ready to serve client requests";
const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Configuration of a deployment.
pub struct Plan<'a> {
    pub binary: &'a Path,
    pub args: &'a [&'a str],
    pub members: usize,
    /// Certificate files, if clients connect with TLS.
    pub tls: Option<&'a tls::Files>,
    /// Certificate files, if the members connect to each other with TLS.
    pub peer_tls: Option<&'a tls::Files>,
    /// CPU to pin the server to.
    pub cpu: Option<usize>,
    /// The cgroup that limits the disk of each member, or none at all.
    pub cloud_disks: &'a [CloudDisk],
    /// Parent directory of all data. It must be on a real disk.
    pub folder: &'a Path,
}

pub struct Deployment {
    members: Vec<Member>,
}

struct Member {
    child: Child,
    client: String,
    home: TempDir,
}

impl Deployment {
    /// Starts all members and waits until they are ready.
    pub fn start(plan: &Plan<'_>) -> Result<Deployment, String> {
        let ports: Vec<_> = (0..plan.members).map(|_| free_ports()).collect();
        let named = |(number, [_, peer]): (usize, &[SocketAddr; 2])| {
            format!("m{number}={}", url(*peer, plan.peer_tls))
        };
        let cluster: Vec<_> = ports.iter().enumerate().map(named).collect();
        let cluster = cluster.join(",");
        let members = ports
            .iter()
            .enumerate()
            .map(|(number, ports)| Member::start(plan, &format!("m{number}"), *ports, &cluster));
        let mut members = members.collect::<Result<Vec<_>, _>>()?;
        members.iter_mut().try_for_each(Member::wait)?;
        for (member, disk) in members.iter().zip(plan.cloud_disks) {
            disk.add(member.child.id())?;
        }
        Ok(Deployment { members })
    }

    /// The client URLs, formatted for `--endpoints`.
    pub fn endpoints(&self) -> String {
        let addresses: Vec<_> = self.members.iter().map(|m| m.client.clone()).collect();
        addresses.join(",")
    }

    pub fn cpu_seconds(&self) -> f64 {
        self.members.iter().map(|member| process::cpu_seconds(member.child.id())).sum()
    }

    pub fn main_thread_cpu_seconds(&self) -> f64 {
        self.members.iter().map(|member| process::main_thread_cpu_seconds(member.child.id())).sum()
    }

    pub fn heap_bytes(&self) -> u64 {
        self.members.iter().map(|member| process::heap_bytes(member.child.id())).sum()
    }

    /// Starts sampling the heap size of the first member.
    pub fn watch_heap(&self) -> process::HeapWatch {
        process::HeapWatch::start(self.members[0].child.id())
    }

    pub fn disk_bytes(&self) -> u64 {
        self.members.iter().map(|member| process::disk_bytes(&member.data_dir())).sum()
    }
}

fn url(address: SocketAddr, tls: Option<&tls::Files>) -> String {
    format!("{}://{address}", if tls.is_some() { "https" } else { "http" })
}

impl Member {
    /// Spawns the member without waiting for it to be ready.
    fn start(
        plan: &Plan<'_>,
        name: &str,
        [client, peer]: [SocketAddr; 2],
        cluster: &str,
    ) -> Result<Member, String> {
        let home = tempfile::Builder::new()
            .prefix("data-")
            .tempdir_in(plan.folder)
            .map_err(|error| format!("{}: {error}", plan.folder.display()))?;
        let (client, peer) = (url(client, plan.tls), url(peer, plan.peer_tls));
        let log = File::create(home.path().join("log"))
            .map_err(|error| format!("the server's log: {error}"))?;
        let also = log.try_clone().map_err(|error| format!("the server's log: {error}"))?;
        let mut command = match plan.cpu {
            Some(cpu) => {
                let mut command = Command::new("taskset");
                command.arg("-c").arg(cpu.to_string()).arg(plan.binary);
                command
            }
            None => Command::new(plan.binary),
        };
        command
            .args(["--name", name, "--data-dir"])
            .arg(home.path().join("data"))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={cluster}"))
            .args(plan.args)
            .args(plan.tls.map(tls::Files::server_args).unwrap_or_default())
            .args(plan.peer_tls.map(tls::Files::peer_args).unwrap_or_default())
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(also);
        let child =
            command.spawn().map_err(|error| format!("{}: {error}", plan.binary.display()))?;
        Ok(Member { child, client, home })
    }

    /// Waits until the member is ready to serve clients.
    fn wait(&mut self) -> Result<(), String> {
        let started = Instant::now();
        loop {
            let said = fs::read_to_string(self.home.path().join("log")).unwrap_or_default();
            if said.contains(READY) {
                return Ok(());
            }
            let has_ended = !matches!(self.child.try_wait(), Ok(None));
            if has_ended || started.elapsed() > START_TIMEOUT {
                let last: Vec<_> = said.lines().rev().take(3).collect();
                return Err(format!("a member does not start: {}", last.join(" / ")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.home.path().join("data")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        // SAFETY: plain call; the child has not been waited for, so the pid is its own.
        unsafe { libc::kill(self.child.id() as libc::pid_t, libc::SIGTERM) };
        let asked = Instant::now();
        while asked.elapsed() < STOP_TIMEOUT {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
