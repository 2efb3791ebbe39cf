//! The receiving side of a snapshot transfer, from the offer to the installation.

use std::collections::VecDeque;

use bytes::Bytes;

use super::format::Writer;
use super::{Arriving, SnapshotOp, Transferred};
use crate::apply::{self, Applier, Notice};
use crate::membership::Cluster;
use crate::mutants::{self, OldRule};
use crate::node::integrity::old_store::Comparisons;
use crate::node::limits::{SNAPSHOT_IDLE_TIMEOUT_MS, SNAPSHOT_WINDOW_BYTES_MAX};
use crate::node::message::{PeerMessage, SnapshotMessage};
use crate::node::{Node, OpenError, StopReason, cluster::members};
use crate::raft::{Body, Message, NodeId, Persist, SnapshotMeta, Term};
use crate::store::{self, Store};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The store file for the incoming snapshot is being created. `asked` means that `poll_snapshot` has already
    /// returned the operation that creates it.
    Creating {
        asked: bool,
    },
    Receiving,
    /// The whole snapshot has arrived, and a final checkpoint is making the new store durable.
    Finishing,
    /// The snapshot is durable. It is passed to Raft as soon as a leader is known.
    Durable,
    /// Raft has accepted the snapshot, and the file is being renamed into place.
    Installing {
        asked: bool,
    },
    /// The snapshot is invalid or not needed, and its file is being removed. `asked` means that `poll_snapshot` has
    /// already returned the operation that removes it.
    Discarding {
        asked: bool,
    },
}

/// Parameters for importing an etcd member's snapshot as this member's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportParams {
    /// The cluster ID of the receiving member.
    pub cluster_id: u64,
    pub member_id: u64,
    /// The (index, term) of the last entry in the snapshot.
    pub position: (u64, u64),
    /// The encoded Raft configuration at the last entry in the snapshot.
    pub configuration: Bytes,
    /// The cluster's member list. The import uses it only if the etcd snapshot contains no member list.
    pub cluster: Cluster,
}

/// A snapshot that this member is receiving.
pub struct Incoming {
    from: NodeId,
    number: u64,
    meta: SnapshotMeta,
    /// Whether this member has asked for the snapshot, to replace its store. Raft then knows nothing of it.
    is_requested: bool,
    /// Whether the old store is set aside, because it may have data that the snapshot lacks.
    pub keeps_old_store: bool,
    pub(in crate::node) comparisons: Comparisons,
    writer: Writer,
    /// The parameters for importing the snapshot, if it comes from an etcd member. Such a snapshot has already been
    /// saved completely in a file, so no chunks follow.
    becoming: Option<Box<ImportParams>>,
    /// Number of snapshot bytes acknowledged to the sender. The sender may send one flow-control window beyond them.
    acknowledged: u64,
    /// The store that is being built from the snapshot. Once it is durable, it moves into `applier`.
    store: Option<Store>,
    /// The state machine that was opened on the received store. Set once that store is durable.
    pub applier: Option<Applier>,
    stage: Stage,
    /// Number of disk operations in flight on the file that receives the snapshot.
    ops_out: usize,
    begun_ms: u64,
    heard_ms: u64,
    next_ack_ms: u64,
    /// Log writes that Raft has requested since it accepted the snapshot, starting with the SNAPSHOT record. They are
    /// deferred until the snapshot is installed.
    pub(in crate::node) deferred: VecDeque<Persist>,
}

impl Incoming {
    pub(super) fn assert_invariants(&self) {
        assert!(self.acknowledged <= self.writer.taken(), "only received bytes are acknowledged");
        assert!(
            self.deferred.is_empty() || (self.is_installing() && !self.is_requested),
            "log writes wait only for a snapshot that Raft has accepted"
        );
    }

    pub(in crate::node) fn from(&self) -> NodeId {
        self.from
    }

    pub(in crate::node) fn is_installing(&self) -> bool {
        matches!(self.stage, Stage::Installing { .. })
    }

    pub(in crate::node) fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub(in crate::node) fn is_durable(&self) -> bool {
        self.stage == Stage::Durable
    }

    pub(in crate::node) fn received_bytes(&self) -> u64 {
        self.writer.taken()
    }

