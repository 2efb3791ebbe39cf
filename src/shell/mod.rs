//! The shell: the only layer that uses sockets, files and clocks.
//!
//! It executes the I/O commands of the state machine below it and reports their results. One thread does all of this,
//! helped by a few threads for blocking work and by optional I/O workers for client connections.
//!
//! ```text
//! commands/     everything but the server: `ringd ctl`, `utl`, `check`, `snapshot`, `backup`, `adopt`, `export`, `bench`
//! autopilot/    drives `crate::member`: waits for a cluster, and exchanges reports with the peers
//! startup/      builds the server from the configuration and the data directory
//! reactor.rs    the main event loop; reactor/ has its accept loops and peer connections
//! client/       a blocking client for calls to other servers
//! archive/      the object store of the continuous backup, and its threads
//! network/      listeners, client connections, dialling, TLS
//! disk/         the data directory, the log and the store
//! runtime/      the async runtime: io_uring or epoll, clock, signals
//! limits.rs, fatal.rs, log.rs, process_metrics.rs, progress_bar.rs, optional_syscalls.rs, stderr.rs
//! ```
//!
//! Each of these folders imports only the ones listed below it (`SHELL_EDGES` in `tests/tidy.rs`).
//!
//! Invariants: the shell never interprets a request or decides what must be durable. A failed write or sync ends the
//! process. Only `runtime` uses glommio.

// The other modules get these macros only if they come after it.
#[macro_use]
mod stderr;

mod archive;
mod autopilot;
mod client;
pub mod commands;
mod compat;
mod disk;
mod fatal;
mod limits;
pub mod log;
mod network;
mod optional_syscalls;
mod process_metrics;
mod progress_bar;
mod reactor;
mod runtime;
mod startup;

use crate::config::{Config, Extensions};
use crate::member::failure::{Classified, Failure};
use crate::member::life::{Begin, End, Life};
use crate::member::serving::{self, Stop};
use crate::member::settings::Settings;
use crate::node::StopReason;
use crate::rpc::ListenerKind;
use autopilot::round::ReportClient;
use autopilot::volume::Directory;
use commands::adopt;
use commands::backup::founding;
use disk::clock_file::ClockFile;
use disk::data_dir::DataDir;
use disk::log_disk::{self, LogDisk};
use disk::snapshot_disk::SnapshotDisk;
use disk::store_disk::StoreDisk;
use disk::store_file;
use network::listener::{self, Bound, Serves};
use network::{default_host, tls::Tls};
use reactor::accept::accept_all;
use reactor::{Ended, Reactor};
use runtime::clock::Clock;
use runtime::restart;
use runtime::signals;
use startup::{announce, join, open, systemd};
use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::rc::Rc;

pub use process_metrics::render as process_metrics;
pub use startup::config_file::read_config;

/// The exit code for an invalid setting.
const EXIT_USAGE: u8 = 2;

/// Runs the server until a signal stops it. A startup error is logged as one line.
pub fn run(config: &Config) -> ExitCode {
    run_extended(config, &Extensions::default())
}

