//! `etcdutl defrag`: packs leaves and moves pages to the front of the file, like online defragmentation. It may be
//! interrupted at any moment, because each checkpoint leaves a complete store.

use super::Failure;
use crate::apply;
use crate::ctl::print::size;
use crate::member::open::LOST_CHECKPOINT;
use crate::shell::commands::offline;
use crate::shell::disk::data_dir::{DataDir, DataDirError};
use crate::shell::disk::files;
use crate::shell::disk::store_file::{self, StoreFile, Sync};
use crate::store::{DefragState, PackPosition};
use std::path::Path;
use std::time::{Duration, Instant};

/// Number of store pages to defragment in one step. After each step, the changed pages are written to disk if they take
/// too much memory.
const PAGES_PER_STEP: u32 = 1024;
/// Maximum number of passes over the store file during defragmentation. Each pass moves pages into free space nearer
/// the front of the file, and then syncs the changes (a checkpoint). One pass is not enough, because the space that a
/// moved page leaves can be reused only two checkpoints later.
const ROUNDS_MAX: u32 = 12;
/// Number of checkpoints (durable writes of the store) needed after defragmentation has moved its last page. The first
/// frees the old locations of the moved pages, and the second shrinks the file.
const CHECKPOINTS_TO_SHRINK: u32 = 2;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Defragments the store of a stopped member. Reports on standard error, because etcdutl prints nothing to standard
/// output.
pub fn run(data_dir: &Path, wal_dir: Option<&Path>, timeout: Duration) -> Result<String, String> {
    let dir = open_when_unlocked(data_dir, wal_dir, timeout).map_err(|error| error.to_string())?;
    let path = dir.store_path();
    // Sync at every step, because this changes the member's only copy in place.
    let mut file = StoreFile::open(&path, dir.was_unclean(), Sync::Always)?;
    // A new checkpoint would overwrite the damaged meta page, and make the rest look sound.
    if apply::may_be_incomplete(&file.store).map_err(|it| format!("{}: {it}", path.display()))? {
        return Err(format!("{}: {LOST_CHECKPOINT}", path.display()));
    }
    file.store.check_fallback().map_err(|error| format!("{}: {error}", path.display()))?;
    // The store may have opened with an older checkpoint. It then needs its log, as after an unclean stop.
    let needs_log = file.store.may_have_lost_checkpoint();
    if needs_log {
        // Otherwise only the damaged meta page leads to the later writes, and it may become readable again.
        expect_whole_log(&dir, file.store.durable_mark())
            .map_err(|error| format!("a meta page is damaged, and {error}"))?;
    }
    let is_clean = !dir.was_unclean() && !needs_log;
    let random = files::random().map_err(|error| format!("/dev/urandom: {error}"))?;
    file.store.skip_transactions(u64::from_be_bytes(random));
    let before = file.store.file_len();
    shrink(&mut file).map_err(|Failure { line, .. }| format!("{}: {line}", path.display()))?;
    let after = file.store.file_len();
    file.finish().map_err(|error| format!("{}: {error}", path.display()))?;
    // Keep an unclean stop marked: only the store was settled here, and the next start must still distrust the log's
    // cached pages.
    if is_clean {
        dir.mark_stopped().map_err(|error| format!("{}: {error}", data_dir.display()))?;
    }
    // etcdutl logs these words, and scripts wait for them.
    eprintln!("finished defragmenting directory");
    eprintln!("defragmented {}: {} before, {} now", data_dir.display(), size(before), size(after));
    Ok(String::new())
}

/// Fails unless the log has all entries after the checkpoint at `index`.
fn expect_whole_log(dir: &DataDir, index: u64) -> Result<(), String> {
    let node = offline::member(dir)?;
    // That call has read the store again.
    if node.applier.store.durable_mark() != index {
        return Err("a second read gives another checkpoint; check the disk".to_owned());
    }
    offline::lost_segment(dir, node.durable_segment()).map_or(Ok(()), Err)
}

/// Opens the data directory, waiting up to `timeout` for another process to unlock it. Zero waits forever.
fn open_when_unlocked(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    timeout: Duration,
) -> Result<DataDir, DataDirError> {
    let begun = Instant::now();
    loop {
        // `open` would initialize a directory that has no member, so let `inspect` report the error.
        let found = if DataDir::is_initialized(data_dir) {
            DataDir::open(data_dir, wal_dir, store_file::initial_store)
        } else {
            DataDir::inspect(data_dir, wal_dir)
        };
        match found {
            Err(DataDirError::Locked { .. }) if timeout.is_zero() || begun.elapsed() < timeout => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            found => return found,
        }
    }
}

fn shrink(file: &mut StoreFile) -> Result<(), Failure> {
    let mut at = PackPosition::default();
    while !file.store.pack_step(&mut at, PAGES_PER_STEP)?.wrapped {
        if file.is_full() {
            file.checkpoint()?;
        }
    }
    let mut settled = 0;
    for _ in 0..ROUNDS_MAX {
        let state = loop {
            file.store.read_defrag_ahead(PAGES_PER_STEP);
            match file.store.defrag_step(PAGES_PER_STEP)?.state {
                DefragState::More if file.is_full() => file.checkpoint()?,
                DefragState::More => {}
                state => break state,
            }
        };
        // A checkpoint needs a change to write, even if this round has moved no page.
        apply::touch(&mut file.store)?;
        file.store.commit(file.store.committed_mark());
        file.checkpoint()?;
        settled = if state == DefragState::Done { settled + 1 } else { 0 };
        if settled == CHECKPOINTS_TO_SHRINK {
            break;
        }
    }
    Ok(())
}
