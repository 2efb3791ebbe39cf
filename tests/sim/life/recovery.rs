//! After the faults, the cluster heals, or says what a person must do.
//!
//! The simulated operator follows the members' advice (`operator`). So a cluster may stay unhealthy only in the cases of
//! [`World::need_for_person`], in which a person has to choose between copies of the data, or to restore a backup.

use std::collections::BTreeSet;

use ringd::internals;
use ringd::node::{History, Node};
use ringd::proto::etcdserverpb::AlarmType;

use super::checks::is_alarmed;
use crate::committed::Check;
use crate::log::{self, has_remedy};
use crate::member::Member;
use crate::world::World;

/// The time in which the cluster must recover. It may wait a minute for a silent member, more than once.
const RECOVERY_S: u64 = 300;
/// The cluster has recovered once it has been healthy for this long.
const HEALTHY_S: u64 = 6;
/// A member must repeat its remedy within this time, because a person reads the end of its log.
const REPEATED_US: u64 = 120_000_000;

impl World {
    /// Checks that the cluster has its wanted members, and that all are healthy, except those for which `is_left_out` holds.
    fn check_recovered(&self, is_left_out: impl Fn(&Member) -> bool) -> Check {
        let leader = self.leading_host().ok_or("there is no leader")?;
        let cluster = &self.members[&leader].node().expect("it leads").applier.cluster;
        if self.life.task.is_some() || cluster.members().len() != self.life.size {
            return Err(format!(
                "it has {} members, not {}",
                cluster.members().len(),
                self.life.size
            ));
        }
        for listed in cluster.members() {
            let is_it =
                |it: &&Member| it.facts.id == listed.id && listed.peer_urls == [it.url.as_str()];
            let host = self.members.values().find(is_it).filter(|_| !listed.is_learner);
            let host = host.ok_or(format!("member {} is no voter at its address", listed.id))?;
            if is_left_out(host) {
                continue;
            }
            let node = host.node().filter(|node| node.is_ready() && internals::has_store(node));
            let node = node.ok_or(format!("member {} does not serve", listed.id))?;
            if host.nearly_full_since_us.is_some() || node.applier.alarms.active(AlarmType::Nospace)
            {
                return Err(format!("member {} is short of space", listed.id));
            }
            let is_sound = !host.store_disk.is_damaged() || node.applier.store.check().is_ok();
            let is_wrong = host.facts.is_wrong && !self.is_difference_hidden();
            if !is_sound || is_wrong || host.log_disk.is_damaged() || is_alarmed(node) {
                return Err(format!("member {} is damaged, or has an alarm", listed.id));
            }
        }
        let mut others = self.nodes().filter(|(_, node)| node.is_ready());
        match others.find(|(_, node)| node.applier.cluster.id != cluster.id) {
            Some((id, _)) => Err(format!("host {id} serves a second cluster")),
            None => Ok(()),
        }
    }

    /// Runs until the cluster has its wanted members again. Returns false if it needs a person, and says so.
    pub fn expect_recovery(&mut self) -> bool {
        self.archive.is_unmounted = false;
        let (mut healthy_s, mut verdict) = (0, Ok(()));
        for _ in 0..RECOVERY_S {
            self.run_until(self.now_us + 1_000_000);
            verdict = self.check_recovered(|_| false);
            healthy_s = if verdict.is_ok() { healthy_s + 1 } else { 0 };
            if healthy_s == HEALTHY_S {
                self.count("runs that recovered");
                self.retire_non_members_of_leader();
                return true;
            }
        }
        let need = self.need_for_person();
        self.require_that(
            need.is_some(),
            format_args!("the cluster does not recover: {verdict:?}"),
        );
        self.count(need.expect("it was required"));
        // No fault of another host excuses this.
        let is_stuck = |it: &&Member| {
            it.is_suspended && it.waiting.is_some() && !it.is_stray && self.is_sound(it.facts.id)
        };
        if let Some(host) = self.members.values().find(is_stuck) {
            self.require(Err(format!("host {} stays suspended with a sound disk", host.id)));
        }
        self.require_that(
            self.members.values().any(|it| !it.is_stray && self.says_remedy(it)),
            format_args!("nobody says what is wrong: {verdict:?}"),
        );
        self.count("runs that need a person");
        false
    }

