//! Tests of the MVCC layer: random comparisons with a simple model, and one test for each etcd rule that is easy to get
//! wrong.

mod chunks;
mod compression;
mod cost;
mod directed;
pub mod fixture;
mod index;
mod model;
mod overlap;
mod random;
mod skipped_keys;
