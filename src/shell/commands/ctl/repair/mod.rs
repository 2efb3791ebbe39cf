//! `ringd repair`: shows in what the members differ, and replaces the data of the member that a person names.

mod compare;
mod member;

use std::ffi::OsString;
use std::io::{BufRead, Read};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::{Context, Ended, failure};
use crate::autopilot::SPLIT_ALARM;
use crate::client::Method;
use crate::ctl::args::{self, Repair};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::grpc::Code;
use crate::proto::etcdserverpb::{self as pb, AlarmType, alarm_request::AlarmAction};
use crate::proto::repairpb::{ReplaceStoreRequest, ReplaceStoreResponse};
use crate::shell::client::error::Error;
use crate::shell::commands::out;
use crate::text::escape;
use compare::{Comparison, Extent, compare};
use member::{Member, REPLACE_STORE};

pub const NAME: &str = "ringd repair";
/// The first and the longest pause between two comparisons while a store is being replaced.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// `args`: the arguments after `repair`.
pub fn run(args: Vec<OsString>, env: &[(OsString, OsString)]) -> Ended {
    let (asked, warnings) = match args::parse_own::<Repair>(NAME, args, env)? {
        Ok(parsed) => parsed,
        Err(help) => {
            out::print(help);
            return Ok(ExitCode::SUCCESS);
        }
    };
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let mut context = Context::new(&asked.global)?;
    let request = pb::MemberListRequest { linearizable: true };
    let mut listed: pb::MemberListResponse = context.call(Method::MemberList, &request)?;
    listed.members.sort_by(|one, other| one.name.cmp(&other.name));
    let members = listed.members.into_iter().map(|listed| Member::new(&context, listed));
    let mut members = members.collect::<Result<Vec<_>, _>>()?;
    // A wrong name should fail before the comparison, which can take minutes.
    let target = asked.name.as_ref().map(|name| find(&members, name)).transpose()?;
    let source = asked.from.as_ref().map(|name| find(&members, name)).transpose()?;
    if source.is_some() && source == target {
        return Err(Failure::arguments("--from must name another member"));
    }
    let mut comparison = compare_all(&mut members);
    out::print(comparison.text(&members));
    mention_other_data(&mut context, &members)?;
    match target {
        Some(target) => {
            let source = choose_source(&members, &comparison, target, source)?;
            warn_of_unknown_data(&members, &comparison, target, source);
            confirm(&asked, &members[target], &members[source])?;
            let old_store = members[target].store_id().ok();
            // A member without a store serves no client, so the source passes the request on.
            let is_silent = !comparison.compared.contains(&target);
            if !is_silent
                || request_replacement(&context, &mut members, source, target, source).is_err()
            {
                request_replacement(&context, &mut members, target, target, source)?;
            }
            comparison = wait(&mut members, (target, old_store), source, asked.wait)?;
            out::print(comparison.text(&members));
            end_alarm(&mut context, &comparison)?;
        }
        None => {
            mention_corrupt(&mut context, &members)?;
            if !comparison.differences.is_empty() {
                out::print(
                    "Decide which data is right. `ringd repair NAME` replaces the data of the member NAME.\n",
                );
            }
        }
    }
    Ok(if comparison.is_equal() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ERROR) })
}

fn compare_all(members: &mut [Member]) -> Comparison {
    compare(members, (0..members.len()).collect(), Extent::Everything)
}

/// Names the members that have raised the alarm for data that the comparison cannot see.
fn mention_other_data(context: &mut Context, members: &[Member]) -> Result<(), Failure> {
    for name in raisers(context, members, SPLIT_ALARM)? {
        out::print(format!(
            "{name} has raised the alarm of type 4: it has set a store aside, or refuses a member with other data.\n\
             That data was not compared, and may be the right one. The log of {name} says where it is.\n"
        ));
    }
    Ok(())
}

