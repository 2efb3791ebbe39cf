//! The byte layout of the values in the KEY and REV trees.
//!
//! ```text
//! KEY value   flags (1)                                  a deletion ends here
//!             create main, version, lease, value length  varints
//! REV value   flags (1)
//!             with flag 4: bytes in CHUNKS (2, LE), number of chunks (1)
//!             main and sub of the key's previous change  varints, both 0 if there is none
//!             with flag 8: bytes left out of the message, length of the descriptor (varints), descriptor
//!             mvccpb.KeyValue                            the rest; with flag 4 only its first field;
//!                                                        with flag 8 up to the first byte of the value
//! flags       1 deletion; 2 the put creates the key; 4 the message continues in CHUNKS; 8 the value is compressed
//! ```
//!
//! The message is byte for byte what etcd stores: fields in ascending order, zero values omitted, and only the key for
//! a delete. Responses, events and hashes copy it unchanged.
//!
//! The previous change may have been compacted. Its record is then gone, or about to be removed.

use super::revision::Revision;
use super::wire::{
    SliceWriter, delimited_len, put_varint, tag_bytes, tag_varint, take_bytes, take_varint,
    varint_len,
};

const TOMBSTONE: u8 = 1;
const CREATE: u8 = 2;
const CHUNKED: u8 = 4;
const COMPRESSED: u8 = 8;

/// Maximum length in bytes of a value that is stored compressed. Compressing such a value takes a few milliseconds. A
/// record that claims a longer one is corrupt, so no read expands to more than this.
pub const COMPRESSED_VALUE_BYTES_MAX: usize = 4 << 20;
/// Maximum encoded length of an integer field of a `KeyValue`: its tag and a varint.
const INT_FIELD_BYTES_MAX: usize = 11;

/// Field number of `key` in `mvccpb.KeyValue`.
const KEY: u8 = 1;
const CREATE_REVISION: u8 = 2;
const MOD_REVISION: u8 = 3;
const VERSION: u8 = 4;
const VALUE: u8 = 5;
const LEASE: u8 = 6;

/// The metadata of one version of a key. It is stored in the key index (the KEY tree), apart from the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyMeta {
    pub tombstone: bool,
    pub create: i64,
    pub version: i64,
    pub lease: i64,
    pub value_len: u64,
}

/// Maximum size in bytes of an encoded `KeyMeta`: the flags byte and four varints of up to ten bytes each.
const KEY_META_MAX: usize = 41;

impl KeyMeta {
    pub const TOMBSTONE: KeyMeta =
        KeyMeta { tombstone: true, create: 0, version: 0, lease: 0, value_len: 0 };

    pub fn encode(self, buffer: &mut [u8; KEY_META_MAX]) -> &[u8] {
        if self.tombstone {
            buffer[0] = TOMBSTONE;
            return &buffer[..1];
        }
        let fields = [self.create as u64, self.version as u64, self.lease as u64, self.value_len];
        let len = 1 + fields.iter().map(|&field| varint_len(field)).sum::<usize>();
        let mut writer = SliceWriter::new(&mut buffer[..len]);
        writer.byte(0);
        fields.into_iter().for_each(|field| writer.varint(field));
        writer.finish();
        &buffer[..len]
    }

    pub fn buffer() -> [u8; KEY_META_MAX] {
        [0; KEY_META_MAX]
    }

    pub fn decode(bytes: &[u8]) -> Option<KeyMeta> {
        let (&flags, mut rest) = bytes.split_first()?;
        if flags & TOMBSTONE != 0 {
            return rest.is_empty().then_some(KeyMeta::TOMBSTONE);
        }
        let meta = KeyMeta {
            tombstone: false,
            create: take_varint(&mut rest)? as i64,
            version: take_varint(&mut rest)? as i64,
            lease: take_varint(&mut rest)? as i64,
            value_len: take_varint(&mut rest)?,
        };
        // Lengths are added up, and must not overflow.
        (rest.is_empty() && meta.value_len <= u32::MAX.into()).then_some(meta)
    }
}

/// One put or delete, as stored in the B-tree that is ordered by revision (the REV tree).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    pub tombstone: bool,
    /// Whether this change is a put that created the key.
    pub create: bool,
    /// The revision of the key's previous change.
    pub prev: Option<Revision>,
    /// The encoded `mvccpb.KeyValue`, or its beginning if `rest` is set. The beginning includes at least the key.
    pub head: &'a [u8],
    pub rest: Option<Rest<'a>>,
}

