//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use super::{Corruption, Cursor, ReadGuard, ReadView, Store, Tree, View};

#[doc(hidden)]
#[deprecated(note = "use `ReadView`")]
pub type Snapshot = ReadView;

#[doc(hidden)]
#[deprecated(note = "use `ReadGuard`")]
pub type Loan = ReadGuard;

impl Store {
    #[doc(hidden)]
    #[deprecated(note = "use `read_view`")]
    pub fn snapshot(&mut self) -> ReadView {
        self.read_view()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `read_guard`")]
    pub fn lend(&self, read_view: ReadView) -> ReadGuard {
        self.read_guard(read_view)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_counted`")]
    pub fn set_weight(
        &mut self,
        tree: Tree,
        key: &[u8],
        is_counted: bool,
    ) -> Result<bool, Corruption> {
        self.set_counted(tree, key, is_counted)
    }
}

impl Cursor<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `is_counted`")]
    pub fn weight(&self) -> bool {
        self.is_counted()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `seek_counted`")]
    pub fn seek_weighted(&mut self, key: &[u8]) -> Result<bool, Corruption> {
        self.seek_counted(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `next_counted`")]
    pub fn next_weighted(&mut self) -> Result<bool, Corruption> {
        self.next_counted()
    }
}

impl View<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `counted`")]
    pub fn weight(self, tree: Tree) -> u64 {
        self.counted(tree)
    }
}
