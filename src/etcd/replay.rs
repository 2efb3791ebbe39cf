//! Determines the members of an etcd cluster as etcd up to 3.6 does: from Raft's configuration.
//!
//! The member records in the database or the v2 store can differ from that configuration. They may list members from
//! before a restore, and a learner whose URL was updated is recorded as a voter. The configuration is stored only in
//! snapshots, so later changes are replayed from the log, which also contains changes that etcd rejected.

use std::collections::{BTreeMap, BTreeSet};

use super::entries::{self, Unreadable};
use super::members::Known;
use super::messages::{self, ConfState};
use crate::membership::{Change, Cluster, Member};

/// For each member in Raft's configuration, whether it is a learner.
pub(crate) type Roles = BTreeMap<u64, bool>;

pub(crate) fn roles_of(state: &ConfState) -> Roles {
    let voters = state.voters.iter().map(|id| (*id, false));
    voters.chain(state.learners.iter().map(|id| (*id, true))).collect()
}

/// Parses the Raft configuration that etcd stores as JSON in its database (key `confState`, bucket `meta`). Returns for
/// each member whether it is a learner.
pub(crate) fn roles_of_json(json: &[u8]) -> Option<Roles> {
    #[derive(serde::Deserialize)]
    struct Stored {
        voters: Option<Vec<u64>>,
        learners: Option<Vec<u64>>,
    }
    let Stored { voters, learners } = serde_json::from_slice(json).ok()?;
    let (voters, learners) = (voters.unwrap_or_default(), learners.unwrap_or_default());
    Some(roles_of(&ConfState { voters, learners, auto_leave: false }))
}

/// Why the member list of an etcd cluster cannot be determined from etcd's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MembersError {
    #[error(
        "member {0:x} is in Raft's configuration, but etcd has no record of it; replace this member with a new one"
    )]
    NoRecord(u64),
    #[error(
        "the log and the database name different members; start etcd, wait until it is healthy, and stop it again"
    )]
    Disagreement,
}

/// The member list of an etcd cluster, corrected to agree with Raft's configuration.
#[derive(Debug)]
pub(crate) struct Members {
    pub cluster: Cluster,
    /// Warnings for the operator: one for each member that etcd's member list describes differently from Raft's
    /// configuration.
    pub warnings: Vec<String>,
}

/// Builds an etcd cluster's member list so that it agrees with Raft's configuration, given as `roles`. `roles` decides
/// who is a member and who is a learner. Each member's name and URLs are looked up in the member list `records`, and
/// failing that in the fallback list `others`.
pub(crate) fn reconcile(
    roles: &Roles,
    records: &Cluster,
    others: &Cluster,
) -> Result<Members, MembersError> {
    let mut warnings = Vec::new();
    for stale in records.members().filter(|member| !roles.contains_key(&member.id)) {
        warnings.push(format!(
            "etcd lists member {:x} ({}), which is not in Raft's configuration; it is left out. If etcd members stay in \
             the cluster, remove it with `etcdctl member remove` before you add a member at its URL",
            stale.id,
            stale.peer_urls.join(",")
        ));
    }
    let mut members = Vec::new();
    for (&id, &is_learner) in roles {
        // The peer URLs are only in the records, so a member without one could not be reached.
        let record = records.member(id).or(others.member(id)).ok_or(MembersError::NoRecord(id))?;
        if is_learner && !record.is_learner {
            warnings.push(format!(
                "etcd lists member {id:x} as a voter, but it is a learner in Raft's configuration, and stays one. Do \
                 not promote it while an etcd member leads"
            ));
        }
        members.push(Member { is_learner, ..record.clone() });
    }
    // Raft's configuration wins here too: a member that is listed as removed would be refused by its peers.
    let removed = records.removed().filter(|id| !roles.contains_key(id));
    Ok(Members { cluster: Cluster::restore(records.id, members).with_removed(removed), warnings })
}

/// What etcd's bbolt database says about the members, as of the last log entry applied to it.
pub(crate) struct Database<'a> {
    pub members: &'a Cluster,
    /// Whether the member records in this database are the ones against which etcd validates membership changes. False
    /// for etcd up to 3.5, which uses the records in its v2 store instead.
    pub is_authority: bool,
    /// The Raft configuration (voters and learners) stored in the database. etcd 3.5 and later write it with each
    /// accepted membership change. After a restore from a backup, it describes the old cluster until the next
    /// membership change.
    pub roles: Option<&'a Roles>,
}

