//! Tests of a single member on disks that crash: acknowledged writes must survive at their revision. The submodules
//! also test several members connected by a simulated network.

mod attributes;
mod catch_up;
mod checksums;
mod cluster;
mod compaction;
mod compression;
mod consumers;
mod copies;
mod crashes;
mod disasters;
mod downgrade;
mod dropped;
mod encryption;
mod failover;
mod fixture;
mod flow_control;
mod grants;
mod histories;
mod ids;
mod leases;
mod levels;
mod log_space;
mod mutants;
mod periodic_checks;
mod quorum;
mod replacement;
mod rot;
mod second_opinions;
mod self_managed;
mod slices;
mod slow_disks;
mod slow_link;
mod strangers;
mod users;

use seeded::Random;
use std::collections::{BTreeMap, HashMap};

use prost::Message;

use super::io::{Now, Queue};
use super::memory_disks::MemoryDisks;
use super::*;
use crate::apply::envelope::Kind;
use crate::membership::Cluster;
use crate::mvcc::MvccError;
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::etcdserverpb::CompactionRequest;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use crate::store;
use crate::store::MemoryDisk;
use wal::SegmentId;

struct Fixture {
    disks: MemoryDisks,
    node: Option<Node>,
    output: Output,
    now_ms: u64,
    starts: u64,
    id: u64,
    /// The initial member list of the cluster. It is used when this member starts with an empty store.
    founding: Cluster,
    joins: bool,
    /// The limits on the in-memory Raft log, as (`Options::snapshot_count`, `Options::catch_up_entries`).
    log_kept: (u64, u64),
    snapshot_dirty_bytes: u64,
    forces_new_cluster: bool,
    defrag_threshold_percent: u32,
    /// Whether the fixture performs the node's reads of WAL segments. If not, lagging members get snapshots instead.
    reads_log: bool,
    /// Whether the member compresses its store, and its log too, whatever the speed of its disk.
    compresses: bool,
    /// Whether the member may replace its store. The fixture then saves outlines and lets the scrubber run.
    replaces_store: bool,
    outline: Option<Vec<u8>>,
    next_outline: Option<Vec<u8>>,
}

const MEMBER: u64 = 7;

impl Fixture {
    fn new() -> Fixture {
        let name = format!("m{MEMBER}");
        let member = crate::membership::Member { id: MEMBER, name, ..Default::default() };
        let mut fixture = Fixture::stopped(MEMBER, Cluster::restore(1, [member]), false);
        fixture.start();
        fixture
    }

    /// A member with new disks that has not been started.
    fn stopped(id: u64, founding: Cluster, joins: bool) -> Fixture {
        Fixture {
            disks: MemoryDisks::new(id),
            node: None,
            output: Output::default(),
            now_ms: 0,
            starts: 0,
            id,
            founding,
            joins,
            log_kept: (100, 50),
            snapshot_dirty_bytes: SNAPSHOT_DIRTY_BYTES,
            forces_new_cluster: false,
            defrag_threshold_percent: 0,
            reads_log: false,
            compresses: false,
            replaces_store: false,
            outline: None,
            next_outline: None,
        }
    }

    /// Serves the node's pending read of a log segment, if any.
    fn read_log(&mut self) {
        self.drive_one(Queue::LogRead, u64::MAX);
    }

    fn compact(&mut self, revision: i64) {
        let request = CompactionRequest { revision, physical: true };
        self.node().propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
        self.settle();
        while self.node().applier.mvcc.compaction_pending() {
            self.turn();
            self.store_op();
        }
    }

    /// Runs the node until its background verification has checked the checksums of all store pages once.
    fn scrub(&mut self) {
        let passes = self.node().scrub_counts().passes;
        while self.node().scrub_counts().passes == passes {
            self.turn();
            self.drive_one(Queue::Scrub, u64::MAX);
        }
    }

    fn start(&mut self) {
        let store = self.disks.store.open().unwrap();
        let (cluster, member) = crate::apply::identity(&store)
            .unwrap()
            .unwrap_or_else(|| (self.founding.clone(), self.id));
        let applier = Applier::open(store, cluster, member, self.apply_options(), self.now_ms);
        self.start_with(applier.unwrap()).unwrap();
    }

