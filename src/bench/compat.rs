//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

#[doc(hidden)]
#[deprecated(note = "use `Invocation`")]
pub use super::Invocation as Asked;
