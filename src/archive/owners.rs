//! Follows the references between objects of Kubernetes and their owners, for an undo.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, Owner, State, name_of, namespace_of};
use super::undo::Change;
use super::volumes::{is_claim, is_volume};

/// The longest chain of owners that is written in stages. Owners may form a circle.
const STAGES_MAX: usize = 6;

/// For each of the `changes`, the positions of the owners that its earlier object names. `None` is one that is not among them.
fn positions_of_owners(changes: &[Change]) -> Vec<Vec<Option<usize>>> {
    let values = || changes.iter().map(Change::earlier_value);
    let positions: BTreeMap<_, _> =
        values().enumerate().filter_map(|(at, it)| Some((kubernetes::uid(it)?, at))).collect();
    let mut encrypted = BTreeMap::<&[u8], Vec<usize>>::new();
    for (at, it) in changes.iter().enumerate() {
        if it.earlier_state() == Some(State::Encrypted) {
            encrypted.entry(name_of(&it.key)).or_default().push(at);
        }
    }
    let position = |owner: &Owner, of: &Change| {
        let fits = |at: &&usize| owner.may_be(&changes[**at].key, &of.key, of.root);
        positions
            .get(&owner.uid)
            .or_else(|| encrypted.get(&owner.name[..])?.iter().find(fits))
            .copied()
    };
    changes
        .iter()
        .map(|of| {
            kubernetes::owners(of.earlier_value()).iter().map(|it| position(it, of)).collect()
        })
        .collect()
}

/// Takes the namespaces that come back out of `changes`, with their chains of owners. Each layer has only owners in the
/// layers before it, unless they form a circle.
pub(crate) fn take_namespaces(changes: &mut Vec<Change>) -> Vec<Vec<Change>> {
    let mut open = Vec::from_iter((0..changes.len()).filter(|at| changes[*at].revives_namespace()));
    if open.is_empty() {
        return Vec::new();
    }
    let (owners, mut depths) = (positions_of_owners(changes), BTreeMap::<usize, usize>::new());
    while let Some(at) = open.pop() {
        if depths.insert(at, 0).is_none() {
            open.extend(owners[at].iter().flatten());
        }
    }
    for _ in 0..STAGES_MAX {
        let depth =
            |at: usize| owners[at].iter().flatten().map(|it| depths[it] + 1).max().unwrap_or(0);
        depths = depths.keys().map(|at| (*at, depth(*at))).collect();
    }
    let mut layers = BTreeMap::<usize, Vec<Change>>::new();
    for (at, change) in std::mem::take(changes).into_iter().enumerate() {
        depths
            .get(&at)
            .map_or(&mut *changes, |depth| layers.entry(*depth).or_default())
            .push(change);
    }
    layers.into_values().collect()
}

/// `None` stands for the objects outside of all namespaces.
type Namespaces = BTreeSet<Option<String>>;

fn namespace(change: &Change) -> Option<String> {
    namespace_of(&change.key, change.root).map(str::to_owned)
}

/// Whether an object in one of `namespaces` can own the object of `change`.
fn may_have_owner_in(namespaces: &Namespaces, change: &Change) -> bool {
    namespaces.contains(&None) || namespaces.contains(&namespace(change))
}

/// Tracks refused writes, so that the undo skips later changes that would orphan an object.
#[derive(Default)]
pub(crate) struct Refusals {
    /// The UIDs of the objects that were not restored.
    missing: BTreeSet<Vec<u8>>,
    /// The keys of the encrypted objects whose writes were refused.
    missing_encrypted: Vec<Bytes>,
    /// The namespaces in which an object has not come back.
    incomplete: Namespaces,
    /// Those in which an object may have kept its owners. The check has not followed their chains.
    unchecked: Namespaces,
    /// Those in which a successful write has removed an object.
    replaced: Namespaces,
    /// The IDs that the successful writes have removed.
    removed: BTreeSet<Vec<u8>>,
}

impl Refusals {
    /// Notes that the key of `change` keeps the value `current`, which is empty if it does not exist.
    pub fn add(&mut self, change: &Change, current: &[u8]) {
        if State::of(current) == State::Encrypted || !kubernetes::owners(current).is_empty() {
            self.unchecked.insert(namespace(change));
        }
        if change.earlier_state() == Some(State::Encrypted) {
            self.missing_encrypted.push(change.key.clone());
            if current.is_empty() || change.seen == 0 || change.removes_object() {
                self.incomplete.insert(namespace(change));
            }
        }
        let Some(uid) = kubernetes::uid(change.earlier_value()) else { return };
        if kubernetes::uid(current).as_ref() != Some(&uid)
            || State::of(current) == State::Terminating
        {
            self.missing.insert(uid);
            self.incomplete.insert(namespace(change));
        }
    }

