//! Imitates the requests that a Kubernetes API server sends to etcd (`storage/etcd3` in k8s.io/apiserver).
//!
//! The API server sends no plain puts or deletes. An update is a transaction: if the key's mod revision is unchanged,
//! put it, otherwise read it. A deletion works the same way, and a creation requires that the key does not exist. Lists
//! are paginated, with all pages at the revision of the first. Watches cover a whole resource and set `prev_kv` and
//! `progress_notify`. They request progress ten times per second, as the API server does while it serves a consistent
//! read from its watch cache. [`Mix`] has the differences of later releases.
//!
//! Invariant: at most one request changes an object at a time. A failed compare therefore means that the response to an
//! earlier change was lost. The response then contains the object's current state.

use super::super::options::{Mix, Options};
use super::super::random::Random;
use super::super::stats::Stats;
use super::super::wire::{self, Fields, Malformed, Value};
use super::keys::{Prefill, Values, decimal, put, put_op};
use super::pods::PodVersions;
use super::shares::{Kind, Shares};
use super::watch::{create_request, read_response, stamp};
use super::{DELIVERY, LongStream, Reaction, Request, RequestContext, SlotId, Via, Workload};
use crate::client::{Method, Want};
use crate::proto::prefix_end;

const OPERATIONS: [&str; 8] = [
    "lease update",
    "pod update",
    "pod create",
    "pod delete",
    "get",
    "list page",
    "count",
    DELIVERY,
];
const DELIVERED: usize = 7;

/// Size in bytes of a Kubernetes node lease (`coordination/v1.Lease`) in protobuf, including its metadata.
const LEASE_BYTES: usize = 400;
/// Limits the share of simulated pods that are deleted at any one time to about 1 / `PODS_PER_MISSING`. Above that
/// share, the workload recreates a deleted pod instead of deleting another.
const PODS_PER_MISSING: usize = 10;
/// Maximum number of random attempts to pick a pod or lease to write. An attempt fails if the picked object does not
/// exist or already has a write in flight. If all attempts fail, the workload sends a read instead.
const TRIES: usize = 8;
const PROGRESS_INTERVAL_NS: u64 = 100_000_000;
/// An encoded `WatchRequest` with an empty `progress_request` (field 3).
const PROGRESS_REQUEST: [u8; 2] = [0x1a, 0];
const NUMBER_DIGITS: usize = 8;

#[derive(Clone, Copy, Debug, Default)]
struct Object {
    /// The object's mod revision, or 0 if it does not exist.
    revision: i64,
    is_busy: bool,
}

/// All Kubernetes objects of one type (pods or node leases), which are stored under one key prefix.
struct Resource {
    prefix: Vec<u8>,
    objects: Vec<Object>,
    prefill: Prefill,
    values: Source,
    /// Number of writes to objects of this Kubernetes type that the server has acknowledged. Each watcher of the type
    /// must receive one event per write.
    changes: u64,
}

/// The source of the values of one type of Kubernetes objects.
enum Source {
    Random(Values),
    Recorded(PodVersions),
}

impl Source {
    /// Returns the value for the next write of `object`. `is_new` says whether that write creates the object.
    fn draw(&mut self, object: usize, is_new: bool, random: &mut Random) -> &[u8] {
        match self {
            Source::Random(values) => values.draw(random),
            Source::Recorded(pods) => match is_new {
                true => pods.create(object),
                false => pods.update(object),
            },
        }
    }
}

/// Where a paginated list of pods continues: the list's revision and the first key of its next page.
#[derive(Clone, Debug, Default)]
struct Page {
    revision: i64,
    /// First key of the next page. Empty for the first page.
    from: Vec<u8>,
}

/// A write in flight: the Kubernetes object that it changes, and its result once the response has arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Change {
    resource: usize,
    object: usize,
    /// The object's current mod revision, taken from the response.
    revision: Option<i64>,
    is_done: bool,
}

const LEASES: usize = 0;
const PODS: usize = 1;

pub struct Kubernetes {
    resources: [Resource; 2],
    missing_pods: Vec<usize>,
    pages: Vec<Page>,
    changes: Vec<Change>,
    page_limit: u64,
    mix: Mix,
    shares: Shares,
    streams: Vec<LongStream>,
    created: Vec<bool>,
    delivered: u64,
    next_progress: (u64, usize),
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Resource {
    fn new(options: &Options, path: &str, count: u64, values: Source) -> Resource {
        let value_bytes = match &values {
            Source::Random(values) => values.size(),
            Source::Recorded(pods) => pods.created_bytes_max(),
        };
        let prefix = format!("{}registry/{path}/", options.prefix).into_bytes();
        Resource {
            objects: vec![Object::default(); count as usize],
            prefill: Prefill::new(count, prefix.len() + NUMBER_DIGITS, value_bytes),
            values,
            changes: 0,
            prefix,
        }
    }

    fn write_key(&self, number: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.prefix);
        decimal(number as u64, NUMBER_DIGITS, out);
    }

