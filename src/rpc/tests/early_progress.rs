//! Progress notifications that follow a read of the watched prefix.

use super::fixture::{Fixture, Peer};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_request::RequestUnion;

struct World {
    fixture: Fixture,
    peer: Peer,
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
        let create = pb::WatchCreateRequest {
            key: "/a/".into(),
            range_end: "/a0".into(),
            ..Default::default()
        };
        let progress = asks.then_some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        for request in [RequestUnion::CreateRequest(create)].into_iter().chain(progress) {
            let request = pb::WatchRequest { request_union: Some(request) };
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

    /// The revision and the number of events of each new response.
    fn take(&mut self, stream: u32) -> Vec<(i64, usize)> {
        self.peer.take(&mut self.fixture);
        let answer = self.peer.answers.get_mut(&stream).expect("a response");
        let responses = answer.messages::<pb::WatchResponse>();
        answer.data.clear();
        responses.into_iter().map(|it| (it.header.unwrap().revision, it.events.len())).collect()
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
    assert!(world.fixture.server.core.watch.early.is_idle());
}
