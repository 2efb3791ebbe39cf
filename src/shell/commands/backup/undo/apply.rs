//! Makes the changes, and sees to it that they last if they bring back a namespace of Kubernetes.
//!
//! The namespace controller deletes in passes, and finishes one that it has begun. Meanwhile other controllers would replace
//! what it deletes. So a terminating namespace is first frozen: no new pass begins, and no object can be created. It is
//! opened once its objects have stayed.

use std::time::{Duration, Instant};

use super::Arguments;
use super::compare::{self, Earlier, compare};
use super::review::review;
use super::write::{get, write, write_one};
use crate::archive::Target;
use crate::archive::kubernetes::{self, State};
use crate::archive::undo::{self, Change};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::quote::quote;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::{self, Context};
use crate::shell::commands::out;

/// The time between two comparisons of a namespace. Its controller waits 5 s before it begins.
const ROUND: Duration = Duration::from_secs(6);
/// How often the objects of a namespace are written again, and how many comparisons may find a loss.
const REWRITES_MAX: usize = 3;
const ROUNDS_MAX: usize = 50;

fn failure(error: Error) -> Failure {
    ctl::failure(EXIT_ERROR, &error)
}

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
            found.0.iter().any(|it| it.namespace().is_some() && it.state != State::Live);
        if !waits
            || !is_terminating
            || std::mem::replace(&mut known, found.0.len()) >= found.0.len()
        {
            break;
        }
        std::thread::sleep(ROUND / 2);
        found = compare(arguments, context, earlier, None)?;
    }
    Ok(found)
}

