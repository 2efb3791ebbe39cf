//! Builds the server from the data directory: opens the store, recovers the log, and derives each layer's options from
//! the configuration.
//!
//! The store is opened first, since its applied index determines which log entries are still needed. Every file is
//! synced (`files::settle`) before it is read.

use crate::apply::{self, Applier};
use crate::auth::{self, jwt::Jwt};
use crate::config::{AuthToken, AutoCompaction, Config, Extensions, LogLevel};
use crate::h2;
use crate::node::{self, Metadata, Node, Retention};
use crate::peer::Identity;
use crate::raft::{self, NodeId};
use crate::rpc::{self, AuthOptions, Metrics, Server, TokenKind};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::segments::Segments;
use crate::shell::disk::snapshot_disk::SnapshotDisk;
use crate::shell::disk::{files, memory, sigbus, store_file, warm};
use crate::shell::network::local_address;
use crate::shell::network::peer_metrics::PeerMetrics;
use crate::shell::network::tls::Tls;
use crate::shell::reactor::peers::Peers;
use crate::shell::runtime::clock::{Clock, unix_ms};
use crate::shell::runtime::uring;
use crate::shell::startup::join::{self, InitialMembership};
use crate::shell::{log, process_metrics};
use crate::{store, version};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

/// The fixed part of the request timeout. As in etcd, the whole timeout is this plus two election timeouts.
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// Default interval of the corruption check, which compares the KV hashes of the members. Each check reads the whole
/// MVCC history, which takes about one CPU second for a few million revisions.
const CORRUPT_CHECK_MS: u64 = 60 * 60 * 1000;
/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;

/// Why a member cannot start or go on, in one line.
#[derive(Debug)]
pub enum Failure {
    /// Its data is damaged, so a new copy from the other members would help.
    Damaged(String),
    Other(String),
}

impl From<String> for Failure {
    fn from(line: String) -> Failure {
        Failure::Other(line)
    }
}

impl Failure {
    pub fn new(is_damage: bool, line: String) -> Failure {
        if is_damage { Failure::Damaged(line) } else { Failure::Other(line) }
    }
}

