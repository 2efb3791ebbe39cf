//! Finds the prefix of an API server by its default namespace. The user may not be allowed to find out.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::compare::Earlier;
use super::write::{failure, get};
use crate::archive::kubernetes::split_root;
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

    /// Leaves out the objects of API servers whose prefixes lie below the root that `changes` have.
    pub fn without_nested(
        &mut self,
        context: &mut Context,
        changes: Vec<Change>,
    ) -> Result<Vec<Change>, Failure> {
        let mut own = Vec::new();
        for it in changes {
            if !it.is_object() || self.of(context, &it)? <= it.root {
                own.push(it);
            }
        }
        Ok(own)
    }

    fn of(&mut self, context: &mut Context, change: &Change) -> Result<Option<usize>, Failure> {
        // A resource and a name follow the root.
        let end = memchr::memrchr_iter(b'/', &change.key).nth(1);
        end.map_or(Ok(None), |end| self.find(context, &change.key[..end]))
    }

    fn is_root(&self, context: &mut Context, folder: &[u8]) -> Result<bool, Failure> {
        let mut has = |folder: &[u8], name: &str| self.has_namespace(context, folder, name);
        // An object called `default` in a namespace called `namespaces` has such a key too.
        let parent = memchr::memrchr_iter(b'/', folder).nth(1).map(|at| &folder[..=at]);
        Ok(has(folder, "default")?
            && (has(folder, "kube-system")?
                || !parent.map_or(Ok(false), |it| has(it, "namespaces"))?))
    }

    /// Whether the namespace exists, or existed at the earlier moment.
    fn has_namespace(
        &self,
        context: &mut Context,
        root: &[u8],
        name: &str,
    ) -> Result<bool, Failure> {
        let key = Bytes::from([root, b"namespaces/", name.as_bytes()].concat());
        let found = match get(context, &key) {
            Ok(None) => self.earlier.get(context, key)?,
            Err(error) if error.is_permission_denied() => None,
            current => current.map_err(failure)?,
        };
        Ok(found.is_some_and(|kv| !is_custom(&kv.value)))
    }
}

/// A group may have a custom resource with the plural `namespaces`.
fn is_custom(value: &[u8]) -> bool {
    let object: serde_json::Value = serde_json::from_slice(value).unwrap_or_default();
    object["apiVersion"].as_str().is_some_and(|it| it.contains('/'))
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
