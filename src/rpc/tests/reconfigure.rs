//! Membership changes that are rejected at once.

use super::fixture::{Fixture, MEMBER};
use crate::membership::Member;
use crate::proto::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};

#[test]
fn member_add_fails_at_once_without_quorum() {
    let member = |id: u64| {
        let peer_urls = vec![format!("http://127.0.0.{id}:2380")];
        Member { id, peer_urls, ..Default::default() }
    };
    // One member of three, which has not heard from the others.
    let mut fixture = Fixture::of([member(MEMBER), member(8), member(9)]);
    let mut peer = fixture.connect();
    for is_learner in [false, true] {
        let peer_urls = vec!["http://127.0.0.10:2380".to_owned()];
        let request = MemberAddRequest { peer_urls, is_learner };
        let stream = peer.call(&mut fixture, "/etcdserverpb.Cluster/MemberAdd", &request);
        fixture.turn();
        peer.take(&mut fixture);
        assert_eq!(peer.status(stream), (Some("14"), "etcdserver: unhealthy cluster"));
    }
}

#[test]
fn changing_the_member_with_id_zero_fails_with_not_found() {
    let mut fixture = Fixture::new();
    let mut peer = fixture.connect();
    let peer_urls = vec!["http://127.0.0.10:2380".to_owned()];
    let streams = [
        peer.call(
            &mut fixture,
            "/etcdserverpb.Cluster/MemberRemove",
            &MemberRemoveRequest { id: 0 },
        ),
        peer.call(
            &mut fixture,
            "/etcdserverpb.Cluster/MemberPromote",
            &MemberPromoteRequest { id: 0 },
        ),
        peer.call(
            &mut fixture,
            "/etcdserverpb.Cluster/MemberUpdate",
            &MemberUpdateRequest { id: 0, peer_urls },
        ),
    ];
    fixture.turn();
    peer.take(&mut fixture);
    for stream in streams {
        assert_eq!(peer.status(stream), (Some("5"), "etcdserver: member not found"));
    }
}
