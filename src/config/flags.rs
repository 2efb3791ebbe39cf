//! The table of all flags: those that ringd implements, and those of etcd 3.7 that it accepts without effect.

use super::gates;
use super::value::Kind;

/// The definition of one flag. Its environment variable and `--help` entry are derived from it.
pub struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    /// etcd's default, as it would be written on the command line.
    pub default: &'static str,
    pub effect: Effect,
}

impl Flag {
    /// The default for the help and the manual. It is empty if leaving the flag out differs from each of its values.
    pub(super) fn shown_default(&self) -> &'static str {
        if self.name == "ringd-repair" { "" } else { self.default }
    }
}

/// Whether ringd implements a flag or ignores it.
pub enum Effect {
    /// ringd implements the flag. Holds the flag's section in `--help` and its help text.
    Supported(Group, &'static str),
    /// The flag is accepted but has no effect. Holds the reason, which is shown in a warning if the flag is set to a
    /// non-default value.
    None(&'static str),
    /// An obsolete flag that etcd also accepts and ignores.
    Legacy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Member,
    Listening,
    Tls,
    Cluster,
    Discovery,
    Timing,
    Limits,
    Compaction,
    Auth,
    Logging,
    Unsafe,
    Other,
}

impl Group {
    pub const ALL: [(Group, &'static str); 12] = [
        (Group::Member, "This member"),
        (Group::Listening, "Addresses"),
        (Group::Tls, "TLS"),
        (Group::Cluster, "Cluster"),
        (Group::Discovery, "Discovery service for new clusters"),
        (Group::Timing, "Timing"),
        (Group::Limits, "Limits"),
        (Group::Compaction, "Compaction and defragmentation"),
        (Group::Auth, "Authentication"),
        (Group::Logging, "Logging"),
        (Group::Unsafe, "Unsafe"),
        (Group::Other, "Other"),
    ];
}

const fn supported(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    group: Group,
    help: &'static str,
) -> Flag {
    Flag { name, kind, default, effect: Effect::Supported(group, help) }
}

const fn ignored(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    Flag { name, kind, default, effect: Effect::None(why) }
}

const fn legacy(name: &'static str) -> Flag {
    Flag { name, kind: Kind::Text, default: "", effect: Effect::Legacy }
}

const OWN_PEER_TIMEOUTS: &str = "connections between members have their own timeouts";
const OWN_STORE: &str = "it tunes etcd's storage engine; ringd has its own";
const NO_TRACING: &str = "ringd does not export traces";

pub const FLAGS: &[Flag] = {
    use Group::*;
    use Kind::*;
    &[
        supported("name", Text, "default", Member, "Name of this member, for people."),
        supported(
            "data-dir",
            Text,
            "",
            Member,
            "Data directory. If empty: <name>.etcd in the working directory.",
        ),
        supported(
            "wal-dir",
            Text,
            "",
            Member,
            "Separate directory for the write-ahead log. If empty, the log is in the data directory.",
        ),
        supported(
            "ringd-adopt-etcd-data",
            Bool,
            "false",
            Member,
            "If the data directory holds the data of an etcd member, take it over first, like `ringd adopt`.",
        ),
        supported(
            "ringd-backup-url",
            Text,
            "",
            Member,
            "Back up continuously to s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH. Give all members the same URL.",
        ),
        supported(
            "ringd-backup-recipients",
            Text,
            "",
            Member,
            "Comma-separated age public keys (age1...) to which the backup is encrypted. If empty, it is not encrypted. Only the value none continues an encrypted backup without encryption.",
        ),
        supported(
            "ringd-backup-retention",
            Text,
            "7d",
            Member,
            "For how long each moment stays restorable, in days such as 7d or as a duration such as 36h.",
        ),
        supported(
            "ringd-backup-interval",
            Text,
            "1s",
            Member,
            "Time between two uploads of new writes, from 100ms to 5m. If all members are destroyed, about that much is lost.",
        ),
        supported(
            "ringd-restore-backup",
            Text,
            "",
            Member,
            "What a self-managed cluster does if all members are empty and the backup has data: restore the latest timeline or the one with this ID, or none to start empty. If unset, the members stop.",
        ),
        supported(
            "ringd-restore-to-time",
            Text,
            "",
            Member,
            "With --ringd-restore-backup, restore this time instead of the latest state. It needs a date and a zone, as in 2026-12-24T14:05:00Z.",
        ),
        supported(
            "ringd-restore-to-revision",
            Text,
            "",
            Member,
            "With --ringd-restore-backup, restore this revision instead of the latest state.",
        ),
        supported(
            "ringd-restore-range",
            Text,
            "",
            Member,
            "With --ringd-restore-backup, the ID of a range from `ringd backup list`, if several have the moment.",
        ),
        supported(
            "ringd-backup-identity-file",
            Text,
            "",
            Member,
            "File with the age secret key for --ringd-restore-backup. It is read only for a restore.",
        ),
        supported(
            "listen-client-urls",
            Urls,
            "http://localhost:2379",
            Listening,
            "Comma-separated URLs on which clients are served, by gRPC and HTTP. The host must be an IP address or localhost; unix:/path also works.",
        ),
        supported(
            "advertise-client-urls",
            Urls,
            "http://localhost:2379",
            Listening,
            "Comma-separated client URLs that are announced to clients and members. Required if --listen-client-urls is set.",
        ),
        supported(
            "listen-client-http-urls",
            Urls,
            "",
            Listening,
            "Comma-separated URLs for HTTP only. If set, --listen-client-urls serves gRPC only.",
        ),
        supported(
            "listen-metrics-urls",
            Urls,
            "",
            Listening,
            "Comma-separated additional URLs that answer /metrics, /health, /livez and /readyz.",
        ),
        supported(
            "listen-peer-urls",
            Urls,
            "http://localhost:2380",
            Listening,
            "Comma-separated URLs on which other members connect. The host must be an IP address or localhost; unix:/path also works.",
        ),
        supported(
            "cert-file",
            Text,
            "",
            Tls,
            "Server certificate for client connections (PEM), followed by its intermediate certificates.",
        ),
        supported("key-file", Text, "", Tls, "Private key of --cert-file (PEM)."),
        supported(
            "trusted-ca-file",
            Text,
            "",
            Tls,
            "CA file. If set, clients must present a certificate that one of these authorities has signed.",
        ),
        supported(
            "client-cert-auth",
            Bool,
            "false",
            Tls,
            "Require a certificate from clients. With authentication enabled, its common name is the user name.",
        ),
        supported(
            "client-crl-file",
            Text,
            "",
            Tls,
            "Revocation list. Clients with a revoked certificate are refused.",
        ),
        supported(
            "client-cert-allowed-hostname",
            Text,
            "",
            Tls,
            "Comma-separated host names. If set, a client certificate must contain one of them.",
        ),
        supported(
            "ringd-client-cert-allowed-cn",
            Text,
            "",
            Tls,
            "Comma-separated common names. If set, a client certificate must have one of them.",
        ),
        supported(
            "client-cert-file",
            Text,
            "",
            Tls,
            "Accepted for compatibility; the file must be readable. ringd does not connect to its own client URLs.",
        ),
        supported("client-key-file", Text, "", Tls, "Private key of --client-cert-file."),
        supported(
            "auto-tls",
            Bool,
            "false",
            Tls,
            "Create a self-signed certificate for client connections in the data directory.",
        ),
        supported(
            "peer-cert-file",
            Text,
            "",
            Tls,
            "Certificate for connections between members (PEM), used as server and as client.",
        ),
        supported("peer-key-file", Text, "", Tls, "Private key of --peer-cert-file (PEM)."),
        supported(
            "peer-trusted-ca-file",
            Text,
            "",
            Tls,
            "CA file. If set, other members must present a certificate that one of these authorities has signed.",
        ),
        supported(
            "peer-client-cert-auth",
            Bool,
            "false",
            Tls,
            "Require a certificate from other members.",
        ),
        supported(
            "peer-crl-file",
            Text,
            "",
            Tls,
            "Revocation list. Members with a revoked certificate are refused, whichever side connects.",
        ),
        supported(
            "peer-cert-allowed-cn",
            Text,
            "",
            Tls,
            "Comma-separated common names. If set, a member's certificate must have one of them.",
        ),
        supported(
            "peer-cert-allowed-hostname",
            Text,
            "",
            Tls,
            "Comma-separated host names. If set, a member's certificate must contain one of them.",
        ),
        supported(
            "peer-client-cert-file",
            Text,
            "",
            Tls,
            "Certificate for connecting to other members, if it is not --peer-cert-file.",
        ),
        supported("peer-client-key-file", Text, "", Tls, "Private key of --peer-client-cert-file."),
        supported(
            "peer-skip-client-san-verification",
            Bool,
            "false",
            Tls,
            "Accept members that connect from an address that their certificate does not name.",
        ),
        supported(
            "peer-auto-tls",
            Bool,
            "false",
            Tls,
            "Create a self-signed certificate for connections between members in the data directory.",
        ),
        supported(
            "self-signed-cert-validity",
            Uint,
            "1",
            Tls,
            "Validity in years of certificates created by --auto-tls and --peer-auto-tls.",
        ),
        supported(
            "ringd-tls-handshake-timeout",
            Duration,
            "10s",
            Tls,
            "Time limit for the TLS handshake of a new connection.",
        ),
        supported("tls-min-version", Text, "TLS1.2", Tls, "Lowest TLS version: TLS1.2 or TLS1.3."),
        supported(
            "tls-max-version",
            Text,
            "",
            Tls,
            "Highest TLS version: TLS1.2 or TLS1.3. If empty, the newest.",
        ),
        supported(
            "cipher-suites",
            Text,
            "",
            Tls,
            "Comma-separated cipher suites for TLS 1.2, with Go's names. If empty, all safe ones.",
        ),
        supported(
            "initial-advertise-peer-urls",
            Urls,
            "http://localhost:2380",
            Cluster,
            "Comma-separated URLs at which other members reach this one. The member ID is computed from them.",
        ),
        supported(
            "ringd-peers",
            Text,
            "",
            Cluster,
            "Makes the cluster form, repair and resize itself. Comma-separated peer URLs, or a DNS name with an optional port whose addresses are the peers.",
        ),
        supported(
            "ringd-cluster-size",
            Uint,
            "0",
            Cluster,
            "With --ringd-peers: the wanted number of members, 1, 3, 5 or 7.",
        ),
        supported(
            "ringd-join-secret-file",
            Text,
            "",
            Cluster,
            "With --ringd-peers, instead of peer certificates: file with a random secret of at least 16 bytes. The members derive TLS for all peer traffic from it.",
        ),
        supported(
            "ringd-repair",
            Bool,
            "false",
            Cluster,
            "true: replace damaged stores, and members that cannot go on. false: replace neither. Not given: replace stores, and with --ringd-peers also members.",
        ),
        supported(
            "initial-cluster",
            Text,
            "default=http://localhost:2380",
            Cluster,
            "All initial members as comma-separated name=URL pairs. If only --name is set: this member alone.",
        ),
        supported(
            "initial-cluster-state",
            OneOf(&["new", "existing"]),
            "new",
            Cluster,
            "new: create the cluster. existing: join a running cluster.",
        ),
        supported(
            "initial-cluster-token",
            Text,
            "etcd-cluster",
            Cluster,
            "Distinguishes clusters that use the same URLs.",
        ),
        supported(
            "force-new-cluster",
            Bool,
            "false",
            Unsafe,
            "Start from the data directory as the only member. Use it only if the majority of the cluster is lost for ever.",
        ),
        supported(
            "discovery-srv",
            Text,
            "",
            Cluster,
            "Domain whose SRV records list all initial members. Replaces --initial-cluster.",
        ),
        supported(
            "discovery-srv-name",
            Text,
            "",
            Cluster,
            "Suffix of the service name in these records: _etcd-server-<name>.",
        ),
        supported(
            "discovery-token",
            Text,
            "",
            Discovery,
            "Name of the new cluster at the discovery service. No other cluster may have used it.",
        ),
        supported(
            "discovery-endpoints",
            Text,
            "",
            Discovery,
            "Comma-separated endpoints of an etcd or ringd at which the initial members find each other. Replaces --initial-cluster.",
        ),
        supported(
            "discovery-dial-timeout",
            Duration,
            "2s",
            Discovery,
            "Time limit for connecting to the discovery service.",
        ),
        supported(
            "discovery-request-timeout",
            Duration,
            "5s",
            Discovery,
            "Time limit for a request to the discovery service.",
        ),
        supported(
            "discovery-keepalive-time",
            Duration,
            "2s",
            Discovery,
            "Idle time after which the discovery service is pinged, at least 10s.",
        ),
        supported(
            "discovery-keepalive-timeout",
            Duration,
            "6s",
            Discovery,
            "Time limit for the answer to such a ping. After that the connection is closed.",
        ),
        supported(
            "discovery-insecure-transport",
            Bool,
            "true",
            Discovery,
            "Do not use TLS for discovery endpoints without http:// or https://.",
        ),
        supported(
            "discovery-insecure-skip-tls-verify",
            Bool,
            "false",
            Discovery,
            "Accept any certificate from the discovery service.",
        ),
        supported(
            "discovery-cert",
            Text,
            "",
            Discovery,
            "Client certificate for the discovery service (PEM).",
        ),
        supported("discovery-key", Text, "", Discovery, "Private key of --discovery-cert (PEM)."),
        supported(
            "discovery-cacert",
            Text,
            "",
            Discovery,
            "CA file for the certificate of the discovery service.",
        ),
        supported(
            "discovery-user",
            Text,
            "",
            Discovery,
            "User name at the discovery service, or name:password.",
        ),
        supported("discovery-password", Text, "", Discovery, "Password of --discovery-user."),
        supported(
            "discovery-fallback",
            OneOf(&["exit", "proxy"]),
            "exit",
            Discovery,
            "What to do if discovery fails. Only exit is supported.",
        ),
        supported(
            "strict-reconfig-check",
            Bool,
            "true",
            Cluster,
            "Refuse membership changes that could cost the cluster its majority.",
        ),
        supported("max-learners", Int, "1", Cluster, "Maximum number of learners in the cluster."),
        supported(
            "heartbeat-interval",
            Uint,
            "100",
            Timing,
            "Milliseconds between heartbeats of the leader.",
        ),
        supported(
            "election-timeout",
            Uint,
            "1000",
            Timing,
            "Milliseconds without a leader before an election starts. At least five heartbeat intervals, at most 50000.",
        ),
        supported(
            "snapshot-count",
            Uint,
            "10000",
            Timing,
            "Number of log entries that the leader keeps in memory for slow members. A member that is further behind may need the whole state.",
        ),
        supported(
            "snapshot-catchup-entries",
            Uint,
            "5000",
            Timing,
            "Number of further entries that it keeps for members that are a little behind.",
        ),
        supported(
            "corrupt-check-time",
            Duration,
            "0",
            Timing,
            "Interval at which the members compare their data. 0 means every hour.",
        ),
        supported(
            "watch-progress-notify-interval",
            Duration,
            "10m",
            Timing,
            "Interval of progress notifications for idle watchers that asked for them, at least 100ms.",
        ),
        supported(
            "grpc-keepalive-min-time",
            Duration,
            "5s",
            Timing,
            "Minimum interval between pings from a client. Clients that ping more often are disconnected.",
        ),
        supported(
            "grpc-keepalive-interval",
            Duration,
            "2h",
            Timing,
            "Idle time after which a client is pinged. 0 means never.",
        ),
        supported(
            "grpc-keepalive-timeout",
            Duration,
            "20s",
            Timing,
            "Time limit for the answer to such a ping. After that the connection is closed.",
        ),
        supported(
            "ringd-early-progress",
            Bool,
            "true",
            Limits,
            "Send watch progress to Kubernetes API servers as soon as they need it for a consistent read.",
        ),
        supported(
            "ringd-memory-limit-bytes",
            Uint,
            "0",
            Limits,
            "Memory budget of the process, at least 128 MiB. 0 means the limit of its cgroup, or the machine's memory.",
        ),
        supported(
            "quota-backend-bytes",
            Int,
            "0",
            Limits,
            "Maximum size of the data in bytes; beyond it, writes are refused. 0 means 2 GiB, a negative value no limit.",
        ),
        supported(
            "socket-reuse-port",
            Bool,
            "false",
            Listening,
            "Allow other processes to listen on the same addresses (SO_REUSEPORT).",
        ),
        supported(
            "cors",
            Text,
            "*",
            Listening,
            "Comma-separated origins of web pages that may read answers of the HTTP and JSON interfaces.",
        ),
        supported(
            "host-whitelist",
            Text,
            "*",
            Listening,
            "Comma-separated host names that HTTP requests without TLS may use, against DNS rebinding.",
        ),
        supported(
            "metrics",
            Words(&["basic", "extensive"]),
            "basic",
            Other,
            "extensive adds histograms of call durations to /metrics.",
        ),
        supported(
            "ringd-root-password-file",
            Text,
            "",
            Auth,
            "If authentication is off when this member starts, give the user root the password in this file and turn it on.",
        ),
        supported(
            "auth-token",
            Text,
            "simple",
            Auth,
            "Type of authentication tokens: simple, or jwt with comma-separated options sign-method=, priv-key=, pub-key= and ttl=.",
        ),
        supported(
            "auth-token-ttl",
            Uint,
            "300",
            Auth,
            "Seconds after which an unused simple token expires.",
        ),
        supported(
            "bcrypt-cost",
            Uint,
            "10",
            Auth,
            "Cost of a password hash, from 4 to 31. Each step doubles the time of a login.",
        ),
        supported(
            "max-txn-ops",
            Uint,
            "128",
            Limits,
            "Maximum number of operations in a transaction.",
        ),
        supported(
            "max-request-bytes",
            Uint,
            "1572864",
            Limits,
            "Maximum size of a request in bytes, at most 512 MiB. Above 10 MiB, requests delay each other noticeably.",
        ),
        supported(
            "max-concurrent-streams",
            Uint32,
            "4294967295",
            Limits,
            "Maximum number of concurrent requests on a connection.",
        ),
        supported(
            "auto-compaction-mode",
            OneOf(&["periodic", "revision"]),
            "periodic",
            Compaction,
            "Whether --auto-compaction-retention is a period or a number of revisions.",
        ),
        supported(
            "auto-compaction-retention",
            Text,
            "0",
            Compaction,
            "History to keep: a duration (a plain number means hours), or a number of revisions. 0 keeps everything.",
        ),
        supported(
            "ringd-defrag-threshold-percent",
            Uint,
            "10",
            Compaction,
            "Percentage of unused space in the store's file that starts a defragmentation. 0 means only on request.",
        ),
        supported(
            "ringd-compression",
            Bool,
            "true",
            Compaction,
            "Store large values compressed and updates as differences, and compress the log on a slow disk.",
        ),
        supported(
            "log-level",
            Text,
            "info",
            Logging,
            "Lowest level that is logged: debug, info, warn, error, panic or fatal.",
        ),
        supported(
            "log-format",
            OneOf(&["json", "console"]),
            "json",
            Logging,
            "Format of log lines.",
        ),
        supported(
            "log-outputs",
            Text,
            "default",
            Logging,
            "Comma-separated outputs: stderr, stdout or file paths. default means stderr.",
        ),
        supported("logger", Text, "zap", Logging, "Only zap, the line format of etcd."),
        supported(
            "enable-log-rotation",
            Bool,
            "false",
            Logging,
            "Rotate the log file as --log-rotation-config-json says. --log-outputs must be a single file.",
        ),
        supported(
            "log-rotation-config-json",
            Text,
            "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}",
            Logging,
            "Rotation: size in megabytes, days and number of old files to keep (0: no limit), and whether they are compressed.",
        ),
        supported(
            "ringd-audit-log",
            Text,
            "",
            Logging,
            "File, or stdout, that gets a JSON line for each change and each refused request.",
        ),
        supported(
            "ringd-audit-prefixes",
            Text,
            "",
            Logging,
            "Comma-separated prefixes of the keys that the audit log has. If empty, it has all.",
        ),
        supported(
            "ringd-audit-rotation-json",
            Text,
            "{\"maxsize\": 100, \"maxbackups\": 10}",
            Logging,
            "Rotation of the audit log, with the fields of --log-rotation-config-json.",
        ),
        supported("ringd-statistics", Bool, "true", Logging, "Count requests for `ringd ctl top`."),
        supported(
            "warning-apply-duration",
            Duration,
            "100ms",
            Logging,
            "Log entries that take longer than this to apply.",
        ),
        supported(
            "warning-unary-request-duration",
            Duration,
            "300ms",
            Logging,
            "Log requests that take longer than this.",
        ),
        supported(
            "unsafe-no-fsync",
            Bool,
            "false",
            Unsafe,
            "Acknowledge writes before they are on disk. A power failure or a crash of the machine loses them.",
        ),
        supported(
            "config-file",
            Text,
            "",
            Other,
            "YAML file with the complete configuration. All other flags and environment variables are then ignored.",
        ),
        supported(
            "ringd-io",
            OneOf(&["auto", "uring", "epoll"]),
            "auto",
            Other,
            "How sockets and files are accessed. auto is io_uring if the system allows it, and epoll if not.",
        ),
        supported(
            "ringd-threads",
            Uint,
            "1",
            Other,
            "Threads that serve requests, 1 to 64. One owns the data; any others take over the client connections and large reads.",
        ),
        supported("version", Bool, "false", Other, "Print the version and exit."),
        supported(
            "enable-grpc-gateway",
            Bool,
            "true",
            Other,
            "Serve the JSON interface below /v3/.",
        ),
        supported(
            "enable-pprof",
            Bool,
            "false",
            Other,
            "Serve /debug/pprof/: the command line, and hints for profiling.",
        ),
        supported(
            "feature-gates",
            Text,
            "",
            Other,
            "Comma-separated name=true pairs. Effective: InitialCorruptCheck, LeaseCheckpoint, LeaseCheckpointPersist and SetMemberLocalAddr. etcd's other gates are accepted.",
        ),
        // Without effect in ringd.
        ignored("backend-batch-interval", Duration, "0", OWN_STORE),
        ignored("backend-batch-limit", Int, "0", OWN_STORE),
        ignored("backend-bbolt-freelist-type", Text, "", OWN_STORE),
        ignored(
            "bootstrap-defrag-threshold-megabytes",
            Uint,
            "0",
            "ringd defragments the store while it runs",
        ),
        ignored(
            "compact-hash-check-time",
            Duration,
            "1m",
            "the members compare their data every --corrupt-check-time",
        ),
        ignored("compaction-batch-limit", Int, "0", "compaction runs in short, timed steps"),
        ignored(
            "compaction-sleep-interval",
            Duration,
            "0",
            "compaction runs in short, timed steps",
        ),
        ignored("distributed-tracing-address", Text, "localhost:4317", NO_TRACING),
        ignored("distributed-tracing-instance-id", Text, "", NO_TRACING),
        ignored("distributed-tracing-sampling-rate", Int, "0", NO_TRACING),
        ignored("distributed-tracing-service-name", Text, "etcd", NO_TRACING),
        ignored(
            "downgrade-check-time",
            Duration,
            "5s",
            "a downgrade of ringd stays enabled until it is cancelled",
        ),
        ignored("enable-distributed-tracing", Bool, "false", NO_TRACING),
        ignored(
            "initial-election-tick-advance",
            Bool,
            "true",
            "a new member waits for a leader as long as any other",
        ),
        ignored("max-snapshots", Uint, "5", OWN_STORE),
        ignored("max-wals", Uint, "5", "log files are removed as soon as they are not needed"),
        ignored("memory-mlock", Bool, "false", "the kernel decides which pages stay in memory"),
        ignored("pre-vote", Bool, "true", "ringd always uses pre-vote"),
        ignored("raft-read-timeout", Duration, "5s", OWN_PEER_TIMEOUTS),
        ignored("raft-write-timeout", Duration, "5s", OWN_PEER_TIMEOUTS),
        ignored("socket-reuse-address", Bool, "false", "ringd always reuses addresses"),
        // Without effect in both etcd and ringd.
        legacy("cluster-active-size"),
        legacy("cluster-remove-delay"),
        legacy("cluster-sync-interval"),
        legacy("config"),
        legacy("force"),
        legacy("max-result-buffer"),
        legacy("max-retry-attempts"),
        legacy("peer-election-timeout"),
        legacy("peer-heartbeat-interval"),
        legacy("retry-interval"),
        legacy("snapshot"),
        legacy("v"),
        legacy("v2-deprecation"),
        legacy("vv"),
    ]
};

/// Looks up a flag by name. Returns the flag's index in the table `FLAGS`, and whether `name` is the flag's current
/// name or one from an older etcd version.
pub fn find(name: &str) -> Option<(usize, Spelling)> {
    let position = |name: &str| FLAGS.iter().position(|f| f.name == name);
    if let Some(at) = position(name) {
        return Some((at, Spelling::Current));
    }
    if let Some(gate) = gates::of_former_flag(name) {
        return position("feature-gates").map(|at| (at, Spelling::Gate(gate)));
    }
    position(name.strip_prefix("experimental-")?).map(|at| (at, Spelling::Experimental))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spelling {
    Current,
    /// The flag was given under its old name, which is its current name with the prefix `experimental-`.
    Experimental,
    /// The flag comes from an older etcd version, and a feature gate has since replaced it. Holds the name of that
    /// gate.
    Gate(&'static str),
}

/// Returns a flag's environment variable: `ETCD_` and the name in upper case with underscores.
pub fn env_name(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}
