//! `--write-out=simple`: the default format, for people and for scripts that need raw keys and values.

use super::{CommandResult, Health, Text, alarm_name, line, rows};
use crate::proto::authpb::{Permission, permission::Type};
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::{etcdserverpb as pb, mvccpb};

/// Range end of a permission that has no upper bound.
const OPEN_END: &[u8] = b"\0";

pub struct Simple<'a> {
    pub hex: bool,
    pub value_only: bool,
    pub text: &'a mut Text,
}

impl Simple<'_> {
    pub fn print_result(&mut self, result: &CommandResult<'_>) {
        match result {
            CommandResult::Get(response) => self.kvs(&response.kvs),
            CommandResult::Put(response) => self.put(response),
            CommandResult::Delete(response) => self.delete(response),
            CommandResult::Txn(response) => self.txn(response),
            CommandResult::Watch(response) => {
                response.events.iter().for_each(|event| self.event(event))
            }
            CommandResult::LeaseTimeToLive(response, keys) => self.time_to_live(response, *keys),
            CommandResult::LeaseList(response) => {
                self.line(format_args!("found {} leases", response.leases.len()));
                response
                    .leases
                    .iter()
                    .for_each(|lease| self.line(format_args!("{:016x}", lease.id)));
            }
            CommandResult::MemberList(response) => {
                response.members.iter().for_each(|member| self.row(&rows::member(member)));
            }
            CommandResult::EndpointHealth(endpoints) => {
                endpoints.iter().for_each(|one| self.health(one))
            }
            CommandResult::EndpointStatus(endpoints) => {
                endpoints.iter().for_each(|endpoint| self.row(&rows::status(endpoint)));
            }
            CommandResult::EndpointHashKv(endpoints) => {
                endpoints.iter().for_each(|endpoint| self.row(&rows::hash_kv(endpoint)));
            }
            CommandResult::Alarm(response) => {
                response.alarms.iter().for_each(|alarm| self.alarm(alarm))
            }
            CommandResult::RoleGet(role, response) => self.role(role, &response.perm),
            CommandResult::RoleList(response) => {
                response.roles.iter().for_each(|role| self.line(role))
            }
            CommandResult::UserList(response) => {
                response.users.iter().for_each(|user| self.line(user))
            }
            CommandResult::AuthStatus(response) => {
                self.line(format_args!("Authentication Status: {}", response.enabled));
                self.line(format_args!("AuthRevision: {}", response.auth_revision));
            }
            CommandResult::RoleRevokePermission(role, key, end, _) => self.revoked(role, key, end),
            _ => self.line(done(result)),
        }
    }

    fn line(&mut self, text: impl std::fmt::Display) {
        line(&mut self.text.out, text);
    }

    fn row(&mut self, cells: &[String]) {
        self.line(cells.join(", "));
    }

    /// Prints a line of raw bytes. With `--hex`, prints each byte as an escape such as `\x61`.
    fn bytes(&mut self, bytes: &[u8]) {
        if self.hex {
            let escaped = bytes.iter().map(|byte| format!("\\x{byte:02x}"));
            return self.line(escaped.collect::<String>());
        }
        self.add(&[bytes, b"\n"]);
    }

    fn kv(&mut self, kv: &mvccpb::KeyValue) {
        if !self.value_only {
            self.bytes(&kv.key);
        }
        self.bytes(&kv.value);
    }

    fn kvs(&mut self, kvs: &[mvccpb::KeyValue]) {
        kvs.iter().for_each(|kv| self.kv(kv));
    }

    fn put(&mut self, response: &pb::PutResponse) {
        self.line("OK");
        response.prev_kv.iter().for_each(|kv| self.kv(kv));
    }

    fn delete(&mut self, response: &pb::DeleteRangeResponse) {
        self.line(response.deleted);
        self.kvs(&response.prev_kvs);
    }

    fn txn(&mut self, response: &pb::TxnResponse) {
        self.line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
        for response in &response.responses {
            self.line("");
            match &response.response {
                Some(Response::ResponseRange(response)) => self.kvs(&response.kvs),
                Some(Response::ResponsePut(response)) => self.put(response),
                Some(Response::ResponseDeleteRange(response)) => self.delete(response),
                Some(Response::ResponseTxn(response)) => self.txn(response),
                None => {}
            }
        }
    }

    fn event(&mut self, event: &mvccpb::Event) {
        self.line(event.r#type().as_str_name());
        event.prev_kv.iter().for_each(|kv| self.kv(kv));
        self.kv(&event.kv.clone().unwrap_or_default());
    }

    fn time_to_live(&mut self, response: &pb::LeaseTimeToLiveResponse, keys: bool) {
        let pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl, .. } = response;
        if (*granted_ttl, *ttl) == (0, -1) {
            return self.line(format_args!("lease {id:016x} already expired"));
        }
        let lease = format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)");
        self.add(&[lease.as_bytes()]);
        if keys {
            self.add(&[b", attached keys([", &response.keys.join(&b' '), b"])"]);
        }
        self.line("");
    }

    fn health(&mut self, health: &Health) {
        let Health { endpoint, took, error, .. } = health;
        if error.is_empty() {
            self.line(format_args!(
                "{endpoint} is healthy: successfully committed proposal: took = {took}"
            ));
        } else {
            let text = format_args!("{endpoint} is unhealthy: failed to commit proposal: {error}");
            line(&mut self.text.err, text);
        }
    }

    /// Prints an alarm in Go's protobuf text format: zero fields are omitted, and two spaces separate the others.
    fn alarm(&mut self, alarm: &pb::AlarmMember) {
        let member = (alarm.member_id != 0).then(|| format!("memberID:{}", alarm.member_id));
        let kind = (alarm.alarm != 0).then(|| format!("alarm:{}", alarm_name(alarm.alarm)));
        self.line(member.into_iter().chain(kind).collect::<Vec<_>>().join("  "));
    }

    fn role(&mut self, role: &str, permissions: &[Permission]) {
        self.line(format_args!("Role {role}"));
        // Role root may do everything, although it has no permissions.
        let everything = [Permission {
            perm_type: Type::Readwrite.into(),
            key: "".into(),
            range_end: OPEN_END.into(),
        }];
        let is_root = role == "root" && permissions.is_empty();
        let permissions = if is_root { &everything[..] } else { permissions };
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            self.line(title);
            for one in permissions {
                if one.perm_type() == kind || one.perm_type() == Type::Readwrite {
                    self.permission(one);
                }
            }
        }
    }

    fn permission(&mut self, permission: &Permission) {
        let (key, end) = (&permission.key[..], &permission.range_end[..]);
        if end.is_empty() {
            self.add(&[b"\t", key]);
        } else {
            self.add(&[b"\t"]);
            self.range(key, end);
            if !key.is_empty() && is_prefix_range(key, end) {
                self.add(&[b" (prefix ", key, b")"]);
            }
        }
        self.line("");
    }

    fn range(&mut self, key: &[u8], end: &[u8]) {
        if end == OPEN_END {
            self.add(&[b"[", key, b", <open ended>"]);
        } else {
            self.add(&[b"[", key, b", ", end, b")"]);
        }
    }

    fn revoked(&mut self, role: &str, key: &[u8], end: &[u8]) {
        if end.is_empty() {
            self.add(&[b"Permission of key ", key]);
        } else {
            self.add(&[b"Permission of range "]);
            self.range(key, end);
        }
        self.line(format_args!(" is revoked from role {role}"));
    }

    /// Appends bytes to the current line.
    fn add(&mut self, parts: &[&[u8]]) {
        parts.iter().for_each(|part| self.text.out.extend_from_slice(part));
    }
}