/// Where to find the end of a stored `KeyValue` whose record holds only its beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest<'a> {
    Chunked(Chunked),
    /// The value is compressed, and `descriptor` says how to restore it. `len` is the length in bytes of the value and
    /// the lease field after it.
    Compressed {
        len: u32,
        descriptor: &'a [u8],
    },
}

impl Rest<'_> {
    /// The number of bytes that follow the record's beginning in the complete `KeyValue`.
    pub fn len(self) -> usize {
        match self {
            Rest::Chunked(chunked) => chunked.len.into(),
            Rest::Compressed { len, .. } => len as usize,
        }
    }
}

/// Describes the part of a stored `KeyValue` that was split off into chunks: its length in bytes, and the number of
/// chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunked {
    pub len: u16,
    pub chunks: u8,
}

pub const REST_BYTES: usize = 3;

impl Chunked {
    /// Encodes the B-tree entry for a put whose value is stored separately in chunks, and writes it into `place`.
    /// `beginning` is the encoded put up to the end of its key. The chunks' total length and their number are inserted
    /// after its first byte.
    pub fn encode(self, beginning: &[u8], place: &mut [u8]) {
        let [low, high] = self.len.to_le_bytes();
        place[..=REST_BYTES].copy_from_slice(&[beginning[0] | CHUNKED, low, high, self.chunks]);
        place[1 + REST_BYTES..].copy_from_slice(&beginning[1..]);
    }

    /// Starts reassembling a put whose value is stored separately in chunks. Returns the put's B-tree entry `record`
    /// without the fields that describe the chunks. Appending the chunks to the result gives the original encoded put.
    pub fn strip(self, record: &[u8]) -> Vec<u8> {
        let mut beginning = Vec::with_capacity(record.len() + usize::from(self.len));
        beginning.push(record[0] & !CHUNKED);
        beginning.extend_from_slice(&record[1 + REST_BYTES..]);
        beginning
    }
}

impl<'a> Record<'a> {
    pub fn decode(bytes: &'a [u8]) -> Option<Record<'a>> {
        let (&flags, mut rest) = bytes.split_first()?;
        let mut cut = None;
        if flags & CHUNKED != 0 {
            let (&[low, high, chunks], behind) = rest.split_first_chunk()?;
            let chunked = Chunked { len: u16::from_le_bytes([low, high]), chunks };
            (cut, rest) = (Some(Rest::Chunked(chunked)), behind);
        }
        let main = i64::try_from(take_varint(&mut rest)?).ok()?;
        let sub = u32::try_from(take_varint(&mut rest)?).ok()?;
        if flags & COMPRESSED != 0 {
            let len = take_varint(&mut rest)?;
            // Readers allocate this length before they decompress anything.
            if cut.is_some() || len > (COMPRESSED_VALUE_BYTES_MAX + INT_FIELD_BYTES_MAX) as u64 {
                return None;
            }
            cut = Some(Rest::Compressed { len: len as u32, descriptor: take_bytes(&mut rest)? });
        }
        // No change has main revision 0, so 0 can mean "none".
        let prev = (main != 0).then_some(Revision { main, sub });
        let (tombstone, create) = (flags & TOMBSTONE != 0, flags & CREATE != 0);
        Some(Record { tombstone, create, prev, head: rest, rest: cut })
    }

    /// The key that was put or deleted, read from the first field of the encoded `KeyValue`.
    pub fn key(&self) -> Option<&'a [u8]> {
        key_of(self.head)
    }

    /// The bytes that precede the `KeyValue` when this record is stored whole, neither in chunks nor compressed.
    pub fn whole_header(&self) -> Vec<u8> {
        let mut header =
            vec![(u8::from(self.tombstone) * TOMBSTONE) | (u8::from(self.create) * CREATE)];
        prev_numbers(self.prev).into_iter().for_each(|number| put_varint(&mut header, number));
        header
    }
}

/// The main and sub revision of a key's previous change, as a record stores them.
fn prev_numbers(prev: Option<Revision>) -> [u64; 2] {
    let prev = prev.unwrap_or_default();
    [prev.main as u64, u64::from(prev.sub)]
}

/// The user key in an encoded `mvccpb.KeyValue`.
pub fn key_of(kv: &[u8]) -> Option<&[u8]> {
    let (&tag, mut rest) = kv.split_first()?;
    (tag == tag_bytes(KEY)).then(|| take_bytes(&mut rest))?
}

