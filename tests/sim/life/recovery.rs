//! After the faults, the cluster heals, or says what a person must do.

use ringd::internals;
use ringd::proto::etcdserverpb::AlarmType;

use super::checks::is_alarmed;
use crate::committed::Check;
use crate::member::Member;
use crate::world::World;

/// The time in which the cluster must recover. It may wait a minute for a silent member, more than once.
const RECOVERY_S: u64 = 300;
/// The cluster has recovered once it has been healthy for this long.
const HEALTHY_S: u64 = 6;

/// A message with one of these tells a person what to do.
const REMEDIES: [&str; 9] = [
    "restore a backup",
    "make room",
    "replace it with",
    "remove the member, and add it again",
    "give --ringd-restore-backup",
    "its own --name",
    "waiting for exactly",
    "make --ringd-peers lead to it",
    "to have the same --ringd-cluster-size",
];

fn has_remedy(message: &str) -> bool {
    REMEDIES.iter().any(|remedy| message.contains(remedy))
}

impl World {
    fn check_recovered(&self) -> Check {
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
            verdict = self.check_recovered();
            healthy_s = if verdict.is_ok() { healthy_s + 1 } else { 0 };
            if healthy_s == HEALTHY_S {
                self.count("runs that recovered");
                self.retire_non_members_of_leader();
                return true;
            }
        }
        // No fault of another host excuses this.
        let is_stuck = |it: &&Member| {
            it.is_suspended && it.waiting.is_some() && !it.is_stray && self.is_sound(it.facts.id)
        };
        let stuck = self.members.values().find(is_stuck).map(|it| it.id);
        self.require_that(
            stuck.is_none(),
            format_args!("host {stuck:?} stays suspended with a sound disk"),
        );
        let injected = &self.life.injected;
        let is_excused = injected.may_be_stopped
            || injected.may_have_forked
            || ((injected.has_overtaken_witness || self.is_difference_hidden())
                && self.nodes().any(|(_, node)| is_alarmed(node)));
        self.require_that(is_excused, format_args!("the cluster does not recover: {verdict:?}"));
        self.require_that(
            self.is_need_said(),
            format_args!("nobody says what is wrong: {verdict:?}"),
        );
        self.count("runs that need a person");
        false
    }

    /// Whether faults have taken the last right store, so that no hash can show the wrong ones. The excuse ends if a
    /// right store comes back, as after a passing error.
    pub(super) fn is_difference_hidden(&self) -> bool {
        self.life.injected.has_lost_witnesses
            && !self.members.values().any(|it| self.is_witness(it))
    }

    fn retire_non_members_of_leader(&mut self) {
        let leader = &self.members[&self.leading_host().expect("it has recovered")];
        let cluster = leader.node().expect("it leads").applier.cluster.clone();
        let is_member = |it: &Member| {
            cluster.member(it.facts.id).is_some_and(|listed| listed.peer_urls == [it.url.as_str()])
        };
        let others: Vec<u64> =
            self.members.values().filter(|it| !is_member(it)).map(|it| it.id).collect();
        let apart = self.writes_without_contact();
        self.life.injected.on_no_host.extend(apart);
        others.into_iter().for_each(|id| self.retire(id));
    }

    fn is_need_said(&self) -> bool {
        let mut wanted = self.members.values().filter(|member| !member.is_stray);
        wanted.any(|member| match (member.node(), &member.waiting) {
            (Some(node), _) => {
                let refuses =
                    internals::knows_of_fork(node) || node.other_histories().next().is_some();
                is_alarmed(node)
                    || refuses
                    || node.lost_majority().is_some()
                    || internals::misses_majority(node)
                    || internals::needs_store(node)
            }
            // A process that has just started has no status yet, but its predecessor's error is in the log.
            (None, Some(waiting)) => {
                has_remedy(waiting.1.status()) || has_remedy(&member.last_error)
            }
            (None, None) => has_remedy(&member.last_error),
        })
    }
}
