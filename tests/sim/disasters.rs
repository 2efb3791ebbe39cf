//! Disasters: lost disks and restores from backup. Afterwards, members with the same IDs may belong to two different
//! histories.
//!
//! At most one history has a quorum. It is `World::committed_history`, and clients use only its members. The other
//! members form the *minority* and are checked against their own history. The usual checks therefore prove that no
//! member applies an entry or a snapshot from the other history, or follows its leader. At the end, minority members
//! must still be running with their data, and two members must reject each other exactly if their histories differ.

use crate::backup::Backup;
use crate::committed::{Check, CommittedHistory, FOUNDING};
use crate::invariants::RaftInvariants;
use crate::member::{LEASE_TTL_MIN_S, Member};
use crate::world::{Event, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disaster {
    /// One of the cluster's initial members starts late, when the others may already be serving.
    LateFounder,
    /// A majority of the members lose their disks and bootstrap a new, empty cluster. The other members keep their data
    /// and are down meanwhile.
    LostDisks,
    /// All members stop. Some are restored from a backup, and the others start empty.
    PartialRestore,
    FullRestore,
    /// Members are restored one by one while the others run. The operator may stop halfway.
    RollingRestore,
}

impl Disaster {
    pub const ALL: [Disaster; 5] = [
        Disaster::LateFounder,
        Disaster::LostDisks,
        Disaster::PartialRestore,
        Disaster::FullRestore,
        Disaster::RollingRestore,
    ];

    /// Returns the name under which the simulator's report counts this kind of disaster.
    pub fn name(self) -> &'static str {
        match self {
            Disaster::LateFounder => "founders that started late",
            Disaster::LostDisks => "majorities that lost their disks",
            Disaster::PartialRestore => "restores of some members",
            Disaster::FullRestore => "restores of all members",
            Disaster::RollingRestore => "restores beside running members",
        }
    }
}

/// The steps in which the simulator plays out a disaster, such as a loss of disks or a restore from backup. A step that
/// is not possible yet is retried later.
#[derive(Clone, Copy)]
pub enum Stage {
    LoseDisks,
    /// Waits until the members that lost their disks have formed a new cluster and committed its unique ID. If the
    /// members with the old data came back earlier, the empty members could join their old cluster.
    AwaitHistory,
    /// Starts the members that the simulator has kept stopped during the disaster.
    Return,
    Backup,
    Restore,
    RestoreNext,
}

const RETRY_US: u64 = 20_000;

/// A loss of disks or a restore can split the members into two clusters with unrelated logs. This struct holds the
/// committed entries and the Raft invariant checker of the cluster that has no quorum.
pub struct Minority {
    pub committed_history: CommittedHistory,
    pub invariants: RaftInvariants,
}

impl Minority {
    fn new(committed_history: CommittedHistory) -> Minority {
        Minority { committed_history, invariants: RaftInvariants::default() }
    }
}

/// A restore from backup that is in progress: the backup, and the IDs of the members restored so far.
pub struct Restore {
    backup: Backup,
    restored: Vec<u64>,
}

impl World {
    pub fn plan_disaster(&mut self) {
        let stage = match self.params.disaster {
            None => return,
            Some(Disaster::LateFounder) => {
                let id = self.shuffled_members()[0];
                self.member(id).is_kept_down = true;
                self.count(Disaster::LateFounder.name());
                Stage::Return
            }
            Some(Disaster::LostDisks) => Stage::LoseDisks,
            Some(_) => Stage::Backup,
        };
        // Favour the first seconds, in which the history gets its ID.
        let latest_us = self.disasters.pick(&[2_500_000, self.params.faulty_us * 2 / 3]);
        let at_us = self.disasters.below(latest_us + 1);
        self.plan(at_us, 0, Event::Disaster(stage));
    }

    pub fn continue_disaster(&mut self, stage: Stage) {
        let next = match stage {
            Stage::AwaitHistory if self.committed_history.history_id_index.is_none() => Some(stage),
            Stage::AwaitHistory => Some(Stage::Return),
            Stage::Return => {
                for id in self.member_ids() {
                    if std::mem::take(&mut self.member(id).is_kept_down) {
                        self.start_soon(id);
                    }
                }
                None
            }
            _ if self.is_healed => None,
            Stage::LoseDisks => Some(if self.lose_disks() { Stage::AwaitHistory } else { stage }),
            Stage::Backup => Some(if self.back_up() { Stage::Restore } else { stage }),
            Stage::Restore if self.params.disaster == Some(Disaster::RollingRestore) => {
                self.begin_rolling_restore();
                Some(Stage::RestoreNext)
            }
            Stage::Restore => {
                self.restore_at_once();
                None
            }
            Stage::RestoreNext => self.restore_next().then_some(stage),
        };
        let delay_us = match next {
            None => return,
            Some(Stage::LoseDisks | Stage::AwaitHistory | Stage::Backup) => RETRY_US,
            Some(_) => {
                let most_us = self.disasters.pick(&[RETRY_US, 1_000_000, 3_000_000]);
                self.disasters.below(most_us)
            }
        };
        self.plan(self.now_us + delay_us, 0, Event::Disaster(next.expect("it has a delay")));
    }

