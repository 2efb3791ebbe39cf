//! Fault injection for log and store together. A scripted run is hit by a crash, an I/O error or a full disk at every
//! operation. The result is checked against a model that knows only the sequence of requests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::Random;
use super::fixture::Fixture;
use crate::apply::envelope::Kind;
use crate::node::*;
use crate::proto::etcdserverpb::CompactionRequest;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use prost::Message;
use simdisk::{self as disk, Fault, FileId, Loss};

/// Number of random requests that each fault-injection scenario proposes.
const REQUESTS: usize = 200;
const KEYS: u64 = 12;
/// Log replay in these tests begins a store checkpoint when this many bytes of pages are dirty. The test workload
/// dirties more than this, so checkpoints do happen during replay.
const REPLAY_BYTES: u64 = 32 << 10;

/// Whether `RINGD_EXHAUSTIVE` is set. If so, the tests try every kind of data loss at every crash point. Otherwise they
/// try one kind per crash point, in rotation.
fn is_exhaustive() -> bool {
    std::env::var_os("RINGD_EXHAUSTIVE").is_some()
}

#[derive(Clone, Debug)]
enum Request {
    Put(String, String),
    Delete(String),
    Compact(i64),
}

type State = BTreeMap<String, String>;

struct Run {
    fixture: Fixture,
    random: Random,
    /// The proposed requests that may have been applied, with their proposal IDs, in log order.
    requests: Vec<(u64, Request)>,
    proposed: usize,
    /// The highest MVCC revision that the member has returned in a response. Recovery must reach at least this
    /// revision.
    highest_revision: i64,
    /// The writes that the member has acknowledged, as (key, value, revision). The value is `None` for a delete.
    acknowledged: Vec<(String, Option<String>, i64)>,
    compacted: i64,
    /// Whether the member may refuse puts, because the test fills the disk and so causes NOSPACE. If so, the test
    /// checks only the acknowledged writes, and not the whole state.
    may_refuse: bool,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut fixture = Fixture::with_segments(64 << 10);
        fixture.random = Random::new(seed + 1000);
        fixture.replay_dirty_bytes = REPLAY_BYTES;
        Run {
            fixture,
            random: Random::new(seed),
            requests: Vec::new(),
            proposed: 0,
            highest_revision: 1,
            acknowledged: Vec::new(),
            compacted: -1,
            may_refuse: false,
        }
    }

    fn is_done(&self) -> bool {
        self.proposed >= REQUESTS && self.fixture.disk.is_idle()
    }

    /// Advances the fault-injection scenario by one randomly chosen action.
    fn step(&mut self) {
        match self.random.below(16) {
            0 | 1 if self.proposed < REQUESTS && self.fixture.node().is_ready() => {
                self.propose_random_request()
            }
            2 if self.random.below(8) == 0 => {
                self.fixture.node().start_defragment();
            }
            // Advance the clock to trigger a periodic checkpoint.
            3 if self.random.below(10) == 0 => self.fixture.now_ms += 11_000,
            0..=6 => self.fixture.turn(),
            7..=9 => {
                self.fixture.begin_log_op();
            }
            10 | 11 => {
                self.fixture.begin_store_op();
            }
            _ => {
                let busy = self.fixture.disk.outstanding().len();
                if busy > 0 {
                    let nth = self.random.below(busy as u64) as usize;
                    self.fixture.end_op(nth);
                }
            }
        }
        self.record_outcomes();
    }

    fn propose_random_request(&mut self) {
        let key = format!("key-{}", self.random.below(KEYS));
        let value = format!("{}-{}", self.proposed, "x".repeat(self.random.below(3000) as usize));
        self.proposed += 1;
        let (kind, bytes, request) = match self.random.below(12) {
            0 | 1 => {
                let message = DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
                (Kind::DeleteRange, message.encode_to_vec(), Request::Delete(key))
            }
            2 => {
                let current = self.fixture.node().applier.mvcc.current_revision();
                let revision = current - self.random.below(5).min(current as u64 - 1) as i64;
                let message = CompactionRequest { revision, physical: false };
                (Kind::Compaction, message.encode_to_vec(), Request::Compact(revision))
            }
            _ => {
                let message = PutRequest {
                    key: key.clone().into(),
                    value: value.clone().into(),
                    ..Default::default()
                };
                (Kind::Put, message.encode_to_vec(), Request::Put(key, value))
            }
        };
        // A full disk or a full log may make the proposal fail.
        if let Ok(id) = self.fixture.node().propose(kind, &bytes) {
            self.requests.push((id, request));
        }
    }

    /// Records the requests that the member has acknowledged, so that `check` can verify that none of them is lost.
    fn record_outcomes(&mut self) {
        for outcome in std::mem::take(&mut self.fixture.output.outcomes) {
            let request = self.requests.iter().find(|(id, _)| *id == outcome.id);
            // Skip the member's own proposals, which raise NOSPACE.
            let Some((_, request)) = request.cloned() else { continue };
            // A compaction may already have happened, and NOSPACE may reject a put.
            let Ok(reply) = outcome.result else { continue };
            assert!(
                reply.revision >= self.highest_revision,
                "{} after {}",
                reply.revision,
                self.highest_revision
            );
            self.highest_revision = reply.revision;
            match request {
                Request::Put(key, value) => {
                    self.acknowledged.push((key, Some(value), reply.revision));
                }
                Request::Delete(key) => self.acknowledged.push((key, None, reply.revision)),
                Request::Compact(revision) => self.compacted = self.compacted.max(revision),
            }
        }
    }

    /// Checks the member's store after a fault. The store must be structurally valid, and contain all acknowledged
    /// writes. Its keys must equal the result of applying the proposed requests in order, up to some point.
    fn check(&mut self) {
        let applier = &self.fixture.node().applier;
        applier.store.check().unwrap();
        let current = applier.mvcc.current_revision();
        let compacted = applier.mvcc.compact_revision();
        assert!(
            current >= self.highest_revision,
            "revision {current}, but {} was acknowledged",
            self.highest_revision
        );
        assert!(
            compacted >= self.compacted,
            "{compacted}: the compaction at {} is lost",
            self.compacted
        );
        if !self.may_refuse {
            let state = self.model_state_at(current);
            for key in 0..KEYS {
                let key = format!("key-{key}");
                let found = self.fixture.get(&key, 0);
                assert_eq!(found.as_ref(), state.get(&key), "{key} at {current}");
            }
            assert_eq!(self.fixture.node().applier.key_count().unwrap(), state.len() as u64);
        }
        for (key, value, revision) in &self.acknowledged {
            if *revision >= compacted {
                assert_eq!(
                    self.fixture.get(key, *revision),
                    *value,
                    "{key} at revision {revision}"
                );
            }
        }
    }

    /// Computes the keys and values that the store should have at revision `current`, from the list of proposed
    /// requests. Removes the requests after that revision from the list, because they were lost.
    fn model_state_at(&mut self, current: i64) -> State {
        let mut state = State::new();
        let mut revision = 1;
        let mut kept = 0;
        for (_, request) in &self.requests {
            let changed = match request {
                Request::Put(..) => true,
                Request::Delete(key) => state.contains_key(key),
                Request::Compact(_) => false,
            };
            if changed && revision == current {
                break;
            }
            match request {
                Request::Put(key, value) => drop(state.insert(key.clone(), value.clone())),
                Request::Delete(key) => drop(state.remove(key)),
                Request::Compact(_) => {}
            }
            revision += i64::from(changed);
            kept += 1;
        }
        assert_eq!(revision, current, "the store has more revisions than requests");
        self.requests.truncate(kept);
        state
    }

    fn settle(&mut self) {
        for _ in 0..1000 {
            self.fixture.turn();
            let busy = self.fixture.begin_log_op() | self.fixture.begin_store_op();
            self.fixture.end_ops(|_| true);
            if !busy && self.fixture.node().is_ready() {
                break;
            }
        }
        self.record_outcomes();
        assert!(self.fixture.node().is_ready(), "the member is not ready");
    }

    /// After a restart: checks the recovered state, runs more requests, then crashes and checks again.
    fn check_and_continue(&mut self) {
        self.settle();
        self.check();
        for _ in 0..60 {
            self.step();
        }
        self.settle();
        self.check();
        self.fixture.crash_with(Loss::All);
        self.settle();
        self.check();
    }
}

