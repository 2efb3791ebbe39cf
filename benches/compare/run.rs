//! Runs the pairs of benchmarks and collects their measurements.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ringd::bench::{Latency, Operation, Report};

use crate::cloud_disk::CloudDisk;
use crate::deployment::{Deployment, Plan};
use crate::device::Device;
use crate::options::{Options, Subject};
use crate::report::{self, Comparison};
use crate::shapes::{Metric, PRODUCTION_MEMBERS, QUICK, Shape, Subjects};
use crate::{h2load, tls, writes};

/// Timeout for one run of the load generator, including a prefill of a million keys.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before measuring the heap (before the load) and the disk usage (after the load).
const SETTLE: Duration = Duration::from_millis(500);

/// One run of one server.
pub struct Measured {
    pub report: Report,
    pub throughput: f64,
    pub latency: Latency,
    pub cpu_us_per_request: f64,
    pub main_cpu_us_per_request: f64,
    pub heap_bytes: u64,
    pub heap_per_watcher: Option<f64>,
    pub disk_bytes: u64,
    pub written_bytes_per_request: Option<f64>,
    pub db_bytes: f64,
    pub db_bytes_in_use: f64,
    pub operations: Vec<Operation>,
    pub flood_throughput: Option<f64>,
}

impl Measured {
    pub fn figure(&self, metric: Metric) -> f64 {
        match metric {
            Metric::Throughput => self.throughput,
            Metric::P50 => self.latency.p50,
            Metric::P99 => self.latency.p99,
            Metric::P999 => self.latency.p999,
            Metric::Cpu => self.cpu_us_per_request,
            Metric::MainCpu => self.main_cpu_us_per_request,
            Metric::Heap => self.heap_bytes as f64,
            Metric::HeapPerWatcher => self.heap_per_watcher.unwrap_or(f64::NAN),
            Metric::Disk => self.disk_bytes as f64,
            Metric::Written => self.written_bytes_per_request.unwrap_or(f64::NAN),
            Metric::Millicores => self.cpu_us_per_request * self.report.throughput / 1e3,
            Metric::WrittenPerDay => {
                self.figure(Metric::Written) * self.report.throughput * 86_400.0
            }
            Metric::DbSize => self.db_bytes,
            Metric::DbSizeInUse => self.db_bytes_in_use,
            Metric::Failed => self.report.failed as f64,
            Metric::FloodThroughput => self.flood_throughput.unwrap_or(f64::NAN),
        }
    }
}

