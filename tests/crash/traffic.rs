//! Background client load for fault tests: writers, readers and a watcher that keep running while members fail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::history::{History, Op};
use seeded::Random;

const WRITERS: u64 = 6;
const READERS: u64 = 4;
const KEYS: usize = 5;
/// Key prefix for writes by other clients. The history check ignores the values of these keys.
pub const OTHERS: &[u8] = b"other/";
/// Default timeout of a call. It is longer than an election takes.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay after a failed call, so that clients do not spin while a member is down.
const PAUSE: Duration = Duration::from_millis(5);

pub struct Traffic {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

pub struct Shared {
    started: Instant,
    endpoints: Mutex<Vec<SocketAddr>>,
    history: Mutex<History>,
    next_value: AtomicU64,
    stop: AtomicBool,
    /// Milliseconds that each client waits between two calls.
    pub rest_ms: AtomicU64,
    pub acknowledged: AtomicU64,
    pub reads: AtomicU64,
    pub failed: AtomicU64,
    /// Error messages from members, and timeouts of calls.
    pub errors: Mutex<Vec<String>>,
    /// Current timeout of a call, in milliseconds.
    pub timeout_ms: AtomicU64,
}

impl Shared {
    pub fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    /// The last revision that the watcher has seen.
    pub fn watched(&self) -> i64 {
        let history = self.history.lock().expect("no poison");
        history.watched.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    async fn rest(&self) {
        let rest_ms = self.rest_ms.load(Ordering::Relaxed);
        if rest_ms > 0 {
            tokio::time::sleep(Duration::from_millis(rest_ms)).await;
        }
    }

    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub fn endpoint(&self, rng: &mut Random) -> SocketAddr {
        let endpoints = self.endpoints.lock().expect("no poison");
        endpoints[rng.index(endpoints.len())]
    }
}

fn key_of(number: u32) -> Bytes {
    Bytes::from(format!("key/{number}"))
}

fn number_of(key: &[u8]) -> u32 {
    std::str::from_utf8(key)
        .ok()
        .and_then(|key| key.strip_prefix("key/")?.parse().ok())
        .expect("a key")
}

/// The value of the put with this number. The values of one key get compressed, and are stored as differences. Number 0
/// is the value of the key that has a lease (`lease.rs`).
fn bytes_of(number: u64, key: u32) -> Bytes {
    let mut value = number.to_string().into_bytes();
    if key == 1 && number > 0 {
        value.push(b':');
        value.extend(Random::new(number).document(1_500));
    }
    value.into()
}

/// The number of the put that wrote `kv`. Also checks all bytes of the value.
fn value_of(kv: &ringd::proto::mvccpb::KeyValue) -> u64 {
    let text = std::str::from_utf8(&kv.value).expect("a value of text");
    let number = text.split(':').next().and_then(|number| number.parse().ok()).expect("a number");
    assert_eq!(kv.value, bytes_of(number, number_of(&kv.key)));
    number
}

impl Traffic {
    /// Starts the clients on a background thread. Each of their writes creates one revision. Other clients may only
    /// write keys under [`OTHERS`].
    pub fn start(endpoints: Vec<SocketAddr>, seed: u64) -> Traffic {
        let shared = Arc::new(Shared {
            started: Instant::now(),
            endpoints: Mutex::new(endpoints),
            history: Mutex::default(),
            next_value: AtomicU64::new(1),
            stop: AtomicBool::new(false),
            rest_ms: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            errors: Mutex::default(),
            timeout_ms: AtomicU64::new(CALL_TIMEOUT.as_millis() as u64),
        });
        let of_thread = Arc::clone(&shared);
        let thread = thread::spawn(move || block_on(run(of_thread, seed)));
        Traffic { shared, thread }
    }

    pub fn add_endpoint(&self, endpoint: SocketAddr) {
        self.shared.endpoints.lock().expect("no poison").push(endpoint);
    }

