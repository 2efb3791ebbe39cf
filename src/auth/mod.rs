//! Authentication and authorization: users, roles, permissions on key ranges, and tokens.
//!
//! Everything except tokens is replicated state. Only [`Auth::apply`] changes it, one request at a time. The caller
//! collects the changes with [`Auth::take_records`] and persists them in the same transaction as the log entry. Tokens
//! are kept in memory: every member learns of a new token from the same entry and loses it on restart, as in etcd.
//!
//! Invariants
//! * The revision grows by one with each change of users, roles or permissions, and with disabling; it is the
//!   same on all members at the same applied index.
//! * Access is denied by default: while auth is enabled, an empty user, an unknown user or an old revision has no
//!   permissions.
//! * While enabled, user `root` exists and has role `root`.
//! * A request that fails changes nothing.
//!
//! This module does not store records, run password hashes ([`password`] describes jobs for another thread), or read
//! the clock: time is an argument.

pub mod access;
mod change;
mod der;
mod error;
mod go_sort;
mod grants;
pub mod jwt;
mod limits;
pub(crate) mod losses;
pub mod password;
mod permissions;
mod request;
mod rights;
mod size;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

pub use change::encode_hash;
pub use error::AuthError;
pub(crate) use grants::{Order, Shape};
pub use limits::NAME_BYTES_MAX;
pub use permissions::Right;
pub(crate) use permissions::is_valid;
pub use request::{Kind, Request};
use rights::{Rights, SharedRoles, Unions};
pub use tokens::{TOKEN_TTL_MS, Tokens};

use crate::proto::authpb;
use losses::Losses;
use permissions::{ALL_KEYS, Interval, Permissions, checked_end, difference};

/// The name of the root user and of the root role, which has all permissions.
pub const ROOT: &str = "root";

/// The auth revision before the first change.
const FIRST_REVISION: u64 = 1;

/// The user making a request, and the auth revision at which they were authenticated. The default is anonymous.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub revision: u64,
}

/// A change of the auth state that the caller must write to the store: a put of `key`, or a delete if `value` is
/// `None`. `Auth::load` reads these records back.
#[derive(Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
}

pub const ENABLED: &[u8] = b"enabled";
pub const REVISION: &[u8] = b"revision";
pub const USER: &[u8] = b"user/";
pub const ROLE: &[u8] = b"role/";

/// Error for a stored auth record that is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damaged;

struct User {
    stored: authpb::User,
    rights: Arc<Rights>,
    /// Whether the user had the root role when `rights` were computed.
    is_root: bool,
    /// The auth revision from which the user has existed. It is not stored.
    added: u64,
}

impl User {
    fn new(stored: authpb::User, added: u64) -> User {
        User { stored, rights: Arc::default(), is_root: false, added }
    }

    fn has_role(&self, role: &str) -> bool {
        self.stored.roles.iter().any(|name| name == role)
    }

    fn has_no_password(&self) -> bool {
        self.stored.options.is_some_and(|options| options.no_password)
    }
}

pub struct Auth {
    is_enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, authpb::Role>,
    /// The permissions of each role that are in effect.
    merged: BTreeMap<String, Permissions>,
    unions: Unions,
    pub tokens: Tokens,
    records: Vec<Record>,
    /// The users and permissions that changes have visited.
    visited: u64,
    /// The former state of the role whose permission the last entry has revoked for a grant. Its users keep their rights until
    /// the grant or another entry.
    replacing: Option<(String, authpb::Role)>,
    pub(crate) losses: Losses,
}

impl Default for Auth {
    fn default() -> Auth {
        Auth {
            is_enabled: false,
            revision: FIRST_REVISION,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            merged: BTreeMap::new(),
            unions: Unions::default(),
            tokens: Tokens::default(),
            records: Vec::new(),
            visited: 0,
            replacing: None,
            losses: Losses::default(),
        }
    }
}

