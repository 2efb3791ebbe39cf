//! Locks and elections as their clients see them.

use super::fixture::{Fixture, Peer};
use crate::grpc;
use crate::h2::{ErrorCode, StreamId};
use crate::membership::Member;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse, request_op,
};
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest,
    ResignRequest,
};
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use crate::rpc::ListenerKind;
use crate::rpc::reads::Read;
use crate::rpc::transport::connection::{Call, Plain, StreamKey};

struct Clients {
    fixture: Fixture,
    peer: Peer,
}

impl Clients {
    /// A ready server with the leases 1 to 3, and a client.
    fn new() -> Clients {
        let mut fixture = Fixture::ready();
        let peer = fixture.connect();
        let mut clients = Clients { fixture, peer };
        for id in 1..=3 {
            let grant = LeaseGrantRequest { id, ttl: 1_000_000 };
            let stream = clients.call("/etcdserverpb.Lease/LeaseGrant", &grant);
            assert_eq!(clients.status(stream), Some("0"));
        }
        clients
    }

    fn settle(&mut self) {
        self.fixture.settle();
        self.peer.take(&mut self.fixture);
    }

    fn call(&mut self, path: &str, message: &impl prost::Message) -> u32 {
        let stream = self.peer.call(&mut self.fixture, path, message);
        self.settle();
        stream
    }

    fn status(&self, stream: u32) -> Option<&str> {
        self.peer.status(stream).0
    }

    fn lock(&mut self, lease: i64) -> u32 {
        self.call("/v3lockpb.Lock/Lock", &LockRequest { name: "l".into(), lease })
    }

    fn key(&self, stream: u32) -> Vec<u8> {
        self.peer.answers[&stream].message::<LockResponse>().key.to_vec()
    }

    fn unlock(&mut self, key: &[u8]) {
        let request = UnlockRequest { key: key.to_vec().into() };
        let stream = self.call("/v3lockpb.Lock/Unlock", &request);
        assert_eq!(self.status(stream), Some("0"));
    }

    /// All keys that start with `a` to `z`.
    fn keys(&mut self) -> Vec<String> {
        let all = RangeRequest { key: "a".into(), range_end: "{".into(), ..Default::default() };
        let stream = self.call("/etcdserverpb.KV/Range", &all);
        let found: RangeResponse = self.peer.answers[&stream].message();
        found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
    }

    fn campaign(&mut self, lease: i64, value: &str) -> u32 {
        let (name, value) = ("e".into(), value.to_owned().into());
        let request = CampaignRequest { name, lease, value };
        self.call("/v3electionpb.Election/Campaign", &request)
    }
}

#[test]
fn lock_is_granted_in_request_order() {
    let mut clients = Clients::new();
    let locks = [1, 2, 3].map(|lease| clients.lock(lease));
    assert_eq!(clients.key(locks[0]), b"l/1");
    assert_eq!(clients.status(locks[1]), None);
    let again = clients.lock(1);
    assert_eq!(clients.key(again), b"l/1", "the holder gets the lock again");
    clients.unlock(b"l/1");
    assert_eq!(clients.key(locks[1]), b"l/2");
    assert_eq!(clients.status(locks[2]), None);
    // Revoking the holder's lease releases the lock.
    let revoke = LeaseRevokeRequest { id: 2 };
    clients.call("/etcdserverpb.Lease/LeaseRevoke", &revoke);
    assert_eq!(clients.key(locks[2]), b"l/3");
}

#[test]
fn cancelled_lock_waiter_is_skipped() {
    let mut clients = Clients::new();
    let first = clients.lock(1);
    let request = LockRequest { name: "l".into(), lease: 2 };
    let fixture = &mut clients.fixture;
    let gone = clients.peer.open(fixture, "/v3lockpb.Lock/Lock", &[(b"grpc-timeout", b"500m")]);
    clients.peer.message(fixture, gone, &request, true);
    clients.settle();
    let last = clients.lock(3);
    assert_eq!(clients.keys(), ["l/1", "l/2", "l/3"]);
    clients.fixture.now_ms += 1_000;
    clients.settle();
    assert_eq!(clients.peer.answers[&gone].reset, Some(ErrorCode::CANCEL.0));
    assert_eq!(clients.keys(), ["l/1", "l/3"]);
    let key = clients.key(first);
    clients.unlock(&key);
    assert_eq!(clients.key(last), b"l/3");
    // A waiter that disconnects is removed too.
    let mut other = clients.fixture.connect();
    other.call(
        &mut clients.fixture,
        "/v3lockpb.Lock/Lock",
        &LockRequest { name: "l".into(), lease: 1 },
    );
    clients.settle();
    assert_eq!(clients.keys(), ["l/1", "l/3"]);
    clients.fixture.server.disconnect(other.id);
    clients.settle();
    assert_eq!(clients.keys(), ["l/3"]);
}

