//! Sorts out the changes that would do harm or would not last, and shows all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Arguments;
use super::claims;
use super::compare::Earlier;
use super::containers::Containers;
use super::ownership::{self, Checked};
use crate::archive::dependents::Cascade;
use crate::archive::kubernetes::State;
use crate::archive::orphans::Objection;
use crate::archive::undo::{self, Change};
use crate::archive::volumes;
use crate::client::Method;
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb as pb;
use crate::shell::commands::ctl::Context;

const RELEASE: &str = "Kubernetes deletes the data of a volume that loses its claim; set the reclaim policy Retain, and add --include-volumes";
const UNPROTECTED: &str = "a controller could delete a claim, and so the data of its volume. Give Retain to each volume of \
    these namespaces, at once if its claim is terminating: kubectl patch pv NAME -p '{\"spec\":{\"persistentVolumeReclaimPolicy\":\"Retain\"}}'. \
    Then run this undo again. --include-volumes turns this check off. It never passes with volumes or claims \
    that are encrypted, or that this user may not read";
const PENDING: &str = "Kubernetes may only wait for these objects to delete the data of the volumes above. Their claims, or the \
    namespaces or owners of those, are gone, terminating or unreadable. To keep the data, give the volumes the reclaim policy Retain at \
    once, and run this undo again. --ignore-pending-deletions accepts their loss";

#[derive(Default)]
pub struct Reviewed {
    /// The changes to make, in their order.
    pub changes: Vec<Change>,
    pub text: String,
    /// Whether something stays undone that was asked for.
    pub is_incomplete: bool,
    /// Whether objects are skipped because a volume is in danger.
    pub waits: bool,
}

/// The reason why a change is not made.
struct Skip {
    /// What follows the key in its line.
    why: String,
    /// The reason and its remedy, for all such keys.
    summary: String,
    /// Whether the exit code tells of it.
    is_failure: bool,
}

impl Skip {
    fn failure(why: &str, summary: impl Into<String>) -> Skip {
        Skip { why: format!(": {why}"), summary: summary.into(), is_failure: true }
    }

    fn endangering(volume: &Bytes) -> Skip {
        Skip::failure(&format!("it endangers {}", quote(volume)), UNPROTECTED)
    }

    fn unblocking(volume: &Bytes) -> Skip {
        Skip::failure(&format!("it may unblock the deletion of {}", quote(volume)), PENDING)
    }

    fn waiting(volume: &Bytes) -> Skip {
        let summary = format!(
            "other objects endanger {}, and a part of the undo could too; give it the reclaim policy Retain",
            quote(volume)
        );
        Skip::failure("it waits for the other objects", summary)
    }

