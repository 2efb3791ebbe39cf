//! The command line of `ringd bench`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, ValueEnum};

use super::limits::{
    CONNECTIONS_MAX, KEYS_MAX, SLOTS_MAX, STREAMS_MAX, VALUE_BYTES_MAX, WATCHERS_MAX,
};
use super::schedule::Until;
use super::work::{PODS_PREFIX, STAMP_BYTES, Shares, versions};
use super::writes::{self, Write};
use crate::client::Endpoint;
use crate::config::{Address, read_duration};
use crate::redact;

const DURATION_DEFAULT_NS: u64 = 10_000_000_000;
/// The name of the workload that replays a file. It is [`Shape::Put`] with a file, because a new variant of that public
/// enum would break existing programs.
const REPLAY: &str = "replay";
/// The name of the command that writes such a file.
const RECORD: &str = "record";
const RECORDED: &str = "Recorded writes (record, replay, kubernetes)";
const WATCHES: &str = "Watches, leases, kubernetes";
/// Default number of puts per second in the `watch` workload. Without a fixed rate, the benchmark would only measure
/// how many events are queued.
const WATCH_RATE_DEFAULT: f64 = 100.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shape {
    Put,
    Range,
    Txn,
    Mixed,
    Watch,
    Lease,
    Kubernetes,
}

impl Shape {
    pub fn name(self) -> &'static str {
        match self {
            Shape::Put => "put",
            Shape::Range => "range",
            Shape::Txn => "txn",
            Shape::Mixed => "mixed",
            Shape::Watch => "watch",
            Shape::Lease => "lease",
            Shape::Kubernetes => "kubernetes",
        }
    }
}

/// The API servers that the `kubernetes` workload imitates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Mix {
    Default,
    /// Watches ask for no previous values. A get reads only the revision, because the API server's cache has the object.
    #[value(name = "1.38")]
    Release38,
}

/// Result of parsing the command line.
#[derive(Debug)]
pub enum Invocation {
    Run(Box<Options>),
    /// Print this help text and exit successfully.
    Help(String),
}

const ABOUT: &str = "Loads an etcd v3 server and measures how it answers.

Shapes:
  put         put a value under a key
  range       read one key; with --limit or --count-only, a list or a count
  txn         put several keys in one transaction
  mixed       reads and puts of single keys
  watch       watchers of all keys, and puts: how long events are on their way
  lease       leases are granted, kept alive, revoked
  kubernetes  what Kubernetes API servers ask: guarded updates, lists in pages, watches
  replay      the puts and deletions recorded in FILE; - is standard input
  record      no load: saves the cluster's history and its new writes in FILE, for replay";

const EPILOGUE: &str = "\
Without --rate every stream asks again as soon as it has its answer (closed loop). With --rate
requests are due at that rate, and latencies count from when a request was due (open loop): a stall
of the server shows in full.

Examples:
  ringd bench put --value-size 256 --duration 30s
  ringd bench range --prefill 100000 --rate 20000 --json result.json --svg latency.svg
  ringd bench range --count-only --prefill 1000000 --total 100 -c 1 -s 1
  xz -dc writes.xz | ringd bench replay - --only-prefix /registry/pods/ --duration 30s";

