//! The rights to read that users have lost since the server last checked their open streams. None of this is replicated.
//!
//! That check takes several event-loop iterations, and a right may return meanwhile. So the lost ranges are kept until its end.
//! Losses are numbered from 1, and a stream remembers their count at its beginning. So only users with streams need any.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;

use super::permissions::{ALL_KEYS, Interval, ends_after, overlapping};
use super::rights::{Rights, Unions};

/// A loss of more ranges is noted as the rights that are left, which needs no copy. A role can have thousands of both ranges and users.
const COPIED_RANGES_MAX: usize = if cfg!(test) { 1 } else { 16 };
/// Each check visits all such losses of its user, so further ones are copied.
const LEFT_MAX: usize = if cfg!(test) { 2 } else { 8 };
/// One change copies at most this many of their ranges for all users together.
const ALL_COPIED_RANGES_MAX: usize = 16 << 10;
/// The check is behind if the losses of one user that were not copied may take this many steps, which is about 50 ms.
const BACKLOG_STEPS_MAX: usize = if cfg!(test) { 1_000 } else { 2 << 20 };
/// It is also behind if one user has this many of them.
const BACKLOG_MAX: usize = 64;
/// A check searches this many doubted ranges one by one. With more, it searches from the first to the last.
const SEARCHED_RANGES_MAX: usize = if cfg!(test) { 2 } else { 32 };
/// The steps of looking a range up in a union.
const LOOKUP_STEPS: usize = 2;

/// The name under which streams without a user are checked. No user can have it.
pub(crate) const ANONYMOUS: &str = "";

#[derive(Default)]
pub(crate) struct Losses {
    count: u64,
    /// The users that have streams.
    tracked: BTreeSet<String>,
    /// The users with unchecked losses.
    users: BTreeMap<String, Lost>,
    /// Those of `users` whose check has not begun.
    due: Vec<String>,
    /// The number of `users` whose backlog is full.
    full: usize,
}

#[derive(Default)]
struct Lost {
    /// The number of the last loss.
    last: u64,
    /// The number of the last `auth enable` while that is unchecked, and otherwise 0.
    enabled: u64,
    /// Disjoint ranges by their start, each with its end and the number of its last loss.
    ranges: BTreeMap<Bytes, (Option<Bytes>, u64)>,
    left: Vec<Left>,
}

/// A loss whose ranges were not copied: those keys in `doubted` that `rights` do not cover.
struct Left {
    number: u64,
    doubted: Arc<[Interval]>,
    rights: Arc<Rights>,
}

impl Left {
    fn has_lost(&self, unions: &Unions, (start, end): &Interval) -> bool {
        let overlapping = overlapping(&self.doubted, start, end);
        unions.charge(1);
        let (Some((first, _)), Some((_, last))) = (overlapping.first(), overlapping.last()) else {
            return false;
        };
        let clipped = |from, until| clip((from, until), (start, end));
        let is_lost = |range| {
            unions.charge(LOOKUP_STEPS);
            !self.rights.read_often(unions, range)
        };
        if overlapping.len() > SEARCHED_RANGES_MAX || self.rights.has_union() {
            return is_lost(clipped(first, last));
        }
        overlapping.iter().any(|(from, until)| is_lost(clipped(from, until)))
    }
}

/// The common part of two ranges that overlap.
fn clip<'a>(
    a: (&'a Bytes, &'a Option<Bytes>),
    b: (&'a Bytes, &'a Option<Bytes>),
) -> (&'a [u8], Option<&'a [u8]>) {
    (a.0.max(b.0), [a.1, b.1].into_iter().filter_map(|it| it.as_deref()).min())
}

impl Losses {
    pub fn count(&self) -> u64 {
        self.count
    }

    #[inline]
    pub fn has_unchecked(&self) -> bool {
        !self.users.is_empty()
    }

