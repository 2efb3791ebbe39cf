//! A process without a cluster. It waits until it may join or found one, and then creates its data directory.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::listen::{Listeners, Shared};
use super::round::Asker;
use crate::apply::{self, Applier};
use crate::autopilot::{
    Cause, Decision, Former, Joiner, Report, State, WAITING_INTERVAL_MS, Waiting,
};
use crate::config::{Config, Extensions};
use crate::membership::Cluster;
use crate::node::StopReason;
use crate::shell::disk::data_dir::{DataDir, DataDirError};
use crate::shell::disk::files;
use crate::shell::disk::rejoin::{Joining, KnownPeers, Rejoin};
use crate::shell::disk::store_file::{self, StoreFile, Sync};
use crate::shell::limits::{REFUSAL_SHOWN, REPAIR_TIMEOUT_MS, WAITING_LOG_MS};
use crate::shell::network::listener::Bound;
use crate::shell::network::tls::Tls;
use crate::shell::runtime::clock::Clock;
use crate::shell::runtime::mailbox::lock;
use crate::shell::runtime::signals;
use crate::version;

/// What became of the backup when a cluster was to be founded.
pub enum Restored {
    /// The data directory was made from it.
    Yes,
    /// There is nothing to restore, or the flags say so.
    No,
    /// It is unknown whether it has data. The founder tries again.
    Unreachable(String),
    /// It has data that must not or cannot be restored. The founders stop.
    Refused(String),
}

/// Creates the data directory of the member with this ID from the backup, if the flags ask for that.
pub type Restore<'a> = &'a dyn Fn(&Cluster, u64) -> Restored;

pub struct Wait<'a> {
    pub config: &'a Config,
    pub extensions: &'a Extensions,
    /// Why the member has left its data, if it just has.
    pub cause: Option<Cause>,
    pub restore: Restore<'a>,
}

