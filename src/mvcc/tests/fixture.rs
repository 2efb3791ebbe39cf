//! An in-memory MVCC store for tests, and shorthands for building requests.

use bytes::Bytes;
use prost::Message;

use crate::mvcc::{
    HashKv, HashKvValue, LargeResponse, Mvcc, MvccError, Progress, Reader, Reply, Revision,
};
use crate::mvcc::{Interval, LongWrite, Path, Write};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse,
};
use crate::proto::mvccpb;
use crate::store::{MemoryDisk, Options, Store};

const RESERVE_BYTES: u64 = 8 << 20;

pub struct Fixture {
    disk: MemoryDisk,
    pub store: Store,
    pub mvcc: Mvcc,
}

impl Fixture {
    pub fn new() -> Fixture {
        let disk = MemoryDisk::new(RESERVE_BYTES, &Options::default());
        let store = disk.open().unwrap();
        let mvcc = Mvcc::open(&store).unwrap();
        Fixture { disk, store, mvcc }
    }

    pub fn checkpoint(&mut self) {
        self.store.commit(self.store.committed_mark() + 1);
        self.disk.checkpoint(&mut self.store);
    }

    /// Simulates a crash: reopens the store in the state that was last made durable.
    pub fn crash(&mut self) {
        self.store = self.disk.open().unwrap();
        self.mvcc = Mvcc::open(&self.store).unwrap();
    }

    pub fn reopen(&mut self) {
        self.checkpoint();
        self.crash();
    }

    pub fn reader(&self) -> Reader<'_> {
        self.mvcc.reader(self.store.view())
    }

    pub fn put(&mut self, key: &str, value: &str) -> i64 {
        self.put_request(&put(key, value)).unwrap().revision
    }

    pub fn put_request(&mut self, request: &PutRequest) -> Result<Reply, MvccError> {
        self.mvcc.put(&mut self.store, request)
    }

    pub fn delete(&mut self, key: &str, range_end: &str) -> i64 {
        self.delete_request(&delete(key, range_end)).unwrap().revision
    }

    pub fn delete_request(&mut self, request: &DeleteRangeRequest) -> Result<Reply, MvccError> {
        self.mvcc.delete_range(&mut self.store, request)
    }

    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, MvccError> {
        let reply = self.mvcc.txn(&mut self.store, request, &|lease| lease < 100)?;
        Ok(TxnResponse::decode(&with_header(&self.reader(), reply)[..]).unwrap())
    }

    /// Runs `write` in slices of this `cost`. Between them, it checks that readers see the earlier state, and spills.
    pub fn write_in_slices(&mut self, write: Write<'_>, path: Path, cost: u64) -> Reply {
        self.store.commit(self.store.committed_mark());
        self.store.allow_suspension();
        let keys = |it: &Fixture| it.reader().count(Interval::new(b"\0", b"\0"), 0).unwrap();
        let (before, mut long) = (keys(self), LongWrite::new(&self.mvcc, path));
        for slice in 0.. {
            if let Some(reply) = long.run((&mut self.mvcc, &mut self.store), write, cost).unwrap() {
                return reply;
            }
            self.store.suspend();
            if slice % 3 == 1 {
                self.store.begin_spill();
                self.disk.run(&mut self.store);
                assert_eq!(self.store.dirty_bytes(), 0);
            }
            assert!(!self.store.begin_checkpoint());
            assert_eq!(keys(self), before);
            let next = Revision::new(self.mvcc.current_revision() + 1, 0);
            assert!(self.reader().changes(next).next().unwrap().is_none());
            self.store.resume();
        }
        unreachable!("the loop has no end")
    }

    pub fn compact(&mut self, revision: i64) -> Result<(), MvccError> {
        self.mvcc.compact(&mut self.store, revision)
    }

    /// Compacts, and removes all obsolete versions.
    pub fn compact_fully(&mut self, revision: i64) {
        self.compact(revision).unwrap();
        while self.mvcc.compact_step(&mut self.store, 3).unwrap() == Progress::More {}
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, MvccError> {
        let bytes = range_bytes(&self.reader(), request)?;
        Ok(RangeResponse::decode(&bytes[..]).unwrap())
    }

    pub fn get(&self, key: &str) -> Option<mvccpb::KeyValue> {
        self.range(&range(key, "")).unwrap().kvs.pop()
    }

    pub fn hash_kv(&self, revision: i64, budget: usize) -> Result<HashKvValue, MvccError> {
        let reader = self.reader();
        let mut hash = HashKv::begin(&reader, revision)?;
        loop {
            if let Some(value) = hash.step(&reader, budget)? {
                return Ok(value);
            }
        }
    }

    /// All remaining changes, each as its revision, whether it is a delete, and its key-value pair.
    pub fn history(&self) -> Vec<(Revision, bool, mvccpb::KeyValue)> {
        let mut changes = self.reader().changes(Revision::default());
        let mut history = Vec::new();
        while let Some(change) = changes.next().unwrap() {
            let kv = mvccpb::KeyValue::decode(&*change.kv.whole().unwrap()).unwrap();
            assert_eq!(kv.key, change.key);
            history.push((change.revision, change.delete, kv));
        }
        history
    }

    pub fn keys_of_lease(&self, lease: i64) -> Vec<Vec<u8>> {
        let reader = self.reader();
        let mut keys = reader.keys_of_lease(lease);
        let mut all = Vec::new();
        while let Some(key) = keys.next().unwrap() {
            all.push(key.to_vec());
        }
        all
    }
}

/// The encoded `RangeResponse`, with only the revision in its header.
pub fn range_bytes(reader: &Reader<'_>, request: &RangeRequest) -> Result<Vec<u8>, MvccError> {
    let mut kvs = Vec::new();
    let outcome = reader.range(request, &mut kvs)?;
    let mut bytes = header_bytes(outcome.revision);
    bytes.extend(kvs);
    let rest = RangeResponse { more: outcome.more, count: outcome.count, ..Default::default() };
    bytes.extend(rest.encode_to_vec());
    Ok(bytes)
}

/// The complete encoded response, with only the revision in its header.
pub fn with_header(reader: &Reader<'_>, reply: Reply) -> Vec<u8> {
    let mut bytes = header_bytes(reply.revision);
    bytes.extend_from_slice(&reply.body);
    if let Some(large) = reply.large {
        assert!(reply.body.is_empty());
        bytes.extend(in_steps(reader, *large, 3, 50).unwrap());
    }
    bytes
}

/// Encodes a large response in steps of `keys_max` keys and `bytes_max` bytes.
pub fn in_steps(
    reader: &Reader<'_>,
    mut answer: LargeResponse,
    keys_max: u64,
    bytes_max: usize,
) -> Result<Vec<u8>, MvccError> {
    let measured = loop {
        if let Some(len) = answer.measure(reader, keys_max)? {
            break len;
        }
    };
    let mut bytes = Vec::new();
    while !answer.write(reader, keys_max, bytes_max, &mut bytes)? {}
    assert_eq!(bytes.len() as u64, measured);
    Ok(bytes)
}

fn header_bytes(revision: i64) -> Vec<u8> {
    RangeResponse { header: header(revision), ..Default::default() }.encode_to_vec()
}

pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

pub fn put_with_lease(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest { lease, ..put(key, value) }
}

pub fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false }
}

pub fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..Default::default() }
}

pub fn op_put(request: PutRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestPut(request)) }
}

pub fn op_delete(request: DeleteRangeRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestDeleteRange(request)) }
}

pub fn op_range(request: RangeRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestRange(request)) }
}

pub fn op_txn(request: TxnRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestTxn(request)) }
}