    /// Whether the transfer waits for this member's disk, and not for the sender.
    pub(in crate::node) fn waits_for_disk(&self) -> bool {
        match self.stage {
            Stage::Receiving => self.acknowledged < self.writer.taken(),
            Stage::Creating { .. } | Stage::Finishing | Stage::Installing { .. } => true,
            Stage::Durable | Stage::Discarding { .. } => false,
        }
    }

    pub(in crate::node) fn discard_if_requested(&mut self) {
        if self.is_requested && !matches!(self.stage, Stage::Discarding { .. }) {
            assert!(!self.is_installing(), "an installation cannot be cancelled");
            self.discard();
        }
    }

    fn is(&self, from: NodeId, number: u64) -> bool {
        self.from == from && self.number == number
    }

    fn discard(&mut self) {
        self.stage = Stage::Discarding { asked: false };
    }
}

impl Node {
    /// The progress of the snapshot that this member is receiving, if any.
    pub fn arriving(&self) -> Option<Arriving> {
        let incoming = self.snapshots.incoming.as_ref()?;
        let (received, length) = (incoming.writer.taken(), incoming.writer.length());
        Some(Arriving { from: incoming.from, received, length })
    }

    /// Handles the message with which a leader announces a snapshot transfer. `number` identifies the transfer.
    pub(in crate::node) fn handle_offer(
        &mut self,
        from: NodeId,
        number: u64,
        meta: SnapshotMeta,
        length: u64,
    ) {
        // This member already has everything that the snapshot contains.
        if meta.position.index <= self.raft.commit_index() {
            return self
                .send_snapshot_message(from, SnapshotMessage::Complete { transfer: number });
        }
        if self.has_replaced_store() {
            return;
        }
        self.yield_to_raft();
        self.accept_offer(from, number, meta, length, false);
    }

    /// Handles the offer of a snapshot that this member has asked for in its status, perhaps before a restart.
    pub(in crate::node) fn handle_requested_offer(
        &mut self,
        from: NodeId,
        number: u64,
        meta: SnapshotMeta,
        length: u64,
    ) {
        let is_wanted = self.store_request().is_some_and(|request| {
            (request.source, request.transfer) == (from.0, number)
                && meta.position.index.0 >= request.index
        });
        // A source that has restarted offers another snapshot under the same number.
        let is_other = self.snapshots.incoming.as_ref().is_some_and(|incoming| {
            !incoming.is(from, number)
                || incoming.meta != meta
                || incoming.writer.length() != length
        });
        if is_wanted && !is_other && !self.has_replaced_store() {
            self.accept_offer(from, number, meta, length, true);
        } else {
            self.send_snapshot_message(from, SnapshotMessage::Over { transfer: number });
        }
    }

    fn accept_offer(
        &mut self,
        from: NodeId,
        number: u64,
        meta: SnapshotMeta,
        length: u64,
        is_requested: bool,
    ) {
        let leads = self.raft.leader() == Some(from);
        if let Some(incoming) = &mut self.snapshots.incoming {
            if incoming.is(from, number) {
                // The sender repeats its offer until it gets an acknowledgement, which may have been lost.
                incoming.heard_ms = self.now_ms;
                if incoming.stage == Stage::Receiving {
                    self.request_chunks();
                }
                return;
            }
            // Another transfer is in progress. Keep it, unless it has stalled, its sender has restarted it, or the new
            // offer comes from the leader: a former leader stops sending.
            let is_silent = incoming.heard_ms + SNAPSHOT_IDLE_TIMEOUT_MS < self.now_ms;
            let is_open = matches!(incoming.stage, Stage::Creating { .. } | Stage::Receiving);
            if is_open && (is_silent || leads || incoming.from == from) {
                incoming.discard();
            }
            // The new transfer cannot begin before the old file is removed. Its sender will repeat the offer.
            return;
        }
        self.snapshots.incoming = Some(Incoming {
            from,
            number,
            meta,
            is_requested,
            keeps_old_store: false,
            comparisons: Comparisons::default(),
            // A new member never downgrades to an earlier release, so it may store large values in chunks.
            writer: Writer::new(
                length,
                self.applier.mvcc.may_cut || self.applier.applied_index() == 0,
            ),
            becoming: None,
            acknowledged: 0,
            store: None,
            applier: None,
            stage: Stage::Creating { asked: false },
            ops_out: 0,
            begun_ms: self.now_ms,
            heard_ms: self.now_ms,
            next_ack_ms: self.now_ms,
            deferred: VecDeque::new(),
        });
    }

