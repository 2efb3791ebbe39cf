//! Encodes request headers. Like common gRPC clients, it uses the HPACK dynamic table for repeated fields, so that the
//! server has the same decoding work as with its usual clients.
//!
//! The first request for each method adds its path to the dynamic table, and the very first request adds the other
//! fields. After that a header block takes seven bytes. Nothing is evicted, because all entries together fit in the
//! table.

use super::Method;
use crate::h2::hpack::{self, CAPACITY_MAX, ENTRY_OVERHEAD};

const METHODS: usize = Method::ALL.len();

/// The HPACK encodings of `:method: POST` and `:scheme: http`, as indexes 3 and 6 of the static table (RFC 7541,
/// appendix A).
const METHOD_POST: u8 = 0x83;
const SCHEME_HTTP: u8 = 0x86;
/// The first byte of an HPACK "literal with incremental indexing" for `:authority`. The byte includes the static table
/// index of the header's name.
const LITERAL_AUTHORITY: u8 = 0x41;
const LITERAL_PATH: u8 = 0x44;
const LITERAL_CONTENT_TYPE: u8 = 0x5f;
const LITERAL_USER_AGENT: u8 = 0x7a;
const LITERAL_NEW_NAME: u8 = 0x40;
const FIRST_DYNAMIC_INDEX: usize = 62;
/// Number of header fields that every request has besides `:method`, `:scheme` and `:path`. They are `:authority`,
/// `content-type`, `te` and `user-agent`.
const COMMON: usize = 4;

const USER_AGENT: &str = concat!("ringd/", env!("CARGO_PKG_VERSION"));

#[derive(Debug)]
pub struct RequestHeaderEncoder {
    authority: String,
    /// Auth token of the authenticated user.
    token: Option<String>,
    requires_leader: bool,
    timeout_ms: Option<u32>,
    /// Number of entries added to the dynamic table so far.
    entries: usize,
    /// For each gRPC method, the HPACK dynamic table entry that holds the method's `:path`. Entries are numbered from 0
    /// in order of insertion. `None` if the path is not in the table yet.
    paths: [Option<usize>; METHODS],
    /// Whether request headers are encoded with the HPACK dynamic table. False if the table is too small for all method
    /// paths and common headers, or if the server has lowered the table's size.
    indexes: bool,
    needs_table_update: bool,
}

impl RequestHeaderEncoder {
    pub fn new(authority: &str) -> RequestHeaderEncoder {
        // An entry's size includes its name: 5 bytes for `:path`. The 64 below covers the names and fixed values of the
        // common fields.
        let entry = |method: &Method| method.path().len() + 5 + ENTRY_OVERHEAD;
        let size: usize = Method::ALL.iter().map(entry).sum();
        let common = authority.len() + USER_AGENT.len() + 64 + COMMON * ENTRY_OVERHEAD;
        RequestHeaderEncoder {
            authority: authority.to_owned(),
            token: None,
            requires_leader: false,
            timeout_ms: None,
            entries: 0,
            paths: [None; METHODS],
            indexes: size + common <= CAPACITY_MAX,
            needs_table_update: false,
        }
    }

    /// Applies the server's SETTINGS_HEADER_TABLE_SIZE.
    pub fn set_table_bytes(&mut self, bytes: usize) {
        // This encoder does not track evictions, so it gives up the table instead of shrinking it.
        if bytes < CAPACITY_MAX && self.indexes {
            self.indexes = false;
            self.needs_table_update = true;
        }
    }

    /// Sends this auth token with all later requests.
    pub fn set_token(&mut self, token: String) {
        self.token = Some(token);
    }

    pub fn require_leader(&mut self) {
        self.requires_leader = true;
    }

    pub fn set_timeout_ms(&mut self, timeout_ms: Option<u32>) {
        // gRPC allows eight digits.
        self.timeout_ms = timeout_ms.map(|ms| ms.min(99_999_999));
    }

    pub fn write(&mut self, method: Method, block: &mut Vec<u8>) {
        self.write_common(method, block);
        self.write_metadata(block);
    }

    /// Writes the header block for any gRPC path. It neither uses nor changes the HPACK dynamic table, which has room
    /// only for the paths of `Method`.
    pub fn write_path(&mut self, path: &str, block: &mut Vec<u8>) {
        self.write_unindexed(path, block);
        self.write_metadata(block);
    }

    fn write_metadata(&self, block: &mut Vec<u8>) {
        // These fields are never indexed: new values would add entries, and eventually evict others.
        if let Some(timeout_ms) = self.timeout_ms {
            hpack::encode_field(b"grpc-timeout", format!("{timeout_ms}m").as_bytes(), block);
        }
        if self.requires_leader {
            hpack::encode_field(b"hasleader", b"true", block);
        }
        if let Some(token) = &self.token {
            hpack::encode_field(b"token", token.as_bytes(), block);
        }
    }

