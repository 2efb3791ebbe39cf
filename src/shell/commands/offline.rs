//! Loads a member from its data directory as at startup, but without serving requests or writing to disk.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use indicatif::ProgressBar;
use wal::{SegmentId, SegmentSource};

use crate::apply::{self, Applier};
use crate::config::{Command, Config};
use crate::member::open::LOST_CHECKPOINT;
use crate::member::settings;
use crate::member::volume::KnownPeers;
use crate::node::io::{Done, Io, Now, Queue, Work};
use crate::node::{self, Metadata, Node, Output};
use crate::shell::commands::command;
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::{segments, store_file};
use crate::store::Store;

/// A partly loaded member: its store is open, but its log has not been read yet.
pub struct PartialMember {
    applier: Applier,
    options: node::Options,
}

impl PartialMember {
    /// Starts loading a stopped member, by reading its applied state from `store`. Returns `None` if the store has no
    /// cluster id and member id, which means that the member stopped before it first saved its state there.
    pub fn new(data_dir: &DataDir, store: Store) -> Result<Option<PartialMember>, String> {
        let in_store =
            |error: &dyn std::fmt::Display| format!("{}: {error}", data_dir.store_path().display());
        if apply::may_be_incomplete(&store).map_err(|error| in_store(&error))? {
            return Err(in_store(&LOST_CHECKPOINT));
        }
        let identity = apply::identity(&store).map_err(|error| in_store(&error))?;
        let Some((cluster, member_id)) = identity else { return Ok(None) };
        let config = match Config::parse(Vec::<OsString>::new(), [("", ""); 0]) {
            Ok(Command::Run(config)) => config,
            Ok(_) | Err(_) => return Err("the defaults of the flags cannot be used".to_owned()),
        };
        let metadata = Metadata { cluster_id: cluster.id, member_id };
        let mut options = settings::node_options(&config, metadata);
        if let Some(own) = cluster.member(member_id) {
            // Use the stored name and URLs, so that the member does not propose an update of them.
            options.name.clone_from(&own.name);
            options.client_urls.clone_from(&own.client_urls);
        }
        // No checkpoint is ever written here, so the replay must not pause for one.
        options.replay_dirty_bytes = u64::MAX / 2;
        let of_applier = apply::Options {
            lease_ttl_min_s: settings::lease_ttl_min_s(&config),
            joins: false,
            level_max: crate::version::LEVEL,
        };
        let applier = Applier::open(store, cluster, member_id, of_applier, 0)
            .map_err(|error| in_store(&error))?;
        Ok(Some(PartialMember { applier, options }))
    }

    pub fn recovered(&self) -> node::Recovered {
        let applied = (self.applier.applied_index(), self.applier.applied_term());
        let (entries, bytes) = self.options.kept_log(self.applier.cluster.members().len());
        node::Recovered::new(applied, entries, bytes)
    }

    pub fn into_node(
        self,
        log: wal::Recovered,
        recovered: node::Recovered,
    ) -> Result<Node, String> {
        let log = wal::Writer::new(wal::Options::default(), log);
        Node::new(self.applier, log, recovered, self.options, 0).map_err(|error| error.to_string())
    }
}

/// A read-only source of WAL segment files, for commands that examine a stopped member.
pub struct Log {
    pub dir: PathBuf,
    /// The progress bar, which advances by the size of each WAL segment that is read.
    pub bar: ProgressBar,
    /// A hook that is called with each segment file before it is read, for example to evict the file from the page
    /// cache.
    pub before: fn(&File),
}

impl SegmentSource for Log {
    fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>> {
        segments::list(&self.dir)
    }

    fn read(&mut self, segment: SegmentId) -> io::Result<wal::Content> {
        let path = self.dir.join(segment.file_name());
        (self.before)(&File::open(&path)?);
        // Read instead of mapping, so that a disk error is returned and does not raise SIGBUS.
        let bytes = std::fs::read(&path)?;
        self.bar.inc(bytes.len() as u64);
        Ok(Box::new(bytes))
    }
}