#[derive(Clone, Debug, Parser)]
#[command(
    name = "ringd bench",
    override_usage = "ringd bench SHAPE [options]\n       ringd bench replay|record FILE [options]",
    disable_version_flag = true,
    disable_help_flag = true,
    about = ABOUT,
    after_help = EPILOGUE
)]
pub struct Options {
    /// Workload to run: one of the shapes listed above
    #[arg(value_parser = shape_parser(), value_name = "SHAPE", hide_possible_values = true)]
    pub shape: Shape,
    /// File to record, or to replay: once, or repeatedly until --total or --duration is reached
    #[arg(
        value_name = "FILE",
        required_if_eq_any([("shape", REPLAY), ("shape", RECORD)]),
        conflicts_with = "prefill"
    )]
    file: Option<PathBuf>,

    /// Server addresses, separated by commas
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        value_name = "HOST:PORT",
        help_heading = "Server"
    )]
    pub endpoints: Vec<String>,
    /// CA file for verifying the servers [default: the system's CAs]
    #[arg(long, value_name = "FILE", help_heading = "Server")]
    pub cacert: Option<PathBuf>,
    /// Client certificate file for TLS
    #[arg(long, value_name = "FILE", requires = "key", help_heading = "Server")]
    pub cert: Option<PathBuf>,
    /// Private key file of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = "Server")]
    pub key: Option<PathBuf>,
    /// Do not verify the servers' certificates
    #[arg(long, alias = "insecure-skip-tls-verify", help_heading = "Server")]
    pub insecure: bool,
    /// Number of connections to open
    #[arg(
        long,
        short,
        alias = "conns",
        default_value_t = 10,
        value_name = "N",
        help_heading = "Server"
    )]
    pub connections: usize,
    /// Maximum requests in flight per connection
    #[arg(long, short, default_value_t = 20, value_name = "N", help_heading = "Server")]
    pub streams: usize,
    /// Authenticate as this user, given as NAME:PASSWORD
    #[arg(long, value_name = "USER", help_heading = "Server")]
    pub user: Option<String>,
    /// Open a new connection per request; latency includes connecting
    #[arg(long, help_heading = "Server")]
    pub reconnect: bool,

    /// Requests per second, regardless of responses [default: closed loop]
    #[arg(long, short, value_name = "PER_SECOND", help_heading = "Load")]
    rate: Option<f64>,
    /// Stop after this many requests [default: stop after --duration]
    #[arg(long, short = 'n', value_name = "N", conflicts_with = "duration", help_heading = "Load")]
    pub total: Option<u64>,
    /// How long to measure [default: 10s]
    #[arg(long, short, value_parser = nanoseconds, value_name = "TIME", help_heading = "Load")]
    duration: Option<u64>,
    /// How long to send requests before measuring starts
    #[arg(
        long,
        short,
        value_parser = nanoseconds,
        default_value = "0s",
        value_name = "TIME",
        help_heading = "Load"
    )]
    pub warmup: u64,
    /// Random seed; the same seed gives the same requests
    #[arg(long, default_value_t = 1, value_name = "N", help_heading = "Load")]
    pub seed: u64,

    /// Put this many keys, in order, before anything is measured
    #[arg(long, default_value_t = 0, value_name = "N", help_heading = "Keys")]
    pub prefill: u64,
    /// Number of distinct keys to use [default: --prefill, or 10000]
    #[arg(long, alias = "key-space-size", value_name = "N", help_heading = "Keys")]
    keys: Option<u64>,
    /// Size of each key in bytes, including --prefix
    #[arg(long, default_value_t = 16, value_name = "BYTES", help_heading = "Keys")]
    pub key_size: usize,
    /// Size of each value in bytes
    #[arg(
        long,
        alias = "val-size",
        default_value_t = 256,
        value_name = "BYTES",
        help_heading = "Keys"
    )]
    pub value_size: usize,
    /// Prefix of all keys
    #[arg(long, default_value = "bench/", value_name = "TEXT", help_heading = "Keys")]
    pub prefix: String,
    /// Use the keys in ascending order instead of at random
    #[arg(long, alias = "sequential-keys", help_heading = "Keys")]
    pub sequential: bool,

    /// Send serializable reads instead of linearizable ones
    #[arg(long, help_heading = "Reads (range, mixed)")]
    pub serializable: bool,
    /// List up to this many keys per request; 0 lists all keys (range workload)
    #[arg(long, value_name = "N", help_heading = "Reads (range, mixed)")]
    pub limit: Option<u64>,
    /// Request only the number of keys (range workload)
    #[arg(long, conflicts_with = "limit", help_heading = "Reads (range, mixed)")]
    pub count_only: bool,
    /// List keys without their values (range workload)
    #[arg(long, requires = "limit", help_heading = "Reads (range, mixed)")]
    pub keys_only: bool,
    /// List keys with the RangeStream RPC of etcd 3.7+ (range workload)
    #[arg(long, requires = "limit", help_heading = "Reads (range, mixed)")]
    pub range_stream: bool,
    /// Percentage of requests that are reads (mixed workload)
    #[arg(long, default_value_t = 80, value_name = "N", help_heading = "Reads (range, mixed)")]
    pub read_percent: u64,

    /// Number of puts per transaction (txn workload) [default: 4]
    #[arg(long, value_name = "N", help_heading = "Transactions (txn)")]
    ops: Option<u64>,

    /// Number of watchers [default: 1000; kubernetes: 3 per resource type]
    #[arg(long, value_name = "N", help_heading = WATCHES)]
    watchers: Option<u64>,
    /// Number of gRPC watch streams (watch workload) [default: --connections]
    #[arg(long, value_name = "N", help_heading = WATCHES)]
    watch_streams: Option<usize>,
    /// Request the previous value with each watch event (watch workload)
    #[arg(long, help_heading = WATCHES)]
    pub prev_kv: bool,
    /// Keep the watchers open, but send no puts (watch workload)
    #[arg(long, help_heading = WATCHES)]
    pub idle: bool,
    /// Keep-alives to send per lease before revoking it (lease)
    #[arg(long, default_value_t = 10, value_name = "N", help_heading = WATCHES)]
    pub keep_alives: u64,
    /// Number of Kubernetes nodes; --keys sets the pod count
    #[arg(long, default_value_t = 1_000, value_name = "N", help_heading = WATCHES)]
    pub nodes: u64,
    /// Maximum objects per page when listing pods (kubernetes)
    #[arg(long, default_value_t = 500, value_name = "N", help_heading = WATCHES)]
    pub page_limit: u64,
    /// 1.38: watch without previous values, get only the revision (kubernetes)
    #[arg(
        long,
        value_enum,
        default_value_t = Mix::Default,
        value_name = "RELEASE",
        hide_default_value = true,
        hide_possible_values = true,
        help_heading = WATCHES
    )]
    pub(super) mix: Mix,
    /// Weights of requests, such as lease-update=13,pod-update=5 (kubernetes)
    #[arg(long, value_parser = Shares::parse, value_name = "LIST", help_heading = WATCHES)]
    pub(super) shares: Option<Shares>,

    /// Record or replay only the keys that begin with this text
    #[arg(long, value_name = "TEXT", requires = "file", help_heading = RECORDED)]
    only_prefix: Option<String>,
    /// Take the pods and their updates from this file of writes (kubernetes)
    #[arg(long, value_name = "FILE", conflicts_with = "value_size", help_heading = RECORDED)]
    values: Option<PathBuf>,

    /// Write the result to this JSON file; with -, print JSON instead of the table
    #[arg(long, value_name = "FILE", help_heading = "Result")]
    pub json: Option<PathBuf>,
    /// Write a plot of the latency distribution to this SVG file
    #[arg(long, value_name = "FILE", help_heading = "Result")]
    pub svg: Option<PathBuf>,
    /// Also print a line of JSON with the result of each period of this length
    #[arg(long, value_parser = nanoseconds, value_name = "TIME", help_heading = "Result")]
    pub(super) every: Option<u64>,
    /// Show no progress
    #[arg(long, short, help_heading = "Result")]
    pub quiet: bool,
    /// Show this help
    #[arg(long, short, action = clap::ArgAction::HelpShort, help_heading = "Result")]
    help: Option<bool>,

    /// The servers to send requests to, parsed from `--endpoints`.
    #[arg(skip)]
    pub places: Vec<Endpoint>,
    /// Auth token, set once the user has authenticated.
    #[arg(skip)]
    pub token: Option<String>,
    /// The recorded writes that the workload uses, set once their file has been read.
    #[arg(skip)]
    pub(super) writes: Option<Arc<[Write]>>,
    #[arg(skip)]
    is_recording: bool,
}

