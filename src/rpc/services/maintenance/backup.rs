//! `Maintenance/Snapshot`: streams a backup in bbolt format, which etcd's tools can restore.
//!
//! Another thread scans a read view twice: once to lay out the file, and once to send it. The file never exists as a
//! whole, and unsent output is bounded as for any stream. Messages have the same size as etcd's, and the last one is
//! the SHA-256 of the file. The stream is reset if the client stops reading: see [`StallTimeout`].

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, string, uint64};
use sha2::{Digest, Sha256};

use crate::apply::export::{Export, Item, Versions};
use crate::bbolt::{Leaves, Plan, Planner};
use crate::mvcc::Reader;
use crate::proto::etcdserverpb::SnapshotRequest;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::metrics::Timing;
use crate::rpc::streaming::SliceStatus;
use crate::rpc::streaming::producer::{Failure, Producer, SliceOutput, StreamedResponse};
use crate::rpc::streaming::stall_timeout::StallTimeout;
use crate::rpc::traffic::statistics::Tag;
use crate::rpc::transport::connection::{Call, Caller, Connections, StreamKey};
use crate::rpc::{Core, limits};

/// Bytes of the backup file that one `SnapshotResponse` carries (etcd's `snapshotSendBufferSize`).
const BLOB_BYTES: usize = 32 << 10;

pub struct BackupCall {
    streamed: StreamedResponse,
    stall_timeout: StallTimeout,
    since_ms: u64,
    tag: Tag,
}

impl BackupCall {
    /// Whether the response headers were sent.
    pub fn has_started(&self) -> bool {
        self.stall_timeout.has_started()
    }
}

struct Backup {
    export: Export,
    stage: Stage,
    hash: Sha256,
    /// The storage version, which each message carries.
    version: String,
    /// Bytes of the backup file that were produced, but not yet put into a response message.
    ready: Vec<u8>,
    /// The number of bytes of the backup file that were not yet put into a response message, including those not
    /// produced yet.
    remaining: u64,
    /// The whole file has been produced.
    is_made: bool,
}

enum Stage {
    Planning(Box<Planner>),
    Sending(Leaves),
}

