//! Prometheus metrics, with etcd's names, labels and buckets, so that existing dashboards and alerts work.
//!
//! This module keeps the counters and histograms of the request layer. [`values`] reads the node's and the store's
//! values at scrape time. The shell adds disk latencies and process metrics, and provides a clock that is only used for
//! measuring.

mod values;

use std::borrow::Cow;
use std::cell::{Cell, RefCell};

use prometheus::{
    Encoder, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec,
    Opts, Registry, TextEncoder, exponential_buckets,
};

use super::Core;
use super::error::{self, RpcError};
use super::method::{Kind, METHODS, Method};
use super::scheduler::status;
use super::transport::connection::Connections;
use crate::grpc::Code;
use crate::node::Transferred;
use crate::proto::etcdserverpb::AlarmType;
use crate::version;

/// Names one of the server's Prometheus histograms, to select it when recording a value. Most of them record durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    WalFsync,
    WalWrite,
    BackendCommit,
    CommitWrite,
    Defrag,
    Snapshot,
    Hash,
    HashRev,
    LeaseTtl,
    CompactionTotal,
    WatchEvents,
    WatchEach,
    WatchControl,
    WatchProgress,
    StateSync,
    StateSave,
}

/// A histogram's name, help text, upper bound of the first bucket, and number of buckets. As in etcd, each bucket's
/// bound is twice the previous one.
type Buckets = (&'static str, &'static str, f64, usize);

const TIMINGS: [Buckets; 16] = [
    ("etcd_disk_wal_fsync_duration_seconds", "Time of one durable write of the log.", 0.001, 14),
    (
        "etcd_disk_wal_write_duration_seconds",
        "Time of one write of the log: the same, since a write is durable when it is done.",
        0.001,
        14,
    ),
    ("etcd_disk_backend_commit_duration_seconds", "Time of one sync of the store.", 0.001, 14),
    (
        "etcd_debugging_disk_backend_commit_write_duration_seconds",
        "Time to write one set of pages to the store.",
        0.001,
        14,
    ),
    ("etcd_disk_backend_defrag_duration_seconds", "Time of Defragment calls.", 0.1, 13),
    ("etcd_disk_backend_snapshot_duration_seconds", "Time of Snapshot calls.", 0.01, 17),
    ("etcd_mvcc_hash_duration_seconds", "Time of Hash calls.", 0.01, 15),
    ("etcd_mvcc_hash_rev_duration_seconds", "Time of HashKV calls.", 0.01, 15),
    ("etcd_debugging_lease_ttl_total", "Time to live of granted leases, in seconds.", 1.0, 24),
    (
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Time from the start of a compaction until the old revisions are removed.",
        100.0,
        14,
    ),
    (
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        "Time to send new events to all watchers, for each turn with events.",
        0.001,
        14,
    ),
    (
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        "The same, for each event.",
        0.001,
        14,
    ),
    (
        "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        "Time of one request of a watch stream.",
        0.001,
        14,
    ),
    (
        "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        "Time to send progress notifications to all watchers that are due.",
        0.001,
        14,
    ),
    ("etcd_snap_db_fsync_duration_seconds", "Time of one sync of an incoming snapshot.", 0.001, 14),
    ("etcd_snap_db_save_total_duration_seconds", "Time to receive a snapshot.", 0.1, 10),
];

/// The Prometheus histograms of etcd that measure something that this server does not have. They are exported under
/// etcd's names, but never get a sample.
const EMPTY: &[Buckets] = &[
    (
        "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
        "Empty: pages are not rebalanced when they are written.",
        0.001,
        14,
    ),
    (
        "etcd_debugging_disk_backend_commit_spill_duration_seconds",
        "Empty: pages are not spilled when they are written.",
        0.001,
        14,
    ),
    (
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "Empty: nobody pauses for a compaction.",
        1.0,
        13,
    ),
    (
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "Empty: there is no index beside the store.",
        0.5,
        14,
    ),
    (
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        "Empty: there are no snapshot files.",
        0.001,
        14,
    ),
    (
        "etcd_debugging_snap_save_total_duration_seconds",
        "Empty: there are no snapshot files.",
        0.001,
        14,
    ),
    ("etcd_snap_fsync_duration_seconds", "Empty: there are no snapshot files.", 0.001, 14),
];

