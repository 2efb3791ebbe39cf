//! A user's rights, which are the union of the permissions of its roles.
//!
//! Users share the merged permissions of each role, because a role can have thousands of both ranges and users. So a check
//! searches the roles, in a few *steps* for each role and each range that it passes. That is slow for many roles, or for a range
//! that is joined from many. Once such checks have taken as long as merging the roles would, they are merged. So checks take at
//! most about twice as long as the better of both ways, however few of these unions [`Unions`] can keep.
//!
//! The ranges of a union that are joined from many are few, and stay after it is dropped. So no check passes many ranges again.
//! Those of the large roles alone are shared with other users, and outlast changes of small roles. They take one more merge.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use super::permissions::{Interval, Permissions, Right, difference, overlapping};

/// A check with at most this many steps never leads to a union.
const FREE_STEPS: usize = if cfg!(test) { 2 } else { 32 };
/// Merging an interval takes about as long as this many steps.
const MERGE_STEPS: usize = if cfg!(test) { 1 } else { 6 };
/// A search in a role takes one more step for each doubling beyond this many intervals.
const CACHED_INTERVALS: usize = if cfg!(test) { 64 } else { 16 };
/// The most intervals that [`Unions`] keeps, unless one union has more. They take 8 MiB.
const KEPT_INTERVALS_MAX: usize = if cfg!(test) { 64 } else { 128 << 10 };
/// A range that is joined from this many stays with its user.
const JOINED_PARTS_MIN: usize = if cfg!(test) { 3 } else { 16 };
/// A large role has at least this part of the intervals of its user, or half as many as the mean role of that user.
const LARGE_ROLE_PART: usize = 64;
/// Finding the unreadable parts of some ranges may visit this many, and one for each role.
const RANGE_VISITS_MIN: usize = 128;
/// The memory of a union without its intervals, in their size.
const UNION_INTERVALS: usize = 2;

/// `None` if a key is not permitted. Otherwise the end of the permitted range, or `Some(None)` if that has none.
pub(super) type Reach<'a> = Option<Option<&'a [u8]>>;

/// The locks here only keep [`super::Auth`] `Sync`.
#[derive(Default)]
pub(super) struct Rights {
    roles: Vec<Permissions>,
    /// The steps of looking a key up in all `roles`.
    key_steps: usize,
    /// The steps of merging `roles`.
    merge_steps: usize,
    /// The steps of the checks since the last union, and that union while it is kept.
    state: Mutex<(usize, Weak<Permissions>)>,
    /// The ranges of the first union that are joined from many.
    joined: OnceLock<Permissions>,
    /// `None` with fewer than two large roles.
    large: Option<Arc<LargeRoles>>,
}

/// The large roles of a user, and the ranges that are joined from many of theirs, once a union has been needed.
pub(super) struct LargeRoles {
    roles: Vec<Permissions>,
    joined: OnceLock<Permissions>,
}

impl LargeRoles {
    fn identity(&self) -> Vec<[usize; 2]> {
        self.roles.iter().map(Permissions::identity).collect()
    }
}

/// The large roles of the users that one change concerns, by their identity.
pub(super) type SharedRoles = BTreeMap<Vec<[usize; 2]>, Arc<LargeRoles>>;

/// A search has used up its steps.
struct Exhausted;

impl FromIterator<Permissions> for Rights {
    fn from_iter<I: IntoIterator<Item = Permissions>>(roles: I) -> Rights {
        let roles = Vec::from_iter(roles);
        let merge_steps = roles.iter().map(|it| 1 + MERGE_STEPS * it.intervals()).sum();
        let of_role =
            |it: &Permissions| 1 + (it.intervals() / CACHED_INTERVALS).max(1).ilog2() as usize;
        let all: usize = roles.iter().map(Permissions::intervals).sum();
        let part = LARGE_ROLE_PART.max(2 * roles.len());
        let is_large = |it: &&Permissions| all >= JOINED_PARTS_MIN && it.intervals() * part >= all;
        let large = Vec::from_iter(roles.iter().filter(is_large).cloned());
        let large = (large.len() > 1)
            .then(|| Arc::new(LargeRoles { roles: large, joined: OnceLock::new() }));
        Rights {
            large,
            key_steps: roles.iter().map(of_role).sum(),
            roles,
            merge_steps,
            state: Mutex::default(),
            joined: OnceLock::new(),
        }
    }
}

