//! Finds the watchers of a key. Watchers of the same range form a group, and groups are looked up by an event's key.
//!
//! There are three kinds of ranges, to match how clients watch: a single key (one hash lookup), a prefix (one hash
//! lookup per watched prefix length), and any other range ([`Intervals`]).

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use slab::Slab;
use smallvec::SmallVec;

use super::intervals::{Intervals, Ranges};
use crate::proto::prefix_end;

/// A longer prefix counts as any other range. Otherwise the hashing for one key would grow with the square of its length.
const HASHED_PREFIX_BYTES_MAX: usize = 128;

/// A watched key, boxed so that it takes no more memory than its length.
type Key = Box<[u8]>;

/// The key range of a watcher. Its keys are exact-size copies, because there may be millions of watchers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyRange {
    Single(Key),
    /// From the first key (inclusive) to the second (exclusive).
    Between(Key, Key),
    From(Key),
}

impl KeyRange {
    /// The range of a watch request. An empty `end` means a single key, and `"\0"` means all keys from `key` on.
    pub fn new(key: Bytes, end: Bytes) -> KeyRange {
        // Copy the bytes: a `Bytes` slice would keep the request's whole buffer alive.
        let own = |bytes: Bytes| Key::from(&bytes[..]);
        if end.is_empty() {
            KeyRange::Single(own(key))
        } else if end.as_ref() == b"\0" {
            KeyRange::From(own(key))
        } else {
            KeyRange::Between(own(key), own(end))
        }
    }

    /// The arguments of [`KeyRange::new`].
    pub(crate) fn bounds(&self) -> (&[u8], &[u8]) {
        match self {
            KeyRange::Single(key) => (key, b""),
            KeyRange::Between(start, end) => (start, end),
            KeyRange::From(start) => (start, b"\0"),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::Single(single) => single.as_ref() == key,
            KeyRange::Between(start, end) => start.as_ref() <= key && key < end.as_ref(),
            KeyRange::From(start) => start.as_ref() <= key,
        }
    }

    fn kind(&self) -> Kind {
        match self {
            KeyRange::Single(_) => Kind::Single,
            KeyRange::Between(start, end)
                if start.len() <= HASHED_PREFIX_BYTES_MAX && prefix_end(start) == end[..] =>
            {
                Kind::Prefix
            }
            KeyRange::Between(..) | KeyRange::From(_) => Kind::Other,
        }
    }

    fn end(&self) -> Option<&[u8]> {
        if let KeyRange::Between(_, end) = self { Some(end) } else { None }
    }

    fn start(&self) -> &[u8] {
        match self {
            KeyRange::Single(start) | KeyRange::Between(start, _) | KeyRange::From(start) => start,
        }
    }
}

/// Whether a watched key range is a single key, a prefix, or any other range. Each kind has its own way to find the
/// watchers of a changed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Single,
    Prefix,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupId(u32);

pub struct Group {
    pub range: KeyRange,
    kind: Kind,
    /// The synced watchers. Live delivery need not look at the others.
    pub members: SmallVec<[u32; 4]>,
    /// The number of all watchers.
    watchers: u32,
}

#[derive(Default)]
pub struct Groups {
    groups: Slab<Group>,
    /// A hash table that finds the group of watchers of a key range. An entry
    /// is only a group ID and takes a few bytes; the keys stay in `groups`.
    table: HashTable<GroupId>,
    /// Clients choose the keys, so it has a secret seed. Nothing depends on the order of the table.
    hasher: RandomState,
    /// For each prefix length, the number of distinct prefixes of that length that are watched.
    prefix_lengths: BTreeMap<usize, usize>,
    others: Intervals,
    /// Those of `others` that have synced watchers.
    synced_others: Intervals,
}

/// The end is `None` unless the kind is `Other`.
fn hash(hasher: &RandomState, kind: Kind, start: &[u8], end: Option<&[u8]>) -> u64 {
    hasher.hash_one((kind, start, end))
}

fn hash_of(hasher: &RandomState, kind: Kind, range: &KeyRange) -> u64 {
    hash(hasher, kind, range.start(), range.end().filter(|_| kind == Kind::Other))
}

fn ranges(groups: &Slab<Group>) -> impl Ranges<'_> {
    move |id: GroupId| {
        let range = &groups[id.0 as usize].range;
        (range.start(), range.end())
    }
}

impl Groups {
    pub fn get(&self, id: GroupId) -> &Group {
        &self.groups[id.0 as usize]
    }

    pub fn is_interval(&self, id: GroupId) -> bool {
        self.get(id).kind == Kind::Other
    }

    /// Counts an unsynced watcher in the group of all watchers of `range`.
    pub fn join(&mut self, range: KeyRange) -> GroupId {
        let kind = range.kind();
        let groups = &self.groups;
        let found = self.table.find(hash_of(&self.hasher, kind, &range), |id| {
            let group = &groups[id.0 as usize];
            group.kind == kind && group.range == range
        });
        let id = match found {
            Some(id) => *id,
            None => self.insert(range, kind),
        };
        self.groups[id.0 as usize].watchers += 1;
        id
    }

    /// Removes an unsynced watcher from its group.
    pub fn leave(&mut self, id: GroupId) {
        let group = &mut self.groups[id.0 as usize];
        group.watchers -= 1;
        if group.watchers == 0 {
            self.remove(id);
        }
    }

    /// Notes that the watcher with the index `member` is synced. Returns its position in the group.
    pub fn add_synced(&mut self, id: GroupId, member: u32) -> u32 {
        let Group { members, kind, .. } = &mut self.groups[id.0 as usize];
        members.push(member);
        let position = members.len() as u32 - 1;
        if position == 0 && *kind == Kind::Other {
            self.synced_others.insert(id, &ranges(&self.groups));
        }
        position
    }

