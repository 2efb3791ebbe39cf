//! Where the latest terms begin among the applied entries.
//!
//! Raft makes all members commit the same entries, unless a member forgets a vote or an acknowledgement. After a
//! rollback or a copy of a data directory, two members may therefore have committed different entries: the history has
//! *forked*. A fork begins with a new term on at least one side, so comparing these lists shows it.

use serde::{Deserialize, Serialize};

use super::checksum::mix;
use super::state::META;
use super::{Applier, FOUNDING_INDEX};
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"terms";
const TERMS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct TermStart {
    term: u64,
    index: u64,
    /// The index and the ID of an early proposal in the term. It tells two leaders of one term apart.
    proposal: Option<(u64, u64)>,
    /// The entries from `index` up to this one are no proposals. It stays behind if an earlier release applies entries.
    #[serde(default)]
    empty_to: u64,
    /// Whether the term may have begun before `index`. Only the first of a list can be like that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_partial: bool,
}

impl TermStart {
    /// Whether this term is known to have something else at the index of the proposal of `other`.
    fn lacks_proposal_of(&self, other: &TermStart) -> bool {
        other.proposal.is_some_and(|(index, id)| {
            index <= self.empty_to || self.proposal.is_some_and(|own| own.0 == index && own.1 != id)
        })
    }
}

/// The part of an entry that tells two logs apart.
#[derive(Clone, Copy)]
pub(crate) struct Identity {
    pub term: u64,
    /// The ID of the proposal, if it is known; 0 if the entry is none.
    pub id: Option<u64>,
    /// An earlier index in the same term whose ID is known.
    pub proposal_index: Option<u64>,
}

/// The latest terms without a gap, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Terms(Vec<TermStart>);

impl Terms {
    pub(super) fn load(store: &Store, applied: (u64, u64)) -> Result<Terms, Corruption> {
        let record = store.view().get(META, RECORD)?;
        let terms: Terms =
            record.and_then(|it| serde_json::from_slice(it).ok()).unwrap_or_default();
        // An earlier release or an offline command may have applied entries without keeping the list.
        let is_current =
            terms.0.last().is_some_and(|it| it.index <= applied.0 && it.term == applied.1);
        if is_current {
            return Ok(terms);
        }
        // The next election may be weeks away, so the list begins in the middle of this term.
        let (index, term) = applied;
        let first = TermStart { term, index, proposal: None, empty_to: 0, is_partial: true };
        Ok(Terms((index > FOUNDING_INDEX).then_some(first).into_iter().collect()))
    }

    fn begin(&mut self, term: u64, index: u64) {
        self.0.drain(..self.0.len().saturating_sub(TERMS_MAX - 1));
        self.0.push(TermStart {
            term,
            index,
            proposal: None,
            empty_to: index - 1,
            is_partial: false,
        });
    }

    /// The term of the applied entry `index`, unless it is older than this list.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.start_of(index).map(|start| start.term)
    }

    /// Identifies the applied entry `index`, unless it is older than this list.
    pub fn identity(&self, index: u64) -> Option<Identity> {
        let TermStart { term, proposal, empty_to, .. } = *self.start_of(index)?;
        Some(Identity {
            term,
            id: proposal
                .filter(|it| it.0 == index)
                .map(|it| it.1)
                .or((index <= empty_to).then_some(0)),
            proposal_index: proposal.map(|it| it.0).filter(|it| *it < index),
        })
    }

    /// A hash of the term of the applied entry `index` and of the last proposal that this list has up to there. A copy with
    /// other proposals gets another hash. `None` if the list knows too little.
    pub fn fingerprint(&self, mut index: u64) -> Option<u64> {
        let term = self.term_at(index)?;
        while index > FOUNDING_INDEX {
            let entry = self.identity(index)?;
            index = match entry.id {
                Some(0) => index - 1,
                Some(id) => return Some(mix(mix(mix(term, 0), self.end_of(index, term)), id)),
                None => entry.proposal_index?,
            };
        }
        Some(mix(term, 0))
    }

    /// The first index after the term of the entry `index`; 0 if that term is `last`.
    fn end_of(&self, index: u64, last: u64) -> u64 {
        self.0.iter().find(|it| it.index > index && it.term <= last).map_or(0, |it| it.index)
    }

    /// Whether later terms may have pushed that of the entry `index` out of this list.
    pub fn may_have_forgotten(&self, index: u64) -> bool {
        self.0.len() == TERMS_MAX && self.start_of(index).is_none()
    }

    fn start_of(&self, index: u64) -> Option<&TermStart> {
        self.0.iter().rfind(|start| start.index <= index)
    }

    /// Whether `other` begins too late to be compared with this list, which is complete up to the index `applied`.
    pub fn is_forgotten_by(&self, applied: u64, other: &Terms) -> bool {
        let has_same_term = |own: &TermStart| other.0.first().is_some_and(|it| it.term == own.term);
        self.0.last().is_some_and(|own| other.term_at(applied).is_none() && !has_same_term(own))
    }

    /// Whether this list began at an upgrade or an adoption, and has forgotten no term since.
    pub fn is_partial(&self) -> bool {
        self.0.first().is_some_and(|first| first.is_partial)
    }

    /// Whether `other` shows different entries than this list, which is complete up to the index `applied`.
    pub fn contradicts(&self, applied: u64, other: &Terms) -> bool {
        let known_to = other.0.last().map_or(0, |last| last.index);
        self.lacks_one_of(other, applied) || other.lacks_one_of(self, known_to)
    }

    fn lacks_one_of(&self, other: &Terms, known_to: u64) -> bool {
        let Some(first) = self.0.first() else { return false };
        other.0.iter().filter(|theirs| theirs.index <= known_to).any(|theirs| {
            let Some(own) = self.start_of(theirs.index) else {
                // Terms never fall.
                return theirs.term > first.term;
            };
            own.term != theirs.term
                || (own.index != theirs.index && !theirs.is_partial)
                || own.lacks_proposal_of(theirs)
        })
    }
}

