//! The `endpoint`, `defrag` and `alarm` commands, which query or maintain individual members.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::Ended;
use super::context::{Context, failure};
use crate::client::Method;
use crate::ctl::args::{Alarm, Endpoint};
use crate::ctl::failure::{EXIT_CONNECTION, EXIT_ERROR, Failure};
use crate::ctl::number::duration;
use crate::ctl::print::{CommandResult, Health};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::error::Error;
use crate::shell::client::{Client, Settings};
use crate::shell::commands::out;
use pb::alarm_request::AlarmAction;

pub fn run(
    of_cluster: bool,
    command: &Endpoint,
    context: impl FnOnce() -> Result<Context, Failure>,
) -> Ended {
    let mut context = context()?;
    match command {
        Endpoint::Health => health(of_cluster, &mut context),
        Endpoint::Status => {
            let request = pb::StatusRequest {};
            let (found, error) =
                call_each(of_cluster, &mut context, "status", Method::Status, &request)?;
            context.show(&CommandResult::EndpointStatus(&found))?;
            Ok(if error.is_some() { ExitCode::from(EXIT_ERROR) } else { ExitCode::SUCCESS })
        }
        Endpoint::Hashkv(hash) => {
            let request = pb::HashKvRequest { revision: hash.rev };
            let (found, error) =
                call_each(of_cluster, &mut context, "hash", Method::HashKv, &request)?;
            context.show(&CommandResult::EndpointHashKv(&found))?;
            error.map_or(Ok(ExitCode::SUCCESS), |error| Err(failure(EXIT_ERROR, &error)))
        }
    }
}

/// The result of calling several endpoints: an `(endpoint, response)` pair for each success, and the error of the last
/// endpoint that failed.
type Responses<R> = (Vec<(String, R)>, Option<Error>);

/// Sends the request to each endpoint in turn. An endpoint that fails is reported and skipped.
fn call_each<R: prost::Message + Default>(
    of_cluster: bool,
    context: &mut Context,
    what: &str,
    method: Method,
    request: &impl prost::Message,
) -> Result<Responses<R>, Failure> {
    let (mut found, mut last) = (Vec::new(), None);
    for endpoint in context.endpoints(of_cluster)? {
        let name = endpoint.text.clone();
        // One client per endpoint, because a shared one would fail over and report another member's result.
        let mut client = Client::new(context.settings_for(vec![endpoint])?);
        match client.call(method, request, context.until()) {
            Ok(response) => found.push((name, response)),
            Err(error @ Error::Login(_)) => return Err(failure(EXIT_CONNECTION, &error)),
            Err(error) => {
                eprintln!("Failed to get the {what} of endpoint {name} ({error})");
                if let Some(cause) = error.cause() {
                    eprintln!("hint: {cause}");
                }
                last = Some(error);
            }
        }
    }
    Ok((found, last))
}

/// `endpoint health`: checks all endpoints in parallel.
fn health(of_cluster: bool, context: &mut Context) -> Ended {
    let endpoints = context.endpoints(of_cluster)?;
    let mut asked = Vec::new();
    for endpoint in endpoints {
        let name = endpoint.text.clone();
        let settings = context.settings_for(vec![endpoint])?;
        let timeout = context.global.command_timeout();
        asked.push(std::thread::spawn(move || check(name, settings, timeout)));
    }
    let found: Vec<Health> = asked.into_iter().filter_map(|asked| asked.join().ok()).collect();
    context.show(&CommandResult::EndpointHealth(&found))?;
    if found.iter().any(|health| !health.error.is_empty()) {
        return Err(Failure::error("unhealthy cluster"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks one endpoint. It is healthy if a linearizable read succeeds and no alarm is active.
fn check(endpoint: String, settings: Settings, timeout: Duration) -> Health {
    let started = Instant::now();
    let until = started + timeout;
    let mut client = Client::new(settings);
    let read = pb::RangeRequest { key: "health".into(), ..Default::default() };
    let answer = client.call::<pb::RangeResponse>(Method::Range, &read, until);
    let took = duration(started.elapsed());
    let error = match answer {
        Err(error @ Error::Login(_)) => {
            return Health {
                endpoint,
                is_healthy: false,
                took: String::new(),
                error: error.to_string(),
            };
        }
        // "permission denied" counts as healthy, since it also shows that the cluster has a quorum.
        Err(error) if !error.has_message("permission denied") => error.to_string(),
        _ => {
            let request =
                pb::AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
            match client.call::<pb::AlarmResponse>(Method::Alarm, &request, until) {
                Ok(response) if response.alarms.is_empty() => String::new(),
                Ok(response) => {
                    let names = response.alarms.iter().map(|alarm| match alarm.alarm() {
                        pb::AlarmType::Nospace => "NOSPACE ",
                        pb::AlarmType::Corrupt => "CORRUPT ",
                        pb::AlarmType::None => "UNKNOWN ",
                    });
                    format!("Active Alarm(s): {}", names.collect::<String>())
                }
                Err(_) => "Unable to fetch the alarm list".to_owned(),
            }
        }
    };
    Health { endpoint, is_healthy: error.is_empty(), took, error }
}

pub fn defrag(of_cluster: bool, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let mut context = context()?;
    let mut has_failed = false;
    // One member at a time, because etcd does not serve requests while it defragments.
    for endpoint in context.endpoints(of_cluster)? {
        let name = endpoint.text.clone();
        let mut client = Client::new(context.settings_for(vec![endpoint])?);
        let started = Instant::now();
        let request = pb::DefragmentRequest {};
        let until = context.until();
        let result = client.call::<pb::DefragmentResponse>(Method::Defragment, &request, until);
        let took = duration(started.elapsed());
        match result {
            Ok(_) => {
                out::print(format!("Finished defragmenting etcd member[{name}]. took {took}\n"))
            }
            Err(error @ Error::Login(_)) => return Err(failure(EXIT_CONNECTION, &error)),
            Err(error) => {
                eprintln!("Failed to defragment etcd member[{name}]. took {took}. ({error})");
                if matches!(error, Error::Deadline(None)) {
                    eprintln!("hint: a member with much data needs more time: --command-timeout");
                }
                has_failed = true;
            }
        }
    }
    Ok(if has_failed { ExitCode::from(EXIT_ERROR) } else { ExitCode::SUCCESS })
}

pub fn alarm(alarm: Alarm, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let mut context = context()?;
    let list = pb::AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
    let mut response: pb::AlarmResponse = context.call(Method::Alarm, &list)?;
    if matches!(alarm, Alarm::Disarm) {
        // A request deactivates only one alarm of one member.
        let mut taken = pb::AlarmResponse::default();
        for active in response.alarms {
            let request = pb::AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: active.member_id,
                alarm: active.alarm,
            };
            let one: pb::AlarmResponse = context.call(Method::Alarm, &request)?;
            taken.alarms.extend(one.alarms);
        }
        response = taken;
    }
    context.show(&CommandResult::Alarm(&response))?;
    Ok(ExitCode::SUCCESS)
}
