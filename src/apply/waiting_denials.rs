//! Tells which unapplied requests will surely be denied. They change nothing, so they must delay no lease renewal.
//!
//! The permissions are those of the applied state. They say nothing about the entries behind one that may raise them.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use bytes::Bytes;
use rustc_hash::{FxBuildHasher, FxHashSet};

use super::Applier;
use super::envelope;
use super::omitted::Omitted;
use crate::auth::{Identity, Right};
use crate::mvcc::Interval;

#[derive(Default)]
pub struct Denials {
    /// The user of the current entry, if the applied permissions will decide it.
    who: Option<Identity>,
    /// Whether an earlier entry may have raised a permission, or may have skipped its checks.
    is_unsure: bool,
    /// The hashes of the single keys that earlier entries may put or delete.
    written: FxHashSet<u64>,
    /// For each user, one range (key and range end) that contains all its waiting range deletions.
    deleted: BTreeMap<String, (Bytes, Bytes)>,
    /// For a lease and a user, a key of that lease which the user may not write.
    denied_keys: BTreeMap<(i64, String), Option<Vec<u8>>>,
}

impl Denials {
    pub fn begin_entry(&mut self, entry: &[u8], applier: &Applier) {
        self.is_unsure |= Omitted::of_entry(entry).0 != 0;
        // The entry's auth revision is ignored. That is safe, because an old one only causes more denials.
        let who = || Identity { user: envelope::user_of(entry), revision: u64::MAX };
        self.who = (applier.auth.is_enabled() && !self.is_unsure).then(who);
    }

    /// The user of the current entry. It is empty unless the applied permissions will decide that entry.
    pub fn user(&self) -> &str {
        self.who.as_ref().map_or("", |who| &who.user)
    }

    pub fn denies_admin(&self, applier: &Applier) -> bool {
        self.who.as_ref().is_some_and(|who| applier.auth.require_admin(who).is_err())
    }

    /// Notes that the current entry may raise a permission.
    pub fn note_grant(&mut self) {
        self.is_unsure = true;
    }

    /// Notes a put or a deletion of the current entry. Returns false if it is denied.
    pub fn note_write(&mut self, applier: &Applier, key: Bytes, end: Bytes) -> bool {
        let Some(who) = &self.who else { return true };
        if applier.auth.permits(who, Right::Write, &key, &end).is_err() {
            return false;
        }
        if end.is_empty() {
            self.written.insert(FxBuildHasher.hash_one(&*key));
        } else if let Some((first, last)) = self.deleted.get_mut(&who.user) {
            if *last != b"\0"[..] && (end == b"\0"[..] || end > *last) {
                *last = end;
            }
            *first = key.min(first.clone());
        } else {
            self.deleted.insert(who.user.clone(), (key, end));
        }
        true
    }

    /// Whether `lease` will still have a key that the user of the current entry may not write.
    pub fn denies_lease(&mut self, applier: &Applier, lease: i64) -> bool {
        let Some(who) = &self.who else { return false };
        let find = || applier.denied_key(who, Right::Write, lease).ok().flatten().map(|it| it.0);
        let key = self.denied_keys.entry((lease, who.user.clone())).or_insert_with(find);
        key.as_deref().is_some_and(|key| {
            let mut others = self.deleted.iter().filter(|(user, _)| **user != who.user);
            !self.written.contains(&FxBuildHasher.hash_one(key))
                && !others.any(|(_, (first, last))| Interval::new(first, last).contains(key))
        })
    }
}