    fn apply_options(&self) -> crate::apply::Options {
        crate::apply::Options {
            lease_ttl_min_s: 2,
            joins: self.joins,
            level_max: crate::version::LEVEL,
        }
    }

    fn start_with(&mut self, applier: Applier) -> Result<(), OpenError> {
        self.starts += 1;
        let options = Options {
            metadata: Metadata { cluster_id: 1, member_id: self.id },
            name: format!("m{}", self.id),
            client_urls: Vec::new(),
            heartbeat_ms: 100,
            election_ms: 1000,
            quota_bytes: None,
            request_bytes_max: 1 << 20,
            pending_max: 1000,
            patience_ms: 7000,
            retention: Retention::Off,
            snapshot_count: self.log_kept.0,
            catch_up_entries: self.log_kept.1,
            replay_dirty_bytes: REPLAY_DIRTY_BYTES,
            snapshot_dirty_bytes: self.snapshot_dirty_bytes,
            corrupt_check_ms: Some(60_000),
            strict_reconfig_check: true,
            defrag_threshold_percent: self.defrag_threshold_percent,
            first_id: self.id << 48 | self.starts << 32,
            inflight_appends_max: 256,
            seed: self.starts,
        };
        let applied = (applier.applied_index(), applier.applied_term());
        let (entries, bytes) = options.kept_log(applier.cluster.members().len());
        let mut recovered = Recovered::new(applied, entries, bytes);
        if self.forces_new_cluster {
            recovered = recovered.forcing_new_cluster();
        }
        let log = wal::recover(&mut self.disks.log, &mut |record| {
            recovered.visit(record.kind, record.index, record.bytes());
        })
        .unwrap();
        self.disks.incoming = None;
        let small = wal::Options { segment_bytes: 256 << 10, batch_bytes: 64 << 10 };
        let log = wal::Writer::new(small, log);
        self.node = Some(Node::new(applier, log, recovered, options, self.now_ms)?);
        if self.compresses {
            self.node().set_compression(true);
            self.node().assume_slow_log();
        }
        if self.replaces_store {
            self.node().enable_store_replacement();
        }
        Ok(())
    }

    fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("started")
    }

    fn turn(&mut self) {
        self.now_ms += 10;
        let Fixture { node, output, now_ms, .. } = self;
        let node = node.as_mut().expect("started");
        node.turn(*now_ms, output).unwrap();
        node.background(*now_ms).unwrap();
    }

    /// Performs the node's next I/O operation from `queue`. Returns false if there is none.
    fn drive_one(&mut self, queue: Queue, now_us: u64) -> bool {
        let node = self.node.as_mut().expect("started");
        self.disks.drive_one(node, queue, Now { ms: self.now_ms, us: now_us })
    }

    /// Starts the node's pending WAL operations. A write stays in flight until `finish_log_write` is called.
    fn start_log_ops(&mut self) {
        while self.drive_one(Queue::Log, u64::MAX) {}
    }

    /// Starts the next WAL write, if the node has one ready at `now_us`. Returns whether a write was started.
    fn begin_log_write(&mut self, now_us: u64) -> bool {
        while self.drive_one(Queue::Log, now_us) {
            if self.disks.log.in_flight.is_some() {
                return true;
            }
        }
        false
    }

    fn finish_log_write(&mut self) {
        self.finish_log_write_at(u64::MAX);
    }

    fn finish_log_write_at(&mut self, now_us: u64) {
        let Some(node) = &mut self.node else { return };
        self.disks.log.finish_write(node, Now { ms: self.now_ms, us: now_us });
    }

    fn store_op(&mut self) {
        self.drive_one(Queue::Store, u64::MAX);
    }

    /// Executes the next operation for an incoming snapshot. Returns false if there is none.
    fn snapshot_op(&mut self) -> bool {
        self.drive_one(Queue::Snapshot, u64::MAX)
    }

    fn crash(&mut self, random: &mut Random) {
        self.node = None;
        self.output = Output::default();
        self.disks.log.crash(|bound| random.below(bound));
        self.start();
    }

    /// Runs ten event-loop iterations with their log writes, which is enough to become idle.
    fn settle(&mut self) {
        for _ in 0..10 {
            self.turn();
            self.start_log_ops();
            self.finish_log_write();
        }
    }

    fn put(&mut self, key: &str, value: &str) -> u64 {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        self.node().propose(Kind::Put, &request.encode_to_vec()).unwrap()
    }

    fn puts(&mut self, count: usize) {
        for n in 0..count {
            self.put(&format!("k{n}"), "v");
        }
    }

    /// The values of all puts, in the order of their revisions.
    fn history(&mut self) -> Vec<String> {
        let applier = &self.node().applier;
        let mut changes =
            applier.mvcc.reader(applier.store.view()).changes(crate::mvcc::Revision::new(0, 0));
        let mut values = Vec::new();
        while let Some(change) = changes.next().unwrap() {
            let kv = crate::proto::mvccpb::KeyValue::decode(&*change.kv.whole().unwrap()).unwrap();
            values.push(String::from_utf8(kv.value.to_vec()).unwrap());
        }
        values
    }

    fn get(&mut self, key: &str, revision: i64) -> Option<String> {
        let applier = &self.node().applier;
        let request = RangeRequest { key: key.to_owned().into(), revision, ..Default::default() };
        let mut kvs = Vec::new();
        applier.mvcc.range(applier.store.view(), &request, &mut kvs).unwrap();
        let response = RangeResponse::decode(&kvs[..]).unwrap();
        response.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }
}

