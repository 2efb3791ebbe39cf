//! Decodes the relevant fields of response headers and trailers, with a cache for repeated header blocks.

use std::sync::Arc;

use super::limits::{HEADER_BLOCKS_CACHED, HEADER_BYTES_MAX};
use crate::grpc;
use crate::h2::hpack::{DecodeError, Decoder};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ResponseHeaders {
    /// The value of `:status`. 0 if the header block has none, as in trailers.
    pub http_status: u16,
    pub grpc_status: Option<u32>,
    /// The value of `grpc-message`, after percent-decoding.
    pub message: String,
}

#[derive(Debug, Default)]
pub struct ResponseHeaderDecoder {
    decoder: Decoder,
    cached: Vec<Cached>,
    next: usize,
}

#[derive(Debug)]
struct Cached {
    /// The change counter of the HPACK dynamic table at the time this header block was decoded. The cached result is
    /// valid only while the counter keeps this value.
    generation: u64,
    block: Box<[u8]>,
    headers: Arc<ResponseHeaders>,
}

impl ResponseHeaderDecoder {
    pub fn decode(&mut self, block: &[u8]) -> Result<Arc<ResponseHeaders>, DecodeError> {
        let generation = self.decoder.generation();
        let known = self
            .cached
            .iter()
            .find(|cached| cached.generation == generation && *cached.block == *block);
        if let Some(cached) = known {
            return Ok(Arc::clone(&cached.headers));
        }
        let mut headers = ResponseHeaders::default();
        self.decoder.decode(block, HEADER_BYTES_MAX, &mut |decoded| {
            let field = decoded.field();
            match &field.name[..] {
                b":status" => headers.http_status = number(&field.value).unwrap_or(0) as u16,
                b"grpc-status" => {
                    // A status that cannot be parsed must not count as success.
                    headers.grpc_status = Some(number(&field.value).unwrap_or(u32::MAX));
                }
                b"grpc-message" => headers.message = grpc::decode_message(&field.value),
                _ => {}
            }
        })?;
        let headers = Arc::new(headers);
        // A block that changed the dynamic table must be decoded every time, so it is not cached.
        if self.decoder.generation() == generation && headers.message.is_empty() {
            let cached = Cached { generation, block: block.into(), headers: Arc::clone(&headers) };
            let stale = self.cached.iter().position(|old| old.generation != generation);
            // Generations only grow, so an entry of another generation can never match again.
            match stale {
                Some(place) => self.cached[place] = cached,
                None if self.cached.len() < HEADER_BLOCKS_CACHED => self.cached.push(cached),
                None => {
                    self.cached[self.next % HEADER_BLOCKS_CACHED] = cached;
                    self.next += 1;
                }
            }
        }
        Ok(headers)
    }
}

fn number(digits: &[u8]) -> Option<u32> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::h2::encode_block;

    #[test]
    fn grpc_status_and_message_are_decoded_on_cache_hit_and_miss() {
        let mut decoder = ResponseHeaderDecoder::default();
        let first = encode_block(&[(b":status", b"200"), (b"content-type", b"application/grpc")]);
        let fine = encode_block(&[(b"grpc-status", b"0"), (b"grpc-message", b"")]);
        let wrong = encode_block(&[(b"grpc-status", b"11"), (b"grpc-message", b"a%20b")]);
        for _ in 0..3 {
            let headers = decoder.decode(&first).unwrap();
            assert_eq!((headers.http_status, headers.grpc_status), (200, None));
            assert_eq!(decoder.decode(&fine).unwrap().grpc_status, Some(0));
            let headers = decoder.decode(&wrong).unwrap();
            assert_eq!((headers.grpc_status, &headers.message[..]), (Some(11), "a b"));
        }
        assert_eq!(decoder.cached.len(), 2);
    }

    #[test]
    fn dynamic_table_change_invalidates_cached_headers() {
        let mut decoder = ResponseHeaderDecoder::default();
        // Literals that enter the table: grpc-status 0, then 14; 0xbe is the newest entry.
        let enter = |digits: &[u8]| {
            let mut block = vec![0x40, 11];
            block.extend(b"grpc-status");
            block.push(digits.len() as u8);
            block.extend(digits);
            block
        };
        assert_eq!(decoder.decode(&enter(b"0")).unwrap().grpc_status, Some(0));
        assert_eq!(decoder.decode(&[0xbe]).unwrap().grpc_status, Some(0));
        assert_eq!(decoder.decode(&[0xbe]).unwrap().grpc_status, Some(0));
        assert_eq!(decoder.decode(&enter(b"14")).unwrap().grpc_status, Some(14));
        assert_eq!(decoder.decode(&[0xbe]).unwrap().grpc_status, Some(14));
        assert_eq!(decoder.decode(&[0xbf]).unwrap().grpc_status, Some(0));
    }

    #[test]
    fn headers_decode_correctly_when_the_cache_overflows() {
        let mut decoder = ResponseHeaderDecoder::default();
        for round in 0..3 {
            for status in 0..20u32 {
                let digits = status.to_string();
                let block = encode_block(&[(b"grpc-status", digits.as_bytes())]);
                let headers = decoder.decode(&block).unwrap();
                assert_eq!(headers.grpc_status, Some(status), "round {round}");
            }
        }
        assert_eq!(decoder.cached.len(), HEADER_BLOCKS_CACHED);
    }
}
