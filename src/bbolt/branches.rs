//! Assigns page numbers to a bucket's nodes and builds the branch nodes above its leaves. Each branch is written after
//! its children, so only one branch per level is in memory. Both passes use this; the first pass writes no output.

use super::{Entry, FLAG_BRANCH, Kind, Size, put_node};

/// A branch node that is still being filled: the first key and page number of each child.
struct Open {
    size: Size,
    children: Vec<(Vec<u8>, u64)>,
}

const EMPTY: Open = Open { size: Size::EMPTY, children: Vec::new() };

#[derive(Default)]
pub(super) struct Branches {
    pub next_page: u64,
    /// The branch node that is being filled at each tree level, lowest level first.
    levels: Vec<Open>,
}

impl Branches {
    pub fn new(next_page: u64) -> Branches {
        Branches { next_page, levels: Vec::new() }
    }

    /// Assigns the next page numbers to a leaf whose first key is `key`, and adds the leaf to its parent branch.
    /// Branches that become full are written to `out`, if given.
    pub fn leaf(&mut self, key: Vec<u8>, size: Size, out: Option<&mut Vec<u8>>) {
        self.add(0, key, size, out);
    }

    fn add(&mut self, level: usize, key: Vec<u8>, size: Size, out: Option<&mut Vec<u8>>) {
        // Number this node first: it precedes, in the file, any branch that is closed below.
        let page = self.next_page;
        self.next_page += size.pages();
        match self.levels.get(level) {
            None => self.levels.push(EMPTY),
            // Require two children per branch, or large keys would add levels without end.
            Some(open) if open.size.count > 1 && !open.size.takes(key.len()) => {
                self.close(level, out)
            }
            Some(_) => {}
        }
        self.levels[level].size.add(key.len());
        self.levels[level].children.push((key, page));
    }

    fn close(&mut self, level: usize, mut out: Option<&mut Vec<u8>>) {
        let Open { size, mut children } = std::mem::replace(&mut self.levels[level], EMPTY);
        if let Some(out) = &mut out {
            let entries = children.iter().map(|(key, child)| Entry {
                key,
                value: &[],
                kind: Kind::Branch { child: *child },
            });
            put_node(out, self.next_page, FLAG_BRANCH, entries);
        }
        // As in bbolt, a branch's key in its parent is the key of its first child.
        self.add(level + 1, children.swap_remove(0).0, size, out);
    }

    /// Finishes a bucket and returns its root page, or `None` if it has no leaf.
    pub fn finish(&mut self, mut out: Option<&mut Vec<u8>>) -> Option<u64> {
        let mut level = 0;
        // Close levels from the bottom up, until the top one has a single child: that child is the root.
        while level + 1 < self.levels.len() || self.levels.get(level)?.children.len() > 1 {
            self.close(level, out.as_deref_mut());
            level += 1;
        }
        Some(std::mem::take(&mut self.levels)[level].children[0].1)
    }
}
