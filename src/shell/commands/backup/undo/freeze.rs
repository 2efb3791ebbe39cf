//! Keeps a namespace of Kubernetes closed while its objects come back.
//!
//! The namespace controller deletes in passes, and finishes one that it has begun. Meanwhile other controllers would replace
//! what it deletes. So the namespace is first frozen: no new pass begins, and no object can be created. It is
//! opened once its objects have stayed.

use bytes::Bytes;

use super::write::{get, write_one};
use crate::archive::kubernetes::{self, State};
use crate::archive::undo::Change;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::Context;

const ATTEMPTS_MAX: usize = 3;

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
                    && (!change.only_stops_deletion()
                        || kubernetes::keeps_protection(value, &kv.value))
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

/// Freezes the namespace that `change` brings back, if it is gone or closed. Returns whether it is frozen now.
pub fn freeze(context: &mut Context, change: &Change) -> Result<bool, Error> {
    let frozen =
        change.revives_namespace().then(|| kubernetes::frozen(change.earlier_value())).flatten();
    let Some(frozen) = frozen else { return Ok(false) };
    replace_closed(context, change, &frozen)
}
