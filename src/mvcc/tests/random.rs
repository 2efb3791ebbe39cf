//! Runs random histories, and compares every kind of request with the model.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::fixture::{
    Fixture, header, in_steps, op_delete, op_put, op_range, op_txn, range_bytes, with_header,
};
use super::model::{Change, Model, Rejected, in_interval};
use crate::mvcc::{
    Chunk, HashKv, Import, Interval, LargeRange, LargeResponse, Mvcc, MvccError, Path, Progress,
    RangeOutcome, RangeStream, Reader, Reply, Revision, Revisions, Write, export, is_read_only,
};
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use crate::proto::mvccpb::{self, event::EventType};

/// Generates random requests.
struct Generator {
    random: seeded::Random,
    /// Length in bytes of a prefix that nearly all generated keys share.
    alike: usize,
    /// One value in this many is a document, which resembles the other documents.
    documents_one_in: u64,
}

impl Generator {
    fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.random.one_in(n)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.random.pick(choices)
    }

    /// A key from a small set, made of bytes that are tricky for the key encoding.
    fn key(&mut self) -> Bytes {
        let len = 1 + self.below(3);
        let alike = if self.alike > 0 && self.one_in(8) { 0 } else { self.alike };
        let beginning = std::iter::repeat_n(b'p', alike);
        beginning.chain((0..len).map(|_| self.pick(&[0x00, 0x01, b'a', 0xff]))).collect()
    }

    fn range_end(&mut self) -> Bytes {
        match self.below(4) {
            0 => Bytes::new(),
            1 => Bytes::from_static(b"\0"),
            _ => self.key(),
        }
    }

    fn value(&mut self) -> Bytes {
        let len = self.pick(&[0, 1, 1, 2, 5, 130, 3000]);
        if self.one_in(self.documents_one_in) {
            let len = self.pick(&[1_100, 1_100, 1_100, 1_200, 40_000]);
            return self.random.document(len).into();
        }
        Bytes::from(vec![b'0' + self.below(4) as u8; len])
    }

    fn lease(&mut self) -> i64 {
        self.pick(&[0, 0, 0, 1, 2, -3])
    }

    fn revision(&mut self, model: &Model) -> i64 {
        match self.below(8) {
            0..3 => 0,
            3 => self.pick(&[-5, -1, model.current, model.current + 1, model.compact]),
            _ => self.below(model.current as u64 + 1) as i64,
        }
    }

    fn bound(&mut self, model: &Model) -> i64 {
        if self.one_in(4) { self.below(model.current as u64 + 2) as i64 - 1 } else { 0 }
    }

    fn put(&mut self) -> PutRequest {
        let ignore_value = self.one_in(8);
        let ignore_lease = self.one_in(8);
        PutRequest {
            key: self.key(),
            value: if ignore_value { Bytes::new() } else { self.value() },
            lease: if ignore_lease { 0 } else { self.lease() },
            prev_kv: self.one_in(3),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let range_end = if self.one_in(3) { self.range_end() } else { Bytes::new() };
        DeleteRangeRequest { key: self.key(), range_end, prev_kv: self.one_in(3) }
    }

    fn range(&mut self, model: &Model) -> RangeRequest {
        RangeRequest {
            key: self.key(),
            range_end: self.range_end(),
            limit: self.pick(&[0, 0, 1, 2, 3, 10, i64::MAX, -1]),
            revision: self.revision(model),
            sort_order: self.pick(&[0, 0, 1, 2]),
            sort_target: self.pick(&[0, 0, 0, 1, 2, 3, 4]),
            serializable: self.one_in(2),
            keys_only: self.one_in(4),
            count_only: self.one_in(8),
            min_mod_revision: self.bound(model),
            max_mod_revision: self.bound(model),
            min_create_revision: self.bound(model),
            max_create_revision: self.bound(model),
        }
    }

    fn compare(&mut self, model: &Model) -> Compare {
        let number = self.pick(&[0, 1, 2, 3, model.current, model.current - 1]);
        let target = self.below(5) as i32;
        let union = if self.one_in(10) { self.below(5) as i32 } else { target };
        let target_union = match union {
            0 => TargetUnion::Version(number),
            1 => TargetUnion::CreateRevision(number),
            2 => TargetUnion::ModRevision(number),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(number),
        };
        Compare {
            result: self.below(4) as i32,
            target,
            key: self.key(),
            target_union: (!self.one_in(10)).then_some(target_union),
            range_end: if self.one_in(3) { self.range_end() } else { Bytes::new() },
        }
    }

    /// A random transaction. `puts` holds the keys put so far, because a valid transaction puts no key twice. It may
    /// put and delete the same key, in either order.
    fn txn(&mut self, model: &Model, depth: u32, puts: &mut BTreeSet<Bytes>) -> TxnRequest {
        let compare = (0..self.below(3)).map(|_| self.compare(model)).collect();
        let mut branch = || {
            let mut ops: Vec<RequestOp> = Vec::new();
            for _ in 0..self.below(4) {
                match self.below(8) {
                    0..3 => ops.push(op_range(self.range(model))),
                    3..5 => ops.push(op_delete(self.delete())),
                    5 if depth > 0 => ops.push(op_txn(self.txn(model, depth - 1, puts))),
                    _ => {
                        let put = self.put();
                        if puts.insert(put.key.clone()) {
                            ops.push(op_put(put));
                        }
                    }
                }
            }
            ops
        };
        TxnRequest { compare, success: branch(), failure: branch() }
    }
}