/// The value in an encoded `mvccpb.KeyValue`; empty if the field is omitted.
pub fn value_of(kv: &[u8]) -> Option<&[u8]> {
    let mut rest = kv;
    while let Some((&tag, after)) = rest.split_first() {
        rest = after;
        match tag {
            _ if tag == tag_bytes(VALUE) => return take_bytes(&mut rest),
            _ if tag == tag_bytes(KEY) => drop(take_bytes(&mut rest)?),
            // All other fields of a `KeyValue` are varints.
            _ => drop(take_varint(&mut rest)?),
        }
    }
    Some(&[])
}

/// The key and the value in an encoded `mvccpb.KeyValue`.
pub(crate) fn key_and_value(kv: &[u8]) -> Option<(&[u8], &[u8])> {
    key_of(kv).zip(value_of(kv))
}

/// A put or delete that is about to be stored, with the revision of the key's previous change.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    pub prev: Option<Revision>,
    pub kv: KeyValue<'a>,
}

impl NewRecord<'_> {
    fn prev(&self) -> [u64; 2] {
        prev_numbers(self.prev)
    }

    fn flags(&self) -> u8 {
        match self.kv.version {
            0 => TOMBSTONE,
            1 => CREATE,
            _ => 0,
        }
    }

    pub fn encoded_len(&self) -> usize {
        1 + self.prev().into_iter().map(varint_len).sum::<usize>() + self.kv.encoded_len()
    }

    /// Encodes the record into a slice of exactly [`NewRecord::encoded_len`] bytes.
    pub fn encode(&self, slice: &mut [u8]) {
        let mut writer = SliceWriter::new(slice);
        writer.byte(self.flags());
        self.prev().into_iter().for_each(|part| writer.varint(part));
        self.kv.encode(&mut writer);
        writer.finish();
    }

    /// Encodes the record of a put without its value and lease, which `descriptor` replaces. The value must not be
    /// empty.
    pub fn encode_compressed(&self, descriptor: &[u8]) -> Vec<u8> {
        let KeyValue { key, value, lease, .. } = self.kv;
        let mut out = Vec::with_capacity(descriptor.len() + key.len() + 80);
        out.push(self.flags() | COMPRESSED);
        self.prev().into_iter().for_each(|part| put_varint(&mut out, part));
        put_varint(&mut out, (value.len() + int_len(lease)) as u64);
        put_varint(&mut out, descriptor.len() as u64);
        out.extend_from_slice(descriptor);
        super::wire::put_bytes(&mut out, KEY, key);
        self.kv
            .ints()
            .into_iter()
            .for_each(|(field, int)| super::wire::put_int(&mut out, field, int));
        out.push(tag_bytes(VALUE));
        put_varint(&mut out, value.len() as u64);
        out
    }
}

/// Appends the `lease` field of a `KeyValue`, which follows the value. Appends nothing for lease 0.
pub fn put_lease(out: &mut Vec<u8>, lease: i64) {
    super::wire::put_int(out, LEASE, lease);
}

/// A decoded `mvccpb.KeyValue` that borrows its bytes. Version 0 means a tombstone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyValue<'a> {
    pub key: &'a [u8],
    pub create: i64,
    pub modified: i64,
    pub version: i64,
    pub value: &'a [u8],
    pub lease: i64,
}

impl<'a> KeyValue<'a> {
    /// Decodes an encoded `mvccpb.KeyValue`. Returns `None` if it is truncated or has unknown fields.
    pub fn decode(mut bytes: &'a [u8]) -> Option<KeyValue<'a>> {
        let mut kv = KeyValue::default();
        while let Some((&tag, rest)) = bytes.split_first() {
            bytes = rest;
            if tag == tag_bytes(KEY) {
                kv.key = take_bytes(&mut bytes)?;
            } else if tag == tag_bytes(VALUE) {
                kv.value = take_bytes(&mut bytes)?;
            } else {
                let number = take_varint(&mut bytes)? as i64;
                match tag {
                    _ if tag == tag_varint(CREATE_REVISION) => kv.create = number,
                    _ if tag == tag_varint(MOD_REVISION) => kv.modified = number,
                    _ if tag == tag_varint(VERSION) => kv.version = number,
                    _ if tag == tag_varint(LEASE) => kv.lease = number,
                    _ => return None,
                }
            }
        }
        Some(kv)
    }
}

impl KeyValue<'_> {
    fn ints(&self) -> [(u8, i64); 3] {
        [(CREATE_REVISION, self.create), (MOD_REVISION, self.modified), (VERSION, self.version)]
    }

