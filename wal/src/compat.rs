//! Deprecated names from earlier releases, so that existing programs keep compiling.

#[doc(hidden)]
#[deprecated(note = "use `Observation`")]
pub type Sight = crate::Observation;