impl Auth {
    /// Loads one stored record of the auth state: a user, a role, the auth revision, or the enabled flag. Call
    /// [`Auth::loaded`] after the last one.
    pub fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        if key == ENABLED {
            self.is_enabled = value == [1];
        } else if key == REVISION {
            self.revision = u64::from_be_bytes(value.try_into().map_err(|_| Damaged)?);
        } else if let Some(name) = key.strip_prefix(USER) {
            let stored = authpb::User::decode(value).map_err(|_| Damaged)?;
            self.users.insert(text(name)?, User::new(stored, 0));
        } else if let Some(name) = key.strip_prefix(ROLE) {
            let role = authpb::Role::decode(value).map_err(|_| Damaged)?;
            self.roles.insert(text(name)?, role);
        } else {
            return Err(Damaged);
        }
        Ok(())
    }

    pub fn loaded(&mut self) {
        self.tokens.set_enabled(self.is_enabled);
        // Permissions are computed only now, because a user may be loaded before their roles.
        for role in Vec::from_iter(self.roles.keys().cloned()) {
            self.merge_role(&role);
        }
        self.refresh(&Vec::from_iter(self.users.keys().cloned()), &Arc::default());
    }

    /// Moves the simple tokens from `former`, the auth state before a snapshot was installed, into this state. Drops
    /// the tokens of users who have since been deleted or changed their password.
    pub fn take_tokens(&mut self, former: Auth) {
        (self.tokens, self.losses) = (former.tokens, former.losses);
        // A snapshot skips the entries that would have dropped these tokens, so compare the two states instead.
        self.users.values_mut().for_each(|user| user.added = self.revision);
        let is_kept = |(name, then): &(&String, &Permissions)| {
            self.merged.get(*name).is_some_and(|now| now.readable() == then.readable())
        };
        let kept_roles = BTreeSet::from_iter(former.merged.iter().filter(is_kept).map(|it| it.0));
        for (name, then) in &former.users {
            let now = self.users.get_mut(name);
            let has_password =
                now.as_ref().is_some_and(|now| now.stored.password == then.stored.password);
            if !has_password {
                self.tokens.drop_user(name);
            }
            // Replacing a user takes two changes: a deletion and an addition. With authentication, a third must grant a role, or
            // the streams end anyway.
            // `root` cannot be deleted while authentication is enabled.
            let changes = 2 + u64::from(former.is_enabled && self.is_enabled);
            let is_same = has_password || self.revision < former.revision + changes || name == ROOT;
            let same = now.filter(|_| is_same);
            let keeps_rights = |now: &&mut User| {
                let roles = &then.stored.roles;
                now.is_root
                    || (!then.is_root
                        && now.stored.roles == *roles
                        && roles.iter().all(|it| kept_roles.contains(it)))
            };
            if former.is_enabled && self.is_enabled && !same.as_ref().is_some_and(keeps_rights) {
                let rights = same.as_ref().map(|it| it.rights.clone());
                self.losses.note(name, &ALL_KEYS, &rights.unwrap_or_default(), former.users.len());
            }
            if let Some(same) = same {
                same.added = then.added;
            }
        }
        if self.is_enabled && !former.is_enabled {
            self.note_enabled();
        }
        self.tokens.set_enabled(self.is_enabled);
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the records changed since the last call, for the caller to persist.
    pub fn take_records(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.records)
    }

    /// The steps that slow checks of permissions have taken so far. Each takes about 25 ns.
    pub(crate) fn check_steps(&self) -> usize {
        self.unions.steps()
    }

    pub(crate) fn visited(&self) -> u64 {
        self.visited
    }

    /// Returns the root identity, which the cluster uses for its internal requests. `None` while auth is disabled.
    pub fn root(&self) -> Option<Identity> {
        self.is_enabled.then(|| Identity { user: ROOT.to_owned(), revision: self.revision })
    }

    /// Checks that `who` has the root role. Always succeeds while auth is disabled.
    pub fn require_admin(&self, who: &Identity) -> Result<(), AuthError> {
        if !self.is_enabled {
            return Ok(());
        }
        if who.user.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        match self.users.get(&who.user) {
            None => Err(AuthError::UserNotFound),
            Some(user) if user.has_role(ROOT) => Ok(()),
            Some(_) => Err(AuthError::PermissionDenied),
        }
    }

    /// Checks that `who` has `right` on a key range. As in requests, an empty `range_end` means the single key, and
    /// `\0` means all keys from `key` on.
    pub fn permits(
        &self,
        who: &Identity,
        right: Right,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthError> {
        let Some(rights) = self.rights_of(who)? else { return Ok(()) };
        let is_permitted = rights.cover(&self.unions, right, key, checked_end(key, range_end));
        if is_permitted { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Whether `who` still exists, and is not a later user of its name.
    pub(crate) fn has_user(&self, who: &Identity) -> bool {
        self.users.get(&who.user).is_some_and(|it| it.added <= who.revision)
    }

    /// Whether `who` has lost the right to read a range after the first `since` losses, as far as that is unchecked.
    pub(crate) fn has_lost(
        &self,
        who: &Identity,
        since: u64,
        (key, range_end): (&[u8], &[u8]),
    ) -> bool {
        // Without authentication a deletion is no loss, but the rights of a later user of that name must not count.
        let is_replaced = || self.users.get(&who.user).is_some_and(|it| it.added > who.revision);
        let range = || {
            permissions::interval(Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end))
        };
        (self.losses.has_enabled(&who.user, since) && is_replaced())
            || self.losses.has_lost(&self.unions, &who.user, range, since)
    }

    fn note_enabled(&mut self) {
        self.visited += self.users.len() as u64;
        self.losses.note_enabled(|name| match self.users.get(name) {
            Some(user) => (!user.is_root).then(|| user.rights.clone()),
            None => Some(Arc::default()),
        });
    }

    /// Returns the end of the contiguous range starting at `key` on which `who` has `right`; `None` means unbounded.
    /// Fails if `who` lacks the right on `key` itself.
    pub fn permitted_until(
        &self,
        who: &Identity,
        right: Right,
        key: &[u8],
    ) -> Result<Option<&[u8]>, AuthError> {
        let Some(rights) = self.rights_of(who)? else { return Ok(None) };
        rights.permitted_until(right, key).ok_or(AuthError::PermissionDenied)
    }

    /// Like [`Auth::permitted_until`], but fast for any roles. Another role may continue the range.
    pub(crate) fn permitted_at_least_until(
        &self,
        who: &Identity,
        right: Right,
        key: &[u8],
    ) -> Result<Option<Bytes>, AuthError> {
        let Some(rights) = self.rights_of(who)? else { return Ok(None) };
        let end = rights.reach(&self.unions, right, (key, Some(key)), |it| {
            Some(it?.map(Bytes::copy_from_slice))
        });
        end.ok_or(AuthError::PermissionDenied)
    }

    /// Returns the sorted key ranges that `who` may read, or `None` for the root role and while auth is disabled.
    pub(crate) fn readable(&self, who: &Identity) -> Result<Option<Arc<[Interval]>>, AuthError> {
        Ok(self.rights_of(who)?.map(|it| it.union(&self.unions).readable().clone()))
    }

    /// Returns the rights of `who`, or `None` if everything is permitted (root role, or auth disabled).
    fn rights_of(&self, who: &Identity) -> Result<Option<&Rights>, AuthError> {
        if !self.is_enabled {
            return Ok(None);
        }
        // Revisions start at 1, so 0 means that the request had no credentials.
        if who.revision == 0 {
            return Err(AuthError::UserEmpty);
        }
        // Users or roles have changed since the credentials were checked. On this error clients authenticate again.
        if who.revision < self.revision {
            return Err(AuthError::OldRevision);
        }
        match self.users.get(&who.user) {
            Some(user) if user.is_root => Ok(None),
            Some(user) => Ok(Some(&user.rights)),
            None => Err(AuthError::PermissionDenied),
        }
    }

    /// Returns the user's password hash and the current auth revision, for checking a password.
    pub fn password_of(&self, name: &str) -> Result<(Bytes, u64), AuthError> {
        if !self.is_enabled {
            return Err(AuthError::NotEnabled);
        }
        match self.users.get(name) {
            // The same error as for a wrong password, as in etcd.
            None => Err(AuthError::Failed),
            Some(user) if user.has_no_password() => Err(AuthError::NoPasswordUser),
            Some(user) => Ok((user.stored.password.clone(), self.revision)),
        }
    }

    /// A checksum of the user's stored password. The salt makes it change whenever the password is set.
    pub(crate) fn password_checksum(&self, user: &str) -> Option<u32> {
        self.users.get(user).map(|user| crc32c::crc32c(&user.stored.password))
    }

    pub(crate) fn roles_of(&self, user: &str) -> &[String] {
        self.users.get(user).map_or(&[], |user| &user.stored.roles)
    }

    fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.has_role(role))
    }

    /// Merges the permissions of a role after its change or deletion. Returns the ranges that it may no longer read.
    fn merge_role(&mut self, name: &str) -> Arc<[Interval]> {
        let before = self.merged.remove(name).unwrap_or_default();
        let Some(role) = self.roles.get(name) else { return before.readable().clone() };
        let now = Permissions::of(role.key_permission.iter());
        self.visited += role.key_permission.len() as u64;
        let lost = difference(before.readable(), now.readable(), usize::MAX);
        self.merged.insert(name.to_owned(), now);
        lost.expect("there is no limit").into()
    }

    /// Gives users the current permissions of their roles. One of these roles has lost the right to read `doubted`.
    fn refresh(&mut self, names: &[impl AsRef<str>], doubted: &Arc<[Interval]>) {
        // Users with the same roles also share a union of them.
        let mut known = BTreeMap::<Vec<String>, Arc<Rights>>::new();
        let mut shared = SharedRoles::new();
        for name in names.iter().map(AsRef::as_ref) {
            let Some(user) = self.users.get_mut(name) else { continue };
            // The root role can be granted without a record, so a role may be missing.
            let roles = user.stored.roles.iter().filter_map(|role| self.merged.get(role));
            let new =
                || Arc::new(Rights::from_iter(roles.cloned()).sharing(&user.rights, &mut shared));
            user.rights = known.entry(user.stored.roles.clone()).or_insert_with(new).clone();
            self.visited += user.stored.roles.len() as u64;
            let doubted = if user.is_root { &*ALL_KEYS } else { doubted };
            user.is_root = user.has_role(ROOT);
            if self.is_enabled && !user.is_root {
                self.losses.note(name, doubted, &user.rights, names.len());
            }
        }
    }
}

fn text(name: &[u8]) -> Result<String, Damaged> {
    String::from_utf8(name.to_vec()).map_err(|_| Damaged)
}

#[cfg(test)]
mod tests;
