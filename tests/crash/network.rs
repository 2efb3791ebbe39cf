//! Runs each member on its own network interface, and takes the interfaces down.
//!
//! This drops packets in flight and triggers TCP retransmission with backoff, whereas a proxy can only delay data. Each
//! test re-executes itself in new network and mount namespaces. So it leaves nothing behind, however it ends, and no
//! packet leaves the machine.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::server::{TIMEOUT, skip_unprivileged};
use crate::traffic::Traffic;
use crate::upgrade::release_or_skip;
use crate::{block_on, rounds};
use seeded::Random;

const MEMBERS: usize = 3;
/// Environment variable that is set in the re-executed test process.
const INSIDE: &str = "RINGD_TEST_INSIDE_NAMESPACES";

fn succeeds(program: &str, line: &str) -> bool {
    let output = Command::new(program).args(line.split_whitespace()).output();
    output.is_ok_and(|output| output.status.success())
}

fn ip(line: &str) {
    assert!(succeeds("ip", line), "ip {line}");
}

/// Returns the name of the test's end of a member's veth pair.
fn link(at: usize) -> String {
    format!("link{at}")
}

/// Creates `count` network namespaces, with the current namespace as their router. Returns their names and IP
/// addresses.
fn connect(count: usize) -> Vec<(String, IpAddr)> {
    assert!(succeeds("mount", "-t tmpfs tmpfs /run"), "a place for the names of namespaces");
    ip("link set lo up");
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("packets are passed on");
    let mut members = Vec::new();
    for at in 0..count {
        let (name, link) = (format!("m{at}"), link(at));
        ip(&format!("netns add {name}"));
        ip(&format!("link add {link} type veth peer name eth0 netns {name}"));
        ip(&format!("address add 10.77.{at}.1/24 dev {link}"));
        ip(&format!("link set {link} up"));
        ip(&format!("-n {name} address add 10.77.{at}.2/24 dev eth0"));
        ip(&format!("-n {name} link set lo up"));
        ip(&format!("-n {name} link set eth0 up"));
        ip(&format!("-n {name} route add default via 10.77.{at}.1"));
        members.push((name, format!("10.77.{at}.2").parse().expect("an address")));
    }
    members
}

fn in_namespaces(test: &str, inside: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        return inside();
    }
    let probe = "--net --mount sh -c";
    let mut words: Vec<_> = probe.split(' ').collect();
    words
        .push("mount -t tmpfs tmpfs /run && ip netns add m0 && ip link add link0 type veth peer name eth0 netns m0");
    let may = Command::new("unshare").args(words).output();
    if !may.is_ok_and(|output| output.status.success()) {
        let programs = ["unshare", "mount", "ip"];
        return skip_unprivileged(test, &programs, "this user may not make network namespaces");
    }
    let this = std::env::current_exe().expect("this program");
    let mut again = Command::new("unshare");
    again.args(["--net", "--mount"]).arg(this).args(["--exact", test, "--nocapture"]);
    let output = again.env(INSIDE, "1").output().expect("unshare runs");
    let said = String::from_utf8_lossy(&output.stdout);
    let complained = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}\n{complained}");
    assert!(said.contains("1 passed"), "it was not run: {said}");
    print!("{said}");
}

#[test]
fn history_stays_linearizable_when_network_interfaces_go_down() {
    in_namespaces("network::history_stays_linearizable_when_network_interfaces_go_down", go_down);
}

fn go_down() {
    let rounds = rounds("RINGD_CLUSTER_FAULTS", 4);
    let args = ["--heartbeat-interval=100", "--election-timeout=1000"];
    let mut cluster = Cluster::stopped_in(&connect(MEMBERS), &args);
    (0..MEMBERS).for_each(|at| cluster.launch(at));
    (0..MEMBERS).for_each(|at| cluster.wait_ready(at));
    block_on(async {
        let traffic = Traffic::start(cluster.endpoints(), 6);
        let mut rng = Random::new(7);
        for round in 0..rounds {
            traffic.progress(50).await;
            let leader = cluster.leader().await;
            let victim = (leader + round % MEMBERS) % MEMBERS;
            ip(&format!("link set {} down", link(victim)));
            // Short outages end before the kernel retransmits; long ones end after the peer connections have timed out.
            let length_ms = if round % 2 == 0 { 4_000 } else { 300 } + rng.index(2_000) as u64;
            tokio::time::sleep(Duration::from_millis(length_ms)).await;
            ip(&format!("link set {} up", link(victim)));
            let back = async {
                while cluster.status(victim).await.is_none_or(|status| status.leader == 0) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::time::timeout(TIMEOUT, back).await.expect("it is back");
        }
        traffic.progress(50).await;
        let failed = traffic.shared().failed.load(Ordering::Relaxed);
        let history = traffic.finish();
        println!(
            "{rounds} links down: {} answers, {failed} calls failed, {} revisions watched, nothing wrong",
            history.ops.len(),
            history.watched.len()
        );
    });
}

#[test]
fn flapping_links_are_not_mistaken_for_leader_crash() {
    let test = "network::flapping_links_are_not_mistaken_for_leader_crash";
    let Some(release) = release_or_skip(test) else { return };
    in_namespaces(test, || flap(&release));
}

/// Subjects a cluster of the current build and one of the first release to the same outages. Elections depend on random
/// timeouts, so their counts are printed but not checked.
fn flap(release: &Path) {
    let duration = Duration::from_secs(rounds("RINGD_FLAP_SECONDS", 5) as u64);
    let namespaces = connect(2 * MEMBERS);
    let mut clusters =
        [0, MEMBERS].map(|at| Cluster::stopped_in(&namespaces[at..at + MEMBERS], &[]));
    for at in 0..MEMBERS {
        clusters[1].members[at].own_binary = Some(release.to_owned());
        clusters.iter_mut().for_each(|cluster| cluster.launch(at));
    }
    block_on(async {
        let leaders = async || [clusters[0].leader().await, clusters[1].leader().await];
        let (mut before, started, mut rng) = (leaders().await, Instant::now(), Random::new(8));
        let (mut outages, mut elections) = (0, [0, 0]);
        while started.elapsed() < duration {
            // Half of the outages hit the leader, and a third are longer than any election timeout.
            let victims =
                [0, 1].map(|of| link(of * MEMBERS + (before[of] + outages % 2) % MEMBERS));
            let length_ms = if outages % 3 == 0 { 3_500 } else { 20 } + rng.index(400) as u64;
            for (state, ms) in [("down", length_ms), ("up", 2_500)] {
                victims.iter().for_each(|link| ip(&format!("link set {link} {state}")));
                tokio::time::sleep(Duration::from_millis(ms)).await;
            }
            let after = leaders().await;
            (0..2).for_each(|of| elections[of] += usize::from(before[of] != after[of]));
            (before, outages) = (after, outages + 1);
        }
        for (of, name) in ["today", "the first release"].into_iter().enumerate() {
            let term = clusters[of].wait_status(before[of]).await.raft_term;
            println!(
                "{name}: {} new leaders and term {term} after {outages} outages",
                elections[of]
            );
        }
    });
    let log: Vec<String> = (0..MEMBERS).flat_map(|at| clusters[0].log(at)).collect();
    assert!(log.iter().any(|line| line.contains("peer became inactive")), "no link has broken");
    assert!(!log.iter().any(|line| line.contains("leader process exited")), "{log:#?}");
}