impl Wait<'_> {
    fn files(&self) -> Rejoin {
        Rejoin::new(&self.config.data_dir, self.config.wal_dir.as_deref())
    }

    fn size(&self) -> usize {
        self.extensions.self_managed.as_ref().map_or(0, |managed| managed.size)
    }

    /// Whether the process must wait before it can run as a member.
    pub fn is_needed(&self) -> bool {
        let files = self.files();
        let is_new = || self.size() > 0 && !files.has_interrupted_restore();
        // A crash may have come between setting the old data aside and creating the new member.
        let is_under_way = || files.joining().is_some_and(|it| it.former.is_some());
        self.cause.is_some()
            || (!DataDir::is_initialized(&self.config.data_dir) && (is_new() || is_under_way()))
    }

    /// Returns once the data directory belongs to a member of a cluster.
    pub fn run(&self, bound: &[Bound], tls: &Tls, clock: Clock) -> Result<(), String> {
        signals::exit_until_listening()
            .map_err(|error| format!("cannot install the signal handlers: {error}"))?;
        let files = self.files();
        let mut dir_lock = Some(files.lock()?);
        let mut joining = self.begin(&files)?;
        let joiner = Mutex::new(self.joiner(&joining, clock));
        let shared =
            Arc::new(Shared { joiner, status: Mutex::new("asking the peers".to_owned()), clock });
        let _listeners = Listeners::start(bound, tls, &shared)?;
        let asker = Asker::new(self.config, self.extensions, tls);
        let (started_ms, mut next_log_ms) = (clock.now_ms(), 0);
        let mut logged = String::new();
        loop {
            let (report, mut more) = {
                let joiner = lock(&shared.joiner);
                (joiner.report(), joiner.leader_urls().to_vec())
            };
            more.extend(joining.urls.iter().filter(|_| self.size() == 0).cloned());
            let responses = asker.round(&report, &more);
            let decision = lock(&shared.joiner).decide(&responses, clock.now_ms());
            let status = match decision {
                Decision::Wait(status) => status,
                Decision::Join(cluster) => {
                    self.leave_old_data(&files, &joining)?;
                    drop(dir_lock);
                    tracing::info!(
                        cluster_id = hex(cluster.id),
                        member_id = hex(joining.id),
                        "joining the cluster"
                    );
                    return self.create(cluster, joining.id, true);
                }
                Decision::Found(cluster) => {
                    "founding the cluster".clone_into(&mut lock(&shared.status));
                    self.leave_old_data(&files, &joining)?;
                    drop(dir_lock.take());
                    let Some(status) = self.found(cluster, joining.id, &shared)? else {
                        return Ok(());
                    };
                    dir_lock = Some(files.lock()?);
                    status
                }
                Decision::NewId => {
                    joining.id = new_id()?;
                    files.set_joining(&joining)?;
                    *lock(&shared.joiner) = self.joiner(&joining, clock);
                    continue;
                }
                Decision::Removed => return Err(StopReason::Removed.to_string()),
                Decision::Refused(reason) => return Err(reason),
            };
            // With ordinary flags, a member that cannot be repaired exits, as it would without repairs.
            if let Some(Cause::Damaged(damage)) = self.cause.as_ref().filter(|_| self.size() == 0)
                && clock.now_ms() >= started_ms + REPAIR_TIMEOUT_MS
                && !lock(&shared.joiner).is_repair_begun()
            {
                return Err(format!(
                    "{damage}; the other members have not repaired this one: {status}"
                ));
            }
            lock(&shared.status).clone_from(&status);
            if logged != status || next_log_ms <= clock.now_ms() {
                next_log_ms = clock.now_ms() + WAITING_LOG_MS;
                tracing::warn!(reason = status, "this process is no member of a cluster yet");
                logged = status;
            }
            std::thread::sleep(Duration::from_millis(WAITING_INTERVAL_MS));
        }
    }

    /// Makes the ID durable with which this process asks to join, before any peer sees it.
    fn begin(&self, files: &Rejoin) -> Result<Joining, String> {
        let KnownPeers { cluster, id, history, urls } = files.known_peers().unwrap_or_default();
        // An ID from an interrupted attempt may be in the member list by now, unless its member has been created.
        let earlier = files.joining().filter(|earlier| earlier.id != id).unwrap_or_default();
        let left = |is_damaged| {
            let former = Some(Former { cluster, id, history, is_damaged });
            Joining { former, urls, is_discarding: false, ..earlier.clone() }
        };
        let mut joining = match &self.cause {
            None => earlier,
            Some(Cause::Orphaned) => Joining { is_discarding: true, ..Joining::default() },
            Some(Cause::Removed) => left(false),
            Some(Cause::Damaged(_)) => left(true),
        };
        if joining.id == 0 || joining.name != self.config.name {
            (joining.id, joining.name) = (new_id()?, self.config.name.clone());
        }
        files.set_joining(&joining)?;
        if std::mem::take(&mut joining.is_discarding) {
            files.discard()?;
            files.set_joining(&joining)?;
        }
        Ok(joining)
    }

    fn joiner(&self, joining: &Joining, clock: Clock) -> Joiner {
        let waiting = Waiting {
            former: joining.former,
            has_data: self.files().has_data(),
            ..Waiting::default()
        };
        let report = Report {
            name: self.config.name.clone(),
            id: joining.id,
            peer_urls: self
                .config
                .initial_advertise_peer_urls
                .iter()
                .map(ToString::to_string)
                .collect(),
            size: self.size(),
            state: State::Waiting(waiting),
        };
        Joiner::new(report, clock.now_ms())
    }

    fn leave_old_data(&self, files: &Rejoin, joining: &Joining) -> Result<(), String> {
        if joining.former.is_none() {
            return Ok(());
        }
        tracing::warn!(path = %files.aside().display(), "setting the old data aside");
        files.set_aside()
    }

    /// Founds the cluster, or returns why that must wait.
    fn found(&self, cluster: Cluster, id: u64, shared: &Shared) -> Result<Option<String>, String> {
        let (cluster_id, members) = (hex(cluster.id), cluster.members().len());
        match (self.restore)(&cluster, id) {
            Restored::Yes => {}
            Restored::No => self.create(cluster, id, false)?,
            Restored::Unreachable(why) => {
                return Ok(Some(format!("waiting for the backup: {why}")));
            }
            Restored::Refused(why) => {
                lock(&shared.joiner).refuse(why.clone());
                lock(&shared.status).clone_from(&why);
                std::thread::sleep(REFUSAL_SHOWN);
                return Err(why);
            }
        }
        tracing::info!(
            cluster_id,
            members,
            "founded a new cluster, because all first members are empty"
        );
        Ok(None)
    }

    /// Creates the data directory with the member's identity in it, so that no later start depends on flags.
    fn create(&self, cluster: Cluster, id: u64, joins: bool) -> Result<(), String> {
        let Config { data_dir, wal_dir, .. } = self.config;
        let level_max =
            if self.extensions.compression { version::LEVEL } else { version::UNCOMPRESSED };
        let created =
            DataDir::restore(data_dir, wal_dir.as_deref(), store_file::initial_store, |new| {
                let failed = |what: String| DataDirError::Unusable {
                    dir: data_dir.clone(),
                    path: new.store.clone(),
                    error: std::io::Error::other(what),
                };
                let StoreFile { store, writer } =
                    StoreFile::open(&new.store, false, Sync::Once).map_err(failed)?;
                let options = apply::Options { lease_ttl_min_s: 1, joins, level_max };
                let applier = Applier::open(store, cluster, id, options, 0);
                let mut applier = applier.map_err(|error| failed(error.to_string()))?;
                writer.finish(&mut applier.store).map_err(|error| failed(error.to_string()))
            });
        created.map_err(|error: DataDirError| error.to_string())
    }
}

fn new_id() -> Result<u64, String> {
    let random = files::random().map_err(|error| format!("/dev/urandom: {error}"))?;
    Ok(u64::from_be_bytes(random).max(1))
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}
