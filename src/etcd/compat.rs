//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

pub(super) mod messages {
    #[doc(hidden)]
    #[deprecated(note = "use `LeaseRequest`")]
    pub type LeaseQuestion = crate::etcd::messages::LeaseRequest;
}
