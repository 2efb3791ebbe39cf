//! Hints that tell the user what to try after a server error.

/// Returns a one-line hint for the error message `text`, if one is known.
pub fn after(text: &str) -> Option<&'static str> {
    // The first match wins, so the order of `HINTS` matters.
    HINTS.iter().find(|(part, _)| text.contains(part)).map(|(_, hint)| *hint)
}

const HINTS: &[(&str, &str)] = &[
    (
        "user name is empty",
        "the cluster requires a user: --user NAME[:PASSWORD], or --cert and --key",
    ),
    (
        "invalid user ID or password",
        "check --user and --password, or ETCDCTL_USER and ETCDCTL_PASSWORD",
    ),
    ("permission denied", "'user get NAME --detail' shows, as user root, what a user may do"),
    ("authentication is not enabled", "'auth enable' turns it on, after 'user add root'"),
    ("root user does not exist", "'user add root' makes it"),
    (
        "database space exceeded",
        "free space with 'compaction' and 'defrag', then take the alarm back with 'alarm disarm'",
    ),
    ("required revision has been compacted", "leave out --rev, or name a newer revision"),
    (
        "required revision is a future revision",
        "'endpoint status -w fields' shows the newest revision",
    ),
    ("requested lease not found", "'lease list' shows all leases"),
    ("not supported for learner", "add a voting member to --endpoints; 'member list' shows them"),
    ("member not found", "'member list' shows all members and their ids"),
    ("unhealthy cluster", "'endpoint health --cluster' shows which members do not answer"),
    (
        "not enough started members",
        "start the members that were added before; 'member list' shows them as unstarted",
    ),
    (
        "can only promote a learner member which is in sync",
        "the learner is still being sent data; try again soon",
    ),
    (
        "no leader",
        "'endpoint status --cluster' shows who can be reached; a majority of the members is needed",
    ),
    (
        "too many operations in txn request",
        "split the transaction, or raise --max-txn-ops of the servers",
    ),
    ("request is too large", "the servers' --max-request-bytes is the limit"),
    ("larger than max", "raise --max-request-bytes or --max-recv-bytes"),
    ("unknown authority", "name the authority of the server's certificate with --cacert"),
    (
        "not HTTP/2",
        "the server may want TLS: write https:// in front of the endpoint, and give --cacert",
    ),
    (
        "does not look like a TLS handshake",
        "the server speaks plain text: write http:// in front of the endpoint",
    ),
    (
        "connection refused",
        "is a server running there? --endpoints, or ETCDCTL_ENDPOINTS, says where to look",
    ),
    ("snapshot must be requested to one", "name one member with --endpoints"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_errors_have_a_hint() {
        assert!(after("etcdserver: user name is empty").unwrap().contains("--user"));
        assert!(after("a:1: connection refused").unwrap().contains("--endpoints"));
        assert_eq!(after("etcdserver: something else"), None);
    }

    #[test]
    fn tls_error_from_a_plaintext_server_suggests_using_http() {
        let error = "tls: first record does not look like a TLS handshake: plaintext was sent to a TLS port";
        assert!(after(error).unwrap().contains("write http://"));
    }
}