/// Returns the confirmation message of a successful command.
fn done(result: &CommandResult<'_>) -> String {
    let cluster = result.header().map_or(0, |header| header.cluster_id);
    let downgrade = |what: &str, response: &pb::DowngradeResponse| {
        format!("Downgrade {what} success, cluster version {}", response.version)
    };
    match result {
        CommandResult::LeaseGrant(pb::LeaseGrantResponse { id, ttl, .. }) => {
            format!("lease {id:016x} granted with TTL({ttl}s)")
        }
        CommandResult::LeaseRevoke(id, _) => format!("lease {id:016x} revoked"),
        CommandResult::LeaseKeepAlive(pb::LeaseKeepAliveResponse { id, ttl, .. }) => {
            format!("lease {id:016x} keepalived with TTL({ttl})")
        }
        CommandResult::MemberAdd(response) => {
            let member = response.member.clone().unwrap_or_default();
            let learner = if member.is_learner { "as learner " } else { "" };
            format!("Member {:16x} added {learner}to cluster {cluster:16x}", member.id)
        }
        CommandResult::MemberRemove(id, _) => {
            format!("Member {id:16x} removed from cluster {cluster:16x}")
        }
        CommandResult::MemberUpdate(id, _) => {
            format!("Member {id:16x} updated in cluster {cluster:16x}")
        }
        CommandResult::MemberPromote(id, _) => {
            format!("Member {id:16x} promoted in cluster {cluster:16x}")
        }
        CommandResult::MoveLeader(from, to, _) => {
            format!("Leadership transferred from {from:x} to {to:x}")
        }
        CommandResult::DowngradeValidate(response) => downgrade("validate", response),
        CommandResult::DowngradeEnable(response) => downgrade("enable", response),
        CommandResult::DowngradeCancel(response) => downgrade("cancel", response),
        CommandResult::RoleAdd(role, _) => format!("Role {role} created"),
        CommandResult::RoleDelete(role, _) => format!("Role {role} deleted"),
        CommandResult::RoleGrantPermission(role, _) => format!("Role {role} updated"),
        CommandResult::UserAdd(user, _) => format!("User {user} created"),
        CommandResult::UserGet(user, response) => {
            let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
            format!("User: {user}\nRoles:{roles}")
        }
        CommandResult::UserChangePassword(_) => "Password updated".to_owned(),
        CommandResult::UserGrantRole(user, role, _) => {
            format!("Role {role} is granted to user {user}")
        }
        CommandResult::UserRevokeRole(user, role, _) => {
            format!("Role {role} is revoked from user {user}")
        }
        CommandResult::UserDelete(user, _) => format!("User {user} deleted"),
        other => unreachable!("{other:?} is more than a line"),
    }
}

/// Whether the range contains exactly the keys that have `key` as a prefix.
fn is_prefix_range(key: &[u8], end: &[u8]) -> bool {
    let highest = key.iter().rev().take_while(|byte| **byte == u8::MAX).count();
    match key[..key.len() - highest].split_last() {
        Some((last, before)) => end == [before, &[last + 1]].concat(),
        None => end == OPEN_END,
    }
}
