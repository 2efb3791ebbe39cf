//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

#[doc(hidden)]
#[deprecated(note = "use `RequestHeaders`")]
pub type RequestHead = super::RequestHeaders;

#[doc(hidden)]
#[deprecated(note = "use `CommonHeaders`")]
pub type CommonHead = super::CommonHeaders;

#[doc(hidden)]
#[deprecated(note = "use `IoVectors`")]
pub type Gathered = super::IoVectors;
