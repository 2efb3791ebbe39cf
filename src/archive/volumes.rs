//! Keeps an undo from destroying persistent volumes.
//!
//! Kubernetes deletes the data of a volume that has lost its claim, unless its reclaim policy is Retain. Controllers
//! delete claims for too many reasons to foresee, so only passive objects change near such a volume.

use bytes::Bytes;

use super::kubernetes::{self, Field, State, resource_of, text_at};
use super::undo::Change;

pub(super) const CLAIMS: &[u8] = b"persistentvolumeclaims";
pub(super) const VOLUMES: &[u8] = b"persistentvolumes";
/// Kubernetes itself deletes no pod and no claim because of what one of these contains.
const PASSIVE: [&[u8]; 18] = [
    CLAIMS,
    b"clusterrolebindings",
    b"clusterroles",
    b"configmaps",
    b"controllerrevisions",
    b"endpoints",
    b"endpointslices",
    b"events",
    b"ingresses",
    b"leases",
    b"namespaces",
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
const CLAIM_REFERENCE: Field = (4, "claimRef");
const RECLAIM_POLICY: [Field; 2] = [SPEC, (5, "persistentVolumeReclaimPolicy")];
const RETAIN: &str = "Retain";

pub(super) fn is_claim(change: &Change) -> bool {
    resource_of(&change.key, change.root) == CLAIMS
}

pub(super) fn is_volume(change: &Change) -> bool {
    resource_of(&change.key, change.root) == VOLUMES && change.is_object()
}

/// Whether `change` may separate a volume from its claim.
pub(crate) fn may_release(change: &Change) -> bool {
    is_volume(change) || (is_claim(change) && change.removes_object()) || may_unbind(change)
}

/// Whether `change` overwrites a claim with one that is not known to be bound.
fn may_unbind(change: &Change) -> bool {
    let value = change.earlier_value();
    is_claim(change)
        && change.seen != 0
        && kubernetes::is_object(value)
        && text_at(value, &VOLUME_NAME).is_none()
}

/// Whether `change` writes a volume whose reclaim policy can be neither read nor changed.
pub(crate) fn hides_policy(change: &Change) -> bool {
    is_volume(change) && change.earlier_state() == Some(State::Encrypted)
}

/// The prefix of the claims in the namespace of `change`, or of all claims if it has none.
pub(crate) fn claims_near(change: &Change) -> Option<Vec<u8>> {
    let (root, _) = kubernetes::split_root(&change.key, change.root)?;
    // A namespace that goes may own objects in any other.
    let stays =
        change.earlier_state().is_some_and(|it| !it.is_closed()) && !change.changes_owners();
    let key = change.kubernetes_key().filter(|it| !it.is_namespace() || stays);
    let namespace = key.map(|it| format!("{}/", it.namespace)).unwrap_or_default();
    Some([root.as_bytes(), CLAIMS, b"/", namespace.as_bytes()].concat())
}

/// Whether a controller may answer `change` by deleting a claim, or a pod that holds a terminating one.
pub(crate) fn may_end_claims(change: &Change) -> bool {
    let is_passive = PASSIVE.contains(&resource_of(&change.key, change.root))
        && change.earlier_state() != Some(State::Terminating)
        && kubernetes::definition_of(&change.key, change.root).is_none()
        // Controllers cannot finish the deletion of a claim while its namespace is missing.
        && (change.namespace().is_none() || change.seen != 0)
        // Such a role or binding may enable a controller of Kubernetes to do all that it could not do meanwhile.
        && !kubernetes::name_of(&change.key).starts_with(b"system:")
        && !change.changes_owners()
        && !change.hides_uid();
    change.removes_object() || (writes_object(change) && !is_passive)
}

/// Whether `change` waits while any volume is in danger. A part of an undo may do harm that the whole would not.
pub(crate) fn must_wait(change: &Change) -> bool {
    let rescues = match change.seen {
        0 => is_claim(change) && change.is_deleted(),
        _ => (is_claim(change) || change.namespace().is_some()) && change.only_stops_deletion(),
    };
    change.removes_object() || (writes_object(change) && !rescues)
}

/// Whether an API server has written the earlier value. The JSON of another application has no ID.
pub(crate) fn writes_object(change: &Change) -> bool {
    change.earlier_state() == Some(State::Encrypted)
        || kubernetes::uid(change.earlier_value()).is_some()
}

/// The key of the volume that the claim `value` is bound to. The claim is near `change`.
pub(crate) fn volume_of(change: &Change, value: &[u8]) -> Option<Bytes> {
    let (root, _) = kubernetes::split_root(&change.key, change.root)?;
    Some([root.as_bytes(), VOLUMES, b"/", &text_at(value, &VOLUME_NAME)?].concat().into())
}

/// The namespace, the name and the ID of the claim that the volume `value` is known to be bound to.
pub(crate) fn claim_of(value: &[u8]) -> Option<[Vec<u8>; 3]> {
    let text = |field: Field| text_at(value, &[SPEC, CLAIM_REFERENCE, field]);
    Some([text((2, "namespace"))?, text((3, "name"))?, text((4, "uid"))?])
}

/// The prefix of the volumes, if `change` brings back a claim. Kubernetes may bind it to a free one, and then delete both.
pub(crate) fn bindable_by(change: &Change) -> Option<Vec<u8>> {
    let (root, _) = kubernetes::split_root(&change.key, change.root)?;
    (is_claim(change) && change.seen == 0 && writes_object(change))
        .then(|| [root.as_bytes(), VOLUMES, b"/"].concat())
}

/// Whether the volume `value` is known to keep its data without its claim.
pub(crate) fn keeps_data(value: &[u8]) -> bool {
    text_at(value, &RECLAIM_POLICY).is_some_and(|it| it == RETAIN.as_bytes())
}

/// The earlier volume with the policy Retain, if it had another one. Its claim may come back later, or not at all.
pub(crate) fn retained(change: &Change) -> Option<Bytes> {
    let value = is_volume(change).then(|| change.earlier_value())?;
    text_at(value, &RECLAIM_POLICY).filter(|it| it != RETAIN.as_bytes())?;
    kubernetes::with_text(value, RECLAIM_POLICY, RETAIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::undo::Difference;
    use crate::proto::mvccpb::KeyValue;

    /// The update of `key` to a protobuf object with this `spec`.
    fn update(key: &str, spec: &[u8]) -> Change {
        let key = Bytes::from(format!("{}{key}", kubernetes::ROOT));
        let object = |spec: &[u8]| {
            let value =
                [b"k8s\0", &[0x12, spec.len() as u8 + 2, 0x12, spec.len() as u8], spec].concat();
            vec![KeyValue {
                key: key.clone(),
                value: value.into(),
                mod_revision: 1,
                ..Default::default()
            }]
        };
        let mut difference = Difference::default();
        difference.add_earlier(object(spec));
        difference.add_current(object(b""));
        difference.finish().remove(0)
    }

    #[test]
    fn policies_and_bindings_are_found_in_protobuf() {
        let volume =
            retained(&update("persistentvolumes/a", b"\x2a\x06Delete")).expect("another policy");
        assert!(keeps_data(&volume));
        for (key, spec, releases) in [
            ("persistentvolumeclaims/n/a", &b"\x1a\x00"[..], true),
            ("persistentvolumeclaims/n/a", b"\x1a\x01a", false),
        ] {
            assert_eq!(may_release(&update(key, spec)), releases, "{key} {spec:?}");
        }
    }
}
