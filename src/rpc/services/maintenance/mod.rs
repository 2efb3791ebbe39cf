//! `etcdserverpb.Maintenance`: status, alarms, hashes, defragmentation and downgrades. `Snapshot` is in [`backup`].

pub mod backup;

use std::collections::VecDeque;

use bytes::Bytes;

use crate::apply::envelope::Kind;
use crate::grpc::Code;
use crate::mvcc::{HashBucket, HashKv, ResidencyProbe};
use crate::node::PageWait;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    StatusRequest, StatusResponse,
};
use crate::proto::membershippb::DowngradeInfoSetRequest;
use crate::raft::NodeId;
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::metrics::Timing;
use crate::rpc::reads::Read;
use crate::rpc::scheduler::tasks::TaskQueue;
use crate::rpc::transport::connection::{Caller, Connections, StreamKey};
use crate::rpc::unary::{AfterApply, UnaryResult, attempt};
use crate::rpc::{Core, limits};
use crate::version;

const NOT_DEFRAGMENTED: RpcError =
    RpcError::new(Code::DataLoss, "the store may be damaged, so it is not defragmented");

/// Maximum number of revisions that a Hash or HashKV call reads in one step. Chosen so that a step takes far less than
/// a millisecond.
const HASH_SLICE: usize = 512;

/// A version as (major, minor).
type Minor = (i64, i64);

/// The action of a Downgrade request, with its target version.
pub enum Downgrade {
    Validate(Minor),
    Enable(Minor),
    Cancel,
}

fn text_of((major, minor): Minor) -> String {
    format!("{major}.{minor}.0")
}

/// Parses a version as etcd's semver library does. The patch number is optional.
fn target_of(text: &str) -> Option<Minor> {
    let (numbers, build) = text.split_once('+').unwrap_or((text, ""));
    let (numbers, stage) = numbers.split_once('-').unwrap_or((numbers, ""));
    let is_label = |part: &str| {
        !part.is_empty() && part.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
    };
    let is_tail = |tail: &str| tail.is_empty() || tail.split('.').all(is_label);
    let numbers: Option<Vec<i64>> = numbers.split('.').map(|part| part.parse().ok()).collect();
    match numbers?[..] {
        [major, minor, _] if is_tail(stage) && is_tail(build) => Some((major, minor)),
        [major, minor] if !text.contains(['+', '-']) => Some((major, minor)),
        _ => None,
    }
}

/// A Hash or HashKV call in progress.
pub struct HashTask {
    pub caller: Caller,
    /// The revision for the response header.
    revision: i64,
    work: HashKind,
}

enum HashKind {
    Kv(HashKv),
    Bucket(HashBucket),
}

