//! The file of recorded writes, which `ringd bench record` writes, and `replay` and `kubernetes --values` read.
//!
//! The file is a sequence of records, in the order of their revisions. Lengths are little-endian.
//!
//! ```text
//! key length u32 | value length u32 | key | value
//! ```
//!
//! A value length of 0xFFFFFFFF means a deletion, and no value follows.

use std::collections::HashMap;

use bytes::Bytes;

const DELETION: u32 = u32::MAX;
const XZ_MAGIC: &[u8] = b"\xfd7zXZ\0";

/// One recorded put or deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    /// The number of the key. Keys are numbered from 0 in the order of their first write.
    pub key_id: usize,
    /// `None` for a deletion.
    pub value: Option<Bytes>,
}

/// Returns the writes of `file` whose keys begin with `prefix`. It is an error if there are none.
pub fn parse(file: Bytes, prefix: &str) -> Result<Vec<Write>, String> {
    if file.starts_with(XZ_MAGIC) {
        return Err("is compressed with xz; unpack it with `xz -dc`".to_owned());
    }
    let (mut rest, mut writes, mut key_ids) = (file.clone(), Vec::new(), HashMap::new());
    while !rest.is_empty() {
        let offset = file.len() - rest.len();
        let (key, value) = take_record(&mut rest).ok_or_else(|| {
            format!(
                "is truncated or is not a file of writes: the record at byte {offset} is incomplete"
            )
        })?;
        if key.is_empty() {
            return Err(format!("is not a file of writes: the record at byte {offset} has no key"));
        }
        if key.starts_with(prefix.as_bytes()) {
            let next_id = key_ids.len();
            let key_id = *key_ids.entry(key.clone()).or_insert(next_id);
            writes.push(Write { key, key_id, value });
        }
    }
    match writes.is_empty() {
        true if file.is_empty() => Err("is empty".to_owned()),
        true => Err(format!("has no keys that begin with {prefix}")),
        false => Ok(writes),
    }
}

/// Removes the first record from `rest`, and returns its key and value. Returns `None` if the record is incomplete.
fn take_record(rest: &mut Bytes) -> Option<(Bytes, Option<Bytes>)> {
    let mut take = |len: u32| (len as usize <= rest.len()).then(|| rest.split_to(len as usize));
    let key_len = u32::from_le_bytes(*take(4)?.first_chunk()?);
    let value_len = u32::from_le_bytes(*take(4)?.first_chunk()?);
    let key = take(key_len)?;
    Some((key, if value_len == DELETION { None } else { Some(take(value_len)?) }))
}

/// Appends the record of a put, or of a deletion if there is no `value`. Both must come from one gRPC message, whose length
/// fits 31 bits.
pub(crate) fn append_record(key: &[u8], value: Option<&[u8]>, file: &mut Vec<u8>) {
    file.extend((key.len() as u32).to_le_bytes());
    file.extend(value.map_or(DELETION, |value| value.len() as u32).to_le_bytes());
    file.extend_from_slice(key);
    file.extend_from_slice(value.unwrap_or_default());
}

/// Encodes a file of writes from words such as `key=value`. A word without `=` is a deletion.
#[cfg(test)]
pub fn encode(words: &str) -> Bytes {
    let mut file = Vec::new();
    for word in words.split_whitespace() {
        let (key, value) = word.split_once('=').map_or((word, None), |(k, v)| (k, Some(v)));
        append_record(key.as_bytes(), value.map(str::as_bytes), &mut file);
    }
    file.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_yields_the_puts_and_deletions_with_the_prefix() {
        let write = |key: &'static str, key_id, value: Option<&'static str>| Write {
            key: key.into(),
            key_id,
            value: value.map(Bytes::from),
        };
        let expected = [write("a1", 0, Some("x")), write("a2", 1, Some("")), write("a1", 0, None)];
        assert_eq!(parse(encode("b=y a1=x a2= b a1"), "a").unwrap(), expected);
    }

    #[test]
    fn file_that_ends_inside_a_record_is_rejected() {
        let file = encode("a=1 key=value");
        for len in 11..file.len() {
            let error = parse(file.slice(..len), "").unwrap_err();
            assert!(error.contains("truncated") && error.contains("byte 10"), "{len}: {error}");
        }
    }

    #[test]
    fn unusable_files_give_the_reason() {
        let cases = [
            (Bytes::from_static(b"\xfd7zXZ\0\0\x04"), "xz -dc"),
            (Bytes::new(), "is empty"),
            (Bytes::from_static(&[0; 16]), "has no key"),
            (encode("b=1"), "no keys that begin with a"),
        ];
        for (file, reason) in cases {
            let error = parse(file, "a").unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
