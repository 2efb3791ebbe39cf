//! A segment: an object with consecutive applied entries, and marks that say when they were committed.
//!
//! Its content is a sequence of records, so segments are merged by joining them.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::Bucket;
use super::codec::{self, Encoder, Recipients, damaged};
use super::header;
use super::names::{Point, SegmentName};
use crate::apply::checksum::Running;
use crate::apply::envelope;
use crate::apply::terms::Terms;

const NAME: u8 = 0;
const ENTRY: u8 = 1;
const MARK: u8 = 2;
const LEASE_TTL_MIN: u8 = 3;
/// Limit on the decompressed size. A segment has 16 MiB and one more entry, which can be as large as a request.
const CONTENT_BYTES_MAX: u64 = 1 << 30;
/// A segment of this size is compressed fast.
const LARGE_BYTES: usize = 1 << 20;
/// The event loop does not copy an entry of this size. The segment shares it with the log.
const SHARED_BYTES_MIN: usize = 1 << 10;

/// The state after the entry at `index`, and the Unix time by which the entry was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub index: u64,
    pub ms: u64,
    /// Whether the cluster may have applied the entries long before `ms`: this member had been down or behind.
    pub is_late: bool,
    pub revision: i64,
    pub checksum: Running,
}

/// A sequence of records. The data of large entries is kept apart.
#[derive(Default)]
struct Records {
    copied: Vec<u8>,
    /// Each with the offset in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Records {
    fn bytes(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        let mut done = 0;
        let rest = &self.copied[self.shared.last().map_or(0, |(offset, _)| *offset)..];
        let pairs = self.shared.iter().flat_map(move |(offset, data)| {
            [&self.copied[std::mem::replace(&mut done, *offset)..*offset], &data[..]]
        });
        pairs.chain([rest])
    }
}

/// The records of a segment that is being collected.
#[derive(Default)]
pub(crate) struct Body {
    records: Records,
    /// The index, term and data of the last entry.
    last: Option<(u64, u64, Bytes)>,
    has_request: bool,
}

impl Body {
    pub fn push(&mut self, index: u64, term: u64, data: Bytes) {
        let Records { copied, shared, shared_bytes } = &mut self.records;
        record(copied, ENTRY, &[term, data.len() as u64]);
        if data.len() < SHARED_BYTES_MIN {
            copied.extend_from_slice(&data);
        } else {
            shared.push((copied.len(), data.clone()));
            *shared_bytes += data.len();
        }
        self.has_request |= !data.is_empty();
        self.last = Some((index, term, data));
    }

    pub fn bytes(&self) -> usize {
        self.records.bytes()
    }

    /// Whether an entry has more than the beginning of a term or a membership change, which a restore does not need.
    pub fn has_request(&self) -> bool {
        self.has_request
    }

    pub fn last_index(&self) -> Option<u64> {
        self.last.as_ref().map(|(index, ..)| *index)
    }

    /// The point after the last entry, in the log with the fingerprint `log`. A copy of the data directory may upload that
    /// entry too, so the point is salted unless `writer` has appended a proposal in its `own_term`.
    pub fn end(&self, log: u64, writer: u32, own_term: u64) -> Option<Point> {
        let (index, term, data) = self.last.as_ref()?;
        let point = Point::in_log(*index, *term, data, log);
        Some(if *term == own_term && envelope::id_of(data) != 0 {
            point
        } else {
            point.salted(writer)
        })
    }

    /// Completes the segment. `lease_ttl_min_s` is the only setting of a member that changes the effect of an entry.
    pub fn seal(mut self, name: SegmentName, marks: Vec<Mark>, lease_ttl_min_s: i64) -> Segment {
        record(&mut self.records.copied, LEASE_TTL_MIN, &[lease_ttl_min_s as u64]);
        if self.bytes() < LARGE_BYTES {
            // A small segment waits minutes for its merge, and must not hold larger buffers meanwhile.
            let copied = self.records.chunks().collect::<Vec<_>>().concat();
            self.records = Records { copied, ..Records::default() };
        }
        Segment { name, records: vec![Arc::new(self.records)], marks, terms: None }
    }
}

fn record(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    out.push(kind);
    numbers.iter().for_each(|number| encode_varint(*number, out));
}

/// A complete segment, before compression. A clone shares the bytes.
#[derive(Clone)]
pub(crate) struct Segment {
    pub name: SegmentName,
    records: Vec<Arc<Records>>,
    marks: Vec<Mark>,
    /// The first segment after a gap shows which log it continues, because the upload of its snapshot may fail.
    pub terms: Option<Arc<Terms>>,
}

