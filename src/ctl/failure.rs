//! Errors and exit codes of `ringd ctl`.

use std::fmt;

use crate::redact;

/// Exit code for an error that has no more specific code.
pub const EXIT_ERROR: u8 = 1;
/// Exit code when the connection failed or the server rejected the user's credentials.
pub const EXIT_CONNECTION: u8 = 2;
/// Exit code for invalid input to `txn`, `watch` or `check`.
pub const EXIT_INPUT: u8 = 3;
/// Exit code for an unsupported value of an option.
pub const EXIT_FEATURE: u8 = 4;
/// Exit code when the server ended a watch, or when `snapshot save` was interrupted for any reason.
pub const EXIT_INTERRUPTED: u8 = 5;
/// Exit code for invalid command-line arguments.
pub const EXIT_ARGUMENTS: u8 = 128;

/// The error of a failed command. The exit code matches etcdctl's, and so does any text that scripts may parse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub code: u8,
    pub text: String,
    /// A one-line suggestion of what to try next.
    pub hint: Option<String>,
}

impl Failure {
    pub fn new(code: u8, text: impl Into<String>) -> Failure {
        Failure { code, text: text.into(), hint: None }
    }

    pub fn arguments(text: impl Into<String>) -> Failure {
        Failure::new(EXIT_ARGUMENTS, text)
    }

    pub fn input(text: impl Into<String>) -> Failure {
        Failure::new(EXIT_INPUT, text)
    }

    pub fn feature(text: impl Into<String>) -> Failure {
        Failure::new(EXIT_FEATURE, text)
    }

    pub fn error(text: impl Into<String>) -> Failure {
        Failure::new(EXIT_ERROR, text)
    }

    pub fn with_hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = Some(hint.into());
        self
    }
}

/// Formats the error as it is written to standard error.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Error: {}", redact::message(&self.text))?;
        match &self.hint {
            Some(hint) => write!(f, "\nhint: {}", redact::message(hint)),
            None => Ok(()),
        }
    }
}
