//! `usage`, `top` and `history`: fetches and prints them. A server without ringd's own service is read with etcd's API.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use prost::Message;
use serde::Serialize;

use super::{Context, Ended, failure};
use crate::bbolt::read;
use crate::client::Method;
use crate::ctl::args::{Global, prefix_range};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::inspect::{self, Inspect, history, top, usage};
use crate::grpc::Code;
use crate::mvcc::Revision;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::KeyValue;
use crate::proto::ringdpb::{
    HistoryRequest, HistoryResponse, TopRequest, UsageRequest, UsageResponse,
};
use crate::proto::top::Top;
use crate::shell::client::Client;
use crate::shell::client::error::Error;
use crate::shell::commands::out;
use crate::shell::commands::snapshot::source::Source;
use crate::usage::{LIMIT_MAX, Sums, Usage};

const USAGE: &str = "/ringdpb.Inspect/Usage";
const TOP: &str = "/ringdpb.Inspect/Top";
const HISTORY: &str = "/ringdpb.Inspect/History";

/// The time limit of `usage` without `--command-timeout`. A store that is not in memory is read from the disk.
const USAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The pages that `usage` reads from etcd should have about this size.
const PAGE_BYTES: usize = 8 << 20;
/// `history` stops early after this many bytes of values.
const HISTORY_BYTES_MAX: usize = 8 << 20;
/// The period that the top lists cover.
pub const TOP_SECONDS: u32 = 10;

