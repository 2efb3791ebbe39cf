//! Benchmarks a data set that is larger than memory: random reads and writes in a memory cgroup, starting with an empty
//! page cache. Needs root. `RINGD_COLD_KEYS` and `RINGD_COLD_MEMORY_MIB` change the sizes.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use ringd::bench::Report;

use crate::drain;
use crate::server::{Kind, Server};

const KEYS: u64 = 1_650_000;
const MEMORY_MIB: u64 = 2_048;

/// A cgroup with a memory limit.
struct Group(PathBuf);

impl Group {
    fn new(bytes: u64) -> io::Result<Group> {
        let (root, limit) = match Path::new("/sys/fs/cgroup/memory").is_dir() {
            true => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            false => ("/sys/fs/cgroup", "memory.max"),
        };
        let group = Group(Path::new(root).join(format!("ringd-cold-{}", std::process::id())));
        fs::create_dir(&group.0)?;
        fs::write(group.0.join(limit), bytes.to_string())?;
        Ok(group)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

pub fn measure() {
    let number = |name| std::env::var(name).ok().and_then(|number| number.parse().ok());
    let keys = number("RINGD_COLD_KEYS").unwrap_or(KEYS);
    let memory_mib = number("RINGD_COLD_MEMORY_MIB").unwrap_or(MEMORY_MIB);
    let group = match Group::new(memory_mib << 20) {
        Ok(group) => group,
        Err(error) => return eprintln!("cold: cannot make a control group: {error}"),
    };
    let mut server = Server::start(Kind::Ringd, &["--quota-backend-bytes=68719476736"]);
    let endpoint = server.endpoint();
    bench(&endpoint, &format!("put --prefill={keys} --total=1"));
    server.stop();
    let store = server.data_dir().join("member/ringd/store");
    let disk_mb_s = read_rate(&store).expect("a readable store");
    let bytes = evict(&server.data_dir()).expect("readable files");
    let begun = Instant::now();
    let join =
        |pid: u32| fs::write(group.0.join("cgroup.procs"), pid.to_string()).expect("a group");
    assert!(server.run_watched(join).is_ok(), "it starts again");
    println!(
        "{keys} values of 3 KiB take {:.1} GB on disk. With {memory_mib} MiB of memory, the start takes {:.2} s.\n",
        bytes as f64 / 1e9,
        begun.elapsed().as_secs_f64()
    );
    println!("| load | requests per second | 99th percentile, ms |\n|---|---|---|");
    let row = |name: &str, words: &str| {
        let Report { throughput, latency, .. } = bench(&endpoint, words);
        println!("| {name} | {throughput:.0} | {:.1} |", latency.p99 / 1e3);
    };
    row("random reads in the first 5 s, 10 x 20", &format!("range --keys={keys} -d 5s"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            row("random reads, 10 x 20", &format!("range --keys={keys} --seed=2 -w 5s -d 10s"))
        });
        row(
            "reads of 100 keys in memory, during random reads",
            "range --keys=100 -c 1 --rate=1000 -w 5s -d 9s",
        );
    });
    let backup_mb_s = std::thread::scope(|scope| {
        scope.spawn(|| {
            row(
                "reads of 100 keys in memory, during a backup",
                "range --keys=100 -c 1 --rate=1000 -d 10s",
            )
        });
        backup_rate(&server)
    });
    row("random writes, 10 x 20", &format!("put --keys={keys} --seed=3 -d 10s"));
    println!(
        "\nA backup arrives at {backup_mb_s:.0} MB/s. The disk reads the same file at {disk_mb_s:.0} MB/s."
    );
}

/// Backup speed in MB/s, from the request to the last byte. The client discards the data, so it adds no disk load.
fn backup_rate(server: &Server) -> f64 {
    let begun = Instant::now();
    let bytes = drain(server.client, "/etcdserverpb.Maintenance/Snapshot", &[]);
    bytes as f64 / 1e6 / begun.elapsed().as_secs_f64()
}

/// Sequential read speed of the disk for this file, in MB/s.
fn read_rate(path: &Path) -> io::Result<f64> {
    evict(path)?;
    let (mut file, mut buffer, mut bytes) = (File::open(path)?, vec![0; 1 << 20], 0);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(5)
        && let len @ 1.. = file.read(&mut buffer)?
    {
        bytes += len;
    }
    Ok(bytes as f64 / 1e6 / begun.elapsed().as_secs_f64())
}

fn bench(endpoint: &str, words: &str) -> Report {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
    command.arg("bench").args(words.split(' '));
    command.args(["--value-size=3072", "--json=-", "--endpoints", endpoint]);
    let output = command.output().expect("the load generator runs");
    assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("a report")
}

/// Removes all files below `path` from the page cache. Returns their size.
fn evict(path: &Path) -> io::Result<u64> {
    if path.is_dir() {
        return fs::read_dir(path)?.map(|entry| evict(&entry?.path())).sum();
    }
    let file = File::open(path)?;
    // SAFETY: a plain system call on a file that is open.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    Ok(file.metadata()?.len())
}
