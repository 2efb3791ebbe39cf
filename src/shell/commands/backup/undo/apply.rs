//! Makes the changes, and sees to it that they last if they bring back a namespace of Kubernetes, or objects with owners.
//!
//! The namespace controller deletes in passes, and finishes one that it has begun. Meanwhile other controllers would replace
//! what it deletes. So the namespace is first frozen: no new pass begins, and no object can be created. It is
//! opened once its objects have stayed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Arguments;
use super::compare::{self, Earlier, compare};
use super::review::review;
use super::write::{STAGE_PAUSE, get, write, write_one};
use crate::archive::kubernetes::{self, State};
use crate::archive::undo::Change;
use crate::archive::{Target, owners};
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
/// Deleting and creating these pods would end that wait, but would also release their volumes.
const REPLICAS: &str = "Controllers that have tried to replace terminating pods still wait for the new ones, and replace no \
                        other pod meanwhile. Restart kube-controller-manager after this undo.";
const OPEN: &str = r#"--subresource=status --type=merge -p '{"status":{"phase":"Active"}}'"#;

fn failure(error: Error) -> Failure {
    ctl::failure(EXIT_ERROR, &error)
}

/// Like [`compare`], but waits while the namespace controller is deleting, so that the changes that are shown are complete.
pub fn compare_settled(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &Earlier,
) -> Result<(Vec<Change>, i64), Failure> {
    let mut found = compare(arguments, context, earlier, arguments.shown_at, &BTreeSet::new())?;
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
        found = compare(arguments, context, earlier, None, &BTreeSet::new())?;
    }
    Ok(found)
}

/// Gives the namespace of `change` the `value`, if it is closed. It may also be gone. Returns whether it has that value now.
fn replace_closed(context: &mut Context, change: &Change, value: &Bytes) -> Result<bool, Error> {
    // The controller updates the status after each pass.
    for _ in 0..REWRITES_MAX {
        let current = get(context, &change.key)?;
        let is_replaced = match &current {
            Some(kv) if kv.value == value => return Ok(true),
            Some(kv) => State::of(&kv.value).is_closed() && change.is_same_object(&kv.value),
            None => true,
        };
        let mut next = change.clone();
        next.seen = current.map_or(0, |kv| kv.mod_revision);
        next.earlier.iter_mut().for_each(|earlier| earlier.0 = value.clone());
        if !is_replaced || write_one(context, &next, false)?.is_none() {
            return Ok(is_replaced);
        }
    }
    Ok(false)
}

/// Freezes the namespace that `change` brings back, if it is gone or closed. Returns whether it is frozen now.
fn freeze(context: &mut Context, change: &Change) -> Result<bool, Error> {
    let is_revived = (change.seen == 0 || change.state.is_closed())
        && change.earlier_state() == Some(State::Live);
    let frozen = change
        .earlier
        .as_ref()
        .filter(|_| is_revived && change.namespace().is_some())
        .and_then(|(value, _)| kubernetes::frozen(value));
    let Some(frozen) = frozen else { return Ok(false) };
    replace_closed(context, change, &frozen)
}

