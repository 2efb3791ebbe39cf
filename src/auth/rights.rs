//! A user's rights, which are the union of the permissions of its roles.
//!
//! Users share the merged permissions of each role, because a role can have thousands of both ranges and users. Nearly all
//! checks need only one role. The others merge all roles of their user, and [`Unions`] keeps the result for a while.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use super::permissions::{Interval, Permissions, Right, difference};

/// A check tries at most this many roles one by one.
const TRIED_ROLES_MAX: usize = if cfg!(test) { 2 } else { 16 };
/// The most intervals that [`Unions`] keeps, unless one user has more. They take 8 MiB.
const KEPT_INTERVALS_MAX: usize = if cfg!(test) { 64 } else { 128 << 10 };

#[derive(Clone, Default)]
pub(super) struct Rights(Arc<[Permissions]>);

impl FromIterator<Permissions> for Rights {
    fn from_iter<I: IntoIterator<Item = Permissions>>(roles: I) -> Rights {
        Rights(roles.into_iter().collect())
    }
}

impl Rights {
    /// Like [`Permissions::permit`]. Returns `None` if that needs the union of the roles.
    #[inline]
    pub fn try_permit(&self, right: Right, key: &[u8], range_end: &[u8]) -> Option<bool> {
        if self.has_many_roles() {
            return None;
        }
        let is_permitted = self.0.iter().any(|it| it.permit(right, key, range_end));
        let may_be_joined =
            || self.0.len() > 1 && !range_end.is_empty() && self.longest(right, key).is_some();
        (is_permitted || !may_be_joined()).then_some(is_permitted)
    }

    pub fn has_many_roles(&self) -> bool {
        self.0.len() > TRIED_ROLES_MAX
    }

    /// The farthest end of a role's range around `key`. `Some(None)` means no end.
    pub fn longest(&self, right: Right, key: &[u8]) -> Option<&Option<Bytes>> {
        let ends = self.0.iter().filter_map(|it| it.permitted_until(right, key));
        ends.max_by_key(|end| (end.is_none(), *end))
    }

    /// The end of the range from `key` on that the roles cover together. It is not followed beyond `enough`.
    pub fn reach(&self, right: Right, key: &[u8], enough: Option<&[u8]>) -> Option<Option<&[u8]>> {
        let mut until = self.longest(right, key)?;
        while let Some(end) = until.as_deref().filter(|end| enough.is_none_or(|it| *end < it))
            && let Some(further) = self.longest(right, end)
        {
            until = further;
        }
        Some(until.as_deref())
    }

    pub fn may_read(&self, (start, end): &Interval) -> bool {
        let reaches = |until: &[u8]| end.as_ref().is_some_and(|end| end <= until);
        self.reach(Right::Read, start, end.as_deref()).is_some_and(|it| it.is_none_or(reaches))
    }

    /// The parts of `ranges` that no role may read. Returns `None` as soon as there may be more than `most`.
    pub fn unreadable(&self, ranges: &[Interval], most: usize) -> Option<Vec<Interval>> {
        let mut rest = ranges.get(..=most).is_none().then(|| ranges.to_vec())?;
        for role in self.0.iter() {
            rest = difference(&rest, role.readable(), most)?;
        }
        Some(rest)
    }
}

/// The unions of the roles of some users, and the number of their intervals. The lock only keeps [`super::Auth`] `Sync`.
#[derive(Default)]
pub(super) struct Unions(Mutex<(BTreeMap<String, Permissions>, usize)>);

impl Unions {
    pub fn get(&self, user: &str, rights: &Rights) -> Permissions {
        if let [only] = &*rights.0 {
            return only.clone();
        }
        let (unions, intervals) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(union) = unions.get(user) {
            return union.clone();
        }
        let union = Permissions::union(&rights.0);
        // A user's name can take as much memory as sixty intervals.
        let added = union.intervals() + 1 + user.len() / size_of::<Interval>();
        if *intervals + added > KEPT_INTERVALS_MAX {
            (*unions, *intervals) = Default::default();
        }
        *intervals += added;
        unions.insert(user.to_owned(), union.clone());
        union
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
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

    #[test]
    fn kept_unions_have_a_limit() {
        let role = |key: u8| Permissions::of([permission((2, key, 0))].iter());
        let (rights, unions) = (Rights::from_iter([1, 3, 5].map(role)), Unions::default());
        for user in 0..100 {
            assert_eq!(unions.get(&user.to_string(), &rights).intervals(), 6);
            assert!(unions.0.lock().unwrap().0.len() <= KEPT_INTERVALS_MAX / 6);
        }
    }

    proptest! {
        // Few cases have a range across roles.
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn roles_permit_the_same_as_one_role_with_all_their_permissions(
            roles in prop::collection::vec(prop::collection::vec((0..3, 1..KEYS, 0..=KEYS).prop_map(permission), 0..4), 0..5),
            asked in (0..1, 1..KEYS, 0..=KEYS).prop_map(permission),
        ) {
            let rights = Rights::from_iter(roles.iter().map(|it| Permissions::of(it.iter())));
            let (one, union) = (Permissions::of(roles.iter().flatten()), Unions::default().get("u", &rights));
            let Permission { key, range_end, .. } = asked;
            for right in [Right::Read, Right::Write] {
                let expected = one.permit(right, &key, &range_end);
                prop_assert_eq!(union.permit(right, &key, &range_end), expected);
                prop_assert_eq!(rights.try_permit(right, &key, &range_end).unwrap_or(expected), expected);
                prop_assert_eq!(rights.reach(right, &key, None), one.permitted_until(right, &key).map(Option::as_deref));
            }
            let range = [super::super::permissions::interval(key.clone(), range_end.clone())];
            prop_assert_eq!(rights.may_read(&range[0]), one.permit(Right::Read, &key, &range_end));
            prop_assert_eq!(rights.unreadable(&range, 100), difference(&range, one.readable(), 100));
        }
    }
}
