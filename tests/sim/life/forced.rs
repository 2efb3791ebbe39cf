//! The end of some reckless runs: a person gives up the cluster, and starts one member with `--force-new-cluster`.

use std::collections::BTreeSet;

use ringd::autopilot::Response;
use ringd::internals::life::Life;
use ringd::internals::serving::{allow_force, round_before_force};
use ringd::internals::volume::{File, read_peers};
use ringd::node::Node;
use ringd::proto::etcdserverpb::AlarmType;

use super::checks::is_alarmed;
use super::ledger::keys_of;
use crate::member::Member;
use crate::random::Concern;
use crate::world::{Event, World};

impl World {
    /// The forced member must serve alone with all its writes, also if its first forced start is interrupted, and must keep
    /// them when the old members come back.
    pub fn expect_forced_cluster(&mut self, has_recovered: bool) {
        let is_usable = |it: &&Member| {
            let has_keys =
                |node: &Node| ringd::internals::has_store(node) && node.applier.applied_index() > 0;
            !it.is_stray && !it.has_had_damage() && it.node().is_some_and(has_keys)
        };
        let usable: Vec<u64> = self.members.values().filter(is_usable).map(|it| it.id).collect();
        if usable.is_empty() || !(self.disasters.one_in(3) || self.life_params().ends_forced) {
            return;
        }
        let id = self.disasters.pick(&usable);
        let is_sound = has_recovered && self.life.size >= 3 && !self.life.injected.may_have_forked;
        let mut random = Concern::Life.random(self.seed, 1);
        let lacks_history = is_sound && random.one_in(2);
        if lacks_history {
            self.checkpoint_all();
        }
        let writes = self.writes_of(id).expect("it runs");
        self.stop(id);
        self.member(id).is_forced = true;
        self.life.is_given_up = true;
        if is_sound {
            self.expect_force_refused(id);
        }
        let lacks_write = is_sound && self.disasters.one_in(2);
        if is_sound && self.params.is_managed() && self.life.size >= 5 {
            self.replace_without(id, random.pick(&[0, 1, 3, 3]));
        }
        if lacks_write {
            self.write_without(id);
        }
        let injected = &mut self.life.injected;
        let own = self.members[&id].facts.id;
        let may_be_removed = injected.unwanted.contains(&own) || self.life.removed.contains(&own);
        (injected.may_have_forked, injected.may_be_stopped) = (true, true);
        let known = self.members.values().flat_map(|it| &it.known_members);
        injected.unwanted.extend(known.map(|(id, _)| *id));
        let others: Vec<u64> = self.member_ids().into_iter().filter(|it| *it != id).collect();
        for other in &others {
            self.stop(*other);
            self.member(*other).is_kept_down = true;
        }
        if lacks_history {
            self.forget_histories();
        }

        let had_peers = self.members[&id].files.contains_key(&File::Peers);
        // `World::open` fails if the member then runs although its directory says that it has retired.
        self.member(id).steps_until_crash = Some(1 + self.disasters.below(14));
        let interrupted_us = self.disasters.pick(&[1, 5_000, 300_000]);
        self.restart_for(id, interrupted_us);
        if let Some(retired) = self.members[&id].files.get(&File::Retired).filter(|_| has_recovered)
        {
            let retired: serde_json::Value = serde_json::from_slice(retired).expect("JSON");
            let has_entries = retired["index"].as_u64() > Some(1);
            let known = read_peers(&self.mounted(id)).expect("no read error");
            let has_peers = known.is_some_and(|known| !known.urls.is_empty());
            self.require_that(
                has_entries && (has_peers || !had_peers),
                "an interrupted forced start hides the member's entries",
            );
        }
        (self.member(id).is_forced, self.member(id).steps_until_crash) = (false, None);
        self.restart_for(id, 1_000_000);
        self.member(id).is_forced = true;
        self.restart_for(id, 1);
        if may_be_removed && self.members[&id].last_error.contains("this member was removed") {
            self.member(id).is_forced = false;
            return self.expect_writes_kept();
        }
        self.run_until_passed(20_000_000, |world| {
            let node = world.members[&id].node().filter(|node| node.is_ready());
            let is_alone = node.is_some_and(|node| node.applier.cluster.members().len() == 1);
            is_alone.then_some(()).ok_or(format!("the forced member {id} does not serve alone"))
        });
        self.run_until(self.now_us + 1_000_000);
        self.member(id).is_forced = false;
        // A forced start saves the writes whose commit its log does not record.
        let forced = self.writes_of(id).expect("it serves");
        let history = self.members[&id].node().map(Node::history_id);
        let lost = &(&writes - &forced) - &self.dropped_writes();
        self.require_that(lost.is_empty(), format_args!("the forced start has lost {lost:?}"));

        // A member that has missed a replacement does not know the forced one, and so cannot remove it.
        let lags = |it: &u64| {
            let Member { is_stray, known_members: known, .. } = &self.members[it];
            let is_unaware = !known.is_empty() && known.iter().all(|(other, _)| *other != own);
            is_unaware && !is_stray && !self.members[it].has_had_damage()
        };
        let lagging = others.iter().copied().filter(|it| self.members.get(it).is_some()).find(lags);
        let second = usable.into_iter().find(|it| *it != id && others.contains(it));
        let second = lagging.or(second.filter(|_| self.disasters.one_in(3)));
        if let Some(second) = second {
            self.force_second(id, second);
        }
        for other in &others {
            self.member(*other).is_kept_down = false;
            self.plan(self.now_us + 1, *other, Event::Start);
        }
        // The old members may have a leader by the time they meet the forced one.
        if is_sound && random.one_in(2) {
            self.net.cut.extend(others.iter().flat_map(|other| [(id, *other), (*other, id)]));
            self.run_until(self.now_us + 6_000_000);
            self.net.cut.clear();
            if self.nodes().any(|(_, node)| node.raft().is_leader() && node.history_id() == 0) {
                self.count("old leaders without a history ID");
            }
        }
        self.run_until(self.now_us + 10_000_000);
        // A request of `ringd resize` stays in force, and may hand the forced cluster to a member that it names.
        let is_heir = |node: &Node| {
            Some(node.history_id()) == history
                && node.applier.cluster.is_removed(own)
                && !node.applier.spec().names.is_empty()
        };
        let id = self.nodes().find(|(_, node)| is_heir(node)).map_or(id, |(heir, _)| heir);
        let node = self.members.get(&id).and_then(Member::node);
        let serves =
            node.is_some_and(|it| it.is_ready() || it.applier.alarms.active(AlarmType::Corrupt));
        let is_kept = serves && self.writes_of(id).is_some_and(|now| now.is_superset(&forced));
        self.require_that(
            is_kept,
            format_args!("the old members have harmed the forced member {id}"),
        );
        self.expect_writes_kept();
        if let Some(second) = second.filter(|_| self.params.is_managed()) {
            self.run_until(self.now_us + 30_000_000);
            self.expect_both_alarmed([id, second]);
        }
        if lacks_write && self.params.is_managed() {
            self.run_until_passed(30_000_000, |world| {
                let has_alarm = world.members[&id].node().is_some_and(is_alarmed);
                has_alarm.then_some(()).ok_or(format!("the forced member {id} hides a lost write"))
            });
            self.count("forced starts without a write");
        }
        self.count("forced starts");
    }

