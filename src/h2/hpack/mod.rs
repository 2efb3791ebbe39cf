//! HPACK: header compression for HTTP/2 (RFC 7541).
//!
//! The decoder maintains the dynamic table, as the RFC requires. The encoder does not use one, so an encoded block can
//! be reused on any connection.

mod decoder;
mod encoder;
mod huffman;
mod static_table;
mod table;
#[cfg(test)]
mod tests;

pub use decoder::{DecodeError, Decoded, Decoder, Summary};
pub use encoder::{NO_DYNAMIC_TABLE, encode_block, encode_field};
pub use table::{CAPACITY_MAX, ENTRY_OVERHEAD, FieldId, Table};
