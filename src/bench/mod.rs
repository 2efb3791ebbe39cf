//! The load generator behind `ringd bench`. Its sockets and clock are in `shell::commands::bench`.
//!
//! `options` parses the command line, `writes` parses a file of recorded writes, `work` builds the requests, `schedule`
//! decides when to send them, `stats` records the results, `engine` drives all of these, and `report` formats the
//! results.
//!
//! Invariants:
//! - The same options and seed produce the same requests, given the same order of slots.
//! - In the open loop, latency is measured from the time a request was due, even if no slot was free then. A server
//!   stall therefore shows in every request that was due during the stall.
//! - Server input is never trusted: it can end a connection, but never the program.
//!
//! This module has no sockets or clocks (the caller passes the time in nanoseconds), and does not know which server
//! implementation it is testing.

mod compat;
mod engine;
mod limits;
mod options;
mod random;
mod report;
mod schedule;
mod stats;
mod wire;
mod work;
mod writes;

pub use compat::*;
pub use engine::{Engine, LinkId};
pub use limits::READ_BYTES;
pub use options::{Invocation, Options, Shape, parse};
pub use report::{Curve, ErrorReport, Latency, Operation, Report, SecondReport, plot, table};
pub(crate) use schedule::Until;
pub(crate) use writes::append_record;
