//! The `lease` commands: `grant`, `revoke`, `keep-alive`, `timetolive` and `list`.

use std::process::ExitCode;

use super::Ended;
use super::context::{Context, failure};
use crate::client::Method;
use crate::ctl::args::{Lease, lease_id};
use crate::ctl::failure::{EXIT_CONNECTION, EXIT_ERROR, Failure};
use crate::ctl::number;
use crate::ctl::print::{CommandResult, Format};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::error::Error;
use crate::shell::client::session::Renewals;
use crate::shell::commands::out;

pub fn run(lease: &Lease, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    match lease {
        Lease::Grant { args } => {
            let [ttl] = &args[..] else {
                return Err(Failure::arguments("lease grant command needs TTL argument"));
            };
            let ttl = number::integer(ttl, 10);
            let ttl = ttl.map_err(|why| Failure::arguments(format!("bad TTL ({why})")))?;
            let mut context = context()?;
            let request = pb::LeaseGrantRequest { ttl, id: 0 };
            let response = context.try_call(Method::LeaseGrant, &request);
            let response = response.map_err(|error| failed("failed to grant lease", &error))?;
            context.show(&CommandResult::LeaseGrant(&response))?;
        }
        Lease::Revoke { args } => {
            let id = id(args, "lease revoke command needs 1 argument")?;
            let mut context = context()?;
            let response = context.try_call(Method::LeaseRevoke, &pb::LeaseRevokeRequest { id });
            let response = response.map_err(|error| failed("failed to revoke lease", &error))?;
            context.show(&CommandResult::LeaseRevoke(id, &response))?;
        }
        Lease::Timetolive(ttl) => {
            let id = id(&ttl.args, "lease timetolive command needs lease ID as argument")?;
            let mut context = context()?;
            let request = pb::LeaseTimeToLiveRequest { id, keys: ttl.keys };
            let response = context.try_call(Method::LeaseTimeToLive, &request);
            let response = response.map_err(|error| failure(EXIT_CONNECTION, &error))?;
            context.show(&CommandResult::LeaseTimeToLive(&response, ttl.keys))?;
        }
        Lease::List => {
            let mut context = context()?;
            let response = context.try_call(Method::LeaseLeases, &pb::LeaseLeasesRequest {});
            let response = response.map_err(|error| failure(EXIT_CONNECTION, &error))?;
            context.show(&CommandResult::LeaseList(&response))?;
        }
        Lease::KeepAlive { args, once } => {
            let id = id(args, "lease keep-alive command needs lease ID as argument")?;
            return keep(id, *once, context()?);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn id(args: &[String], too_few: &str) -> Result<i64, Failure> {
    let [id] = args else { return Err(Failure::arguments(too_few)) };
    lease_id(id)
}

fn failed(what: &str, error: &Error) -> Failure {
    let mut failure = failure(EXIT_ERROR, error);
    failure.text = format!("{what} ({})", failure.text);
    failure
}

/// `lease keep-alive`: renews the lease until it expires or is revoked, or a single time if `once` is set.
fn keep(id: i64, once: bool, mut context: Context) -> Ended {
    let mut renewals = Renewals::new(id, context.until());
    let mut was_renewed = false;
    loop {
        match renewals.next(&mut context.client) {
            Ok(response) if response.ttl > 0 => {
                context.show(&CommandResult::LeaseKeepAlive(&response))?
            }
            Ok(_) => break,
            // As in etcdctl, a lease that could not be renewed in time counts as expired.
            Err(error) if error.is_deadline() && was_renewed => {
                let reason = error.cause().unwrap_or("no member answers");
                eprintln!("warning: the lease was not renewed within its time to live: {reason}");
                break;
            }
            Err(error) => return Err(failure(EXIT_CONNECTION, &error)),
        }
        if once {
            return Ok(ExitCode::SUCCESS);
        }
        was_renewed = true;
    }
    if once {
        let text = "etcdserver: requested lease not found";
        return Err(Failure::new(EXIT_CONNECTION, text).with_hint("'lease list' shows all leases"));
    }
    if context.printer.format == Format::Simple {
        out::print(format!("lease {id:016x} expired or revoked.\n"));
    }
    Ok(ExitCode::SUCCESS)
}
