//! Server startup: from a configuration and a data directory to a running member.
//!
//! `join` determines the cluster and the member id at a first start, helped by `discovery` and `srv` (DNS). `open`
//! builds the server from the data on disk, and `systemd` notifies the init daemon.

pub mod announce;
pub mod config_file;
pub mod discovery;
pub mod join;
pub mod open;
pub mod srv;
pub mod systemd;
