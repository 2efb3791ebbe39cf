//! Finds the prefix of an API server by its default namespace. The user may not be allowed to find out.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::compare::Earlier;
use super::write::{failure, get};
use crate::archive::kubernetes::{State, is_namespace, is_object, split_root};
use crate::archive::undo::Change;
use crate::ctl::failure::Failure;
use crate::shell::commands::ctl::Context;

pub struct Roots<'a> {
    earlier: &'a Earlier,
    /// For each folder that was looked up, whether it is the prefix of an API server.
    known: BTreeMap<Vec<u8>, bool>,
}

impl Roots<'_> {
    pub fn new(earlier: &Earlier) -> Roots<'_> {
        Roots { earlier, known: BTreeMap::new() }
    }

    /// The length of the API server's prefix, if `prefix` is that or lies below it.
    pub fn find(&mut self, context: &mut Context, prefix: &[u8]) -> Result<Option<usize>, Failure> {
        let path = [prefix, b"/"].concat();
        for folder in memchr::memrchr_iter(b'/', &path).map(|at| &path[..=at]) {
            if !self.known.contains_key(folder) {
                self.known.insert(folder.to_vec(), self.is_root(context, folder)?);
            }
            if self.known[folder] {
                return Ok(Some(folder.len()));
            }
        }
        Ok(None)
    }

    /// Corrects the root of each object. `--prefix` may lie above it, or above those of several API servers.
    pub fn correct(
        &mut self,
        context: &mut Context,
        changes: &mut [Change],
    ) -> Result<(), Failure> {
        for it in changes.iter_mut().filter(|it| it.is_object()) {
            let guess = split_root(&it.key, it.root).map(|(root, _)| root.len());
            it.root = self.of(context, it)?.filter(|len| Some(*len) != guess).or(it.root);
        }
        Ok(())
    }

    /// Removes the objects of API servers whose prefixes lie below the root that `changes` have. Returns those prefixes.
    pub fn remove_nested(
        &mut self,
        context: &mut Context,
        changes: &mut Vec<Change>,
    ) -> Result<BTreeSet<Bytes>, Failure> {
        let mut nested = BTreeSet::new();
        for it in std::mem::take(changes) {
            let root = if it.is_object() { self.of(context, &it)? } else { None };
            match root.filter(|_| root > it.root) {
                Some(len) => _ = nested.insert(it.key.slice(..len)),
                None => changes.push(it),
            }
        }
        Ok(nested)
    }

    fn of(&mut self, context: &mut Context, change: &Change) -> Result<Option<usize>, Failure> {
        // A resource and a name follow the root.
        let end = memchr::memrchr_iter(b'/', &change.key).nth(1);
        end.map_or(Ok(None), |end| self.find(context, &change.key[..end]))
    }

    fn is_root(&self, context: &mut Context, folder: &[u8]) -> Result<bool, Failure> {
        // Other objects can have the key of a namespace too, and encryption hides their kind.
        for name in ["default", "kube-system"] {
            let key = [folder, b"namespaces/", name.as_bytes()].concat().into();
            let value = self.value(context, key)?.unwrap_or_default();
            if State::of(&value) != State::Encrypted {
                return Ok(is_namespace(&value));
            }
        }
        Ok(true)
    }

    /// The current value of `key` if it is an object, or else the earlier one.
    fn value(&self, context: &mut Context, key: Bytes) -> Result<Option<Bytes>, Failure> {
        match get(context, &key) {
            Ok(Some(kv)) if is_object(&kv.value) => Ok(Some(kv.value)),
            Ok(_) => self.earlier.value(context, key),
            Err(error) if error.is_permission_denied() => Ok(None),
            Err(error) => Err(failure(error)),
        }
    }
}

/// Fails unless one root fits all `changes` that concern owners. Their checks parse all keys with it.
pub fn expect_one(changes: &[&Change]) -> Result<(), Failure> {
    let objects = || changes.iter().filter(|it| it.is_object());
    let root = objects().find_map(|it| it.root);
    let mut checked =
        objects().filter(|it| it.removes_object() || it.hides_uid() || it.may_have_owners());
    if checked.all(|it| split_root(&it.key, it.root) == split_root(&it.key, root)) {
        return Ok(());
    }
    Err(Failure::error("these objects belong to several API servers")
        .with_hint("undo each by itself, with prefixes that match only its keys"))
}
