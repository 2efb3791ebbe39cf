//! Finds the volumes whose data Kubernetes is about to delete.
//!
//! That deletion may be waiting for something that an undo would repair, such as a webhook or a role in any namespace.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, Field, State, text_at};
use super::orphans::Orphans;
use super::undo::{Change, Difference};
use super::volumes::{self, CLAIMS, VOLUMES};
use crate::proto::mvccpb::KeyValue;

const PHASE: [Field; 2] = [(3, "status"), (1, "phase")];
const NAMESPACES: &[u8] = b"namespaces";

/// The current state of the cluster. `None` means that the user may not read it.
pub(crate) trait Cluster {
    type Error;

    /// The keys below `prefix`.
    fn read(&mut self, prefix: &[u8]) -> Result<Option<Vec<KeyValue>>, Self::Error>;
    /// The owners of `objects`, at any level.
    fn owners(&mut self, root: &str, objects: &[&Change]) -> Result<Option<Orphans>, Self::Error>;
}

/// Returns the keys of such volumes below `root`. An object that cannot be read counts as terminating.
pub(crate) fn find<C: Cluster>(cluster: &mut C, root: &str) -> Result<Vec<Bytes>, C::Error> {
    let key = |segments: &[&[u8]]| Bytes::from([root.as_bytes(), &segments.join(&b'/')].concat());
    let prefix = key(&[VOLUMES, b""]);
    let Some(mut unprotected) = cluster.read(&prefix)? else { return Ok(vec![prefix]) };
    unprotected.retain(|it| !volumes::keeps_data(&it.value));
    if unprotected.is_empty() {
        return Ok(Vec::new());
    }
    let all = cluster.read(&key(&[CLAIMS, b""]))?.zip(cluster.read(&key(&[NAMESPACES, b""]))?);
    let (claims, namespaces) = all.unwrap_or_default();
    let objects = BTreeMap::from_iter(claims.iter().chain(&namespaces).map(|kv| (&kv.key, kv)));
    // `owned` has the claims and namespaces with owners, each with the key of a volume.
    let (mut found, mut owned) = (Vec::new(), Vec::<(&KeyValue, Bytes)>::new());
    for volume in unprotected {
        // A released volume is deleted even if its claim is back, until a controller binds it again.
        let is_released =
            matches!(text_at(&volume.value, &PHASE).as_deref(), Some(b"Released" | b"Failed"));
        if is_released || State::of(&volume.value) == State::Encrypted {
            found.push(volume.key);
            continue;
        }
        let Some([namespace, name, uid]) = volumes::claim_of(&volume.value) else { continue };
        let claim = objects
            .get(&key(&[CLAIMS, &namespace, &name]))
            .filter(|it| kubernetes::uid(&it.value).as_ref() == Some(&uid));
        let needed = claim.into_iter().chain(objects.get(&key(&[NAMESPACES, &namespace]))).copied();
        if claim.is_none() || needed.clone().any(may_be_terminating) {
            found.push(volume.key);
            continue;
        }
        let with_owners = needed.filter(|it| !kubernetes::owners(&it.value).is_empty());
        owned.extend(with_owners.map(|kv| (kv, volume.key.clone())));
    }
    let orphans = find_orphans(cluster, root, owned.iter().map(|it| it.0.clone()).collect())?;
    found.extend(owned.into_iter().filter(|it| orphans.contains(&it.0.key)).map(|it| it.1));
    Ok(found)
}

/// The keys of those `objects` that Kubernetes may be about to delete with their owners.
fn find_orphans<C: Cluster>(
    cluster: &mut C,
    root: &str,
    objects: Vec<KeyValue>,
) -> Result<BTreeSet<Bytes>, C::Error> {
    // The search for owners takes changes, so each object becomes its creation.
    let (mut difference, root_len) = (Difference::default(), Some(root.len()));
    difference.add_earlier(objects);
    let mut objects = difference.finish();
    objects.iter_mut().for_each(|it| it.root = root_len);
    let objects = Vec::from_iter(&objects);
    let keys = objects.iter().map(|it| it.key.clone());
    let Some(owners) = cluster.owners(root, &objects)? else { return Ok(keys.collect()) };
    let (readable, objections) = (owners.keys(), owners.objections(&objects));
    // A custom resource goes with its definition.
    let definition_of = |key: &Bytes| kubernetes::definition_of(key, root_len);
    let mut doubted = Vec::from_iter(&owners.unchecked);
    for definition in BTreeSet::from_iter(readable.iter().filter_map(definition_of)) {
        if cluster.read(&definition)?.is_none_or(|all| all.iter().any(may_be_terminating)) {
            doubted.extend(
                readable.iter().filter(|it| definition_of(it).as_ref() == Some(&definition)),
            );
        }
    }
    let scopes =
        BTreeSet::from_iter(doubted.into_iter().map(|it| kubernetes::namespace_of(it, root_len)));
    let is_doubted = |key: &Bytes| {
        scopes.contains(&None) || scopes.contains(&kubernetes::namespace_of(key, root_len))
    };
    Ok(keys.filter(|it| objections.contains_key(it) || is_doubted(it)).collect())
}

fn may_be_terminating(kv: &KeyValue) -> bool {
    matches!(State::of(&kv.value), State::Terminating | State::Encrypted)
}
