//! Tests of the log on a simulated disk, with crashes, flipped bits and a full disk.

mod crash;
mod disk;
mod driver;
mod faults;
mod flips;
mod format;
#[cfg(feature = "mutants")]
mod mutants;
mod round_trip;
mod rows;
mod segments;
mod verify;