impl Database<'_> {
    fn role(&self, id: u64) -> Option<bool> {
        self.roles?.get(&id).copied()
    }

    /// Whether the database shows that `id` is a member or once was one.
    fn knows(&self, id: u64) -> bool {
        self.members.member(id).is_some() || self.members.is_removed(id) || self.role(id).is_some()
    }
}

/// Computes the members of an etcd cluster. It starts from a snapshot, and replays the log's membership changes up to
/// the last entry that etcd applied to its database.
pub(crate) struct Replay<'a> {
    database: Database<'a>,
    /// The member records that etcd's v2 store would hold after the entries replayed so far.
    records: Cluster,
    roles: Roles,
    removed: BTreeSet<u64>,
    has_changed: bool,
    pub version: Option<String>,
}

impl<'a> Replay<'a> {
    pub fn new(snapshot: Known, roles: Roles, database: Database<'a>) -> Replay<'a> {
        Replay {
            database,
            removed: snapshot.cluster.removed().collect(),
            records: snapshot.cluster,
            roles,
            has_changed: false,
            version: snapshot.version,
        }
    }

    pub fn apply(&mut self, entry: &messages::Entry) -> Result<(), Unreadable> {
        let Some(change) = entries::change_in(entry)? else {
            let version = entries::apply_to_members(entry, &mut self.records)?;
            self.version = version.or(self.version.take());
            return Ok(());
        };
        if !self.was_accepted(&change) {
            return Ok(());
        }
        self.records.change(&change);
        match change {
            Change::Add(member) => drop(self.roles.insert(member.id, member.is_learner)),
            Change::Promote(id) => drop(self.roles.insert(id, false)),
            Change::Remove(id) => {
                self.removed.insert(id);
                if self.roles.remove(&id).is_none() {
                    // Only a stale record was removed. Raft's configuration has not changed.
                    return Ok(());
                }
            }
            Change::UpdatePeerUrls { id, .. } => {
                // etcd up to 3.6 overwrites the role in the record. Raft keeps its own.
                if let Some(record) = self.records.member_mut(id) {
                    record.is_learner = false;
                }
                return Ok(());
            }
        }
        self.has_changed = true;
        Ok(())
    }

    fn was_accepted(&self, change: &Change) -> bool {
        let is_valid = self.records.check(change).is_ok();
        match change {
            Change::Add(Member { id, .. })
                if self.roles.contains_key(id) || self.removed.contains(id) =>
            {
                false
            }
            // The log does not say whether etcd accepted a change, but an accepted member leaves a
            // trace in the database.
            Change::Add(member) if self.database.is_authority => self.database.knows(member.id),
            Change::Add(member) => {
                // The learner limit is set by an etcd flag that is unknown here, but it is at least 1.
                let may_exceed = member.is_learner && self.records.members().any(|m| m.is_learner);
                is_valid && (!may_exceed || self.database.knows(member.id))
            }
            Change::Promote(id) => {
                // After an update of the learner, etcd 3.7 accepts its promotion and older versions refuse it.
                self.roles.get(id) == Some(&true)
                    && (is_valid || self.database.role(*id) == Some(false))
            }
            // A member may be in Raft's configuration although the v2 store has no record of it.
            Change::Remove(id) => is_valid || self.roles.contains_key(id),
            Change::UpdatePeerUrls { .. } => is_valid,
        }
    }

    /// Returns the members after the replayed membership changes. Fails if they differ from the Raft configuration
    /// stored in etcd's database, because continuing with a wrong voter list would split the cluster.
    pub fn finish(self) -> Result<Members, MembersError> {
        // Without a replayed change, the stored configuration may still be that from before a restore.
        if self.has_changed && self.database.roles.is_some_and(|roles| *roles != self.roles) {
            return Err(MembersError::Disagreement);
        }
        let (stored, replayed) = (self.database.members, &self.records);
        let (records, others) =
            if self.database.is_authority { (stored, replayed) } else { (replayed, stored) };
        let mut members = reconcile(&self.roles, records, others)?;
        members.cluster.id = stored.id;
        Ok(members)
    }
}
