//! The scrubber finds corruption before a request needs the page. It verifies all live pages in batches, in file order,
//! including pages that were verified before.

use super::Store;
use super::page::{Corruption, PageId};

/// Result of one step of scrubbing, the background verification of the checksums of all pages in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubProgress {
    pub verified_pages: u32,
    /// The page to resume from, or `None` at the end of the file.
    pub next: Option<PageId>,
}

impl Store {
    /// Verifies the checksums and structure of about `budget_pages` pages in use, starting at `from`. If one is
    /// corrupt, returns an error that names it; the caller can then continue with the following page.
    pub fn scrub_step(&self, from: PageId, budget_pages: u32) -> Result<ScrubProgress, Corruption> {
        let mut next = from.0;
        let mut verified_pages = 0;
        if next < 2 {
            self.verify_newest_meta()?;
            next = 2;
        }
        while verified_pages < budget_pages {
            let Some(page) = self.space.next_live(PageId(next)) else {
                return Ok(ScrubProgress { verified_pages, next: None });
            };
            let count = if self.pages.frame_of(page).is_some() {
                // The page is dirty, so the file does not contain it yet.
                1
            } else if self.space.is_space_page(page) {
                self.space.verify_space_page(&self.pages, page)?;
                1
            } else {
                self.pages.scrub(page)?
            };
            verified_pages += count;
            next = page.0 + count;
        }
        Ok(ScrubProgress { verified_pages, next: Some(PageId(next)) })
    }
}
