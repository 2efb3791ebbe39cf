//! A test member whose log and store share one simulated disk, which can delay or lose writes, fail, and fill up.

use std::io;
use std::rc::Rc;

use prost::Message;
use simdisk::{self as disk, Disk, FileId, Loss, Outcome};
use wal::{SegmentId, SegmentSource};

use super::{MEMBER, Random};
use crate::apply::envelope::Kind;
use crate::membership::Cluster;
use crate::mutants::Mutant;
use crate::node::io::{Done, Io, Now, Queue, Work};
use crate::node::*;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use crate::store;
use crate::store::{Map, Store};

/// The store's file on the simulated disk. Log segments use their segment IDs as file IDs.
const STORE: FileId = FileId(0);

/// Gives recovery access to the log segments on the simulated disk.
struct Log<'a>(&'a Disk);

impl SegmentSource for Log<'_> {
    fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>> {
        let segments = self.0.files().filter(|file| *file != STORE);
        Ok(segments.map(|file| (SegmentId(file.0), self.0.read(file).len() as u64)).collect())
    }

    fn read(&mut self, segment: SegmentId) -> io::Result<wal::Content> {
        Ok(Box::new(self.0.read(FileId(segment.0)).to_vec()))
    }
}

/// The limits on the in-memory Raft log in these tests, as (`Options::snapshot_count`, `Options::catch_up_entries`).
const LOG_KEPT: (u64, u64) = (20, 10);

pub struct Fixture {
    pub disk: Disk,
    pub random: Random,
    pub segment_bytes: u64,
    /// The value of `Options::replay_dirty_bytes` for the next start.
    pub replay_dirty_bytes: u64,
    /// Whether a disk operation has failed with an I/O error. A real member would exit at that point.
    pub failed: bool,
    pub node: Option<Node>,
    pub output: Output,
    pub now_ms: u64,
    pub starts: u64,
}

impl Fixture {
    pub fn new() -> Fixture {
        Fixture::with_segments(256 << 10)
    }

    pub fn with_segments(segment_bytes: u64) -> Fixture {
        let mut disk = Disk::default();
        disk.spares_max = 2;
        disk.insert(STORE, store::initial_image(&store::Options::default()));
        let mut fixture = Fixture {
            disk,
            random: Random::new(1),
            segment_bytes,
            replay_dirty_bytes: REPLAY_DIRTY_BYTES,
            failed: false,
            node: None,
            output: Output::default(),
            now_ms: 0,
            starts: 0,
        };
        fixture.start();
        fixture
    }

    pub fn start(&mut self) {
        self.try_start().unwrap();
    }

    pub fn try_start(&mut self) -> Result<(), OpenError> {
        self.starts += 1;
        self.failed = false;
        let (map, memory) = Map::memory(64 << 20);
        self.disk.mirror(STORE, Rc::new(move |offset, bytes| memory.write(offset, bytes)));
        let len = self.disk.read(STORE).len() as u64;
        let store = Store::open(map, len, store::Options::default()).unwrap();
        let (cluster, member) = crate::apply::identity(&store).unwrap().unwrap_or_else(|| {
            let name = format!("m{MEMBER}");
            let member = crate::membership::Member { id: MEMBER, name, ..Default::default() };
            (Cluster::restore(1, [member]), MEMBER)
        });
        let options = crate::apply::Options {
            lease_ttl_min_s: 2,
            joins: false,
            level_max: crate::version::LEVEL,
        };
        let applier = Applier::open(store, cluster, member, options, self.now_ms).unwrap();
        let applied = (applier.applied_index(), applier.applied_term());
        let mut recovered = Recovered::new(applied, LOG_KEPT.1 as usize, 1 << 20);
        let log = wal::recover(&mut Log(&self.disk), &mut |record| {
            recovered.visit(record.kind, record.index, record.bytes());
        })
        .unwrap();
        let small = wal::Options { segment_bytes: self.segment_bytes, batch_bytes: 64 << 10 };
        let options = Options {
            metadata: Metadata { cluster_id: 1, member_id: MEMBER },
            name: format!("m{MEMBER}"),
            client_urls: Vec::new(),
            heartbeat_ms: 100,
            election_ms: 1000,
            quota_bytes: None,
            request_bytes_max: 1 << 20,
            pending_max: 1000,
            patience_ms: 7000,
            retention: Retention::Off,
            defrag_threshold_percent: 0,
            snapshot_count: LOG_KEPT.0,
            catch_up_entries: LOG_KEPT.1,
            replay_dirty_bytes: self.replay_dirty_bytes,
            snapshot_dirty_bytes: SNAPSHOT_DIRTY_BYTES,
            corrupt_check_ms: None,
            strict_reconfig_check: true,
            first_id: self.starts << 32,
            inflight_appends_max: 256,
            seed: self.starts,
        };
        let log = wal::Writer::new(small, log);
        self.node = Some(Node::new(applier, log, recovered, options, self.now_ms)?);
        Ok(())
    }