fn rejected(error: MvccError) -> Rejected {
    match error {
        MvccError::Compacted => Rejected::Compacted,
        MvccError::FutureRevision => Rejected::FutureRevision,
        MvccError::LeaseNotFound => Rejected::LeaseNotFound,
        MvccError::KeyNotFound => Rejected::KeyNotFound,
        other => panic!("{other}"),
    }
}

/// A reference model and two stores that get the same random requests. The `responder` store also builds responses. The
/// `follower` store only applies the writes, and removes compacted versions at a different pace.
struct Simulation {
    random: Generator,
    model: Model,
    /// The reference model as it was when the store was last made durable. A simulated crash returns to this state.
    durable: Model,
    responder: Fixture,
    follower: Fixture,
}

/// Whether a step of the simulation kept the store open or reopened it. Reopening invalidates earlier views of the
/// store.
#[derive(PartialEq)]
enum StoreState {
    Kept,
    Reopened,
}

const LEASES: [i64; 3] = [1, 2, -3];

impl Simulation {
    fn new(seed: u64, alike: usize) -> Simulation {
        Simulation {
            random: Generator {
                random: seeded::Random::new(seed),
                alike,
                documents_one_in: [50, 2, 1][seed as usize % 3],
            },
            model: Model::new(),
            durable: Model::new(),
            responder: Fixture::new(),
            follower: Fixture::new(),
        }
    }

    fn write(&mut self) -> StoreState {
        let mut wrote = StoreState::Kept;
        // Response bytes beyond this limit are encoded after the write.
        self.responder.mvcc.at_once_bytes = self.random.pick(&[0, 40, 100, 1 << 20]);
        // Compressed and uncompressed versions of a key follow each other.
        self.responder.mvcc.set_compression(!self.random.one_in(10));
        self.follower.mvcc.set_compression(self.random.one_in(4));
        let slice_cost = self.random.pick(&[None, Some(0), Some(5_000)]);
        match self.random.below(20) {
            0..8 => {
                let request = self.random.put();
                let reply = self.responder.put_request(&request);
                let reply = reply.map(|reply| with_header(&self.responder.reader(), reply));
                self.follower.put_request(&request).ok();
                let expected = self.model.put(&request).map(|response| response.encode_to_vec());
                assert_eq!(reply.map_err(rejected), expected, "{request:?}");
            }
            8..11 => {
                let request = self.random.delete();
                let reply = match slice_cost {
                    Some(cost) => self.responder.write_in_slices(
                        Write::Delete(&request),
                        Path::default(),
                        cost,
                    ),
                    None => self.responder.delete_request(&request).unwrap(),
                };
                self.follower.delete_request(&request).unwrap();
                let expected = self.model.delete_range(&request).encode_to_vec();
                let reply = with_header(&self.responder.reader(), reply);
                assert_eq!(reply, expected, "{request:?}");
            }
            11..16 => {
                let request = self.random.txn(&self.model, 2, &mut BTreeSet::new());
                let lease_exists = |lease| lease != 2;
                if is_read_only(&request) {
                    let expected = self.model.clone().txn(&request, &lease_exists);
                    let expected = expected.map(|response| response.encode_to_vec());
                    compare_read_txn(
                        &mut self.random,
                        &self.responder.reader(),
                        &request,
                        expected,
                    );
                }
                let (responder, mut path) = (&mut self.responder, Path::default());
                let reply = match slice_cost {
                    Some(cost) => path
                        .validate(&responder.reader(), &request, &lease_exists)
                        .map(|()| responder.write_in_slices(Write::Txn(&request), path, cost)),
                    None => responder.mvcc.txn(&mut responder.store, &request, &lease_exists),
                };
                let Fixture { store, mvcc, .. } = &mut self.follower;
                mvcc.txn_without_response(store, &request, &lease_exists).ok();
                let reader = self.responder.reader();
                let reply = reply.map(|reply| with_header(&reader, reply)).map_err(rejected);
                let expected = self.model.txn(&request, &lease_exists);
                let expected = expected.map(|response| response.encode_to_vec());
                assert_eq!(reply, expected, "{request:?}");
            }
            16 => {
                let lease = self.random.pick(&LEASES);
                let expected = self.model.delete_lease_keys(lease);
                let Fixture { store, mvcc, .. } = &mut self.follower;
                assert_eq!(mvcc.delete_lease_keys(store, lease).unwrap(), expected);
                let cost = slice_cost.unwrap_or(u64::MAX);
                self.responder.write_in_slices(Write::Revoke(lease), Path::default(), cost);
            }
            17 => {
                let newest = self.model.current + 1;
                let least = self.model.compact - 1;
                let revision = least + self.random.below((newest - least) as u64 + 1) as i64;
                let result = self.responder.compact(revision).map_err(rejected);
                assert_eq!(self.follower.compact(revision).map_err(rejected), result);
                assert_eq!(result, self.model.compact(revision), "compact {revision}");
            }
            18 => {
                let fixture = &mut self.responder;
                let budget = self.random.below(20) as usize;
                fixture.mvcc.compact_step(&mut fixture.store, budget).unwrap();
            }
            _ if self.random.one_in(4) => {
                self.responder.crash();
                self.follower.crash();
                self.model = self.durable.clone();
                wrote = StoreState::Reopened;
            }
            _ => {
                self.responder.reopen();
                self.follower.checkpoint();
                if self.random.one_in(3) {
                    self.reimport_follower();
                }
                self.durable = self.model.clone();
                wrote = StoreState::Reopened;
            }
        }
        for fixture in [&self.responder, &self.follower] {
            assert_eq!(fixture.mvcc.current_revision(), self.model.current);
            assert_eq!(fixture.mvcc.compact_revision(), self.model.compact);
        }
        wrote
    }

