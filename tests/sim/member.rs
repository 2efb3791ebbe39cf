//! A simulated member: its disks and clock, which survive restarts, and a process with the production server and
//! transport.

use std::collections::{BTreeMap, VecDeque};

use ringd::autopilot::Response;
use ringd::config::{Command, Config};
use ringd::internals::life::{Cause, Life};
use ringd::internals::serving::Serving;
use ringd::internals::settings::Settings;
use ringd::internals::volume::File;
use ringd::internals::waiting::Waiting;
use ringd::membership::{self, Cluster};
use ringd::mvcc::{MvccError, Revision};
use ringd::node::{self, Node, PeerMessage, SnapshotOp};
use ringd::peer::{End, Identity, Transport};
use ringd::proto::etcdserverpb::RangeRequest;
use ringd::raft::NodeId;
use ringd::rpc::{self, Metrics, Server};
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
use crate::volume::{Facts, Image, empty_store};
use crate::workers::{Mail, Thread};

pub const ELECTION_MS: u64 = 1_000;
/// The request timeout that etcd uses with a heartbeat interval of 100 ms and an election timeout of one second.
pub const REQUEST_TIMEOUT_MS: u64 = 7_000;
/// The minimum lease TTL that etcd uses with a heartbeat interval of 100 ms and an election timeout of one second.
pub const LEASE_TTL_MIN_S: i64 = 2;
const CLUSTER: u64 = 0xc1;

pub fn url_of(address: u64) -> String {
    format!("https://a{address}:2380")
}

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
    pub serving: Serving,
    /// When `serving` is next asked for a file to save and for a round, and whether one is in progress.
    pub next_poll_us: u64,
    pub is_saving: bool,
    pub is_asking: bool,
    /// Whether the process has had a damaged store file, which it may still be reading after its replacement.
    pub had_damaged_file: bool,
    pub threads: Vec<Thread>,
    pub transport: Transport,
    pub sockets: BTreeMap<End, SocketId>,
    pub served: BTreeMap<Conn, ServerConn>,
    /// Whether the server has become ready and accepts client connections.
    pub is_open: bool,
    /// Whether the member has installed a Raft snapshot since its state was last compared with the reference model.
    pub is_state_replaced: bool,
    /// The log indexes that Raft snapshots have skipped.
    pub skipped: Vec<std::ops::Range<u64>>,
    pub inbox: VecDeque<Input>,
    /// The next write to the Raft log, which starts as soon as the write in flight completes.
    pub write_ahead: Option<(wal::OpId, wal::Op)>,
    /// Time of the next scheduled event-loop iteration.
    pub turn_at_us: Option<u64>,
    pub paused_until_us: u64,
    /// A pause of this length follows the next messages that are sent in the middle of a turn.
    pub pause_after_send_us: Option<u64>,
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

/// A host with its volume. Its member gets a new ID whenever it is replaced.
pub struct Member {
    /// The number of the host, which is also the ID of its first member.
    pub id: u64,
    pub name: String,
    pub address: u64,
    pub url: String,
    /// The value of `--ringd-cluster-size`; 0 with etcd's flags.
    pub size: usize,
    /// Whether `--ringd-peers` names only this host.
    pub knows_only_itself: bool,
    /// Whether `--ringd-restore-backup` is `latest`.
    pub restores_latest: bool,
    /// What etcd's flags say: the members, this one's ID, and whether it joins them.
    pub initial: (Cluster, u64, bool),
    /// Whether the flags include `--force-new-cluster`.
    pub is_forced: bool,
    /// Whether the host has lost a volume, and whether it may then start although no peer can tell that.
    pub is_emptied: bool,
    pub starts_unnoticed: bool,
    /// Whether nobody wants this host: it runs a copy or a namesake of a member.
    pub is_stray: bool,
    pub has_data: bool,
    pub files: BTreeMap<File, Vec<u8>>,
    pub asides: BTreeMap<usize, Image>,
    pub aside_stores: Vec<Image>,
    pub facts: Facts,
    /// The number of member IDs that this host has made durable, and whether it has drawn another.
    pub used_ids: u64,
    pub has_drawn_id: bool,
    /// The members that the last process knew, each with whether it is a learner.
    pub known_members: Vec<(u64, bool)>,
    /// The applied index at which `known_members` has last changed.
    pub members_index: u64,
    /// The process, while it is no member.
    pub waiting: Option<Box<(Life, Waiting)>>,
    /// The responses of the round in progress.
    pub responses: Vec<Response>,
    /// Whether the operator has asked the latest process to replace its store.
    pub is_asked_to_replace: bool,
    /// Why the process executes itself anew.
    pub cause: Option<Cause>,
    /// Whether the latest process has started as a suspended member.
    pub is_suspended: bool,
    /// The error with which a process has last exited.
    pub last_error: String,
    /// The process crashes when this reaches 0. Each durable step counts twice: before and after.
    pub steps_until_crash: Option<u64>,
    pub nearly_full_since_us: Option<u64>,
    /// Whether a full disk has refused a write since the last outline was saved. The log may no longer reach that one.
    pub has_stale_outline: bool,
    /// Whether a full disk has refused the last restore of a backup.
    pub has_failed_restore: bool,
    /// The time of the last turn.
    pub last_served_us: u64,
    /// Until then, clients could read bits that have flipped after they were verified. They stay away.
    pub trusts_until_us: u64,
    pub wall_jump_ms: i64,
    /// The saved record of the clock, and the time at which the next one is due.
    pub clock_record: Option<Vec<u8>>,
    pub clock_record_due_us: u64,
    /// The number of times that the host has booted.
    pub boots: u32,
    /// The host cannot start before this time.
    pub down_until_us: u64,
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
    pub params: Params,
}

