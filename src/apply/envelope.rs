//! The encoding of an entry: etcd's `InternalRaftRequest`, wrapped around the request as the client sent it.
//!
//! The client's bytes are copied in unchanged, under the field number of their request type, and are decoded as slices
//! of the entry. Nothing is re-encoded on the way into the log. The `InternalRaftRequest` struct is never built,
//! because it has a field for every request type.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};

use crate::auth;
use crate::proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestHeader, TxnRequest,
};
use crate::proto::membershippb::{
    ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};
use crate::proto::{self, TxnDecoder};

pub use super::compat::envelope::*;

/// The kinds of requests that are replicated, with their field numbers in `InternalRaftRequest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Kind {
    Put = 4,
    DeleteRange = 5,
    Txn = 6,
    Compaction = 7,
    LeaseGrant = 8,
    LeaseRevoke = 9,
    Alarm = 10,
    LeaseCheckpoint = 11,
    ClusterVersion = 1300,
    MemberAttributes = 1301,
    Downgrade = 1302,
    /// Raises the cluster feature level, which is the version of ringd's rules for applying entries. This is a ringd
    /// extension: etcd has no field with this number.
    Level = 2000,
}

impl Kind {
    /// Whether the request changes keys or leases.
    pub(crate) fn is_write(self) -> bool {
        use Kind::{Compaction, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        matches!(self, Put | DeleteRange | Txn | Compaction | LeaseGrant | LeaseRevoke)
    }
}

/// A request to raise the cluster feature level, which is the version of ringd's rules for applying entries
/// (`version::LEVELS`).
#[derive(Clone, PartialEq, Message)]
pub struct LevelSetRequest {
    #[prost(uint32, tag = "1")]
    pub level: u32,
    /// The first ringd release that supports the requested cluster feature level. A member that is too old for the
    /// level names this release in its error message.
    #[prost(string, tag = "2")]
    pub release: String,
}

const HEADER_FIELD: u32 = 100;
/// Number of the protobuf field that keeps the original request in a log entry converted from etcd's v2 API. The field
/// is a ringd extension, and is not executed.
const ORIGINAL_FIELD: u32 = 2001;
/// Number of the protobuf field in which a log entry assigns the cluster a random ID. The ID tells apart clusters that
/// were bootstrapped with the same flags. The field is a ringd extension, sent together with a no-op request.
pub(super) const HISTORY_FIELD: u32 = 2002;
/// Number of the protobuf field that lists the permission and quota checks to skip for an entry's request, because
/// older etcd members skip them too. The field is a ringd extension.
pub(super) const OMITTED_FIELD: u32 = 2003;
/// Number of the protobuf field in which a log entry carries the revision set by a restore with `--bump-revision`. The
/// field is a ringd extension, sent together with a no-op request.
pub(super) const BUMP_FIELD: u32 = 2004;
/// Number of the protobuf field in which a log entry stores the wanted members and the recent repairs. The field is a
/// ringd extension, sent together with a no-op request.
pub(super) const SPEC_FIELD: u32 = 2005;

/// The field of an entry that stores start tokens (`apply::starts`).
pub(super) const START_FIELD: u32 = 2010;
/// The field of an entry that says that all members are equal after a difference (`apply::alarm`).
pub(super) const SETTLED_FIELD: u32 = 2011;
/// The field of an entry that says whether the backup is encrypted (`apply::encryption`).
pub(super) const ENCRYPTION_FIELD: u32 = 2012;
/// The field of a revocation that the leader has put before a grant (`node::requests::grants`).
const PRECEDES_GRANT_FIELD: u32 = 2013;
/// The field of a grant that etcd members apply too (`auth::Order`).
const ETCD_ORDER_FIELD: u32 = 2014;
/// Number of the protobuf field that tells why a member has made a request of its own. The field is a
/// ringd extension.
const CAUSE_FIELD: u32 = 2006;

/// The identity of requests that have no authenticated user.
pub const NOBODY: &auth::Identity = &auth::Identity { user: String::new(), revision: 0 };

/// The client or cluster request that a Raft log entry contains, after decoding.
#[derive(Debug, PartialEq)]
pub enum Request {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compaction(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    Alarm(AlarmRequest),
    LeaseCheckpoint(LeaseCheckpointRequest),
    ClusterVersion(ClusterVersionSetRequest),
    MemberAttributes(ClusterMemberAttrSetRequest),
    Auth(Box<auth::Request>),
    Downgrade(DowngradeInfoSetRequest),
    Level(LevelSetRequest),
    /// A request type that no other variant covers. Applying it has no effect.
    Other,
}

/// A decoded entry: its proposal ID, the user who made the request, and the request.
#[derive(Debug, PartialEq)]
pub struct DecodedEntry {
    pub id: u64,
    pub who: auth::Identity,
    pub request: Request,
}

/// Error for a Raft log entry whose data cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub struct Undecodable;

impl From<proto::Malformed> for Undecodable {
    fn from(_: proto::Malformed) -> Undecodable {
        Undecodable
    }
}

impl From<prost::DecodeError> for Undecodable {
    fn from(_: prost::DecodeError) -> Undecodable {
        Undecodable
    }
}

/// Builds the data of a log entry from `request`, an encoded message of type `kind`. `id` is the proposal ID, by which
/// the proposer recognizes its entry.
pub fn wrap(id: u64, kind: Kind, request: &[u8]) -> Vec<u8> {
    wrap_for(NOBODY, id, kind as u32, request)
}

/// Builds the data of a log entry from the encoded `request` of the user `who`, with the proposal ID `id`. `kind` is
/// the field number of the request's type in `InternalRaftRequest`.
pub fn wrap_for(who: &auth::Identity, id: u64, kind: u32, request: &[u8]) -> Vec<u8> {
    let auth::Identity { user, revision } = who;
    let header = RequestHeader { id, username: user.clone(), auth_revision: *revision };
    let header_len = header.encoded_len();
    // The two field keys and their lengths need less than 32 bytes.
    let mut entry = Vec::with_capacity(32 + header_len + request.len());
    encode_key(HEADER_FIELD, WireType::LengthDelimited, &mut entry);
    encode_varint(header_len as u64, &mut entry);
    header.encode(&mut entry).expect("a vector grows");
    encode_key(kind, WireType::LengthDelimited, &mut entry);
    encode_varint(request.len() as u64, &mut entry);
    entry.extend_from_slice(request);
    entry
}

/// Builds an entry from an etcd v2 API request, together with the equivalent v3 request if there is one.
pub fn wrap_converted(id: u64, original: &[u8], converted: Option<(Kind, Vec<u8>)>) -> Vec<u8> {
    let mut entry = wrap_for(NOBODY, id, ORIGINAL_FIELD, original);
    if let Some((kind, request)) = converted {
        prost::encoding::bytes::encode(kind as u32, &request, &mut entry);
    }
    entry
}

/// The request of etcd's v2 API that an entry was converted from.
pub fn original_of(entry: &[u8]) -> Option<&[u8]> {
    field_of(entry, ORIGINAL_FIELD)
}

/// Whether a log entry contains a request type that etcd knows. Only the field numbers are read.
pub fn has_etcd_request(entry: &[u8]) -> bool {
    fields(entry)
        .any(|(field, _)| ![HEADER_FIELD, ORIGINAL_FIELD, Kind::Level as u32].contains(&field))
}

/// Whether an entry is a compaction, without decoding its request.
pub fn is_compaction(entry: &[u8]) -> bool {
    request_of(entry, Kind::Compaction).is_some()
}

/// Whether an entry may compact a later revision than `revision`.
pub(crate) fn compacts_after(entry: &[u8], revision: i64) -> bool {
    let request = request_of(entry, Kind::Compaction).map(CompactionRequest::decode);
    request.is_some_and(|it| it.ok().is_none_or(|it| it.revision > revision))
}

/// The encoded transaction in an entry.
pub(crate) fn txn_of(entry: &[u8]) -> Option<&[u8]> {
    request_of(entry, Kind::Txn)
}

/// Whether an entry changes keys, leases or users, as a client may have asked.
pub(crate) fn changes_data(entry: &[u8]) -> bool {
    let kinds = [Kind::Put, Kind::DeleteRange, Kind::Txn, Kind::LeaseGrant, Kind::LeaseRevoke];
    let is_auth = |field| (1000..Kind::ClusterVersion as u32).contains(&field);
    fields(entry).any(|(field, _)| is_auth(field) || kinds.iter().any(|it| *it as u32 == field))
}

pub(crate) fn is_alarm(entry: &[u8]) -> bool {
    request_of(entry, Kind::Alarm).is_some()
}

/// Whether an entry grants a permission, without decoding its request.
pub(crate) fn is_grant(entry: &[u8]) -> bool {
    field_of(entry, auth::Kind::RoleGrantPermission as u32).is_some()
}

/// Whether an entry revokes a permission, or deletes a role.
pub(crate) fn removes_permissions(entry: &[u8]) -> bool {
    let kinds = [auth::Kind::RoleRevokePermission, auth::Kind::RoleDelete];
    fields(entry).any(|(field, _)| kinds.iter().any(|it| *it as u32 == field))
}

/// Whether an entry may take many permissions from a user who remains.
pub(crate) fn may_lower_rights(entry: &[u8]) -> bool {
    use auth::Kind::{
        Enable, RoleDelete, RoleGrantPermission, RoleRevokePermission, UserRevokeRole,
    };
    let kinds = [Enable, RoleDelete, RoleGrantPermission, RoleRevokePermission, UserRevokeRole];
    fields(entry).any(|(field, _)| kinds.iter().any(|it| *it as u32 == field))
}

pub(crate) fn mark_precedes_grant(entry: &mut Vec<u8>) {
    prost::encoding::bytes::encode(PRECEDES_GRANT_FIELD, &Vec::new(), entry);
}

pub(super) fn precedes_grant(entry: &[u8]) -> bool {
    field_of(entry, PRECEDES_GRANT_FIELD).is_some()
}

/// If `entry` is a grant, makes it sort the permissions as etcd does.
pub(crate) fn with_etcd_order(entry: Bytes) -> Bytes {
    if !is_grant(&entry) || has_etcd_order(&entry) {
        return entry;
    }
    let mut marked = entry.to_vec();
    prost::encoding::bytes::encode(ETCD_ORDER_FIELD, &Vec::new(), &mut marked);
    marked.into()
}

pub(crate) fn has_etcd_order(entry: &[u8]) -> bool {
    field_of(entry, ETCD_ORDER_FIELD).is_some()
}

/// Why a member has made a request of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    LeaseExpired = 1,
    /// A Lock or Campaign call has ended without success, so its key is deleted.
    WaitEnded = 2,
    /// A checksum has failed, or verifies again, so CORRUPT is raised or disarmed.
    Checksum = 3,
}

impl Cause {
    pub fn mark(self, entry: &mut Vec<u8>) {
        prost::encoding::bytes::encode(CAUSE_FIELD, &vec![self as u8], entry);
    }

