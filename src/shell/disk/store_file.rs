//! Opens the store file. [`StoreFile`] also writes it, with blocking I/O, for code that runs outside of the event loop.

use crate::shell::disk::files;
use crate::shell::limits::{MAP_RESERVE_BYTES, MAP_RESERVE_BYTES_MIN};
use crate::store::{self, Map, Op, Store};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Maximum bytes of changed store pages to hold in memory. At this size, [`StoreFile::is_full`] tells the caller to
/// write them to the file.
const DIRTY_BYTES_MAX: u64 = 48 << 20;
/// Bytes at the start of the store file that are evicted from the page cache after an unclean stop.
///
/// Only the two meta pages can be in doubt: a meta page is written after a successful sync of all pages that it refers
/// to. Evicting a large store would take many seconds. The kernel evicts only whole folios, and this is the size of the
/// largest.
const META_EVICT_BYTES: u64 = 512 << 20;

/// Returns the file content of an empty store, for a new member. `random` becomes the id of the store.
pub fn initial_store(random: u64) -> Vec<u8> {
    store::initial_image(&store::Options { store_id: random })
}

/// Syncs and maps the store file at `path`. `unclean`: the previous process did not shut down cleanly.
pub fn open_store(path: &Path, unclean: bool) -> Result<Store, String> {
    open_or_diagnose(path, unclean)?.map_err(|error| format!("{}: {error}", path.display()))
}

/// Like [`open_store`]. The outer error concerns the file, and the inner one its content.
pub fn open_or_diagnose(
    path: &Path,
    unclean: bool,
) -> Result<Result<Store, store::OpenError>, String> {
    let line = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let file = files::open_to_read(path).map_err(|error| line(&error))?;
    // Sync before mapping: recovery must not build on pages that a power loss could still undo.
    files::settle(&file, unclean.then_some(0..META_EVICT_BYTES)).map_err(|error| line(&error))?;
    let len = file.metadata().map_err(|error| line(&error))?.len();
    // Address space is free, but RLIMIT_AS may limit it. Halve the reservation until it fits.
    let mut reserve = MAP_RESERVE_BYTES;
    let map = loop {
        match Map::open(&file, reserve) {
            Ok(map) => break map,
            Err(_) if reserve / 2 >= MAP_RESERVE_BYTES_MIN.max(len) => reserve /= 2,
            Err(error) => return Err(line(&error)),
        }
    };
    Ok(Store::open(map, len, store::Options::default()))
}

/// How often [`StoreFile`] syncs the store file to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// Sync only in [`StoreFile::finish`], after all writes. A crash before that leaves the file unusable.
    Once,
    /// Sync during every checkpoint (a write of all changed pages), so that a crash leaves the state of the last
    /// completed checkpoint.
    Always,
}

pub struct StoreFile {
    pub store: Store,
    pub writer: StoreWriter,
}

/// The file of a [`StoreFile`], for a caller that passes the store on.
pub struct StoreWriter {
    file: File,
    sync: Sync,
}

impl StoreFile {
    /// Opens the store at `path`. `unclean`: the previous process did not shut down cleanly, so a write may have
    /// failed.
    pub fn open(path: &Path, unclean: bool, sync: Sync) -> Result<StoreFile, String> {
        let store = open_store(path, unclean)?;
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(StoreFile { store, writer: StoreWriter { file, sync } })
    }

    /// Whether the changed pages in memory have reached their size limit. The caller should then write them with
    /// [`StoreFile::checkpoint`], so that memory use does not grow with the store.
    pub fn is_full(&self) -> bool {
        self.store.dirty_bytes() >= DIRTY_BYTES_MAX
    }

    /// Writes all committed changes to the store file. The file is synced only in the mode [`Sync::Always`].
    pub fn checkpoint(&mut self) -> io::Result<()> {
        self.writer.checkpoint(&mut self.store)
    }

    /// Writes all committed changes to the store file, and syncs it. A new file has them in both meta pages.
    pub fn finish(mut self) -> io::Result<()> {
        self.writer.finish(&mut self.store)
    }
}

impl StoreWriter {
    /// Does [`StoreFile::checkpoint`] for the store that was opened with this file.
    pub fn checkpoint(&self, store: &mut Store) -> io::Result<()> {
        store.begin_checkpoint();
        while let Some((id, op)) = store.next_op() {
            match op {
                Op::Grow { len } => match files::extend(&self.file, len) {
                    // The checkpoint may still fit if the store does without its spare space.
                    Err(error) if files::is_no_space(&error) => {
                        store.no_space(id);
                        continue;
                    }
                    grown => grown?,
                },
                Op::Write { offset, data } => self.file.write_all_at(&data, offset)?,
                Op::Sync if self.sync == Sync::Always => self.file.sync_data()?,
                Op::Sync => {}
                Op::Truncate { len } => self.file.set_len(len)?,
            }
            store.op_done(id);
        }
        // The checkpoint is abandoned if the file could not grow far enough.
        if store.is_durable() { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// Does [`StoreFile::finish`] for the store that was opened with this file.
    pub fn finish(self, store: &mut Store) -> io::Result<()> {
        self.checkpoint(store)?;
        if self.sync == Sync::Once {
            store.repeat_commit();
            self.checkpoint(store)?;
        }
        // With `Sync::Once` a checkpoint syncs nothing, so a sync has to follow.
        self.file.sync_all()
    }
}