    pub fn add_written(&mut self, change: &Change) {
        self.removed.extend(change.removed_uid().cloned());
        self.replaced.extend(change.removes_object().then(|| namespace(change)));
    }

    /// Whether the undo may have removed an owner of the object `current`, which has the key of `change`.
    pub fn may_have_orphaned(&self, change: &Change, current: &[u8]) -> bool {
        kubernetes::owners(current).iter().any(|it| self.removed.contains(&it.uid))
            || (State::of(current) == State::Encrypted && may_have_owner_in(&self.replaced, change))
    }

    /// Returns the reason to skip `change`, if it could orphan an object.
    pub fn objection(&self, change: &Change) -> Option<&'static str> {
        let may_own = || namespace(change).is_none_or(|it| self.unchecked.contains(&Some(it)));
        if !self.unchecked.is_empty() && change.removes_object() && may_own() {
            return Some(
                "it may own an object that was left alone; run this undo again, without --shown-at",
            );
        }
        if self.missing.is_empty() && self.missing_encrypted.is_empty() {
            return None;
        }
        // An encrypted namespace may be terminating. An object whose current owner may be gone is not safe as it is either.
        if change.hides_owners()
            && change.namespace().is_none()
            && may_have_owner_in(&self.incomplete, change)
            && !may_have_owner_in(&self.replaced, change)
        {
            return Some(
                "it is encrypted, and its owner may not have come back; otherwise undo it with --prefix KEY",
            );
        }
        let lacks_owner = kubernetes::owners(change.earlier_value()).iter().any(|it| {
            self.missing.contains(&it.uid)
                || self.missing_encrypted.iter().any(|key| it.may_be(key, &change.key, change.root))
        });
        lacks_owner.then_some("its owner has not come back")
    }
}

