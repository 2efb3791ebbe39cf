//! The settings that decide a member's life.

use crate::config::{AutoCompaction, Config, Extensions, RestoreBackup, RestoreMoment};
use crate::node::{self, Metadata, Retention};
use crate::{raft, rpc, version};

/// The fixed part of the request timeout. As in etcd, the whole timeout is this plus two election timeouts.
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// Default interval of the corruption check, which compares the KV hashes of the members. Each check reads the whole
/// MVCC history, which takes about one CPU second for a few million revisions.
const CORRUPT_CHECK_MS: u64 = 60 * 60 * 1000;

/// What may be replaced without a person.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Repair {
    Nothing,
    Stores,
    Members,
}

#[derive(Clone, Debug)]
pub struct Settings {
    /// The IDs and the seed in these options are placeholders.
    pub node: node::Options,
    pub wal: wal::Options,
    pub lease_ttl_min_s: i64,
    /// The highest cluster level that this release supports.
    pub level_max: u16,
    pub compression: bool,
    pub max_learners: usize,
    pub checkpoints_leases: bool,
    pub checks_before_serving: bool,
    pub backs_up: bool,
    /// The path of the data directory, for messages.
    pub data_dir: String,
    pub peer_urls: Vec<String>,
    /// The value of `--ringd-cluster-size`; 0 with etcd's flags.
    pub size: usize,
    pub(super) restore: RestoreBackup,
    pub(super) restore_moment: RestoreMoment,
    pub repair: Repair,
    pub force_new_cluster: bool,
}

impl Settings {
    pub fn of(config: &Config, extensions: &Extensions) -> Settings {
        let managed = extensions.self_managed.as_ref();
        Settings {
            node: node_options(config, Metadata { cluster_id: 0, member_id: 0 }),
            wal: wal::Options::default(),
            lease_ttl_min_s: lease_ttl_min_s(config),
            level_max: version::LEVEL,
            compression: extensions.compression,
            max_learners: config.max_learners,
            checkpoints_leases: config.gates.lease_checkpoint,
            checks_before_serving: config.gates.initial_corrupt_check,
            backs_up: extensions.backup.is_some(),
            data_dir: config.data_dir.display().to_string(),
            peer_urls: config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect(),
            size: managed.map_or(0, |managed| managed.size),
            restore: managed.map_or(RestoreBackup::Ignore, |managed| managed.restore.clone()),
            restore_moment: managed.map(|managed| managed.moment.clone()).unwrap_or_default(),
            repair: match (extensions.repair, extensions.repairs_only_stores) {
                (false, _) => Repair::Nothing,
                (true, true) => Repair::Stores,
                (true, false) => Repair::Members,
            },
            force_new_cluster: config.force_new_cluster,
        }
    }

    pub fn is_self_managed(&self) -> bool {
        self.size > 0
    }

    /// Whether empty members restore the backup without a person.
    pub(super) fn restores_by_itself(&self) -> bool {
        self.backs_up && !matches!(self.restore, RestoreBackup::Stop | RestoreBackup::Ignore)
    }

    /// The level at which a new cluster of one member begins. The highest would end the way back to release 0.2.0.
    pub(super) fn founding_level(&self) -> u16 {
        if self.compression { self.level_max } else { self.level_max.min(version::UNCOMPRESSED) }
    }
}

/// The minimum lease TTL. As in etcd, it is 1.5 election timeouts, rounded up to whole seconds.
pub fn lease_ttl_min_s(config: &Config) -> i64 {
    let seconds = (config.election_timeout_ms * 3 / 2).div_ceil(1000);
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

pub fn request_timeout_ms(config: &Config) -> u64 {
    REQUEST_TIMEOUT_MS + 2 * config.election_timeout_ms
}

/// Derives the node's options from the configuration. `first_id` and `seed` are left at 0.
pub fn node_options(config: &Config, metadata: Metadata) -> node::Options {
    node::Options {
        metadata,
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter().map(ToString::to_string).collect(),
        heartbeat_ms: config.heartbeat_interval_ms,
        election_ms: config.election_timeout_ms,
        quota_bytes: config.quota_bytes(),
        request_bytes_max: config.max_request_bytes,
        pending_max: rpc::PENDING_PROPOSALS_MAX,
        patience_ms: request_timeout_ms(config),
        snapshot_count: config.snapshot_count,
        catch_up_entries: config.snapshot_catchup_entries,
        replay_dirty_bytes: node::REPLAY_DIRTY_BYTES,
        snapshot_dirty_bytes: node::SNAPSHOT_DIRTY_BYTES,
        corrupt_check_ms: Some(config.corrupt_check_ms.unwrap_or(CORRUPT_CHECK_MS)),
        strict_reconfig_check: config.strict_reconfig_check,
        retention: match config.auto_compaction {
            AutoCompaction::Off => Retention::Off,
            AutoCompaction::Periodic { retention_ms } => Retention::Periodic { retention_ms },
            AutoCompaction::Revision { retention } => Retention::Revision { revisions: retention },
        },
        defrag_threshold_percent: config.defrag_threshold_percent,
        first_id: 0,
        inflight_appends_max: raft::limits::INFLIGHT_APPENDS_MAX,
        seed: 0,
    }
}