    pub fn encoded_len(&self) -> usize {
        let bytes = |bytes: &[u8]| match bytes.len() {
            0 => 0,
            len => delimited_len(len),
        };
        bytes(self.key)
            + self.ints().into_iter().map(|(_, value)| int_len(value)).sum::<usize>()
            + bytes(self.value)
            + int_len(self.lease)
    }

    fn encode(&self, writer: &mut SliceWriter<'_>) {
        let bytes = |writer: &mut SliceWriter<'_>, field, bytes: &[u8]| {
            if !bytes.is_empty() {
                writer.byte(tag_bytes(field));
                writer.varint(bytes.len() as u64);
                writer.slice(bytes);
            }
        };
        let int = |writer: &mut SliceWriter<'_>, field, value| {
            if value != 0 {
                writer.byte(tag_varint(field));
                writer.varint(value as u64);
            }
        };
        bytes(writer, KEY, self.key);
        self.ints().into_iter().for_each(|(field, value)| int(writer, field, value));
        bytes(writer, VALUE, self.value);
        int(writer, LEASE, self.lease);
    }
}

/// The encoded length of an integer field with its tag; 0 for the value 0, which is omitted.
pub fn int_len(value: i64) -> usize {
    if value == 0 { 0 } else { 1 + varint_len(value as u64) }
}

/// Encoded length of an `mvccpb.KeyValue` as a protobuf field, computed from the key and its metadata without reading
/// the value. Pass 0 for `value_len` or `lease` if the response omits that field.
pub fn field_len(
    prefix: &[u8],
    modified: i64,
    meta: &KeyMeta,
    value_len: u64,
    lease: i64,
) -> usize {
    let ints = [meta.create, modified, meta.version, lease];
    let value_len = if value_len == 0 { 0 } else { delimited_len(value_len as usize) };
    let key_len = delimited_len(super::keys::unescaped_len(prefix));
    delimited_len(key_len + value_len + ints.into_iter().map(int_len).sum::<usize>())
}

/// Appends a key's `mvccpb.KeyValue` without its value, as protobuf field `field`. `prefix` is the key as encoded in
/// the B-tree. Pass 0 for `lease` if the response must omit the lease.
pub fn put_key_only(out: &mut Vec<u8>, field: u8, prefix: &[u8], modified: i64, meta: &KeyMeta) {
    let key_len = super::keys::unescaped_len(prefix);
    let ints = [
        (CREATE_REVISION, meta.create),
        (MOD_REVISION, modified),
        (VERSION, meta.version),
        (LEASE, meta.lease),
    ];
    let key_field_len = delimited_len(key_len);
    let len = key_field_len + ints.into_iter().map(|(_, value)| int_len(value)).sum::<usize>();
    out.push(tag_bytes(field));
    put_varint(out, len as u64);
    out.push(tag_bytes(KEY));
    put_varint(out, key_len as u64);
    super::keys::unescape(prefix, |chunk| out.extend_from_slice(chunk));
    ints.into_iter().for_each(|(field, value)| super::wire::put_int(out, field, value));
}

/// Appends the `mvccpb.KeyValue` of a delete event, as protobuf field `field`. It adds `mod_revision`, which the stored
/// tombstone lacks.
pub fn put_deleted(out: &mut Vec<u8>, field: u8, kv: &[u8], modified: i64) {
    out.push(tag_bytes(field));
    put_varint(out, deleted_len(kv, modified) as u64);
    out.extend_from_slice(kv);
    // Appending keeps the fields in ascending order, because a tombstone has only field 1.
    super::wire::put_int(out, MOD_REVISION, modified);
}

/// Length of the message that [`put_deleted`] writes, without tag and length prefix.
pub fn deleted_len(kv: &[u8], modified: i64) -> usize {
    kv.len() + int_len(modified)
}

