//! Start tokens, which show that a data directory is a copy or was rolled back.
//!
//! Each start draws a random token, and appends it to a [`Chain`] in the data directory. The leader stores each member's
//! latest token in the replicated state. A chain that lacks the stored token has missed a start of its member. A counter
//! would not do, because a copy that restarts often overtakes the original.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Applier;
use super::envelope::{self, Kind, START_FIELD};
use super::state::META;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"starts";
/// Maximum length of a chain. Further starts use the last token again, until the cluster has stored one.
const TOKENS_MAX: usize = 64;

/// One start of a member.
#[derive(Clone, Copy, Debug, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    /// The first token of the data directory.
    origin: u64,
    /// The number of starts before this one.
    number: u64,
    pub token: u64,
    /// In a stored start: the origin of the member's directory before this one. It is no part of the start's identity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former_origin: Option<u64>,
}

impl PartialEq for Start {
    fn eq(&self, other: &Start) -> bool {
        (self.origin, self.number, self.token) == (other.origin, other.number, other.token)
    }
}

impl Start {
    /// This start, as it is stored in the place of `old`.
    fn after(self, old: Option<Start>) -> Start {
        let former = |old: Start| {
            if old.origin == self.origin { old.former_origin } else { Some(old.origin) }
        };
        Start { former_origin: old.and_then(former).or(self.former_origin), ..self }
    }
}

/// The latest starts of a data directory, from the last one that the cluster is known to have stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chain {
    origin: u64,
    /// The number of the start with the first token.
    first: u64,
    tokens: Vec<u64>,
    /// Whether the chain began in a directory in which release 0.3.0 had run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_inherited: bool,
}

impl Chain {
    /// The empty chain of a directory in which release 0.3.0 has run. A member is upgraded from that only once.
    pub fn inherited() -> Chain {
        Chain::default().as_inherited()
    }

    /// This chain, for a directory that cannot have been made anew if any other origin is stored.
    pub fn as_inherited(&self) -> Chain {
        Chain { is_inherited: true, ..self.clone() }
    }

    /// Appends `token`, and drops the starts before `stored`.
    pub fn extended(&self, token: u64, stored: Option<Start>) -> Chain {
        if self.tokens.is_empty() {
            return Chain { origin: token, first: 0, tokens: vec![token], ..*self };
        }
        let mut chain = self.clone();
        if let Some(stored) = stored.filter(|stored| self.get(stored.number) == Some(*stored)) {
            chain.tokens.drain(..(stored.number - self.first) as usize);
            chain.first = stored.number;
        }
        if chain.tokens.len() < TOKENS_MAX {
            chain.tokens.push(token);
        }
        chain
    }

    fn get(&self, number: u64) -> Option<Start> {
        let token = *self.tokens.get(usize::try_from(number.checked_sub(self.first)?).ok()?)?;
        Some(Start { origin: self.origin, number, token, former_origin: None })
    }

    pub fn last(&self) -> Option<Start> {
        self.get(self.first.checked_add(self.tokens.len().checked_sub(1)? as u64)?)
    }

    /// Whether `start` was made on this directory, or on one with the same first start.
    pub fn has_origin_of(&self, start: Start) -> bool {
        self.origin == start.origin
    }

    /// Whether the directory has missed the start `stored`. One of another origin is from before the upgrade, or was made
    /// anew, as by `ringd adopt`. In the second case only the directory that it has replaced is known to be old.
    pub fn has_missed(&self, stored: Start) -> bool {
        match self.origin == stored.origin {
            true => stored.number >= self.first && self.get(stored.number) != Some(stored),
            false => self.is_inherited || stored.former_origin == Some(self.origin),
        }
    }
}

/// The latest stored start of each member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Starts(BTreeMap<u64, Start>);

impl Starts {
    pub(super) fn load(store: &Store) -> Result<Starts, Corruption> {
        let record = store.view().get(META, RECORD)?;
        Ok(record.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default())
    }

