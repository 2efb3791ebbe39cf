//! `ringd migrate verify`: whether all members serve, follow one leader, and have the same data. It changes nothing.

use std::process::ExitCode;
use std::time::Duration;

use super::Ended;
use super::context::Context;
use crate::client::Method;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::{Client, Login};
use crate::shell::commands::out;

/// Maximum number of attempts to collect comparable KV hashes from all members. Hashes are comparable only if all
/// members computed them at the same revision and the same compact revision.
const HASH_ATTEMPTS: usize = 10;
const HASH_PAUSE: Duration = Duration::from_millis(200);

/// A cluster member that responded to the status request, with a client that is connected to it.
struct Member {
    name: String,
    client: Client,
    status: pb::StatusResponse,
    /// This member's view of the membership, as `(id, is_learner)`. `None` for learners, which reject `MemberList`.
    roles: Option<Vec<(u64, bool)>>,
}

pub fn run(context: &mut Context) -> Ended {
    let mut passes = true;
    examine(context, &mut |what, result| {
        passes &= result.is_ok();
        let (verdict, text) = result.map_or_else(|text| ("FAIL", text), |text| ("ok  ", text));
        out::print(format!("{verdict} {what}: {text}\n"));
    })?;
    out::print(if passes { "The cluster is sound.\n" } else { "Do not go on.\n" });
    Ok(if passes { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ERROR) })
}

/// Checks a running cluster: each member's health, the leader, the member lists, the alarms and the KV hashes. Calls
/// `report` with the name and result of each check. Returns the name and status of every member that responded.
pub fn examine(
    context: &mut Context,
    report: &mut dyn FnMut(&str, Result<String, String>),
) -> Result<Vec<(String, pb::StatusResponse)>, Failure> {
    let request = pb::MemberListRequest { linearizable: true };
    let listed: pb::MemberListResponse = context.call(Method::MemberList, &request)?;
    let mut members = Vec::new();
    for member in &listed.members {
        let what = format!("member {:x} {}", member.id, member.name);
        let reached = reach(context, member)?;
        report(what.trim_end(), reached.as_ref().map_err(String::clone).and_then(describe));
        members.extend(reached);
    }
    // A learner that needs a login has reported no status.
    let told = members.iter().filter(|member| !member.status.version.is_empty());
    let statuses = told.map(|it| (it.name.clone(), it.status.clone())).collect();
    // etcd's learners reject the requests of the remaining checks.
    members.retain(|member| !member.status.is_learner);
    report("leader", common_leader(&members));
    report("members", common_members(&members));
    report("alarms", alarms(context));
    report("data", compare_hashes(context, &mut members));
    Ok(statuses)
}

/// Connects to the member `listed` and fetches its status. The outer error means that the command-line options are
/// invalid. The inner error says why the member gave no status.
fn reach(context: &Context, listed: &pb::Member) -> Result<Result<Member, String>, Failure> {
    if listed.client_urls.is_empty() {
        return Ok(Err("it has never started".to_owned()));
    }
    let endpoints = context.global.read_endpoints(&listed.client_urls)?;
    let mut settings = context.settings_for(endpoints)?;
    if listed.is_learner {
        // A learner refuses logins.
        settings.login = Login::Anonymous;
    }
    let mut client = Client::new(settings);
    let responses = ask(context, &mut client, listed);
    Ok(responses.map(|(status, roles)| Member { name: listed.name.clone(), client, status, roles }))
}

type StatusAndRoles = (pb::StatusResponse, Option<Vec<(u64, bool)>>);

fn ask(
    context: &Context,
    client: &mut Client,
    listed: &pb::Member,
) -> Result<StatusAndRoles, String> {
    let status: pb::StatusResponse =
        match client.call(Method::Status, &pb::StatusRequest {}, context.until()) {
            // The learner is running, but does not report its status without a login.
            Err(error) if listed.is_learner && error.has_message("user name is empty") => {
                return Ok((pb::StatusResponse { is_learner: true, ..Default::default() }, None));
            }
            response => response.map_err(|error| error.to_string())?,
        };
    let answering = status.header.unwrap_or_default().member_id;
    // A proxy or a reused address could make one member be checked twice, and another not at all.
    if answering != listed.id {
        return Err(format!("member {answering:x} answers at its client URL"));
    }
    if status.is_learner {
        return Ok((status, None));
    }
    // `Status` is served locally. Only a linearizable read shows that the member reaches a quorum.
    current_revision(context, client)?;
    // Not linearizable: this asks for the member's own view.
    let list = client.call(Method::MemberList, &pb::MemberListRequest::default(), context.until());
    let list: pb::MemberListResponse = list.map_err(|error| error.to_string())?;
    Ok((status, Some(list.members.iter().map(|it| (it.id, it.is_learner)).collect())))
}

fn common_members(members: &[Member]) -> Result<String, String> {
    let mut lists: Vec<_> = members.iter().filter_map(|member| member.roles.as_ref()).collect();
    lists.dedup();
    let lacks_promotion = |list: &[(u64, bool)]| {
        let voters = list.iter().filter(|(_, is_learner)| !is_learner).count();
        voters < list.len() && voters.is_multiple_of(2)
    };
    match lists[..] {
        [list] if lacks_promotion(list) => {
            Err("there is a learner beside an even number of voters; promote or remove it"
                .to_owned())
        }
        [list] => Ok(format!("all list the same {}", list.len())),
        _ => {
            Err("the members do not list the same voters and learners; compare their `member list`"
                .to_owned())
        }
    }
}