/// Appends an `mvccpb.KeyValue` as message field `field`.
pub fn put_message(out: &mut Vec<u8>, field: u8, kv: &KeyValue<'_>) {
    let len = kv.encoded_len();
    out.push(tag_bytes(field));
    put_varint(out, len as u64);
    let start = out.len();
    out.resize(start + len, 0);
    let mut writer = SliceWriter::new(&mut out[start..]);
    kv.encode(&mut writer);
    writer.finish();
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;

    use super::*;
    use crate::mvcc::keys::KeyBuf;
    use crate::mvcc::wire::put_bytes;
    use crate::proto::mvccpb;

    fn kv<'a>(key: &'a [u8], value: &'a [u8], ints: [i64; 4]) -> KeyValue<'a> {
        let [create, modified, version, lease] = ints;
        KeyValue { key, create, modified, version, value, lease }
    }

    fn message(kv: &KeyValue<'_>) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            key: Bytes::copy_from_slice(kv.key),
            create_revision: kv.create,
            mod_revision: kv.modified,
            version: kv.version,
            value: Bytes::copy_from_slice(kv.value),
            lease: kv.lease,
        }
    }

    const SAMPLES: [(&[u8], &[u8], [i64; 4]); 6] = [
        (b"k", b"v", [2, 3, 2, 0]),
        (b"k\0", b"", [2, 2, 1, 7]),
        (b"\0", &[0xff; 300], [1 << 20, 1 << 40, 9, -5]),
        (b"deleted", b"", [0, 0, 0, 0]),
        (&[b'x'; 200], b"long key", [128, 16384, 127, i64::MAX]),
        (b"a", b"b", [i64::MAX - 1, i64::MAX, i64::MAX, i64::MIN]),
    ];

    #[test]
    fn stored_key_value_matches_prost_encoding() {
        for (key, value, ints) in SAMPLES {
            let kv = kv(key, value, ints);
            for prev in [None, Some(Revision::new(5, 0)), Some(Revision::new(1 << 50, u32::MAX))] {
                let record = NewRecord { prev, kv };
                let mut bytes = vec![0; record.encoded_len()];
                record.encode(&mut bytes);
                let read = Record::decode(&bytes).unwrap();
                assert_eq!(read.prev, prev);
                assert_eq!(read.tombstone, kv.version == 0);
                assert_eq!(read.create, kv.version == 1);
                assert_eq!(read.head, message(&kv).encode_to_vec());
                assert_eq!(read.key(), Some(key));
                assert_eq!(value_of(read.head), Some(value));
                assert_eq!(KeyValue::decode(read.head), Some(kv));
            }
        }
    }

    #[test]
    fn keys_only_encoding_omits_the_value() {
        for (key, value, ints) in SAMPLES {
            let kv = kv(key, value, ints);
            let meta = KeyMeta {
                tombstone: false,
                create: kv.create,
                version: kv.version,
                lease: kv.lease,
                value_len: value.len() as u64,
            };
            for lease in [0, kv.lease] {
                let mut out = Vec::new();
                put_key_only(
                    &mut out,
                    2,
                    KeyBuf::of(key).prefix(),
                    kv.modified,
                    &KeyMeta { lease, ..meta },
                );
                let expected = message(&KeyValue { value: b"", lease, ..kv });
                let mut wrapped = Vec::new();
                put_bytes(&mut wrapped, 2, &expected.encode_to_vec());
                assert_eq!(out, wrapped);
            }
        }
    }

    #[test]
    fn delete_event_has_key_and_mod_revision() {
        let kv = mvccpb::KeyValue { key: Bytes::from_static(b"gone"), ..Default::default() };
        let mut out = Vec::new();
        put_deleted(&mut out, 2, &kv.encode_to_vec(), 300);
        let mut expected = Vec::new();
        let event_kv = mvccpb::KeyValue { mod_revision: 300, ..kv };
        put_bytes(&mut expected, 2, &event_kv.encode_to_vec());
        assert_eq!(out, expected);
    }

    #[test]
    fn key_meta_round_trips() {
        let mut buffer = KeyMeta::buffer();
        let bytes = KeyMeta::TOMBSTONE.encode(&mut buffer);
        assert_eq!(KeyMeta::decode(bytes), Some(KeyMeta::TOMBSTONE));
        for (_, value, [create, _, version, lease]) in SAMPLES {
            let value_len = value.len() as u64;
            let meta = KeyMeta { tombstone: false, create, version, lease, value_len };
            let mut buffer = KeyMeta::buffer();
            let bytes = meta.encode(&mut buffer);
            assert_eq!(KeyMeta::decode(bytes), Some(meta));
            assert_eq!(KeyMeta::decode(&bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(KeyMeta::decode(&[]), None);
        assert_eq!(KeyMeta::decode(&[1, 0]), None);
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics() {
        let mut state = 1u32;
        for round in 0..20_000 {
            let bytes: Vec<u8> = (0..round % 24)
                .map(|_| {
                    state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                    // Mostly bytes that occur in real records.
                    if state >> 30 == 0 { (state >> 16) as u8 } else { (state >> 16) as u8 & 0x3b }
                })
                .collect();
            KeyMeta::decode(&bytes);
            KeyValue::decode(&bytes);
            if let Some(record) = Record::decode(&bytes) {
                record.key();
                value_of(record.head);
            }
        }
    }
}