impl Options {
    pub fn until(&self) -> Until {
        let replayed = self.file.as_ref().and(self.writes.as_ref());
        match (self.total, self.duration, replayed) {
            (Some(total), ..) => Until::Total(total),
            (None, None, Some(writes)) => Until::Total(writes.len() as u64),
            (None, duration, _) => Until::Duration(duration.unwrap_or(DURATION_DEFAULT_NS)),
        }
    }

    pub fn keys(&self) -> u64 {
        const KEYS_DEFAULT: u64 = 10_000;
        self.keys.unwrap_or(if self.prefill > 0 { self.prefill } else { KEYS_DEFAULT })
    }

    /// Returns the number of puts per transaction. The default is capped by the number of keys, because a transaction
    /// may write a key only once.
    pub fn ops(&self) -> u64 {
        const OPS_DEFAULT: u64 = 4;
        self.ops.unwrap_or(OPS_DEFAULT.min(self.keys()))
    }

    pub fn rate(&self) -> Option<f64> {
        self.rate.or_else(|| (self.shape == Shape::Watch).then_some(WATCH_RATE_DEFAULT))
    }

    pub fn watchers(&self) -> u64 {
        self.watchers.unwrap_or(if self.shape == Shape::Watch { 1_000 } else { 3 })
    }