    fn of(objection: &Objection) -> Skip {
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

fn reason_to_skip(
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
fn is_alone(arguments: &Arguments, change: &Change) -> bool {
    matches!(&arguments.prefix[..], [key] if key.as_encoded_bytes() == change.key)
}

/// The reason why `change` could make Kubernetes delete its live object or a volume, although no check would show a missing owner.
fn risk(arguments: &Arguments, change: &Change) -> Option<Skip> {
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

/// Also skips the changes after which Kubernetes would delete an object. Returns lines about those that it will delete.
fn check_owners(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
    changes: &mut [(Change, Option<Skip>)],
) -> Result<Vec<String>, Failure> {
    let made = changes.iter().filter(|(_, skip)| skip.is_none()).map(|(it, _)| it);
    let Checked { objections, cascade, unchecked } =
        ownership::check(context, earlier, made.collect(), !arguments.include_volumes)?;
    for (change, skip) in changes {
        let Some(objection) = objections.get(&change.key).map(Skip::of) else { continue };
        if arguments.namespace.is_some() && change.revives_namespace() {
            let Skip { why, summary, .. } = objection;
            return Err(Failure::error(format!(
                "the namespace and its objects are skipped{why}; {summary}"
            )));
        }
        *skip = Some(objection);
    }
    let Cascade { certain, possible, .. } = cascade;
    let lines = [
        (format!("then deletes {} objects that the deleted ones own", certain.len()), certain),
        (
            format!("may also delete {} encrypted objects and what they own", possible.len()),
            possible,
        ),
    ];
    Ok(lines
        .iter()
        .filter_map(|(what, keys)| {
            Some(format!("Kubernetes {what}, such as {}", quote(keys.first()?)))
        })
        .chain(unchecked.iter().map(|key| {
            format!("ringd cannot check the encrypted owner {}; Kubernetes may delete what depends on it", quote(key))
        }))
        .collect())
}

/// Skips the deletion of each namespace and definition that keeps an object. Returns whether it has found any.
fn keep_containers(changes: &mut [(Change, Option<Skip>)]) -> bool {
    let kept = changes.iter().filter(|(it, skip)| {
        it.removes_object()
            && it.namespace().is_none()
            && skip.as_ref().is_some_and(|it| it.is_failure)
    });
    let containers = BTreeSet::from_iter(kept.flat_map(|(it, _)| it.containers_of_key()).flatten());
    let mut has_found = false;
    for (change, skip) in changes {
        if skip.is_none() && change.earlier.is_none() && containers.contains(&change.key) {
            *skip = Some(Skip::failure(
                "some of its objects stay",
                "they contain objects that are skipped",
            ));
            has_found = true;
        }
    }
    has_found
}

pub fn review(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
    mut changes: Vec<Change>,
) -> Result<Reviewed, Failure> {
    if arguments.ignore_owners && !arguments.include_volumes {
        claims::expect_none(context, &changes)?;
    }
    if arguments.include_volumes && !arguments.ignore_owners {
        for volume in
            changes.iter().filter(|it| volumes::hides_policy(it) && is_alone(arguments, it))
        {
            claims::expect_all(context, earlier, volume)?;
        }
    }
    let endangered = match arguments.include_volumes {
        true => BTreeMap::new(),
        false => claims::endangered(context, &changes)?,
    };
    let deletions = match arguments.include_volumes || arguments.ignore_pending_deletions {
        true => BTreeSet::new(),
        false => claims::pending_deletions(context, earlier, &changes)?,
    };
    let (mut containers, lost) =
        (Containers::after(context, earlier, &changes)?, lost_leases(context, &changes)?);
    let (mut reviewed, mut lines) = (Reviewed::default(), Vec::new());
    let (mut counts, mut skipped) = ([0; 3], BTreeMap::<String, usize>::new());
    changes.sort_by_key(|it| it.is_lock);
    let first_lock = changes.iter().position(|it| it.is_lock);
    let mut changes = Vec::from_iter(changes.into_iter().map(|change| (change, None)));
    // Locks and keys without their leases are not asked for.
    let is_asked = |it: &&Change| {
        reason_to_skip(arguments, it, &containers.terminating, &lost).is_none_or(|it| it.is_failure)
    };
    reviewed.waits = changes.iter().map(|it| &it.0).filter(is_asked).any(|it| {
        endangered.contains_key(&it.key) || (!deletions.is_empty() && volumes::must_wait(it))
    });
    // A container that is skipped may stay terminating, which causes further skips.
    let cascade = loop {
        for (change, skip) in changes.iter_mut().filter(|(_, skip)| skip.is_none()) {
            let waits = reviewed.waits && volumes::must_wait(change);
            *skip = reason_to_skip(arguments, change, &containers.terminating, &lost)
                .or_else(|| endangered.get(&change.key).map(Skip::endangering))
                .or_else(|| risk(arguments, change))
                .or_else(|| deletions.first().filter(|_| waits).map(Skip::unblocking))
                .or_else(|| endangered.values().next().filter(|_| waits).map(Skip::waiting));
        }
        let cascade = match arguments.ignore_owners {
            true => Vec::new(),
            false => check_owners(arguments, context, earlier, &mut changes)?,
        };
        let closed = changes.iter().filter(|(it, skip)| skip.is_some() && containers.skip(it));
        if closed.count() == 0 && !keep_containers(&mut changes) {
            break cascade;
        }
    };
    for (mut change, skip) in changes {
        let key = quote(&change.key);
        if let Some(Skip { why, summary, is_failure }) = skip {
            lines.push(format!("skip   {key}{why}"));
            *skipped.entry(summary).or_default() += 1;
            reviewed.is_incomplete |= is_failure;
            continue;
        }
        let kind = if change.earlier.is_none() { 2 } else { usize::from(change.seen != 0) };
        let mut line = format!("{} {key}", ["create", "update", "delete"][kind]);
        if let Some((_, lease)) = change.earlier.as_mut().filter(|(_, it)| lost.contains(it)) {
            line += &format!(" without its lease {:x}, which is gone", std::mem::take(lease));
        }
        if let (Some(retained), Some((value, _))) =
            (volumes::retained(&change), &mut change.earlier)
        {
            *value = retained;
            line += " with the reclaim policy Retain; set its earlier policy once it is bound";
        }
        if volumes::hides_policy(&change) {
            line += " with its earlier reclaim policy; its data may be deleted if its earlier claim is missing";
        }
        counts[kind] += 1;
        lines.push(line);
        reviewed.changes.push(change);
    }
    if let Some(at) = first_lock {
        lines.insert(at, "Keys of locks and elections:".to_owned());
    }
    let [created, updated, deleted] = counts;
    lines.push(format!("{created} to create, {updated} to update, {deleted} to delete"));
    lines.extend(cascade);
    lines.extend(
        deletions.iter().map(|key| format!("the deletion of {} may be pending", quote(key))),
    );
    lines.extend(containers.missing.iter().map(|key| {
        format!("{} is gone; its objects cannot be used until you undo it too", quote(key))
    }));
    let encrypted = reviewed
        .changes
        .iter()
        .filter(|it| it.state == State::Encrypted || it.earlier_state() == Some(State::Encrypted))
        .count();
    lines.extend((encrypted > 0).then(|| {
        format!(
            "{encrypted} of them are encrypted, so their owners and dependents cannot be checked"
        )
    }));
    lines.extend(skipped.iter().map(|(why, count)| format!("{count} skipped, because {why}")));
    undo::sort_for_writing(&mut reviewed.changes);
    Ok(Reviewed { text: lines.join("\n") + "\n", ..reviewed })
}

fn lost_leases(context: &mut Context, changes: &[Change]) -> Result<BTreeSet<i64>, Failure> {
    let leases: BTreeSet<i64> =
        changes.iter().filter_map(|it| Some(it.earlier.as_ref()?.1)).collect();
    let mut lost = BTreeSet::new();
    for id in leases.into_iter().filter(|id| *id != 0) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease: pb::LeaseTimeToLiveResponse = context.call(Method::LeaseTimeToLive, &request)?;
        lost.extend((lease.ttl < 0).then_some(id));
    }
    Ok(lost)
}