/// Returns whether all `changes` were made, and have lasted.
pub fn apply(
    arguments: &Arguments,
    context: &mut Context,
    earlier: Earlier,
    mut changes: Vec<Change>,
) -> Result<bool, Failure> {
    let revived = || changes.iter().filter(|it| it.namespace().is_some() && it.earlier.is_some());
    let namespaces = names(revived().filter(|it| it.state != State::Live));
    // A namespace that exists may have been terminating until an interrupted run.
    let was_terminating = !namespaces.is_empty()
        || (arguments.namespace.is_some() && revived().all(|it| it.seen != 0));
    let (mut frozen, mut rest, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    let owned: BTreeSet<Bytes> = changes
        .iter()
        .filter(|it| it.has_owners() && it.earlier_state() == Some(State::Live))
        .map(|it| it.key.clone())
        .collect();
    let mut owners = owners::take_owners_of_namespaces(&mut changes);
    if !owners.is_empty() {
        owners::stage_by_owners(&mut owners, &[]);
        refused = write(context, &owners, arguments.put_large_values).map_err(failure)?;
        std::thread::sleep(STAGE_PAUSE);
    }
    for change in changes {
        if freeze(context, &change).map_err(failure)? { &mut frozen } else { &mut rest }
            .push(change);
    }
    for name in names(&frozen) {
        eprintln!(
            "The namespace {name} takes no new objects until this undo ends. To open it by hand, run: kubectl patch namespace {name} {OPEN}"
        );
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
    if rest.iter().any(Change::is_terminating_replica) {
        eprintln!("{REPLICAS}");
    }
    owners::stage_by_owners(&mut rest, &names(&frozen));
    if !rest.is_empty() || frozen.is_empty() {
        refused.extend(write(context, &rest, arguments.put_large_values).map_err(failure)?);
    }
    let namespaces =
        [namespaces, names(&frozen), Vec::from_iter(arguments.namespace.clone())].concat();
    if (namespaces.is_empty() && owned.is_empty()) || !arguments.yes {
        return Ok(refused.is_empty());
    }
    eprintln!("waiting to see whether Kubernetes deletes objects again");
    let mut watch =
        Watch { arguments, earlier, namespaces, frozen, created, owned, was_terminating, refused };
    let has_lasted = watch.run(context);
    // All objects have been written, so a failure must not leave their namespace closed.
    let opened = watch.open(context);
    has_lasted.and_then(|has_lasted| opened.map(|()| has_lasted))
}

/// The names of the namespaces among `changes`.
fn names<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Vec<String> {
    changes.into_iter().filter_map(Change::namespace).map(str::to_owned).collect()
}

/// Compares the namespaces again and again, and writes what has disappeared.
struct Watch<'a> {
    arguments: &'a Arguments,
    earlier: Earlier,
    namespaces: Vec<String>,
    /// Those that are still to be opened.
    frozen: Vec<Change>,
    /// The objects outside of all namespaces that the undo has created, and that a namespace may own.
    created: BTreeSet<Bytes>,
    /// All written objects that have owners. Their own controllers may delete them, so they are only named if they go.
    owned: BTreeSet<Bytes>,
    was_terminating: bool,
    refused: Vec<Change>,
}

impl Watch<'_> {
    fn run(&mut self, context: &mut Context) -> Result<bool, Failure> {
        let quiet =
            Duration::from_millis(if self.was_terminating { self.arguments.wait } else { 0 });
        let (mut rewrites, mut known, mut rounds, mut quiet_since) = (0, 0, 0, Instant::now());
        loop {
            std::thread::sleep(ROUND);
            // The garbage collector may have deleted one again.
            self.frozen.iter().try_for_each(|it| freeze(context, it).map(drop)).map_err(failure)?;
            let (lost, others): (Vec<_>, Vec<_>) =
                self.compare(context)?.into_iter().partition(|it| self.is_lost(it));
            let mut again = review(self.arguments, context, &self.earlier, lost)?;
            again.changes.retain(|it| self.frozen.iter().all(|frozen| frozen.key != it.key));
            if again.changes.is_empty() {
                if self.frozen.is_empty() && quiet_since.elapsed() >= quiet {
                    if again.is_incomplete {
                        out::print(&again.text);
                    }
                    return Ok(self.report(&others) && !again.is_incomplete);
                }
                self.open(context)?;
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
                out::error(
                    "Error: some objects do not stay; find the controller that deletes them, or their missing owner",
                );
                return Ok(false);
            }
            let mut changes = again.changes;
            owners::stage_by_owners(&mut changes, &names(&self.frozen));
            write(context, &changes, self.arguments.put_large_values).map_err(failure)?;
            self.refused.retain(|it| changes.iter().all(|written| written.key != it.key));
            (rewrites, known, quiet_since) = (rewrites + 1, 0, Instant::now());
        }
    }

    fn compare(&mut self, context: &mut Context) -> Result<Vec<Change>, Failure> {
        let mut compared = compare(self.arguments, context, &self.earlier, None, &self.owned);
        // The API server compacts every five minutes. The archive still has the earlier revision.
        if compared.is_err() {
            if let Earlier::History(revision) = self.earlier {
                self.earlier =
                    compare::earlier(self.arguments, context, Target::Revision(revision))?;
            }
            compared = compare(self.arguments, context, &self.earlier, None, &self.owned);
        }
        compared.map(|(changes, _)| changes)
    }

    /// Opens the frozen namespaces. If that is refused for one, the next comparison shows it.
    fn open(&mut self, context: &mut Context) -> Result<(), Failure> {
        while let Some(change) = self.frozen.pop() {
            let (value, _) = change.earlier.clone().unwrap_or_default();
            if replace_closed(context, &change, &value).map_err(failure)? {
                out::print(format!("opened {}\n", quote(&change.key)));
            }
        }
        Ok(())
    }

    fn is_watched(&self, change: &Change) -> bool {
        self.namespaces.iter().any(|name| change.is_lost_with(name))
            || (change.seen == 0 && self.created.contains(&change.key))
    }

    fn is_refused(&self, change: &Change) -> bool {
        self.refused.iter().any(|it| it.key == change.key)
    }

    /// The controller also changes the namespace and replaces its account. Any other write is that of a user.
    fn is_lost(&self, it: &Change) -> bool {
        let may_be_reset = it.state == State::Live || it.namespace().is_some();
        self.is_watched(it)
            && (it.seen == 0
                || it.state.is_closed()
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
            } else if self.owned.contains(&it.key) && it.is_deleted() && !self.is_refused(it) {
                "Kubernetes has deleted it again"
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
