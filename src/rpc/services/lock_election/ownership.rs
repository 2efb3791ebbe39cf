//! Which call may delete the key of a lock or a campaign, and which may report success.
//!
//! The server deletes the key of a call that ends without success. This cleanup can reach the log late, after the
//! client has retried with the same lease on any member. Both calls use the same key, so its mod revision tells them
//! apart:
//!
//! 1. A cleanup deletes the key only if its mod revision is that of the ended call's own write.
//! 2. A call that finds the key already there writes it again. That disables all earlier cleanups.
//! 3. Such a call cleans up only if an older key has existed at or after that write. Otherwise another call may hold
//!    the lock.
//! 4. A call succeeds only if no cleanup can delete the key. That holds if the call made the key's last write, if it
//!    wrote the key after all older keys were gone, or if this member knows that a successful call made the last write.
//!    So a holder that locks again on the same member causes no write, as in etcd.
//!
//! The last call to write a key is responsible for it. If its member fails, the key stays until its lease ends.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::cleanups::Cleanup;
use super::{
    Goal, LockCall, LockWrite, NOT_ELECTION_LEADER, SESSION_EXPIRED, Step, created_at, first_kv,
    range, resignation, search, with_lock_call,
};
use crate::apply::Reply;
use crate::apply::envelope::Kind;
use crate::mutants::{self, Mutant};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op,
};
use crate::proto::mvccpb::KeyValue;
use crate::rpc::Core;
use crate::rpc::error::RpcError;
use crate::rpc::method::Method;
use crate::rpc::transport::connection::{Caller, Connections};

/// Maximum number of revisions or proposal IDs that a [`Latest`] set remembers. Chosen to equal the maximum number of
/// pending proposals.
const LATEST_MAX: usize = crate::rpc::PENDING_PROPOSALS_MAX;

/// A set that remembers the most recent revisions or proposal IDs. When it is full, it drops the lowest number, which
/// is the oldest.
#[derive(Default)]
pub struct Latest(BTreeSet<u64>);

impl Latest {
    pub fn insert(&mut self, number: u64) {
        self.0.insert(number);
        if self.0.len() > LATEST_MAX {
            self.0.pop_first();
        }
    }

    pub fn remove(&mut self, number: u64) -> bool {
        self.0.remove(&number)
    }
}

/// Records the last write that a Lock or Campaign call made to the key that represents it in the lock or election. The
/// record decides whether the call may report success, and whether the key must be deleted if the call fails.
#[derive(Clone, Copy, Default)]
pub struct OwnWrite {
    /// The mod revision of the call's last write to its key; 0 before the first write.
    revision: i64,
    /// Whether the server must delete the call's lock or election key if the call ends without success.
    pub needs_cleanup: bool,
    /// Whether the call was already first in line for the lock or election when it proposed its last write to its key.
    /// If so, the call can succeed without writing the key again.
    is_final: bool,
}

impl OwnWrite {
    pub fn is_made(&self) -> bool {
        self.revision != 0
    }
}

impl LockCall {
    /// Builds the transaction with which a Lock or Campaign call puts its existing key again, to give the key a new mod
    /// revision. The put happens only if the key's create revision is unchanged.
    ///
    /// The transaction then reads that key, and also `older`, the key of the waiter just ahead. So the response shows
    /// whether the call still has to wait.
    fn rewrite(&self, older: Option<Bytes>) -> TxnRequest {
        let key = self.key.clone();
        let put = match &self.goal {
            Goal::Campaign { value, .. } => self.put(value.clone()),
            _ => {
                let put = PutRequest {
                    key,
                    ignore_value: true,
                    ignore_lease: true,
                    ..Default::default()
                };
                RequestOp { request: Some(request_op::Request::RequestPut(put)) }
            }
        };
        let get = |key| range(RangeRequest { key, keys_only: true, ..RangeRequest::default() });
        let success = [put, get(self.key.clone())].into_iter().chain(older.map(get)).collect();
        TxnRequest { compare: vec![created_at(&self.key, self.revision)], success, failure: vec![] }
    }
}

impl Core {
    /// Continues a Lock or Campaign call after its first transaction, which has either created the call's key or found
    /// that the key already exists.
    pub(super) fn lock_key_acquired(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        revision: i64,
        txn: &TxnResponse,
    ) {
        let header = self.header(revision);
        // In the success branch, the put comes before the read of the key.
        let Some(own) = first_kv(txn, usize::from(txn.succeeded)) else { return };
        let is_open = with_lock_call(connections, caller, |call| {
            call.header = header;
            call.revision = own.create_revision;
            call.write = match txn.succeeded {
                true => OwnWrite { revision, needs_cleanup: true, ..OwnWrite::default() },
                false => OwnWrite::default(),
            };
        });
        match is_open {
            Some(()) => self.start_lock_search(connections, caller),
            // The call ended while its write was in flight, so nothing else would delete the key.
            None => self.undo_write(txn),
        }
    }