    pub fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("a member")
    }

    fn shuffled_members(&mut self) -> Vec<u64> {
        let mut ids = self.member_ids();
        ids.sort_by_cached_key(|_| self.disasters.next_u64());
        ids
    }

    fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }

    fn start_soon(&mut self, id: u64) {
        let at_us = self.now_us + self.disasters.below(500_000);
        self.plan(at_us, id, Event::Start);
    }

    fn empty_history(&self) -> CommittedHistory {
        CommittedHistory::new(self.params.members, LEASE_TTL_MIN_S)
    }

    /// Wipes the disks of a majority of the members, which then bootstrap a new cluster. Returns whether it did so.
    ///
    /// Nothing is wiped until the old cluster has committed the entry with its unique ID. Each member that keeps its
    /// disks must also know of that commit, except for a single such member that knows of no commit at all.
    fn lose_disks(&mut self) -> bool {
        let Some(id_index) = self.committed_history.history_id_index else { return false };
        let ids = self.shuffled_members();
        let (wiped, survivors) = ids.split_at(self.majority());
        let commits: Vec<u64> =
            survivors.iter().map(|id| self.crash_and_read_commit(*id)).collect();
        let are_bound = commits.iter().all(|commit| id_index <= *commit);
        // A survivor that knows of no commit has no data to keep. It may join the new history, or report a conflict.
        if !are_bound && commits != [FOUNDING] {
            survivors.iter().for_each(|id| self.start_soon(*id));
            return false;
        }
        for id in wiped {
            self.stop(*id);
            self.member(*id).wipe();
            self.start_soon(*id);
        }
        for (id, commit) in survivors.iter().zip(commits) {
            let member = self.member(*id);
            (member.is_kept_down, member.is_in_minority, member.kept_index) =
                (true, are_bound, commit);
        }
        self.minority = Some(Minority::new(self.empty_history()));
        self.swap_histories();
        self.count(Disaster::LostDisks.name());
        if !are_bound {
            self.member(survivors[0]).may_stay_behind = true;
            self.avoided_by_clients = Some(survivors[0]);
            self.count("survivors that knew of no commit");
        }
        true
    }

    /// Stops a member, and returns the commit index that it recovers from its disks.
    fn crash_and_read_commit(&mut self, id: u64) -> u64 {
        self.stop(id);
        self.start(id);
        let commit = self.process(id).server.node().raft().commit_index().0;
        self.stop(id);
        commit
    }

    fn back_up(&mut self) -> bool {
        let id = self.shuffled_members()[0];
        let process = self.member(id).process.as_mut().filter(|process| process.is_open);
        let backup = process.map(|process| Backup::of(&mut process.server.node_mut().applier));
        self.restore = backup.map(|backup| Restore { backup, restored: Vec::new() });
        self.restore.is_some()
    }

    /// Returns the expected state of a new cluster that has just been restored from the backup.
    fn restored_history(&self) -> CommittedHistory {
        let Restore { backup, .. } = self.restore.as_ref().expect("a backup was made");
        self.committed_history.restored(backup.index, self.empty_history())
    }

    /// Restores member `id` from the backup and schedules its start. Returns whether a majority of the members is now
    /// restored.
    fn restore_member(&mut self, id: u64) -> bool {
        self.stop(id);
        let Restore { backup, restored } = self.restore.as_mut().expect("a backup was made");
        backup.restore(self.members.get_mut(&id).expect("a member"));
        restored.push(id);
        let has_majority = restored.len() > self.members.len() / 2;
        for member in self.members.values_mut() {
            member.is_in_minority = restored.contains(&member.id) != has_majority;
        }
        self.start_soon(id);
        has_majority
    }

    fn restore_at_once(&mut self) {
        let ids = self.shuffled_members();
        let disaster = self.params.disaster.expect("it is under way");
        let count = match disaster {
            Disaster::FullRestore => ids.len(),
            _ if self.disasters.one_in(2) => 1,
            _ => 1 + self.disasters.index(ids.len() - 1),
        };
        for id in &ids {
            self.stop(*id);
            self.member(*id).wipe();
            self.start_soon(*id);
        }
        ids[..count].iter().for_each(|id| _ = self.restore_member(*id));
        let mut histories = [self.restored_history(), self.empty_history()];
        if count < self.majority() {
            histories.reverse();
        }
        let [serving, apart] = histories.map(Minority::new);
        self.minority = Some(serving);
        self.swap_histories();
        self.minority = Some(apart);
        self.count(disaster.name());
    }

    fn begin_rolling_restore(&mut self) {
        self.minority = Some(Minority::new(self.restored_history()));
        self.restore_next();
        self.count(Disaster::RollingRestore.name());
    }

    /// Restores one more member from the backup while the others keep running. Returns whether the simulated operator
    /// will go on to restore another member.
    fn restore_next(&mut self) -> bool {
        let mut ids = self.shuffled_members();
        let restored = &self.restore.as_ref().expect("a backup was made").restored;
        let had_majority = restored.len() >= self.majority();
        ids.retain(|id| !restored.contains(id));
        if self.restore_member(ids[0]) && !had_majority {
            self.swap_histories();
        }
        ids.len() > 1 && !self.disasters.one_in(4)
    }

    /// A disaster has split the members into two clusters with unrelated logs, and the quorum has just passed from one
    /// to the other. Points all checks at the cluster that now has the quorum. Clients reconnect and drop their watches
    /// and locks, as after any data loss.
    fn swap_histories(&mut self) {
        let claims = self.check_claims();
        self.require(claims);
        self.claims.clear();
        self.restart_clients();
        self.history.restart();
        self.leases.restart();
        let Minority { committed_history, invariants } =
            self.minority.as_mut().expect("there is another history");
        std::mem::swap(&mut self.committed_history, committed_history);
        std::mem::swap(&mut self.invariants, invariants);
        self.check_leases();
    }

    /// Returns member `id`, together with the committed entries and the Raft invariant checker of its cluster. After a
    /// loss of disks or a restore, the members can be split into two clusters with unrelated logs. Returns
    /// `None` if no model describes the member.
    pub fn history_of(
        &mut self,
        id: u64,
    ) -> Option<(&mut Member, &mut CommittedHistory, &mut RaftInvariants)> {
        let member = self.members.get_mut(&id).filter(|_| self.params.has_model())?;
        if member.is_stray || member.facts.is_known_copy {
            return None;
        }
        Some(match self.minority.as_mut().filter(|_| member.is_in_minority) {
            Some(Minority { committed_history, invariants }) => {
                (member, committed_history, invariants)
            }
            None => (member, &mut self.committed_history, &mut self.invariants),
        })
    }

    /// Checks which peers each member refuses, after a disaster may have split the members into two clusters with
    /// unrelated logs. A member must never refuse a peer of its own cluster. With `is_quiescent` (faults and client
    /// requests have ended), it must also refuse every peer of the other cluster.
    pub fn check_refusals(&self, is_quiescent: bool) -> Check {
        if !self.params.has_model() {
            return Ok(());
        }
        // A member learns that a peer was restored only from their next connection.
        let may_be_outdated =
            !is_quiescent && self.params.disaster == Some(Disaster::RollingRestore);
        for (id, member) in self.members.iter().filter(|(_, member)| !member.may_stay_behind) {
            let Some(process) = &member.process else { continue };
            let others =
                self.members.values().filter(|other| other.is_in_minority != member.is_in_minority);
            let expected: Vec<u64> = others.map(|other| other.id).collect();
            let refused: Vec<_> = process.server.node().other_histories().collect();
            if ringd::internals::knows_of_fork(process.server.node()) {
                return Err(format!("member {id} takes its history for forked"));
            }
            let is_wrong = refused.iter().any(|(other, _)| !expected.contains(&other.0));
            if (is_wrong && !may_be_outdated) || (is_quiescent && refused.len() != expected.len()) {
                return Err(format!(
                    "member {id} refuses {refused:?}, and {expected:?} are of another history"
                ));
            }
        }
        Ok(())
    }

    /// Checks the members that a disaster has left in a separate cluster without a quorum: they must have kept their
    /// data, and must have no leader. Called after faults and client requests have ended.
    pub fn check_minority(&mut self) -> Check {
        for id in self.member_ids() {
            let Some((member, committed_history, _)) =
                self.history_of(id).filter(|it| it.0.is_in_minority)
            else {
                continue;
            };
            let process = member.process.as_mut().expect("everybody runs");
            process
                .compare_all(committed_history)
                .map_err(|error| format!("member {id}: {}", String::from(error)))?;
            let node = process.server.node();
            node.applier.store.check().map_err(|error| format!("member {id}: {error}"))?;
            if node.applier.applied_index() < member.kept_index {
                return Err(format!("member {id} has lost its entry {}", member.kept_index));
            }
            if let Some(leader) = node.raft().leader() {
                return Err(format!("member {id} is in the minority, but has the leader {leader}"));
            }
            self.count("members that stayed apart");
        }
        Ok(())
    }
}
