//! Finds the objects that Kubernetes would delete after an undo, because all of their owners are gone or will go too.
//!
//! A reference has no key, only a kind, a name and an ID. So the caller lists the keys, and shows those with a wanted name.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, Owner, State, name_of};
use super::undo::Change;
use crate::proto::mvccpb::KeyValue;

type Uid = Vec<u8>;

/// The objects that exist after an undo, as far as its changes depend on them.
#[derive(Default)]
pub(crate) struct Orphans {
    /// The length of the API server's prefix, if that is known.
    root: Option<usize>,
    /// The keys that the undo writes or deletes.
    written: BTreeMap<Bytes, Option<Uid>>,
    /// The owners of each object that is not terminating.
    objects: BTreeMap<Uid, Vec<Owner>>,
    keys: BTreeMap<Uid, Bytes>,
    /// The owners that the current search is for, by name, each with the key of a dependent.
    wanted: BTreeMap<Vec<u8>, Vec<(Owner, Bytes)>>,
    searched: BTreeSet<Uid>,
    /// The keys that the undo gives an encrypted value.
    encrypted: Vec<Bytes>,
    /// The encrypted owners that have changed since the earlier moment. They may be terminating, or other objects.
    doubted: BTreeSet<Uid>,
    /// The keys of the encrypted owners that the undo does not change.
    pub unchecked: BTreeSet<Bytes>,
}

/// The reason why Kubernetes could delete an object after a change.
#[derive(Clone)]
pub(crate) enum Objection {
    /// The earlier object depends on this missing owner.
    Lacks(Owner),
    /// A live object would come to depend on this encrypted owner, which has changed.
    Doubts(Owner),
    /// The current object owns the one with this key, which must stay. If that is encrypted, it may own it.
    Owns(Bytes),
}

/// How the current value of a key relates to the earlier moment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    Earlier,
    Changed,
    New,
}