impl Member {
    pub fn new(id: u64, seed: u64, params: &Params, joins: bool) -> Member {
        let mut random = Concern::Disks.random(seed, id);
        let founder =
            |id| membership::Member { id, peer_urls: vec![url_of(id)], ..Default::default() };
        let mut clocks = Concern::Clocks.random(seed, id);
        let skew = clocks.below(2 * params.skew_ppm + 1);
        let mut releases = Concern::Releases.random(seed, id);
        let is_older = !joins && params.members > 1 && releases.permille(params.older);
        Member {
            level_max: if is_older { 1 } else { version::LEVEL },
            releases,
            id,
            name: format!("m{id}"),
            address: id,
            url: url_of(id),
            size: if params.is_managed() { params.members as usize } else { 0 },
            knows_only_itself: !joins
                && params.life.as_ref().is_some_and(|life| life.grows_from_one),
            restores_latest: false,
            initial: (Cluster::restore(CLUSTER, (1..=params.members).map(founder)), id, joins),
            is_forced: false,
            is_emptied: false,
            starts_unnoticed: false,
            is_stray: false,
            has_data: false,
            files: BTreeMap::new(),
            asides: BTreeMap::new(),
            aside_stores: Vec::new(),
            facts: Facts::default(),
            used_ids: u64::from(!params.is_managed()),
            has_drawn_id: false,
            known_members: Vec::new(),
            members_index: 0,
            waiting: None,
            responses: Vec::new(),
            is_asked_to_replace: false,
            cause: None,
            is_suspended: false,
            last_error: String::new(),
            steps_until_crash: None,
            nearly_full_since_us: None,
            has_stale_outline: false,
            has_failed_restore: false,
            last_served_us: 0,
            trusts_until_us: 0,
            wall_jump_ms: 0,
            clock_record: None,
            clock_record_due_us: 0,
            boots: 1,
            down_until_us: 0,
            incarnation: 0,
            log_disk: LogDisk::default(),
            store_disk: empty_store(&mut random),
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
            random,
            params: params.clone(),
        }
    }

    pub fn node(&self) -> Option<&Node> {
        self.process.as_ref().map(|process| process.server.node())
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some() || self.waiting.is_some()
    }

    pub fn has_crashed(&self) -> bool {
        self.steps_until_crash == Some(0)
    }

    pub fn is_damaged(&self) -> bool {
        self.store_disk.is_damaged() || self.log_disk.is_damaged()
    }

    pub fn has_had_damage(&self) -> bool {
        self.store_disk.has_had_damage || self.log_disk.is_damaged()
    }

    pub fn free_bytes(&self) -> u64 {
        match (self.store_disk.is_full, self.nearly_full_since_us) {
            (true, _) => 0,
            (false, Some(_)) => 4 << 10,
            (false, None) => 1 << 40,
        }
    }

    /// Begins a new process, which may be of a newer release. Returns its settings: production's defaults for its flags,
    /// with smaller limits.
    pub fn begin_process(&mut self) -> Settings {
        (self.incarnation, self.is_asked_to_replace) = (self.incarnation + 1, false);
        if self.incarnation > 1 && self.releases.one_in(2) {
            self.level_max = version::LEVEL;
        }
        if self.params.clocks_jump {
            self.clock.offset_us = self.releases.below(1_000_000_000);
        }
        self.incoming = None;
        let (params, mut settings) = (&self.params, self.settings_of_flags());
        settings.node = node::Options {
            request_bytes_max: 1 << 20,
            pending_max: 1_000,
            quota_bytes: None,
            defrag_threshold_percent: 20,
            snapshot_count: params.snapshot_count,
            catch_up_entries: params.catch_up_entries,
            replay_dirty_bytes: params.replay_dirty_bytes,
            snapshot_dirty_bytes: params.snapshot_dirty_bytes,
            corrupt_check_ms: params.corrupt_check_ms,
            strict_reconfig_check: params.strict_reconfig,
            inflight_appends_max: params.inflight_appends_max,
            client_urls: vec![format!("http://m{}", self.id)],
            ..settings.node
        };
        settings.wal =
            wal::Options { segment_bytes: params.segment_bytes, batch_bytes: params.batch_bytes };
        (settings.level_max, settings.peer_urls) = (self.level_max, vec![self.url.clone()]);
        // The model takes the level of a sole founder for the highest, and the simulator adds any number of learners.
        settings.compression = !self.releases.one_in(5) || params.members == 1;
        settings.max_learners = usize::MAX;
        settings
    }

