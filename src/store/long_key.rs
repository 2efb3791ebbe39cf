//! Keys that are too long for a node.
//!
//! A key longer than [`KEY_INLINE_MAX`] is stored in its entry's overflow run, after the value. The nodes hold a
//! *stand-in* instead:
//!
//! ```text
//! stand-in    the first KEY_INLINE_MAX bytes of the key | label
//! label       1 to LABEL_WORDS_MAX x u64, big-endian; the first neither 0 nor the largest u64,
//!             the last not 0
//! ```
//! A label only orders the keys that share their first [`KEY_INLINE_MAX`] bytes. A new key gets a label between those
//! of its neighbours. If no short enough label is left, a few hundred neighbours are relabelled.
//!
//! A label is a binary fraction with 64 bits per word. A new label is placed near the newer neighbour, which is the one
//! with more bits, and takes about 1/65536 of the gap. So ascending or descending inserts shrink the gap slowly, and
//! random inserts cost a few bits each. Labels get long only if inserts alternate left and right of the previous key,
//! and that takes 250 inserts.
//!
//! # Invariants
//!
//! - In a leaf, every key longer than [`KEY_INLINE_MAX`] is a stand-in, and its entry has an overflow run.
//! - Stand-ins sort in the same order as their keys. (Different prefixes sort correctly without labels, and a key sorts
//!   before all keys that it is a prefix of.) So only searching for a long key and reading a key have to know about
//!   stand-ins.

use super::cursor::Cursor;
use super::limits::{KEY_INLINE_MAX, LABEL_WORDS_MAX};
use super::meta::Root;
use super::node::Parts;
use super::page::Corruption;
use super::verify::PageReader;
use smallvec::{SmallVec, smallvec};
use std::borrow::Cow;
use std::cmp::Ordering;

/// Size in bytes of each of the words that make up a key label.
const WORD: usize = 8;
/// The label given to the first overlong key with a given beginning. It is in the middle of the `u64` range, to leave
/// room for later keys on both sides.
const MIDDLE: u64 = 1 << 63;
/// The gap left between labels when a new key sorts before or after all other keys with the same first bytes. The gap
/// leaves room for later inserts.
const STEP: u64 = 1 << 32;
/// Sets where a new label goes between two existing ones: about `2^-SHARE_BITS` of the gap away from one of them. That
/// leaves most of the gap for further ascending or descending inserts.
const SHARE_BITS: u32 = 16;
/// Minimum gap between two labels for a new label to fit between them without getting longer. The gap is measured as a
/// 128-bit number. If it is smaller, the new label gets another 64-bit word.
const GAP_MIN: u128 = 1 << (SHARE_BITS + 1);
/// Maximum length, in 64-bit words, of the labels that keys get when they are relabelled to make room. It is below
/// [`LABEL_WORDS_MAX`], so that later inserts can use longer labels.
const SPREAD_WORDS_MAX: usize = LABEL_WORDS_MAX - 8;

pub type Label = SmallVec<[u64; 4]>;

#[inline]
pub fn is_long(key: &[u8]) -> bool {
    key.len() > KEY_INLINE_MAX
}

/// Builds the bytes that a tree node stores in place of a key that is too long for it: the key's first bytes, followed
/// by `label`. The label is a tie-breaking number that sorts keys whose first bytes are equal.
pub fn stand_in(key: &[u8], label: &[u64]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(KEY_INLINE_MAX + label.len() * WORD);
    stored.extend_from_slice(&key[..KEY_INLINE_MAX]);
    label.iter().for_each(|word| stored.extend_from_slice(&word.to_be_bytes()));
    stored
}

/// Extracts the label from `stored`, a key as a tree node stores it.
pub fn label_of(stored: Parts<'_>) -> Label {
    let bytes: SmallVec<[u8; 64]> = stored.bytes().skip(KEY_INLINE_MAX).collect();
    let word = |chunk: &[u8]| {
        let mut word = [0; WORD];
        word[..chunk.len()].copy_from_slice(chunk);
        u64::from_be_bytes(word)
    };
    bytes.chunks(WORD).map(word).collect()
}

/// Whether `stored` is a valid shortened form of the overlong key `key`. A tree node stores this form in place of the
/// key: the key's first bytes, followed by a tie-breaking number that sorts keys whose first bytes are equal.
pub fn is_stand_in_for(stored: &[u8], key: &[u8]) -> bool {
    let Some((beginning, label)) = stored.split_at_checked(KEY_INLINE_MAX) else { return false };
    let words = label_of(Parts(stored, &[]));
    is_long(key)
        && key.starts_with(beginning)
        && label.len().is_multiple_of(WORD)
        && (1..=LABEL_WORDS_MAX).contains(&words.len())
        && words[0] != 0
        && words[0] != u64::MAX
        && words.last() != Some(&0)
}

