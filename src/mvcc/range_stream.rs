//! RangeStream: returns a range in chunks, all read at the revision that was current when the stream started.
//!
//! etcd's rules (`server/etcdserver/v3_server.go` of 3.7.1): the first chunk has up to ten keys. A chunk far below the
//! target size doubles that number for the next chunk, and one far above halves it. Only the last message has a header,
//! `more` and the count, which includes the keys beyond the limit. Sort orders and revision filters are rejected
//! earlier (see [`super::range`]).
//!
//! Unlike etcd, ringd also ends a chunk by its size. Otherwise large values after many small ones could make it gigabytes.

use super::error::MvccError;
use super::keys::Interval;
use super::large_range::LargeRange;
use super::range::{KEYS_AT_ONCE_MAX, RangeOutcome};
use super::reader::Reader;
use super::residency_probe::ResidencyProbe;
use super::wire::varint_len;
use crate::proto::etcdserverpb::RangeRequest;

/// Maximum number of keys in the first message of a RangeStream. Same as etcd's `initialStreamChunkLimit`.
const FIRST_CHUNK_KEYS: i64 = 10;
/// A chunk ends at this multiple of its target size. With values of similar sizes, etcd's rules stay below that.
const CHUNK_FACTOR_MAX: usize = 4;
/// A smaller target size counts as this one.
const CHUNK_BYTES_MIN: usize = 16 << 10;

/// The state of a RangeStream RPC between two response messages. It holds a range request that starts after the last
/// key sent.
#[derive(Clone, Debug)]
pub struct RangeStream {
    request: RangeRequest,
    /// The maximum number of keys that the client wants from the whole stream.
    limit: i64,
    written: i64,
    chunk_size_bytes: usize,
    /// A lower limit on the bytes of the next chunk, while memory is short.
    pub(crate) bytes_max: usize,
    header_revision: Option<i64>,
    /// The state of counting the keys beyond the client's limit, for the `count` in the last message. `Some` only if
    /// counting takes several calls.
    counting: Option<LargeRange>,
}

/// The kind of message that a call of [`RangeStream::next_chunk`] has produced, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chunk {
    More,
    /// No message yet: keys are still being counted or skipped, and the next call continues.
    Counting,
    /// The last message, with its header revision, `more` and `count`.
    Last {
        revision: i64,
        more: bool,
        count: i64,
    },
}

impl RangeStream {
    /// Starts a RangeStream for `request`. `chunk_size_bytes` is the target size of each message; etcd uses its maximum
    /// request size for this.
    pub fn new(mut request: RangeRequest, chunk_size_bytes: usize) -> RangeStream {
        let limit = if request.limit == 0 { i64::MAX } else { request.limit };
        request.limit = FIRST_CHUNK_KEYS.min(limit);
        let header_revision = None;
        let counting = None;
        RangeStream {
            request,
            limit,
            written: 0,
            chunk_size_bytes,
            bytes_max: usize::MAX,
            header_revision,
            counting,
        }
    }

    /// Does a dry run of the reads for the stream's next message, to find the store pages that must first be loaded
    /// from disk.
    pub fn try_chunk(&self, reader: Reader<'_>) {
        let mut probe = ResidencyProbe::of_slice(reader, KEYS_AT_ONCE_MAX, self.chunk_size_bytes);
        match &self.counting {
            Some(counting) => counting.try_slice(&mut probe),
            None => probe.range(&self.request),
        }
    }

    /// Appends the next chunk's key-value pairs to `out`, as the `kvs` of a `RangeResponse`. The store may change
    /// between chunks. Fails with [`MvccError::Compacted`] if the stream's revision has been compacted.
    pub fn next_chunk(
        &mut self,
        reader: &Reader<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Chunk, MvccError> {
        let revision = *self.header_revision.get_or_insert(reader.revisions().current);
        if self.request.count_only || self.counting.is_some() {
            return Ok(self.count(reader, revision)?.unwrap_or(Chunk::Counting));
        }
        let start = out.len();
        let bytes = self.chunk_size_bytes.max(CHUNK_BYTES_MIN).saturating_mul(CHUNK_FACTOR_MAX);
        let bytes = bytes.min(self.bytes_max);
        let (outcome, rest) = reader.page(&self.request, bytes, out)?;
        // Later chunks must read the same revision, although the store changes in between.
        if self.request.revision <= 0 {
            self.request.revision = revision;
        }
        self.written += outcome.written;
        let Some(rest) = rest else {
            return Ok(Chunk::Last { revision, more: false, count: self.written });
        };
        self.request.key = rest;
        if outcome.written == 0 {
            return Ok(Chunk::Counting);
        }
        // The client's limit has cut the range short, but the last message must count the remaining keys too.
        if self.written == self.limit {
            return Ok(self.count(reader, revision)?.unwrap_or(Chunk::More));
        }
        self.adjust(outcome.written, response_len(&outcome, out.len() - start));
        Ok(Chunk::More)
    }
}

impl RangeStream {
    /// Computes the `count` for the last message of a RangeStream. That total includes keys that are not sent, because
    /// they are beyond the request's `limit` or the request is `count_only`. Counting them may need a long scan, so
    /// each call does a bounded part of the work. Returns `Chunk::Last` once the total is known, and `None` until then.
    fn count(&mut self, reader: &Reader<'_>, revision: i64) -> Result<Option<Chunk>, MvccError> {
        // Check on every call, because a compaction may have passed the stream's revision meanwhile.
        let at = reader.resolve(self.request.revision)?;
        let rest = match &mut self.counting {
            Some(counting) => {
                counting.measure(reader, KEYS_AT_ONCE_MAX)?.map(|all| all.outcome.count)
            }
            None => {
                let rest = Interval::new(&self.request.key, &self.request.range_end);
                reader.count_within(rest, at, KEYS_AT_ONCE_MAX)?.map(|count| count as i64)
            }
        };
        if let Some(rest) = rest {
            let more = rest > 0 && !self.request.count_only;
            return Ok(Some(Chunk::Last { revision, more, count: self.written + rest }));
        }
        if self.counting.is_none() {
            // Counting takes several calls, and the current revision may change between them.
            self.request.revision = at;
            let request = RangeRequest { count_only: true, ..self.request.clone() };
            self.counting = Some(LargeRange::new(&request, reader)?);
        }
        Ok(None)
    }

    fn adjust(&mut self, keys: i64, size_bytes: usize) {
        let keys = if size_bytes < self.chunk_size_bytes / 2 {
            keys.saturating_mul(2)
        } else if size_bytes > self.chunk_size_bytes.saturating_mul(2) {
            keys / 2
        } else {
            keys
        };
        // A limit of 0 would mean no limit.
        self.request.limit = keys.max(1).min(self.limit - self.written);
    }
}

/// Returns the length in bytes that etcd would compute for one RangeStream message. As in etcd, this length decides how
/// many keys the next message has. It covers the key-value pairs, `more`, a header with the revision, and the count of
/// scanned keys.
fn response_len(outcome: &RangeOutcome, kvs_len: usize) -> usize {
    let int_len = |value: i64| 1 + varint_len(value as u64);
    2 + int_len(outcome.revision) + kvs_len + 2 * usize::from(outcome.more) + int_len(outcome.count)
}
