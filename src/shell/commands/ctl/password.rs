//! Reads passwords from a terminal, without echo, or from a pipe.

use std::io::{self, IsTerminal, Read};
use std::os::fd::AsRawFd;

use zeroize::Zeroize;

use crate::shell::commands::out;

/// The exit code that shells report after Ctrl-C.
const EXIT_INTERRUPTED: i32 = 130;
const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;
const BACKSPACE: u8 = 8;
const DELETE: u8 = 127;

/// Prints `prompt` and reads one line, without surrounding whitespace. Exits the process on Ctrl-C.
pub fn ask(prompt: &str) -> Result<String, String> {
    out::print(prompt);
    let hidden = io::stdin().is_terminal().then(Hidden::new).flatten();
    let line = read_line(io::stdin().lock(), hidden.is_some());
    // Restore the terminal now, because `exit` runs no destructors.
    drop(hidden);
    // The user's Enter was not echoed.
    out::print("\n");
    if line.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
        std::process::exit(EXIT_INTERRUPTED);
    }
    line.map_err(|error| format!("failed during password entry: {error}"))
}

/// Asks for a new password and its confirmation.
pub fn ask_new(user: &str) -> Result<String, String> {
    let failed = |error: String| format!("failed to ask password: {error}");
    let password = ask(&format!("Password of {user}: ")).map_err(failed)?;
    if password.is_empty() {
        return Err("empty password".to_owned());
    }
    let again =
        ask(&format!("Type password of {user} again for confirmation: ")).map_err(failed)?;
    if again != password {
        return Err("given passwords are different".to_owned());
    }
    Ok(password)
}

/// Reads one line from standard input and returns its first word, or an empty string if there is none.
pub fn first_word() -> String {
    let mut line = String::new();
    let _ = io::stdin().read_line(&mut line);
    line.split_whitespace().next().unwrap_or_default().to_owned()
}

/// Reads one line byte by byte, so that the following input is left for the next prompt. `is_hidden` means that the
/// terminal is in raw mode without echo, so this function handles Backspace, Ctrl-C and Ctrl-D itself.
fn read_line(mut input: impl Read, is_hidden: bool) -> io::Result<String> {
    let mut line = Vec::new();
    loop {
        let mut byte = [0];
        if input.read(&mut byte)? == 0 {
            break;
        }
        match byte[0] {
            b'\n' => break,
            // In piped input a carriage return is followed by a line feed, which must not reach the next prompt.
            b'\r' if is_hidden => break,
            // In raw mode, the terminal no longer handles these keys itself.
            CTRL_D if is_hidden => break,
            CTRL_C if is_hidden => return Err(io::ErrorKind::Interrupted.into()),
            BACKSPACE | DELETE if is_hidden => {
                line.pop();
            }
            byte => line.push(byte),
        }
    }
    let text = String::from_utf8_lossy(&line).trim().to_owned();
    line.zeroize();
    Ok(text)
}

/// A guard that hides typed passwords by turning off the terminal's echo. It holds the terminal settings to restore on
/// drop. It also stops Ctrl-C from raising SIGINT, which would kill the process and leave the echo off.
struct Hidden(libc::termios);

impl Hidden {
    fn new() -> Option<Hidden> {
        let fd = io::stdin().as_raw_fd();
        // SAFETY: all zeros is a valid `termios`, and it is filled before it is used.
        let mut before: libc::termios = unsafe { std::mem::zeroed() };
        // SAFETY: `before` outlives the call.
        if unsafe { libc::tcgetattr(fd, &mut before) } != 0 {
            return None;
        }
        let mut hidden = before;
        hidden.c_lflag &= !(libc::ECHO | libc::ICANON | libc::ISIG);
        // SAFETY: `hidden` outlives the call.
        if unsafe { libc::tcsetattr(fd, libc::TCSANOW, &hidden) } != 0 {
            return None;
        }
        Some(Hidden(before))
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        // SAFETY: the saved settings outlive the call.
        unsafe { libc::tcsetattr(io::stdin().as_raw_fd(), libc::TCSANOW, &self.0) };
    }
}

#[cfg(test)]
mod tests {
    use super::read_line;

    #[test]
    fn piped_password_lines_may_end_with_crlf() {
        let mut input = &b"secret\r\nagain\r\n"[..];
        let lines = [(); 2].map(|()| read_line(&mut input, false).unwrap());
        assert_eq!(lines, ["secret", "again"]);
    }
}
