//! A client of ringd and etcd with sockets that wait: for `ringd ctl`, and for discovery.
//!
//! ```text
//! dial.rs     connects to the first endpoint that answers
//! link.rs     one connection
//! watch.rs    watchers that outlive their connections
//! session.rs  a lease that is kept alive beside other work
//! socket.rs, tls.rs, error.rs
//! ```
//!
//! What the bytes mean is `crate::client`. A [`Client`] tries its endpoints in turns until one answers or time is up.
//! Invariant: a request that may have taken effect is sent a second time only if a repetition does no harm. One that no
//! server has looked at is always sent again.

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
use link::Link;

/// gRPC's clients do not ask more often for a sign of life, and servers send those away who do.
pub const SILENCE_MIN: Duration = Duration::from_secs(10);
/// However long something is waited for, it is looked this often whether the program is to end.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// Between two rounds through all endpoints: the first pause, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// After this idle time, the member may be frozen or gone. A request that cannot be repeated gets a new connection,
/// whose handshake shows that the member answers.
const IDLE_MAX: Duration = Duration::from_millis(250);
/// Limit of the first attempt of [`Client::call_anywhere`]. It doubles with each attempt.
const FIRST_ATTEMPT: Duration = Duration::from_millis(500);
/// It stops growing above the servers' own limit for a request.
const LAST_ATTEMPT: Duration = Duration::from_secs(8);

/// How the client authenticates.
#[derive(Clone, Debug, Default)]
pub enum Login {
    #[default]
    Nobody,
    Token(String),
    Password {
        name: String,
        password: String,
    },
}

#[derive(Clone, Debug)]
pub struct Settings {
    /// At least one.
    pub endpoints: Vec<Endpoint>,
    /// Needed if an endpoint has TLS.
    pub tls: Option<Arc<ClientConfig>>,
    /// Host name that the servers' certificates must be valid for, if it is not the host of the endpoint.
    pub server_name: Option<String>,
    pub login: Login,
    /// Limit of one attempt to connect; zero for none.
    pub dial_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub request_bytes_max: usize,
    pub answer_bytes_max: usize,
    /// Becomes true when all waiting is to end.
    pub stop: Arc<AtomicBool>,
    /// Tells on the standard error what is done.
    pub is_chatty: bool,
}

impl Settings {
    /// etcd's defaults, without TLS and for nobody.
    pub fn new(endpoints: Vec<Endpoint>) -> Settings {
        Settings {
            endpoints,
            tls: None,
            server_name: None,
            login: Login::Nobody,
            dial_timeout: Duration::from_secs(2),
            keepalive_time: SILENCE_MIN,
            keepalive_timeout: Duration::from_secs(6),
            request_bytes_max: 2 << 20,
            answer_bytes_max: i32::MAX as usize,
            stop: Arc::new(AtomicBool::new(false)),
            is_chatty: false,
        }
    }
}

/// Files for TLS, as options name them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Files<'a> {
    pub cert: Option<&'a Path>,
    pub key: Option<&'a Path>,
    pub cacert: Option<&'a Path>,
    /// Any certificate of a server is taken.
    pub takes_any: bool,
}

impl Files<'_> {
    /// None if no endpoint has TLS.
    pub fn read(&self, endpoints: &[Endpoint]) -> Result<Option<Arc<ClientConfig>>, String> {
        if !endpoints.iter().any(|endpoint| endpoint.is_tls) {
            return Ok(None);
        }
        tls::client(self.cert, self.key, self.cacert, self.takes_any).map(Some)
    }
}

/// The failures after which a request is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    /// Only if no server has looked at it.
    Refused,
    /// Also if its outcome is unknown.
    Unavailable,
    /// Also if the answer is late.
    Slow,
}

impl Retry {
    fn of(method: Method) -> Retry {
        use Method::*;
        // etcd's clients repeat these too. At worst, a lease without keys is left over until it expires.
        let is_harmless = matches!(
            method,
            LeaseGrant | LeaseRevoke | LeaseKeepAlive | Alarm | Snapshot | Defragment | MoveLeader
        );
        if method.only_reads() || is_harmless { Retry::Unavailable } else { Retry::Refused }
    }
}

