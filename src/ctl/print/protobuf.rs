//! `--write-out=protobuf`: the response as the server sent it.
//!
//! For most lease responses etcdctl writes only the header, and so does this module. One difference: etcdctl fails
//! after revoking a lease, because its printer does not know that response. This module writes the response.

use super::CommandResult;
use crate::proto::etcdserverpb as pb;
use prost::Message;

/// Writes the encoded response. Returns false for `endpoint` commands, whose result is not a single message.
pub fn print_result(result: &CommandResult<'_>, out: &mut Vec<u8>) -> bool {
    let bytes = match result {
        CommandResult::Get(response) => response.encode_to_vec(),
        CommandResult::Put(response) => response.encode_to_vec(),
        CommandResult::Delete(response) => response.encode_to_vec(),
        CommandResult::Txn(response) => response.encode_to_vec(),
        CommandResult::Watch(response) => watch(response).encode_to_vec(),
        CommandResult::LeaseGrant(_)
        | CommandResult::LeaseKeepAlive(_)
        | CommandResult::LeaseTimeToLive(..)
        | CommandResult::LeaseList(_) => {
            result.header().map(Message::encode_to_vec).unwrap_or_default()
        }
        CommandResult::LeaseRevoke(_, response) => response.encode_to_vec(),
        CommandResult::MemberAdd(response) => response.encode_to_vec(),
        CommandResult::MemberRemove(_, response) => response.encode_to_vec(),
        CommandResult::MemberUpdate(_, response) => response.encode_to_vec(),
        CommandResult::MemberPromote(_, response) => response.encode_to_vec(),
        CommandResult::MemberList(response) => response.encode_to_vec(),
        CommandResult::EndpointHealth(_)
        | CommandResult::EndpointStatus(_)
        | CommandResult::EndpointHashKv(_) => {
            return false;
        }
        CommandResult::MoveLeader(_, _, response) => response.encode_to_vec(),
        CommandResult::Alarm(response) => response.encode_to_vec(),
        CommandResult::DowngradeValidate(response)
        | CommandResult::DowngradeEnable(response)
        | CommandResult::DowngradeCancel(response) => response.encode_to_vec(),
        CommandResult::RoleAdd(_, response) => response.encode_to_vec(),
        CommandResult::RoleGet(_, response) => response.encode_to_vec(),
        CommandResult::RoleDelete(_, response) => response.encode_to_vec(),
        CommandResult::RoleList(response) => response.encode_to_vec(),
        CommandResult::RoleGrantPermission(_, response) => response.encode_to_vec(),
        CommandResult::RoleRevokePermission(_, _, _, response) => response.encode_to_vec(),
        CommandResult::UserAdd(_, response) => response.encode_to_vec(),
        CommandResult::UserGet(_, response) => response.encode_to_vec(),
        CommandResult::UserList(response) => response.encode_to_vec(),
        CommandResult::UserChangePassword(response) => response.encode_to_vec(),
        CommandResult::UserGrantRole(_, _, response) => response.encode_to_vec(),
        CommandResult::UserRevokeRole(_, _, response) => response.encode_to_vec(),
        CommandResult::UserDelete(_, response) => response.encode_to_vec(),
        CommandResult::AuthStatus(response) => response.encode_to_vec(),
    };
    out.extend_from_slice(&bytes);
    true
}

/// Returns a copy of a watch response without the fields that etcdctl omits: the watch ID, the cancel reason and the
/// fragment flag.
fn watch(response: &pb::WatchResponse) -> pb::WatchResponse {
    pb::WatchResponse {
        watch_id: 0,
        cancel_reason: String::new(),
        fragment: false,
        ..response.clone()
    }
}