impl Segment {
    /// Limits the times that the segment covers to the Unix time `ms`. After `successor_ms`, a successor may have led, and
    /// applied the entries earlier.
    pub fn end_at(&mut self, ms: u64, successor_ms: u64) {
        self.marks.iter_mut().for_each(|mark| mark.is_late |= mark.ms > successor_ms);
        self.name.is_late |= self.name.first_ms > successor_ms;
        self.name.last_ms = self.name.last_ms.min(ms);
    }

    pub fn bytes(&self) -> usize {
        self.records.iter().map(|records| records.bytes()).sum()
    }

    /// Appends the segment that follows this one.
    pub fn append(&mut self, next: Segment) {
        assert_eq!(self.name.to, next.name.from, "only consecutive segments are merged");
        let SegmentName { from, first_ms, is_late, .. } = self.name;
        self.name = SegmentName { from, first_ms, is_late, ..next.name };
        self.records.extend(next.records);
        self.marks.extend(next.marks);
    }

    /// Makes an empty body with the buffer of this segment. New memory would cost the event loop more than the copy.
    pub fn into_body(mut self) -> Body {
        let mut copied = self.records.pop().and_then(Arc::into_inner).unwrap_or_default().copied;
        copied.clear();
        Body { records: Records { copied, ..Records::default() }, ..Body::default() }
    }

    pub fn is_merged(&self) -> bool {
        self.records.len() > 1
    }

    pub(super) fn encode(&self, recipients: &Recipients, bucket: &dyn Bucket) -> io::Result<Bytes> {
        let (name, mut head) = (self.name.to_string(), Vec::new());
        record(&mut head, NAME, &[name.len() as u64]);
        head.extend_from_slice(name.as_bytes());
        for Mark { index, ms, is_late, revision, checksum } in &self.marks {
            let numbers = [
                *index,
                *ms,
                u64::from(*is_late),
                *revision as u64,
                checksum.base,
                checksum.sum.into(),
            ];
            record(&mut head, MARK, &numbers);
        }
        let mut chunks =
            std::iter::once(&head[..]).chain(self.records.iter().flat_map(|it| it.chunks()));
        if self.terms.is_none() && !self.is_merged() && self.bytes() >= LARGE_BYTES {
            return codec::encode_fast(recipients, chunks, bucket);
        }
        let header = self.terms.as_deref().map(header::encode).transpose()?;
        let mut encoder = Encoder::new(recipients, &header.unwrap_or_default())?;
        chunks.try_for_each(|chunk| encoder.write(chunk, bucket))?;
        encoder.finish()
    }
}

/// The content of a segment that was read from the archive.
#[derive(Default)]
pub(super) struct Content {
    /// The term and data of each entry.
    pub entries: Vec<(u64, Bytes)>,
    pub marks: Vec<Mark>,
    pub lease_ttl_min_s: i64,
    pub terms: Option<Terms>,
}

impl Content {
    /// Decompresses and parses the object `name`.
    pub fn read(name: &SegmentName, mut compressed: impl io::BufRead) -> io::Result<Content> {
        let terms =
            if name.from.is_root() { header::read_optional(&mut compressed)? } else { None };
        let mut records = Vec::new();
        zstd::Decoder::with_buffer(compressed)?
            .take(CONTENT_BYTES_MAX)
            .read_to_end(&mut records)?;
        let (written, content) =
            parse(records.into()).ok_or_else(|| damaged("a record is malformed"))?;
        if written != name.to_string() {
            return Err(damaged("it has the content of another object"));
        }
        let indexes = name.from.index + 1..=name.to.index;
        let has_all = content.entries.len() as u64 == name.to.index - name.from.index
            && content.marks.is_sorted_by_key(|mark| mark.index)
            && content.marks.iter().all(|mark| indexes.contains(&mark.index));
        has_all
            .then_some(Content { terms, ..content })
            .ok_or_else(|| damaged("it has other entries than its name says"))
    }
}

fn parse(mut rest: Bytes) -> Option<(Bytes, Content)> {
    let number = |rest: &mut Bytes| decode_varint(rest).ok();
    let bytes = |rest: &mut Bytes| {
        let len = number(rest).filter(|len| *len <= rest.len() as u64)?;
        Some(rest.split_to(len as usize))
    };
    let (mut name, mut content, rest) = (None, Content::default(), &mut rest);
    while let Ok(kind) = rest.try_get_u8() {
        match kind {
            NAME => name = Some(bytes(rest)?),
            ENTRY => content.entries.push((number(rest)?, bytes(rest)?)),
            MARK => content.marks.push(Mark {
                index: number(rest)?,
                ms: number(rest)?,
                is_late: number(rest)? != 0,
                revision: number(rest)?.try_into().ok()?,
                checksum: Running { base: number(rest)?, sum: number(rest)?.try_into().ok()? },
            }),
            LEASE_TTL_MIN => content.lease_ttl_min_s = number(rest)?.try_into().ok()?,
            _ => return None,
        }
    }
    Some((name?, content))
}
