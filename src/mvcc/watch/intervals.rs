//! Finds the watched ranges that contain a key, among those that are neither single keys nor prefixes.
//!
//! This is a treap, ordered by the ranges' starts. Each node knows the range of its subtree that ends last, so a search
//! skips the subtrees that end before its key. The priorities are random, so that no client can make the tree deep. No
//! result depends on them.

use std::hash::{BuildHasher, RandomState};

use super::groups::GroupId;

/// Gives the start of a range, and its end if it has one.
pub trait Ranges<'k>: Fn(GroupId) -> (&'k [u8], Option<&'k [u8]>) {}
impl<'k, F: Fn(GroupId) -> (&'k [u8], Option<&'k [u8]>)> Ranges<'k> for F {}

type Tree = Option<Box<Node>>;

struct Node {
    id: GroupId,
    /// The range in this subtree that ends last.
    last: GroupId,
    priority: u64,
    left: Tree,
    right: Tree,
}

#[derive(Default)]
pub struct Intervals {
    root: Tree,
    priorities: RandomState,
}

impl Intervals {
    pub fn insert<'k>(&mut self, id: GroupId, ranges: &impl Ranges<'k>) {
        let (before, after) = split(self.root.take(), id, ranges);
        let priority = self.priorities.hash_one(id);
        let node = Box::new(Node { id, last: id, priority, left: None, right: None });
        self.root = join(join(before, Some(node), ranges), after, ranges);
    }

    pub fn remove<'k>(&mut self, id: GroupId, ranges: &impl Ranges<'k>) {
        let (before, after) = split(self.root.take(), id, ranges);
        self.root = join(before, after, ranges);
    }

    /// Appends the ranges that contain `key` to `found`.
    #[inline]
    pub fn find<'k>(&self, key: &[u8], ranges: &impl Ranges<'k>, found: &mut Vec<GroupId>) {
        find(&self.root, key, ranges, found);
    }
}

fn find<'k>(tree: &Tree, key: &[u8], ranges: &impl Ranges<'k>, found: &mut Vec<GroupId>) {
    let reaches = |id| ranges(id).1.is_none_or(|end| key < end);
    let Some(node) = tree.as_ref().filter(|it| reaches(it.last)) else { return };
    find(&node.left, key, ranges, found);
    if ranges(node.id).0 <= key {
        found.extend(reaches(node.id).then_some(node.id));
        find(&node.right, key, ranges, found);
    }
}

/// Returns the nodes before `id` and those after it. Its own node is dropped.
fn split<'k>(tree: Tree, id: GroupId, ranges: &impl Ranges<'k>) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.id == id {
        (node.left, node.right)
    } else if (ranges(node.id).0, node.id) < (ranges(id).0, id) {
        let after;
        (node.right, after) = split(node.right.take(), id, ranges);
        (updated(node, ranges), after)
    } else {
        let before;
        (before, node.left) = split(node.left.take(), id, ranges);
        (before, updated(node, ranges))
    }
}

fn join<'k>(before: Tree, after: Tree, ranges: &impl Ranges<'k>) -> Tree {
    match (before, after) {
        (Some(mut before), Some(after)) if before.priority > after.priority => {
            before.right = join(before.right.take(), Some(after), ranges);
            updated(before, ranges)
        }
        (before @ Some(_), Some(mut after)) => {
            after.left = join(before, after.left.take(), ranges);
            updated(after, ranges)
        }
        (before, after) => before.or(after),
    }
}

/// Sets `last` after the children have changed.
fn updated<'k>(mut node: Box<Node>, ranges: &impl Ranges<'k>) -> Tree {
    let of_children = [&node.left, &node.right].into_iter().flatten().map(|it| it.last);
    let end = |id: &GroupId| (ranges(*id).1.is_none(), ranges(*id).1);
    node.last = of_children.chain([node.id]).max_by_key(end)?;
    Some(node)
}
