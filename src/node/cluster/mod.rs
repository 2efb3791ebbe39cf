//! The other members: who they are, who leads, and what their releases support.

pub(super) mod autopilot;
pub(super) mod etcd_interop;
pub(super) mod failover;
pub(super) mod learner_records;
pub(super) mod level;
pub(super) mod log_lines;
pub(super) mod members;
pub(super) mod peers;
pub(super) mod versions;