impl Orphans {
    pub fn after<'a>(changes: impl Iterator<Item = &'a Change>) -> Orphans {
        let mut orphans = Orphans::default();
        for change in changes {
            orphans.root = orphans.root.or(change.root.filter(|_| change.is_object()));
            let (value, state) = (change.earlier_value(), change.earlier_state());
            let uid = kubernetes::uid(value).filter(|_| state == Some(State::Live));
            orphans.objects.extend(uid.clone().map(|uid| (uid, kubernetes::owners(value))));
            orphans.keys.extend(uid.clone().map(|uid| (uid, change.key.clone())));
            orphans.encrypted.extend((state == Some(State::Encrypted)).then(|| change.key.clone()));
            orphans.written.insert(change.key.clone(), uid);
        }
        orphans
    }

    /// Begins a search for the owners that are still unknown. Returns false if there are none.
    pub fn begin_search(&mut self) -> bool {
        self.wanted.clear();
        for (uid, owner) in
            self.objects.iter().flat_map(|(uid, all)| all.iter().map(move |it| (uid, it)))
        {
            if !self.objects.contains_key(&owner.uid) && self.searched.insert(owner.uid.clone()) {
                self.wanted
                    .entry(owner.name.clone())
                    .or_default()
                    .push((owner.clone(), self.keys[uid].clone()));
            }
        }
        self.encrypted.clone().iter().for_each(|key| self.add_unreadable(key, Age::Earlier));
        !self.wanted.is_empty()
    }

    /// The keys of the written objects, and of their readable owners at any level.
    pub fn keys(&self) -> BTreeSet<Bytes> {
        self.keys.values().cloned().collect()
    }

    /// Whether the search needs the current value of `key`.
    pub fn wants(&self, key: &[u8]) -> bool {
        self.wanted.contains_key(name_of(key)) && !self.written.contains_key(key)
    }

    /// `earlier` is the same key at the moment that the undo returns to.
    pub fn add_current(&mut self, current: &KeyValue, earlier: Option<&KeyValue>) {
        let (key, value) = (&current.key[..], &current.value[..]);
        let Some(uid) = kubernetes::uid(value) else {
            // Revisions prove nothing: a previous undo may have created the key again, or replaced its object with a put.
            let age = match earlier {
                Some(it) if it.value == value => Age::Earlier,
                Some(_) => Age::Changed,
                None => Age::New,
            };
            return self.add_unreadable(key, age);
        };
        let is_wanted = self
            .wanted
            .get(name_of(key))
            .is_some_and(|all| all.iter().any(|(it, _)| it.uid == uid));
        if is_wanted && State::of(value) != State::Terminating {
            self.keys.insert(uid.clone(), Bytes::copy_from_slice(key));
            self.objects.insert(uid, kubernetes::owners(value));
        }
    }

    /// A value that hides its ID, as an encrypted one does, counts as any owner of its kind, name and namespace. But the values
    /// that the undo writes cannot name a new object.
    fn add_unreadable(&mut self, key: &[u8], age: Age) {
        for (owner, dependent) in self.wanted.get(name_of(key)).into_iter().flatten() {
            if owner.may_be(key, dependent, self.root)
                && (age != Age::New || !self.written.contains_key(dependent))
            {
                self.objects.entry(owner.uid.clone()).or_default();
                self.doubted.extend((age != Age::Earlier).then(|| owner.uid.clone()));
                if !self.written.contains_key(key) {
                    self.unchecked.insert(Bytes::copy_from_slice(key));
                }
            }
        }
    }

    /// The objects that go with the missing owners, each with the owner at the end of its chain.
    fn gone(&self, is_missing: impl Fn(&Uid) -> bool) -> BTreeMap<&Uid, &Owner> {
        let mut dependents = BTreeMap::<&Uid, Vec<&Uid>>::new();
        let mut gone = BTreeMap::<&Uid, &Owner>::new();
        for (uid, owner) in
            self.objects.iter().flat_map(|(uid, all)| all.iter().map(move |it| (uid, it)))
        {
            dependents.entry(&owner.uid).or_default().push(uid);
            gone.extend(is_missing(&owner.uid).then_some((&owner.uid, owner)));
        }
        let mut open = Vec::from_iter(gone.clone());
        while let Some((owner, cause)) = open.pop() {
            for uid in dependents.remove(owner).unwrap_or_default() {
                if self.objects[uid].iter().all(|it| gone.contains_key(&it.uid))
                    && gone.insert(uid, cause).is_none()
                {
                    open.push((uid, cause));
                }
            }
        }
        gone
    }

    /// Finds those `changes` whose objects Kubernetes could delete, for lack of their owners or of those of their namespace.
    pub fn objections(&self, changes: &[&Change]) -> BTreeMap<Bytes, Objection> {
        let gone = self.gone(|it| !self.objects.contains_key(it));
        let doubted = self.gone(|it| !self.objects.contains_key(it) || self.doubted.contains(it));
        let uid = |key: &Bytes| self.written.get(key)?.as_ref();
        let cause = |key: &Bytes| gone.get(uid(key)?).copied();
        let namespaces = BTreeSet::from_iter(
            changes.iter().filter(|it| it.revives_namespace()).map(|it| &it.key),
        );
        let of_change = |it: &&Change| {
            let namespace =
                it.kubernetes_key().filter(|_| it.earlier.is_some()).map(|key| key.of_namespace());
            let owner =
                namespace.filter(|key| namespaces.contains(key)).and_then(|key| cause(&key));
            let objection = match owner.or(cause(&it.key)) {
                Some(owner) => Objection::Lacks(owner.clone()),
                None if it.changes_owners() => {
                    Objection::Doubts((*doubted.get(uid(&it.key)?)?).clone())
                }
                None => return None,
            };
            Some((it.key.clone(), objection))
        };
        changes.iter().filter_map(of_change).collect()
    }
}
