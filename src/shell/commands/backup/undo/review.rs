//! Sorts out the changes that would do harm or would not last, and shows all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Arguments;
use super::compare::Earlier;
use super::write::get;
use crate::archive::kubernetes::{State, is_object};
use crate::archive::undo::{self, Change};
use crate::client::Method;
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::quote::quote;
use crate::proto::etcdserverpb as pb;
use crate::shell::commands::ctl::{self, Context};

#[derive(Default)]
pub struct Reviewed {
    /// The changes to make, in their order.
    pub changes: Vec<Change>,
    pub text: String,
    /// Whether something stays undone that was asked for.
    pub is_incomplete: bool,
}

pub fn review(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
    mut changes: Vec<Change>,
) -> Result<Reviewed, Failure> {
    let (terminating, lost) =
        (terminating(context, earlier, &changes)?, lost_leases(context, &changes)?);
    let (mut reviewed, mut lines) = (Reviewed::default(), Vec::new());
    let (mut counts, mut skipped) = ([0; 3], BTreeMap::<String, usize>::new());
    changes.sort_by_key(|it| it.is_lock);
    let first_lock = changes.iter().position(|it| it.is_lock);
    for mut change in changes {
        let (key, lease) =
            (quote(&change.key), change.earlier.as_ref().map_or(0, |(_, lease)| *lease));
        let namespace = change
            .kubernetes_key()
            .filter(|it| change.earlier.is_some() && terminating.contains(&it.of_namespace()));
        let is_unknown = arguments.namespace.is_some()
            && change.state == State::Encrypted
            && change.namespace().is_none();
        let (why, summary) = if change.is_lock && !arguments.include_locks {
            (
                String::new(),
                "they belong to locks or elections; --include-locks changes them too".to_owned(),
            )
        } else if lost.contains(&lease) && !arguments.drop_lost_leases {
            (
                format!(": its lease {lease:x} is gone"),
                "their leases are gone; --drop-lost-leases writes them too".to_owned(),
            )
        } else if let Some(it) = namespace.filter(|_| !arguments.ignore_terminating) {
            reviewed.is_incomplete = true;
            let summary = format!(
                "{} seems to be terminating, and Kubernetes would delete them again; use --namespace {} with a moment \
                 before its deletion, or --ignore-terminating",
                quote(&it.of_namespace()),
                it.namespace
            );
            (": its namespace is terminating".to_owned(), summary)
        } else if arguments.namespace.as_ref().is_some_and(|name| change.is_created_again(name)) {
            reviewed.is_incomplete = true;
            (
                ": it was created again".to_owned(),
                "new objects have their names; to replace one, undo it with --prefix KEY"
                    .to_owned(),
            )
        } else if is_unknown {
            reviewed.is_incomplete = true;
            (
                ": it has changed".to_owned(),
                "they are encrypted; if one is terminating, undo it with --prefix KEY".to_owned(),
            )
        } else {
            let kind = if change.earlier.is_none() { 2 } else { usize::from(change.seen != 0) };
            let mut line = format!("{} {key}", ["create", "update", "delete"][kind]);
            if let Some((_, lease)) = change.earlier.as_mut().filter(|_| lost.contains(&lease)) {
                line += &format!(" without its lease {:x}, which is gone", std::mem::take(lease));
            }
            counts[kind] += 1;
            lines.push(line);
            reviewed.changes.push(change);
            continue;
        };
        lines.push(format!("skip   {key}{why}"));
        *skipped.entry(summary).or_default() += 1;
    }
    if let Some(at) = first_lock {
        lines.insert(at, "Keys of locks and elections:".to_owned());
    }
    let [created, updated, deleted] = counts;
    lines.push(format!("{created} to create, {updated} to update, {deleted} to delete"));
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

/// The keys of the namespaces that would be terminating after the `changes`, which are in key order.
fn terminating(
    context: &mut Context,
    earlier: &Earlier,
    changes: &[Change],
) -> Result<BTreeSet<Bytes>, Failure> {
    let objects =
        changes.iter().filter(|it| it.earlier.as_ref().is_some_and(|(value, _)| is_object(value)));
    let keys: BTreeSet<Bytes> =
        objects.filter_map(|it| Some(it.kubernetes_key()?.of_namespace())).collect();
    let mut found = BTreeSet::new();
    for key in keys {
        let state = match changes.binary_search_by_key(&&key, |it| &it.key) {
            Ok(at) => changes[at].earlier_state(),
            Err(_) => match get(context, &key) {
                // An encrypted namespace that has changed may be terminating.
                Ok(Some(kv)) if State::of(&kv.value) == State::Encrypted => {
                    (earlier.value(context, key.clone())? != Some(kv.value))
                        .then_some(State::Terminating)
                }
                Ok(kv) => kv.map(|kv| State::of(&kv.value)),
                Err(error) if error.is_permission_denied() => None,
                Err(error) => return Err(ctl::failure(EXIT_ERROR, &error)),
            },
        };
        found.extend(state.is_some_and(State::is_closed).then_some(key));
    }
    Ok(found)
}