#[test]
fn nothing_is_acknowledged_before_the_log_is_durable() {
    let mut fixture = Fixture::new();
    fixture.settle();
    assert!(fixture.node().is_ready());
    let id = fixture.put("k", "v");
    for _ in 0..5 {
        fixture.turn();
        fixture.start_log_ops();
    }
    assert!(fixture.output.outcomes.is_empty() && fixture.get("k", 0).is_none());
    fixture.finish_log_write();
    fixture.turn();
    assert_eq!(fixture.output.outcomes.len(), 1);
    assert_eq!(fixture.output.outcomes[0].id, id);
    assert_eq!(fixture.get("k", 0).as_deref(), Some("v"));
}

/// Returns a member that has just completed one WAL write and has not begun the next, and the current time in
/// microseconds. The completed write holds 200 puts, which are not applied yet; 100 more puts wait for the next write.
/// The member's WAL writes take `write_us` microseconds each.
fn between_two_writes(write_us: u64) -> (Fixture, u64) {
    let mut fixture = Fixture::new();
    fixture.settle();
    let mut now_us = 1_000_000;
    for round in 0..200 {
        let is_last = round == 199;
        fixture.puts(if is_last { 200 } else { 1 });
        fixture.turn();
        assert!(fixture.begin_log_write(now_us), "no commit delay is expected");
        now_us += write_us;
        if is_last {
            fixture.puts(100);
        }
        fixture.finish_log_write_at(now_us);
        if !is_last {
            fixture.turn();
            assert_eq!(fixture.node().responses_sent(now_us), None, "a single put causes no delay");
        }
    }
    let now_ms = fixture.now_ms;
    fixture.node().begin_turn(now_ms, &mut Vec::new());
    assert_eq!(fixture.node().unapplied(), 200);
    (fixture, now_us)
}

#[test]
fn next_wal_write_waits_for_more_requests_until_the_commit_delay_ends() {
    let (mut fixture, now_us) = between_two_writes(2_000);
    assert!(!fixture.begin_log_write(now_us), "200 responses are about to be sent");
    fixture.turn();
    assert!(!fixture.begin_log_write(now_us + 100), "the clients have not sent again");
    let wait_us = fixture.node().responses_sent(now_us + 100).expect("a delayed write");
    assert!(!fixture.begin_log_write(now_us + 99 + wait_us));
    assert!(fixture.begin_log_write(now_us + 100 + wait_us));
}

#[test]
fn wal_write_can_start_before_earlier_entries_are_applied() {
    let (mut fixture, mut now_us) = between_two_writes(80);
    // No client sends again in so short a time, so this delay times out.
    fixture.turn();
    assert_eq!(fixture.node().unapplied(), 72, "a large batch is split");
    fixture.turn();
    let wait_us = fixture.node().responses_sent(now_us).expect("a delayed write");
    now_us += wait_us;
    assert!(fixture.begin_log_write(now_us), "the wait is over");
    fixture.puts(100);
    fixture.finish_log_write_at(now_us + 80);
    let (now_ms, applied) = (fixture.now_ms, fixture.node().applier.applied_index());
    fixture.node().begin_turn(now_ms, &mut Vec::new());
    assert_eq!(fixture.node().unapplied(), 100);
    assert!(fixture.begin_log_write(now_us + 80));
    assert_eq!(fixture.node().applier.applied_index(), applied);
}