impl Core {
    pub(crate) fn snapshot(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> Result<(), RpcError> {
        // A stream bypasses `Core::unary`, which authorizes other calls.
        let credentials = &self.credentials(connections, caller);
        self.authorize(credentials, caller.method, &message)?;
        let _: SnapshotRequest = decode(message)?;
        let Some(connection) = connections.get(caller.connection) else { return Ok(()) };
        if self.maintenance.backups.len() >= limits::BACKUPS_MAX {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let versions = Versions {
            cluster: self.cluster_version().to_owned(),
            downgrade: self.node.applier.downgrade.clone(),
        };
        let backup = Backup {
            export: Export::begin_without_log(&mut self.node.applier, versions),
            stage: Stage::Planning(Box::default()),
            hash: Sha256::new(),
            version: self.cluster_version().to_owned(),
            ready: Vec::new(),
            remaining: 0,
            is_made: false,
        };
        let pinned = backup.export.read_view();
        let call = BackupCall {
            streamed: StreamedResponse::new(backup, Some(pinned)).blocking(),
            stall_timeout: StallTimeout::new(caller, self.now_ms),
            since_ms: caller.since_ms,
            tag: caller.tag,
        };
        tracing::info!("sending database snapshot to client");
        connection.put(caller.stream, Call::Snapshot(Box::new(call)));
        self.maintenance.backups.push_back(StreamKey::new(caller.connection, caller.stream));
        Ok(())
    }

    /// Sends the data that another thread has produced for each running backup, and requests more data if the client
    /// keeps reading.
    pub(crate) fn feed_backups(&mut self, connections: &mut Connections) {
        // One pass only: unfinished backups go back into the same queue.
        for _ in 0..self.maintenance.backups.len() {
            let Some(key) = self.maintenance.backups.pop_front() else { break };
            if self.feed_backup(connections, key) != SliceStatus::Finished {
                self.maintenance.backups.push_back(key);
            }
        }
    }

    /// Fails all running backups after a Raft snapshot was installed, because the version of the store that they were
    /// reading is gone.
    pub(crate) fn end_backups(&mut self, connections: &mut Connections) {
        for key in std::mem::take(&mut self.maintenance.backups) {
            let Some((connection, stream)) = connections.touch_stream(key) else { continue };
            let Some(Call::Snapshot(call)) = connection.calls.get(&stream) else { continue };
            let has_started = call.stall_timeout.has_started();
            self.end_response(connections, key, has_started, Err(error::LEADER_CHANGED));
        }
    }

    fn feed_backup(&mut self, connections: &mut Connections, key: StreamKey) -> SliceStatus {
        let Some((connection, stream)) = connections.stream(key) else {
            return SliceStatus::Finished;
        };
        let (capacity, queued) = (connection.capacity(stream), connection.queued(stream));
        let Some(Call::Snapshot(call)) = connection.calls.get_mut(&stream) else {
            return SliceStatus::Finished;
        };
        if let Some(code) = call.stall_timeout.reset_code(queued, self.now_ms) {
            tracing::warn!("the client stopped reading a database snapshot; ending the transfer");
            connection.forget(stream);
            if let Some((connection, stream)) = connections.touch_stream(key) {
                connection.reset(stream, code);
            }
            return SliceStatus::Finished;
        }
        let Some((output, end)) = self.next_slices(&mut call.streamed, capacity) else {
            return SliceStatus::Waits;
        };
        self.note_sent(Method::Snapshot, call.tag, output.bytes);
        let starts = call.stall_timeout.record_queued(output.bytes);
        let (has_started, since_ms) = (call.stall_timeout.has_started(), call.since_ms);
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return SliceStatus::Finished;
        };
        self.metrics.sent(Method::Snapshot, output.messages);
        let sent = connection.send_slices(stream, output, starts);
        let Some(end) = end else { return SliceStatus::More };
        if end.is_ok() {
            tracing::info!("successfully sent database snapshot to client");
            let took_ms = self.now_ms.saturating_sub(since_ms);
            self.metrics.observe(Timing::Snapshot, took_ms as f64 / 1e3);
        }
        self.end_response(connections, key, has_started, end.and(sent))
    }
}

impl Producer for Backup {
    fn slice(
        &mut self,
        reader: &Reader<'_>,
        _: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure> {
        let (view, bytes) = (reader.view(), limits::BACKUP_SLICE_BYTES);
        output.cost += bytes;
        // The first pages of the file hold its size and the roots of its buckets, so a first pass must lay it out.
        let leaves = match &mut self.stage {
            Stage::Sending(leaves) => leaves,
            Stage::Planning(planner) => {
                let more = self.export.step_in(view, bytes, &mut |item| match item {
                    Item::Bucket(name) => planner.bucket(name),
                    Item::Entry(key, value) => planner.entry(key, value.len()),
                })?;
                if !more {
                    let plan = std::mem::take(planner).finish();
                    self.begin_sending(plan);
                }
                return Ok(false);
            }
        };
        // Read on only when less than one message is left, so that `ready` stays small.
        if !self.is_made && self.ready.len() < BLOB_BYTES {
            let ready = &mut self.ready;
            self.is_made = !self.export.step_in(view, bytes, &mut |item| match item {
                Item::Bucket(_) => leaves.bucket(ready),
                Item::Entry(key, value) => leaves.entry(key, value, ready),
            })?;
            if self.is_made {
                leaves.finish(ready);
            }
        }
        self.blobs(output);
        let is_done = self.is_made && self.ready.is_empty();
        if is_done {
            let hash = std::mem::take(&mut self.hash).finalize();
            output.message(self.message(&hash));
        }
        Ok(is_done)
    }
}

impl Backup {
    fn begin_sending(&mut self, plan: Plan) {
        self.export.rewind();
        self.remaining = plan.bytes;
        self.stage = Stage::Sending(Leaves::new(&plan));
        self.ready = plan.head;
    }

    /// Turns the buffered bytes of the backup file into response messages of `BLOB_BYTES` each. Only the file's last
    /// message may be smaller.
    fn blobs(&mut self, output: &mut SliceOutput) {
        let mut len = self.ready.len().min(2 * limits::BACKUP_SLICE_BYTES);
        if !self.is_made || len < self.ready.len() {
            len -= len % BLOB_BYTES;
        }
        for blob in self.ready[..len].chunks(BLOB_BYTES) {
            self.hash.update(blob);
            self.remaining -= blob.len() as u64;
            output.message(self.message(blob));
        }
        self.ready.drain(..len);
    }

    /// Encodes a `SnapshotResponse`, which has no header.
    fn message(&self, blob: &[u8]) -> Message {
        let mut message = Message::with_capacity(blob.len() + self.version.len() + 20);
        let out = message.out();
        if self.remaining != 0 {
            uint64::encode(2, &self.remaining, out);
        }
        encode_key(3, WireType::LengthDelimited, out);
        encode_varint(blob.len() as u64, out);
        out.extend_from_slice(blob);
        string::encode(4, &self.version, out);
        message
    }
}
