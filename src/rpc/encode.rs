//! The wire form of gRPC calls: cached header blocks, response messages built from encoded parts, and request decoding.

use std::borrow::Cow;
use std::sync::LazyLock;

use bytes::Bytes;
use prost::encoding::{
    WireType, encode_key, encode_varint, encoded_len_varint, int64, key_len, uint64,
};

use super::error::{self, RpcError};
use crate::grpc;
use crate::h2::encode_block;
use crate::proto::has_padded_part;

/// The encoded HTTP/2 response headers that precede the first message of every gRPC response.
pub static HEADERS: LazyLock<Vec<u8>> =
    LazyLock::new(|| encode_block(&[(b":status", b"200"), (b"content-type", b"application/grpc")]));

/// The trailers of a successful call.
pub static TRAILERS_OK: LazyLock<Vec<u8>> =
    LazyLock::new(|| encode_block(&[(b"grpc-status", b"0"), (b"grpc-message", b"")]));

/// The trailers-only response of a call that failed before its first message.
pub fn trailers_only(error: &RpcError) -> Vec<u8> {
    let (code, message) = status_fields(error);
    encode_block(&[
        (b":status", b"200"),
        (b"content-type", b"application/grpc"),
        (b"grpc-status", code.as_bytes()),
        (b"grpc-message", message.as_bytes()),
    ])
}

/// The trailers of a stream that ends with an error after it has sent headers.
pub fn trailers(error: &RpcError) -> Vec<u8> {
    let (code, message) = status_fields(error);
    encode_block(&[(b"grpc-status", code.as_bytes()), (b"grpc-message", message.as_bytes())])
}

fn status_fields(error: &RpcError) -> (&'static str, Cow<'_, str>) {
    (error.code.digits(), grpc::encode_message(&error.message))
}

/// etcd's `ResponseHeader`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Header {
    pub cluster_id: u64,
    pub member_id: u64,
    pub revision: i64,
    pub raft_term: u64,
}

impl Header {
    fn encoded_len(&self) -> usize {
        // Protobuf omits fields that have their default value.
        let unsigned = |tag, value: u64| match value {
            0 => 0,
            value => uint64::encoded_len(tag, &value),
        };
        unsigned(1, self.cluster_id)
            + unsigned(2, self.member_id)
            + unsigned(3, self.revision as u64)
            + unsigned(4, self.raft_term)
    }

    /// Appends the header as field 1 of a message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_key(1, WireType::LengthDelimited, out);
        encode_varint(self.encoded_len() as u64, out);
        for (tag, value) in [(1, self.cluster_id), (2, self.member_id)] {
            if value != 0 {
                uint64::encode(tag, &value, out);
            }
        }
        if self.revision != 0 {
            int64::encode(3, &self.revision, out);
        }
        if self.raft_term != 0 {
            uint64::encode(4, &self.raft_term, out);
        }
    }

    /// The number of bytes that `encode` appends: this header as a protobuf field, including its tag and length.
    pub fn field_len(&self) -> usize {
        let len = self.encoded_len();
        key_len(1) + encoded_len_varint(len as u64) + len
    }
}

/// A gRPC message under construction. Its 5-byte length prefix is filled in by `finish`.
pub struct Message {
    bytes: Vec<u8>,
}

const PREFIX_LEN: usize = 5;

impl Message {
    pub fn with_capacity(capacity: usize) -> Message {
        let mut bytes = Vec::with_capacity(PREFIX_LEN + capacity);
        bytes.extend_from_slice(&[0; PREFIX_LEN]);
        Message { bytes }
    }

    /// Creates a message from a response header and the already encoded fields that follow it.
    pub fn new(header: &Header, body: &[u8]) -> Message {
        let mut message = Message::with_capacity(header.field_len() + body.len());
        header.encode(message.out());
        message.out().extend_from_slice(body);
        message
    }

    pub fn of(message: &impl prost::Message) -> Message {
        let mut out = Message::with_capacity(message.encoded_len());
        message.encode(out.out()).expect("a vector grows");
        out
    }

    /// The buffer to append encoded fields to.
    pub fn out(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub fn body(&self) -> &[u8] {
        &self.bytes[PREFIX_LEN..]
    }

    pub fn body_len(&self) -> usize {
        self.bytes.len() - PREFIX_LEN
    }

    /// The message with its length prefix. Fails if the length does not fit into the prefix.
    pub fn finish(mut self) -> Result<Vec<u8>, RpcError> {
        let len = self.body_len();
        let prefix = u32::try_from(len).map_err(|_| error::message_too_large(len as u64))?;
        self.bytes[1..PREFIX_LEN].copy_from_slice(&prefix.to_be_bytes());
        Ok(self.bytes)
    }
}

/// Decodes a protobuf request. Its `bytes` fields share the memory of `message`, and are not copied.
pub fn decode<M: prost::Message + Default>(message: Bytes) -> Result<M, RpcError> {
    decode_nested(message, &[])
}

/// Like [`decode`], for a request that has messages in the fields with the numbers `nested`.
pub fn decode_nested<M: prost::Message + Default>(
    message: Bytes,
    nested: &[u32],
) -> Result<M, RpcError> {
    check_fields(&message, nested)?;
    M::decode(message).map_err(|_| error::MALFORMED_MESSAGE)
}

/// Refuses a request that would be slow to decode.
pub fn check_fields(message: &[u8], nested: &[u32]) -> Result<(), RpcError> {
    if has_padded_part(message, nested) { Err(error::TOO_MANY_FIELDS) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{PutResponse, ResponseHeader};

    #[test]
    fn header_encoding_matches_prost() {
        for (revision, raft_term) in [(0, 0), (1, 2), (300, 1 << 40)] {
            let header = Header { cluster_id: u64::MAX, member_id: 7, revision, raft_term };
            let message = PutResponse {
                header: Some(ResponseHeader {
                    cluster_id: u64::MAX,
                    member_id: 7,
                    revision,
                    raft_term,
                }),
                prev_kv: None,
            };
            let encoded = Message::new(&header, b"").finish().unwrap();
            assert_eq!(encoded[PREFIX_LEN..], prost::Message::encode_to_vec(&message));
            assert_eq!(encoded.len() - PREFIX_LEN, header.field_len());
            assert_eq!(Message::of(&message).finish().unwrap(), encoded);
        }
    }
}
