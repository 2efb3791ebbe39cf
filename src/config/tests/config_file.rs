//! How a configuration file replaces the flags, and its errors.

use super::*;

#[test]
fn config_file_drops_no_moment_to_restore() {
    let restores = "ringd-peers: x\nringd-cluster-size: 3\nringd-join-secret-file: s\n\
                    ringd-backup-url: x\nringd-restore-backup: latest";
    for flag in self_managed::MOMENT_FLAGS {
        for (value, cause) in [("", "is empty"), ("[]", "is empty"), ("{time}", "a single value")] {
            let error = from_file(&format!("{restores}\n{flag}: {value}")).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert!(error_for(&["--config-file=a", &format!("--{flag}=5")]).contains("into the file"));
        for (value, is_ok) in [("5", false), ("", true)] {
            assert_eq!(
                parse_env(&["--config-file=a"], &[(&flags::env_name(flag), value)]).is_ok(),
                is_ok
            );
        }
    }
}

#[test]
fn flags_and_environment_are_ignored_when_a_config_file_is_given() {
    for asked in [
        parse(&["--config-file", "a.yaml", "--name", "ignored"]),
        parse_env(&[], &[("ETCD_CONFIG_FILE", "a.yaml"), ("ETCD_NAME", "ignored")]),
    ] {
        assert!(matches!(asked, Ok(Command::ReadFile(path)) if path == Path::new("a.yaml")));
    }
    let c = from_file(
        "name: m1\n\
         listen-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\n\
         heartbeat-interval: 50\n\
         election-timeout: 500\n\
         watch-progress-notify-interval: 5000000000\n\
         unsafe-no-fsync: true\n\
         auto-compaction-retention: \"1h\"\n\
         log-outputs: [stdout, stderr]\n\
         nobody-knows: {this: [1, 2]}\n\
         quota-backend-bytes:\n",
    )
    .unwrap();
    assert_eq!((c.name.as_str(), c.heartbeat_interval_ms, c.election_timeout_ms), ("m1", 50, 500));
    assert_eq!(c.listen_client_urls.len(), 2);
    assert_eq!(c.watch_progress_notify_interval_ms, 5_000);
    assert!(c.unsafe_no_fsync);
    assert_eq!(c.auto_compaction, AutoCompaction::Periodic { retention_ms: 3_600_000 });
    assert_eq!(c.log.outputs.len(), 2);
    assert_eq!(c.quota_backend_bytes, QUOTA_DEFAULT_BYTES);
    assert!(c.warnings.iter().any(|line| line.contains("all other flags")), "{:?}", c.warnings);
    assert!(c.warnings.iter().any(|line| line.contains("nobody-knows")), "{:?}", c.warnings);
    assert_eq!(from_file("").unwrap().name, "default");
}

#[test]
fn config_file_sets_allowed_certificate_names_for_clients_and_peers() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let file = |of: &str, rule: &str| {
        let text = format!("{of}-transport-security:\n  client-cert-auth: true\n  {rule}\n");
        from_file(&text).unwrap()
    };
    for (key, value, expected) in [
        ("allowed-cn", "[alice, bob]", &["alice", "bob"][..]),
        ("allowed-cns", "[alice]", &["alice"]),
        ("allowed-cn", "alice", &["alice"]),
    ] {
        let rule = format!("{key}: {value}");
        let clients = file("client", &rule).client_security;
        let members = file("peer", &rule).peer_security;
        assert_eq!(clients.allowed_cns, names(expected), "{rule}");
        assert_eq!(members.allowed_cns, names(expected), "{rule}");
        let warnings = file("client", &rule).warnings;
        assert!(!warnings.iter().any(|line| line.contains("unknown and ignored")), "{warnings:?}");
    }
    for key in ["allowed-hostname", "allowed-hostnames"] {
        let rule = format!("{key}: [a.example, b.example]");
        let expected = names(&["a.example", "b.example"]);
        assert_eq!(file("client", &rule).client_security.allowed_hostnames, expected);
        assert_eq!(file("peer", &rule).peer_security.allowed_hostnames, expected);
    }
    let both = "client-transport-security: {allowed-cn: [a], allowed-hostname: [b]}";
    let error = from_file(both).unwrap_err().to_string();
    assert!(error.contains("are mutually exclusive (cns=[\"a\"], hostnames=[\"b\"])"), "{error}");
}

#[test]
fn unknown_yaml_section_is_reported_without_its_keys() {
    let c = from_file("discovery-config: {cli: {endpoints: a}}").unwrap();
    let named = |key: &str| c.warnings.iter().any(|line| line.contains(key));
    assert!(named("\"discovery-config: cli\"") && !named("endpoints"), "{:?}", c.warnings);
}

#[test]
fn config_file_errors_fit_on_one_line() {
    let cases = [
        ("name: [", "a.yaml: "),
        ("- name", "a.yaml: must be a map of flags to values"),
        ("max-txn-ops: many", "invalid value \"many\" for max-txn-ops of a.yaml: "),
        ("max-txn-ops: {a: b}", ""),
        ("election-timeout: 1", "--election-timeout[1ms] should be at least"),
    ];
    for (text, start) in cases {
        match from_file(text) {
            Err(error) => {
                let line = error.to_string();
                assert!(line.starts_with(start) && !line.contains('\n'), "{text}: {line}");
            }
            // A map in place of a value only causes a warning.
            Ok(config) => assert!(start.is_empty() && config.warnings.len() == 2, "{text}"),
        }
    }
}
