//! Applies an expensive entry in slices, so that the event loop can do other work in between.
//!
//! Its [`preparation`](super::preparation) comes first, and changes nothing. The writes then run in one store transaction, which is
//! suspended between two slices. Until the last one, all readers see the state before the entry, with its applied index.
//! The result does not depend on where the slices end.

use super::checksum::Counters;
use super::envelope::{DecodedEntry, Request};
use super::preparation::Prepared;
use super::{Applier, ApplyError, Reply};
use crate::lease::LeaseId;
use crate::mvcc::{LongWrite, MvccError, Write};
use crate::store::Corruption;

/// The work that one call may spend on an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slices {
    /// The compares and operations of a transaction that are decoded.
    pub decoded_parts: usize,
    pub compared_keys: u64,
    /// A write of a lower [`Write::weight`] runs at once. Slices cost a commit, and a copy of each page that they change.
    pub weight_min: u64,
    /// The cost (`store::cost`) of one slice of writes.
    pub cost: u64,
}

impl Slices {
    pub const UNLIMITED: Slices = Slices {
        decoded_parts: usize::MAX,
        compared_keys: u64::MAX,
        weight_min: u64::MAX,
        cost: u64::MAX,
    };
}

/// An entry whose writes have begun.
pub(super) struct LongEntry {
    pub prepared: Prepared,
    /// The counters from before the first slice.
    pub before: Counters,
    write: LongWrite,
}

fn write_of(request: &Request) -> Option<Write<'_>> {
    match request {
        Request::DeleteRange(delete) => Some(Write::Delete(delete)),
        Request::LeaseRevoke(revoke) => Some(Write::Revoke(revoke.id)),
        Request::Txn(txn) => Some(Write::Txn(txn)),
        _ => None,
    }
}

impl Applier {
    /// Whether the entry will succeed, and needs slices. A failing one is refused by the usual path.
    #[inline]
    pub(super) fn needs_slices(
        &mut self,
        prepared: &Prepared,
        data: &[u8],
        slices: Slices,
    ) -> Result<bool, Corruption> {
        let DecodedEntry { who, request, .. } = &prepared.entry;
        let is_possible = slices.weight_min < u64::MAX && !self.is_outline;
        let Some(write) = write_of(request).filter(|_| is_possible) else { return Ok(false) };
        let reader = self.mvcc.reader(self.store.view());
        let weight =
            write.weight(&reader, slices.weight_min).map_err(MvccError::into_corruption)?;
        if weight < slices.weight_min {
            return Ok(false);
        }
        let lease_exists = |id| self.lessor.contains(LeaseId(id));
        let checked = if prepared.is_checked { Ok(()) } else { self.check(who, request, data) };
        let result = checked.and_then(|()| match write {
            Write::Revoke(id) if !lease_exists(id) => Err(ApplyError::LeaseNotFound),
            Write::Txn(txn) => Ok(self.path.validate(&reader, txn, &lease_exists)?),
            _ => Ok(()),
        });
        match result {
            Err(ApplyError::Mvcc(MvccError::Corruption(corruption))) => Err(corruption),
            result => Ok(result.is_ok()),
        }
    }

    /// Commits the earlier entries, so that readers have a state without this one.
    pub(super) fn begin_slices(
        &mut self,
        prepared: Prepared,
        data: &[u8],
    ) -> Result<Box<LongEntry>, Corruption> {
        self.commit()?;
        self.store.allow_suspension();
        let request = &prepared.entry.request;
        self.counts.growing += u64::from(matches!(self.admit(request, data), Ok(true)));
        self.counts.txns += u64::from(matches!(request, Request::Txn(_)));
        let write = LongWrite::new(&self.mvcc, std::mem::take(&mut self.path));
        Ok(Box::new(LongEntry { prepared, before: self.counters(), write }))
    }

    /// Returns the reply after the last slice.
    pub(super) fn write_slice(
        &mut self,
        long: &mut LongEntry,
        slices: Slices,
    ) -> Result<Option<Reply>, Corruption> {
        let write =
            write_of(&long.prepared.entry.request).expect("only these requests have slices");
        self.store.resume();
        let reply = long.write.run((&mut self.mvcc, &mut self.store), write, slices.cost);
        let reply = reply.map_err(MvccError::into_corruption)?;
        match (&reply, write) {
            (None, _) => self.store.suspend(),
            (Some(_), Write::Revoke(id)) => self.remove_lease(LeaseId(id))?,
            (Some(_), _) => {}
        }
        Ok(reply)
    }
}
