//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use super::{GuardedReader, LargeResponse, Mvcc, MvccError, Reply, ResidencyProbe, Revisions};
use crate::proto::etcdserverpb::TxnRequest;
use crate::store::{ReadGuard, Store};

#[doc(hidden)]
#[deprecated(note = "use `GuardedReader`")]
pub type Lent = GuardedReader;

#[doc(hidden)]
#[deprecated(note = "use `ResidencyProbe`")]
pub type Trial<'a> = ResidencyProbe<'a>;

#[doc(hidden)]
#[deprecated(note = "use `LargeResponse`")]
pub type LargeAnswer = LargeResponse;

#[doc(hidden)]
#[deprecated(note = "use `chunks`")]
pub mod pieces {
    pub use crate::mvcc::chunks::{
        Stored, put_chunked as put_cut, unchunked as uncut, unchunked_size as uncut_size,
    };
}

impl Mvcc {
    #[doc(hidden)]
    #[deprecated(note = "use `guarded_reader`")]
    pub fn lend(&self, loan: ReadGuard, revisions: Revisions) -> GuardedReader {
        self.guarded_reader(loan, revisions)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `txn_without_response`")]
    pub fn txn_unanswered(
        &mut self,
        store: &mut Store,
        request: &TxnRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<Reply, MvccError> {
        self.txn_without_response(store, request, lease_exists)
    }
}
