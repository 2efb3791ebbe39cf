//! Whole clusters of the server and the transport that run in production, in one thread and in virtual time. A seed
//! decides everything. Clients and members exchange bytes.
//!
//! `cargo test --test sim` runs some seeds; `SIM_SEED=17 cargo test --release --test sim one_seed
//! -- --nocapture` replays one; `SIM_MINUTES=600 cargo test --release --test sim for_hours --
//! --nocapture` goes on for so long with seeds that nobody has tried. `docs/TESTING.md` has more settings.

mod backup;
mod behind;
mod calls;
mod client;
mod contender;
mod disasters;
mod disk;
mod faults;
mod flapping;
mod history;
mod large;
mod laws;
mod leases;
mod locks;
mod member;
mod model;
#[cfg(feature = "mutants")]
mod mutants;
mod net;
mod odds;
mod proposals;
mod proxy;
mod random;
mod report;
mod runs;
mod session;
mod settle;
mod shadow;
mod table;
mod threads;
mod trace;
mod truth;
mod watching;
mod world;

/// Simulated members allocate all the time, and this allocator is faster than that of the C library.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