impl Rights {
    /// Takes over what is known about the same large roles, from another user or from the `former` rights of this one.
    pub fn sharing(mut self, former: &Rights, shared: &mut SharedRoles) -> Rights {
        if let Some(large) = &mut self.large {
            let identity = large.identity();
            let same = former.large.as_ref().filter(|it| it.identity() == identity);
            *large =
                shared.entry(identity).or_insert_with(|| same.unwrap_or(large).clone()).clone();
        }
        self
    }

    pub fn merge_steps(&self) -> usize {
        self.merge_steps
    }

    /// The roles, after the known joined ranges of the large ones. Those add no permission, but shorten a search.
    #[inline]
    fn parts(&self) -> impl Iterator<Item = &Permissions> {
        self.large.as_ref().and_then(|it| it.joined.get()).into_iter().chain(&self.roles)
    }

    /// Whether the roles cover `[start, end)`. For an empty range, only `start` is checked.
    #[inline]
    pub fn cover(&self, unions: &Unions, right: Right, start: &[u8], end: Option<&[u8]>) -> bool {
        self.reach(unions, right, (start, end), |it| reaches(it, end))
    }

    /// Whether a short search shows that the roles may read `[start, end)`.
    pub fn surely_read(&self, (start, end): (&[u8], Option<&[u8]>)) -> bool {
        let found = self.search(Right::Read, (start, end), &mut FREE_STEPS.max(self.key_steps));
        found.is_ok_and(|it| reaches(it, end))
    }

    /// Whether the roles may read `[start, end)`. No step is free, because thousands of watchers may need the same search.
    pub fn read_often(&self, unions: &Unions, (start, end): (&[u8], Option<&[u8]>)) -> bool {
        self.counted_reach(unions, Right::Read, (start, end), |it| reaches(it, end))
    }

    /// Whether a check takes only one lookup now.
    pub fn has_union(&self) -> bool {
        lock(&self.state).1.strong_count() > 0
    }

