//! The standard output of commands.

use std::io::{self, Write};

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

fn end(error: &io::Error) -> ! {
    if error.kind() == io::ErrorKind::BrokenPipe {
        std::process::exit(EXIT_BROKEN_PIPE);
    }
    eprintln!("Error: cannot write to the standard output: {error}");
    std::process::exit(EXIT_ERROR);
}
