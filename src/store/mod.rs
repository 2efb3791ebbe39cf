//! The store: copy-on-write B+trees in one file, read through a memory map and written at checkpoints.
//!
//! The store knows bytes and pages, but not revisions. It does no I/O: [`Store::next_op`] returns the file operations,
//! and the caller reports their completion. (The [`Map`] is the exception: a read is a memory access.)
//!
//! # One writer, many readers, checkpoints
//!
//! Exactly one write transaction is always open. [`Store::commit`] ends it. There is no rollback, so callers validate
//! before they write. The Raft log is the durable source of truth. The store becomes durable only at **checkpoints**,
//! and a crash reverts it to the last one. The `mark` of a commit (the index of its last log entry) tells the caller
//! where to resume replay.
//!
//! A read view ([`ReadView`]) pins a committed version. It is free to take and never blocks the writer, which copies
//! the pages it changes. Another thread can read it through a read guard ([`ReadGuard`]).
//!
//! A transaction that takes long can be suspended ([`suspension`]). Reads then see the last commit.
//!
//! Each entry has a *counted* flag. Inner nodes store the number of counted entries in each subtree, so counting the
//! counted entries of a key range takes logarithmic time.
//!
//! # Invariants
//!
//! - A page of a pinned tree is never overwritten (the reuse rule in [`free`]).
//! - A checkpoint writes pages, syncs, writes the meta page and syncs again. Only then is it durable ([`checkpoint`]).
//! - A page of the file is verified each time that it is used. Only clients' reads trust an earlier verification, for
//!   less than a second ([`verify`]).
//! - Every page is live, pending or available ([`check`]).

mod bits;
mod check;
mod checkpoint;
mod compat;
pub(crate) mod cost;
mod cursor;
mod defrag;
mod edit;
mod frames;
mod free;
pub mod limits;
mod long_key;
mod lookup;
mod map;
mod memory;
mod meta;
mod node;
mod open;
mod overflow;
mod page;
mod pages;
mod placement;
mod poison;
mod read_guard;
mod read_view;
mod scrub;
pub(crate) mod small_bytes;
mod suspension;
mod table;
mod transaction;
mod verify;
mod view;

#[cfg(test)]
mod tests;

pub use check::CheckReport;
pub use checkpoint::{CheckpointProgress, Op, OpId};
pub use compat::*;
pub use cursor::Cursor;
pub use defrag::{DefragProgress, DefragState};
pub use frames::FrameMemory;
pub use limits::{KEY_BYTES_MAX, PAGE_SIZE, TREES, VALUE_BYTES_MAX};
pub use lookup::Lookup;
pub use map::{Map, Memory, Warmer};
pub use memory::MemoryDisk;
pub use open::{MetaSlot, OpenError, Options, initial_image};
pub use page::{Corruption, PageId, Tree, TxnId};
pub use pages::Missing;
pub(crate) use placement::Uncached;
pub use read_guard::ReadGuard;
pub use read_view::ReadView;
pub use scrub::ScrubProgress;
pub use transaction::{Edge, Opening, PackPosition, PackProgress, Swept};
pub use view::{View, space_for};

use checkpoint::Checkpoints;
use free::Space;
use meta::Roots;
use pages::Pages;
use read_view::Committed;
use std::sync::Arc;

pub struct Store {
    pages: Pages,
    space: Space,
    /// The root of each tree, including the changes of the open transaction.
    roots: Roots,
    txn: TxnId,
    /// Whether the open transaction has changed anything.
    uncommitted: bool,
    committed: Committed,
    /// Pins the last commit during a transaction that may be suspended.
    held: Option<ReadView>,
    is_suspended: bool,
    checkpoints: Checkpoints,
    /// Number of already checkpointed pages that have been modified since the last checkpoint began. The next
    /// checkpoint has to write them again.
    rewritten_pages: u64,
    store_id: u64,
    /// Number of times that a key was relabelled to make room for a new key. Tests use it to bound the cost of a put. A
    /// tree node stores an overlong key as its first bytes plus a label: a tie-breaking number that sorts keys whose
    /// first bytes are equal.
    #[cfg(test)]
    relabelled: u64,
    /// An allocation whose address identifies this store. Each read view holds a clone, so that using a read view with
    /// the wrong store is detected.
    identity: Arc<()>,
}