/// Names the members for which CORRUPT is raised. Equal keys do not show that a store is sound.
fn mention_corrupt(context: &mut Context, members: &[Member]) -> Result<(), Failure> {
    for name in raisers(context, members, AlarmType::Corrupt.into())? {
        out::print(format!(
            "The alarm CORRUPT names {name}. If its log says that its store is damaged or contradicts itself,\n\
             `ringd repair {name}` replaces that store.\n"
        ));
    }
    Ok(())
}

/// The names of the members for which `alarm` is raised.
fn raisers(context: &mut Context, members: &[Member], alarm: i32) -> Result<Vec<String>, Failure> {
    let list = pb::AlarmRequest { alarm, ..Default::default() };
    let raised = context.call::<pb::AlarmResponse>(Method::Alarm, &list)?.alarms;
    let name = |id: u64| {
        let member = members.iter().find(|it| it.listed.id == id);
        member.map_or_else(|| format!("{id:x}"), |it| it.name.clone())
    };
    Ok(raised.iter().map(|it| name(it.member_id)).collect())
}

/// Finds the member with this name or hexadecimal ID.
fn find(members: &[Member], name: &str) -> Result<usize, Failure> {
    let is_it = |it: &pb::Member| it.name == name || format!("{:x}", it.id) == name;
    let found: Vec<usize> = (0..members.len()).filter(|at| is_it(&members[*at].listed)).collect();
    let (name, all) = (escape(name.as_bytes()), members.iter());
    let all: Vec<_> = all.map(|it| format!("{} ({:x})", it.name, it.listed.id)).collect();
    let text = match found[..] {
        [at] => return Ok(at),
        [] => format!("no member is called {name}"),
        _ => format!("several members are called {name}; give an ID"),
    };
    Err(Failure::arguments(text).with_hint(format!("the members are {}", all.join(", "))))
}

/// Returns the member whose data is copied: the one that was `named`, or any other if all others are known to be equal.
fn choose_source(
    members: &[Member],
    comparison: &Comparison,
    target: usize,
    named: Option<usize>,
) -> Result<usize, Failure> {
    if let Some(source) = named {
        return match comparison.compared.contains(&source) {
            true => Ok(source),
            false => Err(Failure::error(format!(
                "{} cannot be the source, because its data could not be read",
                members[source].name
            ))),
        };
    }
    let others: Vec<usize> = (0..members.len()).filter(|at| *at != target).collect();
    let leader = others.iter().find(|at| members[**at].listed.id == comparison.leader);
    let source = *leader.or(others.first()).ok_or_else(|| {
        Failure::error("there is no other member to copy from").with_hint("restore a backup")
    })?;
    if !others.iter().all(|other| comparison.are_equal(source, *other)) {
        return Err(Failure::arguments("the other members are not known to have the same data")
            .with_hint("name the member with the right data in --from"));
    }
    Ok(source)
}

/// Warns if nothing shows that the source is right.
fn warn_of_unknown_data(members: &[Member], comparison: &Comparison, target: usize, source: usize) {
    let is_confirmed =
        (0..members.len()).any(|at| at != source && comparison.are_equal(at, source));
    if !is_confirmed && !comparison.compared.contains(&target) {
        let (target, source) = (&members[target].name, &members[source].name);
        out::print(format!(
            "\nWarning: no other member is known to have the data of {source}, and {target} could not be read.\n\
             If members have differed, {target} may be the right one. Start the other members, or check the keys of {source}.\n"
        ));
    }
}

fn confirm(asked: &Repair, target: &Member, source: &Member) -> Result<(), Failure> {
    let (name, id) = (&target.name, target.listed.id);
    out::print(format!(
        "\nAll data of {name} ({id:x}) will be replaced by the data of {} ({:x}).\n\
         The cluster will no longer have what only {name} has.\n",
        source.name, source.listed.id
    ));
    if asked.yes {
        return Ok(());
    }
    out::print("Type yes to go on: ");
    let mut answer = String::new();
    match std::io::stdin().lock().take(100).read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        _ => Err(Failure::error("not confirmed; nothing was changed")),
    }
}