    /// Proposes to put the existing key of a Lock or Campaign call again, to give the key a new mod revision.
    ///
    /// An earlier, failed call with the same lease used the same key, and the server's deletion of that key may still
    /// be in flight. That deletion requires the old mod revision, so it will have no effect. `older` is the key of the
    /// waiter just ahead of this call, if any.
    pub(super) fn rewrite_lock_key(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        older: Option<Bytes>,
    ) {
        let txn = with_lock_call(connections, caller, |call| {
            call.write.is_final = older.is_none();
            call.rewrite(older)
        });
        let Some(txn) = txn else { return };
        let validation = self.check_lock_txn(&txn);
        self.lock_propose(connections, caller, validation, Step::Rewritten, Kind::Txn, &txn);
    }

    /// Continues a Lock or Campaign call that has put its existing key again, to give the key a new mod revision. `txn`
    /// is the response to that transaction, which was applied at `revision`. `txn.succeeded` is false if the key had
    /// already been deleted.
    pub(super) fn lock_key_rewritten(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        revision: i64,
        txn: &TxnResponse,
    ) {
        let state = with_lock_call(connections, caller, |call| {
            let needs_cleanup = key_to_clean_up(txn).is_some();
            call.write = OwnWrite { revision, needs_cleanup, ..call.write };
            (call.has_waited, call.write.is_final)
        });
        match (state, txn.succeeded) {
            (None, _) => self.undo_write(txn),
            (Some((_, true)), true) => self.lock_first_in_line(connections, caller),
            (Some((_, false)), true) => self.start_lock_search(connections, caller),
            // The key was deleted while the call waited, as when its lease ends.
            (Some((true, _)), false) => self.reply(connections, caller, Err(key_lost(caller))),
            // The cleanup of an earlier call came first.
            (Some((false, _)), false) => {
                self.write_later(connections, caller, LockWrite::Requested)
            }
        }
    }