    /// The starts that `entry` stores, if it is such an entry.
    pub fn in_entry(entry: &[u8]) -> Option<Starts> {
        serde_json::from_slice(envelope::field_of(entry, START_FIELD)?).ok()
    }

    pub fn of(&self, member: u64) -> Option<Start> {
        self.0.get(&member).copied()
    }

    /// The starts to store for `new` ones. A directory that was made anew, as by `ringd adopt`, has lost this record, so
    /// its first start brings all others along.
    pub fn completed(&self, new: BTreeMap<u64, Start>) -> BTreeMap<u64, Start> {
        let is_anew =
            |(id, start): (&u64, &Start)| self.of(*id).is_some_and(|it| it.origin != start.origin);
        if new.iter().any(is_anew) { self.0.clone().into_iter().chain(new).collect() } else { new }
    }
}

/// Builds the entry that stores starts. etcd and earlier releases read it as a request to list the alarms.
pub(crate) fn entry(starts: BTreeMap<u64, Start>) -> Vec<u8> {
    let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
    // This cannot fail: there are only numbers.
    let json = serde_json::to_vec(&Starts(starts)).unwrap_or_default();
    prost::encoding::bytes::encode(START_FIELD, &json, &mut entry);
    entry
}

impl Applier {
    pub(crate) fn starts(&self) -> &Starts {
        &self.starts
    }

    pub(super) fn apply_starts(&mut self, entry: &[u8]) -> Result<(), Corruption> {
        let Some(Starts(new)) = Starts::in_entry(entry) else { return Ok(()) };
        for (id, start) in new {
            self.starts.0.insert(id, start.after(self.starts.of(id)));
        }
        self.starts.0.retain(|id, _| self.cluster.member(*id).is_some());
        self.store.put(META, RECORD, &serde_json::to_vec(&self.starts).unwrap_or_default(), false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_has_missed_the_next_start_however_often_it_restarts() {
        let mut copy = Chain::default().extended(1, None).extended(2, None);
        let common = copy.last();
        let original = copy.extended(3, common);
        let stored = original.last().unwrap();
        for token in 100..300 {
            assert!(copy.has_missed(stored), "before token {token}");
            copy = copy.extended(token, common);
        }
        assert_eq!(copy.tokens.len(), TOKENS_MAX);
    }

    #[test]
    fn directory_has_missed_the_starts_of_the_one_that_has_replaced_it() {
        let (old, adopted) =
            (Chain::default().extended(1, None), Chain::default().extended(2, None));
        assert!(!adopted.has_missed(old.last().unwrap()));
        let first = adopted.last().unwrap().after(old.last());
        let adopted = adopted.extended(3, Some(first));
        for stored in [first, adopted.last().unwrap().after(Some(first))] {
            assert!(old.has_missed(stored) && !adopted.has_missed(stored));
        }
    }

    #[test]
    fn first_start_of_an_adopted_directory_stores_all_starts_again() {
        let chain = |token| Chain::default().extended(token, None);
        let start = |chain: Chain| chain.last().unwrap();
        let stored = Starts([(1, start(chain(1))), (2, start(chain(2)))].into());
        let (restarted, adopted) = (start(chain(2).extended(3, None)), start(chain(4)));
        assert_eq!(stored.completed([(2, restarted)].into()), [(2, restarted)].into());
        assert_eq!(
            stored.completed([(2, adopted)].into()),
            [(1, start(chain(1))), (2, adopted)].into()
        );
    }

    #[test]
    fn original_has_missed_none_of_its_own_starts() {
        let (mut chain, mut all) = (Chain::default(), Vec::new());
        for token in 1..300 {
            // The cluster stores nothing for a long time, and later lags a little.
            let stored = all.iter().rev().nth(3).copied().filter(|_| token > 150);
            chain = chain.extended(token, stored);
            all.extend(chain.last());
            assert!(all.iter().all(|start| !chain.has_missed(*start)), "at token {token}");
        }
        assert!(chain.tokens.len() < 10);
        assert!(!Chain::default().extended(7, None).has_missed(all[9]), "a new directory");
    }
}
