//! A simulated member: its disks and clock, which survive restarts, and a process with the production server and
//! transport.

use std::collections::{BTreeMap, VecDeque};

use ringd::apply::{self, Applier};
use ringd::membership::{self, Cluster};
use ringd::mvcc::Revision;
use ringd::node::{self, Metadata, Node, PeerMessage, Recovered, Retention, SnapshotOp};
use ringd::peer::{End, Identity, Transport};
use ringd::proto::etcdserverpb::RangeRequest;
use ringd::raft::NodeId;
use ringd::rpc::{self, Metrics, Server};
use ringd::store::{self, Store};
use ringd::version;

use crate::archive;
use crate::calls::{Conn, Sent, ServerConn};
use crate::committed::{Check, CommittedHistory};
use crate::disk::{LogDisk, StoreDisk};
use crate::model::{At, Summary, digest_change};
use crate::net::{Packet, SocketId};
use crate::params::Params;
use crate::random::{Concern, Digest, Random};
use crate::shadow::{Record, Shadow};
use crate::workers::{Mail, Thread};

pub const HEARTBEAT_MS: u64 = 100;
pub const ELECTION_MS: u64 = 1_000;
/// The request timeout that etcd uses with a heartbeat interval of 100 ms and an election timeout of one second.
pub const REQUEST_TIMEOUT_MS: u64 = 7_000;
/// The minimum lease TTL that etcd uses with a heartbeat interval of 100 ms and an election timeout of one second.
pub const LEASE_TTL_MIN_S: i64 = 2;
const CLUSTER: u64 = 0xc1;

/// An input that waits in a process's inbox for the next event-loop iteration.
pub enum Input {
    /// A peer message from a non-member, injected without a connection.
    Message(NodeId, Box<PeerMessage>),
    Peer(SocketId, Packet),
    Client(Conn, Sent),
    Mail(Mail),
    Io(ringd::node::io::Done),
    /// A disk operation on the file of a Raft snapshot being received has completed. The `bool` is true if the
    /// operation failed because the disk was full.
    Snapshot(SnapshotOp, bool),
}

pub struct Process {
    pub server: Server,
    pub threads: Vec<Thread>,
    pub transport: Transport,
    pub sockets: BTreeMap<End, SocketId>,
    pub served: BTreeMap<Conn, ServerConn>,
    /// Whether the server has become ready and accepts client connections.
    pub is_open: bool,
    /// Whether the member has installed a Raft snapshot since its state was last compared with the reference model.
    pub is_state_replaced: bool,
    pub inbox: VecDeque<Input>,
    /// The next write to the Raft log, which starts as soon as the write in flight completes.
    pub write_ahead: Option<(wal::OpId, wal::Op)>,
    /// Time of the next scheduled event-loop iteration.
    pub turn_at_us: Option<u64>,
    pub paused_until_us: u64,
    /// The member's applied index when its state was last compared with the reference model.
    checked: u64,
    revision: i64,
    digest: Digest,
}

/// A member's clock. It has an arbitrary offset and runs slightly fast or slow.
#[derive(Clone, Copy)]
pub struct Clock {
    offset_us: u64,
    rate_ppm: u64,
}

impl Clock {
    pub fn ms(&self, now_us: u64) -> u64 {
        self.offset_us / 1_000 + now_us / 1_000 * self.rate_ppm / 1_000_000
    }

    /// The earliest simulated time at which the member's clock shows `ms`.
    pub fn when(&self, ms: u64) -> u64 {
        let own_ms = ms.saturating_sub(self.offset_us / 1_000);
        (own_ms.saturating_mul(1_000_000)).div_ceil(self.rate_ppm).saturating_mul(1_000)
    }
}

