//! A host: its volume, and the process on it. The steps follow `src/shell/mod.rs` and `src/shell/autopilot/`.

use ringd::apply::{self, Applier};
use ringd::autopilot::{
    Cause, Decision, Former, Joiner, Report, Response, State, WAITING_INTERVAL_MS, Waiting,
};
use ringd::membership::Cluster;
use ringd::node::io::{Done, Io, Now, Queue, SnapshotDone, Work};
use ringd::node::{self, Metadata, Node, Output, Recovered, Retention, SnapshotOp, StopReason};
use ringd::raft::NodeId;
use ringd::store::{self, Store};
use ringd::version;

use super::world::{DIAL_MS, Event, World, url_of};
use crate::disk::{LogDisk, StoreDisk};
use crate::random::Random;

/// A damaged member with ordinary flags exits after this time, unless its repair has begun.
const REPAIR_TIMEOUT_MS: u64 = 30_000;

/// The data directory of a member.
pub struct Data {
    pub ids: Metadata,
    pub log: LogDisk,
    pub store: StoreDisk,
    /// Whether a fault has changed it.
    pub is_damaged: bool,
}

#[derive(Default)]
pub struct Volume {
    pub data: Option<Data>,
    joining: Option<(u64, Option<Former>)>,
    has_aside: bool,
}

pub enum Process {
    Down,
    Waiting { joiner: Box<Joiner>, cause: Option<Cause>, since_ms: u64, status: String },
    Member { node: Box<Node>, incoming: Option<StoreDisk>, turn_ms: Option<u64> },
}

pub struct Host {
    pub name: String,
    pub address: u64,
    pub url: String,
    /// Whether the operator wants a process to run here.
    pub exists: bool,
    pub volume: Volume,
    pub process: Process,
    pub incarnation: u64,
    /// The responses of the round in progress.
    pub responses: Vec<Response>,
}

impl Host {
    pub fn new(at: usize) -> Host {
        Host {
            name: format!("m{at}"),
            address: at as u64,
            url: url_of(at as u64),
            exists: false,
            volume: Volume::default(),
            process: Process::Down,
            incarnation: 0,
            responses: Vec::new(),
        }
    }

    pub fn node(&self) -> Option<&Node> {
        if let Process::Member { node, .. } = &self.process { Some(node) } else { None }
    }

    pub fn node_mut(&mut self) -> Option<&mut Node> {
        if let Process::Member { node, .. } = &mut self.process { Some(node) } else { None }
    }

    pub fn describe(&self) -> String {
        let data = self.volume.data.as_ref().map(|data| (data.ids.member_id, data.is_damaged));
        let process = match &self.process {
            Process::Down => "down".to_owned(),
            Process::Waiting { status, .. } => status.clone(),
            Process::Member { node, .. } => {
                format!("{:?} {:?}", node.report(), node.applier.alarms.all())
            }
        };
        format!("{} at {}, exists: {}, data: {data:?}: {process}", self.name, self.url, self.exists)
    }
}

fn new_store(random: &mut Random) -> StoreDisk {
    StoreDisk::new(store::initial_image(&store::Options { store_id: random.next_u64() }))
}

fn applier_options(joins: bool) -> apply::Options {
    apply::Options { lease_ttl_min_s: 2, joins, level_max: version::LEVEL }
}

impl Data {
    /// Creates a data directory whose store durably has the member's identity.
    pub fn new(cluster: Cluster, id: u64, joins: bool, random: &mut Random) -> Data {
        let (ids, mut disk) =
            (Metadata { cluster_id: cluster.id, member_id: id }, new_store(random));
        let (map, len) = disk.map();
        let store = Store::open(map, len, store::Options::default()).expect("a new store");
        let mut store = Applier::open(store, cluster, id, applier_options(joins), 0)
            .expect("a new store")
            .store;
        store.begin_checkpoint();
        while let Some((id, op)) = store.next_op() {
            disk.start(id, op, random);
            disk.complete(id);
            store.op_done(id);
        }
        Data { ids, log: LogDisk::default(), store: disk, is_damaged: false }
    }

