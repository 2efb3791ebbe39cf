//! Finds the objects that Kubernetes deletes together with an owner.
//!
//! Encryption hides both the ID and the owners of an object. Its dependents are found by its name, and it may depend on any
//! owner that existed when it was written.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, Owner, State, name_of, namespace_of};
use super::undo::{self, Change};
use super::volumes;
use crate::proto::mvccpb::KeyValue;

/// The objects of one state of the cluster that may have owners.
#[derive(Default)]
pub(crate) struct Dependents {
    /// The length of the API server's prefix, if that is known.
    root: Option<usize>,
    objects: BTreeMap<Bytes, Dependent>,
    /// Their keys, by the IDs and by the names of their owners.
    by_uid: BTreeMap<Vec<u8>, Vec<Bytes>>,
    by_name: BTreeMap<Vec<u8>, Vec<(Owner, Bytes)>>,
    /// The IDs of the owners at the moment that the undo returns to.
    earlier_owners: BTreeSet<Vec<u8>>,
}

struct Dependent {
    /// 0 if the object must stay in any case.
    created: i64,
    modified: i64,
    /// `None` if the object is encrypted.
    uid: Option<Vec<u8>>,
}

/// The objects that the garbage collector would delete after the changes.
#[derive(Default)]
pub(crate) struct Cascade {
    /// For each change that must not be made, an object that must stay.
    pub objections: BTreeMap<Bytes, Bytes>,
    /// The objects that go with the other changes, and the encrypted ones that may go.
    pub certain: BTreeSet<Bytes>,
    pub possible: BTreeSet<Bytes>,
}

/// An encrypted object that the undo does not change.
struct Encrypted<'a> {
    key: &'a Bytes,
    modified: i64,
    /// The revision and the key of the oldest among it and its dependents.
    oldest: (i64, &'a Bytes),
    may_go: bool,
}

impl Dependents {
    pub fn below(root: Option<usize>) -> Dependents {
        Dependents { root, ..Dependents::default() }
    }

    /// Leaves out locks and terminating objects, whose loss does no harm.
    pub fn add(&mut self, kv: &KeyValue) {
        let (owners, state) = (kubernetes::owners(&kv.value), State::of(&kv.value));
        let is_relevant =
            state == State::Encrypted || (!owners.is_empty() && state != State::Terminating);
        if !is_relevant || undo::is_lock(kv) {
            return;
        }
        // A copy lets go of the page that the key is part of.
        let key = Bytes::copy_from_slice(&kv.key);
        for owner in owners {
            self.by_uid.entry(owner.uid.clone()).or_default().push(key.clone());
            self.by_name.entry(owner.name.clone()).or_default().push((owner, key.clone()));
        }
        let uid =
            (state != State::Encrypted).then(|| kubernetes::uid(&kv.value).unwrap_or_default());
        // These take other objects with them, which name no owner.
        let created = match kubernetes::resource_of(&key, self.root) {
            b"namespaces" | b"customresourcedefinitions" => 0,
            _ => kv.create_revision,
        };
        self.objects.insert(key, Dependent { created, modified: kv.mod_revision, uid });
    }

    /// Notes that `kv` existed at the earlier moment. Its revision does not show that if an undo has created it again.
    pub fn add_earlier(&mut self, kv: &KeyValue) {
        self.objects.get_mut(&kv.key).into_iter().for_each(|it| it.created = 0);
        self.earlier_owners.extend(kubernetes::owners(&kv.value).into_iter().map(|it| it.uid));
    }

    /// Lets no claim go with its owner, because its volume may go too.
    pub fn keep_claims(&mut self) {
        let claims = self
            .objects
            .iter_mut()
            .filter(|(key, _)| kubernetes::resource_of(key, self.root) == volumes::CLAIMS);
        claims.for_each(|(_, it)| it.created = 0);
    }

    /// Whether `change` overwrites an encrypted owner that an unchanged object names by an ID from after that moment.
    fn may_replace(&self, change: &Change, is_unchanged: &dyn Fn(&Bytes) -> bool) -> bool {
        let mut named = self.by_name.get(name_of(&change.key)).into_iter().flatten();
        change.hides_uid()
            && named.any(|(owner, it)| {
                owner.may_be(&change.key, it, self.root)
                    && is_unchanged(it)
                    && !self.earlier_owners.contains(&owner.uid)
            })
    }