    fn settings_of_flags(&self) -> Settings {
        let mut flags = vec![format!("--name={}", self.name)];
        let repair = self.params.life.as_ref().and_then(|life| life.repair);
        flags.extend(repair.map(|repair| format!("--ringd-repair={repair}")));
        flags.extend(self.params.backs_up.then(|| "--ringd-backup-url=file:///backup".to_owned()));
        flags.extend(self.is_forced.then(|| "--force-new-cluster".to_owned()));
        if self.size > 0 {
            flags.push(format!("--ringd-cluster-size={}", self.size));
            flags.extend(
                ["--ringd-peers=peers", "--ringd-join-secret-file=secret"].map(String::from),
            );
            let restore = if self.restores_latest { "latest" } else { "none" };
            flags.extend(self.params.backs_up.then(|| format!("--ringd-restore-backup={restore}")));
        }
        match Config::parse_extended(flags, [("", ""); 0]) {
            Ok((Command::Run(config), extensions)) => Settings::of(&config, &extensions),
            other => panic!("the flags are not valid: {other:?}"),
        }
    }

    /// Builds the process around a member that has opened its data.
    pub fn run(&mut self, mut node: Node, serving: Serving, now_us: u64) {
        let (now_ms, metadata) = (self.clock.ms(now_us), node.metadata());
        let mut records = Vec::new();
        let mut visit =
            |it: wal::RecordRef<'_>| records.extend(Record::decode(it.kind, it.index, it.bytes()));
        wal::recover(&mut self.log_disk, &mut visit).expect("the member has just read it");
        self.shadow.restart(&records, (node.applier.applied_index(), node.applier.applied_term()));
        // This varies between members and between starts, so that all kinds of batches mix.
        if self.releases.one_in(2) {
            node.assume_slow_log();
        }
        if let Some(interval_ms) = self.params.lease_checkpoint_ms {
            node.checkpoint_leases_every(interval_ms);
        }
        if !self.params.rejoins {
            ringd::internals::skip_rejoining(&mut node);
        }
        if !self.params.postpones_checkpoints {
            ringd::internals::never_postpone_checkpoints(&mut node);
        }
        if let Some((cost, spill_bytes)) = self.params.slices {
            ringd::internals::slice_all_writes(
                &mut node,
                cost,
                self.params.decoded_parts,
                spill_bytes,
            );
            // Slices build up a backlog, so these runs also have followers that are full.
            ringd::internals::limit_backlog(&mut node, 16 << 10, 128 << 10);
        }
        self.kept_index = self.kept_index.max(node.raft().commit_index().0);
        (self.has_data, self.facts.id) = (true, metadata.member_id);
        let revision = node.applier.mvcc.current_revision();
        let mut server = serve(node, self.metrics.take(), now_ms);
        if self.params.backs_up {
            let unix_ms =
                archive::wall_clock(self.id, now_us).saturating_add_signed(self.wall_jump_ms);
            server.set_wall_clock(unix_ms, now_ms);
            server.node_mut().back_up(archive::settings());
            if let Some(record) = &self.clock_record {
                // In production, the recovery has taken some time since the node has last read the clock.
                let (now_ms, now_us) = (now_ms + 700, now_us + 700_000);
                ringd::internals::restore_clock_record(
                    server.node_mut(),
                    record,
                    now_ms,
                    (self.boots, now_us / 1_000),
                );
            }
            self.clock_record_due_us = 0;
        }
        let own = Identity { cluster: metadata.cluster_id, member: NodeId(metadata.member_id) };
        self.process = Some(Process {
            threads: (1..self.params.threads).map(|_| Thread::new(&mut server)).collect(),
            server,
            serving,
            next_poll_us: 0,
            is_saving: false,
            is_asking: false,
            had_damaged_file: false,
            transport: Transport::new(own),
            sockets: BTreeMap::new(),
            served: BTreeMap::new(),
            is_open: false,
            is_state_replaced: false,
            skipped: Vec::new(),
            inbox: VecDeque::new(),
            write_ahead: None,
            turn_at_us: None,
            paused_until_us: 0,
            pause_after_send_us: None,
            checked: 0,
            revision,
            digest: Digest::EMPTY,
        });
    }

