//! Parses command-line arguments and environment variables into a [`Command`], or a one-line usage error.
//!
//! Names, defaults and rules match etcd 3.7, so existing command lines, charts and unit files work unchanged: `--flag
//! value`, `--flag=value`, `-flag value`, `-flag=value`, `ETCD_FLAG`; the command line wins. Flags that ringd does not
//! implement are either ignored with a warning or rejected; see the table in [`flags`].
//!
//! Invariant: a `Config` is already validated. The exception is the settings for a member's first start, which
//! [`Config::bootstrap_members`] checks, because etcd ignores them on every later start.
//!
//! This module does not access files, sockets, clocks or DNS.

mod args;
mod complete;
mod extensions;
mod file;
#[cfg(test)]
mod file_tests;
mod flags;
mod gates;
mod help;
mod reference;
mod security;
mod self_managed;
#[cfg(test)]
mod tests;
mod url;
mod value;
mod yaml;

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use crate::redact;
use crate::tls;
use args::{Action, Settings};
pub(crate) use extensions::Audit;
pub use extensions::{Backup, Extensions};
pub use gates::Gates;
pub use security::Security;
pub(crate) use self_managed::{Peer, RestoreBackup, RestoreMoment, SelfManaged};
pub use url::{Address, Scheme, Url};
pub use value::read_duration;
pub use yaml::decode;

/// The largest allowed election timeout; etcd's `maxElectionMs`.
const ELECTION_TIMEOUT_MAX_MS: u64 = 50_000;
/// The election timeout must be at least this many heartbeat intervals, as in etcd, to avoid spurious elections.
const HEARTBEATS_IN_ELECTION_TIMEOUT_MIN: u64 = 5;
/// The quota used when `--quota-backend-bytes` is 0; etcd's `DefaultQuotaBytes`.
const QUOTA_DEFAULT_BYTES: i64 = 2 * 1024 * 1024 * 1024;
/// Minimum interval between watch progress notifications. A shorter configured interval is raised to this value, as
/// with etcd's `minWatchProgressInterval`.
const WATCH_PROGRESS_NOTIFY_MIN_MS: u64 = 100;
/// The value used when `--snapshot-count` is 0; etcd's `DefaultSnapshotCount`.
const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;
/// Upper bound of `--max-request-bytes`. It is half the maximum size of a write-ahead log record, which leaves space
/// for the metadata that is stored with a request. etcd has no such limit.
const REQUEST_MAX_BYTES: u64 = 512 * 1024 * 1024;
/// The largest `--max-request-bytes` that causes no warning; etcd's `recommendedMaxRequestBytes`. Larger requests delay
/// all other requests.
const REQUEST_RECOMMENDED_BYTES: u64 = 10 * 1024 * 1024;

/// Upper bound of `--ringd-defrag-threshold-percent`. Waiting until more than 90 % of the file is unused is pointless.
const DEFRAG_THRESHOLD_MAX_PERCENT: u64 = 90;
/// Upper bound of `--ringd-threads`. More threads would be idle: they all depend on the one thread that owns the
/// member's state, and that thread cannot keep nearly this many busy.
const THREADS_MAX: u64 = 64;
/// The default lifetime of a JWT, as in etcd.
const JWT_TTL_DEFAULT: &str = "5m";
/// The lowest cost that bcrypt accepts.
const BCRYPT_COST_MIN: u32 = 4;
/// The highest cost that bcrypt accepts.
const BCRYPT_COST_MAX: u32 = 31;
/// etcd's default for `--bcrypt-cost`.
const BCRYPT_COST_DEFAULT: u32 = 10;

/// The action that the command line requests.
#[derive(Debug)]
pub enum Command {
    Run(Box<Config>),
    /// The caller must read this configuration file and pass its text to [`Config::from_file`].
    ReadFile(PathBuf),
    /// Print [`version::text`](crate::version::text) and exit with 0.
    Version,
    /// Print [`help`] and exit with 0.
    Help,
}

/// A one-line error that names the flag, its value and the violated rule. The process exits with code 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageError(String);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

fn err(line: String) -> UsageError {
    UsageError(redact::message(&line))
}

