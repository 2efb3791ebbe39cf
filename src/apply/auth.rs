//! Permission checks for entries, and applying auth requests.
//!
//! An entry only names the user who made the request. Permissions are checked when the entry is applied, against the
//! state at that time. So a request fails if its permission was revoked after it was proposed.

use bytes::Bytes;

use super::envelope::{self, Request};
use super::omitted::Omitted;
use super::{Applier, ApplyError, Reply, state};
use crate::auth::access::{self, Need, Visit};
use crate::auth::{self, Auth, AuthError, Identity, Right};
use crate::lease::LeaseId;
use crate::mvcc::MvccError;
use crate::proto::etcdserverpb::AlarmType;
use crate::store::Store;

/// Number of already permitted keys after which a permission check on a lease's keys seeks ahead. Inside a key range
/// that the user may access, the check steps over this many keys one by one, and then seeks to the range's end. A seek
/// costs more than a few steps. Lower in tests, which have few keys.
const PASSED_MAX: u32 = if cfg!(test) { 1 } else { 8 };
/// The cost (`store::cost`) of merging one permission into those of a user, and of encoding a byte of users or roles.
const VISIT_COST: u64 = 200;
const ENCODED_BYTE_COST: u64 = 4;

pub(super) fn load(store: &Store) -> Result<Auth, MvccError> {
    let mut auth = Auth::default();
    let mut cursor = store.view().cursor(state::META);
    let mut more = cursor.seek(state::AUTH)?;
    while more && let Some(key) = cursor.key().strip_prefix(state::AUTH) {
        let taken = auth.load(key, cursor.value()?);
        taken.map_err(|_| MvccError::damaged("a record of users or roles"))?;
        more = cursor.next()?;
    }
    auth.loaded();
    Ok(auth)
}

