//! All commands other than the server: `ringd check`, `snapshot`, `adopt`, `export`, `migrate`, `bench`, `ctl` and
//! `utl`.
//!
//! Shared code: `offline.rs` loads a member without serving, and `store_file.rs` modifies a store without an event
//! loop. `command.rs`, `out.rs` and `progress.rs` handle arguments and output.

pub mod adopt;
pub mod bench;
pub mod check;
mod command;
pub mod completion;
pub mod ctl;
pub mod export;
pub mod migrate;
mod offline;
pub mod out;
mod progress;
pub mod snapshot;
mod store_file;
pub mod utl;
