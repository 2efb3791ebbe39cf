//! Streamed responses: responses that are too large to build at once, and are produced in slices.

pub mod large_range;
pub mod large_watch;
pub mod producer;
pub mod read_job;
pub mod stall_timeout;