/// The validated configuration of a member.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// The directory of the write-ahead log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,

    /// The URLs to serve clients on. Never empty, and each has an address that can be bound.
    pub listen_client_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// The URLs that serve clients HTTP but not gRPC. If there are any, `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub listen_peer_urls: Vec<Url>,
    pub socket_reuse_port: bool,
    pub initial_advertise_peer_urls: Vec<Url>,
    /// The unparsed value of `--initial-cluster`: `name=url,name=url,…`. [`Config::bootstrap_members`] parses it.
    pub initial_cluster: String,
    /// The discovery service that supplies the initial members instead of `initial_cluster`, if configured.
    pub discovery: Option<Discovery>,
    pub discovery_srv: Option<String>,
    pub discovery_srv_name: String,
    pub initial_cluster_state: ClusterState,
    pub initial_cluster_token: String,

    pub client_security: Security,
    pub peer_security: Security,
    /// The TLS versions and cipher suites for all client and peer connections.
    pub tls: tls::Policy,
    pub self_signed_cert_years: u32,
    pub tls_handshake_timeout_ms: u64,

    pub heartbeat_interval_ms: u64,
    pub election_timeout_ms: u64,
    pub snapshot_count: u64,
    pub snapshot_catchup_entries: u64,
    pub strict_reconfig_check: bool,
    /// Restart as a single-member cluster, after the other members have been lost permanently.
    pub force_new_cluster: bool,
    pub max_learners: usize,
    pub gates: Gates,
    /// The interval at which members compare their data for corruption, if configured.
    pub corrupt_check_ms: Option<u64>,
    pub watch_progress_notify_interval_ms: u64,
    pub keepalive: Keepalive,
    pub enable_grpc_gateway: bool,
    pub enable_pprof: bool,
    /// Whether `/metrics` includes histograms of call durations per method.
    pub extensive_metrics: bool,
    /// A request that takes longer than this many milliseconds is logged as slow.
    pub warning_request_ms: u64,
    /// Applying a log entry is reported as slow if it takes longer than this many milliseconds.
    pub warning_apply_ms: u64,
    /// The allowed CORS origins. An empty list allows all origins.
    pub cors: Vec<String>,
    /// The host names that are allowed in plain HTTP requests. An empty list allows all names.
    pub host_whitelist: Vec<String>,

    /// The storage quota in bytes, in the form that the `Status` RPC reports: never 0, and negative for no limit. See
    /// also [`Config::quota_bytes`].
    pub quota_backend_bytes: i64,
    pub max_txn_ops: usize,
    /// Maximum size of an encoded request, in bytes. As in etcd, the gRPC layer accepts messages up to 512 KiB larger.
    pub max_request_bytes: usize,
    pub max_concurrent_streams: u32,
    pub auto_compaction: AutoCompaction,
    /// Whether a data directory that was written by etcd is converted to ringd's format at startup, and then used.
    pub adopt_etcd_data: bool,
    /// Percentage of unused space in the store's file that triggers a defragmentation; 0 disables that.
    pub defrag_threshold_percent: u32,

    pub auth_token: AuthToken,
    pub auth_token_ttl_s: u64,
    pub bcrypt_cost: u32,

    pub log: Log,
    pub io: Io,
    /// The number of threads that serve requests; at least 1.
    pub threads: usize,
    pub unsafe_no_fsync: bool,

    /// Warnings to log at startup, one line each, for example about flags without effect.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    New,
    Existing,
}

/// The kind of event loop (`--ringd-io`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    /// Use io_uring if the system allows it, and epoll otherwise.
    Auto,
    Uring,
    Epoll,
}

/// The type of auth tokens (`--auth-token`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// No tokens are issued or accepted.
    None,
    Simple,
    Jwt {
        method: String,
        /// Paths of the PEM key files.
        public_key: Option<PathBuf>,
        private_key: Option<PathBuf>,
        ttl_s: u64,
    },
}

/// Settings for the discovery service: an etcd cluster through which the members of a new cluster find each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovery {
    /// The service's endpoints, with or without `http://` or `https://`.
    pub endpoints: Vec<String>,
    pub token: String,
    pub dial_timeout_ms: u64,
    pub request_timeout_ms: u64,
    pub keepalive_time_ms: u64,
    pub keepalive_timeout_ms: u64,
    pub insecure_transport: bool,
    pub insecure_skip_verify: bool,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub cacert: Option<PathBuf>,
    /// The user name for authenticating to the discovery service; empty if no authentication is used.
    pub user: String,
    pub password: String,
}

/// The gRPC keepalive settings, which control HTTP/2 pings. 0 disables a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Minimum interval between client pings. Clients that ping more often are disconnected.
    pub min_time_ms: u64,
    pub interval_ms: u64,
    pub timeout_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    /// Compact revisions that are older than the retention period.
    Periodic {
        retention_ms: u64,
    },
    /// Keep this many of the latest revisions.
    Revision {
        retention: i64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    pub level: LogLevel,
    pub format: LogFormat,
    pub rotation: Option<LogRotation>,
    /// Where log lines are written. Never empty.
    pub outputs: Vec<LogOutput>,
}

/// Log rotation settings: when to start a new log file, and how long to keep the old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(default)]
pub struct LogRotation {
    /// The file size in megabytes at which the log is rotated.
    pub maxsize: u64,
    /// How many days old files are kept; 0 keeps them forever.
    pub maxage: u64,
    /// How many old files are kept; 0 keeps all.
    pub maxbackups: usize,
    /// Ignored: the timestamps in file names are always UTC.
    pub localtime: bool,
    pub compress: bool,
}

