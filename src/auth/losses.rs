//! What users could read right after they had lost a permission.
//!
//! A member can apply a revocation and a later grant before it checks the open streams. These must end nevertheless.

use std::collections::{BTreeMap, VecDeque};

use super::permissions::{Permissions, Right};

/// Maximum number of losses that are kept for a user. The oldest is dropped.
const LOSSES_MAX: usize = 64;

/// For each user, the auth revision of each loss and the permissions that were left.
#[derive(Default)]
pub(crate) struct Losses(BTreeMap<String, VecDeque<(u64, Permissions)>>);

impl Losses {
    /// Notes the `permissions` that `user` has from `revision` on. `has_lost` says whether it could read more before.
    pub(super) fn note(
        &mut self,
        user: &str,
        revision: u64,
        permissions: &Permissions,
        has_lost: bool,
    ) {
        // The revocation that precedes a grant takes effect with the grant's revision, so the two are one change.
        let pop = |all: &mut VecDeque<(u64, _)>| all.pop_back_if(|it| it.0 == revision);
        if self.0.get_mut(user).and_then(pop).is_some() || has_lost {
            let losses = self.0.entry(user.to_owned()).or_default();
            losses.push_back((revision, permissions.for_reading()));
            if losses.len() > LOSSES_MAX {
                losses.pop_front();
            }
        }
    }

    /// Whether `user` could not read a range at some time after `revision`.
    pub fn concern(&self, user: &str, revision: u64, key: &[u8], range_end: &[u8]) -> bool {
        let mut later = self.0.get(user).into_iter().flatten().filter(|it| it.0 > revision);
        later.any(|(_, left)| !left.permit(Right::Read, key, range_end))
    }

    /// Call it once all streams are checked.
    #[inline]
    pub fn clear(&mut self) {
        self.0.clear();
    }
}
