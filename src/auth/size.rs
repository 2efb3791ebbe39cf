//! The sizes of users and roles, which each member keeps in memory.

use prost::Message;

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

    /// The size of the role that applying `request` encodes as a whole.
    pub(crate) fn encoded_bytes(&self, request: &Request) -> usize {
        let role = match request {
            Request::RoleGet(get) => &get.role,
            Request::RoleGrantPermission(grant) => &grant.name,
            Request::RoleRevokePermission(revoke) => &revoke.role,
            _ => return 0,
        };
        self.roles.get(role).map_or(0, Message::encoded_len)
    }
}
