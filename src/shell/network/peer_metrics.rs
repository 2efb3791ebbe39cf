//! Metrics of the peer network, with etcd's metric names.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use prometheus::{
    Counter, CounterVec, Encoder, GaugeVec, HistogramOpts, HistogramVec, Opts, Registry,
    TextEncoder, exponential_buckets,
};

/// Per-member network metrics, labelled with the member id in hexadecimal.
pub struct PeerMetrics {
    registry: Registry,
    local: String,
    sent_bytes: ByteCounters,
    sent_failures: CounterVec,
    received_bytes: ByteCounters,
    received_failures: CounterVec,
    active: GaugeVec,
    /// Hexadecimal ids of the members that are currently connected. The `active` gauge holds the same information, but
    /// querying it for an unknown member would create a Prometheus series.
    connected: RefCell<BTreeSet<String>>,
    disconnected: CounterVec,
    round_trip_seconds: HistogramVec,
    kind: GaugeVec,
}

/// One counter per member. They change with every read or write of a socket, so each is looked up by its label only once.
struct ByteCounters {
    all: CounterVec,
    known: RefCell<BTreeMap<u64, Counter>>,
}

impl ByteCounters {
    fn new(all: CounterVec) -> ByteCounters {
        ByteCounters { all, known: RefCell::default() }
    }

    fn add(&self, member: u64, bytes: usize) {
        let look_up = || self.all.with_label_values(&[&format!("{member:x}")]);
        self.known.borrow_mut().entry(member).or_insert_with(look_up).inc_by(bytes as f64);
    }
}

/// The values of the Prometheus label `Kind` of `ringd_peer_kind`, which says whether a member runs ringd or etcd.
const KINDS: [&str; 2] = ["ringd", "etcd"];

impl PeerMetrics {
    pub fn new(own: u64) -> PeerMetrics {
        PeerMetrics::build(own).expect("names and labels are constants, and differ")
    }