#[test]
fn log_segment_creation_is_retried_on_a_full_disk() {
    let mut fixture = Fixture::new();
    fixture.settle();
    fixture.disks.log.is_full = true;
    while fixture.disks.log.refused == 0 {
        fixture.put("k", &"x".repeat(20_000));
        fixture.settle();
    }
    let refused_at_ms = fixture.now_ms;
    fixture.settle();
    assert!(fixture.node().applier.alarms.active(AlarmType::Nospace));
    assert_eq!(fixture.disks.log.refused, 1, "the retry must wait");
    while fixture.disks.log.refused == 1 {
        fixture.settle();
    }
    assert!(fixture.now_ms >= refused_at_ms + limits::LOG_RETRY_MS);
    assert!(fixture.now_ms < refused_at_ms + 2 * limits::LOG_RETRY_MS);
    fixture.disks.log.is_full = false;
    let segments = fixture.disks.log.files.len();
    while fixture.disks.log.files.len() == segments {
        fixture.settle();
        assert!(fixture.now_ms < refused_at_ms + 4 * limits::LOG_RETRY_MS);
    }
}

#[test]
fn a_read_does_not_wait_for_a_write_in_flight() {
    let mut fixture = Fixture::new();
    fixture.settle();
    fixture.put("k", "v");
    fixture.turn();
    fixture.start_log_ops();
    assert!(fixture.disks.log.in_flight.is_some());
    let read = fixture.node().read();
    fixture.turn();
    assert_eq!(fixture.output.reads, [read]);
}

#[test]
fn leader_serves_no_read_until_its_first_entry_is_durable() {
    let mut fixture = Fixture::new();
    fixture.turn();
    fixture.start_log_ops();
    let read = fixture.node().read();
    fixture.turn();
    assert!(!fixture.node().is_ready());
    assert!(fixture.output.reads.is_empty());
    fixture.settle();
    if fixture.output.reads.is_empty() {
        assert_eq!(fixture.output.lost_reads, [read], "asked before there was a leader");
    }
}

#[test]
fn acknowledged_writes_survive_random_crashes() {
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut fixture = Fixture::new();
        fixture.settle();
        let mut proposed: HashMap<u64, (String, String)> = HashMap::new();
        let mut acknowledged: Vec<(String, String, i64)> = Vec::new();
        let mut newest = 1;
        for step in 0..600 {
            match random.below(12) {
                0..=3 => {
                    let (key, value) = (format!("k{}", random.below(20)), format!("v{step}"));
                    if fixture.node().is_ready() {
                        let id = fixture.put(&key, &value);
                        proposed.insert(id, (key, value));
                    }
                }
                4 | 5 => fixture.turn(),
                6 | 7 => fixture.start_log_ops(),
                8 => fixture.finish_log_write(),
                9 => fixture.store_op(),
                10 if random.below(8) == 0 => {
                    fixture.node().start_defragment();
                }
                11 if random.below(12) == 0 => {
                    fixture.crash(&mut random);
                    proposed.clear();
                    fixture.settle();
                    let current = fixture.node().applier.mvcc.current_revision();
                    assert!(current >= newest, "seed {seed}: {current} after {newest}");
                    for (key, value, revision) in &acknowledged {
                        let found = fixture.get(key, *revision);
                        assert_eq!(found.as_ref(), Some(value), "seed {seed}, revision {revision}");
                    }
                }
                _ => {}
            }
            for outcome in std::mem::take(&mut fixture.output.outcomes) {
                let (key, value) =
                    proposed.remove(&outcome.id).expect("exactly one outcome per proposal");
                let revision = outcome.result.unwrap().revision;
                assert!(revision > newest, "revisions only grow");
                newest = revision;
                acknowledged.push((key, value, revision));
            }
        }
        assert!(!acknowledged.is_empty(), "seed {seed} did nothing");
    }
}

