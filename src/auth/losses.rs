//! The rights to read that users have lost since the server last checked its open streams. None of this is replicated.
//!
//! That check takes several event-loop iterations, and a right may return meanwhile. So from a user's loss until the end of
//! the check, each range that it gains is noted with its log index. A stream that is older than that index has lost its right.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;

use super::permissions::{Interval, difference};

#[derive(Default)]
pub(crate) struct Losses {
    /// The log index of the entry that is being applied.
    pub index: u64,
    /// The number of losses so far. It also numbers them.
    count: u64,
    /// The number of the last loss that was `auth enable`, until it is checked. It concerns all users.
    of_all: Option<u64>,
    users: BTreeMap<String, Unchecked>,
    /// The log index of the last `auth disable`.
    pub(super) disabled_index: u64,
}

#[derive(Default)]
struct Unchecked {
    /// The number of the user's last loss.
    last: u64,
    /// Disjoint ranges by their start, each with its end and the log index at which it was last gained.
    gains: BTreeMap<Bytes, (Option<Bytes>, u64)>,
}

/// The beginning of a check: the number of losses, and the applied index.
#[derive(Clone, Copy, Default)]
pub(crate) struct Mark {
    pub count: u64,
    pub index: u64,
}

impl Losses {
    #[inline]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Whether `user` has lost nothing after the first `count` losses. A stream without a user has the name "".
    #[inline]
    pub fn has_none_after(&self, user: &str, count: u64) -> bool {
        count == self.count
            || (self.of_all.is_none_or(|last| last <= count)
                && self.users.get(user).is_none_or(|it| it.last <= count))
    }

    /// Forgets the losses and gains up to `checked`, for which all streams have been checked.
    pub fn forget(&mut self, checked: Mark) {
        self.of_all.take_if(|last| *last <= checked.count);
        self.users.retain(|_, user| {
            user.gains.retain(|_, (_, index)| *index > checked.index);
            user.last > checked.count || self.of_all.is_some()
        });
    }

    pub(super) fn add_for_all(&mut self) {
        self.count += 1;
        self.of_all = Some(self.count);
    }

    /// Notes that `user`, who could read `before`, can now read `after`. Without authentication, nobody loses anything.
    pub(super) fn note(
        &mut self,
        user: &str,
        (before, after): (&[Interval], &[Interval]),
        is_enabled: bool,
    ) {
        if is_enabled && !difference(before, after).is_empty() {
            self.add(user);
        }
        if self.of_all.is_some() || self.users.contains_key(user) {
            for gain in difference(after, before) {
                self.users.entry(user.to_owned()).or_default().add_gain(gain, self.index);
            }
        }
    }

    pub(super) fn add(&mut self, user: &str) {
        self.count += 1;
        self.users.entry(user.to_owned()).or_default().last = self.count;
    }

    /// Whether `user` has gained a key of `range` after the log index `index`, as far as that is noted.
    pub(super) fn has_gained(&self, user: &str, range: impl Fn() -> Interval, index: u64) -> bool {
        let Some(Unchecked { gains, .. }) = self.users.get(user).filter(|it| !it.gains.is_empty())
        else {
            return false;
        };
        let (start, end) = range();
        let below = gains.range::<Bytes, _>((Unbounded, end.as_ref().map_or(Unbounded, Excluded)));
        let overlapping = below.rev().take_while(|(_, (end, _))| ends_after(end, &start));
        overlapping.map(|(_, (_, gained))| *gained).any(|gained| gained > index)
    }
}

impl Unchecked {
    fn add_gain(&mut self, (start, end): Interval, index: u64) {
        self.split_at(&start);
        end.iter().for_each(|end| self.split_at(end));
        let covered = (Included(&start), end.as_ref().map_or(Unbounded, Excluded));
        let covered = Vec::from_iter(self.gains.range::<Bytes, _>(covered).map(|it| it.0.clone()));
        covered.iter().for_each(|start| _ = self.gains.remove(start));
        self.gains.insert(start, (end, index));
    }

    /// Splits the range that has `key` in its middle.
    fn split_at(&mut self, key: &Bytes) {
        if let Some((_, (end, index))) = self.gains.range_mut::<Bytes, _>(..key).next_back()
            && ends_after(end, key)
        {
            let rest = (end.replace(key.clone()), *index);
            self.gains.insert(key.clone(), rest);
        }
    }
}

fn ends_after(end: &Option<Bytes>, key: &Bytes) -> bool {
    end.as_ref().is_none_or(|end| key < end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The last key stands for all later ones.
    const KEYS: u8 = 6;

    fn range(from: u8, to: u8) -> Interval {
        (vec![from].into(), (to < KEYS).then(|| vec![to].into()))
    }

    /// The ranges of the keys whose bits are set.
    fn ranges(bits: u8) -> Vec<Interval> {
        let keys = Vec::from_iter((0..KEYS).filter(|key| bits >> key & 1 == 1));
        keys.chunk_by(|a, b| a + 1 == *b).map(|it| range(it[0], it[it.len() - 1] + 1)).collect()
    }

    proptest! {
        #[test]
        fn gains_show_whether_a_range_was_readable_at_all_times(
            states in prop::collection::vec(0..1u8 << KEYS, 1..8),
        ) {
            let mut losses = Losses::default();
            for (at, pair) in states.windows(2).enumerate() {
                losses.index = at as u64 + 1;
                losses.note("u", (&ranges(pair[0]), &ranges(pair[1])), true);
            }
            let has_lost = states.windows(2).any(|pair| pair[0] & !pair[1] != 0);
            prop_assert_eq!(losses.has_none_after("u", 0), !has_lost);
            prop_assert!(losses.has_none_after("v", 0));
            for (from, to) in (0..KEYS).flat_map(|from| (from + 1..=KEYS).map(move |to| (from, to))) {
                let reads = |state: &u8| (from..to).all(|key| state >> key & 1 == 1);
                // A stream begins with its permission, and is checked against the present one too.
                for began in (0..states.len()).filter(|it| reads(&states[*it])) {
                    let goes_on = states.last().is_some_and(reads)
                        && !losses.has_gained("u", || range(from, to), began as u64);
                    prop_assert_eq!(goes_on, states[began..].iter().all(reads));
                }
            }
            losses.forget(Mark { count: losses.count(), index: losses.index });
            prop_assert!(losses.users.is_empty());
        }
    }
}