    /// Notes that the watcher at `position` is no longer synced. The last synced one moves into the gap, and is returned
    /// so that the caller can record its new position.
    pub fn remove_synced(&mut self, id: GroupId, position: u32) -> Option<u32> {
        let Group { members, kind, .. } = &mut self.groups[id.0 as usize];
        members.swap_remove(position as usize);
        let moved = members.get(position as usize).copied();
        if members.is_empty() && *kind == Kind::Other {
            self.synced_others.remove(id, &ranges(&self.groups));
        }
        moved
    }

    fn insert(&mut self, range: KeyRange, kind: Kind) -> GroupId {
        let hashed = hash_of(&self.hasher, kind, &range);
        let len = range.start().len();
        let group = Group { range, kind, members: SmallVec::new(), watchers: 0 };
        let id = GroupId(self.groups.insert(group) as u32);
        match kind {
            Kind::Single => {}
            Kind::Prefix => *self.prefix_lengths.entry(len).or_default() += 1,
            Kind::Other => self.others.insert(id, &ranges(&self.groups)),
        }
        let groups = &self.groups;
        self.table.insert_unique(hashed, id, |id| {
            let group = &groups[id.0 as usize];
            hash_of(&self.hasher, group.kind, &group.range)
        });
        id
    }

    fn remove(&mut self, id: GroupId) {
        if self.get(id).kind == Kind::Other {
            self.others.remove(id, &ranges(&self.groups));
        }
        let Group { range, kind, .. } = self.groups.remove(id.0 as usize);
        let entry =
            self.table.find_entry(hash_of(&self.hasher, kind, &range), |other| *other == id);
        entry.expect("every group is in the table").remove();
        match kind {
            Kind::Single | Kind::Other => {}
            Kind::Prefix => {
                let len = range.start().len();
                let count =
                    self.prefix_lengths.get_mut(&len).expect("counted when it was inserted");
                *count -= 1;
                if *count == 0 {
                    self.prefix_lengths.remove(&len);
                }
            }
        }
    }

    /// Appends to `found` each group of watchers whose key range contains `key`.
    pub fn matching(&self, key: &[u8], found: &mut Vec<GroupId>) {
        self.matching_in(&self.others, key, found);
    }

    /// Like [`Groups::matching`], but may leave out groups without synced watchers.
    pub fn matching_synced(&self, key: &[u8], found: &mut Vec<GroupId>) {
        self.matching_in(&self.synced_others, key, found);
    }

    fn matching_in(&self, others: &Intervals, key: &[u8], found: &mut Vec<GroupId>) {
        found.extend(self.find(Kind::Single, key));
        for len in self.prefix_lengths.range(..=key.len()).map(|(len, _)| *len) {
            found.extend(self.find(Kind::Prefix, &key[..len]));
        }
        others.find(key, &ranges(&self.groups), found);
    }

    /// Looks up the group of watchers that watch exactly the key `start`, or the prefix `start`, as `kind` selects.
    fn find(&self, kind: Kind, start: &[u8]) -> Option<GroupId> {
        let is_it = |id: &GroupId| {
            let group = &self.groups[id.0 as usize];
            group.kind == kind && group.range.start() == start
        };
        self.table.find(hash(&self.hasher, kind, start, None), is_it).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use seeded::Random;

    fn random_key(random: &mut Random) -> Bytes {
        let alphabet = [0, b'a', b'b', 0xff];
        let len = random.next_u64() % 4;
        (0..len).map(|_| alphabet[random.next_u64() as usize % 4]).collect::<Vec<u8>>().into()
    }

    #[test]
    fn long_prefixes_are_found_without_a_lookup_for_each_length() {
        let mut groups = Groups::default();
        for len in 1..=1_000 {
            let start = vec![b'x'; len];
            groups.join(KeyRange::new(start.clone().into(), prefix_end(&start)));
        }
        let mut found = Vec::new();
        groups.matching(&[&[b'x'; 500][..], b"a"].concat(), &mut found);
        assert_eq!((found.len(), groups.prefix_lengths.len()), (500, 128));
    }

    #[test]
    fn lookup_finds_exactly_the_watchers_whose_range_contains_the_key() {
        let mut random = Random::new(0x5eed);
        let mut groups = Groups::default();
        let mut places: Vec<Option<(GroupId, u32)>> = Vec::new();
        let mut ranges: Vec<KeyRange> = Vec::new();
        for round in 0..4000 {
            if random.next_u64().is_multiple_of(3) && !places.is_empty() {
                let member = random.next_u64() as usize % places.len();
                if let Some((group, place)) = places[member].take() {
                    if let Some(moved) = groups.remove_synced(group, place) {
                        places[moved as usize] = Some((group, place));
                    }
                    groups.leave(group);
                }
            } else {
                let (key, end) = (random_key(&mut random), random_key(&mut random));
                let valid = end.is_empty() || end.as_ref() == b"\0" || key < end;
                let range =
                    if valid { KeyRange::new(key, end) } else { KeyRange::From(key[..].into()) };
                let group = groups.join(range.clone());
                places.push(Some((group, groups.add_synced(group, ranges.len() as u32))));
                ranges.push(range);
            }
            let key = random_key(&mut random);
            let mut found = Vec::new();
            groups.matching(&key, &mut found);
            let mut members: Vec<u32> =
                found.iter().flat_map(|id| groups.get(*id).members.clone()).collect();
            members.sort_unstable();
            let expected: Vec<u32> = (0..ranges.len())
                .filter(|member| places[*member].is_some() && ranges[*member].contains(&key))
                .map(|member| member as u32)
                .collect();
            assert_eq!(members, expected, "round {round}, key {key:?}");
        }
    }
}