impl Store {
    /// Ends the transaction, which makes its writes visible to new read views and checkpoints. `mark` is the index of
    /// the last applied Raft log entry, and is stored with the commit.
    pub fn commit(&mut self, mark: u64) {
        assert!(!self.is_suspended, "a commit of half a transaction");
        self.held = None;
        // A new mark alone is a commit too: a checkpoint must record it before the log can be truncated.
        if !self.uncommitted && mark == self.committed.mark {
            return;
        }
        self.space.commit(&mut self.pages, self.txn);
        self.committed = Committed { txn: self.txn, mark, roots: self.roots };
        self.txn = self.txn.next();
        self.uncommitted = false;
    }

    /// Repeats the last commit, so that one more checkpoint puts it into the other meta page too. A store that no log can
    /// rebuild needs that: if its newest meta page is damaged, it opens with the checkpoint before.
    pub(crate) fn repeat_commit(&mut self) {
        let had_changes = std::mem::replace(&mut self.uncommitted, true);
        self.commit_moves(had_changes);
    }

    /// Commits the transaction after a defragmentation step has moved pages. `had_changes` says that the transaction
    /// already had uncommitted writes before the step. In that case this does nothing, and the moves are committed
    /// later together with those writes.
    fn commit_moves(&mut self, had_changes: bool) {
        // Committing other changes here would label them with the mark of the commit before, and replay would apply
        // them twice.
        if self.uncommitted && !had_changes {
            self.commit(self.committed.mark);
        }
    }

    /// Number of times that a key was relabelled to make room for a new key. A tree node stores an overlong key as its
    /// first bytes plus a label: a tie-breaking number that sorts keys whose first bytes are equal.
    #[cfg(test)]
    pub fn relabelled_entries(&self) -> u64 {
        self.relabelled
    }

    /// Whether the open transaction has changed anything.
    pub fn has_uncommitted(&self) -> bool {
        self.uncommitted
    }

