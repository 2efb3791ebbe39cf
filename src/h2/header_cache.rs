//! Two caches of decoded request headers, which exploit that a client's headers change little between requests.
//!
//! *Whole blocks*: identical bytes decode to identical headers as long as the HPACK dynamic table is unchanged. This
//! covers every request of a client that sends no new header values.
//!
//! *Patterns*: many clients send a new `grpc-timeout` with each request. That literal enters the dynamic table and
//! shifts all indices, but the block still refers to the same entries. A pattern is therefore a sequence of stable
//! entry IDs, with gaps for literals. A block that matches shares the [`CommonHeaders`] and stores only its literals.
//!
//! Both caches admit an item only when it is seen for the second time, so one-off headers are cheap and evict nothing.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

use rustc_hash::FxBuildHasher;
use smallvec::SmallVec;

use super::field::{Class, Field};
use super::headers::{CommonHeaders, HeadersBuilder, Malformed, OwnFields, RequestHeaders};
use super::hpack::{Decoded, FieldId};
use super::limits::{
    CACHED_BLOCK_BYTES_MAX, CACHED_FIELDS_MAX, HEADER_BLOCKS_CACHED, HEADER_PATTERN_BYTES_MAX,
    HEADER_PATTERNS_CACHED,
};

#[derive(Debug, Default)]
pub(super) struct HeaderCache {
    blocks: Vec<CachedBlock>,
    next_block: usize,
    patterns: Vec<Pattern>,
    next_pattern: usize,
    seen: SeenHashes,
    /// An upper bound on the memory of the blocks and patterns.
    pub bytes: usize,
}

#[derive(Debug)]
struct CachedBlock {
    generation: u64,
    block: Box<[u8]>,
    head: Arc<RequestHeaders>,
}

/// One decoded header field, preceded by the ID of the HPACK table entry that it came from. The ID is `None` if the
/// field was sent as a literal.
type Slot = (Option<FieldId>, Field);

#[derive(Debug)]
struct Pattern {
    /// The sequence of fields that a request's header block must have to match this cache entry. A field with an HPACK
    /// table entry ID matches only the same table entry. A field without an ID stands for a header that varies between
    /// requests, such as `grpc-timeout`. It matches any ordinary header that is sent as a literal, whatever its name
    /// and value.
    slots: Box<[Slot]>,
    common: Arc<CommonHeaders>,
}

impl HeaderCache {
    /// Looks up the HPACK-encoded header `block` in the cache, and returns its decoded headers. `generation` counts the
    /// changes to the HPACK dynamic table; a block that was cached before the latest change is not returned.
    #[inline]
    pub fn find(&self, generation: u64, block: &[u8]) -> Option<Arc<RequestHeaders>> {
        self.blocks
            .iter()
            .find(|cached| cached.generation == generation && *cached.block == *block)
            .map(|cached| Arc::clone(&cached.head))
    }

    /// Caches `head` as the decoded form of the HPACK-encoded `block`. To keep one-off blocks out, a block is cached
    /// only when it is passed here a second time within a few requests. Long blocks are never cached. Call this only if
    /// decoding `block` did not change the HPACK dynamic table.
    pub fn offer(&mut self, generation: u64, block: &[u8], head: &Arc<RequestHeaders>) {
        if block.len() > CACHED_BLOCK_BYTES_MAX
            || head.fields().count() > CACHED_FIELDS_MAX
            || !self.seen.check_and_insert((generation, block))
        {
            return;
        }
        let cached = CachedBlock { generation, block: block.into(), head: Arc::clone(head) };
        // Generations only grow, so a block of another generation can never match again.
        match self.blocks.iter_mut().find(|old| old.generation != generation) {
            Some(stale) => *stale = cached,
            None => keep(&mut self.blocks, &mut self.next_block, HEADER_BLOCKS_CACHED, cached),
        }
        self.count_bytes();
    }

    fn count_bytes(&mut self) {
        let blocks = self.blocks.iter().map(|it| it.block.len() + it.head.bytes());
        let slots = self.patterns.iter().flat_map(|it| &it.slots);
        // The common headers repeat each field.
        let slots = slots.map(|(_, field)| 2 * size_of::<Slot>() + field.size_bytes());
        self.bytes = blocks.chain(slots).sum();
    }

