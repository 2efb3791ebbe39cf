//! Converts between etcd's and ringd's Raft messages.
//!
//! Differences in etcd's protocol, and how they are handled:
//!
//! - Proposals and ReadIndex requests have no term. They get term 0, which the node replaces with its own term.
//! - A proposal is never rejected: it is dropped silently.
//! - Vote messages carry no commit position.
//! - A read's context is one `u64`, which leaders up to 3.6 also put into their heartbeats. ringd sends the sum of its
//!   incarnation and its context; the node subtracts the incarnation from the response.

use bytes::Bytes;

use super::stream::Malformed;
use crate::etcd::entries;
use crate::etcd::messages::{self, RaftMessage, kind};
use crate::node::PeerMessage;
use crate::raft::{Body, Entry, LogIndex, LogPosition, Message, NodeId, Term};

/// The value of `context` with which etcd marks a vote request as part of a leadership transfer.
const TRANSFER: &[u8] = b"CampaignTransfer";

/// The value used for the `incarnation` field when a ReadIndex message from an etcd member is converted to ringd's
/// format. In ringd, that field changes with each restart of the sender. etcd's messages have no equivalent.
const ETCD_INCARNATION: u64 = 0;

/// Converts a Raft message from the etcd member `from` to ringd's peer messages, and appends them to `into`. Ignores
/// message kinds that ringd does not need.
pub fn receive(
    from: NodeId,
    to: NodeId,
    message: RaftMessage,
    into: &mut Vec<PeerMessage>,
) -> Result<(), Malformed> {
    let RaftMessage { log_term, index, commit, reject, reject_hint, context, .. } = message;
    let at = |index, term| LogPosition { index: LogIndex(index), term: Term(term) };
    // etcd's votes carry no commit position. Raft ignores index 0.
    let committed = LogPosition::default();
    let body = match message.kind {
        kind::PROPOSE => {
            for entry in &message.entries {
                let (id, entry) = entries::proposal(entry).map_err(|_| Malformed)?;
                let Entry { kind, data: entry, .. } = entry;
                into.push(PeerMessage::Propose { id, attempt: 1, term: Term(0), kind, entry });
            }
            return Ok(());
        }
        kind::APPEND => {
            let received = message.entries.iter().map(entries::receive);
            let entries = received.collect::<Result<Vec<_>, _>>().map_err(|_| Malformed)?;
            Body::Append { prev: at(index, log_term), commit: LogIndex(commit), entries }
        }
        kind::APPEND_RESPONSE if reject => {
            // A hint without a term limits only the index, so treat its term as the highest possible.
            let term = if log_term == 0 { u64::MAX } else { log_term };
            Body::AppendRejected { prev: LogIndex(index), hint: at(reject_hint, term) }
        }
        kind::APPEND_RESPONSE => Body::AppendAccepted { matched: LogIndex(index) },
        kind::VOTE => {
            let transfer = context[..] == *TRANSFER;
            Body::VoteRequest { last: at(index, log_term), committed, transfer }
        }
        kind::PRE_VOTE => Body::PreVoteRequest { last: at(index, log_term), committed },
        kind::VOTE_RESPONSE => Body::VoteResponse { granted: !reject, committed },
        kind::PRE_VOTE_RESPONSE => Body::PreVoteResponse { granted: !reject, committed },
        kind::HEARTBEAT => Body::Heartbeat { commit: LogIndex(commit), round: round_of(&context)? },
        kind::HEARTBEAT_RESPONSE => Body::HeartbeatResponse { round: round_of(&context)? },
        kind::TIMEOUT_NOW => Body::TimeoutNow,
        // A former leader forwards ReadIndex requests. Drop them: the original sender will retry.
        kind::READ_INDEX if message.from != from.0 => return Ok(()),
        kind::READ_INDEX => Body::ReadIndex {
            incarnation: ETCD_INCARNATION,
            context: read_context_of(&message.entries)?,
        },
        kind::READ_INDEX_RESPONSE => Body::ReadIndexResponse {
            incarnation: ETCD_INCARNATION,
            context: read_context_of(&message.entries)?,
            index: LogIndex(index),
        },
        _ => return Ok(()),
    };
    into.push(PeerMessage::Raft(Message { from, to, term: Term(message.term), body }));
    Ok(())
}

