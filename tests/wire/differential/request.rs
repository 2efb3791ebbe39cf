//! Typed requests and responses of the differential test, and the rules for comparing two responses.

use bytes::Bytes;
use prost::Message;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::health::{HealthCheckRequest, HealthCheckResponse};
use ringd::proto::health::{HealthListRequest, HealthListResponse};
use ringd::proto::{v3electionpb as election, v3lockpb as lock};

use super::ties;
use crate::client::{Client, Fields, Reply, Stream, frame};

/// Defines `Request` and `Content` from one line per RPC: variant name, path, request type and response type.
macro_rules! methods {
    ($($name:ident $path:literal $request:ty, $response:ty;)*) => {
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request { $($name($request),)* }

        #[derive(Clone, Debug, PartialEq)]
        pub enum Content { $($name($response),)* }

        impl Request {
            /// Returns the gRPC path, `/package.Service/Method`.
            pub fn path(&self) -> &'static str {
                match self { $(Request::$name(_) => concat!("/", $path),)* }
            }

            pub fn encode(&self) -> Vec<u8> {
                match self { $(Request::$name(message) => message.encode_to_vec(),)* }
            }

            pub async fn send(&self, client: &Client) -> Reply {
                match self { $(Request::$name(message) => client.call(self.path(), message).await,)* }
            }

            /// Sends this request with the given headers, and returns the open response stream.
            pub async fn open_as(&self, client: &Client, metadata: &[(&str, &str)]) -> Stream {
                let mut stream = client.open_with(self.path(), metadata).await;
                match self { $(Request::$name(message) => stream.send(message),)* }
                stream.finish();
                stream
            }

            /// Sends this request with the given headers, and collects the whole response.
            pub async fn send_as(&self, client: &Client, metadata: &[(&str, &str)]) -> Reply {
                client.call_with(self.path(), metadata, frame(&self.encode())).await
            }

            fn decode(&self, bytes: Bytes) -> Result<Content, prost::DecodeError> {
                match self {
                    $(Request::$name(_) => <$response>::decode(bytes).map(Content::$name),)*
                }
            }
        }

        impl Content {
            fn encode(&self) -> Vec<u8> {
                match self { $(Content::$name(message) => message.encode_to_vec(),)* }
            }

            pub fn header_mut(&mut self) -> Option<&mut pb::ResponseHeader> {
                match self { $(Content::$name(message) => header_of!($name, message),)* }
            }
        }
    };
}

macro_rules! header_of {
    (HealthCheck, $message:ident) => {
        no_header($message)
    };
    (HealthList, $message:ident) => {
        no_header($message)
    };
    (HealthWatch, $message:ident) => {
        no_header($message)
    };
    (RangeStream, $message:ident) => {
        $message.range_response.as_mut().and_then(|part| part.header.as_mut())
    };
    ($name:ident, $message:ident) => {
        $message.header.as_mut()
    };
}

fn no_header(_: &mut impl Message) -> Option<&mut pb::ResponseHeader> {
    None
}