    /// Passes `then` the end of a permitted range from `key` on. That range need not be followed beyond `enough`.
    #[inline]
    pub fn reach<T>(
        &self,
        unions: &Unions,
        right: Right,
        (key, enough): (&[u8], Option<&[u8]>),
        then: impl FnOnce(Reach<'_>) -> T,
    ) -> T {
        if let Ok(reach) = self.search(right, (key, enough), &mut { FREE_STEPS }) {
            return then(reach);
        }
        self.counted_reach(unions, right, (key, enough), then)
    }

    /// Like [`Rights::reach`], but each step counts towards a union.
    fn counted_reach<T>(
        &self,
        unions: &Unions,
        right: Right,
        (key, enough): (&[u8], Option<&[u8]>),
        then: impl FnOnce(Reach<'_>) -> T,
    ) -> T {
        if let reach @ Some(_) = self.joined.get().and_then(|it| it.permitted_until(right, key)) {
            return then(reach);
        }
        let mut state = lock(&self.state);
        if state.1.strong_count() == 0 {
            let allowed = self.merge_steps - state.0;
            let mut left = allowed;
            let found = self.search(right, (key, enough), &mut left);
            state.0 += allowed - left;
            unions.steps.fetch_add(allowed - left, Relaxed);
            if let Ok(reach) = found {
                return then(reach);
            }
        }
        drop(state);
        then(self.union(unions).permitted_until(right, key))
    }

    /// The end of the whole permitted range from `key` on. This may take a step for each role and each of their ranges.
    pub fn permitted_until(&self, right: Right, key: &[u8]) -> Reach<'_> {
        self.search(right, (key, None), &mut { usize::MAX }).ok().flatten()
    }

    pub fn union(&self, unions: &Unions) -> Arc<Permissions> {
        let mut state = lock(&self.state);
        state.1.upgrade().unwrap_or_else(|| {
            let (union, joined) = Permissions::union(&self.roles, JOINED_PARTS_MIN);
            let joined = self.joined.get_or_init(|| joined);
            if let Some(large) = &self.large {
                large.joined.get_or_init(|| {
                    if large.roles.len() == self.roles.len() {
                        return joined.clone();
                    }
                    unions.steps.fetch_add(self.merge_steps, Relaxed);
                    Permissions::union(&large.roles, JOINED_PARTS_MIN).1
                });
            }
            let union = Arc::new(union);
            *state = (0, Arc::downgrade(&union));
            unions.steps.fetch_add(self.merge_steps, Relaxed);
            unions.keep(union.clone());
            union
        })
    }

    /// The parts of `ranges` that no role may read. Returns `None` as soon as there may be more than `most`, or many roles overlap many.
    pub fn unreadable(&self, ranges: &[Interval], most: usize) -> Option<Vec<Interval>> {
        let mut rest = (ranges.len() <= most).then(|| ranges.to_vec())?;
        let mut visits = self.roles.len() + most.saturating_mul(2).max(RANGE_VISITS_MIN);
        for role in self.parts() {
            let (Some((start, _)), Some((_, end))) = (rest.first(), rest.last()) else { break };
            if !overlapping(role.readable(), start, end).is_empty() {
                visits = visits.checked_sub(rest.len())?;
                rest = difference(&rest, role.readable(), most)?;
            }
        }
        Some(rest)
    }

    #[inline]
    fn search(
        &self,
        right: Right,
        (key, enough): (&[u8], Option<&[u8]>),
        steps: &mut usize,
    ) -> Result<Reach<'_>, Exhausted> {
        let mut farthest = |key: &[u8]| {
            *steps = steps.checked_sub(self.key_steps).ok_or(Exhausted)?;
            let ends = self.parts().filter_map(|it| it.permitted_until(right, key));
            Ok(ends.max_by_key(|end| (end.is_none(), *end)))
        };
        let mut reach = farthest(key)?;
        while let Some(end) = reach.flatten().filter(|end| enough.is_none_or(|it| *end < it))
            && let further @ Some(_) = farthest(end)?
        {
            reach = further;
        }
        Ok(reach)
    }
}

fn reaches(reach: Reach<'_>, end: Option<&[u8]>) -> bool {
    reach.is_some_and(|it| it.is_none_or(|until| end.is_some_and(|end| end <= until)))
}

/// Keeps the newest unions of roles.
#[derive(Default)]
pub(super) struct Unions {
    /// The oldest one is first. The number counts their intervals.
    kept: Mutex<(VecDeque<Arc<Permissions>>, usize)>,
    steps: AtomicUsize,
}

impl Unions {
    /// The steps of all merges so far, and of the checks that were not free.
    pub fn steps(&self) -> usize {
        self.steps.load(Relaxed)
    }

    /// Counts steps outside of the searches.
    pub fn charge(&self, steps: usize) {
        self.steps.fetch_add(steps, Relaxed);
    }