pub fn run(command: &Inspect, global: &Global) -> Ended {
    let is_json = match &*global.write_out {
        "json" => true,
        "simple" | "table" => false,
        _ => {
            return Err(Failure::feature("unsupported output format")
                .with_hint("this command has simple and json"));
        }
    };
    let failed = |error: Error| failure(EXIT_ERROR, &error);
    match command {
        Inspect::Usage(asked) => {
            let prefix = asked.prefix.as_ref().map(inspect::key_of).unwrap_or_default().into();
            let request = UsageRequest { prefix, depth: asked.depth, limit: asked.limit };
            let report = match &asked.file {
                Some(path) => usage_of_file(path, &request)?,
                None => fetch_usage(&mut Context::new(global)?.client, global, &request)
                    .map_err(failed)?,
            };
            print(&report, is_json, usage::Report::text);
        }
        Inspect::History(asked) => {
            let request = HistoryRequest {
                key: inspect::key_of(&asked.key).into(),
                revision: asked.rev,
                limit: asked.limit,
            };
            let report = fetch_history(&mut Context::new(global)?.client, global, &request)
                .map_err(failed)?;
            print(&report, is_json, history::Report::text);
        }
        Inspect::Top(asked) => show_top(asked, Context::new(global)?, is_json)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn print<R: Serialize>(report: &R, is_json: bool, text: fn(&R) -> String) {
    out::print(if is_json {
        serde_json::to_string(report).unwrap_or_default() + "\n"
    } else {
        text(report)
    });
}

/// Whether the server is etcd, or a release without ringd's own service.
fn is_unimplemented(error: &Error) -> bool {
    matches!(error, Error::Status { code, .. } if *code == Code::Unimplemented as u32)
}

pub fn fetch_usage(
    client: &mut Client,
    global: &Global,
    request: &UsageRequest,
) -> Result<usage::Report, Error> {
    // Connecting has the usual limit, so that a wrong endpoint fails soon.
    client.token(Instant::now() + global.command_timeout())?;
    let until = Instant::now() + global.command_timeout.unwrap_or(USAGE_TIMEOUT);
    match client.read(USAGE, request, until) {
        Err(error) if is_unimplemented(&error) => {
            Ok(usage::Report::new(usage_by_ranges(client, request, until)?, false))
        }
        result => Ok(usage::Report::new(result?, true)),
    }
}

/// Reads all live keys at one revision. Replaying the history with a watch could exhaust the memory of a large etcd.
fn usage_by_ranges(
    client: &mut Client,
    request: &UsageRequest,
    until: Instant,
) -> Result<UsageResponse, Error> {
    let ((key, range_end), mut usage) = (prefix_range(&request.prefix), Usage::new(request));
    let mut range =
        pb::RangeRequest { key, range_end, limit: 16, serializable: true, ..Default::default() };
    loop {
        let page: pb::RangeResponse = client.call(Method::Range, &range, until)?;
        if range.revision == 0 {
            range.revision = page.header.unwrap_or_default().revision;
        }
        for kv in &page.kvs {
            let (live_bytes, versions) =
                ((kv.key.len() + kv.value.len()) as u64, kv.version.max(0) as u64);
            usage.add(&kv.key, Sums { keys: 1, live_bytes, history_bytes: 0, versions });
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            let header =
                Some(pb::ResponseHeader { revision: range.revision, ..Default::default() });
            return Ok(UsageResponse { header, ..usage.finish() });
        };
        range.key = [&last.key[..], b"\0"].concat().into();
        range.limit = (PAGE_BYTES as i64 * range.limit / page.encoded_len() as i64)
            .clamp(16, (4 * range.limit).min(10_000));
    }
}

fn usage_of_file(path: &Path, request: &UsageRequest) -> Result<usage::Report, Failure> {
    let source =
        Source::find(path).and_then(|source| source.verify_unless_plain().map(|()| source));
    let source = source.map_err(|failure| Failure::error(failure.line))?;
    let response = usage_of_database(source.database(), request);
    Ok(usage::Report::new(
        response.map_err(|error| Failure::error(format!("{}: {error}", path.display())))?,
        true,
    ))
}

/// The changes of a database are in the order of their revisions, so this needs memory for each key.
fn usage_of_database(
    database: &[u8],
    request: &UsageRequest,
) -> Result<UsageResponse, read::Damage> {
    let file = read::File::open(database)?;
    let mut compact = 0;
    if let Some(mut entries) = file.bucket(b"meta")? {
        while let Some(entry) = entries.next()? {
            if let Some(main) =
                entry.value.first_chunk().filter(|_| entry.key == b"scheduledCompactRev")
            {
                compact = i64::from_be_bytes(*main);
            }
        }
    }
    let (mut keys, mut revision) = (BTreeMap::<&[u8], Sums>::new(), compact.max(1));
    let mut entries = file.bucket(b"key")?;
    while let Some(entry) = entries.as_mut().map(|it| it.next()).transpose()?.flatten() {
        let damage = read::Damage { offset: entry.offset, what: "a change that cannot be read" };
        let (at, is_deletion) = Revision::from_bucket_key(entry.key).ok_or(damage)?;
        revision = revision.max(at.main);
        // A restore with --bump-revision leaves an entry without a key.
        if entry.value.is_empty() {
            continue;
        }
        let (key, value) = crate::mvcc::key_and_value(entry.value).ok_or(damage)?;
        if !key.starts_with(&request.prefix) {
            continue;
        }
        let sums = keys.entry(key).or_default();
        sums.history_bytes += std::mem::take(&mut sums.live_bytes);
        sums.keys = 0;
        // The file may have versions that a compaction has yet to remove.
        if at.main <= compact {
            *sums = Sums::default();
        }
        if at.main > compact || !is_deletion {
            sums.add_version((key.len() + value.len()) as u64, !is_deletion);
        }
    }
    let mut usage = Usage::new(request);
    keys.into_iter()
        .filter(|(_, sums)| sums.versions > 0)
        .for_each(|(key, sums)| usage.add(key, sums));
    Ok(UsageResponse {
        header: Some(pb::ResponseHeader { revision, ..Default::default() }),
        ..usage.finish()
    })
}

pub fn fetch_history(
    client: &mut Client,
    global: &Global,
    request: &HistoryRequest,
) -> Result<history::Report, Error> {
    let (mut next, limit) = (request.clone(), request.limit as usize);
    let (mut versions, mut bytes, mut is_ringd) = (Vec::<KeyValue>::new(), 0, true);
    // The oldest version that is shown needs one more to be compared with.
    while versions.len() <= limit {
        if bytes >= HISTORY_BYTES_MAX && versions.len() > 1 {
            return Ok(history::Report::new(&request.key, &versions, versions.len() - 1, is_ringd));
        }
        let until = Instant::now() + global.command_timeout();
        next.limit = (limit + 1 - versions.len()) as u32;
        let page = match is_ringd.then(|| client.read(HISTORY, &next, until)) {
            Some(Err(error)) if !is_unimplemented(&error) => return Err(error),
            Some(Ok(page)) => page,
            _ => {
                is_ringd = false;
                version_by_range(client, &next, until)?
            }
        };
        bytes += page.encoded_len();
        next.revision = page.versions.last().map_or(0, |oldest| oldest.mod_revision - 1);
        versions.extend(page.versions);
        if !page.more || next.revision <= 0 {
            break;
        }
    }
    Ok(history::Report::new(&request.key, &versions, limit, is_ringd))
}

fn version_by_range(
    client: &mut Client,
    request: &HistoryRequest,
    until: Instant,
) -> Result<HistoryResponse, Error> {
    let range = pb::RangeRequest {
        key: request.key.clone(),
        revision: request.revision,
        serializable: true,
        ..Default::default()
    };
    match client.call::<pb::RangeResponse>(Method::Range, &range, until) {
        Err(error) if error.has_message("required revision has been compacted") => {
            Ok(HistoryResponse::default())
        }
        found => found.map(|it| HistoryResponse {
            header: it.header,
            more: !it.kvs.is_empty(),
            versions: it.kvs,
        }),
    }
}

/// Asks one member for its top lists. They are longer than wanted, because those of several members are added.
pub fn fetch_top(client: &mut Client, request: &TopRequest, until: Instant) -> Result<Top, String> {
    let limit = (4 * request.rows_max()).clamp(100, LIMIT_MAX) as u32;
    client.read(TOP, &TopRequest { limit, ..*request }, until).map_err(|error| {
        match is_unimplemented(&error) {
            true => "this server keeps no statistics; it is etcd, or an earlier release of ringd"
                .to_owned(),
            false => describe(&error),
        }
    })
}

pub fn describe(error: &Error) -> String {
    crate::text::escape(error.cause().map_or_else(|| error.to_string(), str::to_owned).as_bytes())
}

/// Runs `ask` for all clients at once.
pub fn ask_all<T: Send>(clients: &mut [Client], ask: impl Fn(&mut Client) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            clients.iter_mut().map(|client| scope.spawn(|| ask(client))).collect();
        threads
            .into_iter()
            .map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Adds up the responses. Several endpoints may lead to one member, which counts once.
pub fn merge<'a>(request: &TopRequest, responses: impl Iterator<Item = &'a Top>) -> top::Report {
    let by_member: BTreeMap<u64, &Top> =
        responses.map(|it| (it.response.header.unwrap_or_default().member_id, it)).collect();
    top::Report::with_waiting(request, &Vec::from_iter(by_member.into_values()))
}

fn show_top(asked: &inspect::Top, mut context: Context, is_json: bool) -> Result<(), Failure> {
    let endpoints = context.endpoints(asked.cluster)?;
    let clients = endpoints
        .iter()
        .map(|endpoint| context.settings_for(vec![endpoint.clone()]).map(Client::new));
    let mut clients = clients.collect::<Result<Vec<Client>, Failure>>()?;
    let order = crate::proto::ringdpb::top_request::Order::from(asked.sort) as i32;
    let request = TopRequest { seconds: TOP_SECONDS, limit: asked.limit, order };
    let is_terminal = std::io::stdout().is_terminal();
    let count = asked.count.unwrap_or(u64::from(!is_terminal));
    for update in 1.. {
        let (began, until) = (Instant::now(), context.until());
        let results = ask_all(&mut clients, |client| fetch_top(client, &request, until));
        let errors = endpoints.iter().zip(&results).filter_map(|(at, it)| {
            Some(format!("{}: {}", crate::text::escape(at.text.as_bytes()), it.as_ref().err()?))
        });
        let errors: Vec<String> = errors.collect();
        // Later updates go on while the members are down.
        if errors.len() == results.len() && (update == 1 || update == count) {
            return Err(Failure::error(errors.join("; ")));
        }
        let mut report = merge(&request, results.iter().flatten());
        report.notes.extend(errors);
        if !is_json && count != 1 {
            out::print(if is_terminal {
                "\x1b[H\x1b[2J"
            } else if update > 1 {
                "\n"
            } else {
                ""
            });
        }
        print(&report, is_json, top::Report::text);
        if update == count {
            break;
        }
        std::thread::sleep(asked.interval.saturating_sub(began.elapsed()));
    }
    Ok(())
}
