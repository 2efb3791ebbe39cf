//! Bounds the memory that clients can occupy, by delaying their calls.
//!
//! - [`large_requests`] bounds input: a large request gets a flow-control window only when it fits into the [`budget`].
//! - [`output`] bounds output: a call does not start while its connection has too many unsent bytes.

pub mod budget;
pub mod eviction;
pub mod held_input;
pub mod input_order;
pub mod large_requests;
pub mod lasting;
pub mod output;
pub mod share;