    /// Whether further losses should wait for the check.
    #[inline]
    pub fn is_check_behind(&self) -> bool {
        self.full > 0
    }

    /// Notes the losses of `user` from now on.
    pub fn track(&mut self, user: &str) {
        self.tracked.insert(user.to_owned());
    }

    /// Notes no further losses of `user`. The check of the earlier ones goes on.
    pub fn untrack(&mut self, user: &str) {
        self.tracked.remove(user);
    }

    /// Whether `user` has an unchecked `auth enable` that follows the first `since` losses.
    pub fn has_enabled(&self, user: &str, since: u64) -> bool {
        self.users.get(user).is_some_and(|it| it.enabled > since)
    }

    /// Whether a check for the losses of `user` may have to search its roles.
    pub fn may_search_roles(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|it| !it.left.is_empty())
    }

    /// The steps of the merges that the check of `user` may need, however few its watchers are.
    pub fn merge_steps(&self, user: &str) -> usize {
        self.users.get(user).map_or(0, Lost::steps)
    }

    /// Takes the users whose check must begin. A user is returned again only after [`Losses::forget`] has ended its check.
    pub fn take_due(&mut self) -> Vec<String> {
        std::mem::take(&mut self.due)
    }

    /// Ends a check of all streams of `user` for the first `checked` losses.
    pub fn forget(&mut self, user: String, checked: u64) {
        let Some(mut lost) = self.users.remove(&user) else { return };
        self.full -= usize::from(lost.is_full());
        if lost.last > checked {
            lost.ranges.retain(|_, (_, number)| *number > checked);
            lost.left.retain(|it| it.number > checked);
            lost.enabled = if lost.enabled > checked { lost.enabled } else { 0 };
            self.full += usize::from(lost.is_full());
            self.due.push(user.clone());
            self.users.insert(user, lost);
        }
    }

    /// Notes that `user` now has the rights `after`, and may have lost keys in the sorted ranges `doubted`.
    /// The same change concerns this many `users`.
    pub(super) fn note(
        &mut self,
        user: &str,
        doubted: &Arc<[Interval]>,
        after: &Arc<Rights>,
        users: usize,
    ) {
        if !self.tracked.contains(user) {
            return;
        }
        if let [(first, _), .., (_, last)] = &doubted[..]
            && after.surely_read((first, last.as_deref()))
        {
            return;
        }
        // Testing many ranges for each of many users would take longer than a needless check of the streams.
        if after.unreadable(doubted, COPIED_RANGES_MAX).is_none_or(|it| !it.is_empty()) {
            let users = users.min(self.tracked.len());
            self.add(user, |lost| lost.note(doubted, after, users));
        }
    }

    /// Notes that authentication is enabled. `rights_of` returns the rights of a name, or `None` for a user with the root role.
    pub(super) fn note_enabled(&mut self, rights_of: impl Fn(&str) -> Option<Arc<Rights>>) {
        let tracked = std::mem::take(&mut self.tracked);
        for user in &tracked {
            self.add(user, |lost| {
                lost.enabled = lost.last;
                rights_of(user).iter().for_each(|it| lost.note(&ALL_KEYS, it, tracked.len()));
            });
        }
        self.tracked = tracked;
    }

    /// Gives a new loss of `user` its number, and lets `note` add its ranges.
    fn add(&mut self, user: &str, note: impl FnOnce(&mut Lost)) {
        let lost = self.users.entry(user.to_owned()).or_insert_with(|| {
            self.due.push(user.to_owned());
            Lost::default()
        });
        self.count += 1;
        lost.last = self.count;
        self.full -= usize::from(lost.is_full());
        note(lost);
        self.full += usize::from(lost.is_full());
    }

    /// Whether `user` has an unchecked loss of a key in `range` that follows the first `since` losses.
    pub(super) fn has_lost(
        &self,
        unions: &Unions,
        user: &str,
        range: impl Fn() -> Interval,
        since: u64,
    ) -> bool {
        let Some(Lost { ranges, left, .. }) = self.users.get(user).filter(|it| it.last > since)
        else {
            return false;
        };
        let range = range();
        let (start, end) = &range;
        let below = ranges.range::<Bytes, _>((Unbounded, end.as_ref().map_or(Unbounded, Excluded)));
        let overlapping = below.rev().take_while(|(_, (end, _))| ends_after(end, start));
        overlapping.inspect(|_| unions.charge(1)).any(|(_, (_, number))| *number > since)
            || left.iter().any(|it| it.number > since && it.has_lost(unions, &range))
    }
}

