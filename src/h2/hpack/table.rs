//! The table of header fields of one direction: the static entries, then the dynamic ones, newest
//! first (RFC 7541, 2.3).
//!
//! Invariants: `size_bytes <= capacity_bytes <= 4096`. `generation` changes whenever an index may refer to a different
//! field, so the decoding of a block that did not modify the table stays valid for the whole generation.

use std::collections::VecDeque;
use std::sync::LazyLock;

use bytes::Bytes;

use super::static_table;
use crate::h2::field::{Class, Field};

/// The size that an entry counts for in addition to its name and value (RFC 7541, 4.1).
pub const ENTRY_OVERHEAD: usize = 32;
/// The initial size of the dynamic table, and the largest that this server allows.
pub const CAPACITY_MAX: usize = 4096;

const STATIC_LEN: usize = static_table::ENTRIES.len();

static STATIC_FIELDS: LazyLock<[Field; STATIC_LEN]> = LazyLock::new(|| {
    static_table::ENTRIES.map(|(name, value)| Field {
        name: Bytes::from_static(name),
        value: Bytes::from_static(value),
        class: Class::of(name, value),
    })
});

/// A stable ID of a table entry. Unlike the entry's index it never changes, and it is never reused on a connection.
/// Never 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FieldId(pub u64);

#[derive(Debug)]
pub struct Table {
    dynamic: VecDeque<Field>,
    size_bytes: usize,
    capacity_bytes: usize,
    generation: u64,
    /// Total number of dynamic entries ever inserted.
    inserted: u64,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            dynamic: VecDeque::new(),
            size_bytes: 0,
            capacity_bytes: CAPACITY_MAX,
            generation: 0,
            inserted: 0,
        }
    }
}

impl Table {
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub fn capacity_bytes(&self) -> usize {
        self.capacity_bytes
    }

    /// Returns the field at an HPACK index: 1 to 61 are static, 62 and up are dynamic.
    #[inline]
    pub fn get(&self, index: usize) -> Option<(FieldId, &Field)> {
        let position = index.checked_sub(1)?;
        if let Some(field) = STATIC_FIELDS.get(position) {
            return Some((FieldId(index as u64), field));
        }
        let age = position - STATIC_LEN;
        let field = self.dynamic.get(age)?;
        // Dynamic IDs follow the static ones in insertion order, so later insertions do not change them.
        Some((FieldId(STATIC_LEN as u64 + self.inserted - age as u64), field))
    }

    /// Adds `field` to the dynamic table, evicting the oldest entries to make room. A field that is larger than the
    /// whole table empties the table and is not added (RFC 7541, 4.4).
    pub fn insert(&mut self, field: Field) {
        // Even an entry that is not kept starts a new generation, because it evicts all others.
        self.generation += 1;
        let entry_bytes = field.size_bytes();
        self.evict_to(self.capacity_bytes.saturating_sub(entry_bytes));
        if entry_bytes <= self.capacity_bytes {
            self.size_bytes += entry_bytes;
            self.inserted += 1;
            self.dynamic.push_front(field);
        }
    }

    /// Applies a table size update. Returns false if the size exceeds `CAPACITY_MAX`.
    pub fn set_capacity(&mut self, capacity_bytes: usize) -> bool {
        if capacity_bytes > CAPACITY_MAX {
            return false;
        }
        // A smaller capacity may evict entries that cached blocks refer to.
        self.generation += 1;
        self.capacity_bytes = capacity_bytes;
        self.evict_to(capacity_bytes);
        true
    }

    fn evict_to(&mut self, size_bytes: usize) {
        while self.size_bytes > size_bytes {
            let Some(oldest) = self.dynamic.pop_back() else { break };
            self.size_bytes -= oldest.size_bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(name: &str, value: &str) -> Field {
        Field::new(name.as_bytes(), value.as_bytes())
    }

    #[test]
    fn static_table_indices_match_rfc_7541() {
        let cases = [
            (1, ":authority", ""),
            (2, ":method", "GET"),
            (8, ":status", "200"),
            (15, "accept-charset", ""),
            (61, "www-authenticate", ""),
        ];
        let table = Table::default();
        for (index, name, value) in cases {
            let (id, found) = table.get(index).unwrap();
            assert_eq!((&found.name[..], &found.value[..]), (name.as_bytes(), value.as_bytes()));
            assert_eq!(id, FieldId(index as u64));
        }
        assert_eq!(table.get(0), None);
        assert_eq!(table.get(62), None);
        assert_eq!(table.get(usize::MAX), None);
    }

    #[test]
    fn dynamic_table_inserts_at_index_62_and_evicts_the_oldest_entry() {
        let mut table = Table::default();
        assert!(table.set_capacity(3 * (ENTRY_OVERHEAD + 2)));
        for name in ["a", "b", "c", "d"] {
            table.insert(field(name, "1"));
        }
        let names: Vec<_> = (62..65).map(|index| &table.get(index).unwrap().1.name).collect();
        assert_eq!(names, ["d", "c", "b"]);
        assert_eq!(table.get(65), None);
        assert_eq!(table.size_bytes(), 3 * (ENTRY_OVERHEAD + 2));
    }

    #[test]
    fn dynamic_table_entry_keeps_its_id_when_insertions_change_its_index() {
        let mut table = Table::default();
        table.insert(field("a", "1"));
        let (first, _) = table.get(62).unwrap();
        table.insert(field("b", "1"));
        assert_eq!(table.get(63).unwrap().0, first);
        assert_ne!(table.get(62).unwrap().0, first);
        assert!(table.set_capacity(0) && table.set_capacity(CAPACITY_MAX));
        table.insert(field("a", "1"));
        assert_eq!(table.get(62).unwrap().0, FieldId(first.0 + 2));
    }

    #[test]
    fn an_entry_larger_than_the_table_empties_it() {
        let mut table = Table::default();
        table.insert(field("a", "1"));
        table.insert(field("b", &"x".repeat(CAPACITY_MAX)));
        assert_eq!((table.size_bytes(), table.get(62)), (0, None));
    }

    #[test]
    fn table_size_above_maximum_is_rejected() {
        let mut table = Table::default();
        assert!(!table.set_capacity(CAPACITY_MAX + 1));
        assert!(table.set_capacity(0));
        assert!(table.set_capacity(CAPACITY_MAX));
    }
}
