//! The sending side of a snapshot transfer: streams a read view in chunks, with a window of unacknowledged bytes.
//!
//! A read view prevents pages from being reused, so a transfer is aborted if it stalls or takes too long. Raft then
//! finds that the member still lags, and a transfer of a newer snapshot begins.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};

use super::database::Database;
use super::format::Reader;
use super::window::Window;
use super::{SnapshotCounts, Transferred};
use crate::mutants::{self, OldRule};
use crate::node::Node;
use crate::node::integrity::replacement::StoreRequest;
use crate::node::limits::{
    SNAPSHOT_CHUNK_BYTES, SNAPSHOT_DURATION_MS_MAX, SNAPSHOT_IDLE_TIMEOUT_MS, SNAPSHOTS_SENT_MAX,
};
use crate::node::message::{PeerMessage, SnapshotMessage};
use crate::raft::{LogIndex, LogPosition, NodeId, SnapshotMeta, Term};
use crate::store::{Corruption, Store};
use crate::version;

/// The longest wait of a new snapshot for the second entry of a grant.
const GRANT_WAIT_HEARTBEATS: u64 = 5;

struct Transfer {
    to: NodeId,
    number: u64,
    meta: SnapshotMeta,
    /// Whether the receiver has asked for the snapshot, to replace its store. Raft then knows nothing of it.
    is_requested: bool,
    /// The length of the snapshot in bytes; 0 until the source has computed it.
    length: u64,
    source: Source,
    /// Serialized snapshot bytes that have not been split into chunks yet.
    buffer: BytesMut,
    /// The snapshot chunks that the receiver has not acknowledged yet.
    chunks: VecDeque<Chunk>,
    /// How many chunks at the front of `chunks` are in flight. The others still have to be sent or resent.
    sent: usize,
    window: Window,
    /// The receiver has acknowledged all bytes before this offset.
    acknowledged: u64,
    /// The offset of the next new chunk.
    next_offset: u64,
    /// Whether the receiver has agreed to receive this snapshot, so that chunks may be sent.
    is_accepted: bool,
    begun_ms: u64,
    /// The time at which the last acknowledgement arrived.
    progress_ms: u64,
    /// The time at which to resend the unacknowledged chunks.
    resend_ms: u64,
}

/// Produces the bytes of a snapshot, in the format that the receiver needs.
enum Source {
    State(Reader),
    /// A bbolt file, for an etcd member.
    Database(Box<Database>),
}

impl Source {
    fn is_done(&self) -> bool {
        match self {
            Source::State(reader) => reader.is_done(),
            Source::Database(database) => database.is_done(),
        }
    }

    fn is_planned(&self) -> bool {
        match self {
            Source::State(reader) => reader.is_planned(),
            Source::Database(database) => database.is_planned(),
        }
    }

    /// Does one step of computing the snapshot's length, and returns the length once it is known.
    fn plan(&mut self, store: &Store) -> Result<Option<u64>, Corruption> {
        match self {
            Source::State(reader) => reader.plan(store, SNAPSHOT_CHUNK_BYTES),
            Source::Database(database) => database.plan(store, SNAPSHOT_CHUNK_BYTES),
        }
    }
}

struct Chunk {
    offset: u64,
    data: Bytes,
    /// The time at which the chunk was first sent, for measuring the round trip. A resend does not update it. Otherwise
    /// a late acknowledgement of the first copy would look like a fast acknowledgement of the second.
    sent_ms: u64,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }
}

/// The outgoing snapshot transfers to lagging members.
#[derive(Default)]
pub struct Outgoing {
    transfers: Vec<Transfer>,
    /// Members that need a snapshot, and wait because `SNAPSHOTS_SENT_MAX` transfers are already running.
    waiting: VecDeque<NodeId>,
    /// The time since which they wait for the second entry of a grant.
    awaits_grant_ms: Option<u64>,
    last_number: u64,
    /// The number of the last transfer that each member has asked for and got. A request is served only once.
    served: BTreeMap<NodeId, u64>,
    /// Counters of sent and received snapshots, per peer.
    counts: BTreeMap<NodeId, SnapshotCounts>,
}

