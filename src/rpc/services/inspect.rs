//! `ringdpb.Inspect`: usage, top lists and the history of a key. All calls read only this member's state.
//!
//! Usage and History run as read jobs on one read view, so the main thread only passes them on.

use bytes::Bytes;
use prost::Message as _;

use crate::auth::Identity;
use crate::mvcc::{MvccError, Reader, Revisions, SizeScan};
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::prefix_end;
use crate::proto::ringdpb::{
    Backup, HistoryRequest, TopRequest, TopResponse, UsageRequest, UsageResponse, Watcher,
};
use crate::proto::top::Top;
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::scheduler::status;
use crate::rpc::streaming::read_job::{JobHandle, Runner};
use crate::rpc::traffic::client::hash_of_user;
use crate::rpc::transport::connection::{Call, Caller, Connections};
use crate::rpc::unary::{UnaryResult, attempt};
use crate::rpc::{Core, limits};
use crate::store::ReadView;
use crate::text;
use crate::usage::{self, Usage};

/// Field number of `versions` in a `HistoryResponse`.
const VERSIONS_FIELD: u8 = 2;

/// Runs one step of a scan. The last one returns the encoded response, without its header.
type Step = Box<dyn FnMut(&Reader<'_>) -> Result<Option<Vec<u8>>, MvccError> + Send>;
type Stepped = (Step, Result<Option<Vec<u8>>, MvccError>);

struct Scan {
    /// `None` for the scan that explains NOSPACE in the log.
    caller: Option<Caller>,
    pinned: (ReadView, Revisions),
    job: JobHandle<Stepped>,
}

#[derive(Default)]
pub(crate) struct Service {
    scans: Vec<Scan>,
    /// Whether NOSPACE was active at the last change of alarms. `None` if the log gets no explanation.
    pub had_no_space: Option<bool>,
}

impl Service {
    /// Whether further calls of `method` must wait in the scheduler.
    pub fn is_full(&self, method: Method) -> bool {
        let callers = self.scans.iter().filter_map(|it| it.caller);
        callers.filter(|it| it.method == method).count() >= limits::SCANS_MAX
    }
}

/// Returns the steps that sum the keys of `request` within `readable`, which is sorted.
fn usage_steps(request: &UsageRequest, readable: Option<&[(Bytes, Option<Bytes>)]>) -> Step {
    let all =
        (request.prefix.clone(), Some(prefix_end(&request.prefix)).filter(|end| &end[..] != b"\0"));
    let overlap = |(start, end): &(Bytes, Option<Bytes>)| {
        let (start, end) = (start.max(&all.0).clone(), end.iter().chain(&all.1).min().cloned());
        end.as_ref().is_none_or(|end| start < *end).then_some((start, end))
    };
    let parts: Vec<_> =
        readable.map_or(vec![all.clone()], |it| it.iter().filter_map(overlap).collect());
    // No key is empty, so a permission from the key `\0` on covers the empty prefix.
    let is_whole = |part: &(Bytes, Option<Bytes>)| {
        part.1 == all.1 && (part.0 == all.0 || (all.0.is_empty() && &part.0[..] == b"\0"))
    };
    let is_partial = !parts.first().is_some_and(is_whole);
    let mut scans: Vec<SizeScan> =
        parts.iter().rev().map(|(start, end)| SizeScan::new(start, end.as_deref())).collect();
    let mut usage = Usage::new(request);
    Box::new(move |reader| {
        let Some(scan) = scans.last_mut() else {
            return Ok(Some(UsageResponse { is_partial, ..usage.finish() }.encode_to_vec()));
        };
        if scan.step(reader, limits::USAGE_STEP_VERSIONS, |key, sums| usage.add(key, sums))? {
            scans.pop();
        }
        Ok(None)
    })
}

impl Core {
    pub(crate) fn usage(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: UsageRequest = attempt!(decode(message));
        let who = attempt!(self.identity(credentials)).unwrap_or_default();
        let readable = attempt!(self.node.applier.auth.readable(&who).map_err(RpcError::from));
        self.start_scan(caller, usage_steps(&request, readable.as_deref()))
    }

    pub(crate) fn history(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let HistoryRequest { key, revision, limit } = attempt!(decode(message));
        attempt!(self.permit_watch(credentials, &key, b""));
        if key.is_empty() {
            return error::EMPTY_KEY.into();
        }
        if revision > self.node.applier.mvcc.current_revision() {
            return error::FUTURE_REVISION.into();
        }
        let revision = if revision > 0 { revision } else { i64::MAX };
        let limits = (usage::limit_of(limit), limits::HISTORY_BYTES_MAX);
        let step = move |reader: &Reader<'_>| {
            let mut body = Vec::new();
            if reader.put_versions(&key, revision, limits, (&mut body, VERSIONS_FIELD))? {
                prost::encoding::bool::encode(3, &true, &mut body);
            }
            Ok(Some(body))
        };
        self.start_scan(caller, Box::new(step))
    }

    fn start_scan(&mut self, caller: Caller, step: Step) -> UnaryResult {
        // The scan runs on another thread, but its client must not get all of them.
        self.node.applier.store.charge(limits::QUANTUM_COST);
        let pinned = self.pin();
        self.run_step(Some(caller), pinned, step);
        UnaryResult::Later
    }

    fn run_step(&mut self, caller: Option<Caller>, pinned: (ReadView, Revisions), mut step: Step) {
        let job = self.spawn_read_job(Runner::Blocking, pinned.clone(), |guarded| {
            let result = step(&guarded.reader());
            (step, result)
        });
        self.inspect.scans.push(Scan { caller, pinned, job });
    }

    /// Continues the scans whose steps have ended.
    pub(crate) fn step_scans(&mut self, connections: &mut Connections) {
        for scan in std::mem::take(&mut self.inspect.scans) {
            if scan.caller.is_some_and(|caller| !caller.waits(connections)) {
                continue;
            }
            let result = match scan.job.take() {
                None => {
                    self.inspect.scans.push(scan);
                    continue;
                }
                Some((step, Ok(None))) => {
                    self.run_step(scan.caller, scan.pinned, step);
                    continue;
                }
                Some((_, Ok(Some(body)))) => Ok(body),
                Some((_, Err(error))) => Err(self.read_error(error)),
            };
            match scan.caller {
                Some(caller) => {
                    let header = self.header(scan.pinned.1.current);
                    self.reply(
                        connections,
                        caller,
                        result.map(|body| Message::new(&header, &body)),
                    );
                }
                None => result.iter().for_each(|body| log_largest(body)),
            }
        }
    }

    /// Fails all scans, because a snapshot has replaced the store that they read.
    pub(crate) fn end_scans(&mut self, connections: &mut Connections) {
        for caller in std::mem::take(&mut self.inspect.scans).into_iter().filter_map(|it| it.caller)
        {
            self.reply(connections, caller, Err(error::LEADER_CHANGED));
        }
    }

    /// Looks for the largest prefixes if NOSPACE has just been raised.
    pub(crate) fn explain_no_space(&mut self) {
        let has_no_space = self.node.applier.alarms.active(AlarmType::Nospace);
        let Some(had_no_space) = &mut self.inspect.had_no_space else { return };
        let is_new = !std::mem::replace(had_no_space, has_no_space) && has_no_space;
        if is_new && self.inspect.scans.iter().all(|scan| scan.caller.is_some()) {
            let request =
                UsageRequest { depth: usage::DEPTH_DEFAULT as u32, limit: 3, ..Default::default() };
            let pinned = self.pin();
            self.run_step(None, pinned, usage_steps(&request, None));
        }
    }

    pub(crate) fn top(
        &mut self,
        connections: &mut Connections,
        credentials: &Credentials,
        message: Bytes,
    ) -> Result<Message, RpcError> {
        let request: TopRequest = decode(message)?;
        self.node.applier.store.charge(limits::TOP_COST);
        let who = self.identity(credentials)?.unwrap_or_default();
        let only = self.node.applier.auth.readable(&who)?.is_some().then_some(&who);
        let only_user = only.map(|who| hash_of_user(&who.user));
        let lists = self.statistics.as_mut().map(|it| it.top(self.now_ms, &request, only_user));
        let backup = self.node.backup_status();
        let response = TopResponse {
            watchers: self.slowest_watchers(connections, request.rows_max(), only),
            backup: backup
                .map(|it| Backup { age_ms: it.age_ms, oldest_unix_ms: it.oldest_ms.unwrap_or(0) }),
            is_partial: only.is_some(),
            is_off: lists.is_none(),
            ..lists.unwrap_or_default()
        };
        let waiting = status::top(connections, only_user, request.rows_max(), self.now_ms);
        Ok(Message::new(&self.current_header(), &Top::of_micros(response, waiting).encode_to_vec()))
    }

    fn slowest_watchers(
        &self,
        connections: &mut Connections,
        limit: usize,
        only: Option<&Identity>,
    ) -> Vec<Watcher> {
        let mut behind: Vec<_> = self.watch.hub.behind().take(limits::SLOW_WATCHERS_MAX).collect();
        behind.sort_by_key(|(_, _, next)| *next);
        let current = self.node.applier.mvcc.current_revision();
        let watchers = behind.into_iter().filter_map(|(key, range, next)| {
            let (connection, stream) = connections.stream(key)?;
            let unsent_bytes = connection.queued(stream) as u64;
            let Some(Call::Watch(call)) = connection.calls.get(&stream) else { return None };
            let client =
                call.client.as_ref().filter(|it| only.is_none_or(|who| *it.user == *who.user))?;
            let (key, range_end) = range.bounds();
            let cut = |key: &[u8]| {
                Bytes::copy_from_slice(&key[..key.len().min(limits::WATCHER_KEY_BYTES_MAX)])
            };
            Some(Watcher {
                client: Some(client.describe(true)),
                key: cut(key),
                range_end: cut(range_end),
                revisions_behind: (current + 1 - next).max(0) as u64,
                unsent_bytes,
            })
        });
        watchers.take(limit).collect()
    }
}

fn log_largest(body: &[u8]) {
    let rows = UsageResponse::decode(body).unwrap_or_default().prefixes;
    for (rank, row) in (1_u64..).zip(rows) {
        tracing::warn!(
            rank,
            prefix = text::escape(&row.name),
            keys = row.keys,
            live_bytes = row.live_bytes,
            history_bytes = row.history_bytes,
            "NOSPACE is raised; this is one of the largest prefixes"
        );
    }
}
