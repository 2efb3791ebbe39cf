//! `--write-out=json`: the response as Go's `encoding/json` writes its struct. Unlike in the gateway's JSON, integers
//! and enums are JSON numbers, and field names are spelled as in the struct.

use super::CommandResult;
use crate::gateway::{Escape, string};
use crate::proto::authpb::Permission;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::{etcdserverpb as pb, mvccpb};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::fmt::Display;
use std::io::Write;

/// Prints a command's result as JSON. If `hex` is set, the results of `member` commands show member and cluster IDs as
/// hexadecimal strings. As in etcdctl, other results ignore `hex`.
pub fn print_result(result: &CommandResult<'_>, hex: bool, out: &mut Vec<u8>) {
    match result {
        CommandResult::EndpointHealth(endpoints) => list_or_null(endpoints, out, |json, health| {
            json.always_text("endpoint", &health.endpoint);
            json.always("health", health.is_healthy);
            json.always_text("took", &health.took);
            json.text("error", &health.error);
        }),
        CommandResult::EndpointStatus(endpoints) => {
            list_or_null(endpoints, out, |json, (name, status)| {
                json.always_text("Endpoint", name);
                json.object("Status", |json| self::status(json, status));
            })
        }
        CommandResult::EndpointHashKv(endpoints) => {
            list_or_null(endpoints, out, |json, (name, hash)| {
                json.always_text("Endpoint", name);
                json.object("HashKV", |json| hash_kv(json, hash));
            })
        }
        _ => Json::write(out, |json| response(json, result, hex)),
    }
    out.push(b'\n');
}

fn response(json: &mut Json<'_>, result: &CommandResult<'_>, hex: bool) {
    match result {
        CommandResult::Watch(response) => return watch(json, response),
        // Lease responses have the header's fields inline, not in a nested object.
        CommandResult::LeaseGrant(response) => {
            header(json, result.header());
            json.always("ID", response.id);
            json.always("TTL", response.ttl);
            return json.always_text("Error", &response.error);
        }
        CommandResult::LeaseKeepAlive(response) => {
            header(json, result.header());
            json.always("ID", response.id);
            return json.always("TTL", response.ttl);
        }
        CommandResult::LeaseTimeToLive(response, _) => {
            header(json, result.header());
            return time_to_live(json, response);
        }
        CommandResult::LeaseList(response) => {
            header(json, result.header());
            return json.always_list("leases", &response.leases, |json, lease| {
                json.always("id", lease.id);
            });
        }
        CommandResult::MemberAdd(_)
        | CommandResult::MemberRemove(..)
        | CommandResult::MemberUpdate(..)
        | CommandResult::MemberPromote(..)
        | CommandResult::MemberList(_)
            if hex =>
        {
            return members_in_hex(json, result);
        }
        CommandResult::Get(response) => return get(json, response),
        CommandResult::Put(response) => return put(json, response),
        CommandResult::Delete(response) => return delete(json, response),
        CommandResult::Txn(response) => return txn(json, response),
        _ => {}
    }
    json.optional("header", result.header(), |json, value| header(json, Some(value)));
    match result {
        CommandResult::MemberAdd(pb::MemberAddResponse { member: added, members, .. }) => {
            json.optional("member", added.as_ref(), member);
            json.list("members", members, member);
        }
        CommandResult::MemberRemove(_, pb::MemberRemoveResponse { members, .. })
        | CommandResult::MemberUpdate(_, pb::MemberUpdateResponse { members, .. })
        | CommandResult::MemberPromote(_, pb::MemberPromoteResponse { members, .. })
        | CommandResult::MemberList(pb::MemberListResponse { members, .. }) => {
            json.list("members", members, member);
        }
        CommandResult::Alarm(response) => json.list("alarms", &response.alarms, |json, alarm| {
            json.number("memberID", alarm.member_id);
            json.number("alarm", alarm.alarm);
        }),
        CommandResult::DowngradeValidate(response)
        | CommandResult::DowngradeEnable(response)
        | CommandResult::DowngradeCancel(response) => json.text("version", &response.version),
        CommandResult::RoleGet(_, response) => json.list("perm", &response.perm, permission),
        CommandResult::RoleList(response) => json.texts("roles", &response.roles),
        CommandResult::UserGet(_, response) => json.texts("roles", &response.roles),
        CommandResult::UserList(response) => json.texts("users", &response.users),
        CommandResult::AuthStatus(response) => {
            json.flag("enabled", response.enabled);
            json.number("authRevision", response.auth_revision);
        }
        _ => {}
    }
}