    /// Handles a complete snapshot file from an etcd leader.
    pub(in crate::node) fn handle_database(
        &mut self,
        from: NodeId,
        number: u64,
        meta: SnapshotMeta,
        cluster: Cluster,
    ) {
        if self.snapshots.incoming.is_some() {
            return self.send_snapshot_message(from, SnapshotMessage::Over { transfer: number });
        }
        let own = self.options.metadata;
        let becoming = ImportParams {
            cluster_id: own.cluster_id,
            member_id: own.member_id,
            position: (meta.position.index.0, meta.position.term.0),
            configuration: meta.configuration.encode(),
            cluster,
        };
        // No chunks follow, so the length is 0.
        self.handle_offer(from, number, meta, 0);
        if let Some(incoming) = &mut self.snapshots.incoming {
            incoming.becoming = Some(Box::new(becoming));
        }
    }

    /// Reports that the snapshot from an etcd member could not be imported.
    pub(in crate::node) fn handle_snapshot_unusable(&mut self) {
        if let Some(incoming) = &mut self.snapshots.incoming {
            incoming.ops_out -= 1;
            self.reject_snapshot();
        }
    }

    pub(in crate::node) fn handle_chunk(
        &mut self,
        from: NodeId,
        number: u64,
        offset: u64,
        data: &Bytes,
    ) {
        let (now_ms, dirty_bytes) = (self.now_ms, self.options.snapshot_dirty_bytes);
        let Some(incoming) =
            self.snapshots.incoming.as_mut().filter(|incoming| incoming.is(from, number))
        else {
            return self.send_snapshot_message(from, SnapshotMessage::Over { transfer: number });
        };
        incoming.heard_ms = now_ms;
        let Some(store) = incoming.store.as_mut().filter(|_| incoming.stage == Stage::Receiving)
        else {
            return;
        };
        let window_end = incoming.acknowledged + SNAPSHOT_WINDOW_BYTES_MAX as u64;
        // Ignore duplicate and out-of-order chunks. The sender resends what is not acknowledged.
        if offset == incoming.writer.taken() && offset < window_end {
            if incoming.writer.take(store, data).is_err() {
                return self.reject_snapshot();
            }
            if incoming.writer.is_complete() {
                return self.finish_receiving();
            }
        }
        // Withholding the acknowledgement stops the sender at the end of its window, until the disk has caught up.
        if has_capacity(store, dirty_bytes) {
            incoming.acknowledged = incoming.writer.taken();
            self.send_acknowledgement();
        }
    }

    /// Finishes a snapshot whose data has all arrived. Replaces the sender's own records in the new store, such as its
    /// member ID, with this member's, and begins the checkpoint that makes the store durable.
    fn finish_receiving(&mut self) {
        let (own, last_proposal) = (self.options.metadata, self.requests.next_id);
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        let Some(store) = &mut incoming.store else { return };
        let position = incoming.meta.position;
        let at = (position.index.0, position.term.0);
        if apply::adopt(store, own.cluster_id, own.member_id, at, last_proposal) {
            store.commit(position.index.0);
            store.begin_checkpoint();
            incoming.stage = Stage::Finishing;
            incoming.acknowledged = incoming.writer.taken();
            self.send_acknowledgement();
        } else {
            self.reject_snapshot();
        }
    }

    /// Discards the incoming snapshot as failed, and tells the sender.
    pub(in crate::node) fn reject_snapshot(&mut self) {
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        incoming.discard();
        let (from, transfer) = (incoming.from, incoming.number);
        self.fail_store_request();
        self.count_snapshot(from).receive_failed += 1;
        self.send_snapshot_message(from, SnapshotMessage::Over { transfer });
    }

