//! All commands other than the server: `ringd check`, `snapshot`, `backup`, `adopt`, `export`, `migrate`, `bench`, `ctl` and
//! `utl`.
//!
//! Shared code: `offline.rs` loads a member without serving; `command.rs` and `out.rs` handle arguments and output.

pub mod adopt;
pub mod backup;
pub mod bench;
pub mod check;
mod command;
pub mod completion;
pub mod console;
pub mod ctl;
pub mod export;
pub mod migrate;
mod offline;
pub mod out;
pub mod resize;
pub mod snapshot;
pub mod utl;