    /// Starts collecting the decoded fields of a header block whose bytes are not in the cache. The returned collector
    /// checks whether earlier requests had the same sequence of fields, so that this request can share their decoded
    /// headers.
    pub fn fields(&mut self) -> BlockFields<'_> {
        BlockFields {
            cache: self,
            // Try pattern 0 first. With `len` 0 every pattern is a candidate, and `push` switches as needed.
            progress: Progress::Fits { pattern: 0, len: 0 },
            own: OwnFields::new(),
        }
    }

    /// Finds another cached sequence of header fields (a pattern) to compare a request with, after the current pattern
    /// has stopped matching. Returns the index of the pattern found.
    ///
    /// `begins_like` is the index of the current pattern, of which the first `len` fields did match. The pattern found
    /// starts with the same `len` fields, and `goes_on` returns true for the rest of its fields.
    fn find_pattern(
        &self,
        begins_like: usize,
        len: usize,
        goes_on: impl Fn(&[Slot]) -> bool,
    ) -> Option<usize> {
        let begin = self.patterns.get(begins_like).and_then(|pattern| pattern.slots.get(..len))?;
        let id = |slot: &Slot| slot.0;
        self.patterns.iter().position(|pattern| {
            pattern.slots.split_at_checked(len).is_some_and(|(other_begin, rest)| {
                goes_on(rest) && other_begin.iter().map(id).eq(begin.iter().map(id))
            })
        })
    }
}

/// Collects the decoded fields of one header block, and builds the request's headers from them. If the cache has the
/// same sequence of fields from earlier requests, the new request shares the cached headers instead of building its own
/// copy.
#[derive(Debug)]
pub(super) struct BlockFields<'c> {
    cache: &'c mut HeaderCache,
    progress: Progress,
    /// The literal fields of this header block so far, in order. They vary between requests, so they are kept here and
    /// not in the shared cache entry.
    own: OwnFields,
}

#[derive(Debug)]
enum Progress {
    /// The header block being decoded matches a cache entry so far. `pattern` is the index of that entry, and `len` is
    /// the number of header fields that have matched.
    Fits { pattern: usize, len: usize },
    /// The header block being decoded matches no cache entry. Holds all header fields decoded so far.
    New(Vec<Slot>),
}

