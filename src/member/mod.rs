//! The life of a member: every decision about starting, joining, founding, repairing and leaving. The shell and the
//! simulator drive it, and perform its durable steps through [`Volume`].
//!
//! ```text
//!            begin ──────────────▶ open ──────────▶ Serving ──▶ exit
//!              │                   ▲  │                │
//!              ▼   join or found   │  ▼ failure        ▼
//!           Waiting ───────────────┘  restart, with a cause ──▶ begin
//! ```
//!
//! ```text
//! settings.rs   what the flags say
//! volume.rs     the durable steps, and the small files beside the store
//! failure.rs    which errors are damage
//! life.rs       how a process begins and ends
//! waiting.rs    a process that is no member: it is empty, removed, suspended or retired
//! founding.rs   whether a new cluster starts from the backup
//! bootstrap.rs  the first start with etcd's flags
//! open.rs       a store and a log become a member
//! serving.rs    what a running member saves, asks its peers, and ends for
//! dropped.rs    the file for writes that the cluster may lack
//! model/        tests that try these rules in all orders, with any two faults
//! ```
//!
//! Invariants:
//!
//! - Only a directory that has never had a state is deleted. Other data is set aside, once the cluster has admitted
//!   its successor.
//! - A member that is known to have lost acknowledged writes, or to be a copy, never votes with its ID again.

pub mod bootstrap;
mod dropped;
pub mod failure;
mod founding;
pub mod life;
#[cfg(test)]
mod model;
pub mod open;
pub mod serving;
pub mod settings;
pub mod volume;
pub mod waiting;