/// Loads a stopped member from `data_dir` and applies all committed WAL entries. The resulting changes stay in memory:
/// nothing is written to disk.
pub fn member(data_dir: &DataDir) -> Result<Node, String> {
    let store = store_file::open_store(&data_dir.store_path(), false)?;
    // The newest writes are only in the log after an unclean stop, or if the store opens with an older checkpoint.
    let needs_log = data_dir.was_unclean() || store.may_have_lost_checkpoint();
    let start = PartialMember::new(data_dir, store)?;
    let start = start.ok_or("the member has not got through its first start")?;
    let in_log =
        |error: &dyn std::fmt::Display| format!("{}: {error}", data_dir.wal_path().display());
    let mut log =
        Log { dir: data_dir.wal_path().to_owned(), bar: ProgressBar::hidden(), before: |_| {} };
    if needs_log && log.list().map_err(|error| in_log(&error))?.is_empty() {
        return Err(in_log(&MISSING_LOG));
    }
    let mut recovered = start.recovered();
    let records = wal::recover(&mut log, &mut |record| {
        recovered.visit(record.kind, record.index, record.bytes());
    });
    let records = records.map_err(|error| in_log(&error))?;
    let last = recovered.last_index();
    let mut node = start.into_node(records, recovered).map_err(|error| in_log(&error))?;
    catch_up(&mut node, last).map_err(|error| in_log(&error))?;
    Ok(node)
}

/// Describes the loss, if the newest files of the log are gone. `newest` is its last segment with a batch, or 0.
pub(super) fn lost_segment(data_dir: &DataDir, newest: u64) -> Option<String> {
    let peers = std::fs::read(data_dir.store_path().with_file_name("peers")).ok()?;
    serde_json::from_slice::<KnownPeers>(&peers).ok()?.lost_segment(newest)
}

pub(super) const MISSING_LOG: &str = "the files of the log are missing, and the store may lack the newest writes; a copy needs all *.log files too";

pub(super) const RETIRED: &str = "this directory is retired, and must never vote again; `ringd snapshot restore` makes a new cluster from its data";

/// Formats the revision and the numbers of keys and members for a command's summary line.
pub fn summary(node: &Node) -> Result<String, String> {
    let applier = &node.applier;
    let keys = applier.key_count().map_err(|error| error.to_string())?;
    let revision = applier.mvcc.current_revision();
    Ok(command::summary(revision, keys, applier.cluster.members().len()))
}

/// Applies all committed WAL entries to the state of a stopped member. `last` is the index of the last entry. If the
/// member is the only voter, all entries up to `last` count as committed.
fn catch_up(node: &mut Node, last: u64) -> Result<(), String> {
    // A sole voter commits its whole log when it elects itself, whatever commit index it has recorded.
    let is_alone = node.raft().configuration().is_sole_voter(node.raft().id());
    let target = if is_alone { last } else { node.raft().commit_index().0 };
    node.set_slices(crate::apply::Slices::UNLIMITED);
    let mut idle = 0;
    while node.applier.applied_index() < target {
        let before = node.applier.applied_index();
        node.turn(0, &mut Output::default()).map_err(|error| error.to_string())?;
        // Pretend that the log writes succeeded. No client gets a response that depends on them.
        node.drive(&[Queue::Log], Now::without_commit_delay(0), |work| match work {
            Work::Log(id, _) => Some(Done::Log(id)),
            _ => None,
        });
        idle = if node.applier.applied_index() == before { idle + 1 } else { 0 };
        if idle > IDLE_ITERATIONS_MAX {
            return Err(format!("entry {} cannot be applied", before + 1));
        }
    }
    Ok(())
}

/// Maximum number of consecutive steps without progress while a stopped member's WAL is replayed. Beyond it, the
/// command fails. Some such steps are normal: a sole voter must elect itself before it applies entries.
const IDLE_ITERATIONS_MAX: u32 = 100;
