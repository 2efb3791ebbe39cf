//! `etcdutl migrate`. ringd's data is not tied to an etcd version: each release reads the data of earlier ones. So the
//! command does nothing for the current version, and points to `ringd export` for any other.

use super::Failure;
use crate::shell::disk::data_dir::DataDir;
use crate::version;
use clap::Args;
use std::path::PathBuf;

/// The oldest etcd version, as `(major, minor)`, that `etcdutl migrate --target-version` accepts.
const OLDEST: (u64, u64) = (3, 5);

#[derive(Debug, Args)]
pub struct Migrate {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// etcd version to prepare the data for, such as 3.7
    #[arg(long, value_name = "VERSION")]
    target_version: String,
    /// Accepted for compatibility; without effect
    #[arg(long, hide = true)]
    force: bool,
}

impl Migrate {
    pub fn run(&self) -> Result<String, Failure> {
        let target = &self.target_version;
        let parts: Vec<&str> = target.split('.').collect();
        let [major, minor] = parts[..] else {
            return Err(Failure::arguments(format!(
                "wrong target version format, expected \"X.Y\", got {target:?}"
            )));
        };
        let (Ok(major), Ok(minor)) = (major.parse(), minor.parse()) else {
            return Err(Failure::arguments(format!("failed to parse target version: {target:?}")));
        };
        if (major, minor) < OLDEST {
            return Err(Failure::arguments(format!(
                "target version {target:?} not supported. Minimal \"3.5\""
            )));
        }
        // Only the error matters: the directory must be that of a stopped member.
        DataDir::inspect(&self.data_dir, None)?;
        if format!("{major}.{minor}.0") == version::CLUSTER_VERSION {
            eprintln!("the data is up to date");
            return Ok(String::new());
        }
        let dir = self.data_dir.display();
        Err(format!(
            "the data of ringd is not tied to a version of etcd; `ringd export {dir} NEW-DIR` makes a data directory for \
             etcd itself"
        )
        .into())
    }
}
