//! The `member`, `move-leader` and `downgrade` commands.

use std::process::ExitCode;

use super::Ended;
use super::context::{Context, failure};
use crate::client::Method;
use crate::ctl::args::{Downgrade, Member, MemberAdd, is_serializable, member_id, target_version};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::number;
use crate::ctl::print::{CommandResult, Format};
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb as pb;
use crate::shell::client::Client;
use crate::shell::commands::out;
use pb::downgrade_request::DowngradeAction;

pub fn run(member: &Member, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    match member {
        Member::Add(member) => add(member, context)?,
        Member::Remove { args } => {
            let id = member_id(args)?;
            let mut context = context()?;
            let response = context.call(Method::MemberRemove, &pb::MemberRemoveRequest { id })?;
            context.show(&CommandResult::MemberRemove(id, &response))?;
        }
        Member::Update(member) => {
            let (id, peer_urls) = member.check()?;
            let mut context = context()?;
            let request = pb::MemberUpdateRequest { id, peer_urls };
            let response = context.call(Method::MemberUpdate, &request)?;
            context.show(&CommandResult::MemberUpdate(id, &response))?;
        }
        Member::Promote { args } => {
            let id = member_id(args)?;
            let mut context = context()?;
            let response = context.call(Method::MemberPromote, &pb::MemberPromoteRequest { id })?;
            context.show(&CommandResult::MemberPromote(id, &response))?;
        }
        Member::List(list) => {
            let linearizable = !is_serializable(&list.consistency)?;
            let mut context = context()?;
            let request = pb::MemberListRequest { linearizable };
            let response = context.call(Method::MemberList, &request)?;
            context.show(&CommandResult::MemberList(&response))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn add(
    member: &MemberAdd,
    context: impl FnOnce() -> Result<Context, Failure>,
) -> Result<(), Failure> {
    let (name, peer_urls) = member.check()?;
    let mut context = context()?;
    let request = pb::MemberAddRequest { peer_urls, is_learner: member.learner };
    let response: pb::MemberAddResponse = context.call(Method::MemberAdd, &request)?;
    context.show(&CommandResult::MemberAdd(&response))?;
    if context.printer.format != Format::Simple {
        return Ok(());
    }
    // Print the environment variables for starting the new member.
    let new = response.member.as_ref().map_or(0, |member| member.id);
    let members = response.members.iter().flat_map(|member| {
        // The new member has no name in the cluster until it starts.
        let name = if member.id == new { name } else { member.name.as_str() };
        member.peer_urls.iter().map(move |url| format!("{name}={url}"))
    });
    let members = members.collect::<Vec<_>>().join(",");
    out::print(format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
        ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        quote(name.as_bytes()),
        quote(members.as_bytes()),
        quote(member.peer_urls.as_bytes()),
    ));
    Ok(())
}

pub fn move_leader(args: &[String], context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let [target] = args else {
        return Err(Failure::arguments("move-leader command needs 1 argument"));
    };
    let target = number::unsigned(target, 16).map_err(Failure::arguments)?;
    let mut context = context()?;
    let until = context.until();
    let endpoints = context.endpoints(false)?;
    // Only the leader accepts the request. Query all endpoints in parallel, because some may not respond.
    let (sender, statuses) = std::sync::mpsc::channel();
    for endpoint in &endpoints {
        let mut client = Client::new(context.settings_for(vec![endpoint.clone()])?);
        let sender = sender.clone();
        std::thread::spawn(move || {
            let status = client.call(Method::Status, &pb::StatusRequest {}, until);
            let _ = sender.send((client, status));
        });
    }
    // Without this sender, the loop below ends when all threads have finished.
    drop(sender);
    let mut last_error = None;
    for (mut client, status) in statuses {
        let status: pb::StatusResponse = match status {
            Ok(status) => status,
            Err(error) => {
                last_error = Some(error);
                continue;
            }
        };
        if status.header.as_ref().is_some_and(|header| header.member_id == status.leader) {
            let request = pb::MoveLeaderRequest { target_id: target };
            let response = client.call(Method::MoveLeader, &request, until);
            let response = response.map_err(|error| failure(EXIT_ERROR, &error))?;
            context.show(&CommandResult::MoveLeader(status.leader, target, &response))?;
            return Ok(ExitCode::SUCCESS);
        }
    }
    if let Some(error) = last_error {
        return Err(failure(EXIT_ERROR, &error));
    }
    let names: Vec<_> = endpoints.iter().map(|endpoint| endpoint.text.as_str()).collect();
    Err(Failure::arguments(format!("no leader endpoint given at [{}]", names.join(" ")))
        .with_hint("'endpoint status --cluster' shows who leads; name it with --endpoints"))
}

pub fn downgrade(
    downgrade: &Downgrade,
    context: impl FnOnce() -> Result<Context, Failure>,
) -> Ended {
    let (action, version) = match downgrade {
        Downgrade::Validate { args } => (DowngradeAction::Validate, target_version(args)?),
        Downgrade::Enable { args } => (DowngradeAction::Enable, target_version(args)?),
        Downgrade::Cancel => (DowngradeAction::Cancel, ""),
    };
    let mut context = context()?;
    let request = pb::DowngradeRequest { action: action.into(), version: version.to_owned() };
    let response = context.call(Method::Downgrade, &request)?;
    context.show(&match action {
        DowngradeAction::Validate => CommandResult::DowngradeValidate(&response),
        DowngradeAction::Enable => CommandResult::DowngradeEnable(&response),
        DowngradeAction::Cancel => CommandResult::DowngradeCancel(&response),
    })?;
    Ok(ExitCode::SUCCESS)
}