    /// Advances the incoming snapshot. Called once per event-loop iteration.
    pub(in crate::node) fn receive_snapshot(&mut self) {
        let (now_ms, heartbeat_ms) = (self.now_ms, self.options.heartbeat_ms);
        let dirty_bytes = self.options.snapshot_dirty_bytes;
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        let waits = now_ms < incoming.next_ack_ms;
        match incoming.stage {
            Stage::Receiving if incoming.acknowledged < incoming.writer.taken() => {
                let Some(store) = &mut incoming.store else { return };
                let has_capacity = has_capacity(store, dirty_bytes);
                if has_capacity {
                    incoming.acknowledged = incoming.writer.taken();
                    // The sender was told to wait, so its silence does not count towards the timeout.
                    incoming.heard_ms = now_ms;
                }
                // Repeat the old offset as a keep-alive, so that the sender does not time out while it waits.
                if has_capacity || !waits {
                    incoming.next_ack_ms = now_ms + heartbeat_ms;
                    self.send_acknowledgement();
                }
            }
            Stage::Creating { .. } | Stage::Receiving
                // A snapshot from etcd is already complete, so its sender is silent while the import runs.
                if incoming.becoming.is_none()
                    && incoming.heard_ms + SNAPSHOT_IDLE_TIMEOUT_MS < now_ms =>
            {
                incoming.discard();
                let from = incoming.from;
                self.fail_store_request();
                self.count_snapshot(from).receive_failed += 1;
            }
            Stage::Finishing => {
                let Some(store) = &mut incoming.store else { return };
                let is_durable = store.durable_mark() == incoming.meta.position.index.0;
                if is_durable && !store.checkpoint_running() {
                    self.open_received();
                } else if !store.checkpoint_running() {
                    // The checkpoint that just finished began before the last entries arrived.
                    store.begin_checkpoint();
                } else if !waits {
                    // The final checkpoint may take longer than the sender's idle timeout.
                    incoming.next_ack_ms = now_ms + heartbeat_ms;
                    self.send_acknowledgement();
                }
            }
            _ => {}
        }
        self.commit_own_log();
        if self.applies_own_log() || self.compares_old_store() {
            return self.compare_received();
        }
        match self.snapshots.incoming.as_ref().filter(|incoming| incoming.is_durable()) {
            Some(incoming) if incoming.is_requested => self.install_requested(),
            Some(_) => self.pass_snapshot_to_raft(),
            None => {}
        }
    }

    fn compare_received(&mut self) {
        if let Err(error) = self.compare_old_store() {
            tracing::error!(%error, "discarded a received store that cannot be read back");
            return self.reject_snapshot();
        }
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        // The comparison may take longer than the leader's idle timeout.
        if !incoming.is_requested && incoming.next_ack_ms <= self.now_ms {
            incoming.next_ack_ms = self.now_ms + self.options.heartbeat_ms;
            self.send_acknowledgement();
        }
    }

    /// Begins to install a requested snapshot, if the log continues from it.
    fn install_requested(&mut self) {
        let Some(incoming) = &self.snapshots.incoming else { return };
        if self.may_install(incoming.meta.position)
            && !self.waits_for_confirmation()
            && let Some(incoming) = &mut self.snapshots.incoming
        {
            incoming.stage = Stage::Installing { asked: false };
        }
    }

    /// Opens the store of a received snapshot once it is durable, and discards it if that fails. This proves that the
    /// new store is usable before it replaces the current one.
    fn open_received(&mut self) {
        let (now_ms, member_id) = (self.now_ms, self.options.metadata.member_id);
        let options = self.applier.options().clone();
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        let Some(store) = incoming.store.take() else { return };
        match open_member(store, member_id, options, now_ms) {
            Ok(applier) => {
                incoming.applier = Some(applier);
                incoming.stage = Stage::Durable;
                if incoming.is_requested {
                    let (from, transfer) = (incoming.from, incoming.number);
                    self.send_snapshot_message(from, SnapshotMessage::Complete { transfer });
                }
            }
            Err(error) => {
                if let OpenError::TooOld(too_old) = &error {
                    self.stop_reason = Some(StopReason::TooOld(too_old.clone()));
                }
                let from = incoming.from;
                tracing::error!(
                    member = %format_args!("{:x}", from.0),
                    %error,
                    "discarded a corrupt snapshot received from another member"
                );
                self.reject_snapshot();
            }
        }
    }

