//! The reference model of users, roles and permissions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ringd::auth::{Identity, Request};
use ringd::proto::authpb::permission::Type;

#[derive(Clone)]
pub struct User {
    roles: BTreeSet<String>,
}

#[derive(Clone, Default)]
pub struct Users {
    pub is_enabled: bool,
    /// The number of changes.
    changes: u64,
    pub users: BTreeMap<String, User>,
    /// A role has one type of permission for each key and range end: the last one that was granted.
    roles: BTreeMap<String, BTreeMap<(Bytes, Bytes), Type>>,
}

impl Users {
    /// Applies the request of an administrator.
    pub fn apply(&mut self, request: &Request) {
        let has_changed = match request {
            Request::Enable(_) => {
                self.is_enabled |=
                    self.users.get("root").is_some_and(|it| it.roles.contains("root"));
                false
            }
            Request::UserAdd(add) if !self.users.contains_key(&add.name) => {
                let user = User { roles: BTreeSet::new() };
                self.users.insert(add.name.clone(), user).is_none()
            }
            Request::RoleAdd(add) if !self.roles.contains_key(&add.name) => {
                self.roles.insert(add.name.clone(), BTreeMap::new()).is_none()
            }
            Request::UserAdd(_) | Request::RoleAdd(_) => false,
            Request::UserDelete(delete) => self.users.remove(&delete.name).is_some(),
            Request::UserGrantRole(grant) => {
                let user = self.users.get_mut(&grant.user);
                self.roles.contains_key(&grant.role)
                    && user.is_some_and(|it| it.roles.insert(grant.role.clone()))
            }
            Request::UserRevokeRole(revoke) => {
                self.users.get_mut(&revoke.name).is_some_and(|it| it.roles.remove(&revoke.role))
            }
            Request::RoleGrantPermission(grant) => {
                let perm = grant.perm.clone().expect("a permission");
                let (kind, role) = (perm.perm_type(), self.roles.get_mut(&grant.name));
                role.map(|it| it.insert((perm.key, perm.range_end), kind)).is_some()
            }
            Request::RoleRevokePermission(revoke) => {
                let range = (revoke.key.clone(), revoke.range_end.clone());
                self.roles.get_mut(&revoke.role).is_some_and(|it| it.remove(&range).is_some())
            }
            other => panic!("no client of this simulator sends {other:?}"),
        };
        self.changes += u64::from(has_changed);
    }

    /// Whether `user` has the permission `kind` on `key`.
    pub fn permits(&self, user: &str, kind: Type, key: &[u8]) -> bool {
        let gives = |role: &String| {
            let mut granted = self.roles[role].iter();
            role == "root"
                || granted.any(|((start, end), given)| {
                    [kind, Type::Readwrite].contains(given)
                        && crate::model::in_interval(key, start, end)
                })
        };
        !self.is_enabled || self.users.get(user).is_some_and(|user| user.roles.iter().any(gives))
    }

    /// Whether an entry of `who` is from before the last change, which may have ended its login.
    pub fn is_outdated(&self, who: &Identity) -> bool {
        self.is_enabled && who.revision <= self.changes
    }
}
