//! Compares members at one revision.

use std::collections::BTreeSet;

use super::member::{Keys, Member, Unread, describe};
use crate::ctl::repair::{Differences, Item, Kind, all_equal};
use crate::proto::etcdserverpb as pb;

/// Number of times that a comparison begins, if compactions interrupt it.
const ATTEMPTS: usize = 3;
/// Number of times in a row that a user, role or lease must differ. One difference may be a change in progress.
const RECORD_ROUNDS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    Everything,
    /// The keys are read only if nothing else differs.
    UntilDifferent,
}

pub struct Comparison {
    /// The indexes of the members that were compared, in the order that `differences` uses.
    pub compared: Vec<usize>,
    pub differences: Differences,
    pub revision: i64,
    /// The leader's ID, or 0.
    pub leader: u64,
    pub unread: Vec<(usize, Unread)>,
}

impl Comparison {
    /// Whether all members could be read, and have the same data.
    pub fn is_equal(&self) -> bool {
        self.unread.is_empty() && self.differences.is_empty()
    }

    /// Whether these two members were compared, and have the same data.
    pub fn are_equal(&self, one: usize, other: usize) -> bool {
        let place = |member| self.compared.iter().position(|at| *at == member);
        place(one).zip(place(other)).is_some_and(|(a, b)| self.differences.are_equal(a, b))
    }

    pub fn text(&self, members: &[Member]) -> String {
        let mut text = String::new();
        if !self.compared.is_empty() {
            text = format!("Compared at revision {}.\n{}", self.revision, self.differences.text());
        }
        for (at, why) in &self.unread {
            text += &format!("{} was not compared: {why}\n", members[*at].name);
        }
        text
    }
}

/// Compares the members at the indexes `chosen`. If one cannot be read, compares the others.
pub fn compare(members: &mut [Member], mut chosen: Vec<usize>, extent: Extent) -> Comparison {
    let (mut unread, mut attempts) = (Vec::new(), 1);
    loop {
        match (Attempt { members, chosen: &chosen }).run(extent) {
            Ok(comparison) => return Comparison { unread, ..comparison },
            Err((_, Unread::Compacted)) if attempts < ATTEMPTS => attempts += 1,
            Err((place, why)) => unread.push((chosen.remove(place), why)),
        }
    }
}

/// The error names a member by its place in `chosen`.
type Read<T> = Result<T, (usize, Unread)>;

struct Attempt<'a> {
    members: &'a mut [Member],
    chosen: &'a [usize],
}

impl Attempt<'_> {
    /// Calls `read` with each member and its place.
    fn each<T>(
        &mut self,
        mut read: impl FnMut(&mut Member, usize) -> Result<T, Unread>,
    ) -> Read<Vec<T>> {
        let read = |(place, at): (usize, &usize)| {
            read(&mut self.members[*at], place).map_err(|why| (place, why))
        };
        self.chosen.iter().enumerate().map(read).collect()
    }

    fn run(mut self, extent: Extent) -> Read<Comparison> {
        let mut found = Differences::new(self.each(|member, _| Ok(member.name.clone()))?);
        let revision_of = |status: &pb::StatusResponse| status.header.unwrap_or_default().revision;
        let statuses = self.each(|member, _| member.status_at(0))?;
        let revision = statuses.iter().map(revision_of).max().unwrap_or(0);
        let index = statuses.iter().map(|status| status.raft_applied_index).max().unwrap_or(0);
        let leader = statuses.iter().map(|status| status.leader).find(|id| *id != 0).unwrap_or(0);
        // A member that has applied the same entries and has a lower revision differs. It is read at its own.
        let revisions = self.each(|it, _| Ok(revision_of(&it.status_at(index)?).min(revision)))?;
        let shown = |revision| Some(Item::shown(format!("revision {revision}")));
        found.compare(Kind::Revision, b"", &Vec::from_iter(revisions.iter().map(shown)));
        self.compare_hashes(&revisions, &mut found)?;
        self.compare_records(&mut found)?;
        // Equal hashes are no proof: etcd and releases before 0.4.0 do not check the index of the keys.
        if extent == Extent::Everything || found.is_empty() {
            self.compare_keys(&revisions, &mut found)?;
        }
        let compared = self.chosen.to_vec();
        Ok(Comparison { compared, differences: found, revision, leader, unread: Vec::new() })
    }

    fn compare_hashes(&mut self, revisions: &[i64], found: &mut Differences) -> Read<()> {
        let mut hashes = self.each(|member, place| member.hash(revisions[place]))?;
        // A hash depends on the compact revision, and a compaction may have come between two of the calls.
        for _ in 1..ATTEMPTS {
            if all_equal(&Vec::from_iter(hashes.iter().map(|hash| hash.compact_revision))) {
                break;
            }
            hashes = self.each(|member, place| {
                // For its compact revision, etcd returns a hash from before that compaction, but not for revision 0.
                match member.hash(0)? {
                    hash if hash.header.unwrap_or_default().revision == revisions[place] => {
                        Ok(hash)
                    }
                    _ => member.hash(revisions[place]),
                }
            })?;
        }
        let shown = |it: &pb::HashKvResponse| match it.compact_revision {
            ..=0 => Some(Item::shown(format!("hash {}", it.hash))),
            compact => Some(Item::shown(format!("hash {}, compacted to {compact}", it.hash))),
        };
        found.compare(Kind::History, b"", &Vec::from_iter(hashes.iter().map(shown)));
        Ok(())
    }

    fn compare_records(&mut self, found: &mut Differences) -> Read<()> {
        let mut suspects: Option<BTreeSet<(Kind, Vec<u8>)>> = None;
        for round in 1..=RECORD_ROUNDS {
            let records = self.each(|member, _| member.records())?;
            let items = |name: &_| Vec::from_iter(records.iter().map(|it| it.get(name).cloned()));
            let names = records.iter().flat_map(|it| it.keys());
            let names = names.filter(|name| suspects.as_ref().is_none_or(|it| it.contains(*name)));
            let differing: BTreeSet<_> =
                names.filter(|it| !all_equal(&items(*it))).cloned().collect();
            if differing.is_empty() || round == RECORD_ROUNDS {
                differing.iter().for_each(|name| found.compare(name.0, &name.1, &items(name)));
                break;
            }
            suspects = Some(differing);
        }
        Ok(())
    }

    /// Merges the members' sorted keys.
    fn compare_keys(&mut self, revisions: &[i64], found: &mut Differences) -> Read<()> {
        let mut keys: Vec<Keys> = revisions.iter().map(|revision| Keys::at(*revision)).collect();
        loop {
            self.each(|member, place| keys[place].fill(member))?;
            let Some(key) = keys.iter().filter_map(Keys::peek).min().cloned() else {
                return Ok(());
            };
            let kvs: Vec<_> = keys.iter_mut().map(|keys| keys.take(&key)).collect();
            if !all_equal(&kvs) {
                let items = Vec::from_iter(kvs.iter().map(|kv| kv.as_ref().map(describe)));
                found.compare(Kind::Key, &key, &items);
            }
        }
    }
}