/// Result of searching a tree for a long key, which is a key too long to be stored in full in a tree node.
pub struct Found {
    /// Whether the tree contains the searched key. If so, the field `above` describes that key itself, instead of the
    /// next greater key.
    pub exists: bool,
    /// The label of the key just before the searched key, or `None` if no smaller key has the same first bytes.
    pub below: Option<Label>,
    pub above: Option<Label>,
}

impl Found {
    /// Returns the bytes to seek to in order to reach the first entry `>= key`. The overlong `key` cannot be used
    /// directly, because tree nodes store only a shortened form of such keys.
    pub fn bound(&self, key: &[u8]) -> Vec<u8> {
        match &self.above {
            Some(label) => stand_in(key, label),
            // No label is that large, so this sorts after all stand-ins with the same prefix.
            None => stand_in(key, &[u64::MAX]),
        }
    }

    /// Chooses a label for inserting the searched key between its two neighbours. Returns `None` if the label would
    /// exceed the length limit, or if none is free.
    pub fn new_label(&self) -> Option<Label> {
        between(self.below.as_deref(), self.above.as_deref())
            .filter(|label| label.len() <= LABEL_WORDS_MAX)
    }
}

/// Converts `key` to the bytes to search for in tree nodes. They are the key itself, or a shortened form if the key is
/// too long for a node. The `bool` says whether the key may exist: it is false only for an overlong key that the tree
/// does not contain.
pub fn search_key<'k>(
    pages: PageReader<'_>,
    root: &Root,
    key: &'k [u8],
) -> Result<(Cow<'k, [u8]>, bool), Corruption> {
    if !is_long(key) {
        return Ok((Cow::Borrowed(key), true));
    }
    let found = find(pages, root, key)?;
    Ok((Cow::Owned(found.bound(key)), found.exists))
}

/// Searches a tree for a key that is too long to be stored in full in a node. Returns whether the key exists, and where
/// it belongs among the keys with the same first bytes.
///
/// The search is binary, first over each inner node's children and then over the leaf's entries. Separator keys in
/// inner nodes are truncated, so `key` is compared with the full key of the first entry after each separator.
pub fn find(pages: PageReader<'_>, root: &Root, key: &[u8]) -> Result<Found, Corruption> {
    let mut same_prefix = SamePrefix { cursor: Cursor::over(pages, root), key };
    let nothing = Found { exists: false, below: None, above: None };
    // Try both ends first. That settles ascending and descending inserts without a search.
    let Some((first, order)) = same_prefix.first()? else { return Ok(nothing) };
    if order != Ordering::Less {
        return Ok(Found { exists: order.is_eq(), above: Some(first), ..nothing });
    }
    let Some((last, order)) = same_prefix.last()? else { return Ok(nothing) };
    if order == Ordering::Less {
        return Ok(Found { below: Some(last), ..nothing });
    }
    // Invariant: `below` < key <= `above`.
    let (mut below, mut above) = (first, (last, order));
    let mut node = pages.node(root.page, root.stamp, root.level)?;
    for _ in 0..root.level {
        // The children that contain `below` and `above`, unless `above` is the first entry after this node.
        let mut low = node.child_index(&stand_in(key, &below));
        let mut high = node.child_index(&stand_in(key, &above.0));
        while low < high {
            // Round up: `low = middle` must make progress, and child 0 has no separator.
            let middle = low + (high - low).div_ceil(2);
            let separator: Vec<u8> = node.key(middle).bytes().collect();
            match same_prefix.from(&separator)? {
                Some((label, Ordering::Less)) => (below, low) = (label, middle),
                Some(found) => (above, high) = (found, middle - 1),
                None => high = middle - 1,
            }
        }
        node = pages.child(node, low)?;
    }
    let (mut low, _) = node.search(&stand_in(key, &below));
    let (mut high, _) = node.search(&stand_in(key, &above.0));
    while low < high {
        let middle = low + (high - low) / 2;
        let stored: Vec<u8> = node.key(middle).bytes().collect();
        match same_prefix.from(&stored)? {
            Some((label, Ordering::Less)) => (below, low) = (label, middle + 1),
            Some(found) => (above, high) = (found, middle),
            None => high = middle,
        }
    }
    let (above, order) = above;
    Ok(Found { exists: order.is_eq(), below: Some(below), above: Some(above) })
}

/// A cursor over the long keys that share their first [`KEY_INLINE_MAX`] bytes with `key`.
struct SamePrefix<'a, 'k> {
    cursor: Cursor<'a>,
    key: &'k [u8],
}

/// The result of comparing one tree entry with the overlong key being searched for: the entry's label, and how the
/// entry's full key compares with the searched key. `None` unless the entry's key is overlong too, with the same first
/// bytes.
type Probe = Option<(Label, Ordering)>;

