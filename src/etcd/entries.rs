//! Converts log entries between etcd and ringd.
//!
//! Requests are encoded identically; membership changes are not. etcd up to 3.5 publishes member names and the cluster
//! version with v2 requests, which are converted to the v3 requests of later versions. The original stays in the entry,
//! because the member that proposed it waits for exactly that request.

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::messages::{self, OldRequest};
use crate::apply::envelope::{self, Kind};
use crate::membership::{Change, Cluster, Member, ProposedChange};
use crate::node::limited_change_entry;
use crate::proto::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest,
};
use crate::raft::{ChangeStep, ConfChange, Entry, EntryKind, LogIndex, Term};

const NORMAL: i32 = 0;
const CONF_CHANGE: i32 = 1;

const ADD_NODE: i32 = 0;
const REMOVE_NODE: i32 = 1;
const UPDATE_NODE: i32 = 2;
const ADD_LEARNER: i32 = 3;

/// The last etcd release (major, minor) that accepts log entries with requests of the old v2 API. etcd 3.6 still
/// accepts them so that it can replicate them to 3.5 members.
const LAST_WITH_V2: (u16, u16) = (3, 6);

/// The HTTP-style method names that a request of etcd's old v2 API can have. They serve to recognize log entries that
/// hold a v2 request directly, without an `InternalRaftRequest` around it: in such an entry, protobuf field 2 is one of
/// these names.
const OLD_METHODS: &[&[u8]] = &[b"PUT", b"POST", b"DELETE", b"QGET", b"SYNC", b"GET", b"HEAD"];

/// The error for a log entry that cannot be converted, because it is not in a format that etcd writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an entry is not readable")]
pub struct Unreadable;

/// The JSON that etcd stores in the `context` field of a membership change. It describes the affected member.
#[derive(Serialize, Deserialize)]
struct Context {
    #[serde(flatten)]
    member: Member,
    #[serde(rename = "isPromote", default)]
    is_promote: bool,
}

/// Converts a log entry from etcd's format to ringd's. `cluster` must hold the members as they were before this entry.
/// If the entry is a valid membership change, the change is also applied to `cluster`.
pub fn take_over(entry: &messages::Entry, cluster: &mut Cluster) -> Result<Entry, Unreadable> {
    let data = entry.data.clone().unwrap_or_default();
    let (kind, data) = match entry.kind {
        NORMAL => (EntryKind::Normal, request(data)?),
        CONF_CHANGE => {
            let proposed = change(&data)?;
            let data = limited_change_entry(cluster, &proposed);
            // The log also contains changes that etcd rejected when it applied them. They leave the
            // members as they are.
            if cluster.check(&proposed.change).is_ok() {
                cluster.change(&proposed.change);
            }
            (EntryKind::ConfChange, data)
        }
        // This includes `ConfChangeV2`, which etcd never proposes.
        _ => return Err(Unreadable),
    };
    Ok(Entry { term: Term(entry.term), index: LogIndex(entry.index), kind, data })
}

/// Converts a log entry received from an etcd member to ringd's format.
///
/// This function does not know the current members. If the entry is a membership change, the result may therefore
/// describe a learner as a voter or the reverse. That is harmless, because the code that applies the entry looks up the
/// member's role in the member list.
pub fn receive(entry: &messages::Entry) -> Result<Entry, Unreadable> {
    take_over(entry, &mut Cluster::default())
}

/// Converts a proposal received from an etcd member. Returns its request ID and the entry.
pub fn proposal(entry: &messages::Entry) -> Result<(u64, Entry), Unreadable> {
    let received = receive(entry)?;
    let id = match entry.kind {
        CONF_CHANGE => change(entry.data.as_deref().unwrap_or_default())?.proposal,
        _ => envelope::id_of(&received.data),
    };
    Ok((id, received))
}

/// Whether this etcd log entry may change the member list or the cluster version. For etcd up to 3.5, the copies of
/// both in its bbolt database are not authoritative, so an import of etcd's data must recover them from the log.
pub fn is_of_members(entry: &messages::Entry) -> bool {
    let data = entry.data.as_deref().unwrap_or_default();
    entry.kind == CONF_CHANGE
        || old_request(data).is_some()
        || envelope::member_attributes_of(data).is_some()
}

