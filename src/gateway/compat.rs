//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

#[doc(hidden)]
#[deprecated(note = "use `response`")]
pub use super::response as answer;