    fn keep(&self, union: Arc<Permissions>) {
        let size = |it: &Permissions| UNION_INTERVALS + it.intervals();
        let (kept, intervals) = &mut *lock(&self.kept);
        *intervals += size(&union);
        while let Some(oldest) = kept.pop_front_if(|_| *intervals > KEPT_INTERVALS_MAX) {
            *intervals -= size(&oldest);
        }
        kept.push_back(union);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::auth::permissions::{checked_end, interval};
    use crate::proto::authpb::Permission;

    const KEYS: u8 = 8;

    /// The end `KEYS` means no end, and one that is not above the key means the key alone.
    fn permission((perm_type, key, end): (i32, u8, u8)) -> Permission {
        let range_end = match end {
            KEYS => vec![0],
            _ if end <= key => Vec::new(),
            _ => vec![end],
        };
        Permission { perm_type, key: vec![key].into(), range_end: range_end.into() }
    }

    /// Each of `count` roles may read every `count`-th of the adjacent ranges from the key 1 to the key `end`.
    fn interleaved(count: u8, end: u8) -> Rights {
        let range = |key: u8| Permission {
            key: vec![key].into(),
            range_end: vec![key + 1].into(),
            ..Default::default()
        };
        let role = |first: u8| Vec::from_iter((first..end).step_by(count.into()).map(range));
        (1..=count).map(|it| Permissions::of(role(it).iter())).collect()
    }

    #[test]
    fn many_checks_of_a_joined_range_take_as_long_as_two_merges() {
        for roles in [2, 100] {
            let (rights, unions) = (interleaved(roles, 200), Unions::default());
            assert!((0..1_000).all(|_| rights.cover(&unions, Right::Read, &[1], Some(&[200]))));
            assert!(unions.steps() <= 2 * rights.merge_steps, "{}", unions.steps());
        }
    }

    #[test]
    fn checks_stay_cheap_if_the_unions_of_their_users_are_not_kept() {
        // Ranges of three roles out of four do not join.
        let users = Vec::from_iter(
            (0..20).map(|_| Rights::from_iter(interleaved(4, 200).roles.into_iter().take(3))),
        );
        let unions = Unions::default();
        for rights in users.iter().cycle().take(10_000) {
            assert!(rights.cover(&unions, Right::Read, &[1], Some(&[1])));
            assert!(lock(&unions.kept).1 <= KEPT_INTERVALS_MAX);
        }
        assert!(unions.steps() <= 10_000 * 2 * 3, "{}", unions.steps());
    }

    #[test]
    fn joined_range_is_not_searched_again_after_its_union_is_dropped() {
        let rights = interleaved(2, 200);
        rights.union(&Unions::default());
        let unions = Unions::default();
        for start in 1..200 {
            assert!(rights.cover(&unions, Right::Read, &[start], Some(&[200])));
            assert!(!rights.cover(&unions, Right::Read, &[start], Some(&[201])));
        }
        assert_eq!(unions.steps(), 0);
    }

    #[test]
    fn search_for_unreadable_ranges_gives_up_only_if_many_roles_overlap_them() {
        let rights = interleaved(100, 200);
        let keys = |first: u8| {
            Vec::from_iter(
                (first..first + 16).map(|it| interval(vec![it, 0].into(), Default::default())),
            )
        };
        assert_eq!(rights.unreadable(&keys(220), 16), Some(keys(220)));
        let spread = [&[interval(vec![0].into(), Default::default())], &keys(220)[1..]].concat();
        assert_eq!(rights.unreadable(&spread, 16), None);
    }

    proptest! {
        // Few cases have a range across roles.
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn roles_permit_the_same_as_one_role_with_all_their_permissions(
            roles in prop::collection::vec(prop::collection::vec((0..3, 1..KEYS, 0..=KEYS).prop_map(permission), 0..4), 0..5),
            first in prop::collection::vec((0..3, 1..KEYS, 0..=KEYS).prop_map(permission), 0..4),
            asked in (0..1, 1..KEYS, 0..=KEYS).prop_map(permission),
        ) {
            // These rights follow others, whose first role was another one.
            let merged = Vec::from_iter(roles.iter().map(|it| Permissions::of(it.iter())));
            let former = Rights::from_iter([Permissions::of(first.iter())].into_iter().chain(merged.iter().skip(1).cloned()));
            former.union(&Unions::default());
            let rights = Rights::from_iter(merged).sharing(&former, &mut SharedRoles::new());
            let (one, unions) = (Permissions::of(roles.iter().flatten()), Unions::default());
            let Permission { key, range_end, .. } = asked;
            // The later checks use the union, and the last ones what stays of it.
            for (nth, right) in [Right::Read, Right::Write].repeat(10).into_iter().enumerate() {
                lock(&unions.kept).0.retain(|_| nth < 16);
                let is_covered = rights.cover(&unions, right, &key, checked_end(&key, &range_end));
                prop_assert_eq!(is_covered, one.permit(right, &key, &range_end));
                prop_assert_eq!(rights.permitted_until(right, &key), one.permitted_until(right, &key));
            }
            let range = [interval(key, range_end)];
            prop_assert_eq!(rights.unreadable(&range, 100), difference(&range, one.readable(), 100));
        }
    }
}