    pub fn of(entry: &[u8]) -> Option<Cause> {
        let found = field_of(entry, CAUSE_FIELD)?;
        [Cause::LeaseExpired, Cause::WaitEnded, Cause::Checksum]
            .into_iter()
            .find(|it| found == [*it as u8])
    }
}

/// The name of the user who has made the request in an entry.
pub(super) fn user_of(entry: &[u8]) -> String {
    let header = field_of(entry, HEADER_FIELD).and_then(|it| RequestHeader::decode(it).ok());
    header.unwrap_or_default().username
}

/// The ID of the lease that an entry grants. `None` for any other entry.
pub fn granted_lease(entry: &[u8]) -> Option<i64> {
    LeaseGrantRequest::decode(request_of(entry, Kind::LeaseGrant)?).ok().map(|request| request.id)
}

/// Whether an entry is a revocation that a client has asked for. An expiry by an etcd leader looks the same.
pub(crate) fn is_client_revocation(entry: &[u8]) -> bool {
    request_of(entry, Kind::LeaseRevoke).is_some() && Cause::of(entry).is_none()
}

/// The IDs of the leases that an entry revokes, or whose remaining TTL it records.
pub(crate) fn changed_leases(entry: &[u8]) -> impl Iterator<Item = i64> {
    let revoke =
        request_of(entry, Kind::LeaseRevoke).and_then(|it| LeaseRevokeRequest::decode(it).ok());
    let checkpoint = request_of(entry, Kind::LeaseCheckpoint)
        .and_then(|it| LeaseCheckpointRequest::decode(it).ok());
    let checkpoints = checkpoint.into_iter().flat_map(|it| it.checkpoints);
    checkpoints.map(|it| it.id).chain(revoke.map(|it| it.id))
}

/// Returns the entry's request to raise the cluster feature level (the version of ringd's rules for applying entries).
/// `None` if the entry holds another request.
pub fn level_of(entry: &[u8]) -> Option<LevelSetRequest> {
    LevelSetRequest::decode(request_of(entry, Kind::Level)?).ok()
}

/// The request in an entry that publishes a member's name and client URLs. `None` for any other entry.
pub(crate) fn member_attributes_of(entry: &[u8]) -> Option<ClusterMemberAttrSetRequest> {
    ClusterMemberAttrSetRequest::decode(request_of(entry, Kind::MemberAttributes)?).ok()
}

/// The proposal ID in the header of an entry; 0 if there is none.
pub fn id_of(entry: &[u8]) -> u64 {
    let header = field_of(entry, HEADER_FIELD).map(RequestHeader::decode);
    header.and_then(Result::ok).map_or(0, |header| header.id)
}

/// Returns the encoded request in a log entry, or `None` if the entry has no request of type `kind`.
fn request_of(entry: &[u8], kind: Kind) -> Option<&[u8]> {
    field_of(entry, kind as u32)
}

pub(crate) fn field_of(entry: &[u8], wanted: u32) -> Option<&[u8]> {
    fields(entry).find(|(field, _)| *field == wanted).map(|(_, inner)| inner)
}

/// The length-delimited fields of an entry, as (field number, bytes).
pub(super) fn fields(mut entry: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !entry.is_empty() {
            let (field, wire_type) = decode_key(&mut entry).ok()?;
            if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut entry).ok()?).ok()?;
                return Some((field, entry.split_off(..len)?));
            }
            skip_field(wire_type, field, &mut entry, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// Decodes an entry. Byte strings in the result are slices of `entry`.
pub fn unwrap(entry: Bytes) -> Result<DecodedEntry, Undecodable> {
    unwrap_up_to(entry, usize::MAX).map(|(entry, _)| entry)
}

/// Like [`unwrap`], but only checks a transaction, and leaves it empty. That needs no memory for its parts.
pub(crate) fn unwrap_checking(entry: Bytes) -> Result<DecodedEntry, Undecodable> {
    let (entry, txn) = unwrap_up_to(entry, 0)?;
    txn.map_or(Ok(()), |it| it.check_rest())?;
    Ok(entry)
}

/// Like [`unwrap`], but leaves a transaction empty if it has `parts_max` parts or more. It then returns the decoder for that.
pub(crate) fn unwrap_up_to(
    mut entry: Bytes,
    parts_max: usize,
) -> Result<(DecodedEntry, Option<Box<TxnDecoder>>), Undecodable> {
    let mut header = RequestHeader::default();
    let (mut request, mut unfinished) = (Request::Other, None::<Box<TxnDecoder>>);
    while entry.has_remaining() {
        let (field, wire_type) = decode_key(&mut entry)?;
        if wire_type != WireType::LengthDelimited {
            // The header and all requests are messages, so a field of any other wire type is neither.
            skip_field(wire_type, field, &mut entry, DecodeContext::default())?;
            continue;
        }
        let len = decode_varint(&mut entry)?;
        // The length is untrusted, and `split_to` would panic.
        if len > entry.remaining() as u64 {
            return Err(Undecodable);
        }
        if field == HEADER_FIELD {
            // The header keeps no slice of the entry, so it needs no counted reference.
            header = RequestHeader::decode(&entry[..len as usize])?;
            entry.advance(len as usize);
            continue;
        }
        let inner = entry.split_to(len as usize);
        match field {
            4 => request = Request::Put(PutRequest::decode(inner)?),
            5 => request = Request::DeleteRange(DeleteRangeRequest::decode(inner)?),
            6 => {
                unfinished.take().map_or(Ok(()), |it| it.check_rest())?;
                let mut decoder = TxnDecoder::new(inner);
                let txn = decoder.step(parts_max)?;
                unfinished = txn.is_none().then(|| Box::new(decoder));
                request = Request::Txn(txn.unwrap_or_default());
            }
            7 => request = Request::Compaction(CompactionRequest::decode(inner)?),
            8 => request = Request::LeaseGrant(LeaseGrantRequest::decode(inner)?),
            9 => request = Request::LeaseRevoke(LeaseRevokeRequest::decode(inner)?),
            10 => request = Request::Alarm(AlarmRequest::decode(inner)?),
            11 => request = Request::LeaseCheckpoint(LeaseCheckpointRequest::decode(inner)?),
            1300 => request = Request::ClusterVersion(ClusterVersionSetRequest::decode(inner)?),
            1301 => {
                request = Request::MemberAttributes(ClusterMemberAttrSetRequest::decode(inner)?);
            }
            1302 => request = Request::Downgrade(DowngradeInfoSetRequest::decode(inner)?),
            2000 => request = Request::Level(LevelSetRequest::decode(inner)?),
            field => {
                // Fields that are not auth requests either are skipped, as protobuf requires. Extensions rely on that.
                if let Some(found) = auth::Request::decode(field, inner)? {
                    request = Request::Auth(Box::new(found));
                }
            }
        }
    }
    let RequestHeader { id, username: user, auth_revision: revision } = header;
    // The last request of an entry counts, but all must be well-formed.
    let replaced = unfinished.take_if(|_| !matches!(request, Request::Txn(_)));
    replaced.map_or(Ok(()), |it| it.check_rest())?;
    Ok((DecodedEntry { id, who: auth::Identity { user, revision }, request }, unfinished))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{AuthUserGetRequest, InternalRaftRequest};

    #[test]
    fn encoded_entry_decodes_as_etcds_internal_raft_request() {
        let put = PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..Default::default() };
        let entry = wrap(1 << 63, Kind::Put, &put.encode_to_vec());
        let decoded = InternalRaftRequest::decode(entry.as_slice()).unwrap();
        assert_eq!(decoded.header.unwrap().id, 1 << 63);
        assert_eq!(decoded.put.as_ref(), Some(&put));
        assert!(decoded.txn.is_none() && decoded.range.is_none());
        let unwrapped = unwrap(entry.into()).unwrap();
        assert_eq!((unwrapped.id, unwrapped.request), (1 << 63, Request::Put(put)));
    }

    #[test]
    fn entry_header_carries_the_user() {
        let who = auth::Identity { user: "alice".to_owned(), revision: 9 };
        let request = AuthUserGetRequest { name: "bob".to_owned() };
        let kind = auth::Kind::UserGet as u32;
        let entry = wrap_for(&who, 5, kind, &request.encode_to_vec());
        let decoded = InternalRaftRequest::decode(entry.as_slice()).unwrap();
        assert_eq!(decoded.header.as_ref().unwrap().username, "alice");
        assert_eq!(decoded.auth_user_get.as_ref(), Some(&request));
        let request = Request::Auth(Box::new(auth::Request::UserGet(request)));
        assert_eq!(unwrap(entry.into()).unwrap(), DecodedEntry { id: 5, who, request });
    }

    #[test]
    fn unknown_request_type_decodes_as_a_no_op() {
        let request = InternalRaftRequest {
            header: Some(RequestHeader { id: 9, ..Default::default() }),
            range: Some(Default::default()),
            ..Default::default()
        };
        let unwrapped = unwrap(request.encode_to_vec().into()).unwrap();
        assert_eq!((unwrapped.id, unwrapped.request), (9, Request::Other));
    }

    #[test]
    fn old_releases_ignore_an_entry_that_raises_the_cluster_feature_level() {
        let request = LevelSetRequest { level: 2, release: "0.2.0".to_owned() };
        let entry = wrap(7, Kind::Level, &request.encode_to_vec());
        assert_eq!((id_of(&entry), level_of(&entry)), (7, Some(request.clone())));
        assert_eq!(unwrap(entry.clone().into()).unwrap().request, Request::Level(request));
        // A release without levels decodes it as an entry without a request.
        let decoded = InternalRaftRequest::decode(entry.as_slice()).unwrap();
        let header = Some(RequestHeader { id: 7, ..Default::default() });
        assert_eq!(decoded, InternalRaftRequest { header, ..Default::default() });
        assert_eq!((id_of(b""), level_of(&wrap(1, Kind::Put, b""))), (0, None));
    }

    #[test]
    fn is_compaction_matches_only_compaction_entries() {
        let compaction = CompactionRequest { revision: 5, physical: true }.encode_to_vec();
        let entry = wrap(u64::MAX, Kind::Compaction, &compaction);
        assert!(is_compaction(&entry));
        assert!(!is_compaction(&entry[..3]));
        assert!(!is_compaction(&wrap(1, Kind::Put, &compaction)));
        assert!(!is_compaction(b""));
    }

    #[test]
    fn truncated_entry_never_decodes_to_a_request() {
        let put = PutRequest { key: "k".into(), ..Default::default() };
        let entry = wrap(1, Kind::Put, &put.encode_to_vec());
        for len in 1..entry.len() {
            if let Ok(unwrapped) = unwrap(Bytes::copy_from_slice(&entry[..len])) {
                assert_eq!(unwrapped.request, Request::Other, "cut at {len}");
            }
        }
    }
}
