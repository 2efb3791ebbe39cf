//! Looks up the persistent volumes that an undo could destroy, and their claims.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::compare::Earlier;
use super::ownership::{self, current_keys};
use super::write::{failure, get};
use crate::archive::kubernetes::{State, split_root};
use crate::archive::orphans::Orphans;
use crate::archive::undo::{Change, Difference};
use crate::archive::{pending, volumes};
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::proto::mvccpb::KeyValue;
use crate::shell::commands::ctl::Context;

/// For each of the `changes` that could destroy data, finds the key of one such volume, or of claims that cannot be read.
pub fn endangered(
    context: &mut Context,
    changes: &[Change],
) -> Result<BTreeMap<Bytes, Bytes>, Failure> {
    let (mut by_prefix, mut found) =
        (BTreeMap::<Vec<u8>, Option<Bytes>>::new(), find_free(context, changes)?);
    for change in changes.iter().filter(|it| volumes::may_end_claims(it)) {
        let Some(prefix) = volumes::claims_near(change) else { continue };
        if !by_prefix.contains_key(&prefix) {
            by_prefix.insert(prefix.clone(), find_unprotected(context, change, &prefix)?);
        }
        found.extend(by_prefix[&prefix].clone().map(|key| (change.key.clone(), key)));
    }
    Ok(found)
}

/// For each claim that `changes` bring back, finds a free volume without Retain that it may bind.
fn find_free(context: &mut Context, changes: &[Change]) -> Result<BTreeMap<Bytes, Bytes>, Failure> {
    let mut found = BTreeMap::new();
    for prefix in BTreeSet::from_iter(changes.iter().filter_map(volumes::bindable_by)) {
        let claims = changes.iter().filter(|it| volumes::bindable_by(it).as_ref() == Some(&prefix));
        let Some(mut free) = current_keys(context, &prefix)? else {
            found.extend(claims.map(|it| (it.key.clone(), prefix.clone().into())));
            continue;
        };
        free.retain(|it| !volumes::keeps_data(&it.value) && volumes::claim_of(&it.value).is_none());
        for claim in claims {
            let named = volumes::volume_of(claim, claim.earlier_value());
            let volume = free.iter().find(|it| named.as_ref().is_none_or(|key| *key == it.key));
            found.extend(volume.map(|it| (claim.key.clone(), it.key.clone())));
        }
    }
    Ok(found)
}

fn find_unprotected(
    context: &mut Context,
    change: &Change,
    prefix: &[u8],
) -> Result<Option<Bytes>, Failure> {
    let Some(claims) = current_keys(context, prefix)? else {
        return Ok(Some(Bytes::copy_from_slice(prefix)));
    };
    for claim in claims {
        if State::of(&claim.value) == State::Encrypted {
            return Ok(Some(claim.key));
        }
        let Some(key) = volumes::volume_of(change, &claim.value) else { continue };
        match get(context, &key) {
            Ok(volume) if volume.as_ref().is_none_or(|it| volumes::keeps_data(&it.value)) => {}
            Err(error) if !error.is_permission_denied() => return Err(failure(error)),
            _ => return Ok(Some(key)),
        }
    }
    Ok(None)
}

struct Cluster<'a> {
    context: &'a mut Context,
    earlier: &'a Earlier,
}

impl pending::Cluster for Cluster<'_> {
    type Error = Failure;

    fn read(&mut self, prefix: &[u8]) -> Result<Option<Vec<KeyValue>>, Failure> {
        current_keys(self.context, prefix)
    }

    fn owners(&mut self, root: &str, objects: &[&Change]) -> Result<Option<Orphans>, Failure> {
        ownership::owners_of(self.context, self.earlier, root, objects)
    }
}

/// Finds the volumes whose deletion is pending, in the API servers of `changes`.
pub fn pending_deletions(
    context: &mut Context,
    earlier: &Earlier,
    changes: &[Change],
) -> Result<BTreeSet<Bytes>, Failure> {
    let (mut cluster, mut found) = (Cluster { context, earlier }, BTreeSet::new());
    let objects = changes.iter().filter(|it| it.removes_object() || volumes::writes_object(it));
    for root in BTreeSet::from_iter(objects.filter_map(|it| Some(split_root(&it.key, it.root)?.0)))
    {
        found.extend(pending::find(&mut cluster, root)?);
    }
    Ok(found)
}

/// Fails if any claim is near enough to belong to an object that `changes` remove.
pub fn expect_none(context: &mut Context, changes: &[Change]) -> Result<(), Failure> {
    let removed = changes.iter().filter(|it| it.removes_object() || it.hides_uid());
    for prefix in BTreeSet::from_iter(removed.filter_map(volumes::claims_near)) {
        if let Some(claim) = current_keys(context, &prefix)?.unwrap_or_default().first() {
            let why = format!(
                "Kubernetes may delete {} with its owner, and then the data of its volume",
                quote(&claim.key)
            );
            return Err(Failure::error(why).with_hint("set the reclaim policy Retain and add --include-volumes, or leave out --ignore-owners"));
        }
    }
    Ok(())
}

/// Fails unless all earlier claims are intact. The encrypted `volume` may have belonged to any of them.
pub fn expect_all(
    context: &mut Context,
    earlier: &Earlier,
    volume: &Change,
) -> Result<(), Failure> {
    let Some(prefix) = volumes::claims_near(volume) else { return Ok(()) };
    let mut difference = Difference::default();
    earlier.visit(context, &prefix, |kv| difference.add_earlier(vec![kv.clone()]))?;
    difference.add_current(current_keys(context, &prefix)?.unwrap_or_default());
    let is_lost = |it: &Change| it.revives_object() || it.seen == 0;
    let Some(claim) = difference.finish().into_iter().find(is_lost) else { return Ok(()) };
    let why = format!(
        "{} would get its earlier reclaim policy, and its claim may be {}, which is gone or has changed",
        quote(&volume.key),
        quote(&claim.key)
    );
    let hint = "Kubernetes may then delete its data; undo its claim first, and add --ignore-owners if that claim is live";
    Err(Failure::error(why).with_hint(hint))
}
