//! Grants and revokes the permissions of a role, as etcd does.
//!
//! etcd compares a grant only with the first permission that has its start key, so it can list a range twice and keep the
//! former rights. A leader prevents that with a revocation directly before the grant (`node::requests::grants`).

use bytes::Bytes;
use prost::Message;

use super::limits::RECORD_BYTES_MAX;
use super::permissions::is_valid;
use super::{Auth, AuthError, go_sort};
use crate::proto::authpb::Permission;
use crate::proto::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest};

/// The order in which a grant leaves the permissions that begin at the same key.
#[derive(Clone, Copy)]
pub(crate) enum Order {
    /// That of their grants, as in all earlier releases.
    Stable,
    Etcd,
}

/// The worst-case number of a role's permissions, and whether their start keys repeat.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    len: usize,
    /// Whether two of them may begin at the same key.
    shares_key: bool,
}

impl Shape {
    pub fn after(self, grants: usize, shares_key: bool) -> Shape {
        Shape { len: self.len + grants, shares_key: self.shares_key || shares_key }
    }

    /// Whether the [`Order`] may matter for the grant that has led to this shape.
    pub fn depends_on_order(self) -> bool {
        self.shares_key && self.len >= *go_sort::UNSTABLE.start()
    }
}

impl Auth {
    pub(crate) fn grant_permission(
        &mut self,
        request: &AuthRoleGrantPermissionRequest,
        order: Order,
    ) -> Result<(), AuthError> {
        let given = request.perm.as_ref().ok_or(AuthError::PermissionNotGiven)?;
        if !is_valid(&given.key, &given.range_end) {
            return Err(AuthError::InvalidManagement);
        }
        let role = self.roles.get_mut(&request.name).ok_or(AuthError::RoleNotFound)?;
        let granted = &mut role.key_permission;
        let at = granted.partition_point(|permission| permission.key < given.key);
        match granted.get_mut(at) {
            Some(same) if same.key == given.key && same.range_end == given.range_end => {
                same.perm_type = given.perm_type;
            }
            _ => {
                // A slice would keep the whole message with the entry alive.
                let [key, range_end] =
                    [&given.key, &given.range_end].map(|it| Bytes::copy_from_slice(it));
                granted.push(Permission { key, range_end, ..*given });
                match order {
                    Order::Stable => granted.sort_by(|one, other| one.key.cmp(&other.key)),
                    Order::Etcd => go_sort::sort(granted, |it| it.key.clone()),
                }
            }
        }
        let mut same_key = with_key(granted, &given.key).iter();
        if same_key.any(|it| it.range_end == given.range_end && it.perm_type != given.perm_type) {
            tracing::warn!(
                role_name = request.name,
                "with a leader of etcd or of an earlier release, this grant has also kept the former \
                 permission on its range; revoke the permission, and grant it again"
            );
        }
        self.save_role(&request.name);
        self.refresh_holders(&request.name);
        self.commit();
        tracing::info!(role_name = request.name, "granted/updated a permission to a role");
        Ok(())
    }

