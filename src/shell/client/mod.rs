//! A blocking client for ringd and etcd, used by `ringd ctl` and by cluster discovery.
//!
//! ```text
//! dial.rs     connects to the first endpoint that responds
//! link.rs     one connection
//! watch.rs    watches that resume after a lost connection
//! session.rs  a lease that is kept alive beside other work
//! socket.rs, tls.rs, error.rs
//! ```
//!
//! The protocol itself is in `crate::client`. A [`Client`] tries its endpoints in rotation until one responds or the
//! deadline passes.
//!
//! Invariant: a request that may have taken effect is retried only if a duplicate is harmless. A request that no server
//! has processed is always retried.

pub mod dial;
pub mod error;
pub mod link;
pub mod session;
pub mod socket;
pub mod tls;
pub mod watch;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prost::Message;
use prost::bytes::Bytes;
use rustls::ClientConfig;

use crate::client::{Endpoint, Method};
use crate::grpc::Code;
use crate::proto::etcdserverpb as pb;
use error::Error;
use link::{Link, Rpc};

/// Minimum keepalive interval. gRPC clients do not ping more often, and servers disconnect clients that do.
pub const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);
/// Maximum time that the client blocks before it checks the cancellation flag [`Settings::stop`] again.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// The first pause after all endpoints have failed, before they are tried again. The pause doubles up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Maximum time that a connection may have been idle if it is to carry a request that is unsafe to retry. After a
/// longer time the member may be frozen or gone, and the request could be lost. The client therefore reconnects first,
/// which proves that the member still responds.
const IDLE_MAX: Duration = Duration::from_millis(250);
/// Timeout of the first attempt of [`Client::call_anywhere`]. It doubles after each attempt that times out.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Maximum timeout of one attempt of [`Client::call_anywhere`], which doubles the timeout after each slow attempt. This
/// maximum is longer than the servers' own request timeout.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// How often a call is repeated because its auth revision is old. Same as in etcd's client.
const STALE_MAX: usize = 100;

/// How the client authenticates.
#[derive(Clone, Debug, Default)]
pub enum Login {
    #[default]
    Anonymous,
    Token(String),
    Password {
        name: String,
        password: String,
    },
}

#[derive(Clone, Debug)]
pub struct Settings {
    /// The servers to try. Must not be empty.
    pub endpoints: Vec<Endpoint>,
    /// TLS configuration. Required if any endpoint uses TLS.
    pub tls: Option<Arc<ClientConfig>>,
    /// Host name that the servers' certificates must be valid for, if it is not the host of the endpoint.
    pub server_name: Option<String>,
    pub login: Login,
    /// Timeout of one connection attempt. Zero selects gRPC's default.
    pub dial_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub request_bytes_max: usize,
    pub response_bytes_max: usize,
    /// Setting this flag cancels all pending calls.
    pub stop: Arc<AtomicBool>,
    /// Print debug messages to standard error.
    pub is_verbose: bool,
}

impl Settings {
    /// Settings with etcd's defaults, without TLS or authentication.
    pub fn new(endpoints: Vec<Endpoint>) -> Settings {
        Settings {
            endpoints,
            tls: None,
            server_name: None,
            login: Login::Anonymous,
            dial_timeout: Duration::from_secs(2),
            keepalive_time: KEEPALIVE_TIME_MIN,
            keepalive_timeout: Duration::from_secs(6),
            request_bytes_max: 2 << 20,
            response_bytes_max: i32::MAX as usize,
            stop: Arc::new(AtomicBool::new(false)),
            is_verbose: false,
        }
    }
}

/// Paths of the client's TLS files, as given on the command line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Files<'a> {
    pub cert: Option<&'a Path>,
    pub key: Option<&'a Path>,
    pub cacert: Option<&'a Path>,
    /// Whether to accept any server certificate, without verifying it.
    pub takes_any: bool,
}

impl Files<'_> {
    /// Loads the files into a TLS configuration. Returns `None` if no endpoint uses TLS.
    pub fn read(&self, endpoints: &[Endpoint]) -> Result<Option<Arc<ClientConfig>>, String> {
        if !endpoints.iter().any(|endpoint| endpoint.is_tls) {
            return Ok(None);
        }
        tls::client(self.cert, self.key, self.cacert, self.takes_any).map(Some)
    }
}

