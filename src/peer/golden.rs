//! Golden-file tests of the peer protocol. `golden/VERSION.txt` has one line for each message kind and form.
//!
//! The file of a released version never changes: any change to the wire format needs a new version. `UPDATE=1` rewrites
//! the file of the newest version, which may change until it is released.

use super::frame::Frames;
use super::hello::{self, Hello, Query, Refusal, Roster, VERSION, VERSION_MIN};
use super::{PeerError, codec};
use crate::membership::{Cluster, Member};
use crate::node::{
    Checksum, Claim, Class, ExtraMessage, History, PeerMessage, Refusal as Refused, RemoteUser,
    SnapshotMessage,
};
use crate::raft::{
    Body, Configuration, Entry, EntryKind, LogIndex, LogPosition, Message, NodeId, SnapshotMeta,
    Term,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub const FROM: NodeId = NodeId(0x0102_0304_0506_0708);
pub const TO: NodeId = NodeId(0x1112_1314_1516_1718);

/// The name of a snapshot chunk that compresses. Before version 3 it is an ordinary chunk, and has no line of its own.
const COMPRESSED_PIECE: &str = "snapshot-compressed-piece";

fn position(index: u64, term: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(term) }
}

fn meta() -> SnapshotMeta {
    let configuration = Configuration::of_voters([FROM, TO, NodeId(3)]);
    SnapshotMeta { position: position(0x2122, 0x23), configuration }
}

fn raft() -> Vec<(&'static str, Body)> {
    let entry = |index: u64, kind, data: &'static [u8]| Entry {
        term: Term(0x31),
        index: LogIndex(index),
        kind,
        data: Bytes::from_static(data),
    };
    let (last, committed) = (position(0x4142, 0x43), position(0x5152, 0x53));
    let entries =
        vec![entry(0x4143, EntryKind::Normal, b"first"), entry(0x4144, EntryKind::ConfChange, b"")];
    vec![
        ("raft-pre-vote-request", Body::PreVoteRequest { last, committed }),
        ("raft-pre-vote-response", Body::PreVoteResponse { granted: true, committed }),
        ("raft-vote-request", Body::VoteRequest { last, committed, transfer: true }),
        ("raft-vote-response", Body::VoteResponse { granted: false, committed }),
        ("raft-append", Body::Append { prev: last, commit: LogIndex(0x61), entries }),
        ("raft-append-accepted", Body::AppendAccepted { matched: LogIndex(0x62) }),
        ("raft-append-rejected", Body::AppendRejected { prev: LogIndex(0x63), hint: last }),
        ("raft-heartbeat", Body::Heartbeat { commit: LogIndex(0x64), round: 0x65 }),
        ("raft-heartbeat-response", Body::HeartbeatResponse { round: 0x66 }),
        ("raft-snapshot", Body::Snapshot { snapshot: meta() }),
        ("raft-timeout-now", Body::TimeoutNow),
        ("raft-read-index", Body::ReadIndex { incarnation: 0x67, context: 0x68 }),
        (
            "raft-read-index-response",
            Body::ReadIndexResponse { incarnation: 0x69, context: 0x6a, index: LogIndex(0x6b) },
        ),
    ]
}

