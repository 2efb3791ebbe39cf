//! From a configuration and a disk to a member that serves.
//!
//! `join` decides which cluster and which id a first start has, with `discovery` and `srv` (DNS); `open` makes a server
//! of what the disk holds; `systemd` tells the init daemon.

pub mod announce;
pub mod discovery;
pub mod join;
pub mod open;
pub mod srv;
pub mod systemd;