impl SamePrefix<'_, '_> {
    fn first(&mut self) -> Result<Probe, Corruption> {
        let mut bound = stand_in(self.key, &[]);
        // This sorts after the bare prefix, and before all stand-ins with that prefix.
        bound.push(0);
        self.cursor.seek_stored(&bound)?;
        Ok(self.probe())
    }

    fn last(&mut self) -> Result<Probe, Corruption> {
        self.cursor.seek_before_stored(&stand_in(self.key, &[u64::MAX]))?;
        Ok(self.probe())
    }

    fn from(&mut self, stored: &[u8]) -> Result<Probe, Corruption> {
        self.cursor.seek_stored(stored)?;
        Ok(self.probe())
    }

    fn probe(&self) -> Probe {
        let stored = self.cursor.stored().filter(|stored| stored.len() > KEY_INLINE_MAX)?;
        let key = self.cursor.key();
        key.starts_with(&self.key[..KEY_INLINE_MAX]).then(|| (label_of(stored), key.cmp(self.key)))
    }
}

/// Returns `count` evenly spaced labels between `low` and `high`, for relabelling keys.
///
/// A bound of `None` means no limit on that side. The result is `None` if the labels would be too long to leave room
/// for later inserts.
pub fn spread(low: Option<&[u64]>, high: Option<&[u64]>, count: usize) -> Option<Vec<Label>> {
    // These defaults keep the first word of every label between 1 and `u64::MAX - 1`.
    let gap = Gap::find(low.unwrap_or(&[1]), high.unwrap_or(&[u64::MAX]), count);
    if gap.shared.len() + 2 > SPREAD_WORDS_MAX {
        return None;
    }
    let step = gap.width / (count as u128 + 1);
    Some((1..=count as u128).map(|nth| gap.label(gap.from + nth * step)).collect())
}

/// A range of unused labels between two existing ones.
///
/// Each label in the range consists of the 64-bit words in `shared`, followed by a 128-bit number in `from..from +
/// width`.
struct Gap {
    shared: Label,
    from: u128,
    width: u128,
}

impl Gap {
    /// Finds a range between the labels `low` and `high` that has room for `count` new labels, as short as possible and
    /// with gaps between them. Requires `low < high`.
    fn find(low: &[u64], high: &[u64], count: usize) -> Gap {
        assert!(low < high, "labels are not in order");
        let word = |label: &[u64], at: usize| label.get(at).copied().unwrap_or(0);
        let pair =
            |label: &[u64], at| u128::from(word(label, at)) << 64 | u128::from(word(label, at + 1));
        let mut shared = (0..high.len())
            .find(|at| word(low, *at) != word(high, *at))
            .expect("a label does not end with 0");
        let mut width = pair(high, shared) - pair(low, shared);
        while width / (count as u128 + 1) < GAP_MIN {
            // Go one word deeper under the word of `low`, where only `low` bounds the gap.
            shared += 1;
            width = u128::MAX - pair(low, shared);
        }
        let beginning = (0..shared).map(|at| word(low, at)).collect();
        Gap { shared: beginning, from: pair(low, shared), width }
    }

    fn label(&self, place: u128) -> Label {
        let mut label = self.shared.clone();
        label.extend([(place >> 64) as u64, place as u64]);
        // A trailing zero word adds nothing to the fraction, so two different labels could have no gap between them.
        if label.last() == Some(&0) {
            label.pop();
        }
        label
    }
}

/// Whether `label` has more binary digits than `other`, ignoring trailing zeros. The label with more digits is usually
/// the newer one.
fn is_finer(label: &[u64], other: &[u64]) -> bool {
    let bits = |label: &[u64]| (label.len(), label.last().map(|word| 64 - word.trailing_zeros()));
    bits(label) > bits(other)
}

/// Chooses a label for a new key whose neighbours have the labels `low` and `high`.
///
/// A bound is `None` if there is no neighbour on that side. The result is `None` if the new key goes first and no label
/// below `high` is left.
fn between(low: Option<&[u64]>, high: Option<&[u64]>) -> Option<Label> {
    match (low, high) {
        (None, None) => Some(smallvec![MIDDLE]),
        (Some(low), None) => {
            let raised = low[0].checked_add(STEP).filter(|word| *word != u64::MAX);
            Some(match raised {
                Some(word) => smallvec![word],
                // The first word cannot be raised, but a label sorts before all its extensions.
                None => extended(low, MIDDLE),
            })
        }
        (None, Some(high)) => {
            let lowered = high[0].checked_sub(STEP).filter(|word| *word != 0);
            // Extending a label only makes it larger. So if the first word cannot be lowered, the caller must relabel.
            lowered.or(high[0].checked_sub(1).filter(|word| *word != 0)).map(|word| smallvec![word])
        }
        (Some(low), Some(high)) => Some(inside(low, high)),
    }
}

