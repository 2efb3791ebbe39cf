//! Black-box tests of ringd, with real processes, sockets and clients, and with a real etcd for comparison.
//!
//! `RINGD_BIN` selects another server binary. A test that needs a missing program prints one line and is skipped.
//! `tests/tools/build` builds these programs from Go sources, and `tests/tools/install-debian` installs the old
//! etcdctl.

mod backup;
mod bursts;
mod check;
mod client;
mod corruption;
mod ctl;
mod differential;
mod discovery;
mod disk;
mod downgrade;
mod etcdctl;
mod examples;
mod file_systems;
mod floods;
mod frames;
mod gateway;
mod guides;
mod h2spec;
mod heap;
mod http;
mod kill;
mod large;
mod library;
mod metrics;
mod migration;
mod overload;
mod peer_floods;
mod ports;
mod proc;
mod process;
mod runtimes;
mod same_directory;
#[cfg(target_arch = "x86_64")]
mod seccomp;
mod server;
mod space;
mod statuses;
mod systemd;
mod tls;
mod tls_http;
mod tokens;
mod unread_log;
mod watch;
mod watchers;

/// Runs a future on a new single-threaded tokio runtime.
pub fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}
