//! Keeps an outline of the store (`apply::outline`) beside it, so that the member can vote and acknowledge without it.
//!
//! An outline is of use only while the log continues from it. So it is saved only when its last entry is durable in the
//! log, and the log keeps the later entries until there is a newer outline. On a full disk, or if saving fails, the log
//! is released all the same. Recovery then finds a gap, and refuses the outline.
//!
//! A snapshot from Raft restarts the log, and so does a start with a checkpoint that is ahead of the log. The *next
//! outline* is saved before that. It is that of the new store, and fits the log from the restart on.

use crate::apply::{self, Applier};
use crate::node::limits::SAVE_RETRY_MS;
use crate::node::{Node, OpenError};

#[derive(Default)]
pub(in crate::node) struct Outlines {
    /// The index after which the log is kept. `None` if the driver saves no outlines, or has failed to.
    saved: Option<u64>,
    /// Whether the last outline that was taken is good enough.
    is_current: bool,
    /// An outline whose last entry is not durable in the log yet, and its index.
    taken: Option<(u64, Vec<u8>)>,
    /// The index of the outline that the driver is saving.
    saving: Option<u64>,
    retry_ms: u64,
    /// The history ID at the last poll. A new one needs a new outline.
    history: u64,
    /// Whether the driver saves next outlines.
    is_polled: bool,
    next: Option<NextOutline>,
}

/// The outline of the incoming snapshot with this index.
enum NextOutline {
    Taken(u64, Vec<u8>),
    Saving(u64),
    /// It is durable, or could not be saved.
    Done(u64),
}

impl Outlines {
    /// Asks for a new outline.
    pub fn renew(&mut self) {
        self.is_current = false;
    }
}

/// Returns the state with which a member runs while it has no usable store. `outline` is from [`Node::poll_outline`].
pub(crate) fn open_outline(
    outline: &[u8],
    options: apply::Options,
    now_ms: u64,
) -> Result<Applier, OpenError> {
    Ok(Applier::open_outline(outline, options, now_ms)?)
}

impl Node {
    /// False while this member runs on an outline. It then has no keys, leases or users, and must serve no client.
    pub(crate) fn has_store(&self) -> bool {
        !self.applier.is_outline()
    }

    /// Returns an outline to save beside the store, if one is due: what the member needs to run without its store.
    pub(crate) fn poll_outline(&mut self) -> Option<Vec<u8>> {
        let (history, outlines) = (self.history_id(), &mut self.integrity.outlines);
        outlines.is_current &= std::mem::replace(&mut outlines.history, history) == history;
        if !outlines.is_current && outlines.taken.is_none() && outlines.saving.is_none() {
            self.take_outline();
        }
        let (outlines, persisted) = (&mut self.integrity.outlines, self.raft.persisted_index().0);
        let (index, outline) = outlines.taken.take_if(|(index, _)| *index <= persisted)?;
        outlines.saving = Some(index);
        Some(outline)
    }

    fn take_outline(&mut self) {
        let store = &self.applier.store;
        let index = store.committed_mark();
        // A joining member has nothing to vote with.
        let is_possible = self.has_store() && index > 0 && !store.has_uncommitted();
        if !is_possible || self.now_ms < self.integrity.outlines.retry_ms {
            return;
        }
        let outlines = &mut self.integrity.outlines;
        // The index of an earlier process's outline is unknown.
        outlines.saved.get_or_insert(0);
        match self.applier.outline() {
            Ok(outline) => {
                (outlines.taken, outlines.is_current) = (Some((index, outline)), true);
            }
            Err(corruption) => {
                // The log stays, because the last outline will soon be needed.
                outlines.retry_ms = self.now_ms + SAVE_RETRY_MS;
                self.report_damage(corruption);
            }
        }
    }

    /// The next outline for a member that has just been opened.
    pub(crate) fn first_outline(&self) -> Option<Vec<u8>> {
        let is_possible = self.has_store() && self.applier.applied_index() > 0;
        is_possible.then(|| self.applier.outline().ok())?
    }

    /// Whether the complete snapshot must wait, because its outline is not saved yet.
    pub(in crate::node) fn waits_for_next_outline(&mut self) -> bool {
        let applier = self.snapshots.incoming.as_ref().and_then(|it| it.applier.as_ref());
        let outlines = &mut self.integrity.outlines;
        let Some(applier) = applier.filter(|_| outlines.is_polled) else { return false };
        let index = applier.applied_index();
        match outlines.next {
            Some(NextOutline::Done(done)) if done == index => return false,
            Some(NextOutline::Taken(taken, _)) if taken == index => {}
            Some(NextOutline::Saving(_)) => {}
            _ => outlines.next = applier.outline().ok().map(|it| NextOutline::Taken(index, it)),
        }
        outlines.next.is_some()
    }

    /// Returns a next outline to save, if one is due. The driver must then call [`Node::next_outline_saved`].
    pub(crate) fn poll_next_outline(&mut self) -> Option<Vec<u8>> {
        let outlines = &mut self.integrity.outlines;
        outlines.is_polled = true;
        let taken = outlines.next.take_if(|next| matches!(next, NextOutline::Taken(..)));
        let Some(NextOutline::Taken(index, outline)) = taken else { return None };
        outlines.next = Some(NextOutline::Saving(index));
        Some(outline)
    }

    /// Lets the snapshot go on, also after a failure: the member needs it more than the outline.
    pub(crate) fn next_outline_saved(&mut self) {
        if let Some(NextOutline::Saving(index)) = self.integrity.outlines.next {
            self.integrity.outlines.next = Some(NextOutline::Done(index));
        }
    }

    /// Reports whether the last outline is durable now.
    pub(crate) fn outline_saved(&mut self, is_saved: bool) {
        let outlines = &mut self.integrity.outlines;
        outlines.saved = outlines.saving.take().filter(|_| is_saved);
        if !is_saved {
            outlines.renew();
            outlines.retry_ms = self.now_ms + SAVE_RETRY_MS;
        }
        self.release_log(self.applier.store.durable_mark());
    }

    /// Lowers the index up to which the log is released to that of the saved outline. Asks for a new outline only if
    /// that keeps a whole segment, so that at most one is written per segment.
    pub(in crate::node) fn limit_to_outline(&mut self, cut: u64) -> u64 {
        let outlines = &mut self.integrity.outlines;
        let Some(saved) = outlines.saved else { return cut };
        let coming = outlines.taken.as_ref().map(|(index, _)| *index).or(outlines.saving);
        let held = coming.unwrap_or(saved) + 1..=cut;
        if self.log.writer.segments().any(|segment| held.contains(&segment.index_max)) {
            outlines.renew();
        }
        cut.min(saved)
    }
}
