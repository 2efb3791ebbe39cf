//! Measures the continuous backup, with an encrypted archive in memory (`/dev/shm`): its cost for clients, its size, and a large
//! restore. `RINGD_WRITES` names a file of recorded writes, for the rows with real objects.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use ringd::bench::Report;
use serde_json::Value;
use tempfile::TempDir;

use crate::heap::Peak;
use crate::load::{Load, POLL_INTERVAL, revision};
use crate::server::{Kind, Server};

const PAIRS: usize = 7;
/// The row that costs most needs more pairs, because the noise exceeds its cost.
const POD_PAIRS: usize = 25;
const SECONDS: u64 = 3;
const QUOTA: &str = "--quota-backend-bytes=17179869184";

struct Archive {
    dir: TempDir,
    /// A real archive does not share the member's disk.
    _objects: TempDir,
    url: String,
    recipient: String,
}

impl Archive {
    fn new() -> Archive {
        let (dir, key) = (TempDir::new().expect("a directory"), age::pq::Identity::generate());
        let secret = age::secrecy::ExposeSecret::expose_secret(&key.to_string()).to_owned();
        std::fs::write(dir.path().join("key"), secret).expect("a file");
        let objects = TempDir::new_in("/dev/shm").expect("a directory");
        let url = format!("file://{}", objects.path().display());
        Archive { dir, _objects: objects, url, recipient: key.to_public().to_string() }
    }

    /// Starts a member that backs up here, on the folder `data` of `dir`.
    fn server(&self) -> Server {
        let url = format!("--ringd-backup-url={}", self.url);
        let recipients = format!("--ringd-backup-recipients={}", self.recipient);
        let server = Server::start_at(
            Kind::Ringd,
            &[QUOTA, &url, &recipients],
            &self.dir.path().join("data"),
        );
        self.wait_for(&server);
        server
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(Kind::Ringd.binary().expect("the binary"));
        command.args(["backup", name, &self.url]).current_dir(self.dir.path());
        command
    }

    /// Waits until the current revision of `server` can be restored. Returns the size of the archive.
    fn wait_for(&self, server: &Server) -> u64 {
        let wanted = revision(server);
        loop {
            let output = self.command("list").arg("--json").output().expect("a process");
            let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let timeline = &list["timelines"][0];
            if timeline["ranges"][0]["last_revision"] == wanted {
                return timeline["bytes"].as_u64().expect("a size");
            }
            assert!(timeline["ranges"][1].is_null(), "the archive has a gap");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn load(server: &Server, words: &str) -> Report {
    Load::start(&format!("{words} --endpoints={}", server.endpoint())).wait()
}

pub fn measure() {
    let writes = std::env::var("RINGD_WRITES").ok();
    let mut loads = vec![
        ("writes of 256 B", "put --value-size=256".to_owned()),
        ("20,000 such writes per second", "put --value-size=256 --rate=20000".to_owned()),
        ("load of Kubernetes API servers", "kubernetes".to_owned()),
    ];
    if let Some(file) = &writes {
        loads.push((
            "the same with real pods, 10 x 5",
            format!("kubernetes --values={file} -c 10 -s 5"),
        ));
    }
    println!("backup: medians of {PAIRS} pairs of {SECONDS} s");
    println!("| with backup / without | requests per second | 99th percentile |\n|---|---|---|");
    for (name, words) in loads {
        let [throughput, p99] = cost(&format!("{words} --duration={SECONDS}s"), PAIRS);
        println!("| {name} | {throughput} | {p99} |");
    }
    measure_pods();
    writes.inspect(|file| size(Path::new(file)));
    restore();
}

pub fn measure_pods() {
    let Ok(file) = std::env::var("RINGD_WRITES") else { return };
    let words = format!("replay {file} --only-prefix=/registry/pods/ --duration={SECONDS}s");
    let [throughput, p99] = cost(&words, POD_PAIRS);
    println!("| updates of real pods, {POD_PAIRS} pairs | {throughput} | {p99} |");
}

/// Returns the ratios of the throughput and of the 99th percentile, each as its median and range.
fn cost(words: &str, pairs: usize) -> [String; 2] {
    let mut ratios = [Vec::new(), Vec::new()];
    for pair in 0..pairs {
        let with = || {
            let archive = Archive::new();
            load(&archive.server(), words)
        };
        let without = || load(&Server::start(Kind::Ringd, &[QUOTA]), words);
        let before = pair.is_multiple_of(2).then(without);
        let (with, without) = (with(), before.unwrap_or_else(without));
        ratios[0].push(with.throughput / without.throughput);
        ratios[1].push(with.latency.p99 / without.latency.p99);
    }
    ratios.map(|mut ratios| {
        ratios.sort_by(f64::total_cmp);
        format!("{:.2} ({:.2} to {:.2})", ratios[pairs / 2], ratios[0], ratios[pairs - 1])
    })
}

fn size(writes: &Path) {
    let archive = Archive::new();
    let server = archive.server();
    load(&server, &format!("replay {} --rate=500", writes.display()));
    let (stored, recorded) = (archive.wait_for(&server), writes.metadata().expect("a file").len());
    let share = stored as f64 / recorded as f64;
    println!("\nThe recorded writes, at 500 per second: {stored} of {recorded} bytes, {share:.3}");
}

/// Restores a snapshot with a million values of 1,000 bytes, and a million entries after it.
fn restore() {
    let archive = Archive::new();
    let put = "put --keys=1000000 --value-size";
    let mut server = Server::start_at(Kind::Ringd, &[QUOTA], &archive.dir.path().join("data"));
    load(&server, &format!("{put}=1000 --prefill=1000000 --total=1"));
    server.stop();
    let mut server = archive.server();
    load(&server, &format!("{put}=256 --seed=2 --total=1000000"));
    archive.wait_for(&server);
    server.stop();
    let mut command = archive.command("restore");
    let begun = Instant::now();
    let mut child = command.args(["-i", "key"]).stdout(Stdio::null()).spawn().expect("a process");
    let heap = Peak::watch(child.id());
    assert!(child.wait().expect("an end").success());
    let (seconds, mib) = (begun.elapsed().as_secs_f64(), heap.mib());
    println!("Restoring 1 GB and a million entries: {seconds:.1} s, {mib} MiB of heap");
}