fn header(json: &mut Json<'_>, header: Option<&pb::ResponseHeader>) {
    if let Some(header) = header {
        json.number("cluster_id", header.cluster_id);
        json.number("member_id", header.member_id);
        json.number("revision", header.revision);
        json.number("raft_term", header.raft_term);
    }
}

fn kv(json: &mut Json<'_>, kv: &mvccpb::KeyValue) {
    json.bytes("key", &kv.key);
    json.number("create_revision", kv.create_revision);
    json.number("mod_revision", kv.mod_revision);
    json.number("version", kv.version);
    json.bytes("value", &kv.value);
    json.number("lease", kv.lease);
}

fn get(json: &mut Json<'_>, response: &pb::RangeResponse) {
    json.optional("header", response.header.as_ref(), |json, value| header(json, Some(value)));
    json.list("kvs", &response.kvs, kv);
    json.flag("more", response.more);
    json.number("count", response.count);
}

fn put(json: &mut Json<'_>, response: &pb::PutResponse) {
    json.optional("header", response.header.as_ref(), |json, value| header(json, Some(value)));
    json.optional("prev_kv", response.prev_kv.as_ref(), kv);
}

fn delete(json: &mut Json<'_>, response: &pb::DeleteRangeResponse) {
    json.optional("header", response.header.as_ref(), |json, value| header(json, Some(value)));
    json.number("deleted", response.deleted);
    json.list("prev_kvs", &response.prev_kvs, kv);
}

fn txn(json: &mut Json<'_>, response: &pb::TxnResponse) {
    json.optional("header", response.header.as_ref(), |json, value| header(json, Some(value)));
    json.flag("succeeded", response.succeeded);
    json.list("responses", &response.responses, |json, response| {
        json.object("Response", |json| match &response.response {
            Some(Response::ResponseRange(response)) => {
                json.object("response_range", |json| get(json, response));
            }
            Some(Response::ResponsePut(response)) => {
                json.object("response_put", |json| put(json, response));
            }
            Some(Response::ResponseDeleteRange(response)) => {
                json.object("response_delete_range", |json| delete(json, response));
            }
            Some(Response::ResponseTxn(response)) => {
                json.object("response_txn", |json| txn(json, response));
            }
            None => {}
        });
    });
}

fn watch(json: &mut Json<'_>, response: &pb::WatchResponse) {
    json.object("Header", |json| header(json, response.header.as_ref()));
    json.name("Events");
    list_or_null(&response.events, json.out, |json, event| {
        json.number("type", event.r#type);
        json.optional("kv", event.kv.as_ref(), kv);
        json.optional("prev_kv", event.prev_kv.as_ref(), kv);
    });
    json.always("CompactRevision", response.compact_revision);
    json.always("Canceled", response.canceled);
    json.always("Created", response.created);
    json.always_text("CancelReason", &response.cancel_reason);
}

fn time_to_live(json: &mut Json<'_>, response: &pb::LeaseTimeToLiveResponse) {
    json.always("id", response.id);
    json.always("ttl", response.ttl);
    json.always("granted-ttl", response.granted_ttl);
    let keys: Vec<String> = response.keys.iter().map(|key| base64(key)).collect();
    match &keys[..] {
        [] => json.always("keys", "null"),
        keys => json.always("keys", format_args!("[{}]", keys.join(","))),
    }
}

fn member(json: &mut Json<'_>, member: &pb::Member) {
    json.number("ID", member.id);
    rest_of_member(json, member);
}

fn rest_of_member(json: &mut Json<'_>, member: &pb::Member) {
    json.text("name", &member.name);
    json.texts("peerURLs", &member.peer_urls);
    json.texts("clientURLs", &member.client_urls);
    json.flag("isLearner", member.is_learner);
}

fn member_in_hex(json: &mut Json<'_>, member: &pb::Member) {
    json.always_text("ID", &format!("{:x}", member.id));
    rest_of_member(json, member);
}

fn members_in_hex(json: &mut Json<'_>, result: &CommandResult<'_>) {
    let header = result.header().copied().unwrap_or_default();
    json.object("header", |json| {
        json.always_text("cluster_id", &format!("{:x}", header.cluster_id));
        json.always_text("member_id", &format!("{:x}", header.member_id));
        json.number("revision", header.revision);
        json.number("raft_term", header.raft_term);
    });
    let members = match result {
        CommandResult::MemberAdd(response) => {
            json.optional("member", response.member.as_ref(), member_in_hex);
            &response.members
        }
        CommandResult::MemberRemove(_, response) => &response.members,
        CommandResult::MemberUpdate(_, response) => &response.members,
        CommandResult::MemberPromote(_, response) => &response.members,
        CommandResult::MemberList(response) => &response.members,
        other => unreachable!("{other:?} has no members"),
    };
    json.always_list("members", members, member_in_hex);
}

fn permission(json: &mut Json<'_>, permission: &Permission) {
    json.number("permType", permission.perm_type);
    json.bytes("key", &permission.key);
    json.bytes("range_end", &permission.range_end);
}

fn status(json: &mut Json<'_>, status: &pb::StatusResponse) {
    json.optional("header", status.header.as_ref(), |json, value| header(json, Some(value)));
    json.text("version", &status.version);
    json.number("dbSize", status.db_size);
    json.number("leader", status.leader);
    json.number("raftIndex", status.raft_index);
    json.number("raftTerm", status.raft_term);
    json.number("raftAppliedIndex", status.raft_applied_index);
    json.texts("errors", &status.errors);
    json.number("dbSizeInUse", status.db_size_in_use);
    json.flag("isLearner", status.is_learner);
    json.text("storageVersion", &status.storage_version);
    json.number("dbSizeQuota", status.db_size_quota);
    json.optional("downgradeInfo", status.downgrade_info.as_ref(), |json, info| {
        json.flag("enabled", info.enabled);
        json.text("targetVersion", &info.target_version);
    });
}

fn hash_kv(json: &mut Json<'_>, response: &pb::HashKvResponse) {
    json.optional("header", response.header.as_ref(), |json, value| header(json, Some(value)));
    json.number("hash", response.hash);
    json.number("compact_revision", response.compact_revision);
    json.number("hash_revision", response.hash_revision);
}

/// Writes a list, or `null` if it is empty, as Go does for a nil slice.
fn list_or_null<T>(items: &[T], out: &mut Vec<u8>, fields: impl Fn(&mut Json<'_>, &T)) {
    if items.is_empty() { out.extend_from_slice(b"null") } else { list(items, out, fields) }
}

fn list<T>(items: &[T], out: &mut Vec<u8>, fields: impl Fn(&mut Json<'_>, &T)) {
    out.push(b'[');
    for (at, item) in items.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        Json::write(out, |json| fields(json, item));
    }
    out.push(b']');
}

/// Encodes bytes as a quoted base64 string.
fn base64(bytes: &[u8]) -> String {
    format!("\"{}\"", STANDARD.encode(bytes))
}

/// Encodes text as a quoted JSON string.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    string(text, Escape::Html, &mut out);
    out
}

/// Writes a JSON object field by field. A field with a zero or empty value is omitted, unless it is written with a
/// method whose name starts with `always`.
struct Json<'a> {
    out: &'a mut Vec<u8>,
    is_empty: bool,
}

