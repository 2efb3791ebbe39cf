//! Finds the unapplied log entries that could change a lease or revoke the permission to renew it, without decoding them fully.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::Applier;
use super::envelope::{self, Kind, fields};
use super::waiting_denials::Denials;
use crate::auth::{Auth, Identity, Kind as AuthKind, Right};
use crate::lease::LeaseId;

/// The field of the key of a put or a deletion, and of the name in a request about a user or a role.
const NAME: u32 = 1;
const RANGE_END: u32 = 2;
const PUT_LEASE: u32 = 3;
const TXN_BRANCHES: [u32; 2] = [2, 3];
const OPERATION_PUT: u32 = 2;
const OPERATION_DELETE: u32 = 3;
const OPERATION_TXN: u32 = 4;
/// Of a lease with more keys, only the range around them is kept.
const KEYS_MAX: usize = 16;
/// One search covers about this many operations, which take 3 ms.
pub const SEARCHED_OPERATIONS: usize = 25_000;

/// The first and the last key that may be attached to a lease, and all of them if they are few.
struct Attached {
    bounds: (Bytes, Bytes),
    keys: Option<Vec<Bytes>>,
}

#[derive(Default)]
pub struct WaitingChanges {
    granted: BTreeSet<i64>,
    /// The keys that may be attached, by lease and by the user who puts them. The user is empty if no check is certain.
    attached: BTreeMap<i64, BTreeMap<String, Attached>>,
    /// The names of the users and the roles that may lose something.
    users: BTreeSet<Bytes>,
    roles: BTreeSet<Bytes>,
    enables_auth: bool,
    /// The leases that may be revoked, or whose remaining TTL is recorded.
    changed: BTreeSet<i64>,
    denials: Denials,
}

