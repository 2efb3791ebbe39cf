//! Decodes HPACK header blocks into fields (RFC 7541, 3 and 6).
//!
//! A decoding error leaves the client's and the server's dynamic tables out of sync, so every error ends the
//! connection.

use std::ops::Range;

use super::huffman;
use super::table::{ENTRY_OVERHEAD, FieldId, Table};
use crate::h2::field::Field;

/// Maximum capacity, in bytes, that the decoder's buffer for Huffman-decoded strings may retain after a header block is
/// decoded. A larger buffer is freed.
const SCRATCH_BYTES_KEPT: usize = 4_096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodeError {
    /// The block ends inside a field.
    Truncated,
    /// An integer is above 2^32 - 1, or is padded with too many zero bytes.
    IntegerOverflow,
    /// The block refers to table index 0, or to an index past the end of the dynamic table.
    InvalidIndex,
    InvalidHuffman,
    /// A dynamic table size update follows a header field. It is allowed only at the start of a block.
    MisplacedSizeUpdate,
    /// A table size update exceeds the allowed maximum.
    SizeUpdateTooLarge,
    /// The decoded headers exceed four times their size limit, so the decoder gave up on the block.
    ListTooLong,
}

/// A decoded field, and whether the block encoded it as an index or a literal.
#[derive(Debug)]
pub enum Decoded<'t> {
    /// The block referred to this field by its index in the static or dynamic table. Holds the entry's ID and the
    /// field.
    Indexed(FieldId, &'t Field),
    Literal(Field),
}

/// The result of decoding an HPACK header block: the total size of its decoded fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// Size of the header list as RFC 9113, 6.5.2 defines it: names, values, and 32 bytes per field.
    pub list_bytes: usize,
}

#[derive(Debug, Default)]
pub struct Decoder {
    table: Table,
    /// Holds the Huffman-decoded name and value of the current literal, name first.
    scratch: Vec<u8>,
}

/// A decoded string: either a slice of the block, or a range of the scratch buffer if it was Huffman-coded.
enum Text<'a> {
    Plain(&'a [u8]),
    Scratch(Range<usize>),
}

impl Decoder {
    /// Returns a counter that increases whenever the dynamic table changes; see [`Table::generation`].
    pub fn generation(&self) -> u64 {
        self.table.generation()
    }

    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Decodes a whole HPACK header block, and calls `emit` for each field. Returns the total size of the decoded
    /// fields.
    ///
    /// Once that size exceeds `list_bytes_max`, `emit` is no longer called, but decoding continues to keep the dynamic
    /// table in sync. Once it exceeds four times `list_bytes_max`, decoding fails.
    pub fn decode(
        &mut self,
        mut block: &[u8],
        list_bytes_max: usize,
        emit: &mut impl FnMut(Decoded<'_>),
    ) -> Result<Summary, DecodeError> {
        let mut list_bytes = 0usize;
        let mut size_update_allowed = true;
        while let Some(&first) = block.first() {
            // The leading bits select the representation (RFC 7541, 6). 1: indexed field, read below; 01: literal that
            // enters the table; 001: table size update.
            let literal = if first & 0x80 != 0 {
                None
            } else if first & 0xc0 == 0x40 {
                let field = self.literal(&mut block, 6)?;
                self.table.insert(field.clone());
                Some(field)
            } else if first & 0xe0 == 0x20 {
                if !size_update_allowed {
                    return Err(DecodeError::MisplacedSizeUpdate);
                }
                let capacity_bytes = integer(&mut block, 5)?;
                if !self.table.set_capacity(capacity_bytes) {
                    return Err(DecodeError::SizeUpdateTooLarge);
                }
                continue;
            } else {
                // 0000: without indexing, 0001: never indexed. The difference matters only to proxies.
                Some(self.literal(&mut block, 4)?)
            };
            size_update_allowed = false;
            let (decoded, field_bytes) = match literal {
                Some(field) => {
                    let field_bytes = field.size_bytes();
                    (Decoded::Literal(field), field_bytes)
                }
                None => {
                    let index = integer(&mut block, 7)?;
                    let (id, field) = self.table.get(index).ok_or(DecodeError::InvalidIndex)?;
                    (Decoded::Indexed(id, field), field.size_bytes())
                }
            };
            list_bytes = list_bytes.saturating_add(field_bytes);
            // Stop emitting at the limit: a one-byte index can stand for 4 KiB, so a small block can expand hugely.
            if list_bytes <= list_bytes_max {
                emit(decoded);
            } else if list_bytes / 4 > list_bytes_max {
                return Err(DecodeError::ListTooLong);
            }
        }
        if self.scratch.capacity() > SCRATCH_BYTES_KEPT {
            self.scratch = Vec::new();
        }
        Ok(Summary { list_bytes })
    }

    fn literal(&mut self, block: &mut &[u8], prefix_bits: u32) -> Result<Field, DecodeError> {
        self.scratch.clear();
        let name_index = integer(block, prefix_bits)?;
        if name_index != 0 {
            let (_, entry) = self.table.get(name_index).ok_or(DecodeError::InvalidIndex)?;
            // The cloned name stays valid even if inserting this field evicts its entry (RFC 7541, 4.4).
            let name = entry.name.clone();
            let value = string(block, &mut self.scratch)?;
            return Ok(Field::with_name(name, value.as_slice(&self.scratch)));
        }
        let name = string(block, &mut self.scratch)?;
        let value = string(block, &mut self.scratch)?;
        Ok(Field::new(name.as_slice(&self.scratch), value.as_slice(&self.scratch)))
    }
}

impl Text<'_> {
    fn as_slice<'s>(&'s self, scratch: &'s [u8]) -> &'s [u8] {
        match self {
            Text::Plain(text) => text,
            Text::Scratch(range) => scratch.get(range.clone()).unwrap_or_default(),
        }
    }
}