impl Default for LogRotation {
    fn default() -> Self {
        Self { maxsize: 100, maxage: 0, maxbackups: 0, localtime: false, compress: false }
    }
}

/// Log levels, in order of increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Json,
    Console,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    Stderr,
    Stdout,
    File(PathBuf),
}

/// Generates the completion script for a shell: bash, zsh or fish.
pub fn completion(shell: &str) -> Result<String, UsageError> {
    completion_with(shell, Vec::new())
}

/// Generates the completion script for a shell, like [`completion`]. The script also completes the arguments of the
/// subcommands in `commands`.
pub(crate) fn completion_with(
    shell: &str,
    commands: Vec<clap::Command>,
) -> Result<String, UsageError> {
    complete::completion(shell, commands)
}

/// The manual page, in roff.
pub fn man() -> String {
    complete::man()
}

/// Generates the text of `docs/CONFIGURATION.md`.
pub fn reference() -> String {
    reference::text()
}

/// The text of `--help`.
pub fn help() -> String {
    help::text()
}

impl Config {
    /// Parses a command line. `args` excludes the program name; `env` may include unrelated variables.
    pub fn parse(
        args: impl IntoIterator<Item = impl Into<OsString>>,
        env: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<Command, UsageError> {
        Self::parse_extended(args, env).map(|(command, _)| command)
    }

    /// Like [`Config::parse`], but also returns the settings that `Config` has no fields for. They are the defaults
    /// unless the command is [`Command::Run`].
    pub fn parse_extended(
        args: impl IntoIterator<Item = impl Into<OsString>>,
        env: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<(Command, Extensions), UsageError> {
        let args = args.into_iter().map(Into::into);
        let env = env.into_iter().map(|(name, value)| (name.into(), value.into()));
        let command = match args::read(args, env)? {
            Action::Help => Command::Help,
            Action::Version => Command::Version,
            Action::File(path) => Command::ReadFile(path.into()),
            Action::Run(mut settings) => {
                let extensions = Extensions::of(&mut settings)?;
                return Ok((Command::Run(Box::new(Self::build(settings)?)), extensions));
            }
        };
        Ok((command, Extensions::default()))
    }

    /// Parses the text of a configuration file. `path` is used only in errors and warnings.
    pub fn from_file(path: &Path, text: &str) -> Result<Config, UsageError> {
        Self::from_file_extended(path, text).map(|(config, _)| config)
    }

    /// Like [`Config::from_file`], but also returns the settings that `Config` has no fields for.
    pub fn from_file_extended(path: &Path, text: &str) -> Result<(Config, Extensions), UsageError> {
        let mut settings = file::read(&path.to_string_lossy(), text)?;
        let extensions = Extensions::of(&mut settings)?;
        Ok((Self::build(settings)?, extensions))
    }

    fn build(s: Settings) -> Result<Self, UsageError> {
        let log = log(&s)?;
        let mut warnings = s.warnings.clone();
        let name = s.text("name").to_owned();
        let path = |flag: &str| Some(s.text(flag)).filter(|p| !p.is_empty()).map(PathBuf::from);
        let data_dir = path("data-dir").unwrap_or_else(|| PathBuf::from(format!("{name}.etcd")));

        let listen_client_urls = bind_urls(&s, "listen-client-urls")?;
        if listen_client_urls.is_empty() {
            return Err(s.invalid("listen-client-urls", "must name at least one URL"));
        }
        let lacks_advertise_urls =
            s.is_set("listen-client-urls") && !s.is_set("advertise-client-urls");
        // The default would advertise `localhost`, whatever the listeners are. etcd checks this only for flags.
        if lacks_advertise_urls && !s.is_file {
            return Err(err(
                "--advertise-client-urls is required when --listen-client-urls is set \
                            explicitly"
                    .to_owned(),
            ));
        }
        let initial_advertise_peer_urls = host_urls(&s, "initial-advertise-peer-urls")?;

        let (heartbeat_interval_ms, election_timeout_ms) = timing(&s)?;
        let watch_progress_ms = value::ns_to_ms(s.duration_ns("watch-progress-notify-interval"));
        let watch_progress_notify_interval_ms = watch_progress_ms.max(WATCH_PROGRESS_NOTIFY_MIN_MS);
        if watch_progress_ms < WATCH_PROGRESS_NOTIFY_MIN_MS {
            warnings.push(format!(
                "--watch-progress-notify-interval {} is raised to the least, {}",
                s.text("watch-progress-notify-interval"),
                value::show_ms(WATCH_PROGRESS_NOTIFY_MIN_MS)
            ));
        }
        let max_request_bytes = s.uint("max-request-bytes");
        if max_request_bytes > REQUEST_MAX_BYTES {
            return Err(s.invalid(
                "max-request-bytes",
                &format!("must be at most {REQUEST_MAX_BYTES} (512 MiB), to fit into the log"),
            ));
        }
        if max_request_bytes > REQUEST_RECOMMENDED_BYTES {
            warnings.push(format!(
                "--max-request-bytes {max_request_bytes} is above the recommended \
                 {REQUEST_RECOMMENDED_BYTES}: large requests hold up all others"
            ));
        }

        let threads = s.uint("ringd-threads");
        if !(1..=THREADS_MAX).contains(&threads) {
            return Err(s.invalid("ringd-threads", &format!("must be between 1 and {THREADS_MAX}")));
        }
        let defrag_threshold = s.uint("ringd-defrag-threshold-percent");
        if defrag_threshold > DEFRAG_THRESHOLD_MAX_PERCENT {
            return Err(s.invalid(
                "ringd-defrag-threshold-percent",
                &format!("must be at most {DEFRAG_THRESHOLD_MAX_PERCENT}"),
            ));
        }

        let listen_metrics_urls = bind_urls(&s, "listen-metrics-urls")?;
        let listen_peer_urls = bind_urls(&s, "listen-peer-urls")?;
        let listen_client_http_urls = bind_urls(&s, "listen-client-http-urls")?;
        let clients: [&[Url]; 3] =
            [&listen_client_urls, &listen_client_http_urls, &listen_metrics_urls];
        if let Some(url) = listen_metrics_urls.iter().find(|url| url.is_tls())
            && path("cert-file").is_none()
            && !s.bool("auto-tls")
        {
            return Err(err(format!(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url {url}"
            )));
        }
        // A join secret takes the place of the certificate that https URLs need.
        let has_secret = path("ringd-join-secret-file").is_some();
        let peers: &[Url] = if has_secret { &[] } else { &listen_peer_urls };

        Ok(Self {
            client_security: security::client(&s, &clients, &mut warnings)?,
            peer_security: security::peer(&s, &[peers], &mut warnings)?,
            tls: security::policy(&s, &mut warnings)?,
            self_signed_cert_years: u32::try_from(s.uint("self-signed-cert-validity"))
                .unwrap_or(u32::MAX),
            tls_handshake_timeout_ms: match duration_ms(&s, "ringd-tls-handshake-timeout")? {
                0 => return Err(s.invalid("ringd-tls-handshake-timeout", "must be above 0")),
                ms => ms,
            },
            data_dir,
            wal_dir: path("wal-dir"),
            listen_client_urls,
            advertise_client_urls: host_urls(&s, "advertise-client-urls")?,
            listen_client_http_urls,
            listen_metrics_urls,
            listen_peer_urls,
            socket_reuse_port: s.bool("socket-reuse-port"),
            initial_cluster: initial_cluster(&s, &name, &initial_advertise_peer_urls),
            initial_advertise_peer_urls,
            discovery: discovery(&s, &mut warnings)?,
            discovery_srv: discovery_srv(&s)?,
            discovery_srv_name: s.text("discovery-srv-name").to_owned(),
            initial_cluster_state: match s.text("initial-cluster-state") {
                "existing" => ClusterState::Existing,
                _ => ClusterState::New,
            },
            initial_cluster_token: s.text("initial-cluster-token").to_owned(),
            heartbeat_interval_ms,
            election_timeout_ms,
            snapshot_count: match s.uint("snapshot-count") {
                0 => SNAPSHOT_COUNT_DEFAULT,
                count => count,
            },
            snapshot_catchup_entries: s.uint("snapshot-catchup-entries"),
            strict_reconfig_check: s.bool("strict-reconfig-check"),
            force_new_cluster: s.bool("force-new-cluster"),
            adopt_etcd_data: s.bool("ringd-adopt-etcd-data"),
            warning_request_ms: duration_ms(&s, "warning-unary-request-duration")?,
            warning_apply_ms: duration_ms(&s, "warning-apply-duration")?,
            extensive_metrics: extensive_metrics(&s, &mut warnings),
            enable_grpc_gateway: s.bool("enable-grpc-gateway"),
            enable_pprof: s.bool("enable-pprof"),
            cors: origins(&s)?,
            host_whitelist: list(s.text("host-whitelist")),
            // A negative limit allows no learners.
            max_learners: usize::try_from(s.int("max-learners")).unwrap_or(0),
            gates: gates::read(&s, &mut warnings)?,
            corrupt_check_ms: Some(duration_ms(&s, "corrupt-check-time")?).filter(|ms| *ms > 0),
            watch_progress_notify_interval_ms,
            keepalive: Keepalive {
                min_time_ms: duration_ms(&s, "grpc-keepalive-min-time")?,
                interval_ms: duration_ms(&s, "grpc-keepalive-interval")?,
                timeout_ms: duration_ms(&s, "grpc-keepalive-timeout")?,
            },
            quota_backend_bytes: match s.int("quota-backend-bytes") {
                0 => QUOTA_DEFAULT_BYTES,
                bytes => bytes,
            },
            max_txn_ops: usize::try_from(s.uint("max-txn-ops")).unwrap_or(usize::MAX),
            max_request_bytes: usize::try_from(max_request_bytes).unwrap_or(usize::MAX),
            max_concurrent_streams: u32::try_from(s.uint("max-concurrent-streams"))
                .unwrap_or(u32::MAX),
            auto_compaction: auto_compaction(&s, &mut warnings)?,
            defrag_threshold_percent: defrag_threshold as u32,
            auth_token: auth_token(&s, &mut warnings)?,
            auth_token_ttl_s: s.uint("auth-token-ttl"),
            bcrypt_cost: bcrypt_cost(&s, &mut warnings),
            log,
            io: match s.text("ringd-io") {
                "uring" => Io::Uring,
                "epoll" => Io::Epoll,
                _ => Io::Auto,
            },
            threads: threads as usize,
            unsafe_no_fsync: s.bool("unsafe-no-fsync"),
            name,
            warnings,
        })
    }

    /// The storage quota: writes are rejected once more bytes are in use. `None` means no limit.
    pub fn quota_bytes(&self) -> Option<u64> {
        u64::try_from(self.quota_backend_bytes).ok()
    }

    /// Validates and returns the initial cluster: the name and sorted peer URLs of each member, including this one.
    /// Call it only on a member's first start, when it has no data.
    pub fn bootstrap_members(&self) -> Result<Vec<(String, Vec<String>)>, UsageError> {
        let cluster = read_initial_cluster(&self.initial_cluster)?;
        let Some((_, ours)) = cluster.iter().find(|(name, _)| *name == self.name) else {
            return Err(err(format!(
                "couldn't find local name {:?} in the initial cluster configuration",
                self.name
            )));
        };
        if self.initial_cluster_state == ClusterState::New {
            // Skipped for a joining member, whose URLs were already registered when it was added.
            self.check_advertised(ours)?;
        }
        let mut all: Vec<_> = cluster.iter().flat_map(|(_, urls)| urls).collect();
        let total = all.len();
        all.sort();
        all.dedup();
        if all.len() < total {
            return Err(err(format!("initial cluster {} has duplicate url", self.initial_cluster)));
        }
        let texts = |urls: Vec<Url>| urls.iter().map(|url| url.as_str().to_owned()).collect();
        Ok(cluster.into_iter().map(|(name, urls)| (name, texts(urls))).collect())
    }

    /// Replaces the default advertised URLs, which name `localhost`, with URLs that name `host`, the machine's IP
    /// address. Returns whether a URL changed.
    ///
    /// The client URL and the peer URL are handled separately. Each is replaced only if the first listen URL of its
    /// kind has a wildcard address such as `0.0.0.0`. The new URL takes its port from that listen URL.
    pub fn advertise_host(&mut self, host: IpAddr) -> bool {
        let instead_of = |default: &str, listen: &[Url], advertised: &[Url]| {
            let Address::Tcp { host: listens_on, port } = &listen.first()?.address else {
                return None;
            };
            let is_wildcard =
                // With one specific listen address, the machine's address might not be listened on.
                listens_on.parse().is_ok_and(|address: IpAddr| address.is_unspecified());
            let is_default = matches!(advertised, [url] if url.as_str() == default);
            let url = format!("http://{}", SocketAddr::new(host, *port));
            (is_wildcard && is_default).then(|| Url::parse(&url).ok()).flatten()
        };
        let clients = instead_of(
            "http://localhost:2379",
            &self.listen_client_urls,
            &self.advertise_client_urls,
        );
        let default = "http://localhost:2380";
        let peers = instead_of(default, &self.listen_peer_urls, &self.initial_advertise_peer_urls);
        // Keep the default URL if the initial cluster lists this member under it, unless it is the only member.
        let known = format!("{}={default}", self.name);
        let peers = peers.filter(|url| {
            if self.initial_cluster == known {
                self.initial_cluster = format!("{}={url}", self.name);
            }
            !self.initial_cluster.split(',').any(|member| member == known)
        });
        let has_changed = clients.is_some() || peers.is_some();
        // The range is empty for `None`, and covers the one default URL otherwise.
        self.advertise_client_urls.splice(..clients.iter().len(), clients);
        self.initial_advertise_peer_urls.splice(..peers.iter().len(), peers);
        has_changed
    }

    /// Checks that this member's URLs in `--initial-cluster` match `--initial-advertise-peer-urls`.
    fn check_advertised(&self, in_cluster: &[Url]) -> Result<(), UsageError> {
        let advertised = &self.initial_advertise_peer_urls;
        let missing = |from: &[Url], of: &[Url]| -> Vec<String> {
            let there: Vec<_> = from.iter().map(Url::resolved).collect();
            of.iter().filter(|u| !there.contains(&u.resolved())).map(Url::to_string).collect()
        };
        let named = |urls: &[String]| -> String {
            let pairs: Vec<_> = urls.iter().map(|url| format!("{}={url}", self.name)).collect();
            pairs.join(",")
        };
        let texts: Vec<_> = advertised.iter().map(Url::to_string).collect();
        let only_in_cluster = missing(advertised, in_cluster);
        if !only_in_cluster.is_empty() {
            return Err(err(format!(
                "--initial-cluster has {} but missing from --initial-advertise-peer-urls={}",
                named(&only_in_cluster),
                texts.join(",")
            )));
        }
        let only_advertised = missing(in_cluster, advertised);
        if !only_advertised.is_empty() {
            return Err(err(format!(
                "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
                only_advertised.join(","),
                self.initial_cluster
            )));
        }
        Ok(())
    }
}

/// Splits a comma-separated list, trimming the items and dropping empty ones.
fn list(text: &str) -> Vec<String> {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.map(str::to_owned).collect()
}

/// Parses `--cors`. Each origin is a URL with a port, or `*` for all.
fn origins(s: &Settings) -> Result<Vec<String>, UsageError> {
    let origins = list(s.text("cors"));
    for origin in origins.iter().filter(|origin| *origin != "*") {
        Url::parse(origin).map_err(|rule| s.invalid("cors", &rule))?;
    }
    Ok(origins)
}

fn bind_urls(s: &Settings, flag: &str) -> Result<Vec<Url>, UsageError> {
    let urls = s.urls(flag);
    for url in &urls {
        url.check_bind().map_err(|rule| s.invalid(flag, &rule))?;
    }
    Ok(urls)
}

fn host_urls(s: &Settings, flag: &str) -> Result<Vec<Url>, UsageError> {
    let urls = s.urls(flag);
    for url in &urls {
        url.check_host().map_err(|rule| s.invalid(flag, &rule))?;
    }
    Ok(urls)
}

fn timing(s: &Settings) -> Result<(u64, u64), UsageError> {
    let heartbeat_ms = s.uint("heartbeat-interval");
    let election_ms = s.uint("election-timeout");
    for (flag, ms) in [("heartbeat-interval", heartbeat_ms), ("election-timeout", election_ms)] {
        if ms == 0 {
            return Err(err(format!("--{flag} must be >0 (set to 0ms)")));
        }
    }
    if heartbeat_ms.saturating_mul(HEARTBEATS_IN_ELECTION_TIMEOUT_MIN) > election_ms {
        return Err(err(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        )));
    }
    if election_ms > ELECTION_TIMEOUT_MAX_MS {
        return Err(err(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than \
             {ELECTION_TIMEOUT_MAX_MS}ms"
        )));
    }
    Ok((heartbeat_ms, election_ms))
}

