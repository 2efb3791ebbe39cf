//! Authentication and authorization: identifies the caller, and defines the permission that each RPC requires.
//!
//! While auth is disabled, the checks cost one branch. Otherwise [`Core::authorize`] applies the method's [`Rule`].
//! Permissions on keys are checked later, where the keys are known: in the read, when the entry is applied, or for each
//! message of a stream. [`rule`] has no default case, so a method without a rule does not compile.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::encode::decode;
use super::error::{self, RpcError};
use super::method::Method;
use super::services::cluster;
use super::traffic::client::Client;
use super::transport::connection::{Call, Caller, ConnId, Connection, Connections, StreamKey};
use super::{Core, Server, limits};
use crate::apply::ApplyError;
use crate::auth::access::{self, Need, Visit};
use crate::auth::jwt::Jwt;
use crate::auth::{self, AuthError, Identity, Request};
use crate::h2::StreamId;
use crate::node::RemoteUser;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, MemberAddRequest, RangeRequest, TxnRequest};

/// The permission that an RPC requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Anybody may call the RPC, because clients need it before login, or because it reveals nothing.
    Anybody,
    /// Any authenticated user may call the RPC.
    User,
    /// The caller must have the root role.
    Admin,
    /// Any user may list alarms. Changing them requires the root role.
    Alarm,
    /// The caller needs read permission on the requested keys. It is checked when the keys are read.
    Read,
    /// The RPC becomes a Raft log entry, and permissions are checked when that entry is applied
    /// ([`crate::auth::access`], [`crate::auth::Auth::admit`]).
    Entry,
    /// The caller must be authenticated before the request is proposed to Raft. Further permissions are checked when
    /// its log entry is applied.
    UserAndEntry,
    /// Permissions are checked separately for each request message of the stream.
    EachMessage,
}

pub fn rule(method: Method) -> Rule {
    match method {
        Method::Range | Method::RangeStream | Method::LeaseLeases => Rule::Read,
        // A read-only Txn is checked like a Range.
        Method::Put | Method::DeleteRange | Method::Txn => Rule::Entry,
        Method::Watch | Method::LeaseKeepAlive => Rule::EachMessage,
        Method::LeaseGrant | Method::LeaseRevoke => Rule::UserAndEntry,
        // If LeaseTimeToLive lists keys, read permission on them is checked later.
        Method::LeaseTimeToLive | Method::MemberList | Method::Status => Rule::User,
        Method::Compact
        | Method::MemberAdd
        | Method::MemberRemove
        | Method::MemberUpdate
        | Method::MemberPromote
        | Method::Hash
        | Method::HashKv
        | Method::Defragment
        | Method::Snapshot
        | Method::Downgrade
        | Method::ReplaceStore
        | Method::MoveLeader => Rule::Admin,
        // These calls consist of proposals and reads, each of which is checked on its own.
        Method::Lock | Method::Unlock | Method::Campaign | Method::Proclaim | Method::Resign => {
            Rule::Entry
        }
        Method::Leader | Method::Observe | Method::History => Rule::Read,
        // These responses have only what the user may see.
        Method::Usage | Method::Top => Rule::User,
        Method::Alarm => Rule::Alarm,
        Method::HealthCheck
        | Method::HealthList
        | Method::HealthWatch
        | Method::Reflection
        | Method::ReflectionAlpha
        | Method::Authenticate => Rule::Anybody,
        Method::AuthEnable
        | Method::AuthDisable
        | Method::AuthStatus
        | Method::UserAdd
        | Method::UserGet
        | Method::UserList
        | Method::UserDelete
        | Method::UserChangePassword
        | Method::UserGrantRole
        | Method::UserRevokeRole
        | Method::RoleAdd
        | Method::RoleGet
        | Method::RoleList
        | Method::RoleDelete
        | Method::RoleGrantPermission
        | Method::RoleRevokePermission => Rule::Entry,
    }
}

/// The type of auth tokens (`--auth-token`).
#[derive(Clone, Debug)]
pub enum TokenKind {
    Simple,
    Jwt(Arc<Jwt>),
    /// No tokens are issued or accepted.
    None,
}

/// The settings of authentication.
#[derive(Clone, Debug)]
pub struct Options {
    pub tokens: TokenKind,
    pub bcrypt_cost: u32,
    /// Whether the common name of a client's TLS certificate is accepted as its user name (`--client-cert-auth`).
    pub client_cert_auth: bool,
}

