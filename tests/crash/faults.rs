//! Injects faults under client load: repeated leader kills, and random link cuts, slow links, paused processes and
//! crashes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ringd::proto::etcdserverpb as pb;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::proxy::Condition;
use crate::traffic::Traffic;
use crate::{block_on, rounds};
use seeded::Random;

/// The election timeout in [`ARGS`], in milliseconds.
const ELECTION_MS: u64 = 1_000;
const ARGS: &[&str] = &["--heartbeat-interval=100", "--election-timeout=1000"];

/// Polls all running members until one accepts a write. Only the traffic may create revisions, so the probe is a
/// transaction whose comparison always fails.
async fn until_writable(cluster: &Cluster) {
    loop {
        for at in (0..cluster.members.len()).filter(|at| cluster.runs(*at)) {
            let probe = async {
                let client = Client::try_connect(cluster.members[at].client).await.ok()?;
                let compare = pb::Compare {
                    key: Bytes::from_static(b"key/0"),
                    target: pb::compare::CompareTarget::Version as i32,
                    target_union: Some(pb::compare::TargetUnion::Version(-1)),
                    ..Default::default()
                };
                let put = pb::PutRequest { key: "key/0".into(), ..Default::default() };
                let op = pb::request_op::Request::RequestPut(put);
                let request = pb::TxnRequest {
                    compare: vec![compare],
                    success: vec![pb::RequestOp { request: Some(op) }],
                    ..Default::default()
                };
                let reply = client.call("/etcdserverpb.KV/Txn", &request).await;
                (reply.code() == 0).then_some(())
            };
            let probe = tokio::time::timeout(Duration::from_millis(300), probe).await;
            if matches!(probe, Ok(Some(()))) {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn killing_the_leader_under_load_loses_no_acknowledged_write() {
    let rounds = rounds("RINGD_CLUSTER_KILLS", 3);
    // Use no proxies, because they would still accept connections for a killed member.
    let mut cluster = Cluster::start_direct(3, ARGS);
    block_on(async {
        let traffic = Traffic::start(cluster.endpoints(), 1);
        traffic.shared().timeout_ms.store(20_000, Ordering::Relaxed);
        let mut pauses_ms = Vec::new();
        for _ in 0..rounds {
            traffic.progress(200).await;
            let leader = cluster.leader().await;
            let killed = Instant::now();
            cluster.kill(leader);
            until_writable(&cluster).await;
            pauses_ms.push(killed.elapsed().as_millis() as u64);
            traffic.progress(100).await;
            cluster.run(leader);
        }
        let shared = traffic.shared();
        assert_eq!(*shared.errors.lock().expect("no poison"), [""; 0], "errors of live members");
        let noticed =
            |at| cluster.log(at).iter().any(|line| line.contains("leader process exited"));
        assert!((0..3).any(noticed), "the members have waited for the election timeout");
        let figures = (
            shared.acknowledged.load(Ordering::Relaxed),
            shared.reads.load(Ordering::Relaxed),
            shared.failed.load(Ordering::Relaxed),
        );
        let history = traffic.finish();
        pauses_ms.sort_unstable();
        let (median, worst) = (pauses_ms[pauses_ms.len() / 2], pauses_ms[pauses_ms.len() - 1]);
        println!(
            "{rounds} leaders killed: {} writes acknowledged, {} reads, {} calls to killed members failed, {} revisions watched;\n\
             writable again after {median} ms (median), {worst} ms (worst); election timeout {ELECTION_MS} ms",
            figures.0,
            figures.1,
            figures.2,
            history.watched.len(),
        );
    });
}

#[test]
fn history_stays_linearizable_with_faulty_links_and_paused_members() {
    let rounds = rounds("RINGD_CLUSTER_FAULTS", 8);
    let mut cluster = Cluster::start(3, ARGS);
    let count = cluster.members.len();
    block_on(async {
        let mut ids = Vec::new();
        for at in 0..count {
            ids.push(cluster.id(at).await);
        }
        let traffic = Traffic::start(cluster.endpoints(), 2);
        let mut rng = Random::new(3);
        let mut done = [0; 7];
        for round in 0..rounds {
            // Inject each kind of fault once, and then pick at random.
            let kind = if round < done.len() { round } else { rng.index(done.len()) };
            done[kind] += 1;
            let leader = cluster.leader().await;
            let victim = if rng.percent(50) { leader } else { rng.index(count) };
            let other = (victim + 1) % count;
            let length = Duration::from_millis(500 + rng.index(2_500) as u64);
            let cut = Condition { cut: true, ..Condition::default() };
            match kind {
                0 => cluster.net.isolate(ids[victim], &ids, cut),
                1 => cluster.net.set(ids[victim], ids[other], cut),
                2 => {
                    cluster.net.set(ids[victim], ids[other], cut);
                    cluster.net.set(ids[other], ids[victim], cut);
                }
                3 => {
                    let delay_ms = 20 + rng.index(80) as u64;
                    let slow = Condition { delay_ms, ..Condition::default() };
                    cluster.net.isolate(ids[victim], &ids, slow);
                }
                4 => {
                    let slow = Condition { bytes_per_s: 20_000, ..Condition::default() };
                    cluster.net.isolate(ids[victim], &ids, slow);
                }
                5 => cluster.signal(victim, libc::SIGSTOP),
                _ => cluster.kill(victim),
            }
            tokio::time::sleep(length).await;
            match kind {
                5 => cluster.signal(victim, libc::SIGCONT),
                6 => cluster.launch(victim),
                _ => cluster.net.heal(),
            }
            traffic.progress(20).await;
        }
        let failed = traffic.shared().failed.load(Ordering::Relaxed);
        let history = traffic.finish();
        println!(
            "{rounds} faults {done:?}: {} answers, {failed} calls failed, {} revisions watched, nothing wrong",
            history.ops.len(),
            history.watched.len()
        );
    });
}

/// Number of attempts for the test below. A stall of the machine or its disk can cause an unrelated election, which
/// makes an attempt inconclusive.
const CUT_OFF_TRIES: usize = 5;

#[test]
fn partitioned_follower_rejoins_without_a_new_term() {
    // Each attempt needs a new cluster, because the history check assumes an empty store.
    let is_unnoticed = |_| {
        let cluster = Cluster::start(3, ARGS);
        block_on(is_cut_off_unnoticed(&cluster))
    };
    let went_well = (0..CUT_OFF_TRIES).any(is_unnoticed);
    assert!(went_well, "the leader did not stay one while a follower was away");
}

async fn is_cut_off_unnoticed(cluster: &Cluster) -> bool {
    let mut ids = Vec::new();
    for at in 0..3 {
        ids.push(cluster.id(at).await);
    }
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    let before = cluster.wait_status(leader).await.raft_term;
    let traffic = Traffic::start(vec![cluster.members[leader].client], 4);
    // A slow disk or a stalled client must not count as a failed call.
    traffic.shared().timeout_ms.store(20_000, Ordering::Relaxed);
    traffic.progress(10).await;
    cluster.net.isolate(ids[away], &ids, Condition { cut: true, ..Condition::default() });
    tokio::time::sleep(Duration::from_millis(4 * ELECTION_MS)).await;
    let leads = cluster.wait_status(leader).await;
    let cut_off = cluster.wait_status(away).await;
    cluster.net.heal();
    if (leads.leader, leads.raft_term) != (ids[leader], before) {
        traffic.finish();
        return false;
    }
    assert_eq!((cut_off.leader, cut_off.raft_term), (0, before), "it has no leader");
    for _ in 0..3_000 {
        if cluster.status(away).await.is_some_and(|status| status.leader != 0) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let after = cluster.wait_status(away).await;
    assert_eq!((after.leader, after.raft_term), (ids[leader], before));
    assert_eq!(traffic.shared().failed.load(Ordering::Relaxed), 0, "no call failed");
    traffic.finish();
    true
}
