//! Measures how long one large request delays other clients. One client sends small writes continuously and records the
//! longest latency, while another sends the large requests. Also measures etcd, if it is available.
//!
//! `RINGD_STALLS_KEYS` sets the number of keys; the lease gets a fifth as many. `RINGD_STALLS_RUNS` sets the number of
//! runs, each on a new server. The medians are printed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::client::Client;
use crate::server::{Kind, Server};
use crate::{block_on, data, drain, put_all};

const KEYS: u64 = 1_000_000;
const RUNS: u64 = 3;
const VALUE_BYTES: usize = 32;
const LARGE_VALUES: u64 = 60;
const LARGE_VALUE_BYTES: usize = 1_000_000;
/// Number of ranges in the transaction. Each reads all large values, for a total of 480 MB.
const RANGES: usize = 8;
const LEASE: i64 = 77;
const QUOTA: &str = "--quota-backend-bytes=17179869184";
/// How long the small writes run before and after the large request.
const MARGIN: Duration = Duration::from_millis(500);
/// Time to wait for ringd's checkpoint of the prefill, whose cost would otherwise be attributed to a request.
const CHECKPOINT: Duration = Duration::from_secs(12);

type Request = (&'static str, &'static str, Vec<u8>);

pub fn measure() {
    let number = |name| std::env::var(name).ok().and_then(|number| number.parse().ok());
    let keys = number("RINGD_STALLS_KEYS").unwrap_or(KEYS);
    let runs = number("RINGD_STALLS_RUNS").unwrap_or(RUNS);
    println!("longest delay of another client's write, and how long the request took:");
    println!("| request | server | longest delay, ms | request, s |");
    println!("|---|---|---|---|");
    let kinds = [Kind::Ringd, Kind::Etcd];
    for kind in kinds.into_iter().filter(|kind| kind.binary().is_some()) {
        let mut found = vec![(Vec::new(), Vec::new()); requests().len()];
        for _ in 0..runs {
            let server = Server::start(kind, &[QUOTA]);
            block_on(fill(&server, keys));
            if matches!(kind, Kind::Ringd) {
                std::thread::sleep(CHECKPOINT);
            }
            for ((_, path, message), (delays, times)) in requests().into_iter().zip(&mut found) {
                let (delay, took) = beside(&server, path, message);
                delays.push(delay);
                times.push(took);
            }
        }
        for ((name, ..), (delays, times)) in requests().into_iter().zip(found) {
            let (delay, took) = (median(delays).as_secs_f64(), median(times).as_secs_f64());
            println!("| {name} | {kind} | {:.1} | {took:.2} |", delay * 1e3);
        }
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// The large requests. The deletion comes last, because the list reads the same keys.
fn requests() -> Vec<Request> {
    let range = |prefix: &str| pb::RangeRequest {
        key: format!("{prefix}/").into(),
        range_end: format!("{prefix}0").into(),
        ..Default::default()
    };
    let sorted = pb::RangeRequest { sort_order: 1, sort_target: 4, ..range("key") };
    let read =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range("large"))) };
    let reads = pb::TxnRequest { success: vec![read; RANGES], ..Default::default() };
    let delete = pb::DeleteRangeRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        ..Default::default()
    };
    let revoke = pb::LeaseRevokeRequest { id: LEASE };
    vec![
        ("nothing", "/etcdserverpb.KV/Range", range("none").encode_to_vec()),
        ("list of all keys, sorted by value", "/etcdserverpb.KV/Range", sorted.encode_to_vec()),
        ("transaction that reads 480 MB", "/etcdserverpb.KV/Txn", reads.encode_to_vec()),
        (
            "lease with a fifth as many keys, revoked",
            "/etcdserverpb.Lease/LeaseRevoke",
            revoke.encode_to_vec(),
        ),
        ("deletion of all keys", "/etcdserverpb.KV/DeleteRange", delete.encode_to_vec()),
    ]
}

/// Sends a request while another thread writes. Returns the longest write latency and the duration of the request.
fn beside(server: &Server, path: &str, message: Vec<u8>) -> (Duration, Duration) {
    let is_over = Arc::new(AtomicBool::new(false));
    let (address, ends) = (server.client, Arc::clone(&is_over));
    let writer = std::thread::spawn(move || {
        block_on(async {
            let client = Client::connect(address).await;
            let put = pb::PutRequest { key: "small".into(), ..Default::default() };
            let mut longest = Duration::ZERO;
            while !ends.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.message();
                longest = longest.max(begun.elapsed());
            }
            longest
        })
    });
    std::thread::sleep(MARGIN);
    let begun = Instant::now();
    drain(server.client, path, &message);
    let took = begun.elapsed();
    std::thread::sleep(MARGIN);
    is_over.store(true, Ordering::Relaxed);
    (writer.join().expect("a writer"), took)
}

async fn fill(server: &Server, keys: u64) {
    let client = Client::connect(server.client).await;
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 };
    let _: pb::LeaseGrantResponse =
        client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await.message();
    for (prefix, count, lease) in [("key", keys, 0), ("leased", keys / 5, LEASE)] {
        let puts = (0..count).map(|key| {
            // Scramble the values, so that sorting by value reorders the keys.
            let value = format!("{:0>VALUE_BYTES$x}", key.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            put(format!("{prefix}/{key:010}"), value.into_bytes(), lease)
        });
        put_all(&client, puts).await;
    }
    for key in 0..LARGE_VALUES {
        let put = put(format!("large/{key}"), data::value(key, LARGE_VALUE_BYTES), 0);
        let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.message();
    }
}

fn put(key: String, value: Vec<u8>, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }
}
