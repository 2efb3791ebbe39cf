//! Calls that end while their proposals are lost with a frozen leader.

use super::net::Net;
use super::run;
use crate::mutants::{Mutant, set};
use crate::node::io::Queue;
use crate::proto::etcdserverpb::{
    AuthUserAddRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse,
};
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3lockpb::{LockRequest, UnlockRequest};
use crate::raft::NodeId;
use crate::rpc::tests::fixture::{Fixture, Peer, frame};

const PUT: &str = "/etcdserverpb.KV/Put";
const LOCK: &str = "/v3lockpb.Lock/Lock";

/// The ways in which a client abandons a call.
#[derive(Clone, Copy, Debug)]
enum Leaves {
    Cancel,
    Deadline,
    Disconnect,
}

const ALL_WAYS: [Leaves; 3] = [Leaves::Cancel, Leaves::Deadline, Leaves::Disconnect];

/// A client with a connection to one member.
struct Client {
    at: usize,
    peer: Peer,
}

impl Client {
    fn new(net: &mut Net, at: usize) -> Client {
        Client { at, peer: net.machines[at].fixture.connect() }
    }

    fn fixture<'n>(&self, net: &'n mut Net) -> &'n mut Fixture {
        &mut net.machines[self.at].fixture
    }

    fn call(&mut self, net: &mut Net, path: &str, request: &impl prost::Message) -> u32 {
        self.peer.call(self.fixture(net), path, request)
    }

    /// Requests the lock `l`, or campaigns in the election `l`.
    fn acquire(&mut self, net: &mut Net, is_election: bool, lease: i64) -> u32 {
        if is_election {
            let request = CampaignRequest { name: "l".into(), lease, value: "".into() };
            return self.call(net, "/v3electionpb.Election/Campaign", &request);
        }
        self.call(net, LOCK, &LockRequest { name: "l".into(), lease })
    }

    fn status(&mut self, net: &mut Net, stream: u32) -> Option<&str> {
        self.peer.take(self.fixture(net));
        self.peer.status(stream).0
    }

    fn cancel(&mut self, net: &mut Net, stream: u32) {
        self.peer.send(self.fixture(net), &frame(3, 0, stream, &8_u32.to_be_bytes()));
    }

    /// Makes a call, and abandons it after 200 ms.
    fn abandon(&mut self, net: &mut Net, how: Leaves, path: &str, request: &impl prost::Message) {
        let timeout: &[(&[u8], &[u8])] = &[(b"grpc-timeout", b"200m")];
        let fields = if matches!(how, Leaves::Deadline) { timeout } else { &[] };
        let stream = self.peer.open(self.fixture(net), path, fields);
        self.peer.message(self.fixture(net), stream, request, true);
        run(net, 200);
        match how {
            Leaves::Cancel => self.cancel(net, stream),
            Leaves::Deadline => {}
            Leaves::Disconnect => self.fixture(net).server.disconnect(self.peer.id),
        }
    }
}

