//! What must hold in every run:
//!
//! - An acknowledged write survives, and there is one cluster. If a copy, a rollback or a second founding may have gone
//!   unnoticed, every write is in some data directory instead, and the members that meet raise an alarm. A member that
//!   cannot know of a write's commit saves the write when it is replaced, and logs that. If only a damaged log records
//!   the commit, that log is kept.
//! - No wrong value is served without an alarm, except within a second of the damage.
//! - The cluster removes no member that can go on, and none whose disk has no room for a successor.
//! - The leader proposes no change of members that leaves the running voters in a minority.
//! - The cluster heals, or says what a person must do; see `recovery`.

use std::collections::BTreeSet;

use ringd::internals::life::{Cause, DAMAGE_REMEDY, End};
use ringd::internals::{self, SPLIT_ALARM};
use ringd::membership::{Change, ProposedChange};
use ringd::node::Node;
use ringd::proto::etcdserverpb::AlarmType;
use ringd::raft::{ConfChange, EntryKind};

use super::ledger::{has_wrong_key, keys_of};
use super::operator::Task;
use crate::committed::Check;
use crate::member::Member;
use crate::world::World;

/// A leader must know that a member is down if that has had no turn for this long.
const NOTICED_US: u64 = 5_000_000;
/// A member that has served for this long must no longer be replaced for earlier damage.
const DOUBT_US: u64 = 10_000_000;

/// Verifies the whole store at once. The scrubber would take ten minutes for it.
pub(super) fn scrub(node: &mut Node) {
    if let Err(corruption) = node.applier.store.scrub_step(ringd::store::PageId(0), u32::MAX) {
        node.report_damage(corruption);
    }
}

pub(super) fn is_alarmed(node: &Node) -> bool {
    let alarms = &node.applier.alarms;
    alarms.active(AlarmType::Corrupt) || !alarms.get(SPLIT_ALARM).alarms.is_empty()
}

impl World {
    /// Checks that a process ends only for a fault that was injected.
    pub fn check_end(&mut self, id: u64, end: &End) {
        let (member, injected) = (&self.members[&id], &self.life.injected);
        let own = member.facts.id;
        let has_bad_data = member.has_had_damage()
            || member.is_stray
            || injected.lost.contains(&own)
            || self.is_in_doubt(own);
        let is_removed = match self.params.life {
            None => self.committed_history.model.removed.contains(&own),
            Some(_) => {
                self.life.removed.contains(&own)
                    || self.nodes().any(|(_, it)| it.applier.cluster.is_removed(own))
            }
        };
        let is_explained = match end {
            End::Removed { .. } | End::Restart(Cause::Removed(_)) => is_removed || has_bad_data,
            End::Restart(Cause::Orphaned) => injected.may_be_stopped || injected.may_have_forked,
            End::Restart(Cause::StoreReplaced) => has_bad_data || member.is_asked_to_replace,
            End::Restart(_) => has_bad_data,
            End::Failed(line) => {
                let is_joining =
                    self.params.life.is_some() && (member.store_disk.is_full || is_removed);
                // A founder without room for the restore makes the others exit too.
                let is_founding = !member.has_data
                    && self.members.values().any(|it| !it.has_data && it.has_failed_restore);
                // After a second loss of all volumes, a person must choose between the backup's timelines.
                let is_all_lost = injected.has_lost_everything
                    && self.members.values().all(|it| !it.has_data)
                    && injected.may_be_stopped;
                // A member exits if Raft meets the other side of a fork. Its data stays as it is.
                let has_met_fork = injected.may_have_forked
                    && ["has voted twice", "have diverged"].iter().any(|it| line.contains(it));
                has_bad_data || is_joining || is_founding || is_all_lost || has_met_fork
            }
        };
        self.require_that(is_explained, format_args!("member {id} ends without a fault: {end:?}"));
        // Without repairs, a member exits for its damage, and shows its writes to nobody.
        let is_off = self.params.life.as_ref().is_some_and(|life| life.repair == Some(false));
        // A log that was rolled back without its store looks damaged too.
        let exits_for = |line: &str| {
            member.is_damaged() || (injected.lost.contains(&own) && line.contains(DAMAGE_REMEDY))
        };
        if is_off && matches!(end, End::Failed(line) if exits_for(line)) {
            let writes = self.life.ledger.acknowledged_between(0, member.facts.applied);
            self.life.injected.only_in_damaged_log.entry(own).or_default().extend(writes);
        }
    }