#[test]
fn defragmentation_shrinks_the_file_after_a_compaction() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..8000 {
        fixture.put(&format!("k{}", round % 60), &"x".repeat(1000));
        if round % 200 == 0 {
            fixture.settle();
        }
    }
    fixture.settle();
    let finish = |fixture: &mut Fixture| {
        let ticket = fixture.node().start_defragment();
        while !fixture.node().defragmented(ticket) {
            fixture.turn();
            fixture.store_op();
        }
    };
    finish(&mut fixture);
    let before = fixture.node().applier.store.file_len();
    let request = CompactionRequest { revision: 8001, physical: true };
    fixture.node().propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
    fixture.settle();
    while fixture.node().applier.mvcc.compaction_pending() {
        fixture.turn();
    }
    finish(&mut fixture);
    let store = &fixture.node().applier.store;
    let (file, live) = (store.file_len(), store.in_use_bytes());
    assert!(file < before / 3, "{file} of {before} bytes are left");
    assert!(file <= live + (3 << 20), "{file} bytes for {live} in use");
    fixture.crash(&mut Random::new(1));
    fixture.settle();
    for key in 0..60 {
        assert!(fixture.get(&format!("k{key}"), 0).is_some());
    }
}

#[test]
fn wal_segments_are_removed_only_after_a_durable_store_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..200 {
        fixture.put("k", &"x".repeat(8 << 10));
        fixture.turn();
        fixture.start_log_ops();
        fixture.finish_log_write();
        fixture.turn();
        assert!(fixture.disks.log.files.len() > round / 40, "a segment was removed too early");
    }
    let before = fixture.disks.log.files.len();
    let ticket = fixture.node().start_defragment();
    while !fixture.node().defragmented(ticket) {
        fixture.turn();
        fixture.store_op();
    }
    fixture.settle();
    assert!(fixture.disks.log.files.len() < before, "{before} segments are still there");
    let durable = fixture.node().applier.store.durable_mark();
    assert!(durable > 200, "{durable}");
    fixture.crash(&mut Random::new(1));
    fixture.settle();
    assert!(fixture.get("k", 0).is_some());
}

#[test]
fn auto_defragmentation_shrinks_a_mostly_unused_file() {
    let mut fixture = Fixture::new();
    fixture.defrag_threshold_percent = 10;
    fixture.crash(&mut Random::new(1));
    fixture.settle();
    for round in 0..12_000 {
        fixture.put(&format!("k{}", round % 1000), &"x".repeat(1000));
        if round % 200 == 0 {
            fixture.settle();
            fixture.store_op();
        }
    }
    fixture.settle();
    let revision = fixture.node().applier.mvcc.current_revision();
    fixture.compact(revision);
    let before =
        fixture.node().applier.store.file_len().max(fixture.node().applier.store.extent_bytes());
    let mut turns = 0;
    while fixture.node().defrag_counts().done == 0 {
        fixture.turn();
        fixture.store_op();
        turns += 1;
        assert!(turns < 100_000, "it does not end: {:?}", fixture.node().defrag_counts());
    }
    let counts = fixture.node().defrag_counts();
    let store = &fixture.node().applier.store;
    let (file, live) = (store.file_len(), store.in_use_bytes());
    assert!(file < before / 2, "{file} of {before} bytes are left");
    assert!(file <= live * 6 / 5 + (2 << 20), "{file} bytes for {live} in use");
    assert!(counts.moved_pages > 0, "{counts:?}");
    // No further run starts.
    for _ in 0..2_000 {
        fixture.turn();
        fixture.store_op();
    }
    let again = fixture.node().defrag_counts();
    assert_eq!((again.moved_pages, again.done), (counts.moved_pages, counts.done));
    fixture.crash(&mut Random::new(1));
    fixture.settle();
    for key in 0..1000 {
        assert!(fixture.get(&format!("k{key}"), 0).is_some());
    }
}

#[test]
fn defragmentation_ends_although_writes_add_more_leaves_in_a_turn_than_a_slice_packs() {
    let [long, short] = [10, 1].map(|turn_ms| {
        let mut fixture = Fixture::new();
        fixture.settle();
        let (mut ticket, mut turns) = (None, 0);
        while ticket.is_none_or(|it| !fixture.node().defragmented(it)) {
            for key in fixture.node().pending_proposals()..256 {
                fixture.put(&format!("k{key}"), &"x".repeat(1000));
            }
            fixture.now_ms -= 10 - turn_ms;
            fixture.turn();
            fixture.start_log_ops();
            fixture.finish_log_write();
            let applied = fixture.node().applier.applied_index();
            fixture.node().background.checkpoint.hurry_to(applied);
            (0..20).for_each(|_| fixture.store_op());
            ticket = ticket.or_else(|| (turns == 40).then(|| fixture.node().start_defragment()));
            turns += 1;
            assert!(turns < 600, "it does not end: {:?}", fixture.node().defrag_counts());
        }
        turns - 40
    });
    assert!(2 * long < short, "long turns have more slices: {long} and {short} turns");
}

