//! Reads the member list of etcd up to 3.5, which is part of a key tree called the v2 store. A `.snap` file holds that
//! tree as of some log entry; later changes are only in the log.

use prost::Message;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;

use super::messages::{SnapFile, Snapshot};
use super::replay::{self, Roles};
use super::v2_keys::{self, V2Keys};
use crate::membership::{Cluster, Member};

/// Why a `.snap` file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapError {
    #[error("the file is cut off, or no snapshot of etcd")]
    Message,
    #[error("the checksum is wrong")]
    Checksum,
    #[error("the members in it are not readable")]
    Members,
}

/// An etcd cluster's member list and cluster version, as they were after the log entry at `index`.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The members. The cluster ID is left unset, because etcd stores it in the write-ahead log, not with the members.
    pub cluster: Cluster,
    pub version: Option<String>,
    /// The index of the last log entry that the members and the cluster version reflect.
    pub index: u64,
}

/// What ringd reads from one of etcd's `.snap` files: the member list and cluster version, which members are learners,
/// and the keys that clients stored through the v2 API.
#[derive(Debug, Default)]
pub(crate) struct Content {
    pub known: Known,
    pub roles: Roles,
    pub v2_keys: V2Keys,
}

#[derive(Debug, Default, Deserialize)]
struct Tree {
    #[serde(rename = "Root", default)]
    root: Node,
}

#[derive(Debug, Default, Deserialize)]
struct Node {
    #[serde(rename = "Value", default)]
    value: String,
    #[serde(rename = "Children", default)]
    children: Option<BTreeMap<String, Node>>,
}

impl Node {
    fn child(&self, name: &str) -> Option<&Node> {
        self.children.as_ref()?.get(name)
    }

    /// Adds the full path of every key under this node of etcd's v2 store to `keys`. `path` is the node's own path. The
    /// recursion cannot overflow the stack, because the JSON parser has already limited the depth of the tree.
    fn collect_keys(&self, path: &str, keys: &mut V2Keys) {
        match &self.children {
            None => drop(keys.0.insert(path.to_owned())),
            Some(children) => {
                for (name, child) in children {
                    child.collect_keys(&format!("{path}/{name}"), keys);
                }
            }
        }
    }
}

/// Reads the members in a `.snap` file.
pub fn of_snap_file(bytes: &[u8]) -> Result<Known, SnapError> {
    Ok(content_of_snap_file(bytes)?.known)
}

pub(crate) fn content_of_snap_file(bytes: &[u8]) -> Result<Content, SnapError> {
    let SnapFile { crc, data } = SnapFile::decode(bytes).map_err(|_| SnapError::Message)?;
    let data = data.ok_or(SnapError::Message)?;
    if crc32c::crc32c(&data) != crc {
        return Err(SnapError::Checksum);
    }
    let Snapshot { data, metadata } =
        Snapshot::decode(data.as_slice()).map_err(|_| SnapError::Message)?;
    let root = root_of(&data.unwrap_or_default())?;
    let mut v2_keys = V2Keys::default();
    // An empty key directory is normal. Without `Children`, `collect_keys` would report it as a key.
    if let Some(keys) = root.child(&v2_keys::ROOT[1..]).filter(|node| node.children.is_some()) {
        keys.collect_keys("", &mut v2_keys);
    }
    let known = known(&root, metadata.index).ok_or(SnapError::Members)?;
    Ok(Content { known, roles: replay::roles_of(&metadata.conf_state), v2_keys })
}

/// Reads the members from `tree`, the JSON form of etcd's v2 key-value store. `index` is the last log entry that the
/// store includes.
pub fn of_tree(tree: &[u8], index: u64) -> Result<Known, SnapError> {
    known(&root_of(tree)?, index).ok_or(SnapError::Members)
}

fn root_of(tree: &[u8]) -> Result<Node, SnapError> {
    if tree.is_empty() {
        // etcd 3.7 still writes a v2 store, but does not read it. So a snapshot without one is accepted.
        return Ok(Node::default());
    }
    serde_json::from_slice(tree).map(|tree: Tree| tree.root).map_err(|_| SnapError::Members)
}

