//! Progress notifications that follow a read of the watched prefix.

use super::fixture::{Fixture, Peer};
use super::trio::Trio;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_request::RequestUnion;

struct World {
    fixture: Fixture,
    peer: Peer,
}

/// Creates a watcher of `/a/`, and requests progress if `asks`.
fn watch_requests(asks: bool) -> impl Iterator<Item = pb::WatchRequest> {
    let (key, range_end) = ("/a/".into(), "/a0".into());
    let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
    let progress = asks.then_some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    let all = [RequestUnion::CreateRequest(create)].into_iter().chain(progress);
    all.map(|request| pb::WatchRequest { request_union: Some(request) })
}

/// The revision and the number of events of each new response.
fn take_responses(peer: &mut Peer, stream: u32) -> Vec<(i64, usize)> {
    let answer = peer.answers.get_mut(&stream).expect("a response");
    let responses = answer.messages::<pb::WatchResponse>();
    answer.data.clear();
    responses.into_iter().map(|it| (it.header.unwrap().revision, it.events.len())).collect()
}

impl World {
    fn new() -> World {
        let mut fixture = Fixture::ready();
        let mut peer = fixture.connect();
        peer.grant(&mut fixture, 0, 1 << 26);
        World { fixture, peer }
    }

    /// Opens a stream that watches `/a/`.
    fn watch(&mut self, asks: bool) -> u32 {
        let stream = self.peer.open(&mut self.fixture, "/etcdserverpb.Watch/Watch", &[]);
        for request in watch_requests(asks) {
            self.peer.message(&mut self.fixture, stream, &request, false);
        }
        self.fixture.settle();
        self.take(stream);
        stream
    }

    fn put(&mut self, key: &'static str) {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        self.peer.call(&mut self.fixture, "/etcdserverpb.KV/Put", &put);
        self.fixture.settle();
    }

    fn read(&mut self, key: &'static str, limit: i64) {
        let range =
            pb::RangeRequest { key: key.into(), limit, serializable: true, ..Default::default() };
        self.peer.call(&mut self.fixture, "/etcdserverpb.KV/Range", &range);
        self.fixture.turn();
    }

    fn take(&mut self, stream: u32) -> Vec<(i64, usize)> {
        self.peer.take(&mut self.fixture);
        take_responses(&mut self.peer, stream)
    }
}

#[test]
fn read_of_a_prefix_notifies_only_streams_that_have_recently_asked() {
    let mut world = World::new();
    let [asking, silent] = [true, false].map(|asks| world.watch(asks));
    world.put("/a/1");
    world.put("/b/1");
    world.read("/b", 1);
    world.read("/a", 0);
    assert_eq!(world.take(asking), [(2, 1)]);
    ["/a", "/a/"].into_iter().for_each(|key| world.read(key, 1));
    assert_eq!([asking, silent].map(|it| world.take(it)), [[(3, 0)], [(2, 1)]]);
    world.fixture.now_ms += 10_000;
    world.put("/b/1");
    world.read("/a", 1);
    assert_eq!(world.take(asking), []);
}

#[test]
fn early_progress_names_each_watcher_of_the_stream() {
    let mut world = World::new();
    let stream = world.watch(true);
    watch_requests(false).for_each(|it| world.peer.message(&mut world.fixture, stream, &it, false));
    world.put("/b/1");
    world.take(stream);
    world.read("/a", 1);
    world.peer.take(&mut world.fixture);
    let responses = world.peer.answers[&stream].messages::<pb::WatchResponse>();
    assert_eq!(Vec::from_iter(responses.iter().map(|it| it.watch_id)), [0, 1]);
}

#[test]
fn early_progress_can_be_turned_off() {
    let mut world = World::new();
    world.fixture.server.disable_early_progress();
    let stream = world.watch(true);
    world.put("/b/1");
    world.read("/a", 1);
    assert_eq!(world.take(stream), []);
}

#[test]
fn early_progress_has_a_limited_rate_and_reaches_all_streams() {
    let mut world = World::new();
    let streams = Vec::from_iter((0..300).map(|_| world.watch(true)));
    world.put("/b/1");
    (0..5).for_each(|_| world.read("/a", 1));
    let first: usize = streams.iter().map(|it| world.take(*it).len()).sum();
    assert!((50..100).contains(&first), "{first}");
    (0..20).for_each(|_| world.fixture.settle());
    let later: usize = streams.iter().map(|it| world.take(*it).len()).sum();
    assert_eq!(first + later, streams.len());
    assert_eq!(world.fixture.server.core.watch.early.next_deadline_ms(0), u64::MAX);
}

#[test]
fn read_at_another_member_notifies_once_its_revision_is_applied() {
    let mut trio = Trio::new(true);
    let (reader, watcher) = (trio.leader, trio.follower);
    let stream = trio.open(watcher, "Watch/Watch", "");
    watch_requests(true).for_each(|it| trio.send(watcher, stream, &it, false));
    trio.pass(50);
    take_responses(&mut trio.clients[watcher], stream);
    // Returns the responses, and the number of messages that the read has caused between the members.
    let put_and_read = |trio: &mut Trio, written: &'static str, read: &'static str| {
        trio.ok(
            reader,
            "KV/Put",
            "",
            &pb::PutRequest { key: written.into(), ..Default::default() },
        );
        let before = trio.extra_messages;
        let range = pb::RangeRequest { key: read.into(), limit: 1, ..Default::default() };
        (0..2).for_each(|_| _ = trio.ok(reader, "KV/Range", "", &range));
        (take_responses(&mut trio.clients[watcher], stream), trio.extra_messages - before)
    };
    assert_eq!(put_and_read(&mut trio, "/b/1", "/b"), (vec![], 0));
    assert_eq!(put_and_read(&mut trio, "/b/1", "/a"), (vec![(3, 0)], 1));
    trio.lags = true;
    put_and_read(&mut trio, "/a/1", "/b");
    assert_eq!(put_and_read(&mut trio, "/b/1", "/a"), (vec![], 1));
    trio.lags = false;
    trio.pass(1_000);
    assert_eq!(take_responses(&mut trio.clients[watcher], stream), [(4, 1), (5, 0)]);
    trio.pass(10_000);
    assert_eq!(put_and_read(&mut trio, "/b/1", "/a"), (vec![], 0));
}
