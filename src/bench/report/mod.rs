//! The result of a run: one structure, which is written as JSON, as a table and as a plot.
//!
//! Latencies are in microseconds, throughput is per second, and sizes are in bytes.

mod plot;
mod table;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::options::Options;
use super::stats::Stats;
use super::work::DELIVERY;
pub use plot::{Curve, plot};
pub use table::table;

/// The number of points that the reported latency distribution has in each percentile interval. The intervals halve in
/// width towards the tail: 0 to 50 %, 50 to 75 %, 75 to 87.5 %, and so on. This many points give a smooth curve.
const QUANTILES_PER_HALVING: u32 = 4;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub shape: String,
    pub endpoints: Vec<String>,
    pub connections: usize,
    pub streams: usize,
    /// Target rate in requests per second (`--rate`). `None` if each request was sent as soon as an earlier one ended.
    pub rate: Option<f64>,
    pub keys: u64,
    pub key_bytes: usize,
    pub value_bytes: usize,
    pub prefill: u64,
    pub seed: u64,
    /// Time from the end of the warm-up to the last response.
    pub elapsed_seconds: f64,
    /// Number of successful requests.
    pub requests: u64,
    pub failed: u64,
    /// Number of requests that were due according to `--rate` but were never sent, because the maximum number of
    /// requests was already in flight.
    pub unsent: u64,
    pub connections_lost: u64,
    pub throughput: f64,
    /// Latency over all requests.
    pub latency: Latency,
    pub operations: Vec<Operation>,
    pub errors: Vec<ErrorReport>,
    pub timeline: Vec<SecondReport>,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    /// CPU time that the load generator itself used during the whole run.
    pub generator_cpu_seconds: f64,
    pub generator_seconds: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Operation {
    pub name: String,
    pub count: u64,
    pub throughput: f64,
    pub latency: Latency,
    /// The latency distribution, as pairs of a quantile (0 to 1) and the latency in microseconds at that quantile.
    pub distribution: Vec<(f64, f64)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    pub mean: f64,
    pub min: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    #[serde(rename = "p99.9")]
    pub p999: f64,
    #[serde(rename = "p99.99")]
    pub p9999: f64,
    pub max: f64,
    /// Standard deviation of the latencies.
    #[serde(default)]
    pub stddev: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ErrorReport {
    pub code: String,
    pub count: u64,
    pub example: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SecondReport {
    pub done: u64,
    pub failed: u64,
    pub max: f64,
}

impl Latency {
    pub fn of(histogram_ns: &Histogram<u64>) -> Latency {
        if histogram_ns.is_empty() {
            return Latency::default();
        }
        let at = |quantile| us(histogram_ns.value_at_quantile(quantile));
        Latency {
            mean: histogram_ns.mean() / 1e3,
            min: us(histogram_ns.min()),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            p9999: at(0.9999),
            max: us(histogram_ns.max()),
            stddev: histogram_ns.stdev() / 1e3,
        }
    }
}

fn us(ns: u64) -> f64 {
    ns as f64 / 1e3
}

impl Report {
    pub(super) fn new(
        options: &Options,
        stats: &Stats,
        unsent: u64,
        connections_lost: u64,
        (bytes_sent, bytes_received): (u64, u64),
    ) -> Report {
        let elapsed_seconds = stats.last_ns.saturating_sub(stats.start_ns) as f64 / 1e9;
        let per_second =
            |count: u64| if elapsed_seconds > 0.0 { count as f64 / elapsed_seconds } else { 0.0 };
        let operations: Vec<Operation> = stats
            .operations
            .iter()
            .map(|tally| Operation {
                name: tally.name.to_owned(),
                count: tally.latency_ns.len(),
                throughput: per_second(tally.latency_ns.len()),
                latency: Latency::of(&tally.latency_ns),
                distribution: distribution(&tally.latency_ns),
            })
            .collect();
        // Watch deliveries are not requests, and would multiply the throughput by the number of watchers.
        let all = stats.merged(Some(DELIVERY));
        Report {
            shape: options.workload_name().to_owned(),
            endpoints: options.endpoints.clone(),
            connections: options.connections,
            streams: options.streams,
            rate: options.rate(),
            keys: options.keys(),
            key_bytes: options.key_size,
            value_bytes: options.value_size,
            prefill: options.prefill,
            seed: options.seed,
            elapsed_seconds,
            requests: all.len(),
            failed: stats.failed_count(),
            unsent,
            connections_lost,
            throughput: per_second(all.len()),
            latency: Latency::of(&all),
            operations,
            errors: stats
                .errors
                .iter()
                .map(|error| ErrorReport {
                    code: error.code.clone(),
                    count: error.count,
                    example: error.example.clone(),
                })
                .collect(),
            timeline: stats
                .timeline
                .iter()
                .map(|second| SecondReport {
                    done: second.done,
                    failed: second.failed,
                    max: us(second.latency_ns_max),
                })
                .collect(),
            bytes_sent,
            bytes_received,
            generator_cpu_seconds: 0.0,
            generator_seconds: 0.0,
        }
    }

    pub fn operation(&self, name: &str) -> Option<&Operation> {
        self.operations.iter().find(|operation| operation.name == name)
    }

    /// The latency distribution of each operation, as input for [`plot`].
    pub fn curves(&self) -> Vec<Curve> {
        let curve = |operation: &Operation| Curve {
            name: operation.name.clone(),
            points: operation.distribution.clone(),
        };
        self.operations.iter().filter(|operation| operation.count > 0).map(curve).collect()
    }
}

fn distribution(histogram_ns: &Histogram<u64>) -> Vec<(f64, f64)> {
    let steps = histogram_ns.iter_quantiles(QUANTILES_PER_HALVING);
    let mut points: Vec<(f64, f64)> = Vec::new();
    for step in steps {
        let point = (step.quantile_iterated_to(), us(step.value_iterated_to()));
        // Quantile 1 lies at infinity on the plot's axis. The maximum is in `Latency`.
        if point.0 < 1.0 {
            points.push(point);
        }
    }
    points
}
