//! Which call may delete the key of a lock or a campaign, and which may report success.
//!
//! The server deletes the key of a call that ends without success. That deletion can reach the log late, after the client
//! has asked again with the same lease, at any member. Both calls have the same key, so its mod revision tells them apart:
//!
//! 1. A cleanup deletes the key only if its mod revision is that of the ended call's own write.
//! 2. A call that finds the key already there writes it again. That disables all earlier cleanups.
//! 3. Such a call cleans up only if it has had to wait since that write. Otherwise another call may hold the lock.
//! 4. A call succeeds only if no cleanup can exist for the key's mod revision: the write is its own, or this member knows
//!    that it was a successful call's. So a holder that asks the same member again causes no write, as in etcd.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Goal, NOT_ELECTION_LEADER, Recipe, SESSION_EXPIRED, Step, first_kv, made_at, resignation,
    with_recipe,
};
use crate::apply::Reply;
use crate::apply::envelope::Kind;
use crate::mutants::{self, Mutant};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op,
};
use crate::proto::mvccpb::KeyValue;
use crate::rpc::Core;
use crate::rpc::connection::{Caller, Connections};
use crate::rpc::error::RpcError;
use crate::rpc::method::Method;

/// Numbers in a [`Latest`]. Chosen: as many as a member can have proposals open.
const LATEST_MAX: usize = crate::rpc::PENDING_PROPOSALS_MAX;

/// A set of rising numbers that forgets the lowest.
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

/// The last write of a call to its key.
#[derive(Clone, Copy, Default)]
pub struct OwnWrite {
    /// The mod revision; 0 before the first write.
    revision: i64,
    /// The key is deleted if the call ends without success.
    pub needs_cleanup: bool,
}

impl Recipe {
    /// Writes the key again if it is still the one that the call has found.
    fn rewrite(&self) -> TxnRequest {
        if let Goal::Campaign { value, .. } = &self.goal {
            return self.proclamation(value.clone());
        }
        let key = self.key.clone();
        let put = PutRequest { key, ignore_value: true, ignore_lease: true, ..Default::default() };
        let put = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
        let compare = vec![made_at(&self.key, self.revision)];
        TxnRequest { compare, success: vec![put], failure: vec![] }
    }
}

impl Core {
    /// The call has created its key, or has found it.
    pub(super) fn recipe_acquired(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        revision: i64,
        txn: &TxnResponse,
    ) {
        let header = self.header(revision);
        let Some(own) = own_key(txn) else { return };
        let is_kept = self.is_kept(own);
        let needs_rewrite = with_recipe(connections, caller, |recipe| {
            recipe.header = header;
            recipe.revision = own.create_revision;
            if txn.succeeded {
                recipe.write = OwnWrite { revision, needs_cleanup: true };
                return false;
            }
            !is_kept || matches!(&recipe.goal, Goal::Campaign { value, .. } if *value != own.value)
        });
        match needs_rewrite {
            Some(true) => self.recipe_rewrites(connections, caller),
            Some(false) => self.recipe_searches(connections, caller),
            None => self.undo_acquisition(txn),
        }
    }

    fn recipe_rewrites(&mut self, connections: &mut Connections, caller: Caller) {
        let Some(txn) = with_recipe(connections, caller, |recipe| recipe.rewrite()) else { return };
        let checked = self.check_recipe_txn(&txn);
        self.recipe_proposes(connections, caller, checked, Step::Rewritten, Kind::Txn, &txn);
    }

    /// The call has written its key again at `revision`. `None`: the key was deleted before.
    pub(super) fn recipe_rewritten(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        revision: Option<i64>,
    ) {
        let has_waited = with_recipe(connections, caller, |recipe| {
            recipe.write = OwnWrite { revision: revision.unwrap_or(0), needs_cleanup: false };
            recipe.has_waited
        });
        match (has_waited, revision) {
            (None, _) => {}
            (Some(_), Some(_)) => self.recipe_searches(connections, caller),
            (Some(true), None) => self.reply(connections, caller, Err(key_lost(caller))),
            // The cleanup of an earlier call came first.
            (Some(false), None) => self.recipe_acts(connections, caller),
        }
    }

