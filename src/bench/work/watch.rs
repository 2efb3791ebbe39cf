//! The watch workload: many watchers on one prefix, puts under that prefix, and the delivery latency of each event.
//!
//! Each value begins with the time at which its put was due, so the receiver of an event can compute its latency.

use super::super::options::Options;
use super::super::stats::Stats;
use super::super::wire::{self, Fields, Malformed, Value};
use super::simple::KeyValues;
use super::{DELIVERY, LongStream, Reaction, Request, RequestContext, SlotId, Via, Workload};
use crate::client::{Method, Want};

/// Size in bytes of the timestamp at the start of each value, from which a watcher computes the event's latency.
pub const STAMP_BYTES: usize = 8;

const PUT: usize = 0;
const DELIVERED: usize = 1;

pub struct Watch {
    space: KeyValues,
    streams: Vec<LongStream>,
    progress: Vec<Progress>,
    has_prev_kv: bool,
    is_idle: bool,
    value: Vec<u8>,
    watchers: u64,
    puts: u64,
    delivered: u64,
}

/// The progress of creating the watchers of one gRPC watch stream: how many are wanted, and how many the server has
/// created so far. The benchmark creates them one at a time.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    wanted: u64,
    created: u64,
}

impl Watch {
    pub fn new(options: &Options) -> Watch {
        let watchers = options.watchers();
        let streams = options.watch_streams() as u64;
        // The first streams take one more each, so that the shares add up exactly.
        let share = |stream: u64| watchers / streams + u64::from(stream < watchers % streams);
        Watch {
            space: KeyValues::new(options),
            streams: (0..streams as usize)
                .map(|stream| LongStream {
                    method: Method::Watch,
                    connection: stream % options.connections,
                })
                .collect(),
            progress: (0..streams)
                .map(|stream| Progress { wanted: share(stream), created: 0 })
                .collect(),
            has_prev_kv: options.prev_kv,
            is_idle: options.idle,
            value: Vec::new(),
            watchers,
            puts: 0,
            delivered: 0,
        }
    }

    fn create(&self, message: &mut Vec<u8>) {
        let range = (self.space.keys.prefix(), &self.space.keys.end()[..]);
        create_request(range, self.has_prev_kv, false, message);
    }
}

/// Encodes a `WatchRequest` with a `create_request` (protobuf field 1). Field numbers within the `create_request`:
/// `key` = 1, `range_end` = 2, `progress_notify` = 4, `prev_kv` = 6.
pub fn create_request(
    (key, range_end): (&[u8], &[u8]),
    has_prev_kv: bool,
    has_progress: bool,
    message: &mut Vec<u8>,
) {
    wire::nested(1, message, |out| {
        wire::bytes(1, key, out);
        wire::bytes(2, range_end, out);
        wire::flag(4, has_progress, out);
        wire::flag(6, has_prev_kv, out);
    });
}

/// Builds the value of a put: copies `content` into `value`, then overwrites the first eight bytes with the time
/// `start_ns`, from which a watcher computes the event's latency.
#[inline]
pub fn stamp(value: &mut Vec<u8>, start_ns: u64, content: &[u8]) {
    value.clear();
    value.extend_from_slice(content);
    if let Some(head) = value.first_chunk_mut::<STAMP_BYTES>() {
        *head = start_ns.to_le_bytes();
    }
}

/// The parts of a `WatchResponse` that the benchmark uses: whether the watch was created or cancelled, and
/// the number of events.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WatchSummary {
    pub is_created: bool,
    pub cancelled: Option<String>,
    pub events: u64,
}

/// Parses a `WatchResponse`, and records the latency of each event whose put was due after the warm-up. The put's time
/// is read from the start of the event's value.
///
/// Protobuf field numbers:
///
/// - `WatchResponse`: `created` = 3, `canceled` = 4, `cancel_reason` = 6, `events` = 11
/// - `Event`: `kv` = 2
/// - `KeyValue`: `value` = 5
pub fn read_response(
    message: &[u8],
    operation: usize,
    now_ns: u64,
    stats: &mut Stats,
) -> Result<WatchSummary, Malformed> {
    let mut summary = WatchSummary::default();
    let mut is_cancelled = false;
    let mut reason: &[u8] = &[];
    let mut fields = Fields(message);
    while let Some(field) = fields.next()? {
        match field {
            (3, Value::Number(created)) => summary.is_created = created != 0,
            (4, Value::Number(cancelled)) => is_cancelled = cancelled != 0,
            (6, Value::Bytes(text)) => reason = text,
            (11, Value::Bytes(event)) => {
                summary.events += 1;
                let value = Fields(Fields(event).bytes(2)?).bytes(5)?;
                if let Some(stamp) = value.first_chunk::<STAMP_BYTES>() {
                    let start_ns = u64::from_le_bytes(*stamp);
                    // Skip puts of the warm-up, and values from other writers whose first bytes are no timestamp.
                    if start_ns >= stats.start_ns && start_ns <= now_ns {
                        stats.done(operation, start_ns, now_ns);
                    }
                }
            }
            _ => {}
        }
    }
    if is_cancelled {
        summary.cancelled = Some(String::from_utf8_lossy(reason).into_owned());
    }
    Ok(summary)
}

