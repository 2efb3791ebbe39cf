//! `grpc.health.v1.Health`. Only the empty service name, which means the whole server, is known.

use bytes::Bytes;

use crate::grpc::Code;
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListRequest};
use crate::rpc::Core;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::RpcError;
use crate::rpc::transport::connection::{Call, Caller, Connections};
use crate::rpc::unary::{UnaryResult, attempt};

const UNKNOWN_SERVICE: RpcError = RpcError::new(Code::NotFound, "unknown service");

impl Core {
    pub(crate) fn health_check(&mut self, message: Bytes) -> UnaryResult {
        let request: HealthCheckRequest = attempt!(decode(message));
        if !request.service.is_empty() {
            return UNKNOWN_SERVICE.into();
        }
        UnaryResult::Now(Ok(status(ServingStatus::Serving)))
    }

    pub(crate) fn health_list(&mut self, message: Bytes) -> UnaryResult {
        let _: HealthListRequest = attempt!(decode(message));
        // One map entry. Its key is encoded although it is empty, as Go does.
        const ENTRY: u8 = 1 << 3 | 2;
        const NO_NAME: [u8; 2] = [1 << 3 | 2, 0];
        const VALUE: u8 = 2 << 3 | 2;
        let status = status(ServingStatus::Serving);
        let status = status.body();
        let mut list = Message::with_capacity(2 + NO_NAME.len() + 2 + status.len());
        let out = list.out();
        out.extend([ENTRY, (NO_NAME.len() + 2 + status.len()) as u8]);
        out.extend(NO_NAME);
        out.extend([VALUE, status.len() as u8]);
        out.extend(status);
        UnaryResult::Now(Ok(list))
    }

    /// Handles the gRPC health `Watch` call: sends the serving status once, and keeps the stream open. No update
    /// follows, because the status never changes while the process serves clients.
    pub(crate) fn health_watch(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> Result<(), RpcError> {
        let request: HealthCheckRequest = decode(message)?;
        let Some(connection) = connections.touch(caller.connection) else { return Ok(()) };
        connection.put(caller.stream, Call::HealthWatch);
        connection.start_stream(caller.stream);
        let known = request.service.is_empty();
        let told = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
        connection.send_message(caller.stream, status(told));
        Ok(())
    }
}

fn status(status: ServingStatus) -> Message {
    Message::of(&HealthCheckResponse { status: status as i32 })
}
