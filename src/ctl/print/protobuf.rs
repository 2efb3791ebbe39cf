//! `--write-out=protobuf`: the response as the server sent it.
//!
//! For most lease responses etcdctl writes only the header, and so does this module. One difference: etcdctl fails
//! after revoking a lease, because its printer does not know that response. This module writes the response.

use super::Answer;
use crate::proto::etcdserverpb as pb;
use prost::Message;

/// Writes the encoded response. Returns false for `endpoint` commands, whose result is not a single message.
pub fn answer(answer: &Answer<'_>, out: &mut Vec<u8>) -> bool {
    let bytes = match answer {
        Answer::Get(response) => response.encode_to_vec(),
        Answer::Put(response) => response.encode_to_vec(),
        Answer::Delete(response) => response.encode_to_vec(),
        Answer::Txn(response) => response.encode_to_vec(),
        Answer::Watch(response) => watch(response).encode_to_vec(),
        Answer::LeaseGrant(_)
        | Answer::LeaseKeepAlive(_)
        | Answer::LeaseTimeToLive(..)
        | Answer::LeaseList(_) => answer.header().map(Message::encode_to_vec).unwrap_or_default(),
        Answer::LeaseRevoke(_, response) => response.encode_to_vec(),
        Answer::MemberAdd(response) => response.encode_to_vec(),
        Answer::MemberRemove(_, response) => response.encode_to_vec(),
        Answer::MemberUpdate(_, response) => response.encode_to_vec(),
        Answer::MemberPromote(_, response) => response.encode_to_vec(),
        Answer::MemberList(response) => response.encode_to_vec(),
        Answer::EndpointHealth(_) | Answer::EndpointStatus(_) | Answer::EndpointHashKv(_) => {
            return false;
        }
        Answer::MoveLeader(_, _, response) => response.encode_to_vec(),
        Answer::Alarm(response) => response.encode_to_vec(),
        Answer::DowngradeValidate(response)
        | Answer::DowngradeEnable(response)
        | Answer::DowngradeCancel(response) => response.encode_to_vec(),
        Answer::RoleAdd(_, response) => response.encode_to_vec(),
        Answer::RoleGet(_, response) => response.encode_to_vec(),
        Answer::RoleDelete(_, response) => response.encode_to_vec(),
        Answer::RoleList(response) => response.encode_to_vec(),
        Answer::RoleGrantPermission(_, response) => response.encode_to_vec(),
        Answer::RoleRevokePermission(_, _, _, response) => response.encode_to_vec(),
        Answer::UserAdd(_, response) => response.encode_to_vec(),
        Answer::UserGet(_, response) => response.encode_to_vec(),
        Answer::UserList(response) => response.encode_to_vec(),
        Answer::UserChangePassword(response) => response.encode_to_vec(),
        Answer::UserGrantRole(_, _, response) => response.encode_to_vec(),
        Answer::UserRevokeRole(_, _, response) => response.encode_to_vec(),
        Answer::UserDelete(_, response) => response.encode_to_vec(),
        Answer::AuthStatus(response) => response.encode_to_vec(),
    };
    out.extend_from_slice(&bytes);
    true
}

/// Clears the fields that etcdctl omits: the watch ID, the cancel reason and the fragment flag.
fn watch(response: &pb::WatchResponse) -> pb::WatchResponse {
    pb::WatchResponse {
        watch_id: 0,
        cancel_reason: String::new(),
        fragment: false,
        ..response.clone()
    }
}
