//! Applies membership changes. The resulting Raft configuration is written in the same transaction as the members and
//! the applied index, so all three are consistent after a restart.

use super::{Applier, ApplyError, Notice, Outcome, state};
use crate::membership::{ChangeError, Cluster, ProposedChange};
use crate::mvcc::MvccError;
use crate::store::Corruption;

impl Applier {
    /// The current Raft configuration, encoded. `None` before the first membership change.
    pub fn configuration(&self) -> Result<Option<&[u8]>, MvccError> {
        Ok(state::configuration(&self.store)?)
    }

    /// Applies a change that both `Cluster::check` and Raft have accepted. `configuration` is the encoded Raft
    /// configuration after the change.
    pub fn apply_change(
        &mut self,
        index: u64,
        term: u64,
        proposed: &ProposedChange,
        configuration: &[u8],
    ) -> Result<Outcome, Corruption> {
        self.advance(index, term);
        let before: Vec<u64> = self.cluster.removed().collect();
        if let Some(member) = self.cluster.change(&proposed.change) {
            state::put_member(&mut self.store, member)?;
        }
        for id in self.cluster.removed().filter(|id| !before.contains(id)) {
            state::remove_member(&mut self.store, id)?;
        }
        state::set_configuration(&mut self.store, configuration)?;
        self.notices.push(Notice::MembersChanged);
        Ok(Outcome { id: proposed.proposal, result: Ok(self.reply(Vec::new())) })
    }

    /// Applies an entry that leaves a joint configuration. It changes only the Raft configuration, not the members.
    pub fn apply_configuration(
        &mut self,
        index: u64,
        term: u64,
        configuration: &[u8],
    ) -> Result<Outcome, Corruption> {
        self.advance(index, term);
        state::set_configuration(&mut self.store, configuration)?;
        Ok(Outcome { id: 0, result: Ok(self.reply(Vec::new())) })
    }

    /// Clears the provisional member list of a member that is joining a cluster. The member used that list only to find
    /// the cluster. Called before the member applies the cluster's first log entry.
    pub fn forget_members(&mut self) -> Result<(), Corruption> {
        let ids: Vec<u64> = self.cluster.members().map(|member| member.id).collect();
        ids.into_iter().try_for_each(|id| state::forget_member(&mut self.store, id))?;
        self.cluster = Cluster::restore(self.cluster.id, []);
        Ok(())
    }

    /// Counts the log entry of a rejected membership change as applied, without changing the members. Returns `error`
    /// as the outcome for the proposer.
    pub fn refuse_change(
        &mut self,
        index: u64,
        term: u64,
        proposal: u64,
        error: ChangeError,
    ) -> Outcome {
        // The entry still counts as applied, or the next one would not follow it.
        self.advance(index, term);
        Outcome { id: proposal, result: Err(ApplyError::Change(error)) }
    }
}
