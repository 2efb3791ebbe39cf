//! The file in which a member keeps the writes that the cluster may lack (`node::log::dropped`). It has one line of JSON
//! per entry, oldest first, so that a person needs no tool to read it.

use std::collections::HashSet;

use base64::prelude::{BASE64_STANDARD, Engine};

use super::volume::{File, Volume};
use crate::gateway;
use crate::raft::Entry;

/// The oldest lines make room beyond this size.
const FILE_BYTES_MAX: usize = 16 << 20;

const PATH: &str = "member/ringd/dropped";

/// Returns the file `old` with the entries that a leader has replaced.
pub(super) fn with_replaced(old: &[u8], entries: &[Entry]) -> Vec<u8> {
    let (file, writes) = append(old, entries);
    if writes > 0 {
        tracing::warn!(
            writes,
            file = PATH,
            "saving writes that a new leader has dropped; no client was told that they succeeded, unless the \
             cluster was forced, or a data directory was copied or rolled back"
        );
    }
    file
}

/// Tells where the last writes of a member are, whether or not [`save_unconfirmed`] has ended.
pub(super) fn whereabouts(entries: &[Entry]) -> String {
    match entries.len() {
        0 => String::new(),
        count => format!(
            "; it has not seen {count} of its writes committed, which are in {PATH} or else in its log"
        ),
    }
}

/// Saves the last writes of a member that leaves its cluster. If that fails, its log still has them.
pub(super) fn save_unconfirmed(volume: &mut dyn Volume, entries: &[Entry]) {
    if entries.is_empty() {
        return;
    }
    tracing::warn!(
        writes = entries.len(),
        file = PATH,
        "saving writes that this member has not seen committed; the cluster has them or no client was told that they \
         succeeded, unless the cluster was forced, or a data directory was copied or rolled back"
    );
    let saved = volume
        .read(File::Dropped)
        .and_then(|old| volume.write(File::Dropped, &append(&old.unwrap_or_default(), entries).0));
    if let Err(error) = saved {
        tracing::error!(%error, "could not save these writes; only this member's log has them");
    }
}

/// Returns the file `old` with the entries that it lacks, and their number. A restart finds the same entries again.
fn append(old: &[u8], entries: &[Entry]) -> (Vec<u8>, usize) {
    let mut lines: Vec<&[u8]> = old.split(|it| *it == b'\n').filter(|it| !it.is_empty()).collect();
    let mut known: HashSet<&[u8]> = lines.iter().copied().collect();
    let (new, old_count) = (entries.iter().map(line_of).collect::<Vec<_>>(), lines.len());
    lines.extend(new.iter().map(String::as_bytes).filter(|line| known.insert(line)));
    let mut bytes: usize = lines.iter().map(|line| line.len() + 1).sum();
    let mut file = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        if at < old_count && bytes > FILE_BYTES_MAX {
            bytes -= line.len() + 1;
        } else {
            file.extend_from_slice(line);
            file.push(b'\n');
        }
    }
    (file, lines.len() - old_count)
}

fn line_of(entry: &Entry) -> String {
    let request = gateway::raft_request(&entry.data)
        .unwrap_or_else(|_| format!("\"{}\"", BASE64_STANDARD.encode(&entry.data)));
    format!(r#"{{"index":{},"term":{},"request":{request}}}"#, entry.index.0, entry.term.0)
}

#[cfg(test)]
mod tests {
    use prost::encoding::bytes::encode;

    use super::*;
    use crate::apply::envelope::{self, Kind};
    use crate::raft::{EntryKind, LogIndex, Term};

    fn put(index: u64, value: Vec<u8>) -> Entry {
        // The fields 1 and 2 of a put are its key and its value.
        let mut put = Vec::new();
        encode(1, &b"a".to_vec(), &mut put);
        encode(2, &value, &mut put);
        let data = envelope::wrap(7, Kind::Put, &put).into();
        Entry { term: Term(2), index: LogIndex(index), kind: EntryKind::Normal, data }
    }

    #[test]
    fn each_write_is_saved_once_in_the_json_of_the_gateway() {
        let file = with_replaced(b"", &[put(5, b"1".into())]);
        let line = r#"{"index":5,"term":2,"request":{"header":{"ID":"7"},"put":{"key":"YQ==","value":"MQ=="}}}"#;
        assert_eq!(String::from_utf8_lossy(&file), format!("{line}\n"));
        assert_eq!(with_replaced(&file, &[put(5, b"1".into())]), file);
    }

    #[test]
    fn oldest_lines_make_room() {
        let add = |file: Vec<u8>, index| with_replaced(&file, &[put(index, vec![0; 5 << 20])]);
        let file = (1..=3).fold(Vec::new(), add);
        assert!(file.starts_with(br#"{"index":2,"#) && file.len() <= FILE_BYTES_MAX);
    }
}