impl Applier {
    /// Checks that the user `who` has every permission that a request needs. `walk` is given a callback, and must call
    /// it once for each permission that the request needs.
    pub fn permits<'r>(
        &self,
        who: &Identity,
        walk: impl FnOnce(Visit<'r, '_, ApplyError>) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        walk(&mut access::once_per_lease(|need| self.permits_one(who, need)))
    }

    fn permits_one(&self, who: &Identity, need: Need<'_>) -> Result<(), ApplyError> {
        match need {
            Need::Keys { right, key, range_end } => {
                Ok(self.auth.permits(who, right, key, range_end)?)
            }
            Need::Lease { right, lease } => match self.denied_key(who, right, lease)? {
                Some((_, error)) => Err(error.into()),
                None => Ok(()),
            },
        }
    }

    /// The first key of a lease on which `who` lacks `right`, and the error for it.
    pub(super) fn denied_key(
        &self,
        who: &Identity,
        right: Right,
        lease: i64,
    ) -> Result<Option<(Vec<u8>, AuthError)>, MvccError> {
        // etcd skips this check for an administrator, even if the token is outdated.
        if !self.lessor.contains(LeaseId(lease)) || self.auth.require_admin(who).is_ok() {
            return Ok(None);
        }
        let mut keys = self.mvcc.reader(self.store.view()).keys_of_lease(lease);
        // Keys before `until` are known to be permitted. `passed` counts those stepped over so far.
        let (mut until, mut passed) = (Bytes::new(), 0);
        while let Some(key) = keys.next()? {
            self.lease_keys_checked.update(|count| count + 1);
            if key < &until[..] {
                passed += 1;
                // A lease may have very many keys. A seek skips them, but costs more than a few steps.
                if passed == PASSED_MAX {
                    keys.go_to(&until);
                }
                continue;
            }
            match self.auth.permitted_at_least_until(who, right, key) {
                Ok(Some(end)) => (until, passed) = (end, 0),
                // The permitted range has no end, so it includes all remaining keys.
                Ok(None) => break,
                Err(error) => return Ok(Some((key.to_vec(), error))),
            }
        }
        Ok(None)
    }

    /// Checks that the user `who` has all permissions for the encoded `request`, before the request is proposed to
    /// Raft. `field` is the field number of the request's type in `InternalRaftRequest`.
    pub(crate) fn authorize_early(
        &self,
        who: &Identity,
        field: u32,
        request: &[u8],
    ) -> Result<(), ApplyError> {
        // Go through the entry format, so that this check sees the same request as the check at apply time.
        match envelope::unwrap(envelope::wrap_for(who, 0, field, request).into()) {
            Ok(entry) if self.auth.is_enabled() => self.authorize(who, &entry.request, &[]),
            _ => Ok(()),
        }
    }

    /// Checks that the user `who` may make the request in an entry.
    pub(super) fn authorize(
        &self,
        who: &Identity,
        request: &Request,
        entry: &[u8],
    ) -> Result<(), ApplyError> {
        // Some etcd 3.5 releases check no permissions after NOSPACE. Rejecting what they apply would make the members
        // diverge.
        if self.alarms.active(AlarmType::Nospace) && self.is_unchecked(entry)? {
            return Ok(());
        }
        match request {
            Request::Put(request) => self.permits(who, |visit| access::put(request, visit)),
            Request::DeleteRange(request) => {
                self.permits(who, |visit| access::delete_range(request, visit))
            }
            Request::Txn(request) => {
                let omitted = Omitted::of_entry(entry);
                let depth = access::Depth {
                    nested: !omitted.contains(Omitted::NESTED_PERMISSIONS),
                    put_options: !omitted.contains(Omitted::PUT_OPTIONS),
                };
                self.permits(who, |visit| access::txn_to(depth, request, visit))
            }
            Request::LeaseRevoke(request) => {
                self.permits(who, |visit| access::lease_revoke(request.id, visit))
            }
            Request::Auth(request) => Ok(self.auth.admit(who, request)?),
            // The member that received these requests checked them before proposing. Members also propose them
            // themselves.
            Request::Compaction(_) | Request::LeaseGrant(_) | Request::Alarm(_) => Ok(()),
            Request::LeaseCheckpoint(_) | Request::Level(_) => Ok(()),
            Request::MemberAttributes(_)
            | Request::Downgrade(_)
            | Request::ClusterVersion(_)
            | Request::Other => Ok(()),
        }
    }

    /// Estimates the cost of applying `request` now.
    pub(crate) fn auth_cost(&self, request: &auth::Request) -> u64 {
        let (bytes, visits) = self.auth.work(request);
        bytes as u64 * ENCODED_BYTE_COST + visits as u64 * VISIT_COST
    }

    pub(super) fn apply_auth(
        &mut self,
        request: &auth::Request,
        entry: &[u8],
        now_ms: u64,
    ) -> Result<Reply, ApplyError> {
        let before = self.auth.visited();
        let result = match request {
            auth::Request::RoleRevokePermission(revoke) if envelope::precedes_grant(entry) => {
                self.auth.begin_replacement(revoke).map(|()| Vec::new())
            }
            auth::Request::RoleGrantPermission(grant) if envelope::has_etcd_order(entry) => {
                self.auth.grant_permission(grant, auth::Order::Etcd).map(|()| Vec::new())
            }
            _ => self.auth.apply(request, self.applied_index, now_ms),
        };
        let bytes = result.as_ref().map_or(0, Vec::len) as u64;
        self.store.charge((self.auth.visited() - before) * VISIT_COST + bytes * ENCODED_BYTE_COST);
        // `Auth` changes only its memory. Storing its records here puts them into the transaction of the applied index.
        for record in self.auth.take_records() {
            assert!(result.is_ok(), "a request that fails changes nothing");
            let key = [state::AUTH, &record.key].concat();
            match record.value {
                Some(value) => {
                    self.store.charge(value.len() as u64 * ENCODED_BYTE_COST);
                    self.store.put(state::META, &key, &value, false).map_err(MvccError::from)?;
                }
                None => {
                    self.store.delete(state::META, &key).map_err(MvccError::from)?;
                }
            }
        }
        Ok(self.reply(result?))
    }
}