/// A guard that holds a description of the injected fault, and prints it if the test panics.
struct Trying(String);

impl Drop for Trying {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with {}", self.0);
        }
    }
}

/// Runs the test workload without faults, to count the points at which a fault can be injected. Returns the number of
/// disk events (starts and completions of operations), and the number of disk operations.
fn length_of_run(seed: u64) -> (u64, u64) {
    let mut run = Run::new(seed);
    let (mut cut, mut grown) = (false, false);
    let mut checkpoints = BTreeSet::new();
    while !run.is_done() {
        run.step();
        grown |= run.fixture.disk.outstanding().any(|(_, op)| matches!(op, disk::Op::Grow { .. }));
        cut |= run.fixture.disk.outstanding().any(|(_, op)| matches!(op, disk::Op::Remove { .. }));
        checkpoints.insert(run.fixture.node().applier.store.durable_mark());
    }
    assert!(
        cut && grown && checkpoints.len() > 4 && run.compacted > 1,
        "the run does not cover all operations"
    );
    run.settle();
    run.check();
    (run.fixture.disk.events(), run.fixture.disk.started())
}

/// The ways in which a simulated crash can lose writes that were not synced. The tests assume only that a sector is
/// written atomically.
const LOSSES: [Loss; 4] = [Loss::Sectors, Loss::All, Loss::None, Loss::Whole];

