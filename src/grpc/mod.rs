//! The gRPC layer on top of HTTP/2: message framing, status codes and timeouts.
//!
//! Error texts and codes match grpc-go's, which etcd's clients expect. This module knows nothing about streams, header
//! encoding or services.

mod framing;
mod gzip;
mod status;
mod timeout;

pub use framing::{Counted, Decoder, PREFIX_LEN, encode_prefix, is_one_message};
pub(crate) use status::quoted_part;
pub use status::{Code, Status, decode_message, encode_message};
pub use timeout::{InvalidTimeout, parse_timeout};
