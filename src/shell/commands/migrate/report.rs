//! The findings of `ringd migrate check`. Each is printed immediately, on one line.

use std::process::ExitCode;

use crate::ctl::print::size;
use crate::redact;
use crate::shell::commands::out;

/// Estimated seconds to convert one gigabyte of an etcd database to ringd's format.
const SECONDS_PER_GIGABYTE: u64 = 10;
/// Bytes of disk space that the estimate for a migration adds for ringd's new WAL.
const LOG_BYTES: u64 = 256 << 20;

/// Estimates the disk space that ringd needs to convert an etcd database of `database_bytes`, including a new WAL. It
/// adds a quarter, because with small values ringd's store is larger than etcd's file.
pub fn space_for(database_bytes: u64) -> u64 {
    database_bytes.saturating_add(database_bytes / 4).saturating_add(LOG_BYTES)
}

fn print(line: &str) {
    out::print(redact::message(line) + "\n");
}

#[derive(Default)]
pub struct Report {
    is_blocked: bool,
}

impl Report {
    pub fn subject(&mut self, name: &str) {
        out::print(redact::message(name) + ":\n");
    }

    /// Reports a problem that blocks the migration. `text` includes the remedy.
    pub fn blocks(&mut self, text: &str) {
        self.is_blocked = true;
        print(&format!("  BLOCKS   {text}"));
    }

    pub fn differs(&mut self, text: &str) {
        print(&format!("  differs  {text}"));
    }

    pub fn note(&mut self, text: &str) {
        print(&format!("  note     {text}"));
    }

    pub fn needs(&mut self, who: &str, database_bytes: u64) {
        let seconds = database_bytes.saturating_mul(SECONDS_PER_GIGABYTE).div_ceil(1_000_000_000);
        let space = size(space_for(database_bytes));
        self.note(&format!("{who} needs about {space} of free disk space and {seconds} s"));
    }

    pub fn finish(self) -> ExitCode {
        out::print(if self.is_blocked {
            "Do not go on.\n"
        } else {
            "Nothing blocks the migration.\n"
        });
        if self.is_blocked { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}
