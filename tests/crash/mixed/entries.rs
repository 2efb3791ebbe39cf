//! etcd members apply every entry that ringd proposes, with the same result.

use std::path::Path;

use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::request_op::Request as Op;

use super::random::Requests;
use super::services::checks;
use super::{
    NEWEST, NO_WAITING, RINGD, UNAVAILABLE, V3_5, call_across_elections, etcd, eventually, term,
    with_each_release,
};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::differential::generate::unreachable_urls;
use crate::{block_on, rounds};

with_each_release!(random_requests_have_same_effect_on_ringd_and_etcd_members);
/// Sends random requests through the ringd member, and compares its state with an etcd member after each.
/// `RINGD_MIXED_STEPS` sets the number of steps per leader.
fn random_requests_have_same_effect_on_ringd_and_etcd_members(etcd: &Path) {
    let cluster = Cluster::mixed(etcd, &[&["--bcrypt-cost=4"], checks(etcd)].concat());
    let mut requests = Requests::new(rounds("RINGD_MIXED_SEED", 1) as u64);
    for leader in [0, 1] {
        cluster.move_leader(leader);
        block_on(async {
            let client = Client::connect(cluster.members[1].client).await;
            let other = Client::connect(cluster.members[0].client).await;
            let mut known = term(&client).await;
            for _ in 0..rounds("RINGD_MIXED_STEPS", 250) {
                for request in requests.next() {
                    let code = requests.send(&client, &request).await;
                    // An election may lose the request. The members must be equal all the same.
                    let before = known;
                    if code == UNAVAILABLE {
                        known = term(&client).await;
                    }
                    assert!(
                        known > before || ![-1, 4, UNAVAILABLE].contains(&code),
                        "{code}: {:.2000}",
                        format!("{request:?}")
                    );
                    let (own, other) = (state(&client, known).await, state(&other, known).await);
                    assert_eq!(
                        own,
                        other,
                        "after code {code} for {:.3000}",
                        format!("{request:?}")
                    );
                }
            }
        });
        assert_eq!(cluster.alarms(0), [], "the comparison of hashes raises no false alarm");
        cluster.expect_service();
        for command in [["user", "list"], ["role", "list"], ["auth", "status"], ["lease", "list"]] {
            let [of_etcd, of_ringd] = [0, 1].map(|at| {
                let mut lines: Vec<_> =
                    cluster.ctl(at, &command).lines().map(str::to_owned).collect();
                lines.sort();
                lines
            });
            assert_eq!(of_etcd, of_ringd);
        }
    }
}

/// Returns a member's revision and number of keys. `known` is the last known term.
async fn state(client: &Client, mut known: u64) -> (i64, i64) {
    let all = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        ..Default::default()
    };
    let found: pb::RangeResponse =
        call_across_elections(client, &mut known, "KV/Range", &all).await.message();
    (found.header.expect("a header").revision, found.count)
}

with_each_release!(etcd_applies_membership_and_version_changes_proposed_by_ringd);
fn etcd_applies_membership_and_version_changes_proposed_by_ringd(etcd: &Path) {
    let mut cluster = Cluster::mixed(etcd, &[NO_WAITING]);
    cluster.move_leader(1);
    let learner = cluster.add_learner(1, RINGD);
    let id = format!("{:x}", cluster.listed_id(1, learner));
    let [url, _] = unreachable_urls(1);
    cluster.ctl(1, &["member", "update", &id, "--peer-urls", &url]);
    cluster.expect_service();
    assert!(cluster.ctl(0, &["member", "list"]).contains(&url));
    assert_eq!(cluster.ctl(0, &["member", "list"]), cluster.ctl(1, &["member", "list"]));
    cluster.ctl(1, &["member", "remove", &id]);
    if !etcd.ends_with(V3_5) {
        let (own, older) = if etcd.ends_with(NEWEST) { ("3.7", "3.6") } else { ("3.6", "3.5") };
        for (command, version) in
            [(&["downgrade", "enable", older][..], older), (&["downgrade", "cancel"], own)]
        {
            eventually("the command", || cluster.try_ctl(1, command));
            let metric = format!("etcd_cluster_version{{cluster_version=\"{version}\"}}");
            eventually("the version", || {
                (cluster.counted(0, &metric) == 1.0).then_some(()).ok_or(metric.clone())
            });
        }
    }
    cluster.expect_service();
}

#[test]
fn requests_that_would_crash_etcd_members_do_not_reach_them() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let cluster = Cluster::mixed(&etcd, &[]);
    let txn = |ops: Vec<Op>| {
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        pb::TxnRequest { success, ..Default::default() }
    };
    let put = |ignore_value| {
        Op::RequestPut(pb::PutRequest { key: "k".into(), ignore_value, ..Default::default() })
    };
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
    for leader in [0, 1] {
        cluster.move_leader(leader);
        // Nest transactions deeper than the default recursion limit of protobuf libraries.
        let deep =
            (0..100).fold(txn(vec![put(false)]), |inner, _| txn(vec![Op::RequestTxn(inner)]));
        assert_eq!(cluster.call(1, "KV/Txn", &deep).text(), "");
        let overlap = txn(vec![Op::RequestDeleteRange(delete.clone()), put(true)]);
        assert_eq!(
            cluster.call(1, "KV/Txn", &overlap).text(),
            "etcdserver: duplicate key given in txn request"
        );
        let unknown = pb::AlarmRequest { action: 7, ..Default::default() };
        assert_eq!(cluster.call(1, "Maintenance/Alarm", &unknown).code(), 0);
        cluster.expect_service();
    }
}
