//! One file or folder per gRPC service.
//!
//! A service validates a request and decides how it is served: as a proposal, as a read, or as a stream. State that
//! only one service needs is in that module's `Service` struct. Lock and Election share one implementation.

pub mod auth;
pub mod cluster;
pub mod health;
pub mod inspect;
pub mod kv;
pub mod lease;
pub mod lock_election;
pub mod maintenance;
pub mod reflection;
pub mod repair;
pub mod watch;