    fn build(own: u64) -> prometheus::Result<PeerMetrics> {
        let registry = Registry::new();
        let counter = |name: &str, help: &str, labels: &[&str]| {
            let counter = CounterVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let sent_bytes =
            counter("etcd_network_peer_sent_bytes_total", "Bytes sent to a member.", &["To"])?;
        let sent_failures = counter(
            "etcd_network_peer_sent_failures_total",
            "Dropped messages to a member.",
            &["To"],
        )?;
        let received_bytes = counter(
            "etcd_network_peer_received_bytes_total",
            "Bytes received from a member.",
            &["From"],
        )?;
        let received_failures = counter(
            "etcd_network_peer_received_failures_total",
            "Connections to a member that ended with an error.",
            &["From"],
        )?;
        let disconnected = counter(
            "etcd_network_disconnected_peers_total",
            "How often the connection to a member was lost.",
            &["Local", "Remote"],
        )?;
        let active = GaugeVec::new(
            Opts::new("etcd_network_active_peers", "Whether a member is connected."),
            &["Local", "Remote"],
        )?;
        registry.register(Box::new(active.clone()))?;
        // etcd's buckets: from 0.1 ms, doubling, 16 of them.
        let options = HistogramOpts::new(
            "etcd_network_peer_round_trip_time_seconds",
            "Round trip time of a ping to a member.",
        );
        let options = options.buckets(exponential_buckets(0.0001, 2.0, 16)?);
        let round_trip_seconds = HistogramVec::new(options, &["To"])?;
        registry.register(Box::new(round_trip_seconds.clone()))?;
        let kind = GaugeVec::new(
            Opts::new("ringd_peer_kind", "1 for what another member is: ringd or etcd."),
            &["Remote", "Kind"],
        )?;
        registry.register(Box::new(kind.clone()))?;
        Ok(PeerMetrics {
            registry,
            local: format!("{own:x}"),
            sent_bytes: ByteCounters::new(sent_bytes),
            sent_failures,
            received_bytes: ByteCounters::new(received_bytes),
            received_failures,
            active,
            connected: RefCell::default(),
            disconnected,
            round_trip_seconds,
            kind,
        })
    }

    pub fn sent(&self, to: u64, bytes: usize) {
        self.sent_bytes.add(to, bytes);
    }

    /// Sets the total number of messages to member `to` that were dropped since the process started.
    pub fn dropped(&self, to: u64, count: u64) {
        let counter = self.sent_failures.with_label_values(&[&format!("{to:x}")]);
        // A Prometheus counter cannot be set, so add the difference.
        counter.inc_by((count as f64 - counter.get()).max(0.0));
    }

    pub fn received(&self, from: u64, bytes: usize) {
        self.received_bytes.add(from, bytes);
    }

    pub fn receive_failed(&self, from: u64) {
        self.received_failures.with_label_values(&[&format!("{from:x}")]).inc();
    }

    pub fn connected(&self, remote: u64) {
        let remote = format!("{remote:x}");
        self.active.with_label_values(&[&self.local, &remote]).set(1.0);
        self.connected.borrow_mut().insert(remote);
    }

    /// Records a lost connection. Does nothing if the member was not marked as connected.
    pub fn disconnected(&self, remote: u64) {
        let remote = format!("{remote:x}");
        let labels = [self.local.as_str(), remote.as_str()];
        if self.connected.borrow_mut().remove(&remote) {
            self.active.with_label_values(&labels).set(0.0);
            self.disconnected.with_label_values(&labels).inc();
        }
    }

    /// Records in the metric `ringd_peer_kind` whether the member `remote` runs etcd or ringd. Pass `None` for a member
    /// that has left, to remove it from the metric.
    pub fn is(&self, remote: u64, is_etcd: Option<bool>) {
        let remote = format!("{remote:x}");
        for (at, kind) in KINDS.into_iter().enumerate() {
            let labels = [remote.as_str(), kind];
            if is_etcd.map(usize::from) == Some(at) {
                self.kind.with_label_values(&labels).set(1.0);
            } else {
                // The series may not exist, which is fine.
                let _ = self.kind.remove_label_values(&labels);
            }
        }
    }

    pub fn round_trip(&self, to: u64, seconds: f64) {
        self.round_trip_seconds.with_label_values(&[&format!("{to:x}")]).observe(seconds);
    }

    /// Renders the metrics in Prometheus text format.
    pub fn render(&self) -> String {
        let mut text = Vec::new();
        TextEncoder::new()
            .encode(&self.registry.gather(), &mut text)
            .expect("a vector grows, and every metric has a value");
        String::from_utf8(text).expect("names, labels and numbers are UTF-8")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_metrics_use_etcd_names() {
        let metrics = PeerMetrics::new(0xab);
        metrics.sent(0xcd, 100);
        metrics.dropped(0xcd, 3);
        metrics.dropped(0xcd, 5);
        metrics.connected(0xcd);
        metrics.round_trip(0xcd, 0.001);
        let text = metrics.render();
        for line in [
            "etcd_network_peer_sent_bytes_total{To=\"cd\"} 100",
            "etcd_network_peer_sent_failures_total{To=\"cd\"} 5",
            "etcd_network_active_peers{Local=\"ab\",Remote=\"cd\"} 1",
            "etcd_network_peer_round_trip_time_seconds_count{To=\"cd\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in {text}");
        }
        metrics.disconnected(0xcd);
        metrics.disconnected(0xcd);
        metrics.disconnected(0xef);
        let text = metrics.render();
        let lost = "etcd_network_disconnected_peers_total{Local=\"ab\",Remote=\"cd\"} 1";
        assert!(text.contains(lost) && !text.contains("Remote=\"ef\""), "{text}");
        assert!(text.contains("etcd_network_active_peers{Local=\"ab\",Remote=\"cd\"} 0"));
    }

    #[test]
    fn metric_reports_each_peer_as_either_etcd_or_ringd() {
        let metrics = PeerMetrics::new(0xab);
        let line = |kind| format!("ringd_peer_kind{{Kind=\"{kind}\",Remote=\"cd\"}} 1");
        for (is_etcd, kind) in [(true, "etcd"), (false, "ringd")] {
            metrics.is(0xcd, Some(is_etcd));
            let text = metrics.render();
            assert!(text.contains(&line(kind)), "{text}");
            assert_eq!(text.matches("ringd_peer_kind{").count(), 1, "{text}");
        }
        metrics.is(0xcd, None);
        assert!(!metrics.render().contains("ringd_peer_kind{"));
    }
}
