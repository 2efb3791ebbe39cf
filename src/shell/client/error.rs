//! Why a call has failed, in the words of etcd's clients.

use std::{fmt, io};

use crate::client::Outcome;
use crate::grpc::Code;
use crate::h2::ErrorCode;

/// What the system says, as Go words it: without a number, and in small letters.
pub fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    let first = chars.next().map(|first| first.to_ascii_lowercase());
    first.into_iter().chain(chars).collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// What the server says.
    Status { code: u32, message: String },
    /// No answer came in time. With what stood in the way, as far as it is known.
    Deadline(Option<String>),
    /// The connection has ended after the request was sent: whether it took effect is not known.
    Lost(String),
    /// The server was going away, and has not looked at the request.
    Refused,
    /// The server does not know this user, or did not answer when it was asked.
    Login(Box<Error>),
    /// Somebody has asked this program to end.
    Interrupted,
}

impl Error {
    pub fn status(code: Code, message: impl Into<String>) -> Error {
        Error::Status { code: code as u32, message: message.into() }
    }

    /// How a call ended that did not end well.
    pub fn of(outcome: Outcome, answer_bytes_max: usize) -> Error {
        match outcome {
            Outcome::Status(code, message) => Error::Status { code, message },
            Outcome::Http(status) => Error::status(
                Code::Unknown,
                format!("unexpected HTTP status code received from server: {status}"),
            ),
            Outcome::TooLong(bytes) => Error::status(
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({bytes} vs. {answer_bytes_max})"),
            ),
            Outcome::Malformed | Outcome::Ok => {
                Error::status(Code::Internal, "the answer cannot be read")
            }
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

    /// The request has certainly had no effect, and another member may take it.
    pub fn is_refusal(&self) -> bool {
        *self == Error::Refused || self.says("etcdserver: no leader") || self.is_of_learner()
    }

    pub fn is_of_learner(&self) -> bool {
        self.says("rpc not supported for learner")
    }

    /// Time ran out, perhaps during the login.
    pub fn is_deadline(&self) -> bool {
        match self {
            Error::Login(error) => error.is_deadline(),
            error => matches!(error, Error::Deadline(_)),
        }
    }

    /// The token is too old, or of a server that has forgotten it: a new one will do.
    pub fn wants_new_token(&self) -> bool {
        let Error::Status { message, .. } = self else { return false };
        message.ends_with("invalid auth token")
            || message.ends_with("revision of auth store is old")
    }

    /// What the server says is exactly this, but for the layer in front.
    pub fn says(&self, text: &str) -> bool {
        matches!(self, Error::Status { message, .. } if message.ends_with(text))
    }

    /// What stood in the way, beyond the text.
    pub fn trouble(&self) -> Option<&str> {
        match self {
            Error::Deadline(trouble) => trouble.as_deref(),
            Error::Login(error) => error.trouble(),
            _ => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // etcd's own errors are shown bare.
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
