//! Replaces a damaged store in place, with a copy of another member's.

use serde::{Deserialize, Serialize};

use crate::apply::{self, Applier};
use crate::node::{Node, OpenError};
use crate::raft::NodeId;

/// The part of a member's status that concerns its store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoreStatus {}

/// Why a member does not replace its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReplacementRefused {
    #[error("this member does not replace its store, because of --ringd-repair=false")]
    Disabled,
}

/// Returns the state with which a member runs while it has no usable store. `outline` is from [`Node::poll_outline`].
pub(crate) fn open_outline(
    _outline: &[u8],
    _options: apply::Options,
    _now_ms: u64,
) -> Result<Applier, OpenError> {
    Err(OpenError::Configuration)
}

impl Node {
    pub(super) fn store_status(&self) -> StoreStatus {
        StoreStatus {}
    }

    /// Lets this member replace its store if a checksum fails.
    pub(crate) fn enable_store_replacement(&mut self) {}

    /// Whether another member could send this one a store.
    pub(crate) fn can_replace_store(&self) -> bool {
        false
    }

    /// Replaces this member's store with a copy of that of `source`, because a person has decided so.
    pub(crate) fn request_store_replacement(
        &mut self,
        _source: NodeId,
    ) -> Result<(), ReplacementRefused> {
        Err(ReplacementRefused::Disabled)
    }

    /// Sets the free space on the store's disk.
    pub(crate) fn set_free_disk_bytes(&mut self, _bytes: u64) {}

    /// Returns an outline to save beside the store, if one is due: what the member needs to run without its store.
    pub(crate) fn poll_outline(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Reports whether the last outline is durable now.
    pub(crate) fn outline_saved(&mut self, _is_saved: bool) {}

    /// Whether this member runs without a store, and has found no peer that could send one for a while.
    pub(crate) fn waits_for_store_in_vain(&self) -> bool {
        false
    }

    /// Whether the store that is being installed was asked for by a person, so that the old one must be kept.
    pub(crate) fn keeps_replaced_store(&self) -> bool {
        false
    }

    /// Whether a new store is in place, so that the member must start again.
    pub(crate) fn has_replaced_store(&self) -> bool {
        false
    }
}