impl Lost {
    /// The steps of merging the rights in `left`. Any number of checks take only a small multiple of that for their searches.
    fn steps(&self) -> usize {
        self.left.iter().map(|it| it.rights.merge_steps()).sum()
    }

    fn is_full(&self) -> bool {
        self.left.len() >= BACKLOG_MAX || self.steps() >= BACKLOG_STEPS_MAX
    }

    /// Adds the ranges of the last loss.
    fn note(&mut self, doubted: &Arc<[Interval]>, after: &Arc<Rights>, users: usize) {
        let number = self.last;
        let most = match self.left.len() < LEFT_MAX {
            true => COPIED_RANGES_MAX,
            false => COPIED_RANGES_MAX.max(ALL_COPIED_RANGES_MAX / users),
        };
        match after.unreadable(doubted, most) {
            Some(ranges) => ranges.into_iter().for_each(|range| self.add(range, number)),
            None => {
                self.left.push(Left { number, doubted: doubted.clone(), rights: after.clone() })
            }
        }
    }

    fn add(&mut self, (start, end): Interval, number: u64) {
        self.split_at(&start);
        end.iter().for_each(|end| self.split_at(end));
        let covered = (Included(start.clone()), end.clone().map_or(Unbounded, Excluded));
        self.ranges.extract_if(covered, |_, _| true).for_each(drop);
        self.ranges.insert(start, (end, number));
    }