impl Json<'_> {
    fn write(out: &mut Vec<u8>, fields: impl FnOnce(&mut Json<'_>)) {
        out.push(b'{');
        fields(&mut Json { out, is_empty: true });
        out.push(b'}');
    }

    fn name(&mut self, name: &str) {
        if !std::mem::take(&mut self.is_empty) {
            self.out.push(b',');
        }
        let _ = write!(self.out, "\"{name}\":");
    }

    fn always(&mut self, name: &str, value: impl Display) {
        self.name(name);
        // Writing to a `Vec` cannot fail.
        let _ = write!(self.out, "{value}");
    }

    fn always_text(&mut self, name: &str, value: &str) {
        self.always(name, escaped(value));
    }

    fn always_list<T>(&mut self, name: &str, items: &[T], fields: impl Fn(&mut Json<'_>, &T)) {
        self.name(name);
        list(items, self.out, fields);
    }

    fn number<N: Display + Default + PartialEq>(&mut self, name: &str, value: N) {
        if value != N::default() {
            self.always(name, value);
        }
    }

    fn flag(&mut self, name: &str, value: bool) {
        if value {
            self.always(name, value);
        }
    }

    fn text(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.always_text(name, value);
        }
    }

    fn texts(&mut self, name: &str, values: &[String]) {
        if !values.is_empty() {
            let values: Vec<String> = values.iter().map(|value| escaped(value)).collect();
            self.always(name, format_args!("[{}]", values.join(",")));
        }
    }

    fn bytes(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            self.always(name, base64(value));
        }
    }

    fn list<T>(&mut self, name: &str, items: &[T], fields: impl Fn(&mut Json<'_>, &T)) {
        if !items.is_empty() {
            self.always_list(name, items, fields);
        }
    }

    fn object(&mut self, name: &str, fields: impl FnOnce(&mut Json<'_>)) {
        self.name(name);
        Json::write(self.out, fields);
    }

    fn optional<T>(
        &mut self,
        name: &str,
        value: Option<&T>,
        fields: impl FnOnce(&mut Json<'_>, &T),
    ) {
        if let Some(value) = value {
            self.object(name, |json| fields(json, value));
        }
    }
}