methods! {
    Range "etcdserverpb.KV/Range" pb::RangeRequest, pb::RangeResponse;
    RangeStream "etcdserverpb.KV/RangeStream" pb::RangeRequest, pb::RangeStreamResponse;
    Put "etcdserverpb.KV/Put" pb::PutRequest, pb::PutResponse;
    DeleteRange "etcdserverpb.KV/DeleteRange" pb::DeleteRangeRequest, pb::DeleteRangeResponse;
    Txn "etcdserverpb.KV/Txn" pb::TxnRequest, pb::TxnResponse;
    Compact "etcdserverpb.KV/Compact" pb::CompactionRequest, pb::CompactionResponse;
    LeaseGrant "etcdserverpb.Lease/LeaseGrant" pb::LeaseGrantRequest, pb::LeaseGrantResponse;
    LeaseRevoke "etcdserverpb.Lease/LeaseRevoke" pb::LeaseRevokeRequest, pb::LeaseRevokeResponse;
    LeaseTimeToLive "etcdserverpb.Lease/LeaseTimeToLive" pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse;
    LeaseLeases "etcdserverpb.Lease/LeaseLeases" pb::LeaseLeasesRequest, pb::LeaseLeasesResponse;
    Alarm "etcdserverpb.Maintenance/Alarm" pb::AlarmRequest, pb::AlarmResponse;
    HashKv "etcdserverpb.Maintenance/HashKV" pb::HashKvRequest, pb::HashKvResponse;
    Status "etcdserverpb.Maintenance/Status" pb::StatusRequest, pb::StatusResponse;
    Defragment "etcdserverpb.Maintenance/Defragment" pb::DefragmentRequest, pb::DefragmentResponse;
    MemberList "etcdserverpb.Cluster/MemberList" pb::MemberListRequest, pb::MemberListResponse;
    KeepAlive "etcdserverpb.Lease/LeaseKeepAlive" pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse;
    Authenticate "etcdserverpb.Auth/Authenticate" pb::AuthenticateRequest, pb::AuthenticateResponse;
    AuthEnable "etcdserverpb.Auth/AuthEnable" pb::AuthEnableRequest, pb::AuthEnableResponse;
    AuthStatus "etcdserverpb.Auth/AuthStatus" pb::AuthStatusRequest, pb::AuthStatusResponse;
    UserAdd "etcdserverpb.Auth/UserAdd" pb::AuthUserAddRequest, pb::AuthUserAddResponse;
    UserDelete "etcdserverpb.Auth/UserDelete" pb::AuthUserDeleteRequest, pb::AuthUserDeleteResponse;
    UserGet "etcdserverpb.Auth/UserGet" pb::AuthUserGetRequest, pb::AuthUserGetResponse;
    UserList "etcdserverpb.Auth/UserList" pb::AuthUserListRequest, pb::AuthUserListResponse;
    UserChangePassword "etcdserverpb.Auth/UserChangePassword" pb::AuthUserChangePasswordRequest, pb::AuthUserChangePasswordResponse;
    UserGrantRole "etcdserverpb.Auth/UserGrantRole" pb::AuthUserGrantRoleRequest, pb::AuthUserGrantRoleResponse;
    UserRevokeRole "etcdserverpb.Auth/UserRevokeRole" pb::AuthUserRevokeRoleRequest, pb::AuthUserRevokeRoleResponse;
    RoleAdd "etcdserverpb.Auth/RoleAdd" pb::AuthRoleAddRequest, pb::AuthRoleAddResponse;
    RoleDelete "etcdserverpb.Auth/RoleDelete" pb::AuthRoleDeleteRequest, pb::AuthRoleDeleteResponse;
    RoleGet "etcdserverpb.Auth/RoleGet" pb::AuthRoleGetRequest, pb::AuthRoleGetResponse;
    RoleList "etcdserverpb.Auth/RoleList" pb::AuthRoleListRequest, pb::AuthRoleListResponse;
    RoleGrantPermission "etcdserverpb.Auth/RoleGrantPermission" pb::AuthRoleGrantPermissionRequest, pb::AuthRoleGrantPermissionResponse;
    RoleRevokePermission "etcdserverpb.Auth/RoleRevokePermission" pb::AuthRoleRevokePermissionRequest, pb::AuthRoleRevokePermissionResponse;
    Hash "etcdserverpb.Maintenance/Hash" pb::HashRequest, pb::HashResponse;
    Snapshot "etcdserverpb.Maintenance/Snapshot" pb::SnapshotRequest, pb::SnapshotResponse;
    MoveLeader "etcdserverpb.Maintenance/MoveLeader" pb::MoveLeaderRequest, pb::MoveLeaderResponse;
    Downgrade "etcdserverpb.Maintenance/Downgrade" pb::DowngradeRequest, pb::DowngradeResponse;
    MemberAdd "etcdserverpb.Cluster/MemberAdd" pb::MemberAddRequest, pb::MemberAddResponse;
    MemberRemove "etcdserverpb.Cluster/MemberRemove" pb::MemberRemoveRequest, pb::MemberRemoveResponse;
    MemberUpdate "etcdserverpb.Cluster/MemberUpdate" pb::MemberUpdateRequest, pb::MemberUpdateResponse;
    MemberPromote "etcdserverpb.Cluster/MemberPromote" pb::MemberPromoteRequest, pb::MemberPromoteResponse;
    AuthDisable "etcdserverpb.Auth/AuthDisable" pb::AuthDisableRequest, pb::AuthDisableResponse;
    Lock "v3lockpb.Lock/Lock" lock::LockRequest, lock::LockResponse;
    Unlock "v3lockpb.Lock/Unlock" lock::UnlockRequest, lock::UnlockResponse;
    Campaign "v3electionpb.Election/Campaign" election::CampaignRequest, election::CampaignResponse;
    Proclaim "v3electionpb.Election/Proclaim" election::ProclaimRequest, election::ProclaimResponse;
    Leader "v3electionpb.Election/Leader" election::LeaderRequest, election::LeaderResponse;
    Observe "v3electionpb.Election/Observe" election::LeaderRequest, election::LeaderResponse;
    Resign "v3electionpb.Election/Resign" election::ResignRequest, election::ResignResponse;
    HealthCheck "grpc.health.v1.Health/Check" HealthCheckRequest, HealthCheckResponse;
    HealthList "grpc.health.v1.Health/List" HealthListRequest, HealthListResponse;
    HealthWatch "grpc.health.v1.Health/Watch" HealthCheckRequest, HealthCheckResponse;
}