/// Which failures cause a request to be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    /// Retry only if no server has processed the request.
    Refused,
    /// Retry if no server has processed the request, or if its outcome is unknown, as after a lost connection.
    Unavailable,
    /// Retry after a slow response, a lost connection or any other unknown outcome, and if no server has processed the
    /// request.
    Slow,
}

impl Retry {
    fn of(method: Method) -> Retry {
        use Method::*;
        // etcd's clients retry these too. At worst, a lease without keys is left over until it expires.
        let is_harmless = matches!(
            method,
            LeaseGrant | LeaseRevoke | LeaseKeepAlive | Alarm | Snapshot | Defragment | MoveLeader
        );
        if method.only_reads() || is_harmless { Retry::Unavailable } else { Retry::Refused }
    }
}

pub struct Client {
    settings: Settings,
    /// Index in `settings.endpoints` of the connected endpoint or, without a connection, of the endpoint to dial first.
    current: usize,
    link: Option<Link>,
    token: Option<String>,
    /// The time at which a request was last sent or resent. After a lease renewal, the new TTL is counted from this
    /// time.
    last_attempt: Instant,
    /// Whether the latest request was sent more than once.
    was_repeated: bool,
    /// The most recent failure, reported as the cause if the deadline passes.
    cause: Option<String>,
    /// If set, no attempt begins later than this after the start of its call.
    retry_time_max: Option<Duration>,
}

impl Client {
    pub fn new(settings: Settings) -> Client {
        let token = match &settings.login {
            Login::Token(token) => Some(token.clone()),
            _ => None,
        };
        Client {
            settings,
            current: 0,
            link: None,
            token,
            last_attempt: Instant::now(),
            was_repeated: false,
            cause: None,
            retry_time_max: None,
        }
    }

    /// Makes a call with a long deadline fail after `time` if no member accepts it.
    pub(crate) fn retrying_for(self, time: Duration) -> Client {
        Client { retry_time_max: Some(time), ..self }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Makes a unary call, with the retries that are safe for `method`.
    pub fn call<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
        until: Instant,
    ) -> Result<R, Error> {
        self.unary(method.into(), request, until, Retry::of(method))
    }

