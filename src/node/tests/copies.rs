//! Tests of start tokens.

use super::cluster::{Net, member};
use super::{Cluster, Fixture};
use crate::apply::starts::Chain;
use crate::autopilot::SPLIT_ALARM;
use crate::raft::NodeId;

#[test]
fn copy_follows_no_leader_that_knows_of_a_later_start() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let copy = Chain::default().extended(1, None);
    let original = copy.extended(2, None);
    net.node(follower).set_start(original.clone(), Vec::new());
    net.until("a stored start", |net| net.node(leader).applier.starts().of(follower).is_some());
    net.run(200);
    let status = net.node(leader).status().clone();
    for (chain, is_admitted) in [(original, true), (copy.extended(3, None), false)] {
        net.node(follower).set_start(chain, Vec::new());
        assert_eq!(net.node(follower).admits_process(NodeId(leader), &status, None), is_admitted);
    }
}

#[test]
fn copy_without_tokens_from_before_the_cluster_grew_is_refused_with_an_alarm() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.node(follower).set_start(Chain::default().extended(1, None), Vec::new());
    net.until("a stored start", |net| net.node(leader).applier.starts().of(follower).is_some());
    let mut copy = Fixture::stopped(follower, Cluster::restore(1, [member(follower)]), false);
    copy.start();
    copy.node().set_start(Chain::default().extended(2, None), Vec::new());
    let status = copy.node().status().clone();
    assert!(!net.node(leader).admits_process(NodeId(follower), &status, None));
    net.run(500);
    assert_eq!(net.node(leader).applier.alarms.get(SPLIT_ALARM).alarms.len(), 1);
}