/// Builds the server and its peer transport. `founding` is the initial membership if
/// the data directory was just created.
pub fn server(
    config: &Config,
    extensions: &Extensions,
    data_dir: &DataDir,
    founding: Option<InitialMembership>,
    tls: &Tls,
    clock: Clock,
) -> Result<(Server, Peers), Failure> {
    let now_ms = clock.now_ms();
    let store_path = data_dir.store_path();
    SnapshotDisk::clean(&store_path)
        .map_err(|error| format!("{}: {error}", store_path.display()))?;
    let mut store =
        store_file::open_or_diagnose(&store_path, data_dir.was_unclean())?.map_err(|error| {
            use store::OpenError::{Corruption, Length, NoMeta, Truncated};
            let is_damage =
                matches!(error, Corruption(_) | Length(_) | NoMeta(..) | Truncated { .. });
            Failure::new(is_damage, format!("{}: {error}", store_path.display()))
        })?;
    // Install the handler before the applier reads its pages through the map.
    sigbus::install(store.warmer());
    warm::begin(store.warmer(), store.file_len());
    let known = apply::identity(&store).map_err(|error| Failure::Damaged(error.to_string()))?;
    let is_new = known.is_none();
    let InitialMembership { cluster, member_id, joins } = match (known, founding) {
        // The stored membership wins: as in etcd, the `--initial-*` flags only apply to the first start.
        (Some((cluster, member_id)), _) => {
            if config.discovery.is_some() {
                tracing::warn!(
                    "discovery token is ignored since cluster already initialized; valid logs are found"
                );
            }
            InitialMembership { cluster, member_id, joins: false }
        }
        (None, Some(founding)) => founding,
        // The first run ended before its first checkpoint, so all of its data is in the log.
        (None, None) => join::initial_membership(config, &tls.peer_client_config(), false)?,
    };
    // Two processes with one ID would break Raft, and a self-managed cluster follows either to its address.
    let stored = cluster.member(member_id).map_or("", |member| &member.name);
    if extensions.self_managed.is_some() && !["", &config.name].contains(&stored) {
        return Err(Failure::Other(format!(
            "data directory {} belongs to the member {stored}, not to {}; start with --name {stored} if that member \
             runs nowhere else, or empty the directory",
            config.data_dir.display(),
            config.name
        )));
    }
    let metadata = Metadata { cluster_id: cluster.id, member_id };
    let (lease_ttl_min_s, level_max) = (lease_ttl_min_s(config), version::LEVEL);
    let applier = apply::Options { lease_ttl_min_s, joins, level_max };
    let in_store = |error| Failure::Damaged(format!("{}: {error}", store_path.display()));
    if is_new && !extensions.compression {
        // A new cluster of one member begins at the highest level, which would end the way back to release 0.2.0.
        let founding = apply::Options { level_max: version::UNCOMPRESSED, ..applier };
        store = Applier::open(store, cluster.clone(), member_id, founding, now_ms)
            .map_err(in_store)?
            .store;
    }
    let mut applier =
        Applier::open(store, cluster, member_id, applier, now_ms).map_err(in_store)?;
    applier.auth.tokens.set_ttl_ms(config.auth_token_ttl_s.saturating_mul(1000));

    let in_log = |error: &dyn std::fmt::Display| {
        format!("log in {}: {error}", data_dir.wal_path().display())
    };
    let mut segments = Segments::open(data_dir.wal_path(), data_dir.was_unclean())
        .map_err(|error| in_log(&error))?;
    let seed = files::random().map_err(|error| format!("/dev/urandom: {error}"))?;
    let seed = u64::from_be_bytes(seed);
    let mut options = node_options(config, metadata, seed);
    let applied = applier.applied_index();
    let (entries, bytes) = options.kept_log(applier.cluster.members().len());
    // The archive may lack entries that the last checkpoint has.
    let entries = if extensions.backup.is_some() { usize::MAX } else { entries };
    let mut recovered = node::Recovered::new((applied, applier.applied_term()), entries, bytes);
    if config.force_new_cluster {
        recovered = recovered.forcing_new_cluster();
    }
    let log = wal::recover(&mut segments, &mut |record| {
        recovered.visit(record.kind, record.index, record.bytes());
    })
    .map_err(|error| {
        // A file that cannot be read may only have the wrong owner.
        let is_damage = match &error {
            wal::RecoverError::List(source) | wal::RecoverError::Read { source, .. } => {
                source.raw_os_error() == Some(libc::EIO)
            }
            _ => true,
        };
        Failure::new(is_damage, in_log(&error))
    })?;
    if let Some(torn) = &log.torn {
        tracing::warn!(
            segment = %torn.segment,
            offset = torn.offset,
            bytes = torn.bytes,
            "the log ends in a write that was interrupted; it was never acknowledged and is dropped"
        );
    }
    tracing::info!(
        applied_index = applied,
        log_records = log.records,
        took_ms = clock.now_ms() - now_ms,
        "recovered from the data directory"
    );
    // A leader of release 0.1.0 drops proposals whose IDs are below those that it has seen, and that release derives
    // them from the clock. While a downgrade is possible, the IDs must therefore follow the clock too.
    options.first_id = match recovered.first_id_by_clock(&applier, unix_ms()) {
        Some(node::ClockId { id, wait_ms }) => {
            std::thread::sleep(std::time::Duration::from_millis(wait_ms));
            id
        }
        None => recovered.first_id(&applier, seed),
    };
    let log = wal::Writer::new(wal::Options::default(), log);
    let mut node = Node::new(applier, log, recovered, options, now_ms).map_err(|error| {
        use node::OpenError::{Foreign, Record, TooOld};
        Failure::new(!matches!(error, Foreign { .. } | Record { .. } | TooOld(_)), in_log(&error))
    })?;
    if let Some(managed) = &extensions.self_managed {
        let urls = config.initial_advertise_peer_urls.iter().map(ToString::to_string);
        node.manage_members(managed.size, urls.collect());
    }
    if extensions.repair {
        node.enable_repairs();
    }
    if let Some(path) = &extensions.root_password_file {
        node.require_root_user(hash_password(config, &read_password(path)?)?);
    }
    if let Some(settings) = &extensions.audit {
        let (log, last) = log::audit::start(settings)?;
        node.set_wall_clock(unix_ms().saturating_sub(clock.now_ms()));
        node.audit_to(log, last);
    }
    node.limit_learners(config.max_learners);
    node.set_compression(extensions.compression);
    node.set_memory(memory::free_bytes());
    if config.gates.lease_checkpoint {
        node.checkpoint_leases();
    }
    if config.gates.initial_corrupt_check {
        node.check_before_serving();
    }
    let of_peers = Rc::new(PeerMetrics::new(member_id));
    let own = Identity { cluster: metadata.cluster_id, member: NodeId(member_id) };
    let peers = Peers::new(own, of_peers.clone(), local_address::announce(config));
    let of_tls = tls.metrics();
    let process = move || process_metrics::render() + &of_peers.render() + &of_tls();
    let started = std::time::Instant::now();
    let elapsed = move || started.elapsed().as_secs_f64();
    let mut metrics = Metrics::new(member_id, Box::new(process), Box::new(elapsed));
    if config.extensive_metrics {
        metrics.measure_handling();
    }
    let auth = auth_options(config)?;
    let options = rpc::Options { auth, ..rpc_options(config) };
    let mut server = Server::new(node, options, metrics, now_ms);
    server.set_wall_clock(unix_ms(), clock.now_ms());
    if extensions.statistics {
        server.keep_statistics();
    }
    server.explain_no_space();
    Ok((server, peers))
}

