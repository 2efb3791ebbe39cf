//! Commands for leases, members and endpoints.

use std::ffi::OsString;

use clap::{Args, Subcommand};

use crate::ctl::failure::Failure;
use crate::ctl::number;

#[derive(Clone, Debug, Args)]
pub struct Cluster {
    /// Contact all members of the cluster, not only those in --endpoints
    #[arg(long, global = true)]
    pub cluster: bool,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Lease {
    /// Create a lease
    Grant {
        /// Time to live without renewal, in seconds
        #[arg(value_name = "TTL")]
        args: Vec<String>,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// Lease ID in hexadecimal
        #[arg(value_name = "LEASE")]
        args: Vec<String>,
    },
    /// Keep renewing a lease until interrupted
    KeepAlive {
        /// Lease ID in hexadecimal
        #[arg(value_name = "LEASE")]
        args: Vec<String>,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
    /// Show the remaining time of a lease
    Timetolive(TimeToLive),
    /// Show all leases
    List,
}

#[derive(Clone, Debug, Args)]
pub struct TimeToLive {
    /// Lease ID in hexadecimal
    #[arg(value_name = "LEASE")]
    pub args: Vec<String>,
    /// Also show the keys attached to the lease
    #[arg(long)]
    pub keys: bool,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Member {
    /// Add a member to the cluster; start the new member's server afterwards
    Add(MemberAdd),
    /// Remove a member
    Remove {
        /// Member ID in hexadecimal
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Change the peer URLs of a member
    Update(MemberUpdate),
    /// Promote a learner to a voting member
    Promote {
        /// Member ID in hexadecimal
        #[arg(value_name = "MEMBER_ID")]
        args: Vec<String>,
    },
    /// Show all members: ID, status, name, peer URLs, client URLs, whether it is a learner
    List(MemberList),
}

#[derive(Clone, Debug, Args)]
pub struct MemberAdd {
    #[arg(value_name = "NAME")]
    pub args: Vec<String>,
    /// Peer URLs of the member, separated by commas
    #[arg(long, value_name = "URLS", default_value = "")]
    pub peer_urls: String,
    /// Add the member as a learner, which receives all data but does not vote
    #[arg(long)]
    pub learner: bool,
}

impl MemberAdd {
    /// Validates the arguments. Returns the member's name and peer URLs.
    pub fn check(&self) -> Result<(&str, Vec<String>), Failure> {
        let name = match &self.args[..] {
            [] => return Err(Failure::arguments("member name not provided")),
            [name] => name,
            several => {
                let is_url = |arg: &&String| arg.to_ascii_lowercase().starts_with("http");
                let urls = several.iter().filter(is_url);
                let asked = urls.map(|url| format!(", did you mean --peer-urls={url}"));
                let text = format!("too many arguments{}", asked.collect::<String>());
                return Err(Failure::arguments(text));
            }
        };
        if self.peer_urls.is_empty() {
            return Err(Failure::arguments("member peer urls not provided")
                .with_hint("for example --peer-urls=http://HOST:2380"));
        }
        Ok((name, split(&self.peer_urls)))
    }
}

#[derive(Clone, Debug, Args)]
pub struct MemberUpdate {
    /// Member ID in hexadecimal
    #[arg(value_name = "MEMBER_ID")]
    pub args: Vec<String>,
    /// New peer URLs of the member, separated by commas
    #[arg(long, value_name = "URLS", default_value = "")]
    pub peer_urls: String,
}

impl MemberUpdate {
    pub fn check(&self) -> Result<(u64, Vec<String>), Failure> {
        let id = member_id(&self.args)?;
        if self.peer_urls.is_empty() {
            return Err(Failure::arguments("member peer urls not provided"));
        }
        Ok((id, split(&self.peer_urls)))
    }
}

#[derive(Clone, Debug, Args)]
pub struct MemberList {
    /// Consistency of the read: l for linearizable, s for serializable
    #[arg(long, value_name = "l|s", default_value = "l")]
    pub consistency: String,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Endpoint {
    /// Read a key through each endpoint, and show how long it took
    Health,
    /// Show version, size, leader, indices and errors of each endpoint
    Status,
    /// Show a hash of each endpoint's keys and values, including old revisions
    Hashkv(HashKv),
}

#[derive(Clone, Debug, Args)]
pub struct HashKv {
    /// Last revision that the hash includes [default: the newest]
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub rev: i64,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum Alarm {
    /// Disarm all alarms
    Disarm,
    /// Show all alarms
    List,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Downgrade {
    /// Check whether the cluster can be downgraded to this version
    Validate {
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Start a downgrade, so that members of the older target version may join
    Enable {
        #[arg(value_name = "VERSION")]
        args: Vec<String>,
    },
    /// Cancel the downgrade
    Cancel,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Snapshot {
    /// Save a snapshot of one member's data to a file; - means standard output
    Save {
        #[arg(value_name = "FILE")]
        args: Vec<OsString>,
    },
}

/// Returns the target version of a downgrade, which must be the only argument.
pub fn target_version(args: &[String]) -> Result<&str, Failure> {
    match args {
        [] => Err(Failure::arguments("TARGET_VERSION not provided")),
        [version] if version.is_empty() => Err(Failure::arguments("target version not provided")),
        [version] => Ok(version),
        _ => Err(Failure::arguments("too many arguments")),
    }
}

/// Parses the only argument as a hexadecimal member ID.
pub fn member_id(args: &[String]) -> Result<u64, Failure> {
    let [id] = args else { return Err(Failure::arguments("member ID is not provided")) };
    number::unsigned(id, 16).map_err(|why| {
        Failure::arguments(format!("bad member ID arg ({why}), expecting ID in Hex"))
    })
}

pub fn lease_id(id: &str) -> Result<i64, Failure> {
    number::integer(id, 16)
        .map_err(|why| Failure::arguments(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}

fn split(urls: &str) -> Vec<String> {
    urls.split(',').map(str::to_owned).collect()
}