    /// Follows what the member on host `id` knows after a turn, and checks each removal once.
    pub fn check_members_of(&mut self, id: u64) {
        let member = self.members.get_mut(&id).expect("it has a turn");
        let process = member.process.as_ref().expect("it has a turn");
        let (applier, life) = (&process.server.node().applier, &mut self.life);
        // A copy that reaches nobody cannot be refused. Like any member that is cut off, it serves only stale reads.
        let is_ready = process.server.node().is_ready();
        // A forced start makes any directory the original.
        member.facts.is_known_copy &= !(member.is_forced && is_ready);
        let is_serving_copy = member.facts.is_known_copy && is_ready;
        let known = || applier.cluster.members().map(|it| (it.id, it.is_learner));
        if life.injected.has_diverged && internals::has_store(process.server.node()) {
            member.facts.is_wrong = has_wrong_key(applier).unwrap_or(member.facts.is_wrong);
        }
        let mut removed = Vec::new();
        if !known().eq(member.known_members.iter().copied()) {
            (member.known_members, member.members_index) =
                (known().collect(), applier.applied_index());
            known().for_each(|(id, _)| _ = life.listed_us.entry(id).or_insert(self.now_us));
            removed.extend(applier.cluster.removed().filter(|id| life.removed.insert(*id)));
        }
        for (other, _) in known() {
            let token = internals::stored_token(process.server.node(), other).unwrap_or(0);
            let seen = life.tokens.entry((id, other)).or_default();
            if seen.0 != token {
                *seen = (token, applier.applied_index());
            }
        }
        let remaining = member.known_members.len();
        life.served_us.insert(member.facts.id, self.now_us);
        self.check_changes(id);
        self.require_that(!is_serving_copy, format_args!("a copy serves on host {id}"));
        for other in removed {
            self.note(id, format_args!("member {other} is removed"));
            self.require(self.check_removal(other, remaining));
            self.note_removed(other);
        }
    }

    /// Checks each change of members that the leader on host `id` has appended, unless a person has proposed it.
    fn check_changes(&mut self, id: u64) {
        let node = self.members[&id].node().expect("it has a turn");
        let (raft, life) = (node.raft(), &mut self.life);
        if !raft.is_leader() {
            return;
        }
        let last = (raft.term().0, raft.last_index().0);
        let checked = life.checked_changes.insert(id, last).unwrap_or_default();
        if checked == last {
            return;
        }
        let own = || raft.unapplied().filter(|it| it.term == raft.term());
        let entry =
            own().find(|it| it.kind == EntryKind::ConfChange && checked < (it.term.0, it.index.0));
        let Some(change) = entry
            .and_then(|it| ProposedChange::decode(&ConfChange::decode(&it.data).ok()?.context))
        else {
            return;
        };
        if let Change::Remove(id) = change.change {
            life.removal_us.insert(id, self.now_us);
        }
        let mut voters: BTreeSet<u64> = node.applier.cluster.voters().map(|it| it.id).collect();
        let is_by_hand = matches!(life.task, Some(Task::Replace { .. }));
        let changes_voters = match &change.change {
            Change::Remove(id) => !life.injected.unwanted.contains(id) && voters.remove(id),
            Change::Promote(id) => !is_by_hand && voters.insert(*id),
            Change::Add(member) => !member.is_learner && voters.insert(member.id),
            Change::UpdatePeerUrls { .. } => false,
        };
        let runs =
            |id: &&u64| life.served_us.get(id).is_some_and(|us| self.now_us < us + NOTICED_US);
        let keeps_majority = voters.iter().filter(runs).count() > voters.len() / 2;
        self.require_that(
            keeps_majority || !changes_voters,
            format_args!("{:?} of host {id} leaves no majority of {voters:?}", change.change),
        );
        self.count("changes of members checked");
    }

    /// Whether the member `id` has had an unrecognised copy, or damage from which it has not yet recovered for sure.
    fn is_in_doubt(&self, id: u64) -> bool {
        self.life.injected.copied.contains(&id) || self.life.unhealthy_us.contains_key(&id)
    }

    /// Records damage after which the member `id` may be replaced.
    pub(super) fn doubt(&mut self, id: u64) {
        self.life.injected.doubtful.insert(id);
        self.life.unhealthy_us.insert(id, self.now_us);
    }

    /// Ends the doubt about each member that has served for a while with sound disks.
    fn end_doubts(&mut self) {
        let (members, now_us) = (&self.members, self.now_us);
        self.life.unhealthy_us.retain(|id, unhealthy_us| {
            let is_healthy = |it: &Member| {
                let serves =
                    it.node().is_some_and(|it| it.is_ready() && it.raft().leader().is_some());
                it.facts.id == *id && !it.is_stray && !it.is_damaged() && serves
            };
            if !members.values().any(is_healthy) {
                *unhealthy_us = now_us;
            }
            now_us < *unhealthy_us + DOUBT_US
        });
    }

    /// `remaining` is the number of members after the removal.
    fn check_removal(&self, id: u64, remaining: usize) -> Check {
        let injected = &self.life.injected;
        if injected.unwanted.contains(&id) {
            return Ok(());
        }
        let host = self.members.values().find(|member| member.facts.id == id && !member.is_stray);
        let Some(host) = host.filter(|host| !self.is_surplus(host, remaining)) else {
            return Ok(());
        };
        if !injected.lost.contains(&id) && !self.is_in_doubt(id) {
            return Err(format!("member {id} is removed, although it can go on"));
        }
        // A copy on another machine may have asked, and then the successor runs there.
        let appended_us = self.life.removal_us.get(&id).copied().unwrap_or(u64::MAX);
        let is_full = |it: &Member| {
            it.nearly_full_since_us.is_some_and(|us| us < it.last_served_us.min(appended_us))
        };
        let has_asked = |it: &&Member| it.facts.id == id && it.is_stray && it.waiting.is_some();
        match is_full(host) && self.members.values().filter(has_asked).all(is_full) {
            true => Err(format!(
                "member {id} is removed, although its disk has no room for a successor"
            )),
            false => Ok(()),
        }
    }

