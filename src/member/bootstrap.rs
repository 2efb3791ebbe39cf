//! The first start of a member with etcd's flags: whether it may found a cluster, and with which ID it joins one.

use crate::membership::Cluster;
use crate::peer::Listing;
use crate::version::{OLDEST_ETCD, minor_of};

/// A test of whether two lists of URLs name one member. Cheap tests come first, because the others may wait for DNS.
pub type AreSame<'a> = &'a dyn Fn(&[String], &[String]) -> bool;

/// The initial membership and the id of a new member.
#[derive(Debug)]
pub struct InitialMembership {
    pub cluster: Cluster,
    pub member_id: u64,
    /// Whether the member joins an existing cluster, which will send it a snapshot, instead of founding a new one.
    pub joins: bool,
}

/// The initial cluster settings from etcd's flags.
pub enum Flags<'a> {
    /// `--initial-cluster-state=new`, with the cluster that the flags would found.
    New { cluster: Cluster, member_id: u64 },
    /// `--initial-cluster-state=existing`, with the arguments of [`join`].
    Existing { members: &'a [(String, Vec<String>)], own: &'a [String], tests: &'a [AreSame<'a>] },
}

/// Determines the membership of a member whose store has none. `ask` returns the member list of any peer that responds.
/// `is_first_start` says that the directory has no data.
pub fn membership(
    flags: Flags<'_>,
    is_first_start: bool,
    ask: impl FnOnce() -> Option<Listing>,
) -> Result<InitialMembership, String> {
    let (initial, listing) = match flags {
        // No response is no error: the other founding members may not have started yet.
        Flags::New { cluster, member_id } => (
            InitialMembership { cluster, member_id, joins: false },
            is_first_start.then(ask).flatten(),
        ),
        Flags::Existing { members, own, tests } => {
            let listing = ask().ok_or_else(|| {
                let others = members.iter().flat_map(|(_, urls)| urls).filter(|url| !own.contains(url));
                format!(
                    "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given \
                     URLs ({})",
                    others.cloned().collect::<Vec<_>>().join(",")
                )
            })?;
            (join(&listing, members, own, tests)?, Some(listing))
        }
    };
    // After an earlier start, the client URLs that the cluster knows may be this member's own, and no data was lost.
    if let Some(listing) = listing.filter(|_| is_first_start) {
        reject_if_bootstrapped(&listing, initial.member_id)?;
    }
    Ok(initial)
}

/// Fails if the cluster's member list has client URLs for the member `id`, which proves that the member has run before.
/// It must not restart with an empty data directory, because it would forget its votes and acknowledged entries.
fn reject_if_bootstrapped(listing: &Listing, id: u64) -> Result<(), String> {
    let known = listing.members.iter().find(|member| member.id == id);
    match known {
        Some(member) if !member.client_urls.is_empty() => Err(format!(
            "member {id:x} has already been bootstrapped: the cluster knows it as {:?}, and its data \
             directory is empty; remove it from the cluster, add it again, and start it with \
             --initial-cluster-state=existing; if most members have lost their data, restore a backup, or \
             start a remaining one with --force-new-cluster",
            member.name
        )),
        _ => Ok(()),
    }
}

/// Fails if `page`, the `/version` of an etcd member, shows members that would crash beside this one.
pub(crate) fn reject_if_too_old(page: Result<Vec<u8>, String>, joins: bool) -> Result<(), String> {
    // A founder needs no response from its peers.
    let page = if joins { page? } else { page.unwrap_or_default() };
    let page: serde_json::Value = serde_json::from_slice(&page).unwrap_or_default();
    let versions = ["etcdserver", "etcdcluster"].map(|name| page[name].as_str().and_then(minor_of));
    // A cluster has the version 3.0 until all its first members have run.
    match versions.into_iter().flatten().find(|it| ((3, 1)..OLDEST_ETCD).contains(it)) {
        Some((major, minor)) => Err(format!(
            "cannot join a cluster of etcd {major}.{minor}; remove this member from it, and upgrade the cluster to 3.5 first"
        )),
        None => Ok(()),
    }
}

