//! File I/O: the data directory, the log's segments, the store file, and snapshots received from other members.

pub(crate) mod clock_file;
pub mod data_dir;
pub mod files;
pub mod import;
pub mod log_disk;
pub mod log_thread;
pub mod memory;
pub(crate) mod new_file;
pub mod segments;
pub mod sigbus;
pub mod snapshot_disk;
pub mod store_disk;
pub mod store_file;
pub mod volume;
pub mod warm;