/// The entries that a member knows to be committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Committed {
    terms: Terms,
    /// The index up to which `terms` is complete.
    pub(crate) index: u64,
    /// The index and the term of the last write in the log that is not applied. It may have been acknowledged, because a
    /// member can miss or forget a commit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_write: Option<(u64, u64)>,
}

impl Committed {
    /// Returns `None` if the records cannot be read.
    pub(crate) fn in_store(store: &Store) -> Option<Committed> {
        let applied = super::state::applied(store).ok()?;
        Some(Committed {
            terms: Terms::load(store, applied).ok()?,
            index: applied.0,
            last_write: None,
        })
    }

    /// Adds the next entry, which has not been applied.
    pub(crate) fn push(&mut self, term: u64) {
        self.index += 1;
        if self.terms.0.last().is_some_and(|last| last.term != term) {
            self.terms.begin(term, self.index);
        }
    }

    /// Whether `applier` has applied other entries. Each list may show a term that the other one has skipped.
    pub(crate) fn contradicts(&self, applier: &Applier) -> bool {
        applier.terms.contradicts(applier.applied_index, &self.terms)
            || self.terms.contradicts(self.index, &applier.terms)
    }

    /// Whether this member may have a committed entry or a write that `applier` lacks. The histories of the two have
    /// parted before the index `parted`.
    pub(crate) fn may_have_more_than(&self, applier: &Applier, parted: u64) -> bool {
        // A forced start may reuse a term of the old cluster, but its entries are no proposals.
        let is_lacking = |(index, term): (u64, u64)| {
            let start = applier.terms.start_of(index);
            index >= parted || start.is_some_and(|it| it.term != term || index <= it.empty_to)
        };
        let is_too_old =
            self.index > FOUNDING_INDEX && applier.terms.start_of(self.index).is_none();
        self.index >= parted
            || is_too_old
            || self.contradicts(applier)
            || self.last_write.is_some_and(is_lacking)
    }

    /// Whether `applier` has forgotten the terms that would show other entries.
    pub(crate) fn is_forgotten_by(&self, applier: &Applier) -> bool {
        let terms = &applier.terms;
        terms.0.len() == TERMS_MAX && self.terms.is_forgotten_by(self.index, terms)
    }
}

/// A member sends this summary of its committed entries with its reports, also if it is retired, suspended or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptTerms {
    /// The cluster ID, the history ID and the member ID of the sender.
    pub cluster: u64,
    pub history: u64,
    #[serde(default)]
    pub member: u64,
    /// Whether a leader has had these terms already. A spare may wait for longer than the members remember terms.
    #[serde(default)]
    pub was_compared: bool,
    #[serde(flatten)]
    pub committed: Committed,
}

impl Applier {
    pub(crate) fn terms(&self) -> &Terms {
        &self.terms
    }

    pub(crate) fn committed(&self) -> Committed {
        Committed { terms: self.terms.clone(), index: self.applied_index, last_write: None }
    }

