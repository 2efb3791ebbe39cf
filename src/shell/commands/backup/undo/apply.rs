//! Makes the changes, and sees to it that they last if they are objects of Kubernetes.

use std::collections::BTreeSet;

use super::Arguments;
use super::compare::{Earlier, compare};
use super::freeze::freeze;
use super::review::Reviewed;
use super::second_look::have_stayed;
use super::watch::{ROUND, ROUNDS_MAX, Watch};
use super::write::{STAGE_PAUSE, failure, write};
use crate::archive::kubernetes::State;
use crate::archive::owners::{self, Refusals};
use crate::archive::undo::{Change, names};
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::shell::commands::ctl::Context;

const OPEN: &str = r#"--subresource=status --type=merge -p '{"status":{"phase":"Active"}}'"#;

/// Like [`compare`], but waits while the namespace controller is deleting, so that the changes that are shown are complete.
pub fn compare_settled(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
) -> Result<(Vec<Change>, i64), Failure> {
    let mut found = compare(arguments, context, earlier, arguments.shown_at)?;
    let waits = arguments.namespace.is_some() && arguments.shown_at.is_none();
    // Before the first pass, only the namespace itself has changed.
    let mut known = 1;
    for _ in 0..ROUNDS_MAX {
        let is_terminating =
            found.changes.iter().any(|it| it.namespace().is_some() && it.state != State::Live);
        if !waits
            || !is_terminating
            || std::mem::replace(&mut known, found.changes.len()) >= found.changes.len()
        {
            break;
        }
        std::thread::sleep(ROUND / 2);
        found = compare(arguments, context, earlier, None)?;
    }
    for prefix in &found.nested {
        eprintln!(
            "warning: {} seems to belong to another API server, and is left out",
            quote(prefix)
        );
    }
    for key in &found.hidden {
        eprintln!(
            "warning: {} is gone and was encrypted; if the namespace has owned it, undo it with --prefix",
            quote(key)
        );
    }
    Ok((found.changes, found.revision))
}

/// Returns whether all `changes` were made, and have lasted.
pub fn apply(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &mut Earlier,
    Reviewed { mut changes, waits, .. }: Reviewed,
) -> Result<bool, Failure> {
    let revived = || changes.iter().filter(|it| it.namespace().is_some() && it.earlier.is_some());
    let namespaces = names(revived().filter(|it| it.state != State::Live));
    // A namespace that exists may have been terminating until an interrupted run.
    let was_terminating = !namespaces.is_empty()
        || (arguments.namespace.is_some() && revived().all(|it| it.seen != 0));
    let (mut frozen, mut refused, mut refusals) = (Vec::new(), Vec::new(), Refusals::default());
    let objects = changes.iter().filter(|it| it.may_have_owners() || it.restores_lasting_object());
    let mut objects = Vec::from_iter(objects.cloned());
    let layers = owners::take_namespaces(&mut changes);
    let mut rest = changes;
    for (number, layer) in layers.into_iter().enumerate() {
        if number > 0 {
            std::thread::sleep(STAGE_PAUSE);
        }
        let (namespaces, owners): (Vec<_>, Vec<_>) =
            layer.into_iter().partition(Change::revives_namespace);
        if !owners.is_empty() {
            let written = write(context, &owners, arguments.put_large_values, &mut refusals);
            refused.extend(written.map_err(failure)?);
        }
        for change in namespaces {
            let name = change.namespace().unwrap_or_default();
            if let Some(why) = refusals.objection(&change) {
                return Err(Failure::error(format!("the namespace {name} is left alone: {why}")));
            }
            if !freeze(context, &change)? {
                rest.push(change);
                continue;
            }
            eprintln!(
                "The namespace {name} takes no new objects until this undo ends. To open it by hand, run: kubectl patch namespace {name} {OPEN}"
            );
            frozen.push(change);
        }
    }
    // The garbage collector must see a namespace with an owner before what that namespace owns.
    if frozen.iter().any(Change::has_owners) {
        std::thread::sleep(STAGE_PAUSE);
    }
    let created = rest
        .iter()
        .filter(|it| it.seen == 0 && it.is_owned_cluster_object())
        .map(|it| it.key.clone())
        .collect();
    owners::stage_by_owners(&mut rest, &names(&frozen));
    if !rest.is_empty() || frozen.is_empty() {
        refused.extend(
            write(context, &rest, arguments.put_large_values, &mut refusals).map_err(failure)?,
        );
    }
    if waits && frozen.is_empty() && rest.len() == refused.len() {
        return Ok(false);
    }
    let namespaces =
        [namespaces, names(&frozen), Vec::from_iter(arguments.namespace.clone())].concat();
    let refused_keys = BTreeSet::from_iter(refused.iter().map(|it| it.key.clone()));
    // The watch of a namespace writes its objects again.
    let is_watched = |it: &Change| {
        it.kubernetes_key().is_some_and(|key| namespaces.iter().any(|it| it == key.namespace))
    };
    objects
        .retain(|it| !refused_keys.contains(&it.key) && (it.may_have_owners() || !is_watched(it)));
    if (namespaces.is_empty() && objects.is_empty()) || !arguments.yes {
        return Ok(refused.is_empty());
    }
    eprintln!("waiting to see whether Kubernetes deletes objects again");
    let has_lasted = if namespaces.is_empty() {
        std::thread::sleep(ROUND);
        Ok(refused.is_empty())
    } else {
        let mut watch = Watch {
            arguments,
            earlier,
            namespaces,
            frozen,
            created,
            was_terminating,
            waits,
            refused,
        };
        let has_lasted = watch.run(context);
        // All objects have been written, so a failure must not leave their namespace closed.
        let opened = watch.open(context);
        has_lasted.and_then(|has_lasted| opened.map(|()| has_lasted))
    };
    let have_stayed = have_stayed(context, objects, arguments.put_large_values).map_err(failure);
    Ok(has_lasted? & have_stayed?)
}