pub struct Member {
    pub id: u64,
    pub incarnation: u64,
    pub log_disk: LogDisk,
    pub store_disk: StoreDisk,
    /// The new store file into which the member writes a Raft snapshot while it receives one.
    pub incoming: Option<StoreDisk>,
    pub shadow: Shadow,
    pub process: Option<Process>,
    /// The Prometheus metrics of the member's previous process, which the next process reuses. No check reads them, and
    /// creating new ones would take longer than all the rest of a simulated start.
    metrics: Option<Metrics>,
    pub clock: Clock,
    pub stalled_until_us: u64,
    /// If set, the member's next disk operation fails.
    pub fails_next: bool,
    /// If set, the member crashes during the next sync of its store.
    pub crashes_in_sync: bool,
    /// If set, the simulator does not start this member's process, so the member stays down.
    pub is_kept_down: bool,
    /// Whether a loss of disks or a restore has left this member in a separate cluster that has no quorum.
    pub is_in_minority: bool,
    /// Whether the member is excused from catching up. Its log may hold uncommitted entries from before the other
    /// members lost their disks and bootstrapped a new cluster, and these entries can prevent it from joining that
    /// cluster.
    pub may_stay_behind: bool,
    /// The highest commit index that the member has recovered from its disks.
    pub kept_index: u64,
    pub random: Random,
    /// The highest cluster feature level (the version of the rules for applying entries) that the member's ringd
    /// release supports.
    pub level_max: u16,
    releases: Random,
    params: Params,
    /// Whether the member was added to a running cluster. If so, the list of initial members that it starts with is
    /// only a hint, and the real membership comes from the leader.
    joins: bool,
}

impl Member {
    pub fn new(id: u64, seed: u64, params: &Params, joins: bool) -> Member {
        let image = store::initial_image(&store::Options { store_id: seed ^ id });
        let mut clocks = Concern::Clocks.random(seed, id);
        let skew = clocks.below(2 * params.skew_ppm + 1);
        let mut releases = Concern::Releases.random(seed, id);
        let is_older = !joins && params.members > 1 && releases.permille(params.older);
        Member {
            level_max: if is_older { 1 } else { version::LEVEL },
            releases,
            id,
            incarnation: 0,
            log_disk: LogDisk::default(),
            store_disk: StoreDisk::new(image),
            incoming: None,
            shadow: Shadow::default(),
            process: None,
            metrics: None,
            clock: Clock {
                offset_us: clocks.below(1_000_000_000),
                rate_ppm: 1_000_000 + skew - params.skew_ppm,
            },
            stalled_until_us: 0,
            fails_next: false,
            crashes_in_sync: false,
            is_kept_down: false,
            is_in_minority: false,
            may_stay_behind: false,
            kept_index: 0,
            random: Concern::Disks.random(seed, id),
            params: params.clone(),
            joins,
        }
    }