#[test]
fn defragmentation_ends_after_few_checkpoints_if_writes_add_more_than_it_could_free() {
    let mut fixture = Fixture::new();
    fixture.settle();
    let (mut ticket, mut turns, mut marks) = (None, 0, std::collections::BTreeSet::new());
    while ticket.is_none_or(|it| !fixture.node().defragmented(it)) {
        // Each put changes another leaf of the index, and adds to the history.
        for nth in fixture.node().pending_proposals()..256 {
            let key = (turns * 256 + nth) * 97 % 20_000;
            fixture.put(&format!("{key:x<500}"), &"x".repeat(1000));
        }
        fixture.turn();
        fixture.start_log_ops();
        fixture.finish_log_write();
        let applied = fixture.node().applier.applied_index();
        fixture.node().background.checkpoint.hurry_to(applied);
        (0..30).for_each(|_| fixture.store_op());
        ticket = ticket.or_else(|| (turns == 40).then(|| fixture.node().start_defragment()));
        if ticket.is_some() {
            marks.insert(fixture.node().applier.store.durable_mark());
        }
        turns += 1;
    }
    assert_eq!(fixture.node().defrag_counts().exhausted, 1);
    assert!(marks.len() < 12, "{} checkpoints", marks.len());
}

#[test]
fn defragmentation_ends_although_each_turn_brings_a_compaction() {
    let mut fixture = Fixture::new();
    fixture.settle();
    let (mut ticket, mut turns) = (None, 0);
    while ticket.is_none_or(|it| !fixture.node().defragmented(it)) {
        fixture.puts(1);
        let revision = fixture.node().applier.mvcc.current_revision();
        let request = CompactionRequest { revision, physical: false };
        fixture.node().propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
        fixture.turn();
        fixture.start_log_ops();
        fixture.finish_log_write();
        (0..20).for_each(|_| fixture.store_op());
        ticket = ticket.or_else(|| (turns == 10).then(|| fixture.node().start_defragment()));
        turns += 1;
        assert!(turns < 400, "it does not end");
    }
}

#[test]
fn requested_defragmentation_does_not_wait_for_slow_checkpoints_beside_writes() {
    let mut fixture = Fixture::new();
    fixture.settle();
    let (mut ticket, mut turns) = (None, 0);
    while ticket.is_none_or(|it| !fixture.node().defragmented(it)) {
        // These keys are not compressed, so each checkpoint is too large to be written at once.
        for nth in fixture.node().pending_proposals()..if turns < 40 { 100 } else { 1 } {
            fixture.put(&format!("{:x<1000}", turns * 100 + nth), "v");
        }
        fixture.turn();
        fixture.start_log_ops();
        fixture.finish_log_write();
        (0..30).for_each(|_| fixture.store_op());
        ticket = ticket.or_else(|| (turns == 40).then(|| fixture.node().start_defragment()));
        turns += 1;
        assert!(turns < 400, "it takes more than 3.6 s");
    }
}

#[test]
fn defragmentation_gives_up_when_a_long_running_reader_keeps_old_pages_in_use() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..8_000 {
        fixture.put(&format!("k{}", round % 60), &"x".repeat(1000));
        if round % 200 == 0 {
            fixture.settle();
        }
    }
    fixture.settle();
    let snapshot = fixture.node().applier.store.read_view();
    let revision = fixture.node().applier.mvcc.current_revision();
    fixture.compact(revision);
    let ticket = fixture.node().start_defragment();
    let mut longest_ms = 0;
    while !fixture.node().defragmented(ticket) {
        fixture.turn();
        fixture.store_op();
        longest_ms = longest_ms.max(fixture.node().defrag_counts().pinned_ms);
    }
    let counts = fixture.node().defrag_counts();
    assert_eq!((counts.pinned, counts.done), (1, 0), "{counts:?}");
    assert!(longest_ms > 5_000, "{longest_ms}");
    drop(snapshot);
    let ticket = fixture.node().start_defragment();
    while !fixture.node().defragmented(ticket) {
        fixture.turn();
        fixture.store_op();
    }
    assert_eq!(fixture.node().defrag_counts().done, 1);
    assert!(fixture.node().applier.store.file_len() < 4 << 20);
}

