//! Formats responses for `--write-out`. The output matches etcdctl 3.7.5 byte for byte, except as noted in
//! `protobuf.rs`.
//!
//! There is no I/O here: a [`Printer`] appends to buffers that the caller provides, and knows nothing about exit codes.
//!
//! ```text
//! simple.rs fields.rs json.rs table.rs protobuf.rs    one format each
//! rows.rs                                             the columns that `simple` and `table` have in common
//! ```

mod fields;
mod json;
mod protobuf;
mod rows;
mod simple;
pub mod table;

use crate::proto::etcdserverpb as pb;
use std::io::Write;

pub use rows::size;

pub use super::compat::print::*;

/// The value of `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Fields,
    Json,
    Table,
    Protobuf,
}

/// The result of a command, ready to print. A variant holds the server's response, and any arguments of the command
/// that the output needs, such as a member ID or a role name.
#[derive(Clone, Copy, Debug)]
pub enum CommandResult<'a> {
    Get(&'a pb::RangeResponse),
    Put(&'a pb::PutResponse),
    Delete(&'a pb::DeleteRangeResponse),
    Txn(&'a pb::TxnResponse),
    Watch(&'a pb::WatchResponse),

    LeaseGrant(&'a pb::LeaseGrantResponse),
    LeaseRevoke(i64, &'a pb::LeaseRevokeResponse),
    LeaseKeepAlive(&'a pb::LeaseKeepAliveResponse),
    /// The result of `lease timetolive`. The `bool` says whether to print the keys attached to the lease.
    LeaseTimeToLive(&'a pb::LeaseTimeToLiveResponse, bool),
    LeaseList(&'a pb::LeaseLeasesResponse),

    MemberAdd(&'a pb::MemberAddResponse),
    MemberRemove(u64, &'a pb::MemberRemoveResponse),
    MemberUpdate(u64, &'a pb::MemberUpdateResponse),
    MemberPromote(u64, &'a pb::MemberPromoteResponse),
    MemberList(&'a pb::MemberListResponse),

    EndpointHealth(&'a [Health]),
    /// The result of `endpoint status`: each endpoint's address with its response.
    EndpointStatus(&'a [(String, pb::StatusResponse)]),
    EndpointHashKv(&'a [(String, pb::HashKvResponse)]),
    /// The result of `move-leader`: the ID of the old leader, the ID of the new leader, and the response.
    MoveLeader(u64, u64, &'a pb::MoveLeaderResponse),
    Alarm(&'a pb::AlarmResponse),
    DowngradeValidate(&'a pb::DowngradeResponse),
    DowngradeEnable(&'a pb::DowngradeResponse),
    DowngradeCancel(&'a pb::DowngradeResponse),

    RoleAdd(&'a str, &'a pb::AuthRoleAddResponse),
    RoleGet(&'a str, &'a pb::AuthRoleGetResponse),
    RoleDelete(&'a str, &'a pb::AuthRoleDeleteResponse),
    RoleList(&'a pb::AuthRoleListResponse),
    RoleGrantPermission(&'a str, &'a pb::AuthRoleGrantPermissionResponse),
    /// The result of `role revoke-permission`: the role name, the key, the range end, and the response.
    RoleRevokePermission(&'a str, &'a [u8], &'a [u8], &'a pb::AuthRoleRevokePermissionResponse),

    UserAdd(&'a str, &'a pb::AuthUserAddResponse),
    UserGet(&'a str, &'a pb::AuthUserGetResponse),
    UserList(&'a pb::AuthUserListResponse),
    UserChangePassword(&'a pb::AuthUserChangePasswordResponse),
    /// The result of `user grant-role`: the user name, the role name, and the response.
    UserGrantRole(&'a str, &'a str, &'a pb::AuthUserGrantRoleResponse),
    UserRevokeRole(&'a str, &'a str, &'a pb::AuthUserRevokeRoleResponse),
    UserDelete(&'a str, &'a pb::AuthUserDeleteResponse),
    AuthStatus(&'a pb::AuthStatusResponse),
}

/// The health of one endpoint, as `endpoint health` prints it.
#[derive(Clone, Debug)]
pub struct Health {
    pub endpoint: String,
    pub is_healthy: bool,
    /// How long the health check took, formatted like a Go duration (`1.5ms`). Empty if connecting to the endpoint
    /// failed.
    pub took: String,
    /// Error message, or empty on success.
    pub error: String,
}

/// The output of a command.
#[derive(Debug, Default)]
pub struct Text {
    /// Bytes for standard output.
    pub out: Vec<u8>,
    /// Bytes for standard error.
    pub err: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
    /// Whether `--hex` is set.
    pub hex: bool,
    /// Whether `get --print-value-only` is set.
    pub value_only: bool,
}

impl Printer {
    /// Creates a printer for the format that `write_out` names. Returns `None` if the format is unknown.
    pub fn new(write_out: &str, hex: bool) -> Option<Printer> {
        let format = match write_out {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "table" => Format::Table,
            "protobuf" => Format::Protobuf,
            _ => return None,
        };
        Some(Printer { format, hex, value_only: false })
    }

    /// Appends the formatted response to `text`. Fails if the format does not support this kind of response.
    pub fn print(&self, result: &CommandResult<'_>, text: &mut Text) -> Result<(), String> {
        let Printer { format, hex, value_only } = *self;
        let (is_known, name) = match format {
            Format::Simple => {
                simple::Simple { hex, value_only, text }.print_result(result);
                return Ok(());
            }
            Format::Fields => {
                (fields::Fields { hex, out: &mut text.out }.print_result(result), "fields")
            }
            Format::Json => {
                json::print_result(result, hex, &mut text.out);
                return Ok(());
            }
            Format::Table => (table::print_result(result, &mut text.out), "table"),
            Format::Protobuf => (protobuf::print_result(result, &mut text.out), "protobuf"),
        };
        if is_known { Ok(()) } else { Err(format!("{name} not supported as output format")) }
    }
}

impl<'a> CommandResult<'a> {
    /// The response header. `None` for `endpoint` commands, which have one header per endpoint.
    fn header(&self) -> Option<&'a pb::ResponseHeader> {
        let header = match self {
            CommandResult::Get(response) => &response.header,
            CommandResult::Put(response) => &response.header,
            CommandResult::Delete(response) => &response.header,
            CommandResult::Txn(response) => &response.header,
            CommandResult::Watch(response) => &response.header,
            CommandResult::LeaseGrant(response) => &response.header,
            CommandResult::LeaseRevoke(_, response) => &response.header,
            CommandResult::LeaseKeepAlive(response) => &response.header,
            CommandResult::LeaseTimeToLive(response, _) => &response.header,
            CommandResult::LeaseList(response) => &response.header,
            CommandResult::MemberAdd(response) => &response.header,
            CommandResult::MemberRemove(_, response) => &response.header,
            CommandResult::MemberUpdate(_, response) => &response.header,
            CommandResult::MemberPromote(_, response) => &response.header,
            CommandResult::MemberList(response) => &response.header,
            CommandResult::EndpointHealth(_)
            | CommandResult::EndpointStatus(_)
            | CommandResult::EndpointHashKv(_) => {
                return None;
            }
            CommandResult::MoveLeader(_, _, response) => &response.header,
            CommandResult::Alarm(response) => &response.header,
            CommandResult::DowngradeValidate(response)
            | CommandResult::DowngradeEnable(response)
            | CommandResult::DowngradeCancel(response) => &response.header,
            CommandResult::RoleAdd(_, response) => &response.header,
            CommandResult::RoleGet(_, response) => &response.header,
            CommandResult::RoleDelete(_, response) => &response.header,
            CommandResult::RoleList(response) => &response.header,
            CommandResult::RoleGrantPermission(_, response) => &response.header,
            CommandResult::RoleRevokePermission(_, _, _, response) => &response.header,
            CommandResult::UserAdd(_, response) => &response.header,
            CommandResult::UserGet(_, response) => &response.header,
            CommandResult::UserList(response) => &response.header,
            CommandResult::UserChangePassword(response) => &response.header,
            CommandResult::UserGrantRole(_, _, response) => &response.header,
            CommandResult::UserRevokeRole(_, _, response) => &response.header,
            CommandResult::UserDelete(_, response) => &response.header,
            CommandResult::AuthStatus(response) => &response.header,
        };
        header.as_ref()
    }
}

fn line(out: &mut Vec<u8>, text: impl std::fmt::Display) {
    // Writing to a `Vec` cannot fail.
    let _ = writeln!(out, "{text}");
}

/// The name of an alarm type, or its number if the type is unknown.
fn alarm_name(alarm: i32) -> String {
    pb::AlarmType::try_from(alarm)
        .map_or_else(|_| alarm.to_string(), |known| known.as_str_name().to_owned())
}
