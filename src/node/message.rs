//! The messages between members. All are one-way: a response is a separate message. Any message may be lost,
//! duplicated, reordered or delayed, so a sender that needs a response retries or gives up.

use bytes::Bytes;

use super::{Checksum, Claim, History};
use crate::membership::Cluster;
use crate::raft::{self, EntryKind, SnapshotMeta};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    Raft(raft::Message),
    /// A proposal that a follower forwards to the leader. There is no response on success: the follower learns the
    /// outcome when it applies the entry with this `id`. Only the leader of `term` may accept the proposal, and only
    /// once. So a delayed or duplicated message is harmless, even after the follower has retried with another leader.
    Propose {
        id: u64,
        attempt: u64,
        term: raft::Term,
        kind: EntryKind,
        entry: Bytes,
    },
    /// Response to `Propose`: the forwarded proposal `id` was refused, and is not appended to the log. The refusal is
    /// final for the try numbered `attempt`, but the follower may try again. With `id` and `attempt` 0, it only says that the
    /// leader throttles writes.
    Refused {
        id: u64,
        attempt: u64,
        refusal: Refusal,
    },
    /// A lease keep-alive that a follower forwards to the leader.
    LeaseRenew {
        context: u64,
        lease: i64,
    },
    /// Response to `LeaseRenew`. `ttl_s` is the new TTL, or 0 if the lease does not exist.
    LeaseRenewed {
        context: u64,
        lease: i64,
        ttl_s: i64,
    },
    /// Asks the leader for the remaining TTL of a lease. Only the leader's clock counts.
    LeaseTimeToLive {
        context: u64,
        lease: i64,
    },
    /// Response to `LeaseTimeToLive`. `granted_s` and `remaining_s` are -1 if the lease does not exist.
    LeaseTimeToLiveIs {
        context: u64,
        lease: i64,
        granted_s: i64,
        remaining_s: i64,
    },
    Snapshot(SnapshotMessage),
    /// Requests the hash of the key-value history up to `revision`.
    HashKv {
        context: u64,
        revision: i64,
    },
    /// Response to `HashKv`. Two hashes are comparable only if they have the same `compact_revision`.
    HashKvIs {
        context: u64,
        revision: i64,
        compact_revision: i64,
        hash: u32,
        /// The sender's current auth revision.
        auth_revision: u64,
        /// A hash of the sender's users and roles. Two such hashes are comparable only at the same `auth_revision`.
        users_hash: u32,
    },
    /// The receiver has been permanently removed from the cluster.
    Gone,
    /// Announces the highest cluster feature level (the version of the rules for applying entries) that the sender
    /// supports.
    Supports {
        level: u16,
    },
    /// Asks an etcd leader to promote a learner, on behalf of the client whose auth token is `token`. A plain `Propose`
    /// would not do: only the leader knows whether the learner has caught up, and an etcd leader appends proposals
    /// without checking them. The leader may respond with `Refused`.
    Promote {
        id: u64,
        attempt: u64,
        member: u64,
        token: String,
    },
    /// The sender runs etcd. The local transport generates this message; it is never sent over the network.
    IsEtcd {
        /// The (major, minor) version of the sender's etcd release.
        release: (u16, u16),
    },
    /// Tells which permission and quota checks the sender skips when it applies a request, because it runs an older
    /// etcd release. The value is a bit set (`Omitted`); log entries carry the same bits in protobuf field 2003. If the
    /// sender skips any checks, this message follows `IsEtcd`.
    EtcdOmits(u8),
    /// Announces which incarnation (bootstrap or restore) of the cluster the sender's data belongs to. It applies to
    /// all later messages on the connection. The peer transport sends and stores it; the node ignores it.
    History(Claim),
    /// Asks a follower for its checksum of the effects of the applied entries after index `from`, up to index `to`.
    Checksum {
        from: u64,
        to: u64,
    },
    /// Response to `Checksum`: the sender's checksum of its applied entries, for as much of the requested index range
    /// as the sender still remembers.
    ChecksumIs {
        checksum: Checksum,
        history: History,
    },
    /// `member` must be replaced. The leader tells a member so whose data differs, and a member asks the leader for it.
    Damaged {
        member: u64,
    },
}

