//! Notices that the URL of an archive leads to another directory, for example because its volume was mounted late.
//!
//! A leader decides from one listing where it continues, and whether it may upload without encryption. Neither decision
//! holds for another directory.

use std::sync::{Arc, Mutex, PoisonError};

/// A hash of the real path of a directory, its device and inode numbers, and the time of its creation.
pub type DirectoryId = u64;

/// The directory in which a leader has looked for the end of the archive. The jobs of a member share it.
#[derive(Clone, Default)]
pub(crate) struct ListedDirectory(Arc<Mutex<Option<DirectoryId>>>);

impl ListedDirectory {
    pub(super) fn set(&self, id: Option<DirectoryId>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = id;
    }

    pub(super) fn is(&self, id: DirectoryId) -> bool {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) == Some(id)
    }
}
