//! Tests clusters in which some members cannot dial others, because a peer URL is wrong or not yet known.

use std::time::Instant;

use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::ports::free_ports;
use crate::server::TIMEOUT;

/// Retries a put through member `at` until it is acknowledged. Panics on timeout.
async fn writes(cluster: &Cluster, at: usize) {
    let begin = Instant::now();
    let request = pb::PutRequest { key: "reached".into(), ..Default::default() };
    while begin.elapsed() < TIMEOUT {
        let put = async {
            let client = Client::try_connect(cluster.members[at].client).await.ok()?;
            Some(client.call("/etcdserverpb.KV/Put", &request).await.code())
        };
        if let Ok(Some(0)) = tokio::time::timeout(TIMEOUT, put).await {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    panic!("no write through {}", cluster.members[at].name);
}

async fn update(cluster: &Cluster, by: usize, id: u64, peer_url: &str) {
    let client = Client::try_connect(cluster.members[by].client).await.expect("it serves");
    let request = pb::MemberUpdateRequest { id, peer_urls: vec![peer_url.to_owned()] };
    let reply = client.call("/etcdserverpb.Cluster/MemberUpdate", &request).await;
    assert_eq!(reply.code(), 0, "{reply:?}");
}

async fn make_leader(cluster: &Cluster, at: usize) {
    let target_id = cluster.id(at).await;
    let begin = Instant::now();
    loop {
        let leader = cluster.leader().await;
        if leader == at {
            return;
        }
        assert!(begin.elapsed() < TIMEOUT, "{} never leads", cluster.members[at].name);
        let client = Client::try_connect(cluster.members[leader].client).await.expect("it serves");
        let request = pb::MoveLeaderRequest { target_id };
        client.call("/etcdserverpb.Maintenance/MoveLeader", &request).await;
    }
}

/// Restarts a stopped member with a different peer listen URL.
fn run_at(cluster: &mut Cluster, at: usize, peer_url: &str) {
    let mut command = cluster.command(at);
    command.arg(format!("--listen-peer-urls={peer_url}"));
    cluster.launch_as(at, command);
    cluster.wait_ready(at);
}

#[test]
fn restarted_member_follows_leader_whose_peer_url_changed() {
    let mut cluster = Cluster::start(3, &[]);
    block_on(async {
        let moved = cluster.id(2).await;
        cluster.kill(0);
        // Wait for a live leader, because a proposal forwarded to the killed one would be lost.
        cluster.leader().await;
        let [port, _] = free_ports();
        let url = format!("http://{port}");
        update(&cluster, 1, moved, &url).await;
        cluster.kill(2);
        run_at(&mut cluster, 2, &url);
        make_leader(&cluster, 2).await;
        cluster.run(0);
        writes(&cluster, 0).await;
        // Any two of the three members form a quorum.
        cluster.kill(1);
        writes(&cluster, 2).await;
        writes(&cluster, 0).await;
    });
}

#[test]
fn restarted_member_follows_leader_added_while_it_was_down() {
    // With the strict check, a three-member cluster rejects a fourth member while one is down.
    let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false"]);
    block_on(async {
        cluster.kill(0);
        cluster.leader().await;
        let at = cluster.prepare_joining("m3");
        let peer_urls = vec![cluster.members[at].peer_url()];
        let client = Client::try_connect(cluster.members[1].client).await.expect("it serves");
        let request = pb::MemberAddRequest { peer_urls, is_learner: true };
        let begin = Instant::now();
        loop {
            let added = client.call("/etcdserverpb.Cluster/MemberAdd", &request).await;
            if added.code() == 0 {
                break;
            }
            // A new leader rejects membership changes until it has committed an entry of its own term.
            assert!(begin.elapsed() < TIMEOUT, "{added:?}");
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        cluster.run(at);
        let request = pb::MemberPromoteRequest { id: cluster.id(at).await };
        let begin = Instant::now();
        while client.call("/etcdserverpb.Cluster/MemberPromote", &request).await.code() != 0 {
            assert!(begin.elapsed() < TIMEOUT, "it never catches up");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        make_leader(&cluster, at).await;
        cluster.run(0);
        writes(&cluster, 0).await;
    });
}

#[test]
fn member_with_unreachable_peer_url_can_follow_and_lead() {
    let mut cluster = Cluster::start(3, &[]);
    block_on(async {
        // Nothing listens on this address.
        let [nowhere, _] = free_ports();
        let id = cluster.id(0).await;
        update(&cluster, 1, id, &format!("http://{nowhere}")).await;
        cluster.kill(0);
        cluster.run(0);
        writes(&cluster, 0).await;
        make_leader(&cluster, 0).await;
        writes(&cluster, 1).await;
        cluster.kill(2);
        writes(&cluster, 1).await;
        writes(&cluster, 0).await;
    });
}