/// Encodes the members and the cluster version in the JSON form of etcd's v2 key-value store. etcd up to 3.6 rejects a
/// snapshot that lacks this store.
pub fn tree(cluster: &Cluster, version: &str) -> Vec<u8> {
    let node = |path: &str, value: &str, children: Option<serde_json::Value>| {
        json!({
            "Path": path, "CreatedIndex": 1, "ModifiedIndex": 1, "ExpireTime": "0001-01-01T00:00:00Z",
            "Value": value, "Children": children,
        })
    };
    let mut members = serde_json::Map::new();
    for member in cluster.members() {
        let (key, path) = (Member::key(member.id), format!("/0/members/{:x}", member.id));
        let mut raft = json!({ "peerURLs": member.peer_urls });
        if member.is_learner {
            raft["isLearner"] = true.into();
        }
        let leaf = |name: &str, value: serde_json::Value| {
            node(&format!("{path}/{name}"), &value.to_string(), None)
        };
        let mut of_member = json!({ "raftAttributes": leaf("raftAttributes", raft) });
        // A member has no attributes until it has started for the first time.
        if !member.name.is_empty() {
            let told = json!({ "name": member.name, "clientURLs": member.client_urls });
            of_member["attributes"] = leaf("attributes", told);
        }
        members.insert(key, node(&path, "", Some(of_member)));
    }
    let removed: serde_json::Map<_, _> = cluster
        .removed()
        .map(|id| (Member::key(id), node(&format!("/0/removed_members/{id:x}"), "removed", None)))
        .collect();
    let of_cluster = json!({
        "members": node("/0/members", "", Some(members.into())),
        "removed_members": node("/0/removed_members", "", Some(removed.into())),
        "version": node("/0/version", version, None),
    });
    let children = json!({
        "0": node("/0", "", Some(of_cluster)),
        "1": node("/1", "", Some(json!({}))),
    });
    // ringd does not use these fields. They give the JSON the shape of a store that etcd has saved.
    let queue = json!({ "Events": [null], "Size": 0, "Front": 0, "Back": 0, "Capacity": 1 });
    let history = json!({ "Queue": queue, "StartIndex": 0, "LastIndex": 0 });
    let tree = json!({
        "Root": node("/", "", Some(children)), "WatcherHub": { "EventHistory": history },
        "CurrentIndex": 1, "Stats": {}, "CurrentVersion": 2,
    });
    tree.to_string().into_bytes()
}

fn known(root: &Node, index: u64) -> Option<Known> {
    let mut known = Known { index, ..Known::default() };
    let Some(of_cluster) = root.child("0") else { return Some(known) };
    let id = |name: &str| u64::from_str_radix(name, 16).ok();
    if let Some(members) = of_cluster.child("members").and_then(|node| node.children.as_ref()) {
        for (name, member) in members {
            known.cluster.insert(read_member(id(name)?, member)?);
        }
    }
    if let Some(removed) =
        of_cluster.child("removed_members").and_then(|node| node.children.as_ref())
    {
        let removed: Option<Vec<u64>> = removed.keys().map(|name| id(name)).collect();
        known.cluster = known.cluster.with_removed(removed?);
    }
    known.version = of_cluster.child("version").map(|node| node.value.clone());
    Some(known)
}

fn read_member(id: u64, node: &Node) -> Option<Member> {
    let raft = &node.child("raftAttributes")?.value;
    // Missing until the member has started for the first time.
    let told = node.child("attributes").map_or("{}", |node| node.value.as_str());
    let mut record: serde_json::Map<String, serde_json::Value> = serde_json::from_str(raft).ok()?;
    record.extend(serde_json::from_str::<serde_json::Map<_, _>>(told).ok()?);
    record.insert("id".to_owned(), id.into());
    Member::read(&serde_json::to_vec(&record).ok()?).ok()
}