/// A decoded response, normalized for comparison.
#[derive(Clone, Debug, PartialEq)]
pub struct Response {
    pub headers: Fields,
    pub messages: Vec<Content>,
    pub trailers: Fields,
    pub broken: Option<String>,
    /// The raw bytes of a message that has unknown fields, or is not encoded exactly as etcd would encode it.
    pub unexpected_bytes: Option<Bytes>,
}

/// Placeholder for the ID of the most recently added member, which differs between the two servers.
pub const ADDED: u64 = 7_000_000_000;

/// Placeholder for the revision of the most recently elected leader key.
pub const ELECTED: i64 = -7_000_000_000;

/// One server's actual values for the placeholders [`ADDED`] and [`ELECTED`].
#[derive(Clone, Copy, Default)]
pub struct Placeholders {
    added: u64,
    elected: i64,
}

impl Request {
    /// Returns a copy of the request with [`ADDED`] and [`ELECTED`] replaced by one server's actual values.
    pub fn to(&self, placeholders: Placeholders) -> Request {
        let mut request = self.clone();
        let member = match &mut request {
            Request::MemberRemove(request) => Some(&mut request.id),
            Request::MemberUpdate(request) => Some(&mut request.id),
            Request::MemberPromote(request) => Some(&mut request.id),
            Request::MoveLeader(request) => Some(&mut request.target_id),
            _ => None,
        };
        if let Some(id) = member.filter(|id| **id == ADDED) {
            *id = placeholders.added;
        }
        let leader = match &mut request {
            Request::Proclaim(request) => request.leader.as_mut(),
            Request::Resign(request) => request.leader.as_mut(),
            _ => None,
        };
        if let Some(leader) = leader.filter(|leader| leader.rev == ELECTED) {
            leader.rev = placeholders.elected;
        }
        request
    }
}

impl Request {
    fn is_stream(&self) -> bool {
        use Request::*;
        matches!(self, KeepAlive(_) | Observe(_) | HealthWatch(_) | Snapshot(_))
    }
}

impl Content {
    /// Records the server's values for the placeholders, and replaces the added member's ID with [`ADDED`].
    fn note(&mut self, placeholders: &mut Placeholders) {
        let members = match self {
            Content::MemberAdd(response) => {
                if let Some(member) = &mut response.member {
                    placeholders.added = std::mem::replace(&mut member.id, ADDED);
                }
                &mut response.members
            }
            Content::Campaign(response) => {
                placeholders.elected = response.leader.as_ref().map_or(0, |leader| leader.rev);
                return;
            }
            Content::MemberRemove(response) => &mut response.members,
            Content::MemberUpdate(response) => &mut response.members,
            Content::MemberPromote(response) => &mut response.members,
            Content::MemberList(response) => &mut response.members,
            _ => return,
        };
        for member in members.iter_mut().filter(|member| member.id == placeholders.added) {
            member.id = ADDED;
        }
        // Members are listed by ID, so sort again after the replacement.
        members.sort_by_key(|member| member.id);
    }
}

impl Response {
    pub fn of(request: &Request, reply: Reply, placeholders: &mut Placeholders) -> Response {
        let mut response = Response {
            headers: reply.headers,
            messages: Vec::new(),
            trailers: reply.trailers,
            broken: reply.broken,
            unexpected_bytes: None,
        };
        for bytes in reply.messages {
            match request.decode(bytes.clone()) {
                Ok(mut message) => {
                    if message.encode() != bytes {
                        response.unexpected_bytes = Some(bytes);
                    }
                    message.note(placeholders);
                    mask(&mut message);
                    response.messages.push(message);
                }
                Err(_) => response.unexpected_bytes = Some(bytes),
            }
        }
        // The number of backup chunks depends on the file size, which differs between servers.
        if matches!(request, Request::Snapshot(_)) {
            response.messages.dedup();
        }
        response
    }

    pub fn revision(&mut self) -> Option<i64> {
        Some(self.messages.last_mut()?.header_mut()?.revision)
    }

    /// Returns the gRPC status code, or -1 if there is none. An open stream that has delivered messages counts as OK.
    pub fn code(&self) -> i32 {
        let mut fields = self.trailers.iter().chain(&self.headers);
        match fields.find(|(name, _)| name == "grpc-status") {
            Some((_, code)) => code.parse().unwrap_or(-1),
            None if self.broken.is_none() && !self.messages.is_empty() => 0,
            None => -1,
        }
    }
}

