//! Chooses the snapshot from which etcd would replay its log.
//!
//! etcd writes a `.snap` file first and records it in the log afterwards. A file that the log does not mention is left
//! over from a crash between these steps, or from an earlier cluster in the same directory.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::etcd::members::{self, Content};
use crate::etcd::messages::Position;
use crate::etcd::replay;

/// Reads the membership and the v2 keys from the newest usable `.snap` file of etcd in `dir`. A file is usable if
/// etcd's WAL can be replayed from its index.
///
/// - `recorded`: the committed snapshots that the WAL mentions, oldest first.
/// - `entries`: the index range of the contiguous entries at the end of the WAL.
/// - `needs_records`: whether the authoritative member list is the one in the `.snap` files, as in etcd 3.5 and older.
pub fn choose(
    dir: &Path,
    recorded: &[Position],
    entries: &RangeInclusive<u64>,
    needs_records: bool,
) -> Result<Content, String> {
    let newest = recorded.last().map_or(0, |snapshot| snapshot.index);
    // An older snapshot is usable only if the log has all entries from there up to the newest one.
    let is_continued =
        |index: u64| index == newest || (*entries.start() <= index + 1 && newest <= *entries.end());
    let mut first_error = None;
    for Position { index, term, conf_state } in recorded.iter().rev() {
        // Every log of etcd begins with a snapshot record for index 0, which has no file.
        if *index == 0 || !is_continued(*index) {
            continue;
        }
        let path = dir.join(format!("{term:016x}-{index:016x}.snap"));
        let read = std::fs::read(&path)
            .and_then(|bytes| members::content_of_snap_file(&bytes).map_err(io::Error::other));
        match (read, conf_state) {
            (Ok(content), _) => return Ok(content),
            // The database has the member records, so the configuration in the log's record can replace the file.
            (Err(_), Some(state)) if !needs_records => {
                let mut content = Content { roles: replay::roles_of(state), ..Content::default() };
                content.known.index = *index;
                return Ok(content);
            }
            (Err(error), _) => {
                first_error.get_or_insert(format!("{}: {error}", path.display()));
            }
        }
    }
    match first_error {
        // No snapshot is needed if the log is complete: unless the cluster was restored, its first entries add the
        // members.
        Some(error) if !is_continued(0) => Err(error),
        None if *entries.start() > 1 && !entries.is_empty() => Err(format!(
            "{}: the log names no snapshot, and its beginning is missing",
            dir.display()
        )),
        _ => Ok(Content::default()),
    }
}
