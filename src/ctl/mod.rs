//! `ringd ctl`, an etcdctl replacement for ringd and etcd: command-line parsing and output formatting.
//!
//! ```text
//! args/       commands, options and the requests built from them; cobra.rs: cobra-compatible parsing
//! txn.rs      parser for the input of `txn`
//! print/      responses in the formats of --write-out
//! inspect/    the commands usage, top and history
//! repair.rs   the differences that `ringd repair` reports
//! failure.rs  exit codes; hint.rs: what to try after an error
//! quote.rs, number.rs  strings, numbers and durations in Go's syntax
//! ```
//!
//! `shell::commands::ctl` executes the commands. This layer uses no sockets, files or clocks.

pub mod args;
pub mod cobra;
mod compat;
pub mod failure;
pub mod hint;
pub(crate) mod inspect;
pub mod number;
pub mod print;
pub mod quote;
pub(crate) mod repair;
pub mod txn;
