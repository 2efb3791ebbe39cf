//! Fault tests on clusters of real processes. Members are killed, paused, partitioned and slowed down, while writers,
//! readers and a watcher record all responses, which are then checked.
//!
//! A test proxy sits in front of each member's peer port. It identifies both ends from the handshake, and can cut,
//! throttle or delay each direction of each link. `cargo test` runs only a few rounds; `RINGD_CLUSTER_KILLS`,
//! `RINGD_CLUSTER_FAULTS` and `RINGD_UPGRADE_ORDERS` set their number.

mod alerts;
mod autopilot;
mod backup;
mod busy_join;
#[allow(dead_code)]
#[path = "../wire/client.rs"]
mod client;
mod clients;
mod cluster;
mod ctl_failover;
/// The request generator of the differential test, reused as load for mixed clusters.
#[allow(dead_code)]
#[path = "../wire/differential"]
mod differential {
    mod administration;
    pub mod generate;
    mod intended;
    mod json;
    pub mod request;
    mod ties;
}
#[allow(dead_code)]
#[path = "../wire/disk.rs"]
mod disk;
mod faults;
mod histories;
mod history;
mod inspect;
mod lease;
mod members;
mod mixed;
mod network;
#[path = "../wire/ports.rs"]
mod ports;
mod proxy;
mod quorum;
mod reachability;
#[path = "../releases/mod.rs"]
mod releases;
mod repair_command;
#[allow(dead_code)]
#[path = "../wire/server.rs"]
mod server;
mod space;
mod tls;
mod traffic;
mod upgrade;

/// Runs a future on a new single-threaded tokio runtime. `Traffic` has its own thread, so it continues while the test
/// blocks.
pub fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// Returns the number in the environment variable `variable`, or `default` if it has none.
pub fn rounds(variable: &str, default: usize) -> usize {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Calls `find` until it returns a value. Panics after the tests' timeout.
#[track_caller]
pub fn eventually<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let begun = std::time::Instant::now();
    while begun.elapsed() < server::TIMEOUT {
        if let Some(found) = find() {
            return found;
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    panic!("timed out: {what}");
}
