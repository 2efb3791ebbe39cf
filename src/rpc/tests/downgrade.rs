//! A downgrade as a client sees it. The cluster version changes at the leader's next periodic version check.

use super::fixture::{Fixture, Peer};
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction::{
    self, Cancel, Enable, Validate,
};
use crate::proto::etcdserverpb::{
    DowngradeRequest, DowngradeResponse, StatusRequest, StatusResponse,
};
use crate::rpc::method::Method;

const BAD_TARGET: Outcome<'static> = Err("etcdserver: invalid downgrade target version");
const BAD_FORMAT: Outcome<'static> = Err("etcdserver: wrong downgrade target version format");
const IN_PROGRESS: Outcome<'static> = Err("etcdserver: cluster has a downgrade job in progress");
/// Time that the tests let pass so that the leader runs its periodic check of the members' versions. It is longer than
/// the interval of that check.
const LOOK_MS: u64 = 4_100;

type Outcome<'a> = Result<&'a str, &'a str>;

fn ask(
    fixture: &mut Fixture,
    peer: &mut Peer,
    action: DowngradeAction,
    version: &str,
) -> Result<String, String> {
    let request = DowngradeRequest { action: action as i32, version: version.to_owned() };
    let stream = peer.call(fixture, Method::Downgrade.describe().path, &request);
    fixture.settle();
    peer.take(fixture);
    match peer.status(stream) {
        (Some("0"), _) => Ok(peer.answers[&stream].message::<DowngradeResponse>().version),
        (_, text) => Err(text.to_owned()),
    }
}

/// Calls the Status RPC. Returns the reported storage version, whether a downgrade is enabled, and the downgrade's
/// target version.
fn status(fixture: &mut Fixture, peer: &mut Peer) -> (String, bool, String) {
    let stream = peer.call(fixture, Method::Status.describe().path, &StatusRequest {});
    fixture.settle();
    peer.take(fixture);
    let status: StatusResponse = peer.answers[&stream].message();
    let info = status.downgrade_info.unwrap();
    (status.storage_version, info.enabled, info.target_version)
}

fn pass(fixture: &mut Fixture, ms: u64) {
    for _ in 0..ms / 50 {
        fixture.now_ms += 49;
        fixture.turn();
        fixture.finish_log_write();
    }
}

fn is(found: Result<String, String>, expected: Outcome<'_>) {
    assert_eq!(found.as_deref().map_err(String::as_str), expected);
}

#[test]
fn downgrade_lowers_the_cluster_version_until_it_is_cancelled() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    // Start just after a version check, so that the next one is seconds away.
    pass(&mut fixture, LOOK_MS);
    let said =
        |version: &str, target: &str| (version.to_owned(), !target.is_empty(), target.to_owned());
    is(ask(&mut fixture, &mut peer, Cancel, ""), Ok("3.7"));
    is(ask(&mut fixture, &mut peer, Enable, "3.6"), Ok("3.7"));
    assert_eq!(status(&mut fixture, &mut peer), said("3.7.0", "3.6.0"));
    is(ask(&mut fixture, &mut peer, Validate, "3.6"), IN_PROGRESS);
    is(ask(&mut fixture, &mut peer, Enable, "3.6"), IN_PROGRESS);
    is(ask(&mut fixture, &mut peer, Validate, "3.5"), BAD_TARGET);
    pass(&mut fixture, LOOK_MS);
    assert_eq!(status(&mut fixture, &mut peer), said("3.6.0", "3.6.0"));
    is(ask(&mut fixture, &mut peer, Validate, "3.6"), BAD_TARGET);
    is(ask(&mut fixture, &mut peer, Validate, "3.5"), IN_PROGRESS);
    is(ask(&mut fixture, &mut peer, Cancel, ""), Ok("3.6"));
    pass(&mut fixture, LOOK_MS);
    assert_eq!(status(&mut fixture, &mut peer), said("3.7.0", ""));
    // A downgrade that is cancelled before the next version check has no effect.
    is(ask(&mut fixture, &mut peer, Enable, "3.6"), Ok("3.7"));
    is(ask(&mut fixture, &mut peer, Cancel, ""), Ok("3.7"));
    pass(&mut fixture, LOOK_MS);
    assert_eq!(status(&mut fixture, &mut peer), said("3.7.0", ""));
}

/// The expected results were recorded from a real etcd.
#[test]
fn downgrade_target_is_parsed_as_in_etcd() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for good in ["3.6", "3.6.0", "3.6.9", "03.6.0", "3.6.0-rc.1", "3.6.0+build"] {
        is(ask(&mut fixture, &mut peer, Validate, good), Ok("3.7"));
    }
    for bad in ["3.5", "3.7", "3.8.0", "4.6", "2.6"] {
        is(ask(&mut fixture, &mut peer, Validate, bad), BAD_TARGET);
    }
    for bad in ["", "3", "v3.6", "3.6.x", "3.6-rc", "3.6+x", "3.6.0.0", "3.6.0-rc..1", "3..6"] {
        is(ask(&mut fixture, &mut peer, Validate, bad), BAD_FORMAT);
    }
}