    /// Passes a completely received snapshot to Raft, as a message from the current leader. This is safe even if an
    /// earlier leader sent the snapshot, because a snapshot contains only committed entries.
    fn pass_snapshot_to_raft(&mut self) {
        let Some(leader) = self.raft.leader() else { return };
        let durable = self.snapshots.incoming.as_ref().filter(|it| it.stage == Stage::Durable);
        let keeps_old_store = durable.is_some_and(|it| self.may_have_more_than(it.from));
        let lacks_checkpoint = keeps_old_store
            && !self.needs_store()
            && self.applier.store.durable_mark() < self.applier.store.committed_mark();
        let lacks_outline = durable.is_some() && self.waits_for_next_outline();
        let Some(incoming) = self.snapshots.incoming.as_mut().filter(|i| i.stage == Stage::Durable)
        else {
            return;
        };
        if leader == self.raft.id() {
            // This member was elected meanwhile, so it has all committed entries.
            return incoming.discard();
        }
        incoming.keeps_old_store = keeps_old_store;
        if lacks_checkpoint {
            // Only the file is set aside, so it must have all applied entries.
            self.background.checkpoint.request_run();
            return;
        }
        if lacks_outline {
            return;
        }
        let (from, transfer, meta) = (incoming.from, incoming.number, incoming.meta.clone());
        let position = meta.position;
        let before = self.raft.start_index();
        let (to, term) = (self.raft.id(), self.raft.term().max(Term(1)));
        self.step(Message { from: leader, to, term, body: Body::Snapshot { snapshot: meta } });
        // The transfer has succeeded even if Raft no longer needs the snapshot.
        self.send_snapshot_message(from, SnapshotMessage::Complete { transfer });
        // Raft has accepted the snapshot if its log now starts there.
        let is_wanted = self.raft.start_index() == position.index && before != position.index;
        if let Some(incoming) = &mut self.snapshots.incoming {
            if is_wanted {
                // The snapshot includes the committed entries that were waiting to be applied.
                self.requests.committed.clear();
                incoming.stage = Stage::Installing { asked: false };
            } else {
                incoming.discard();
            }
        }
        if is_wanted && keeps_old_store {
            self.note_store_aside(from);
        }
    }

    /// The next file operation for the incoming snapshot.
    pub(in crate::node) fn poll_snapshot(&mut self) -> Option<SnapshotOp> {
        let store_ops_out = self.background.store_ops_out;
        let incoming = self.snapshots.incoming.as_mut()?;
        let is_idle = incoming.ops_out == 0;
        match &mut incoming.stage {
            Stage::Creating { asked: asked @ false } => {
                *asked = true;
                incoming.ops_out += 1;
                Some(match &incoming.becoming {
                    Some(becoming) => SnapshotOp::Import(becoming.clone()),
                    None => SnapshotOp::Create,
                })
            }
            Stage::Receiving | Stage::Finishing => {
                let (id, op) = incoming.store.as_mut()?.next_op()?;
                incoming.ops_out += 1;
                Some(SnapshotOp::Store(id, op))
            }
            // An operation in flight on either file could otherwise complete against the wrong store.
            Stage::Installing { asked: asked @ false } if is_idle && store_ops_out == 0 => {
                *asked = true;
                Some(SnapshotOp::Install)
            }
            // Wait for operations in flight: a late creation would leave the file behind.
            Stage::Discarding { asked: asked @ false } if is_idle => {
                *asked = true;
                (incoming.store, incoming.applier) = (None, None);
                Some(SnapshotOp::Discard)
            }
            _ => None,
        }
    }

    /// Reports that the file for the incoming snapshot was created. `store` is the store in that file.
    pub(in crate::node) fn handle_snapshot_created(&mut self, store: Store) {
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        incoming.ops_out -= 1;
        // The transfer may have been discarded while the file was being created.
        if let Stage::Creating { asked: true } = incoming.stage {
            incoming.stage = Stage::Receiving;
            incoming.store = Some(store);
            let is_whole = incoming.becoming.is_some();
            if is_whole { self.open_received() } else { self.request_chunks() }
        }
    }

    pub(in crate::node) fn handle_snapshot_store_done(&mut self, op: store::OpId) {
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        incoming.ops_out -= 1;
        if let Some(store) = &mut incoming.store {
            store.op_done(op);
        }
    }

    /// Handles a disk that is too full for the incoming snapshot. `op` is the operation that could not grow the file,
    /// or `None` if the file could not be created. The transfer is aborted, and the sender retries later.
    pub(in crate::node) fn handle_snapshot_no_space(&mut self, op: Option<store::OpId>) {
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        incoming.ops_out -= 1;
        if let (Some(op), Some(store)) = (op, &mut incoming.store) {
            store.no_space(op);
        }
        let is_requested = incoming.is_requested;
        self.yield_disk_space();
        self.reject_snapshot();
        self.skip_rejoining();
        if mutants::follows(OldRule::RoomNotChecked) {
            return self.raise_nospace();
        }
        // NOSPACE would stop the writes of the others, which go on without this member, and would free no space.
        tracing::warn!("the disk has no space for the data of the cluster; trying again");
        if !is_requested && self.applier.applied_index() > 0 {
            self.raise_warning_alarm(crate::autopilot::REPAIRS_ALARM);
        }
    }