impl Outgoing {
    pub(super) fn assert_invariants(&self, has_store: bool) {
        assert!(has_store || self.transfers.is_empty(), "an outline is never sent as a snapshot");
        assert!(self.transfers.len() <= SNAPSHOTS_SENT_MAX, "transfers are limited");
        for transfer in &self.transfers {
            assert!(
                transfer.acknowledged <= transfer.next_offset,
                "only sent bytes are acknowledged"
            );
            assert!(transfer.sent <= transfer.chunks.len(), "only kept chunks are in flight");
            let end = transfer.chunks.back().map_or(transfer.acknowledged, Chunk::end);
            assert_eq!(end, transfer.next_offset, "a chunk is kept until it is acknowledged");
        }
    }

    fn has_work(&self) -> bool {
        let is_busy = |transfer: &Transfer| {
            !transfer.source.is_planned() || (transfer.is_accepted && transfer.has_work())
        };
        self.transfers.iter().any(is_busy)
    }

    fn transfer(&mut self, to: NodeId, number: u64) -> Option<&mut Transfer> {
        self.transfers.iter_mut().find(|transfer| transfer.to == to && transfer.number == number)
    }

    pub(super) fn window(&mut self, to: NodeId, number: u64) -> Option<&mut Window> {
        self.transfer(to, number).map(|transfer| &mut transfer.window)
    }
}

impl Transfer {
    /// Bytes in unacknowledged chunks.
    fn unacknowledged_bytes(&self) -> u64 {
        self.next_offset - self.acknowledged
    }

    /// Whether the receiver runs ringd and has acknowledged the whole snapshot, but has not yet reported whether it can
    /// install the snapshot.
    fn awaits_installation(&self) -> bool {
        matches!(self.source, Source::State(_)) && self.acknowledged == self.length
    }

    fn has_work(&self) -> bool {
        let has_more = !self.source.is_done() || !self.buffer.is_empty();
        self.sent < self.chunks.len()
            || (has_more && self.unacknowledged_bytes() < self.window.bytes())
    }
}

impl Node {
    /// Queues a snapshot for a member at Raft's request, replacing any running transfer to it.
    pub(in crate::node) fn want_snapshot(&mut self, to: NodeId) {
        let outgoing = &mut self.snapshots.outgoing;
        outgoing.transfers.retain(|transfer| transfer.to != to);
        if !outgoing.waiting.contains(&to) {
            outgoing.waiting.push_back(to);
        }
    }

    /// Starts the transfers that members ask this one for in their status, and drops those that they no longer want.
    /// Runs once per heartbeat.
    pub(in crate::node) fn serve_store_requests(&mut self) {
        let request_of = |id: NodeId| {
            let request = self.status_of(id)?.store.request?;
            (request.source == self.raft.id().0).then_some((id, request))
        };
        let requests: BTreeMap<NodeId, StoreRequest> =
            self.peers().filter_map(|(id, _)| request_of(id)).collect();
        let outgoing = &mut self.snapshots.outgoing;
        let is_open = |to, number| requests.get(&to).is_some_and(|it| it.transfer == number);
        outgoing.transfers.retain(|it| !it.is_requested || is_open(it.to, it.number));
        outgoing.served.retain(|to, number| is_open(*to, *number));
        // The check at startup may still find that this member differs.
        if !self.may_send_snapshots() || !self.permits_serving() {
            return;
        }
        for (to, request) in requests {
            let outgoing = &mut self.snapshots.outgoing;
            if self.applier.applied_index() >= request.index
                // After a snapshot, Raft reaches the new store only once its log has recorded that.
                && self.applier.applied_index() <= self.raft.status().applied.0
                && !self.applier.store.has_uncommitted()
                && self.raft.pending_snapshot(to).is_none()
                && outgoing.transfers.len() < SNAPSHOTS_SENT_MAX
                && outgoing.transfers.iter().all(|transfer| transfer.to != to)
                && outgoing.served.insert(to, request.transfer).is_none()
            {
                self.begin_snapshot(to, Some(request.transfer));
            }
        }
    }