    /// No key is older than the call's own. It succeeds if that key exists and no cleanup can delete it.
    pub(super) fn recipe_is_first(&mut self, connections: &mut Connections, caller: Caller) {
        let known = |recipe: &mut Recipe| (recipe.key.clone(), recipe.revision, recipe.write);
        let Some((key, created, write)) = with_recipe(connections, caller, known) else { return };
        match self.applied_key(key) {
            Ok(Some(own)) if own.create_revision == created => {
                if own.mod_revision != write.revision && !self.is_kept(&own) {
                    return self.recipe_rewrites(connections, caller);
                }
                self.keep(own.mod_revision);
                with_recipe(connections, caller, |recipe| recipe.write.needs_cleanup = false);
                self.recipe_done(connections, caller);
            }
            Ok(_) => self.reply(connections, caller, Err(key_lost(caller))),
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// Notes that no cleanup will ever name this mod revision.
    pub(super) fn keep(&mut self, revision: i64) {
        self.recipes.kept.insert(revision as u64);
    }

    fn is_kept(&self, own: &KeyValue) -> bool {
        self.recipes.kept.0.contains(&(own.mod_revision as u64))
            || mutants::is_on(Mutant::CleanupUndoesAcquisition)
    }

    /// A key in the applied state, without its value.
    fn applied_key(&self, key: Bytes) -> Result<Option<KeyValue>, RpcError> {
        let request = RangeRequest { key, keys_only: true, ..RangeRequest::default() };
        let applier = &self.node.applier;
        let mut kvs = Vec::new();
        let found = applier.mvcc.range(applier.store.view(), &request, &mut kvs);
        let found = found.and_then(|_| super::search::decode(kvs));
        Ok(found.map_err(|error| self.read_error(error))?.kvs.into_iter().next())
    }

    /// The proposal `id` was applied after its call had timed out.
    pub(in crate::rpc) fn applied_late(&mut self, id: u64, reply: Reply) {
        if self.recipes.timed_out.remove(id)
            && let Ok(reply) = self.in_one_piece(reply)
            && let Ok(txn) = prost::Message::decode(&reply.body[..])
        {
            self.undo_acquisition(&txn);
        }
    }

    /// Deletes the key that the transaction of an ended call has created.
    fn undo_acquisition(&mut self, txn: &TxnResponse) {
        if let Some(own) = own_key(txn).filter(|_| txn.succeeded) {
            self.propose_cleanup(&own.key, own.create_revision, own.mod_revision);
        }
    }

    /// Deletes the key of a call that has ended without success.
    pub(super) fn clean_up(&mut self, recipe: &Recipe) {
        if recipe.write.needs_cleanup {
            self.propose_cleanup(&recipe.key, recipe.revision, recipe.write.revision);
        }
    }

    /// If this fails, the key goes with its lease.
    fn propose_cleanup(&mut self, key: &Bytes, created: i64, written: i64) {
        let mut txn = resignation(key, created);
        if !mutants::is_on(Mutant::CleanupUndoesAcquisition) {
            txn.compare.push(Compare {
                target: CompareTarget::Mod as i32,
                target_union: Some(TargetUnion::ModRevision(written)),
                ..made_at(key, created)
            });
        }
        // The caller may have lost its permissions since.
        let root = self.node.applier.auth.root();
        let txn = prost::Message::encode_to_vec(&txn);
        let proposed = self.node.propose_for(root.as_ref(), Kind::Txn as u32, &txn);
        if let Ok(id) = proposed
            && self.node.has_older_members()
        {
            // A call at such a member does not write the key again, so only one attempt is made, as in etcd.
            self.node.propose_only_once(id);
        }
    }
}

/// The call's key in the response to its acquisition.
fn own_key(txn: &TxnResponse) -> Option<&KeyValue> {
    first_kv(txn, usize::from(txn.succeeded))
}

fn key_lost(caller: Caller) -> RpcError {
    if caller.method == Method::Lock { SESSION_EXPIRED } else { NOT_ELECTION_LEADER }
}