fn duration_ms(s: &Settings, flag: &str) -> Result<u64, UsageError> {
    let ns = s.duration_ns(flag);
    if ns < 0 {
        return Err(s.invalid(flag, "must not be negative"));
    }
    Ok(value::ns_to_ms(ns))
}

/// Parses the auto-compaction flags. A retention without a unit means hours in periodic mode, and revisions in revision
/// mode. As in etcd, any other retention is parsed as a duration, even in revision mode.
fn auto_compaction(s: &Settings, warnings: &mut Vec<String>) -> Result<AutoCompaction, UsageError> {
    const FLAG: &str = "auto-compaction-retention";
    const HOUR_NS: i64 = 3_600_000_000_000;
    let text = s.text(FLAG);
    let by_revision = s.text("auto-compaction-mode") == "revision";
    let number = match text {
        "" => Some(0),
        text => text.parse::<i64>().ok().filter(|n| *n >= 0),
    };
    let amount = match number {
        Some(revisions) if by_revision => revisions,
        Some(hours) => hours.saturating_mul(HOUR_NS),
        None => value::read_duration(text).map_err(|rule| s.invalid(FLAG, &rule))?,
    };
    // This is almost certainly a mistake, but etcd accepts it, so only warn.
    if number.is_none() && by_revision {
        warnings.push(format!(
            "--{FLAG} {text} means {amount} revisions, the nanoseconds in it, as \
             --auto-compaction-mode is revision"
        ));
    }
    Ok(match amount {
        0 => AutoCompaction::Off,
        ..0 => {
            warnings.push(format!("--{FLAG} {text} is negative: automatic compaction is off"));
            AutoCompaction::Off
        }
        retention if by_revision => AutoCompaction::Revision { retention },
        ns => AutoCompaction::Periodic { retention_ms: value::ns_to_ms(ns) },
    })
}