    /// The objects that name the one with this `key` and ID as an owner.
    fn direct(&self, key: &[u8], uid: Option<&Vec<u8>>) -> Vec<&Bytes> {
        if let Some(uid) = uid {
            return self.by_uid.get(uid).into_iter().flatten().collect();
        }
        let named = self.by_name.get(name_of(key)).into_iter().flatten();
        named.filter(|(owner, it)| owner.may_be(key, it, self.root)).map(|(_, it)| it).collect()
    }

    /// The direct and indirect dependents. The search stops at each key that `follows` rejects.
    fn of(
        &self,
        key: &[u8],
        uid: Option<&Vec<u8>>,
        follows: &dyn Fn(&Bytes) -> bool,
    ) -> BTreeSet<&Bytes> {
        let (mut open, mut found) = (self.direct(key, uid), BTreeSet::new());
        while let Some(key) = open.pop() {
            if follows(key) && found.insert(key) {
                open.extend(self.direct(key, self.objects[key].uid.as_ref()));
            }
        }
        found
    }

    fn oldest<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> Option<(i64, &'a Bytes)> {
        keys.into_iter().map(|key| (self.objects[key].created, key)).min()
    }

    /// Finds the current objects that would go after `changes`. All must stay if a change only seems to update their owner,
    /// and otherwise those that are older than it.
    pub fn cascade(&self, changes: &[&Change]) -> Cascade {
        // A write that will succeed ends the ownership.
        let written = BTreeMap::from_iter(changes.iter().map(|it| (&it.key, it.seen)));
        let is_unchanged = |key: &Bytes| written.get(key) != Some(&self.objects[key].modified);
        let mut encrypted = BTreeMap::<Option<&str>, Vec<Encrypted<'_>>>::new();
        for (key, it) in
            self.objects.iter().filter(|(key, it)| it.uid.is_none() && is_unchanged(key))
        {
            let oldest = self
                .oldest(self.of(key, None, &is_unchanged))
                .into_iter()
                .fold((it.created, key), Ord::min);
            let object = Encrypted { key, modified: it.modified, oldest, may_go: false };
            encrypted.entry(namespace_of(key, self.root)).or_default().push(object);
        }
        let mut cascade = Cascade::default();
        for change in
            changes.iter().filter(|it| it.removes_object() || self.may_replace(it, &is_unchanged))
        {
            let known = self.of(&change.key, change.removed_uid(), &is_unchanged);
            // An owner has only objects of its namespace, if it has one.
            let namespaces = match namespace_of(&change.key, change.root) {
                None => encrypted.range_mut(..),
                own => encrypted.range_mut(own..=own),
            };
            let possible = Vec::from_iter(
                namespaces
                    .flat_map(|(_, all)| all)
                    .filter(|it| it.modified >= change.current_created && *it.key != change.key),
            );
            let mut oldest = self
                .oldest(known.iter().copied())
                .into_iter()
                .chain(possible.iter().map(|it| it.oldest));
            if let Some((_, key)) = oldest
                .find(|(created, _)| change.earlier.is_some() || *created < change.current_created)
            {
                cascade.objections.insert(change.key.clone(), key.clone());
                continue;
            }
            cascade.certain.extend(known.into_iter().cloned());
            possible.into_iter().for_each(|it| it.may_go = true);
        }
        cascade
            .possible
            .extend(encrypted.values().flatten().filter(|it| it.may_go).map(|it| it.key.clone()));
        cascade
    }

    /// Marks those `changes` whose keys the namespace with this `key` and `value` has owned.
    pub fn mark_owned(&self, changes: &mut [Change], key: &[u8], value: &[u8]) {
        let Some(uid) = kubernetes::uid(value) else { return };
        let keys = self.of(key, Some(&uid), &|_| true);
        changes.iter_mut().for_each(|it| it.is_owned_by_namespace = keys.contains(&it.key));
    }
}