pub fn compare<'a>(options: &Options, shapes: &'a [Shape]) -> Result<Vec<Comparison<'a>>, String> {
    let out = &options.out;
    fs::create_dir_all(out).map_err(|error| format!("{}: {error}", out.display()))?;
    for Subject { name, binary, .. } in options.subjects() {
        if !binary.is_file() {
            let hint =
                if name == "etcd" { " (tests/tools/build makes it, and needs Go)" } else { "" };
            return Err(format!("no {name} at {}{hint}", binary.display()));
        }
    }
    let certificates = tls::Files::make(out)?;
    let pairs = if options.quick { 1 } else { options.pairs.max(1) };
    let mut done: Vec<Comparison<'a>> = Vec::new();
    for shape in shapes {
        if let Some(reason) = reason_to_skip(options, shape) {
            println!("{} is skipped: {reason}\n", shape.name);
            continue;
        }
        let tls = (options.tls || shape.is_production).then_some(&certificates);
        let subjects = options.subjects();
        let subjects = match shape.subjects {
            Subjects::Both => &subjects[..],
            Subjects::RingdAlone => &subjects[..1],
        };
        let mut runs: Vec<Vec<Measured>> = subjects.iter().map(|_| Vec::new()).collect();
        for pair in 1..=pairs {
            for (runs, subject) in runs.iter_mut().zip(subjects) {
                let name = subject.name;
                let measured = measure(options, shape, subject, tls)
                    .map_err(|error| format!("{} with {name}: {error}", shape.name))?;
                let path = out.join(format!("{}-{name}-{pair}.json", shape.name));
                let json = serde_json::to_string_pretty(&measured.report).unwrap_or_default();
                fs::write(&path, json).map_err(|error| format!("{}: {error}", path.display()))?;
                eprintln!("{} {pair}/{pairs} {name}: {:.0}/s", shape.name, measured.throughput);
                runs.push(measured);
            }
        }
        let names = options.subjects().map(|subject| subject.name);
        let comparison = Comparison { shape, names, runs };
        println!("{}", report::text(&comparison));
        if let Some(svg) = report::plot(&comparison) {
            let path = out.join(format!("{}.svg", shape.name));
            fs::write(&path, svg).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        done.push(comparison);
        let index = report::index(options, pairs, &done);
        let path = out.join("index.md");
        fs::write(&path, index).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    if !done.is_empty() {
        println!("The report is {}", out.join("index.md").display());
    }
    Ok(done)
}

/// Says why a shape cannot run, if it lacks something. The folder `options.out` must exist.
pub fn reason_to_skip(options: &Options, shape: &Shape) -> Option<String> {
    if shape.needs_writes() && options.writes.is_none() {
        return Some("it needs --writes FILE".to_owned());
    }
    let error = shape.has_cloud_disk.then(|| CloudDisk::create(&options.out, 0))?.err()?;
    Some(format!("it needs a cgroup that limits the disk, which usually requires root ({error})"))
}

fn measure(
    options: &Options,
    shape: &Shape,
    subject: &Subject<'_>,
    tls: Option<&tls::Files>,
) -> Result<Measured, String> {
    let args = [shape.server_args, subject.args].concat();
    let members = if shape.is_production { PRODUCTION_MEMBERS } else { options.members.into() };
    let cloud_disks = (0..members)
        .filter(|_| shape.has_cloud_disk)
        .map(|number| CloudDisk::create(&options.out, number))
        .collect::<Result<Vec<_>, _>>()?;
    let plan = Plan {
        binary: subject.binary,
        args: &args,
        members,
        tls,
        peer_tls: tls.filter(|_| shape.is_production),
        cpu: shape.is_pinned.then_some(0),
        cloud_disks: &cloud_disks,
        folder: &options.out,
    };
    let deployment = Deployment::start(&plan)?;
    let heap = deployment.watch_heap();
    let endpoints = deployment.endpoints();
    let run = |words: &[&str]| bench(options, shape, words, &endpoints, tls);
    run(&shape.prepare)?;
    std::thread::sleep(SETTLE);
    let (heap_before, cpu_before) = (deployment.heap_bytes(), deployment.cpu_seconds());
    let main_cpu_before = deployment.main_thread_cpu_seconds();
    let written = || Device::of(&options.out)?.written_bytes();
    let written_before = written();
    let [mut load, mut flood] = [shape.load.clone(), shape.flood.clone()];
    let seconds = options.seconds.filter(|_| !shape.is_quiet);
    let duration = seconds.map(|seconds| format!("{seconds}s"));
    for words in [&mut load, &mut flood] {
        if let (Some(duration), Some(flag)) = (&duration, words.iter().position(|it| *it == "-d")) {
            words[flag + 1] = duration;
        }
    }
    let (report, flood) = std::thread::scope(|scope| {
        let flood = (!flood.is_empty()).then(|| scope.spawn(|| run(&flood)));
        (run(&load), flood.map(|it| it.join().expect("the flood's thread does not panic")))
    });
    let (report, flood) = (report?, flood.transpose()?);
    let main_cpu_seconds = deployment.main_thread_cpu_seconds() - main_cpu_before;
    let cpu_seconds = deployment.cpu_seconds() - cpu_before;
    let heap_bytes = heap.peak_bytes();
    std::thread::sleep(SETTLE);
    let disk_bytes = deployment.disk_bytes();
    let (db_bytes, db_bytes_in_use) = db_sizes(&deployment, tls)?;
    // A server writes the rest of its data when it stops, and those bytes count too.
    drop(deployment);
    let written_bytes = written().zip(written_before).map(|(after, before)| after - before);
    let counted = shape.of.and_then(|name| report.operation(name));
    let requests: u64 = match shape.is_realistic {
        true => report.requests,
        false => report.operations.iter().map(|operation| operation.count).sum(),
    };
    // The totals include the warm-up, whose requests are not counted, so scale them to the measured period.
    let seconds = report.elapsed_seconds;
    let share = seconds / (seconds + warmup_seconds(&shape.load, options.quick));
    let per_request = |total: f64| total * share / requests.max(1) as f64;
    if report.failed > 0 {
        let error = report.errors.first().map_or("", |error| &error.code);
        eprintln!("{}: {} failed requests ({error})", shape.name, report.failed);
    }
    Ok(Measured {
        throughput: counted.map_or(report.throughput, |operation| operation.throughput),
        latency: counted.map_or(report.latency, |operation| operation.latency),
        cpu_us_per_request: per_request(cpu_seconds * 1e6),
        main_cpu_us_per_request: per_request(main_cpu_seconds * 1e6),
        heap_bytes,
        heap_per_watcher: shape.watchers.map(|watchers| {
            let watchers = if options.quick { 5_000 } else { watchers };
            heap_bytes.saturating_sub(heap_before) as f64 / watchers as f64
        }),
        disk_bytes,
        written_bytes_per_request: written_bytes.map(|bytes| per_request(bytes as f64)),
        db_bytes,
        db_bytes_in_use,
        operations: report.operations.clone(),
        flood_throughput: flood
            .map(|it| it.operation("delivery").map_or(it.throughput, |of| of.throughput)),
        report,
    })
}

/// Returns `dbSize` and `dbSizeInUse` of the first member, in bytes.
fn db_sizes(deployment: &Deployment, tls: Option<&tls::Files>) -> Result<(f64, f64), String> {
    let failed = |why: String| format!("ringd ctl endpoint status: {why}");
    let output = Command::new(env!("CARGO_BIN_EXE_ringd"))
        .args(["ctl", "endpoint", "status", "--write-out=json", "--command-timeout=60s"])
        .args(["--endpoints", &deployment.endpoints()])
        .args(tls.map(tls::Files::client_args).unwrap_or_default())
        .output()
        .map_err(|error| failed(error.to_string()))?;
    let members: serde_json::Value = serde_json::from_slice(&output.stdout)
        .map_err(|_| failed(String::from_utf8_lossy(&output.stderr).into_owned()))?;
    let size = |name: &str| members[0]["Status"][name].as_f64().unwrap_or(f64::NAN);
    Ok((size("dbSize"), size("dbSizeInUse")))
}

fn warmup_seconds(load: &[&str], is_quick: bool) -> f64 {
    match load.contains(&"-w") {
        false => 0.0,
        true if is_quick => 0.1,
        true => 1.0,
    }
}

/// Runs the load generator once: `h2load` if that is the first word, otherwise `ringd bench`.
fn bench(
    options: &Options,
    shape: &Shape,
    words: &[&str],
    endpoints: &str,
    tls: Option<&tls::Files>,
) -> Result<Report, String> {
    let quick = |word: &&str| {
        let other = QUICK.iter().find(|(long, _)| options.quick && long == word);
        other.map_or(*word, |(_, short)| *short).to_owned()
    };
    let generator = env!("CARGO_BIN_EXE_ringd");
    if let Some((&"h2load", words)) = words.split_first() {
        let words: Vec<_> = words.iter().map(quick).collect();
        return h2load::run(&words, endpoints, &options.out, generator);
    }
    // A flood runs beside another shape of `ringd bench`, so the name of the shape tells their files apart.
    let json = options.out.join(format!("run-{}.json", words[0]));
    let mut command = if shape.is_pinned {
        let mut command = Command::new("taskset");
        command.arg("-c").arg(other_cpus()).arg(generator);
        command
    } else {
        Command::new(generator)
    };
    let (input, xz) = match options.writes.as_ref().filter(|_| words.contains(&"-")) {
        Some(path) => writes::open(path)?,
        None => (Stdio::null(), None),
    };
    command
        .arg("bench")
        .args(words.iter().map(quick))
        .args(["--quiet", "--endpoints", endpoints, "--json"])
        .arg(&json)
        .args(tls.map(tls::Files::client_args).unwrap_or_default())
        .stdin(input)
        .stdout(Stdio::null());
    let child = command.spawn().map_err(|error| format!("ringd bench: {error}"))?;
    // The command holds the pipe open, which would block `xz` if the generator ends early.
    drop(command);
    let is_success = wait_for_success(child);
    let is_unpacked = xz.is_none_or(|mut xz| xz.wait().is_ok_and(|status| status.success()));
    if !is_success? || !is_unpacked {
        return Err(format!(
            "{}ringd bench {} failed",
            if is_unpacked { "" } else { "xz -dc | " },
            words.join(" ")
        ));
    }
    let text = fs::read_to_string(&json).map_err(|error| format!("{}: {error}", json.display()))?;
    let _ = fs::remove_file(&json);
    serde_json::from_str(&text).map_err(|error| format!("the generator's result: {error}"))
}

fn wait_for_success(mut child: Child) -> Result<bool, String> {
    let started = Instant::now();
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Ok(status.success()),
            Ok(None) if started.elapsed() < RUN_TIMEOUT => std::thread::sleep(POLL_INTERVAL),
            _ => {
                let _ = child.kill();
                let _ = child.wait();
                return Err(format!("ringd bench has not ended in {} s", RUN_TIMEOUT.as_secs()));
            }
        }
    }
}

/// CPU list for the load generator: all CPUs except the first, or the first on a single-CPU machine.
fn other_cpus() -> String {
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    if count < 2 { "0".to_owned() } else { format!("1-{}", count - 1) }
}