    /// A read view must not outlast its store, and a damaged store cannot be read to its end.
    fn may_send_snapshots(&self) -> bool {
        !self.is_replacing_file()
            && (!self.needs_store() || mutants::follows(OldRule::DamagedStoreReplacesMember))
    }

    /// Advances the transfers. Damage that they find ends all of them, but not the member.
    pub(in crate::node) fn send_snapshots(&mut self) -> Result<(), Corruption> {
        self.end_snapshots();
        if self.may_send_snapshots() {
            match self.send_chunks() {
                Err(damage) if !mutants::follows(OldRule::DamagedStoreReplacesMember) => {
                    self.report_damage(damage);
                }
                result => return result,
            }
        }
        // Raft asks again at its next heartbeat, unless another member leads by then.
        while let Some(to) = self.snapshots.outgoing.waiting.pop_front() {
            self.raft.snapshot_finished(to, false);
        }
        while let Some(transfer) = self.snapshots.outgoing.transfers.first() {
            self.end_snapshot(transfer.to, false);
        }
        Ok(())
    }

    /// A snapshot from between the two entries of a grant would end the receiver's watches. The wait for the second one is
    /// short, because its commit may need the receiver.
    fn snapshots_await_grant(&mut self) -> bool {
        let outgoing = &mut self.snapshots.outgoing;
        let is_between = !outgoing.waiting.is_empty() && self.applier.auth.is_replacing();
        outgoing.awaits_grant_ms =
            is_between.then(|| outgoing.awaits_grant_ms.unwrap_or(self.now_ms));
        let wait_ms = GRANT_WAIT_HEARTBEATS * self.options.heartbeat_ms;
        outgoing.awaits_grant_ms.is_some_and(|since_ms| self.now_ms < since_ms + wait_ms)
    }

    /// Starts queued transfers, and sends at most one chunk of each running transfer.
    fn send_chunks(&mut self) -> Result<(), Corruption> {
        while self.snapshots.outgoing.transfers.len() < SNAPSHOTS_SENT_MAX
            && !self.snapshots_await_grant()
            && let Some(to) = self.snapshots.outgoing.waiting.pop_front()
        {
            self.begin_snapshot(to, None);
        }
        let now_ms = self.now_ms;
        let heartbeat_ms = self.options.heartbeat_ms;
        let term = self.raft.term();
        for transfer in &mut self.snapshots.outgoing.transfers {
            let to = transfer.to;
            let mut send = |message| self.messages.push((to, PeerMessage::Snapshot(message)));
            let number = transfer.number;
            if !transfer.source.is_planned() {
                // The receiver has not been contacted yet, so planning must not count towards the idle timeout.
                (transfer.progress_ms, transfer.resend_ms) = (now_ms, now_ms);
                // The offer needs the length, which is known only after planning.
                let Some(length) = transfer.source.plan(&self.applier.store)? else { continue };
                transfer.length = length;
            }
            if now_ms >= transfer.resend_ms {
                transfer.resend_ms = now_ms + transfer.window.resend_timeout_ms(heartbeat_ms);
                // Go back and resend all unacknowledged chunks.
                transfer.sent = 0;
                if !transfer.is_accepted {
                    let (meta, length) = (transfer.meta.clone(), transfer.length);
                    send(match transfer.source {
                        Source::State(_) => {
                            let term = if transfer.is_requested { Term(0) } else { term };
                            SnapshotMessage::Offer { transfer: number, term, meta, length }
                        }
                        Source::Database(_) => SnapshotMessage::OfferDatabase {
                            transfer: number,
                            term,
                            meta,
                            length,
                            cluster: self.applier.cluster.clone(),
                            version: self.applier.cluster_version.clone(),
                        },
                    });
                } else if transfer.awaits_installation() {
                    // No chunk is left to resend, so a receiver that has restarted would stay silent until the timeout.
                    // It responds to this empty chunk with `Over`; any other receiver ignores it.
                    let (offset, data) = (transfer.next_offset, Bytes::new());
                    send(SnapshotMessage::Piece { transfer: number, offset, data });
                }
            }
            if !transfer.is_accepted || !transfer.has_work() {
                continue;
            }
            // Read new data only when nothing is waiting to be resent.
            if transfer.sent == transfer.chunks.len() {
                let missing = SNAPSHOT_CHUNK_BYTES.saturating_sub(transfer.buffer.len());
                let (store, out) = (&self.applier.store, &mut transfer.buffer);
                match &mut transfer.source {
                    Source::State(reader) => reader.read(store, missing, out)?,
                    Source::Database(database) => database.read(store, missing, out)?,
                }
                // The reader stops only between entries. The excess stays in the buffer for the next chunk.
                let bytes = transfer.buffer.len().min(SNAPSHOT_CHUNK_BYTES);
                let data = transfer.buffer.split_to(bytes).freeze();
                let offset = transfer.next_offset;
                transfer.next_offset += data.len() as u64;
                transfer.chunks.push_back(Chunk { offset, data, sent_ms: now_ms });
            }
            let chunk = &transfer.chunks[transfer.sent];
            let (offset, data) = (chunk.offset, chunk.data.clone());
            transfer.sent += 1;
            send(SnapshotMessage::Piece { transfer: number, offset, data });
        }
        Ok(())
    }

