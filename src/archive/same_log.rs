//! Compares the logs of two sets of objects by their content.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;

use bytes::Bytes;

use super::catalog::{Timeline, annotations_at};
use super::names::{self, Event, Point, SegmentName, SnapshotName};
use super::replay::Source;
use super::segment::Content;
use crate::apply::envelope;
use crate::apply::terms::{Identity, Terms};

/// The reason why a comparison has no result.
pub(super) enum Unknown {
    /// Release 0.3.0 has recorded no terms.
    NeverRecorded,
    Lost(String),
}

pub(super) struct Reader<'a, 'b> {
    source: &'a mut Source<'b>,
    terms: BTreeMap<SnapshotName, Result<Rc<Terms>, String>>,
    /// The segment that was last asked for, and the one that was read for it.
    segment: Option<(SegmentName, SegmentName, Content)>,
}

impl<'a, 'b> Reader<'a, 'b> {
    pub fn new(source: &'a mut Source<'b>) -> Self {
        Reader { source, terms: BTreeMap::new(), segment: None }
    }

    /// Whether the log of `longer` leads through the point `tip` of `shorter`.
    pub fn continues(
        &mut self,
        longer: &Timeline,
        shorter: &Timeline,
        tip: Point,
    ) -> Result<bool, Unknown> {
        let mut forks =
            annotations_at(&shorter.annotations, tip).iter().filter(|it| it.event == Event::Fork);
        if forks.any(|fork| longer.states().any(|it| it.writer == fork.writer)) {
            return Ok(false);
        }
        if let Ok((term, data)) = self.entry(longer, tip.index) {
            let snapshot = shorter.snapshots.iter().find(|it| it.at == tip);
            let differs = match tip.is_root() {
                true => snapshot
                    .is_some_and(|name| self.source.manifest(name).is_ok_and(|it| it.term != term)),
                false => !tip.is_after(term, &data),
            };
            if differs {
                return Ok(false);
            }
            // Only a proposal has an ID that no other log has.
            if !tip.is_root() && envelope::id_of(&data) != 0 {
                return Ok(true);
            }
        }
        match self.compare(longer, shorter, tip.index) {
            Err(_) if self.has_lower_term(longer, shorter, tip.index) => Ok(false),
            result => result,
        }
    }

    /// Whether the next snapshot of `longer` has a lower term than the entry `index` of `shorter`. Terms never fall in one log.
    fn has_lower_term(&mut self, longer: &Timeline, shorter: &Timeline, index: u64) -> bool {
        let next = longer.snapshots.iter().find(|it| it.at.index >= index);
        let term = self.identity(shorter, index).map_or(0, |it| it.term);
        next.is_some_and(|name| self.source.manifest(name).is_ok_and(|it| it.term < term))
    }

    /// Compares two logs up to `index`. They are equal if they agree on a proposal, on the length of its term, and on the
    /// entries after that term.
    pub fn compare(&mut self, a: &Timeline, b: &Timeline, mut index: u64) -> Result<bool, Unknown> {
        let mut result = Ok(true);
        while index > crate::apply::FOUNDING_INDEX {
            let (own, other) = (self.identity(a, index)?, self.identity(b, index)?);
            index = match (own.id, other.id) {
                _ if own.term != other.term => return Ok(false),
                (Some(0), Some(0)) => index - 1,
                (Some(own), Some(other)) if own == other => break,
                // A segment has a membership change as an empty entry, but a snapshot has its ID.
                (Some(_), Some(_)) if self.is_only_known_as_empty([a, b], index) => {
                    result = Err(Unknown::Lost(format!("entry {index} has no ID in one of them")));
                    index - 1
                }
                (Some(_), Some(_)) => return Ok(false),
                _ => match own.proposal_index.max(other.proposal_index) {
                    Some(earlier) => earlier,
                    None => return result.and(Err(Unknown::NeverRecorded)),
                },
            };
        }
        result
    }

    /// Whether just one of `logs` has a segment with the entry at `index`, and that entry is empty.
    fn is_only_known_as_empty(&mut self, logs: [&Timeline; 2], index: u64) -> bool {
        let found = logs.map(|it| self.entry(it, index).ok().map(|(_, data)| data.is_empty()));
        found.contains(&Some(true)) && found.contains(&None)
    }

    /// Identifies an entry from its segment, or else from the terms in a later object.
    fn identity(&mut self, objects: &Timeline, index: u64) -> Result<Identity, Unknown> {
        let mut unknown = match self.entry(objects, index) {
            Ok((term, data)) => {
                return Ok(Identity {
                    term,
                    id: Some(envelope::id_of(&data)),
                    proposal_index: None,
                });
            }
            Err(unknown) => unknown,
        };
        for name in objects.snapshots.iter().filter(|it| it.at.index >= index) {
            let read = || self.source.manifest(name).map(|it| Rc::new(it.terms));
            match self.terms.entry(*name).or_insert_with(read) {
                Ok(terms) => return identity_in(terms, index, name),
                Err(error) => unknown = Unknown::Lost(error.clone()),
            }
        }
        for name in objects.segments.iter().filter(|it| it.from.is_root() && it.from.index >= index)
        {
            match self.source.segment_or_merged(*name).map(|(_, content)| content.terms) {
                Ok(Some(terms)) => return identity_in(&terms, index, name),
                Ok(None) => {}
                Err(error) => unknown = Unknown::Lost(error),
            }
        }
        Err(unknown)
    }

    /// Reads the term and the data of an entry.
    fn entry(&mut self, objects: &Timeline, index: u64) -> Result<(u64, Bytes), Unknown> {
        let has_it = |it: &&SegmentName| (it.from.index + 1..=it.to.index).contains(&index);
        let wanted =
            *objects.segments.iter().find(has_it).ok_or_else(|| why_absent(objects, index))?;
        let (name, content) = match self.segment.take() {
            Some((last, name, content)) if last == wanted => (name, content),
            _ => self.source.segment_or_merged(wanted).map_err(Unknown::Lost)?,
        };
        let entry = content.entries.get((index - name.from.index - 1) as usize).cloned();
        self.segment = Some((wanted, name, content));
        entry.ok_or_else(|| Unknown::Lost(format!("the object {name} is damaged")))
    }
}

/// Identifies an entry from the terms in `object`.
fn identity_in(terms: &Terms, index: u64, object: &dyn Display) -> Result<Identity, Unknown> {
    if terms.may_have_forgotten(index) {
        return Err(Unknown::Lost(format!("too many elections precede the object {object}")));
    }
    terms.identity(index).ok_or(Unknown::NeverRecorded)
}

/// Explains why no segment has the entry at `index`.
fn why_absent(objects: &Timeline, index: u64) -> Unknown {
    let points = objects.segments.iter().map(|it| it.from).chain(objects.states().map(|it| it.at));
    let points = points.chain(objects.trailing_annotations().map(|it| it.at));
    let was_uploaded = |at: &Point| {
        !at.is_root()
            || annotations_at(&objects.annotations, *at).iter().any(|it| it.is_of_snapshot())
    };
    match points.filter(|at| at.index >= index).min().filter(was_uploaded) {
        Some(at) => {
            Unknown::Lost(format!("the object {} is missing", names::leading_to(objects.id(), at)))
        }
        None => Unknown::NeverRecorded,
    }
}
