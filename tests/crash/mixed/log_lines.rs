//! ringd logs the same messages as etcd for the same events, because scripts wait for them.

use std::io::Write;
use std::path::Path;

use serde_json::Value;

use super::{NEWEST, NO_WAITING, RINGD, V3_5, etcd, eventually};
use crate::cluster::Cluster;
use crate::server::{Kind, Server, run_to_end};

/// Waits for a JSON log line whose message contains `message`, and asserts that it has the fields in `keys`.
fn expect(cluster: &Cluster, at: usize, message: &str, keys: &[&str]) {
    let line = eventually(message, || {
        let mut lines = cluster.log(at).into_iter().filter_map(|it| serde_json::from_str(&it).ok());
        let has_message =
            |line: &Value| line["msg"].as_str().is_some_and(|it| it.contains(message));
        lines.find(has_message).ok_or_else(|| format!("{:#?}", cluster.log(at)))
    });
    for key in keys {
        assert!(line.get(key).is_some(), "no {key} in {line}");
    }
}

fn log_events(program: Option<&Path>) {
    let mut cluster = Cluster::stopped(2, &[NO_WAITING, "--auto-compaction-retention=1s"]);
    for at in 0..2 {
        cluster.members[at].own_binary = program.map(Path::to_owned);
        cluster.launch(at);
    }
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.ctl(0, &["put", "k", "v"]);
    let third = cluster.join(0, program);
    let (id, url) =
        (format!("{:x}", cluster.listed_id(0, third)), cluster.members[third].peer_url());
    cluster.ctl(0, &["member", "update", &id, "--peer-urls", &url]);
    cluster.move_leader(0);
    cluster.ctl(0, &["put", "k", "v"]);
    cluster.remove(0, third);
    expect(&cluster, 0, "completed auto periodic compaction", &["revision", "compact-period"]);
    cluster.shut_down(1);
    cluster.run(1);
    let own = "local-member-id";
    for (at, message, keys) in [
        (0, "starting an etcd server", &["etcd-version", "name", "data-dir"][..]),
        (0, "starting local member", &[own, "cluster-id"]),
        (0, "starting etcd server", &[own, "local-server-version"]),
        (0, "now serving peer/client/metrics", &[own, "listen-client-urls"]),
        (0, "published local member to cluster through raft", &[]),
        (0, "peer became active", &["peer-id"]),
        (0, "established TCP streaming connection with remote peer", &[own, "remote-peer-id"]),
        (0, "lost TCP streaming connection with remote peer", &["remote-peer-id", "error"]),
        (0, " elected leader ", &[]),
        (0, " became leader at term ", &[]),
        (0, "added member", &[own, "added-peer-id", "added-peer-peer-urls"]),
        (0, "promote member", &["promoted-member-id"]),
        (0, "updated member", &["updated-remote-peer-id", "updated-remote-peer-urls"]),
        (0, "removed member", &["removed-remote-peer-id", "removed-remote-peer-urls"]),
        (0, "starting auto periodic compaction", &["revision"]),
        (0, "compact tree index", &["revision"]),
        (0, "finished scheduled compaction", &["compact-revision", "current-db-size-bytes"]),
        (1, "restarting local member", &[own, "cluster-id", "commit-index"]),
        (1, "recovered/added member from store", &["recovered-remote-peer-id"]),
    ] {
        expect(&cluster, at, message, keys);
    }
    if program.is_none() {
        expect(&cluster, 1, "recovered from the data directory", &["log-records", "took-ms"]);
    }

    // Replace the second member with a member of another cluster.
    cluster.shut_down(1);
    std::fs::remove_dir_all(cluster.data_dir(1)).expect("removed");
    cluster.members[1].own_args.push("--initial-cluster-token=other".to_owned());
    cluster.shut_down(0);
    cluster.launch(1);
    cluster.wait_for_line(1, "now serving peer/client/metrics");
    cluster.launch(0);
    cluster.wait_for_line(1, r#""error":"cluster ID mismatch""#);

    cluster.signal(1, libc::SIGTERM);
    for message in ["received signal; shutting down", "closing etcd server", "closed etcd server"] {
        // Check only ringd: etcd has no signal handler until it is ready.
        program.is_none().then(|| expect(&cluster, 1, message, &[]));
    }
}

#[test]
fn expected_log_messages_match_what_etcd_logs() {
    etcd(NEWEST).inspect(|etcd| log_events(Some(etcd)));
}

#[test]
fn ringd_logs_same_messages_as_etcd() {
    etcd(NEWEST).inspect(|_| log_events(RINGD));
}

#[test]
fn fatal_log_level_is_used_only_when_member_is_removed() {
    let Some(etcd) = etcd(V3_5) else { return };
    let fatal = r#""level":"fatal""#;
    let mut cluster = Cluster::stopped(1, &[]).run_by(&etcd);
    cluster.members[0].own_binary = None;
    let ports_in_use = run_to_end(&mut cluster.command(0));
    cluster.shut_down(0);
    let not_adopted = run_to_end(cluster.command(0).arg("--log-level=fatal"));
    for ended in [ports_in_use, not_adopted] {
        assert_eq!(ended.status.code(), Some(1), "{ended:#?}");
        assert!(ended.log.last().is_some_and(|it| it.contains(r#""level":"error""#)), "{ended:#?}");
        assert!(!ended.log.iter().any(|line| line.contains(fatal)), "{ended:#?}");
    }

    let mut cluster = Cluster::start(3, &[]);
    cluster.remove(0, 2);
    let ended = run_to_end(&mut cluster.command(2));
    let last = ended.log.last().expect("a line");
    let removed = "the member has been permanently removed from the cluster";
    assert!(last.contains(fatal) && last.contains(removed), "{ended:#?}");
}

#[test]
fn rejected_connection_logs_remote_address_even_after_tcp_reset() {
    let server = Server::start_tls(Kind::Ringd, &["--auto-tls"]);
    let pid = libc::pid_t::try_from(server.pid()).expect("a process ID");
    // SAFETY: a plain call; the process is our child, and has not been waited for.
    let signal = |signal| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    // Pause the server, so that it accepts the connection only after the reset.
    signal(libc::SIGSTOP);
    let mut tcp = std::net::TcpStream::connect(server.client).expect("a connection");
    let address = tcp.local_addr().expect("an address");
    tcp.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("sent");
    socket2::SockRef::from(&tcp).set_linger(Some(std::time::Duration::ZERO)).expect("an option");
    drop(tcp);
    signal(libc::SIGCONT);
    let line = eventually("the rejection", || {
        let found = server.log().into_iter().find(|line| line.contains("rejected connection"));
        found.ok_or_else(|| format!("{:#?}", server.log()))
    });
    assert!(line.contains(&format!(r#""remote-addr":"{address}""#)), "{line}");
}

#[test]
fn peer_dialing_replaced_member_is_logged_as_id_mismatch() {
    let Some(_) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::start_direct(3, &[NO_WAITING]);
    cluster.kill(2);
    // The second member is replaced at its address while the third is down.
    let fourth = cluster.join(0, RINGD);
    cluster.remove(0, 1);
    std::fs::remove_dir_all(cluster.data_dir(1)).expect("removed");
    let url = cluster.members[1].peer_url();
    let add = ["member", "add", "m1", "--learner", "--peer-urls", &url];
    eventually("the addition", || cluster.try_ctl(0, &add));
    let all = cluster.members.iter().map(|it| format!("{}={}", it.name, it.peer_url()));
    let all = format!("--initial-cluster={}", all.collect::<Vec<_>>().join(","));
    cluster.members[1].own_args.extend([all, "--initial-cluster-state=existing".to_owned()]);
    cluster.listed_id(fourth, 1);
    cluster.run(1);
    // Kill the other two, so that the third member cannot learn of the replacement.
    [0, fourth].into_iter().for_each(|at| cluster.kill(at));
    cluster.launch(2);
    cluster.wait_for_line(1, "member ID mismatch");
    assert!(!cluster.log(1).iter().any(|line| line.contains("ignored streaming request")));
}