pub struct Client {
    settings: Settings,
    /// Index of the endpoint that is connected, or is dialled first.
    current: usize,
    link: Option<Link>,
    token: Option<String>,
    /// When the last request was last sent. A renewed lease counts from then.
    last_attempt: Instant,
    /// The last request was sent more than once.
    was_repeated: bool,
    /// The last failure.
    trouble: Option<String>,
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
            trouble: None,
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// One request and its answer.
    pub fn call<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
        until: Instant,
    ) -> Result<R, Error> {
        self.unary(method, request, until, Retry::of(method))
    }

    /// The same for a small request that the caller knows to be safe to repeat. If a member does not answer soon, the
    /// next one is asked.
    pub fn call_anywhere<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
        until: Instant,
    ) -> Result<R, Error> {
        self.unary(method, request, until, Retry::Slow)
    }

    fn unary<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
        until: Instant,
        retry: Retry,
    ) -> Result<R, Error> {
        let mut answer = Bytes::new();
        self.send(method, &request.encode_to_vec(), Some(until), retry, &mut |message| {
            answer = Bytes::copy_from_slice(message);
        })?;
        R::decode(answer).map_err(|error| Error::status(Code::Internal, error.to_string()))
    }

    /// A request with an answer of many messages. It begins anew only as long as there was none.
    pub fn stream(
        &mut self,
        method: Method,
        request: &[u8],
        until: Option<Instant>,
        on_message: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        self.send(method, request, until, Retry::of(method), on_message)
    }

    fn send(
        &mut self,
        method: Method,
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
        if retry == Retry::Refused {
            self.link.take_if(|link| link.idle_time() > IDLE_MAX);
        }
        let endpoints = self.settings.endpoints.len();
        let stop = self.settings.stop.clone();
        let (mut failures, mut has_new_token) = (0, false);
        let (mut pause, mut attempt_max) = (PAUSE_MIN, FIRST_ATTEMPT);
        loop {
            let mut link = self.connect(until)?;
            // A member that is cut off refuses at once then. If all do, the request waits at one for a leader.
            if endpoints > 1 && failures < endpoints {
                link.connection.require_leader();
            }
            self.last_attempt = Instant::now();
            self.was_repeated = failures > 0;
            // An attempt is given up only if there is time for a longer one: all members may be slow.
            let has_time = until.is_none_or(|until| self.last_attempt + 3 * attempt_max <= until);
            let attempt_end =
                (retry == Retry::Slow && has_time).then(|| self.last_attempt + attempt_max);
            let deadline = until.into_iter().chain(attempt_end).min();
            let mut has_begun = false;
            let result = link.call(method, request, deadline, &stop, &mut |message| {
                // The only message of such a call counts when the call has ended well.
                has_begun = retry != Retry::Slow;
                on_message(message);
            });
            let Err(error) = result else {
                self.link = Some(link);
                return Ok(());
            };
            self.debug(|| format!("{}: {error}", method.path()));
            if error.wants_new_token() && self.has_password() && !has_new_token && !has_begun {
                has_new_token = true;
                self.token = None;
                continue;
            }
            let tries_again = match &error {
                _ if has_begun => false,
                Error::Deadline(_) => deadline != until,
                _ if error.is_of_learner() => endpoints > 1,
                _ => error.is_refusal() || (retry != Retry::Refused && error.is_unavailable()),
            };
            if !tries_again {
                if matches!(error, Error::Status { .. }) {
                    self.link = Some(link);
                }
                return Err(match error {
                    Error::Deadline(None) => Error::Deadline(self.trouble.take()),
                    error => error,
                });
            }
            self.pass_over(&error);
            // The next member may not know the token of this one.
            (failures, has_new_token) = (failures + 1, false);
            if error.is_deadline() {
                attempt_max = (attempt_max * 2).min(LAST_ATTEMPT);
            }
            if failures.is_multiple_of(endpoints) {
                self.rest(&mut pause, until)?;
            }
        }
    }

    /// The current endpoint has failed, so the next connection begins with the one after it.
    fn pass_over(&mut self, error: &Error) {
        let endpoints = &self.settings.endpoints;
        self.trouble = Some(format!("{}: {error}", endpoints[self.current].text));
        self.current = (self.current + 1) % endpoints.len();
    }

    /// A connection on which calls can be made, by the user if there is one: the last one if it is still good, else
    /// to the next endpoint that can be reached.
    pub fn connect(&mut self, until: Option<Instant>) -> Result<Link, Error> {
        if let Some(link) = self.link.take().filter(|link| !link.connection.is_ending()) {
            return Ok(link);
        }
        let mut pause = PAUSE_MIN;
        loop {
            for _ in 0..self.settings.endpoints.len() {
                let Some(mut link) = self.dial(until) else { break };
                let has_choice = self.settings.endpoints.len() > 1;
                match self.authenticate(&mut link, until) {
                    Ok(()) => return Ok(link),
                    Err(error @ Error::Deadline(_)) => self.pass_over(&error),
                    Err(error) if error.is_unavailable() => self.pass_over(&error),
                    Err(error) if error.is_of_learner() && has_choice => self.pass_over(&error),
                    Err(error) => return Err(Error::Login(Box::new(error))),
                }
            }
            self.rest(&mut pause, until).map_err(|error| match error {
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
        let mut trouble = None;
        let found = dial::race(&self.settings, self.current, until, &mut |failure| {
            self.debug(|| failure.clone());
            trouble = Some(failure);
        });
        self.trouble = trouble.or(self.trouble.take());
        let (index, link) = found?;
        self.current = index;
        self.debug(|| format!("connected to {}", self.settings.endpoints[index].text));
        Some(link)
    }

    /// The token that authenticates requests; none if the servers require no user.
    pub fn token(&mut self, until: Instant) -> Result<Option<String>, Error> {
        let link = self.connect(Some(until))?;
        self.link = Some(link);
        Ok(self.token.clone())
    }

    /// The next connection authenticates anew.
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
        let limit = Instant::now() + dial::attempt_timeout(&self.settings);
        let until = until.map_or(limit, |until| until.min(limit));
        if let (None, Login::Password { name, password }) = (&self.token, &self.settings.login) {
            let request =
                pb::AuthenticateRequest { name: name.clone(), password: password.clone() };
            let mut answer = Bytes::new();
            let stop = &self.settings.stop;
            let request = request.encode_to_vec();
            let result =
                link.call(Method::Authenticate, &request, Some(until), stop, &mut |message| {
                    answer = Bytes::copy_from_slice(message);
                });
            match result {
                Ok(()) => {
                    let answer = pb::AuthenticateResponse::decode(answer)
                        .map_err(|error| Error::status(Code::Internal, error.to_string()))?;
                    self.token = Some(answer.token);
                }
                // Whoever it is may call.
                Err(error) if error.says("authentication is not enabled") => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(token) = &self.token {
            link.connection.set_token(token.clone());
        }
        Ok(())
    }

    /// Waits before the next attempt, unless time is up.
    fn rest(&mut self, pause: &mut Duration, until: Option<Instant>) -> Result<(), Error> {
        let wake = Instant::now() + *pause;
        *pause = (*pause * 2).min(PAUSE_MAX);
        loop {
            if self.settings.stop.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
            let now = Instant::now();
            if until.is_some_and(|until| now >= until) {
                return Err(Error::Deadline(self.trouble.take()));
            }
            if now >= wake {
                return Ok(());
            }
            std::thread::sleep(WAIT_MAX.min(wake - now));
        }
    }

    fn debug(&self, text: impl FnOnce() -> String) {
        if self.settings.is_chatty {
            eprintln!("debug: {}", text());
        }
    }
}