/// Names one of the server's Prometheus counters, to select it when incrementing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    HealthSuccess,
    HealthFailure,
    LeaseRenewed,
    Range,
    ReadIndexFailed,
    ReadIndexSlow,
    ApplySlow,
    ReceivedBytes,
    SentBytes,
    LearnerPromoted,
}

const COUNTS: [(&str, &str); 10] = [
    ("etcd_server_health_success", "Successful health checks."),
    ("etcd_server_health_failures", "Failed health checks."),
    ("etcd_debugging_lease_renewed_total", "Leases renewed for clients of this member."),
    ("etcd_mvcc_range_total", "Ranges read for clients of this member."),
    ("etcd_server_read_indexes_failed_total", "Reads that found no leader in time."),
    ("etcd_server_slow_read_indexes_total", "Repeated requests for a read index."),
    ("etcd_server_slow_apply_total", "Requests that took longer than --warning-apply-duration."),
    ("etcd_network_client_grpc_received_bytes_total", "Bytes received from clients."),
    ("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients."),
    ("etcd_server_learner_promote_successes", "Learners promoted by calls at this member."),
];

/// The metrics of one RPC method.
struct OfMethod {
    started: IntCounter,
    handled_ok: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    /// The method's histograms of request duration: index 0 for failed calls, 1 for successful ones. Each is created on
    /// first use.
    request_seconds: [Option<Histogram>; 2],
    apply_seconds: [Option<Histogram>; 2],
}

pub struct Metrics {
    registry: Registry,
    methods: Vec<OfMethod>,
    handled: IntCounterVec,
    request_seconds: HistogramVec,
    apply_seconds: HistogramVec,
    /// Histograms of the time spent on one Range read: index 0 for failed reads, 1 for successful ones.
    range_seconds: [Histogram; 2],
    /// Histograms of the duration of snapshot transfers: index 0 for received snapshots, 1 for sent ones.
    transfer_seconds: [HistogramVec; 2],
    /// The histogram `grpc_server_handling_seconds` of call latency by method. `None` unless `--metrics=extensive` is
    /// set.
    handling_seconds: Option<HistogramVec>,
    client_requests: IntCounterVec,
    /// The last result of each check of `/livez` and `/readyz`, and the number of its results.
    health: GaugeVec,
    health_checks: IntCounterVec,
    promotion_failures: IntCounterVec,
    stream_failures: IntCounterVec,
    alarms: GaugeVec,
    /// The member and the type of the alarms whose series are 1.
    shown_alarms: RefCell<Vec<[String; 2]>>,
    /// Each value of the `client-api-version` header seen so far, with its two request counters: for unary calls, and
    /// for streams.
    client_versions: Vec<(Vec<u8>, [IntCounter; 2])>,
    timings: Vec<Histogram>,
    counts: Vec<IntCounter>,
    scrapes: IntCounter,
    compaction_last: Gauge,
    wal_bytes: Gauge,
    open_connections: Gauge,
    /// Busy time of each event-loop iteration, in seconds.
    turn_seconds: Histogram,
    longest_turn_seconds: Gauge,
    /// Returns the process metrics, in Prometheus text format.
    process: Box<dyn Fn() -> String>,
    /// Returns a monotonic time in seconds.
    clock: Box<dyn Fn() -> f64>,
    /// The last value of `clock`.
    last_time: Cell<f64>,
}

/// Buckets for the duration of an event-loop iteration, in seconds. Most take far less than 1 ms; over 10 ms is a
/// stall.
const TURN_BUCKETS: [f64; 9] = [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.1, 1.0];

