//! The sizes of users and roles, which each member keeps in memory.

use prost::Message;

use super::{Auth, Request};

/// The memory of a user or a role without its content, of each role of a user, and of each permission with its intervals.
const RECORD_BYTES: usize = 256;
const HOLDING_BYTES: usize = 96;
const PERMISSION_BYTES: usize = 320;

impl Auth {
    /// Estimates the memory of all users and roles. This visits each of them.
    pub(crate) fn memory_bytes(&self) -> usize {
        // Each record repeats its name, and the interval of a single key repeats that key.
        let roles = self
            .roles
            .values()
            .map(|it| 2 * it.encoded_len() + it.key_permission.len() * PERMISSION_BYTES);
        let users = self
            .users
            .values()
            .map(|it| 2 * it.stored.encoded_len() + it.stored.roles.len() * HOLDING_BYTES);
        roles.chain(users).map(|bytes| RECORD_BYTES + bytes).sum()
    }

    /// Whether `request` grants a permission on a range that its role does not list yet.
    pub(crate) fn adds_range(&self, request: &Request) -> bool {
        match request {
            Request::RoleGrantPermission(grant) => {
                grant.perm.as_ref().is_some_and(|it| !self.lists_range(&grant.name, it))
            }
            _ => false,
        }
    }

    /// The bytes that applying `request` encodes, and the most users and permissions that it visits.
    pub(crate) fn work(&self, request: &Request) -> (usize, usize) {
        let of_role = |name: &str, is_changed: bool| {
            let Some(role) = self.roles.get(name) else { return (0, 0) };
            let holdings =
                || self.users.values().map(|it| 1 + it.stored.roles.len()).sum::<usize>();
            let visits = || holdings() + role.key_permission.len();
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
}