    /// A view of the current state, including uncommitted changes unless their transaction is suspended.
    pub fn view(&self) -> View<'_> {
        let roots = if self.is_suspended { &self.committed.roots } else { &self.roots };
        View { pages: self.pages.for_view(), roots }
    }

    /// Finds the parts of the file that some reads need but that are not in the page cache, so that the caller can load
    /// them first. Runs the closure `read` in a mode in which a read of an uncached page fails instead of waiting for
    /// the disk. After the returned ranges are loaded, another call may find more uncached pages deeper in the tree.
    pub fn missing(&self, read: impl FnOnce()) -> Missing {
        self.pages.probe(read)
    }

    /// Records that this byte range of the file was just loaded into the page cache, so that `Store::missing` need not
    /// ask the kernel whether it is cached.
    pub fn note_found(&self, bytes: std::ops::Range<u64>) {
        self.pages.note_found(bytes);
    }

    /// Forgets which pages were found to be in the kernel's page cache. Until this is called, `Store::missing` assumes
    /// that a page it once found cached is still cached.
    pub fn forget_found(&self) {
        self.pages.forget_found();
    }

    /// Returns a read view: an unchanging version of the store as of the last commit.
    ///
    /// # Panics
    /// If the open transaction has uncommitted changes, and is not suspended. It modifies pages in place, so the
    /// previous commit is intact only between transactions.
    pub fn read_view(&mut self) -> ReadView {
        assert!(!self.uncommitted || self.is_suspended, "a read view within a transaction");
        self.space.drop_readers(&mut self.pages);
        // All read views of one commit share a pin, which keeps the list that `Space::blocker` searches short.
        let root = match self.space.newest_reader() {
            Some(root) => root.clone(),
            None => {
                let root = Arc::new(self.committed.clone());
                self.space.pin_reader(&root);
                root
            }
        };
        ReadView { root, store: self.identity.clone() }
    }

    /// Gives read access to the version of the store for which `read_view` was taken.
    ///
    /// # Panics
    /// If the read view belongs to another store.
    pub fn view_at<'a>(&'a self, read_view: &'a ReadView) -> View<'a> {
        assert!(Arc::ptr_eq(&read_view.store, &self.identity), "a read view of another store");
        View { pages: self.pages.for_view(), roots: &read_view.root.roots }
    }

    /// The applied Raft log index that was stored with the last commit.
    pub fn committed_mark(&self) -> u64 {
        self.committed.mark
    }

    /// Bytes of dirty pages that the next checkpoint has to write.
    pub fn dirty_bytes(&self) -> u64 {
        self.pages.dirty_pages() as u64 * PAGE_SIZE as u64
    }

    /// Bytes of old page versions that stay on the heap only because readers still need them.
    pub fn kept_bytes(&self) -> u64 {
        self.pages.kept_pages() as u64 * PAGE_SIZE as u64
    }

    /// Returns up to 2 MiB of unused buffers for dirty pages to the kernel. Using them again costs page faults.
    pub(crate) fn release_memory(&mut self) {
        self.pages.release_memory();
    }

    /// Sets the [`Store::kept_bytes`] from which a checkpoint writes those pages to the file.
    pub(crate) fn set_kept_bytes_min(&mut self, bytes: u64) {
        self.checkpoints.kept_bytes_min = bytes;
    }

    /// Size in bytes of the already checkpointed pages that have been modified since the last checkpoint began. The
    /// next checkpoint has to write them again, so this measures the extra I/O that frequent checkpoints cause.
    pub fn rewritten_bytes(&self) -> u64 {
        self.rewritten_pages * PAGE_SIZE as u64
    }

    /// Length of the file in bytes.
    pub fn file_len(&self) -> u64 {
        u64::from(self.pages.file_pages()) * PAGE_SIZE as u64
    }

    /// The random ID of the file. A copy that was received from another member has its own.
    pub(crate) fn id(&self) -> u64 {
        self.store_id
    }

    /// Bytes of the pages that the newest version uses. The backend quota applies to this number.
    pub fn in_use_bytes(&self) -> u64 {
        u64::from(self.space.live_pages()) * PAGE_SIZE as u64
    }

    /// The file length in bytes that the store needs: up to the end of the last page that is in use or cannot be reused
    /// yet. The file could be truncated to this length.
    pub fn extent_bytes(&self) -> u64 {
        u64::from(self.space.page_count()) * PAGE_SIZE as u64
    }

    /// Returns a handle with which other threads load parts of the file into the page cache.
    pub fn warmer(&self) -> Warmer {
        self.pages.warmer()
    }

    /// Whether another thread should preallocate memory for dirty pages ([`FrameMemory::prepare`]).
    pub fn wants_memory(&self) -> bool {
        self.pages.wants_memory()
    }

    /// Accepts preallocated memory for dirty pages.
    pub fn give_memory(&mut self, memory: FrameMemory) {
        self.pages.give_memory(memory);
    }

    /// Bytes of the keys and values of all trees.
    pub fn entry_bytes(&self) -> u64 {
        self.roots.iter().map(|root| root.bytes).sum()
    }

    /// Frees a bounded batch of the pages that only read views needed, after those read views have been dropped.
    pub fn let_go(&mut self) {
        self.pages.reclaim();
        self.space.drop_readers(&mut self.pages);
    }

    /// Whether [`Store::let_go`] should be called again. Each call frees only one batch of the pages that finished
    /// readers and old checkpoints held, and this is true while more are left.
    pub fn is_letting_go(&self) -> bool {
        self.space.is_letting_go()
    }

    /// The first page in use at or after `from`. Of the overflow pages of a large value, only the first is ever
    /// returned.
    pub fn next_live(&self, from: PageId) -> Option<PageId> {
        self.space.next_live(from)
    }

    /// Number of page reads since the store was opened. Tests use it to bound the cost of an operation.
    #[cfg(test)]
    pub fn page_lookups(&self) -> u64 {
        self.pages.lookups.get()
    }

    /// Number of checksums that were verified since the store was opened, not counting other threads.
    #[cfg(test)]
    pub(crate) fn verifications(&self) -> u64 {
        self.pages.verifications.get()
    }

    /// Number of distinct commits that have an open read view.
    pub fn reader_count(&self) -> usize {
        self.space.reader_count()
    }
}
