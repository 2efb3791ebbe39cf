//! `etcdserverpb.Watch`: connects the watch streams of clients to the watch hub.
//!
//! [`Core::watch_request`] creates and cancels watchers. In each event-loop iteration, [`Core::feed_watchers`] lets the
//! hub match new revisions against the watchers, and [`StreamSink`] queues the events on their streams.

mod early_progress;
pub mod forced_logins;
mod grpc_proxy;
mod revocation;

pub use revocation::Access;
use revocation::Denial;

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::btree_map::IntoValues;
use std::hash::BuildHasher;
use std::rc::Rc;

use bytes::Bytes;
use prost::encoding::{bool, encoded_len_varint, int64, string};
use rustc_hash::FxBuildHasher;

use super::lock_election::{self, LockEvents};
use crate::apply::Applier;
use crate::auth::{Auth, Identity};
use crate::grpc;
use crate::h2::StreamId;
use crate::mvcc::MvccError;
use crate::mvcc::watch::{
    Backlog, KeyRange, LongEvents, NewWatcher, Owner, Recipient, Sink, WatchHub, WatcherSlot,
    watch_key,
};
use crate::node::PageWait;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use crate::proto::has_padded_filters;
use crate::rpc::access::{Credentials, watch_reason};
use crate::rpc::encode::{Header, Message, check_fields, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::metrics::Timing;
use crate::rpc::streaming::large_watch::LargeWatchResponse;
use crate::rpc::streaming::read_job::{JobHandle, Runner};
use crate::rpc::traffic::client::Client;
use crate::rpc::traffic::statistics::{Statistics, Tag};
use crate::rpc::transport::backpressure::lasting::WATCHER_BYTES;
use crate::rpc::transport::connection::{Call, Connection, Connections, StreamKey};
use crate::rpc::{Core, limits};
use crate::store::Corruption;

/// The watch ID in responses that refer to no single watcher: rejected creations and stream-wide progress.
const NO_WATCHER: i64 = -1;

/// The cost (`store::cost`) of checking that a watcher is synced.
const WATCHER_CHECK_COST: u64 = 20;
/// The memory of [`Watching::guard`], without its keys.
const GUARD_BYTES: usize = 100;
const CANCEL_COST: u64 = 400;
/// The further cost of creating or cancelling a watcher whose range is neither a key nor a prefix, among many of them.
const INTERVAL_COST: u64 = 8_000;
/// The number of watchers that one turn visits for periodic progress notifications.
const NOTIFIED_PER_TURN: usize = 5_000;
/// A stream that has no room for them is tried again after this time.
const NOTIFY_RETRY_MS: u64 = 100;

/// Live events are late if a revision has waited for this many event-loop iterations.
const LATE_TURNS: u32 = 12;

const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const TOO_MANY: &str = "etcdserver: too many requests";

/// The state of one watch stream.
pub struct WatchCall {
    pub decoder: grpc::Decoder,
    watchers: BTreeMap<i64, Watching>,
    /// The memory of the watchers.
    pub bytes: usize,
    next_id: i64,
    /// The time at which the next progress notifications are due on this stream.
    due_ms: u64,
    /// The watchers with lower IDs have had theirs in an earlier turn.
    due_from: i64,
    /// The watch response that is being sent on this stream in several steps, because it is too large to build at once.
    pub long: Option<Box<LargeWatchResponse>>,
    /// The client and its rows in the statistics, once it has sent a request.
    pub client: Option<Rc<Client>>,
    pub tag: Tag,
    /// Its user, if it has one. That can be known before authentication is enabled.
    who: Option<Box<Identity>>,
    /// Whether its JWT was of an auth revision that this member had not reached.
    has_newer_token: bool,
    /// The revision of the first denied event, by watch ID. An entry stays until its watcher ends.
    denied: BTreeMap<i64, i64>,
    subscription: early_progress::Subscription,
    proxy: grpc_proxy::StreamState,
}

struct Watching {
    /// The watcher's handle in the server-wide registry of watchers. `None` once the server has cancelled the watcher
    /// because its next revision was compacted. The watch ID then stays in use until the client sends a cancel request.
    slot: Option<WatcherSlot>,
    progress_notify: bool,
    bytes: u32,
    /// If the stream has a user: the number of losses at the creation or the last check, and a copy of the keys, because the hub
    /// is borrowed while it sends events.
    guard: Option<Box<(Cell<u64>, KeyRange)>>,
}

impl WatchCall {
    pub fn new(decoder: grpc::Decoder, due_ms: u64) -> WatchCall {
        let (watchers, tag) = (BTreeMap::new(), Tag::NONE);
        WatchCall {
            decoder,
            proxy: Default::default(),
            watchers,
            bytes: 0,
            next_id: 0,
            due_ms,
            due_from: i64::MIN,
            long: None,
            client: None,
            tag,
            who: None,
            has_newer_token: false,
            denied: BTreeMap::new(),
            subscription: Default::default(),
        }
    }

    /// Returns the ID for a new watcher, or the reason for rejecting it. If `wanted` is 0, the server picks a free ID.
    fn choose_id(&mut self, wanted: i64) -> Result<i64, &'static str> {
        if wanted != 0 {
            // `StreamSink` recognizes the watchers of lock calls by their ID, so a client must not get it.
            let taken = self.watchers.contains_key(&wanted) || wanted == lock_election::WATCHER;
            return if taken { Err(DUPLICATE_ID) } else { Ok(wanted) };
        }
        // As in etcd, automatic IDs skip those that the client has chosen.
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }
}

