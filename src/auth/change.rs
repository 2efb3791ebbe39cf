//! Applies auth requests to users, roles and permissions.

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::limits::RECORD_BYTES_MAX;
use super::password;
use super::permissions::ALL_KEYS;
use super::{
    Auth, AuthError, ENABLED, Identity, NAME_BYTES_MAX, Order, REVISION, ROLE, ROOT, Record,
    Request, USER, User,
};
use crate::proto::authpb;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::*;

/// Base64 that ignores trailing bits, like Go's decoder.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

impl Auth {
    /// Checks that the user `who` may make an auth request, such as adding a user. [`Auth::apply`] does not check
    /// permissions itself.
    pub fn admit(&self, who: &Identity, request: &Request) -> Result<(), AuthError> {
        match request {
            Request::Enable(_)
            | Request::Disable(_)
            | Request::UserAdd(_)
            | Request::UserDelete(_)
            | Request::UserChangePassword(_)
            | Request::UserGrantRole(_)
            | Request::UserRevokeRole(_)
            | Request::RoleAdd(_)
            | Request::RoleGrantPermission(_)
            | Request::RoleRevokePermission(_)
            | Request::RoleDelete(_)
            | Request::UserList(_)
            | Request::RoleList(_) => self.require_admin(who),
            // As in etcd, users without the root role may still read their own record and their own roles.
            Request::UserGet(request) => match self.require_admin(who) {
                Err(_) if request.name == who.user => Ok(()),
                result => result,
            },
            Request::RoleGet(request) => match self.require_admin(who) {
                Err(_) if self.has_role(&who.user, &request.role) => Ok(()),
                result => result,
            },
            // A client that authenticates has no token yet, and the status reveals nothing secret.
            Request::Authenticate(_) | Request::Status(_) => Ok(()),
        }
    }

    /// Applies the request from the log entry at `index`. Returns the encoded response without its header.
    pub fn apply(
        &mut self,
        request: &Request,
        index: u64,
        now_ms: u64,
    ) -> Result<Vec<u8>, AuthError> {
        match request {
            Request::Enable(_) => self.enable()?,
            Request::Disable(_) => self.disable(),
            Request::Authenticate(request) => return self.authenticate(request, index, now_ms),
            Request::Status(_) => {
                let (enabled, auth_revision) = (self.is_enabled, self.revision);
                let response = AuthStatusResponse { header: None, enabled, auth_revision };
                return Ok(response.encode_to_vec());
            }
            Request::UserAdd(request) => self.add_user(request, index)?,
            Request::UserDelete(request) => self.delete_user(request)?,
            Request::UserGet(request) => {
                let user = self.users.get(&request.name).ok_or(AuthError::UserNotFound)?;
                let roles = user.stored.roles.clone();
                return Ok(AuthUserGetResponse { header: None, roles }.encode_to_vec());
            }
            Request::UserChangePassword(request) => self.change_password(request, index)?,
            Request::UserGrantRole(request) => self.grant_role(request)?,
            Request::UserRevokeRole(request) => self.revoke_role(request)?,
            Request::UserList(_) => {
                let users = self.users.keys().cloned().collect();
                return Ok(AuthUserListResponse { header: None, users }.encode_to_vec());
            }
            Request::RoleList(_) => {
                let roles = self.roles.keys().cloned().collect();
                return Ok(AuthRoleListResponse { header: None, roles }.encode_to_vec());
            }
            Request::RoleAdd(request) => self.add_role(request)?,
            Request::RoleDelete(request) => self.delete_role(request)?,
            Request::RoleGet(request) => return self.role(request),
            Request::RoleGrantPermission(request) => {
                self.grant_permission(request, Order::Stable)?
            }
            Request::RoleRevokePermission(request) => self.revoke_permission(request)?,
        }
        Ok(Vec::new())
    }

    fn enable(&mut self) -> Result<(), AuthError> {
        if self.is_enabled {
            tracing::info!("authentication is already enabled; ignored auth enable request");
            return Ok(());
        }
        // Without an administrator, nobody could manage users or disable auth again.
        let root = self.users.get(ROOT).ok_or(AuthError::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(AuthError::RootRoleNotExist);
        }
        // Unlike `disable`, this leaves the auth revision unchanged, as in etcd.
        self.set_enabled(true);
        self.note_enabled();
        tracing::info!("enabled authentication");
        Ok(())
    }

    fn disable(&mut self) {
        if !self.is_enabled {
            return;
        }
        self.set_enabled(false);
        self.commit();
        tracing::info!("disabled authentication");
    }

    fn set_enabled(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
        self.tokens.set_enabled(is_enabled);
        let value = Some(vec![u8::from(is_enabled)]);
        self.records.push(Record { key: ENABLED.to_vec(), value });
    }

