//! `check perf` and `check datascale`: run the load generator with etcdctl's workloads and print PASS or FAIL.

use std::ffi::OsString;
use std::io::{IsTerminal, Read, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::Ended;
use super::context::{Context, failure};
use crate::bench::{self, Invocation, Report};
use crate::client::{Endpoint, Method};
use crate::ctl::args::{Check, Load, prefix_range};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::socket::{ByteStream, connect};
use crate::shell::client::{Client, Settings};
use crate::shell::commands::bench::driver::drive;
use crate::shell::commands::out;
use crate::tls::dial;

/// Writes per second and number of clients, for each `--load` size of `check perf`.
const PERF: [(u32, u32); 4] = [(150, 50), (1_000, 200), (8_000, 500), (15_000, 1_000)];
/// Numbers of keys and clients, for each `--load` size of `check datascale`.
const DATASCALE: [(u32, u32); 4] =
    [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1_000)];
const PERF_SECONDS: u32 = 60;

/// Minimum throughput for passing `check perf`, as a fraction of the requested write rate. The value is etcdctl's.
const THROUGHPUT_MIN: f64 = 0.9;
const SLOWEST_MAX_SECONDS: f64 = 0.5;
const STDDEV_MAX_SECONDS: f64 = 0.1;

/// Timeout for each cleanup request: delete, compact or defragment.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for fetching `/metrics`.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
const METRIC: &str = "process_resident_memory_bytes ";
/// At most this much of the `/metrics` response is read.
const METRICS_BYTES_MAX: u64 = 16 << 20;

pub fn run(check: &Check, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    match check {
        Check::Perf(load) => perf(load, load.step()?, context()?),
        Check::Datascale(load) => datascale(load, load.step()?, context()?),
    }
}

fn perf(load: &Load, step: usize, mut context: Context) -> Ended {
    let prefix = load.prefix.as_deref().unwrap_or("/etcdctl-check-perf/");
    // The cleanup deletes the whole prefix, so it must not hold any of the user's keys.
    expect_nothing(&mut context, prefix)?;
    let (rate, clients) = PERF[step];
    let options = [
        format!("--rate={rate}"),
        format!("--duration={PERF_SECONDS}s"),
        format!("--connections={clients}"),
        format!("--key-size={}", prefix.len() + 256),
        "--keys=1000000000".to_owned(),
        "--value-size=1024".to_owned(),
    ];
    let report = put(&mut context, prefix, &options)?;
    clean_up(load, prefix, &mut context)?;
    let slowest = report.latency.max / 1e6;
    let stddev = report.latency.stddev / 1e6;
    let mut is_good = no_errors(&report);
    let mut judge = |is_met: bool, good: String, bad: String| {
        is_good &= is_met;
        out::print(if is_met { format!("PASS: {good}\n") } else { format!("{bad}\n") });
    };
    let writes = report.throughput.ceil();
    judge(
        report.throughput / f64::from(rate) > THROUGHPUT_MIN,
        format!("Throughput is {writes} writes/s"),
        format!("FAIL: Throughput too low: {writes} writes/s"),
    );
    judge(
        slowest <= SLOWEST_MAX_SECONDS,
        format!("Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    );
    judge(
        stddev <= STDDEV_MAX_SECONDS,
        format!("Stddev is {stddev:.6}s"),
        format!("Stddev too high: {stddev:.6}s"),
    );
    out::print(if is_good { "PASS\n" } else { "FAIL\n" });
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ERROR) })
}

fn datascale(load: &Load, step: usize, mut context: Context) -> Ended {
    let prefix = load.prefix.as_deref().unwrap_or("/etcdctl-check-datascale/");
    expect_nothing(&mut context, prefix)?;
    let (keys, clients) = DATASCALE[step];
    let endpoint = context.client.settings().endpoints[0].clone();
    let memory = |context: &Context, when: &str| {
        resident_bytes(context.client.settings(), &endpoint).map_err(|why| {
            let what = "Could not read process_resident_memory_bytes";
            out::print(format!("FAIL: {what} {when} the put operations.\n"));
            Failure::error(format!("{}: {why}", endpoint.text))
        })
    };
    let before = memory(&context, "before")?;
    out::print(format!(
        "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, {clients} \
        concurrent clients].\n"
    ));
    let options = [
        format!("--total={keys}"),
        format!("--keys={keys}"),
        format!("--connections={clients}"),
        format!("--key-size={}", prefix.len() + 512),
        "--value-size=512".to_owned(),
        "--sequential".to_owned(),
    ];
    let report = put(&mut context, prefix, &options)?;
    // Measure before the cleanup, which frees memory.
    let after = memory(&context, "after")?;
    clean_up(load, prefix, &mut context)?;
    if !no_errors(&report) {
        return Ok(ExitCode::from(EXIT_ERROR));
    }
    let used = (after - before) / f64::from(1 << 20);
    out::print(format!("PASS: Approximate system memory used : {used:.2} MB.\n"));
    Ok(ExitCode::SUCCESS)
}

fn expect_nothing(context: &mut Context, prefix: &str) -> Result<(), Failure> {
    let (key, range_end) = prefix_range(prefix.as_bytes());
    let request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    let found: pb::RangeResponse = context.call(Method::Range, &request)?;
    if found.kvs.is_empty() {
        return Ok(());
    }
    let next = format!("Delete with 'etcdctl del --prefix {prefix}' first");
    Err(Failure::input(format!("prefix {prefix:?} has keys. {next}")))
}