    pub fn set_endpoints(&self, endpoints: Vec<SocketAddr>) {
        *self.shared.endpoints.lock().expect("no poison") = endpoints;
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Waits until `more` writes have been acknowledged from now on.
    pub async fn progress(&self, more: u64) {
        let from = self.shared.acknowledged.load(Ordering::Relaxed);
        let waiting = async {
            while self.shared.acknowledged.load(Ordering::Relaxed) < from + more {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let timeout = crate::server::TIMEOUT;
        tokio::time::timeout(timeout, waiting).await.expect("writes are accepted again");
    }

    /// Stops the clients, waits until the watcher has seen every acknowledged write, and checks the history.
    pub fn finish(self) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("no task panicked");
        let history = std::mem::take(&mut *self.shared.history.lock().expect("no poison"));
        assert_eq!(history.violation(), None);
        assert!(!history.ops.is_empty() && !history.watched.is_empty(), "nothing happened");
        history
    }
}

async fn run(shared: Arc<Shared>, seed: u64) {
    let rng = |number: u64| Random::new(seed.wrapping_mul(1_000) + number);
    let mut tasks = Vec::new();
    for number in 0..WRITERS {
        tasks.push(tokio::spawn(write(Arc::clone(&shared), rng(number))));
    }
    for number in 0..READERS {
        tasks.push(tokio::spawn(read(Arc::clone(&shared), rng(100 + number))));
    }
    // Wait for the watcher last, because it exits only after it has seen every acknowledged write.
    tasks.push(tokio::spawn(watch(Arc::clone(&shared), rng(200))));
    for task in tasks {
        task.await.expect("no task panicked");
    }
}

/// A client of a random member. It reconnects after a failed call, and occasionally at random.
struct Caller {
    client: Option<Client>,
}

impl Caller {
    async fn call<A: Message + Default>(
        &mut self,
        shared: &Shared,
        rng: &mut Random,
        path: &str,
        request: &impl Message,
    ) -> Option<A> {
        let note = |error: String| shared.errors.lock().expect("no poison").push(error);
        let response = async {
            if self.client.is_none() || rng.percent(2) {
                self.client = Client::try_connect(shared.endpoint(rng)).await.ok();
            }
            let reply = self.client.as_ref()?.call(path, request).await;
            if reply.code() > 0 {
                note(reply.text());
            }
            (reply.code() == 0 && reply.broken.is_none()).then(|| reply.message())
        };
        let timeout = Duration::from_millis(shared.timeout_ms.load(Ordering::Relaxed));
        let response = tokio::time::timeout(timeout, response).await;
        let response = response.inspect_err(|late| note(late.to_string())).ok().flatten();
        if response.is_none() {
            self.client = None;
            shared.failed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(PAUSE).await;
        }
        response
    }
}

async fn write(shared: Arc<Shared>, mut rng: Random) {
    let mut caller = Caller { client: None };
    while !shared.stopped() {
        shared.rest().await;
        let value = shared.next_value.fetch_add(1, Ordering::Relaxed);
        let key = rng.index(KEYS) as u32;
        let begun_us = shared.now_us();
        shared.history.lock().expect("no poison").puts.insert(value, (key, begun_us));
        let request =
            pb::PutRequest { key: key_of(key), value: bytes_of(value, key), ..Default::default() };
        let response: Option<pb::PutResponse> =
            caller.call(&shared, &mut rng, "/etcdserverpb.KV/Put", &request).await;
        let Some(response) = response else { continue };
        let revision = response.header.expect("a header").revision;
        let ended_us = shared.now_us();
        let op =
            Op { begun_us, ended_us, key, value, revision, store_revision: revision, is_put: true };
        shared.history.lock().expect("no poison").ops.push(op);
        shared.acknowledged.fetch_add(1, Ordering::Relaxed);
    }
}

async fn read(shared: Arc<Shared>, mut rng: Random) {
    let mut caller = Caller { client: None };
    while !shared.stopped() {
        shared.rest().await;
        let key = rng.index(KEYS) as u32;
        let begun_us = shared.now_us();
        let request = pb::RangeRequest { key: key_of(key), ..Default::default() };
        let response: Option<pb::RangeResponse> =
            caller.call(&shared, &mut rng, "/etcdserverpb.KV/Range", &request).await;
        let Some(response) = response else { continue };
        let found = response.kvs.first();
        let op = Op {
            begun_us,
            ended_us: shared.now_us(),
            key,
            value: found.map_or(0, value_of),
            revision: found.map_or(0, |kv| kv.mod_revision),
            store_revision: response.header.expect("a header").revision,
            is_put: false,
        };
        shared.history.lock().expect("no poison").ops.push(op);
        shared.reads.fetch_add(1, Ordering::Relaxed);
    }
}

/// Watches all keys from the first revision on. Resumes on a random member whenever the stream ends or stalls.
async fn watch(shared: Arc<Shared>, mut rng: Random) {
    loop {
        // Exit once the traffic has stopped and all acknowledged writes were seen. Otherwise resume after the last
        // event.
        let goal = {
            let history = shared.history.lock().expect("no poison");
            let acknowledged = history.ops.iter().filter(|op| op.is_put);
            let goal = acknowledged.map(|op| op.revision).max().unwrap_or(0);
            let seen = history.watched.last_key_value().map_or(1, |(revision, _)| *revision);
            if shared.stopped() && seen >= goal {
                return;
            }
            seen
        };
        let endpoint = shared.endpoint(&mut rng);
        let connecting = async { Client::try_connect(endpoint).await.ok() };
        let client = tokio::time::timeout(CALL_TIMEOUT, connecting).await;
        let Ok(Some(client)) = client else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let opened = client.try_open("/etcdserverpb.Watch/Watch", &[]);
        let Ok(Ok(mut stream)) = tokio::time::timeout(CALL_TIMEOUT, opened).await else { continue };
        let create = pb::WatchCreateRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            start_revision: goal + 1,
            ..Default::default()
        };
        let union = pb::watch_request::RequestUnion::CreateRequest(create);
        stream.send(&pb::WatchRequest { request_union: Some(union) });
        // A silent member may be partitioned, so reconnect after a timeout.
        while let Ok(Some(bytes)) = tokio::time::timeout(CALL_TIMEOUT, stream.next()).await {
            let response = pb::WatchResponse::decode(bytes).expect("a watch response");
            if response.canceled {
                break;
            }
            let mut history = shared.history.lock().expect("no poison");
            let mut changes: Vec<_> =
                response.events.into_iter().filter_map(|event| event.kv).collect();
            // Other clients may change several keys in one revision.
            changes.dedup_by(|next, kv| {
                next.key.starts_with(OTHERS) && next.mod_revision == kv.mod_revision
            });
            for kv in changes {
                let last = history.watched.last_key_value().map_or(1, |(revision, _)| *revision);
                assert_eq!(kv.mod_revision, last + 1, "no gap, no repetition");
                let change = match kv.key.starts_with(OTHERS) {
                    true => (u32::MAX, 0),
                    false => (number_of(&kv.key), value_of(&kv)),
                };
                history.watched.insert(kv.mod_revision, change);
            }
        }
    }
}
