//! Measures a large store with values that do not compress: the start after SIGKILL under load, the compaction of the
//! replaced versions, the latency of writes during defragmentation, and the space in use afterwards.
//!
//! It writes each key once, and then as many updates to random keys. That takes 31 GB, so it runs only if it is named.
//! `RINGD_LARGE_KEYS` and `RINGD_LARGE_VALUE_BYTES` change the sizes.

use std::time::Instant;

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::drain;
use crate::load::{Load, revision, status};
use crate::server::{Kind, Server};

const KEYS: u64 = 1_500_000;
const VALUE_BYTES: u64 = 10_000;
const QUOTA: &str = "--quota-backend-bytes=137438953472";
/// Without this flag, the server would defragment by itself during the compaction.
const NO_DEFRAG: &str = "--ringd-defrag-threshold-percent=0";
/// The server is killed once the load has made this many further updates, in percent of the keys.
const UPDATES_UNTIL_KILL_PERCENT: u64 = 10;

pub fn measure() {
    let number = |name| std::env::var(name).ok().and_then(|number| number.parse().ok());
    let keys = number("RINGD_LARGE_KEYS").unwrap_or(KEYS);
    let value_bytes = number("RINGD_LARGE_VALUE_BYTES").unwrap_or(VALUE_BYTES);
    let mut server = Server::start(Kind::Ringd, &[QUOTA, NO_DEFRAG]);
    // Each load has its own seed, because the same seed would repeat the same values.
    let put =
        format!("put --keys={keys} --value-size={value_bytes} --endpoints={}", server.endpoint());
    Load::start(&format!("{put} --seed=1 --prefill={keys} --total=1")).wait();
    Load::start(&format!("{put} --seed=2 --total={keys}")).wait();
    let gb = |bytes: i64| format!("{:.2} GB", bytes as f64 / 1e9);
    println!("large: {keys} keys with values of {value_bytes} bytes, and as many updates");
    println!("| work | result |\n|---|---|");
    println!("| space in use with history | {} |", gb(status(&server).db_size_in_use));

    let mut load = Load::start(&format!("{put} --seed=3 --duration=1h"));
    load.wait_for_puts(&server, keys * UPDATES_UNTIL_KILL_PERCENT / 100);
    server.kill();
    drop(load);
    let begun = Instant::now();
    assert!(server.run().is_ok(), "it starts again");
    println!("| start after SIGKILL under load | {:.2} s |", begun.elapsed().as_secs_f64());

    let begun = Instant::now();
    compact(&server);
    println!("| compaction of all replaced versions | {:.1} s |", begun.elapsed().as_secs_f64());

    let mut load = Load::start(&format!("{put} --seed=4 --rate=1000 --duration=1h"));
    load.wait_for_puts(&server, 1);
    let begun = Instant::now();
    drain(server.client, "/etcdserverpb.Maintenance/Defragment", &[]);
    println!("| defragmentation | {:.1} s |", begun.elapsed().as_secs_f64());
    let p99_ms = load.stop().latency.p99 / 1e3;
    println!("| 99th percentile of 1,000 writes/s during defragmentation | {p99_ms:.1} ms |");

    // The writes during the defragmentation have added history, which must not count.
    compact(&server);
    let (values, after) = (gb((keys * value_bytes) as i64), status(&server));
    println!("| space in use afterwards, for {values} of values | {} |", gb(after.db_size_in_use));
    println!("| file afterwards | {} |", gb(after.db_size));
}

/// Compacts at the current revision, and waits until the old versions are removed.
fn compact(server: &Server) {
    let request = pb::CompactionRequest { revision: revision(server), physical: true };
    drain(server.client, "/etcdserverpb.KV/Compact", &request.encode_to_vec());
}