impl Default for Options {
    fn default() -> Options {
        let bcrypt_cost = auth::password::COST_DEFAULT;
        Options { tokens: TokenKind::Simple, bcrypt_cost, client_cert_auth: false }
    }
}

/// The credentials that came with a call.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub token: Option<Rc<str>>,
    /// The call came through the JSON gateway, so the connection's client certificate does not identify its user.
    pub by_gateway: bool,
    /// The common name of the TLS certificate that the client presented on this connection.
    common_name: Option<Rc<str>>,
    /// The number of bytes that the auth token counts towards the connection's limit on buffered input. It is the
    /// token's length, or 0 for a short token (up to [`limits::TOKEN_BYTES_FREE`] bytes).
    pub token_bytes: usize,
    /// The caller, for the audit log. `None` if that is off.
    pub client: Option<Rc<Client>>,
}

impl Credentials {
    /// Builds the credentials from the values of the `token` and `authorization` request headers. If both are present,
    /// `token` is used.
    pub fn new(
        token: Option<&[u8]>,
        authorization: Option<&[u8]>,
        by_gateway: bool,
    ) -> Credentials {
        let token: Option<Rc<str>> = token.or(authorization).map(|token| {
            let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
            Rc::from(String::from_utf8_lossy(token).as_ref())
        });
        // The client chooses the token's length, and the token is kept until the call ends.
        let len = token.as_ref().map_or(0, |token| token.len());
        let token_bytes = if len > limits::TOKEN_BYTES_FREE { len } else { 0 };
        Credentials { token, by_gateway, common_name: None, token_bytes, client: None }
    }

    pub fn is_nothing(&self) -> bool {
        self.token.is_none() && !self.by_gateway
    }
}

impl Connection {
    /// Stores the credentials of a call until the call ends.
    pub fn set_credentials(&mut self, stream: StreamId, credentials: Credentials) {
        // Most calls have no credentials, and need no entry in the map.
        if !credentials.is_nothing() {
            self.buffered_bytes += credentials.token_bytes;
            self.credentials.insert(stream, credentials);
        }
    }

    pub(super) fn credentials(&self, stream: StreamId) -> Credentials {
        let mut credentials = self.credentials.get(&stream).cloned().unwrap_or_default();
        credentials.common_name = self.common_name.clone().filter(|_| !credentials.by_gateway);
        credentials
    }
}

/// A call that waits until this member has applied the log entry of the login that created the call's auth token.
pub struct Parked {
    index: u64,
    until_ms: u64,
    /// Its buffered input.
    bytes: usize,
    pub has_ended: bool,
}

impl Server {
    #[cfg(test)]
    pub fn auth_options_mut(&mut self) -> &mut Options {
        &mut self.core.options.auth
    }

    /// Makes a call wait if its auth token comes from a login whose log entry this member has not applied yet. Returns
    /// true if the call waits. It waits for the request timeout at most.
    pub(super) fn waits_for_token(&mut self, id: ConnId, stream: StreamId) -> bool {
        let core = &mut self.core;
        let Some(connection) = self.connections.get(id) else { return false };
        let token = connection
            .credentials
            .get(&stream)
            .and_then(|credentials| credentials.token.as_deref());
        let Some(index) = token.and_then(|token| core.node.applier.auth.tokens.known_at(token))
        else {
            return false;
        };
        // A client may log in at one member and use the token at another that has not applied the login yet.
        let is_known = index <= core.node.applier.applied_index();
        // A JWT is verified by its signature, and does not depend on a log entry.
        if is_known || !matches!(core.options.auth.tokens, TokenKind::Simple) {
            return false;
        }
        let key = StreamKey::new(id, stream);
        let decoder = connection.calls.get_mut(&stream).and_then(Call::decoder);
        let (bytes, auth) = (decoder.map_or(0, |it| it.buffered_bytes()), &mut core.auth);
        // Anyone can invent a token with a future index. Beyond the limits, the token is checked without waiting.
        if auth.parked.len() >= limits::PENDING_READS_MAX && !auth.parked.contains_key(&key) {
            return false;
        }
        // Each DATA frame of a parked call comes through here, and must not extend its wait.
        let until_ms = core.now_ms + core.options.request_timeout_ms;
        let parked = auth.parked.entry(key).or_insert(Parked {
            index,
            until_ms,
            bytes: 0,
            has_ended: false,
        });
        auth.parked_bytes += bytes.saturating_sub(std::mem::replace(&mut parked.bytes, bytes));
        if bytes > limits::CALL_BYTES
            && auth.parked_bytes > core.node.memory_budget().client_share(limits::PARKED_BYTES_MAX)
        {
            (parked.until_ms, core.needs_turn) = (0, true);
        }
        true
    }

