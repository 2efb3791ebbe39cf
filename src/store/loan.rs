//! Lends a pinned state to another thread, for one piece of work.
//!
//! Pinned pages never change, but they move: when a checkpoint has written one, it is read from the map, and its frame
//! is free. A borrower may still be reading that frame. So the frame is *retired*, and used again only when all loans
//! that were out at that moment have ended. A loan should therefore be short. Neither side ever waits for the other.

use super::frames::{FrameId, Frames};
use super::pages::Pages;
use super::{Snapshot, Store, View};
use std::sync::{Arc, OnceLock};

/// A pinned state that any one thread can read while the store goes on, or after it was dropped.
pub struct Loan {
    pages: Pages,
    snapshot: Snapshot,
    _period: Arc<Period>,
}

impl Loan {
    pub fn view(&self) -> View<'_> {
        View { pages: &self.pages, roots: &self.snapshot.root.roots }
    }

    /// Tries reads, and asks the kernel for all pages that they lack, so that the disk reads them at the same time.
    pub fn read_ahead(&self, read: impl FnOnce()) {
        self.pages.read_missing_ahead(read);
    }
}

impl Store {
    /// # Panics
    /// If the snapshot is of another store.
    pub fn lend(&self, snapshot: Snapshot) -> Loan {
        assert!(Arc::ptr_eq(&snapshot.store, &self.identity), "a snapshot of another store");
        let (pages, period) = self.pages.lend();
        Loan { pages, snapshot, _period: period }
    }
}

/// Held by all loans that began in the same span of time.
#[derive(Default)]
pub struct Period {
    /// The frames of a store that was dropped. All periods share them.
    orphans: Arc<OnceLock<Frames>>,
}

/// The store's record of its loans.
#[derive(Default)]
pub struct Lender {
    period: Arc<Period>,
    retired: Vec<FrameId>,
    /// The period before, and the frames that were retired until it ended.
    before: Option<(Arc<Period>, Vec<FrameId>)>,
}

impl Lender {
    pub fn period(&self) -> Arc<Period> {
        self.period.clone()
    }

    /// Keeps a frame if a borrower may be reading it, and tells whether it did.
    pub fn retires(&mut self, frame: FrameId) -> bool {
        let is_lent = self.before.is_some() || Arc::get_mut(&mut self.period).is_none();
        self.retired.extend(is_lent.then_some(frame));
        is_lent
    }

    /// Some retired frames that no borrower can read any more.
    pub fn reclaim(&mut self) -> Option<Vec<FrameId>> {
        if self.before.is_none() && !self.retired.is_empty() {
            let next = Arc::new(Period { orphans: self.period.orphans.clone() });
            let ended = std::mem::replace(&mut self.period, next);
            self.before = Some((ended, std::mem::take(&mut self.retired)));
        }
        let (_, frames) = self.before.take_if(|(period, _)| Arc::get_mut(period).is_some())?;
        Some(frames)
    }

    /// The store ends. Its frames stay until the last loan has ended.
    pub fn bequeath(&self, frames: Frames) {
        self.period.orphans.get_or_init(|| frames);
    }
}
