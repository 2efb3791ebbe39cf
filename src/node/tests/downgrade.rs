//! Lowering the cluster version in a downgrade, and raising it again.

use prost::Message;

use super::cluster::Net;
use crate::apply::envelope::Kind;
use crate::node::limits::VERSION_CHECK_MS;
use crate::proto::membershippb::DowngradeInfoSetRequest;
use crate::raft::NodeId;

fn set_downgrade(net: &mut Net, enabled: bool, version: &str) {
    let request = DowngradeInfoSetRequest { enabled, ver: version.to_owned() }.encode_to_vec();
    let at = net.leader();
    let id = net.node(at).propose(Kind::Downgrade, &request).unwrap();
    net.until("the outcome", |net| net.outcome(at, id).is_some());
}

fn all_have_version(net: &Net, version: &str) -> bool {
    let nodes = net.members.iter().filter_map(|fixture| fixture.node.as_ref());
    nodes.into_iter().all(|node| node.applier.cluster_version == version)
}

#[test]
fn downgrade_waits_for_all_members_and_can_be_cancelled() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.isolate(follower);
    net.until("silence", |net| !net.node(leader).is_heard(NodeId(follower)));
    set_downgrade(&mut net, true, "3.6.0");
    net.run(3 * VERSION_CHECK_MS);
    assert!(
        all_have_version(&net, "3.7.0"),
        "the version was lowered while a member was unreachable"
    );

    net.heal();
    net.until("the lower version", |net| all_have_version(net, "3.6.0"));
    // The cluster version is part of the replicated state, so it survives a restart.
    net.stop(follower);
    net.start(follower);
    net.until("the same after a restart", |net| all_have_version(net, "3.6.0"));
    net.common_digest();

    // A new leader keeps the lower version.
    let leader = net.leader();
    net.node(leader).transfer_leadership(NodeId(follower)).unwrap();
    net.until("the other leader", |net| net.find_leader() == Some(follower));
    // This is how etcd ends a successful downgrade.
    set_downgrade(&mut net, false, "");
    net.run(3 * VERSION_CHECK_MS);
    assert!(all_have_version(&net, "3.6.0"));
    set_downgrade(&mut net, false, "3.7.0");
    net.until("the original version", |net| all_have_version(net, "3.7.0"));
}