    /// Picks a random object that exists and has no write in flight.
    fn draw(&self, random: &mut Random) -> Option<usize> {
        (0..TRIES).map(|_| random.below(self.objects.len() as u64) as usize).find(|&object| {
            let Object { revision, is_busy } = self.objects[object];
            revision > 0 && !is_busy
        })
    }
}

impl Kubernetes {
    pub fn new(options: &Options) -> Kubernetes {
        let watchers = options.watchers() as usize;
        let streams = (0..2 * watchers).map(|stream| LongStream {
            method: Method::Watch,
            connection: stream % options.connections,
        });
        let leases = Source::Random(Values::new(LEASE_BYTES));
        let pods = match &options.writes {
            Some(writes) => Source::Recorded(PodVersions::new(writes, options.keys() as usize)),
            None => Source::Random(Values::new(options.value_size)),
        };
        Kubernetes {
            resources: [
                Resource::new(options, "leases/kube-node-lease", options.nodes, leases),
                Resource::new(options, "pods/default", options.keys(), pods),
            ],
            missing_pods: Vec::new(),
            pages: vec![Page::default(); options.slots()],
            changes: vec![Change::default(); options.slots()],
            page_limit: options.page_limit,
            mix: options.mix,
            shares: options.shares.unwrap_or_default(),
            created: vec![false; 2 * watchers],
            streams: streams.collect(),
            delivered: 0,
            next_progress: (0, 0),
            key: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Picks the pod or node lease that the next write changes.
    ///
    /// Returns the kind of write to send, the index of the resource type (leases or pods), and the index of the object.
    /// The returned kind can differ from the requested `kind`:
    ///
    /// - A pod deletion becomes a creation if too many pods are already deleted.
    /// - A pod creation becomes an update if no pod is deleted.
    ///
    /// Returns `None` if the random search finds only objects that are deleted or already being written.
    fn draw_change(&mut self, kind: Kind, random: &mut Random) -> Option<(Kind, usize, usize)> {
        let pods = self.resources[PODS].objects.len();
        let kind = match kind {
            Kind::PodDelete if self.missing_pods.len() > pods / PODS_PER_MISSING => Kind::PodCreate,
            kind => kind,
        };
        if kind == Kind::PodCreate
            && let Some(pod) = self.missing_pods.pop()
        {
            return Some((kind, PODS, pod));
        }
        let (kind, resource) = match kind {
            Kind::LeaseUpdate => (kind, LEASES),
            // No pod is missing, so there is none to create.
            Kind::PodCreate => (Kind::PodUpdate, PODS),
            kind => (kind, PODS),
        };
        Some((kind, resource, self.resources[resource].draw(random)?))
    }

    /// Encodes a transaction that puts or deletes an object if its mod revision is unchanged.
    ///
    /// Protobuf field numbers:
    ///
    /// - `TxnRequest`: `compare` = 1, `success` = 2, `failure` = 3
    /// - `Compare`: `target` = 2 (its value MOD is also 2), `key` = 3, `mod_revision` = 6
    /// - `RequestOp`: `request_range` = 1, `request_put` = 2, `request_delete_range` = 3
    fn change(
        &mut self,
        slot: SlotId,
        kind: Kind,
        resource: usize,
        object: usize,
        draw: RequestContext<'_>,
    ) -> Request {
        self.changes[slot] = Change { resource, object, revision: None, is_done: false };
        let of = &mut self.resources[resource];
        of.objects[object].is_busy = true;
        self.key.clear();
        of.write_key(object, &mut self.key);
        let (key, out) = (&self.key, draw.message);
        wire::nested(1, out, |out| {
            wire::number(2, 2, out);
            wire::bytes(3, key, out);
            // `mod_revision` is in a oneof, so it is encoded even if it is 0, which means "does not exist".
            wire::member(6, of.objects[object].revision, out);
        });
        let value = of.values.draw(object, kind == Kind::PodCreate, draw.random);
        stamp(&mut self.value, draw.start_ns, value);
        let value = &self.value;
        wire::nested(2, out, |out| match kind {
            Kind::PodDelete => wire::nested(3, out, |out| wire::bytes(1, key, out)),
            _ => wire::nested(2, out, |out| put(key, value, out)),
        });
        // The API server reads the key back after a failed update or deletion, but not after a failed creation.
        if kind != Kind::PodCreate {
            wire::nested(3, out, |out| wire::nested(1, out, |out| wire::bytes(1, key, out)));
        }
        request(Method::Txn, kind, Want::Message)
    }

    /// Encodes a `RangeRequest` that gets one pod, lists a page of pods, or counts the pods. Protobuf field numbers:
    /// `key` = 1, `range_end` = 2, `limit` = 3, `revision` = 4, `count_only` = 9.
    fn read(&mut self, slot: SlotId, kind: Kind, draw: RequestContext<'_>) -> Request {
        let (pods, out) = (&self.resources[PODS], draw.message);
        match kind {
            Kind::List => {
                let page = &self.pages[slot];
                let from = if page.from.is_empty() { &pods.prefix } else { &page.from };
                wire::bytes(1, from, out);
                wire::bytes(2, &prefix_end(&pods.prefix), out);
                wire::number(3, self.page_limit as i64, out);
                wire::number(4, page.revision, out);
                request(Method::Range, kind, Want::Message)
            }
            Kind::Count => {
                wire::bytes(1, &pods.prefix, out);
                wire::bytes(2, &prefix_end(&pods.prefix), out);
                wire::flag(9, true, out);
                request(Method::Range, kind, Want::Nothing)
            }
            _ if self.mix == Mix::Release38 => {
                // No object has this key, which is the prefix without its last slash.
                wire::bytes(1, &pods.prefix[..pods.prefix.len() - 1], out);
                wire::number(3, 1, out);
                request(Method::Range, Kind::Get, Want::Nothing)
            }
            _ => {
                self.key.clear();
                let pod = draw.random.below(pods.objects.len() as u64) as usize;
                pods.write_key(pod, &mut self.key);
                wire::bytes(1, &self.key, out);
                wire::number(3, 1, out);
                request(Method::Range, Kind::Get, Want::Nothing)
            }
        }
    }

    /// Reads the `TxnResponse` to a write, and records whether the write succeeded and the object's current mod
    /// revision.
    ///
    /// Protobuf field numbers:
    ///
    /// - `TxnResponse`: `header` = 1, `succeeded` = 2, `responses` = 3
    /// - `ResponseHeader`: `revision` = 3
    /// - `ResponseOp`: `response_range` = 1
    /// - `RangeResponse`: `kvs` = 2
    /// - `KeyValue`: `mod_revision` = 3
    fn changed(&mut self, slot: SlotId, kind: Kind, message: &[u8]) -> Result<(), Malformed> {
        let revision = Fields(Fields(message).bytes(1)?).number(3)?;
        let change = &mut self.changes[slot];
        if Fields(message).number(2)? != 0 {
            change.is_done = true;
            change.revision = Some(if kind == Kind::PodDelete { 0 } else { revision });
        } else if kind != Kind::PodCreate {
            // The compare has failed, so learn the current revision from the read in the failure branch.
            let range = Fields(Fields(message).bytes(3)?).bytes(1)?;
            change.revision = Some(Fields(Fields(range).bytes(2)?).number(3)?);
        }
        Ok(())
    }

    /// Reads one page of a pod list, and records where the next page starts. There is a next page if the response's
    /// `count` exceeds the number of keys returned. Protobuf field numbers of `RangeResponse`: `header` = 1, `kvs` = 2,
    /// `count` = 4.
    fn listed(&mut self, slot: SlotId, message: &[u8]) -> Result<(), Malformed> {
        let mut fields = Fields(message);
        let (mut revision, mut count, mut received) = (0, 0, 0);
        let mut last: &[u8] = &[];
        while let Some(field) = fields.next()? {
            match field {
                (1, Value::Bytes(header)) => revision = Fields(header).number(3)?,
                (2, Value::Bytes(kv)) => {
                    received += 1;
                    last = kv;
                }
                (4, Value::Number(number)) => count = number,
                _ => {}
            }
        }
        let page = &mut self.pages[slot];
        if received == 0 || received >= count {
            *page = Page::default();
            return Ok(());
        }
        // All pages are read at the revision of the first, so that the list is consistent.
        if page.from.is_empty() {
            page.revision = revision;
        }
        page.from.clear();
        page.from.extend_from_slice(Fields(last).bytes(1)?);
        // The smallest key after the last one is that key followed by a zero byte.
        page.from.push(0);
        Ok(())
    }
}

fn request(method: Method, kind: Kind, want: Want) -> Request {
    Request { via: Via::Unary(method), operation: kind as usize, want, tag: kind as u64 }
}

/// A flag bit that marks a request as one of the transactions that create the initial pods and leases. It is set in
/// `Request::tag`, a value that the workload gets back with the response. The tag's other bits say whether the
/// transaction creates pods or leases, and hold the index of its first object.
const PREFILL: u64 = 1 << 62;
const PREFILL_PODS: u64 = 1 << 61;

impl Workload for Kubernetes {
    fn operations(&self) -> &'static [&'static str] {
        &OPERATIONS
    }

    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        for (resource, mark) in self.resources.iter_mut().zip([0, PREFILL_PODS]) {
            let draw = RequestContext {
                random: draw.random,
                start_ns: draw.start_ns,
                message: &mut *draw.message,
            };
            let request = resource.prefill.next(draw, |number, random, out| {
                self.key.clone_from(&resource.prefix);
                decimal(number, NUMBER_DIGITS, &mut self.key);
                put_op(&self.key, resource.values.draw(number as usize, true, random), out);
            });
            if let Some(request) = request {
                let tag = PREFILL | mark | request.tag;
                // The response is needed: later updates compare against its revision.
                return Some(Request { want: Want::Message, tag, ..request });
            }
        }
        None
    }