    fn open(
        &mut self,
        mut options: node::Options,
        now_ms: u64,
    ) -> Result<Node, Box<dyn std::error::Error>> {
        let (map, len) = self.store.map();
        let store = Store::open(map, len, store::Options::default())?;
        let (cluster, id) = apply::identity(&store)?.ok_or("the store has no identity")?;
        let applier = Applier::open(store, cluster, id, applier_options(false), now_ms)?;
        let (entries, bytes) = options.kept_log(applier.cluster.members().len());
        let mut recovered =
            Recovered::new((applier.applied_index(), applier.applied_term()), entries, bytes);
        let log =
            wal::recover(&mut self.log, &mut |it| recovered.visit(it.kind, it.index, it.bytes()))?;
        options.first_id = recovered.first_id(&applier, options.seed);
        let log =
            wal::Writer::new(wal::Options { segment_bytes: 128 << 10, batch_bytes: 16 << 10 }, log);
        Ok(Node::new(applier, log, recovered, options, now_ms)?)
    }
}

impl World {
    /// Starts the process of a host, as its supervisor would.
    pub fn start(&mut self, at: usize) {
        if self.hosts[at].exists && matches!(self.hosts[at].process, Process::Down) {
            self.run_program(at, None);
        }
    }

    /// Ends the process of a host, and loses what it has not synced. Its connections close unless it `is_silent`.
    pub fn stop(&mut self, at: usize, is_silent: bool) {
        let host = &mut self.hosts[at];
        let id = host.node().map(|node| node.raft().id());
        (host.process, host.incarnation) = (Process::Down, host.incarnation + 1);
        if let Some(data) = &mut host.volume.data {
            data.log.crash(&mut self.random);
            data.store.crash(&mut self.random);
        }
        id.inspect(|id| self.ledger.note_crash(id.0, self.now_ms));
        if let Some(id) = id.filter(|_| !is_silent) {
            self.hosts.iter_mut().filter_map(Host::node_mut).for_each(|node| node.unreachable(id));
        }
    }

    /// Starts the program, or starts it again for `cause`.
    fn run_program(&mut self, at: usize, cause: Option<Cause>) {
        self.stop(at, false);
        let size = self.operator.flag;
        self.note(at, format_args!("starts with size {size}: {cause:?}"));
        if cause.is_some() || self.hosts[at].volume.data.is_none() {
            return self.begin_waiting(at, cause);
        }
        let options = self.options(at);
        let host = &mut self.hosts[at];
        let data = host.volume.data.as_mut().expect("it was checked");
        let mut node = match data.open(options, self.now_ms) {
            Ok(node) => Box::new(node),
            Err(error) => {
                return self.leave_damaged(at, "damage found at a start", error.to_string());
            }
        };
        host.volume.joining.take_if(|(id, _)| *id == data.ids.member_id);
        node.enable_repairs();
        if self.is_managed {
            node.manage_members(self.operator.flag, vec![host.url.clone()]);
        }
        host.process = Process::Member { node, incoming: None, turn_ms: None };
        if self.is_managed {
            self.plan(1, at, Event::BeginRound);
        }
        self.plan(DIAL_MS / 80, at, Event::Dial);
        self.wake(at, self.now_ms);
    }

    fn leave_damaged(&mut self, at: usize, what: &'static str, error: String) {
        let is_damaged = self.hosts[at].volume.data.as_ref().is_some_and(|data| data.is_damaged);
        assert!(is_damaged, "m{at} takes sound data for damaged: {error}");
        self.count(what);
        self.run_program(at, Some(Cause::Damaged(error)));
    }

    fn options(&mut self, at: usize) -> node::Options {
        let (host, entries) = (&self.hosts[at], self.random.pick(&[3, 1_000]));
        node::Options {
            metadata: host.volume.data.as_ref().expect("it has data").ids,
            name: host.name.clone(),
            client_urls: vec![format!("http://{}", host.name)],
            heartbeat_ms: self.heartbeat_ms,
            election_ms: 10 * self.heartbeat_ms,
            patience_ms: 7_000,
            quota_bytes: None,
            request_bytes_max: 1 << 20,
            pending_max: 1_000,
            retention: Retention::Off,
            defrag_threshold_percent: 0,
            snapshot_count: entries,
            catch_up_entries: entries,
            replay_dirty_bytes: node::REPLAY_DIRTY_BYTES,
            snapshot_dirty_bytes: node::SNAPSHOT_DIRTY_BYTES,
            corrupt_check_ms: Some(20_000),
            strict_reconfig_check: true,
            first_id: 0,
            inflight_appends_max: 256,
            seed: self.random.next_u64(),
        }
    }

    // A process without a cluster.

