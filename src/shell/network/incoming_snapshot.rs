//! Receives a snapshot from an etcd member into a file. The snapshot is a bbolt database, which cannot be read until it
//! is complete.

use crate::node::{PeerMessage, SnapshotMessage};
use crate::peer::SnapshotInfo;
use crate::raft::NodeId;
use crate::shell::runtime::blocking;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// A snapshot that is being received from an etcd member. Holds the file that it goes into, and the received chunks
/// that are not written yet.
#[derive(Default)]
pub struct IncomingSnapshot {
    chunks: Vec<Bytes>,
    file: Option<File>,
    end: Option<(u64, SnapshotInfo)>,
}

impl IncomingSnapshot {
    pub fn chunk(&mut self, chunk: Bytes) {
        self.chunks.push(chunk);
    }

    /// Records that the last chunk of the snapshot has been received. `transfer` identifies the connection that carried
    /// it, and `state` holds its sender and Raft metadata.
    pub fn end(&mut self, transfer: u64, state: SnapshotInfo) {
        self.end = Some((transfer, state));
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.end.is_none()
    }

    /// Appends the buffered chunks to the snapshot file at `path`. Returns a pair:
    ///
    /// - The `IncomingSnapshot` to use for further chunks.
    /// - Once the last chunk is written: the sender's id, and the message that tells this member's Raft node about the
    ///   received snapshot. Until then, `None`.
    pub async fn write(
        self,
        path: &Path,
    ) -> io::Result<(IncomingSnapshot, Option<(NodeId, PeerMessage)>)> {
        let IncomingSnapshot { chunks, file, end } = self;
        let path = path.to_owned();
        let written = blocking(move || -> io::Result<File> {
            let mut file = match file {
                Some(file) => file,
                // Discard any partial file from another connection.
                None => {
                    let _ = std::fs::remove_file(&path);
                    File::create_new(&path)?
                }
            };
            let written = chunks.iter().try_for_each(|chunk| file.write_all(chunk));
            // Remove the file on error, because the log may need the space.
            written.inspect_err(|_| drop(std::fs::remove_file(&path))).map(|()| file)
        });
        let file = Some(written.await?);
        let Some((transfer, SnapshotInfo { from, meta, cluster })) = end else {
            return Ok((IncomingSnapshot { file, ..IncomingSnapshot::default() }, None));
        };
        let message = SnapshotMessage::Database { transfer, meta, cluster };
        Ok((IncomingSnapshot::default(), Some((from, PeerMessage::Snapshot(message)))))
    }
}