    /// Exports the changes in the `follower` store in etcd's format, and imports them into a new store.
    fn reimport_follower(&mut self) {
        let mut moved = Fixture::new();
        let mut import = Import::default();
        import.compresses = self.random.one_in(2);
        let view = self.follower.store.view();
        let end = export::walk(view, Revision::default(), usize::MAX, false, &mut |key, change| {
            import.change(&mut moved.store, key, change).unwrap();
        });
        assert_eq!(end.unwrap(), None);
        let Revisions { compact, removed, .. } = self.follower.mvcc.revisions();
        import.finish(&mut moved.store, compact, removed).unwrap();
        moved.mvcc = Mvcc::open(&moved.store).unwrap();
        moved.checkpoint();
        self.follower = moved;
    }

    fn finish_compactions(&mut self) {
        for fixture in [&mut self.responder, &mut self.follower] {
            while fixture.mvcc.compact_step(&mut fixture.store, 7).unwrap() == Progress::More {}
            super::compression::expect_no_unused_base(fixture);
        }
    }

    fn read(&mut self) {
        for fixture in [&self.responder, &self.follower] {
            let reader = fixture.reader();
            compare_reads(&mut self.random, &reader, &self.model);
            compare_hash(&mut self.random, &reader, &self.model);
            for lease in LEASES {
                assert_eq!(fixture.keys_of_lease(lease), self.model.keys_of_lease(lease));
            }
        }
    }

    fn compare_history(&self) {
        let expected = self.model.history();
        for fixture in [&self.responder, &self.follower] {
            let mut events = Vec::new();
            let reader = fixture.reader();
            let mut changes = reader.changes(Revision::default());
            let mut seen = Vec::new();
            while let Some(change) = changes.next().unwrap() {
                let kv = mvccpb::KeyValue::decode(&*change.kv.whole().unwrap()).unwrap();
                let simple = Change { revision: change.revision, delete: change.delete, kv };
                if change.revision.main >= self.model.compact {
                    let prev_kv = reader.prev_kv(&change).unwrap();
                    let decoded =
                        prev_kv.map(|kv| mvccpb::KeyValue::decode(&*kv.whole().unwrap()).unwrap());
                    assert_eq!(decoded, self.model.prev_kv(&simple), "{simple:?}");
                    change.put_event(&mut events, 11, prev_kv).unwrap();
                }
                seen.push(simple);
            }
            assert_eq!(seen, expected);
            let expected_events: Vec<u8> = expected
                .iter()
                .filter(|change| change.revision.main >= self.model.compact)
                .flat_map(|change| self.event(change))
                .collect();
            assert_eq!(events, expected_events);
        }
    }