    pub fn watch_streams(&self) -> usize {
        let watchers = usize::try_from(self.watchers()).unwrap_or(usize::MAX);
        self.watch_streams.unwrap_or(self.connections).min(watchers)
    }

    pub fn slots(&self) -> usize {
        self.connections * self.streams
    }

    pub(super) fn workload_name(&self) -> &'static str {
        match self.file {
            Some(_) if self.is_recording => RECORD,
            Some(_) => REPLAY,
            None => self.shape.name(),
        }
    }

    /// For `ringd bench record`: the file to write, and the prefix of the keys to record.
    pub(crate) fn recording(&self) -> Option<(&Path, &str)> {
        let file = self.file.as_deref().filter(|_| self.is_recording)?;
        Some((file, self.only_prefix.as_deref().unwrap_or("")))
    }

    /// Returns the path of the file of recorded writes, if the workload needs one.
    pub(crate) fn writes_path(&self) -> Option<&Path> {
        self.file.as_deref().or(self.values.as_deref())
    }

    /// Parses and keeps the content of the file at [`Options::writes_path`]. An error is a sentence that lacks its
    /// subject, the file's name.
    pub(crate) fn set_writes(&mut self, file: Bytes) -> Result<(), String> {
        let is_for_pods = self.values.is_some();
        let prefix = if is_for_pods { Some(PODS_PREFIX) } else { self.only_prefix.as_deref() };
        let writes = writes::parse(file, prefix.unwrap_or(""))?;
        if is_for_pods && versions(&writes).is_empty() {
            return Err(format!("has no updates of keys that begin with {PODS_PREFIX}"));
        }
        // The report shows the mean size of the values, and for a replay the number of keys in the file.
        let sizes = writes.iter().filter_map(|write| write.value.as_ref().map(Bytes::len));
        self.value_size = sizes.clone().sum::<usize>() / sizes.count().max(1);
        if !is_for_pods {
            self.keys = writes.iter().map(|write| write.key_id as u64 + 1).max();
        }
        self.writes = Some(writes.into());
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        fn within<T: PartialOrd + std::fmt::Display>(
            flag: &str,
            value: T,
            min: T,
            max: T,
        ) -> Result<(), String> {
            if value < min || value > max {
                return Err(format!("--{flag} {value}: must be from {min} to {max}"));
            }
            Ok(())
        }
        within("connections", self.connections, 1, CONNECTIONS_MAX)?;
        within("streams", self.streams, 1, STREAMS_MAX)?;
        if self.slots() > SLOTS_MAX {
            return Err(format!("--connections times --streams: must be at most {SLOTS_MAX}"));
        }
        within("keys", self.keys(), 1, KEYS_MAX)?;
        within("prefill", self.prefill, 0, KEYS_MAX)?;
        within("value-size", self.value_size, 0, VALUE_BYTES_MAX)?;
        within("read-percent", self.read_percent, 0, 100)?;
        within("ops", self.ops(), 1, self.keys().min(10_000))?;
        within("watchers", self.watchers(), 1, WATCHERS_MAX)?;
        within("watch-streams", self.watch_streams(), 1, SLOTS_MAX)?;
        within("nodes", self.nodes, 1, KEYS_MAX)?;
        within("page-limit", self.page_limit, 1, 1_000_000)?;
        let is_stamped = matches!(self.shape, Shape::Watch | Shape::Kubernetes);
        if is_stamped && self.value_size < STAMP_BYTES {
            return Err(format!(
                "--value-size {}: at least {STAMP_BYTES}, which tell when the put began",
                self.value_size
            ));
        }
        if self.shape == Shape::Kubernetes && self.watchers() > 1_000 {
            return Err(format!("--watchers {}: at most 1000 of kubernetes", self.watchers()));
        }
        if let Some(rate) = self.rate
            // Negated, so that NaN is rejected too.
            && !(rate > 0.0 && rate <= 1e9)
        {
            return Err(format!("--rate {rate}: must be above 0, and at most 1000000000"));
        }
        if self.total == Some(0) {
            return Err("--total 0: must be at least 1".to_owned());
        }
        if self.duration == Some(0) {
            return Err("--duration 0: must be above 0".to_owned());
        }
        // Keys are numbered from 0, and a narrower key would cut off digits and repeat keys.
        let digits = (self.keys().max(self.prefill) - 1).to_string().len();
        let least = self.prefix.len() + digits;
        if self.key_size < least && self.file.is_none() {
            return Err(format!(
                "--key-size {}: the prefix {:?} and a number of {digits} digits need {least}",
                self.key_size, self.prefix
            ));
        }
        within("key-size", self.key_size, 1, 1 << 20)?;
        if self.reconnect {
            let has_streams = matches!(self.shape, Shape::Watch | Shape::Lease | Shape::Kubernetes);
            if has_streams || self.streams != 1 {
                let shape = self.workload_name();
                return Err(format!(
                    "--reconnect: needs --streams 1, and a shape without long streams, not {shape}"
                ));
            }
        }
        let is_list = self.limit.is_some() || self.count_only;
        if is_list && self.shape != Shape::Range {
            return Err(format!("--limit and --count-only: not for {}", self.workload_name()));
        }
        if self.values.is_some() && self.shape != Shape::Kubernetes {
            return Err(format!("--values: not for {}", self.workload_name()));
        }
        if self.every.is_some_and(|ns| ns < 1_000_000_000) {
            return Err("--every: must be at least 1s".to_owned());
        }
        if (self.mix != Mix::Default || self.shares.is_some()) && self.shape != Shape::Kubernetes {
            return Err(format!("--mix and --shares: not for {}", self.workload_name()));
        }
        Ok(())
    }
}

