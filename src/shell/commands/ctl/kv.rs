//! The `get`, `put`, `del`, `txn` and `compaction` commands.

use std::io::{self, BufRead, Read};
use std::process::ExitCode;
use std::time::Duration;

use prost::Message;

use super::Ended;
use super::context::{Context, failure};
use crate::client::Method;
use crate::ctl::args::{Compaction, Del, Get, Put, Txn};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::print::{CommandResult, Format};
use crate::ctl::txn;
use crate::proto::etcdserverpb as pb;
use crate::shell::commands::out;

/// How long a delete waits after it has printed a warning, so that the user can cancel it with Ctrl-C.
const DEL_PAUSE: Duration = Duration::from_secs(2);

pub fn get(get: &Get, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let request = get.request()?;
    let mut context = context()?;
    let format = context.printer.format;
    if get.count_only && format != Format::Fields {
        return Err(Failure::arguments("--count-only is only for `--write-out=fields`"));
    }
    if get.print_value_only && format != Format::Simple {
        return Err(Failure::arguments("print-value-only is only for `--write-out=simple`"));
    }
    context.printer.value_only = get.print_value_only;
    let response = match get.stream {
        true => stream(&mut context, &request)?,
        false => context.call(Method::Range, &request)?,
    };
    context.show(&CommandResult::Get(&response))?;
    Ok(ExitCode::SUCCESS)
}

/// Reads a range with `RangeStream` and merges the chunks into one response.
fn stream(context: &mut Context, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
    let mut all = pb::RangeStreamResponse::default();
    let mut broken = None;
    let until = context.until();
    let request = request.encode_to_vec();
    let result = context.client.stream(Method::RangeStream, &request, Some(until), &mut |chunk| {
        // A protobuf merge appends the keys and overwrites the other fields.
        broken = broken.take().or(all.merge(chunk).err());
    });
    result.map_err(|error| failure(EXIT_ERROR, &error))?;
    match broken {
        Some(error) => Err(Failure::error(error.to_string())),
        None => Ok(all.range_response.unwrap_or_default()),
    }
}

pub fn put(put: &Put, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let request = put.request(|| {
        let mut value = Vec::new();
        io::stdin().lock().read_to_end(&mut value).ok().map(|_| value)
    })?;
    let mut context = context()?;
    let response: pb::PutResponse = context.call(Method::Put, &request)?;
    context.show(&CommandResult::Put(&response))?;
    Ok(ExitCode::SUCCESS)
}

pub fn del(del: &Del, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let request = del.request()?;
    warn(del.warning());
    let mut context = context()?;
    let response: pb::DeleteRangeResponse = context.call(Method::DeleteRange, &request)?;
    context.show(&CommandResult::Delete(&response))?;
    Ok(ExitCode::SUCCESS)
}

fn warn(warning: Option<String>) {
    if let Some(warning) = warning {
        eprintln!("{warning}");
        std::thread::sleep(DEL_PAUSE);
    }
}

pub fn txn(txn: &Txn, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    if !txn.args.is_empty() {
        return Err(Failure::arguments("txn command does not accept argument").with_hint(
            "the transaction is read from the standard input; txn --help shows its form",
        ));
    }
    let mut context = context()?;
    let prompt = |text: &str| {
        if txn.interactive {
            out::print(format!("{text}\n"));
        }
    };
    prompt("compares:");
    let compare = part(txn::compare)?;
    prompt("success requests (get, put, del):");
    let success = operations()?;
    prompt("failure requests (get, put, del):");
    let failure = operations()?;
    let request = pb::TxnRequest { compare, success, failure };
    let response: pb::TxnResponse = context.call(Method::Txn, &request)?;
    context.show(&CommandResult::Txn(&response))?;
    Ok(ExitCode::SUCCESS)
}

fn operations() -> Result<Vec<pb::RequestOp>, Failure> {
    part(|line| {
        let (operation, warning) = txn::operation(line)?;
        warn(warning);
        Ok(operation)
    })
}

/// Reads one section of `txn` input (compares, success requests or failure requests) from standard input. The section
/// ends at an empty line. `read` parses each line.
fn part<T>(read: impl Fn(&str) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
    let mut items = Vec::new();
    loop {
        let mut line = String::new();
        match io::stdin().lock().read_line(&mut line) {
            Ok(_) if line.ends_with('\n') => {}
            // Reject a last line without a newline too: the input may be truncated.
            Ok(_) => {
                return Err(Failure::input("EOF").with_hint(
                    "each of the three parts ends with an empty line, the last one too",
                ));
            }
            Err(error) => return Err(Failure::input(error.to_string())),
        }
        match line.trim() {
            "" => return Ok(items),
            line => items.push(read(line)?),
        }
    }
}

pub fn compaction(
    compaction: &Compaction,
    context: impl FnOnce() -> Result<Context, Failure>,
) -> Ended {
    let request = compaction.request()?;
    context()?.call::<pb::CompactionResponse>(Method::Compact, &request)?;
    out::print(format!("compacted revision {}\n", request.revision));
    Ok(ExitCode::SUCCESS)
}