    /// Resumes calls that were waiting because this member did not know their auth token yet. A call resumes once the
    /// member has applied the log entry of the login that created the token, or once the wait has timed out.
    pub(super) fn resume_parked(&mut self) {
        let core = &mut self.core;
        core.auth.parked_bytes = core.auth.parked.values().map(|it| it.bytes).sum();
        if core.auth.parked.is_empty() {
            return;
        }
        let (applied, now_ms) = (core.node.applier.applied_index(), core.now_ms);
        let due = core
            .auth
            .parked
            .extract_if(.., |_, parked| parked.index <= applied || parked.until_ms <= now_ms);
        for (key, parked) in due.collect::<Vec<_>>() {
            let Some((connection, stream)) = self.connections.touch_stream(key) else { continue };
            if let Some(credentials) = connection.credentials.get_mut(&stream)
                && parked.index > applied
            {
                // The wait has timed out. An empty token is invalid and names no index, so the call is not parked
                // again.
                credentials.token = Some(Rc::from(""));
            }
            connection.release(stream);
            let id = connection.id;
            // Empty data makes the stream process the messages that it buffered while it was parked.
            self.data(id, stream, Bytes::new());
            // A half-close that arrived meanwhile must follow those messages.
            if parked.has_ended {
                self.end_of_request(id, stream);
            }
        }
    }
}

impl Core {
    pub(super) fn is_auth_enabled(&self) -> bool {
        self.node.applier.auth.is_enabled()
    }

    /// The auth revision of the permissions that are in effect; 0 while auth is disabled.
    pub(super) fn auth_revision(&self) -> u64 {
        if self.is_auth_enabled() { self.node.applier.auth.effective_revision() } else { 0 }
    }

    /// Returns the credentials (auth token, client certificate name) that came with a call. They are empty while auth
    /// is disabled, or if the call has ended.
    pub(super) fn credentials(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
    ) -> Credentials {
        let (is_enabled, is_audited) = (self.is_auth_enabled(), self.node.audit_log().is_some());
        let connection = (is_enabled || is_audited).then(|| connections.get(caller.connection));
        let Some(connection) = connection.flatten() else { return Credentials::default() };
        let mut credentials =
            if is_enabled { connection.credentials(caller.stream) } else { Credentials::default() };
        if is_audited {
            self.identify_now(connection, caller.stream);
            credentials.client = Some(connection.client.clone());
        }
        credentials
    }

    /// Whether the call on `stream` has a new JWT, and this turn has checked enough signatures outside the scheduler's queues.
    #[inline]
    pub(super) fn defers_token(&self, connection: &Connection, stream: StreamId) -> bool {
        let token = || connection.credentials.get(&stream).and_then(|it| it.token.as_deref());
        self.scheduler.token_cost >= limits::TOKEN_COST_MAX
            && token().is_some_and(|it| !self.auth.verified.knows(it, self.unix_ms()))
    }

    /// Identifies the caller by token or client certificate. Returns `None` without credentials, or if auth is
    /// disabled.
    pub(super) fn identity(
        &mut self,
        credentials: &Credentials,
    ) -> Result<Option<Identity>, RpcError> {
        if self.is_auth_enabled() { self.caller_of(credentials) } else { Ok(None) }
    }

