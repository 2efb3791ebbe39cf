//! A running checksum of the effects of applied entries. `node::integrity::checksum` compares it between members.
//!
//! The checksum is stored with the applied index, so it survives restarts and is included in snapshots. It is reset at
//! each history marker, and if an earlier release has changed the store.

use super::Applier;
use super::state::META;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"checksum";

/// A running checksum that members compare to detect diverging state. It adds up one hash for each entry that changed
/// the state after log index `base`.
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
            // The record is missing or stale: an earlier release has applied entries without updating it.
            _ => Running { base: applied, sum: 0 },
        })
    }

    pub(super) fn save(self, store: &mut Store, applied: u64) -> Result<(), Corruption> {
        let words = [self.base, applied, self.sum.into()].map(u64::to_be_bytes);
        store.put(META, RECORD, words.as_flattened(), false)
    }
}

/// The values of six state counters, such as the revision and the number of granted leases. The checksum that members
/// compare hashes how far each log entry advances them, which is the same on all members. The absolute values are not
/// hashed, because data imported from etcd may start at different auth revisions.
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

    /// Adds the log entry that was just applied to the checksum that members compare. The entry's content is not
    /// hashed. The hash covers the entry's index, its proposal ID `id`, and how much the entry advanced the revision
    /// and the other state counters. `before` holds those counters from before the entry.
    pub(super) fn add_effect(&mut self, before: Counters, id: u64) {
        let now = self.counters();
        // Entries without an effect may differ between members: etcd members receive some of them as empty entries.
        if now != before {
            let changes = now.0.iter().zip(before.0).map(|(now, before)| now.wrapping_sub(before));
            let effect = changes.fold(mix(mix(0, self.applied_index), id), mix);
            // Effects are added, not chained, so that the checksum of any index range is a difference of two sums.
            self.checksum.sum = self.checksum.sum.wrapping_add(effect as u32);
        }
    }
}

/// Mixes `word` into `hash`. The result must be the same on all machines and in all releases, because members compare
/// checksums that are built from it.
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    let product = u128::from(hash ^ word ^ 0x2545_f491_4f6c_dd1d) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}
