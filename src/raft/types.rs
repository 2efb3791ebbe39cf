//! The basic types of this module: newtypes for the paper's integers, log entries, and the hard and soft state.

use std::fmt;

use bytes::Bytes;

macro_rules! newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

newtype! {
    /// A term: the logical clock of Raft (paper, section 5.1). 0 is "before the first election".
    Term
}
newtype! {
    /// A log index. The first entry has index 1; 0 means no entry.
    LogIndex
}
newtype! {
    /// A member ID. 0 means no member, and is rejected wherever a member is expected.
    NodeId
}
newtype! {
    /// The sequence number of one disk write ([`Persist`](super::Persist)), with which the caller reports its
    /// completion. Tokens increase by one and are never reused within a process.
    Token
}

impl LogIndex {
    pub fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }

    /// The index before this one; 0 stays 0.
    pub fn prev(self) -> LogIndex {
        LogIndex(self.0.saturating_sub(1))
    }
}

impl Term {
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

/// The index and term of an entry. By the Log Matching Property, they identify the whole log up to that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LogPosition {
    pub index: LogIndex,
    pub term: Term,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// Application data, or the empty entry with which a leader begins its term.
    Normal,
    /// An encoded [`ConfChange`](super::ConfChange).
    ConfChange,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub term: Term,
    pub index: LogIndex,
    pub kind: EntryKind,
    /// The payload. Empty for the entry with which a leader begins its term.
    pub data: Bytes,
}

impl Entry {
    /// The size of this entry as counted by all of Raft's byte limits: the length of its data plus a fixed overhead.
    pub fn size_bytes(&self) -> usize {
        self.data.len() + Entry::OVERHEAD_BYTES
    }

    /// The bytes that each entry counts for in addition to its data. This is the memory taken by its index, term, kind
    /// and `Bytes` handle. The overhead on the wire is about the same.
    pub const OVERHEAD_BYTES: usize = 56;

    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }
}

/// The state besides the log that must survive a restart ("persistent state" in figure 2 of the Raft paper).
///
/// The saved `commit` may lag behind the real commit index, because it is normally written only together with the next
/// entries. However, a follower acknowledges entries only once the commit index that arrived with them is durable. The
/// safety of configuration changes depends on that rule (see `reconfigure.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    pub vote: Option<NodeId>,
    pub commit: LogIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    Follower,
    /// Runs PreVote: checks whether it could win an election, without changing any term (thesis, section 9.6).
    PreCandidate,
    Candidate,
    Leader,
}

/// Volatile state that the caller observes: role, term and leader. Not persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    pub role: Role,
    pub term: Term,
    pub leader: Option<NodeId>,
}