/// Builds the initial membership of a member that joins an existing cluster. `listing` is that cluster's member list,
/// in which this member finds its id by its peer URLs `own`. `members` comes from `--initial-cluster`; the call fails
/// if their peer URLs differ from those in `listing`.
fn join(
    listing: &Listing,
    members: &[(String, Vec<String>)],
    own: &[String],
    tests: &[AreSame],
) -> Result<InitialMembership, String> {
    let invalid = |what: &str| {
        let there: Vec<_> =
            listing.members.iter().map(|member| member.peer_urls.join(",")).collect();
        format!(
            "error validating peerURLs: {what}; the members of cluster {:x} are {}",
            listing.cluster,
            there.join("; ")
        )
    };
    if listing.members.len() != members.len() {
        return Err(invalid("member count is unequal"));
    }
    let find = |urls: &[String]| {
        tests.iter().find_map(|test| listing.members.iter().find(|m| test(&m.peer_urls, urls)))
    };
    for (name, urls) in members {
        if find(urls).is_none() {
            return Err(invalid(&format!("{name}={} is not one of them", urls.join(","))));
        }
    }
    let member_id = find(own).map(|member| member.id);
    let member_id = member_id.ok_or_else(|| invalid("this member is missing"))?;
    let cluster = Cluster::restore(listing.cluster, listing.members.iter().cloned());
    Ok(InitialMembership { cluster, member_id, joins: true })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;
    use crate::raft::NodeId;

    fn listing() -> Listing {
        let member = |id: u64, started: bool| Member {
            id,
            peer_urls: vec![format!("http://10.0.0.{id}:2380")],
            name: if started { format!("m{id}") } else { String::new() },
            client_urls: started.then(|| "http://c:2379".to_owned()).into_iter().collect(),
            ..Member::default()
        };
        let members = vec![member(1, true), member(2, true), member(3, false)];
        Listing { cluster: 9, member: NodeId(1), members }
    }

    #[test]
    fn cluster_with_members_before_etcd_3_5_is_not_joined() {
        for (server, cluster, is_joined) in [
            ("3.4.23", "not_decided", false),
            ("3.5.1", "3.4.0", false),
            ("3.5.1", "3.0.0", true),
            ("3.7.0", "3.5.0", true),
        ] {
            let page = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}"}}"#);
            for joins in [true, false] {
                let result = reject_if_too_old(Ok(page.clone().into()), joins);
                assert_eq!(result.is_ok(), is_joined, "{page}");
            }
        }
    }

    #[test]
    fn only_a_joining_member_needs_the_version_of_etcd() {
        let failure = || Err("no response".to_owned());
        assert_eq!(reject_if_too_old(failure(), true), Err("no response".to_owned()));
        assert_eq!(reject_if_too_old(failure(), false), Ok(()));
    }

    const TESTS: &[AreSame] = &[&|one, other| one == other, &|one, other| {
        one.iter().map(|url| url.replace("127.0.0.1", "localhost")).eq(other.iter().cloned())
    }];

    fn given(ids: &[u64]) -> Vec<(String, Vec<String>)> {
        ids.iter().map(|id| (format!("m{id}"), vec![format!("http://10.0.0.{id}:2380")])).collect()
    }

    #[test]
    fn joining_member_finds_its_id_by_peer_urls() {
        let members = given(&[3, 1, 2]);
        let founding = join(&listing(), &members, &members[0].1, TESTS).unwrap();
        assert_eq!((founding.cluster.id, founding.member_id, founding.joins), (9, 3, true));
        assert_eq!(founding.cluster.members().len(), 3);
    }

    #[test]
    fn join_matches_peer_urls_by_resolved_address() {
        let mut listing = listing();
        listing.members[0].peer_urls = vec!["http://127.0.0.1:1".to_owned()];
        let mut members = given(&[1, 2, 3]);
        members[0].1 = vec!["http://localhost:1".to_owned()];
        let founding = join(&listing, &members, &members[0].1, TESTS).unwrap();
        assert_eq!(founding.member_id, 1);
    }

    #[test]
    fn join_fails_if_initial_cluster_differs_from_the_actual_member_list() {
        let unequal = join(&listing(), &given(&[1, 2]), &[], TESTS).unwrap_err();
        assert!(unequal.contains("member count is unequal"), "{unequal}");
        let members = given(&[1, 2, 4]);
        let unmatched = join(&listing(), &members, &members[2].1, TESTS).unwrap_err();
        assert!(unmatched.contains("m4=http://10.0.0.4:2380 is not one of them"), "{unmatched}");
    }

    #[test]
    fn only_a_first_start_is_refused_for_a_member_that_has_run() {
        let members = given(&[1, 2, 3]);
        for is_first_start in [false, true] {
            let cluster = Cluster::restore(9, listing().members);
            let existing = Flags::Existing { members: &members, own: &members[1].1, tests: TESTS };
            for flags in [Flags::New { cluster, member_id: 2 }, existing] {
                let result = membership(flags, is_first_start, || Some(listing()));
                assert_eq!(result.is_err(), is_first_start);
            }
        }
    }

    #[test]
    fn already_bootstrapped_member_cannot_start_with_empty_data() {
        let refused = reject_if_bootstrapped(&listing(), 2).unwrap_err();
        assert!(refused.starts_with("member 2 has already been bootstrapped"), "{refused}");
        assert_eq!(reject_if_bootstrapped(&listing(), 3), Ok(()));
        assert_eq!(reject_if_bootstrapped(&listing(), 4), Ok(()));
    }
}