    pub(in crate::node) fn handle_snapshot_discarded(&mut self) {
        self.snapshots.incoming = None;
    }

    /// Reports that the new store file has durably replaced the old one, and switches to it.
    pub(in crate::node) fn handle_snapshot_installed(&mut self, now_ms: u64) {
        let incoming = self.snapshots.incoming.take().expect("a snapshot is being installed");
        let Incoming { applier, deferred, from, begun_ms, is_requested, .. } = incoming;
        self.count_snapshot(from).received += 1;
        let took_ms = now_ms.saturating_sub(begun_ms);
        self.snapshots.transferred.push(Transferred { other: from, is_sent: false, took_ms });
        self.note_new_store(from, is_requested || !self.has_store());
        if is_requested {
            // Raft may have applied more than the new store has, so only a restart can switch to it.
            return;
        }
        self.integrity.outlines.renew();
        let former =
            std::mem::replace(&mut self.applier, applier.expect("the received store was opened"));
        self.applier.store.take_cost(&former.store);
        // Simple tokens exist only in memory, so the snapshot does not contain them.
        self.applier.auth.take_tokens(former.auth);
        self.applier.notices.extend([Notice::StateReplaced, Notice::MembersChanged]);
        self.background.store_replaced(now_ms);
        // The snapshot may contain pending proposals. Retrying them could apply them twice.
        self.requests.proposals.forget_attempt_terms();
        // The window of recent checksums must be consecutive, and the snapshot has skipped entries.
        self.integrity.checksums = crate::node::integrity::checksum::Checksums::new(&self.applier);
        self.restart_backup();
        self.audit_gap("snapshot from the leader");
        self.forget_removed_members();
        // The new store is in place, so the log may now refer to it.
        for persist in deferred {
            self.write_persist(persist);
        }
    }

    /// Asks the sender of a snapshot to begin sending chunks, and tells it the largest flow-control window that this
    /// member accepts. A sender with version 1 of the peer protocol is not told the window.
    fn request_chunks(&mut self) {
        let Some(incoming) = &self.snapshots.incoming else { return };
        let (from, transfer) = (incoming.from, incoming.number);
        let bytes = SNAPSHOT_WINDOW_BYTES_MAX as u64;
        self.send_snapshot_message(from, SnapshotMessage::Window { transfer, bytes });
        self.send_acknowledgement();
    }

    fn send_acknowledgement(&mut self) {
        let Some(incoming) = &self.snapshots.incoming else { return };
        let (from, transfer, offset) = (incoming.from, incoming.number, incoming.acknowledged);
        self.send_snapshot_message(from, SnapshotMessage::Received { transfer, offset });
    }

    fn send_snapshot_message(&mut self, to: NodeId, message: SnapshotMessage) {
        self.messages.push((to, PeerMessage::Snapshot(message)));
    }
}

/// Opens a received store, and checks that this member can run on it.
fn open_member(
    store: Store,
    member_id: u64,
    options: apply::Options,
    now_ms: u64,
) -> Result<Applier, OpenError> {
    let (cluster, _) =
        apply::identity(&store)?.expect("`adopt` or the import has written the identity");
    let applier = Applier::open(store, cluster, member_id, options, now_ms)?;
    // Only the checks matter here: the cluster level is supported, and the members match Raft's configuration.
    members::configuration(&applier)?;
    Ok(applier)
}

/// Whether the receiver of a snapshot can accept more chunks. It can while the new store has at most twice
/// `dirty_bytes` bytes of dirty pages. As a side effect, begins a checkpoint of that store when more than `dirty_bytes`
/// bytes are dirty.
fn has_capacity(store: &mut Store, dirty_bytes: u64) -> bool {
    if store.dirty_bytes() > dirty_bytes && !store.checkpoint_running() {
        // Mark 0 says that the store is incomplete. Only the final commit carries the snapshot's index.
        store.commit(0);
        store.begin_checkpoint();
    }
    store.dirty_bytes() <= 2 * dirty_bytes
}
