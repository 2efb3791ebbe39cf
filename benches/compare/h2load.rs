//! Generates puts with `h2load`, nghttp2's load generator, as an independent check of `ringd bench`.
//!
//! `h2load` repeats one encoded `PutRequest`. It does not understand gRPC statuses, so the key's version is checked
//! afterwards to confirm that the puts succeeded. All puts have the same random value, which is too small for ringd to
//! store as a difference.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use hdrhistogram::Histogram;
use prost::Message;
use ringd::bench::{Latency, Operation, Report};
use ringd::proto::etcdserverpb::PutRequest;

use crate::data;

const PROGRAM: &str = "h2load";
const KEY: &str = "bench/h2load";
const VALUE_BYTES: usize = 256;

pub fn is_installed() -> bool {
    Command::new(PROGRAM).arg("--version").output().is_ok_and(|output| output.status.success())
}

/// Runs `h2load` with the options `words`, keeping its files in `folder`. `generator` is the ringd binary that reads
/// the key's version afterwards.
pub fn run(
    words: &[String],
    endpoint: &str,
    folder: &Path,
    generator: &str,
) -> Result<Report, String> {
    let failed = |why: String| format!("{PROGRAM} {}: {why}", words.join(" "));
    let (body, log) = (folder.join("h2load.body"), folder.join("h2load.log"));
    let put = PutRequest {
        key: KEY.into(),
        value: data::value(0, VALUE_BYTES).into(),
        ..Default::default()
    };
    let put = put.encode_to_vec();
    let frame = [&[0][..], &(put.len() as u32).to_be_bytes(), &put].concat();
    fs::write(&body, frame).map_err(|error| failed(error.to_string()))?;
    let output = Command::new(PROGRAM)
        .args(words)
        .args(["--header=content-type: application/grpc", "--header=te: trailers"])
        .arg("--data")
        .arg(&body)
        .arg("--log-file")
        .arg(&log)
        .arg(format!("{endpoint}/etcdserverpb.KV/Put"))
        .stdin(Stdio::null())
        .output()
        .map_err(|error| failed(error.to_string()))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let throughput = number_before(&text, " req/s").ok_or_else(|| failed(text.clone()))?;
    let done = number_before(&text, " succeeded").unwrap_or(0.0) as u64;
    let latency = latency(&log).map_err(failed)?;
    let _ = (fs::remove_file(&body), fs::remove_file(&log));
    let versions = versions(generator, endpoint)?;
    if versions < done {
        return Err(failed(format!("{done} answers, but {versions} versions of the key")));
    }
    let name = "put".to_owned();
    let operation = Operation { name, count: done, throughput, latency, distribution: Vec::new() };
    Ok(Report {
        shape: PROGRAM.to_owned(),
        endpoints: vec![endpoint.to_owned()],
        elapsed_seconds: done as f64 / throughput,
        requests: done,
        throughput,
        latency,
        operations: vec![operation],
        value_bytes: VALUE_BYTES,
        ..Report::default()
    })
}

/// Parses the number that directly precedes `unit` in `text`.
fn number_before(text: &str, unit: &str) -> Option<f64> {
    text.split_once(unit)?.0.rsplit([' ', ',']).next()?.parse().ok()
}

/// Reads the latencies from `h2load`'s log. Each line has a time, a status and a latency in microseconds.
fn latency(log: &Path) -> Result<Latency, String> {
    let text = fs::read_to_string(log).map_err(|error| format!("{}: {error}", log.display()))?;
    let mut histogram_ns = Histogram::<u64>::new(3).expect("three digits");
    for line in text.lines() {
        let us: Option<u64> = line.rsplit('\t').next().and_then(|us| us.parse().ok());
        let us = us.ok_or_else(|| format!("its log has the line {line:?}"))?;
        histogram_ns.record(us * 1_000).map_err(|error| error.to_string())?;
    }
    Ok(Latency::of(&histogram_ns))
}

/// Returns the key's version, which is the number of times it was written.
fn versions(generator: &str, endpoint: &str) -> Result<u64, String> {
    let args = ["ctl", "--endpoints", endpoint, "get", KEY, "--write-out=json"];
    let output = Command::new(generator).args(args).output();
    let output = output.map_err(|error| format!("{generator}: {error}"))?;
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout)
        .map_err(|error| format!("{generator} ctl get: {error}"))?;
    Ok(answer["kvs"][0]["version"].as_u64().unwrap_or(0))
}
