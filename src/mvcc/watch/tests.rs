//! Checks that the hub sends each watcher exactly the events that the history contains for it.

use seeded::Random;
use std::collections::{BTreeMap, HashSet};

use prost::Message;

use super::*;
use crate::mvcc::tests::fixture::Fixture;
use crate::mvcc::{MvccError, Progress};
use crate::proto::etcdserverpb::WatchResponse;
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};

/// The responses that one watcher received, each with its header revision.
type Sent = Vec<(i64, Vec<Event>)>;

/// A watch response that waits in the test's simulated stream, and does not count as received yet. It is either too
/// large to encode at once, or queued behind such a response.
enum Held {
    Events(Vec<Event>),
    Long(LongEvents),
}

/// A test implementation of `Sink` that records the watch responses. A test can block its streams to simulate slow
/// clients.
#[derive(Default)]
struct Recorder {
    blocked: HashSet<u64>,
    /// Whether one response blocks its stream.
    is_narrow: bool,
    /// The responses that wait on each stream, as (watch ID, revision, events). The first is too large to encode at
    /// once, and the others are queued behind it.
    held: BTreeMap<u64, Vec<(i64, i64, Held)>>,
    long_total: usize,
    /// Jobs for reading unsynced watchers' missed events, which the test runs later to simulate another thread. `None`
    /// means that the test declines all such jobs. Finished jobs move to `read`.
    ordered: Option<Vec<Backlog>>,
    read: Vec<Backlog>,
    /// Responses by stream and watch id.
    sent: BTreeMap<(u64, i64), Sent>,
    compacted: BTreeMap<(u64, i64), i64>,
}

impl Sink<u64> for Recorder {
    fn ready(&mut self, stream: u64) -> bool {
        !self.blocked.contains(&stream) && !self.held.contains_key(&stream)
    }

    fn events(&mut self, to: Recipient<u64>, revision: i64, events: &[&[u8]]) {
        let Recipient { stream, id, .. } = to;
        let is_small =
            events.iter().map(|event| event.len()).sum::<usize>() <= catch_up::SMALL_BYTES;
        assert!(
            is_small || !self.blocked.contains(&stream),
            "a large response was sent to a blocked stream"
        );
        let response = WatchResponse::decode(&events.concat()[..]).unwrap();
        assert_eq!(response.events.len(), events.len());
        self.blocked.extend(self.is_narrow.then_some(stream));
        match self.held.get_mut(&stream) {
            Some(held) => held.push((id, revision, Held::Events(response.events))),
            None => self.sent.entry((stream, id)).or_default().push((revision, response.events)),
        }
    }

    fn long_events(&mut self, to: Recipient<u64>, revision: i64, _: bool, events: LongEvents) {
        let Recipient { stream, id, .. } = to;
        assert!(self.ready(stream), "an oversized response was sent to a stream that is not ready");
        self.long_total += 1;
        self.held.insert(stream, vec![(id, revision, Held::Long(events))]);
    }

    fn read_elsewhere(&mut self, _: u64, order: &dyn Fn() -> Backlog) -> bool {
        self.ordered.as_mut().map(|ordered| ordered.push(order())).is_some()
    }

    fn compacted(&mut self, to: Recipient<u64>, compact_revision: i64) {
        self.compacted.insert((to.stream, to.id), compact_revision);
    }
}

/// The watch event that the test expects for a put or delete, recorded when the test made that change.
struct Recorded {
    revision: i64,
    event: Event,
}

fn wanted(new: &NewWatcher<u64>, first: i64, recorded: &Recorded) -> bool {
    let kv = recorded.event.kv.as_ref().unwrap();
    let delete = recorded.event.r#type() == EventType::Delete;
    let filtered = if delete { new.no_delete } else { new.no_put };
    recorded.revision >= first && !filtered && new.range.contains(&kv.key)
}

struct Bench {
    fixture: Fixture,
    hub: WatchHub<u64>,
    sink: Recorder,
    random: Random,
    history: Vec<Recorded>,
    /// The watchers by (stream, watch ID): each one's handle, its parameters, and the first revision that it should
    /// receive.
    watchers: BTreeMap<(u64, i64), (WatcherSlot, NewWatcher<u64>, i64)>,
    next_id: i64,
}

