//! The etcd version that this server reports, and ringd's own versions and feature levels.
//!
//! Clients depend on the reported version: the Kubernetes apiserver requires at least 3.4.31 and not 3.5.0-3.5.12, test
//! frameworks choose flag names by it, and `RangeStream` requires 3.7.

/// The etcd version reported by `--version`, `/version` and `Status`.
pub const VERSION: &str = "3.7.5";

/// The etcd cluster version that ringd reports, in the form `major.minor.0`. It is also reported as
/// `Status.storage_version`, although ringd has its own data format.
pub const CLUSTER_VERSION: &str = "3.7.0";

/// The oldest cluster version that this member claims to support when talking to etcd members. Same value as in etcd.
pub const MIN_CLUSTER_VERSION: &str = "3.0.0";

/// ringd's own version.
pub const RINGD_VERSION: &str = env!("CARGO_PKG_VERSION");

/// All cluster feature levels, each with the first ringd release that supports it.
///
/// A feature level is the version of the rules for applying log entries, and is part of the replicated state. All
/// members must apply an entry identically, so a release that changes an entry's effect must introduce a new level.
/// Level 1 is the behaviour of git commit 0a01d17.
pub const LEVELS: &[(u16, &str)] = &[(1, "0.1.0"), (2, "0.2.0"), (3, "0.3.0")];

/// The highest cluster feature level (version of the rules for applying log entries) that this release supports.
pub const LEVEL: u16 = LEVELS[LEVELS.len() - 1].0;

/// The first cluster feature level (version of the rules for applying log entries) at which lease checkpoints take
/// effect.
pub const LEASE_CHECKPOINTS: u16 = 2;

/// The first cluster feature level (version of the rules for applying log entries) at which the store may split a value
/// into chunks. The first ringd release cannot read split values. That is safe, because that release cannot run in a
/// cluster at this level.
pub const CHUNKED_RECORDS: u16 = 2;

/// The first cluster feature level at which members may compress their store and their log, and send compressed records
/// in snapshots. Earlier releases cannot read such data.
pub const COMPRESSION: u16 = 3;

/// The highest cluster feature level without compression. Members announce it when they connect, whatever their flags
/// are. A member that compresses then tells the leader that it wants a higher level.
pub(crate) const UNCOMPRESSED: u16 = COMPRESSION - 1;

/// Parses the major and minor number of an etcd version.
pub fn minor_of(version: &str) -> Option<(u16, u16)> {
    let mut numbers = version.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// The oldest etcd version that can be in the same cluster as ringd.
pub(crate) const OLDEST_ETCD: (u16, u16) = (3, 5);

/// Whether `cluster_version` is 3.5 or older. etcd records a storage version (of its database schema) only from 3.6 on.
pub(crate) fn is_before_3_6(cluster_version: &str) -> bool {
    minor_of(cluster_version).is_some_and(|version| version < (3, 6))
}

/// Returns the first ringd release that supports a cluster feature level (version of the rules for applying log
/// entries), or `None` for an unknown level.
pub fn release_of(level: u16) -> Option<&'static str> {
    LEVELS.iter().find(|(known, _)| *known == level).map(|(_, release)| *release)
}

/// Returns the oldest peer protocol version that members may use once the cluster has reached feature level `level`
/// (the version of the rules for applying log entries). Every ringd release that supports the level also supports the
/// returned protocol version, so the limit locks out no usable member.
pub fn peer_protocol_min(level: u16) -> u16 {
    if level < 2 { 1 } else { 2 }
}

/// The error for a ringd release that is too old for its cluster: the cluster already uses features of a later release.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster needs ringd {release} or later; this is ringd {RINGD_VERSION}")]
pub struct TooOld {
    pub release: String,
}

/// The output of `--version`. It has etcd's four lines, because other programs parse them.
pub fn text() -> String {
    format!(
        "etcd Version: {VERSION}\nGit SHA: ringd {RINGD_VERSION}\nGo Version: none (ringd is written in Rust)\nGo OS/Arch: {}/{}\n",
        std::env::consts::OS,
        go_arch(std::env::consts::ARCH)
    )
}

/// Converts Rust's name of a CPU architecture to Go's name, as etcd prints it.
fn go_arch(rust: &str) -> &str {
    match rust {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64",
        other => other,
    }
}

#[doc(hidden)]
#[deprecated(note = "use `CHUNKED_RECORDS`")]
pub const PIECES: u16 = CHUNKED_RECORDS;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_output_has_the_same_four_lines_as_etcd() {
        let text = text();
        let heads: Vec<_> = text.lines().map(|l| l.split(": ").next().unwrap_or("")).collect();
        assert_eq!(heads, ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]);
        assert!(text.starts_with("etcd Version: 3.7.5\n"));
        assert!(text.ends_with('\n'));
    }

    #[test]
    fn each_feature_level_comes_from_a_newer_release() {
        let numbers = |release: &str| -> Vec<u32> {
            release.split('.').map(|number| number.parse().unwrap()).collect()
        };
        assert_eq!(LEVELS[0], (1, "0.1.0"));
        for pair in LEVELS.windows(2) {
            assert_eq!(pair[1].0, pair[0].0 + 1);
            assert!(numbers(pair[1].1) > numbers(pair[0].1), "{pair:?}");
        }
        assert_eq!(release_of(LEVEL), LEVELS.last().map(|(_, release)| *release));
        assert_eq!(release_of(LEVEL + 1), None);
    }

    #[test]
    fn cluster_version_is_server_version_with_patch_zero() {
        let minor = VERSION.rsplit_once('.').map(|(minor, _)| format!("{minor}.0"));
        assert_eq!(minor.as_deref(), Some(CLUSTER_VERSION));
    }
}
