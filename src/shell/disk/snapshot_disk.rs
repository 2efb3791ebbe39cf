//! Executes the node's I/O commands for a snapshot that is being received from another member.
//!
//! The snapshot is built in a file next to the store, and finally replaces the store by a single rename. A snapshot
//! file found at startup is left over from a crash, and is removed.

use crate::apply::import::NewIdentity;
use crate::etcd::replay::{self, Members};
use crate::membership::Cluster;
use crate::node::io::SnapshotDone;
use crate::node::{ImportParams, SnapshotOp};
use crate::raft::Configuration;
use crate::shell::disk::files;
use crate::shell::disk::import::fill_store;
use crate::shell::disk::log_disk::LogDisk;
use crate::shell::disk::store_disk::{Grown, SPARES_LEFT, StoreDisk};
use crate::shell::disk::store_file;
use crate::shell::fatal;
use crate::shell::runtime::{blocking, on_own_thread};
use crate::store;
use memmap2::Mmap;
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

pub struct SnapshotDisk {
    store: PathBuf,
    incoming: PathBuf,
    disk: RefCell<Option<Rc<StoreDisk>>>,
    no_fsync: bool,
    /// Whether a disk operation on the incoming snapshot is in progress. Only one runs at a time.
    busy: Cell<bool>,
}

impl SnapshotDisk {
    pub fn new(store: &Path, no_fsync: bool) -> SnapshotDisk {
        let incoming = store.with_extension("incoming");
        let (disk, busy) = (RefCell::default(), Cell::new(false));
        SnapshotDisk { store: store.to_owned(), incoming, disk, no_fsync, busy }
    }

    pub fn is_busy(&self) -> bool {
        self.busy.get()
    }

    pub fn set_busy(&self, busy: bool) {
        self.busy.set(busy);
    }

    /// Path of the file that receives a snapshot (a bbolt database) from an etcd member.
    pub fn database(&self) -> PathBuf {
        self.store.with_extension("database")
    }