    /// Drops the transfers that Raft no longer needs, and aborts those that have stalled or taken too long.
    fn end_snapshots(&mut self) {
        let now_ms = self.now_ms;
        let raft = &self.raft;
        let wants = |to: NodeId| raft.pending_snapshot(to).is_some();
        self.snapshots.outgoing.waiting.retain(|to| wants(*to));
        self.snapshots.outgoing.transfers.retain(|it| it.is_requested || wants(it.to));
        let is_over = |transfer: &Transfer| {
            transfer.progress_ms + SNAPSHOT_IDLE_TIMEOUT_MS < now_ms
                || transfer.begun_ms + SNAPSHOT_DURATION_MS_MAX < now_ms
        };
        let over: Vec<NodeId> =
            self.snapshots.outgoing.transfers.iter().filter(|t| is_over(t)).map(|t| t.to).collect();
        for to in over {
            self.end_snapshot(to, false);
        }
    }

    fn end_snapshot(&mut self, to: NodeId, arrived: bool) {
        let (mut ended, mut is_requested) = (None, false);
        self.snapshots.outgoing.transfers.retain(|transfer| {
            if transfer.to == to {
                ended = Some(transfer.begun_ms);
                is_requested = transfer.is_requested;
            }
            transfer.to != to
        });
        if !is_requested {
            self.raft.snapshot_finished(to, arrived);
        }
        if let Some(begun_ms) = ended.filter(|_| arrived) {
            let took_ms = self.now_ms.saturating_sub(begun_ms);
            self.snapshots.transferred.push(Transferred { other: to, is_sent: true, took_ms });
        }
        let counts = self.count_snapshot(to);
        *(if arrived { &mut counts.sent } else { &mut counts.send_failed }) += 1;
    }