/// Freezes the namespace that `change` brings back, if it is terminating. Returns whether it is frozen now.
fn freeze(context: &mut Context, change: &Change) -> Result<bool, Error> {
    let earlier = change
        .earlier
        .as_ref()
        .filter(|(value, _)| change.namespace().is_some() && State::of(value) == State::Live);
    let Some((frozen, lease)) =
        earlier.and_then(|(value, lease)| Some((kubernetes::frozen(value)?, *lease)))
    else {
        return Ok(false);
    };
    // The controller updates the status after each pass.
    for _ in 0..REWRITES_MAX {
        let Some(current) = get(context, &change.key)? else { break };
        // An earlier run may have been interrupted.
        if current.value == frozen {
            return Ok(true);
        }
        if change.state != State::Terminating || State::of(&current.value) != State::Terminating {
            break;
        }
        let mut freezing = change.clone();
        (freezing.seen, freezing.earlier) = (current.mod_revision, Some((frozen.clone(), lease)));
        if write_one(context, &freezing, false)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether all `changes` were made, and have lasted.
pub fn apply(
    arguments: &Arguments,
    context: &mut Context,
    earlier: Earlier,
    mut changes: Vec<Change>,
) -> Result<bool, Failure> {
    let (mut revived, mut frozen, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    for change in changes.iter().filter(|it| it.earlier.is_some()) {
        let Some(name) = change.namespace().map(str::to_owned) else { continue };
        let is_frozen = freeze(context, change).map_err(failure)?;
        revived.extend((is_frozen || change.state != State::Live).then(|| name.clone()));
        frozen.extend(is_frozen.then(|| name.clone()));
        gone.extend((change.seen == 0).then_some(name));
    }
    changes.retain(|it| !is_among(it, &frozen));
    undo::stage_by_owners(&mut changes, &[&frozen[..], &gone].concat());
    let refused = match changes.is_empty() && !frozen.is_empty() {
        true => Vec::new(),
        false => write(context, &changes, arguments.put_large_values).map_err(failure)?,
    };
    // A namespace that exists may have been terminating until an interrupted run.
    let was_terminating = !revived.is_empty() || (arguments.namespace.is_some() && gone.is_empty());
    let namespaces = Vec::from_iter(revived.into_iter().chain(arguments.namespace.clone()));
    if namespaces.is_empty() || !arguments.yes {
        return Ok(refused.is_empty());
    }
    eprintln!("waiting to see whether Kubernetes deletes objects again");
    Watch { arguments, earlier, namespaces, frozen, was_terminating, refused }.run(context)
}

/// Whether `change` is that of one of the `namespaces` themselves.
fn is_among(change: &Change, namespaces: &[String]) -> bool {
    change.namespace().is_some_and(|name| namespaces.iter().any(|it| it == name))
}

/// Compares the namespaces again and again, and writes what has disappeared.
struct Watch<'a> {
    arguments: &'a Arguments,
    earlier: Earlier,
    namespaces: Vec<String>,
    /// Those that are still to be opened.
    frozen: Vec<String>,
    was_terminating: bool,
    refused: Vec<Change>,
}

impl Watch<'_> {
    fn run(mut self, context: &mut Context) -> Result<bool, Failure> {
        let quiet =
            Duration::from_millis(if self.was_terminating { self.arguments.wait } else { 0 });
        let (mut rewrites, mut known, mut rounds, mut quiet_since) = (0, 0, 0, Instant::now());
        loop {
            std::thread::sleep(ROUND);
            let (lost, others): (Vec<_>, Vec<_>) =
                self.compare(context)?.into_iter().partition(|it| self.is_lost(it));
            let (frozen, lost): (Vec<_>, Vec<_>) =
                lost.into_iter().partition(|it| is_among(it, &self.frozen));
            let again = review(self.arguments, context, &self.earlier, lost)?;
            if again.changes.is_empty() {
                if !self.open(context, &frozen)? && quiet_since.elapsed() >= quiet {
                    return Ok(self.report(&others));
                }
                continue;
            }
            rounds += 1;
            let is_deleting =
                std::mem::replace(&mut known, again.changes.len()) < again.changes.len();
            if is_deleting && rounds < ROUNDS_MAX {
                continue;
            }
            out::print(&again.text);
            if rewrites == REWRITES_MAX || rounds >= ROUNDS_MAX {
                self.open(context, &frozen)?;
                out::error(
                    "Error: some objects do not stay; find the controller that deletes them, or their missing owner",
                );
                return Ok(false);
            }
            let mut changes = again.changes;
            undo::stage_by_owners(&mut changes, &self.frozen);
            write(context, &changes, self.arguments.put_large_values).map_err(failure)?;
            self.refused.retain(|it| changes.iter().all(|written| written.key != it.key));
            (rewrites, known, quiet_since) = (rewrites + 1, 0, Instant::now());
        }
    }

    fn compare(&mut self, context: &mut Context) -> Result<Vec<Change>, Failure> {
        let mut compared = compare(self.arguments, context, &self.earlier, None);
        // The API server compacts every five minutes. The archive still has the earlier revision.
        if compared.is_err() {
            if let Earlier::History(revision) = self.earlier {
                self.earlier =
                    compare::earlier(self.arguments, context, Target::Revision(revision))?;
            }
            compared = compare(self.arguments, context, &self.earlier, None);
        }
        compared.map(|(changes, _)| changes)
    }

    /// Writes the `frozen` namespaces. Returns whether there were any.
    fn open(&mut self, context: &mut Context, frozen: &[Change]) -> Result<bool, Failure> {
        self.frozen.clear();
        if !frozen.is_empty() {
            // If the controller changes one at this instant, the next comparison shows that.
            write(context, frozen, false).map_err(failure)?;
        }
        Ok(!frozen.is_empty())
    }

    fn is_watched(&self, change: &Change) -> bool {
        self.namespaces.iter().any(|name| change.is_lost_with(name))
    }

    fn is_refused(&self, change: &Change) -> bool {
        self.refused.iter().any(|it| it.key == change.key)
    }

    /// The controller also changes the namespace and replaces its account. Any other write is that of a user.
    fn is_lost(&self, it: &Change) -> bool {
        let may_be_reset = it.state == State::Live || it.namespace().is_some();
        self.is_watched(it)
            && (it.seen == 0
                || it.state == State::Terminating
                || (self.was_terminating && !self.is_refused(it) && may_be_reset))
    }

    /// Names those of the remaining differences that leave a doubt. Returns whether the undo is complete.
    fn report(&self, differences: &[Change]) -> bool {
        let mut is_complete = self.refused.iter().all(|it| self.is_watched(it));
        for it in differences {
            let why = if self.namespaces.iter().any(|name| it.is_created_again(name)) {
                "it was created again"
            } else if self.is_watched(it) && self.was_terminating && it.state == State::Encrypted {
                "it is encrypted and has changed, so it may be terminating"
            } else {
                is_complete &= !(self.is_watched(it) && self.is_refused(it));
                continue;
            };
            out::print(format!("left alone {}: {why}\n", quote(&it.key)));
            is_complete = false;
        }
        is_complete
    }
}
