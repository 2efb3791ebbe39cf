//! The decisions of a cluster that forms, repairs and resizes itself.
//!
//! ```text
//! report.rs     what processes tell each other about themselves
//! restore.rs    the restore settings that founders exchange
//! spec.rs       the replicated record of the wanted members and of repairs
//! joiner.rs     a process without a cluster: it waits, joins, or founds one
//! reconcile.rs  the leader's next step towards the wanted members
//! ```
//!
//! Invariants:
//!
//! - A member ID belongs to one copy of the data. A process that has lost or left its data draws a new ID, so no vote
//!   and no acknowledged entry is ever forgotten under an old one.
//! - Only the leader changes the members, one change at a time. Without a majority, nothing changes.
//! - Silence is never evidence. It neither founds a cluster nor removes a voter.

mod joiner;
mod reconcile;
mod report;
pub(crate) mod restore;
mod spec;
#[cfg(test)]
mod tests;

use crate::membership::Member;

pub(crate) use joiner::FORCED;
pub use joiner::{Cause, Decision, Joiner, Response};
pub(crate) use reconcile::{Health, Situation, Step};
pub(crate) use report::lost_majority;
pub use report::{Former, Report, State, View, Waiting, running_majority};
pub use spec::{Repair, Resize, Spec};

/// The sizes that a cluster can be asked to have.
pub const SIZES: [usize; 4] = [1, 3, 5, 7];
/// Pause between two rounds of reports of a process that waits for a cluster.
pub const WAITING_INTERVAL_MS: u64 = 250;
/// A round of reports ends after this time. Peers that have not responded count as silent.
pub const ROUND_TIMEOUT_MS: u64 = 1_500;
/// A report shows for this long that its sender is running. Two rounds fit into it.
pub(crate) const FRESH_MS: u64 = 2 * (WAITING_INTERVAL_MS + ROUND_TIMEOUT_MS);
/// Maximum number of processes whose reports are kept.
pub(crate) const REPORTS_MAX: usize = 64;
/// The type of the alarm for repeated repairs, and for a member that gets no store. etcd's types are 1 (NOSPACE) and 2
/// (CORRUPT); this one stops no request.
pub const REPAIRS_ALARM: i32 = 3;
/// The type of the alarm for a second cluster or a forked history. It stops no request either.
pub(crate) const SPLIT_ALARM: i32 = 4;

/// The key that sorts names, so that `ringd-9` precedes `ringd-10`.
pub(crate) fn name_order(name: &str) -> (usize, &str) {
    (name.len(), name)
}

fn join_member_names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    // With etcd's flags, a member has no name until it has served.
    let name_of =
        |it: &Member| if it.name.is_empty() { format!("{:x}", it.id) } else { it.name.clone() };
    join_names(&members.into_iter().map(name_of).collect::<Vec<String>>())
}

fn join_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names: Vec<&str> = names.into_iter().map(String::as_str).collect();
    names.sort_by_key(|name| name_order(name));
    names.join(", ")
}
