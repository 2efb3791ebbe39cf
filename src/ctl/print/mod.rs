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

/// The value of `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Fields,
    Json,
    Table,
    Protobuf,
}

/// The result of a command, ready to print. Values next to a response are arguments of the request.
#[derive(Clone, Copy, Debug)]
pub enum Answer<'a> {
    Get(&'a pb::RangeResponse),
    Put(&'a pb::PutResponse),
    Delete(&'a pb::DeleteRangeResponse),
    Txn(&'a pb::TxnResponse),
    Watch(&'a pb::WatchResponse),

    LeaseGrant(&'a pb::LeaseGrantResponse),
    LeaseRevoke(i64, &'a pb::LeaseRevokeResponse),
    LeaseKeepAlive(&'a pb::LeaseKeepAliveResponse),
    /// The flag says whether to print the lease's keys.
    LeaseTimeToLive(&'a pb::LeaseTimeToLiveResponse, bool),
    LeaseList(&'a pb::LeaseLeasesResponse),

    MemberAdd(&'a pb::MemberAddResponse),
    MemberRemove(u64, &'a pb::MemberRemoveResponse),
    MemberUpdate(u64, &'a pb::MemberUpdateResponse),
    MemberPromote(u64, &'a pb::MemberPromoteResponse),
    MemberList(&'a pb::MemberListResponse),

    EndpointHealth(&'a [Health]),
    /// Pairs of an endpoint and its status.
    EndpointStatus(&'a [(String, pb::StatusResponse)]),
    EndpointHashKv(&'a [(String, pb::HashKvResponse)]),
    /// IDs of the old leader and the new leader.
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
    /// Role, key and range end.
    RoleRevokePermission(&'a str, &'a [u8], &'a [u8], &'a pb::AuthRoleRevokePermissionResponse),

    UserAdd(&'a str, &'a pb::AuthUserAddResponse),
    UserGet(&'a str, &'a pb::AuthUserGetResponse),
    UserList(&'a pb::AuthUserListResponse),
    UserChangePassword(&'a pb::AuthUserChangePasswordResponse),
    /// User name and role name.
    UserGrantRole(&'a str, &'a str, &'a pb::AuthUserGrantRoleResponse),
    UserRevokeRole(&'a str, &'a str, &'a pb::AuthUserRevokeRoleResponse),
    UserDelete(&'a str, &'a pb::AuthUserDeleteResponse),
    AuthStatus(&'a pb::AuthStatusResponse),
}

/// One line of `endpoint health`.
#[derive(Clone, Debug)]
pub struct Health {
    pub endpoint: String,
    pub is_healthy: bool,
    /// How long the request took, as Go writes a duration; empty if there was no connection.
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
    /// Returns `None` if `write_out` is not a known format.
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
    pub fn print(&self, answer: &Answer<'_>, text: &mut Text) -> Result<(), String> {
        let Printer { format, hex, value_only } = *self;
        let (is_known, name) = match format {
            Format::Simple => {
                simple::Simple { hex, value_only, text }.answer(answer);
                return Ok(());
            }
            Format::Fields => (fields::Fields { hex, out: &mut text.out }.answer(answer), "fields"),
            Format::Json => {
                json::answer(answer, hex, &mut text.out);
                return Ok(());
            }
            Format::Table => (table::answer(answer, &mut text.out), "table"),
            Format::Protobuf => (protobuf::answer(answer, &mut text.out), "protobuf"),
        };
        if is_known { Ok(()) } else { Err(format!("{name} not supported as output format")) }
    }
}

impl<'a> Answer<'a> {
    /// The response header. `None` for `endpoint` commands, which have one header per endpoint.
    fn header(&self) -> Option<&'a pb::ResponseHeader> {
        let header = match self {
            Answer::Get(response) => &response.header,
            Answer::Put(response) => &response.header,
            Answer::Delete(response) => &response.header,
            Answer::Txn(response) => &response.header,
            Answer::Watch(response) => &response.header,
            Answer::LeaseGrant(response) => &response.header,
            Answer::LeaseRevoke(_, response) => &response.header,
            Answer::LeaseKeepAlive(response) => &response.header,
            Answer::LeaseTimeToLive(response, _) => &response.header,
            Answer::LeaseList(response) => &response.header,
            Answer::MemberAdd(response) => &response.header,
            Answer::MemberRemove(_, response) => &response.header,
            Answer::MemberUpdate(_, response) => &response.header,
            Answer::MemberPromote(_, response) => &response.header,
            Answer::MemberList(response) => &response.header,
            Answer::EndpointHealth(_) | Answer::EndpointStatus(_) | Answer::EndpointHashKv(_) => {
                return None;
            }
            Answer::MoveLeader(_, _, response) => &response.header,
            Answer::Alarm(response) => &response.header,
            Answer::DowngradeValidate(response)
            | Answer::DowngradeEnable(response)
            | Answer::DowngradeCancel(response) => &response.header,
            Answer::RoleAdd(_, response) => &response.header,
            Answer::RoleGet(_, response) => &response.header,
            Answer::RoleDelete(_, response) => &response.header,
            Answer::RoleList(response) => &response.header,
            Answer::RoleGrantPermission(_, response) => &response.header,
            Answer::RoleRevokePermission(_, _, _, response) => &response.header,
            Answer::UserAdd(_, response) => &response.header,
            Answer::UserGet(_, response) => &response.header,
            Answer::UserList(response) => &response.header,
            Answer::UserChangePassword(response) => &response.header,
            Answer::UserGrantRole(_, _, response) => &response.header,
            Answer::UserRevokeRole(_, _, response) => &response.header,
            Answer::UserDelete(_, response) => &response.header,
            Answer::AuthStatus(response) => &response.header,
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
