//! Encodes HPACK header blocks without using the dynamic table.
//!
//! Such a block is valid on any connection at any time, so response headers are encoded once and then copied. The cost
//! on the wire is small: the header blocks of a gRPC response are a few dozen bytes.

use super::{huffman, static_table};

/// A table size update to 0: says that the dynamic table will not be used (RFC 7541, 6.3).
pub const NO_DYNAMIC_TABLE: u8 = 0x20;

/// Encodes a whole block. Names must be lower case, pseudo-header fields first.
pub fn encode_block(fields: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut block = Vec::with_capacity(fields.iter().map(|(n, v)| n.len() + v.len() + 4).sum());
    for (name, value) in fields {
        encode_field(name, value, &mut block);
    }
    block
}

/// Appends one field to a block.
pub fn encode_field(name: &[u8], value: &[u8], block: &mut Vec<u8>) {
    match static_table::find(name, value) {
        // HPACK indices start at 1.
        (_, Some(position)) => integer(position + 1, 7, 0x80, block),
        (Some(position), None) => {
            // Pattern 0000 is a literal without indexing, which leaves the peer's dynamic table unchanged.
            integer(position + 1, 4, 0x00, block);
            string(value, block);
        }
        (None, None) => {
            block.push(0x00);
            string(name, block);
            string(value, block);
        }
    }
}

fn integer(value: usize, prefix_bits: u32, pattern: u8, block: &mut Vec<u8>) {
    let mask = (1usize << prefix_bits) - 1;
    if value < mask {
        block.push(pattern | value as u8);
        return;
    }
    block.push(pattern | mask as u8);
    let mut rest = value - mask;
    while rest >= 0x80 {
        block.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    block.push(rest as u8);
}

fn string(text: &[u8], block: &mut Vec<u8>) {
    let coded_len = huffman::encoded_len(text);
    // Huffman coding makes binary data longer: rare bytes take up to 30 bits.
    if coded_len < text.len() {
        integer(coded_len, 7, 0x80, block);
        huffman::encode(text, block);
    } else {
        integer(text.len(), 7, 0x00, block);
        block.extend_from_slice(text);
    }
}