    /// Returns why a cluster that has not recovered may need a person. Each reason needs an injected fault, and a state at
    /// the end that this fault explains.
    fn need_for_person(&self) -> Option<&'static str> {
        let injected = &self.life.injected;
        let has_alarm = self.nodes().any(|(_, node)| is_alarmed(node));
        let refuses_peer =
            |it: &Node| internals::knows_of_fork(it) || it.other_histories().next().is_some();
        // Without a leader, the fork must divide the members that could elect one.
        let is_split = match self.leading_host() {
            Some(_) => has_alarm || self.nodes().any(|(_, node)| internals::knows_of_fork(node)),
            None => self
                .members
                .values()
                .filter(|it| !it.is_stray && self.can_vote(it))
                .filter_map(Member::node)
                .any(refuses_peer),
        };
        let is_held_by_copy = |it: &Member| {
            self.is_displaced(it) && self.has_running_copy(it) && self.says_remedy(it)
        };
        if (injected.may_be_stopped || injected.may_have_forked) && !self.can_go_on() {
            Some("runs that end with a lost majority")
        } else if injected.may_have_forked && (is_split || self.needs_contradicted_leader()) {
            Some("runs that end with a reported fork")
        } else if (injected.has_overtaken_witness || self.is_difference_hidden()) && has_alarm {
            Some("runs that end with a reported difference")
        } else if self.check_recovered(is_held_by_copy).is_ok()
            && self.members.values().any(is_held_by_copy)
        {
            Some("runs that end with a copy in place of its member")
        } else if self.has_competing_copies()
            && (self.leading_host().is_none() || self.life.task.is_some())
        {
            Some("runs that end with competing copies")
        } else {
            None
        }
    }

    /// Whether a member says that the leader lacks its commits, and no majority can do without that leader. Such a fork
    /// has only one side with commits, so the members' terms do not show it.
    fn needs_contradicted_leader(&self) -> bool {
        let able = self.members.values().filter(|it| it.process.is_some() && self.can_vote(it));
        let able: Vec<(&Member, &Node)> = able.filter_map(|it| Some((it, it.node()?))).collect();
        let ids: BTreeSet<u64> = able.iter().map(|(it, _)| it.facts.id).collect();
        let last_term = |it: &Node| it.raft().term_at(it.raft().last_index());
        able.iter().any(|(host, node)| {
            let is_reported = |id: u64| {
                let end = "has committed; a data directory was copied or rolled back";
                self.logs_remedy(host, &format!("{end} remote_peer_id={id:x} "))
            };
            let wins_without_commits = |(leader, other): &(&Member, &Node)| {
                is_reported(leader.facts.id)
                    && other.raft().commit_index() < node.raft().commit_index()
                    && last_term(other) > last_term(node)
            };
            able.iter().any(wins_without_commits)
                && ids.len() <= node.applier.cluster.voters().count() / 2 + 1
        })
    }

    /// Whether the faults have left a voter with a sound store that the newest log continues, and either a leader or a
    /// majority that can vote. The voters are those of the newest list that a host has applied.
    fn can_go_on(&self) -> bool {
        let hosts = self.members.values().filter(|it| !it.known_members.is_empty());
        let Some(newest) = hosts.max_by_key(|it| it.members_index) else { return false };
        let voters = newest.known_members.iter().filter(|(_, is_learner)| !is_learner);
        let voters: Vec<u64> = voters.map(|(id, _)| *id).collect();
        let able = || {
            self.members.values().filter(|it| voters.contains(&it.facts.id) && self.can_vote(it))
        };
        let has_store = |it: &Member| it.facts.applied > 0 && !it.is_damaged();
        let has_majority = able().filter(|it| !it.is_stray).count() > voters.len() / 2;
        // A member without a sound store can send no snapshot, so only its log can bring another store up to date.
        let newest = able().max_by_key(|it| {
            it.shadow.durable.terms.last_key_value().map(|(index, term)| (*term, *index))
        });
        let first = newest.and_then(|it| it.shadow.durable.terms.keys().next());
        let can_catch_up = |it: &Member| {
            it.shadow.durable.terms.keys().next_back().map(|last| last + 1) >= first.copied()
        };
        able().any(|it| has_store(it) && can_catch_up(it))
            && (has_majority || self.leading_host().is_some())
    }

    /// Whether no lasting fault of its own keeps the member on `host` from voting. A damaged store does not, if the member
    /// may run on its outline.
    fn can_vote(&self, host: &Member) -> bool {
        let (injected, id) = (&self.life.injected, host.facts.id);
        let has_outline =
            self.life_params().repair != Some(false) && !self.life.unhealthy_us.contains_key(&id);
        // A rolled-back member votes until a peer notices the rollback.
        (host.process.is_some() || !injected.lost.contains(&id))
            && !self.is_displaced(host)
            && !host.log_disk.is_damaged()
            && (has_outline || !host.store_disk.is_damaged())
    }

    /// Whether the member on `host` has retired after a copy that nobody could recognise. The peers keep the process whose
    /// start they have recorded, which may be either. An original without entries is refused instead.
    pub(super) fn is_displaced(&self, host: &Member) -> bool {
        let is_refused = host.node().is_some_and(|node| {
            matches!(node.history(), History::Founding { .. }) && node.other_histories().count() > 0
        });
        (host.facts.is_retired || is_refused) && self.life.injected.copied.contains(&host.facts.id)
    }

    pub(super) fn has_running_copy(&self, host: &Member) -> bool {
        let is_copy = |it: &Member| it.is_stray && it.facts.id == host.facts.id;
        self.members.values().any(|it| is_copy(it) && !it.facts.is_retired)
    }

    /// Whether faults have taken the last right store, so that no hash can show the wrong ones. The excuse ends if a
    /// right store comes back, as after a passing error.
    pub(super) fn is_difference_hidden(&self) -> bool {
        self.life.injected.has_lost_witnesses
            && !self.members.values().any(|it| self.is_witness(it))
    }

    /// Whether faults have taken the majority for good, within a second after the first wrong key. Only a leader
    /// compares members, and only a majority can raise an alarm.
    pub(super) fn has_stopped_before_comparison(&self) -> bool {
        let injected = &self.life.injected;
        let second = injected.first_wrong_us..injected.first_wrong_us + 1_000_000;
        injected.last_risk_us.is_some_and(|us| second.contains(&us))
            && self.leading_host().is_none()
            && !self.can_go_on()
    }

    fn retire_non_members_of_leader(&mut self) {
        let leader = &self.members[&self.leading_host().expect("it has recovered")];
        let cluster = leader.node().expect("it leads").applier.cluster.clone();
        let is_member = |it: &Member| {
            cluster.member(it.facts.id).is_some_and(|listed| listed.peer_urls == [it.url.as_str()])
        };
        let others: Vec<u64> =
            self.members.values().filter(|it| !is_member(it)).map(|it| it.id).collect();
        self.retire_all(others);
    }

    /// Takes hosts away. Nobody can then raise an alarm for the writes of a copy that has had no first contact.
    pub(super) fn retire_all(&mut self, hosts: Vec<u64>) {
        if !hosts.is_empty() {
            let apart = self.writes_without_contact();
            self.life.injected.on_no_host.extend(apart);
            hosts.into_iter().for_each(|id| self.retire(id));
        }
    }

    pub(super) fn logs_remedy(&self, host: &Member, text: &str) -> bool {
        log::last_remedy_us(host.id, text).is_some_and(|us| self.now_us < us + REPEATED_US)
    }

    /// Whether several processes of one voter displace each other's connections, and say so. Elections and changes of
    /// members may then fail.
    fn has_competing_copies(&self) -> bool {
        let competes = |it: &&Member| {
            it.process.is_some() && self.logs_remedy(it, "find the copies of this member")
        };
        self.life.injected.copied.iter().any(|id| {
            self.members.values().filter(|it| it.facts.id == *id).filter(competes).count() > 1
        })
    }

    /// Whether `host` shows an alarm, or has lately printed a remedy.
    fn says_remedy(&self, host: &Member) -> bool {
        match (host.node(), &host.waiting) {
            (Some(node), _) => is_alarmed(node) || self.logs_remedy(host, ""),
            // A process that has just started has no status yet, but its predecessor's error is in the log.
            (None, Some(waiting)) => has_remedy(waiting.1.status()) || has_remedy(&host.last_error),
            (None, None) => has_remedy(&host.last_error),
        }
    }
}