    pub fn compare_after_start(&mut self, committed_history: &CommittedHistory) -> Check {
        self.process.as_mut().expect("it runs").is_state_replaced = true;
        self.compare(committed_history, u64::MAX)
    }

    /// Compares the state with the reference model. A failed checksum is right if the simulator has damaged the store.
    pub fn compare(&mut self, committed_history: &CommittedHistory, now_us: u64) -> Check {
        let process = self.process.as_mut().expect("it runs");
        if !ringd::internals::has_store(process.server.node()) || now_us < self.trusts_until_us {
            return Ok(());
        }
        match process.compare(committed_history) {
            Err(Mismatch::Unreadable(_))
                if self.store_disk.is_damaged() || process.had_damaged_file =>
            {
                process.is_state_replaced = true;
                Ok(())
            }
            result => Ok(result?),
        }
    }

    /// Whether this member must have applied all committed entries at the end of the run. A member that a disaster has
    /// left outside the cluster with the quorum is exempt.
    pub fn must_catch_up(&self) -> bool {
        let reports_conflict = |it: &Process| it.server.node().other_histories().next().is_some();
        let has_excuse =
            self.may_stay_behind && self.process.as_ref().is_some_and(reports_conflict);
        !self.is_in_minority && !has_excuse
    }

    /// Kills the process. `random` decides how much unsynced data is lost, as in a power failure.
    pub fn stop(&mut self, random: &mut Random) {
        if let Some(process) = self.process.take() {
            self.metrics = Some(process.server.into_metrics());
        }
        self.waiting = None;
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
        auth: rpc::AuthOptions { client_cert_auth: true, ..Default::default() },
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

/// Why a member's state could not be shown to equal the model's.
pub enum Mismatch {
    Unreadable(MvccError),
    Wrong(String),
}

impl From<String> for Mismatch {
    fn from(what: String) -> Mismatch {
        Mismatch::Wrong(what)
    }
}

impl From<Mismatch> for String {
    fn from(mismatch: Mismatch) -> String {
        match mismatch {
            Mismatch::Unreadable(error) => error.to_string(),
            Mismatch::Wrong(what) => what,
        }
    }
}

fn unreadable(error: impl Into<MvccError>) -> Mismatch {
    match error.into() {
        error @ MvccError::Corruption(_) => Mismatch::Unreadable(error),
        error => Mismatch::Wrong(error.to_string()),
    }
}

impl Process {
    /// Checks that the changes that the member has applied since the previous call match the reference model.
    fn compare(&mut self, committed_history: &CommittedHistory) -> Result<(), Mismatch> {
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
            return Err(format!("entry {index} is applied, and not committed").into());
        };
        let found = self.summary();
        if found != wanted {
            return Err(
                format!("after entry {index} the state is {found:?}, not {wanted:?}").into()
            );
        }
        let applier = &self.server.node().applier;
        let reader = applier.mvcc.reader(applier.store.view());
        let mut changes = reader.changes(Revision::new(self.revision + 1, 0));
        let mut digest = self.digest;
        while let Some(change) = changes.next().map_err(unreadable)? {
            let Revision { main, sub } = change.revision;
            let whole = change.kv.whole().map_err(unreadable)?;
            let kv = if change.delete { change.key } else { &whole };
            digest = digest_change(digest, main, sub, change.delete, kv);
        }
        self.revision = found.at.current;
        self.digest = digest;
        if digest != committed_history.model.digest_at(self.revision) {
            return Err(format!(
                "the changes up to revision {} are not those that are committed",
                self.revision
            )
            .into());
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
    pub fn compare_all(&mut self, committed_history: &CommittedHistory) -> Result<(), Mismatch> {
        let index = self.server.node().applier.applied_index();
        if index == 0 {
            // The member is joining and has no state yet.
            return Ok(());
        }
        let Some(wanted) = committed_history.summary(index) else {
            return Err(format!("entry {index} is applied, and was never committed").into());
        };
        let found = self.summary();
        if found != wanted {
            return Err(format!("at index {index} the state is {found:?}, not {wanted:?}").into());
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
            let outcome = outcome.map_err(unreadable)?;
            let model =
                committed_history.model.range(&request, wanted.at).expect("a revision to be read");
            let found: ringd::proto::etcdserverpb::RangeResponse =
                prost::Message::decode(&body[..]).map_err(|error| error.to_string())?;
            if found.kvs != model.kvs || outcome.count != model.count {
                return Err(format!(
                    "at index {index}, revision {revision}, the keys are {:?}, not {:?}",
                    found.kvs, model.kvs
                )
                .into());
            }
        }
        Ok(())
    }
}