/// Parses `--endpoints`. As in etcdctl, an endpoint without a scheme uses TLS if certificates are given.
fn places(options: &Options) -> Result<Vec<Endpoint>, String> {
    let prefers_tls = options.cacert.is_some() || options.cert.is_some();
    let place = |text: &String| {
        let endpoint = Endpoint::parse(text, prefers_tls).ok();
        let endpoint = endpoint.filter(|found| matches!(found.address, Address::Tcp { .. }));
        endpoint.ok_or_else(|| format!("--endpoints {text}: must be HOST:PORT"))
    };
    options.endpoints.iter().map(place).collect()
}

fn shape_parser() -> impl TypedValueParser<Value = Shape> {
    let names = Shape::value_variants().iter().map(|shape| shape.name()).chain([REPLAY, RECORD]);
    PossibleValuesParser::new(names).map(|name| Shape::from_str(&name, false).unwrap_or(Shape::Put))
}

fn nanoseconds(text: &str) -> Result<u64, String> {
    let ns = read_duration(text)?;
    u64::try_from(ns).map_err(|_| "must not be negative".to_owned())
}

/// Parses the arguments that follow `bench`. An error is a single line.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Invocation, String> {
    let args: Vec<OsString> = args.into_iter().collect();
    redact::note_logins(&args);
    read(args.clone()).map_err(|error| redact::usage_error(&error, &args))
}

fn read(args: Vec<OsString>) -> Result<Invocation, String> {
    let args = [OsString::from("ringd bench")].into_iter().chain(args);
    let matches = match Options::command().try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) if error.kind() == ErrorKind::DisplayHelp => {
            return Ok(Invocation::Help(error.to_string()));
        }
        Err(error) => return Err(one_line(&error.to_string())),
    };
    let mut options =
        Options::from_arg_matches(&matches).map_err(|error| one_line(&error.to_string()))?;
    let is_named = |name: &str| matches.get_raw("shape").into_iter().flatten().any(|it| it == name);
    options.is_recording = is_named(RECORD);
    if let Some(file) = options.file.as_ref().filter(|_| !is_named(REPLAY) && !is_named(RECORD)) {
        return Err(format!("ringd bench: unexpected argument '{}' found", file.display()));
    }
    let places = options.check().and_then(|()| places(&options));
    options.places = places.map_err(|rule| format!("ringd bench: {rule}"))?;
    Ok(Invocation::Run(Box::new(options)))
}

