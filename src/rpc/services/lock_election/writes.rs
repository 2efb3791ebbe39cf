//! Builds and proposes the writes of lock and election calls.

use bytes::Bytes;

use super::{Goal, LockCall, Step, created_at, hex, range, resignation, search, with_lock_call};
use crate::apply::envelope::Kind;
use crate::node::LARGE_REQUEST_BYTES;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest};
use crate::rpc::Core;
use crate::rpc::error::{self, RpcError};
use crate::rpc::services::kv::validate::{self, cost};
use crate::rpc::transport::connection::{Caller, Connections};
use crate::rpc::unary::{AfterApply, UnaryResult};

/// A write that a call is about to make. Its entry is built only when the log has room for it.
pub enum LockWrite {
    /// Creates, changes or deletes the key, as the call has asked.
    Requested,
    /// Gives the key a new mod revision. The field is the key of the waiter just ahead, if any.
    Rewrite(Option<Bytes>),
}

impl LockWrite {
    /// The memory that it keeps.
    pub fn bytes(&self) -> usize {
        if let LockWrite::Rewrite(Some(older)) = self { older.len() } else { 0 }
    }
}

impl LockCall {
    /// The size of the keys and values in the entry of `write`.
    fn entry_bytes(&self, write: &LockWrite) -> usize {
        let value = match &self.goal {
            Goal::Campaign { value, .. } | Goal::Proclaim { value } => value.len(),
            _ => 0,
        };
        let keys = match (write, &self.goal) {
            (LockWrite::Rewrite(_), _) => 3 * self.key.len() + write.bytes(),
            (_, Goal::Lock) => 6 * self.prefix.len(),
            (_, Goal::Campaign { .. }) => 4 * self.prefix.len(),
            (_, Goal::Proclaim { .. } | Goal::Resign) => 2 * self.key.len(),
            _ => self.key.len(),
        };
        keys + value
    }
}

impl Core {
    /// Makes the write of a call that has just started. The scheduler has counted its request of `request_bytes`.
    pub(super) fn write_first(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        request_bytes: usize,
    ) {
        let bytes = with_lock_call(connections, caller, |it| it.entry_bytes(&LockWrite::Requested));
        match bytes.is_some_and(|it| it <= LARGE_REQUEST_BYTES.max(2 * request_bytes)) {
            true => self.propose_requested(connections, caller),
            false => self.write_later(connections, caller, LockWrite::Requested),
        }
    }

    /// Makes a write as soon as the scheduler allows it.
    pub(super) fn write_later(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        write: LockWrite,
    ) {
        if let Some(bytes) = with_lock_call(connections, caller, |call| call.entry_bytes(&write)) {
            self.schedule_lock_write(connections, caller, write, bytes);
        }
    }

    /// Proposes a write that the scheduler has allowed. `job` has its class and its cost.
    pub(crate) fn propose_lock_write(
        &mut self,
        connections: &mut Connections,
        job: Caller,
        write: LockWrite,
    ) {
        let Some(caller) = with_lock_call(connections, job, |call| call.caller) else { return };
        let caller = Caller { class: job.class, cost: job.cost, ..caller };
        match write {
            LockWrite::Requested => self.propose_requested(connections, caller),
            LockWrite::Rewrite(older) => self.rewrite_lock_key(connections, caller, older),
        }
    }

    /// Proposes the write that a lock or election call needs: creating, updating or deleting its key. If the call needs
    /// a lease, it has one by now.
    fn propose_requested(&mut self, connections: &mut Connections, caller: Caller) {
        let request = with_lock_call(connections, caller, |call| {
            let (value, owner) = match &call.goal {
                // A call may only wait for the other contenders' keys if it may read them. This count-only range
                // triggers that permission check, which covers both branches.
                Goal::Lock => {
                    let others = RangeRequest { count_only: true, ..search::below(&call.prefix) };
                    (Bytes::new(), Some(range(others)))
                }
                Goal::Campaign { value, .. } => (value.clone(), None),
                Goal::Proclaim { value } => {
                    return Some((Step::Proclaimed, call.proclamation(value.clone())));
                }
                Goal::Resign => {
                    return Some((Step::Released, resignation(&call.key, call.revision)));
                }
                Goal::Unlock | Goal::Leader | Goal::Observe { .. } => return None,
            };
            call.key = Bytes::from([&call.prefix, hex(call.lease).as_bytes()].concat());
            let get =
                RangeRequest { key: call.key.clone(), keys_only: true, ..RangeRequest::default() };
            // Include the key in the response, so that it can be cleaned up if the call has ended by then.
            let named = range(get);
            // The key exists already if the client has asked before with the same lease. It then keeps its place in
            // line.
            let txn = TxnRequest {
                compare: vec![created_at(&call.key, 0)],
                success: vec![call.put(value), named.clone()],
                failure: [named].into_iter().chain(owner).collect(),
            };
            Some((Step::Acquired, txn))
        });
        match request {
            Some(Some((step, txn))) => {
                if let (Step::Acquired, Some(compare)) = (&step, txn.compare.first()) {
                    self.expect_cleanup(&compare.key);
                }
                let result = self.check_lock_txn(&txn);
                self.lock_propose(connections, caller, result, step, Kind::Txn, &txn);
            }
            // Unlock is a plain delete.
            Some(None) => {
                let key = with_lock_call(connections, caller, |call| call.key.clone());
                let request =
                    DeleteRangeRequest { key: key.unwrap_or_default(), ..Default::default() };
                let result = validate::delete_range(&request);
                let kind = Kind::DeleteRange;
                self.lock_propose(connections, caller, result, Step::Released, kind, &request);
            }
            None => {}
        }
    }

    pub(super) fn check_lock_txn(&mut self, txn: &TxnRequest) -> Result<(), RpcError> {
        if !self.node.admit(cost::txn(txn)) {
            return Err(error::NO_SPACE);
        }
        validate::txn(txn, self.options.max_txn_ops)
    }

    pub(super) fn lock_propose(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        validation: Result<(), RpcError>,
        step: Step,
        kind: Kind,
        request: &impl prost::Message,
    ) {
        // A call may wait for its lock indefinitely, but each proposal has the request timeout.
        let asking = self.caller_for_step(caller);
        let credentials = &self.credentials(connections, caller);
        let answer = match validation {
            Ok(()) => self.propose(
                credentials,
                asking,
                kind,
                &request.encode_to_vec(),
                AfterApply::LockOrElection(step),
            ),
            Err(error) => error.into(),
        };
        if let UnaryResult::Now(result) = answer {
            self.reply(connections, caller, result);
        }
    }
}
