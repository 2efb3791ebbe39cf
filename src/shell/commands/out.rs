//! The standard output and the errors of commands.

use std::fmt::Display;
use std::io::{self, Write};

use crate::redact;

/// The exit code that shells report for a program killed by SIGPIPE.
const EXIT_BROKEN_PIPE: i32 = 141;
const EXIT_ERROR: i32 = 1;

/// Writes and flushes `bytes`. Exits silently if the reader has closed the pipe, as `head` does.
pub fn write(bytes: &[u8]) {
    let mut out = io::stdout().lock();
    if let Err(error) = out.write_all(bytes).and_then(|()| out.flush()) {
        end(&error);
    }
}

/// Writes `text` to standard output and flushes it. Exits silently if the reader has closed the pipe.
pub fn print(text: impl AsRef<str>) {
    write(text.as_ref().as_bytes());
}

/// Writes an error to standard error, without any secret that it may quote.
pub(crate) fn error(line: impl Display) {
    eprintln!("{}", redact::message(&line.to_string()));
}

fn end(error: &io::Error) -> ! {
    if error.kind() == io::ErrorKind::BrokenPipe {
        std::process::exit(EXIT_BROKEN_PIPE);
    }
    eprintln!("Error: cannot write to the standard output: {error}");
    std::process::exit(EXIT_ERROR);
}