    /// Starts the member's process. It recovers its state from the simulated disks, and that state is compared with the
    /// reference model.
    pub fn start(&mut self, now_us: u64, committed_history: &CommittedHistory) -> Check {
        let wrong = |what: &dyn std::fmt::Display| Err(format!("member {}: {what}", self.id));
        self.incarnation += 1;
        if self.incarnation > 1 && self.releases.one_in(2) {
            self.level_max = version::LEVEL;
        }
        if self.params.clocks_jump {
            self.clock.offset_us = self.releases.below(1_000_000_000);
        }
        let now_ms = self.clock.ms(now_us);
        self.incoming = None;
        let (map, len) = self.store_disk.map();
        let store = match Store::open(map, len, store::Options::default()) {
            Ok(store) => store,
            Err(error) => return wrong(&error),
        };
        if let Err(error) = store.check() {
            return wrong(&error);
        }
        let (cluster, own) = match apply::identity(&store) {
            Ok(known) => known.unwrap_or_else(|| (self.founders(), self.id)),
            Err(error) => return wrong(&error),
        };
        let (lease_ttl_min_s, joins, level_max) = (LEASE_TTL_MIN_S, self.joins, self.level_max);
        let options = apply::Options { lease_ttl_min_s, joins, level_max };
        let applier = match Applier::open(store, cluster, own, options, now_ms) {
            Ok(applier) => applier,
            Err(error) => return wrong(&error),
        };
        let applied = (applier.applied_index(), applier.applied_term());
        let mut options = node::Options {
            metadata: Metadata { cluster_id: CLUSTER, member_id: self.id },
            name: format!("m{}", self.id),
            client_urls: vec![format!("http://m{}", self.id)],
            heartbeat_ms: HEARTBEAT_MS,
            election_ms: ELECTION_MS,
            patience_ms: REQUEST_TIMEOUT_MS,
            quota_bytes: None,
            request_bytes_max: 1 << 20,
            pending_max: 1_000,
            retention: Retention::Off,
            defrag_threshold_percent: 20,
            snapshot_count: self.params.snapshot_count,
            catch_up_entries: self.params.catch_up_entries,
            replay_dirty_bytes: self.params.replay_dirty_bytes,
            snapshot_dirty_bytes: self.params.snapshot_dirty_bytes,
            corrupt_check_ms: self.params.corrupt_check_ms,
            strict_reconfig_check: self.params.strict_reconfig,
            first_id: 0,
            inflight_appends_max: self.params.inflight_appends_max,
            seed: self.releases.next_u64(),
        };
        let (entries, bytes) = options.kept_log(applier.cluster.members().len());
        let entries = if self.params.backs_up { usize::MAX } else { entries };
        let mut recovered = Recovered::new(applied, entries, bytes);
        let mut records = Vec::new();
        let log = wal::recover(&mut self.log_disk, &mut |record| {
            records.extend(Record::decode(record.kind, record.index, record.bytes()));
            recovered.visit(record.kind, record.index, record.bytes());
        });
        let log = match log {
            Ok(log) => wal::Writer::new(self.wal(), log),
            Err(error) => return wrong(&error),
        };
        self.shadow.restart(&records, applied);
        options.first_id = recovered.first_id(&applier, self.releases.next_u64());
        // Both settings vary between members and between starts, so that all kinds of records and batches mix.
        let (compresses, has_slow_log) =
            (!options.seed.is_multiple_of(5), options.seed.is_multiple_of(2));
        let mut node = match Node::new(applier, log, recovered, options, now_ms) {
            Ok(node) => node,
            Err(error) => return wrong(&error),
        };
        node.set_compression(compresses);
        if has_slow_log {
            node.assume_slow_log();
        }
        if let Some(interval_ms) = self.params.lease_checkpoint_ms {
            node.checkpoint_leases_every(interval_ms);
        }
        self.kept_index = self.kept_index.max(node.raft().commit_index().0);
        let revision = node.applier.mvcc.current_revision();
        let mut server = serve(node, self.metrics.take(), now_ms);
        if self.params.backs_up {
            server.set_wall_clock(archive::wall_clock(self.id, now_us), now_ms);
            server.node_mut().back_up(archive::settings());
        }
        let mut process = Process {
            threads: (1..self.params.threads).map(|_| Thread::new(&mut server)).collect(),
            server,
            transport: Transport::new(Identity { cluster: CLUSTER, member: NodeId(self.id) }),
            sockets: BTreeMap::new(),
            served: BTreeMap::new(),
            is_open: false,
            is_state_replaced: false,
            inbox: VecDeque::new(),
            write_ahead: None,
            turn_at_us: None,
            paused_until_us: 0,
            checked: 0,
            revision,
            digest: committed_history.model.digest_at(revision),
        };
        let whole = process.compare_all(committed_history);
        self.process = Some(process);
        whole.map_err(|error| format!("member {}, after its start: {error}", self.id))
    }

    fn wal(&self) -> wal::Options {
        let Params { segment_bytes, batch_bytes, .. } = self.params;
        wal::Options { segment_bytes, batch_bytes }
    }

    pub fn founders(&self) -> Cluster {
        let member = |id| membership::Member {
            id,
            peer_urls: vec![format!("http://m{id}")],
            ..membership::Member::default()
        };
        Cluster::restore(CLUSTER, (1..=self.params.members).map(member))
    }

    /// Whether this member must have applied all committed entries at the end of the run. A member that a disaster has
    /// left outside the cluster with the quorum is exempt.
    pub fn must_catch_up(&self) -> bool {
        let reports_conflict = |it: &Process| it.server.node().other_histories().next().is_some();
        let has_excuse =
            self.may_stay_behind && self.process.as_ref().is_some_and(reports_conflict);
        !self.is_in_minority && !has_excuse
    }

    /// Replaces the disks of a stopped member with empty ones.
    pub fn wipe(&mut self) {
        let store_id = self.random.next_u64();
        self.store_disk = StoreDisk::new(store::initial_image(&store::Options { store_id }));
        (self.log_disk, self.shadow, self.kept_index) = Default::default();
    }

    /// Kills the process. `random` decides how much unsynced data is lost, as in a power failure.
    pub fn stop(&mut self, random: &mut Random) {
        self.metrics = self.process.take().map(|process| process.server.into_metrics());
        self.incoming = None;
        self.fails_next = false;
        self.log_disk.crash(random);
        self.store_disk.crash(random);
    }
}