/// Starts a cluster of three members. Returns the cluster, the index of its leader, and the indexes of both followers.
fn cluster() -> (Net, usize, [usize; 2]) {
    let mut net = Net::new(3);
    run(&mut net, 4_000);
    assert!(net.is_settled());
    let leader = net.leader().expect("they are settled");
    (net, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

/// Starts a cluster of three members, and grants the leases 1 to 3. Returns the cluster, the index of its leader, and
/// the indexes of both followers.
fn cluster_with_leases() -> (Net, usize, [usize; 2]) {
    let (mut net, leader, followers) = cluster();
    let mut client = Client::new(&mut net, leader);
    for id in 1..=3 {
        let grant = LeaseGrantRequest { id, ttl: 1_000 };
        client.call(&mut net, "/etcdserverpb.Lease/LeaseGrant", &grant);
    }
    run(&mut net, 200);
    (net, leader, followers)
}

/// All keys with their values, as `key=value`.
fn contents(net: &mut Net, at: usize) -> Vec<String> {
    let mut client = Client::new(net, at);
    let all = RangeRequest { key: "a".into(), range_end: "{".into(), ..Default::default() };
    let stream = client.call(net, "/etcdserverpb.KV/Range", &all);
    run(net, 200);
    client.status(net, stream);
    let found: RangeResponse = client.peer.answers[&stream].message();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.kvs.iter().map(|kv| format!("{}={}", text(&kv.key), text(&kv.value))).collect()
}

fn put(value: &'static str) -> PutRequest {
    PutRequest { key: "k".into(), value: value.into(), ..Default::default() }
}

#[test]
fn cancelled_or_timed_out_write_never_overwrites_a_newer_one() {
    for (how, first) in ALL_WAYS.into_iter().flat_map(|how| [(how, 0), (how, 1)]) {
        let (mut net, leader, followers) = cluster();
        net.pause(leader, 60_000);
        Client::new(&mut net, followers[first]).abandon(&mut net, how, PUT, &put("old"));
        let mut other = Client::new(&mut net, followers[1 - first]);
        let stream = other.call(&mut net, PUT, &put("new"));
        run(&mut net, 5_000);
        assert_eq!(other.status(&mut net, stream), Some("0"));
        assert_eq!(contents(&mut net, other.at), ["k=new"], "{how:?}");
        let revision = other.fixture(&mut net).server.node().applier.mvcc.current_revision();
        assert_eq!(revision, 2, "{how:?}: only one put is applied");
    }
}

#[test]
fn write_abandoned_before_a_leader_is_elected_is_never_applied() {
    for how in ALL_WAYS {
        let mut net = Net::new(3);
        let mut client = Client::new(&mut net, 0);
        client.abandon(&mut net, how, PUT, &put("old"));
        assert_eq!(net.leader(), None);
        run(&mut net, 4_000);
        assert_eq!(contents(&mut net, 0), [""; 0], "{how:?}");
    }
}

#[test]
fn user_add_is_not_proposed_if_its_client_disconnects_during_password_hashing() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let (name, password) = ("u".to_owned(), "old".to_owned());
    let add = AuthUserAddRequest { name, password, ..Default::default() };
    peer.call(&mut fixture, "/etcdserverpb.Auth/UserAdd", &add);
    let hashing = fixture.poll(Queue::Password).expect("a password to hash");
    fixture.server.disconnect(peer.id);
    fixture.settle();
    fixture.perform(hashing);
    assert_eq!(fixture.server.node().pending_proposals(), 0);
}

#[test]
fn reacquired_lock_survives_the_delayed_cleanup_of_a_cancelled_lock_call() {
    for (is_election, first) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let (mut net, leader, followers) = cluster_with_leases();
        let mut x = Client::new(&mut net, followers[first]);
        let mut y = Client::new(&mut net, followers[1 - first]);
        y.acquire(&mut net, is_election, 1);
        run(&mut net, 200);
        let waiting = x.acquire(&mut net, is_election, 2);
        run(&mut net, 200);
        net.pause(leader, 60_000);
        x.cancel(&mut net, waiting);
        y.call(&mut net, "/v3lockpb.Lock/Unlock", &UnlockRequest { key: "l/1".into() });
        let again = y.acquire(&mut net, is_election, 2);
        run(&mut net, 5_000);
        assert_eq!(y.status(&mut net, again), Some("0"));
        let third = y.acquire(&mut net, is_election, 3);
        run(&mut net, 500);
        assert_eq!(y.status(&mut net, third), None, "two clients hold the lock");
        assert_eq!(contents(&mut net, y.at), ["l/2=", "l/3="]);
    }
}