    fn authenticate(
        &mut self,
        request: &InternalAuthenticateRequest,
        index: u64,
        now_ms: u64,
    ) -> Result<Vec<u8>, AuthError> {
        // The proposing member has already checked the password, so the entry does not contain it. The user is looked
        // up again, because an earlier entry may have deleted it or disabled auth since.
        match self.password_of(&request.name) {
            Ok(_) => {}
            Err(AuthError::NoPasswordUser) => return Err(AuthError::Failed),
            Err(error) => return Err(error),
        }
        if request.simple_token.is_empty() {
            // JWTs are signed by the member that received the request.
            return Ok(Vec::new());
        }
        // The index tells a member that does not know the token yet which entry to wait for.
        let token = format!("{}.{index}", request.simple_token);
        self.tokens.assign(&request.name, &token, now_ms);
        let token = match self.tokens.names_index_before {
            true => format!("{}.{}", request.simple_token, index.saturating_sub(1)),
            false => token,
        };
        Ok(AuthenticateResponse { header: None, token }.encode_to_vec())
    }

    fn add_user(&mut self, request: &AuthUserAddRequest, index: u64) -> Result<(), AuthError> {
        if request.name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(AuthError::UserExists);
        }
        check_name(&request.name)?;
        let options = request.options.unwrap_or_default();
        let password = match options.no_password {
            true => Bytes::new(),
            false => password_hash_of_entry(
                &request.name,
                &request.password,
                &request.hashed_password,
                index,
            )?,
        };
        let name = request.name.clone();
        let stored = authpb::User {
            name: name.clone().into(),
            password,
            roles: Vec::new(),
            options: Some(options),
        };
        self.users.insert(name.clone(), User::new(stored, self.revision + 1));
        self.save_user(&name);
        self.commit();
        tracing::info!(user_name = name, "added a user");
        Ok(())
    }

    fn delete_user(&mut self, request: &AuthUserDeleteRequest) -> Result<(), AuthError> {
        if self.is_enabled && request.name == ROOT {
            tracing::error!(user_name = request.name, "cannot delete 'root' user");
            return Err(AuthError::InvalidManagement);
        }
        self.users.remove(&request.name).ok_or(AuthError::UserNotFound)?;
        if self.is_enabled {
            self.losses.note(&request.name, &ALL_KEYS, &Default::default(), 1);
        }
        let key = [USER, request.name.as_bytes()].concat();
        self.records.push(Record { key, value: None });
        // Otherwise the tokens would be valid for a later user of the same name.
        self.tokens.drop_user(&request.name);
        self.commit();
        tracing::info!(user_name = request.name, "deleted a user");
        Ok(())
    }

    fn change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
        index: u64,
    ) -> Result<(), AuthError> {
        let user = self.users.get_mut(&request.name).ok_or(AuthError::UserNotFound)?;
        user.stored.password = match user.has_no_password() {
            true => Bytes::new(),
            false => password_hash_of_entry(
                &request.name,
                &request.password,
                &request.hashed_password,
                index,
            )?,
        };
        self.save_user(&request.name);
        // Simple tokens obtained with the old password must stop working.
        self.tokens.drop_user(&request.name);
        self.commit();
        tracing::info!(user_name = request.name, "changed a password of a user");
        Ok(())
    }

    fn grant_role(&mut self, request: &AuthUserGrantRoleRequest) -> Result<(), AuthError> {
        let user = self.users.get_mut(&request.user).ok_or(AuthError::UserNotFound)?;
        // The root role is built in, so it can be granted without having been added.
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(AuthError::RoleNotFound);
        }
        if user.has_role(&request.role) {
            tracing::warn!(
                user_name = request.user,
                duplicate_role_name = request.role,
                "ignored grant role request to a user"
            );
            return Ok(());
        }
        user.stored.roles.push(request.role.clone());
        // etcd stores and lists a user's roles in sorted order.
        user.stored.roles.sort_unstable();
        self.save_user(&request.user);
        self.commit();
        tracing::info!(
            user_name = request.user,
            added_role_name = request.role,
            "granted a role to a user"
        );
        Ok(())
    }

    fn revoke_role(&mut self, request: &AuthUserRevokeRoleRequest) -> Result<(), AuthError> {
        let (name, role) = (&request.name, &request.role);
        if self.is_enabled && name == ROOT && role == ROOT {
            tracing::error!("'root' user cannot revoke 'root' role");
            return Err(AuthError::InvalidManagement);
        }
        let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
        if !user.has_role(role) {
            return Err(AuthError::RoleNotGranted);
        }
        user.stored.roles.retain(|granted| granted != role);
        let lost = self.merged.get(role).cloned().unwrap_or_default();
        self.refresh(&[name], lost.readable());
        self.record_user(name);
        self.commit();
        tracing::info!(user_name = name, revoked_role_name = role, "revoked a role from a user");
        Ok(())
    }

    fn role(&self, request: &AuthRoleGetRequest) -> Result<Vec<u8>, AuthError> {
        let role = self.roles.get(&request.role).ok_or(AuthError::RoleNotFound)?;
        let everything = || authpb::Permission {
            perm_type: Type::Readwrite as i32,
            key: Bytes::new(),
            range_end: Bytes::from_static(b"\0"),
        };
        // Permission checks ignore the root role's grants, so report what it can really do, as etcd does.
        let perm = match request.role.as_str() {
            ROOT => vec![everything()],
            _ => role.key_permission.clone(),
        };
        Ok(AuthRoleGetResponse { header: None, perm }.encode_to_vec())
    }

    fn add_role(&mut self, request: &AuthRoleAddRequest) -> Result<(), AuthError> {
        if request.name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(&request.name) {
            return Err(AuthError::RoleExists);
        }
        check_name(&request.name)?;
        let name = request.name.clone();
        let role = authpb::Role { name: name.clone().into(), key_permission: Vec::new() };
        self.roles.insert(name.clone(), role);
        self.save_role(&name);
        self.refresh_holders(&name);
        self.commit();
        tracing::info!(role_name = name, "created a role");
        Ok(())
    }

    fn delete_role(&mut self, request: &AuthRoleDeleteRequest) -> Result<(), AuthError> {
        let name = &request.role;
        if self.is_enabled && name == ROOT {
            tracing::error!(role_name = name, "cannot delete 'root' role");
            return Err(AuthError::InvalidManagement);
        }
        self.roles.remove(name).ok_or(AuthError::RoleNotFound)?;
        let key = [ROLE, name.as_bytes()].concat();
        self.records.push(Record { key, value: None });
        // Otherwise a later role of the same name would give its permissions to these users.
        let holders = self.holders(name);
        for user in &holders {
            if let Some(user) = self.users.get_mut(user) {
                user.stored.roles.retain(|granted| granted != name);
            }
            self.record_user(user);
        }
        let lost = self.merge_role(name);
        self.refresh(&holders, &lost);
        self.commit();
        tracing::info!(role_name = name, "deleted a role");
        Ok(())
    }

    /// Whether a request would make a role or a user too large. `replaces`: whether a revocation precedes a grant if needed.
    pub(crate) fn would_be_too_large(&self, request: &Request, replaces: bool) -> bool {
        match request {
            Request::RoleGrantPermission(grant) => {
                grant.perm.as_ref().is_some_and(|it| self.would_outgrow(&grant.name, it, replaces))
            }
            Request::UserGrantRole(grant) => {
                let user = self.users.get(&grant.user).filter(|user| !user.has_role(&grant.role));
                user.is_some_and(|it| it.stored.encoded_len() + grant.role.len() > RECORD_BYTES_MAX)
            }
            _ => false,
        }
    }

    /// Returns the names of the users who have `role`.
    fn holders(&mut self, role: &str) -> Vec<String> {
        self.visited += self.users.len() as u64;
        let holders = self.users.iter().filter(|(_, user)| user.has_role(role));
        holders.map(|(name, _)| name.clone()).collect()
    }

    fn save_user(&mut self, name: &str) {
        self.refresh(&[name], &Default::default());
        self.record_user(name);
    }

    fn record_user(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else { return };
        let key = [USER, name.as_bytes()].concat();
        self.records.push(Record { key, value: Some(user.stored.encode_to_vec()) });
    }

    pub(super) fn save_role(&mut self, name: &str) {
        let Some(role) = self.roles.get(name) else { return };
        let key = [ROLE, name.as_bytes()].concat();
        self.records.push(Record { key, value: Some(role.encode_to_vec()) });
    }

    /// Puts a change of `role` into effect for all its users.
    pub(super) fn refresh_holders(&mut self, role: &str) {
        let (holders, lost) = (self.holders(role), self.merge_role(role));
        self.refresh(&holders, &lost);
    }

    /// Completes a change to users, roles or auth settings: increments the auth revision, and queues the new revision
    /// to be persisted.
    pub(super) fn commit(&mut self) {
        self.revision += 1;
        let value = Some(self.revision.to_be_bytes().to_vec());
        self.records.push(Record { key: REVISION.to_vec(), value });
    }
}