/// Masks values that may differ between two servers with the same history: terms, sizes, indexes, and orders that etcd
/// leaves unspecified. A masked number only shows whether it was non-zero.
fn mask(message: &mut Content) {
    if let Some(header) = message.header_mut() {
        header.raft_term = header.raft_term.min(1);
    }
    match message {
        // etcd returns the keys in Go's random map order.
        Content::LeaseTimeToLive(lease) => lease.keys.sort(),
        // etcd lists leases by expiry. That order depends on timing if leases were granted or renewed at almost the
        // same moment, or before a restart.
        Content::LeaseLeases(list) => list.leases.sort_by_key(|lease| lease.id),
        Content::Status(status) => {
            status.db_size_in_use =
                i64::from((1..=status.db_size).contains(&status.db_size_in_use));
            status.db_size = status.db_size.min(1);
            status.raft_applied_index =
                u64::from((1..=status.raft_index).contains(&status.raft_applied_index));
            status.raft_index = status.raft_index.min(1);
            status.raft_term = status.raft_term.min(1);
            normalize_version(&mut status.storage_version);
            // Go's protobuf library emits one or two spaces, chosen at random per build.
            for error in &mut status.errors {
                *error = error.replace("  ", " ");
            }
        }
        // etcd computes this hash over its bbolt file.
        Content::Hash(hash) => hash.hash = hash.hash.min(1),
        Content::Snapshot(part) => {
            part.blob.clear();
            part.remaining_bytes = 0;
            normalize_version(&mut part.version);
        }
        _ => {}
    }
}

/// Normalizes the storage version. etcd raises it in steps, some seconds after startup and after a downgrade is
/// enabled.
fn normalize_version(storage_version: &mut String) {
    if ["", "3.5.0", "3.6.0"].contains(&storage_version.as_str()) {
        *storage_version = "3.7.0".to_owned();
    }
}

/// Tolerance for comparing remaining lease TTLs, because the two servers are not queried at the same instant.
const TTL_TOLERANCE_SECONDS: i64 = 5;

/// Compares two responses field by field, ignoring differences that etcd's API leaves unspecified.
pub fn same(request: &Request, left: &Response, right: &Response) -> bool {
    if left == right {
        return true;
    }
    if matches!(request, Request::MemberAdd(_)) && left.code() != 0 && right.code() != 0 {
        // A member ID is derived from the peer URL and the current second. Adding a URL twice fails with a duplicate ID
        // only within the same second, which may happen on one server and not on the other.
        let says = |answer: &Response, texts: &[&str]| {
            let mut fields = answer.trailers.iter().chain(&answer.headers);
            fields.any(|(_, value)| texts.contains(&&**value))
        };
        let same_id = ["etcdserver: member ID already exist"];
        let others = [
            "etcdserver: Peer URLs already exists",
            "etcdserver: too many learner members in cluster",
        ];
        if (says(left, &same_id) && says(right, &others))
            || (says(left, &others) && says(right, &same_id))
        {
            return true;
        }
    }
    let (mut left, mut right) = (left.clone(), right.clone());
    if request.is_stream() && left.messages.is_empty() && right.messages.is_empty() {
        // etcd sends the headers of a stream with its first message, while ringd sends them immediately.
        for answer in [&mut left, &mut right] {
            let mut fields = std::mem::take(&mut answer.headers);
            fields.append(&mut answer.trailers);
            fields.retain(|(name, _)| name.starts_with("grpc-"));
            answer.trailers = fields;
        }
    }
    for (left, right) in left.messages.iter_mut().zip(&mut right.messages) {
        match (request, &mut *left, &mut *right) {
            (Request::Range(range), Content::Range(left), Content::Range(right)) => {
                ties::normalize(range, left);
                ties::normalize(range, right);
            }
            (Request::RangeStream(range), Content::RangeStream(ours), _) => {
                let chunks = ours.range_response.iter_mut();
                chunks.for_each(|chunk| super::intended::drop_leases(range, chunk));
            }
            (Request::Txn(txn), Content::Txn(left), Content::Txn(right)) => {
                ties::normalize_txn(txn, left);
                ties::normalize_txn(txn, right);
            }
            // The reported version depends on how far the downgrade has progressed.
            (Request::Downgrade(asked), Content::Downgrade(left), Content::Downgrade(right))
                if asked.action == pb::downgrade_request::DowngradeAction::Cancel as i32 =>
            {
                for response in [left, right] {
                    if ["3.6", "3.7"].contains(&response.version.as_str()) {
                        response.version.clear();
                    }
                }
            }
            _ => {}
        }
        if let (Content::LeaseTimeToLive(left), Content::LeaseTimeToLive(right)) = (left, right)
            && (left.ttl - right.ttl).abs() <= TTL_TOLERANCE_SECONDS
        {
            left.ttl = right.ttl;
        }
    }
    left == right
}
