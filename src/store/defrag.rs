//! Online defragmentation: moves live pages from the end of the file to free pages nearer its start. Later checkpoints
//! free the end of the file and truncate it.
//!
//! A move is an ordinary write in the open transaction, so a crash leaves either the old or the new state intact. Each
//! step makes a bounded number of moves.

use super::Store;
use super::limits::HOLES_SHARE;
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
    /// More pages remain to be moved, but the freed pages to move them to cannot be reused yet. They still belong to
    /// the last checkpoint (until the next one is durable), or to open read views. `readers` is the number of commits
    /// that have open read views.
    Waiting { readers: usize },
}

impl Store {
    /// Moves about `budget_pages` pages from the end of the file to free pages nearer its start. If the open
    /// transaction had no other changes, commits the moves, without changing the applied log index.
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
                // The next step continues downwards from here, and the map does no read-ahead of its own.
                self.pages.read_before(below);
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

/// Defragmentation may leave at least this many unused pages in the file, however small the store is. The number is a
/// small multiple of a tree's height, because moving a page also copies its ancestors.
const HOLES_MIN: u32 = 32;
