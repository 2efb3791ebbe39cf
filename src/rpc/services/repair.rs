//! `ringdpb.Repair`: replaces this member's store, because a person has decided so.

use bytes::Bytes;

use crate::grpc::Code;
use crate::proto::repairpb::ReplaceStoreRequest;
use crate::raft::NodeId;
use crate::rpc::Core;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::unary::{UnaryResult, attempt};

const OTHER_MEMBER: RpcError =
    RpcError::new(Code::FailedPrecondition, "the request is meant for another member");
const OWN_SOURCE: RpcError =
    RpcError::new(Code::InvalidArgument, "a member cannot be its own source");

impl Core {
    pub(crate) fn replace_store(&mut self, message: Bytes) -> UnaryResult {
        let ReplaceStoreRequest { member_id, source_id } = attempt!(decode(message));
        let applier = &self.node.applier;
        if member_id != applier.member_id() {
            return OTHER_MEMBER.into();
        }
        if source_id == member_id {
            return OWN_SOURCE.into();
        }
        if !applier.cluster.members().any(|member| member.id == source_id) {
            return error::MEMBER_NOT_FOUND.into();
        }
        match self.node.request_store_replacement(NodeId(source_id)) {
            Ok(()) => UnaryResult::Now(Ok(Message::new(&self.current_header(), b""))),
            Err(refusal) => RpcError::with(Code::FailedPrecondition, refusal.to_string()).into(),
        }
    }
}