#[test]
fn lock_fails_if_the_waiters_key_was_deleted() {
    let mut clients = Clients::new();
    clients.lock(1);
    let waits = clients.lock(2);
    let delete = DeleteRangeRequest { key: "l/2".into(), ..Default::default() };
    clients.call("/etcdserverpb.KV/DeleteRange", &delete);
    clients.unlock(b"l/1");
    assert_eq!(clients.peer.status(waits), (Some("2"), "mutex: session is expired"));
}

#[test]
fn lock_request_without_a_lease_gets_a_new_lease() {
    let mut clients = Clients::new();
    let lock = clients.lock(0);
    let key = clients.key(lock);
    assert!(key.starts_with(b"l/") && key.len() > 4, "{key:?}");
    let missing = clients.lock(77);
    assert_eq!(clients.peer.status(missing), (Some("2"), "etcdserver: requested lease not found"));
}

#[test]
fn lock_and_observe_calls_fail_when_too_many_linearizable_reads_are_pending() {
    let mut clients = Clients::new();
    clients.lock(1);
    let waits = clients.lock(2);
    let observe = clients.peer.open(&mut clients.fixture, "/v3electionpb.Election/Observe", &[]);
    let request = LeaderRequest { name: "e".into() };
    clients.peer.message(&mut clients.fixture, observe, &request, true);
    let campaign = clients.campaign(3, "one");
    let leader = clients.peer.answers[&campaign].message::<CampaignResponse>().leader;
    // Fill the read queue, under a context that the node never completes.
    let connection = clients.fixture.server.connect(ListenerKind::Http, 0).unwrap();
    let check = StreamKey::new(connection, StreamId(1));
    let call = Call::Plain(Plain::Check(Box::default()));
    clients.fixture.server.connections.get(connection).unwrap().put(check.stream, call);
    let reads = &mut clients.fixture.server.core.reads;
    while reads.push(Read::Http(check, u64::MAX)).is_ok() {}
    reads.ask(|| u64::MAX);
    clients.unlock(b"l/1");
    let resign = clients.call("/v3electionpb.Election/Resign", &ResignRequest { leader });
    assert_eq!(clients.status(resign), Some("0"));
    for stream in [waits, observe] {
        let told = clients.peer.status(stream);
        assert_eq!(told, (Some("2"), "etcdserver: too many requests"));
    }
    assert_eq!(clients.fixture.server.core.locks.count, 0);
    clients.fixture.server.core.reads.reached(u64::MAX);
    assert!(clients.keys().is_empty(), "a failed waiter leaves no key");
}

#[test]
fn timed_out_query_for_the_election_leader_leaks_no_state() {
    let mut fixture = Fixture::unready();
    let mut peer = fixture.connect();
    let path = "/v3electionpb.Election/Leader";
    let stream = peer.open(&mut fixture, path, &[(b"grpc-timeout", b"500m")]);
    peer.message(&mut fixture, stream, &LeaderRequest { name: "e".into() }, true);
    fixture.turn();
    assert_eq!(fixture.server.core.locks.count, 1);
    fixture.now_ms += 600;
    fixture.turn();
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&stream].reset, Some(ErrorCode::CANCEL.0));
    assert_eq!(fixture.server.core.locks.count, 0);
}

