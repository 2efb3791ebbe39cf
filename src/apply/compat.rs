//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use super::export::Export;
use crate::mvcc::Revisions;
use crate::store::ReadView;

pub(super) mod envelope {
    #[doc(hidden)]
    #[deprecated(note = "use `DecodedEntry`")]
    pub type Unwrapped = crate::apply::envelope::DecodedEntry;
}

pub(super) mod import {
    #[doc(hidden)]
    #[deprecated(note = "use `NewIdentity`")]
    pub type Becomes<'a> = crate::apply::import::NewIdentity<'a>;
}

impl Export {
    #[doc(hidden)]
    #[deprecated(note = "use `read_view`")]
    pub fn pinned(&self) -> (ReadView, Revisions) {
        self.read_view()
    }
}
