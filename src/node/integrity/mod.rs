//! Checks that this member's data is sound, and that it belongs to the same history as that of its peers.

pub(super) mod checksum;
pub(super) mod cluster_identity;
pub(super) mod hash_check;
pub(super) mod repair;
pub(super) mod scrub;
