//! The commands that do not serve: `ringd check`, `snapshot`, `adopt`, `export`, `migrate`, `bench`, `ctl` and `utl`.
//!
//! `offline.rs` loads a member without serving, and `store_file.rs` changes a store without it; `command.rs`, `out.rs` and
//! `progress.rs` are their arguments and output.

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