#[test]
fn observe_call_reports_each_election_leader() {
    let mut clients = Clients::new();
    let observe = clients.peer.open(&mut clients.fixture, "/v3electionpb.Election/Observe", &[]);
    let request = LeaderRequest { name: "e".into() };
    clients.peer.message(&mut clients.fixture, observe, &request, true);
    clients.settle();
    assert!(clients.peer.answers[&observe].data.is_empty(), "there is no leader");

    let first = clients.campaign(1, "one");
    let second = clients.campaign(2, "two");
    assert_eq!(clients.status(second), None);
    let leader: CampaignResponse = clients.peer.answers[&first].message();
    let leader = leader.leader.unwrap();
    assert_eq!((&leader.key[..], leader.lease), (&b"e/1"[..], 1));

    let proclaim = ProclaimRequest { leader: Some(leader.clone()), value: "uno".into() };
    let stream = clients.call("/v3electionpb.Election/Proclaim", &proclaim);
    assert_eq!(clients.status(stream), Some("0"));
    let stream = clients.call("/v3electionpb.Election/Leader", &request);
    let found: LeaderResponse = clients.peer.answers[&stream].message();
    assert_eq!(&found.kv.unwrap().value[..], b"uno");

    let resign = ResignRequest { leader: Some(leader) };
    clients.call("/v3electionpb.Election/Resign", &resign);
    assert_eq!(clients.status(second), Some("0"));
    let stream = clients.call("/v3electionpb.Election/Proclaim", &proclaim);
    assert_eq!(clients.peer.status(stream), (Some("2"), "election: not leader"));
    clients.settle();

    let mut decoder = grpc::Decoder::new(1 << 20);
    decoder.push(clients.peer.answers[&observe].data.clone().into());
    let mut seen = Vec::new();
    while let Some(message) = decoder.next_message().unwrap() {
        let response: LeaderResponse = prost::Message::decode(message).unwrap();
        seen.push(String::from_utf8_lossy(&response.kv.unwrap().value).into_owned());
    }
    assert_eq!(seen, ["one", "uno", "two"]);
    let stream = clients.call("/v3electionpb.Election/Leader", &LeaderRequest { name: "x".into() });
    assert_eq!(clients.peer.status(stream), (Some("2"), "election: no leader"));
}

/// All messages of a stream of LeaderResponses.
fn leaders(peer: &Peer, stream: u32) -> Vec<LeaderResponse> {
    peer.answers.get(&stream).map_or_else(Vec::new, |answer| answer.messages())
}

#[test]
fn other_watches_survive_when_compaction_overtakes_an_election_observer() {
    let mut clients = Clients::new();
    let campaign = clients.campaign(1, "one");
    let leader = clients.peer.answers[&campaign].message::<CampaignResponse>().leader;
    let fixture = &mut clients.fixture;
    let mut observer = fixture.connect();
    let request = LeaderRequest { name: "e".into() };
    let observe = observer.call(fixture, "/v3electionpb.Election/Observe", &request);
    fixture.settle();
    // The observer does not read while 4 MB of updates pile up.
    for n in 0..40 {
        let value = vec![b'a' + n % 26; 100_000].into();
        let proclaim = ProclaimRequest { leader: leader.clone(), value };
        let stream = clients.call("/v3electionpb.Election/Proclaim", &proclaim);
        assert_eq!(clients.status(stream), Some("0"));
    }
    let revision = clients.fixture.server.node().applier.mvcc.current_revision();
    let compact = CompactionRequest { revision, physical: true };
    let stream = clients.call("/etcdserverpb.KV/Compact", &compact);
    assert_eq!(clients.status(stream), Some("0"));
    // The observer resumes reading. Its next events were compacted, which cancels its watcher.
    let (fixture, hub) =
        (&mut clients.fixture, |fixture: &Fixture| fixture.server.core.watch.hub.len());
    assert_eq!(hub(fixture), 1);
    observer.grant(fixture, observe, 64 << 20);
    for _ in 0..1_000 {
        if hub(fixture) == 0 {
            break;
        }
        observer.take(fixture);
        fixture.turn();
    }
    assert_eq!(hub(fixture), 0, "its watcher has not ended");
    // Another client's watcher gets the slot of the ended one.
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut other = fixture.connect();
    let watch = other.open(fixture, "/etcdserverpb.Watch/Watch", &[]);
    other.message(fixture, watch, &create, false);
    fixture.server.disconnect(observer.id);
    assert_eq!(hub(fixture), 1);
    let put = PutRequest { key: "k".into(), ..Default::default() };
    clients.call("/etcdserverpb.KV/Put", &put);
    other.take(&mut clients.fixture);
    let heard: Vec<WatchResponse> = other.answers[&watch].messages();
    assert_eq!(heard.iter().map(|response| response.events.len()).sum::<usize>(), 1);
}