/// Why a proposal was not appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    NotLeader,
    /// Retry later: for example, a leadership transfer or a membership change is in progress.
    Later,
    TooManyRequests,
    /// The proposal is malformed, so a retry cannot succeed.
    Invalid,
    /// The membership change could cost the cluster its quorum, because too few members are connected.
    Unhealthy,
    /// The membership change could cost the cluster its quorum, because some members have never been started.
    NotEnoughStarted,
    /// The learner to be promoted is too far behind.
    LearnerNotReady,
    /// From an etcd leader: the member to be promoted does not exist.
    NoMember,
    /// From an etcd leader: the member to be promoted is not a learner.
    NoLearner,
}

/// The messages of a snapshot transfer. The snapshot is sent in chunks, and chunks that stay unacknowledged for a while
/// are resent. `transfer` identifies the transfer among those of one sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotMessage {
    /// Announces a snapshot of `length` bytes, described by `meta`. `term` is the sender's term, or 0 if the
    /// receiver has asked for the snapshot in its status.
    Offer {
        transfer: u64,
        term: raft::Term,
        meta: SnapshotMeta,
        length: u64,
    },
    Piece {
        transfer: u64,
        offset: u64,
        data: Bytes,
    },
    /// Acknowledges all snapshot bytes before `offset`, which lets the sender send one flow-control window beyond it.
    /// While the receiver waits for its disk, it repeats this message as a keep-alive.
    Received {
        transfer: u64,
        offset: u64,
    },
    /// The whole snapshot has arrived and will be installed.
    Complete {
        transfer: u64,
    },
    /// Aborts the snapshot transfer. Either the receiver does not know the transfer or has discarded it, or the sender
    /// cannot continue.
    Over {
        transfer: u64,
    },
    /// Announces a snapshot for an etcd member, which is sent as a bbolt database file of `length` bytes. `cluster` and
    /// `version` are included because etcd up to 3.6 needs the members and the cluster version outside of that file.
    OfferDatabase {
        transfer: u64,
        term: raft::Term,
        meta: SnapshotMeta,
        length: u64,
        cluster: Cluster,
        version: String,
    },
    /// Reports that a snapshot from an etcd member has arrived completely, and is saved in a file. `cluster` provides
    /// the member list if that file has none.
    Database {
        transfer: u64,
        meta: SnapshotMeta,
        cluster: Cluster,
    },
    /// Sent by the receiver of a snapshot to set the flow-control window: how many unacknowledged bytes may be in
    /// flight. Without this message, the window is `SNAPSHOT_WINDOW_BYTES`.
    Window {
        transfer: u64,
        bytes: u64,
    },
}

/// The priority of a message. It decides what a congested peer connection sends first, and what it may drop first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Elections, heartbeats and read index requests: small messages that never wait behind entries or snapshot chunks.
    Urgent,
    /// The middle priority, for messages that carry log entries or forwarded proposals.
    Data,
    /// The lowest priority, for the chunks of a snapshot.
    Bulk,
}

impl PeerMessage {
    pub fn class(&self) -> Class {
        match self {
            PeerMessage::Raft(message) => match message.body {
                // Appends are the only large Raft messages. Heartbeats and votes must not wait behind them.
                raft::Body::Append { .. } => Class::Data,
                _ => Class::Urgent,
            },
            PeerMessage::Propose { .. } => Class::Data,
            PeerMessage::Snapshot(SnapshotMessage::Piece { .. }) => Class::Bulk,
            PeerMessage::Refused { .. }
            | PeerMessage::LeaseRenew { .. }
            | PeerMessage::LeaseRenewed { .. }
            | PeerMessage::LeaseTimeToLive { .. }
            | PeerMessage::LeaseTimeToLiveIs { .. }
            | PeerMessage::HashKv { .. }
            | PeerMessage::HashKvIs { .. }
            | PeerMessage::History(_)
            | PeerMessage::Checksum { .. }
            | PeerMessage::ChecksumIs { .. }
            | PeerMessage::Damaged { .. }
            | PeerMessage::Gone
            | PeerMessage::Supports { .. }
            | PeerMessage::IsEtcd { .. }
            | PeerMessage::EtcdOmits(_)
            | PeerMessage::Promote { .. }
            | PeerMessage::Snapshot(_) => Class::Urgent,
        }
    }
}