    fn next(&mut self, slot: SlotId, draw: RequestContext<'_>) -> Request {
        let kind = self.shares.draw(draw.random);
        if matches!(kind, Kind::Get | Kind::List | Kind::Count) {
            return self.read(slot, kind, draw);
        }
        match self.draw_change(kind, draw.random) {
            Some((kind, resource, object)) => self.change(slot, kind, resource, object, draw),
            None => self.read(slot, Kind::Get, draw),
        }
    }

    fn handle_response(&mut self, slot: SlotId, tag: u64, message: &[u8]) -> Result<(), Malformed> {
        if tag & PREFILL != 0 {
            let revision = Fields(Fields(message).bytes(1)?).number(3)?;
            let resource = &mut self.resources[usize::from(tag & PREFILL_PODS != 0)];
            let first = (tag & !(PREFILL | PREFILL_PODS)) as usize;
            let batch = resource.objects.iter_mut().skip(first);
            // All puts of one transaction have the same revision.
            for object in batch.take(resource.prefill.per_txn() as usize) {
                object.revision = revision;
            }
            return Ok(());
        }
        match Kind::numbered(tag) {
            Some(Kind::List) => self.listed(slot, message),
            Some(kind) => self.changed(slot, kind, message),
            None => Ok(()),
        }
    }