#[test]
fn reacquired_lock_survives_the_retried_cleanup_of_a_cancelled_lock_call() {
    let (mut net, leader, [x, y]) = cluster_with_leases();
    let (mut x, mut y) = (Client::new(&mut net, x), Client::new(&mut net, y));
    y.acquire(&mut net, false, 1);
    run(&mut net, 200);
    let waiting = x.acquire(&mut net, false, 2);
    run(&mut net, 200);
    net.cut(x.at, 800);
    x.cancel(&mut net, waiting);
    y.call(&mut net, "/v3lockpb.Lock/Unlock", &UnlockRequest { key: "l/1".into() });
    let again = y.acquire(&mut net, false, 2);
    run(&mut net, 500);
    assert_eq!(y.status(&mut net, again), Some("0"));
    // In a new term the lost cleanup is sent again.
    let successor = NodeId(y.fixture(&mut net).id);
    net.machines[leader].fixture.server.node_mut().transfer_leadership(successor).unwrap();
    run(&mut net, 2_000);
    assert_eq!(x.fixture(&mut net).server.node().pending_proposals(), 0);
    assert_eq!(contents(&mut net, y.at), ["l/2="]);
}

#[test]
fn mixed_version_cluster_does_not_retry_deleting_an_abandoned_lock_key() {
    for (waits_ms, expected) in [(0, &["l/1=", "l/2="][..]), (2_500, &["l/1="])] {
        let (mut net, leader, [x, y]) = cluster_with_leases();
        Client::new(&mut net, y).acquire(&mut net, false, 1);
        let mut client = Client::new(&mut net, x);
        run(&mut net, 200);
        let waiting = client.acquire(&mut net, false, 2);
        run(&mut net, 200);
        let older = NodeId(net.machines[y].fixture.id);
        client.fixture(&mut net).server.node_mut().note_release(older, true);
        net.pause(leader, 60_000);
        net.cut(x, waits_ms + 100);
        run(&mut net, waits_ms);
        client.cancel(&mut net, waiting);
        run(&mut net, 5_000);
        assert_eq!(contents(&mut net, x), expected, "cancelled after {waits_ms} ms");
    }
}

#[test]
fn lock_stays_held_when_a_duplicate_lock_call_is_cancelled() {
    for steps in 0..12 {
        let (mut net, _, followers) = cluster_with_leases();
        let mut holder = Client::new(&mut net, followers[0]);
        let held = holder.acquire(&mut net, false, 1);
        run(&mut net, 200);
        assert_eq!(holder.status(&mut net, held), Some("0"));
        let mut other = Client::new(&mut net, followers[1]);
        let again = other.acquire(&mut net, false, 1);
        (0..steps).for_each(|_| net.step());
        other.cancel(&mut net, again);
        run(&mut net, 500);
        assert_eq!(contents(&mut net, other.at), ["l/1="], "cancelled after {steps} steps");
    }
}

#[test]
fn cancelling_a_retried_lock_call_deletes_its_lock_key() {
    let (mut net, leader, followers) = cluster_with_leases();
    let mut client = Client::new(&mut net, leader);
    client.acquire(&mut net, false, 1);
    Client::new(&mut net, followers[0]).acquire(&mut net, false, 2);
    run(&mut net, 200);
    net.stop(followers[0], 60_000);
    let again = client.acquire(&mut net, false, 2);
    run(&mut net, 200);
    client.cancel(&mut net, again);
    run(&mut net, 200);
    assert_eq!(contents(&mut net, leader), ["l/1="]);
}

#[test]
fn lock_key_is_deleted_when_both_waiters_that_share_its_lease_are_cancelled() {
    for steps in 0..20 {
        let (mut net, leader, followers) = cluster_with_leases();
        Client::new(&mut net, leader).acquire(&mut net, false, 1);
        let [mut first, mut second] = followers.map(|at| Client::new(&mut net, at));
        let waiting = first.acquire(&mut net, false, 2);
        run(&mut net, 200);
        let again = second.acquire(&mut net, false, 2);
        (0..steps).for_each(|_| net.step());
        second.cancel(&mut net, again);
        run(&mut net, 200);
        first.cancel(&mut net, waiting);
        run(&mut net, 200);
        assert_eq!(contents(&mut net, leader), ["l/1="], "cancelled after {steps} steps");
    }
}