/// Whether `--metrics` is `extensive`. As in etcd, any other value means `basic`; an unknown value adds a warning.
fn extensive_metrics(s: &Settings, warnings: &mut Vec<String>) -> bool {
    let level = s.text("metrics");
    if !matches!(level, "" | "basic" | "extensive") {
        warnings.push(format!("--metrics {level:?} is unknown and means basic"));
    }
    level == "extensive"
}

fn log(s: &Settings) -> Result<Log, UsageError> {
    if s.text("logger") != "zap" {
        return Err(err(format!("unknown logger option {:?} for --logger", s.text("logger"))));
    }
    let level = match s.text("log-level").to_ascii_lowercase().as_str() {
        "debug" => LogLevel::Debug,
        "info" => LogLevel::Info,
        "warn" | "warning" => LogLevel::Warn,
        "error" => LogLevel::Error,
        "dpanic" | "panic" => LogLevel::Panic,
        "fatal" => LogLevel::Fatal,
        _ => {
            return Err(
                s.invalid("log-level", "must be one of debug, info, warn, error, panic, fatal")
            );
        }
    };
    let format =
        if s.text("log-format") == "console" { LogFormat::Console } else { LogFormat::Json };
    let outputs = log_outputs(s)?;
    let rotation = log_rotation(s, &outputs)?;
    Ok(Log { level, format, rotation, outputs })
}

