//! Hand-written protobuf helpers. This layer stores messages in wire format, and builds responses by copying them.

/// The protobuf tag (field number and wire type) of a varint field. All field numbers used here are below 16, so a tag
/// is one byte.
pub const fn tag_varint(field: u8) -> u8 {
    field << 3
}

pub const fn tag_bytes(field: u8) -> u8 {
    field << 3 | 2
}

pub const fn varint_len(value: u64) -> usize {
    match value {
        // Fast path for most lengths and versions, because counting bits is slow on some CPUs.
        0..0x4000 => 1 + (value >= 0x80) as usize,
        _ => (value.ilog2() / 7 + 1) as usize,
    }
}

/// The encoded size of a field of `len` bytes, with its tag and length prefix.
pub const fn delimited_len(len: usize) -> usize {
    1 + varint_len(len as u64) + len
}

pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends an integer field, unless it is zero, which proto3 omits.
pub fn put_int(out: &mut Vec<u8>, field: u8, value: i64) {
    if value != 0 {
        out.push(tag_varint(field));
        put_varint(out, value as u64);
    }
}

/// Appends a bytes or message field, even if it is empty.
pub fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    out.push(tag_bytes(field));
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends a length-delimited field whose content `write` produces. One byte is reserved for the length, and content
/// longer than 127 bytes is shifted afterwards.
pub fn put_delimited<R>(out: &mut Vec<u8>, field: u8, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    out.push(tag_bytes(field));
    let at = out.len();
    out.push(0);
    let result = write(out);
    end_delimited(out, at);
    result
}

/// Replaces the placeholder byte at `at` with the varint length of everything after it.
pub fn end_delimited(out: &mut Vec<u8>, at: usize) {
    let start = at + 1;
    let len = out.len() - start;
    let more = varint_len(len as u64) - 1;
    if more > 0 {
        out.resize(start + len + more, 0);
        out.copy_within(start..start + len, start + more);
    }
    let mut value = len;
    for byte in &mut out[start - 1..start + more] {
        *byte = value as u8 | 0x80;
        value >>= 7;
    }
    // The last byte of a varint has no continuation bit.
    out[start + more - 1] &= 0x7f;
}

/// Writes into a slice of precomputed length. Writing too much or too little is a bug, and panics instead of producing
/// a corrupt record.
pub struct SliceWriter<'a> {
    rest: &'a mut [u8],
}

impl<'a> SliceWriter<'a> {
    pub fn new(slice: &'a mut [u8]) -> SliceWriter<'a> {
        SliceWriter { rest: slice }
    }

    pub fn byte(&mut self, byte: u8) {
        self.slice(&[byte]);
    }

    pub fn slice(&mut self, bytes: &[u8]) {
        let (head, rest) = std::mem::take(&mut self.rest).split_at_mut(bytes.len());
        head.copy_from_slice(bytes);
        self.rest = rest;
    }

    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.byte(value as u8 | 0x80);
            value >>= 7;
        }
        self.byte(value as u8);
    }

    pub fn finish(self) {
        assert!(self.rest.is_empty(), "an encoded length was computed too large");
    }
}

/// Takes a varint off the front of `bytes`.
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Takes a length-delimited value off the front of `bytes`.
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(bytes)?).ok()?;
    let (value, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_with_the_predicted_length() {
        let powers = (0..64).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit]);
        for value in powers.chain([u64::MAX]) {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            assert_eq!(out.len(), varint_len(value), "{value}");
            let mut fixed = vec![0; out.len()];
            let mut writer = SliceWriter::new(&mut fixed);
            writer.varint(value);
            writer.finish();
            assert_eq!(out, fixed);
            let mut rest = &out[..];
            assert_eq!(take_varint(&mut rest), Some(value));
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn truncated_or_overlong_varint_is_rejected() {
        assert_eq!(take_varint(&mut &[][..]), None);
        assert_eq!(take_varint(&mut &[0x80, 0x80][..]), None);
        assert_eq!(take_varint(&mut &[0x80; 11][..]), None);
        assert_eq!(take_bytes(&mut &[3, 1, 2][..]), None);
    }

    #[test]
    fn length_prefix_is_minimal_at_any_size() {
        for len in [0, 1, 127, 128, 129, 16_383, 16_384, 70_000] {
            let content: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let mut expected = vec![9];
            put_bytes(&mut expected, 3, &content);
            let mut out = vec![9];
            put_delimited(&mut out, 3, |out| out.extend_from_slice(&content));
            assert_eq!(out, expected);
        }
    }
}