/// Like [`run`], with the settings that `Config` has no fields for.
pub fn run_extended(config: &Config, extensions: &Extensions) -> ExitCode {
    crate::h2::seed_stream_hashes(RandomState::new().hash_one(0));
    if let Err(error) = runtime::pipes::keep_inputs() {
        eprintln!("cannot read an input from its pipe: {error}");
        return ExitCode::from(EXIT_USAGE);
    }
    let backup = match extensions.backup.as_ref().map(archive::settings).transpose() {
        Ok(backup) => backup,
        Err(line) => {
            eprintln!("{line}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    if let Err(error) = log::install(&config.log) {
        // There is no logger to report this.
        eprintln!("{error}");
        return ExitCode::from(fatal::EXIT_FATAL);
    }
    let mut config = config.clone();
    if let Some(managed) = &extensions.self_managed {
        if let Err(line) = autopilot::identity::fill_in(&mut config, managed) {
            eprintln!("{line}");
            return ExitCode::from(EXIT_USAGE);
        }
    } else if let Some(host) = default_host::default_host()
        && config.advertise_host(host)
    {
        tracing::info!(host = %host, "detected default host for advertise");
    }
    let code = serve(&config, extensions, backup).map_or_else(finish, |()| ExitCode::SUCCESS);
    // Background threads write the log, and returning from `main` does not wait for them.
    log::flush(limits::LOG_FLUSH_TIMEOUT);
    code
}

/// Restarts the process, or returns its exit code.
fn finish(end: End) -> ExitCode {
    // Only removal is logged as fatal. After any other error the data may be intact, or the only copy.
    match end {
        End::Restart(cause) => {
            tracing::warn!(?cause, "starting again");
            log::flush(limits::LOG_FLUSH_TIMEOUT);
            signals::exit_if_asked();
            tracing::error!(target: log::EXIT, "cannot start again: {}", restart::now(&cause));
        }
        End::Removed { was_ready: true } => return ExitCode::SUCCESS,
        End::Removed { .. } => tracing::error!(target: log::FATAL, "{}", StopReason::Removed),
        End::Failed(line) => tracing::error!(target: log::EXIT, "{line}"),
    }
    ExitCode::from(fatal::EXIT_FATAL)
}

/// Starts the server and runs the event loop, until a signal stops it or the member ends. The steps are ordered so that
/// configuration mistakes fail early.
fn serve(
    config: &Config,
    extensions: &Extensions,
    backup: Option<(archive::Location, crate::archive::Settings)>,
) -> Result<(), End> {
    let clock = Clock::start();
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    // This also raises the limit on file descriptors, so it precedes everything that opens files.
    let event_loop = runtime::Loop::make(config.io)?;
    let bound = listener::bind_all(config)?;
    let mut tls = Tls::open(config, extensions)?;
    extensions.root_password_file.as_deref().map(open::read_password).transpose()?;
    // Adopt first: `DataDir::open` rejects a directory that holds etcd's data.
    adopt::at_start(config)?;
    let mut life = Life::new(Settings::of(config, extensions), restart::cause());
    life.settings.wal.segment_bytes = disk::segments::usual_bytes();
    let mut directory = Directory::new(config, extensions, founding::restore);
    let begin = life.begin(&directory)?;
    let has_waited = begin != Begin::Open;
    if let Begin::Wait(reason) = begin {
        tls.start(config, &config.data_dir)?;
        let client = ReportClient::new(config, extensions, &tls);
        autopilot::waiting::run((&life, reason), &mut directory, (&bound, &tls, &client), clock)?;
        life.created();
    }
    let failed = |failure: Failure, directory: &Directory| {
        let line = failure.line.clone();
        let end = life.after_failure(failure, directory);
        if matches!(end, End::Restart(_)) {
            tracing::error!(error = line, "the data of this member is damaged");
        }
        end
    };
    let is_restart = DataDir::is_initialized(&config.data_dir);
    let first = || join::initial_membership(config, &tls.peer_client_config(), true);
    let founding = life.is_first_start(&directory).then(first).transpose()?;
    if life.may_be_repaired(&directory) {
        directory.files.ensure_store_file();
    }
    let data_dir =
        DataDir::open(&config.data_dir, config.wal_dir.as_deref(), store_file::initial_store)
            .map_err(|error| {
                failed(
                    Failure { kind: error.kind_of_failure(), line: error.to_string() },
                    &directory,
                )
            })?;
    let is_restart = is_restart && !has_waited;
    announce::starting(config, is_restart);
    // Recovery may write to the log.
    let log_dates_ms = disk::segments::dates_ms(data_dir.wal_path());
    let durability = log_disk::probe(data_dir.wal_path(), config.unsafe_no_fsync, &event_loop)
        .map_err(|error| format!("cannot write to {}: {error}", data_dir.wal_path().display()))?;
    // Self-signed certificates are stored in the data directory, which exists only now.
    if !has_waited {
        tls.start(config, &config.data_dir)?;
    }
    restart::prepare(&life.store_damaged("a page of the store cannot be read".to_owned(), None));
    restart::set_repairable(life.may_be_repaired(&directory));
    let client = ReportClient::new(config, extensions, &tls);
    if let Some(round) = serving::round_before_force(&life, &directory)? {
        serving::allow_force(&life, &directory, &client.round(&round))?;
    }
    let (mut server, peers, serving) = open::server(
        (config, extensions),
        (&life, &mut directory),
        &data_dir,
        founding,
        &tls,
        clock,
    )
    .map_err(|failure| failed(failure, &directory))?;
    let clock_file =
        ClockFile { path: data_dir.clock_path(), unsafe_no_fsync: config.unsafe_no_fsync };
    let archive = backup.map(|(location, settings)| {
        let (url, is_encrypted) = (location.to_string(), settings.recipients.id() != 0);
        tracing::info!(url, encrypted = is_encrypted, "backing up continuously");
        server.node_mut().back_up(settings);
        let (record, uptime) = (clock_file.read(), runtime::clock::uptime());
        let saved = (record.as_deref(), &log_dates_ms[..]);
        server.node_mut().restore_clock_record(saved, clock.now_ms(), uptime);
        location
    });
    announce::loaded(config, server.node(), is_restart);
    let ended = event_loop.run(async {
        let log_disk = LogDisk::open(data_dir.wal_path(), durability)
            .await
            .map_err(|error| format!("cannot prepare the writing of the log: {error}"))?;
        let store_path = data_dir.store_path();
        let store_disk = StoreDisk::open(&store_path, config.unsafe_no_fsync)
            .await
            .map_err(|error| format!("cannot open {}: {error}", store_path.display()))?;
        let snapshot_disk = SnapshotDisk::new(&store_path, config.unsafe_no_fsync);
        let disks = (log_disk, store_disk, snapshot_disk);
        let reactor = Reactor::new((server, serving), config.threads, clock, disks, peers, tls)
            .map_err(|error| format!("cannot start {} threads: {error}", config.threads))?;
        if let Some(location) = &archive {
            let started = reactor.start_archive(location);
            started.map_err(|error| format!("cannot start the threads of the backup: {error}"))?;
        }
        let _saving_clock =
            runtime::spawn(reactor::clock::save_regularly(reactor.clone(), clock_file));
        let _saving =
            runtime::spawn(autopilot::member::save_files(reactor.clone(), directory.files.clone()));
        let _exchanging =
            runtime::spawn(autopilot::member::exchange_reports(reactor.clone(), client));
        run_until_stopped(&reactor, bound).await
    });
    let result = match ended? {
        None => Ok(()),
        Some(Stop::End(end @ End::Removed { was_ready: true })) => {
            tracing::warn!(error = %StopReason::Removed, "server error");
            tracing::warn!("data-dir used by this member must be removed");
            Err(end)
        }
        Some(Stop::End(end)) => return Err(end),
        Some(stop) => {
            let _saving = autopilot::member::lock_saving();
            return Err(life.stop(stop, &mut directory));
        }
    };
    // Without the mark, the next start merely treats the stop as unclean, which is safe.
    if let Err(error) = data_dir.mark_stopped() {
        tracing::warn!(error = %error, "could not mark the clean stop");
    }
    tracing::info!(name = config.name, "closed etcd server");
    result
}

/// Returns `None` after a signal.
async fn run_until_stopped(
    reactor: &Rc<Reactor>,
    bound: Vec<Bound>,
) -> Result<Option<Stop>, String> {
    let stop = signals::Stop::listen()
        .map_err(|error| format!("cannot install the signal handlers: {error}"))?;
    let stopper = reactor.clone();
    runtime::spawn(async move {
        stop.wait().await;
        tracing::info!("received signal; shutting down");
        tracing::info!("closing etcd server");
        systemd::stopping();
        stopper.stop();
    })
    .detach();

    let (mut clients, mut peers, mut metrics) = (Vec::new(), Vec::new(), Vec::new());
    for bound in bound {
        match bound.serves {
            Serves::Rpc(ListenerKind::Metrics) => metrics.push(bound),
            Serves::Rpc(_) => clients.push(bound),
            Serves::Peers => peers.push(bound),
        }
    }
    // Peer listeners stay open during shutdown, because leadership has to be transferred.
    let mut accepting_peers = Vec::new();
    for bound in peers {
        bound.listen()?;
        tracing::info!(address = bound.name, "serving peer traffic");
        accepting_peers.push(runtime::spawn(accept_all(reactor.clone(), bound)));
    }
    // Dropping one of these tasks closes its listener.
    let accepting = RefCell::new(Vec::new());
    let accept = |bound: Bound| {
        accepting.borrow_mut().push(runtime::spawn(accept_all(reactor.clone(), bound)));
    };
    for bound in metrics {
        tracing::info!(address = bound.name, "serving metrics");
        accept(bound);
    }
    let mut stopping_since_ms = None;
    let mut is_ready = false;
    let mut outcome = None;
    reactor
        .run(|reactor| {
            if let Some(stop) = reactor.with_life(|serving, node| serving.must_stop(node, is_ready))
            {
                outcome = Some(stop).filter(|stop| !reactor.is_stopping() || !stop.can_wait());
                return Ended::Yes;
            }
            if reactor.is_stopping() {
                // Close the client and metrics listeners, including those that have not begun to accept.
                accepting.borrow_mut().clear();
                clients.clear();
                let grace_ms = reactor.with_life(|_, node| node.stop_grace_ms());
                let at_ms = *stopping_since_ms.get_or_insert(reactor.clock().now_ms()) + grace_ms;
                if reactor.is_drained() || reactor.clock().now_ms() >= at_ms {
                    return Ended::Yes;
                }
                // Ask for a wake-up, so that the grace period also ends when no event arrives.
                return Ended::AskAgainAt(at_ms);
            }
            if !is_ready && reactor.is_ready() {
                is_ready = true;
                reactor.serve_early(false);
                if reactor.is_published() {
                    tracing::info!("published local member to cluster through raft");
                }
                tracing::info!("ready to serve client requests");
                systemd::ready();
            }
            let is_early = !is_ready && reactor.shows_status_early();
            if !clients.is_empty() && (is_ready || is_early) {
                reactor.serve_early(is_early);
                for bound in clients.drain(..) {
                    let how = match bound.is_tls {
                        true => "serving client traffic securely",
                        false => "serving client traffic insecurely; this is strongly discouraged!",
                    };
                    tracing::info!(traffic = bound.traffic(), address = bound.name, "{how}");
                    accept(bound);
                }
            }
            Ended::No
        })
        .await;
    reactor.with_life(|_, node| node.report_unfinished_backup());
    drop(accepting_peers);
    Ok(outcome)
}