/// A `WatchResponse` without events.
#[derive(Default)]
struct Control {
    watch_id: i64,
    created: bool,
    canceled: bool,
    compact_revision: i64,
    cancel_reason: Cow<'static, str>,
}

impl Control {
    fn message(&self, header: &Header) -> Message {
        let mut message = Message::new(header, b"");
        let out = message.out();
        if self.watch_id != 0 {
            int64::encode(2, &self.watch_id, out);
        }
        for (tag, flag) in [(3, self.created), (4, self.canceled)] {
            if flag {
                bool::encode(tag, &true, out);
            }
        }
        if self.compact_revision != 0 {
            int64::encode(5, &self.compact_revision, out);
        }
        if !self.cancel_reason.is_empty() {
            string::encode(6, &self.cancel_reason.clone().into_owned(), out);
        }
        message
    }
}

fn decode_request(message: Bytes) -> Result<WatchRequest, RpcError> {
    check_fields(&message, &[1, 2, 3])?;
    if has_padded_filters(&message) { Err(error::TOO_MANY_FIELDS) } else { decode(message) }
}

/// Builds the `WatchResponse` that refuses a request to create a watcher.
fn refusal(cancel_reason: Cow<'static, str>) -> Control {
    Control {
        watch_id: NO_WATCHER,
        created: true,
        canceled: true,
        cancel_reason,
        ..Control::default()
    }
}

/// The running background reads that fetch past events for unsynced watchers. Each entry has the watch stream, and the
/// handle that receives the read's result from the other thread. The oldest read is first, so that streams are served
/// fairly.
type Backlogs = Vec<(StreamKey, JobHandle<Result<Backlog, MvccError>>)>;

/// The state of the Watch service.
pub(crate) struct Service {
    pub hub: WatchHub<StreamKey>,
    /// All watch streams, ordered by the time of their next progress notification.
    pub progress: BTreeMap<(u64, StreamKey), ()>,
    /// Whether some watchers have more events to send, so that the next event-loop iteration must run at once.
    pub is_behind: bool,
    /// The reads of past events that other threads are running for unsynced watchers, at most one per stream.
    backlogs: Backlogs,
    /// The watchers of ended streams that are not cancelled yet.
    ended: Vec<IntoValues<i64, Watching>>,
    /// A revision that the synced watchers wait for, and for how many event-loop iterations.
    awaited: (i64, u32),
    pub revocations: revocation::Revocations,
    pub early: early_progress::EarlyProgress,
}

impl Service {
    pub fn new(revision: i64) -> Service {
        Service {
            hub: WatchHub::new(revision),
            progress: BTreeMap::new(),
            is_behind: false,
            backlogs: Backlogs::new(),
            ended: Vec::new(),
            awaited: (revision, 0),
            revocations: Default::default(),
            early: Default::default(),
        }
    }

    /// Whether entries are applied faster than their events are delivered.
    #[inline]
    pub fn is_late(&self) -> bool {
        self.awaited.1 >= LATE_TURNS
    }

    fn note_delivery(&mut self, current: i64) {
        let ((revision, turns), notified) = (self.awaited, self.hub.notified());
        self.awaited = match notified {
            _ if notified >= current => (current, 0),
            // It stays late until it has caught up.
            _ if notified >= revision && !self.is_late() => (current, 0),
            _ => (revision, turns.saturating_add(1)),
        };
    }
}

