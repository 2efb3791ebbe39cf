//! Deterministic simulation of whole clusters. It runs the production server and transport on one thread in virtual
//! time, and a seed determines everything. Clients and members exchange real bytes.
//!
//! - `cargo test --features internals --test sim` runs a fixed set of seeds.
//! - `SIM_SEED=17 cargo test --release --features internals --test sim one_seed -- --nocapture` replays one seed.
//! - `SIM_MINUTES=600 cargo test --release --features internals --test sim for_hours -- --nocapture` runs further seeds for that long.
//!
//! `docs/TESTING.md` lists more settings.

mod archive;
mod backup;
mod calls;
mod catch_up;
mod client;
mod committed;
mod contender;
mod disasters;
mod disk;
mod faults;
mod flapping;
mod guarantees;
mod history;
mod host;
mod invariants;
mod large;
mod leases;
mod life;
mod locks;
mod log;
mod member;
mod model;
#[cfg(feature = "mutants")]
mod mutants;
mod net;
mod overload;
mod params;
mod proposals;
mod proxy;
mod random;
mod report;
mod rounds;
mod runs;
mod session;
mod settle;
mod shadow;
mod table;
mod trace;
mod users;
mod volume;
mod watches;
mod workers;
mod world;

/// The simulation allocates constantly, and mimalloc is faster than the C library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
