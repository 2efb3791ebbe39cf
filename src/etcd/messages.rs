//! The messages of `walpb`, `raftpb`, `snappb`, and `etcdserverpb.Request` of the v2 API, with the fields that ringd
//! needs. `required` fields are written even if they are 0, as etcd does.

use bytes::Bytes;
use prost::Message;

pub use super::compat::messages::*;

#[derive(Clone, PartialEq, Message)]
pub struct Record {
    #[prost(int64, required, tag = "1")]
    pub kind: i64,
    #[prost(uint32, required, tag = "2")]
    pub crc: u32,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub data: Option<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Metadata {
    #[prost(uint64, required, tag = "1")]
    pub member_id: u64,
    #[prost(uint64, required, tag = "2")]
    pub cluster_id: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(int32, required, tag = "1")]
    pub kind: i32,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    #[prost(uint64, required, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub data: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct HardState {
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    #[prost(uint64, required, tag = "2")]
    pub vote: u64,
    #[prost(uint64, required, tag = "3")]
    pub commit: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
    #[prost(bool, required, tag = "5")]
    pub auto_leave: bool,
}

/// A WAL record that marks the last entry included in a snapshot (`walpb.Snapshot`).
#[derive(Clone, PartialEq, Message)]
pub struct Position {
    #[prost(uint64, required, tag = "1")]
    pub index: u64,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    #[prost(message, optional, tag = "3")]
    pub conf_state: Option<ConfState>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ConfChange {
    #[prost(uint64, required, tag = "1")]
    pub id: u64,
    #[prost(int32, required, tag = "2")]
    pub kind: i32,
    #[prost(uint64, required, tag = "3")]
    pub node_id: u64,
    #[prost(bytes = "vec", optional, tag = "4")]
    pub context: Option<Vec<u8>>,
}

/// The outer protobuf message of etcd's `.snap` file: a checksum and the encoded snapshot.
#[derive(Clone, PartialEq, Message)]
pub struct SnapFile {
    #[prost(uint32, required, tag = "1")]
    pub crc: u32,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub data: Option<Vec<u8>>,
}

/// The Raft snapshot inside etcd's `.snap` file (`raftpb.Snapshot`): its data and its metadata.
#[derive(Clone, PartialEq, Message)]
pub struct Snapshot {
    #[prost(bytes = "vec", optional, tag = "1")]
    pub data: Option<Vec<u8>>,
    #[prost(message, required, tag = "2")]
    pub metadata: SnapshotMetadata,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    pub conf_state: ConfState,
    #[prost(uint64, required, tag = "2")]
    pub index: u64,
    #[prost(uint64, required, tag = "3")]
    pub term: u64,
}

/// The values of [`RaftMessage::kind`] that members send to each other.
pub mod kind {
    pub const PROPOSE: i32 = 2;
    pub const APPEND: i32 = 3;
    pub const APPEND_RESPONSE: i32 = 4;
    pub const VOTE: i32 = 5;
    pub const VOTE_RESPONSE: i32 = 6;
    pub const SNAPSHOT: i32 = 7;
    pub const HEARTBEAT: i32 = 8;
    pub const HEARTBEAT_RESPONSE: i32 = 9;
    pub const TIMEOUT_NOW: i32 = 14;
    pub const READ_INDEX: i32 = 15;
    pub const READ_INDEX_RESPONSE: i32 = 16;
    pub const PRE_VOTE: i32 = 17;
    pub const PRE_VOTE_RESPONSE: i32 = 18;
}

/// etcd's `raftpb.Message`. Encoding omits fields whose value is zero, as etcd 3.7 does; earlier etcd versions write
/// them.
#[derive(Clone, PartialEq, Message)]
pub struct RaftMessage {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(uint64, tag = "3")]
    pub from: u64,
    #[prost(uint64, tag = "4")]
    pub term: u64,
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    #[prost(uint64, tag = "6")]
    pub index: u64,
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<Entry>,
    #[prost(uint64, tag = "8")]
    pub commit: u64,
    #[prost(message, optional, tag = "9")]
    pub snapshot: Option<Snapshot>,
    #[prost(bool, tag = "10")]
    pub reject: bool,
    #[prost(uint64, tag = "11")]
    pub reject_hint: u64,
    #[prost(bytes = "bytes", tag = "12")]
    pub context: Bytes,
}

/// A lease request between members: `LeaseKeepAliveRequest` or `LeaseTimeToLiveRequest`.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct LeaseRequest {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(bool, tag = "2")]
    pub keys: bool,
}

/// A lease response between members: `LeaseKeepAliveResponse` or `LeaseTimeToLiveResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseState {
    /// The response header. An etcd member panics if it is missing.
    #[prost(bytes = "bytes", required, tag = "1")]
    pub header: Bytes,
    #[prost(int64, tag = "2")]
    pub id: i64,
    #[prost(int64, tag = "3")]
    pub ttl: i64,
    #[prost(int64, tag = "4")]
    pub granted: i64,
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub keys: Vec<Vec<u8>>,
}

/// The outer protobuf message in which etcd members send each other a lease TimeToLive request or its response.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseInternal {
    #[prost(bytes = "bytes", required, tag = "1")]
    pub inner: Bytes,
}

/// A request of etcd's old v2 API. etcd up to 3.5 uses these requests to publish member names and the cluster version.
/// In a log entry it is field 2 of `InternalRaftRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct OldRequest {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The method of the v2 request, such as `PUT`, or else a whole encoded v2 request.
    ///
    /// A log entry holds a v2 request either directly, or wrapped in an `InternalRaftRequest`, under the same field
    /// number as this field. Nothing marks which form it is. So the caller decodes both forms as this struct, and
    /// checks whether this field is a method name. The type is bytes because a wrapped request need not be valid UTF-8.
    #[prost(bytes = "vec", tag = "2")]
    pub method: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub value: Vec<u8>,
}