    pub(super) fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), AuthError> {
        self.remove_permission(request)?;
        self.refresh_holders(&request.role);
        self.commit();
        tracing::info!(role_name = request.role, "revoked a permission on range");
        Ok(())
    }

    /// Applies the revocation that precedes a grant. It takes effect at [`Auth::end_replacement`], so that no read or watch
    /// fails between the two entries.
    pub(crate) fn begin_replacement(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), AuthError> {
        let former = self.roles.get(&request.role).cloned().unwrap_or_default();
        self.remove_permission(request)?;
        self.commit();
        self.replacing = Some((request.role.clone(), former));
        Ok(())
    }

    /// Must follow the grant, and precede any other request in the log. A change of the leader may have dropped the grant.
    #[inline]
    pub(crate) fn end_replacement(&mut self) {
        if let Some((role, _)) = self.replacing.take() {
            self.refresh_holders(&role);
        }
    }

    /// The auth revision of the permissions that are in effect.
    pub(crate) fn effective_revision(&self) -> u64 {
        self.revision - u64::from(self.is_replacing())
    }

    #[inline]
    pub(crate) fn is_replacing(&self) -> bool {
        self.replacing.is_some()
    }

    /// The name and the record of a role whose stored record lacks a permission that is still in effect.
    pub(crate) fn replaced_role(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        self.replacing.as_ref().map(|(name, role)| (name.clone().into(), role.encode_to_vec()))
    }

    fn remove_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), AuthError> {
        let role = self.roles.get_mut(&request.role).ok_or(AuthError::RoleNotFound)?;
        let before = role.key_permission.len();
        role.key_permission.retain(|permission| {
            permission.key != request.key || permission.range_end != request.range_end
        });
        if role.key_permission.len() == before {
            return Err(AuthError::PermissionNotGranted);
        }
        self.save_role(&request.role);
        Ok(())
    }

    /// Whether a grant of `given` alone could list its range twice in `role`. `may_grow`: whether grants for other keys precede it.
    pub(crate) fn may_list_twice(&self, role: &str, given: &Permission, may_grow: bool) -> bool {
        let granted = self.permissions_in(role);
        let same_key = with_key(granted, &given.key);
        // In a large role, any grant can put another one first.
        let keeps_order = !may_grow && granted.len() < *go_sort::UNSTABLE.start();
        let skipped = usize::from(same_key.len() == 1 || keeps_order);
        same_key.iter().skip(skipped).any(|it| it.range_end == given.range_end)
    }

    pub(crate) fn shape_of(&self, role: &str) -> Shape {
        let granted = self.permissions_in(role);
        let shares_key = granted.windows(2).any(|pair| pair[0].key == pair[1].key);
        Shape { len: granted.len(), shares_key }
    }

    /// Whether `role` has another range with the start key of `given`.
    pub(crate) fn shares_key(&self, role: &str, given: &Permission) -> bool {
        with_key(self.permissions_in(role), &given.key)
            .iter()
            .any(|it| it.range_end != given.range_end)
    }

    /// Whether a grant of `given` would change a permission of `role`, and add none.
    pub(crate) fn is_first(&self, role: &str, given: &Permission) -> bool {
        let first = with_key(self.permissions_in(role), &given.key).first();
        first.is_some_and(|it| it.range_end == given.range_end)
    }

    /// Whether each [`Order`] leaves `role` with the same list after a grant of `given`, and its revocation if that is needed.
    pub(crate) fn has_one_order_after(&self, role: &str, given: &Permission) -> bool {
        let granted = self.permissions_in(role);
        let only_changes_type =
            self.is_first(role, given) && !self.may_list_twice(role, given, false);
        let is_other =
            |it: &&Permission| (&it.key, &it.range_end) != (&given.key, &given.range_end);
        let mut stable = Vec::from_iter(granted.iter().filter(is_other).chain([given]));
        if only_changes_type || !go_sort::UNSTABLE.contains(&stable.len()) {
            return true;
        }
        let mut as_etcd = stable.clone();
        go_sort::sort(&mut as_etcd, |it| it.key.clone());
        stable.sort_by_key(|it| &it.key);
        stable == as_etcd
    }

    /// Whether a grant leaves `role` too long for the [`Order`] to matter, after that many `revocations` and one of its own.
    pub(crate) fn is_sorted_stably_after(&self, role: &str, revocations: usize) -> bool {
        let start_keys =
            self.permissions_in(role).chunk_by(|one, other| one.key == other.key).count();
        start_keys > go_sort::UNSTABLE.end() + revocations
    }

    pub(super) fn lists_range(&self, role: &str, given: &Permission) -> bool {
        with_key(self.permissions_in(role), &given.key)
            .iter()
            .any(|it| it.range_end == given.range_end)
    }

    fn permissions_in(&self, role: &str) -> &[Permission] {
        self.roles.get(role).map_or(&[], |role| &role.key_permission)
    }

    /// Whether a grant of `given` would make `role` too large. `replaces`: whether a revocation precedes it if needed.
    pub(crate) fn would_outgrow(&self, role: &str, given: &Permission, replaces: bool) -> bool {
        let Some(role) = self.roles.get(role) else { return false };
        let same_key = with_key(&role.key_permission, &given.key).iter();
        let mut compared = same_key.take(if replaces { usize::MAX } else { 1 });
        !compared.any(|it| it.range_end == given.range_end)
            && role.encoded_len() + given.encoded_len() > RECORD_BYTES_MAX
    }
}

/// The permissions that begin at `key`, among the `sorted` ones of a role.
fn with_key<'a>(sorted: &'a [Permission], key: &[u8]) -> &'a [Permission] {
    let rest = &sorted[sorted.partition_point(|it| it.key < key)..];
    &rest[..rest.partition_point(|it| it.key == key)]
}