    /// Describes the caller for the leader, which may have enabled auth before this member.
    pub(super) fn remote_user(
        &mut self,
        credentials: &Credentials,
    ) -> Result<RemoteUser, RpcError> {
        let Some(Identity { user: name, revision }) = self.caller_of(credentials)? else {
            return Ok(RemoteUser::Anonymous);
        };
        Ok(match (&credentials.token, &self.options.auth.tokens) {
            _ if name.len() > auth::NAME_BYTES_MAX => return Err(error::PERMISSION_DENIED),
            (None, _) => RemoteUser::Certificate { name },
            // A JWT that is current here must outlast later changes, because a new login would wait for this member.
            (Some(_), TokenKind::Jwt(_)) if revision != self.node.applier.auth.revision() => {
                RemoteUser::Jwt { name, revision }
            }
            (Some(_), _) => {
                let checksum = self.node.applier.auth.password_checksum(&name);
                let password_checksum = checksum.ok_or(error::INVALID_AUTH_TOKEN)?;
                RemoteUser::Token { name, password_checksum }
            }
        })
    }

    /// Like [`Core::identity`], for a caller at another member.
    pub(super) fn remote_identity(&self, user: &RemoteUser) -> Result<Option<Identity>, RpcError> {
        let auth = &self.node.applier.auth;
        let revision = match user {
            _ if !auth.is_enabled() => return Ok(None),
            RemoteUser::Anonymous => return Ok(None),
            RemoteUser::Token { name, password_checksum }
                if auth.password_checksum(name) != Some(*password_checksum) =>
            {
                return Err(error::INVALID_AUTH_TOKEN);
            }
            RemoteUser::Token { .. } | RemoteUser::Certificate { .. } => auth.revision(),
            RemoteUser::Jwt { revision, .. } => *revision,
        };
        Ok(Some(Identity { user: user.name().to_owned(), revision }))
    }

    /// Like [`Core::identity`], but also while auth is disabled.
    pub(super) fn caller_of(
        &mut self,
        credentials: &Credentials,
    ) -> Result<Option<Identity>, RpcError> {
        let now_ms = self.now_ms;
        let unix_ms = self.unix_ms();
        let auth = &mut self.node.applier.auth;
        let revision = auth.revision();
        if let Some(token) = &credentials.token {
            let who = match &self.options.auth.tokens {
                TokenKind::Simple => {
                    let user = auth.tokens.user_of(token, now_ms);
                    user.map(|user| Identity { user: user.to_owned(), revision })
                }
                // A JWT carries the auth revision of its login, so a later change of permissions can make it stale.
                TokenKind::Jwt(jwt) => {
                    let who = self.auth.verified.identify(jwt, token, unix_ms);
                    let cost = std::mem::take(&mut self.auth.verified.cost);
                    self.scheduler.token_cost += cost;
                    self.node.applier.store.charge(cost);
                    who
                }
                TokenKind::None => None,
            };
            // As in etcd, an invalid token is an error: there is no fallback to the certificate.
            return who.map(Some).ok_or(error::INVALID_AUTH_TOKEN);
        }
        let by_certificate =
            credentials.common_name.as_ref().filter(|_| self.options.auth.client_cert_auth);
        Ok(by_certificate.map(|name| Identity { user: name.to_string(), revision }))
    }

