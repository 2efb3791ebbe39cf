//! Deliberate bugs that can be enabled one at a time, to prove that the tests detect them (mutation testing).
//!
//! Each bug is a check at the code that it breaks: `if mutants::is_on(Mutant::...)`. These checks compile to nothing
//! except in unit tests and with the feature `mutants`. There, a thread has at most one bug enabled: the one passed to
//! [`set`], or the one named by the environment variable `RINGD_MUTANT`. The write-ahead log has its own in
//! `wal::mutants`, with the same rules.
//!
//! This module has no dependencies: it only names the bugs.

/// A deliberate bug for mutation testing, named after the fault that it injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Pages reachable from the last durable checkpoint are reallocated.
    ReuseDurablePages,
    /// Pages reachable from the checkpoint in progress are reallocated.
    ReuseCheckpointPages,
    /// The meta page is written before the pages that it references are synced.
    MetaBeforePages,
    /// Pages are written past the end of the file without growing it first.
    WriteWithoutGrowth,
    /// A page is modified in place, by a write or a page move, while a reader or the checkpoint in progress still uses
    /// it.
    ChangePinnedPages,
    /// The applied index is saved one commit later than the data that it covers.
    IndexInItsOwnCommit,
    /// The log is truncated up to the applied index in memory, instead of the durable checkpoint.
    LogCutBehindMemory,
    /// A failed disk operation is treated as successful. This bug is in the test driver of `node`, because the real
    /// shell does not run on a simulated disk.
    FailedIsDone,
    /// A compaction also removes a tombstone at exactly the compaction revision.
    CompactionTakesTombstone,
    /// Raft is told that its entries and hard state are durable before they are written.
    DurableBeforeWritten,
    /// A vote or vote request is sent before the hard state is durable.
    VoteBeforeDurable,
    /// A new leader serves reads before it knows the commit index of earlier terms.
    ReadBeforeOwnCommit,
    /// A linearizable read is confirmed by responses to heartbeats that were sent before the read arrived.
    ReadJoinsOldRound,
    /// A pre-vote request with an old term gets no response.
    LowerTermPreVoteIgnored,
    /// A progress notification is sent while some watchers of the stream are still unsynced.
    ProgressBeforeEvents,
    /// A watch that starts at a future revision also receives earlier events.
    FutureWatchGetsAll,
    /// An election observer keeps the slot of a cancelled watcher, and cancelling that stale slot removes the new
    /// watcher that has reused it.
    CancelTakesSuccessor,
    /// A read is never retried after its ReadIndex request to the leader was lost.
    ReadNeverEnds,
    /// A response is sent on the connection's oldest pending call instead of its own.
    AnswerOnWrongStream,
    /// A lease keep-alive is dropped if an earlier one on the same stream is still pending.
    KeepAliveLost,
    /// A lost proposal is retried after its call was cancelled or has timed out.
    AbandonedWriteRepeated,
    /// The cleanup after a cancelled Lock or Campaign deletes the key although a later call has taken it over.
    CleanupUndoesAcquisition,
    /// Members whose logs come from different cluster histories accept each other's messages.
    HistoriesMix,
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

    /// Turns one bug on in this thread and all others off, or all off.
    pub fn set(mutant: Option<Mutant>) {
        ON.set(mutant);
    }
}