    /// Continues a Lock or Campaign call that is first in line, because its key is the oldest. The call succeeds if the
    /// key still exists.
    ///
    /// An earlier, failed call with the same lease used the same key, and the server's deletion of that key may still
    /// be in flight. If that deletion could take effect, the call first puts the key again, which disables the
    /// deletion.
    pub(super) fn lock_first_in_line(&mut self, connections: &mut Connections, caller: Caller) {
        let known = |call: &mut LockCall| (call.key.clone(), call.revision, call.write);
        let Some((key, created, write)) = with_lock_call(connections, caller, known) else {
            return;
        };
        match self.applied_key(key) {
            // With another create revision, the key was deleted and created again, and has lost its place in line.
            Ok(Some(own)) if own.create_revision == created => {
                // The three cases of rule 4.
                let is_safe = write.is_final
                    || own.mod_revision == write.revision
                    || (self.is_kept(&own) && self.has_wanted_value(connections, caller));
                if !is_safe {
                    return self.write_later(connections, caller, LockWrite::Rewrite(None));
                }
                self.keep(own.mod_revision);
                // Before the response, because ending the call runs its cleanup.
                with_lock_call(connections, caller, |call| call.write.needs_cleanup = false);
                self.lock_succeed(connections, caller);
            }
            // The cleanup of an earlier call came first.
            Ok(_) if !write.is_made() => {
                self.write_later(connections, caller, LockWrite::Requested)
            }
            Ok(_) => self.reply(connections, caller, Err(key_lost(caller))),
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// Records that a successful Lock or Campaign call wrote its key at `revision`. A later call that finds the key
    /// with this mod revision knows that the server will not delete it as the leftover of a failed call.
    pub(super) fn keep(&mut self, revision: i64) {
        self.locks.kept.insert(revision as u64);
    }

    fn is_kept(&self, own: &KeyValue) -> bool {
        self.locks.kept.0.contains(&(own.mod_revision as u64))
            || mutants::is_on(Mutant::CleanupUndoesAcquisition)
    }

    /// Whether the key of a Campaign call has the call's value. A compare reads no more than that value's length.
    fn has_wanted_value(&self, connections: &mut Connections, caller: Caller) -> bool {
        let wanted = with_lock_call(connections, caller, |call| match &call.goal {
            Goal::Campaign { value, .. } => Some(Compare {
                target: CompareTarget::Value as i32,
                target_union: Some(TargetUnion::Value(value.clone())),
                ..created_at(&call.key, 0)
            }),
            _ => None,
        });
        let reader = self.node.applier.mvcc.reader(self.node.applier.store.view());
        // After a read error, the call writes its value again.
        wanted.flatten().is_none_or(|it| reader.all_hold(&[it]).unwrap_or(false))
    }

    /// Reads a key from the applied state, without its value.
    fn applied_key(&self, key: Bytes) -> Result<Option<KeyValue>, RpcError> {
        let request = RangeRequest { key, keys_only: true, ..RangeRequest::default() };
        let applier = &self.node.applier;
        let mut kvs = Vec::new();
        let found = applier.mvcc.range(applier.store.view(), &request, &mut kvs);
        let found = found.and_then(|_| search::decode(kvs));
        Ok(found.map_err(|error| self.read_error(error))?.kvs.into_iter().next())
    }

    /// Handles a proposal that was applied after its call had timed out. If the proposal wrote a lock or election key
    /// that is now abandoned, this proposes the key's deletion.
    pub(crate) fn applied_late(&mut self, id: u64, index: u64, reply: Reply) {
        if self.locks.timed_out.remove(id)
            && let Ok(reply) = self.materialize(reply)
            && let Ok(txn) = prost::Message::decode(&reply.body[..])
        {
            self.note_key_written(&txn, index);
            self.undo_write(&txn);
        }
    }

    /// Cleans up after a Lock or Campaign call that ended before its transaction was applied: proposes to delete the
    /// key that the transaction wrote. `txn` is the transaction's response. The key stays if another call with the same
    /// lease, and so the same key, may hold the lock.
    fn undo_write(&mut self, txn: &TxnResponse) {
        if let Some(own) = key_to_clean_up(txn) {
            let (created, written) = (own.create_revision, own.mod_revision);
            self.queue_cleanup(Cleanup {
                key: own.key.clone(),
                created,
                written,
                connection: None,
            });
        }
    }

    /// Proposes to delete the key of a Lock or Campaign call that has ended without success, so that the key does not
    /// block later waiters. The key stays if another call with the same lease, and so the same key, may hold the lock.
    pub(super) fn clean_up(&mut self, call: &LockCall) {
        if call.write.needs_cleanup {
            let (created, written) = (call.revision, call.write.revision);
            let connection = Some(call.caller.connection);
            self.queue_cleanup(Cleanup { key: call.key.clone(), created, written, connection });
        }
    }
}

impl Cleanup {
    /// If the key `may_be_taken` over, it is deleted only while an older key exists, because it holds the lock otherwise.
    pub(super) fn transaction(&self, may_be_taken: bool) -> TxnRequest {
        let mut txn = resignation(&self.key, self.created);
        if may_be_taken && let Some(slash) = self.key.iter().rposition(|it| *it == b'/') {
            let all = search::below(&self.key.slice(..=slash));
            let is_oldest = Compare {
                result: CompareResult::Greater as i32,
                range_end: all.range_end,
                ..created_at(&all.key, self.created - 1)
            };
            let nested =
                TxnRequest { compare: vec![is_oldest], success: vec![], failure: txn.success };
            txn.success =
                vec![RequestOp { request: Some(request_op::Request::RequestTxn(nested)) }];
        }
        if !mutants::is_on(Mutant::CleanupUndoesAcquisition) {
            txn.compare.push(Compare {
                target: CompareTarget::Mod as i32,
                target_union: Some(TargetUnion::ModRevision(self.written)),
                ..created_at(&self.key, self.created)
            });
        }
        txn
    }
}

/// Returns the key to delete if a Lock or Campaign call fails, given the response `txn` to the call's write.
///
/// The written key is returned if the transaction created it, or if an older key was still ahead of it in line.
/// Otherwise the result is `None`: calls with the same lease share one key, and one of them may hold the lock.
fn key_to_clean_up(txn: &TxnResponse) -> Option<&KeyValue> {
    // In a successful transaction, response 0 is the put, 1 is the call's key, and 2 may be an older key.
    let own = first_kv(txn, 1).filter(|_| txn.succeeded)?;
    let waits = first_kv(txn, 2).is_some_and(|older| older.create_revision < own.create_revision);
    (own.version == 1 || waits).then_some(own)
}

fn key_lost(caller: Caller) -> RpcError {
    if caller.method == Method::Lock { SESSION_EXPIRED } else { NOT_ELECTION_LEADER }
}