/// Formats an alarm for the `errors` of a Status response, as Go prints an `AlarmMember` message. The fields are
/// separated by one space; etcd uses one or two, depending on its build.
fn alarm_text(raised: &AlarmMember) -> String {
    let member = (raised.member_id != 0).then(|| format!("memberID:{}", raised.member_id));
    let alarm = match AlarmType::try_from(raised.alarm) {
        Ok(AlarmType::None) => None,
        Ok(alarm) => Some(format!("alarm:{}", alarm.as_str_name())),
        Err(_) => Some(format!("alarm:{}", raised.alarm)),
    };
    [member, alarm].into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// The state of the Maintenance service.
#[derive(Default)]
pub(crate) struct Service {
    pub defragments: Vec<(Caller, u64)>,
    /// MoveLeader calls that wait for their target to become leader.
    pub transfers: Vec<(Caller, NodeId)>,
    pub hashes: TaskQueue<HashTask>,
    pub hash_pages: PageWait,
    pub backups: VecDeque<StreamKey>,
}

impl Core {
    pub(crate) fn status(&mut self, message: Bytes) -> UnaryResult {
        let _: StatusRequest = attempt!(decode(message));
        let raft = self.node.raft();
        let applier = &self.node.applier;
        let mut errors = Vec::new();
        if raft.leader().is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        errors.extend(
            self.catch_up_status().map(|catch_up_status| format!("etcdserver: {catch_up_status}")),
        );
        errors.extend(self.other_histories().map(|refusal| format!("etcdserver: {refusal}")));
        errors.extend(applier.alarms.all().iter().map(alarm_text));
        let response = StatusResponse {
            header: None,
            version: version::VERSION.to_owned(),
            db_size: applier.size_bytes() as i64,
            leader: raft.leader().map_or(0, |leader| leader.0),
            raft_index: raft.commit_index().0,
            raft_term: raft.term().0,
            raft_applied_index: applier.applied_index(),
            errors,
            db_size_in_use: applier.store.in_use_bytes() as i64,
            is_learner: self.node.is_learner(),
            storage_version: self.cluster_version().to_owned(),
            db_size_quota: self.node.quota_bytes().map_or(-1, |quota| quota as i64),
            downgrade_info: Some(DowngradeInfo {
                enabled: applier.downgrade.is_some(),
                target_version: applier.downgrade.clone().unwrap_or_default(),
            }),
        };
        let body = prost::Message::encode_to_vec(&response);
        UnaryResult::Now(Ok(Message::new(&self.current_header(), &body)))
    }

    /// Returns one error text for each peer that this member rejects because the peer's Raft log is unrelated to its
    /// own, although both have the same cluster ID. That happens when a cluster is bootstrapped again, for example from
    /// a backup.
    pub(crate) fn other_histories(&self) -> impl Iterator<Item = String> + '_ {
        let refused = self.node.other_histories();
        let forked = self.node.forked_members().map(|id| {
            format!("member {:x} has committed other entries: a data directory was copied or rolled back", id.0)
        });
        refused
            .map(|(id, cause)| format!("member {:x} belongs to another history: {cause}", id.0))
            .chain(forked)
    }

    /// Describes this member's progress, if it is receiving a snapshot or still catching up after joining.
    pub(crate) fn catch_up_status(&self) -> Option<String> {
        match self.node.arriving() {
            Some(arriving) => Some(arriving.to_string()),
            None if !self.node.has_store() || (self.is_early && self.node.needs_store()) => {
                Some("the store is damaged; waiting for a copy from another member".to_owned())
            }
            None if self.serves_only_status() && self.other_histories().next().is_none() => {
                let applied = self.node.applier.applied_index();
                Some(format!("catching up with the other members: entry {applied} is applied"))
            }
            None => None,
        }
    }

    /// The cluster version, which is also reported as the storage version.
    pub(crate) fn cluster_version(&self) -> &str {
        &self.node.applier.cluster_version
    }

    /// Handles the Downgrade RPC. Enabling a downgrade only changes the versions that members report.
    ///
    /// No data on disk has to be converted. This server has no release that emulates an older etcd, and a member that
    /// runs an older etcd receives its data as a Raft snapshot.
    pub(crate) fn downgrade(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let request: DowngradeRequest = attempt!(decode(message));
        let target = || target_of(&request.version).ok_or(error::BAD_DOWNGRADE_FORMAT);
        let asked = match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate) => Downgrade::Validate(attempt!(target())),
            Ok(DowngradeAction::Enable) => Downgrade::Enable(attempt!(target())),
            Ok(DowngradeAction::Cancel) => Downgrade::Cancel,
            Err(_) => return RpcError::new(Code::Unknown, "etcdserver: unknown method").into(),
        };
        self.read_later(Read::Downgrade(caller, asked))
    }

    /// Continues a Downgrade call once its read index has been applied.
    pub(crate) fn downgrade_now(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        asked: Downgrade,
    ) {
        let set = match asked {
            Downgrade::Validate(target) => {
                let result = self.check_downgrade(target).map(|()| self.downgraded());
                return self.reply(connections, caller, result);
            }
            Downgrade::Enable(target) => match self.check_downgrade(target) {
                Ok(()) => DowngradeInfoSetRequest { enabled: true, ver: text_of(target) },
                Err(error) => return self.reply(connections, caller, Err(error)),
            },
            // The cluster still has the version of the etcd that it was migrated from. Cancel raises it.
            Downgrade::Cancel
                if self.node.applier.downgrade.is_none()
                    && self.node.etcd_members() == 0
                    && self.cluster_version() != version::CLUSTER_VERSION =>
            {
                DowngradeInfoSetRequest { enabled: false, ver: version::CLUSTER_VERSION.to_owned() }
            }
            // If no downgrade is in progress, etcd only logs an error, and the call succeeds.
            Downgrade::Cancel if self.node.applier.downgrade.is_none() => {
                let message = self.downgraded();
                return self.reply(connections, caller, Ok(message));
            }
            Downgrade::Cancel => {
                let target = self.node.applier.downgrade.as_deref().and_then(target_of);
                // A downgrade goes back exactly one minor version, so cancelling it restores the next one.
                let began = target.map(|(major, minor)| text_of((major, minor.saturating_add(1))));
                DowngradeInfoSetRequest { enabled: false, ver: began.unwrap_or_default() }
            }
        };
        let set = prost::Message::encode_to_vec(&set);
        let credentials = &self.credentials(connections, caller);
        if let UnaryResult::Now(result) =
            self.propose(credentials, caller, Kind::Downgrade, &set, AfterApply::Downgraded)
        {
            self.reply(connections, caller, result);
        }
    }

    pub(crate) fn downgraded(&self) -> Message {
        let cluster = self.cluster_version();
        let minor = cluster.rsplit_once('.').map_or(cluster, |(minor, _)| minor);
        let response = DowngradeResponse { header: None, version: minor.to_owned() };
        Message::new(&self.current_header(), &prost::Message::encode_to_vec(&response))
    }

    /// Checks that the target is exactly one minor version lower, and that no downgrade is in progress.
    fn check_downgrade(&self, (major, minor): Minor) -> Result<(), RpcError> {
        if target_of(self.cluster_version()) != minor.checked_add(1).map(|from| (major, from)) {
            return Err(error::BAD_DOWNGRADE_TARGET);
        }
        match self.node.applier.downgrade {
            Some(_) => Err(error::DOWNGRADE_IN_PROGRESS),
            None => Ok(()),
        }
    }

    /// Logs a change of the cluster version. The log lines have etcd's wording, because operators wait for them during
    /// an upgrade or downgrade.
    pub(crate) fn cluster_version_changed(&self, from: &str) {
        let to = self.cluster_version();
        tracing::info!(from, to, "updated cluster version");
        if let Some(target) = &self.node.applier.downgrade {
            tracing::info!(
                "target-version" = target,
                "server-version" = version::VERSION,
                "The server is ready to downgrade"
            );
        }
    }

    pub(crate) fn alarm(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: AlarmRequest = attempt!(decode(message.clone()));
        // An unknown action is treated as GET. As a log entry, it would crash etcd members.
        if request.action() != AlarmAction::Get {
            // Raising an unknown alarm type would crash etcd 3.5 members. Disarming one does not.
            let is_unknown = AlarmType::try_from(request.alarm).is_err();
            let is_raised = request.action() == AlarmAction::Activate;
            if is_raised && is_unknown && self.node.etcd_members() > 0 {
                return RpcError::new(Code::InvalidArgument, "unknown alarm type").into();
            }
            if is_raised && self.node.applier.alarms.all().len() >= limits::ALARMS_MAX {
                return error::TOO_MANY_REQUESTS.into();
            }
            return self.propose(credentials, caller, Kind::Alarm, &message, AfterApply::Reply);
        }
        self.read_later(Read::Alarms(caller, request.alarm))
    }

    pub(crate) fn alarms_now(&mut self, alarm: i32) -> Result<Message, RpcError> {
        let response = self.node.applier.alarms.get(alarm);
        Ok(Message::new(&self.current_header(), &prost::Message::encode_to_vec(&response)))
    }

    pub(crate) fn hash(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let _: HashRequest = attempt!(decode(message));
        self.start_hash(connections, caller, HashKind::Bucket(HashBucket::begin(0)))
    }

    pub(crate) fn hash_kv(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: HashKvRequest = attempt!(decode(message));
        let applier = &self.node.applier;
        let reader = applier.mvcc.reader(applier.store.view());
        let hash = HashKv::begin(&reader, request.revision);
        let hash = attempt!(hash.map_err(|error| self.read_error(error)));
        self.start_hash(connections, caller, HashKind::Kv(hash))
    }

    fn start_hash(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        work: HashKind,
    ) -> UnaryResult {
        let revision = self.node.applier.mvcc.current_revision();
        self.queue_hash(connections, HashTask { caller, revision, work });
        UnaryResult::Later
    }

    /// Drops the task if its call has ended.
    fn queue_hash(&mut self, connections: &mut Connections, task: HashTask) {
        if task.caller.waits(connections)
            && let Some(connection) = self.identified(connections, task.caller)
        {
            self.maintenance.hashes.push(connection, task);
        }
    }

    fn seconds_since(&self, caller: &Caller) -> f64 {
        self.now_ms.saturating_sub(caller.since_ms) as f64 / 1e3
    }

    /// Advances the next Hash or HashKV call by one step, which reads a limited number of revisions.
    pub(crate) fn step_hashes(&mut self, connections: &mut Connections) {
        let Some(mut task) = self.maintenance.hashes.pop() else { return };
        let from = match &task.work {
            HashKind::Kv(hash) => hash.position(),
            HashKind::Bucket(hash) => hash.position(),
        };
        let lacks_pages = self.node.waits_for_pages(&mut self.maintenance.hash_pages, |it| {
            ResidencyProbe::of_slice(
                it.mvcc.reader(it.store.view()),
                HASH_SLICE as u64,
                usize::MAX,
            )
            .history(from);
        });
        if lacks_pages {
            return self.queue_hash(connections, task);
        }
        self.scheduler.charge((HASH_SLICE * limits::STEP_COST) as u64);
        let applier = &self.node.applier;
        let reader = applier.mvcc.reader(applier.store.view());
        let step = match &mut task.work {
            HashKind::Kv(hash) => hash.step(&reader, HASH_SLICE).map(|done| {
                done.map(|value| {
                    prost::Message::encode_to_vec(&HashKvResponse {
                        header: None,
                        hash: value.hash,
                        compact_revision: value.compact_revision,
                        hash_revision: value.hash_revision,
                    })
                })
            }),
            HashKind::Bucket(hash) => hash.step(&reader, HASH_SLICE).map(|done| {
                let body =
                    |hash| prost::Message::encode_to_vec(&HashResponse { header: None, hash });
                done.map(body)
            }),
        };
        let result = match step {
            Ok(None) => return self.queue_hash(connections, task),
            Ok(Some(body)) => {
                let timing = match task.work {
                    HashKind::Kv(_) => Timing::HashRev,
                    HashKind::Bucket(_) => Timing::Hash,
                };
                self.metrics.observe(timing, self.seconds_since(&task.caller));
                Ok(Message::new(&self.header(task.revision), &body))
            }
            Err(error) => Err(self.read_error(error)),
        };
        self.reply(connections, task.caller, result);
    }

    /// Starts a defragmentation. The call gets its response when that has finished.
    pub(crate) fn defragment(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let _: DefragmentRequest = attempt!(decode(message));
        tracing::info!("starting defragment");
        let ticket = self.node.start_defragment();
        self.maintenance.defragments.push((caller, ticket));
        UnaryResult::Later
    }

    pub(crate) fn finish_defragments(&mut self, connections: &mut Connections) {
        let node = &self.node;
        let done =
            self.maintenance.defragments.extract_if(.., |(_, ticket)| node.defragmented(*ticket));
        for (caller, _) in done.collect::<Vec<_>>() {
            if self.node.may_be_damaged() {
                self.reply(connections, caller, Err(NOT_DEFRAGMENTED));
                continue;
            }
            tracing::info!(
                "current-db-size-bytes" = self.node.applier.size_bytes(),
                "current-db-size-in-use-bytes" = self.node.applier.store.in_use_bytes(),
                "finished defragmenting directory"
            );
            tracing::info!("finished defragment");
            self.metrics.observe(Timing::Defrag, self.seconds_since(&caller));
            // This response has no header.
            self.reply(connections, caller, Ok(Message::of(&DefragmentResponse::default())));
        }
    }
}