impl Core {
    /// Handles one request on a watch stream: create, cancel or progress.
    pub(crate) fn watch_request(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        message: Bytes,
    ) -> Result<(), RpcError> {
        let Some((connection, stream)) = connections.touch_stream(key) else { return Ok(()) };
        let began = self.metrics.clock();
        self.metrics.received(Method::Watch);
        self.node.applier.store.charge(message.len() as u64);
        let tag = self.note_request(connection, stream, Method::Watch, &message);
        let result =
            decode_request(message).and_then(|it| self.answer_watch(connection, stream, tag, it));
        self.metrics.observe_since(Timing::WatchControl, began);
        result
    }

    fn answer_watch(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
        tag: Tag,
        request: WatchRequest,
    ) -> Result<(), RpcError> {
        let credentials = &connection.credentials(stream);
        let (key, header) = (StreamKey::new(connection.id, stream), self.current_header());
        self.identify_now(connection, stream);
        // The memory for a new watcher, if it may have that.
        let bytes = match &request.request_union {
            Some(RequestUnion::CreateRequest(it))
                if self.needs_another_login((connection, stream), credentials, it) =>
            {
                return Err(revocation::LOGIN_NEEDED);
            }
            Some(RequestUnion::CreateRequest(it)) => {
                let keys = it.key.len() + it.range_end.len();
                let has_guard = self.has_stream_user(connection, stream, credentials);
                Some(WATCHER_BYTES + keys + if has_guard { GUARD_BYTES + keys } else { 0 })
            }
            _ => None,
        };
        let bytes = bytes.filter(|bytes| self.admits_lasting(connection, *bytes));
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return Ok(()) };
        let bytes_before = call.bytes;
        (call.client, call.tag) = (Some(connection.client.clone()), tag.of_client());
        let answer = match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                Some(self.create_watch(credentials, call, key, create, bytes))
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                // As in etcd, cancelling an unknown ID gets no response.
                call.watchers.remove(&cancel.watch_id).map(|watching| {
                    call.bytes -= watching.bytes as usize;
                    if let Some(slot) = watching.slot {
                        self.scheduler.charge(self.interval_cost(slot));
                        self.watch.hub.cancel(slot);
                    }
                    Control { watch_id: cancel.watch_id, canceled: true, ..Control::default() }
                })
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.subscribe(key, call);
                self.send_progress(connection, stream);
                return Ok(());
            }
            None => None,
        };
        connection.key_bytes = connection.key_bytes + call.bytes - bytes_before;
        if let Some(control) = answer {
            if !control.cancel_reason.is_empty() {
                let error =
                    RpcError { code: grpc::Code::Aborted, message: control.cancel_reason.clone() };
                self.audit_refusal(connection, stream, Method::Watch, &error);
            }
            let mut header = header;
            if let Some(creation) = grpc_proxy::creation_before(&control) {
                self.metrics.sent(Method::Watch, 1);
                connection.send_message(stream, creation.message(&header));
                header = self.header(grpc_proxy::END_REVISION);
            }
            self.metrics.sent(Method::Watch, 1);
            connection.send_message(stream, control.message(&header));
        }
        // The stream lasts, but its request must not keep the receive buffer alive.
        connection.audited.remove(&stream);
        Ok(())
    }

    /// Responds to a progress request, unless a watcher of the stream is unsynced.
    pub(crate) fn send_progress(&self, connection: &mut Connection, stream: StreamId) {
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return };
        if let Some(header) = self.progress_header(call) {
            let control = Control { watch_id: NO_WATCHER, ..Control::default() };
            connection.send_message(stream, control.message(&header));
        }
    }

    /// The header of a progress notification, if every watcher of the stream is synced or cancelled. The caller must send it.
    fn progress_header(&self, call: &mut WatchCall) -> Option<Header> {
        self.node.applier.store.charge(WATCHER_CHECK_COST * call.watchers.len() as u64);
        let slots = call.watchers.values().filter_map(|watching| watching.slot);
        if call.watchers.is_empty() || !self.watch.hub.all_synced(slots) {
            return None;
        }
        // Not the store's revision: events up to that one may still be unsent, and the client would resume after them.
        call.subscription.told = self.watch.hub.notified();
        Some(self.header(call.subscription.told))
    }

    /// Validates a create request and registers its watcher. Returns the response. `bytes` is the memory that it may take.
    fn create_watch(
        &mut self,
        credentials: &Credentials,
        call: &mut WatchCall,
        stream: StreamKey,
        create: WatchCreateRequest,
        bytes: Option<usize>,
    ) -> Control {
        let refused = |cancel_reason: &'static str| refusal(cancel_reason.into());
        // etcd reports a negative revision as compacted.
        if create.start_revision < 0 {
            return refused(COMPACTED);
        }
        let next = self.node.applier.mvcc.current_revision() + 1;
        if grpc_proxy::follows_end(create.start_revision) {
            let id = call.choose_id(create.watch_id);
            return id.map_or_else(refused, |id| grpc_proxy::refusal(id, next, COMPACTED.into()));
        }
        let may_be_proxy = grpc_proxy::may_have_sent(&create);
        call.proxy.may_be_proxy |= may_be_proxy;
        let key = watch_key(create.key);
        // As in etcd, a denial does not end the stream.
        if let Err(denied) = self.permit_watch(credentials, &key, &create.range_end) {
            let reason = watch_reason(&denied).into();
            // The check of this stream's watchers may still be due.
            let awaits_check = call.who.is_none() && !call.watchers.is_empty();
            if may_be_proxy
                && (call.proxy.needs_compaction(&denied) || awaits_check)
                && let Ok(id) = call.choose_id(create.watch_id)
            {
                let first = if create.start_revision > 0 { create.start_revision } else { next };
                return grpc_proxy::refusal(id, first, reason);
            }
            return refusal(reason);
        }
        let bytes = bytes.filter(|_| self.watch.hub.len() < limits::WATCHERS_MAX);
        let Some(bytes) = bytes.and_then(|it| u32::try_from(it).ok()) else {
            return refused(TOO_MANY);
        };
        let range = KeyRange::new(key, create.range_end);
        if matches!(&range, KeyRange::Between(start, end) if start >= end) {
            return refused(EMPTY_RANGE);
        }
        let id = match call.choose_id(create.watch_id) {
            Ok(id) => id,
            Err(reason) => return refused(reason),
        };
        let losses = &mut self.node.applier.auth.losses;
        let guard =
            call.who.is_some().then(|| Box::new((Cell::new(losses.count()), range.clone())));
        self.watch.revocations.add(losses, call.user(), stream);
        let slot = self.watch.hub.create(
            NewWatcher {
                stream,
                id,
                range,
                start_revision: create.start_revision,
                no_put: create.filters.contains(&(FilterType::Noput as i32)),
                no_delete: create.filters.contains(&(FilterType::Nodelete as i32)),
                prev_kv: create.prev_kv,
                fragment: create.fragment,
            },
            self.node.applier.mvcc.current_revision(),
        );
        let user = FxBuildHasher.hash_one(call.client.as_ref().map(|it| it.share())) as u16;
        let connection = FxBuildHasher.hash_one(stream.connection) as u16;
        self.scheduler.charge(self.interval_cost(slot));
        self.watch.hub.set_owner(slot, Owner { user, connection });
        let progress_notify = create.progress_notify;
        let watching = Watching { slot: Some(slot), progress_notify, bytes, guard };
        call.bytes += bytes as usize;
        call.watchers.insert(id, watching);
        // A watcher that starts in the past must catch up even if no write triggers another iteration.
        self.watch.is_behind |= self.watch.hub.unsynced() > 0;
        Control { watch_id: id, created: true, ..Control::default() }
    }

    /// Sends the events of new revisions to synced watchers, and lets unsynced watchers catch up by one batch.
    pub(crate) fn feed_watchers(
        &mut self,
        connections: &mut Connections,
    ) -> Result<(), Corruption> {
        self.needs_turn |= self.revoke_streams(connections);
        let (began, events_before) = (self.metrics.clock(), self.watch.hub.events_total);
        // Take only one result per iteration: each may have megabytes.
        let read =
            self.watch.backlogs.iter().find_map(|(key, handle)| Some((*key, handle.take()?)));
        self.watch.backlogs.retain(|(key, _)| read.as_ref().is_none_or(|(done, _)| done != key));
        let has_read = read.is_some();
        let mut sink = StreamSink {
            connections,
            auth: &self.node.applier.auth,
            check_steps: self.node.applier.auth.check_steps(),
            header: self.current_header(),
            woken: Vec::new(),
            denied: Vec::new(),
            sent: 0,
            fragment_bytes: self.message_bytes_max(),
            long: Vec::new(),
            backlogs: &self.watch.backlogs,
            ordered: BTreeMap::new(),
            is_cold: self.node.is_cold(),
            now_ms: self.now_ms,
            statistics: self.statistics.as_deref_mut(),
        };
        let applier = &self.node.applier;
        let reader = applier.mvcc.reader(applier.store.view()).trusting(self.now_ms);
        self.watch.hub.notify(reader, &mut sink).map_err(MvccError::into_corruption)?;
        if let Some((_, backlog)) = read {
            self.watch.hub.take_back(backlog.map_err(MvccError::into_corruption)?, &mut sink);
        }
        // Even a small response may need a slow check of its permission.
        let is_strict = applier.auth.losses.has_unchecked();
        let is_behind = self.watch.hub.catch_up_with(reader, &mut sink, is_strict);
        self.watch.is_behind = is_behind.map_err(MvccError::into_corruption)?;
        // Other results may be ready too, and only one was taken.
        self.watch.is_behind |= has_read;
        let StreamSink { woken, denied, sent, long, ordered, .. } = sink;
        denied.into_iter().for_each(|denial| self.end_denied(connections, denial));
        // The sink could only collect these jobs, because the hub's reader borrowed the node.
        for (key, (worker, mut backlog)) in ordered {
            let probe = |it: &Applier| backlog.try_read(it.mvcc.reader(it.store.view()));
            let is_cold =
                self.node.waits_for_pages(&mut PageWait::default(), probe) || self.node.is_cold();
            // A read that may block on the disk must not run on an I/O worker, where it would delay connections.
            let runner = worker.filter(|_| !is_cold).map_or(Runner::Blocking, Runner::Worker);
            let (pinned, now_ms) = (self.pin(), self.job_time());
            let handle = self.spawn_read_job(runner, pinned, move |guarded| {
                backlog.read(guarded.reader().trusting(now_ms())).map(|()| backlog)
            });
            self.watch.backlogs.push((key, handle));
        }
        // Compaction may now remove the revisions that all synced watchers have been notified of.
        self.node.applier.mvcc.offered = self.watch.hub.notified();
        self.watch.note_delivery(self.node.applier.mvcc.current_revision());
        // Pin their read views in this iteration, before a compaction can remove the events.
        for key in long {
            self.start_large_watch_response(connections, key);
        }
        self.metrics.sent(Method::Watch, sent);
        self.wake_lock_calls(connections, woken);
        self.notify_early(connections);
        let events = self.watch.hub.events_total - events_before;
        if events > 0 {
            let took_s = self.metrics.clock() - began;
            self.metrics.observe(Timing::WatchEvents, took_s);
            self.metrics.observe(Timing::WatchEach, took_s / events as f64);
        }
        Ok(())
    }

    /// Sends progress notifications to idle watchers that requested them.
    pub(crate) fn notify_progress(&mut self, connections: &mut Connections, now_ms: u64) {
        if self.watch.progress.first_key_value().is_none_or(|((due_ms, _), ())| *due_ms > now_ms) {
            return;
        }
        let began = self.metrics.clock();
        // The notifications carry `notified`, so that they are never ahead of the events.
        let header = self.header(self.watch.hub.notified());
        let mut watchers = 0;
        while let Some(entry) = self.watch.progress.first_entry()
            && watchers < NOTIFIED_PER_TURN
            && entry.key().0 <= now_ms
        {
            let (due_ms, key) = *entry.key();
            entry.remove();
            let Some((connection, stream)) = connections.touch_stream(key) else { continue };
            let is_unread = connection.has_unread_responses(stream);
            let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { continue };
            if call.due_ms != due_ms {
                continue;
            }
            // A message cannot be sent in the middle of a large response.
            if call.long.is_some() || is_unread {
                call.due_ms = now_ms + NOTIFY_RETRY_MS;
                self.watch.progress.insert((call.due_ms, key), ());
                continue;
            }
            let mut due = call.watchers.range(call.due_from..);
            let mut quiet = Vec::new();
            for (id, watching) in due.by_ref().take(NOTIFIED_PER_TURN - watchers) {
                watchers += 1;
                let Some(slot) = watching.slot.filter(|_| watching.progress_notify) else {
                    continue;
                };
                // `was_quiet` comes first, because it also resets the watcher's flag for the next interval.
                if self.watch.hub.was_quiet(slot) && self.watch.hub.all_synced([slot]) {
                    quiet.push(*id);
                }
            }
            watchers += 1;
            let rest = due.next().map(|(id, _)| *id);
            let interval = self.options.progress_interval_ms;
            // Add jitter, so that streams that were opened together do not stay in step.
            let spread = FxBuildHasher.hash_one(key) % (interval / 10).max(1);
            call.due_ms = if rest.is_some() { now_ms + 1 } else { now_ms + interval + spread };
            call.due_from = rest.unwrap_or(i64::MIN);
            self.watch.progress.insert((call.due_ms, key), ());
            for watch_id in quiet {
                let control = Control { watch_id, ..Control::default() };
                connection.send_message(stream, control.message(&header));
            }
        }
        self.metrics.observe_since(Timing::WatchProgress, began);
    }

    /// Cancels the watchers of a stream that has ended, or leaves them to the next turns.
    pub(crate) fn end_watches(&mut self, key: StreamKey, mut call: WatchCall) {
        self.watch.early.unsubscribe(key, &mut call.subscription);
        self.watch.progress.remove(&(call.due_ms, key));
        self.watch.revocations.remove(&mut self.node.applier.auth.losses, call.user(), key);
        self.watch.ended.push(call.watchers.into_values());
        self.cancel_ended_watchers(self.watch.ended.len() - 1);
    }

    /// Cancels watchers of ended streams, as far as this turn [may release](Core::may_release) them. Those of the `kept` oldest streams wait.
    pub(crate) fn cancel_ended_watchers(&mut self, kept: usize) {
        while self.may_release()
            && self.watch.ended.len() > kept
            && let Some(watchers) = self.watch.ended.last_mut()
        {
            let Some(watching) = watchers.next() else {
                self.watch.ended.pop();
                continue;
            };
            self.release.charge(CANCEL_COST);
            if let Some(slot) = watching.slot {
                self.release.charge(self.interval_cost(slot));
                self.watch.hub.cancel(slot);
            }
        }
    }

    fn interval_cost(&self, slot: WatcherSlot) -> u64 {
        if self.watch.hub.has_interval(slot) { INTERVAL_COST } else { 0 }
    }
}

