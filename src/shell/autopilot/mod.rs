//! The I/O of a cluster that forms, repairs and resizes itself. `crate::member` makes the decisions.
//!
//! ```text
//! identity.rs  the default name and URLs of a member
//! round.rs     one exchange of reports with all peers
//! volume.rs    the durable steps on a data directory
//! waiting.rs   a process without a cluster, until it has a data directory
//! listen.rs    what such a process serves meanwhile
//! member.rs    the rounds and the files of a running member
//! ```

pub mod identity;
mod listen;
pub mod member;
pub mod round;
pub mod volume;
pub mod waiting;
