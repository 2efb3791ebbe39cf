//! A call that waits for the scheduler, and its class.

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::fair_queue::Tier;
use crate::node::LARGE_REQUEST_BYTES;
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};
use crate::rpc::limits;
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
use crate::rpc::services::kv::decode::{DecodedRequest, ValidRequest, txn_of};
use crate::rpc::services::lock_election::LockWrite;
use crate::rpc::transport::connection::Caller;

/// A transaction with more compares and operations than this is not cheap.
const CHEAP_OPERATIONS_MAX: usize = 8;
/// About the calls that arrive before one turn.
const SPARE_JOBS_MAX: usize = 4_096;
/// One job can keep a whole block alive, so a block is within the estimate for a call (`limits::CALL_BYTES`).
const BLOCK_BYTES: usize = 512;

/// The calls of one class and one connection start in their order. Those of other classes may pass them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// Reads a few keys.
    Read,
    /// Reads a range, or many keys.
    Scan,
    /// Changes a few keys.
    Write,
    /// A write whose size does not limit its cost.
    CostlyWrite,
    /// Has memory reserved in `backpressure/large_requests.rs`, which also ends it if it waits too long.
    LargeWrite,
    /// Only a few calls of these two methods run at a time.
    Usage,
    History,
    Other,
}

impl Class {
    pub const ALL: [Class; 8] = [
        Class::Read,
        Class::Scan,
        Class::Write,
        Class::CostlyWrite,
        Class::LargeWrite,
        Class::Usage,
        Class::History,
        Class::Other,
    ];

    /// Returns `None` if the call starts at once. A read of keys waits later, when it has its read index.
    #[inline]
    pub fn of_call(
        method: Method,
        bytes: usize,
        decoded: Option<&DecodedRequest>,
    ) -> Option<Class> {
        Some(match (method, decoded.map(|it| (&it.request, it.is_cheap))) {
            (_, Some((Ok(ValidRequest::Write(_)), true))) => Class::Write,
            (_, Some((Ok(ValidRequest::Write(_) | ValidRequest::LongTxn { .. }), _))) => {
                Class::CostlyWrite
            }
            (_, Some((Ok(_), _))) | (Method::HealthCheck, _) => return None,
            (Method::Usage, _) => Class::Usage,
            (Method::History, _) => Class::History,
            (Method::RangeStream | Method::Snapshot, _) => Class::Scan,
            (Method::Leader | Method::Observe, _) => Class::Read,
            (Method::LeaseGrant, _) => Class::Write,
            (Method::LeaseRevoke | Method::Compact, _) => Class::CostlyWrite,
            _ if method.is_lock_or_election() && bytes <= LARGE_REQUEST_BYTES => Class::Write,
            _ if method.is_lock_or_election() => Class::CostlyWrite,
            // A login first waits for its password to be checked.
            (Method::Authenticate, _) => Class::Other,
            // Even those that only read are entries, whose cost grows with the roles.
            _ if method.describe().service == "etcdserverpb.Auth" => Class::CostlyWrite,
            _ => Class::Other,
        })
    }

    /// Returns `None` if `read` reads no keys at once.
    #[inline]
    pub fn of_read(read: &Read) -> Option<Class> {
        let is_cheap = match read {
            Read::Range(_, range) => range.range_end.is_empty(),
            Read::Txn(_, txn) => is_cheap(txn),
            Read::LeaseKeys(_, request, _) => !request.keys,
            Read::RangeStream(_) => false,
            // A long search goes on as a task.
            Read::LockOrElection(_) | Read::LockSearch(_) => true,
            _ => return None,
        };
        Some(if is_cheap { Class::Read } else { Class::Scan })
    }

    pub fn tier(self, is_modest: bool) -> Tier {
        match self {
            Class::Scan | Class::Usage | Class::History => Tier::Expensive,
            Class::CostlyWrite | Class::LargeWrite => Tier::Expensive,
            _ if is_modest => Tier::Modest,
            _ => Tier::Busy,
        }
    }

    pub fn is_write(self) -> bool {
        matches!(self, Class::Write | Class::CostlyWrite | Class::LargeWrite)
    }
}

/// Whether `txn` touches only a few keys.
pub fn is_cheap(txn: &TxnRequest) -> bool {
    let is_single = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => !put.ignore_value,
        Some(Request::RequestRange(range)) => range.range_end.is_empty(),
        Some(Request::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(Request::RequestTxn(_)) | None => false,
    };
    txn.compare.len() + txn.success.len() + txn.failure.len() <= CHEAP_OPERATIONS_MAX
        && txn.compare.iter().all(|it| it.range_end.is_empty())
        && txn.success.iter().chain(&txn.failure).all(is_single)
}