#[test]
fn lock_calls_sharing_a_lease_succeed_within_two_writes_each() {
    let (mut net, leader, _) = cluster_with_leases();
    let mut holder = Client::new(&mut net, leader);
    holder.acquire(&mut net, false, 1);
    let mut waiters: Vec<Client> = (0..30).map(|n| Client::new(&mut net, n % 3)).collect();
    let streams: Vec<u32> = waiters.iter_mut().map(|it| it.acquire(&mut net, false, 2)).collect();
    run(&mut net, 300);
    holder.call(&mut net, "/v3lockpb.Lock/Unlock", &UnlockRequest { key: "l/1".into() });
    run(&mut net, 500);
    for (waiter, stream) in waiters.iter_mut().zip(streams) {
        assert_eq!(waiter.status(&mut net, stream), Some("0"));
    }
    let revision = holder.fixture(&mut net).server.node().applier.mvcc.current_revision();
    assert!(revision <= 3 + 2 * 30, "revision {revision}");
}

#[test]
fn a_candidate_whose_lease_has_ended_is_not_elected() {
    let (mut net, leader, _) = cluster_with_leases();
    let mut client = Client::new(&mut net, leader);
    let [_, second] = [1, 2].map(|lease| client.acquire(&mut net, true, lease));
    for id in [2, 1] {
        run(&mut net, 200);
        client.call(&mut net, "/etcdserverpb.Lease/LeaseRevoke", &LeaseRevokeRequest { id });
    }
    run(&mut net, 200);
    client.status(&mut net, second);
    assert_eq!(client.peer.status(second), (Some("2"), "election: not leader"));
}

#[test]
fn lock_is_released_if_its_request_commits_after_the_client_gave_up() {
    // The second pause is longer than the request timeout.
    for (how, pause_ms) in ALL_WAYS.into_iter().flat_map(|how| [(how, 500), (how, 9_000)]) {
        let (mut net, leader, [stopped, paused]) = cluster_with_leases();
        // The leader keeps its entry: it alone can win the next election.
        net.stop(stopped, 60_000);
        net.pause(paused, pause_ms);
        let request = LockRequest { name: "l".into(), lease: 1 };
        Client::new(&mut net, leader).abandon(&mut net, how, LOCK, &request);
        run(&mut net, pause_ms + 5_000);
        let revision = net.machines[leader].fixture.server.node().applier.mvcc.current_revision();
        assert!(revision > 1, "{how:?} after {pause_ms} ms: the key was never created");
        assert_eq!(contents(&mut net, leader), [""; 0], "{how:?} after {pause_ms} ms");
    }
}

/// Switches on deliberate bugs (mutants) one at a time, and checks that a test of abandoned calls fails for each. Run
/// it with `cargo test --lib mutants`.
#[test]
fn call_cancellation_tests_detect_mutants_with_injected_bugs() {
    let tests: [(Mutant, fn()); 4] = [
        (
            Mutant::CleanupUndoesAcquisition,
            reacquired_lock_survives_the_retried_cleanup_of_a_cancelled_lock_call,
        ),
        (Mutant::AbandonedWriteRepeated, cancelled_or_timed_out_write_never_overwrites_a_newer_one),
        (
            Mutant::AbandonedWriteRepeated,
            write_abandoned_before_a_leader_is_elected_is_never_applied,
        ),
        (
            Mutant::CleanupUndoesAcquisition,
            reacquired_lock_survives_the_delayed_cleanup_of_a_cancelled_lock_call,
        ),
    ];
    for (mutant, test) in tests {
        set(Some(mutant));
        let result = std::panic::catch_unwind(test);
        set(None);
        assert!(result.is_err(), "{mutant:?} is not found");
    }
}
