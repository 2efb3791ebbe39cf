//! Client transactions: a list of compares selects one of two lists of requests, which may nest to any depth.
//!
//! As in etcd, there are three passes. First, all compares, including nested ones, are evaluated on the state before
//! the transaction. Second, the requests that will run are validated on that same state. Third, they run, and each sees
//! the writes before it. The third pass cannot fail.
//!
//! Headers inside the response contain only a revision. A nested transaction's header is present but empty.
//!
//! The third pass can pause ([`Execution`]), and the encoding of a large response may be deferred ([`super::LargeResponse`]).

use smallvec::SmallVec;

use super::Mvcc;
use super::compare::CompareProgress;
use super::error::MvccError;
use super::keys::Interval;
use super::range::KEYS_AT_ONCE_MAX;
use super::reader::{Moment, Reader};
use super::response::{OpenField, ResponseBuilder};
use super::wire::{put_bytes, put_delimited, put_int};
use super::write::{Reply, WriteTxn};
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};
use crate::store::Store;

/// Field number of `header` in the response messages. The next constants are the other field numbers that a
/// `TxnResponse` needs.
const HEADER: u8 = 1;
const HEADER_REVISION: u8 = 3;
const TXN_SUCCEEDED: u8 = 2;
const TXN_RESPONSES: u8 = 3;
const OP_RANGE: u8 = 1;
const OP_PUT: u8 = 2;
const OP_DELETE_RANGE: u8 = 3;
const OP_TXN: u8 = 4;

/// The cost (`store::cost`) of looking at an operation of a nested transaction, and of running one that reads no page.
const VISITED_OP_COST: u64 = 20;
const NESTED_OP_COST: u64 = 100;