/// Chooses a label for a new key between two neighbours with the labels `low` and `high`.
///
/// The result is close to the label with more binary digits, which is usually the newer one. On a tie it is close to
/// `high`, because successive versions of a key are inserted there.
fn inside(low: &[u64], high: &[u64]) -> Label {
    let gap = Gap::find(low, high, 0);
    // Step by about `2^-SHARE_BITS` of the gap, and set the next lower bit, so that the label is finer than coarse
    // neighbours.
    let step = 1 << (gap.width.ilog2() - SHARE_BITS);
    let near = if is_finer(low, high) { gap.from + step } else { gap.from + (gap.width - step) };
    gap.label((near & !(step - 1)) | (step / 2))
}

fn extended(label: &[u64], word: u64) -> Label {
    let mut longer: Label = label.into();
    longer.push(word);
    longer
}

#[cfg(test)]
mod tests {
    use super::*;
    use seeded::Random;

    fn is_label(label: &[u64]) -> bool {
        label[0] != 0 && label[0] != u64::MAX && label.last() != Some(&0)
    }

    /// Checks that key labels stay ordered and short.
    ///
    /// The test inserts in six patterns: at random, at the start, at the end, after the first key, before the last key,
    /// and alternately left and right of the previous insert. Only the alternating pattern may make labels long.
    #[test]
    fn tie_breakers_for_truncated_keys_stay_ordered_and_short() {
        for (pattern, words_max) in [(0, 8), (1, 3), (2, 3), (3, 3), (4, 110), (5, 3)] {
            let mut random = Random::new(5);
            let mut labels: Vec<Label> = Vec::new();
            let mut last = 0;
            for number in 0..400 {
                let at = match pattern {
                    0 => random.below(labels.len() as u64 + 1) as usize,
                    1 => labels.len(),
                    2 => 0,
                    3 => labels.len().min(1),
                    5 => labels.len().saturating_sub(1),
                    _ => (last + number % 2).min(labels.len()),
                };
                let low = at.checked_sub(1).map(|below| &labels[below][..]);
                let label = between(low, labels.get(at).map(|above| &above[..])).unwrap();
                assert!(is_label(&label), "{label:?}");
                labels.insert(at, label);
                last = at;
            }
            assert!(labels.is_sorted() && labels.windows(2).all(|pair| pair[0] != pair[1]));
            let longest = labels.iter().map(|label| label.len()).max().unwrap();
            assert!(longest <= words_max, "pattern {pattern}: {longest} words");
        }
    }

    #[test]
    fn renumbering_truncated_keys_keeps_them_in_order() {
        let longest = [7; SPREAD_WORDS_MAX - 2];
        let beyond = [7; SPREAD_WORDS_MAX];
        let above = |label: &[u64], last| extended(label, last);
        for count in [1, 2, 3, 1000] {
            for (low, high) in [
                (None, None),
                (None, Some(Label::from_slice(&[2]))),
                (Some(Label::from_slice(&[u64::MAX - 1])), None),
                (Some(Label::from_slice(&[5])), Some(Label::from_slice(&[5, 0, 1]))),
                (Some(Label::from_slice(&[5, u64::MAX, u64::MAX])), Some(Label::from_slice(&[6]))),
                (Some(longest.into_iter().collect()), Some(above(&longest, 1))),
            ] {
                let labels = spread(low.as_deref(), high.as_deref(), count).unwrap();
                assert!(labels.len() == count && labels.windows(2).all(|pair| pair[0] < pair[1]));
                assert!(labels.iter().all(|label| is_label(label)));
                assert!(low.is_none_or(|low| low < labels[0]));
                assert!(high.is_none_or(|high| high > labels[count - 1]));
                assert!(labels.iter().all(|label| label.len() <= SPREAD_WORDS_MAX));
            }
            assert_eq!(spread(Some(&beyond), Some(&above(&beyond, 1)), count), None);
        }
    }

    #[test]
    fn incorrectly_encoded_truncated_key_is_rejected() {
        let key = vec![b'k'; KEY_INLINE_MAX + 9];
        assert!(is_stand_in_for(&stand_in(&key, &[7, 0, 9]), &key));
        for label in [&[][..], &[0], &[u64::MAX], &[7, 0], &[1; LABEL_WORDS_MAX + 1]] {
            assert!(!is_stand_in_for(&stand_in(&key, label), &key), "{label:?}");
        }
        assert!(!is_stand_in_for(&stand_in(&key, &[7]), &key[..KEY_INLINE_MAX]));
        assert!(!is_stand_in_for(&stand_in(&key, &[7]), &vec![b'l'; KEY_INLINE_MAX + 9]));
        assert!(!is_stand_in_for(&stand_in(&key, &[7])[..KEY_INLINE_MAX + 7], &key));
    }
}
