//! A running checksum of the effects of applied entries. `node::checksum` compares it between members.
//!
//! It is stored with the applied index, so it also covers entries from before a restart, and travels with snapshots. It
//! begins anew at each history mark, and in a store that an earlier release has changed.

use super::Applier;
use super::state::META;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"checksum";

/// The sum of the effects of all applied entries behind the index `base`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Running {
    pub base: u64,
    pub sum: u32,
}

impl Running {
    pub(super) fn load(store: &Store, applied: u64) -> Result<Running, Corruption> {
        let words = store.view().get(META, RECORD)?.unwrap_or_default().as_chunks::<8>().0;
        Ok(match *words {
            [base, index, sum] if u64::from_be_bytes(index) == applied => {
                Running { base: u64::from_be_bytes(base), sum: u64::from_be_bytes(sum) as u32 }
            }
            _ => Running { base: applied, sum: 0 },
        })
    }

    pub(super) fn save(self, store: &mut Store, applied: u64) -> Result<(), Corruption> {
        let words = [self.base, applied, self.sum.into()].map(u64::to_be_bytes);
        store.put(META, RECORD, words.as_flattened(), false)
    }
}

/// Counters that entries advance alike on all members. Only their changes count: data of etcd may begin with different
/// auth revisions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Counters([u64; 6]);

impl Applier {
    pub(crate) fn checksum(&self) -> Running {
        self.checksum
    }

    pub(super) fn counters(&self) -> Counters {
        Counters([
            self.mvcc.current_revision() as u64,
            self.mvcc.counts.changes,
            self.mvcc.put_sum(),
            self.counts.leases_granted,
            self.counts.leases_revoked,
            self.auth.revision(),
        ])
    }

    /// Adds the entry that was just applied. `id` names its proposal, and so stands for its content.
    pub(super) fn add_effect(&mut self, before: Counters, id: u64) {
        let now = self.counters();
        // Entries without an effect may differ: etcd members get some of them as empty ones.
        if now != before {
            let changes = now.0.iter().zip(before.0).map(|(now, before)| now.wrapping_sub(before));
            let effect = changes.fold(mix(mix(0, self.applied_index), id), mix);
            self.checksum.sum = self.checksum.sum.wrapping_add(effect as u32);
        }
    }
}

/// One step of a fast hash that is the same on all machines. Members of different releases compare its results.
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    let product = u128::from(hash ^ word ^ 0x2545_f491_4f6c_dd1d) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}
