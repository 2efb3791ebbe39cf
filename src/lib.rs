//! A drop-in etcd v3 server. The map of the modules is in `docs/ARCHITECTURE.md`.

pub mod apply;
pub mod archive;
mod audit;
pub mod auth;
#[doc(hidden)]
pub mod autopilot;
pub mod bbolt;
pub mod bench;
pub mod client;
pub mod config;
mod cpu_cache;
pub mod ctl;
pub mod etcd;
pub mod gateway;
pub mod grpc;
pub mod h2;
#[cfg(feature = "internals")]
pub mod internals;
pub mod lease;
mod member;
pub mod membership;
#[doc(hidden)]
pub mod mutants;
pub mod mvcc;
pub mod node;
pub mod peer;
pub mod proto;
pub mod raft;
mod redact;
pub mod rpc;
pub mod shell;
pub mod store;
mod text;
pub mod tls;
mod usage;
pub mod version;
