//! The parts of `ringdpb.TopResponse` that were added after its Rust type was released. `build.rs` leaves them out of it.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, message, uint64};
use prost::{DecodeError, Message};

use super::ringdpb::{Client, Load, TopResponse};

const WAITING_FIELD: u32 = 11;
const LATENCIES_FIELD: u32 = 12;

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
    latencies_us: Vec<u64>,
}

fn latencies(response: &mut TopResponse) -> impl Iterator<Item = &mut u64> {
    let TopResponse { total, prefixes, clients, methods, .. } = response;
    let loads = total.iter_mut().chain(prefixes).chain(clients).chain(methods);
    loads.flat_map(|Load { total_ms, max_ms, .. }| [total_ms, max_ms])
}

impl Top {
    /// `response` has microseconds in the place of milliseconds.
    pub fn of_micros(mut response: TopResponse, waiting: Vec<Waiting>) -> Top {
        let rounded = latencies(&mut response).map(|it| std::mem::replace(it, it.div_ceil(1_000)));
        Top { latencies_us: rounded.collect(), response, waiting }
    }

    /// The response with microseconds in the place of milliseconds. Earlier releases send none.
    pub fn in_micros(&self) -> TopResponse {
        let (mut response, mut exact) = (self.response.clone(), self.latencies_us.iter());
        for latency in latencies(&mut response) {
            *latency = exact.next().copied().unwrap_or(latency.saturating_mul(1_000));
        }
        response
    }
}

impl Message for Top {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.response.encode_raw(buffer);
        message::encode_repeated(WAITING_FIELD, &self.waiting, buffer);
        uint64::encode_packed(LATENCIES_FIELD, &self.latencies_us, buffer);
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
            LATENCIES_FIELD => {
                uint64::merge_repeated(wire_type, &mut self.latencies_us, buffer, context)
            }
            _ => self.response.merge_field(field, wire_type, buffer, context),
        }
    }

    fn encoded_len(&self) -> usize {
        self.response.encoded_len()
            + message::encoded_len_repeated(WAITING_FIELD, &self.waiting)
            + uint64::encoded_len_packed(LATENCIES_FIELD, &self.latencies_us)
    }

    fn clear(&mut self) {
        *self = Top::default();
    }
}
