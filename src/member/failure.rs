//! Why a member cannot start or go on. No table here has a default, so a new error does not compile until it has a kind.

use std::fmt::Display;
use std::io;

use crate::mvcc::MvccError;
use crate::{node, store};

/// The error number of a disk that cannot read a sector.
const EIO: i32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The store is damaged. With the log, a copy of another member's store makes the member whole.
    Store,
    /// The log or the directory is damaged. The member cannot know what it has acknowledged.
    Log,
    /// The data may be sound, but this process must not run with it.
    Refused,
    /// Something outside the data is wrong, such as a permission or a port.
    Environment,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{line}")]
pub struct Failure {
    pub kind: Kind,
    pub line: String,
}

impl Failure {
    pub fn refused(line: impl Into<String>) -> Failure {
        Failure { kind: Kind::Refused, line: line.into() }
    }

    /// `place` names the file or directory.
    pub fn at(place: impl Display, error: &(impl Classified + Display)) -> Failure {
        Failure { kind: error.kind_of_failure(), line: format!("{place}: {error}") }
    }
}

/// An error that is only a text is never damage.
impl From<String> for Failure {
    fn from(line: String) -> Failure {
        Failure { kind: Kind::Environment, line }
    }
}

pub trait Classified {
    fn kind_of_failure(&self) -> Kind;
}

impl Classified for store::OpenError {
    fn kind_of_failure(&self) -> Kind {
        use store::OpenError::*;
        match self {
            Corruption(_) | Length(_) | NoMeta(..) | Truncated { .. } => Kind::Store,
            Version { .. } | PageSize { .. } => Kind::Refused,
            Reservation(_) => Kind::Environment,
        }
    }
}

impl Classified for MvccError {
    fn kind_of_failure(&self) -> Kind {
        use MvccError::*;
        match self {
            Corruption(_) => Kind::Store,
            Compacted | FutureRevision | LeaseNotFound | KeyNotFound => Kind::Refused,
        }
    }
}

impl Classified for wal::RecoverError {
    fn kind_of_failure(&self) -> Kind {
        use wal::RecoverError::*;
        match self {
            List(source) | Read { source, .. } if is_bad_sector(source) => Kind::Log,
            // The file may only have the wrong owner.
            List(_) | Read { .. } => Kind::Environment,
            Size { .. } | Missing { .. } | Damaged { .. } => Kind::Log,
        }
    }
}

impl Classified for node::OpenError {
    fn kind_of_failure(&self) -> Kind {
        use node::OpenError::*;
        match self {
            State(error) => error.kind_of_failure(),
            // A store whose newest meta page is damaged opens at an older checkpoint, which the log may have left.
            Configuration | Gap { .. } => Kind::Store,
            Restore(_) | LogBehindStore { .. } => Kind::Log,
            Foreign { .. } | Record { .. } | TooOld(_) => Kind::Refused,
        }
    }
}

pub fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_log_is_damage_only_if_the_disk_says_so() {
        let kind = |error| wal::RecoverError::List(error).kind_of_failure();
        assert_eq!(kind(io::Error::from_raw_os_error(libc::EIO)), Kind::Log);
        for number in [libc::EACCES, libc::EMFILE, libc::ENOMEM, libc::ENOENT] {
            assert_eq!(kind(io::Error::from_raw_os_error(number)), Kind::Environment);
        }
    }
}