    fn event(&self, change: &Change) -> Vec<u8> {
        let mut kv = change.kv.clone();
        kv.mod_revision = change.revision.main;
        let r#type = if change.delete { EventType::Delete } else { EventType::Put } as i32;
        let event = mvccpb::Event { r#type, kv: Some(kv), prev_kv: self.model.prev_kv(change) };
        let events = vec![event];
        let response = crate::proto::etcdserverpb::WatchResponse { events, ..Default::default() };
        response.encode_to_vec()
    }
}

fn compare_reads(random: &mut Generator, reader: &Reader<'_>, model: &Model) {
    for _ in 0..8 {
        let request = random.range(model);
        let bytes = range_bytes(reader, &request).map_err(rejected);
        let expected = model.range(&request).map(|response| response.encode_to_vec());
        assert_eq!(bytes, expected, "{request:?}");
        let in_steps = large_range_bytes(random, reader, &request).map_err(rejected);
        assert_eq!(in_steps, expected, "in slices: {request:?}");
        compare_bounded(random, reader, &request);

        let interval = Interval::new(&request.key, &request.range_end);
        let count = reader.count(interval, request.revision).map_err(rejected);
        let whole = RangeRequest { count_only: true, ..request.clone() };
        assert_eq!(count.map(|count| count as i64), model.range(&whole).map(|all| all.count));

        let plain = RangeRequest {
            sort_order: 0,
            sort_target: 0,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
            ..request
        };
        let expected = model.stream(&plain);
        let streamed = stream(random, reader, plain.clone()).map_err(rejected);
        assert_eq!(streamed, expected, "{plain:?}");
    }
}

/// Checks the response to a read-only transaction, both when it is built at once and when it is built in steps.
fn compare_read_txn(
    random: &mut Generator,
    reader: &Reader<'_>,
    request: &TxnRequest,
    expected: Result<Vec<u8>, Rejected>,
) {
    let whole = reader.read_txn(request).map(|reply| with_header(reader, reply));
    assert_eq!(whole.map_err(rejected), expected, "{request:?}");
    let bytes_max = random.below(200) as usize;
    match reader.read_txn_up_to(request, bytes_max).map_err(rejected) {
        Ok(None) => {}
        Ok(Some(reply)) => {
            assert!(reply.large.is_none());
            assert_eq!(Ok(with_header(reader, reply)), expected, "{request:?}");
        }
        Err(error) => assert_eq!(Err(error), expected, "{request:?}"),
    }
    let response = LargeResponse::of_txn(request.clone());
    let sizes = (random.pick(&[1, 2, 1_000]), random.pick(&[0, 1, 60, 10_000]));
    let slices = in_steps(reader, response, sizes.0, sizes.1).map(|body| {
        let revision = reader.revisions().current;
        with_header(reader, Reply::new(revision, body))
    });
    assert_eq!(slices.map_err(rejected), expected, "in slices: {request:?}");
}

/// The response from [`LargeRange`], measured and written in steps of random size.
fn large_range_bytes(
    random: &mut Generator,
    reader: &Reader<'_>,
    request: &RangeRequest,
) -> Result<Vec<u8>, MvccError> {
    let mut range = LargeRange::new(request, reader)?;
    let keys_max = random.pick(&[1, 2, 7, 1_000]);
    let measured = loop {
        if let Some(measured) = range.measure(reader, keys_max)? {
            break measured;
        }
    };
    let mut kvs = Vec::new();
    while !range.write(reader, random.pick(&[0, 1, 60, 10_000]), &mut kvs)? {}
    assert_eq!(kvs.len() as u64, measured.kvs_len, "{request:?}");
    let RangeOutcome { count, more, revision, written } = measured.outcome;
    let kvs = RangeResponse::decode(&kvs[..]).unwrap().kvs;
    assert_eq!(kvs.len() as i64, written);
    Ok(RangeResponse { header: header(revision), kvs, more, count }.encode_to_vec())
}

/// Checks that a size-limited range returns either the complete response or nothing.
fn compare_bounded(random: &mut Generator, reader: &Reader<'_>, request: &RangeRequest) {
    let mut whole = b"before".to_vec();
    let Ok(outcome) = reader.range(request, &mut whole) else { return };
    let mut bounded = b"before".to_vec();
    let bytes_max = random.below(200) as usize;
    match reader.range_up_to(request, bytes_max, &mut bounded).unwrap() {
        Some(found) => assert_eq!((found, &bounded), (outcome, &whole), "{request:?}"),
        None => {
            assert!(whole.len() > bytes_max && bounded == b"before", "{request:?}");
        }
    }
    if outcome.more {
        compare_next_page(reader, request, &whole[b"before".len()..]);
    }
}

/// Checks that the next page of a paginated range request is the same with and without the cached count of remaining
/// keys.
fn compare_next_page(reader: &Reader<'_>, request: &RangeRequest, page: &[u8]) {
    let page = RangeResponse::decode(page).unwrap();
    let Some(last) = page.kvs.last() else { return };
    let revision = reader.resolve(request.revision).unwrap();
    let key = [&last.key[..], b"\0"].concat().into();
    let request = RangeRequest { key, revision, ..request.clone() };
    let forgetful = Reader { pages: None, ..*reader };
    let response = |reader: &Reader<'_>| {
        let mut bytes = Vec::new();
        reader.range_up_to(&request, usize::MAX, &mut bytes).unwrap().map(|found| (found, bytes))
    };
    assert_eq!(response(reader), response(&forgetful), "{request:?}");
}