#[test]
pub fn crash_at_any_disk_event_loses_no_acknowledged_write() {
    let (events, _) = length_of_run(5);
    let mut crashes = 0;
    for crash_at in 1..=events {
        let losses = if is_exhaustive() { &LOSSES[..] } else { &[LOSSES[crash_at as usize % 4]] };
        for loss in losses {
            let _trying = Trying(format!("a crash at event {crash_at}, {loss:?}"));
            let mut run = Run::new(5);
            while run.fixture.disk.events() < crash_at && !run.is_done() {
                run.step();
            }
            crashes += 1;
            run.fixture.crash_with(*loss);
            run.check_and_continue();
        }
    }
    println!("{crashes} crashes at {events} events");
}

#[test]
pub fn io_error_at_any_disk_operation_stops_the_member_without_data_loss() {
    let (_, operations) = length_of_run(6);
    for at in 1..=operations {
        let kinds = [(false, false), (true, true), (false, true), (true, false)];
        let kinds = if is_exhaustive() { &kinds[..] } else { &[kinds[at as usize % 4]] };
        for (for_ever, power_goes) in kinds {
            let _trying = Trying(format!("operation {at}, {for_ever}, {power_goes}"));
            let mut run = Run::new(6);
            run.fixture.disk.fail(Some(Fault { at, for_ever: *for_ever }));
            // The last operations belong to settling after the run, so the run may have to go on.
            for _ in 0..100_000 {
                if run.fixture.failed {
                    break;
                }
                run.step();
            }
            assert!(run.fixture.failed, "the fault has not stopped the member");
            run.fixture.disk.fail(None);
            match power_goes {
                true => run.fixture.crash_with(Loss::Sectors),
                false => run.fixture.restart(),
            }
            run.check_and_continue();
        }
    }
}

#[test]
pub fn full_disk_at_any_disk_operation_loses_no_data() {
    let (_, operations) = length_of_run(7);
    let mut shortages = 0;
    for at in 1..=operations {
        for for_ever in [false, true] {
            if !is_exhaustive() && (at % 2 == 0) == for_ever {
                continue;
            }
            let _trying = Trying(format!("a full disk at operation {at}, {for_ever}"));
            let mut run = Run::new(7);
            run.may_refuse = true;
            run.fixture.disk.fill(Some(Fault { at, for_ever }));
            for _ in 0..4000 {
                if run.is_done() {
                    break;
                }
                run.step();
            }
            shortages += run.fixture.disk.faults().1;
            if at % 3 == 0 {
                run.fixture.crash_with(Loss::Sectors);
            }
            run.fixture.disk.fill(None);
            // The next durable checkpoint makes the log retry.
            run.fixture.node().start_defragment();
            run.fixture.now_ms += 20_000;
            run.check_and_continue();
        }
    }
    println!("{shortages} full disks at {operations} operations");
    assert!(shortages > operations / 2);
}