/// Asks the member `asked` for the replacement.
fn request_replacement(
    context: &Context,
    members: &mut [Member],
    asked: usize,
    target: usize,
    source: usize,
) -> Result<(), Failure> {
    let (member_id, source_id) = (members[target].listed.id, members[source].listed.id);
    let (request, name) =
        (ReplaceStoreRequest { member_id, source_id }, members[target].name.clone());
    let refused = |why: String| format!("{name} has not begun to replace its data: {why}");
    let client = members[asked].client().map_err(|why| Failure::error(refused(why.to_string())))?;
    // Connect first, so that a later failure is one of the call itself.
    let connected = client.token(context.until());
    let error = match connected
        .map(|_| client.write::<ReplaceStoreResponse>(REPLACE_STORE, &request, context.until()))
    {
        Ok(Ok(_)) => return Ok(()),
        // The member may have begun, or even restarted, before it could answer. The comparison will tell.
        Ok(Err(error @ (Error::Lost(_) | Error::Deadline(_)))) => {
            eprintln!("warning: {} has not answered: {error}", members[asked].name);
            return Ok(());
        }
        Ok(Err(error)) | Err(error) => error,
    };
    let failed = failure(EXIT_ERROR, &error);
    let failed = Failure { text: refused(escape(failed.text.as_bytes())), ..failed };
    Err(match error {
        Error::Status { code, .. } if code == Code::Unimplemented as u32 => failed
            .with_hint("it runs etcd or an older ringd; remove the member and add it again, empty"),
        _ => failed,
    })
}

/// Waits until `target` has the same data as `source`. Returns a comparison of all members that shows this. Its
/// `old_store` must be gone too, because a damaged store can have the right keys.
fn wait(
    members: &mut [Member],
    (target, old_store): (usize, Option<u64>),
    source: usize,
    limit: Duration,
) -> Result<Comparison, Failure> {
    let (name, source_name) = (members[target].name.clone(), members[source].name.clone());
    out::print(format!("Waiting until {name} has the data of {source_name}.\n"));
    let (began, mut pause) = (Instant::now(), PAUSE_MIN);
    loop {
        std::thread::sleep(pause);
        pause = (2 * pause).min(PAUSE_MAX);
        let is_replaced =
            old_store.is_none_or(|old| members[target].store_id().is_ok_and(|id| id != old));
        let mut comparison = compare(members, vec![target, source], Extent::UntilDifferent);
        if is_replaced && comparison.is_equal() {
            comparison = compare_all(members);
            if comparison.are_equal(target, source) {
                return Ok(comparison);
            }
        }
        if began.elapsed() >= limit {
            let state = match comparison.unread.first() {
                Some((at, why)) => format!("{} was not compared: {why}", members[*at].name),
                None if !is_replaced => format!("{name} still has its old store"),
                None => format!("{name} still differs from {source_name}"),
            };
            return Err(Failure::error(format!("the time of --wait is over, and {state}"))
                .with_hint(format!("{name} may still be at work; see its log")));
        }
    }
}

/// Disarms CORRUPT if all members are equal.
fn end_alarm(context: &mut Context, comparison: &Comparison) -> Result<(), Failure> {
    let alarm = AlarmType::Corrupt.into();
    let list = pb::AlarmRequest { alarm, ..Default::default() };
    let raised = context.call::<pb::AlarmResponse>(Method::Alarm, &list)?.alarms;
    if raised.is_empty() {
        return Ok(());
    }
    if !comparison.is_equal() {
        out::print("The alarm CORRUPT stays, until all members are known to have the same data.\n");
        return Ok(());
    }
    for pb::AlarmMember { member_id, .. } in raised {
        let request = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
        context.call::<pb::AlarmResponse>(Method::Alarm, &request)?;
    }
    out::print("Disarmed the alarm CORRUPT.\n");
    Ok(())
}