impl Workload for Watch {
    fn operations(&self) -> &'static [&'static str] {
        &["put", DELIVERY]
    }

    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        self.space.prepare(draw)
    }

    fn next(&mut self, _: SlotId, mut draw: RequestContext<'_>) -> Request {
        self.space.draw_key(&mut draw);
        stamp(&mut self.value, draw.start_ns, self.space.values.draw(draw.random));
        super::keys::put(&self.space.key, &self.value, draw.message);
        Request { via: Via::Unary(Method::Put), operation: PUT, want: Want::Nothing, tag: 0 }
    }

    fn finished(&mut self, _: SlotId, _: u64, is_ok: bool) {
        // Events are expected only for puts made while all watchers exist, which excludes the prefill.
        self.puts += u64::from(is_ok && self.is_set_up());
    }

    fn streams(&self) -> &[LongStream] {
        &self.streams
    }

    fn open_stream(&mut self, stream: usize, message: &mut Vec<u8>) -> bool {
        // A reopened stream has lost its watchers.
        self.progress[stream].created = 0;
        self.create(message);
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
        if let Some(reason) = summary.cancelled {
            stats.failed(now_ns, "watch canceled", &reason);
        } else if summary.is_created {
            let progress = &mut self.progress[stream];
            progress.created += 1;
            if progress.created < progress.wanted {
                let mut message = Vec::new();
                self.create(&mut message);
                return Ok(Reaction::Send(message));
            }
        }
        Ok(Reaction::Nothing)
    }

    fn is_set_up(&self) -> bool {
        self.progress.iter().all(|progress| progress.created >= progress.wanted)
    }

    fn is_passive(&self) -> bool {
        self.is_idle
    }

    fn missing(&self) -> u64 {
        (self.puts * self.watchers).saturating_sub(self.delivered)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::{etcdserverpb as pb, mvccpb};

    fn event(value: &[u8]) -> mvccpb::Event {
        let kv = mvccpb::KeyValue {
            key: "k".into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        mvccpb::Event { kv: Some(kv), ..Default::default() }
    }

    #[test]
    fn watch_events_from_the_warm_up_are_counted_but_excluded_from_latencies() {
        let mut stats = Stats::new(&["put", DELIVERY]);
        stats.start_ns = 1_000;
        let stamped = |start_ns| {
            let mut value = Vec::new();
            stamp(&mut value, start_ns, &[7; 20]);
            assert_eq!(value.len(), 20);
            value
        };
        let response = pb::WatchResponse {
            events: vec![event(&stamped(999)), event(&stamped(1_500)), event(b""), event(b"short")],
            ..Default::default()
        };
        let summary = read_response(&response.encode_to_vec(), 1, 2_000, &mut stats).unwrap();
        assert_eq!(summary, WatchSummary { events: 4, ..WatchSummary::default() });
        let latency_ns = &stats.operations[1].latency_ns;
        assert_eq!((latency_ns.len(), latency_ns.max()), (1, 500));
    }

    #[test]
    fn cancelled_watch_reports_its_reason() {
        let mut stats = Stats::new(&["put", DELIVERY]);
        let response = pb::WatchResponse {
            canceled: true,
            cancel_reason: "compacted".to_owned(),
            ..Default::default()
        };
        let summary = read_response(&response.encode_to_vec(), 1, 0, &mut stats).unwrap();
        assert_eq!(summary.cancelled.as_deref(), Some("compacted"));
    }

    #[test]
    fn watch_create_request_matches_the_etcd_schema() {
        let mut message = Vec::new();
        create_request((b"a", b"b"), true, true, &mut message);
        let request = pb::WatchRequest::decode(&message[..]).unwrap();
        let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = request.request_union
        else {
            panic!("not a create")
        };
        assert_eq!((&create.key[..], &create.range_end[..]), (&b"a"[..], &b"b"[..]));
        assert!(create.prev_kv && create.progress_notify);
    }
}
