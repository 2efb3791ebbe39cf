//! Receives a snapshot from an etcd member into a file. The snapshot is a bbolt database, which cannot be read until it
//! is complete.

use crate::node::{PeerMessage, SnapshotMessage};
use crate::peer::StateOf;
use crate::raft::NodeId;
use crate::shell::runtime::blocking;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// An etcd snapshot being received: the chunks not yet written, and the file.
#[derive(Default)]
pub struct Arriving {
    pieces: Vec<Bytes>,
    file: Option<File>,
    end: Option<(u64, StateOf)>,
}

impl Arriving {
    pub fn piece(&mut self, piece: Bytes) {
        self.pieces.push(piece);
    }

    /// Marks the snapshot as complete. `transfer` is the number of its connection.
    pub fn end(&mut self, transfer: u64, state: StateOf) {
        self.end = Some((transfer, state));
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.end.is_none()
    }

    /// Writes the buffered chunks to the file. If the snapshot is complete, also returns the message for the node.
    pub async fn write(self, path: &Path) -> io::Result<(Arriving, Option<(NodeId, PeerMessage)>)> {
        let Arriving { pieces, file, end } = self;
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
            let written = pieces.iter().try_for_each(|piece| file.write_all(piece));
            // Remove the file on error, because the log may need the space.
            written.inspect_err(|_| drop(std::fs::remove_file(&path))).map(|()| file)
        });
        let file = Some(written.await?);
        let Some((transfer, StateOf { from, meta, cluster })) = end else {
            return Ok((Arriving { file, ..Arriving::default() }, None));
        };
        let message = SnapshotMessage::Database { transfer, meta, cluster };
        Ok((Arriving::default(), Some((from, PeerMessage::Snapshot(message)))))
    }
}