/// Whether both branches contain only range requests, so that the transaction need not go through Raft. A nested
/// transaction always counts as a write.
pub fn is_read_only(request: &TxnRequest) -> bool {
    operations(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether the transaction has operations, and all are serializable ranges. Only then has the client allowed the member
/// to serve it from its local state.
pub fn is_serializable(request: &TxnRequest) -> bool {
    operations(request).next().is_some()
        && operations(request).all(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.serializable,
            _ => false,
        })
}

pub(super) fn operations(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

impl Mvcc {
    /// Runs a transaction. The reply's body is the `TxnResponse` without its header.
    ///
    /// These errors leave the store unchanged: [`MvccError::LeaseNotFound`], [`MvccError::KeyNotFound`],
    /// [`MvccError::Compacted`], [`MvccError::FutureRevision`].
    pub fn txn(
        &mut self,
        store: &mut Store,
        request: &TxnRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<Reply, MvccError> {
        self.resume_txn(store, request, Path::default(), lease_exists)
    }

    /// Like [`Mvcc::txn`]. `path` may have decided some compares, if no key has changed since.
    pub(crate) fn resume_txn(
        &mut self,
        store: &mut Store,
        request: &TxnRequest,
        path: Path,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<Reply, MvccError> {
        self.run_txn(store, request, path, lease_exists, true)
    }

    /// Like [`Mvcc::txn`], for when no client waits for the response. Skips the range requests, and returns an empty
    /// body.
    pub fn txn_without_response(
        &mut self,
        store: &mut Store,
        request: &TxnRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<Reply, MvccError> {
        self.run_txn(store, request, Path::default(), lease_exists, false)
    }

    fn run_txn(
        &mut self,
        store: &mut Store,
        request: &TxnRequest,
        mut path: Path,
        lease_exists: &dyn Fn(i64) -> bool,
        wants_response: bool,
    ) -> Result<Reply, MvccError> {
        path.validate(&self.reader(store.view()), request, lease_exists)?;
        let mut body = ResponseBuilder::at_once(self.at_once_bytes);
        let mut txn = WriteTxn::begin(self, store);
        if wants_response {
            Execution::default().run(&mut txn, (request, &path), 0, &mut body)?;
        } else {
            execute_without_response(&mut txn, request, &mut path.steps())?;
        }
        Ok(Reply::of(txn.finish(), body))
    }
}

impl Reader<'_> {
    /// Runs a read-only transaction ([`is_read_only`]). Any request other than a range is skipped.
    pub fn read_txn(&self, request: &TxnRequest) -> Result<Reply, MvccError> {
        let mut body = ResponseBuilder::unbounded();
        self.read_branch(request, self.all_hold(&request.compare)?, &mut body)?;
        Ok(Reply::of(self.revisions.current, body))
    }

    /// Like [`Reader::read_txn`], if that needs at most about `bytes_max` bytes and no long scan. Otherwise returns
    /// `None`; the caller must then use a [`super::LargeResponse`].
    pub fn read_txn_up_to(
        &self,
        request: &TxnRequest,
        bytes_max: usize,
    ) -> Result<Option<Reply>, MvccError> {
        let mut steps = KEYS_AT_ONCE_MAX;
        let succeeded =
            self.hold_from(&request.compare, &mut CompareProgress::default(), &mut steps)?;
        let Some(succeeded) = succeeded else { return Ok(None) };
        let mut body = ResponseBuilder::at_once(bytes_max);
        self.read_branch(request, succeeded, &mut body)?;
        let is_complete = body.is_complete();
        Ok(is_complete.then(|| Reply::of(self.revisions.current, body)))
    }

    /// Executes the range requests of a read-only transaction's success or failure branch, as `succeeded` selects, and
    /// appends the responses to `out`.
    pub(super) fn read_branch(
        &self,
        request: &TxnRequest,
        succeeded: bool,
        out: &mut ResponseBuilder,
    ) -> Result<(), MvccError> {
        let path = Path { branches: SmallVec::from_slice(&[succeeded]), ..Path::default() };
        // A read-only transaction has no puts, so no lease is ever looked up.
        check(self, request, &|_| true, &mut path.steps())?;
        for op in branch(request, &mut path.steps(), out) {
            if let Some(Request::RequestRange(range)) = &op.request {
                out.delimited(TXN_RESPONSES, |out| write_range_response(self, None, range, out))?;
            }
        }
        Ok(())
    }
}

/// The branch that a transaction takes, and the branches of its nested transactions that run, in depth-first order.
/// True means that the compares succeeded. Validation and execution both follow these branches.
#[derive(Default)]
pub(crate) struct Path {
    branches: SmallVec<[bool; 8]>,
    /// How far the compares for the next branch are evaluated.
    progress: CompareProgress,
    /// For each transaction whose nested ones are not all decided: its branch, and the index of the next operation.
    open: SmallVec<[(bool, u32); 2]>,
}

struct Steps<'p>(std::slice::Iter<'p, bool>);

impl Path {
    /// Whether the compares of `request` may take much longer than its size suggests.
    pub(crate) fn may_take_long(request: &TxnRequest) -> bool {
        let reads_much =
            |it: &Compare| !it.range_end.is_empty() || it.target == CompareTarget::Value as i32;
        request.compare.iter().any(reads_much)
            || operations(request).any(|op| matches!(op.request, Some(Request::RequestTxn(_))))
    }

    /// Continues the compares for about `steps` keys. Returns whether all branches are decided.
    pub(crate) fn decide(
        &mut self,
        reader: &Reader<'_>,
        request: &TxnRequest,
        mut steps: u64,
    ) -> Result<bool, MvccError> {
        let is_decided = !self.branches.is_empty() && self.open.is_empty();
        Ok(is_decided || self.decide_from(reader, request, 0, &mut steps)?)
    }

    /// Decides the remaining branches, and validates the requests that will run. The store cannot roll back, so every
    /// client error must be found before the first write.
    #[inline]
    pub(crate) fn validate(
        &mut self,
        reader: &Reader<'_>,
        request: &TxnRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<(), MvccError> {
        assert!(
            self.decide(reader, request, u64::MAX)?,
            "an unlimited budget decides all compares"
        );
        check(reader, request, lease_exists, &mut self.steps())
    }

    /// Continues the transaction at this `depth` of nesting.
    fn decide_from(
        &mut self,
        reader: &Reader<'_>,
        request: &TxnRequest,
        depth: usize,
        steps: &mut u64,
    ) -> Result<bool, MvccError> {
        if depth == self.open.len() {
            let Some(succeeded) = reader.hold_from(&request.compare, &mut self.progress, steps)?
            else {
                return Ok(false);
            };
            self.branches.push(succeeded);
            self.open.push((succeeded, 0));
            self.progress = CompareProgress::default();
        }
        let (succeeded, first) = self.open[depth];
        let ops = if succeeded { &request.success } else { &request.failure };
        for (next, op) in (first..).zip(&ops[first as usize..]) {
            let Some(Request::RequestTxn(nested)) = &op.request else { continue };
            if *steps == 0 || !self.decide_from(reader, nested, depth + 1, steps)? {
                self.open[depth].1 = next;
                return Ok(false);
            }
            let visited = 1 + operations(nested).count() as u64;
            reader.view.charge(visited * VISITED_OP_COST);
            *steps = steps.saturating_sub(visited);
        }
        self.open.pop();
        Ok(true)
    }

    fn steps(&self) -> Steps<'_> {
        Steps(self.branches.iter())
    }
}

impl Steps<'_> {
    fn take<'r>(&mut self, request: &'r TxnRequest) -> (bool, &'r [RequestOp]) {
        let succeeded = self.0.next().copied().unwrap_or(false);
        (succeeded, if succeeded { &request.success } else { &request.failure })
    }
}

/// Validates every request that will run, so that execution cannot fail.
fn check(
    reader: &Reader<'_>,
    request: &TxnRequest,
    lease_exists: &dyn Fn(i64) -> bool,
    steps: &mut Steps<'_>,
) -> Result<(), MvccError> {
    for op in steps.take(request).1 {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(reader, range)?,
            Some(Request::RequestPut(put)) => {
                if put.lease != 0 && !lease_exists(put.lease) {
                    return Err(MvccError::LeaseNotFound);
                }
                WriteTxn::check_put(reader, put)?;
            }
            Some(Request::RequestTxn(nested)) => check(reader, nested, lease_exists, steps)?,
            Some(Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Checks that the revision of a range request inside a transaction is readable. A negative revision counts as a past
/// revision here, whereas in a standalone range request it means the current one.
fn check_range(reader: &Reader<'_>, range: &RangeRequest) -> Result<(), MvccError> {
    let revisions = reader.revisions();
    match range.revision {
        0 => Ok(()),
        revision if revision > revisions.current => Err(MvccError::FutureRevision),
        revision if revision < revisions.compact => Err(MvccError::Compacted),
        _ => Ok(()),
    }
}

/// Returns the requests of the branch that this transaction takes, and writes `succeeded` to the response.
fn branch<'r>(
    request: &'r TxnRequest,
    steps: &mut Steps<'_>,
    out: &mut ResponseBuilder,
) -> &'r [RequestOp] {
    let (succeeded, branch) = steps.take(request);
    put_int(&mut out.bytes, TXN_SUCCEEDED, i64::from(succeeded));
    branch
}

/// How far the requests of a transaction have run.
#[derive(Default)]
pub(super) struct Execution {
    /// The transaction, and each nested one that has begun and not ended.
    levels: SmallVec<[Level; 2]>,
    /// The number of transactions that have begun, and so the index of the next branch in the [`Path`].
    begun: usize,
}

#[derive(Clone, Copy)]
struct Level {
    succeeded: bool,
    /// The index of the request that runs.
    next: usize,
    /// The fields of that request's response, if it has begun.
    fields: Option<[OpenField; 2]>,
}

impl Execution {
    /// Continues the transaction at this `depth` of nesting. Returns false if `txn` had to pause.
    pub fn run(
        &mut self,
        txn: &mut WriteTxn<'_>,
        (request, path): (&TxnRequest, &Path),
        depth: usize,
        out: &mut ResponseBuilder,
    ) -> Result<bool, MvccError> {
        if depth == self.levels.len() {
            let succeeded = path.branches[self.begun];
            put_int(&mut out.bytes, TXN_SUCCEEDED, i64::from(succeeded));
            self.levels.push(Level { succeeded, next: 0, fields: None });
            self.begun += 1;
        }
        let Level { succeeded, next: first, mut fields } = self.levels[depth];
        let ops = if succeeded { &request.success } else { &request.failure };
        for (next, op) in ops.iter().enumerate().skip(first) {
            let is_done = match &op.request {
                _ if next > first && txn.must_pause() => false,
                Some(Request::RequestDeleteRange(delete)) => {
                    if fields.is_none() {
                        fields = Some([TXN_RESPONSES, OP_DELETE_RANGE].map(|it| out.open(it)));
                        // The header is written first, and its revision depends on whether anything is deleted.
                        let interval = Interval::new(&delete.key, &delete.range_end);
                        let deletes = txn.reader().count(interval, 0)? > 0;
                        put_header(out, if deletes { txn.main() } else { txn.revision() });
                        txn.begin_delete(delete, Some(out))?;
                    }
                    txn.delete_keys(delete)?
                }
                Some(Request::RequestTxn(nested)) => {
                    if fields.is_none() {
                        fields = Some([TXN_RESPONSES, OP_TXN].map(|it| out.open(it)));
                        // etcd sends an empty header for a nested transaction.
                        put_bytes(&mut out.bytes, HEADER, b"");
                    }
                    self.run(txn, (nested, path), depth + 1, out)?
                }
                _ => out.delimited(TXN_RESPONSES, |out| execute_op(txn, op, out)).map(|()| true)?,
            };
            if !is_done {
                self.levels[depth] = Level { succeeded, next, fields };
                return Ok(false);
            }
            fields.take().into_iter().flatten().rev().for_each(|field| out.close(field));
            if depth > 0 {
                txn.reader().view.charge(NESTED_OP_COST);
            }
        }
        self.levels.pop();
        Ok(true)
    }
}

/// Runs a request that cannot pause.
fn execute_op(
    txn: &mut WriteTxn<'_>,
    op: &RequestOp,
    out: &mut ResponseBuilder,
) -> Result<(), MvccError> {
    match &op.request {
        Some(Request::RequestRange(range)) => {
            write_range_response(&txn.reader(), Some(txn.moment()), range, out)
        }
        Some(Request::RequestPut(put)) => out.delimited(OP_PUT, |out| {
            // A put always changes a key, so its header has the new revision.
            put_header(out, txn.main());
            txn.put(put, Some(out))
        }),
        _ => Ok(()),
    }
}

fn execute_without_response(
    txn: &mut WriteTxn<'_>,
    request: &TxnRequest,
    steps: &mut Steps<'_>,
) -> Result<(), MvccError> {
    for op in steps.take(request).1 {
        match &op.request {
            Some(Request::RequestPut(put)) => txn.put(put, None)?,
            Some(Request::RequestDeleteRange(delete)) => {
                txn.begin_delete(delete, None)?;
                txn.delete_keys(delete)?;
            }
            Some(Request::RequestTxn(nested)) => execute_without_response(txn, nested, steps)?,
            Some(Request::RequestRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Appends the `ResponseOp` of a range.
fn write_range_response(
    reader: &Reader<'_>,
    moment: Option<Moment>,
    range: &RangeRequest,
    out: &mut ResponseBuilder,
) -> Result<(), MvccError> {
    out.delimited(OP_RANGE, |out| {
        put_header(out, reader.revisions().current);
        out.range(reader, moment, range)
    })
}

fn put_header(out: &mut ResponseBuilder, revision: i64) {
    put_delimited(&mut out.bytes, HEADER, |out| put_int(out, HEADER_REVISION, revision));
}
