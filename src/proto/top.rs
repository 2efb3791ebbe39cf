//! The parts of `ringdpb.TopResponse` that were added after its Rust type was released. `build.rs` leaves them out of it.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, message};
use prost::{DecodeError, Message};

use super::ringdpb::{Client, TopResponse};

const WAITING_FIELD: u32 = 11;

/// `ringdpb.Waiting`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Waiting {
    #[prost(message, optional, tag = "1")]
    pub client: Option<Client>,
    #[prost(string, tag = "2")]
    pub resource: String,
    #[prost(uint64, tag = "3")]
    pub calls: u64,
    #[prost(uint64, tag = "4")]
    pub longest_ms: u64,
}

/// A `ringdpb.TopResponse` with all of its fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct Top {
    pub response: TopResponse,
    pub waiting: Vec<Waiting>,
}

impl Message for Top {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.response.encode_raw(buffer);
        message::encode_repeated(WAITING_FIELD, &self.waiting, buffer);
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            WAITING_FIELD => message::merge_repeated(wire_type, &mut self.waiting, buffer, context),
            _ => self.response.merge_field(field, wire_type, buffer, context),
        }
    }

    fn encoded_len(&self) -> usize {
        self.response.encoded_len() + message::encoded_len_repeated(WAITING_FIELD, &self.waiting)
    }

    fn clear(&mut self) {
        *self = Top::default();
    }
}