/// Reads the file of `--ringd-root-password-file`. The end of the line is not part of the password.
pub fn read_password(path: &Path) -> Result<String, String> {
    let line = |what: &dyn std::fmt::Display| {
        format!("--ringd-root-password-file: {}: {what}", path.display())
    };
    let text = std::fs::read_to_string(path).map_err(|error| line(&error))?;
    let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains('\n') {
        return Err(line(&format!("it must have one line of 1 to {PASSWORD_BYTES_MAX} bytes")));
    }
    Ok(password.to_owned())
}

fn hash_password(config: &Config, password: &str) -> Result<String, String> {
    let salt = files::random().map_err(|error| format!("/dev/urandom: {error}"))?;
    Ok(auth::encode_hash(&auth::password::hash(password, config.bcrypt_cost, salt)))
}

/// The minimum lease TTL. As in etcd, it is 1.5 election timeouts, rounded up to whole seconds.
pub fn lease_ttl_min_s(config: &Config) -> i64 {
    let seconds = (config.election_timeout_ms * 3 / 2).div_ceil(1000);
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

fn request_timeout_ms(config: &Config) -> u64 {
    REQUEST_TIMEOUT_MS + 2 * config.election_timeout_ms
}

/// Derives the Raft node's options from the configuration. The caller must still set the option `first_id`, the start
/// of the counter for proposal and lease ids, because its value depends on the data on disk.
pub fn node_options(config: &Config, metadata: Metadata, seed: u64) -> node::Options {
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
        seed,
    }
}

fn rpc_options(config: &Config) -> rpc::Options {
    // 0 on the command line means never. Half of the range leaves room for adding the current time.
    let or_never = |ms| if ms == 0 { u64::MAX / 2 } else { ms };
    rpc::Options {
        max_txn_ops: config.max_txn_ops,
        max_request_bytes: config.max_request_bytes,
        request_timeout_ms: request_timeout_ms(config),
        max_learners: config.max_learners,
        auth: AuthOptions::default(),
        progress_interval_ms: config.watch_progress_notify_interval_ms,
        gateway: config.enable_grpc_gateway,
        warning_request_ms: config.warning_request_ms,
        warning_apply_ms: config.warning_apply_ms,
        pprof: config.enable_pprof || config.log.level == LogLevel::Debug,
        traces: config.log.level == LogLevel::Debug,
        command_line: std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect(),
        fds_max: uring::soft_limit(libc::RLIMIT_NOFILE),
        access: rpc::Access { origins: config.cors.clone(), hosts: config.host_whitelist.clone() },
        h2: h2::Limits {
            concurrent_streams_max: config
                .max_concurrent_streams
                .min(h2::Limits::default().concurrent_streams_max),
            ping_min_interval_ms: config.keepalive.min_time_ms,
            keepalive_interval_ms: or_never(config.keepalive.interval_ms),
            keepalive_timeout_ms: or_never(config.keepalive.timeout_ms),
            ..h2::Limits::default()
        },
    }
}

/// Derives the authentication options from the configuration, and loads the JWT keys if there are any.
fn auth_options(config: &Config) -> Result<AuthOptions, String> {
    let tokens = match &config.auth_token {
        AuthToken::Simple => TokenKind::Simple,
        AuthToken::None => TokenKind::None,
        AuthToken::Jwt { method, public_key, private_key, ttl_s } => {
            let read = |path: &Option<PathBuf>| match path {
                Some(path) => std::fs::read(path)
                    .map(Some)
                    .map_err(|error| format!("--auth-token: {}: {error}", path.display())),
                None => Ok(None),
            };
            let (public, private) = (read(public_key)?, read(private_key)?);
            let jwt = Jwt::new(method, public.as_deref(), private.as_deref(), *ttl_s);
            TokenKind::Jwt(Arc::new(jwt.map_err(|error| format!("--auth-token: {error}"))?))
        }
    };
    let client_cert_auth = config.client_security.client_cert_auth;
    Ok(AuthOptions { tokens, bcrypt_cost: config.bcrypt_cost, client_cert_auth })
}