    /// Two forced members that both have a leader must both have an alarm. The second forced start may have been refused.
    fn expect_both_alarmed(&mut self, ids: [u64; 2]) {
        let [first, second] = ids.map(|id| self.members.get(&id).and_then(Member::node));
        let leads = |node: &&Node| node.raft().leader().is_some();
        let first = first.filter(leads);
        self.require_that(first.is_some(), format_args!("the forced member {} is out", ids[0]));
        let Some((first, second)) = first.zip(second.filter(leads)) else { return };
        if first.history_id() != second.history_id() {
            self.require_that(
                is_alarmed(first) && is_alarmed(second),
                format_args!("the forced members {ids:?} serve, and one has no alarm"),
            );
            self.count("forced clusters that have met");
        }
    }

    /// Forces `second` too while the forced member `id` is down, and then starts `id` beside it.
    fn force_second(&mut self, id: u64, second: u64) {
        self.stop(id);
        self.member(id).is_kept_down = true;
        (self.member(second).is_forced, self.member(second).is_kept_down) = (true, false);
        self.restart_for(second, 5_000_000);
        self.member(second).is_forced = false;
        self.member(id).is_kept_down = false;
        self.restart_for(id, 1);
        self.count("second forced starts");
    }

    fn writes_of(&self, id: u64) -> Option<BTreeSet<u64>> {
        Some(keys_of(&self.members[&id].node()?.applier)?.writes)
    }

    fn restart_for(&mut self, id: u64, us: u64) {
        self.stop(id);
        self.member(id).cause = None;
        self.note(id, "is started by hand");
        self.start(id);
        self.run_until(self.now_us + us);
    }

    /// A self-managed member must refuse the flag while the others are a majority.
    fn expect_force_refused(&mut self, id: u64) {
        let life = Life::new(self.member(id).begin_process(), None);
        let round = round_before_force(&life, &self.mounted(id)).expect("no read error");
        let Some(round) = round else { return };
        let responses: Vec<Response> = (self.member_ids().into_iter())
            .filter_map(|other| Some((other, self.ask(other, round.clone())?)))
            .map(|(other, report)| Response { address: other.to_string(), report: Ok(report) })
            .collect();
        let is_refused = allow_force(&life, &self.mounted(id), &responses).is_err();
        self.require_that(is_refused, "--force-new-cluster is allowed beside a majority");
    }
}
