//! Configuration files in the forms that etcd accepts.

use std::path::Path;

use super::{AutoCompaction, Config};

fn config(text: &str) -> Config {
    Config::from_file(Path::new("a.yaml"), text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// The keys and values of etcd's sample configuration file.
const SAMPLE: &str = "\
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-dial-timeout: 1000
client-transport-security: {cert-file: , key-file: , client-cert-auth: false, trusted-ca-file: , auto-tls: false}
peer-transport-security: {cert-file: , key-file: , client-cert-auth: false, trusted-ca-file: , auto-tls: false}
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

#[test]
fn etcd_sample_config_file_is_accepted() {
    let c = config(SAMPLE);
    assert_eq!(
        (c.name.as_str(), c.enable_pprof, c.strict_reconfig_check),
        ("default", true, false)
    );
    assert_eq!(c.auto_compaction, AutoCompaction::Periodic { retention_ms: 3_600_000 });
    assert!(c.discovery.is_none() && c.tls.suites.len() == 2);
    assert!(c.warnings.iter().any(|line| line.contains("v2 proxy is deprecated")));
    c.bootstrap_members().unwrap();
}

#[test]
fn booleans_accept_yaml_1_1_spellings() {
    for (yes, no) in [("yes", "no"), ("On", "Off"), ("TRUE", "False"), ("y", "N"), ("\"1\"", "0")] {
        let c = config(&format!("enable-pprof: {yes}\nstrict-reconfig-check: {no}"));
        assert!(c.enable_pprof && !c.strict_reconfig_check, "{yes} {no}");
    }
    // For a string flag, the word is not converted to a boolean.
    assert_eq!(config("name: yes").name, "yes");
}

#[test]
fn numbers_may_have_underscores_or_an_exponent() {
    for number in ["8_589_934_592", "8589934592", "8.589934592e9", "0x200000000", "'8589934592'"] {
        let c = config(&format!("quota-backend-bytes: {number}"));
        assert_eq!(c.quota_backend_bytes, 8 << 30, "{number}");
    }
    for time in ["5_000_000_000", "5e9", "5s"] {
        let c = config(&format!("watch-progress-notify-interval: {time}"));
        assert_eq!(c.watch_progress_notify_interval_ms, 5_000, "{time}");
    }
}

#[test]
fn keys_are_case_insensitive_and_last_duplicate_wins() {
    let text = "Name: a\nDATA-DIR: d\nname: b\n\
                Client-Transport-Security: {Auto-TLS: true}\n\
                Discovery-Config: {Token: t, Client: {EndPoints: [a:1]}}\n";
    let c = config(text);
    assert_eq!((c.name.as_str(), c.data_dir.as_path()), ("b", Path::new("d")));
    assert!(c.client_security.auto);
    assert_eq!(c.discovery.unwrap().token, "t");
    assert_eq!(config("name: a\nname: b").name, "b");
}

#[test]
fn yaml_merge_keys_are_applied_and_a_second_document_is_ignored() {
    let text = "x-common: &common {enable-pprof: true, name: common}\n<<: *common\nname: m1\n\
                ---\nname: other\n";
    let c = config(text);
    assert_eq!((c.name.as_str(), c.enable_pprof), ("m1", true));
    assert!(c.warnings.iter().any(|line| line.contains("only the first of its documents")));
}
