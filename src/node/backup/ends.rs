//! A new leader finds the end of the archive that its log continues. Other ends may be those of a copy of a data directory.

use super::{Backup, Stage, upload};
use crate::archive::{Candidate, Point};
use crate::node::Node;
use crate::node::log::consumers::Compacted;
use crate::raft::LogIndex;

/// The result of comparing an end of the archive with this member's log.
enum Comparison {
    Same,
    /// The log has another entry at that index.
    Differs,
    /// The log has that entry, but another fingerprint. The uploader may have known other terms, or have run release 0.3.0.
    MayBeSame,
    /// The log lacks that index, or does not match a first snapshot.
    Unproven,
}

impl Backup {
    /// Continues at the last of `ends` that this member's log has.
    pub(super) fn match_ends(&mut self, node: &mut Node, mut ends: Vec<Candidate>) {
        let is_replaced = self.stopping_ms.is_some() && !self.is_in_charge(node);
        if is_replaced && ends.iter().any(|it| it.at.index > node.applier.applied_index()) {
            // The successor has uploaded more than this member has applied, which is no gap.
            return self.follow(node);
        }
        while let Some(Candidate { at, later, lacks_segment }) = ends.last_mut() {
            let Some(found) = self.compare(node, *later.last().unwrap_or(at)) else {
                return self.stage = Stage::Matching(ends);
            };
            match (later.pop(), found) {
                (None, Comparison::Same) => {
                    if !*lacks_segment && !at.is_root() {
                        self.drop_jumps_before(node, at.index);
                    }
                    return self.resume(node, *at);
                }
                (None, Comparison::Differs) => self.contradicted = self.contradicted.max(Some(*at)),
                (None, Comparison::MayBeSame | Comparison::Unproven) => {}
                // The entries up to there would be uploaded again, without their times.
                (Some(_), Comparison::Same | Comparison::MayBeSame) => {}
                (Some(_), _) => continue,
            }
            ends.pop();
        }
        self.record_gap(node);
    }

    /// Returns `None` while the entry is read from the disk.
    fn compare(&mut self, node: &mut Node, end: Point) -> Option<Comparison> {
        let index = end.index;
        let readable = node.raft.oldest_index().0..=node.applier.applied_index();
        if node.raft.term_in_past(LogIndex(index)).is_none() || !readable.contains(&index) {
            return Some(Comparison::Unproven);
        }
        let log = upload::fingerprint(node, index, self.writer);
        if end.is_root() {
            let is_same = end.of_writer(0) == Point::root(index, log).of_writer(0);
            return Some(if is_same { Comparison::Same } else { Comparison::Unproven });
        }
        let before = index.saturating_sub(1);
        let id = match self.consumer {
            Some((id, after)) if after == before => id,
            _ => self.read_from(node, before),
        };
        let entry = match node.poll_entries(id) {
            Ok(entries) => entries.into_iter().next()?,
            Err(Compacted) => return Some(Comparison::Unproven),
        };
        // The consumer has moved on, so another end at the same index needs a new one.
        self.read_from(node, before);
        let (term, data) = (entry.term.0, upload::archived(&entry));
        Some(if end.is_in_log(term, &data, log) {
            Comparison::Same
        } else if end.is_after(term, &data) {
            Comparison::MayBeSame
        } else {
            Comparison::Differs
        })
    }
}
