//! Membership changes: their encoding in the log, and their validation.
//!
//! Invariant: whether a change is valid depends only on the current members, so all members that apply it agree.

use serde::{Deserialize, Serialize};

use super::{Cluster, Member};

/// A membership change. It adds or removes at most one voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a voter, or a learner if `is_learner` is set.
    Add(Member),
    /// A learner becomes a voter.
    Promote(u64),
    Remove(u64),
    UpdatePeerUrls {
        id: u64,
        peer_urls: Vec<String>,
    },
}

/// A membership change with its proposal ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProposedChange {
    pub proposal: u64,
    pub change: Change,
}

/// Why a membership change is invalid. The messages are the same as etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("member not found")]
    NotFound,
    #[error("member ID already exist")]
    IdExists,
    #[error("the member has been permanently removed from the cluster")]
    IdRemoved,
    #[error("Peer URLs already exists")]
    PeerUrlExists,
    #[error("can only promote a learner member")]
    NotLearner,
    #[error("too many learner members in cluster")]
    TooManyLearners,
    /// No voter would remain, or the cluster would exceed the maximum number of members.
    #[error("re-configuration failed due to not enough started members")]
    Impossible,
}

const VERSION: u8 = 1;
/// The version byte that marks an encoded membership change as subject to `--max-learners`. It is used while the
/// cluster has etcd members, because they reject a change that exceeds this limit.
const VERSION_LIMITED: u8 = 2;

impl ProposedChange {
    /// Encodes the change as `version 1 | proposal u64 LE | JSON of the change`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.proposal.to_le_bytes());
        // This cannot fail: all fields are strings, numbers or lists of strings.
        out.extend(serde_json::to_vec(&self.change).unwrap_or_default());
        out
    }

    /// Encodes the change like `encode`, and marks it as subject to `--max-learners`. Used while the cluster has etcd
    /// members, which enforce that limit.
    pub fn encode_limited(&self) -> Vec<u8> {
        let mut out = self.encode();
        out[0] = VERSION_LIMITED;
        out
    }

    /// Whether the encoded membership change in `bytes` is marked as subject to `--max-learners`.
    pub fn is_limited(bytes: &[u8]) -> bool {
        bytes.first() == Some(&VERSION_LIMITED)
    }

    pub fn decode(bytes: &[u8]) -> Option<ProposedChange> {
        let (&version, rest) = bytes.split_first()?;
        let (proposal, change) = rest.split_first_chunk()?;
        let change = serde_json::from_slice(change).ok()?;
        let proposal = u64::from_le_bytes(*proposal);
        [VERSION, VERSION_LIMITED].contains(&version).then_some(ProposedChange { proposal, change })
    }
}

impl Cluster {
    /// Checks whether a change is valid for the current members.
    pub fn check(&self, change: &Change) -> Result<(), ChangeError> {
        let (id, urls) = match change {
            Change::Add(member) => (member.id, member.peer_urls.as_slice()),
            Change::Promote(id) | Change::Remove(id) => (*id, [].as_slice()),
            Change::UpdatePeerUrls { id, peer_urls } => (*id, peer_urls.as_slice()),
        };
        // Check this first: a removed ID is no longer a member, so it could otherwise be added again.
        if self.is_removed(id) {
            return Err(ChangeError::IdRemoved);
        }
        match (change, self.member(id)) {
            // ID 0 means "no member", for example in the vote of the hard state.
            (Change::Add(_), None) if id == 0 => return Err(ChangeError::NotFound),
            (Change::Add(_), None) => {}
            (Change::Add(_), Some(_)) => return Err(ChangeError::IdExists),
            (_, None) => return Err(ChangeError::NotFound),
            (Change::Promote(_), Some(member)) if !member.is_learner => {
                return Err(ChangeError::NotLearner);
            }
            (_, Some(_)) => {}
        }
        // An update may keep some of the member's own URLs.
        let others = self.members().filter(|member| member.id != id);
        let mut taken = others.flat_map(|member| &member.peer_urls);
        if taken.any(|url| urls.contains(url)) {
            return Err(ChangeError::PeerUrlExists);
        }
        Ok(())
    }

    /// Applies a change that has passed `check`. Returns the added or updated member.
    pub fn change(&mut self, change: &Change) -> Option<&Member> {
        let id = match change {
            Change::Add(member) => {
                self.insert(member.clone());
                member.id
            }
            Change::Promote(id) => {
                self.member_mut(*id)?.is_learner = false;
                *id
            }
            Change::Remove(id) => {
                self.remove(*id);
                return None;
            }
            Change::UpdatePeerUrls { id, peer_urls } => {
                self.member_mut(*id)?.peer_urls.clone_from(peer_urls);
                *id
            }
        };
        self.member(id)
    }
}