/// Receives the events that were matched to watchers, and queues them as responses on the watchers' streams.
struct StreamSink<'a> {
    connections: &'a mut Connections,
    auth: &'a Auth,
    /// [`Auth::check_steps`] before the first event.
    check_steps: usize,
    header: Header,
    /// Events for the internal watchers of lock and election calls.
    woken: Vec<LockEvents>,
    /// The watchers whose events were dropped, because they have lost their permission. They must be ended.
    denied: Vec<Denial>,
    /// The number of watch responses with events that this sink has queued, for the metrics.
    sent: u64,
    fragment_bytes: usize,
    /// Watch streams that must start sending a response in several steps, because the events matched in this event-loop
    /// iteration are too large to encode at once.
    long: Vec<StreamKey>,
    backlogs: &'a Backlogs,
    /// Background reads that have been requested but not started yet, by watch stream. Each fetches past events for one
    /// unsynced watcher, and starts after all watchers have been visited. The `Option<usize>` is the index of the I/O
    /// worker thread that serves the stream, if any.
    ordered: BTreeMap<StreamKey, (Option<usize>, Backlog)>,
    /// Whether the server recently needed a store page that was not in memory. If so, reading past events may have to
    /// wait for the disk, so it is moved to another thread whenever possible.
    is_cold: bool,
    now_ms: u64,
    statistics: Option<&'a mut Statistics>,
}