impl BlockFields<'_> {
    #[inline]
    pub fn push(&mut self, decoded: Decoded<'_>) {
        if let Progress::Fits { pattern, len } = self.progress {
            let id = match &decoded {
                Decoded::Indexed(id, _) => Some(*id),
                Decoded::Literal(_) => None,
            };
            // Only a regular literal may fill a gap. Any other class must reach `HeadersBuilder`, which validates it
            // and stores it in the shared headers.
            let may_fit = id.is_some() || decoded.field().class == Class::Regular;
            let fits = |rest: &[Slot]| may_fit && rest.first().is_some_and(|slot| slot.0 == id);
            let rest = self.cache.patterns.get(pattern).and_then(|p| p.slots.get(len..));
            // The current pattern usually continues to match, which saves the search.
            let pattern = match rest {
                Some(rest) if fits(rest) => Some(pattern),
                _ => self.cache.find_pattern(pattern, len, fits),
            };
            match pattern {
                Some(pattern) => {
                    self.progress = Progress::Fits { pattern, len: len + 1 };
                    if let Decoded::Literal(Field { name, value, .. }) = decoded {
                        self.own.push((name, value));
                    }
                    return;
                }
                None => self.leave_pattern(),
            }
        }
        if let Progress::New(slots) = &mut self.progress {
            slots.push(match decoded {
                Decoded::Indexed(id, field) => (Some(id), field.clone()),
                Decoded::Literal(field) => (None, field),
            });
        }
    }

    pub fn into_request(mut self) -> Result<RequestHeaders, Malformed> {
        if let Progress::Fits { pattern, len } = self.progress {
            // The block may be only a prefix of this pattern, whose further fields must not end up in the request.
            let is_whole = |pattern: &&Pattern| pattern.slots.len() == len;
            let cache = &*self.cache;
            let found = cache.patterns.get(pattern).filter(is_whole).or_else(|| {
                cache.patterns.get(cache.find_pattern(pattern, len, <[Slot]>::is_empty)?)
            });
            if let Some(pattern) = found {
                return Ok(RequestHeaders::new(Arc::clone(&pattern.common), self.own));
            }
            self.leave_pattern();
        }
        // Unreachable: `leave_pattern` has set `Progress::New`.
        let Progress::New(slots) = self.progress else { return Err(Malformed) };
        let is_own = |(id, field): &Slot| id.is_none() && field.class == Class::Regular;
        let ids: SmallVec<[_; 16]> = slots.iter().map(|(id, _)| *id).collect();
        let field_bytes: usize = slots.iter().map(|(_, field)| field.size_bytes()).sum();
        // A literal that is not regular, such as a new `:path`, becomes part of the shared headers. Its gap would then
        // match other values and return the wrong one.
        let makes_pattern = field_bytes <= HEADER_PATTERN_BYTES_MAX
            && slots.len() <= CACHED_FIELDS_MAX
            && slots.iter().all(|slot| slot.0.is_some() || is_own(slot))
            && self.cache.seen.check_and_insert(&ids);
        let kept = makes_pattern.then(|| slots.clone().into_boxed_slice());
        let mut builder = HeadersBuilder::default();
        for slot in slots {
            let is_own = is_own(&slot);
            builder.push(slot.1, is_own);
        }
        // Validate before caching: a block that matches a pattern is not validated again.
        let head = builder.into_request()?;
        if let Some(slots) = kept {
            let pattern = Pattern { slots, common: Arc::clone(head.common()) };
            let HeaderCache { patterns, next_pattern, .. } = self.cache;
            keep(patterns, next_pattern, HEADER_PATTERNS_CACHED, pattern);
            self.cache.count_bytes();
        }
        Ok(head)
    }

    /// Gives up matching the current header block against the cache, because no cache entry has the same fields. While
    /// an entry still matched, the decoded fields were not collected in a list, so this builds that list from the
    /// entry.
    #[cold]
    fn leave_pattern(&mut self) {
        let Progress::Fits { pattern, len } = self.progress else { return };
        let begin = self.cache.patterns.get(pattern).and_then(|pattern| pattern.slots.get(..len));
        let mut own = std::mem::take(&mut self.own).into_iter();
        let mut slots: Vec<Slot> = Vec::with_capacity(len + 8);
        for (id, field) in begin.unwrap_or_default() {
            let literal = if id.is_none() { own.next() } else { None };
            slots.push(match literal {
                Some((name, value)) => (None, Field { name, value, class: Class::Regular }),
                None => (*id, field.clone()),
            });
        }
        self.progress = Progress::New(slots);
    }
}

/// Hashes of the header blocks and header field sequences that were recently seen, newest first. The header cache
/// stores a block or sequence only if its hash is already here, so that one-off headers do not fill the cache.
#[derive(Debug, Default)]
struct SeenHashes(VecDeque<u64>);

impl SeenHashes {
    /// Records the hash of `what`. Returns true if that hash was already among the recent ones.
    fn check_and_insert(&mut self, what: impl Hash) -> bool {
        // A collision is harmless: it only admits an item to the cache on its first use.
        let hash = FxBuildHasher.hash_one(what);
        if self.0.contains(&hash) {
            return true;
        }
        self.0.truncate(2 * HEADER_BLOCKS_CACHED - 1);
        self.0.push_front(hash);
        false
    }
}

/// Adds `item` to `list`, which is used as a ring buffer of at most `len_max` items. If the list is full, overwrites
/// the oldest item, which is at index `next`.
fn keep<T>(list: &mut Vec<T>, next: &mut usize, len_max: usize, item: T) {
    if list.len() < len_max {
        return list.push(item);
    }
    if let Some(oldest) = list.get_mut(*next) {
        *oldest = item;
    }
    *next = (*next + 1) % len_max;
}
