//! A light load with a history: one writer and one reader for each process, also for one that is no member.
//!
//! A few keys are overwritten all the time, which shows stale reads. All others are written once, which shows lost
//! writes. A value follows from its number, so every byte of it is checked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringd::proto::etcdserverpb as pb;
use ringd::proto::mvccpb::KeyValue;
use seeded::Random;

use super::calls::Caller;
use crate::block_on;
use crate::history::{History, Op};

/// The start of every value, by which it can be found in a store file. The rest does not compress.
pub const MARK: &[u8] = b"value:";
const OVERWRITTEN_KEYS: u64 = 5;
const WRITE_PAUSE: Duration = Duration::from_millis(30);
const READ_PAUSE: Duration = Duration::from_millis(15);
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// For this long, reads may trust a page that was verified before its damage.
const TRUSTED_US: u64 = 1_000_000;

/// The revision and the number of the latest acknowledged put of each key.
pub type Acknowledged = BTreeMap<u32, (i64, u64)>;

pub struct Clients {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    started: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    history: History,
    acknowledged: Acknowledged,
    writes: u64,
    /// By process: reads that begin before this time may be wrong.
    damaged_until_us: BTreeMap<usize, u64>,
    wrong_reads: Vec<String>,
    is_stopped: bool,
}

impl Clients {
    pub fn start(callers: Vec<Caller>, seed: u64) -> Clients {
        let shared = Arc::new(Shared { started: Instant::now(), state: Mutex::default() });
        let (of_thread, mut random) = (Arc::clone(&shared), Random::new(seed));
        let run = async move {
            let mut tasks = tokio::task::JoinSet::new();
            for (at, caller) in callers.into_iter().enumerate() {
                let mut fork = || Random::new(random.next_u64());
                tasks.spawn(write(Arc::clone(&of_thread), caller.clone(), fork()));
                tasks.spawn(read(Arc::clone(&of_thread), caller, fork(), at));
            }
            tasks.join_all().await;
        };
        Clients { shared, thread: Some(std::thread::spawn(move || block_on(run))) }
    }

    /// The clock of the history.
    pub fn now_us(&self) -> u64 {
        self.shared.now_us()
    }

    pub fn writes(&self) -> u64 {
        self.shared.state().writes
    }

    pub fn acknowledged(&self) -> Acknowledged {
        self.shared.state().acknowledged.clone()
    }

    /// Runs `damage`, which changes the store of the process `at`, and excuses its reads until a second afterwards.
    pub fn excusing<T>(&self, at: usize, damage: impl FnOnce() -> T) -> T {
        self.shared.state().damaged_until_us.insert(at, u64::MAX);
        let result = damage();
        self.shared.state().damaged_until_us.insert(at, self.now_us() + TRUSTED_US);
        result
    }

    pub fn expect_no_wrong_read(&self) {
        let first = self.shared.state().wrong_reads.first().cloned();
        assert_eq!(first, None, "a wrong value was served");
    }

    /// Stops the clients, and checks that their history is linearizable. Returns the number of its operations.
    pub fn finish(&mut self) -> usize {
        self.shared.state().is_stopped = true;
        self.thread.take().expect("the clients run").join().expect("no client panicked");
        self.expect_no_wrong_read();
        let history = std::mem::take(&mut self.shared.state().history);
        assert_eq!(history.violation(), None);
        assert!(history.ops.iter().any(|op| !op.is_put && op.value != 0), "nothing was read");
        history.ops.len()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.state().is_stopped = true;
    }
}

impl Shared {
    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no poison")
    }
}

pub fn key_of(key: u32) -> String {
    format!("key/{key:08}")
}

fn value_of(key: u32, number: u64) -> Vec<u8> {
    let length = if key.is_multiple_of(16) { 3_000 } else { 100 };
    let noise = Random::new(number ^ (u64::from(key) << 32)).bytes(length);
    [MARK, &number.to_le_bytes(), &noise].concat()
}

/// Returns the number of the put that has written `found`, or `None` if no put of `key` has such bytes.
pub fn number_of(key: u32, found: &KeyValue) -> Option<u64> {
    let number = u64::from_le_bytes(*found.value.strip_prefix(MARK)?.first_chunk()?);
    (found.key == key_of(key) && found.value == value_of(key, number)).then_some(number)
}

async fn write(shared: Arc<Shared>, mut caller: Caller, mut random: Random) {
    while !shared.state().is_stopped {
        let begun_us = shared.now_us();
        let (key, value) = {
            let puts = &mut shared.state().history.puts;
            let value = puts.len() as u64 + 1;
            let is_new = random.one_in(4);
            let key = if is_new { OVERWRITTEN_KEYS + value } else { value % OVERWRITTEN_KEYS };
            puts.insert(value, (key as u32, begun_us));
            (key as u32, value)
        };
        let (name, bytes) = (key_of(key).into(), value_of(key, value).into());
        let request = pb::PutRequest { key: name, value: bytes, ..Default::default() };
        let Ok(response) = caller.call::<pb::PutResponse>("KV/Put", &request).await else {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        };
        let (revision, ended_us) = (response.header.expect("a header").revision, shared.now_us());
        let op =
            Op { begun_us, ended_us, key, value, revision, store_revision: revision, is_put: true };
        {
            let mut state = shared.state();
            state.history.ops.push(op);
            state.writes += 1;
            let latest = state.acknowledged.entry(key).or_default();
            *latest = (revision, value).max(*latest);
        }
        tokio::time::sleep(WRITE_PAUSE).await;
    }
}

async fn read(shared: Arc<Shared>, mut caller: Caller, mut random: Random, at: usize) {
    while !shared.state().is_stopped {
        let key = {
            let state = shared.state();
            let from = random.below(state.history.puts.len() as u64 + 1) as u32;
            let old = state.acknowledged.range(from..).next().filter(|_| random.one_in(2));
            old.map_or(random.below(OVERWRITTEN_KEYS) as u32, |(key, _)| *key)
        };
        let begun_us = shared.now_us();
        let request = pb::RangeRequest { key: key_of(key).into(), ..Default::default() };
        let Ok(response) = caller.call::<pb::RangeResponse>("KV/Range", &request).await else {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        };
        record_read(&shared, at, key, begun_us, response);
        tokio::time::sleep(READ_PAUSE).await;
    }
}

fn record_read(shared: &Shared, at: usize, key: u32, begun_us: u64, response: pb::RangeResponse) {
    let (ended_us, mut state) = (shared.now_us(), shared.state());
    if state.damaged_until_us.get(&at).is_some_and(|until_us| begun_us < *until_us) {
        return;
    }
    let found = response.kvs.first();
    let Some(value) = found.map_or(Some(0), |found| number_of(key, found)) else {
        return state
            .wrong_reads
            .push(format!("{} from process {at} at {ended_us} us", key_of(key)));
    };
    let revision = found.map_or(0, |found| found.mod_revision);
    let store_revision = response.header.expect("a header").revision;
    let op = Op { begun_us, ended_us, key, value, revision, store_revision, is_put: false };
    state.history.ops.push(op);
}
