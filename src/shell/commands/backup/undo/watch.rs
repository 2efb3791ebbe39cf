//! Looks whether a namespace has lasted, and writes again what Kubernetes has deleted with it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Arguments;
use super::compare::{Earlier, compare_again};
use super::freeze::{freeze, replace_closed};
use super::review::review;
use super::write::{failure, write};
use crate::archive::kubernetes::State;
use crate::archive::owners::{self, Refusals};
use crate::archive::undo::{Change, names};
use crate::archive::volumes;
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::shell::commands::ctl::Context;
use crate::shell::commands::out;

/// The time between two comparisons of a namespace. Its controller waits 5 s before it begins.
pub const ROUND: Duration = Duration::from_secs(6);
/// How often the objects of a namespace are written again, and how many comparisons may find a loss.
const REWRITES_MAX: usize = 3;
pub const ROUNDS_MAX: usize = 50;

/// Compares the namespaces again and again, and writes what has disappeared.
pub struct Watch<'a> {
    pub arguments: &'a Arguments,
    pub earlier: &'a mut Earlier,
    pub namespaces: Vec<String>,
    /// Those that are still to be opened.
    pub frozen: Vec<Change>,
    /// The objects outside of all namespaces that the undo has created, and that a namespace may own.
    pub created: BTreeSet<Bytes>,
    pub was_terminating: bool,
    /// Whether a volume is in danger, so that only deletions are stopped.
    pub waits: bool,
    pub refused: Vec<Change>,
}

impl Watch<'_> {
    pub fn run(&mut self, context: &mut Context) -> Result<bool, Failure> {
        let quiet =
            Duration::from_millis(if self.was_terminating { self.arguments.wait } else { 0 });
        let (mut rewrites, mut known, mut rounds, mut quiet_since) = (0, 0, 0, Instant::now());
        loop {
            std::thread::sleep(ROUND);
            // The garbage collector may have deleted one again.
            self.frozen.iter().try_for_each(|it| freeze(context, it).map(drop))?;
            let (lost, others): (Vec<_>, Vec<_>) =
                compare_again(self.arguments, context, self.earlier)?
                    .into_iter()
                    .partition(|it| self.is_lost(it));
            let mut again = review(self.arguments, context, self.earlier, lost)?;
            again.changes.retain(|it| self.frozen.iter().all(|frozen| frozen.key != it.key));
            if again.waits && !self.waits {
                out::print(&again.text);
                self.waits = true;
            }
            if again.changes.is_empty() && self.waits {
                if quiet_since.elapsed() >= quiet {
                    return Ok(false);
                }
                continue;
            }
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
            write(context, &changes, self.arguments.put_large_values, &mut Refusals::default())
                .map_err(failure)?;
            self.refused.retain(|it| changes.iter().all(|written| written.key != it.key));
            (rewrites, known, quiet_since) = (rewrites + 1, 0, Instant::now());
        }
    }

    /// Opens the frozen namespaces. If that is refused for one, the next comparison shows it.
    pub fn open(&mut self, context: &mut Context) -> Result<(), Failure> {
        while let Some(change) = self.frozen.pop() {
            // Controllers must not replace the objects that wait.
            if self.waits {
                if freeze(context, &change)? {
                    eprintln!(
                        "warning: {} stays frozen until you run this undo again, without --shown-at",
                        quote(&change.key)
                    );
                }
                continue;
            }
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
            && !(self.waits && volumes::must_wait(it))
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