fn log_rotation(s: &Settings, outputs: &[LogOutput]) -> Result<Option<LogRotation>, UsageError> {
    const FLAG: &str = "log-rotation-config-json";
    if !s.bool("enable-log-rotation") {
        return Ok(None);
    }
    let files = outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count();
    if files != 1 || outputs.len() != 1 {
        return Err(s.invalid(
            "enable-log-rotation",
            "needs --log-outputs to name one file, and nothing else",
        ));
    }
    let rotation: LogRotation = serde_json::from_str(s.text(FLAG)).map_err(|error| {
        s.invalid(FLAG, &format!("is not a valid rotation configuration: {error}"))
    })?;
    match rotation.maxsize {
        // 0 selects the default size, as in etcd's log writer.
        0 => Ok(Some(LogRotation { maxsize: LogRotation::default().maxsize, ..rotation })),
        _ => Ok(Some(rotation)),
    }
}

fn log_outputs(s: &Settings) -> Result<Vec<LogOutput>, UsageError> {
    let mut names: Vec<_> = s.text("log-outputs").split(',').filter(|n| !n.is_empty()).collect();
    if names.is_empty() {
        names.push("default");
    }
    if names.contains(&"/dev/null") {
        // As in etcd, `/dev/null` silences all other outputs too.
        return Ok(vec![LogOutput::File(PathBuf::from("/dev/null"))]);
    }
    if names.len() > 1 && names.contains(&"default") {
        return Err(s.invalid("log-outputs", "default cannot be one of several outputs"));
    }
    let mut outputs: Vec<_> = names
        .into_iter()
        .map(|name| match name {
            // Under systemd, stderr is the journal.
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            path => LogOutput::File(PathBuf::from(path)),
        })
        .collect();
    outputs.sort();
    outputs.dedup();
    Ok(outputs)
}

