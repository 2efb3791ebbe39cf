//! A store with blocking file I/O on the calling thread, for commands that have no event loop.

use crate::shell::disk::files;
use crate::shell::startup::open;
use crate::store::{Op, Store};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Size of the dirty pages at which [`StoreFile::is_full`] asks for a checkpoint.
const DIRTY_BYTES_MAX: u64 = 48 << 20;

/// When the store file is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// Only at the end. A crash before that leaves the file unusable.
    Once,
    /// At every sync step of a checkpoint, so that a crash leaves the last complete checkpoint.
    Always,
}

pub struct StoreFile {
    pub store: Store,
    file: File,
    sync: Sync,
}

impl StoreFile {
    /// Opens the store at `path`. `unclean`: the previous process did not shut down cleanly, so a write may have
    /// failed.
    pub fn open(path: &Path, unclean: bool, sync: Sync) -> Result<StoreFile, String> {
        let store = open::open_store(path, unclean)?;
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(StoreFile { store, file, sync })
    }

    /// Whether it is time for a checkpoint, so that memory use does not grow with the store.
    pub fn is_full(&self) -> bool {
        self.store.dirty_bytes() >= DIRTY_BYTES_MAX
    }

    /// Writes the last commit to the file.
    pub fn checkpoint(&mut self) -> io::Result<()> {
        self.store.begin_checkpoint();
        while let Some((id, op)) = self.store.next_op() {
            match op {
                Op::Grow { len } => match files::extend(&self.file, len) {
                    // The checkpoint may still fit if the store does without its spare space.
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                        self.store.no_space(id);
                        continue;
                    }
                    grown => grown?,
                },
                Op::Write { offset, data } => self.file.write_all_at(&data, offset)?,
                Op::Sync if self.sync == Sync::Always => self.file.sync_data()?,
                Op::Sync => {}
                Op::Truncate { len } => self.file.set_len(len)?,
            }
            self.store.op_done(id);
        }
        if self.store.is_durable() { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// Makes the last commit durable.
    pub fn finish(mut self) -> io::Result<()> {
        self.checkpoint()?;
        self.file.sync_all()
    }
}
