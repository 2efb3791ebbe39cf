//! The reasons why an undo skips a change, with their remedies.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Arguments;
use crate::archive::kubernetes::State;
use crate::archive::orphans::Objection;
use crate::archive::undo::Change;
use crate::archive::volumes;
use crate::ctl::quote::quote;

const RELEASE: &str = "Kubernetes deletes the data of a volume that loses its claim; set the reclaim policy Retain, and add --include-volumes";
const UNPROTECTED: &str = "a controller could delete a claim, and so the data of its volume. Give Retain to each volume of \
    these namespaces, at once if its claim is terminating: kubectl patch pv NAME -p '{\"spec\":{\"persistentVolumeReclaimPolicy\":\"Retain\"}}'. \
    Then run this undo again. --include-volumes turns this check off. It never passes with volumes or claims \
    that are encrypted, or that this user may not read";
const PENDING: &str = "these objects may enable Kubernetes to delete the data of the volumes above. Their claims, or the \
    namespaces or owners of those, are gone, terminating or unreadable. To keep the data, give the volumes the reclaim policy Retain at \
    once, and run this undo again. --ignore-pending-deletions accepts their loss";

/// The reason why a change is not made.
pub struct Skip {
    /// The output shows this text after the skipped key.
    pub why: String,
    /// The reason and its remedy, for all such keys.
    pub summary: String,
    /// Whether this skip makes the command exit with 1.
    pub is_failure: bool,
}

impl Skip {
    pub fn failure(why: &str, summary: impl Into<String>) -> Skip {
        Skip { why: format!(": {why}"), summary: summary.into(), is_failure: true }
    }

    pub fn endangering(volume: &Bytes) -> Skip {
        Skip::failure(&format!("it endangers {}", quote(volume)), UNPROTECTED)
    }

    pub fn unblocking(volume: &Bytes) -> Skip {
        Skip::failure(&format!("it may unblock the deletion of {}", quote(volume)), PENDING)
    }

    pub fn waiting(volume: &Bytes) -> Skip {
        let summary = format!(
            "other objects endanger {}, and a part of the undo could too; give it the reclaim policy Retain",
            quote(volume)
        );
        Skip::failure("it waits for the other objects", summary)
    }

    pub fn of(objection: &Objection) -> Skip {
        let owner = match objection {
            Objection::Lacks(owner) | Objection::Doubts(owner) => owner,
            Objection::Owns(key) => {
                return Skip::failure(
                    &format!("its current object may own {}", quote(key)),
                    "Kubernetes would delete what their current objects own; undo that too, or add --ignore-owners",
                );
            }
        };
        let (kind, name) = (owner.kind.escape_ascii(), quote(&owner.name));
        let summary = match objection {
            Objection::Doubts(_) => format!(
                "the {kind} {name} is encrypted and has changed; undo it too, or add --ignore-owners if it is the same object \
                 and not terminating"
            ),
            _ => format!(
                "the {kind} {name} is gone or terminating, and Kubernetes would delete them again; find its key with \
                 `ringd backup log URL --containing {name}` and undo it too, or add --ignore-owners if it is stored elsewhere"
            ),
        };
        Skip::failure(&format!("it depends on the {kind} {name}"), summary)
    }
}

/// The reason why Kubernetes would finish a deletion that takes the earlier object with it.
fn pending_deletion(change: &Change, terminating: &BTreeSet<Bytes>) -> Option<Skip> {
    let (what, key, remedy) = match change
        .containers()
        .map(|it| it.filter(|it| terminating.contains(it)))
    {
        [Some(key), _] => {
            ("namespace", key, format!("use --namespace {}", change.kubernetes_key()?.namespace))
        }
        [_, Some(key)] => ("definition", key, "undo it too,".to_owned()),
        _ if change.earlier_state() != Some(State::Terminating) => return None,
        _ => {
            let summary = "Kubernetes would finish their deletion; use a moment before the first `terminate` line of \
                `ringd backup log URL --prefix KEY`, or --ignore-terminating";
            return Some(Skip::failure("it was already terminating", summary));
        }
    };
    let summary = format!(
        "{} seems to be terminating, and Kubernetes would delete them again; {remedy} with a moment before its deletion, \
         or add --ignore-terminating",
        quote(&key)
    );
    Some(Skip::failure(&format!("its {what} is terminating"), summary))
}

pub fn reason_to_skip(
    arguments: &Arguments,
    change: &Change,
    terminating: &BTreeSet<Bytes>,
    lost: &BTreeSet<i64>,
) -> Option<Skip> {
    let lease = change.earlier.as_ref().map_or(0, |(_, lease)| *lease);
    if change.is_lock && !arguments.include_locks {
        let summary = "they belong to locks or elections; --include-locks changes them too";
        return Some(Skip { why: String::new(), summary: summary.to_owned(), is_failure: false });
    }
    if lost.contains(&lease) && !arguments.drop_lost_leases {
        let summary = "their leases are gone; --drop-lost-leases writes them too".to_owned();
        return Some(Skip {
            why: format!(": its lease {lease:x} is gone"),
            summary,
            is_failure: false,
        });
    }
    if let Some(skip) =
        pending_deletion(change, terminating).filter(|_| !arguments.ignore_terminating)
    {
        return Some(skip);
    }
    let name = arguments.namespace.as_ref()?;
    let (why, summary) = match change.namespace() {
        Some(other) if other != name => (
            "the namespace has owned it",
            "they are namespaces; undo each with --namespace afterwards",
        ),
        _ if change.is_created_again(name) => (
            "it was created again",
            "new objects have their names; to replace one, undo it with --prefix KEY",
        ),
        None if change.state == State::Encrypted => (
            "it has changed",
            "they are encrypted; if one is terminating, undo it with --prefix KEY --overwrite-encrypted",
        ),
        _ => return None,
    };
    Some(Skip::failure(why, summary))
}

/// Whether the key of `change` is the only prefix.
pub fn is_alone(arguments: &Arguments, change: &Change) -> bool {
    matches!(&arguments.prefix[..], [key] if key.as_encoded_bytes() == change.key)
}

/// The reason why `change` could make Kubernetes delete its live object or a volume, although no check would show a missing owner.
pub fn risk(arguments: &Arguments, change: &Change) -> Option<Skip> {
    if volumes::hides_policy(change) && !(is_alone(arguments, change) && arguments.include_volumes)
    {
        return Some(Skip::failure(
            "its reclaim policy is encrypted",
            "they would get their earlier policy even if they have Retain now, and lose their data without their earlier claim; \
             once that is back, undo one with only --prefix KEY and --include-volumes",
        ));
    }
    if volumes::may_release(change) && !arguments.include_volumes {
        return Some(Skip::failure("a volume may lose its claim", RELEASE));
    }
    // Without the checks, the current owner of a skipped object could be deleted.
    if arguments.ignore_owners {
        return None;
    }
    // An encrypted namespace that was asked for counts as terminating.
    let is_named = change.namespace().is_some() && arguments.namespace.is_some();
    if change.hides_owners() && !is_named && !arguments.overwrite_encrypted {
        return Some(Skip::failure(
            "it exists and is encrypted",
            "Kubernetes would delete them if their earlier owners are gone; if they had none, or the same as now, add --overwrite-encrypted",
        ));
    }
    (change.replaces_owners() && !arguments.controllers_stopped).then(|| {
        Skip::failure(
            "it has had other owners",
            "Kubernetes may take those owners for missing; stop kube-controller-manager, and add --controllers-stopped",
        )
    })
}
