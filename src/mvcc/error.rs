//! The errors of the MVCC layer, with etcd's messages and status codes.

use crate::store::{Corruption, PageId};

/// A rejected request, or a corrupt store.
///
/// All variants except [`MvccError::Corruption`] are client errors, and nothing was written. After `Corruption` the
/// member must stop, because the operation in progress may be half done.
#[derive(Debug, thiserror::Error)]
pub enum MvccError {
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error(transparent)]
    Corruption(#[from] Corruption),
}

impl MvccError {
    /// A corruption error for a record that has a valid checksum but invalid content.
    pub fn damaged(what: &'static str) -> MvccError {
        MvccError::Corruption(Corruption::new(PageId::NONE, what))
    }

    /// The number and name of the gRPC status code that etcd returns for this error.
    pub fn code(&self) -> (u8, &'static str) {
        match self {
            MvccError::KeyNotFound => (3, "InvalidArgument"),
            MvccError::LeaseNotFound => (5, "NotFound"),
            MvccError::Compacted | MvccError::FutureRevision => (11, "OutOfRange"),
            MvccError::Corruption(_) => (15, "DataLoss"),
        }
    }

    /// Unwraps the corruption error, and panics on any other. For background work, which cannot cause client errors.
    pub fn into_corruption(self) -> Corruption {
        match self {
            MvccError::Corruption(corruption) => corruption,
            error => unreachable!("client error in background work: {error}"),
        }
    }

    pub fn is_fatal(&self) -> bool {
        matches!(self, MvccError::Corruption(_))
    }
}
