//! Writes the first log of a member that was converted from etcd.

use super::record::{self, ENTRY, HARD_STATE, METADATA, Metadata, SNAPSHOT};
use crate::raft::{Entry, HardState, LogPosition};

/// Writes the initial WAL of a member whose data was converted from etcd, before that member first starts.
pub struct FoundedLog {
    pub log: wal::Writer,
}

impl FoundedLog {
    /// Starts a log that continues after `position`. `log` must be empty, and the store must include all entries up to
    /// `position`.
    pub fn begin(
        mut log: wal::Writer,
        metadata: Metadata,
        state: &HardState,
        position: LogPosition,
    ) -> FoundedLog {
        let state = record::encode_hard_state(state);
        log.set_preamble(METADATA, 0, &record::encode_metadata(metadata));
        log.set_preamble(HARD_STATE, 0, &state);
        // Recovery learns from this record that the log begins after `position`.
        log.append(SNAPSHOT, 0, &[&record::encode_snapshot(position)]);
        log.append(HARD_STATE, 0, &[&state]);
        FoundedLog { log }
    }

    /// Appends the next Raft entry to the new WAL.
    pub fn entry(&mut self, entry: &Entry) {
        self.log.append(ENTRY, entry.index.0, &[&record::entry_header(entry), &entry.data]);
    }
}
