//! Deliberate bugs that can be enabled one at a time, to prove that the tests detect them (mutation testing).
//!
//! Each bug is a check at the code that it breaks: `if mutants::is_on(Mutant::...)`. These checks compile to nothing
//! except in unit tests and with the feature `mutants`. There, a thread has at most one bug enabled: the one passed to
//! [`set`], or the one named by the environment variable `RINGD_MUTANT`. The write-ahead log has its own in
//! `wal::mutants`, with the same rules.
//!
//! This module has no dependencies: it only names the bugs.

pub(crate) mod old_rules;

pub(crate) use old_rules::{OldRule, follows};

/// A deliberate bug for mutation testing, named after the fault that it injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Injected bug: the store reuses pages that the last durable checkpoint still references.
    ReuseDurablePages,
    /// Injected bug: the store reuses pages that the checkpoint being written still references.
    ReuseCheckpointPages,
    /// Injected bug: the store writes its meta page (the root of a checkpoint) before it has synced the pages that the
    /// meta page references.
    MetaBeforePages,
    /// Injected bug: the store writes pages past the end of its file without growing the file first.
    WriteWithoutGrowth,
    /// Injected bug: the store modifies a page in place while a reader, or the checkpoint being written, still uses
    /// that page. This affects both writes and page moves.
    ChangePinnedPages,
    /// Injected bug: the store saves the index of the last applied log entry in a later transaction than that entry's
    /// changes, instead of in the same transaction.
    IndexInItsOwnCommit,
    /// Injected bug: the write-ahead log drops entries as soon as they are applied in memory, without waiting until the
    /// store has made them durable.
    LogCutBehindMemory,
    /// Injected bug: a failed disk operation is treated as successful. This bug is injected into the test code that
    /// drives the simulated disk, because the production I/O code does not run on that disk.
    FailedIsDone,
    /// Injected bug: an MVCC compaction also removes a tombstone at exactly the compaction revision.
    CompactionTakesTombstone,
    /// Injected bug: Raft is told that its entries and hard state are durable before they are written.
    DurableBeforeWritten,
    /// Injected bug: a vote or vote request is sent before the hard state is durable.
    VoteBeforeDurable,
    /// Injected bug: a new leader serves reads before it has committed an entry of its own term, so its commit index
    /// may be stale.
    ReadBeforeOwnCommit,
    /// Injected bug: a linearizable read is confirmed by responses to heartbeats that were sent before the read
    /// arrived.
    ReadJoinsOldRound,
    /// Injected bug: a pre-vote request with an old term gets no response.
    LowerTermPreVoteIgnored,
    /// Injected bug: a watch progress notification is sent while some watchers of the stream are still catching up on
    /// past events.
    ProgressBeforeEvents,
    /// Injected bug: a watch that starts at a future revision also receives earlier events.
    FutureWatchGetsAll,
    /// Injected bug: an election `Observe` call cancels its watcher but keeps the watcher's ID (a reusable table
    /// index). When the call later cancels that ID again, it removes an unrelated watcher that has received the same
    /// ID.
    CancelTakesSuccessor,
    /// Injected bug: a read is never retried after its ReadIndex request to the leader was lost.
    ReadNeverEnds,
    /// Injected bug: a response is sent on the HTTP/2 stream of the connection's oldest pending call, instead of the
    /// stream of the call that it answers.
    AnswerOnWrongStream,
    /// Injected bug: a lease keep-alive is dropped if an earlier keep-alive on the same stream is still pending.
    KeepAliveLost,
    /// Injected bug: a lost proposal is retried even though the client's call was cancelled or has timed out.
    AbandonedWriteRepeated,
    /// Injected bug: a client cancels a Lock or Campaign call, and a later call acquires the lock with the same key.
    /// The cleanup of the cancelled call then still deletes that key, which releases the lock.
    CleanupUndoesAcquisition,
    /// Injected bug: members with the same cluster ID accept each other's messages even though their logs are
    /// unrelated, as after the cluster was bootstrapped again or restored from a backup.
    HistoriesMix,
    /// Injected bug: a new leader continues the backup one entry after its end.
    BackupSkipsEntry,
}

impl Mutant {
    pub const ALL: &[Mutant] = &[
        Mutant::ReuseDurablePages,
        Mutant::ReuseCheckpointPages,
        Mutant::MetaBeforePages,
        Mutant::WriteWithoutGrowth,
        Mutant::ChangePinnedPages,
        Mutant::IndexInItsOwnCommit,
        Mutant::LogCutBehindMemory,
        Mutant::FailedIsDone,
        Mutant::CompactionTakesTombstone,
        Mutant::DurableBeforeWritten,
        Mutant::VoteBeforeDurable,
        Mutant::ReadBeforeOwnCommit,
        Mutant::ReadJoinsOldRound,
        Mutant::LowerTermPreVoteIgnored,
        Mutant::ProgressBeforeEvents,
        Mutant::FutureWatchGetsAll,
        Mutant::CancelTakesSuccessor,
        Mutant::ReadNeverEnds,
        Mutant::AnswerOnWrongStream,
        Mutant::KeepAliveLost,
        Mutant::AbandonedWriteRepeated,
        Mutant::CleanupUndoesAcquisition,
        Mutant::HistoriesMix,
        Mutant::BackupSkipsEntry,
    ];
}

#[cfg(not(any(test, feature = "mutants")))]
#[inline(always)]
pub const fn is_on(_: Mutant) -> bool {
    false
}

#[cfg(any(test, feature = "mutants"))]
pub use switch::{is_on, set};

#[cfg(any(test, feature = "mutants"))]
mod switch {
    use super::Mutant;
    use std::cell::Cell;

    thread_local! {
        static ON: Cell<Option<Mutant>> = Cell::new(from_environment());
    }

    fn from_environment() -> Option<Mutant> {
        let name = std::env::var("RINGD_MUTANT").ok()?;
        Mutant::ALL.iter().copied().find(|mutant| format!("{mutant:?}") == name)
    }

    pub fn is_on(mutant: Mutant) -> bool {
        ON.get() == Some(mutant)
    }

    /// Enables the given injected bug in this thread and disables all others. `None` disables all of them.
    pub fn set(mutant: Option<Mutant>) {
        ON.set(mutant);
    }
}
