//! Read guards, which let another thread read a pinned version for one short job.
//!
//! Pinned pages never change, but they move: once a checkpoint has written a page, it is read from the map and its
//! frame is freed. Another thread may still be reading that frame. So the frame is *retired*, and reused only after all
//! read guards that existed at that moment are dropped (epoch-based reclamation). A read guard should therefore be
//! short-lived. Neither side ever waits for the other.

use super::frames::{FrameId, Frames};
use super::pages::Pages;
use super::{ReadView, Store, View};
use std::sync::{Arc, OnceLock};

/// Lets another thread read one committed version of the store. The data stays valid while the store keeps changing,
/// and even after the store is dropped.
pub struct ReadGuard {
    pages: Pages,
    read_view: ReadView,
    _epoch: Arc<Epoch>,
}

impl ReadGuard {
    pub fn view(&self) -> View<'_> {
        View { pages: self.pages.for_view(), roots: &self.read_view.root.roots }
    }

    /// Starts loading the uncached pages that the closure `read` needs, so that the disk reads them in parallel. To
    /// find these pages, runs `read` in a mode in which store reads fail instead of waiting for the disk.
    pub fn read_ahead(&self, read: impl FnOnce()) {
        self.pages.read_missing_ahead(read);
    }
}

impl Store {
    /// Returns a read guard, with which another thread can read `read_view`.
    ///
    /// # Panics
    /// If the read view belongs to another store.
    pub fn read_guard(&self, read_view: ReadView) -> ReadGuard {
        assert!(Arc::ptr_eq(&read_view.store, &self.identity), "a read view of another store");
        let (pages, epoch) = self.pages.share();
        ReadGuard { pages, read_view, _epoch: epoch }
    }
}

/// Tracks the reader threads that started during one period of time (epoch-based reclamation). Each reader holds an
/// `Arc` of the epoch in which it started. The page buffers that those readers might use can be freed once they have
/// all dropped their `Arc`.
#[derive(Default)]
pub struct Epoch {
    /// Receives the store's page buffers when the store is dropped, and keeps them alive for threads that are still
    /// reading. All epochs share this one cell.
    orphans: Arc<OnceLock<Frames>>,
}

/// Defers freeing the heap buffers of written pages until no other thread can be reading them.
#[derive(Default)]
pub struct Reclaimer {
    epoch: Arc<Epoch>,
    retired: Vec<FrameId>,
    /// The previous epoch, which tracks the reader threads that started before the current epoch began, and the page
    /// buffers to free once those readers have finished.
    previous: Option<(Arc<Epoch>, Vec<FrameId>)>,
}

impl Reclaimer {
    pub fn epoch(&self) -> Arc<Epoch> {
        self.epoch.clone()
    }

    /// Postpones freeing the page buffer `frame` if another thread may be reading it. Returns true if the buffer was
    /// queued to be freed later, and false if the caller can free it at once.
    pub fn retire(&mut self, frame: FrameId) -> bool {
        // Guards of the previous epoch may be reading this frame too.
        let has_guards = self.previous.is_some() || Arc::get_mut(&mut self.epoch).is_none();
        self.retired.extend(has_guards.then_some(frame));
        has_guards
    }

    /// Returns page buffers that the caller can now free. Freeing them had been postponed for reader threads, which
    /// have since finished. Returns `None` if no buffer is ready.
    pub fn reclaim(&mut self) -> Option<Vec<FrameId>> {
        // Start a new epoch, so that later read guards do not hold back the frames retired so far. Otherwise
        // overlapping guards would hold them forever.
        if self.previous.is_none() && !self.retired.is_empty() {
            let next = Arc::new(Epoch { orphans: self.epoch.orphans.clone() });
            let ended = std::mem::replace(&mut self.epoch, next);
            self.previous = Some((ended, std::mem::take(&mut self.retired)));
        }
        let (_, frames) = self.previous.take_if(|(epoch, _)| Arc::get_mut(epoch).is_some())?;
        Some(frames)
    }

    /// Takes over the page buffers of a store that is being dropped, and keeps them until the last reader on another
    /// thread is done.
    pub fn adopt_frames(&self, frames: Frames) {
        self.epoch.orphans.get_or_init(|| frames);
    }
}