    /// Starts sending a snapshot of this member's current state to member `to`. The snapshot may be at a later index
    /// than the one that Raft asked for. `requested` is the number of the transfer, if the member has asked for it.
    fn begin_snapshot(&mut self, to: NodeId, requested: Option<u64>) {
        let index = LogIndex(self.applier.applied_index());
        let position = LogPosition { index, term: Term(self.applier.applied_term()) };
        let configuration = self.raft.configuration().clone();
        // Tell Raft the actual index, so that it does not keep older entries for this member.
        self.raft.snapshot_begun(to, index);
        let source = if self.is_etcd(to) {
            Source::Database(Box::new(Database::begin(&mut self.applier)))
        } else {
            // The snapshot contains the level, so a release that cannot read its records refuses it.
            let expands = self.applier.level < version::COMPRESSION;
            Source::State(Reader::new(self.applier.store.read_view(), expands))
        };
        self.snapshots.outgoing.last_number += 1;
        self.snapshots.outgoing.transfers.push(Transfer {
            to,
            // `first_id` differs between process starts, so a receiver cannot confuse this with a transfer from before
            // a restart.
            number: requested
                .unwrap_or(self.options.first_id + self.snapshots.outgoing.last_number),
            is_requested: requested.is_some(),
            meta: SnapshotMeta { position, configuration },
            length: 0,
            source,
            buffer: BytesMut::new(),
            chunks: VecDeque::new(),
            sent: 0,
            window: Window::default(),
            acknowledged: 0,
            next_offset: 0,
            is_accepted: false,
            begun_ms: self.now_ms,
            progress_ms: self.now_ms,
            resend_ms: self.now_ms,
        });
    }

    /// Handles the receiver's response in an outgoing transfer.
    pub(in crate::node) fn handle_snapshot_response(
        &mut self,
        from: NodeId,
        number: u64,
        response: Response,
    ) {
        let (now_ms, heartbeat_ms) = (self.now_ms, self.options.heartbeat_ms);
        let Some(transfer) = self.snapshots.outgoing.transfer(from, number) else { return };
        match response {
            Response::Received(offset) => {
                // A repeated offset is valid: it means that the receiver is waiting for its disk.
                if offset > transfer.next_offset || offset < transfer.acknowledged {
                    return;
                }
                transfer.is_accepted = true;
                transfer.acknowledged = offset;
                while let Some(chunk) = transfer.chunks.pop_front_if(|chunk| chunk.end() <= offset)
                {
                    // After a timeout has reset `sent` to 0, the first copies may still be acknowledged.
                    transfer.sent = transfer.sent.saturating_sub(1);
                    transfer.window.acknowledged(chunk.data.len(), now_ms - chunk.sent_ms);
                }
                transfer.progress_ms = now_ms;
                transfer.resend_ms = now_ms + transfer.window.resend_timeout_ms(heartbeat_ms);
            }
            Response::Complete => self.end_snapshot(from, true),
            Response::Over => self.end_snapshot(from, false),
        }
    }

    pub(in crate::node) fn is_sending(&self) -> bool {
        self.snapshots.outgoing.has_work()
    }

    /// Returns the counters of snapshot transfers to and from the peer `other`, so that the caller can increment one.
    pub(super) fn count_snapshot(&mut self, other: NodeId) -> &mut SnapshotCounts {
        self.snapshots.outgoing.counts.entry(other).or_default()
    }

    /// Snapshot transfer counters since startup, per peer.
    pub fn snapshot_counts_by_member(&self) -> BTreeMap<NodeId, SnapshotCounts> {
        let mut counts = self.snapshots.outgoing.counts.clone();
        for transfer in &self.snapshots.outgoing.transfers {
            counts.entry(transfer.to).or_default().sending += 1;
        }
        if let Some(incoming) = &self.snapshots.incoming {
            counts.entry(incoming.from()).or_default().receiving += 1;
        }
        counts
    }

    /// Snapshot transfer counters since startup, summed over all peers.
    pub fn snapshot_counts(&self) -> SnapshotCounts {
        let mut all = SnapshotCounts::default();
        for counts in self.snapshot_counts_by_member().values() {
            all.sent += counts.sent;
            all.send_failed += counts.send_failed;
            all.received += counts.received;
            all.receive_failed += counts.receive_failed;
            all.sending += counts.sending;
            all.receiving += counts.receiving;
        }
        all
    }
}

/// A receiver's response in a snapshot transfer.
pub enum Response {
    Received(u64),
    Complete,
    Over,
}
