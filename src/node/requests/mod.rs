//! The requests of this member's clients, from their proposal or read index to their outcome.

pub(super) mod admission;
pub(super) mod apply_loop;
pub(super) mod audit;
pub(super) mod ids;
pub(super) mod lease_requests;
pub(super) mod prefetch;
pub(super) mod proposals;
pub(super) mod root_user;
