//! Checks that this member's data is sound, and that it belongs to the same history as that of its peers.

pub(super) mod checksum;
pub(super) mod cluster_identity;
mod copies;
pub(super) mod hash_check;
pub(super) mod last_effects;
mod offer;
mod old_founders;
pub(super) mod old_store;
pub(super) mod outline;
mod received;
pub(super) mod repair;
pub(super) mod replacement;
pub(super) mod scrub;
mod settling;
pub(super) mod status;
mod strangers;

use super::Options;
use crate::apply::Applier;
use crate::raft::NodeId;
use checksum::Checksums;
use cluster_identity::Histories;
use copies::Copies;
use hash_check::HashCheck;
use last_effects::LastEffects;
use offer::Offer;
use old_founders::OldFounders;
use old_store::OldStore;
use outline::Outlines;
use received::Received;
use repair::Repairs;
use replacement::Replacement;
use settling::Settling;
use status::Statuses;
use strangers::Strangers;

/// The state of these checks, and of the repairs that follow from them.
pub(super) struct Integrity {
    pub hash_check: HashCheck,
    pub histories: Histories,
    pub checksums: Checksums,
    pub repairs: Repairs,
    replacement: Replacement,
    offer: Option<Offer>,
    old_founders: OldFounders,
    old_store: OldStore,
    last_effects: LastEffects,
    pub outlines: Outlines,
    statuses: Statuses,
    strangers: Strangers,
    copies: Copies,
    settling: Settling,
    received: Received,
}

impl Integrity {
    pub fn new(applier: &Applier, options: &Options, is_forced: bool, now_ms: u64) -> Integrity {
        Integrity {
            hash_check: HashCheck::new(options.corrupt_check_ms, now_ms, options.first_id),
            histories: Histories::new(is_forced),
            checksums: Checksums::new(applier),
            repairs: Repairs::default(),
            replacement: Replacement::default(),
            offer: None,
            old_founders: OldFounders::default(),
            old_store: OldStore::default(),
            last_effects: LastEffects::default(),
            outlines: Outlines::default(),
            statuses: Statuses::default(),
            strangers: Strangers::default(),
            copies: Copies::default(),
            settling: Settling::default(),
            received: Received::default(),
        }
    }

    pub fn assert_invariants(&self, own: NodeId) {
        self.histories.assert_invariants();
        self.copies.assert_invariants();
        self.replacement.assert_invariants(own);
    }
}
