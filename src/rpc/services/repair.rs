//! `ringdpb.Repair`: replaces a member's store, because a person has decided so.

use bytes::Bytes;
use prost::Message as _;

use crate::grpc::Code;
use crate::proto::repairpb::{ReplaceStoreRequest, ReplaceStoreResponse};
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
        let own = applier.member_id();
        if member_id != own && source_id != own {
            return OTHER_MEMBER.into();
        }
        let body = ReplaceStoreResponse { header: None, store_id: applier.store.id() };
        let response = Message::new(&self.current_header(), &body.encode_to_vec());
        if source_id == 0 {
            return UnaryResult::Now(Ok(response));
        }
        if source_id == member_id {
            return OWN_SOURCE.into();
        }
        if [member_id, source_id].iter().any(|id| applier.cluster.member(*id).is_none()) {
            return error::MEMBER_NOT_FOUND.into();
        }
        let result = match member_id == own {
            true => self.node.request_store_replacement(NodeId(source_id)),
            false => self.node.offer_store(NodeId(member_id)),
        };
        match result {
            Ok(()) => UnaryResult::Now(Ok(response)),
            Err(refusal) => RpcError::with(Code::FailedPrecondition, refusal.to_string()).into(),
        }
    }
}
