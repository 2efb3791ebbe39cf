//! The operator follows the manual, and waits until the cluster is healthy.
//!
//! The operator disarms only the alarm for repeated repairs, that for a member which was replaced right after another had
//! received a store, and NOSPACE after a disk was enlarged. Any other alarm has to end by itself.

use std::time::Duration;

use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::alarm_request::AlarmAction;

use super::checks;
use super::site::{MEMBERS, STRAY, Site, copy, remove};

const NOSPACE_ALARM: i32 = pb::AlarmType::Nospace as i32;
const REPAIRS_ALARM: i32 = 3;
const SPLIT_ALARM: i32 = 4;
/// The number of revisions that a compaction leaves.
const KEPT_REVISIONS: i64 = 500;

pub fn wait_for_writes(site: &mut Site, more: u64) {
    let wanted = site.clients.writes() + more;
    site.until("the clients write", |site| match site.clients.writes() {
        writes if writes < wanted => Err(format!("{writes} of {wanted}")),
        _ => Ok(()),
    });
}

/// Returns the revision of a write through the member `at`.
pub fn write(site: &Site, at: usize) -> Result<i64, String> {
    let request = pb::PutRequest { key: "probe".into(), ..Default::default() };
    let response: pb::PutResponse = site.call(at, "KV/Put", &request)?;
    Ok(response.header.expect("a header").revision)
}

/// Commits a write while the member `stopped` is down, so that both others have all earlier writes.
pub fn write_without(site: &mut Site, stopped: usize) {
    site.until("the others take a write", |site| write(site, (stopped + 1) % 3));
}

fn members(site: &Site, through: usize) -> Result<Vec<pb::Member>, String> {
    let request = pb::MemberListRequest { linearizable: true };
    Ok(site.call::<pb::MemberListResponse>(through, "Cluster/MemberList", &request)?.members)
}

/// Removes the member that has the address of the process `at`, if there is one.
fn remove_member(site: &Site, at: usize) -> Result<(), String> {
    let (through, url) = ((at + 1) % 3, site.cluster.members[at].peer_url());
    for member in members(site, through)?.iter().filter(|it| it.peer_urls.contains(&url)) {
        let request = pb::MemberRemoveRequest { id: member.id };
        site.call::<pb::MemberRemoveResponse>(through, "Cluster/MemberRemove", &request)?;
    }
    Ok(())
}

/// Removes a member of a self-managed cluster, which then joins again by itself.
pub fn remove_once(site: &mut Site, at: usize) {
    site.until("the member is removed", |site| remove_member(site, at));
}

/// Replaces a member of a cluster with etcd's flags by an empty learner. [`heal`] promotes it.
pub fn replace(site: &mut Site, at: usize) {
    site.note(format!("the operator replaces {at}"));
    site.stop(at, libc::SIGKILL);
    let peer_urls = vec![site.cluster.members[at].peer_url()];
    let request = pb::MemberAddRequest { peer_urls, is_learner: true };
    site.until("the member is removed and added", |site| {
        remove_member(site, at)?;
        site.call::<pb::MemberAddResponse>((at + 1) % 3, "Cluster/MemberAdd", &request)
    });
    remove(&site.cluster.data_dir(at));
    (site.states[at], site.harm[at].is_added_by_hand) = ("existing", true);
    site.launch(at);
}

fn finish_replacement(site: &mut Site, at: usize) -> Result<(), String> {
    // A second fault has made the new member fail.
    if !site.cluster.runs(at) {
        replace(site, at);
    }
    let through = (at + 1) % 3;
    for learner in members(site, through)?.iter().filter(|it| it.is_learner) {
        let request = pb::MemberPromoteRequest { id: learner.id };
        site.call::<pb::MemberPromoteResponse>(through, "Cluster/MemberPromote", &request)?;
    }
    Ok(())
}

