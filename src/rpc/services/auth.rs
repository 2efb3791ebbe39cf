//! `etcdserverpb.Auth`: users, roles, permissions, and tokens.
//!
//! All requests go through the Raft log, including queries. Passwords are hashed and compared on another thread, a few
//! at a time, while their calls wait here.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use rustc_hash::FxHashMap;

use crate::apply::Reply;
use crate::auth::jwt::Verified;
use crate::auth::password::{Done, Op, PASSWORD_BYTES_MAX, Secret};
use crate::auth::{self, Kind, encode_hash};
use crate::proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest, AuthenticateResponse,
    InternalAuthenticateRequest,
};
use crate::rpc::access::{Credentials, Parked, TokenKind};
use crate::rpc::encode::{Message, check_fields, decode, decode_nested};
use crate::rpc::error::{self, RpcError};
use crate::rpc::reads::Read;
use crate::rpc::scheduler::fair_queue::{CREDIT, FairQueue, Tier, User};
use crate::rpc::traffic::client::hash_of_user;
use crate::rpc::transport::connection::{Caller, Connections, StreamKey};
use crate::rpc::unary::{AfterApply, UnaryResult, attempt};
use crate::rpc::{Core, Server, limits};

/// The user name and password of an Authenticate call.
pub struct Login {
    name: String,
    password: Secret,
    /// The hash with which the password was compared. The login only succeeds if the user still has it when the login is applied.
    hash: Bytes,
}

/// Says why a call waits for a password operation (such as hashing) on another thread. Each variant holds the data that
/// the call needs to continue afterwards.
enum PasswordUse {
    Login(Box<Login>),
    UserAdd(Box<AuthUserAddRequest>),
    ChangePassword(Box<AuthUserChangePasswordRequest>),
    /// The operation signs a JWT for a login. The `i64` is the store revision for the response header.
    Token(i64),
}

/// The share of a client, and the hash of the user that it logs in as.
type Flow = (User, u64);

/// One in this many operations is a forced login, while others wait too.
const FORCED_INTERVAL: u64 = 16;
/// A flow with more operations alternates between its oldest and its newest, so that a login after a burst is not late too.
const SHORT_FLOW_MAX: usize = 8;

#[derive(Default)]
struct Ops {
    ops: VecDeque<(u64, Op)>,
    took_newest: bool,
}

impl Ops {
    fn pop(&mut self) -> Option<(u64, Op)> {
        self.took_newest = !self.took_newest && self.ops.len() > SHORT_FLOW_MAX;
        if self.took_newest { self.ops.pop_back() } else { self.ops.pop_front() }
    }
}

/// The slow operations that run on other threads (hashing or comparing a password, signing a JWT), and the calls that
/// wait for them.
#[derive(Default)]
pub struct Passwords {
    /// The operations of each client for each user name.
    flows: FxHashMap<Flow, Ops>,
    /// These go first, because a JWT has the auth revision of its login, and could be outdated before its client has it.
    signatures: VecDeque<(u64, Op)>,
    /// The logins of watch streams that `auth enable` has ended. They go last, because a watcher can catch up later, but a
    /// lease expires.
    forced: Ops,
    /// The number of operations that were taken from `flows` or `forced`.
    taken: u64,
    queue: FairQueue<Flow>,
    queued: usize,
    waiting: FxHashMap<u64, (Caller, PasswordUse)>,
    last_number: u64,
    in_flight: usize,
}

impl Passwords {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether a burst of operations waits.
    pub fn has_backlog(&self) -> bool {
        self.queued > SHORT_FLOW_MAX
    }