/// Applies an entry to `cluster` if it changes the members. Returns the cluster version if the entry sets it.
pub fn apply_to_members(
    entry: &messages::Entry,
    cluster: &mut Cluster,
) -> Result<Option<String>, Unreadable> {
    let data = entry.data.as_deref().unwrap_or_default();
    if entry.kind == CONF_CHANGE {
        let ProposedChange { change, .. } = change(data)?;
        if cluster.check(&change).is_ok() {
            cluster.change(&change);
        }
        return Ok(None);
    }
    // A new cluster of 3.6 or later has no storage version yet, and publishes attributes with v3 requests.
    let published = envelope::member_attributes_of(data).and_then(|request| {
        Some(V2Effect::Attributes(request.member_id, request.member_attributes?))
    });
    match published.or_else(|| old_request(data).as_ref().and_then(effect_of)) {
        Some(V2Effect::Attributes(id, attributes)) => {
            if let Some(member) = cluster.member_mut(id) {
                member.name = attributes.name;
                member.client_urls = attributes.client_urls;
            }
            Ok(None)
        }
        Some(V2Effect::Version(version)) => Ok(Some(version)),
        None => Ok(None),
    }
}

/// Decodes the membership change in an entry, if it holds one.
pub(super) fn change_in(entry: &messages::Entry) -> Result<Option<Change>, Unreadable> {
    let data = entry.data.as_deref().unwrap_or_default();
    (entry.kind == CONF_CHANGE).then(|| Ok(change(data)?.change)).transpose()
}

/// Decodes the request of etcd's old v2 API in an entry, if there is one. `R` is a protobuf type that declares only the
/// request fields that the caller needs.
pub(super) fn v2_request_in<R: Message + Default>(entry: &messages::Entry) -> Option<R> {
    let data = entry.data.as_deref().filter(|_| entry.kind == NORMAL)?;
    let outer = OldRequest::decode(data).ok().filter(|outer| !outer.method.is_empty())?;
    let is_whole = OLD_METHODS.contains(&outer.method.as_slice());
    R::decode(if is_whole { data } else { &outer.method }).ok()
}

fn change(data: &[u8]) -> Result<ProposedChange, Unreadable> {
    let change = messages::ConfChange::decode(data).map_err(|_| Unreadable)?;
    let context = || -> Result<Context, Unreadable> {
        let context = change.context.as_deref().unwrap_or_default();
        let context: Context = serde_json::from_slice(context).map_err(|_| Unreadable)?;
        // etcd panics if the two IDs differ, so such an entry must not be accepted and replicated.
        if context.member.id == change.node_id { Ok(context) } else { Err(Unreadable) }
    };
    let of_members = match change.kind {
        ADD_NODE | ADD_LEARNER => match context()? {
            // etcd encodes a promotion as adding a voter, with a flag in the context.
            Context { is_promote: true, member } => Change::Promote(member.id),
            Context { member, .. } => {
                Change::Add(Member { is_learner: change.kind == ADD_LEARNER, ..member })
            }
        },
        REMOVE_NODE => Change::Remove(change.node_id),
        UPDATE_NODE => {
            let Member { id, peer_urls, .. } = context()?.member;
            Change::UpdatePeerUrls { id, peer_urls }
        }
        _ => return Err(Unreadable),
    };
    Ok(ProposedChange { proposal: change.id, change: of_members })
}

fn request(data: Bytes) -> Result<Bytes, Unreadable> {
    if let Some(old) = old_request(&data) {
        return Ok(
            envelope::wrap_converted(old.id, &data, effect_of(&old).map(to_v3_request)).into()
        );
    }
    // An entry that cannot be decoded would stop the member when applied, and again at each start. An empty one begins
    // a leader's term.
    match data.is_empty() || envelope::unwrap_checking(data.clone()).is_ok() {
        true => Ok(envelope::with_etcd_order(data)),
        false => Err(Unreadable),
    }
}

/// Decodes an entry's data as a request of etcd's old v2 API. Returns `None` if the data holds no v2 request.
fn old_request(data: &[u8]) -> Option<OldRequest> {
    let outer = OldRequest::decode(data).ok().filter(|outer| !outer.method.is_empty())?;
    // Field 2 is the method if the entry is a bare v2 request, and a nested v2 request in an `InternalRaftRequest`.
    if OLD_METHODS.contains(&outer.method.as_slice()) {
        return Some(outer);
    }
    OldRequest::decode(outer.method.as_slice()).ok()
}