    /// Checks that the caller has the permission that the method requires ([`Rule`]). Permissions on individual keys
    /// are checked later.
    pub(super) fn authorize(
        &mut self,
        credentials: &Credentials,
        method: Method,
        message: &Bytes,
    ) -> Result<(), RpcError> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        match rule(method) {
            Rule::Anybody | Rule::Read | Rule::Entry | Rule::EachMessage => Ok(()),
            Rule::User | Rule::UserAndEntry => self.require_user(credentials),
            Rule::Admin => {
                if method == Method::MemberAdd {
                    // For this request only, etcd validates the content before it checks permissions.
                    let request: MemberAddRequest = decode(message.clone())?;
                    cluster::peer_urls(&request.peer_urls)?;
                }
                self.require_admin(credentials)
            }
            Rule::Alarm => {
                let request: AlarmRequest = decode(message.clone())?;
                match request.action == AlarmAction::Get as i32 {
                    true => self.require_user(credentials),
                    false => self.require_admin(credentials),
                }
            }
        }
    }

    fn require_user(&mut self, credentials: &Credentials) -> Result<(), RpcError> {
        self.identity(credentials)?.map(drop).ok_or(error::USER_EMPTY)
    }

    pub(super) fn require_admin(&mut self, credentials: &Credentials) -> Result<(), RpcError> {
        let who = self.identity(credentials)?.unwrap_or_default();
        self.node.applier.auth.require_admin(&who).map_err(error::of_auth)
    }

    /// Checks that the caller has every permission that a request needs. The closure `walk` enumerates the needed
    /// permissions: it is given a checking function, and calls that function once for each permission.
    fn permit<'r>(
        &mut self,
        credentials: &Credentials,
        walk: impl FnOnce(Visit<'r, '_, ApplyError>) -> Result<(), ApplyError>,
    ) -> Result<(), RpcError> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        let who = self.identity(credentials)?.unwrap_or_default();
        self.permit_user(&who, walk)
    }

    fn permit_user<'r>(
        &mut self,
        who: &Identity,
        walk: impl FnOnce(Visit<'r, '_, ApplyError>) -> Result<(), ApplyError>,
    ) -> Result<(), RpcError> {
        self.node.applier.permits(who, walk).map_err(|error| match error {
            ApplyError::Mvcc(error) => self.read_error(error),
            ApplyError::Auth(error) => error::of_auth(error),
            // A permission check returns no other errors.
            _ => error::PERMISSION_DENIED,
        })
    }

    pub(super) fn permit_range(
        &mut self,
        credentials: &Credentials,
        request: &RangeRequest,
    ) -> Result<(), RpcError> {
        self.permit(credentials, |visit| access::range(request, visit))
    }

    pub(super) fn permit_txn(
        &mut self,
        credentials: &Credentials,
        request: &TxnRequest,
    ) -> Result<(), RpcError> {
        self.permit(credentials, |visit| access::txn(request, visit))
    }

    /// Checks that the caller may create a watch, which requires read permission on the watched key range.
    pub(super) fn permit_watch(
        &mut self,
        credentials: &Credentials,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), RpcError> {
        let right = auth::Right::Read;
        self.permit(credentials, |visit| visit(Need::Keys { right, key, range_end }))
    }

    pub(super) fn permit_keep_alive(
        &mut self,
        who: Option<&Identity>,
        lease: i64,
    ) -> Result<(), RpcError> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        // Reject anonymous callers first, so that they cause no checks of keys.
        let who = who.ok_or(error::USER_EMPTY)?;
        let before = self.node.applier.lease_keys_checked.get();
        let permitted = self.permit_user(who, |visit| access::lease_keep_alive(lease, visit));
        let keys = self.node.applier.lease_keys_checked.get() - before;
        self.node.applier.store.charge(keys * limits::KEY_CHECK_COST);
        permitted
    }

    pub(super) fn permit_lease_keys(
        &mut self,
        credentials: &Credentials,
        lease: i64,
    ) -> Result<(), RpcError> {
        self.require_user_if_enabled(credentials)?;
        self.permit(credentials, |visit| access::lease_time_to_live(lease, true, visit))
    }

    pub(super) fn permit_leases(
        &mut self,
        credentials: &Credentials,
        leases: &[i64],
    ) -> Result<(), RpcError> {
        self.require_user_if_enabled(credentials)?;
        let leases = leases.iter().copied();
        self.permit(credentials, |visit| access::lease_leases(leases, visit))
    }

    pub(super) fn require_user_if_enabled(
        &mut self,
        credentials: &Credentials,
    ) -> Result<(), RpcError> {
        if self.is_auth_enabled() { self.require_user(credentials) } else { Ok(()) }
    }

    /// Checks that the caller may make a request of the Auth service, before the request is proposed. This avoids
    /// hashing a password for an unauthorized caller.
    pub(super) fn admit_request(
        &mut self,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<(), RpcError> {
        let who = self.identity(credentials)?.unwrap_or_default();
        self.node.applier.auth.admit(&who, request).map_err(error::of_auth)
    }
}

/// Builds the `cancel_reason` text that tells a client why it may not create a watch. The text has the format of a gRPC
/// error in Go: `rpc error: code = ... desc = ...`.
pub fn watch_reason(denied: &RpcError) -> String {
    // clientv3 refreshes its token on these three errors, so they must keep their text.
    let known = [error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION, error::USER_EMPTY];
    let credentials = if known.contains(denied) { denied } else { &error::PERMISSION_DENIED };
    format!("rpc error: code = {} desc = {}", credentials.code.name(), credentials.message)
}

impl From<AuthError> for RpcError {
    fn from(error: AuthError) -> RpcError {
        error::of_auth(error)
    }
}