    fn begin_waiting(&mut self, at: usize, cause: Option<Cause>) {
        let (host, new_id) = (&mut self.hosts[at], self.random.next_u64());
        let volume = &mut host.volume;
        let ids = volume.data.as_ref().map(|data| data.ids);
        let former = |is_damaged| {
            ids.map(|it| Former {
                cluster: it.cluster_id,
                id: it.member_id,
                history: 0,
                is_damaged,
            })
        };
        let earlier = volume.joining.filter(|(id, _)| ids.is_none_or(|ids| ids.member_id != *id));
        let id = earlier.map_or(new_id, |(id, _)| id);
        let (id, former) = *volume.joining.insert(match cause {
            None => earlier.unwrap_or((id, None)),
            Some(Cause::Orphaned) => (new_id, None),
            Some(Cause::Removed) => (id, former(false)),
            Some(Cause::Damaged(_)) => (id, former(true)),
        });
        volume.data.take_if(|_| cause == Some(Cause::Orphaned));
        let has_data = volume.data.is_some() || volume.has_aside;
        let report = Report {
            name: host.name.clone(),
            id,
            peer_urls: vec![host.url.clone()],
            size: if self.is_managed { self.operator.flag } else { 0 },
            state: State::Waiting(Waiting { former, has_data, ..Waiting::default() }),
        };
        let (joiner, since_ms) = (Box::new(Joiner::new(report, self.now_ms)), self.now_ms);
        host.process = Process::Waiting { joiner, cause, since_ms, status: String::new() };
        self.plan(1, at, Event::BeginRound);
    }

    pub fn end_round(&mut self, at: usize) {
        let (host, now_ms) = (&mut self.hosts[at], self.now_ms);
        let responses = std::mem::take(&mut host.responses);
        let (joiner, cause, since_ms, status) = match &mut host.process {
            Process::Waiting { joiner, cause, since_ms, status } => {
                (joiner, cause.clone(), *since_ms, status)
            }
            Process::Member { node, .. } => {
                responses
                    .into_iter()
                    .filter_map(|it| it.report.ok())
                    .for_each(|it| node.receive_report(it, now_ms));
                let interval_ms = node.report_interval_ms();
                return self.plan(interval_ms, at, Event::BeginRound);
            }
            Process::Down => return,
        };
        let id = joiner.report().id;
        let (cluster, joins) = match joiner.decide(&responses, now_ms) {
            Decision::Wait(_)
                if !self.is_managed
                    && now_ms >= since_ms + REPAIR_TIMEOUT_MS
                    && !joiner.is_repair_begun() =>
            {
                return self.crash(at, false);
            }
            Decision::Wait(reason) => {
                if std::mem::replace(status, reason.clone()) != reason {
                    self.note(at, reason);
                }
                return self.plan(WAITING_INTERVAL_MS, at, Event::BeginRound);
            }
            Decision::NewId => {
                host.volume.joining =
                    host.volume.joining.map(|(_, former)| (self.random.next_u64(), former));
                return self.run_program(at, cause);
            }
            Decision::Join(cluster) => (cluster, true),
            Decision::Found(cluster) => (cluster, false),
            other => panic!("m{at} ends: {other:?}"),
        };
        match (&cause, self.is_managed) {
            (Some(_), false) => self.count("repairs with ordinary flags"),
            (Some(Cause::Removed), true) => self.count("removed members that joined again"),
            (Some(Cause::Orphaned), true) => self.count("orphans that started over"),
            _ => {}
        }
        self.note(at, format_args!("is member {id:x} of {:x}, joins: {joins}", cluster.id));
        if !joins {
            self.check_founding(cluster.members().len());
        }
        let volume = &mut self.hosts[at].volume;
        volume.has_aside |= volume.data.take().is_some();
        if !self.operator.is_done && self.random.one_in(20) {
            return self.crash(at, false);
        }
        self.ledger.use_id(id);
        self.hosts[at].volume.data = Some(Data::new(cluster, id, joins, &mut self.random));
        self.run_program(at, None);
    }

    // A member.

    pub fn wake(&mut self, at: usize, at_ms: u64) {
        if let Process::Member { turn_ms, .. } = &mut self.hosts[at].process
            && turn_ms.is_none_or(|planned| at_ms < planned)
        {
            *turn_ms = Some(at_ms);
            self.plan(at_ms - self.now_ms, at, Event::Turn);
        }
    }