impl WaitingChanges {
    /// The leases that the unapplied `entries` may revoke, or whose remaining TTL they record.
    pub fn changed_leases<'e>(
        entries: impl Iterator<Item = &'e Bytes>,
        applier: &Applier,
    ) -> BTreeSet<i64> {
        let (mut changes, mut operations) = (WaitingChanges::default(), 0);
        for entry in entries {
            match operations < SEARCHED_OPERATIONS {
                true => operations += changes.add(entry, applier),
                false => changes.changed.extend(envelope::changed_leases(entry)),
            }
        }
        changes.changed
    }

    /// Adds an entry that `applier` has not applied. Returns the number of its operations, and of the keys that it has read.
    pub fn add(&mut self, entry: &Bytes, applier: &Applier) -> usize {
        let (mut transactions, mut operations) = (Vec::new(), 1);
        let keys_before = applier.lease_keys_checked.get();
        self.denials.begin_entry(entry, applier);
        self.granted.extend(envelope::granted_lease(entry));
        for (field, request) in fields(entry) {
            match AuthKind::ALL.iter().find(|kind| **kind as u32 == field) {
                Some(_) if self.denials.denies_admin(applier) => {}
                Some(kind) => self.add_auth(*kind, entry.slice_ref(last(NAME, request)), applier),
                None if field == Kind::Put as u32 => self.add_put(entry, request, applier),
                None if field == Kind::DeleteRange as u32 => {
                    self.add_delete(entry, request, applier)
                }
                None if field == Kind::Txn as u32 => transactions.push(request),
                None if field == Kind::LeaseRevoke as u32 => {
                    // A revocation deletes keys, but no other lease has them.
                    let is_permitted = |it: &i64| !self.denials.denies_lease(applier, *it);
                    self.changed.extend(envelope::changed_leases(entry).filter(is_permitted));
                }
                None if field == Kind::LeaseCheckpoint as u32 => {
                    self.changed.extend(envelope::changed_leases(entry));
                }
                None => {}
            }
        }
        while let Some(txn) = transactions.pop() {
            let branches = fields(txn).filter(|(field, _)| TXN_BRANCHES.contains(field));
            for (field, request) in branches.flat_map(|(_, operation)| fields(operation)) {
                operations += 1;
                match field {
                    OPERATION_PUT => self.add_put(entry, request, applier),
                    OPERATION_DELETE => self.add_delete(entry, request, applier),
                    OPERATION_TXN => transactions.push(request),
                    _ => {}
                }
            }
        }
        operations + (applier.lease_keys_checked.get() - keys_before) as usize
    }

    fn add_auth(&mut self, kind: AuthKind, name: Bytes, applier: &Applier) {
        match kind {
            AuthKind::Enable => self.enables_auth |= !applier.auth.is_enabled(),
            AuthKind::UserDelete | AuthKind::UserChangePassword | AuthKind::UserRevokeRole => {
                self.users.insert(name);
            }
            AuthKind::RoleDelete
            | AuthKind::RoleGrantPermission
            | AuthKind::RoleRevokePermission => {
                self.roles.insert(name);
            }
            _ => {}
        }
        if matches!(
            kind,
            AuthKind::Disable | AuthKind::UserGrantRole | AuthKind::RoleGrantPermission
        ) {
            self.denials.note_grant();
        }
    }

    fn add_delete(&mut self, entry: &Bytes, delete: &[u8], applier: &Applier) {
        let [key, end] = [NAME, RANGE_END].map(|field| entry.slice_ref(last(field, delete)));
        self.denials.note_write(applier, key, end);
    }

    fn add_put(&mut self, entry: &Bytes, put: &[u8], applier: &Applier) {
        let key = entry.slice_ref(last(NAME, put));
        let is_permitted = self.denials.note_write(applier, key.clone(), Bytes::new());
        let exists = |id: &i64| applier.lessor.contains(LeaseId(*id)) || self.granted.contains(id);
        let Some(lease) = lease_of(put).filter(exists) else { return };
        // The lease may be revoked and granted again, without its keys.
        if !is_permitted
            || (!self.changed.contains(&lease) && self.denials.denies_lease(applier, lease))
        {
            return;
        }
        let new = || Attached { bounds: (key.clone(), key.clone()), keys: Some(Vec::new()) };
        let by_user = self.attached.entry(lease).or_default().entry(self.denials.user().to_owned());
        let Attached { bounds, keys } = by_user.or_insert_with(new);
        if key < bounds.0 {
            bounds.0 = key.clone();
        } else if key > bounds.1 {
            bounds.1 = key.clone();
        }
        keys.take_if(|keys| keys.len() == KEYS_MAX);
        keys.iter_mut().for_each(|keys| keys.push(key.clone()));
    }

    /// Whether `who` keeps a permission to renew `lease` that it has in the state of `auth`.
    pub fn spare(&self, auth: &Auth, who: &Identity, lease: LeaseId) -> bool {
        let writes = |key: &Bytes| auth.permits(who, Right::Write, key, b"").is_ok();
        let writes_all = |it: &Attached| match (&it.keys, &it.bounds) {
            (Some(keys), _) => keys.iter().all(writes),
            (None, (first, last)) => {
                auth.permits(who, Right::Write, first, &[last, &b"\0"[..]].concat()).is_ok()
            }
        };
        // A user's own put is denied unless it may write the key.
        let mut attached = self.attached.get(&lease.0).into_iter().flatten();
        let is_own = |user: &String| !user.is_empty() && *user == who.user;
        !self.enables_auth
            && !self.users.contains(who.user.as_bytes())
            && !auth.roles_of(&who.user).iter().any(|role| self.roles.contains(role.as_bytes()))
            && attached.all(|(user, keys)| is_own(user) || writes_all(keys))
    }
}

/// If a field is repeated, the last one counts.
fn last(number: u32, request: &[u8]) -> &[u8] {
    fields(request).filter(|(field, _)| *field == number).last().map_or(&[], |(_, bytes)| bytes)
}

fn lease_of(mut put: &[u8]) -> Option<i64> {
    let mut lease = None;
    while !put.is_empty() {
        match decode_key(&mut put).ok()? {
            (PUT_LEASE, WireType::Varint) => lease = Some(decode_varint(&mut put).ok()? as i64),
            (field, wire_type) => {
                skip_field(wire_type, field, &mut put, DecodeContext::default()).ok()?
            }
        }
    }
    lease
}