fn describe(member: &Member) -> Result<String, String> {
    let pb::StatusResponse { errors, version, is_learner, .. } = &member.status;
    match (errors.is_empty(), is_learner) {
        (false, _) => Err(errors.join("; ")),
        (true, true) => Ok("a learner; its data is not compared".to_owned()),
        (true, false) => Ok(format!("version {version}, healthy")),
    }
}

/// Gets the current revision with a linearizable read, which needs a quorum.
fn current_revision(context: &Context, client: &mut Client) -> Result<i64, String> {
    let read = pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
    let response = client.call::<pb::RangeResponse>(Method::Range, &read, context.until());
    Ok(response.map_err(|error| error.to_string())?.header.unwrap_or_default().revision)
}

fn common_leader(members: &[Member]) -> Result<String, String> {
    let mut leaders: Vec<u64> = members.iter().map(|member| member.status.leader).collect();
    leaders.dedup();
    match leaders[..] {
        [] | [0] => Err("there is none".to_owned()),
        [leader] => Ok(format!("{leader:x}")),
        _ => Err("the members name different ones".to_owned()),
    }
}

fn alarms(context: &mut Context) -> Result<String, String> {
    let response =
        context.try_call::<pb::AlarmResponse>(Method::Alarm, &pb::AlarmRequest::default());
    let alarms = response.map_err(|error| error.to_string())?.alarms;
    let describe = |it: &pb::AlarmMember| format!("{:?} at {:x}", it.alarm(), it.member_id);
    let all: Vec<String> = alarms.iter().map(describe).collect();
    if all.is_empty() { Ok("none".to_owned()) } else { Err(all.join(", ")) }
}

/// Checks that all members have the same KV hash. Retries, because hashes are comparable only at the same revision and
/// the same compact revision.
fn compare_hashes(context: &Context, members: &mut [Member]) -> Result<String, String> {
    let (mut cause, mut has_differed) = ("no member has answered".to_owned(), false);
    for _ in 0..HASH_ATTEMPTS {
        match hashes(context, members) {
            // A mismatch is the more important finding, so a later error does not replace it.
            Err(error) if !has_differed => cause = error,
            Err(_) => {}
            Ok((revision, hashes)) if hashes.iter().all(|hash| *hash == hashes[0]) => {
                return Ok(format!(
                    "{} members have hash {} at revision {revision}",
                    hashes.len(),
                    hashes[0]
                ));
            }
            Ok((revision, hashes)) => {
                let each =
                    members.iter().zip(hashes).map(|(it, hash)| format!("{} {hash}", it.name));
                let each = each.collect::<Vec<_>>().join(", ");
                cause = format!("the hashes differ at revision {revision}: {each}");
                // While etcd compacts, a hash can differ spuriously, so only a second mismatch counts.
                if std::mem::replace(&mut has_differed, true) {
                    break;
                }
            }
        }
        std::thread::sleep(HASH_PAUSE);
    }
    Err(cause)
}

/// Returns a revision that all members have reached. Takes the highest revision that any member reports, then asks all
/// members again, and fails if one is still behind. A healthy cluster never fails this, because the reads are
/// linearizable.
fn common_revision(context: &Context, members: &mut [Member]) -> Result<i64, String> {
    let mut read_all = || -> Result<Vec<(i64, String)>, String> {
        let read =
            |it: &mut Member| Ok((current_revision(context, &mut it.client)?, it.name.clone()));
        members.iter_mut().map(read).collect()
    };
    let (highest, ahead) = read_all()?.into_iter().max().ok_or("no member has answered")?;
    match read_all()?.into_iter().find(|(revision, _)| *revision < highest) {
        Some((revision, behind)) => {
            Err(format!("the revisions differ: {ahead} has {highest}, but {behind} has {revision}"))
        }
        None => Ok(highest),
    }
}

/// Returns the current revision and each member's KV hash at that revision.
fn hashes(context: &Context, members: &mut [Member]) -> Result<(i64, Vec<u32>), String> {
    let revision = common_revision(context, members)?;
    // For its compact revision, etcd returns a cached hash from before that compaction. Asking for revision 0 (the
    // newest) makes it compute a new one.
    for asked in [revision, 0] {
        let mut responses = Vec::new();
        for Member { name, client, .. } in &mut *members {
            let request = pb::HashKvRequest { revision: asked };
            let response =
                client.call::<pb::HashKvResponse>(Method::HashKv, &request, context.until());
            responses.push(response.map_err(|error| format!("{name}: {error}"))?);
        }
        let is_comparable = responses.iter().all(|response| {
            response.compact_revision == responses[0].compact_revision
                && (asked != 0 || response.header.unwrap_or_default().revision == revision)
        });
        if is_comparable {
            return Ok((revision, responses.iter().map(|response| response.hash).collect()));
        }
    }
    Err("the members have compacted to different revisions; try again".to_owned())
}