fn check_name(name: &str) -> Result<(), AuthError> {
    if name.len() > NAME_BYTES_MAX { Err(AuthError::NameTooLong) } else { Ok(()) }
}

/// Returns the password hash to store for the entry at `index`. Entries from etcd 3.4 and older contain the plain
/// password, which is hashed here.
fn password_hash_of_entry(
    user: &str,
    plain: &str,
    encoded: &str,
    index: u64,
) -> Result<Bytes, AuthError> {
    if plain.is_empty() || !encoded.is_empty() {
        return hashed(encoded);
    }
    // All members must store the same hash, so the salt comes from the entry.
    let digest = Sha256::new().chain_update(index.to_be_bytes()).chain_update(user).finalize();
    let salt = digest.first_chunk().expect("32 bytes are more than 16");
    Ok(password::hash(plain, password::COST_DEFAULT, *salt).into())
}

/// Decodes the base64 password hash that the proposing member computed. Line breaks are ignored, as in Go.
fn hashed(text: &str) -> Result<Bytes, AuthError> {
    let text: String = text.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
    BASE64.decode(text).map(Bytes::from).map_err(|_| AuthError::NoPasswordUser)
}

/// Encodes a password hash for the `hashed_password` field of a request.
pub fn encode_hash(hash: &str) -> String {
    BASE64.encode(hash)
}