fn stream(
    random: &mut Generator,
    reader: &Reader<'_>,
    request: RangeRequest,
) -> Result<RangeResponse, MvccError> {
    let mut stream = RangeStream::new(request, random.pick(&[1, 50, 10_000]));
    let mut bytes = Vec::new();
    loop {
        if let Chunk::Last { revision, more, count } = stream.next_chunk(reader, &mut bytes)? {
            let kvs = RangeResponse::decode(&bytes[..]).unwrap().kvs;
            return Ok(RangeResponse { header: header(revision), kvs, more, count });
        }
    }
}

fn compare_hash(random: &mut Generator, reader: &Reader<'_>, model: &Model) {
    let revision = random.revision(model).max(0);
    let budget = 1 + random.below(9) as usize;
    let hash = HashKv::begin(reader, revision).and_then(|mut hash| {
        loop {
            if let Some(value) = hash.step(reader, budget)? {
                return Ok((value.hash, value.compact_revision));
            }
        }
    });
    assert_eq!(hash.map_err(rejected), model.hash_kv(revision), "hash at {revision}");
}

fn run(seed: u64, alike: usize, steps: usize) {
    let mut simulation = Simulation::new(seed, alike);
    let mut pinned = None;
    for step in 0..steps {
        if simulation.write() == StoreState::Reopened {
            pinned = None;
        }
        if step % 3 == 0 {
            simulation.read();
        }
        if simulation.random.one_in(40) {
            simulation.finish_compactions();
            simulation.compare_history();
        }
        if simulation.random.one_in(25) {
            let fixture = &mut simulation.responder;
            fixture.store.commit(step as u64);
            pinned = Some((
                fixture.store.read_view(),
                fixture.mvcc.revisions(),
                simulation.model.clone(),
            ));
        }
        if let Some((read_view, revisions, model)) = &pinned {
            let fixture = &simulation.responder;
            let reader = fixture.mvcc.reader_at(fixture.store.view_at(read_view), *revisions);
            compare_reads(&mut simulation.random, &reader, model);
        }
    }
    simulation.finish_compactions();
    simulation.compare_history();
    simulation.responder.reopen();
    simulation.compare_history();
    simulation.read();
}

#[test]
fn random_request_sequences_agree_with_the_reference_model() {
    for seed in 0..60 {
        let outcome = std::panic::catch_unwind(|| run(seed, 0, 200));
        assert!(outcome.is_ok(), "seed {seed}: replay with run({seed}, 0, 200)");
    }
}

/// Uses keys near and above the length at which the store starts to shorten keys in its B-tree pages. That shortening
/// must not affect any result.
#[test]
fn random_request_sequences_with_long_keys_agree_with_the_reference_model() {
    for seed in 0..12 {
        let alike = [3460, 3470, 3485, 5000][seed as usize % 4];
        let outcome = std::panic::catch_unwind(|| run(seed, alike, 150));
        assert!(outcome.is_ok(), "seed {seed}: replay with run({seed}, {alike}, 150)");
    }
}

#[test]
fn key_range_contains_the_same_keys_as_in_the_reference_model() {
    let mut random = Generator { random: seeded::Random::new(7), alike: 0, documents_one_in: 50 };
    for _ in 0..2_000 {
        let (key, start, end) = (random.key(), random.key(), random.range_end());
        let interval = Interval::new(&start, &end);
        assert_eq!(interval.contains(&key), in_interval(&key, &start, &end));
    }
}
