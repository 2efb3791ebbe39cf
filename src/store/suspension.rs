//! Lets a long transaction take turns with readers.
//!
//! The transaction pins the last commit before its first change, so it copies each page of that commit. While it is
//! suspended, all views show that commit, and nothing may write. No checkpoint can begin, because it would hold half of
//! the transaction. A *spill* frees the memory of the dirty pages instead ([`Store::begin_spill`]).

use super::{Store, View};

impl Store {
    /// Allows the open transaction to be suspended.
    ///
    /// # Panics
    /// If it has changed anything.
    pub(crate) fn allow_suspension(&mut self) {
        self.held = Some(self.read_view());
    }

    pub(crate) fn suspend(&mut self) {
        assert!(self.held.is_some(), "the last commit is not pinned");
        (self.is_suspended, self.uncommitted) = (true, true);
    }

    pub(crate) fn resume(&mut self) {
        assert!(!self.is_spilling(), "a page must not change while it is written");
        self.is_suspended = false;
    }

    /// A view with the changes of a suspended transaction. Only this one matches the record of the pages in use.
    pub(super) fn writer_view(&self) -> View<'_> {
        View { roots: &self.roots, ..self.view() }
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }
}