#[test]
fn single_member_cluster_loads_only_unapplied_entries_at_startup() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..40 {
        fixture.put(&format!("k{round}"), "v");
    }
    fixture.settle();
    let ticket = fixture.node().start_defragment();
    while !fixture.node().defragmented(ticket) {
        fixture.turn();
        fixture.store_op();
    }
    let durable = fixture.node().applier.store.durable_mark();
    assert!(durable > 40);
    fixture.put("k", "later");
    fixture.settle();
    fixture.crash(&mut Random::new(1));
    let raft = fixture.node().raft();
    assert_eq!(raft.start_index().0, durable);
    assert!(raft.last_index().0 > durable);
    fixture.settle();
    assert_eq!(fixture.get("k", 0).as_deref(), Some("later"));
}

#[test]
fn clean_shutdown_leaves_nothing_to_replay() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..300 {
        fixture.put(&format!("k{round}"), "v");
    }
    fixture.settle();
    assert!(fixture.node().applier.store.durable_mark() < fixture.node().applier.applied_index());
    fixture.node().stop();
    while !fixture.node().is_stopped() {
        fixture.turn();
        fixture.store_op();
    }
    let store = &fixture.node().applier.store;
    assert_eq!(store.durable_mark(), store.committed_mark());
    assert_eq!(fixture.node().applier.applied_index(), fixture.node().applier.store.durable_mark());
}

#[test]
fn background_verification_finds_a_corrupt_page_and_raises_the_corrupt_alarm() {
    let mut fixture = Fixture::new();
    fixture.settle();
    for round in 0..2_000 {
        fixture.put(&format!("k{round:04}"), &"x".repeat(500));
        if round % 200 == 0 {
            fixture.settle();
        }
    }
    fixture.settle();
    fixture.node().stop();
    while !fixture.node().is_stopped() {
        fixture.turn();
        fixture.store_op();
    }
    fixture.scrub();
    assert_eq!(fixture.node().scrub_counts().damaged_pages, 0);
    // Flip a bit in a leaf that has not been read since the restart.
    let mut image = fixture.disks.store.image();
    let at = image.windows(500).position(|bytes| bytes == [b'x'; 500]).unwrap() + 100;
    image[at] ^= 4;
    fixture.disks.store = MemoryDisk::with_image(64 << 20, &image);
    fixture.crash(&mut Random::new(1));
    fixture.settle();
    assert!(!fixture.node().applier.alarms.active(AlarmType::Corrupt));
    fixture.scrub();
    assert_eq!(fixture.node().scrub_counts().damaged_pages, 1);
    fixture.settle();
    assert!(fixture.node().applier.alarms.active(AlarmType::Corrupt));
    // Reads of the corrupt page fail, and all others succeed.
    let mut refused = 0;
    for round in 0..2_000 {
        let applier = &fixture.node().applier;
        let request = RangeRequest { key: format!("k{round:04}").into(), ..Default::default() };
        match applier.mvcc.range(applier.store.view(), &request, &mut Vec::new()) {
            Ok(_) => {}
            Err(MvccError::Corruption(corruption)) => {
                assert_eq!(corruption.offset, (at / store::PAGE_SIZE * store::PAGE_SIZE) as u64);
                refused += 1;
            }
            Err(other) => panic!("{other}"),
        }
    }
    assert!((1..20).contains(&refused), "{refused} keys are refused");
    fixture.put("k0000", "new");
    fixture.settle();
    let refusal = fixture.output.outcomes.last().unwrap().result.as_ref();
    assert!(matches!(refusal, Err(crate::apply::ApplyError::Corrupt)), "{refusal:?}");
    // Disarming the alarm without repairing the page raises it again.
    let disarm = |fixture: &mut Fixture| {
        let request = crate::proto::etcdserverpb::AlarmRequest {
            action: crate::proto::etcdserverpb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: MEMBER,
            alarm: AlarmType::Corrupt as i32,
        };
        fixture.node().propose(Kind::Alarm, &request.encode_to_vec()).unwrap();
        fixture.turn();
        fixture.start_log_ops();
        fixture.finish_log_write();
        fixture.turn();
    };
    disarm(&mut fixture);
    assert!(!fixture.node().applier.alarms.active(AlarmType::Corrupt));
    fixture.settle();
    assert!(fixture.node().applier.alarms.active(AlarmType::Corrupt));
    // After a repair, the page is served and background work resumes.
    fixture.disks.store.apply(&store::Op::Write { offset: at as u64, data: vec![b'x'] });
    disarm(&mut fixture);
    fixture.put("k0000", "new");
    fixture.settle();
    assert!(!fixture.node().applier.alarms.active(AlarmType::Corrupt));
    assert!(fixture.output.outcomes.last().unwrap().result.is_ok());
    let ticket = fixture.node().start_defragment();
    for _ in 0..2_000 {
        fixture.turn();
        fixture.store_op();
    }
    assert!(fixture.node().defrag_counts().done > 0 && fixture.node().defragmented(ticket));
}