/// Reduces a clap error to one line, without the usage text.
fn one_line(text: &str) -> String {
    let complaint = text.split("\n\nUsage").next().unwrap_or(text);
    let complaint = complaint.split("\n\nFor more information").next().unwrap_or(complaint);
    let words: Vec<_> = complaint.split_whitespace().collect();
    format!("ringd bench: {}", words.join(" ").trim_start_matches("error: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(line: &str) -> Result<Invocation, String> {
        parse(line.split_whitespace().map(OsString::from))
    }

    fn options(line: &str) -> Options {
        match asked(line) {
            Ok(Invocation::Run(options)) => *options,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn omitted_options_get_their_default_values() {
        let put = options("put");
        assert_eq!((put.shape, put.connections, put.streams), (Shape::Put, 10, 20));
        assert_eq!((put.until(), put.warmup), (Until::Duration(DURATION_DEFAULT_NS), 0));
        assert_eq!((put.keys(), put.rate), (10_000, None));
        assert_eq!(options("range --prefill 77").keys(), 77);
        assert_eq!(options("put -n 5 -w 1m30s").until(), Until::Total(5));
        assert_eq!(options("put -n 5 -w 1m30s").warmup, 90_000_000_000);
    }

    #[test]
    fn workloads_accept_a_key_count_of_one() {
        for shape in ["put", "range", "txn", "mixed", "watch", "lease"] {
            assert_eq!(options(&format!("{shape} --keys 1")).ops(), 1);
        }
        assert_eq!(options("txn").ops(), 4);
    }

    #[test]
    fn cacert_enables_tls_unless_the_scheme_is_http() {
        let is_tls = |line| options(line).places[0].is_tls;
        assert!(
            is_tls("put --endpoints a:1 --cacert ca.pem") && is_tls("put --endpoints https://a:1")
        );
        assert!(
            !is_tls("put --endpoints a:1") && !is_tls("put --endpoints http://a:1 --cacert ca.pem")
        );
    }

    #[test]
    fn invalid_options_give_one_line_errors() {
        let lines = [
            ("", "SHAPE"),
            ("pat", "pat"),
            ("put --rat 5", "--rat"),
            ("put --rate x", "--rate"),
            ("put --rate 0", "--rate 0"),
            ("put --duration 5", "unit"),
            ("put --duration 1s --total 5", "--total"),
            ("put --total 0", "--total"),
            ("put -c 0", "--connections 0"),
            ("put --key-size 7", "--key-size 7"),
            ("put --endpoints nowhere", "nowhere"),
            ("put --endpoints https://a", "https://a"),
            ("put --cert a", "--key"),
            ("put --limit 5", "--limit"),
            ("put --reconnect", "--streams 1"),
            ("watch --reconnect -s 1", "watch"),
            ("range --keys-only", "--limit"),
            ("mixed --read-percent 101", "101"),
            ("txn --ops 0", "--ops"),
            ("watch --value-size 7", "--value-size 7"),
            ("watch --watchers 0", "--watchers 0"),
            ("replay", "FILE"),
            ("replay a --prefill 5", "--prefill"),
            ("replay a --values b", "not for replay"),
            ("record", "FILE"),
            ("record a --values b", "not for record"),
            ("put --every 1ms", "--every"),
            ("put --shares get=1", "not for put"),
            ("kubernetes --shares got=1", "lease-update, pod-update"),
            ("kubernetes --shares get", "get"),
            ("kubernetes --shares get=0", "above 0"),
            ("put --mix 1.38", "not for put"),
            ("kubernetes --mix 1.2", "1.38"),
            ("put a", "unexpected argument 'a'"),
            ("put --only-prefix a", "FILE"),
            ("kubernetes --values a --value-size 9", "--value-size"),
        ];
        for (line, named) in lines {
            let complaint = asked(line).unwrap_err();
            assert!(complaint.starts_with("ringd bench: "), "{line}: {complaint}");
            assert!(!complaint.contains('\n') && complaint.contains(named), "{line}: {complaint}");
            assert!(!complaint.contains("Usage"), "{line}: {complaint}");
        }
    }

    #[test]
    fn help_lists_all_workloads_and_option_groups() {
        let Ok(Invocation::Help(help)) = asked("--help") else { panic!() };
        let shapes = ["put", "range", "txn", "mixed", "watch", "lease", "kubernetes", "replay"];
        for word in shapes.into_iter().chain(["Server:", "Load:", "Keys:", "Result:"]) {
            assert!(help.contains(word), "{word} is missing:\n{help}");
        }
        assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    }
}