const KEYS: [&str; 6] = ["a", "a\0", "ab", "b", "ba", "c"];

impl Limits {
    /// Returns random, very small work limits, so that a delivery that usually takes one call takes many.
    fn tiny(random: &mut Random) -> Limits {
        let mut up_to = |most: u64| 1 + random.below(most) as usize;
        Limits {
            work: up_to(40),
            sent_bytes: up_to(3_000),
            late_calls: up_to(20),
            buffer_bytes: [up_to(800), 8 << 20][up_to(2) - 1],
            round_bytes: up_to(2_000),
            checks: up_to(4),
            read_bytes: up_to(400),
            response_bytes: [up_to(300), 4 << 20][up_to(2) - 1],
            pairs_at_once: up_to(10),
            pairs: [up_to(20), 1_000][up_to(2) - 1],
            revisions: up_to(5) as u32,
            scans: up_to(3),
            members: up_to(4),
            far_revisions: up_to(4) as i64,
            crowd: up_to(8),
        }
    }
}

impl Bench {
    fn new(seed: u64) -> Bench {
        let fixture = Fixture::new();
        let hub = WatchHub::new(fixture.mvcc.current_revision());
        Bench {
            fixture,
            hub,
            sink: Recorder::default(),
            random: Random::new(seed),
            history: Vec::new(),
            watchers: BTreeMap::new(),
            next_id: 0,
        }
    }

    /// Deletes a key range in one revision.
    fn delete_some(&mut self) {
        let (from, to) = [("a", "b"), ("a", "c"), ("ab", "d")][self.random.below(3) as usize];
        let range = KeyRange::new(from.into(), to.into());
        let keys = KEYS.into_iter().filter(|key| range.contains(key.as_bytes()));
        let gone: Vec<KeyValue> = keys.filter_map(|key| self.fixture.get(key)).collect();
        if gone.is_empty() {
            return;
        }
        let revision = self.fixture.delete(from, to);
        for before in gone {
            let key = before.key.clone();
            let kv = KeyValue { key, mod_revision: revision, ..Default::default() };
            self.note(revision, EventType::Delete, kv, Some(before));
        }
    }

    /// Keeps delivering events until every watcher has received all of its events.
    fn feed_all(&mut self) {
        let current = self.fixture.mvcc.current_revision();
        while self.hub.unsynced() > 0 || self.hub.notified() < current {
            self.feed();
        }
    }

    fn write(&mut self) {
        let key = KEYS[self.random.below(6) as usize];
        let before = self.fixture.get(key);
        if self.random.one_in(4) {
            if before.is_none() {
                return;
            }
            let revision = self.fixture.delete(key, "");
            let kv = KeyValue {
                key: key.as_bytes().to_vec().into(),
                mod_revision: revision,
                ..Default::default()
            };
            self.note(revision, EventType::Delete, kv, before);
        } else {
            let revision = self.fixture.put(key, &format!("v{}", self.history.len()));
            let kv = self.fixture.get(key).unwrap();
            self.note(revision, EventType::Put, kv, before);
        }
    }

