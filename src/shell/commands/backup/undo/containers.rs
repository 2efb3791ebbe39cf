//! Looks up the namespaces and the definitions of the objects that an undo writes. Kubernetes deletes all objects of one that
//! is terminating.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::compare::Earlier;
use super::write::{failure, get};
use crate::archive::kubernetes::State;
use crate::archive::undo::Change;
use crate::ctl::failure::Failure;
use crate::shell::commands::ctl::Context;

/// The keys of the containers, by their state after the undo.
#[derive(Default)]
pub struct Containers {
    pub terminating: BTreeSet<Bytes>,
    /// Those that existed at the earlier moment.
    pub missing: BTreeSet<Bytes>,
    /// Those that the undo is going to change.
    changed: BTreeSet<Bytes>,
}

impl Containers {
    /// Assumes that all `changes` are made. They are in key order.
    pub fn after(
        context: &mut Context,
        earlier: &Earlier,
        changes: &[Change],
    ) -> Result<Containers, Failure> {
        let mut found = Containers::default();
        for key in BTreeSet::from_iter(changes.iter().flat_map(Change::containers).flatten()) {
            let state = match changes.binary_search_by_key(&&key, |it| &it.key) {
                Ok(at) => {
                    found.changed.insert(key.clone());
                    changes[at].earlier_state()
                }
                Err(_) => match get(context, &key) {
                    // An encrypted container that has changed may be terminating.
                    Ok(Some(kv)) if State::of(&kv.value) == State::Encrypted => {
                        (earlier.value(context, key.clone())? != Some(kv.value))
                            .then_some(State::Terminating)
                    }
                    Ok(Some(kv)) => Some(State::of(&kv.value)),
                    Ok(None) => {
                        found
                            .missing
                            .extend(earlier.value(context, key.clone())?.map(|_| key.clone()));
                        None
                    }
                    Err(error) if error.is_permission_denied() => None,
                    Err(error) => return Err(failure(error)),
                },
            };
            found.terminating.extend(state.is_some_and(State::is_closed).then_some(key));
        }
        Ok(found)
    }

    /// Notes that `change` is not made. Returns whether that leaves another container terminating.
    pub fn skip(&mut self, change: &Change) -> bool {
        self.changed.remove(&change.key)
            && change.state != State::Live
            && self.terminating.insert(change.key.clone())
    }
}