/// Runs the load generator's `put` workload with the endpoints and credentials of `context`.
fn put(context: &mut Context, prefix: &str, options: &[String]) -> Result<Report, Failure> {
    let settings = context.client.settings();
    let endpoints: Vec<_> = settings.endpoints.iter().map(|one| one.text.clone()).collect();
    let mut args: Vec<OsString> = vec![
        "put".into(),
        "--streams=1".into(),
        format!("--prefix={prefix}").into(),
        format!("--endpoints={}", endpoints.join(",")).into(),
    ];
    args.extend(options.iter().map(OsString::from));
    let global = &context.global;
    for (name, file) in [("cacert", &global.cacert), ("cert", &global.cert), ("key", &global.key)] {
        if let Some(file) = file {
            let mut arg = OsString::from(format!("--{name}="));
            arg.push(file);
            args.push(arg);
        }
    }
    if global.insecure_skip_tls_verify {
        args.push("--insecure".into());
    }
    let mut options = match bench::parse(args) {
        Ok(Invocation::Run(options)) => *options,
        Ok(Invocation::Help(text)) | Err(text) => return Err(Failure::arguments(text)),
    };
    let until = context.until();
    let token = context.client.token(until);
    options.token = token.map_err(|error| failure(EXIT_ERROR, &error))?;
    // Reuse the parsed endpoints, because their text alone does not say whether they use TLS.
    options.places = context.client.settings().endpoints.clone();
    drive(options, std::io::stderr().is_terminal()).map_err(Failure::error)
}

fn no_errors(report: &Report) -> bool {
    if report.errors.is_empty() {
        return true;
    }
    out::print("FAIL: too many errors\n");
    for error in &report.errors {
        out::print(format!("FAIL: ERROR({}: {}) -> {}\n", error.code, error.example, error.count));
    }
    false
}

/// Deletes the test keys, then compacts and defragments if the options ask for it.
fn clean_up(load: &Load, prefix: &str, context: &mut Context) -> Result<(), Failure> {
    let until = || Instant::now() + CLEANUP_TIMEOUT;
    let failed = |error| failure(EXIT_ERROR, &error);
    let (key, range_end) = prefix_range(prefix.as_bytes());
    let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
    let deleted =
        context.client.call::<pb::DeleteRangeResponse>(Method::DeleteRange, &delete, until());
    let deleted = match deleted {
        Ok(deleted) => deleted,
        Err(error) => {
            out::print(format!("FAIL: Cleanup failed during key deletion: ERROR({error})\n"));
            return Ok(());
        }
    };
    if load.auto_compact {
        let revision = deleted.header.map_or(0, |header| header.revision);
        out::print(format!("Compacting with revision {revision}\n"));
        let compact = pb::CompactionRequest { revision, physical: true };
        let compacted =
            context.client.call::<pb::CompactionResponse>(Method::Compact, &compact, until());
        compacted.map_err(failed)?;
        out::print(format!("Compacted with revision {revision}\n"));
    }
    if load.auto_defrag {
        for endpoint in context.endpoints(false)? {
            let name = endpoint.text.clone();
            out::print(format!("Defragmenting {name:?}\n"));
            let mut client = Client::new(context.settings_for(vec![endpoint])?);
            let request = pb::DefragmentRequest {};
            let done = client.call::<pb::DefragmentResponse>(Method::Defragment, &request, until());
            done.map_err(failed)?;
            out::print(format!("Defragmented {name:?}\n"));
        }
    }
    Ok(())
}

/// Reads the server's resident memory size from its `/metrics` page.
fn resident_bytes(settings: &Settings, endpoint: &Endpoint) -> Result<f64, String> {
    let text = |error: std::io::Error| error.to_string();
    let socket = connect(None, &endpoint.address, METRICS_TIMEOUT).map_err(text)?;
    socket.set_read_timeout(Some(METRICS_TIMEOUT)).map_err(text)?;
    let mut wire: Box<dyn ByteStream> = match (endpoint.is_tls, &settings.tls) {
        (true, Some(tls)) => {
            // This request uses HTTP/1, so do not offer HTTP/2.
            let mut tls = (**tls).clone();
            tls.alpn_protocols = vec![b"http/1.1".to_vec()];
            Box::new(dial(std::sync::Arc::new(tls), endpoint.host(), socket)?)
        }
        _ => Box::new(socket),
    };
    let host = endpoint.authority();
    // With HTTP/1.0 the response is not chunked, and ends when the connection closes.
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {host}\r\n\r\n");
    wire.write_all(request.as_bytes()).map_err(text)?;
    let mut page = Vec::new();
    // A read error matters only if the metric is missing. A server may close without ending the TLS session.
    let read = wire.take(METRICS_BYTES_MAX).read_to_end(&mut page);
    let page = String::from_utf8_lossy(&page);
    let value = page.lines().find_map(|line| line.strip_prefix(METRIC));
    match (value, read) {
        (Some(value), _) => value.trim().parse().map_err(|_| format!("{METRIC}is {value:?}")),
        (None, Err(error)) => Err(text(error)),
        (None, Ok(_)) => Err(format!("could not find: {METRIC}")),
    }
}
