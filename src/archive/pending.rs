//! Finds a volume whose data Kubernetes is about to delete.
//!
//! That deletion may only wait for something that an undo would repair, such as a webhook or a role in any namespace.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, DEFINITIONS, Field, State, text_at};
use super::undo::{Change, Difference};
use super::volumes::{self, CLAIMS, SPEC, VOLUMES};
use crate::proto::mvccpb::KeyValue;

const CLAIM_REFERENCE: Field = (4, "claimRef");
const REFERENCE_FIELDS: [Field; 3] = [(2, "namespace"), (3, "name"), (4, "uid")];
const PHASE: [Field; 2] = [(3, "status"), (1, "phase")];
const NAMESPACES: &[u8] = b"namespaces";

/// The current state of the cluster.
pub(crate) trait Cluster {
    type Error;

    /// The keys below `prefix`, or `None` if the user may not read them.
    fn read(&mut self, prefix: &[u8]) -> Result<Option<Vec<KeyValue>>, Self::Error>;
    /// The keys of those `objects` whose owners are gone or terminating, at any level.
    fn orphans(&mut self, objects: &[Change]) -> Result<BTreeSet<Bytes>, Self::Error>;
}

/// The prefix of the API server whose pending deletions `change` must wait for. A change that can stop one does not wait.
pub(crate) fn awaited_root(change: &Change) -> Option<&str> {
    let reopens_namespace = change.namespace().is_some() && change.seen != 0 && change.is_deleted();
    let rescues = reopens_namespace || (volumes::is_claim(change) && change.is_deleted());
    let waits = change.removes_object() || (volumes::writes_object(change) && !rescues);
    kubernetes::split_root(&change.key, change.root).filter(|_| waits).map(|(root, _)| root)
}

/// Returns the key of one such volume below `root`. An object that cannot be read counts as terminating.
pub(crate) fn find<C: Cluster>(cluster: &mut C, root: &str) -> Result<Option<Bytes>, C::Error> {
    let key = |segments: &[&[u8]]| Bytes::from([root.as_bytes(), &segments.join(&b'/')].concat());
    let prefix = key(&[VOLUMES, b""]);
    let Some(mut unprotected) = cluster.read(&prefix)? else { return Ok(Some(prefix)) };
    unprotected.retain(|it| !volumes::keeps_data(&it.value));
    let Some(first) = unprotected.first() else { return Ok(None) };
    let mut objects = BTreeMap::<Bytes, KeyValue>::new();
    for resource in [CLAIMS, NAMESPACES] {
        let Some(all) = cluster.read(&key(&[resource, b""]))? else {
            return Ok(Some(first.key.clone()));
        };
        objects.extend(all.into_iter().map(|kv| (kv.key.clone(), kv)));
    }
    // Each claim or namespace that has owners, with one of its volumes.
    let (mut owned, mut volume_of) = (Difference::default(), BTreeMap::<Bytes, Bytes>::new());
    for volume in unprotected {
        // A released volume is deleted even if its claim is back, until a controller binds it again.
        let is_released =
            matches!(text_at(&volume.value, &PHASE).as_deref(), Some(b"Released" | b"Failed"));
        if is_released || State::of(&volume.value) == State::Encrypted {
            return Ok(Some(volume.key));
        }
        let reference =
            REFERENCE_FIELDS.map(|it| text_at(&volume.value, &[SPEC, CLAIM_REFERENCE, it]));
        let [Some(namespace), Some(name), uid @ Some(_)] = reference else { continue };
        let claim = objects
            .get(&key(&[CLAIMS, &namespace, &name]))
            .filter(|it| kubernetes::uid(&it.value) == uid);
        let needed = claim.into_iter().chain(objects.get(&key(&[NAMESPACES, &namespace])));
        if claim.is_none() || needed.clone().any(may_be_terminating) {
            return Ok(Some(volume.key));
        }
        for kv in needed.filter(|it| !kubernetes::owners(&it.value).is_empty()) {
            owned.add_earlier(vec![kv.clone()]);
            volume_of.insert(kv.key.clone(), volume.key.clone());
        }
    }
    let Some(first) = volume_of.values().next() else { return Ok(None) };
    // An owner may be a custom resource, which goes with its definition.
    if cluster
        .read(&key(&[DEFINITIONS.as_bytes(), b""]))?
        .is_none_or(|all| all.iter().any(may_be_terminating))
    {
        return Ok(Some(first.clone()));
    }
    let mut owned = owned.finish();
    owned.iter_mut().for_each(|it| it.root = Some(root.len()));
    Ok(cluster.orphans(&owned)?.iter().find_map(|key| volume_of.remove(key)))
}

fn may_be_terminating(kv: &KeyValue) -> bool {
    matches!(State::of(&kv.value), State::Terminating | State::Encrypted)
}
