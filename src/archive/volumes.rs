//! Keeps an undo from destroying persistent volumes.
//!
//! Kubernetes deletes the data of a volume that has lost its claim, unless its reclaim policy is Retain.

use bytes::Bytes;

use super::kubernetes::{self, Field, namespace_of, resource_of, text_at};
use super::undo::Change;

pub(super) const CLAIMS: &[u8] = b"persistentvolumeclaims";
const SPEC: Field = (2, "spec");
const VOLUME_NAME: [Field; 2] = [SPEC, (3, "volumeName")];
const RECLAIM_POLICY: [Field; 2] = [SPEC, (5, "persistentVolumeReclaimPolicy")];
const WHEN_SCALED: [Field; 3] =
    [SPEC, (10, "persistentVolumeClaimRetentionPolicy"), (2, "whenScaled")];
const RETAIN: &str = "Retain";

pub(super) fn is_volume(change: &Change) -> bool {
    resource_of(&change.key, change.root) == b"persistentvolumes"
        && (change.removes_object() || kubernetes::is_object(change.earlier_value()))
}

/// Whether `change` may separate a volume from its claim.
pub(crate) fn may_release(change: &Change) -> bool {
    let value = change.earlier_value();
    let is_update = change.seen != 0 && !change.state.is_closed() && kubernetes::is_object(value);
    match resource_of(&change.key, change.root) {
        CLAIMS => change.removes_object() || (is_update && text_at(value, &VOLUME_NAME).is_none()),
        b"statefulsets" => {
            is_update && text_at(value, &WHEN_SCALED).is_some_and(|it| it == b"Delete")
        }
        _ => is_volume(change),
    }
}

/// The prefix of the claims that the current object may own, if `change` may remove it.
pub(crate) fn claims_at_risk(change: &Change) -> Option<Vec<u8>> {
    let (root, _) = kubernetes::split_root(&change.key, change.root)?;
    let namespace =
        namespace_of(&change.key, change.root).map(|it| format!("{it}/")).unwrap_or_default();
    (change.removes_object() || change.hides_uid())
        .then(|| [root.as_bytes(), CLAIMS, b"/", namespace.as_bytes()].concat())
}

/// The earlier volume with the policy Retain, if it had another one. Its claim may come back later, or not at all.
pub(crate) fn retained(change: &Change) -> Option<Bytes> {
    let value = is_volume(change).then(|| change.earlier_value())?;
    text_at(value, &RECLAIM_POLICY).filter(|it| it != RETAIN.as_bytes())?;
    kubernetes::with_text(value, RECLAIM_POLICY, RETAIN)
}
