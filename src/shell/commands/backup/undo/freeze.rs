//! Keeps a namespace of Kubernetes closed while its objects come back.
//!
//! The namespace controller deletes in passes, and finishes one that it has begun. Meanwhile other controllers would replace
//! what it deletes. So the namespace is first frozen: no new pass begins, and no object can be created. It is
//! opened once its objects have stayed.

use bytes::Bytes;

use super::write::{failure, get, write_one};
use crate::archive::kubernetes::{self, State};
use crate::archive::undo::Change;
use crate::ctl::failure::Failure;
use crate::ctl::quote::quote;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::Context;

const ATTEMPTS_MAX: usize = 3;
pub const RUN_AGAIN: &str =
    "some changes may be applied; run this undo again now, without --shown-at";

/// Gives the namespace of `change` the `value`, if it is closed. It may also be gone. Returns whether it has that value now.
pub fn replace_closed(
    context: &mut Context,
    change: &Change,
    value: &Bytes,
) -> Result<bool, Error> {
    // The controller updates the status after each pass.
    for _ in 0..ATTEMPTS_MAX {
        let current = get(context, &change.key)?;
        let is_replaced = match &current {
            Some(kv) if kv.value == value => return Ok(true),
            Some(kv) => {
                State::of(&kv.value).is_closed()
                    && change.is_same_object(&kv.value)
                    && change.knows_metadata(&kv.value)
            }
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

/// Freezes the namespace that `change` brings back, if it is gone or closed. Returns whether it is frozen now. Fails if it
/// stays terminating, because Kubernetes would delete all that is written into it.
pub fn freeze(context: &mut Context, change: &Change) -> Result<bool, Failure> {
    let frozen =
        change.revives_namespace().then(|| kubernetes::frozen(change.earlier_value())).flatten();
    let Some(frozen) = frozen else { return Ok(false) };
    if replace_closed(context, change, &frozen).map_err(failure)? {
        return Ok(true);
    }
    match get(context, &change.key).map_err(failure)?.map(|kv| State::of(&kv.value)) {
        Some(State::Terminating) => {
            let why = format!(
                "{} is terminating, and has changed since it was shown or cannot be written",
                quote(&change.key)
            );
            Err(Failure::error(why).with_hint(RUN_AGAIN))
        }
        state => Ok(state == Some(State::Frozen)),
    }
}
