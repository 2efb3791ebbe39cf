//! Finds the prefix of an API server by its default namespace. The user may not be allowed to find out.

use std::collections::BTreeMap;

use super::write::get;
use crate::archive::kubernetes::split_root;
use crate::archive::undo::Change;
use crate::ctl::failure::Failure;
use crate::shell::commands::ctl::Context;

/// For each folder that was looked up, whether it is the prefix of an API server.
#[derive(Default)]
pub struct Roots(BTreeMap<Vec<u8>, bool>);

impl Roots {
    /// The length of the API server's prefix, if `prefix` is that or lies below it.
    pub fn find(&mut self, context: &mut Context, prefix: &[u8]) -> Option<usize> {
        let path = [prefix, b"/"].concat();
        memchr::memrchr_iter(b'/', &path).map(|at| at + 1).find(|len| {
            let folder = &path[..*len];
            *self.0.entry(folder.to_vec()).or_insert_with(|| is_root(context, folder))
        })
    }

    /// Corrects the root of each object. `--prefix` may lie above it, or above those of several API servers.
    pub fn correct(&mut self, context: &mut Context, changes: &mut [Change]) {
        for it in changes.iter_mut().filter(|it| it.is_object()) {
            // A resource and a name follow the root.
            let Some(end) = memchr::memrchr_iter(b'/', &it.key).nth(1) else { continue };
            let guess = split_root(&it.key, it.root).map(|(root, _)| root.len());
            it.root =
                self.find(context, &it.key[..end]).filter(|len| Some(*len) != guess).or(it.root);
        }
    }
}

fn is_root(context: &mut Context, folder: &[u8]) -> bool {
    let mut has = |folder: &[u8], namespace: &str| {
        get(context, &[folder, b"namespaces/", namespace.as_bytes()].concat().into())
            .is_ok_and(|it| it.is_some_and(|kv| !is_custom(&kv.value)))
    };
    // An object called `default` in a namespace called `namespaces` has such a key too.
    let parent = memchr::memrchr_iter(b'/', folder).nth(1).map(|at| &folder[..=at]);
    has(folder, "default")
        && (has(folder, "kube-system") || parent.is_none_or(|it| !has(it, "namespaces")))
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