    /// Records the entry that was just applied. `term_before` is that of its predecessor, and `proposal` its ID or 0.
    /// Returns whether the list has a new term or proposal.
    #[inline]
    pub(crate) fn note_term(
        &mut self,
        term_before: u64,
        proposal: u64,
    ) -> Result<bool, Corruption> {
        let (term, index) = (self.applied_term, self.applied_index);
        let proposal = (proposal != 0).then_some((index, proposal));
        let is_new = term != term_before;
        if is_new {
            self.terms.begin(term, index);
        }
        let Some(last) = self.terms.0.last_mut().filter(|it| it.proposal.is_none()) else {
            return Ok(false);
        };
        last.proposal = proposal;
        last.empty_to += u64::from(proposal.is_none() && last.empty_to + 1 == index);
        // This cannot fail: there are only numbers.
        let json = serde_json::to_vec(&self.terms).unwrap_or_default();
        self.store.put(META, RECORD, &json, false).map(|()| is_new || proposal.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(starts: &[(u64, u64, u64)]) -> Terms {
        let start = |&(term, index, id)| TermStart {
            term,
            index,
            proposal: Some((index + 1, id)),
            empty_to: index,
            is_partial: false,
        };
        Terms(starts.iter().map(start).collect())
    }

    #[test]
    fn lagging_and_shortened_lists_do_not_contradict() {
        let whole = terms(&[(2, 2, 7), (3, 10, 8), (5, 20, 9)]);
        for (part, applied) in [(&whole.0[..1], 9), (&whole.0[1..], 30), (&[][..], 30)] {
            let part = Terms(part.to_vec());
            assert!(!part.contradicts(applied, &whole) && !whole.contradicts(30, &part));
        }
    }

    #[test]
    fn two_leaders_of_one_term_contradict_wherever_their_first_proposals_are() {
        let term = |proposal, empty_to| {
            Terms(vec![TermStart { term: 3, index: 10, proposal, empty_to, is_partial: false }])
        };
        let early = term(Some((12, 7)), 11);
        for (other, differs) in [
            (term(Some((13, 8)), 12), true),
            (term(Some((11, 8)), 10), true),
            (term(None, 12), true),
            (term(None, 11), false),
            // An earlier release has applied the entries in between.
            (term(Some((20, 8)), 10), false),
        ] {
            assert_eq!(early.contradicts(30, &other), differs, "{other:?}");
            assert_eq!(other.contradicts(30, &early), differs, "{other:?}");
        }
    }

    #[test]
    fn list_that_begins_within_a_term_shows_a_fork() {
        let within = |term, index| {
            Terms(vec![TermStart { term, index, proposal: None, empty_to: 0, is_partial: true }])
        };
        let whole = terms(&[(2, 2, 7), (3, 10, 8)]);
        for (own, applied, differs) in [
            (within(2, 5), 9, false),
            (within(3, 10), 15, false),
            (within(3, 12), 15, false),
            (within(2, 5), 10, true),
            (within(2, 12), 12, true),
        ] {
            assert_eq!(own.contradicts(applied, &whole), differs, "{own:?} at {applied}");
            assert!(differs || !whole.contradicts(30, &own), "{own:?}");
        }
        assert!(within(2, 12).contradicts(12, &within(3, 11)));
        assert!(!within(2, 5).is_forgotten_by(9, &within(2, 40)));
        assert!(within(2, 5).is_forgotten_by(9, &within(3, 40)));
    }

    #[test]
    fn fingerprint_depends_only_on_the_entries_up_to_its_index() {
        let own = terms(&[(2, 2, 7), (3, 10, 8), (4, 20, 9)]);
        let agrees = |other: &[(u64, u64, u64)], index: u64| {
            terms(other).fingerprint(index) == own.fingerprint(index)
        };
        assert!(agrees(&[(3, 10, 8)], 15) && agrees(&[(3, 10, 8), (4, 20, 1)], 20));
        assert!(!agrees(&[(3, 10, 1)], 15) && !agrees(&[(3, 10, 1), (4, 20, 9)], 20));
        assert_eq!(terms(&[(4, 20, 9)]).fingerprint(20), None);
    }

    #[test]
    fn forks_contradict() {
        let (old, new) = (terms(&[(2, 2, 7)]), terms(&[(2, 2, 7), (3, 10, 8)]));
        assert!(old.contradicts(10, &new), "term 2 has the entry 10 on one side only");
        for other in [(4, 10, 8), (3, 11, 8), (3, 10, 9)] {
            assert!(new.contradicts(15, &terms(&[(2, 2, 7), other])), "{other:?}");
        }
    }
}
