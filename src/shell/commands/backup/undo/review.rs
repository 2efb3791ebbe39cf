//! Sorts out the changes that would do harm or would not last, and shows all of them.

use std::collections::{BTreeMap, BTreeSet};

use super::Arguments;
use super::claims;
use super::compare::Earlier;
use super::containers::Containers;
use super::ownership::{self, Checked};
use super::skips::{Skip, is_alone, reason_to_skip, risk};
use crate::archive::dependents::Cascade;
use crate::archive::kubernetes::State;
use crate::archive::undo::{self, Change};
use crate::archive::volumes;
use crate::client::Method;
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb as pb;
use crate::shell::commands::ctl::Context;

const LOST: &str = "A claim comes back as Lost if its volume is gone, or has a claimRef without the claim's uid; check with kubectl get pvc";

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
    lines.extend(deletions.iter().map(|key| {
        format!(
            "the deletion of {} may be pending; the reclaim policy Retain keeps its data",
            quote(key)
        )
    }));
    lines.extend(containers.missing.iter().map(|key| {
        format!("{} is gone; its objects cannot be used until you undo it too", quote(key))
    }));
    lines.extend(reviewed.changes.iter().find_map(volumes::bindable_by).map(|_| LOST.to_owned()));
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
