//! Online defragmentation: moves live pages from the end of the file to free pages nearer its start. Later checkpoints
//! free the end of the file and truncate it.
//!
//! A move is an ordinary write in the open transaction, so a crash leaves either the old or the new state intact. Each
//! step makes a bounded number of moves.

use super::Store;
use super::limits::{DEFRAG_STEPS_AHEAD, HOLES_SHARE};
use super::page::Corruption;

/// Result of one defragmentation step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DefragProgress {
    pub moved_pages: u32,
    pub state: DefragState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DefragState {
    /// No more pages are worth moving. The next checkpoints truncate the file, if necessary.
    Done,
    /// More pages remain to be moved.
    More,
    /// Defragmentation has to wait, because the free pages that it would move data into cannot be overwritten yet. The
    /// last checkpoint or an open reader still needs their old content. A checkpoint releases its pages once the next
    /// checkpoint is durable. `readers` is the number of store versions that readers have open.
    Waiting { readers: usize },
}

impl Store {
    /// Runs one step of defragmentation: moves about `budget_pages` pages from the end of the file to free pages nearer
    /// its start. The step commits its own changes, with the applied Raft log index unchanged, unless the open
    /// transaction already had uncommitted writes.
    pub fn defrag_step(&mut self, budget_pages: u32) -> Result<DefragProgress, Corruption> {
        let had_changes = self.uncommitted;
        // Pages of ended readers may be the free space that the moves need.
        self.space.drop_readers(&mut self.pages);
        let (mut moved_pages, mut tried_pages) = (0, 0);
        let mut below = self.space.end();
        let state = loop {
            let Some(last) = self.space.last_live_below(below) else { break DefragState::Done };
            if self.holes_below(last) <= self.holes_tolerated() {
                break DefragState::Done;
            }
            // There are holes, but they are all pending.
            if self.space.first_available().is_none_or(|first| first > last) {
                break DefragState::Waiting { readers: self.space.reader_count() };
            }
            if tried_pages >= budget_pages {
                break DefragState::More;
            }
            below = last;
            // A space page belongs to no tree. The next checkpoint rebuilds it in the lowest free page.
            if !self.space.renew_space_page(last) {
                let moved = self.relocate(last)?;
                moved_pages += moved;
                // A failed move counts too, or a step could visit any number of pages.
                tried_pages += moved.max(1);
            }
        };
        self.commit_moves(had_changes);
        Ok(DefragProgress { moved_pages, state })
    }

    /// Does a dry run of the reads of the next [`Store::defrag_step`]. Call it only within [`Store::missing`]. Once a page
    /// is missing, it looks further ahead, so that one load serves many steps.
    pub(crate) fn try_defrag_step(&self, budget_pages: u32) {
        let (mut below, mut tried_pages, mut pages_max) = (self.space.end(), 0, budget_pages);
        while tried_pages < pages_max
            && let Some(last) = self.space.last_live_below(below)
        {
            if self.try_relocate(last).is_err() {
                pages_max = budget_pages * DEFRAG_STEPS_AHEAD;
            }
            (below, tried_pages) = (last, tried_pages + 1);
        }
    }

    /// Starts reading the pages of the next steps from disk. This is for callers that cannot use [`Store::missing`],
    /// because the map does no read-ahead of its own.
    pub(crate) fn read_defrag_ahead(&self, budget_pages: u32) {
        self.pages.read_missing_ahead(|| self.try_defrag_step(budget_pages));
    }

    /// Number of unused pages (holes) in the file before `last`, the last page in use. Includes freed pages that cannot
    /// be reused yet.
    fn holes_below(&self, last: super::PageId) -> u32 {
        (last.0 + 1).saturating_sub(self.space.live_pages())
    }

    /// Number of unused pages (holes) that defragmentation may leave between the pages in use. It cannot remove all
    /// holes, because moving a page also copies the page's ancestors, which makes new holes.
    fn holes_tolerated(&self) -> u32 {
        (self.space.live_pages() / HOLES_SHARE).max(HOLES_MIN)
    }
}

/// Defragmentation stops once the file has at most this many unused pages; a large store tolerates more. It cannot
/// reach zero, because moving a page also copies the page's ancestors, which leaves new unused pages. So the number is
/// a small multiple of a tree's height.
const HOLES_MIN: u32 = 32;
