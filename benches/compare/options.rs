//! The command line.

use std::path::{Path, PathBuf};

use clap::Parser;
use clap::builder::PossibleValuesParser;

use crate::shapes::{FLOODS, PRODUCTION, REALISTIC, Shape};

/// Compares two servers, shape by shape.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo bench --bench compare --", disable_version_flag = true)]
pub struct Options {
    /// The first server, "ringd" in the report
    #[arg(long, default_value = env!("CARGO_BIN_EXE_ringd"), value_name = "FILE")]
    pub ringd: PathBuf,
    /// The second server, "etcd" in the report; tests/tools/build makes this one
    #[arg(
        long,
        default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/bin/etcd"),
        value_name = "FILE"
    )]
    pub etcd: PathBuf,
    /// Members of each cluster, all on this machine
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub members: u8,
    /// How often each of the two is started for each shape
    #[arg(long, default_value_t = 5, value_name = "N")]
    pub pairs: usize,
    /// Only this shape, or the group "production", "realistic" (large values) or "floods"; can be given more than once
    #[arg(long, value_name = "SHAPE")]
    pub only: Vec<String>,
    /// Recorded writes of Kubernetes, for the shapes with real objects; may be compressed (.xz)
    #[arg(long, value_name = "FILE")]
    pub writes: Option<PathBuf>,
    /// Duration of each measured run of `ringd bench`, instead of the shape's own
    #[arg(long, value_name = "N", conflicts_with = "quick", value_parser = clap::value_parser!(u8).range(1..=120))]
    pub seconds: Option<u8>,
    /// Measure what the documentation shows, and write its tables; with names, only these sections
    #[arg(
        long,
        num_args = 0..,
        value_name = "SECTION",
        value_parser = PossibleValuesParser::new(crate::docs::names()),
        conflicts_with_all = ["only", "members", "tls"]
    )]
    pub docs: Option<Vec<String>>,
    /// Short runs over few keys: shows that it works, and no figures to be cited
    #[arg(long)]
    pub quick: bool,
    /// Compare ringd on io_uring with ringd on epoll, instead of ringd with etcd
    #[arg(long, conflicts_with = "docs")]
    pub runtimes: bool,
    /// Compare ringd with two threads and with one, instead of ringd with etcd
    #[arg(long, conflicts_with_all = ["docs", "runtimes"])]
    pub threads: bool,
    /// Clients with TLS, and certificates on both sides
    #[arg(long)]
    pub tls: bool,
    /// Where the report goes
    #[arg(
        long,
        default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/target/compare"),
        value_name = "FOLDER"
    )]
    pub out: PathBuf,
}

impl Options {
    pub fn wants(&self, shape: &Shape) -> bool {
        let selects = |only: &String| match only.as_str() {
            PRODUCTION => shape.is_production,
            REALISTIC => shape.is_realistic && !shape.is_production,
            FLOODS => !shape.flood.is_empty(),
            name => name == shape.name,
        };
        self.only.is_empty() || self.only.iter().any(selects)
    }

    pub fn subjects(&self) -> [Subject<'_>; 2] {
        let subject = |name, binary, args| Subject { name, binary, args };
        match self.runtimes {
            _ if self.threads => [
                subject("2-threads", &self.ringd, &["--ringd-threads=2"]),
                subject("1-thread", &self.ringd, &["--ringd-threads=1"]),
            ],
            false => [subject("ringd", &self.ringd, &[]), subject("etcd", &self.etcd, &[])],
            true => [
                subject("io_uring", &self.ringd, &["--ringd-io=uring"]),
                subject("epoll", &self.ringd, &["--ringd-io=epoll"]),
            ],
        }
    }
}

/// One of the servers that are compared.
pub struct Subject<'a> {
    pub name: &'static str,
    pub binary: &'a Path,
    pub args: &'static [&'static str],
}
