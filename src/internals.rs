//! What this repository's own tests and benchmarks need besides the public items. It exists only with the Cargo feature
//! `internals`, and may change in any release.

pub use crate::mutants::old_rules::OldRule;
#[cfg(feature = "mutants")]
pub use crate::mutants::old_rules::set as set_old_rules;
