//! The second pass: writes the leaves and branches for the planned entries.

use super::branches::Branches;
use super::{Entry, FLAG_LEAF, Kind, PAGE_SIZE, Plan, Size, put_node};

/// Writes the B+tree nodes of a bbolt file. A file is built in two passes over the same buckets and entries, in the
/// same order: a `Planner` computes the layout in the first pass, and this type writes the nodes in the second.
pub struct Leaves {
    branches: Branches,
    end_page: u64,
    size: Size,
    is_open: bool,
    /// The concatenated keys and values of the leaf that is being filled. The field `lengths` has the length of each
    /// key and value.
    content: Vec<u8>,
    lengths: Vec<(usize, usize)>,
}

impl Leaves {
    pub fn new(plan: &Plan) -> Leaves {
        Leaves {
            branches: Branches::new(plan.first_leaf_page),
            end_page: plan.bytes / PAGE_SIZE as u64,
            size: Size::EMPTY,
            is_open: false,
            content: Vec::new(),
            lengths: Vec::new(),
        }
    }

    /// Begins the next bucket, after appending the remaining nodes of the previous bucket to `out`.
    pub fn bucket(&mut self, out: &mut Vec<u8>) {
        self.end_leaf(out);
        self.branches.finish(Some(out));
        // An empty bucket gets a leaf too, as in the plan.
        self.is_open = true;
    }

    pub fn entry(&mut self, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        if !self.size.takes(key.len() + value.len()) {
            self.end_leaf(out);
            self.is_open = true;
        }
        self.size.add(key.len() + value.len());
        self.content.extend_from_slice(key);
        self.content.extend_from_slice(value);
        self.lengths.push((key.len(), value.len()));
    }

    /// Writes the remaining nodes of the file.
    ///
    /// # Panics
    /// If the file's size differs from the plan.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        self.end_leaf(out);
        self.branches.finish(Some(out));
        assert_eq!(
            self.branches.next_page, self.end_page,
            "the entries are not those that were planned"
        );
    }

    fn end_leaf(&mut self, out: &mut Vec<u8>) {
        if !self.is_open {
            return;
        }
        let mut rest = &self.content[..];
        let mut take = |len| {
            let (taken, after) = rest.split_at(len);
            rest = after;
            taken
        };
        let entries: Vec<Entry<'_>> = self
            .lengths
            .iter()
            .map(|&(key, value)| Entry {
                key: take(key),
                value: take(value),
                kind: Kind::Leaf { is_bucket: false },
            })
            .collect();
        put_node(out, self.branches.next_page, FLAG_LEAF, entries.iter().copied());
        let first = entries.first().map_or_else(Vec::new, |entry| entry.key.to_vec());
        self.branches.leaf(first, self.size, Some(out));
        self.size = Size::EMPTY;
        self.is_open = false;
        self.content.clear();
        self.lengths.clear();
    }
}
