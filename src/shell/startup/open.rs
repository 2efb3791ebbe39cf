//! Builds the server from the data directory, and derives each layer's options from the configuration. Every file is
//! synced (`files::settle`) before it is read.

use crate::auth::{self, jwt::Jwt};
use crate::config::{AuthToken, Config, Extensions, LogLevel};
use crate::h2;
use crate::member::bootstrap::InitialMembership;
use crate::member::failure::Failure;
use crate::member::life::Life;
use crate::member::open::{Moment, Opened};
use crate::member::serving::Serving;
use crate::member::settings::request_timeout_ms;
use crate::member::volume::{Data, Volume};
use crate::node::Metadata;
use crate::peer::Identity;
use crate::raft::NodeId;
use crate::rpc::{self, AuthOptions, Metrics, Server, TokenKind};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::segments::Segments;
use crate::shell::disk::snapshot_disk::SnapshotDisk;
use crate::shell::disk::volume::MemberFiles;
use crate::shell::disk::{files, memory, sigbus, store_file, warm};
use crate::shell::network::local_address;
use crate::shell::network::peer_metrics::PeerMetrics;
use crate::shell::network::tls::Tls;
use crate::shell::reactor::peers::Peers;
use crate::shell::runtime::clock::{Clock, unix_ms};
use crate::shell::runtime::uring;
use crate::shell::startup::join;
use crate::shell::{log, process_metrics};
use crate::store::Store;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;

/// The store and the log of a locked data directory.
struct Files<'a> {
    config: &'a Config,
    tls: &'a Tls,
    data_dir: &'a DataDir,
    founding: Option<InitialMembership>,
    segments: Option<Segments>,
}

impl Data for Files<'_> {
    fn open_store(&mut self) -> Result<Store, Failure> {
        let path = self.data_dir.store_path();
        let store = store_file::open_or_diagnose(&path, self.data_dir.was_unclean())?;
        let store = store.map_err(|error| Failure::at(path.display(), &error))?;
        // Install the handler before the applier reads its pages through the map.
        sigbus::install(store.warmer());
        warm::begin(store.warmer(), store.file_len());
        Ok(store)
    }

    fn log(&mut self) -> Result<&mut dyn wal::SegmentSource, Failure> {
        let segments = Segments::open(self.data_dir.wal_path(), self.data_dir.was_unclean());
        let segments = segments.map_err(|error| format!("{}: {error}", self.names().1))?;
        Ok(self.segments.insert(segments))
    }

    fn initial_membership(&mut self) -> Result<InitialMembership, Failure> {
        match self.founding.take() {
            Some(founding) => Ok(founding),
            // The first run ended before its first checkpoint, so all of its data is in the log.
            None => {
                Ok(join::initial_membership(self.config, &self.tls.peer_client_config(), false)?)
            }
        }
    }

    fn names(&self) -> (String, String) {
        let (store, log) = (self.data_dir.store_path(), self.data_dir.wal_path());
        (store.display().to_string(), format!("log in {}", log.display()))
    }
}

/// Builds the server and its peer transport. `founding` is the initial membership if the data directory was just
/// created.
pub fn server(
    (config, extensions): (&Config, &Extensions),
    (life, volume): (&Life, &mut dyn Volume),
    data_dir: &DataDir,
    founding: Option<InitialMembership>,
    tls: &Tls,
    clock: Clock,
) -> Result<(Server, Peers, Serving), Failure> {
    let now_ms = clock.now_ms();
    let store_path = data_dir.store_path();
    SnapshotDisk::clean(&store_path)
        .map_err(|error| format!("{}: {error}", store_path.display()))?;
    if founding.is_none() && config.discovery.is_some() {
        tracing::warn!(
            "discovery token is ignored since cluster already initialized; valid logs are found"
        );
    }
    let random = files::random().map_err(|error| format!("/dev/urandom: {error}"))?;
    let moment = Moment { now_ms, unix_ms: unix_ms(), random: u64::from_be_bytes(random) };
    let mut files = Files { config, tls, data_dir, founding, segments: None };
    let Opened { mut node, serving, wait_ms, log_records } =
        life.open(volume, &mut files, moment)?;
    tracing::info!(
        applied_index = node.applier.applied_index(),
        log_records,
        took_ms = clock.now_ms() - now_ms,
        "recovered from the data directory"
    );
    std::thread::sleep(std::time::Duration::from_millis(wait_ms));
    node.applier.auth.tokens.set_ttl_ms(config.auth_token_ttl_s.saturating_mul(1000));
    if let Some(path) = &extensions.root_password_file {
        node.require_root_user(hash_password(config, &read_password(path)?)?);
    }
    if let Some(settings) = &extensions.audit {
        let (log, last) = log::audit::start(settings)?;
        let now_ms = clock.now_ms();
        node.set_wall_clock(unix_ms().saturating_sub(now_ms), now_ms);
        node.audit_to(log, last);
    }
    node.set_memory(memory::free_bytes());
    let limit_bytes = extensions.memory_limit_bytes.unwrap_or_else(memory::limit_bytes);
    node.set_memory_budget(crate::node::MemoryBudget { limit_bytes, used_bytes: 0 });
    node.set_stopwatch(crate::shell::runtime::clock::stopwatch());
    let Metadata { cluster_id, member_id } = node.metadata();
    let of_peers = Rc::new(PeerMetrics::new(member_id));
    let own = Identity { cluster: cluster_id, member: NodeId(member_id) };
    let peers = Peers::new(own, of_peers.clone(), local_address::announce(config));
    let of_tls = tls.metrics();
    let files = MemberFiles::new(&config.data_dir, config.wal_dir.as_deref());
    let process =
        move || process_metrics::render() + &of_peers.render() + &of_tls() + &files.metrics();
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
    if !extensions.early_progress {
        server.disable_early_progress();
    }
    extensions.warnings_ns.into_iter().for_each(|limits| server.warn_after(limits));
    server.explain_no_space();
    Ok((server, peers, serving))
}

/// Reads the file of `--ringd-root-password-file`. The end of the line is not part of the password.
pub fn read_password(path: &Path) -> Result<String, String> {
    let line = |what: &dyn std::fmt::Display| {
        format!("--ringd-root-password-file: {}: {what}", crate::redact::secret_path(path))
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
                Some(path) => std::fs::read(path).map(Some).map_err(|error| {
                    format!("--auth-token: {}: {error}", crate::redact::secret_path(path))
                }),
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