#[test]
fn slow_election_observer_gets_the_current_leader_after_a_compaction() {
    let mut clients = Clients::new();
    let campaign = clients.campaign(1, "one");
    let leader = clients.peer.answers[&campaign].message::<CampaignResponse>().leader;
    let mut observer = clients.fixture.connect();
    let request = LeaderRequest { name: "e".into() };
    let observe = observer.call(&mut clients.fixture, "/v3electionpb.Election/Observe", &request);
    for n in 0..40 {
        let value = vec![b'a' + n % 26; 100_000].into();
        let proclaim = ProclaimRequest { leader: leader.clone(), value };
        clients.call("/v3electionpb.Election/Proclaim", &proclaim);
    }
    let proclaim = ProclaimRequest { leader, value: "last".into() };
    clients.call("/v3electionpb.Election/Proclaim", &proclaim);
    let revision = clients.fixture.server.node().applier.mvcc.current_revision();
    let compact = CompactionRequest { revision, physical: true };
    clients.call("/etcdserverpb.KV/Compact", &compact);
    observer.grant(&mut clients.fixture, observe, 64 << 20);
    for _ in 0..4 {
        observer.take(&mut clients.fixture);
        clients.fixture.settle();
    }
    observer.take(&mut clients.fixture);
    let told = leaders(&observer, observe).pop().and_then(|last| last.kv);
    assert_eq!(told.map(|kv| kv.value).as_deref(), Some(&b"last"[..]));
}

#[test]
fn locks_and_elections_work_with_thousands_of_keys() {
    let mut clients = Clients::new();
    clients.peer.grant(&mut clients.fixture, 0, 64 << 20);
    // Create many older keys below the same names.
    for name in ["l", "e"] {
        for thousand in 0..12 {
            let put = |n| {
                let key = format!("{name}/x{:05}", thousand * 1_000 + n).into();
                let put = PutRequest { key, value: "old".into(), ..Default::default() };
                RequestOp { request: Some(request_op::Request::RequestPut(put)) }
            };
            let success = (0..1_000).map(put).collect();
            let txn = TxnRequest { success, ..Default::default() };
            let stream = clients.call("/etcdserverpb.KV/Txn", &txn);
            assert_eq!(clients.status(stream), Some("0"));
        }
    }
    let request = LeaderRequest { name: "e".into() };
    let observe =
        clients.peer.call(&mut clients.fixture, "/v3electionpb.Election/Observe", &request);
    let lock = clients.lock(1);
    let campaign = clients.campaign(2, "new");
    clients.settle();
    let oldest = leaders(&clients.peer, observe).pop().and_then(|last| last.kv);
    assert_eq!(oldest.map(|kv| kv.key).as_deref(), Some(&b"e/x00000"[..]));
    let stream = clients.call("/v3electionpb.Election/Leader", &request);
    clients.settle();
    let found: LeaderResponse = clients.peer.answers[&stream].message();
    assert_eq!(found.kv.map(|kv| kv.key).as_deref(), Some(&b"e/x00000"[..]));
    assert_eq!((clients.status(lock), clients.status(campaign)), (None, None));
    for name in ["l", "e"] {
        let (key, range_end) = (format!("{name}/x").into(), format!("{name}/y").into());
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        clients.call("/etcdserverpb.KV/DeleteRange", &delete);
        clients.settle();
    }
    assert_eq!(clients.key(lock), b"l/1");
    assert_eq!(clients.status(campaign), Some("0"));
    let last = leaders(&clients.peer, observe).pop().and_then(|last| last.kv);
    assert_eq!(last.map(|kv| kv.value).as_deref(), Some(&b"new"[..]));
    assert_eq!(clients.fixture.server.core.watch.hub.len(), 1, "the observer's");
}

#[test]
fn election_value_may_have_the_maximum_request_size() {
    let mut fixture = Fixture::member(1, [Member { id: 1, ..Default::default() }]);
    while !fixture.server.is_ready() {
        fixture.settle();
    }
    let mut peer = fixture.connect();
    let value: bytes::Bytes = vec![b'v'; 1_200_000].into();
    let put = PutRequest { key: "e/5".into(), value: value.clone(), ..Default::default() };
    let put = peer.call(&mut fixture, "/etcdserverpb.KV/Put", &put);
    fixture.settle();
    let request = LeaderRequest { name: "e".into() };
    let observe = peer.call(&mut fixture, "/v3electionpb.Election/Observe", &request);
    let leader = peer.call(&mut fixture, "/v3electionpb.Election/Leader", &request);
    let lock = LockRequest { name: "e".into(), lease: 0 };
    let lock = peer.call(&mut fixture, "/v3lockpb.Lock/Lock", &lock);
    fixture.settle();
    for stream in [observe, leader] {
        peer.grant(&mut fixture, stream, 8 << 20);
    }
    peer.take(&mut fixture);
    assert_eq!(peer.status(put).0, Some("0"));
    for stream in [observe, leader] {
        let told = leaders(&peer, stream).pop().and_then(|last| last.kv);
        assert!(told.is_some_and(|kv| kv.value == value), "{:?}", peer.status(stream));
    }
    assert_eq!(peer.status(lock), (None, ""), "it waits for the older key");
}