/// Maximum number of distinct `client-api-version` values that get their own Prometheus label value. Further versions
/// are counted as `other`. etcd has no limit.
const CLIENT_VERSIONS_MAX: usize = 16;

impl Metrics {
    /// Creates and registers all metrics. `process` is called on each scrape, and returns the process metrics as text.
    /// `clock` returns a monotonic time in seconds.
    pub fn new(
        member_id: u64,
        process: Box<dyn Fn() -> String>,
        clock: Box<dyn Fn() -> f64>,
    ) -> Metrics {
        Metrics::build(member_id, process, clock)
            .expect("names and labels are constants, and differ")
    }

    fn build(
        member_id: u64,
        process: Box<dyn Fn() -> String>,
        clock: Box<dyn Fn() -> f64>,
    ) -> prometheus::Result<Metrics> {
        let registry = Registry::new();
        let counters = |name: &str, help: &str, labels: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(counters.clone()))?;
            Ok::<_, prometheus::Error>(counters)
        };
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let gauge = |name: &str, help: &str| {
            let gauge = Gauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            let gauges = GaugeVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(gauges.clone()))?;
            Ok::<_, prometheus::Error>(gauges)
        };
        let histogram = |name: &str, help: &str, buckets| {
            let histogram = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?;
            registry.register(Box::new(histogram.clone()))?;
            Ok::<_, prometheus::Error>(histogram)
        };
        let histograms = |name: &str, help: &str, buckets, labels: &[&str]| {
            let options = HistogramOpts::new(name, help).buckets(buckets);
            let histograms = HistogramVec::new(options, labels)?;
            registry.register(Box::new(histograms.clone()))?;
            Ok::<_, prometheus::Error>(histograms)
        };
        let doubling = |(name, help, start, count): &Buckets| {
            histogram(name, help, exponential_buckets(*start, 2.0, *count)?)
        };

        let labels = ["grpc_method", "grpc_service", "grpc_type"];
        let started = counters("grpc_server_started_total", "RPCs begun.", &labels)?;
        let received = counters("grpc_server_msg_received_total", "Messages of clients.", &labels)?;
        let sent = counters("grpc_server_msg_sent_total", "Messages to clients.", &labels)?;
        let labels = ["grpc_code", "grpc_method", "grpc_service", "grpc_type"];
        let handled = counters("grpc_server_handled_total", "RPCs ended.", &labels)?;
        let info = |name: &str, help: &str, label: &str, value: &str| {
            gauges(name, help, &[label])?.with_label_values(&[value]).set(1.0);
            Ok::<_, prometheus::Error>(())
        };
        let version = version::VERSION;
        info(
            "etcd_server_version",
            "The etcd version that the server reports.",
            "server_version",
            version,
        )?;
        let go = "Always none: the server is not written in Go.";
        info("etcd_server_go_version", go, "server_go_version", "none")?;
        let id = format!("{member_id:x}");
        info("etcd_server_id", "The member's id.", "server_id", &id)?;
        let of_methods = METHODS.iter().map(|known| {
            // An alert on `increase()` sees the first error only if the series was 0 before.
            for code in Code::ALL {
                handled.with_label_values(&[
                    code.name(),
                    known.name,
                    known.service,
                    known.kind.label(),
                ]);
            }
            let labels = [known.name, known.service, known.kind.label()];
            OfMethod {
                started: started.with_label_values(&labels),
                handled_ok: handled.with_label_values(&[
                    "OK",
                    known.name,
                    known.service,
                    known.kind.label(),
                ]),
                received: received.with_label_values(&labels),
                sent: sent.with_label_values(&labels),
                request_seconds: [None, None],
                apply_seconds: [None, None],
            }
        });
        for empty in EMPTY {
            doubling(empty)?;
        }
        let ranges = histograms(
            "etcd_server_range_duration_seconds",
            "Time that the loop spent on one range.",
            exponential_buckets(0.0001, 2.0, 20)?,
            &["success"],
        )?;
        let scrapes = counters(
            "promhttp_metric_handler_requests_total",
            "Scrapes by status code.",
            &["code"],
        )?;
        let transfers = |name: &str, help: &str, label: &str| {
            histograms(name, help, exponential_buckets(0.1, 2.0, 10)?, &[label])
        };
        // Create these series, so that they are exported as 0.
        scrapes.with_label_values(&["500"]);
        scrapes.with_label_values(&["503"]);
        Ok(Metrics {
            methods: of_methods.collect(),
            handled,
            request_seconds: histograms(
                "etcd_server_request_duration_seconds",
                "Time from a request to its answer.",
                exponential_buckets(0.001, 2.0, 14)?,
                &["type", "success"],
            )?,
            apply_seconds: histograms(
                "etcd_server_apply_duration_seconds",
                "Time of applying an entry: the mean of all that were applied in its turn.",
                exponential_buckets(0.0001, 2.0, 20)?,
                &["version", "op", "success"],
            )?,
            range_seconds: ["false", "true"].map(|success| ranges.with_label_values(&[success])),
            transfer_seconds: [
                transfers(
                    "etcd_network_snapshot_receive_total_duration_seconds",
                    "Time to receive a snapshot.",
                    "From",
                )?,
                transfers(
                    "etcd_network_snapshot_send_total_duration_seconds",
                    "Time to send a snapshot.",
                    "To",
                )?,
            ],
            handling_seconds: None,
            client_requests: counters(
                "etcd_server_client_requests_total",
                "Requests by the version of the client's interface.",
                &["type", "client_api_version"],
            )?,
            health: gauges(
                "etcd_server_healthcheck",
                "Whether a check of /livez or /readyz has passed last time.",
                &["type", "name"],
            )?,
            health_checks: counters(
                "etcd_server_healthchecks_total",
                "Checks of /livez and /readyz.",
                &["type", "name", "status"],
            )?,
            promotion_failures: counters(
                "etcd_server_learner_promote_failures",
                "Failed promotions of learners by calls at this member.",
                &["Reason"],
            )?,
            stream_failures: counters(
                "etcd_network_server_stream_failures_total",
                "Watch and keep-alive streams that have ended with a request that could not be read.",
                &["Type", "API"],
            )?,
            alarms: gauges(
                "etcd_debugging_server_alarms",
                "Whether an alarm is active for a member.",
                &["server_id", "alarm_type"],
            )?,
            shown_alarms: RefCell::default(),
            client_versions: Vec::new(),
            timings: TIMINGS.iter().map(doubling).collect::<prometheus::Result<_>>()?,
            counts: COUNTS
                .iter()
                .map(|(name, help)| counter(name, help))
                .collect::<prometheus::Result<_>>()?,
            scrapes: scrapes.with_label_values(&["200"]),
            compaction_last: gauge(
                "etcd_debugging_mvcc_db_compaction_last",
                "When the last compaction came to its end, in seconds since 1970.",
            )?,
            wal_bytes: gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.")?,
            open_connections: gauge("ringd_connections", "Open connections.")?,
            turn_seconds: histogram(
                "ringd_turn_duration_seconds",
                "Time that the event loop was busy with one turn.",
                TURN_BUCKETS.to_vec(),
            )?,
            longest_turn_seconds: gauge(
                "ringd_turn_longest_seconds",
                "The longest turn of the event loop since the start.",
            )?,
            registry,
            process,
            clock,
            last_time: Cell::new(0.0),
        })
    }

    /// Enables the per-method latency histogram of `--metrics=extensive`.
    pub fn measure_handling(&mut self) {
        let options = HistogramOpts::new(
            "grpc_server_handling_seconds",
            "Time from the request to the end of a call.",
        );
        let labels = ["grpc_method", "grpc_service", "grpc_type"];
        let histograms = HistogramVec::new(options, &labels).expect("labels are constants");
        let registered = self.registry.register(Box::new(histograms.clone()));
        registered.expect("the histogram is registered only once");
        self.handling_seconds = Some(histograms);
    }

    /// A monotonic time in seconds, for measuring durations.
    pub(super) fn clock(&self) -> f64 {
        self.last_time.set((self.clock)());
        self.last_time.get()
    }

    /// The last value of [`Metrics::clock`], in microseconds that wrap around. Reading the clock twice for each call would
    /// take 2 % of the time.
    #[inline]
    pub(super) fn last_us(&self) -> u32 {
        (self.last_time.get() * 1e6) as i64 as u32
    }

    /// Records the busy time of one event-loop iteration.
    pub fn turned(&self, seconds: f64) {
        self.turn_seconds.observe(seconds);
        if seconds > self.longest_turn_seconds.get() {
            self.longest_turn_seconds.set(seconds);
        }
    }

    pub fn observe(&self, timing: Timing, value: f64) {
        self.timings[timing as usize].observe(value);
    }

    /// Records the time since `began`, which is an earlier value of `clock`.
    pub(super) fn observe_since(&self, timing: Timing, began: f64) {
        self.observe(timing, self.clock() - began);
    }

    pub(super) fn count(&self, what: Count, by: u64) {
        self.counts[what as usize].inc_by(by);
    }

    /// Counts bytes written to the WAL.
    pub fn wal_written(&self, bytes: usize) {
        self.wal_bytes.add(bytes as f64);
    }

    pub(super) fn started(&mut self, method: Method, client_version: Option<&[u8]>) {
        self.methods[method as usize].started.inc();
        let version = client_version.unwrap_or(b"unknown");
        let is_stream = usize::from(method.describe().kind != Kind::Unary);
        if let Some((_, counters)) = self.client_versions.iter().find(|(known, _)| known == version)
        {
            return counters[is_stream].inc();
        }
        // The client chooses this label, and each value creates series that are never freed.
        let has_room = self.client_versions.len() < CLIENT_VERSIONS_MAX;
        let shown = if has_room { String::from_utf8_lossy(version) } else { "other".into() };
        let counters = ["unary", "stream"]
            .map(|kind| self.client_requests.with_label_values(&[kind, &*shown]));
        counters[is_stream].inc();
        if has_room {
            self.client_versions.push((version.to_vec(), counters));
        }
    }

    pub(super) fn received(&self, method: Method) {
        self.methods[method as usize].received.inc();
    }

    pub(super) fn sent(&self, method: Method, messages: u64) {
        self.methods[method as usize].sent.inc_by(messages);
    }

    pub(super) fn handled(&mut self, method: Method, code: Code) {
        // The common case uses a cached counter, and avoids the lookup by labels.
        if code == Code::Ok {
            return self.methods[method as usize].handled_ok.inc();
        }
        let known = method.describe();
        let labels = [code.name(), known.name, known.service, known.kind.label()];
        self.handled.with_label_values(&labels).inc();
        let api = if method == Method::Watch { "watch" } else { "lease-keepalive" };
        if matches!(method, Method::Watch | Method::LeaseKeepAlive)
            && matches!(code, Code::Internal | Code::ResourceExhausted)
        {
            self.stream_failures.with_label_values(&["receive", api]).inc();
        }
    }

    /// Records one check of the page `kind`, which is `livez` or `readyz`.
    pub(super) fn checked_health(&self, kind: &str, name: &str, is_ok: bool) {
        self.health.with_label_values(&[kind, name]).set(f64::from(is_ok));
        let status = if is_ok { "success" } else { "error" };
        self.health_checks.with_label_values(&[kind, name, status]).inc();
    }

    /// Counts a failed promotion. The label is etcd's text inside the server, for the errors that have another one.
    pub(super) fn promotion_failed(&self, error: &RpcError) {
        let reason = match error {
            it if *it == error::MEMBER_NOT_FOUND => "membership: ID not found",
            it if *it == error::NOT_LEARNER => "membership: can only promote a learner member",
            it if *it == error::PERMISSION_DENIED => "auth: permission denied",
            // Other texts may have parts of the request, and each creates a series.
            RpcError { message: Cow::Borrowed(text), .. } => text,
            _ => "other",
        };
        self.promotion_failures.with_label_values(&[reason]).inc();
    }

    /// Sets the series of the `active` alarms to 1, and those of earlier ones to 0.
    fn show_alarms(&self, active: Vec<[String; 2]>) {
        let mut shown = self.shown_alarms.borrow_mut();
        shown.iter().for_each(|labels| self.alarms.with_label_values(labels).set(0.0));
        active.iter().for_each(|labels| self.alarms.with_label_values(labels).set(1.0));
        *shown = active;
    }

    /// Records the duration of a completed call.
    pub(super) fn answered(&mut self, method: Method, is_ok: bool, took_us: u64) {
        let seconds = took_us as f64 / 1e6;
        let place = &mut self.methods[method as usize].request_seconds[usize::from(is_ok)];
        let histogram = place.get_or_insert_with(|| {
            let success = if is_ok { "true" } else { "false" };
            self.request_seconds.with_label_values(&[operation(method), success])
        });
        histogram.observe(seconds);
        if let Some(handling) = &self.handling_seconds {
            let known = method.describe();
            let labels = [known.name, known.service, known.kind.label()];
            handling.with_label_values(&labels).observe(seconds);
        }
    }

    pub(super) fn applied(&mut self, method: Method, is_ok: bool, seconds: f64) {
        let place = &mut self.methods[method as usize].apply_seconds[usize::from(is_ok)];
        let histogram = place.get_or_insert_with(|| {
            let success = if is_ok { "true" } else { "false" };
            self.apply_seconds.with_label_values(&["v3", operation(method), success])
        });
        histogram.observe(seconds);
    }

    pub(super) fn ranged(&self, is_ok: bool, seconds: f64) {
        self.count(Count::Range, 1);
        self.range_seconds[usize::from(is_ok)].observe(seconds);
    }

    pub(super) fn transferred(&self, transferred: Transferred) {
        let Transferred { other, is_sent, took_ms } = transferred;
        let seconds = took_ms as f64 / 1e3;
        let label = format!("{:x}", other.0);
        self.transfer_seconds[usize::from(is_sent)].with_label_values(&[&label]).observe(seconds);
        if !is_sent {
            self.observe(Timing::StateSave, seconds);
        }
    }

    pub(super) fn compacted(&self, took_ms: u64, unix_ms: u64) {
        self.observe(Timing::CompactionTotal, took_ms as f64);
        self.compaction_last.set((unix_ms / 1000) as f64);
    }
}

/// The name that etcd gives an RPC method in the Prometheus labels `type` and `op`.
fn operation(method: Method) -> &'static str {
    match method {
        Method::Compact => "Compaction",
        Method::Downgrade => "DowngradeInfoSet",
        method => method.describe().name,
    }
}

impl Core {
    pub(super) fn show_alarms(&self) {
        let alarms = self.node.applier.alarms.all().iter().map(|it| {
            let name = AlarmType::try_from(it.alarm).map(|it| it.as_str_name().to_owned());
            [format!("{:x}", it.member_id), name.unwrap_or_else(|_| it.alarm.to_string())]
        });
        self.metrics.show_alarms(alarms.collect());
    }

    pub(super) fn render_metrics(&self, connections: &Connections) -> String {
        self.metrics.open_connections.set(connections.len() as f64);
        self.metrics.scrapes.inc();
        self.show_alarms();
        let mut text = Vec::new();
        TextEncoder::new()
            .encode(&self.metrics.registry.gather(), &mut text)
            .expect("a vector grows, and every metric has a value");
        let text = String::from_utf8(text).expect("names, labels and numbers are UTF-8");
        text + &values::render(self)
            + &status::metrics(connections, self.node.memory_budget())
            + &(self.metrics.process)()
    }
}
