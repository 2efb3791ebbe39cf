//! Looks whether the objects of Kubernetes have stayed. Their own controllers may delete them, so they are not written again.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Arguments;
use super::compare::{Earlier, compare_again};
use super::watch::ROUND;
use super::write::{get, write_one};
use crate::archive::undo::Change;
use crate::ctl::quote::quote;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::Context;
use crate::shell::commands::out;

/// The garbage collector deletes about 20 objects a second, so this suffices for 24,000.
const ROUNDS_MAX: usize = 200;

/// Looks again until no further one of the `written` objects has gone. Returns whether all have stayed.
pub fn have_stayed(
    context: &mut Context,
    mut written: Vec<Change>,
    puts_large: bool,
) -> Result<bool, Error> {
    for round in 0..ROUNDS_MAX {
        let (count, mut staying) = (written.len(), Vec::new());
        for change in written {
            let current = get(context, &change.key)?.map(|kv| kv.value);
            let Some(why) = change.why_lost(current.as_deref()) else {
                staying.push(change);
                continue;
            };
            out::print(format!("{} has not stayed: {why}\n", quote(&change.key)));
            // No check could see whether the earlier value names a missing owner.
            if let Some(before) = change.taken_back().filter(|_| current.is_none())
                && write_one(context, &before, puts_large)?.is_none()
            {
                out::print(format!(
                    "{} has its value from before this undo again\n",
                    quote(&change.key)
                ));
            }
        }
        if staying.len() == count || staying.is_empty() {
            return Ok(round == 0 && staying.len() == count);
        }
        written = staying;
        std::thread::sleep(ROUND);
    }
    out::error("Error: objects keep disappearing, and others may follow");
    Ok(false)
}

/// Names the objects that were deleted since the keys in `shown` were found, as by a deletion that is still under way. Returns
/// whether it has found none.
pub fn have_others_stayed(
    arguments: &Arguments,
    context: &mut Context,
    earlier: &mut Earlier,
    shown: &BTreeSet<Bytes>,
) -> bool {
    let mut lost = match compare_again(arguments, context, earlier) {
        Ok(changes) => changes,
        Err(failure) => {
            eprintln!(
                "warning: cannot look whether other objects were deleted meanwhile: {}",
                failure.text
            );
            return true;
        }
    };
    lost.retain(|it| {
        it.restores_lasting_object()
            && (it.seen == 0 || it.state.is_closed())
            && !shown.contains(&it.key)
    });
    for it in &lost {
        out::print(format!(
            "{} was deleted during this undo; run it again, without --shown-at\n",
            quote(&it.key)
        ));
    }
    lost.is_empty()
}