    /// Queues a password operation, such as bcrypt hashing. The server's request timeout is suspended until the
    /// operation is done, which is safe because the queue's length is limited. The client's deadline still applies.
    fn push(
        &mut self,
        flow: Flow,
        caller: Caller,
        op: Op,
        purpose: PasswordUse,
    ) -> Result<(), RpcError> {
        let is_modest = self.flows.get(&flow).map_or(0, |it| it.ops.len()) < limits::FEW_CALLS;
        if self.queued - self.forced.ops.len()
            >= limits::PASSWORDS_WAITING_MAX * (1 + usize::from(is_modest))
        {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let number = self.wait(caller, purpose);
        self.flows.entry(flow).or_default().ops.push_back((number, op));
        self.queue.push(flow.0, flow, Tier::Expensive);
        Ok(())
    }

    /// Like [`Passwords::push`], for a login that `auth enable` has forced.
    fn push_forced(&mut self, caller: Caller, op: Op, login: Box<Login>) -> Result<(), RpcError> {
        if self.forced.ops.len() >= limits::PASSWORDS_WAITING_MAX {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let number = self.wait(caller, PasswordUse::Login(login));
        self.forced.ops.push_back((number, op));
        Ok(())
    }

    /// Queues the signing of a JWT. These need no limit, because no further password is compared while one waits.
    fn push_signature(&mut self, caller: Caller, op: Op, revision: i64) {
        let number = self.wait(caller, PasswordUse::Token(revision));
        self.signatures.push_back((number, op));
    }

    /// Returns the number of a new operation, for which `caller` waits.
    fn wait(&mut self, mut caller: Caller, purpose: PasswordUse) -> u64 {
        if !caller.is_clients_deadline {
            caller.deadline_ms = u64::MAX;
        }
        self.last_number += 1;
        self.queued += 1;
        self.waiting.insert(self.last_number, (caller, purpose));
        self.last_number
    }

    fn pop(&mut self) -> Option<(u64, Op)> {
        let next = self.signatures.pop_front().or_else(|| self.pop_password())?;
        self.queued -= 1;
        Some(next)
    }

    fn pop_password(&mut self) -> Option<(u64, Op)> {
        let next = match (self.taken + 1).is_multiple_of(FORCED_INTERVAL) {
            true => self.forced.pop().or_else(|| self.pop_flow()),
            false => self.pop_flow().or_else(|| self.forced.pop()),
        };
        next.inspect(|_| self.taken += 1)
    }

    fn pop_flow(&mut self) -> Option<(u64, Op)> {
        let (user, flow) = self.queue.pop()?;
        // All operations count the same.
        self.queue.charge(user, flow, CREDIT);
        let ops = self.flows.get_mut(&flow)?;
        let next = ops.pop();
        match ops.ops.is_empty() {
            true => _ = self.flows.remove(&flow),
            false => self.queue.push(user, flow, Tier::Expensive),
        }
        next
    }

    /// Drops the calls that have ended. Removes those whose deadline has passed, and returns their callers.
    pub fn expire(&mut self, connections: &mut Connections, now_ms: u64) -> Vec<Caller> {
        self.waiting.retain(|_, (caller, _)| caller.waits(connections));
        match self.queued {
            0 => self.queue = FairQueue::default(),
            _ => self.queue.forget_idle(),
        }
        let late = self.waiting.extract_if(|_, (caller, _)| caller.deadline_ms <= now_ms);
        late.map(|(_, (caller, _))| caller).collect()
    }
}

/// The state of the Auth service.
#[derive(Default)]
pub(crate) struct Service {
    pub passwords: Passwords,
    pub verified: Verified,
    /// Calls that wait until this member has applied the log entry of the login that created their auth token.
    pub parked: BTreeMap<StreamKey, Parked>,
    /// Their input, and that of the calls that have left since the last event-loop iteration.
    pub parked_bytes: usize,
    /// An auth revision, and the memory of the users and roles at it.
    pub memory: (u64, usize),
}

impl Server {
    /// Takes the next password operation, such as bcrypt hashing, to run on another thread. Pass its result to
    /// `handle_password`, together with the returned ID.
    pub(in crate::rpc) fn poll_password(&mut self) -> Option<(u64, Op)> {
        let passwords = &mut self.core.auth.passwords;
        while passwords.in_flight < limits::PASSWORDS_IN_FLIGHT_MAX {
            let (number, op) = passwords.pop()?;
            // Skip operations whose call has timed out or was cancelled.
            let Some((caller, _)) = passwords.waiting.get(&number) else { continue };
            if caller.waits(&mut self.connections) {
                passwords.in_flight += 1;
                return Some((number, op));
            }
            passwords.waiting.remove(&number);
        }
        None
    }

    /// Continues the call that waited for a password operation.
    pub(in crate::rpc) fn handle_password(&mut self, number: u64, done: Done) {
        let core = &mut self.core;
        // Before any early return: the operation has left its thread even if its call is gone.
        core.auth.passwords.in_flight -= 1;
        let Some((mut caller, purpose)) = core.auth.passwords.waiting.remove(&number) else {
            return;
        };
        if !caller.waits(&mut self.connections) {
            // The call has ended. Setting its password now could overwrite a newer one.
            return;
        }
        if !caller.is_clients_deadline {
            // `Passwords::push` suspended the request timeout. It starts again for the proposal.
            caller.deadline_ms = core.now_ms + core.options.request_timeout_ms;
        }
        let credentials = &core.credentials(&mut self.connections, caller);
        let answer = match (purpose, done) {
            (PasswordUse::Login(login), Done::Matches(prefix)) => {
                core.log_in(caller, login, prefix)
            }
            (PasswordUse::Login(login), _) => {
                tracing::info!(user_name = login.name, "invalid password");
                error::AUTH_FAILED.into()
            }
            (PasswordUse::UserAdd(mut request), Done::Hashed(hash)) => {
                request.hashed_password = encode_hash(&hash);
                core.propose_auth(credentials, caller, Kind::UserAdd, &request.encode_to_vec())
            }
            (PasswordUse::ChangePassword(mut request), Done::Hashed(hash)) => {
                request.hashed_password = encode_hash(&hash);
                core.propose_auth(
                    credentials,
                    caller,
                    Kind::UserChangePassword,
                    &request.encode_to_vec(),
                )
            }
            (PasswordUse::Token(revision), Done::Signed(token)) => UnaryResult::Now(match token {
                Some(token) => {
                    let response = AuthenticateResponse { header: None, token };
                    Ok(Message::new(&core.header(revision), &response.encode_to_vec()))
                }
                None => Err(error::VERIFY_ONLY),
            }),
            (PasswordUse::Token(_), _) => unreachable!("a signature was asked for"),
            (PasswordUse::UserAdd(_) | PasswordUse::ChangePassword(_), _) => {
                unreachable!("a hash was asked for")
            }
        };
        if let UnaryResult::Now(result) = answer {
            core.reply(&mut self.connections, caller, result);
        }
    }
}

impl Core {
    /// Proposes an Auth request unchanged, after checking that it can be decoded.
    pub(crate) fn auth_request(
        &mut self,
        credentials: &Credentials,
        mut caller: Caller,
        kind: Kind,
        message: Bytes,
    ) -> UnaryResult {
        attempt!(check_fields(
            &message,
            if kind == Kind::RoleGrantPermission { &[2] } else { &[] }
        ));
        let Ok(Some(request)) = auth::Request::decode(kind as u32, message.clone()) else {
            return error::MALFORMED_MESSAGE.into();
        };
        if self
            .node
            .applier
            .auth
            .would_be_too_large(&request, self.node.leader_replaces_permissions())
        {
            // Only an administrator may learn something about the roles.
            attempt!(self.admit_request(credentials, &request));
            return error::REQUEST_TOO_LARGE.into();
        }
        // A request that will be denied adds nothing, and must cause no search.
        if self.admit_request(credentials, &request).is_ok() {
            if self.node.applier.auth.adds_range(&request) && !self.admits_auth() {
                return error::TOO_MANY_REQUESTS.into();
            }
            // The first calls of a connection have no earlier ones to estimate their cost from.
            let cost = self.node.applier.auth_cost(&request).min(limits::WRITE_WINDOW_COST);
            caller.cost = caller.cost.max(cost as u32);
        }
        self.propose_auth(credentials, caller, kind, &message)
    }

    fn propose_auth(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        kind: Kind,
        message: &[u8],
    ) -> UnaryResult {
        self.propose_field(credentials, caller, kind as u32, message, AfterApply::Reply)
    }

    pub(crate) fn user_add(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let mut request: AuthUserAddRequest = attempt!(decode_nested(message, &[3]));
        // Take the password out of the request, so that it never reaches the log.
        let password = Secret::new(std::mem::take(&mut request.password));
        // A hash supplied by the client is ignored.
        request.hashed_password.clear();
        if request.options.is_some_and(|options| options.no_password) {
            return self.propose_auth(credentials, caller, Kind::UserAdd, &request.encode_to_vec());
        }
        attempt!(check_len(&password));
        // Hashing is expensive, so check the caller's permission first.
        let asked = auth::Request::UserAdd(request);
        attempt!(self.admit_request(credentials, &asked));
        let auth::Request::UserAdd(request) = asked else { unreachable!("it was just wrapped") };
        self.hash_password(caller, password, PasswordUse::UserAdd(Box::new(request)))
    }

    pub(crate) fn user_change_password(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let mut request: AuthUserChangePasswordRequest = attempt!(decode(message));
        // Take the password out of the request, so that it never reaches the log.
        let password = Secret::new(std::mem::take(&mut request.password));
        // Without a password there is nothing to hash. The client may have supplied a hash instead.
        if password.is_empty() {
            let request = request.encode_to_vec();
            return self.propose_auth(credentials, caller, Kind::UserChangePassword, &request);
        }
        attempt!(check_len(&password));
        // Hashing is expensive, so check the caller's permission first.
        let asked = auth::Request::UserChangePassword(request);
        attempt!(self.admit_request(credentials, &asked));
        let auth::Request::UserChangePassword(request) = asked else {
            unreachable!("it was just wrapped")
        };
        self.hash_password(caller, password, PasswordUse::ChangePassword(Box::new(request)))
    }

    fn hash_password(
        &mut self,
        caller: Caller,
        password: Secret,
        purpose: PasswordUse,
    ) -> UnaryResult {
        let op = Op::Hash { password, cost: self.options.auth.bcrypt_cost };
        // Only root, or a user for itself, may set a password.
        match self.auth.passwords.push(Flow::default(), caller, op, purpose) {
            Ok(()) => UnaryResult::Later,
            Err(error) => error.into(),
        }
    }

    /// Starts an Authenticate call. The call first waits for a read index, so that this member knows even a user who
    /// was just added.
    pub(crate) fn authenticate(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let request: AuthenticateRequest = attempt!(decode(message));
        let AuthenticateRequest { name, password } = request;
        let login = Login { name, password: Secret::to_compare(password), hash: Bytes::new() };
        self.read_later(Read::Login(caller, Box::new(login)))
    }

    /// Queues the comparison of the password with the user's hash.
    pub(crate) fn check_password(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        mut login: Box<Login>,
    ) {
        let Some(connection) = connections.get(caller.connection) else { return };
        let is_forced = connection.forced_logins.note_login(caller.since_ms, self.now_ms);
        let result = match self.node.applier.auth.password_of(&login.name) {
            Ok((hash, _)) => {
                // `is_current` compares this when the login is applied, to detect a password change in between.
                login.hash = hash.clone();
                let op = Op::Compare { password: login.password.clone(), hash };
                if is_forced {
                    let pushed = self.auth.passwords.push_forced(caller, op, login);
                    pushed.inspect(|()| connection.forced_logins.note_queued())
                } else {
                    let flow = (connection.client.share(), hash_of_user(&login.name));
                    self.auth.passwords.push(flow, caller, op, PasswordUse::Login(login))
                }
            }
            Err(error) => Err(error::of_auth(error)),
        };
        if let Err(error) = result {
            self.reply(connections, caller, Err(error));
        }
    }

    /// Proposes the login to Raft after the password has matched, so that all members learn the auth token. The log
    /// entry contains no password.
    fn log_in(&mut self, caller: Caller, login: Box<Login>, prefix: String) -> UnaryResult {
        let simple_token = match &self.options.auth.tokens {
            TokenKind::Simple => prefix,
            TokenKind::Jwt(_) => String::new(),
            TokenKind::None => return error::AUTH_FAILED.into(),
        };
        let request = InternalAuthenticateRequest {
            name: login.name.clone(),
            password: String::new(),
            simple_token,
        };
        // The caller is not authenticated yet.
        let credentials = &Credentials::default();
        let then = AfterApply::LoggedIn(login);
        self.propose_field(
            credentials,
            caller,
            Kind::Authenticate as u32,
            &request.encode_to_vec(),
            then,
        )
    }

    /// Finishes an Authenticate call whose log entry was applied. With simple tokens, `reply` already contains the
    /// token and is sent at once. With JWTs, the token is first signed on another thread.
    pub(crate) fn logged_in(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        login: Login,
        reply: &Reply,
    ) {
        match &self.options.auth.tokens {
            TokenKind::Jwt(jwt) => {
                let revision = self.node.applier.auth.revision();
                let who = auth::Identity { user: login.name, revision };
                let op = Op::Sign { jwt: jwt.clone(), who, unix_s: self.unix_ms() / 1000 };
                self.auth.passwords.push_signature(caller, op, reply.revision);
            }
            TokenKind::Simple | TokenKind::None => {
                let response = Message::new(&self.header(reply.revision), &reply.body);
                self.reply(connections, caller, Ok(response));
            }
        }
    }

    /// Whether the user still has the password that `login` has checked. Other changes must not count, or they would starve a queue of logins.
    pub(crate) fn is_current(&self, login: &Login) -> bool {
        self.node.applier.auth.password_of(&login.name).is_ok_and(|(hash, _)| hash == login.hash)
    }
}

fn check_len(password: &Secret) -> Result<(), RpcError> {
    if password.len() > PASSWORD_BYTES_MAX { Err(error::PASSWORD_TOO_LONG) } else { Ok(()) }
}
