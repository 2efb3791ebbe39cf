//! Key-value commands and their conversion to requests.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::Args;

use crate::ctl::failure::Failure;
use crate::ctl::number;
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb as pb;
use crate::proto::prefix_end;
use pb::range_request::{SortOrder, SortTarget};

const ONE_OF_PREFIX_AND_FROM_KEY: &str =
    "`--prefix` and `--from-key` cannot be set at the same time, choose one";
const NO_RANGE_END: &str =
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";

#[derive(Clone, Debug, Args)]
#[command(override_usage = "get [OPTIONS] KEY [RANGE_END]")]
pub struct Get {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Read all keys that begin with KEY
    #[arg(long)]
    pub prefix: bool,
    /// Read all keys greater than or equal to KEY
    #[arg(long)]
    pub from_key: bool,
    /// Return at most this many keys
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub limit: i64,
    /// Read the keys as of this revision instead of the latest
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub rev: i64,
    /// Sort order of the results: ASCEND or DESCEND
    #[arg(long, value_name = "ORDER", default_value = "")]
    pub order: String,
    /// Field to sort the results by: CREATE, KEY, MODIFY, VALUE or VERSION
    #[arg(long, value_name = "TARGET", default_value = "")]
    pub sort_by: String,
    /// Show only the keys, without their values
    #[arg(long)]
    pub keys_only: bool,
    /// Show only the number of keys (with --write-out=fields)
    #[arg(long)]
    pub count_only: bool,
    /// Show only the values, without their keys (with --write-out=simple)
    #[arg(long)]
    pub print_value_only: bool,
    /// Consistency of the read: l for linearizable, s for serializable
    #[arg(long, value_name = "l|s", default_value = "l")]
    pub consistency: String,
    /// Only keys that were created at this revision or later
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub min_create_rev: i64,
    /// Only keys that were created at this revision or before
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub max_create_rev: i64,
    /// Only keys that were last written at this revision or later
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub min_mod_rev: i64,
    /// Only keys that were last written at this revision or before
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub max_mod_rev: i64,
    /// Receive the result in chunks, with the RangeStream RPC (etcd 3.7 and later)
    #[arg(long)]
    pub stream: bool,
}