    /// Makes a unary call that changes nothing, of an RPC that [`Method`] does not list.
    pub fn read<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
        until: Instant,
    ) -> Result<R, Error> {
        self.unary(Rpc::Path(path), request, until, Retry::Unavailable)
    }

    /// Makes a unary call that must not run twice, of an RPC that [`Method`] does not list.
    pub(crate) fn write<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
        until: Instant,
    ) -> Result<R, Error> {
        self.unary(Rpc::Path(path), request, until, Retry::Refused)
    }

    /// Makes a unary call, and resends the request to the next member if the current one is slow to respond. Use it
    /// only for a small request that is safe to execute twice.
    pub fn call_anywhere<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
        until: Instant,
    ) -> Result<R, Error> {
        self.unary(method.into(), request, until, Retry::Slow)
    }

    fn unary<R: Message + Default>(
        &mut self,
        method: Rpc,
        request: &impl Message,
        until: Instant,
        retry: Retry,
    ) -> Result<R, Error> {
        let mut response = Bytes::new();
        self.send(method, &request.encode_to_vec(), Some(until), retry, &mut |message| {
            response = Bytes::copy_from_slice(message);
        })?;
        R::decode(response).map_err(|error| Error::status(Code::Internal, error.to_string()))
    }

    /// Makes a server-streaming call. It is retried only until the first message has arrived.
    pub fn stream(
        &mut self,
        method: Method,
        request: &[u8],
        until: Option<Instant>,
        on_message: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        self.send(method.into(), request, until, Retry::of(method), on_message)
    }

    fn send(
        &mut self,
        method: Rpc,
        request: &[u8],
        until: Option<Instant>,
        retry: Retry,
        on_message: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        let max = self.settings.request_bytes_max;
        if request.len() > max {
            let text =
                format!("trying to send message larger than max ({} vs. {max})", request.len());
            return Err(Error::status(Code::ResourceExhausted, text));
        }
        // A request that is lost on a dead connection could not be retried, so do not trust an idle one.
        if retry == Retry::Refused {
            self.link.take_if(|link| link.idle_time() > IDLE_MAX);
        }
        let endpoints = self.settings.endpoints.len();
        let stop = self.settings.stop.clone();
        let (mut failures, mut stale, mut has_new_token) = (0, 0, false);
        let (mut pause, mut attempt_max) = (BACKOFF_MIN, ATTEMPT_TIMEOUT_MIN);
        let last_retry = self.retry_time_max.map(|time| Instant::now() + time);
        let retry_until = until.into_iter().chain(last_retry).min();
        loop {
            let mut link = self.connect(retry_until)?;
            // With this header, a partitioned member rejects the request at once. After all members have failed, the
            // header is left out, so the request waits for a leader.
            if endpoints > 1 && failures < endpoints {
                link.connection.require_leader();
            }
            self.last_attempt = Instant::now();
            self.was_repeated = failures > 0;
            // Abandon a slow attempt only if there is time left for a longer one: all members may be slow.
            let has_time = until.is_none_or(|until| self.last_attempt + 3 * attempt_max <= until);
            let attempt_end =
                (retry == Retry::Slow && has_time).then(|| self.last_attempt + attempt_max);
            let deadline = until.into_iter().chain(attempt_end).min();
            let mut has_begun = false;
            let result = link.call(method, request, deadline, &stop, &mut |message| {
                // A call with `Retry::Slow` is unary, and its message only counts once the call has succeeded.
                has_begun = retry != Retry::Slow;
                on_message(message);
            });
            let Err(error) = result else {
                self.link = Some(link);
                return Ok(());
            };
            self.debug(|| format!("{}: {error}", method.path()));
            // A request with a rejected token was not executed. Log in again, but only once, or this could loop
            // forever.
            if error.wants_new_token() && self.has_password() && !has_new_token && !has_begun {
                has_new_token = true;
                self.token = None;
                continue;
            }
            // Users have changed while the request was on its way, which can happen any number of times.
            if error.has_old_revision() && !has_begun && stale < STALE_MAX {
                stale += 1;
                match self.has_password() {
                    true => self.token = None,
                    false => self.link = Some(link),
                }
                continue;
            }
            let should_retry = match &error {
                // A retry would deliver the first messages of the stream twice.
                _ if has_begun => false,
                // Retry only if the attempt timed out, and not the whole call.
                Error::Deadline(_) => deadline != until,
                _ if error.is_learner_rejection() => endpoints > 1,
                _ => error.is_refusal() || (retry != Retry::Refused && error.is_unavailable()),
            };
            if !should_retry {
                // After a status, the stream has ended and the connection is usable. After other errors, the call may
                // still be running on it.
                if matches!(error, Error::Status { .. }) {
                    self.link = Some(link);
                }
                return Err(match error {
                    Error::Deadline(None) => Error::Deadline(self.cause.take()),
                    error => error,
                });
            }
            self.fail_over(&error);
            // The next member may not accept this member's token, so allow another login.
            (failures, has_new_token) = (failures + 1, false);
            if error.is_deadline() {
                attempt_max = (attempt_max * 2).min(ATTEMPT_TIMEOUT_MAX);
            }
            // Pause only after a whole round, so that a failover is immediate.
            if failures.is_multiple_of(endpoints) {
                self.back_off(&mut pause, retry_until)?;
            }
        }
    }

    /// Records a failure of the current endpoint and moves on to the next endpoint.
    fn fail_over(&mut self, error: &Error) {
        let endpoints = &self.settings.endpoints;
        self.cause = Some(format!("{}: {error}", endpoints[self.current].text));
        self.current = (self.current + 1) % endpoints.len();
    }

    /// Returns a connection that is ready for calls, authenticated if a user is configured. Reuses the previous
    /// connection if it is still usable, and otherwise connects to the next reachable endpoint.
    pub fn connect(&mut self, until: Option<Instant>) -> Result<Link, Error> {
        // A connection that has received a GOAWAY accepts no new streams.
        if let Some(link) = self.link.take().filter(|link| !link.connection.is_ending()) {
            return Ok(link);
        }
        let mut pause = BACKOFF_MIN;
        loop {
            for _ in 0..self.settings.endpoints.len() {
                let Some(mut link) = self.dial(until) else { break };
                let has_choice = self.settings.endpoints.len() > 1;
                match self.authenticate(&mut link, until) {
                    Ok(()) => return Ok(link),
                    Err(error @ Error::Deadline(_)) => self.fail_over(&error),
                    Err(error) if error.is_unavailable() => self.fail_over(&error),
                    Err(error) if error.is_learner_rejection() && has_choice => {
                        self.fail_over(&error)
                    }
                    // Other errors, such as a wrong password, would be the same on every member.
                    Err(error) => return Err(Error::Login(Box::new(error))),
                }
            }
            self.back_off(&mut pause, until).map_err(|error| match error {
                // etcd's clients log in while they connect, so this timeout counts as a failed login.
                Error::Deadline(_) if self.has_password() && self.token.is_none() => {
                    Error::Login(Box::new(error))
                }
                error => error,
            })?;
        }
    }

    fn dial(&mut self, until: Option<Instant>) -> Option<Link> {
        if until.is_some_and(|until| Instant::now() >= until) {
            return None;
        }
        let mut cause = None;
        let found = dial::race(&self.settings, self.current, until, &mut |failure| {
            self.debug(|| failure.clone());
            cause = Some(failure);
        });
        // Keep the earlier cause if this round has found none.
        self.cause = cause.or(self.cause.take());
        let (index, link) = found?;
        self.current = index;
        self.debug(|| format!("connected to {}", self.settings.endpoints[index].text));
        Some(link)
    }

    /// Logs in if necessary and returns the auth token. `None` if there is no user or authentication is disabled.
    pub fn token(&mut self, until: Instant) -> Result<Option<String>, Error> {
        let link = self.connect(Some(until))?;
        self.link = Some(link);
        Ok(self.token.clone())
    }

    /// Drops the auth token and the connection, so that the next call logs in again. Does nothing if the client has no
    /// password to log in with.
    pub fn forget_token(&mut self) {
        if self.has_password() {
            self.token = None;
            self.link = None;
        }
    }

    fn has_password(&self) -> bool {
        matches!(self.settings.login, Login::Password { .. })
    }

    fn authenticate(&mut self, link: &mut Link, until: Option<Instant>) -> Result<(), Error> {
        // The login has its own time limit, so that a frozen member does not use up the whole deadline.
        let limit = Instant::now() + dial::attempt_timeout(&self.settings);
        let until = until.map_or(limit, |until| until.min(limit));
        if let (None, Login::Password { name, password }) = (&self.token, &self.settings.login) {
            let request =
                pb::AuthenticateRequest { name: name.clone(), password: password.clone() };
            let mut response = Bytes::new();
            let stop = &self.settings.stop;
            let request = request.encode_to_vec();
            let result =
                link.call(Method::Authenticate, &request, Some(until), stop, &mut |message| {
                    response = Bytes::copy_from_slice(message);
                });
            match result {
                Ok(()) => {
                    let response = pb::AuthenticateResponse::decode(response)
                        .map_err(|error| Error::status(Code::Internal, error.to_string()))?;
                    self.token = Some(response.token);
                }
                // Authentication is disabled, so no token is needed.
                Err(error) if error.has_message("authentication is not enabled") => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(token) = &self.token {
            link.connection.set_token(token.clone());
        }
        Ok(())
    }

    /// Sleeps for `pause` before a retry, and doubles `pause` for the next retry, up to `BACKOFF_MAX`. Fails if the
    /// deadline `until` passes or the client is cancelled.
    fn back_off(&mut self, pause: &mut Duration, until: Option<Instant>) -> Result<(), Error> {
        let wake = Instant::now() + *pause;
        *pause = (*pause * 2).min(BACKOFF_MAX);
        loop {
            if self.settings.stop.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
            let now = Instant::now();
            if until.is_some_and(|until| now >= until) {
                return Err(Error::Deadline(self.cause.take()));
            }
            if now >= wake {
                return Ok(());
            }
            std::thread::sleep(WAIT_MAX.min(wake - now));
        }
    }

    fn debug(&self, text: impl FnOnce() -> String) {
        if self.settings.is_verbose {
            eprintln!("debug: {}", text());
        }
    }
}
