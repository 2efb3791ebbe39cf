//! Progress bar for long commands. It is shown only on a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::{self, IsTerminal};

/// A bar for one of several steps of a command.
pub fn of_step(step: &'static str, bytes: u64) -> ProgressBar {
    of_bytes(bytes).with_message(step)
}

pub fn of_bytes(bytes: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr());
    if !io::stderr().is_terminal() {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    let style =
        ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes}, {eta} to go  {msg}");
    if let Ok(style) = style {
        bar.set_style(style);
    }
    bar
}