/// Returns named sample messages that cover every kind of peer message and every kind of Raft message.
pub fn messages() -> Vec<(&'static str, PeerMessage)> {
    let refused = |refusal| PeerMessage::Refused { id: 0x71, attempt: 0x72, refusal };
    let raft = raft().into_iter().map(|(name, body)| {
        (name, PeerMessage::Raft(Message { from: FROM, to: TO, term: Term(0x73), body }))
    });
    let (context, lease) = (0x74, -0x75);
    let (transfer, offset) = (0x76, 0x77);
    let data = Bytes::from_static(b"some data");
    let snapshots = [
        (
            "snapshot-offer",
            SnapshotMessage::Offer { transfer, term: Term(0x78), meta: meta(), length: 0x79 },
        ),
        ("snapshot-piece", SnapshotMessage::Piece { transfer, offset, data: data.clone() }),
        (COMPRESSED_PIECE, SnapshotMessage::Piece { transfer, offset, data: vec![7; 100].into() }),
        ("snapshot-received", SnapshotMessage::Received { transfer, offset }),
        ("snapshot-complete", SnapshotMessage::Complete { transfer }),
        ("snapshot-over", SnapshotMessage::Over { transfer }),
        ("snapshot-window", SnapshotMessage::Window { transfer, bytes: 0x8a }),
    ];
    let claim = |history, knows_receiver, has_lost_data| {
        PeerMessage::History(Claim { history, knows_receiver, has_lost_data })
    };
    let bound = History::Bound { origin: 0x8b, id: 0x8c };
    let checksum =
        Checksum { from: 0x8d, to: 0x8e, sum: 0x8f90, revision: 0x9192, base: 0x93, total: 0x9495 };
    let name = || "u".to_owned();
    let renew = |user| ExtraMessage::Renew { context, lease, user }.wrap();
    let others = [
        (
            "propose",
            PeerMessage::Propose {
                id: 0x71,
                attempt: 0x72,
                term: Term(0x73),
                kind: EntryKind::Normal,
                entry: data,
            },
        ),
        ("refused-not-leader", refused(Refused::NotLeader)),
        ("refused-too-many-requests", refused(Refused::TooManyRequests)),
        ("refused-later", refused(Refused::Later)),
        ("refused-invalid", refused(Refused::Invalid)),
        ("refused-unhealthy", refused(Refused::Unhealthy)),
        ("refused-not-enough-started", refused(Refused::NotEnoughStarted)),
        ("refused-learner-not-ready", refused(Refused::LearnerNotReady)),
        ("lease-renew", PeerMessage::LeaseRenew { context, lease }),
        ("lease-renewed", PeerMessage::LeaseRenewed { context, lease, ttl_s: 0x7a }),
        ("lease-time-to-live", PeerMessage::LeaseTimeToLive { context, lease }),
        (
            "lease-time-to-live-is",
            PeerMessage::LeaseTimeToLiveIs { context, lease, granted_s: 0x7b, remaining_s: 0x7c },
        ),
        ("hash-kv", PeerMessage::HashKv { context, revision: 0x7d }),
        (
            "hash-kv-is",
            PeerMessage::HashKvIs {
                context,
                revision: 0x7d,
                compact_revision: 0x7e,
                hash: 0x7f80_8182,
                auth_revision: 0x83,
                users_hash: 0x8485_8687,
            },
        ),
        ("gone", PeerMessage::Gone),
        ("supports", PeerMessage::Supports { level: 0x8889 }),
        ("history-unknown", claim(History::Unknown, false, false)),
        ("history-founding", claim(History::Founding { origin: 0x8b, candidate: 0 }, false, true)),
        ("history-bound", claim(bound, true, false)),
        ("checksum", PeerMessage::Checksum { from: 0x8d, to: 0x8e }),
        ("damaged", PeerMessage::Damaged { member: 0x2a }),
        ("checksum-is", PeerMessage::ChecksumIs { checksum, history: bound }),
        ("renew-anonymous", renew(RemoteUser::Anonymous)),
        ("renew-certificate", renew(RemoteUser::Certificate { name: name() })),
        ("renew-token", renew(RemoteUser::Token { name: name(), password_checksum: 9 })),
        ("renew-jwt", renew(RemoteUser::Jwt { name: name(), revision: 9 })),
        ("denied", ExtraMessage::Denied { context, error: "no".to_owned() }.wrap()),
        ("poll", ExtraMessage::Poll { context }.wrap()),
        ("applied", ExtraMessage::Applied { context, index: 9 }.wrap()),
        ("watched", ExtraMessage::Watched { prefixes: vec![1, 2] }.wrap()),
        ("read", ExtraMessage::Read { prefix: 1, revision: 9 }.wrap()),
    ];
    let snapshots = snapshots.map(|(name, message)| (name, PeerMessage::Snapshot(message)));
    raft.chain(others).chain(snapshots).collect()
}

pub fn cluster() -> Cluster {
    let member = |id: NodeId, name: &str| Member {
        id: id.0,
        peer_urls: vec![format!("http://{name}:2380")],
        name: name.to_owned(),
        client_urls: vec![format!("http://{name}:2379")],
        ..Member::default()
    };
    Cluster::restore(0x77, [member(FROM, "a"), member(TO, "b")])
}

fn handshakes(version: u16) -> Vec<(&'static str, Vec<u8>)> {
    let made = |put: &dyn Fn(&mut Vec<u8>)| {
        let mut out = Vec::new();
        put(&mut out);
        out
    };
    let hello = |lane| Hello { version, cluster: 0x77, from: FROM, to: TO, lane };
    let cluster = cluster();
    let told = super::etcd::LocalState::default();
    let roster = Roster { own: TO, cluster: &cluster, is_removal_settled: true, minimum: 1, told };
    let refused = |refusal| made(&|out| hello::put_refused(version, refusal, out));
    vec![
        ("hello-urgent", made(&|out| hello(Class::Urgent).encode(out))),
        ("hello-data", made(&|out| hello(Class::Data).encode(out))),
        ("hello-bulk", made(&|out| hello(Class::Bulk).encode(out))),
        ("welcome", made(&|out| hello::put_welcome(version, out))),
        ("refused-version", refused(Refusal::Version(version))),
        ("refused-cluster", refused(Refusal::Cluster(0x77))),
        ("refused-member", refused(Refusal::Member(TO))),
        ("refused-removed", refused(Refusal::Removed)),
        ("ping", made(&|out| hello::put_u64_frame(hello::PING, 0x91, out))),
        ("pong", made(&|out| hello::put_u64_frame(hello::PONG, 0x91, out))),
        ("query", Query::of_version(version).1),
        ("members", made(&|out| hello::Listing::encode(version, roster, out))),
    ]
}

