//! Keeps an undo from destroying persistent volumes.
//!
//! Kubernetes deletes the data of a volume that has lost its claim, unless its reclaim policy is Retain.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, Field, State, name_of, namespace_of, resource_of, text_at};
use super::undo::Change;

pub(super) const CLAIMS: &[u8] = b"persistentvolumeclaims";
const STATEFUL_SETS: &[u8] = b"statefulsets";
/// The return of one of these ends no pod. That of any other kind may do so.
const PASSIVE: [&[u8]; 17] = [
    b"clusterrolebindings",
    b"clusterroles",
    b"configmaps",
    b"controllerrevisions",
    b"customresourcedefinitions",
    b"endpoints",
    b"endpointslices",
    b"events",
    b"ingresses",
    b"leases",
    b"networkpolicies",
    b"poddisruptionbudgets",
    b"rolebindings",
    b"roles",
    b"secrets",
    b"serviceaccounts",
    b"services",
];
const SPEC: Field = (2, "spec");
const VOLUME_NAME: [Field; 2] = [SPEC, (3, "volumeName")];
const RECLAIM_POLICY: [Field; 2] = [SPEC, (5, "persistentVolumeReclaimPolicy")];
const WHEN_SCALED: [Field; 3] =
    [SPEC, (10, "persistentVolumeClaimRetentionPolicy"), (2, "whenScaled")];
const RETAIN: &str = "Retain";

pub(super) fn is_claim(change: &Change) -> bool {
    resource_of(&change.key, change.root) == CLAIMS
}

pub(super) fn is_volume(change: &Change) -> bool {
    resource_of(&change.key, change.root) == b"persistentvolumes"
        && (change.removes_object() || kubernetes::is_object(change.earlier_value()))
}

/// Whether `change` may separate a volume from its claim.
pub(crate) fn may_release(change: &Change) -> bool {
    let value = change.earlier_value();
    match resource_of(&change.key, change.root) {
        CLAIMS => {
            change.removes_object() || (disturbs(change) && text_at(value, &VOLUME_NAME).is_none())
        }
        STATEFUL_SETS => {
            disturbs(change)
                && (State::of(value) == State::Encrypted
                    || text_at(value, &WHEN_SCALED).is_some_and(|it| it == b"Delete"))
        }
        _ => is_volume(change),
    }
}

/// Whether `change` writes a volume whose reclaim policy can be neither read nor changed.
pub(crate) fn hides_policy(change: &Change) -> bool {
    is_volume(change) && change.earlier_state() == Some(State::Encrypted)
}

/// The prefix of the claims in the namespace of `change`, or of all claims if it has none.
pub(crate) fn claims_near(change: &Change) -> Option<Vec<u8>> {
    let (root, _) = kubernetes::split_root(&change.key, change.root)?;
    let namespace =
        namespace_of(&change.key, change.root).map(|it| format!("{it}/")).unwrap_or_default();
    Some([root.as_bytes(), CLAIMS, b"/", namespace.as_bytes()].concat())
}

/// Whether `change` removes an object, or overwrites one that may be live.
fn disturbs(change: &Change) -> bool {
    change.removes_object()
        || (change.seen != 0
            && !change.state.is_closed()
            && kubernetes::is_object(change.earlier_value()))
}

/// Whether a controller may answer `change` by deleting a claim near it.
fn may_delete_claims(change: &Change) -> bool {
    let resource = resource_of(&change.key, change.root);
    (disturbs(change) && namespace_of(&change.key, change.root).is_some())
        || [STATEFUL_SETS, b"horizontalpodautoscalers"].contains(&resource)
        || (change.containers_of_key()[1].is_some() && resource != b"customresourcedefinitions")
}

/// Whether a controller may answer `change` by deleting a claim, or a pod that holds a terminating one.
pub(crate) fn may_end_claims(change: &Change) -> bool {
    match resource_of(&change.key, change.root) {
        CLAIMS => false,
        b"namespaces" => change.removes_object(),
        _ if disturbs(change) => true,
        // A terminating pod only gets to stay.
        b"pods" if change.seen != 0 => false,
        resource => {
            kubernetes::is_object(change.earlier_value())
                && (may_delete_claims(change) || !PASSIVE.contains(&resource))
        }
    }
}

/// The claims that an undo writes.
#[derive(Default)]
pub(crate) struct Rescued {
    /// For each key, whether the claim must wait for the return of its owner. Otherwise it precedes all workloads.
    waits: BTreeMap<Bytes, bool>,
    /// The IDs of those owners.
    owners: BTreeSet<Vec<u8>>,
}

impl Rescued {
    pub fn by(changes: &[&Change]) -> Rescued {
        let revived = || changes.iter().filter(|it| it.revives_object());
        let namespaces = BTreeSet::from_iter(
            changes.iter().filter(|it| it.revives_namespace()).filter_map(|it| it.namespace()),
        );
        let uids =
            BTreeSet::from_iter(revived().filter_map(|it| kubernetes::uid(it.earlier_value())));
        let encrypted = BTreeSet::from_iter(
            revived()
                .filter(|it| it.earlier_state() == Some(State::Encrypted))
                .map(|it| name_of(&it.key)),
        );
        let mut rescued = Rescued::default();
        for claim in changes.iter().filter(|it| is_claim(it)) {
            let mut owners = kubernetes::owners(claim.earlier_value());
            owners.retain(|it| uids.contains(&it.uid) || encrypted.contains(&it.name[..]));
            // In a namespace that comes back, all existing objects are written first.
            let is_first =
                namespace_of(&claim.key, claim.root).is_some_and(|it| namespaces.contains(it));
            rescued.waits.insert(claim.key.clone(), !owners.is_empty() && !is_first);
            rescued.owners.extend(owners.into_iter().map(|it| it.uid));
        }
        rescued
    }

    /// Whether the claim with this `key` is written before `change`, or right after it.
    fn is_in_time(&self, key: &Bytes, change: &Change) -> bool {
        let is_owner =
            || kubernetes::uid(change.earlier_value()).is_some_and(|it| self.owners.contains(&it));
        self.waits.get(key).is_some_and(|waits| {
            !waits || (is_owner() && !change.has_owners() && !disturbs(change))
        })
    }
}

/// The claims that are newer than the earlier moment, or may have begun to terminate since. The objects of that moment have
/// coexisted with all other claims.
#[derive(Default)]
pub(crate) struct Endangered {
    by_prefix: BTreeMap<Vec<u8>, Vec<Change>>,
}

impl Endangered {
    pub fn add(&mut self, prefix: Vec<u8>, mut claims: Vec<Change>) {
        claims.retain(|it| it.removes_object() || it.state != State::Live);
        self.by_prefix.insert(prefix, claims);
    }

    /// The key of a claim that `change` could end, unless it is `rescued` in time.
    pub fn by(&self, change: &Change, rescued: &Rescued) -> Option<&Bytes> {
        let claims =
            self.by_prefix.get(&claims_near(change)?).filter(|_| may_end_claims(change))?;
        let is_hit = |it: &&Change| it.state != State::Live || may_delete_claims(change);
        claims.iter().filter(is_hit).map(|it| &it.key).find(|key| !rescued.is_in_time(key, change))
    }
}

/// The earlier volume with the policy Retain, if it had another one. Its claim may come back later, or not at all.
pub(crate) fn retained(change: &Change) -> Option<Bytes> {
    let value = is_volume(change).then(|| change.earlier_value())?;
    text_at(value, &RECLAIM_POLICY).filter(|it| it != RETAIN.as_bytes())?;
    kubernetes::with_text(value, RECLAIM_POLICY, RETAIN)
}
