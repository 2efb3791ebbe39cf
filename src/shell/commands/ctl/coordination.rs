//! The `lock` and `elect` commands. Each contender creates a key attached to a lease, and the oldest key wins. This is
//! the protocol of etcd's clients, so `ringd ctl` and other clients exclude each other.

use std::ffi::OsString;
use std::io;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;

use super::Ended;
use super::context::{Context, failure};
use super::signals::Signals;
use crate::client::Method;
use crate::ctl::args::{Elect, Lock, bytes, prefix_range};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::print::CommandResult;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::KeyValue;
use crate::proto::mvccpb::event::EventType;
use crate::shell::client::error::reason;
use crate::shell::client::session::Session;
use crate::shell::client::watch::Watcher;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;

/// TTL of a candidate's lease in seconds, the same as in etcd's clients.
const ELECT_TTL: i64 = 60;
/// How often `lock` and `elect` check, while they wait, whether a signal has arrived or their lease has expired.
const PERIOD: Duration = Duration::from_millis(200);

pub fn lock(lock: &Lock, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let [name, command @ ..] = &lock.args[..] else {
        return Err(Failure::arguments(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    // Catch signals before the key exists, so that Ctrl-C releases it instead of leaving it until the lease expires.
    let signals = Signals::listen()?;
    let mut queue = Queue::enter(context()?, &bytes(name), Bytes::new(), lock.ttl)?;
    if let Err(error) = queue.wait(&signals) {
        queue.give_up();
        return Err(error);
    }
    if !command.is_empty() {
        let ended = execute(command, &queue);
        // Other clients wait for the lock, so keep trying to release it until the lease would expire anyway.
        let until = queue.context.until().max(Instant::now() + queue.session.ttl);
        let until = if signals.received() { queue.context.until() } else { until };
        let left = queue.leave(until);
        // The command's own failure takes precedence over a failed release.
        return ended.and_then(|code| left.map(|()| code));
    }
    let held = queue.own_key(&signals)?;
    if held.kvs.is_empty() {
        return Err(Failure::error("lock lost on init"));
    }
    queue.context.show(&CommandResult::Get(&held))?;
    queue.hold(&signals, "session expired")
}

/// Runs `command` while the lock is held, and passes on its exit code.
fn execute(command: &[OsString], queue: &Queue) -> Ended {
    let status = Command::new(&command[0])
        .args(&command[1..])
        .env("ETCD_LOCK_KEY", String::from_utf8_lossy(&queue.key).as_ref())
        .env("ETCD_LOCK_REV", queue.entered.to_string())
        .stdin(Stdio::null())
        .status()
        .map_err(|error| Failure::error(not_started(&command[0].to_string_lossy(), &error)))?;
    match status.code() {
        Some(0) => Ok(ExitCode::SUCCESS),
        Some(code) => Err(Failure::new(code as u8, format!("exit status {code}"))),
        None => Err(Failure::new(u8::MAX, status.to_string())),
    }
}

/// The error message for a program that could not be started, worded as in Go.
fn not_started(program: &str, error: &io::Error) -> String {
    match (error.kind(), program.contains('/')) {
        (io::ErrorKind::NotFound, true) => {
            format!("fork/exec {program}: no such file or directory")
        }
        (io::ErrorKind::NotFound, false) => {
            format!("exec: {program:?}: executable file not found in $PATH")
        }
        _ => format!("fork/exec {program}: {}", reason(error)),
    }
}

pub fn elect(elect: &Elect, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let (name, proposal) = match (&elect.args[..], elect.listen) {
        ([name], true) => (name, None),
        ([name, proposal], false) => (name, Some(proposal)),
        ([_], false) => return Err(Failure::arguments("no proposal argument but -l not set")),
        ([_, _], true) => return Err(Failure::arguments("proposal given but -l is set")),
        _ => {
            return Err(Failure::arguments(
                "elect takes one election name argument and an optional proposal argument",
            ));
        }
    };
    let signals = Signals::listen()?;
    let Some(proposal) = proposal else { return observe(context()?, &bytes(name), &signals) };
    let mut queue = Queue::enter(context()?, &bytes(name), bytes(proposal), ELECT_TTL)?;
    if let Err(error) = queue.wait(&signals) {
        queue.give_up();
        return Err(error);
    }
    let held = queue.own_key(&signals)?;
    queue.context.show(&CommandResult::Get(&held))?;
    queue.hold(&signals, "elect: session expired")
}

/// This client's place among the contenders for a lock or an election. Each contender creates one key under a common
/// prefix. The owner of the oldest key holds the lock or is the leader.
struct Queue {
    context: Context,
    session: Session,
    prefix: Bytes,
    key: Bytes,
    /// Create revision of this client's key.
    entered: i64,
}

impl Queue {
    fn enter(mut context: Context, name: &[u8], value: Bytes, ttl: i64) -> Result<Queue, Failure> {
        let until = context.until();
        let session = Session::start(&mut context.client, ttl, until);
        let session = session.map_err(|error| failure(EXIT_ERROR, &error))?;
        // The slash keeps the queue of `a` apart from that of `ab`.
        let prefix = Bytes::from([name, b"/"].concat());
        let key = Bytes::from([&prefix[..], format!("{:x}", session.lease).as_bytes()].concat());
        let is_new = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let put =
            pb::PutRequest { key: key.clone(), value, lease: session.lease, ..Default::default() };
        let put = pb::RequestOp { request: Some(Request::RequestPut(put)) };
        // The transaction is safe to retry: if the key exists, an earlier attempt has created it.
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let get = pb::RequestOp { request: Some(Request::RequestRange(get)) };
        let request =
            pb::TxnRequest { compare: vec![is_new], success: vec![put], failure: vec![get] };
        let until = context.until().max(Instant::now() + session.ttl);
        let response = context.client.call_anywhere(Method::Txn, &request, until);
        let response: pb::TxnResponse = response.map_err(|error| failure(EXIT_ERROR, &error))?;
        let entered = match response.responses.first().and_then(|op| op.response.as_ref()) {
            Some(Response::ResponseRange(found)) => found.kvs.first().map(|kv| kv.create_revision),
            _ => response.header.map(|header| header.revision),
        };
        let entered = entered.ok_or_else(|| Failure::error("the answer names no revision"))?;
        Ok(Queue { context, session, prefix, key, entered })
    }

    /// Waits until this client holds the lock or the leadership: all keys that other contenders created earlier are
    /// deleted.
    fn wait(&mut self, signals: &Signals) -> Result<(), Failure> {
        loop {
            // Watch only the direct predecessor, so that a release wakes one waiter. That key may also vanish because
            // its owner gave up, so read the queue again afterwards.
            let before = newest(&self.prefix, self.entered - 1);
            let found = self.read(&before, signals)?;
            let Some(last) = found.kvs.into_iter().next() else { break };
            let revision = found.header.map_or(0, |header| header.revision);
            self.wait_for_end_of(last.key, revision, signals)?;
        }
        // If the lease expired meanwhile, this client's key was deleted too.
        if self.own_key(signals)?.kvs.is_empty() {
            return Err(Failure::error("mutex: session is expired"));
        }
        Ok(())
    }

    fn wait_for_end_of(&self, key: Bytes, seen: i64, signals: &Signals) -> Result<(), Failure> {
        let mut watcher = Watcher::new(self.context.client.settings().clone());
        // Start right after the read, so that a deletion in between is not missed.
        watcher.add(pb::WatchCreateRequest { key, start_revision: seen + 1, ..Default::default() });
        loop {
            if signals.received() {
                return Err(Failure::error("context canceled"));
            }
            if self.session.has_expired() {
                return Err(Failure::error("mutex: session is expired"));
            }
            let updates = watcher.next(Instant::now() + PERIOD);
            let updates = updates.map_err(|error| failure(EXIT_ERROR, &error))?;
            let mut events = updates.iter().flat_map(|updates| &updates.response.events);
            // If compaction cancelled the watch, the caller reads the queue again.
            if events.any(|event| event.r#type() == EventType::Delete) || watcher.has_ended() {
                return Ok(());
            }
        }
    }

    fn own_key(&mut self, signals: &Signals) -> Result<pb::RangeResponse, Failure> {
        self.read(&pb::RangeRequest { key: self.key.clone(), ..Default::default() }, signals)
    }

    /// Sends a Range request. Retries it after each timeout, until this client's lease expires or a signal arrives.
    fn read(
        &mut self,
        request: &pb::RangeRequest,
        signals: &Signals,
    ) -> Result<pb::RangeResponse, Failure> {
        let gives_up = || signals.received() || self.session.has_expired();
        read_until(&mut self.context, request, gives_up)
    }

    /// Keeps the lock or the leadership until SIGINT or SIGTERM arrives, then releases it. If the lease expires first,
    /// fails with the error message `expired`.
    fn hold(self, signals: &Signals, expired: &str) -> Ended {
        while !signals.received() {
            if self.session.has_expired() {
                return Err(Failure::error(expired));
            }
            std::thread::sleep(PERIOD);
        }
        let until = self.context.until();
        self.leave(until)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Withdraws from the lock or election after a failure, by revoking this client's lease. If no member is reachable,
    /// the lease expires by itself.
    fn give_up(self) {
        let until = self.context.until();
        let _ = self.leave(until);
    }

    fn leave(mut self, until: Instant) -> Result<(), Failure> {
        self.session.end(&mut self.context.client, until).map_err(|error| {
            let failure = failure(EXIT_ERROR, &error);
            match error.has_message("requested lease not found") {
                true => failure.with_hint(
                    "the lease has expired, so another client may have held the key meanwhile",
                ),
                false => failure,
            }
        })
    }
}

/// Sends a Range request to any member that responds. After each `--command-timeout` without a response, the request is
/// retried, unless `gives_up` returns true.
fn read_until(
    context: &mut Context,
    request: &pb::RangeRequest,
    gives_up: impl Fn() -> bool,
) -> Result<pb::RangeResponse, Failure> {
    loop {
        let until = context.until();
        match context.client.call_anywhere(Method::Range, request, until) {
            Err(error) if error.is_deadline() && !gives_up() => {}
            result => return result.map_err(|error| failure(EXIT_ERROR, &error)),
        }
    }
}

/// A request for the newest key under `prefix` that was created at or before `revision`.
fn newest(prefix: &[u8], revision: i64) -> pb::RangeRequest {
    let (key, range_end) = prefix_range(prefix);
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision: revision,
        ..Default::default()
    }
}

/// Prints the current leader and every change of leader, until a signal arrives.
fn observe(mut context: Context, name: &[u8], signals: &Signals) -> Ended {
    let (key, range_end) = prefix_range(&[name, b"/"].concat());
    let oldest = pb::RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    };
    let mut shown: Option<KeyValue> = None;
    let mut has_begun = false;
    while !signals.received() {
        // Wrong endpoints are reported at the start. Later, an outage is waited out.
        let found = read_until(&mut context, &oldest, || !has_begun || signals.received())?;
        has_begun = true;
        let revision = found.header.as_ref().map_or(0, |header| header.revision);
        let leader = found.kvs.into_iter().next();
        // The loop also repeats when nothing has changed, for example after a compaction has cancelled the watch.
        if let Some(leader) = leader.clone().filter(|leader| shown.as_ref() != Some(leader)) {
            let kvs = vec![leader.clone()];
            context.show(&CommandResult::Get(&pb::RangeResponse {
                header: found.header,
                kvs,
                ..Default::default()
            }))?;
            shown = Some(leader);
        }
        // Watch the leader's key or, without a leader, the whole prefix for the first candidate.
        let (key, range_end) = match leader {
            Some(leader) => (leader.key, Bytes::new()),
            None => (key.clone(), range_end.clone()),
        };
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..Default::default()
        };
        let mut watcher = Watcher::new(context.client.settings().clone());
        watcher.add(create);
        loop {
            let updates = watcher.next(Instant::now() + PERIOD);
            let updates = updates.map_err(|error| failure(EXIT_ERROR, &error))?;
            let has_changed = updates.iter().any(|updates| !updates.response.events.is_empty());
            if has_changed || watcher.has_ended() || signals.received() {
                break;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
