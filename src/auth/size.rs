//! The sizes of users and roles, which each member keeps in memory.

use prost::Message;

use super::permissions::{ALLOCATION_BYTES, Interval};
use super::{Auth, Request};
use crate::proto::authpb::Permission;

/// The memory of a user or a role without its content, and that of a role's name within a user.
const RECORD_BYTES: usize = 256;
const NAME_BYTES: usize = 48;

impl Auth {
    /// Estimates the memory of all users and roles. This visits each of them.
    pub(crate) fn memory_bytes(&self) -> usize {
        let roles = self.roles.iter().map(|(name, role)| {
            name.len()
                + role.encoded_len()
                + role.key_permission.capacity() * size_of::<Permission>()
        });
        let users = self.users.iter().map(|(name, user)| {
            let names = user.stored.roles.len() * NAME_BYTES;
            name.len() + user.stored.encoded_len() + names + user.permissions.shared_bytes()
        });
        roles.chain(users).map(|bytes| RECORD_BYTES + bytes).sum()
    }

    /// The most memory that `request` adds, if it grants a permission on a new range. Each user of the role may get a copy.
    pub(crate) fn added_bytes(&self, request: &Request) -> Option<usize> {
        let Request::RoleGrantPermission(grant) = request else { return None };
        let given = grant.perm.as_ref().filter(|it| !self.lists_range(&grant.name, it))?;
        let copy = if given.range_end.is_empty() { given.key.len() + ALLOCATION_BYTES } else { 0 };
        Some(self.count_holders(&grant.name) * (copy + 2 * size_of::<Interval>()))
    }

    /// The bytes that applying `request` encodes, and the most users and permissions that it visits.
    pub(crate) fn work(&self, request: &Request) -> (usize, usize) {
        let of_role = |name: &str, is_changed: bool| {
            let Some(role) = self.roles.get(name) else { return (0, 0) };
            let visits = || self.users.len() + self.count_holders(name) * role.key_permission.len();
            (role.encoded_len(), if is_changed { visits() } else { 0 })
        };
        match request {
            Request::RoleGet(get) => of_role(&get.role, false),
            Request::RoleGrantPermission(grant) => of_role(&grant.name, true),
            Request::RoleRevokePermission(revoke) => of_role(&revoke.role, true),
            Request::RoleDelete(delete) => of_role(&delete.role, true),
            Request::RoleList(_) => (self.roles.keys().map(String::len).sum(), self.roles.len()),
            Request::UserList(_) => (self.users.keys().map(String::len).sum(), self.users.len()),
            Request::UserGet(get) => {
                (self.users.get(&get.name).map_or(0, |it| it.stored.encoded_len()), 0)
            }
            _ => (0, 0),
        }
    }

    fn count_holders(&self, role: &str) -> usize {
        self.users.values().filter(|it| it.has_role(role)).count()
    }
}