    fn write_unindexed(&mut self, path: &str, block: &mut Vec<u8>) {
        // The first block after a lowered limit must begin with a size update (RFC 7541, 4.2).
        if std::mem::take(&mut self.needs_table_update) {
            block.push(hpack::NO_DYNAMIC_TABLE);
        }
        block.extend([METHOD_POST, SCHEME_HTTP]);
        hpack::encode_field(b":path", path.as_bytes(), block);
        hpack::encode_field(b":authority", self.authority.as_bytes(), block);
        hpack::encode_field(b"content-type", b"application/grpc", block);
        hpack::encode_field(b"te", b"trailers", block);
        hpack::encode_field(b"user-agent", USER_AGENT.as_bytes(), block);
    }

    fn write_common(&mut self, method: Method, block: &mut Vec<u8>) {
        if !self.indexes {
            return self.write_unindexed(method.path(), block);
        }
        block.extend([METHOD_POST, SCHEME_HTTP]);
        // The first request fixes the table's layout: authority, that request's path, and the other common fields.
        let is_first = self.entries == 0;
        if is_first {
            self.literal(LITERAL_AUTHORITY, &self.authority.clone(), block);
        } else {
            self.indexed(0, block);
        }
        match self.paths[method as usize] {
            Some(entry) => self.indexed(entry, block),
            None => {
                self.paths[method as usize] = Some(self.entries);
                self.literal(LITERAL_PATH, method.path(), block);
            }
        }
        if is_first {
            self.literal(LITERAL_CONTENT_TYPE, "application/grpc", block);
            block.push(LITERAL_NEW_NAME);
            block.extend([2, b't', b'e']);
            text("trailers", block);
            self.entries += 1;
            self.literal(LITERAL_USER_AGENT, USER_AGENT, block);
        } else {
            for entry in 2..=COMMON {
                self.indexed(entry, block);
            }
        }
    }

    fn literal(&mut self, pattern: u8, value: &str, block: &mut Vec<u8>) {
        block.push(pattern);
        text(value, block);
        self.entries += 1;
    }

    fn indexed(&self, entry: usize, block: &mut Vec<u8>) {
        // The newest entry has the lowest index. The assertion below ensures that every index fits in one byte.
        block.push(0x80 | (FIRST_DYNAMIC_INDEX + self.entries - 1 - entry) as u8);
    }
}

const _: () = assert!(FIRST_DYNAMIC_INDEX + METHODS + COMMON < 127);

/// Encodes an HPACK string without Huffman coding. A length up to 126 takes one byte.
fn text(value: &str, block: &mut Vec<u8>) {
    if value.len() < 127 {
        block.push(value.len() as u8);
    } else {
        block.push(127);
        let mut rest = value.len() - 127;
        while rest >= 0x80 {
            block.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        block.push(rest as u8);
    }
    block.extend_from_slice(value.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::h2::hpack::Decoder;

    fn decode(decoder: &mut Decoder, block: &[u8]) -> Vec<(String, String)> {
        let mut fields = Vec::new();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        decoder
            .decode(block, usize::MAX, &mut |decoded| {
                let field = decoded.field();
                fields.push((text(&field.name), text(&field.value)));
            })
            .unwrap();
        fields
    }

    fn expected(method: Method, authority: &str) -> Vec<(String, String)> {
        let fields = [
            (":authority", authority),
            (":method", "POST"),
            (":path", method.path()),
            (":scheme", "http"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", USER_AGENT),
        ];
        fields.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    }

    #[test]
    fn request_headers_decode_correctly_in_any_method_order() {
        for (authority, table_bytes) in
            [("127.0.0.1:2379", 4096), ("127.0.0.1:2379", 0), (&"a".repeat(200), 4096)]
        {
            let mut encoder = RequestHeaderEncoder::new(authority);
            encoder.set_table_bytes(table_bytes);
            let mut decoder = Decoder::default();
            // The step is coprime to the number of methods, so this visits all of them repeatedly in scrambled order.
            for step in (0..200).map(|at| at * 17) {
                let method = Method::ALL[step % Method::ALL.len()];
                let mut block = Vec::new();
                encoder.write(method, &mut block);
                let mut fields = decode(&mut decoder, &block);
                assert!(fields.iter().take(4).all(|(name, _)| name.starts_with(':')));
                fields.sort();
                assert_eq!(fields, expected(method, authority));
            }
        }
    }

    #[test]
    fn auth_token_is_sent_with_every_request() {
        let mut encoder = RequestHeaderEncoder::new("localhost:2379");
        let mut decoder = Decoder::default();
        for token in [None, Some("abc.7"), Some("abc.7")] {
            token.into_iter().for_each(|token| encoder.set_token(token.to_owned()));
            let mut block = Vec::new();
            encoder.write(Method::Put, &mut block);
            let fields = decode(&mut decoder, &block);
            let found = fields.iter().find(|(name, _)| name == "token");
            assert_eq!(found.map(|(_, value)| value.as_str()), token);
        }
    }

    #[test]
    fn hpack_compresses_repeated_request_headers_to_seven_bytes() {
        let mut encoder = RequestHeaderEncoder::new("localhost:2379");
        let mut first = Vec::new();
        encoder.write(Method::Txn, &mut first);
        let mut second = Vec::new();
        encoder.write(Method::Txn, &mut second);
        assert_eq!(second.len(), 7);
        assert!(first.len() > 60);
    }
}