/// Fills the store with 400 puts and deletes on 30 keys. Returns 50 expected read results, one for each of the last 50
/// revisions, as (key, revision, value). The value is `None` if the key does not exist at that revision.
fn history(fixture: &mut Fixture) -> Vec<(String, i64, Option<String>)> {
    let mut model: BTreeMap<String, String> = BTreeMap::new();
    let mut shown = Vec::new();
    for round in 0..400_u32 {
        let key = format!("k{}", round * 7 % 30);
        if round % 5 == 4 && model.contains_key(&key) {
            let request = crate::proto::etcdserverpb::DeleteRangeRequest {
                key: key.clone().into(),
                ..Default::default()
            };
            fixture.node().propose(Kind::DeleteRange, &request.encode_to_vec()).unwrap();
            model.remove(&key);
        } else {
            fixture.put(&key, &format!("v{round}"));
            model.insert(key, format!("v{round}"));
        }
        if round % 50 == 49 {
            fixture.settle();
        }
        if round >= 350 {
            let number = round % 30;
            let key = format!("k{number}");
            // Each change is one revision, and the first is 2.
            shown.push((key.clone(), i64::from(round) + 2, model.get(&key).cloned()));
        }
    }
    fixture.settle();
    shown
}

#[test]
fn compaction_survives_a_crash_at_any_point() {
    const COMPACTED: i64 = 350;
    let mut left_without_a_crash = None;
    for crash_at in (0..).map(|step| if step == 0 { usize::MAX } else { step }) {
        let mut fixture = Fixture::new();
        fixture.settle();
        let shown = history(&mut fixture);
        let request = CompactionRequest { revision: COMPACTED, physical: false };
        fixture.node().propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
        fixture.node().start_defragment();
        let mut step = 0;
        let done = |fixture: &mut Fixture| {
            let mvcc = &fixture.node().applier.mvcc;
            mvcc.compact_revision() == COMPACTED && !mvcc.compaction_pending()
        };
        let mut ended = false;
        while step < crash_at && !ended {
            match step % 4 {
                0 => fixture.turn(),
                1 => fixture.start_log_ops(),
                2 => fixture.finish_log_write(),
                _ => fixture.store_op(),
            }
            step += 1;
            ended = done(&mut fixture) && fixture.node().defragmented(1);
        }
        if !ended {
            fixture.crash(&mut Random::new(crash_at as u64));
            fixture.settle();
            if fixture.node().applier.mvcc.compact_revision() != COMPACTED {
                // The compaction entry had not reached the disk.
                fixture.node().propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
                fixture.settle();
            }
            while !done(&mut fixture) {
                fixture.turn();
            }
        }
        fixture.node().applier.store.check().unwrap();
        for (key, revision, value) in &shown {
            assert_eq!(fixture.get(key, *revision), *value, "step {crash_at}, {key} at {revision}");
        }
        // Each restart adds a term to that record.
        let terms = serde_json::to_vec(fixture.node().applier.terms()).unwrap();
        let left = fixture.node().applier.store.entry_bytes() - terms.len() as u64;
        assert_eq!(left, *left_without_a_crash.get_or_insert(left), "step {crash_at}");
        if ended && crash_at != usize::MAX {
            assert!(crash_at > 50, "only {crash_at} steps");
            break;
        }
    }
}