/// Parses `--auth-token` in etcd's syntax: `simple`, or `jwt` followed by its options.
fn auth_token(s: &Settings, warnings: &mut Vec<String>) -> Result<AuthToken, UsageError> {
    const FLAG: &str = "auth-token";
    const KNOWN: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];
    // No error quotes the value, which may hold a key or a token by mistake.
    let invalid = |rule: &str| err(format!("invalid value for --{FLAG}: {rule}"));
    let shown = |name| if redact::is_name(name) { name } else { redact::HIDDEN };
    let mut parts = s.text(FLAG).split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options: BTreeMap<&str, &str> = BTreeMap::new();
    for part in parts {
        let pair: Vec<&str> = part.split('=').collect();
        let [name, value] = pair[..] else {
            let part = if KNOWN.contains(&part) { part } else { redact::HIDDEN };
            return Err(invalid(&format!("has an option that is not name=value: {part}")));
        };
        if options.insert(name, value).is_some() {
            return Err(invalid(&format!("has the option {} twice", shown(name))));
        }
    }
    match kind {
        "" => return Ok(AuthToken::None),
        "simple" => return Ok(AuthToken::Simple),
        "jwt" => {}
        _ => return Err(invalid("must be simple, or jwt with its options")),
    }
    for name in options.keys().filter(|name| !KNOWN.contains(name)) {
        warnings.push(format!("--auth-token: jwt has no option {}", shown(name)));
    }
    let given = |name: &str| options.get(name).copied().filter(|value| !value.is_empty());
    let ttl = given("ttl").unwrap_or(JWT_TTL_DEFAULT);
    let ttl_ns = value::read_duration(ttl).map_err(|rule| invalid(&format!("ttl {rule}")))?;
    Ok(AuthToken::Jwt {
        method: given("sign-method").unwrap_or_default().to_owned(),
        public_key: given("pub-key").map(PathBuf::from),
        private_key: given("priv-key").map(PathBuf::from),
        ttl_s: value::ns_to_ms(ttl_ns.max(0)) / 1000,
    })
}

