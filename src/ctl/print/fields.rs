//! `--write-out=fields`: one field per line. As in etcdctl, this format is not supported for `user get`, `user list`,
//! downgrades, membership changes, `auth status` and `move-leader`.

use super::{CommandResult, Health, alarm_name, line};
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::{etcdserverpb as pb, mvccpb};
use std::fmt::Display;

pub struct Fields<'a> {
    pub hex: bool,
    pub out: &'a mut Vec<u8>,
}

impl Fields<'_> {
    /// Prints a command's result in the format of `--write-out=fields`. Returns false if that format does not support
    /// this kind of result.
    pub fn print_result(&mut self, result: &CommandResult<'_>) -> bool {
        match result {
            CommandResult::Get(response) => self.get(response),
            CommandResult::Put(response) => self.put(response),
            CommandResult::Delete(response) => self.delete(response),
            CommandResult::Txn(response) => self.txn(response),
            CommandResult::Watch(response) => {
                self.header(result.header());
                response.events.iter().for_each(|event| self.event(event));
            }
            CommandResult::LeaseGrant(pb::LeaseGrantResponse { id, ttl, .. })
            | CommandResult::LeaseKeepAlive(pb::LeaseKeepAliveResponse { id, ttl, .. }) => {
                self.header(result.header());
                self.lease("ID", *id);
                self.field("TTL", ttl);
            }
            CommandResult::LeaseTimeToLive(response, _) => {
                self.header(result.header());
                self.lease("ID", response.id);
                self.field("TTL", response.ttl);
                self.field("GrantedTTL", response.granted_ttl);
                response.keys.iter().for_each(|key| self.text("Key", key));
            }
            CommandResult::LeaseList(response) => {
                self.header(result.header());
                response.leases.iter().for_each(|lease| self.lease("ID", lease.id));
            }
            CommandResult::MemberList(response) => {
                self.header(result.header());
                response.members.iter().for_each(|member| self.member(member));
            }
            CommandResult::EndpointHealth(endpoints) => {
                endpoints.iter().for_each(|one| self.health(one))
            }
            CommandResult::EndpointStatus(endpoints) => {
                endpoints.iter().for_each(|(endpoint, status)| self.status(endpoint, status));
            }
            CommandResult::EndpointHashKv(endpoints) => {
                endpoints.iter().for_each(|(endpoint, response)| self.hash_kv(endpoint, response));
            }
            CommandResult::Alarm(response) => {
                self.header(result.header());
                response.alarms.iter().for_each(|alarm| self.alarm(alarm));
            }
            CommandResult::RoleGet(_, response) => {
                self.header(result.header());
                for permission in &response.perm {
                    // etcdctl prints two spaces here.
                    line(
                        self.out,
                        format_args!("\"PermType\" :  {}", permission.perm_type().as_str_name()),
                    );
                    self.text("Key", &permission.key);
                    self.text("RangeEnd", &permission.range_end);
                }
            }
            CommandResult::RoleList(response) => {
                self.header(result.header());
                let roles =
                    response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes())));
                line(self.out, format_args!("\"Roles\" :{}", roles.collect::<String>()));
            }
            CommandResult::LeaseRevoke(..)
            | CommandResult::RoleAdd(..)
            | CommandResult::RoleDelete(..)
            | CommandResult::RoleGrantPermission(..)
            | CommandResult::RoleRevokePermission(..)
            | CommandResult::UserAdd(..)
            | CommandResult::UserChangePassword(_)
            | CommandResult::UserGrantRole(..)
            | CommandResult::UserRevokeRole(..)
            | CommandResult::UserDelete(..) => self.header(result.header()),
            CommandResult::MemberAdd(_)
            | CommandResult::MemberRemove(..)
            | CommandResult::MemberUpdate(..)
            | CommandResult::MemberPromote(..)
            | CommandResult::MoveLeader(..)
            | CommandResult::DowngradeValidate(_)
            | CommandResult::DowngradeEnable(_)
            | CommandResult::DowngradeCancel(_)
            | CommandResult::UserGet(..)
            | CommandResult::UserList(_)
            | CommandResult::AuthStatus(_) => return false,
        }
        true
    }

    fn field(&mut self, name: &str, value: impl Display) {
        line(self.out, format_args!("\"{name}\" : {value}"));
    }

    fn text(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.field(name, quote(value.as_ref()));
    }

    /// Prints a member ID or cluster ID.
    fn id(&mut self, name: &str, id: u64) {
        if self.hex { self.field(name, format_args!("{id:x}")) } else { self.field(name, id) }
    }

    fn lease(&mut self, name: &str, id: i64) {
        if self.hex { self.field(name, format_args!("{id:016x}")) } else { self.field(name, id) }
    }

    fn header(&mut self, header: Option<&pb::ResponseHeader>) {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    /// Prints the fields of a key-value pair, one per line. `before` is put in front of each field name: `Prev` turns
    /// `Key` into `PrevKey`.
    fn kv(&mut self, before: &str, kv: &mvccpb::KeyValue) {
        self.text(&format!("{before}Key"), &kv.key);
        self.field(&format!("{before}CreateRevision"), kv.create_revision);
        self.field(&format!("{before}ModRevision"), kv.mod_revision);
        self.field(&format!("{before}Version"), kv.version);
        self.text(&format!("{before}Value"), &kv.value);
        self.lease(&format!("{before}Lease"), kv.lease);
    }

    fn get(&mut self, response: &pb::RangeResponse) {
        self.header(response.header.as_ref());
        response.kvs.iter().for_each(|kv| self.kv("", kv));
        self.field("More", response.more);
        self.field("Count", response.count);
    }

    fn put(&mut self, response: &pb::PutResponse) {
        self.header(response.header.as_ref());
        response.prev_kv.iter().for_each(|kv| self.kv("Prev", kv));
    }

    fn delete(&mut self, response: &pb::DeleteRangeResponse) {
        self.header(response.header.as_ref());
        self.field("Deleted", response.deleted);
        response.prev_kvs.iter().for_each(|kv| self.kv("Prev", kv));
    }

    fn txn(&mut self, response: &pb::TxnResponse) {
        self.header(response.header.as_ref());
        self.field("Succeeded", response.succeeded);
        for response in &response.responses {
            match &response.response {
                Some(Response::ResponseRange(response)) => self.get(response),
                Some(Response::ResponsePut(response)) => self.put(response),
                Some(Response::ResponseDeleteRange(response)) => self.delete(response),
                Some(Response::ResponseTxn(response)) => self.txn(response),
                None => {}
            }
        }
    }

    fn event(&mut self, event: &mvccpb::Event) {
        self.field("Type", event.r#type().as_str_name());
        event.prev_kv.iter().for_each(|kv| self.kv("Prev", kv));
        self.kv("", &event.kv.clone().unwrap_or_default());
    }

    fn member(&mut self, member: &pb::Member) {
        self.id("ID", member.id);
        self.text("Name", &member.name);
        member.peer_urls.iter().for_each(|url| self.text("PeerURL", url));
        member.client_urls.iter().for_each(|url| self.text("ClientURL", url));
        self.field("IsLearner", member.is_learner);
        line(self.out, "");
    }

    fn health(&mut self, health: &Health) {
        self.text("Endpoint", &health.endpoint);
        self.field("Health", health.is_healthy);
        self.field("Took", &health.took);
        self.field("Error", &health.error);
        line(self.out, "");
    }

    fn status(&mut self, endpoint: &str, status: &pb::StatusResponse) {
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        self.header(status.header.as_ref());
        self.text("Version", &status.version);
        self.text("StorageVersion", &status.storage_version);
        self.field("DBSize", status.db_size);
        self.field("DBSizeInUse", status.db_size_in_use);
        self.field("DBSizeQuota", status.db_size_quota);
        self.field("Leader", status.leader);
        self.field("IsLearner", status.is_learner);
        self.field("RaftIndex", status.raft_index);
        self.field("RaftAppliedIndex", status.raft_applied_index);
        self.field("Errors", format_args!("[{}]", status.errors.join(" ")));
        self.text("Endpoint", endpoint);
        self.text("DowngradeTargetVersion", downgrade.target_version);
        self.field("DowngradeEnabled", downgrade.enabled);
        line(self.out, "");
    }

    fn hash_kv(&mut self, endpoint: &str, response: &pb::HashKvResponse) {
        self.header(response.header.as_ref());
        self.text("Endpoint", endpoint);
        self.field("Hash", response.hash);
        self.field("HashRevision", response.hash_revision);
        line(self.out, "");
    }

    fn alarm(&mut self, alarm: &pb::AlarmMember) {
        self.id("MemberID", alarm.member_id);
        self.field("AlarmType", alarm_name(alarm.alarm));
        line(self.out, "");
    }
}