    /// Reads from one member as a client does. Runs a few times per second.
    pub(super) fn check_life(&mut self) {
        self.end_doubts();
        let (id, now_us) = (self.disasters.pick(&self.member_ids()), self.now_us);
        let scrubs = self.is_healed || self.life_params().scrubs_soon;
        let has_ledger = !self.params.has_model();
        let member = self.members.get_mut(&id).expect("a member");
        let is_damaged = member.store_disk.is_damaged();
        let process =
            member.process.as_mut().filter(|it| it.is_open && member.trusts_until_us <= now_us);
        let Some(node) = process.map(|process| process.server.node_mut()).filter(|_| is_damaged)
        else {
            return;
        };
        let is_wrong =
            has_ledger && keys_of(&node.applier).is_some_and(|keys| keys.has_wrong_value);
        let is_wrong = is_wrong && !is_alarmed(node);
        if scrubs {
            scrub(node);
        }
        self.require_that(
            !is_wrong,
            format_args!("member {id} serves a wrong value without an alarm"),
        );
    }

    /// The writes whose commit no record within reach shows, so that no member can raise an alarm for them.
    fn unprovable_writes(&mut self) -> BTreeSet<u64> {
        let apart = self.writes_without_contact();
        let injected = &self.life.injected;
        // After a passing error, a member that is still there can show what it has committed.
        let is_gone = |id: &u64| injected.lost.contains(id) || self.life.removed.contains(id);
        let in_logs = injected.only_in_damaged_log.iter().filter(|(id, _)| is_gone(id));
        let dropped = &injected.forgotten_commits & &self.dropped_writes();
        let in_logs = in_logs.flat_map(|(_, writes)| writes);
        in_logs.chain(&injected.on_no_host).copied().chain(dropped).chain(apart).collect()
    }

    /// The last checks of a reckless run.
    pub fn expect_ledger(&mut self, has_recovered: bool) {
        let before = self.life.ledger.acknowledged.len();
        if has_recovered {
            let has_written = |world: &World| world.life.ledger.acknowledged.len() > before;
            self.run_until_passed(20_000_000, |it| {
                has_written(it).then_some(()).ok_or("no write succeeds".to_owned())
            });
        }
        self.clients_stop = true;
        self.run_until(self.now_us + 3_000_000);
        self.expect_writes_kept();
        let clusters: BTreeSet<u64> = self
            .nodes()
            .filter(|(_, it)| it.is_ready())
            .map(|(_, it)| it.applier.cluster.id)
            .collect();
        let may_have_forked = self.life.injected.may_have_forked;
        self.require_that(clusters.len() < 2 || may_have_forked, "there are two clusters");
        let may_be_lost = self.life.injected.may_be_stopped && may_have_forked;
        let unprovable = if may_have_forked { self.unprovable_writes() } else { BTreeSet::new() };
        for (id, node) in self.nodes().filter(|(_, it)| it.is_ready() && internals::has_store(it)) {
            let Some(keys) = keys_of(&node.applier) else { continue };
            let acknowledged = self.life.ledger.acknowledged.iter();
            // After the loss of a whole cluster, nobody is left to meet its successor.
            let due = acknowledged.filter(|(_, by)| !may_be_lost || clusters.contains(&by.cluster));
            let is_missing = |it: &u64| !keys.writes.contains(it) && !unprovable.contains(it);
            let missing: Vec<u64> = due.map(|(number, _)| *number).filter(is_missing).collect();
            // After a recovery, all members must be current. Otherwise only those count that would answer a linearizable
            // read: they have applied what their leader has committed.
            let leader = node.raft().leader().filter(|leader| node.is_heard(*leader));
            let is_ahead = |(_, it): (u64, &Node)| {
                Some(it.raft().id()) == leader
                    && it.raft().commit_index().0 > node.applier.applied_index()
            };
            let is_current = has_recovered || (leader.is_some() && !self.nodes().any(is_ahead));
            let is_right =
                missing.is_empty() || !is_current || (may_have_forked && is_alarmed(node));
            self.require_that(
                is_right,
                format_args!("member {id} serves without the writes {missing:?}"),
            );
            let is_wrong = keys.has_wrong_value
                || (keys.has_wrong_key
                    && !self.is_difference_hidden()
                    && !self.has_stopped_before_comparison());
            self.require_that(
                !is_wrong || is_alarmed(node),
                format_args!("member {id} serves wrong data without an alarm"),
            );
        }
        *self.counts.entry("writes of the ledger checked").or_default() += before as u64;
    }
}