/// The effect of a request of etcd's old v2 API: it changes either a member's name and client URLs, or the cluster
/// version.
enum V2Effect {
    Attributes(u64, Attributes),
    Version(String),
}

fn effect_of(request: &OldRequest) -> Option<V2Effect> {
    #[derive(Deserialize)]
    struct OfMember {
        #[serde(default)]
        name: String,
        #[serde(rename = "clientURLs", default)]
        client_urls: Option<Vec<String>>,
    }
    let path = std::str::from_utf8(&request.path).ok().filter(|_| request.method == b"PUT")?;
    if path == "/0/version" {
        return String::from_utf8(request.value.clone()).ok().map(V2Effect::Version);
    }
    let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
    let id = u64::from_str_radix(id, 16).ok()?;
    let OfMember { name, client_urls } = serde_json::from_slice(&request.value).ok()?;
    Some(V2Effect::Attributes(
        id,
        Attributes { name, client_urls: client_urls.unwrap_or_default() },
    ))
}

/// Encodes a change that was made through etcd's old v2 API (member attributes or cluster version) as the equivalent v3
/// request. Returns the request's kind and its bytes.
fn to_v3_request(effect: V2Effect) -> (Kind, Vec<u8>) {
    match effect {
        V2Effect::Attributes(member_id, attributes) => {
            let member_attributes = Some(attributes);
            let request = ClusterMemberAttrSetRequest { member_id, member_attributes };
            (Kind::MemberAttributes, request.encode_to_vec())
        }
        V2Effect::Version(ver) => {
            (Kind::ClusterVersion, ClusterVersionSetRequest { ver }.encode_to_vec())
        }
    }
}

/// Converts a ringd log entry to etcd's format, for an etcd member whose (major, minor) version is `release`.
pub fn give_back_to(release: (u16, u16), entry: &Entry) -> Result<messages::Entry, Unreadable> {
    let mut given = give_back(entry)?;
    // An older member waits for exactly the v2 request that it proposed, and does not become ready without it.
    if release <= LAST_WITH_V2
        && entry.kind == EntryKind::Normal
        && let Some(original) = envelope::original_of(&entry.data)
    {
        given.data = Some(entry.data.slice_ref(original));
    }
    Ok(given)
}

/// Converts a ringd entry to the format of etcd 3.7.
pub fn give_back(entry: &Entry) -> Result<messages::Entry, Unreadable> {
    let (kind, data) = match entry.kind {
        // etcd panics on an unknown request, so ringd-only requests become empty entries.
        EntryKind::Normal => {
            (NORMAL, envelope::has_etcd_request(&entry.data).then(|| entry.data.clone()))
        }
        EntryKind::ConfChange => {
            let change = ConfChange::decode(&entry.data).map_err(|_| Unreadable)?;
            let proposed = ProposedChange::decode(&change.context).ok_or(Unreadable)?;
            let is_learner = matches!(change.steps[..], [ChangeStep::AddLearner(_)]);
            (CONF_CHANGE, Some(change_of(proposed, is_learner).encode_to_vec().into()))
        }
    };
    Ok(messages::Entry { kind, term: entry.term.0, index: entry.index.0, data })
}

/// Encodes a membership change in etcd's format. `is_learner` is whether the member is a learner after the change. An
/// update of peer URLs must carry that flag, or etcd up to 3.6 would list the updated learner as a voter.
fn change_of(proposed: ProposedChange, is_learner: bool) -> messages::ConfChange {
    let ProposedChange { proposal: id, change } = proposed;
    let (kind, member, is_promote) = match change {
        Change::Add(member) if member.is_learner => (ADD_LEARNER, member, false),
        Change::Add(member) => (ADD_NODE, member, false),
        Change::Promote(id) => (ADD_NODE, Member { id, ..Member::default() }, true),
        Change::Remove(node_id) => {
            return messages::ConfChange { id, kind: REMOVE_NODE, node_id, context: None };
        }
        Change::UpdatePeerUrls { id, peer_urls } => {
            (UPDATE_NODE, Member { id, peer_urls, is_learner, ..Member::default() }, false)
        }
    };
    let node_id = member.id;
    // Serializing strings, numbers and lists of strings cannot fail.
    let context = serde_json::to_vec(&Context { member, is_promote }).unwrap_or_default();
    messages::ConfChange { id, kind, node_id, context: Some(context) }
}