    /// Splits the range that has `key` in its middle.
    fn split_at(&mut self, key: &Bytes) {
        if let Some((_, (end, number))) = self.ranges.range_mut::<Bytes, _>(..key).next_back()
            && ends_after(end, key)
        {
            let rest = (end.replace(key.clone()), *number);
            self.ranges.insert(key.clone(), rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::auth::permissions::Permissions;
    use crate::proto::authpb::Permission;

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

    /// One role for each of the ranges.
    fn rights(bits: u8) -> Arc<Rights> {
        let role = |(key, end): Interval| {
            let range_end = end.unwrap_or(Bytes::from_static(b"\0"));
            Permissions::of([Permission { key, range_end, ..Default::default() }].iter())
        };
        Arc::new(ranges(bits).into_iter().map(role).collect())
    }

    /// Creates an empty state that tracks this number of `users`. One of them is `u`.
    fn tracking(users: usize) -> Losses {
        let mut losses = Losses::default();
        losses.track("u");
        (1..users).for_each(|it| losses.track(&it.to_string()));
        losses
    }

    #[test]
    fn large_loss_copies_no_ranges() {
        let mut losses = tracking(1);
        losses.note_enabled(|_| Some(rights(0b10101)));
        losses.note("u", &ranges(0b10101).into(), &Arc::default(), 1);
        assert!(losses.users["u"].ranges.is_empty());
    }

    #[test]
    fn series_of_large_losses_is_copied_only_for_few_users() {
        for (tracked, users, is_copied) in
            [(10_000, 1, true), (1, 10_000, true), (10_000, 10_000, false)]
        {
            let (mut losses, doubted) = (tracking(tracked), ranges(0b10101).into());
            (0..=LEFT_MAX).for_each(|_| losses.note("u", &doubted, &Arc::default(), users));
            assert_eq!(!losses.users["u"].ranges.is_empty(), is_copied);
        }
    }

    #[test]
    fn backlog_depends_on_the_losses_of_one_user_and_not_on_the_number_of_users() {
        let (mut losses, doubted, after) = (tracking(10_000), ranges(0b10101).into(), rights(0b10));
        for round in 1..=BACKLOG_MAX {
            (1..=1_000).for_each(|user| losses.note(&user.to_string(), &doubted, &after, 10_000));
            assert_eq!(losses.is_check_behind(), round == BACKLOG_MAX);
        }
        for user in losses.take_due() {
            assert!(losses.is_check_behind());
            losses.forget(user, 1_000);
        }
        assert!(!losses.is_check_behind());
    }

    #[test]
    fn ranges_within_one_that_remains_are_no_loss() {
        let mut losses = tracking(1);
        losses.note("u", &ranges(0b10101).into(), &rights(0b11111), 1);
        assert_eq!(losses.count(), 0);
    }

    #[test]
    fn many_checks_of_one_loss_take_one_lookup_each() {
        let role = |key| {
            Permissions::of(
                [Permission {
                    key: vec![key].into(),
                    range_end: vec![key + 1].into(),
                    ..Default::default()
                }]
                .iter(),
            )
        };
        let rights: Arc<Rights> = Arc::new([0, 1, 2, 4].map(role).into_iter().collect());
        let (left, unions) =
            (Left { number: 1, doubted: ranges(0b101).into(), rights }, Unions::default());
        assert!((0..1_000).all(|_| !left.has_lost(&unions, &range(0, 3))));
        assert!((3_000..3_100).contains(&unions.steps()), "{}", unions.steps());
    }

    proptest! {
        #[test]
        fn losses_show_whether_a_range_was_readable_at_all_times(
            // Whether authentication is enabled, and the keys that the user may read if it exists.
            states in prop::collection::vec((any::<bool>(), prop::option::of(0..1u8 << KEYS)), 1..8),
            checked in 0..8_usize,
            users in prop::sample::select(vec![1, 10_000]),
        ) {
            let (mut losses, mut counts) = (tracking(1), vec![0]);
            for [(was_enabled, before), (is_enabled, after)] in states.array_windows() {
                let (before, now) = (ranges(before.unwrap_or(0)), rights(after.unwrap_or(0)));
                match (was_enabled, is_enabled) {
                    // With many users, fewer ranges are copied.
                    (true, true) if users > 1 => losses.add("u", |it| it.note(&before.into(), &now, users)),
                    (true, true) => losses.note("u", &before.into(), &now, users),
                    (false, true) => losses.note_enabled(|_| Some(now.clone())),
                    (_, false) => {}
                }
                counts.push(losses.count());
            }
            let checked = checked.min(states.len() - 1);
            losses.take_due().into_iter().for_each(|it| losses.forget(it, counts[checked]));
            for (from, to) in (0..KEYS).flat_map(|from| (from + 1..=KEYS).map(move |to| (from, to))) {
                let reads = |(is_enabled, keys): &(bool, Option<u8>)| {
                    !is_enabled || (from..to).all(|key| keys.unwrap_or(0) >> key & 1 == 1)
                };
                // A stream begins with its permission, and has survived the check.
                let is_open = |began: &usize| states[*began..=checked.max(*began)].iter().all(reads);
                for began in (0..states.len()).filter(is_open) {
                    let has_lost = losses.has_lost(&Unions::default(), "u", || range(from, to), counts[began]);
                    prop_assert_eq!(has_lost, !states[began..].iter().all(reads));
                    prop_assert!(!has_lost || (losses.has_unchecked() && losses.due == ["u"]));
                }
            }
            losses.take_due().into_iter().for_each(|it| losses.forget(it, losses.count()));
            prop_assert!(!losses.has_unchecked() && losses.due.is_empty() && !losses.is_check_behind());
        }
    }
}
