//! Client errors, with the same texts as in etcd's clients.

use std::{fmt, io};

use crate::client::Outcome;
use crate::grpc::Code;
use crate::h2::ErrorCode;

/// Formats an OS error as Go does: without the error number, and starting in lower case.
pub fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    let first = chars.next().map(|first| first.to_ascii_lowercase());
    first.into_iter().chain(chars).collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The server responded with an error status.
    Status { code: u32, message: String },
    /// The deadline passed without a response. Holds the last underlying failure, if there was one.
    Deadline(Option<String>),
    /// The connection was lost after the request was sent. The request may or may not have taken effect.
    Lost(String),
    /// The server was shutting down and did not process the request.
    Refused,
    /// Authentication failed or timed out.
    Login(Box<Error>),
    /// The call was cancelled, for example by Ctrl-C.
    Interrupted,
}

impl Error {
    pub fn status(code: Code, message: impl Into<String>) -> Error {
        Error::Status { code: code as u32, message: message.into() }
    }

    /// Converts the outcome of a failed gRPC call into an error. `response_bytes_max` is the client's size limit, which
    /// the error for an oversized response quotes.
    pub fn of(outcome: Outcome, response_bytes_max: usize) -> Error {
        match outcome {
            Outcome::Status(code, message) => Error::Status { code, message },
            Outcome::Http(status) => Error::status(
                Code::Unknown,
                format!("unexpected HTTP status code received from server: {status}"),
            ),
            Outcome::TooLong(bytes) => Error::status(
                Code::ResourceExhausted,
                format!(
                    "grpc: received message larger than max ({bytes} vs. {response_bytes_max})"
                ),
            ),
            Outcome::Malformed | Outcome::Ok => {
                Error::status(Code::Internal, "the answer cannot be read")
            }
            // HTTP/2 guarantees that a refused stream was not processed, so it is safe to retry (RFC 9113, section
            // 8.7).
            Outcome::Refused | Outcome::Reset(ErrorCode::REFUSED_STREAM) => Error::Refused,
            Outcome::Reset(code) => {
                Error::Lost(format!("stream terminated by RST_STREAM: {code:?}"))
            }
        }
    }

    pub fn is_unavailable(&self) -> bool {
        match self {
            Error::Status { code, .. } => *code == Code::Unavailable as u32,
            Error::Lost(_) | Error::Refused => true,
            _ => false,
        }
    }

    /// Whether the request certainly had no effect, so that it can be retried on another member.
    pub fn is_refusal(&self) -> bool {
        *self == Error::Refused
            || self.has_message("etcdserver: no leader")
            || self.is_learner_rejection()
    }

    /// A future revision has the same status code, so etcd's clients compare the message too.
    pub(crate) fn is_compacted(&self) -> bool {
        matches!(self, Error::Status { message, .. } if message.ends_with("required revision has been compacted"))
    }

    pub(crate) fn is_permission_denied(&self) -> bool {
        matches!(self, Error::Status { code, .. } if *code == Code::PermissionDenied as u32)
    }

    pub fn is_learner_rejection(&self) -> bool {
        self.has_message("rpc not supported for learner")
    }

    /// Whether the deadline passed, possibly during authentication.
    pub fn is_deadline(&self) -> bool {
        match self {
            Error::Login(error) => error.is_deadline(),
            error => matches!(error, Error::Deadline(_)),
        }
    }

    /// Whether the server rejected the auth token as outdated or unknown. Authenticating again fixes this.
    pub fn wants_new_token(&self) -> bool {
        // The last one means that authentication was enabled after the client had connected.
        self.has_message("invalid auth token")
            || self.has_old_revision()
            || self.has_message("user name is empty")
    }

    /// Whether the request was refused, without any effect, because users or roles have changed since it was checked.
    pub(crate) fn has_old_revision(&self) -> bool {
        self.has_message("revision of auth store is old")
    }

    /// Whether this is a status error whose message ends with `text`. A prefix such as `etcdserver:` is ignored.
    pub fn has_message(&self, text: &str) -> bool {
        matches!(self, Error::Status { message, .. } if message.ends_with(text))
    }

    /// The last failure before the deadline passed, such as a refused connection. `None` if there was none, or if this
    /// error is not a timeout. The `Display` text does not include the cause.
    pub fn cause(&self) -> Option<&str> {
        match self {
            Error::Deadline(cause) => cause.as_deref(),
            Error::Login(error) => error.cause(),
            _ => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // etcd's own errors are printed without the `rpc error` prefix.
            Error::Status { message, .. }
                if message.starts_with("etcdserver:") || message.starts_with("etcdserver/") =>
            {
                f.write_str(message)
            }
            Error::Status { code, message } => match Code::from_number(*code) {
                Some(code) => write!(f, "rpc error: code = {code} desc = {message}"),
                None => write!(f, "rpc error: code = Code({code}) desc = {message}"),
            },
            Error::Deadline(_) => f.write_str("context deadline exceeded"),
            Error::Lost(why) => write!(f, "rpc error: code = Unavailable desc = {why}"),
            Error::Refused => {
                f.write_str("rpc error: code = Unavailable desc = the server is going away")
            }
            Error::Login(error) => error.fmt(f),
            Error::Interrupted => f.write_str("context canceled"),
        }
    }
}