/// Sorts the objects into stages, so that the controllers see them in a harmless order.
///
/// - In the `closed` namespaces, objects that still exist come first, so that no controller tries to replace them.
/// - An object follows its owner at once. A controller that misses its dependents may forget them.
/// - But it follows in the next stage if that owner has an owner too. The garbage collector remembers which owners were
///   missing, and deletes the middle one if it sees the last one first.
/// - A volume gets the policy Retain before its claim changes.
/// - A terminating claim is live again before its pods change, unless its owner must come back first.
/// - Deletions come last, once no earlier object depends on them.
pub(crate) fn stage_by_owners(changes: &mut Vec<Change>, closed: &[String]) {
    let is_closed = |it: &Change| {
        it.kubernetes_key().is_some_and(|key| closed.iter().any(|it| it == key.namespace))
    };
    let (owners, mut depths, mut roots) =
        (positions_of_owners(changes), vec![0; changes.len()], Vec::from_iter(0..changes.len()));
    for _ in 0..STAGES_MAX {
        for (at, owners) in owners.iter().enumerate() {
            let depth = owners.iter().map(|it| it.map_or(0, |owner| depths[owner]) + 1).max();
            depths[at] = depth.unwrap_or(0).min(STAGES_MAX);
            roots[at] = owners.iter().flatten().next().map_or(at, |owner| roots[*owner]);
        }
    }
    let needs_owner = Vec::from_iter(
        owners.iter().map(|all| all.iter().flatten().any(|at| changes[*at].revives_object())),
    );
    let mut ordered = Vec::from_iter(changes.drain(..).enumerate().map(|(at, it)| {
        let stage = depths[at].saturating_sub(1) + usize::from(is_closed(&it));
        let is_first = it.seen != 0 && is_closed(&it);
        (if is_first { (0, at, 0) } else { (stage, roots[at], depths[at]) }, it)
    }));
    let last = ordered.iter().map(|((stage, ..), _)| *stage).max().unwrap_or(0);
    for ((order, it), needs_owner) in ordered.iter_mut().zip(needs_owner) {
        *order = match it.earlier_state() {
            None => (last, usize::MAX, 0),
            _ if is_volume(it) && it.seen != 0 && !it.changes_owners() => (0, 0, 0),
            _ if is_claim(it) && it.state.is_closed() && !needs_owner => (0, 0, 0),
            _ => *order,
        };
    }
    ordered.sort_by_key(|(order, it)| (*order, !is_volume(it), !is_claim(it)));
    for ((stage, ..), mut change) in ordered {
        change.stage = stage;
        changes.push(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::undo::Difference;
    use crate::proto::mvccpb::KeyValue;

    /// The change that brings back `key`. The IDs of objects are their keys.
    fn change(key: &str, owner: Option<&str>, seen: i64) -> Change {
        let owners = Vec::from_iter(owner.map(|uid| serde_json::json!({ "uid": uid })));
        let value = serde_json::json!({ "kind": "K", "metadata": { "uid": key, "ownerReferences": owners } });
        let mut difference = Difference::default();
        let key = format!("{}{key}", kubernetes::ROOT).into();
        difference.add_earlier(vec![KeyValue {
            key,
            value: value.to_string().into(),
            ..Default::default()
        }]);
        let mut change = difference.finish().remove(0);
        change.seen = seen;
        change
    }

    fn stages(changes: &[Change]) -> Vec<String> {
        let name =
            |it: &Change| String::from_utf8_lossy(&it.key[kubernetes::ROOT.len()..]).into_owned();
        changes.iter().map(|it| format!("{} {}", it.stage, name(it))).collect()
    }

    #[test]
    fn refused_write_keeps_each_object_that_may_be_among_its_owners() {
        let owned = r#"{"kind":"K","metadata":{"uid":"1","ownerReferences":[{"uid":"middle"}]}}"#;
        for owner in [r#"{"kind":"K","metadata":{"uid":"top"}}"#, "k8s:enc:1"] {
            let mut difference = Difference::default();
            difference.add_current(Vec::from(["a/global", "b/n/near", "b/other/far"].map(|key| {
                KeyValue {
                    key: format!("{}{key}", kubernetes::ROOT).into(),
                    value: owner.into(),
                    ..Default::default()
                }
            })));
            let deletions = difference.finish();
            for (current, stays) in [(owned, true), ("k8s:enc:1", true), ("", false)] {
                let mut refusals = Refusals::default();
                refusals.add(&change("pods/n/a", None, 1), current.as_bytes());
                let kept = deletions.iter().map(|it| refusals.objection(it).is_some());
                assert_eq!(Vec::from_iter(kept), [stays, stays, false], "{owner} and {current}");
            }
        }
    }

    #[test]
    fn only_the_dependent_of_a_dependent_waits_and_existing_objects_come_first() {
        let mut changes = vec![
            change("cronjobs/n/a", None, 0),
            change("secrets/n/a", None, 0),
            change("pods/n/gone", Some("jobs/n/a"), 0),
            change("jobs/n/a", Some("cronjobs/n/a"), 0),
            change("pods/n/slow", Some("jobs/n/a"), 7),
            change("pods/open/a", Some("jobs/open/a"), 0),
            change("jobs/open/a", Some("cronjobs/open/a"), 0),
            change("cronjobs/open/a", None, 0),
        ];
        stage_by_owners(&mut changes, &["n".to_owned()]);
        let wanted = [
            "0 pods/n/slow",
            "0 cronjobs/open/a",
            "0 jobs/open/a",
            "1 cronjobs/n/a",
            "1 jobs/n/a",
            "1 secrets/n/a",
            "1 pods/open/a",
            "2 pods/n/gone",
        ];
        assert_eq!(stages(&changes), wanted);
    }

    #[test]
    fn namespaces_follow_their_owners_also_through_another_namespace() {
        let mut changes = vec![
            change("clusterroles/of-b", Some("namespaces/b"), 0),
            change("namespaces/b", Some("clusterroles/of-a"), 0),
            change("clusterroles/of-a", Some("namespaces/a"), 0),
            change("namespaces/a", None, 0),
            change("a.io/teams/c", Some("namespaces/c"), 0),
            change("namespaces/c", Some("a.io/teams/c"), 0),
        ];
        let layers =
            Vec::from_iter(take_namespaces(&mut changes).iter().map(|it| stages(it).join(", ")));
        assert_eq!(
            layers,
            [
                "0 namespaces/a",
                "0 clusterroles/of-a",
                "0 namespaces/b",
                "0 a.io/teams/c, 0 namespaces/c"
            ]
        );
        assert_eq!(stages(&changes), ["0 clusterroles/of-b"]);
    }
}