/// Decodes a prefixed integer (RFC 7541, 5.1) and advances `block` past it.
#[inline]
fn integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, DecodeError> {
    let (&first, mut rest) = block.split_first().ok_or(DecodeError::Truncated)?;
    let mask = (1u32 << prefix_bits) - 1;
    let mut value = u64::from(u32::from(first) & mask);
    // A prefix of all ones means that more bytes follow.
    if value == u64::from(mask) {
        let mut shift = 0;
        loop {
            let (&byte, tail) = rest.split_first().ok_or(DecodeError::Truncated)?;
            rest = tail;
            // Five bytes carry 35 bits, enough for any u32. The limit also stops an endless run of zeros.
            if shift > 28 {
                return Err(DecodeError::IntegerOverflow);
            }
            value += u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                break;
            }
            shift += 7;
        }
    }
    *block = rest;
    u32::try_from(value).map(|value| value as usize).map_err(|_| DecodeError::IntegerOverflow)
}

/// Decodes a string literal (RFC 7541, 5.2) and advances `block` past it.
fn string<'a>(block: &mut &'a [u8], scratch: &mut Vec<u8>) -> Result<Text<'a>, DecodeError> {
    let is_huffman = block.first().is_some_and(|first| first & 0x80 != 0);
    let length = integer(block, 7)?;
    let (text, rest) = block.split_at_checked(length).ok_or(DecodeError::Truncated)?;
    *block = rest;
    if !is_huffman {
        return Ok(Text::Plain(text));
    }
    // Return a range, not a slice: decoding the value after the name may reallocate `scratch`.
    let start = scratch.len();
    huffman::decode(text, scratch).map_err(|_| DecodeError::InvalidHuffman)?;
    Ok(Text::Scratch(start..scratch.len()))
}

impl Decoded<'_> {
    pub fn field(&self) -> &Field {
        match self {
            Decoded::Indexed(_, field) => field,
            Decoded::Literal(field) => field,
        }
    }
}

impl Field {
    /// The size that this field counts for in the dynamic table and in a header list (RFC 7541, 4.1).
    pub fn size_bytes(&self) -> usize {
        self.name.len() + self.value.len() + ENTRY_OVERHEAD
    }
}