    pub fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("started")
    }

    pub fn turn(&mut self) {
        self.now_ms += 10;
        let Fixture { node, output, now_ms, .. } = self;
        let node = node.as_mut().expect("started");
        node.turn(*now_ms, output).unwrap();
        node.background(*now_ms).unwrap();
    }

    /// Starts the next log operation. Returns false if there is none.
    pub fn begin_log_op(&mut self) -> bool {
        self.begin_next(Queue::Log)
    }

    /// Starts the next store operation. Returns false if there is none.
    pub fn begin_store_op(&mut self) -> bool {
        self.begin_next(Queue::Store)
    }

    fn begin_next(&mut self, queue: Queue) -> bool {
        let is_writing_log = self.is_writing_log();
        let Fixture { node, disk, random, now_ms, .. } = self;
        let node = node.as_mut().expect("started");
        node.drive_one(queue, Now::without_commit_delay(*now_ms), |work| {
            let (id, op) = disk_op(work);
            assert!(!(is_writing_log && is_log_write(&op)), "one write at a time");
            disk.start(disk::Token(id), op, &mut |n| random.below(n));
            None
        })
    }

    /// Completes the `nth` disk operation in flight, and reports the result to the node.
    pub fn end_op(&mut self, nth: usize) {
        let Fixture { disk, random, now_ms, .. } = self;
        let now_ms = *now_ms;
        let (disk::Token(id), op, outcome) = disk.complete(nth, &mut |n| random.below(n));
        let of_store = op.file() == STORE;
        let ignored = outcome == Outcome::Failed && crate::mutants::is_on(Mutant::FailedIsDone);
        let outcome = if ignored { Outcome::Done } else { outcome };
        let done = match outcome {
            Outcome::Done if of_store => Done::Store(store::OpId(id)),
            Outcome::Done => Done::Log(wal::OpId(id)),
            Outcome::NoSpace if of_store => Done::StoreNoSpace(store::OpId(id)),
            Outcome::NoSpace => Done::LogNoSpace(wal::OpId(id)),
            Outcome::Failed => {
                self.failed = true;
                return;
            }
        };
        self.node().handle_io(done, Now::without_commit_delay(now_ms));
    }

    /// Completes all operations in flight that match `which`.
    pub fn end_ops(&mut self, which: impl Fn(&disk::Op) -> bool) {
        loop {
            let nth = self.disk.outstanding().position(|(_, op)| which(op));
            let Some(nth) = nth else { break };
            self.end_op(nth);
        }
    }

    pub fn is_writing_log(&self) -> bool {
        self.disk.outstanding().any(|(_, op)| is_log_write(op))
    }

    /// Executes the pending log operations. A write stays in flight.
    pub fn start_log_ops(&mut self) {
        while self.begin_log_op() {
            self.end_ops(|op| op.file() != STORE && !is_log_write(op));
        }
    }

    pub fn finish_log_write(&mut self) {
        self.end_ops(is_log_write);
    }

    pub fn store_op(&mut self) {
        self.begin_store_op();
        self.end_ops(|op| op.file() == STORE);
    }

    /// Simulates a power failure, and restarts the member.
    pub fn crash_with(&mut self, loss: Loss) {
        self.node = None;
        self.output = Output::default();
        let Fixture { disk, random, .. } = self;
        disk.crash(loss, &mut |n| random.below(n));
        self.start();
    }

    /// Restarts the process without a power failure.
    pub fn restart(&mut self) {
        self.node = None;
        self.output = Output::default();
        let Fixture { disk, random, .. } = self;
        disk.restart(&mut |n| random.below(n));
        self.start();
    }

    /// Runs ten event-loop iterations with their log writes, which is enough to become idle.
    pub fn settle(&mut self) {
        for _ in 0..10 {
            self.turn();
            self.start_log_ops();
            self.finish_log_write();
        }
    }

    /// Runs a defragmentation, after which all applied entries are checkpointed.
    pub fn defragment(&mut self) {
        let ticket = self.node().start_defragment();
        while !self.node().defragmented(ticket) {
            self.turn();
            self.store_op();
        }
    }

    pub fn put(&mut self, key: &str, value: &str) -> u64 {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        self.node().propose(Kind::Put, &request.encode_to_vec()).unwrap()
    }

    pub fn get(&mut self, key: &str, revision: i64) -> Option<String> {
        let applier = &self.node().applier;
        let request = RangeRequest { key: key.to_owned().into(), revision, ..Default::default() };
        let mut kvs = Vec::new();
        applier.mvcc.range(applier.store.view(), &request, &mut kvs).unwrap();
        let response = RangeResponse::decode(&kvs[..]).unwrap();
        response.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }
}

fn is_log_write(op: &disk::Op) -> bool {
    op.file() != STORE && matches!(op, disk::Op::Write { .. })
}

/// Translates a WAL or store I/O request of the node into an operation on the simulated disk. Returns an ID for the
/// operation, and the operation.
fn disk_op(work: Work) -> (u64, disk::Op) {
    let file = STORE;
    match work {
        Work::Log(id, wal::Op::Create { segment, bytes }) => {
            (id.0, disk::Op::Create { file: FileId(segment.0), bytes })
        }
        Work::Log(id, wal::Op::Write { segment, offset, data }) => {
            let (file, data) = (FileId(segment.0), data.as_slice().to_vec());
            (id.0, disk::Op::Write { file, offset, data, durable: true })
        }
        Work::Log(id, wal::Op::Remove { segment }) => {
            (id.0, disk::Op::Remove { file: FileId(segment.0) })
        }
        Work::Store(id, store::Op::Grow { len }) => (id.0, disk::Op::Grow { file, bytes: len }),
        Work::Store(id, store::Op::Write { offset, data }) => {
            (id.0, disk::Op::Write { file, offset, data, durable: false })
        }
        Work::Store(id, store::Op::Sync) => (id.0, disk::Op::Sync { file }),
        Work::Store(id, store::Op::Truncate { len }) => {
            (id.0, disk::Op::Truncate { file, bytes: len })
        }
        _ => unreachable!("only the log and the store are polled"),
    }
}
