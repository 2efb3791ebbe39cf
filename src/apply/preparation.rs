//! Prepares an entry for its writes: decodes it, and evaluates the compares of a transaction.
//!
//! That changes nothing in the store, and can take several slices. A transaction is *long* if it has too many parts to be
//! decoded in one. Each pass over such a transaction gets a slice of its own.

use bytes::Bytes;

use super::envelope::{self, DecodedEntry, Request};
use super::{Applier, Slices};
use crate::mvcc::{MvccError, Path};
use crate::proto::TxnDecoder;
use crate::store::Corruption;

/// The cost (`store::cost`) of decoding one part of a transaction.
const DECODED_PART_COST: u64 = 200;
/// More parts are freed in an event-loop iteration than are decoded, so the garbage cannot pile up.
const FREED_PARTS: usize = 30_000;
/// A request that does not decode never becomes an entry, and checksums protect the log.
const WAS_DECODED: &str = "an entry was decoded before it was proposed";

pub(super) struct Prepared {
    pub entry: DecodedEntry,
    /// Whether [`Applier::check`] has passed.
    pub is_checked: bool,
    pub is_long: bool,
}

pub(super) struct Preparation {
    prepared: Prepared,
    stage: Stage,
}

enum Stage {
    Decoding(Box<TxnDecoder>),
    Checking,
    Comparing,
    Ready,
}

impl Applier {
    /// Returns `None` if the entry needs more slices.
    #[inline]
    pub(super) fn prepare(
        &mut self,
        data: &Bytes,
        slices: Slices,
    ) -> Result<Option<Prepared>, Corruption> {
        if let Some(preparation) = self.preparation.take() {
            return self.continue_preparation(preparation, data, slices);
        }
        let (entry, decoder) =
            envelope::unwrap_up_to(data.clone(), slices.decoded_parts).expect(WAS_DECODED);
        let prepared = Prepared { entry, is_checked: false, is_long: decoder.is_some() };
        match (decoder, &prepared.entry.request) {
            (Some(decoder), _) => {
                self.store.charge(decoder.parts() as u64 * DECODED_PART_COST);
                let stage = Stage::Decoding(decoder);
                self.preparation = Some(Box::new(Preparation { prepared, stage }));
                Ok(None)
            }
            (None, Request::Txn(txn)) if Path::may_take_long(txn) => {
                let preparation = Box::new(Preparation { prepared, stage: Stage::Checking });
                self.continue_preparation(preparation, data, slices)
            }
            (None, _) => Ok(Some(prepared)),
        }
    }

    fn continue_preparation(
        &mut self,
        mut preparation: Box<Preparation>,
        data: &[u8],
        slices: Slices,
    ) -> Result<Option<Prepared>, Corruption> {
        loop {
            let Preparation { prepared, stage } = &mut *preparation;
            let DecodedEntry { who, request, .. } = &mut prepared.entry;
            let next = match stage {
                Stage::Decoding(decoder) => {
                    let before = decoder.parts();
                    let txn = decoder.step(slices.decoded_parts).expect(WAS_DECODED);
                    self.store.charge((decoder.parts() - before) as u64 * DECODED_PART_COST);
                    txn.map(|txn| *request = Request::Txn(txn)).map(|()| Stage::Checking)
                }
                // A failing entry is refused by the usual path.
                Stage::Checking => {
                    prepared.is_checked =
                        !self.is_outline && self.check(who, request, data).is_ok();
                    Some(if prepared.is_checked { Stage::Comparing } else { Stage::Ready })
                }
                Stage::Comparing => self.compare_slice(request, slices)?.then_some(Stage::Ready),
                Stage::Ready => return Ok(Some(preparation.prepared)),
            };
            if next.map(|next| *stage = next).is_none() || prepared.is_long {
                self.preparation = Some(preparation);
                return Ok(None);
            }
        }
    }

    /// Continues the compares of a transaction. Returns false if some are left.
    fn compare_slice(&mut self, request: &Request, slices: Slices) -> Result<bool, Corruption> {
        let Request::Txn(txn) = request else { return Ok(true) };
        let reader = self.mvcc.reader(self.store.view());
        // The steps over short keys are cheap, and one round of them would leave most of the iteration to the reads.
        let end = self.store.cost().saturating_add(slices.cost / 3 * 2);
        loop {
            let is_decided = self.path.decide(&reader, txn, slices.compared_keys);
            let is_decided = is_decided.map_err(MvccError::into_corruption)?;
            if is_decided || self.store.cost() >= end {
                return Ok(is_decided);
            }
        }
    }

    /// Drops an applied entry. A long transaction is freed over the next calls of [`Applier::free_garbage`].
    #[inline]
    pub(super) fn discard(&mut self, prepared: Prepared) {
        if let (true, Request::Txn(txn)) = (prepared.is_long, prepared.entry.request) {
            self.garbage.add(txn);
        }
    }

    /// Call this once in each event-loop iteration.
    #[inline]
    pub(crate) fn free_garbage(&mut self) {
        self.garbage.free(FREED_PARTS);
    }
}