/// Reads `--bcrypt-cost`. As in etcd, a cost out of range falls back to the default.
fn bcrypt_cost(s: &Settings, warnings: &mut Vec<String>) -> u32 {
    match u32::try_from(s.uint("bcrypt-cost")) {
        Ok(cost) if (BCRYPT_COST_MIN..=BCRYPT_COST_MAX).contains(&cost) => cost,
        _ => {
            warnings.push(format!(
                "--bcrypt-cost {} is not between {BCRYPT_COST_MIN} and {BCRYPT_COST_MAX}; it is \
                 {BCRYPT_COST_DEFAULT} instead",
                s.text("bcrypt-cost")
            ));
            BCRYPT_COST_DEFAULT
        }
    }
}

/// Returns the `--discovery-srv` domain, after checking that at most one way to find the initial members is set.
fn discovery_srv(s: &Settings) -> Result<Option<String>, UsageError> {
    let flags = ["initial-cluster", "discovery-srv", "discovery-endpoints"];
    // `--initial-cluster` has a default, which must not count as a choice.
    let given = |flag: &&str| s.is_set(flag) && !s.text(flag).is_empty();
    if flags.iter().filter(|flag| given(flag)).count() > 1 {
        return Err(err(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\", or \"discovery-srv\""
                .to_owned(),
        ));
    }
    let domain = s.text("discovery-srv");
    Ok(Some(domain.to_owned()).filter(|domain| !domain.is_empty()))
}

fn discovery(s: &Settings, warnings: &mut Vec<String>) -> Result<Option<Discovery>, UsageError> {
    if s.text("discovery-fallback") == "proxy" {
        let rule =
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"";
        if !s.is_file {
            return Err(err(rule.to_owned()));
        }
        // etcd's sample file has this value, many files are copies of it, and etcd ignores the value in a file.
        warnings.push(format!("{rule}; \"exit\" is used instead"));
    }
    let token = s.text("discovery-token");
    let endpoints = s.text("discovery-endpoints");
    if token.is_empty() != endpoints.is_empty() {
        return Err(err("both --discovery-token and --discovery-endpoints must be set".to_owned()));
    }
    if token.is_empty() {
        return Ok(None);
    }
    let mut endpoints: Vec<String> =
        endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
    if endpoints.iter().any(String::is_empty) {
        return Err(err("--discovery-endpoints must not contain empty endpoints".to_owned()));
    }
    endpoints.sort();
    endpoints.dedup();
    let path = |flag| Some(PathBuf::from(s.text(flag))).filter(|path| !path.as_os_str().is_empty());
    let (user, password) = match (s.text("discovery-user"), s.text("discovery-password")) {
        // `NAME:PASSWORD` is split only without `--discovery-password`, so that a name may then contain a colon.
        (user, "") => user.split_once(':').unwrap_or((user, "")),
        both => both,
    };
    Ok(Some(Discovery {
        endpoints,
        token: token.to_owned(),
        dial_timeout_ms: duration_ms(s, "discovery-dial-timeout")?,
        request_timeout_ms: duration_ms(s, "discovery-request-timeout")?,
        keepalive_time_ms: duration_ms(s, "discovery-keepalive-time")?,
        keepalive_timeout_ms: duration_ms(s, "discovery-keepalive-timeout")?,
        insecure_transport: s.bool("discovery-insecure-transport"),
        insecure_skip_verify: s.bool("discovery-insecure-skip-tls-verify"),
        cert: path("discovery-cert"),
        key: path("discovery-key"),
        cacert: path("discovery-cacert"),
        user: user.to_owned(),
        password: password.to_owned(),
    }))
}

/// Returns the value to use for `--initial-cluster`, by etcd's rules:
///
/// - If the flag is set, its value.
/// - Otherwise, if the member's name is `default`, the flag's built-in default, even if the member advertises a
///   different peer URL.
/// - Otherwise, a cluster of only this member, with its `advertised` peer URLs.
fn initial_cluster(s: &Settings, name: &str, advertised: &[Url]) -> String {
    const FLAG: &str = "initial-cluster";
    if s.is_set(FLAG) || name == "default" {
        return s.text(FLAG).to_owned();
    }
    let name = if name.is_empty() { "default" } else { name };
    let pairs: Vec<_> = advertised.iter().map(|url| format!("{name}={url}")).collect();
    pairs.join(",")
}

/// Parses `--initial-cluster` into members, in order of first appearance, each with its sorted URLs.
fn read_initial_cluster(text: &str) -> Result<Vec<(String, Vec<Url>)>, UsageError> {
    let mut cluster: Vec<(String, Vec<Url>)> = Vec::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
        let url = Url::parse(url).map_err(|rule| {
            err(format!("invalid value {text:?} for flag -initial-cluster: {rule}"))
        })?;
        match cluster.iter_mut().find(|(known, _)| known == name) {
            Some((_, urls)) => urls.push(url),
            None => cluster.push((name.to_owned(), vec![url])),
        }
    }
    cluster.iter_mut().for_each(|(_, urls)| urls.sort());
    Ok(cluster)
}