fn disarm(site: &mut Site, through: usize) -> Result<(), String> {
    let call = |site: &Site, request: pb::AlarmRequest| {
        site.call::<pb::AlarmResponse>(through, "Maintenance/Alarm", &request)
    };
    let may_replace = site.harm.iter().any(|it| it.may_be_replaced);
    let mut result = Ok(());
    for pb::AlarmMember { member_id, alarm } in call(site, Default::default())?.alarms {
        if alarm == REPAIRS_ALARM
            || (alarm == SPLIT_ALARM && may_replace && site.was_last_second_opinion(member_id))
            || (alarm == NOSPACE_ALARM && site.small_disk.is_some())
        {
            site.note(format!("the operator disarms the alarm {alarm}"));
            call(
                site,
                pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm },
            )?;
        } else {
            result = Err(format!("the member {member_id:x} has the alarm {alarm}"));
        }
    }
    result
}

/// Returns the ID of the process `at`, if it takes writes as one of three voters.
fn voter_id(site: &Site, at: usize) -> Result<u64, String> {
    let status: pb::StatusResponse =
        site.call(at, "Maintenance/Status", &pb::StatusRequest::default())?;
    let (id, all) = (status.header.expect("a header").member_id, members(site, at)?);
    let urls = [site.cluster.members[at].peer_url()];
    let is_listed = all.iter().any(|it| it.id == id && it.peer_urls == urls);
    if !is_listed || all.len() != 3 || all.iter().any(|it| it.is_learner) {
        return Err(format!("process {at} has the ID {id}, and the members {all:?}"));
    }
    if !status.errors.is_empty() {
        return Err(format!("process {at} reports {:?}", status.errors));
    }
    write(site, at).map(|_| id)
}

/// Waits for three voters with equal hashes and without an alarm, and returns their IDs.
pub fn heal(site: &mut Site) -> [u64; 3] {
    site.until("the cluster heals", |site| {
        let has_data = |at: &usize| !site.harm[*at].may_be_replaced;
        disarm(site, MEMBERS.into_iter().find(has_data).expect("a sound member"))?;
        if let Some(at) = site.harm.iter().position(|it| it.is_added_by_hand) {
            finish_replacement(site, at)?;
        }
        let ids = [voter_id(site, 0)?, voter_id(site, 1)?, voter_id(site, 2)?];
        checks::compare_hashes(site, write(site, 0)?).map(|()| ids)
    })
}

/// Like [`heal`], but also waits until no damage is left, which could add up with that of later rounds.
pub fn recover(site: &mut Site) -> [u64; 3] {
    let mut ids = heal(site);
    for at in MEMBERS {
        // Damage that nothing reads is found after a start, so each further check leaves more time for that.
        let mut pause = Duration::from_millis(500);
        while site.harm[at].is_damaged {
            site.stop(at, libc::SIGTERM);
            let checked = checks::check_files(site, at);
            site.launch(at);
            match checked {
                Ok(_) => site.harm[at].is_damaged = false,
                Err(report) => {
                    assert!(pause < Duration::from_secs(60), "{at} stays damaged: {report}");
                    site.note(format!("{at} is still damaged"));
                    std::thread::sleep(pause);
                    pause *= 2;
                }
            }
            ids = heal(site);
        }
    }
    ids
}

/// Ends a round, and frees the disk space that it has taken.
pub fn clean_up(site: &mut Site) {
    if let Some(at) = site.small_disk.as_ref().map(|(at, _)| *at) {
        site.stop(at, libc::SIGTERM);
        let small = site.cluster.members[at].own_data_dir.take().expect("a directory");
        copy(&small, &site.cluster.data_dir(at)).expect("a copy");
        site.launch(at);
        heal(site);
    }
    (site.harm, site.small_disk) = Default::default();
    remove(&site.cluster.data_dir(STRAY));
    for at in MEMBERS {
        let files = std::fs::read_dir(site.cluster.data_dir(at).join("member")).expect("a member");
        let asides =
            files.flatten().filter(|it| it.file_name().to_string_lossy().starts_with("aside"));
        asides.for_each(|aside| remove(&aside.path()));
    }
    site.until("the history is compacted", |site| match write(site, 0)? - KEPT_REVISIONS {
        ..=0 => Ok(()),
        revision => {
            let request = pb::CompactionRequest { revision, physical: false };
            site.call::<pb::CompactionResponse>(0, "KV/Compact", &request).map(drop)
        }
    });
}
