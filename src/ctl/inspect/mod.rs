//! The commands that etcdctl does not have: `usage`, `top` and `history`.
//!
//! ```text
//! usage.rs, top.rs, history.rs   each result as JSON and as text; the console serves the same JSON
//! value.rs                       a value as lines; kubernetes.rs: Kubernetes' protobuf objects
//! ```
//!
//! Keys, names and values in all output are escaped with [`crate::text`].

pub mod history;
mod kubernetes;
pub mod top;
pub mod usage;
mod value;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, ValueHint, value_parser};
use unicode_width::UnicodeWidthStr;

use crate::proto::ringdpb::top_request::Order;
use crate::text;
use crate::usage::{DEPTH_DEFAULT, DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX};

#[derive(Debug, Subcommand)]
pub enum Inspect {
    /// Show which prefixes and keys take the most space
    Usage(Usage),
    /// Show which prefixes, clients and methods make the most requests
    Top(Top),
    /// Show the kept versions of a key, and their differences
    History(History),
}

#[derive(Debug, Args)]
pub struct Usage {
    /// Count only keys with this prefix. \xNN stands for a byte, as in the output
    pub prefix: Option<OsString>,
    /// Levels below the prefix that tell rows apart; a level ends with a slash
    #[arg(long, value_name = "N", default_value_t = DEPTH_DEFAULT as u32, value_parser = value_parser!(u32).range(..=DEPTH_MAX as i64))]
    pub depth: u32,
    /// Rows in each list
    #[arg(long, value_name = "N", default_value_t = LIMIT_DEFAULT as u32, value_parser = limit())]
    pub limit: u32,
    /// Read this backup instead of a server
    #[arg(long, value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Top {
    /// Add up all members, instead of the given endpoints
    #[arg(long)]
    pub cluster: bool,
    /// The order of the rows
    #[arg(long, value_enum, default_value = "requests")]
    pub sort: Sort,
    /// Rows in each list
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = limit())]
    pub limit: u32,
    /// Time between two updates
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = interval)]
    pub interval: Duration,
    /// Stop after this many updates; 0 means never [default: never on a terminal, else 1]
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Sort {
    Requests,
    Bytes,
    Latency,
}

impl From<Sort> for Order {
    fn from(sort: Sort) -> Order {
        match sort {
            Sort::Requests => Order::Requests,
            Sort::Bytes => Order::Bytes,
            Sort::Latency => Order::Latency,
        }
    }
}

#[derive(Debug, Args)]
pub struct History {
    /// The key. \xNN stands for a byte, as in the output
    #[arg(id = "KEY")]
    pub key: OsString,
    /// Begin with the version at this revision [default: the newest]
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true, value_parser = value_parser!(i64).range(0..))]
    pub rev: i64,
    /// Maximum number of versions
    #[arg(long, value_name = "N", default_value_t = LIMIT_DEFAULT as u32, value_parser = limit())]
    pub limit: u32,
}

fn limit() -> clap::builder::RangedI64ValueParser<u32> {
    value_parser!(u32).range(1..=LIMIT_MAX as i64)
}

fn interval(text: &str) -> Result<Duration, String> {
    let nanos = crate::config::read_duration(text).map_err(|error| error.to_string())?;
    let interval = Duration::from_nanos(nanos.max(0) as u64);
    if interval < Duration::from_millis(100) {
        Err("the minimum is 100ms".to_owned())
    } else {
        Ok(interval)
    }
}

pub fn key_of(argument: &OsString) -> Vec<u8> {
    text::unescape(argument.as_bytes())
}

/// Formats rows below their titles. The last cell of a row is a name, and is not padded; the others align right.
fn columns<const N: usize>(titles: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = [titles.map(str::to_owned)].into_iter().chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].width()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let numbers =
            row[..N - 1].iter().zip(widths).map(|(cell, width)| format!("{cell:>width$}  "));
        numbers.collect::<String>() + &row[N - 1] + "\n"
    };
    rows.iter().map(line).collect()
}

/// A prefix for a line of text, where the empty one would be invisible.
fn shown(prefix: &str) -> String {
    if prefix.is_empty() { "\"\"".to_owned() } else { prefix.to_owned() }
}