    fn note(&mut self, revision: i64, kind: EventType, kv: KeyValue, prev_kv: Option<KeyValue>) {
        let event = Event { r#type: kind as i32, kv: Some(kv), prev_kv };
        self.history.push(Recorded { revision, event });
    }

    fn watch(&mut self) {
        let current = self.fixture.mvcc.current_revision();
        let (key, end) =
            [("a", ""), ("a", "b"), ("a", "\0"), ("a\0", "bb"), ("b", "c"), ("\0", "\0")]
                [self.random.below(6) as usize];
        let start_revision = match self.random.below(4) {
            0 => 0,
            1 => current + 1 + self.random.below(4) as i64,
            _ => 1 + self.random.below(current as u64) as i64,
        };
        let new = NewWatcher {
            stream: self.random.below(3),
            id: self.next_id,
            range: KeyRange::new(key.as_bytes().into(), end.as_bytes().into()),
            start_revision,
            no_put: self.random.one_in(6),
            no_delete: self.random.one_in(6),
            prev_kv: self.random.one_in(2),
            fragment: false,
        };
        self.next_id += 1;
        let first = if start_revision == 0 { current + 1 } else { start_revision };
        let slot = self.hub.create(new.clone(), current);
        self.watchers.insert((new.stream, new.id), (slot, new, first));
    }

    fn feed(&mut self) {
        let reader = self.fixture.mvcc.reader(self.fixture.store.view());
        self.hub.notify(reader, &mut self.sink).unwrap();
        for backlog in std::mem::take(&mut self.sink.read) {
            self.hub.take_back(backlog, &mut self.sink);
        }
        self.hub.catch_up(reader, &mut self.sink).unwrap();
        for mut backlog in self.sink.ordered.iter_mut().flat_map(std::mem::take) {
            backlog.read(reader).unwrap();
            self.sink.read.push(backlog);
        }
        self.fixture.mvcc.offered = self.hub.notified();
        self.end_long_responses();
        let gone = std::mem::take(&mut self.sink.compacted);
        for (name, compact_revision) in gone {
            let (_, _, first) = self.watchers.remove(&name).expect("it was there");
            assert!(compact_revision > first, "compacted at {compact_revision}, wanted {first}");
            self.sink.sent.remove(&name);
        }
    }

    /// Encodes, in small steps, the watch responses that were too large to encode at once. Then delivers the responses
    /// that were queued behind them.
    fn end_long_responses(&mut self) {
        for (stream, held) in std::mem::take(&mut self.sink.held) {
            for (id, revision, held) in held {
                let events = match held {
                    Held::Events(events) => events,
                    Held::Long(mut long) => {
                        let reader = self.fixture.mvcc.reader(self.fixture.store.view());
                        let len = loop {
                            if let Some(len) = long.measure(&reader, 3).unwrap() {
                                break len;
                            }
                        };
                        let mut bytes = Vec::new();
                        while !long.write(&reader, 2, 100, &mut bytes).unwrap() {}
                        assert_eq!(bytes.len() as u64, len);
                        WatchResponse::decode(&bytes[..]).unwrap().events
                    }
                };
                self.sink.sent.entry((stream, id)).or_default().push((revision, events));
            }
        }
    }

    fn check_sent(&self, finished: bool) {
        for (name, (slot, new, first)) in &self.watchers {
            let sent = self.sink.sent.get(name).map_or(&[][..], |sent| sent);
            let mut expected = self.history.iter().filter(|recorded| wanted(new, *first, recorded));
            let mut previous_revision = 0;
            for (header_revision, events) in sent {
                assert!(!events.is_empty() && *header_revision > previous_revision, "{name:?}");
                previous_revision = *header_revision;
                for event in events {
                    let recorded = expected.next().expect("no event is made up");
                    assert_eq!(event.kv, recorded.event.kv, "{name:?}");
                    assert_eq!(event.r#type, recorded.event.r#type, "{name:?}");
                    if new.prev_kv && event.prev_kv.is_some() {
                        assert_eq!(event.prev_kv, recorded.event.prev_kv, "{name:?}");
                    }
                    assert!(new.prev_kv || event.prev_kv.is_none(), "{name:?}");
                    assert!(
                        recorded.revision <= *header_revision,
                        "an event is ahead of the header revision"
                    );
                }
                // The header revision acts as a bookmark: no event at or below it may follow.
                let next = expected.clone().next();
                assert!(
                    next.is_none_or(|recorded| recorded.revision > *header_revision),
                    "{name:?}"
                );
            }
            if self.hub.all_synced([*slot]) || finished {
                let missed = expected.find(|recorded| recorded.revision <= self.hub.notified());
                assert!(missed.is_none(), "{name:?} missed something");
            }
        }
    }
}

#[test]
fn events_arrive_once_and_in_order_under_backpressure() {
    let (mut parts, mut long, mut backlogs) = (0, 0, 0);
    for seed in 0..200 {
        let mut bench = Bench::new(seed);
        bench.sink.ordered = (seed >= 100).then(Vec::new);
        if seed % 3 > 0 {
            bench.hub.limits = Limits::tiny(&mut bench.random);
        }
        for _ in 0..400 {
            match bench.random.below(12) {
                0 => bench.watch(),
                1 if bench.random.one_in(3) => {
                    let names: Vec<_> = bench.watchers.keys().copied().collect();
                    if let Some(name) = names.get(bench.random.below(16) as usize) {
                        let (slot, ..) = bench.watchers.remove(name).unwrap();
                        bench.hub.cancel(slot);
                        bench.sink.sent.remove(name);
                    }
                }
                2 => {
                    let stream = bench.random.below(3);
                    if !bench.sink.blocked.remove(&stream) {
                        bench.sink.blocked.insert(stream);
                    }
                }
                3 if bench.random.one_in(8) => {
                    let current = bench.fixture.mvcc.current_revision();
                    let revision = 1 + bench.random.below(current as u64) as i64;
                    if bench.fixture.mvcc.compact_revision() < revision {
                        // The compaction removes nothing until all watchers have been offered it.
                        bench.fixture.compact(revision).unwrap();
                        bench.feed();
                        while bench.fixture.mvcc.compact_step(&mut bench.fixture.store, 3).unwrap()
                            == Progress::More
                        {
                            bench.feed();
                        }
                    }
                }
                4 | 5 => {
                    bench.feed();
                    bench.check_sent(false);
                    backlogs += bench.sink.read.len();
                    parts += u32::from(bench.hub.live.partial_revision().is_some());
                }
                6 => bench.delete_some(),
                _ => bench.write(),
            }
        }
        bench.sink.blocked.clear();
        bench.feed_all();
        bench.check_sent(true);
        long += bench.sink.long_total;
    }
    assert!(parts > 100, "revisions that were offered in several calls: {parts}");
    assert!(backlogs > 100, "responses that another thread has read: {backlogs}");
    assert!(long > 100, "oversized responses: {long}");
}

fn watch_of(id: i64, key: &'static str, start_revision: i64) -> NewWatcher<u64> {
    NewWatcher {
        stream: 0,
        id,
        range: KeyRange::new(key.into(), "".into()),
        start_revision,
        no_put: false,
        no_delete: false,
        prev_kv: false,
        fragment: false,
    }
}

#[test]
fn stream_that_is_not_ready_gets_small_responses_unless_the_call_is_strict() {
    for (is_strict, responses) in [(false, 3), (true, 1)] {
        let mut bench = Bench::new(5);
        let revision = bench.fixture.put("a", "1");
        (bench.hub, bench.sink.is_narrow, bench.sink.ordered) =
            (WatchHub::new(revision), true, None);
        (1..=3).for_each(|id| _ = bench.hub.create(watch_of(id, "a", revision), revision));
        bench.hub.catch_up_with(bench.fixture.reader(), &mut bench.sink, is_strict).unwrap();
        assert_eq!(bench.sink.sent.len(), responses);
        (bench.sink.is_narrow, bench.sink.blocked) = (false, HashSet::new());
        while bench.hub.catch_up(bench.fixture.reader(), &mut bench.sink).unwrap() {}
        assert_eq!(Vec::from_iter(bench.sink.sent.values().map(Vec::len)), [1; 3]);
    }
}

#[test]
fn handle_of_a_cancelled_watcher_does_not_affect_a_new_watcher() {
    let mut bench = Bench::new(5);
    bench.fixture.put("a", "1");
    let compacted = bench.fixture.put("a", "2");
    let gone = bench.hub.create(watch_of(1, "a", 1), compacted);
    bench.fixture.compact_fully(compacted);
    let reader = bench.fixture.mvcc.reader(bench.fixture.store.view());
    bench.hub.notify(reader, &mut bench.sink).unwrap();
    bench.hub.catch_up(reader, &mut bench.sink).unwrap();
    assert_eq!(bench.sink.compacted, BTreeMap::from([((0, 1), compacted)]));
    let next = bench.hub.create(watch_of(2, "a", 0), compacted);
    assert_eq!(gone.index, next.index, "the index is reused");
    bench.hub.cancel(gone);
    assert_eq!(bench.hub.len(), 1);
    assert!(!bench.hub.all_synced([gone]) && !bench.hub.was_quiet(gone));
    assert!(bench.hub.all_synced([next]) && bench.hub.was_quiet(next));
}

#[test]
fn large_revision_is_delivered_completely_over_several_calls() {
    let mut bench = Bench::new(6);
    bench.hub.limits = Limits { work: 50, sent_bytes: 1_500, pairs_at_once: 10, ..LIMITS };
    KEYS.into_iter().for_each(|key| _ = bench.fixture.put(key, "x"));
    let current = bench.fixture.mvcc.current_revision();
    bench.hub = WatchHub { limits: bench.hub.limits, ..WatchHub::new(current) };
    for id in 0..60 {
        bench.hub.create(watch_of(id, KEYS[id as usize % 6], 0), current);
    }
    let deleted = bench.fixture.delete("a", "d");
    let mut calls = 0;
    while bench.hub.notified() < deleted {
        let reader = bench.fixture.mvcc.reader(bench.fixture.store.view());
        bench.hub.notify(reader, &mut bench.sink).unwrap();
        assert!(
            bench.hub.catch_up(reader, &mut bench.sink).unwrap()
                == (bench.hub.notified() < deleted)
        );
        calls += 1;
    }
    assert!(calls > 10, "{calls}");
    assert_eq!(bench.hub.unsynced(), 0);
    assert_eq!(bench.sink.sent.len(), 60);
    for sent in bench.sink.sent.values() {
        assert_eq!(
            sent.iter()
                .map(|(header_revision, events)| (*header_revision, events.len()))
                .collect::<Vec<_>>(),
            [(deleted, 1)]
        );
    }
}

#[test]
fn fan_out_of_one_user_delays_no_event_of_another() {
    let mut bench = Bench::new(8);
    bench.hub.limits = Limits { sent_bytes: 5_000, round_bytes: 20_000, ..LIMITS };
    for id in 0..=500 {
        let slot = bench.hub.create(NewWatcher { stream: id, ..watch_of(1, "a", 0) }, 1);
        bench.hub.set_owner(slot, Owner { user: u16::from(id == 250), connection: id as u16 });
    }
    let idle = bench.hub.create(NewWatcher { stream: 600, ..watch_of(1, "b", 0) }, 1);
    let heard = |bench: &Bench, stream| -> usize {
        bench.sink.sent.get(&(stream, 1)).into_iter().flatten().map(|it| it.1.len()).sum()
    };
    for writes in 1..=100 {
        bench.fixture.put("a", "x");
        bench.feed();
        assert!(heard(&bench, 250) + LIMITS.late_calls + 1 >= writes, "{writes}");
        assert!(bench.hub.all_synced([idle]), "a progress request gets no response");
    }
    assert!(bench.hub.unsynced() > 0);
    // A watcher that begins in the past does not wait for the others either.
    let current = bench.fixture.mvcc.current_revision();
    bench.hub.create(NewWatcher { stream: 501, ..watch_of(1, "a", current - 9) }, current);
    (0..20).for_each(|_| bench.feed());
    assert_eq!(heard(&bench, 501), 10);
    bench.feed_all();
    assert!((0..=500).all(|stream| heard(&bench, stream) == 100));
}

#[test]
fn huge_revision_is_sent_in_one_response_without_being_buffered() {
    let mut bench = Bench::new(9);
    (0..2_000).for_each(|n| _ = bench.fixture.put(&format!("k{n:04}"), "x"));
    let current = bench.fixture.mvcc.current_revision();
    let limits = Limits { work: 200, buffer_bytes: 10_000, ..LIMITS };
    bench.hub = WatchHub { limits, ..WatchHub::new(current) };
    for (id, (key, end)) in (1..).zip([("k", "l"), ("k05", "k15"), ("k1999", "l")]) {
        let range = KeyRange::new(key.into(), end.into());
        bench.hub.create(NewWatcher { range, stream: id as u64, ..watch_of(id, "", 0) }, current);
    }
    bench.fixture.delete("k", "l");
    // A compaction cancels none of them, because they stay synced.
    let later = bench.fixture.put("z", "x");
    bench.fixture.compact(later).unwrap();
    bench.feed_all();
    let sizes = bench.sink.sent.values().map(|it| Vec::from_iter(it.iter().map(|it| it.1.len())));
    assert_eq!(Vec::from_iter(sizes), [[2_000], [1_000], [1]]);
    assert_eq!(bench.sink.long_total, 2);
    assert_eq!(bench.hub.events_total, 3_001);
}

#[test]
fn huge_revision_with_many_watchers_hardly_delays_the_events_of_others() {
    for (is_one_range, no_delete) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut bench = Bench::new(1);
        (0..2_000).for_each(|n| _ = bench.fixture.put(&format!("k{n:04}"), "x"));
        let current = bench.fixture.mvcc.current_revision();
        let limits = Limits { buffer_bytes: 1_000, pairs: 20_000, ..LIMITS };
        bench.hub = WatchHub { limits, ..WatchHub::new(current) };
        for id in 1..=500 {
            let end = if is_one_range { "l".to_owned() } else { format!("l{id}") };
            let (range, stream) = (KeyRange::new("k".into(), end.into()), id as u64);
            let new = NewWatcher { range, stream, no_delete, ..watch_of(id, "", 0) };
            bench.hub.create(new, current);
        }
        let other = bench.hub.create(NewWatcher { stream: 0, ..watch_of(0, "z", 0) }, current);
        bench.fixture.delete("k", "l");
        let later = bench.fixture.put("z", "x");
        for _ in 0..3 {
            bench.hub.notify(bench.fixture.reader(), &mut bench.sink).unwrap();
        }
        assert!(bench.hub.notified() == later && bench.hub.all_synced([other]));
        bench.feed_all();
        assert_eq!(bench.hub.events_total, if no_delete { 1 } else { 500 * 2_000 + 1 });
        assert_eq!(bench.hub.unsynced(), 0);
    }
}

#[test]
fn long_keys_count_towards_the_work_of_a_call() {
    let key = |end: usize| format!("{}{end:03}", "k".repeat(50_000));
    // The watchers are synced, or have to catch up.
    for start_revision in [0, 2] {
        let mut bench = Bench::new(1);
        let last = (0..10).map(|n| bench.fixture.put(&key(n), "")).last().unwrap();
        let current = if start_revision == 0 { 1 } else { last };
        bench.hub = WatchHub::new(current);
        bench.hub.limits.far_revisions = i64::MAX;
        for id in 0..400 {
            let range = KeyRange::new(key(0).into(), key(100 + id as usize).into());
            let new = NewWatcher { range, no_put: true, ..watch_of(id, "", start_revision) };
            bench.hub.create(new, current);
        }
        let is_done = |_: &usize| {
            bench.hub.notify(bench.fixture.reader(), &mut bench.sink).unwrap();
            bench.hub.catch_up(bench.fixture.reader(), &mut bench.sink).unwrap();
            bench.hub.notified() == last && bench.hub.unsynced() == 0
        };
        let calls = (1..1_000).find(is_done).expect("an end");
        assert!(calls >= 8, "{calls}");
    }
}

#[test]
fn streamed_response_fails_if_the_store_lacks_one_of_its_events() {
    let (mut bench, mut damaged) = (Bench::new(10), Bench::new(10));
    bench.hub.limits = Limits { response_bytes: 1, ..LIMITS };
    bench.hub.create(watch_of(1, "a", 0), 1);
    (0..3).for_each(|_| _ = bench.fixture.put("a", "x"));
    ["a", "b", "a"].into_iter().for_each(|key| _ = damaged.fixture.put(key, "x"));
    bench.hub.notify(bench.fixture.reader(), &mut bench.sink).unwrap();
    let held = bench.sink.held.values_mut().flatten().next();
    let Some((_, _, Held::Long(events))) = held else { panic!("no streamed response") };
    assert!(events.measure(&bench.fixture.reader(), 10).unwrap().is_some());
    let written = events.write(&damaged.fixture.reader(), 10, usize::MAX, &mut Vec::new());
    assert!(matches!(written, Err(MvccError::Corruption(_))), "{written:?}");
}

#[test]
fn compaction_waits_for_delivery_to_synced_watchers() {
    let mut bench = Bench::new(7);
    bench.hub.limits = Limits { work: 10, ..LIMITS };
    let current = bench.fixture.mvcc.current_revision();
    bench.hub.create(watch_of(1, "a", 0), current);
    for n in 0..40 {
        bench.fixture.put("a", &n.to_string());
    }
    let last = bench.fixture.delete("a", "");
    bench.fixture.compact(last).unwrap();
    let mut waits = 0;
    while bench.hub.notified() < last {
        bench.feed();
        let compacted = bench.fixture.mvcc.counts.compacted;
        let progress = bench.fixture.mvcc.compact_step(&mut bench.fixture.store, 100).unwrap();
        if bench.hub.notified() < last {
            assert_eq!(
                (progress, bench.fixture.mvcc.counts.compacted),
                (Progress::More, compacted)
            );
            waits += 1;
        }
    }
    assert!(waits > 2, "{waits}");
    assert!(bench.fixture.mvcc.counts.compacted > 0);
    let heard = bench.sink.sent[&(0, 1)].iter().map(|(_, events)| events.len());
    assert_eq!(heard.sum::<usize>(), 41);
}

#[test]
fn watch_from_compact_revision_sees_delete_at_that_revision() {
    let mut bench = Bench::new(1);
    bench.fixture.put("a", "x");
    let deleted = bench.fixture.delete("a", "");
    bench.fixture.compact_fully(deleted);
    let new = NewWatcher {
        stream: 0,
        id: 7,
        range: KeyRange::new("a".into(), "".into()),
        start_revision: deleted,
        no_put: false,
        no_delete: false,
        prev_kv: true,
        fragment: false,
    };
    bench.hub = WatchHub::new(deleted);
    bench.hub.create(new, deleted);
    bench.hub.catch_up(bench.fixture.reader(), &mut bench.sink).unwrap();
    let sent = &bench.sink.sent[&(0, 7)];
    assert_eq!(sent.len(), 1);
    let (header_revision, events) = &sent[0];
    assert_eq!((*header_revision, events.len()), (deleted, 1));
    assert_eq!(events[0].r#type(), EventType::Delete);
    assert_eq!(events[0].kv.as_ref().unwrap().mod_revision, deleted);
    assert_eq!(events[0].prev_kv, None, "the previous value is compacted");
}

#[test]
fn new_watch_does_not_receive_older_undelivered_events() {
    for is_replaced in [false, true] {
        let mut bench = Bench::new(3);
        bench.fixture.put("a", "before");
        let current = bench.fixture.mvcc.current_revision();
        assert!(bench.hub.notified() < current);
        let new = NewWatcher {
            stream: 0,
            id: 1,
            range: KeyRange::new("a".into(), "".into()),
            start_revision: 0,
            no_put: false,
            no_delete: false,
            prev_kv: false,
            fragment: false,
        };
        bench.hub.create(new, current);
        if is_replaced {
            bench.hub.replaced(current);
        }
        bench.feed();
        assert!(bench.sink.sent.is_empty(), "{:?}", bench.sink.sent);
        bench.fixture.put("a", "after");
        bench.feed();
        let sent = &bench.sink.sent[&(0, 1)];
        assert_eq!(sent[0].1[0].kv.as_ref().unwrap().value, "after");
    }
}

#[test]
fn responses_to_an_unsynced_watcher_never_split_a_revision() {
    let mut bench = Bench::new(2);
    for _ in 0..3 * LIMITS.revisions {
        bench.write();
    }
    let reader = bench.fixture.mvcc.reader(bench.fixture.store.view());
    bench.hub.notify(reader, &mut bench.sink).unwrap();
    let new = NewWatcher {
        stream: 0,
        id: 1,
        range: KeyRange::new("\0".into(), "\0".into()),
        start_revision: 1,
        no_put: false,
        no_delete: false,
        prev_kv: false,
        fragment: false,
    };
    let current = bench.fixture.mvcc.current_revision();
    let slot = bench.hub.create(new.clone(), current);
    bench.watchers.insert((0, 1), (slot, new, 1));
    let mut slices = 0;
    while bench.hub.unsynced() > 0 {
        bench.feed();
        bench.check_sent(false);
        slices += 1;
    }
    assert!(slices > 1, "{slices}");
    bench.check_sent(true);
}

/// Injects a bug that makes compaction drop the tombstone at the compact revision, and checks that a watch test then
/// fails. Run with `cargo test --lib mutants`.
#[test]
fn watch_test_catches_mutants_that_compact_a_needed_tombstone() {
    use crate::mutants::{Mutant, set};
    set(Some(Mutant::CompactionTakesTombstone));
    let outcome =
        std::panic::catch_unwind(watch_from_compact_revision_sees_delete_at_that_revision);
    set(None);
    assert!(outcome.is_err(), "the lost tombstone was not detected");
}