/// Proposes the first half of the test workload, and crashes the member before a store checkpoint covers any of it. The
/// returned member has to replay all those requests from its log.
fn before_replay(seed: u64) -> Run {
    let mut run = Run::new(seed);
    run.settle();
    let founded = run.fixture.node().applier.store.durable_mark();
    while run.proposed < REQUESTS / 2 {
        run.propose_random_request();
        run.fixture.turn();
        run.fixture.start_log_ops();
        run.fixture.finish_log_write();
        run.record_outcomes();
    }
    assert_eq!(run.fixture.node().applier.store.durable_mark(), founded);
    run.fixture.crash_with(Loss::All);
    run
}

/// Finds the points during log replay at which a test can inject a fault, by running one replay without faults. The
/// simulated disk numbers its operations, and separately its events (each start or completion of an operation). Returns
/// (event numbers, operation numbers) of the replay.
fn length_of_replay(seed: u64) -> (RangeInclusive<u64>, RangeInclusive<u64>) {
    let mut run = before_replay(seed);
    let (events, operations) = (run.fixture.disk.events(), run.fixture.disk.started());
    let mut checkpoints = BTreeSet::new();
    while !run.fixture.node().is_ready() {
        run.step();
        checkpoints.insert(run.fixture.node().applier.store.durable_mark());
    }
    assert!(checkpoints.len() > 3, "{checkpoints:?}: there were few checkpoints");
    (events + 1..=run.fixture.disk.events(), operations + 1..=run.fixture.disk.started())
}

#[test]
pub fn crash_during_replay_loses_no_acknowledged_write() {
    let (events, _) = length_of_replay(8);
    for crash_at in events.clone() {
        let losses = if is_exhaustive() { &LOSSES[..] } else { &[LOSSES[crash_at as usize % 4]] };
        for loss in losses {
            let _trying = Trying(format!("a crash at event {crash_at} of {events:?}, {loss:?}"));
            let mut run = before_replay(8);
            while run.fixture.disk.events() < crash_at {
                run.step();
            }
            run.fixture.crash_with(*loss);
            run.check_and_continue();
        }
    }
    println!("crashes at {} events", events.count());
}

#[test]
pub fn io_error_during_replay_stops_the_member_without_data_loss() {
    let (_, operations) = length_of_replay(9);
    for at in operations.clone() {
        let _trying = Trying(format!("an error at operation {at} of {operations:?}"));
        let mut run = before_replay(9);
        run.fixture.disk.fail(Some(Fault { at, for_ever: at % 2 == 0 }));
        while !run.fixture.failed {
            run.step();
        }
        run.fixture.disk.fail(None);
        match at % 3 {
            0 => run.fixture.restart(),
            _ => run.fixture.crash_with(Loss::Sectors),
        }
        run.check_and_continue();
    }
    println!("errors at {} operations", operations.count());
}

/// A member must finish log replay and serve requests even on a full disk, because clients free space by deleting keys.
#[test]
pub fn full_disk_does_not_block_replay() {
    let (_, operations) = length_of_replay(10);
    for at in operations.clone() {
        let _trying = Trying(format!("a full disk from operation {at} of {operations:?} on"));
        let mut run = before_replay(10);
        run.fixture.disk.fill(Some(Fault { at, for_ever: true }));
        run.settle();
        run.check();
    }
    println!("full disks at {} operations", operations.count());
}