    fn finished(&mut self, slot: SlotId, tag: u64, is_ok: bool) {
        // The list's revision may have been compacted, so start again from the first page.
        if tag == Kind::List as u64 && !is_ok {
            self.pages[slot] = Page::default();
        }
        // Only the first four kinds are writes. Reads and prefill requests have no `Change`.
        if tag > Kind::PodDelete as u64 {
            return;
        }
        let Change { resource, object, revision, is_done } = self.changes[slot];
        let of = &mut self.resources[resource];
        of.changes += u64::from(is_ok && is_done);
        let object_now = &mut of.objects[object];
        object_now.is_busy = false;
        if let Some(revision) = revision {
            object_now.revision = revision;
        }
        if resource == PODS && object_now.revision == 0 {
            self.missing_pods.push(object);
        }
    }

    fn streams(&self) -> &[LongStream] {
        &self.streams
    }

    fn open_stream(&mut self, stream: usize, message: &mut Vec<u8>) -> bool {
        self.created[stream] = false;
        let prefix = &self.resources[stream % 2].prefix;
        create_request((prefix, &prefix_end(prefix)), self.mix == Mix::Default, true, message);
        true
    }

    fn stream_message(
        &mut self,
        stream: usize,
        message: &[u8],
        now_ns: u64,
        stats: &mut Stats,
    ) -> Result<Reaction, Malformed> {
        let summary = read_response(message, DELIVERED, now_ns, stats)?;
        self.delivered += summary.events;
        self.created[stream] |= summary.is_created;
        if let Some(reason) = summary.cancelled {
            stats.failed(now_ns, "watch canceled", &reason);
        }
        Ok(Reaction::Nothing)
    }

    fn is_set_up(&self) -> bool {
        self.created.iter().all(|&is_created| is_created)
    }

    fn timer(&mut self, now_ns: u64, message: &mut Vec<u8>) -> Option<usize> {
        let (due_ns, stream) = self.next_progress;
        if now_ns < due_ns || self.streams.is_empty() {
            return None;
        }
        // Keep the due time until every stream has had its request: each call serves only one.
        self.next_progress = match stream + 1 {
            next if next < self.streams.len() => (due_ns, next),
            _ => (now_ns + PROGRESS_INTERVAL_NS, 0),
        };
        message.extend_from_slice(&PROGRESS_REQUEST);
        Some(stream)
    }

    fn next_timer_ns(&self) -> Option<u64> {
        (!self.streams.is_empty()).then_some(self.next_progress.0)
    }

    fn missing(&self) -> u64 {
        let watchers = self.streams.len() as u64 / 2;
        let changes: u64 = self.resources.iter().map(|resource| resource.changes).sum();
        // A write whose response was lost is not counted but still produces events, so this may go below zero.
        (changes * watchers).saturating_sub(self.delivered)
    }
}