    pub fn turn_if_due(&mut self, at: usize) {
        let now_ms = self.now_ms;
        let Process::Member { node, turn_ms, .. } = &mut self.hosts[at].process else { return };
        if turn_ms.take_if(|planned| *planned == now_ms).is_none() {
            return;
        }
        let mut output = Output::default();
        if let Err(error) = node.turn(now_ms, &mut output).and_then(|()| node.background(now_ms)) {
            return self.leave_damaged(at, "damage found in a turn", error.to_string());
        }
        self.start_disk_ops(at);
        self.check_turn(at, &output);
        output.messages.into_iter().for_each(|(to, message)| self.send(at, to, message));
        let node = self.hosts[at].node().expect("it has a turn");
        let (id, deadline_ms) = (node.raft().id(), node.next_deadline(now_ms));
        match (node.must_rejoin(), node.stop_reason()) {
            (Some(Cause::Damaged(error)), _) => self.leave_damaged(at, "lost ends of logs", error),
            (Some(cause), _) => self.run_program(at, Some(cause)),
            (None, Some(StopReason::Removed)) => self.ask_why_removed(at, id),
            (None, Some(reason)) => panic!("m{at} stops: {reason}"),
            (None, None) => self.wake(at, deadline_ms.max(now_ms + 1)),
        }
    }

    /// A member with ordinary flags was removed, and does not remember that it has asked for that.
    fn ask_why_removed(&mut self, at: usize, NodeId(id): NodeId) {
        let nodes = self.hosts.iter().filter_map(Host::node);
        match nodes.into_iter().any(|node| node.applier.spec().repair_of(id).is_some()) {
            true => self.run_program(at, Some(Cause::Removed)),
            false => self.crash(at, false),
        }
    }

    fn start_disk_ops(&mut self, at: usize) {
        let Host { process: Process::Member { node, incoming, .. }, volume, .. } =
            &mut self.hosts[at]
        else {
            return;
        };
        let (data, random) = (volume.data.as_mut().expect("a member has data"), &mut self.random);
        let mut events = Vec::new();
        let queues = [Queue::Log, Queue::LogRead, Queue::Store, Queue::Scrub, Queue::Snapshot];
        node.drive(&queues, Now::without_commit_delay(self.now_ms), |work| {
            events.push(match work {
                Work::LogRead(read) => return Some(Done::LogRead(data.log.read_part(read))),
                Work::Scrub(_) => return Some(Done::Scrub),
                Work::Log(id, op) => {
                    data.log.start(id, op);
                    Event::Log(id)
                }
                Work::Store(id, op) => {
                    data.store.start(id, op, random);
                    Event::Store(id)
                }
                Work::Snapshot(op) => {
                    if let (SnapshotOp::Store(id, op), Some(disk)) = (&op, incoming.as_mut()) {
                        disk.start(*id, op.clone(), random);
                    }
                    Event::Snapshot(op)
                }
                _ => unreachable!("no other queue is polled"),
            });
            None
        });
        for event in events {
            let took_ms = self.random.between(1, 8);
            self.plan(took_ms, at, event);
        }
    }

    pub fn disk_done(&mut self, at: usize, event: Event) {
        let Host { process: Process::Member { node, incoming, .. }, volume, .. } =
            &mut self.hosts[at]
        else {
            return;
        };
        let data = volume.data.as_mut().expect("a member has data");
        let done = match event {
            Event::Log(id) => {
                data.log.complete(id);
                Done::Log(id)
            }
            Event::Store(id) => {
                data.store.complete(id);
                Done::Store(id)
            }
            Event::Snapshot(SnapshotOp::Create) => {
                let (map, len) = incoming.insert(new_store(&mut self.random)).map();
                let store = Store::open(map, len, store::Options::default()).expect("a new store");
                Done::Snapshot(SnapshotDone::Created(Box::new(store)))
            }
            Event::Snapshot(SnapshotOp::Store(id, _)) => {
                incoming.as_mut().expect("it was created").complete(id);
                Done::Snapshot(SnapshotDone::Store(id))
            }
            Event::Snapshot(SnapshotOp::Install) => {
                data.store = incoming.take().expect("it was created");
                if self.ledger.has_diverged && data.store.contains(b"wrong/") {
                    data.is_damaged = true;
                    self.ledger.note_wrong_copy(data.ids.member_id);
                }
                Done::Snapshot(SnapshotDone::Installed)
            }
            _ => Done::Snapshot(SnapshotDone::Discarded),
        };
        node.handle_io(done, Now::without_commit_delay(self.now_ms));
        self.wake(at, self.now_ms);
    }
}
