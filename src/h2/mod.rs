//! The server side of HTTP/2 (RFC 9113) as a state machine: bytes and the time go in, events and
//! bytes come out.
//!
//! Each file covers one frame type or concept of the RFC. `connection` is the interface; `receive` parses and validates
//! frames; `send` builds frames under flow control.
//!
//! Invariants:
//! - No input can cause a panic or unbounded growth: every queue and every rate is bounded in [`Limits`].
//! - After a [`Fatal`] error only the output changes, and it ends with a GOAWAY.
//! - The DATA sent never exceeds the stream's or the connection's flow-control window.
//!
//! It deliberately does not know sockets, clocks, TLS, gRPC, or the meaning of any header field.

mod compat;
mod connection;
mod error;
mod field;
mod floods;
mod flow;
pub mod frame;
mod header_cache;
mod headers;
mod keepalive;
mod limits;
mod pacing;
mod receive;
mod send;
mod settings;
mod stream_hash;
mod streams;
#[cfg(test)]
mod tests;
mod vectored;

pub mod hpack;
pub mod stream;

pub use compat::*;
pub use connection::{Connection, Event};
pub use error::{ErrorCode, Fatal};
pub use frame::PREFACE;
pub use headers::{CommonHeaders, RequestHeaders};
pub use hpack::{encode_block, encode_field};
pub(crate) use limits::{FRAME_BYTES_MAX, PACED_WINDOW_NARROW_BYTES};
pub use limits::{Limits, Rate};
pub use send::Payload;
pub(crate) use stream_hash::seed_stream_hashes;
pub use vectored::{IoVectors, Sink};

/// An HTTP/2 stream ID. Client streams are odd, and 0 means the connection. IDs are never reused on a connection.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u32);