impl StreamSink<'_> {
    /// Sends one response with events. `more` marks it as a fragment that others follow.
    fn send(&mut self, to: Recipient<StreamKey>, revision: i64, events: &[&[u8]], more: bool) {
        let Some((connection, stream)) = self.connections.touch_stream(to.stream) else { return };
        let header = Header { revision, ..self.header };
        let len: usize = events.iter().map(|event| event.len()).sum();
        let mut message = Message::with_capacity(header.field_len() + 16 + len);
        header.encode(message.out());
        if to.id != 0 {
            int64::encode(2, &to.id, message.out());
        }
        if more {
            bool::encode(7, &true, message.out());
        }
        for event in events {
            message.out().extend_from_slice(event);
        }
        self.sent += 1;
        let tag = connection.send_to_watch(stream, message);
        if let Some(statistics) = &mut self.statistics {
            statistics.sent(self.now_ms, Method::Watch, tag, len);
        }
    }
}

impl Sink<StreamKey> for StreamSink<'_> {
    fn ready(&mut self, stream: StreamKey) -> bool {
        if self.defers_check(stream) {
            return false;
        }
        let Some((connection, stream)) = self.connections.stream(stream) else { return false };
        let is_free = |call: &Call| !matches!(call, Call::Watch(call) if call.long.is_some());
        // Nothing is queued for a stream that is not ready. Its watchers become unsynced, and catch up from the
        // history.
        connection.free_capacity(stream) > 0 && connection.calls.get(&stream).is_some_and(is_free)
    }

    fn events(&mut self, to: Recipient<StreamKey>, revision: i64, events: &[&[u8]]) {
        if to.id == lock_election::WATCHER {
            self.check_observer(to.stream);
            return self.woken.push(LockEvents::new(to, revision, events));
        }
        if self.denies(to, || revocation::revision_of(events[0])) {
            return;
        }
        let header = Header { revision, ..self.header };
        let id_len = if to.id == 0 { 0 } else { 1 + encoded_len_varint(to.id as u64) };
        let fixed = header.field_len() + id_len;
        let whole = fixed + events.iter().map(|event| event.len()).sum::<usize>();
        // A single event cannot be split, so it is sent whole even if it exceeds the limit.
        if !to.fragment || whole < self.fragment_bytes || events.len() < 2 {
            return self.send(to, revision, events, false);
        }
        // The `fragment` flag adds two bytes.
        let fixed = fixed + 2;
        let mut rest = events;
        while !rest.is_empty() {
            // Each fragment takes at least one event, so the loop ends.
            let mut size = fixed + rest[0].len();
            let mut count = 1;
            while count < rest.len() && size + rest[count].len() < self.fragment_bytes {
                size += rest[count].len();
                count += 1;
            }
            let (now, later) = rest.split_at(count);
            self.send(to, revision, now, !later.is_empty());
            rest = later;
        }
    }

    fn long_events(
        &mut self,
        to: Recipient<StreamKey>,
        revision: i64,
        _is_late: bool,
        events: LongEvents,
    ) {
        if to.id == lock_election::WATCHER {
            self.check_observer(to.stream);
            // Treat this like a compaction: the call reads the current state again.
            return self.woken.push(LockEvents::new(to, revision, &[]));
        }
        if self.denies(to, || events.first_revision()) {
            return;
        }
        let header = Header { revision, ..self.header };
        let Some((connection, stream)) = self.connections.stream(to.stream) else { return };
        if let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) {
            let long =
                LargeWatchResponse::new(to, header, events, self.fragment_bytes, self.now_ms);
            call.long = Some(Box::new(long));
            self.long.push(to.stream);
        }
    }

    /// Schedules the read of an unsynced watcher's past events on another thread, if possible, and returns true if it
    /// did. A stream has only one of these reads at a time, because one result can fill the stream's output queue.
    fn read_elsewhere(&mut self, key: StreamKey, order: &dyn Fn() -> Backlog) -> bool {
        let Some((connection, _)) = self.connections.stream(key) else { return false };
        let worker = connection.worker();
        let is_taken = (worker.is_some() || self.is_cold)
            && self.backlogs.len() + self.ordered.len() < limits::BACKLOGS_MAX
            && self.backlogs.iter().all(|(other, _)| *other != key)
            && !self.ordered.contains_key(&key);
        if is_taken {
            self.ordered.insert(key, (worker, order()));
        }
        is_taken
    }

    fn compacted(&mut self, to: Recipient<StreamKey>, compact_revision: i64) {
        if to.id == lock_election::WATCHER {
            self.check_observer(to.stream);
            return self.woken.push(LockEvents::new(to, compact_revision, &[]));
        }
        let Some((connection, stream)) = self.connections.touch_stream(to.stream) else { return };
        if let Some(Call::Watch(call)) = connection.calls.get_mut(&stream)
            && let Some(watching) = call.watchers.get_mut(&to.id)
        {
            watching.slot = None;
        }
        let control =
            Control { watch_id: to.id, canceled: true, compact_revision, ..Control::default() };
        // etcd sends this response with the revision 0.
        let header = Header { revision: 0, ..self.header };
        connection.send_to_watch(stream, control.message(&header));
    }
}