#[test]
fn replay_respects_the_dirty_page_limit() {
    const BOUND: u64 = 256 << 10;
    /// Bytes by which the dirty pages may exceed the limit, because one more entry can be applied just below the limit.
    const SLACK: u64 = 64 << 10;
    let replay = |bound| {
        let mut fixture = Fixture::new();
        fixture.settle();
        for key in 0..500 {
            fixture.put(&format!("key-{key}"), &"x".repeat(key * 13 % 6000));
            fixture.turn();
            fixture.start_log_ops();
            fixture.finish_log_write();
        }
        fixture.replay_dirty_bytes = bound;
        fixture.restart();
        let (mut most, mut checkpoints) = (0, BTreeSet::new());
        let mut waited = 0;
        while !fixture.node().is_ready() {
            fixture.turn();
            let store = &fixture.node().applier.store;
            most = most.max(store.dirty_bytes());
            checkpoints.insert(store.durable_mark());
            fixture.start_log_ops();
            fixture.finish_log_write();
            if fixture.begin_store_op() && fixture.node().holds_replay() {
                // The node must wait for the disk instead of busy-looping.
                let now_ms = fixture.now_ms;
                waited += u32::from(fixture.node().next_deadline(now_ms) > now_ms);
            }
            fixture.end_ops(|_| true);
        }
        let last = fixture.get("key-499", 0).map(|value| value.len());
        assert_eq!(last, Some(499 * 13 % 6000));
        (most, checkpoints.len(), waited)
    };
    let (most, checkpoints, waited) = replay(BOUND);
    assert!(most <= BOUND + BOUND / 2 + SLACK, "{most} bytes of dirty pages");
    assert!(checkpoints > 3 && waited > 0, "{checkpoints} checkpoints, waited {waited} times");
    let (most, ..) = replay(REPLAY_DIRTY_BYTES);
    assert!(most > 4 * BOUND, "{most} bytes were to be replayed");
}

/// If the disk loses the last WAL write after it was acknowledged, the log looks as if that write had never happened.
/// Recovery can detect the loss only if a store checkpoint contains the lost entries.
#[test]
fn startup_fails_if_the_wal_ends_before_the_stores_applied_index() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..5 {
        fixture.put("k", &format!("{round}"));
        fixture.settle();
    }
    fixture.defragment();
    let last = fixture.node().applier.store.durable_mark();
    fixture.settle();
    fixture.node = None;
    for lost in 0..4 {
        match fixture.try_start() {
            Ok(()) => fixture.node = None,
            Err(OpenError::LogBehindStore { last: found, applied }) => {
                assert!(lost > 0 && found < last && applied == last, "{found}, {applied}, {last}");
                return;
            }
            Err(other) => panic!("{other}"),
        }
        let log = FileId(1);
        fixture.disk.spoil(log, |bytes| {
            let end = bytes.iter().rposition(|byte| *byte != 0).expect("batches") / 4096 * 4096;
            bytes[end..end + 4096].fill(0);
        });
    }
    panic!("four lost batches are not noticed");
}

/// Recovery needs the WAL segment with the newest entry, even if a store checkpoint covers all entries. On a full disk,
/// the next segment may hold only Raft's hard state. A WAL with only that segment would look as if it had lost its last
/// entries.
#[test]
fn segment_with_the_newest_entry_is_never_removed() {
    let mut alone = 0;
    for puts in 1..12 {
        let mut fixture = Fixture::with_segments(16 << 10);
        fixture.settle();
        for round in 0..puts {
            fixture.put("k", &format!("{round}"));
            fixture.settle();
        }
        fixture.defragment();
        let durable = fixture.node().applier.store.durable_mark();
        fixture.settle();
        fixture.disk.fill(Some(Fault { at: 0, for_ever: true }));
        fixture.put("large", &"x".repeat(14_000));
        fixture.settle();
        let segments: Vec<_> =
            fixture.node().log.writer.segments().map(|info| info.index_max).collect();
        alone += u32::from(segments.len() == 2 && segments[1] == 0);
        assert!(segments.iter().any(|index_max| *index_max >= durable), "{segments:?}");
        fixture.disk.fill(None);
        fixture.crash_with(Loss::All);
        fixture.settle();
        assert!(fixture.node().raft().last_index().0 > durable);
        assert_eq!(fixture.get("k", 0), Some(format!("{}", puts - 1)));
    }
    assert!(alone > 0, "no segment contained only the hard state");
}