    /// Removes the files of any partly received snapshot, which lie next to the store file `store`.
    pub fn clean(store: &Path) -> io::Result<()> {
        for extension in ["incoming", "database"] {
            match std::fs::remove_file(store.with_extension(extension)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Executes one disk operation for a snapshot that is being received. On a full disk, frees space by deleting
    /// obsolete WAL segments that were kept for reuse.
    pub async fn run(&self, op: SnapshotOp, log: &LogDisk) -> SnapshotDone {
        match op {
            SnapshotOp::Create => self.create(log).await,
            SnapshotOp::Import(becoming) => self.import(*becoming).await,
            SnapshotOp::Store(id, op) => self.store_op(id, op, log).await,
            SnapshotOp::Install => self.install().await,
            SnapshotOp::Discard => {
                // Drop the handle first, because a removed file keeps its disk space while it is open.
                self.disk.take();
                let path = self.store.clone();
                if let Err(error) = blocking(move || SnapshotDisk::clean(&path)).await {
                    fatal::disk("remove snapshot", &self.incoming, None, &error);
                }
                SnapshotDone::Discarded
            }
        }
    }

    /// Sets the current store aside with `log` up to `ends`, before a snapshot replaces it.
    pub async fn keep_old_store(&self, log: &LogDisk, ends: Vec<wal::Position>) {
        let (path, wal) = (self.store.clone(), log.dir().to_owned());
        if let Err(error) = blocking(move || super::volume::keep_store(&path, &wal, &ends)).await {
            fatal::disk("set the store aside", &self.store, None, &error);
        }
    }

    /// Converts the bbolt snapshot received from an etcd member into a ringd store file. This can take long, so it runs
    /// on its own thread.
    async fn import(&self, becoming: ImportParams) -> SnapshotDone {
        let (path, database) = (self.incoming.clone(), self.database());
        // The thread can only return text, so an empty string stands for success.
        let work = move || match import(&path, &database, &becoming) {
            Ok(()) => String::new(),
            Err(line) => line,
        };
        let error = on_own_thread(work).await.unwrap_or_else(|error| error);
        if error.is_empty() {
            return self.open().await;
        }
        // Not fatal: the member's own store is untouched.
        tracing::error!(error, "cannot import the snapshot from an etcd member");
        SnapshotDone::Unusable
    }

    async fn create(&self, log: &LogDisk) -> SnapshotDone {
        let attempt = || {
            let path = self.incoming.clone();
            blocking(move || make(&path))
        };
        let mut made = attempt().await;
        if made.as_ref().is_err_and(files::is_no_space) && log.drop_spares(SPARES_LEFT).await {
            made = attempt().await;
        }
        match made {
            Ok(()) => self.open().await,
            Err(error) if files::is_no_space(&error) => SnapshotDone::NoSpace(None),
            Err(error) => fatal::disk("create snapshot", &self.incoming, None, &error),
        }
    }

    async fn open(&self) -> SnapshotDone {
        // Open the store first: `open_store` waits for the file lock that `StoreDisk::open` takes.
        let store = match store_file::open_store(&self.incoming, false) {
            Ok(store) => store,
            Err(line) => fatal::disk("open snapshot", &self.incoming, None, &line),
        };
        match StoreDisk::open(&self.incoming, self.no_fsync).await {
            Ok(disk) => drop(self.disk.replace(Some(Rc::new(disk)))),
            Err(error) => fatal::disk("open snapshot", &self.incoming, None, &error),
        }
        SnapshotDone::Created(Box::new(store))
    }

    async fn store_op(&self, id: store::OpId, op: store::Op, log: &LogDisk) -> SnapshotDone {
        let disk = self.disk.borrow().clone();
        let Some(disk) = disk else { return SnapshotDone::Store(id) };
        match disk.run(op, log).await {
            Grown::Done => SnapshotDone::Store(id),
            Grown::NoSpace => SnapshotDone::NoSpace(Some(id)),
        }
    }

    /// Renames the snapshot file over the store and syncs the directory. The file's content is already durable.
    async fn install(&self) -> SnapshotDone {
        let disk = self.disk.borrow().clone().expect("the snapshot file exists");
        let (from, to) = (self.incoming.clone(), self.store.clone());
        let renamed = blocking(move || {
            std::fs::rename(&from, &to)?;
            // The log restarts after the snapshot, so a crash must not bring the old store back.
            files::sync_dir(to.parent().unwrap_or(Path::new(".")))
        });
        if let Err(error) = renamed.await {
            fatal::disk("install snapshot", &self.store, None, &error);
        }
        disk.renamed(&self.store);
        SnapshotDone::Installed
    }

    /// Hands over the open file of the received snapshot, which has replaced the store file. Call it only after an
    /// operation has returned `SnapshotDone::Installed`.
    pub fn take_installed(&self) -> Rc<StoreDisk> {
        self.disk.take().expect("a snapshot was installed")
    }
}

/// Creates the file of an empty store.
fn make(path: &Path) -> io::Result<()> {
    let image = store_file::initial_store(u64::from_be_bytes(files::random()?));
    files::write_synced(path, &image)
}

/// Fills a new store at `path` from the bbolt file `database`, then removes that file.
fn import(path: &Path, database: &Path, becoming: &ImportParams) -> Result<(), String> {
    let line = |error: io::Error| format!("{}: {error}", database.display());
    let file = File::open(database).map_err(line)?;
    // SAFETY: the file no longer changes. It is complete, and the next snapshot is accepted only after it is removed.
    let map = unsafe { Mmap::map(&file) }.map_err(line)?;
    make(path).map_err(|error| format!("{}: {error}", path.display()))?;
    fill_store(path, &map, |import, store| {
        let ImportParams { cluster_id, member_id, position, configuration, cluster } = becoming;
        let origin = import.origin.clone();
        // The database must be the state at the index that Raft was told, or entries would be skipped or applied twice.
        if origin.index != position.0 {
            return Err(format!("it stands at entry {}, not {}", origin.index, position.0));
        }
        let stored = Cluster::restore(*cluster_id, origin.members).with_removed(origin.removed);
        let sent = Cluster::restore(*cluster_id, cluster.members().cloned())
            .with_removed(cluster.removed());
        // etcd 3.5 and older keep the member records outside of the database.
        let (records, others) =
            if origin.storage_version.is_some() { (&stored, &sent) } else { (&sent, &stored) };
        let raft = Configuration::decode(configuration).map_err(|error| error.to_string())?;
        let roles = raft.members().iter().map(|id| (id.0, raft.is_learner(id))).collect();
        let Members { cluster, warnings } =
            replay::reconcile(&roles, records, others).map_err(|error| error.to_string())?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let becomes = NewIdentity {
            cluster: &cluster,
            member_id: *member_id,
            position: *position,
            configuration: Some(configuration),
            versions: origin.versions,
        };
        import.finish(store, &becomes).map_err(|error| error.to_string())
    })?;
    std::fs::remove_file(database).map_err(line)
}
