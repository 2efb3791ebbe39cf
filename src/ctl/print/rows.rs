//! Columns of the outputs that have one row per member or endpoint. The `simple` format joins them with commas.

use super::Health;
use crate::proto::etcdserverpb as pb;

pub const MEMBER: [&str; 6] = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
pub const HEALTH: [&str; 4] = ["ENDPOINT", "HEALTH", "TOOK", "ERROR"];
pub const HASH_KV: [&str; 3] = ["ENDPOINT", "HASH", "HASH REVISION"];
pub const STATUS: [&str; 16] = [
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

pub fn member(member: &pb::Member) -> [String; 6] {
    [
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        member.name.clone(),
        member.peer_urls.join(","),
        member.client_urls.join(","),
        member.is_learner.to_string(),
    ]
}

pub fn health(health: &Health) -> [String; 4] {
    let Health { endpoint, is_healthy, took, error } = health;
    [endpoint.clone(), is_healthy.to_string(), took.clone(), error.clone()]
}

pub fn hash_kv((endpoint, response): &(String, pb::HashKvResponse)) -> [String; 3] {
    [endpoint.clone(), response.hash.to_string(), response.hash_revision.to_string()]
}

pub fn status((endpoint, status): &(String, pb::StatusResponse)) -> [String; 16] {
    let member_id = status.header.as_ref().map_or(0, |header| header.member_id);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    [
        endpoint.clone(),
        format!("{member_id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size as u64),
        size(status.db_size_in_use as u64),
        format!("{}%", percentage_not_in_use(status)),
        size(status.db_size_quota as u64),
        (status.leader == member_id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn percentage_not_in_use(status: &pb::StatusResponse) -> i128 {
    let (all, in_use) = (i128::from(status.db_size), i128::from(status.db_size_in_use));
    // The server may not have reported its size yet.
    if all == 0 { 0 } else { 100 - in_use * 100 / all }
}

/// Formats a size in decimal units: `20 kB`, `1.1 GB`.
pub fn size(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let (mut value, mut unit) = (bytes as f64, 0);
    while value >= 1000.0 && unit + 1 < units.len() {
        value /= 1000.0;
        unit += 1;
    }
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    let name = units.get(unit).copied().unwrap_or_default();
    if value < 10.0 { format!("{value:.1} {name}") } else { format!("{value:.0} {name}") }
}
