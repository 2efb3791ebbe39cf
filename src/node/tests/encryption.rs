//! Members whose records of the backup's encryption differ.

use std::sync::Arc;

use super::cluster::Net;
use crate::apply::encryption::{self, Encryption};
use crate::node::Status;
use crate::raft::NodeId;

#[test]
fn newest_record_decides_whether_the_backup_must_be_encrypted() {
    for (is_on, is_peer_newer) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut net = Net::of(3);
        let (leader, peer) = (net.leader(), net.follower());
        net.node(leader).raft.propose(encryption::entry(is_on).into()).unwrap();
        net.until("the record", |net| net.node(leader).applier.encryption().index > 0);
        let node = net.node(leader);
        let own = node.applier.encryption().index;
        let mut status = Status::default();
        status.encryption =
            Encryption { index: if is_peer_newer { own + 1 } else { own - 1 }, is_on: !is_on };
        node.note_status(NodeId(peer), Some(&Arc::new(status)));
        assert_eq!(node.must_encrypt(), is_on != is_peer_newer, "{is_on} {is_peer_newer}");
    }
}