/// The number of compares and operations of `txn` that name a range or read a stored value. Their size does not limit their cost.
pub fn unbounded_parts(txn: &TxnRequest) -> usize {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => usize::from(!range.range_end.is_empty()),
        Some(Request::RequestDeleteRange(delete)) => usize::from(!delete.range_end.is_empty()),
        Some(Request::RequestTxn(nested)) => unbounded_parts(nested),
        Some(Request::RequestPut(put)) => usize::from(put.ignore_value),
        None => 0,
    };
    let is_unbounded =
        |it: &&Compare| !it.range_end.is_empty() || it.target == CompareTarget::Value as i32;
    let compares = txn.compare.iter().filter(is_unbounded).count();
    compares + txn.success.iter().chain(&txn.failure).map(of_op).sum::<usize>()
}

pub enum Work {
    /// A request that has not reached its handler.
    Call(Bytes, Option<DecodedRequest>),
    /// A read of the applied state.
    Read(Read),
    /// A write of a lock or election call that has begun, and the size of its entry.
    LockWrite(LockWrite, usize),
}

pub struct Job {
    pub caller: Caller,
    pub work: Work,
    /// The memory that the job takes.
    pub bytes: usize,
}

impl Job {
    /// The size of its message, if the job has one.
    pub fn message_bytes(&self) -> usize {
        if let Work::Call(message, _) = &self.work { message.len() } else { 0 }
    }

    /// The size of its entry, if it is a write.
    pub fn entry_bytes(&self) -> usize {
        if let Work::LockWrite(_, bytes) = self.work { bytes } else { self.message_bytes() }
    }

    /// The message of a long transaction that is not validated yet.
    pub fn unvalidated_txn(&self) -> Option<&Bytes> {
        match &self.work {
            Work::Call(message, Some(decoded)) if decoded.needs_validation() => Some(message),
            _ => None,
        }
    }

    /// Decodes a transaction that was not decoded on arrival, and returns the cost of that.
    pub fn decode_txn(&mut self, txn_ops_max: usize) -> Option<u64> {
        match (self.caller.method, &mut self.work) {
            (Method::Txn, Work::Call(message, decoded @ None)) => {
                let txn = DecodedRequest::of(Method::Txn, message.clone(), txn_ops_max);
                Some(u64::from(decoded.insert(txn).parts) * limits::TXN_PART_COST)
            }
            _ => None,
        }
    }

    /// Copies the request, because a slice would keep the whole receive buffer alive.
    fn new(class: Class, caller: Caller, work: Work, mut copy: impl FnMut(&[u8]) -> Bytes) -> Job {
        let (bytes, work) = match work {
            Work::LockWrite(write, entry_bytes) => {
                (write.bytes(), Work::LockWrite(write, entry_bytes))
            }
            // Its message is copied already, and is counted separately.
            work if class == Class::LargeWrite => (0, work),
            Work::Call(message, decoded) => (message.len(), Work::Call(copy(&message), decoded)),
            Work::Read(Read::Range(caller, range)) => {
                let (key, range_end) = (copy(&range.key), copy(&range.range_end));
                let bytes = key.len() + range_end.len();
                (bytes, Work::Read(Read::Range(caller, RangeRequest { key, range_end, ..range })))
            }
            Work::Read(Read::Txn(caller, txn)) => {
                let message = Bytes::from(txn.encode_to_vec());
                let bytes = message.len() + decoded_bytes(&txn);
                (bytes, Work::Read(Read::Txn(caller, txn_of(message).unwrap_or(txn))))
            }
            work => (0, work),
        };
        Job { caller, work, bytes: bytes + size_of::<Job>() }
    }
}

/// Allocates the jobs. A flood would otherwise spend much of its time in the allocator.
#[derive(Default)]
pub struct JobMemory {
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    spare: Vec<Box<Job>>,
    /// The rest of the block that short keys and messages share.
    block: BytesMut,
}

impl JobMemory {
    pub fn job(&mut self, class: Class, caller: Caller, work: Work) -> Box<Job> {
        let job = Job::new(class, caller, work, |bytes| self.copy(bytes));
        let Some(mut spare) = self.spare.pop() else { return Box::new(job) };
        *spare = job;
        spare
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.is_empty() || bytes.len() > BLOCK_BYTES / 8 {
            return Bytes::copy_from_slice(bytes);
        }
        if self.block.capacity() < bytes.len() {
            self.block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        self.block.extend_from_slice(bytes);
        self.block.split().freeze()
    }

    pub fn unbox(&mut self, mut job: Box<Job>) -> (Caller, Work) {
        let parts = (job.caller, std::mem::replace(&mut job.work, Work::Call(Bytes::new(), None)));
        if self.spare.len() < SPARE_JOBS_MAX {
            self.spare.push(job);
        }
        parts
    }
}

/// The memory of the compares and operations of `txn`, without their keys and values.
fn decoded_bytes(txn: &TxnRequest) -> usize {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => size_of_val(op) + decoded_bytes(nested),
        _ => size_of_val(op),
    };
    size_of_val(&txn.compare[..]) + txn.success.iter().chain(&txn.failure).map(of_op).sum::<usize>()
}