impl Get {
    pub fn request(&self) -> Result<pb::RangeRequest, Failure> {
        let Some(key) = self.args.first() else {
            return Err(Failure::arguments(
                "get command needs one argument as key and an optional argument as range_end",
            ));
        };
        if self.prefix && self.from_key {
            return Err(Failure::arguments(ONE_OF_PREFIX_AND_FROM_KEY));
        }
        if self.keys_only && self.count_only {
            return Err(Failure::arguments(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        let serializable = is_serializable(&self.consistency)?;
        let (key, range_end) = range(key, self.args.get(1), self.prefix, self.from_key)?;
        let order = match self.order.to_ascii_uppercase().as_str() {
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            "" => SortOrder::None,
            _ => return Err(Failure::feature(format!("bad sort order {}", self.order))),
        };
        let target = match self.sort_by.to_ascii_uppercase().as_str() {
            "CREATE" => SortTarget::Create,
            "KEY" | "" => SortTarget::Key,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => return Err(Failure::feature(format!("bad sort target {}", self.sort_by))),
        };
        // Ascending key order is the default, so the server need not sort.
        let order = match (target, order) {
            (SortTarget::Key, SortOrder::Ascend) => SortOrder::None,
            (_, order) => order,
        };
        for (name, min, max) in [
            ("CreateRev", self.min_create_rev, self.max_create_rev),
            ("ModRev", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                let text = format!("getMin{name}(={min}) > getMax{name}(={max})");
                return Err(Failure::feature(text));
            }
        }
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }
}

#[derive(Clone, Debug, Args)]
#[command(
    override_usage = "put [OPTIONS] KEY [VALUE]",
    after_help = "Without VALUE the standard input is the value. A value that begins with a dash comes after two \
                  dashes: put KEY -- -VALUE"
)]
pub struct Put {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Lease ID in hexadecimal; the key is deleted when the lease ends
    #[arg(long, value_name = "LEASE", default_value = "0", hide_default_value = true)]
    pub lease: String,
    /// Show the previous value
    #[arg(long)]
    pub prev_kv: bool,
    /// Keep the key's current value instead of writing a new one
    #[arg(long)]
    pub ignore_value: bool,
    /// Keep the key attached to its current lease
    #[arg(long)]
    pub ignore_lease: bool,
}

impl Put {
    /// Builds the request. `input` reads the value from standard input if the command line has none.
    pub fn request(
        &self,
        input: impl FnOnce() -> Option<Vec<u8>>,
    ) -> Result<pb::PutRequest, Failure> {
        const TOO_FEW: &str = "put command needs 1 argument and input from stdin or 2 arguments";
        let key = self.args.first().ok_or_else(|| Failure::arguments(TOO_FEW))?;
        if self.ignore_value && self.args.len() > 1 {
            return Err(Failure::arguments(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        let value = match self.args.get(1) {
            Some(value) => bytes(value),
            None if self.ignore_value => Bytes::new(),
            None => {
                let given = input().filter(|value| !value.is_empty());
                given.ok_or_else(|| Failure::arguments(TOO_FEW))?.into()
            }
        };
        let lease = number::integer(&self.lease, 16).map_err(|why| {
            Failure::arguments(format!("bad lease ID ({why}), expecting ID in Hex"))
        })?;
        Ok(pb::PutRequest {
            key: bytes(key),
            value,
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "del [OPTIONS] KEY [RANGE_END]")]
pub struct Del {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Delete all keys that begin with KEY
    #[arg(long)]
    pub prefix: bool,
    /// Delete all keys greater than or equal to KEY
    #[arg(long)]
    pub from_key: bool,
    /// Delete from KEY to RANGE_END at once, without the warning and two-second delay
    #[arg(long)]
    pub range: bool,
    /// Show the deleted keys and their values
    #[arg(long)]
    pub prev_kv: bool,
}

impl Del {
    pub fn request(&self) -> Result<pb::DeleteRangeRequest, Failure> {
        let key = self.args.first().filter(|_| self.args.len() <= 2).ok_or_else(|| {
            Failure::arguments(
                "del command needs one argument as key and an optional argument as range_end",
            )
        })?;
        if self.prefix && self.from_key {
            return Err(Failure::arguments(ONE_OF_PREFIX_AND_FROM_KEY));
        }
        let (key, range_end) = range(key, self.args.get(1), self.prefix, self.from_key)?;
        Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }

    /// Returns a warning for `del A B` without `--range`, because the user may have meant two keys, not a range.
    pub fn warning(&self) -> Option<String> {
        let [from, to] = &self.args[..] else { return None };
        (!self.range).then(|| {
            format!(
                "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 \
                 seconds to cancel. You can provide `--range` flag to avoid the delay.",
                quote(from.as_encoded_bytes()),
                quote(to.as_encoded_bytes())
            )
        })
    }
}

#[derive(Clone, Debug, Args)]
#[command(after_help = TXN_HELP)]
pub struct Txn {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    /// Print a prompt before reading each part of the transaction
    #[arg(long, short)]
    pub interactive: bool,
}

const TXN_HELP: &str = "\
The standard input has three parts, each ended by an empty line: conditions, what to do if all hold, and what to do
otherwise. A condition compares the value, version, create or mod revision, or lease of a key:

  value(\"KEY\") = \"TEXT\"      version(\"KEY\") > \"0\"      mod(\"KEY\") < \"1234\"

What to do are lines with get, put and del, with their options.";

#[derive(Clone, Debug, Args)]
#[command(
    override_usage = "watch [OPTIONS] [KEY [RANGE_END]] [-- COMMAND [ARGUMENTS]]",
    after_help = "COMMAND runs once for each event, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and \
                  ETCD_WATCH_VALUE in its environment. ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END can take the \
                  place of KEY and RANGE_END."
)]
pub struct Watch {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    #[arg(last = true, hide = true)]
    pub exec: Vec<OsString>,
    /// Watch all keys that begin with KEY
    #[arg(long)]
    pub prefix: bool,
    /// Start watching from this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub rev: i64,
    /// Show the value before each change
    #[arg(long)]
    pub prev_kv: bool,
    /// Request periodic progress notifications, which report the current revision
    #[arg(long)]
    pub progress_notify: bool,
    /// Read commands from standard input: "watch [OPTIONS] KEY [RANGE_END]" or "progress"
    #[arg(long, short)]
    pub interactive: bool,
    /// Whether the command line ends with `--`. That is an error, because `--` must be followed by a program to run for
    /// each watch event.
    #[arg(skip)]
    pub ends_with_separator: bool,
}

impl Watch {
    /// Builds the request that creates the watch. `env` holds the key and range end from `ETCDCTL_WATCH_KEY` and
    /// `ETCDCTL_WATCH_RANGE_END`, if set. They are used when the command line has no key.
    pub fn request(&self, env: &[OsString]) -> Result<pb::WatchCreateRequest, Failure> {
        let bad = |why: &str| Failure::arguments(format!("bad number of arguments{why}"));
        if self.ends_with_separator {
            return Err(bad(" (found separator --, but no commands)"));
        }
        if !env.is_empty() && !self.args.is_empty() {
            return Err(bad(" (found conflicting environment key)"));
        }
        let args = if self.args.is_empty() { env } else { &self.args };
        let (key, end) = match args {
            [key] => (key, None),
            [_, _] if self.prefix => {
                return Err(Failure::arguments(
                    "`range_end` and `--prefix` are mutually exclusive",
                ));
            }
            [key, end] => (key, Some(end)),
            _ => return Err(bad("")),
        };
        let (key, range_end) = range(key, end, self.prefix, false)?;
        Ok(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            ..Default::default()
        })
    }
}

#[derive(Clone, Debug, Args)]
pub struct Compaction {
    #[arg(value_name = "REVISION")]
    pub args: Vec<String>,
    /// Wait until the compacted revisions are physically removed
    #[arg(long)]
    pub physical: bool,
}

impl Compaction {
    pub fn request(&self) -> Result<pb::CompactionRequest, Failure> {
        let [revision] = &self.args[..] else {
            return Err(Failure::arguments("compaction command needs 1 argument"));
        };
        let revision = number::integer(revision, 10).map_err(Failure::error)?;
        Ok(pb::CompactionRequest { revision, physical: self.physical })
    }
}

pub fn bytes(text: &OsString) -> Bytes {
    text.clone().into_vec().into()
}

/// Whether `--consistency` asks for a serializable read, as opposed to a linearizable one.
pub fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(Failure::feature(format!("unknown consistency flag {other:?}"))),
    }
}

fn range(
    key: &OsString,
    end: Option<&OsString>,
    prefix: bool,
    from_key: bool,
) -> Result<(Bytes, Bytes), Failure> {
    let key = bytes(key);
    match end {
        Some(_) if prefix || from_key => Err(Failure::arguments(NO_RANGE_END)),
        Some(end) => Ok((key, bytes(end))),
        None if !prefix && !from_key => Ok((key, Bytes::new())),
        // The range end `\0` means that there is no upper bound.
        None if from_key && !key.is_empty() => Ok((key, Bytes::from_static(b"\0"))),
        None => Ok(prefix_range(&key)),
    }
}

/// Returns the key and range end that cover all keys with `prefix`.
pub fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    match prefix {
        [] => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        _ => (Bytes::copy_from_slice(prefix), prefix_end(prefix)),
    }
}