fn serve(node: Node, metrics: Option<Metrics>, now_ms: u64) -> Server {
    let options = rpc::Options {
        max_txn_ops: 128,
        max_request_bytes: 1 << 20,
        request_timeout_ms: REQUEST_TIMEOUT_MS,
        progress_interval_ms: 12_000,
        max_learners: 1,
        auth: rpc::AuthOptions::default(),
        gateway: false,
        warning_request_ms: u64::MAX,
        warning_apply_ms: u64::MAX,
        access: rpc::Access::default(),
        pprof: false,
        traces: false,
        command_line: Vec::new(),
        fds_max: 0,
        h2: ringd::h2::Limits::default(),
    };
    let id = node.raft().id().0;
    let metrics =
        metrics.unwrap_or_else(|| Metrics::new(id, Box::new(String::new), Box::new(|| 0.0)));
    Server::new(node, options, metrics, now_ms)
}

impl Process {
    /// Checks that the changes that the member has applied since the previous call match the reference model.
    pub fn compare(&mut self, committed_history: &CommittedHistory) -> Check {
        let index = self.server.node().applier.applied_index();
        // A compaction may have removed changes in the same iteration that applied them.
        let is_compacted = self.server.node().applier.mvcc.compact_revision() > self.revision;
        if std::mem::take(&mut self.is_state_replaced) || is_compacted {
            self.compare_all(committed_history)?;
            self.revision = self.server.node().applier.mvcc.current_revision();
            self.digest = committed_history.model.digest_at(self.revision);
            self.checked = index;
        }
        if index == self.checked {
            return Ok(());
        }
        self.checked = index;
        let Some(wanted) = committed_history.summary(index) else {
            return Err(format!("entry {index} is applied, and not committed"));
        };
        let found = self.summary();
        if found != wanted {
            return Err(format!("after entry {index} the state is {found:?}, not {wanted:?}"));
        }
        let applier = &self.server.node().applier;
        let reader = applier.mvcc.reader(applier.store.view());
        let mut changes = reader.changes(Revision::new(self.revision + 1, 0));
        let mut digest = self.digest;
        while let Some(change) = changes.next().map_err(|error| error.to_string())? {
            let Revision { main, sub } = change.revision;
            let whole = change.kv.whole().map_err(|error| error.to_string())?;
            let kv = if change.delete { change.key } else { &whole };
            digest = digest_change(digest, main, sub, change.delete, kv);
        }
        self.revision = found.at.current;
        self.digest = digest;
        if digest != committed_history.model.digest_at(self.revision) {
            return Err(format!(
                "the changes up to revision {} are not those that are committed",
                self.revision
            ));
        }
        Ok(())
    }

    fn summary(&self) -> Summary {
        let applier = &self.server.node().applier;
        let at = At {
            current: applier.mvcc.current_revision(),
            compact: applier.mvcc.compact_revision(),
        };
        let mut leases: Vec<i64> = applier.lessor.list().iter().map(|lease| lease.0).collect();
        leases.sort_unstable();
        let alarms = applier.alarms.all().iter().map(|raised| (raised.member_id, raised.alarm));
        let members = applier.cluster.members().map(|member| (member.id, member.is_learner));
        Summary::new(at, leases, alarms, members, applier.level)
    }

    /// Checks that all keys of the member match the reference model, at the newest and at the oldest readable revision.
    pub fn compare_all(&mut self, committed_history: &CommittedHistory) -> Check {
        let index = self.server.node().applier.applied_index();
        if index == 0 {
            // The member is joining and has no state yet.
            return Ok(());
        }
        let Some(wanted) = committed_history.summary(index) else {
            return Err(format!("entry {index} is applied, and was never committed"));
        };
        let found = self.summary();
        if found != wanted {
            return Err(format!("at index {index} the state is {found:?}, not {wanted:?}"));
        }
        let applier = &self.server.node().applier;
        for revision in [0, wanted.at.compact.max(0)] {
            let request = RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                revision,
                ..RangeRequest::default()
            };
            let mut body = Vec::new();
            let outcome = applier.mvcc.range(applier.store.view(), &request, &mut body);
            let outcome = outcome.map_err(|error| error.to_string())?;
            let model =
                committed_history.model.range(&request, wanted.at).expect("a revision to be read");
            let found: ringd::proto::etcdserverpb::RangeResponse =
                prost::Message::decode(&body[..]).map_err(|error| error.to_string())?;
            if found.kvs != model.kvs || outcome.count != model.count {
                return Err(format!(
                    "at index {index}, revision {revision}, the keys are {:?}, not {:?}",
                    found.kvs, model.kvs
                ));
            }
        }
        Ok(())
    }
}