/// Decodes the `context` bytes of an etcd heartbeat as a sequence number. The leader uses that number to match
/// heartbeat responses to the linearizable reads that they confirm. The context is empty while no read is pending, and
/// then decodes as 0.
fn round_of(context: &[u8]) -> Result<u64, Malformed> {
    match context {
        [] => Ok(0),
        // Little-endian, like the counter of etcd 3.7. Other contexts are opaque, and are echoed byte for byte.
        _ => context.try_into().map(u64::from_le_bytes).map_err(|_| Malformed),
    }
}

fn context_of(round: u64) -> Bytes {
    if round == 0 { Bytes::new() } else { Bytes::copy_from_slice(&round.to_le_bytes()) }
}

fn read_context_of(entries: &[messages::Entry]) -> Result<u64, Malformed> {
    let [read_request] = entries else { return Err(Malformed) };
    round_of(read_request.data.as_deref().unwrap_or_default())
}

fn read_request(incarnation: u64, context: u64) -> Vec<messages::Entry> {
    // etcd up to 3.6 copies this context into its heartbeats, where `round_of` accepts only eight bytes.
    let data = Some(context_of(incarnation.wrapping_add(context)));
    vec![messages::Entry { data, ..Default::default() }]
}

/// Converts a ringd peer message to etcd's Raft message, for an etcd member whose (major, minor) version is `release`.
/// Returns `None` if etcd has no equivalent message.
pub fn send(
    from: NodeId,
    to: NodeId,
    release: (u16, u16),
    message: &PeerMessage,
) -> Option<RaftMessage> {
    let give_back = |entry: &Entry| entries::give_back_to(release, entry);
    let empty = RaftMessage { from: from.0, to: to.0, ..RaftMessage::default() };
    let Message { term, body, .. } = match message {
        PeerMessage::Raft(message) => message,
        PeerMessage::Propose { kind, entry, .. } => {
            let (term, index) = (Term(0), LogIndex(0));
            let entry = Entry { term, index, kind: *kind, data: entry.clone() };
            let entries = vec![give_back(&entry).ok()?];
            return Some(RaftMessage { kind: kind::PROPOSE, entries, ..empty });
        }
        _ => return None,
    };
    let empty = RaftMessage { term: term.0, ..empty };
    let at = |kind, position: LogPosition| RaftMessage {
        kind,
        index: position.index.0,
        log_term: position.term.0,
        ..empty.clone()
    };
    Some(match body {
        Body::PreVoteRequest { last, .. } => at(kind::PRE_VOTE, *last),
        Body::VoteRequest { last, transfer, .. } => {
            let context = if *transfer { Bytes::from_static(TRANSFER) } else { Bytes::new() };
            RaftMessage { context, ..at(kind::VOTE, *last) }
        }
        Body::PreVoteResponse { granted, .. } => {
            RaftMessage { kind: kind::PRE_VOTE_RESPONSE, reject: !granted, ..empty }
        }
        Body::VoteResponse { granted, .. } => {
            RaftMessage { kind: kind::VOTE_RESPONSE, reject: !granted, ..empty }
        }
        Body::Append { prev, commit, entries } => {
            let given = entries.iter().map(give_back).collect::<Result<Vec<_>, _>>();
            RaftMessage { entries: given.ok()?, commit: commit.0, ..at(kind::APPEND, *prev) }
        }
        Body::AppendAccepted { matched } => {
            RaftMessage { kind: kind::APPEND_RESPONSE, index: matched.0, ..empty }
        }
        Body::AppendRejected { prev, hint } => RaftMessage {
            kind: kind::APPEND_RESPONSE,
            index: prev.0,
            reject: true,
            reject_hint: hint.index.0,
            log_term: hint.term.0,
            ..empty
        },
        Body::Heartbeat { commit, round } => RaftMessage {
            kind: kind::HEARTBEAT,
            commit: commit.0,
            context: context_of(*round),
            ..empty
        },
        Body::HeartbeatResponse { round } => {
            RaftMessage { kind: kind::HEARTBEAT_RESPONSE, context: context_of(*round), ..empty }
        }
        Body::TimeoutNow => RaftMessage { kind: kind::TIMEOUT_NOW, ..empty },
        Body::ReadIndex { incarnation, context } => RaftMessage {
            kind: kind::READ_INDEX,
            // etcd's followers forward this request without a term.
            term: 0,
            entries: read_request(*incarnation, *context),
            ..empty
        },
        Body::ReadIndexResponse { incarnation, context, index } => RaftMessage {
            kind: kind::READ_INDEX_RESPONSE,
            index: index.0,
            entries: read_request(*incarnation, *context),
            ..empty
        },
        // Snapshots are sent in a separate HTTP request.
        Body::Snapshot { .. } => return None,
    })
}