fn file(version: u16) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/peer/golden");
    folder.join(format!("{version}.txt"))
}

/// Reads the golden file of a protocol version as a map from message name to bytes.
pub fn golden(version: u16) -> BTreeMap<String, Vec<u8>> {
    let text = std::fs::read_to_string(file(version)).expect("each version has a file");
    let byte = |hex: &[u8]| {
        let hex = std::str::from_utf8(hex).expect("a line is ASCII");
        u8::from_str_radix(hex, 16).expect("bytes are in hexadecimal")
    };
    let line = |line: &str| {
        let (name, hex) = line.split_once(' ').expect("a name and bytes");
        (name.to_owned(), hex.as_bytes().chunks(2).map(byte).collect())
    };
    text.lines().map(line).collect()
}

fn made(version: u16) -> Vec<(&'static str, Vec<u8>)> {
    let messages =
        messages().into_iter().filter(|(name, _)| *name != COMPRESSED_PIECE || version >= 3);
    let messages = messages.map(|(name, message)| {
        let mut bytes = Vec::new();
        codec::encode(&message, version, &mut bytes);
        (name, bytes)
    });
    // Messages that the version does not support encode to nothing.
    handshakes(version).into_iter().chain(messages).filter(|(_, bytes)| !bytes.is_empty()).collect()
}

#[test]
fn encoding_matches_golden_file_of_each_version() {
    if std::env::var_os("UPDATE").is_some() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let lines =
            made(VERSION).into_iter().map(|(name, bytes)| format!("{name} {}\n", hex(&bytes)));
        std::fs::write(file(VERSION), lines.collect::<String>()).expect("the file can be written");
    }
    for version in VERSION_MIN..=VERSION {
        let mut golden = golden(version);
        for (name, bytes) in made(version) {
            let expected = golden.remove(name);
            assert_eq!(
                expected,
                Some(bytes),
                "{name} of version {version}: it needs a new version"
            );
        }
        assert!(golden.is_empty(), "version {version} has lost {:?}", golden.keys());
    }
}

#[test]
fn golden_files_cover_every_message_kind() {
    let kind = |bytes: &Vec<u8>| bytes.get(4).copied();
    for version in VERSION_MIN..=VERSION {
        let golden = golden(version);
        for of_messages in (hello::MEMBERS + 1..=u8::MAX).filter(|kind| codec::has(version, *kind))
        {
            let line = golden.values().find(|bytes| kind(bytes) == Some(of_messages));
            assert!(line.is_some(), "kind {of_messages} of version {version}");
        }
    }
}

#[test]
fn golden_messages_of_every_version_decode() {
    for version in VERSION_MIN..=VERSION {
        let golden = golden(version);
        for (name, message) in messages() {
            let Some(bytes) = golden.get(name) else {
                assert!(version < VERSION, "{name} is in the newest version");
                continue;
            };
            let mut frames = Frames::of_dialled();
            frames.feed(bytes.clone().into());
            let frame = frames.next().unwrap().expect("the line is a frame");
            assert_eq!(codec::decode(FROM, TO, version, frame), Ok(message), "{name}");
        }
    }
}

#[test]
fn protocol_version_1_rejects_message_kinds_added_in_later_versions() {
    for (name, bytes) in golden(VERSION) {
        let mut frames = Frames::of_dialled();
        frames.feed(bytes.into());
        if !golden(1).contains_key(&name) {
            let frame = frames.next().unwrap().expect("the line is a frame");
            let kind = frame.kind;
            assert_eq!(codec::decode(FROM, TO, 1, frame), Err(PeerError::Malformed { kind }));
        }
    }
}

#[test]
fn compressed_snapshot_chunk_with_a_wrong_length_is_rejected() {
    let mut frames = Frames::of_dialled();
    frames.feed(golden(VERSION)[COMPRESSED_PIECE].clone().into());
    let sound = frames.next().unwrap().expect("the line is a frame");
    for len in [0, 99, 101, (1 << 20) + 1, u32::MAX] {
        let body = [&sound.body[..16], &len.to_le_bytes(), &sound.body[20..]].concat().into();
        let decoded = codec::decode(FROM, TO, VERSION, super::frame::Frame { body, ..sound });
        assert_eq!(decoded, Err(PeerError::Malformed { kind: 36 }), "{len}");
    }
}
