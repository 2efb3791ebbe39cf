//! A person who resizes the cluster, replaces members by hand, and decides after CORRUPT.

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::autopilot::{Report, Resize};
use ringd::internals::life::DAMAGE_REMEDY;
use ringd::internals::serving::Round;
use ringd::internals::{self, SPLIT_ALARM};
use ringd::membership::{self, Change, Cluster};
use ringd::node::Node;
use ringd::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use ringd::raft::{EntryKind, NodeId};

use crate::log;
use crate::member::Member;
use crate::world::{Event, World};

/// After the faults, the operator leaves the cluster alone for this long.
const UNATTENDED_US: u64 = 45_000_000;

#[derive(Clone)]
pub(super) enum Task {
    /// `ringd resize` runs. The hosts change when it has succeeded.
    Command(Resize),
    /// The flag has changed. These hosts have yet to be restarted with it.
    Flags(Vec<u64>),
    /// The member `old` is replaced by the one on the new host `new`.
    Replace { old: u64, new: Option<u64> },
}

impl World {
    pub(super) fn add_host(&mut self) -> u64 {
        let id = self.next_member;
        self.next_member += 1;
        let mut member = Member::new(id, self.seed, &self.params, true);
        member.size = if self.params.is_managed() { self.life.size } else { 0 };
        member.restores_latest = self.life.injected.has_lost_everything;
        self.members.insert(id, member);
        id
    }

    /// The smallest size that the cluster is asked to have.
    pub(super) fn least_size(&self) -> usize {
        match &self.life.task {
            Some(Task::Command(resize)) => resize.size.min(self.life.size),
            _ => self.life.size,
        }
    }

    /// Whether the operator has asked for a cluster without the member on `host`. `remaining` members are left.
    pub(super) fn is_surplus(&self, host: &Member, remaining: usize) -> bool {
        match &self.life.task {
            Some(Task::Command(resize)) => !resize.names.contains(&host.name),
            Some(Task::Flags(_)) => {
                // A member that is being replaced is missing from the list for a while.
                let is_gone = |it: &&Member| self.life.removed.contains(&it.facts.id);
                let gone = self.members.values().filter(is_gone);
                remaining + gone.filter(|it| !self.is_sound(it.facts.id)).count() >= self.life.size
            }
            _ => false,
        }
    }

    pub(super) fn operate(&mut self) {
        if self.life.is_given_up {
            return;
        }
        match self.life.task.clone() {
            Some(Task::Command(resize)) => self.continue_resize(resize, true),
            Some(Task::Flags(mut hosts)) => match hosts.pop() {
                Some(id) if self.disasters.one_in(4) => {
                    self.life.task = Some(Task::Flags(hosts));
                    self.member(id).size = self.life.size;
                    self.crash(id);
                }
                Some(_) => {}
                None => {
                    self.continue_resize(Resize { size: self.life.size, names: Vec::new() }, false)
                }
            },
            Some(Task::Replace { old, new }) => self.continue_repair_by_hand(old, new),
            None => {}
        }
        if self.is_healed {
            self.disarm(AlarmType::Nospace as i32);
        }
        if self.is_healed && self.params.faulty_us + UNATTENDED_US <= self.now_us {
            self.attend();
        }
    }

    /// Does what the messages of the members ask for.
    pub(super) fn attend(&mut self) {
        self.make_room();
        let may_repair = self.life_params().repair != Some(false);
        // A store that was damaged while its outline did not fit the log can only be replaced with its member.
        let doubtful = &self.life.injected.doubtful;
        let asks = |it: &Member| {
            let status = it.waiting.as_ref().map_or("", |waiting| waiting.1.status());
            // A member that is damaged before it has recorded its peers can only exit.
            let has_asked = status.contains("replace it with `etcdctl member`")
                || it.last_error.contains(DAMAGE_REMEDY);
            doubtful.contains(&it.facts.id) && has_asked
        };
        // Two copies at other addresses cannot reach each other, so a leading copy shuts the others out.
        let is_shut_out = |it: &Member| self.leading_host().is_some() && !self.serves(it.facts.id);
        let is_out =
            |it: &Member| self.is_displaced(it) && (!self.has_running_copy(it) || is_shut_out(it));
        let needs_person = |it: &Member| {
            !it.is_stray && (is_out(it) || (it.is_damaged() && (!may_repair || asks(it))))
        };
        let damaged: Vec<u64> =
            self.members.values().filter(|it| needs_person(it)).map(|it| it.facts.id).collect();
        self.life.injected.lost.extend(damaged);
        if !self.params.is_managed() {
            self.begin_repair_by_hand();
            self.disarm_after_repair_by_hand();
            self.promote_replaced_learner();
            self.adopt_leading_copy();
        } else if !may_repair {
            let lost = &self.life.injected.lost;
            let leader = self.leading_host();
            let is_spared = |id: &u64| {
                !self.life.injected.may_be_stopped || leader.is_some_and(|leader| leader != *id)
            };
            // A rollback may have lost nothing.
            let is_well =
                |it: &Member| self.serves(it.facts.id) && !it.is_damaged() && !it.facts.is_wrong;
            let is_broken = |it: &&Member| {
                !it.is_stray && it.facts.id != 0 && lost.contains(&it.facts.id) && !is_well(it)
            };
            let broken = self.members.values().find(is_broken);
            match broken.map(|it| it.id) {
                Some(id) if is_spared(&id) => self.empty_by_hand(id),
                Some(id) if leader == Some(id) => self.move_leader_away(id),
                _ => {}
            }
        }
        if self.params.is_managed() && self.life.injected.may_have_forked {
            self.empty_second_founder();
            self.repeat_resize();
        }
        if self.life.injected.has_diverged {
            self.decide_difference(may_repair);
        } else if self.life.has_copied_store && !self.life.injected.may_have_forked {
            self.disarm_after_unconfirmed_copy();
        }
        self.disarm_after_late_messages();
        self.stop_competing_copies();
    }

    /// Stops the copies that do not serve, if their original serves and asks for that.
    fn stop_competing_copies(&mut self) {
        let serves = |it: &Member| it.node().is_some_and(Node::is_ready);
        let asks = |it: &&Member| {
            !it.is_stray && serves(it) && self.logs_remedy(it, "find the copies of this member")
        };
        let ids: Vec<u64> = self.members.values().filter(asks).map(|it| it.facts.id).collect();
        let competes = |it: &&Member| {
            it.is_stray && ids.contains(&it.facts.id) && it.process.is_some() && !serves(it)
        };
        let copies: Vec<u64> = self.members.values().filter(competes).map(|it| it.id).collect();
        self.retire_all(copies);
    }

    fn make_room(&mut self) {
        for id in self.member_ids() {
            let host = self.member(id);
            host.nearly_full_since_us = None;
            let status = host.waiting.as_ref().map_or("", |waiting| waiting.1.status());
            if status.contains("make room, and start it again") {
                self.stop(id);
                self.plan(self.now_us + 1, id, Event::Start);
            }
        }
    }

    /// A host that has founded a cluster of its own knows no peer that could replace it, and exits if it is damaged.
    fn empty_second_founder(&mut self) {
        let is_stuck = |it: &&Member| {
            let is_lost =
                self.life.injected.lost.contains(&it.facts.id) && it.known_members.len() == 1;
            is_lost && !it.is_stray && !it.is_running() && it.last_error.contains(DAMAGE_REMEDY)
        };
        let host = self.members.values().find(is_stuck).map(|it| it.id);
        if let Some(id) = host.filter(|_| self.leading_host().is_some()) {
            let size = self.life.size;
            let member = self.member(id);
            (member.size, member.knows_only_itself) = (size, false);
            self.empty_by_hand(id);
        }
    }

    /// A cluster keeps an old size if it was founded again with old flags, or if a copy with old flags has become a member.
    /// Its spares say so.
    fn repeat_resize(&mut self) {
        let leader = self.leading_host().and_then(|id| self.members[&id].node());
        let size = self.life.size;
        let is_over = match &self.life.task {
            Some(Task::Flags(hosts)) => hosts.is_empty() && !self.life.injected.copied.is_empty(),
            task => task.is_none(),
        };
        if is_over && leader.is_some_and(|node| node.wanted_size() != size) {
            let hosts = self.wanted_hosts();
            let names: Vec<&str> = hosts.iter().map(|id| self.members[id].name.as_str()).collect();
            self.life.task = Resize::parse(&names.join(",")).ok().map(Task::Command);
        }
    }

    /// A damaged member may have been replaced before it could confirm a copied store. The alarm then names it, and asks
    /// for a look at its old data. No fault has made that data differ. A namesake makes a resize look like a replacement.
    fn disarm_after_unconfirmed_copy(&mut self) {
        let damaged = &self.life.injected.lost | &self.life.injected.doubtful;
        let replaced = &(&damaged | &self.life.injected.imitated) & &self.life.removed;
        self.disarm_where(SPLIT_ALARM, |id| replaced.contains(&id));

        // The alarm is appended before the removal. If the leader crashes between them, the member may recover and stay.
        let is_named = |id: &u64| {
            let line = format!("a copied store; raising the alarm of type 4 member=\"{id:x}\"");
            self.members.keys().any(|host| log::last_remedy_us(*host, &line).is_some())
        };
        let kept = Vec::from_iter((&damaged - &self.life.removed).into_iter().filter(is_named));
        if !kept.is_empty() {
            self.count("looks at a member that stayed after its alarm");
        }
        self.disarm_where(SPLIT_ALARM, |id| kept.contains(&id));
    }

    /// Records that the process on `host` is about to be stopped.
    pub fn note_stop(&mut self, host: u64) {
        self.life.injected.has_stopped_sole_voter |=
            self.members[&host].node().is_some_and(|node| {
                let is_alone = node.raft().configuration().is_sole_voter(node.raft().id());
                is_alone && node.applier.cluster.members().len() > 1
            });
    }

    /// The person knows that no copy has run, and so takes the other cause that the remedy names.
    fn disarm_after_late_messages(&mut self) {
        let injected = &self.life.injected;
        if injected.has_stopped_sole_voter && !injected.may_have_forked {
            let has_asked = |it: &&Member| log::last_remedy_us(it.id, "late messages").is_some();
            let ids: Vec<u64> =
                self.members.values().filter(has_asked).map(|it| it.facts.id).collect();
            self.disarm_where(SPLIT_ALARM, |id| ids.contains(&id));
        }
    }

    /// A learner's successor is a learner too. So the person still has to promote it.
    fn promote_replaced_learner(&mut self) {
        let Some(leader) = self.leading_host().filter(|_| self.life.task.is_none()) else { return };
        let mut members = self.members[&leader].node().expect("it leads").applier.cluster.members();
        let learner =
            members.find(|it| it.is_learner && self.life.unpromoted.contains(&it.peer_urls));
        let learner = learner.map(|it| it.id);
        drop(members);
        if let Some(id) = learner {
            let _ = self.process(leader).server.node_mut().propose_change(Change::Promote(id));
            self.wake_member(leader);
        }
    }

    /// A new member asks only the listed addresses. So a copy that leads must be listed before a replacement can end.
    fn adopt_leading_copy(&mut self) {
        let Some(leader) = self.leading_host().filter(|id| self.members[id].is_stray) else {
            return;
        };
        let (id, peer_urls) =
            (self.members[&leader].facts.id, vec![self.members[&leader].url.clone()]);
        let cluster = &self.members[&leader].node().expect("it leads").applier.cluster;
        let is_original = |it: &&Member| it.facts.id == id && !it.is_stray && self.is_displaced(it);
        let original = self.members.values().find(is_original).map(|it| it.id);
        let Some(original) = original.filter(|_| self.life.task.is_some()) else { return };
        if cluster.member(id).is_some_and(|listed| listed.peer_urls == peer_urls) {
            self.retire_all(vec![original]);
            self.member(leader).is_stray = false;
        } else {
            let node = self.process(leader).server.node_mut();
            let _ = node.propose_change(Change::UpdatePeerUrls { id, peer_urls });
            self.wake_member(leader);
        }
    }

    /// The manual asks for this after a member with a damaged page was replaced by hand.
    fn disarm_after_repair_by_hand(&mut self) {
        let (injected, removed) = (&self.life.injected, &self.life.removed);
        let ids: Vec<u64> = injected.unwanted.intersection(removed).copied().collect();
        if !injected.has_diverged {
            self.disarm_where(AlarmType::Corrupt as i32, |id| ids.contains(&id));
        }
    }

    /// Lets a voter with sound and right data lead in place of the host `leader`, which is to be replaced.
    fn move_leader_away(&mut self, leader: u64) {
        let cluster = &self.members[&leader].node().expect("it leads").applier.cluster;
        let is_voter = |it: &&Member| cluster.voters().any(|voter| voter.id == it.facts.id);
        let Some(to) = self.right_hosts().find(is_voter).map(|it| NodeId(it.facts.id)) else {
            return;
        };
        let _ = self.process(leader).server.node_mut().transfer_leadership(to);
        self.wake_member(leader);
    }

    /// The hosts that serve sound data without a wrong key. A copy on another machine may have become the member.
    fn right_hosts(&self) -> impl Iterator<Item = &Member> {
        let is_right = |it: &&Member| {
            (!it.is_stray || self.is_listed(it)) && !it.facts.is_wrong && !it.is_damaged()
        };
        self.members.values().filter(is_right).filter(|it| it.node().is_some_and(Node::is_ready))
    }

    fn empty_by_hand(&mut self, id: u64) {
        // While members differ, none is replaced. So the lost ones are removed first, beginning with those that are down.
        if self.life.injected.has_diverged {
            // Without a leader, the last removal may have left this member with a vote that is needed.
            let Some(leader) = self.leading_host() else { return };
            let (own, lost) = (self.members[&id].facts.id, &self.life.injected.lost);
            let cluster = &self.members[&leader].node().expect("it leads").applier.cluster;
            let voters = cluster.voters().map(|it| it.id).filter(|id| lost.contains(id));
            if let Some(leaving) =
                voters.min_by_key(|id| *id == own).filter(|_| cluster.voters().count() > 1)
            {
                self.life.injected.unwanted.insert(leaving);
                let _ =
                    self.process(leader).server.node_mut().propose_change(Change::Remove(leaving));
                return self.wake_member(leader);
            }
        }
        self.stop(id);
        self.lose_witness(id);
        self.shelve(id);
        let member = self.member(id);
        member.wipe();
        (member.has_data, member.files, member.cause, member.known_members) = Default::default();
        self.plan(self.now_us + 1, id, Event::Start);
    }

    /// Replaces wrong stores as `ringd repair` does, and then disarms CORRUPT.
    fn decide_difference(&mut self, may_repair: bool) {
        let is_alarmed =
            self.nodes().any(|(_, node)| node.applier.alarms.active(AlarmType::Corrupt));
        let is_learner = |it: &Member| {
            it.node().is_some_and(|node| node.raft().configuration().is_learner(node.raft().id()))
        };
        let source = self.right_hosts().min_by_key(|it| is_learner(it));
        // `ringd repair` cannot read a learner.
        let learner = source.filter(|it| is_learner(it)).map(|it| it.facts.id);
        let source = source.filter(|it| !is_learner(it)).map(|it| it.id);
        if let Some((learner, leader)) = learner.zip(self.leading_host()) {
            let _ = self.process(leader).server.node_mut().propose_change(Change::Promote(learner));
            self.wake_member(leader);
        }
        if let Some(source) = source.filter(|_| may_repair) {
            let waits = |it: &&Member| it.node().is_some_and(internals::waits_for_chosen_store);
            let waiting: Vec<u64> = self.members.values().filter(waits).map(|it| it.id).collect();
            waiting.into_iter().for_each(|id| self.run_repair(id, source));
        }
        // The alarm holds up the replacement of a member that cannot run again.
        let lost = &self.life.injected.lost;
        let can_run = |it: &Member| it.process.is_some() || !lost.contains(&it.facts.id);
        // A copy on another machine may have become the member that the alarm names.
        let is_meant = |it: &Member| !it.is_stray || self.is_listed(it);
        let wrong =
            self.members.values().find(|it| is_meant(it) && it.facts.is_wrong && can_run(it));
        match (wrong.map(|it| (it.id, it.facts.id)), source) {
            // A member has set a store aside while the members differed.
            (None, _) if !is_alarmed && !self.life.injected.may_have_forked => {
                self.disarm(SPLIT_ALARM)
            }
            _ if !is_alarmed => {}
            (None, _) => self.disarm(AlarmType::Corrupt as i32),
            (Some((host, _)), Some(source)) if may_repair => self.run_repair(host, source),
            (Some((_, id)), Some(_)) => _ = self.life.injected.lost.insert(id),
            (Some(_), None) => {}
        }
    }

    /// Whether the leader lists the running member on `host` at that address, or that process serves under this leader.
    fn is_listed(&self, host: &Member) -> bool {
        let leader = self.leading_host().and_then(|id| self.members[&id].node());
        let listed = leader.and_then(|node| node.applier.cluster.member(host.facts.id));
        let Some((node, listed)) = host.node().zip(listed) else { return false };
        let follows = node.is_ready() && node.raft().leader() == leader.map(|it| it.raft().id());
        follows || listed.peer_urls.contains(&host.url)
    }

    /// Does what `ringd repair` does for the hosts `target` and `source`. It reaches only a member that has a store.
    fn run_repair(&mut self, target: u64, source: u64) {
        let member = &self.members[&target];
        let Some(node) = member.node().filter(|_| !member.is_asked_to_replace) else { return };
        let (target_id, source_id) = (node.raft().id(), NodeId(self.members[&source].facts.id));
        if internals::has_store(node) {
            let node = self.process(target).server.node_mut();
            self.member(target).is_asked_to_replace =
                internals::request_store_replacement(node, source_id);
        } else {
            internals::offer_store(self.process(source).server.node_mut(), target_id);
        }
    }

    pub(super) fn disarm(&mut self, alarm: i32) {
        self.disarm_where(alarm, |_| true);
    }

    fn disarm_where(&mut self, alarm: i32, is_meant: impl Fn(u64) -> bool) {
        let Some(id) = self.leading_host() else { return };
        let node = self.process(id).server.node_mut();
        let raised = node.applier.alarms.get(alarm).alarms;
        for raised in raised.into_iter().filter(|it| is_meant(it.member_id)) {
            let (action, member_id, alarm) =
                (AlarmAction::Deactivate as i32, raised.member_id, raised.alarm);
            let _ = node
                .propose(Kind::Alarm, &AlarmRequest { action, member_id, alarm }.encode_to_vec());
        }
    }

    pub(super) fn begin_repair_by_hand(&mut self) -> bool {
        let Some(leader) = self.leading_host().filter(|_| self.life.task.is_none()) else {
            return false;
        };
        let cluster = &self.members[&leader].node().expect("it leads").applier.cluster;
        let injected = &self.life.injected;
        // A machine may have been taken away, or may have lost its volume, while the cluster was adding it as a successor.
        let has_machine = |it: &membership::Member| {
            let mut usable = self.members.values().filter(|host| host.has_data || !host.is_emptied);
            usable.any(|host| it.peer_urls.contains(&host.url))
        };
        let is_lost = |it: &&membership::Member| {
            injected.lost.contains(&it.id) || (it.is_learner && !has_machine(it))
        };
        // A damaged member that still serves may be needed for the majority, so it goes last.
        let lost = cluster
            .members()
            .filter(is_lost)
            .map(|member| member.id)
            .min_by_key(|id| self.serves(*id));
        // The cluster may have removed the member already, while its machine is down.
        let old = lost.or((cluster.members().len() < self.life.size).then_some(0));
        self.life.task = old.map(|old| Task::Replace { old, new: None });
        self.life.injected.unwanted.extend(old);
        old.is_some()
    }

    fn serves(&self, member: u64) -> bool {
        self.nodes().any(|(_, node)| node.raft().id().0 == member && node.is_ready())
    }

    fn continue_repair_by_hand(&mut self, old: u64, new: Option<u64>) {
        let Some(leader) = self.leading_host() else { return };
        let node = self.members[&leader].node().expect("it leads");
        // The operator acts on a member list that no entry is about to change.
        let is_changing = node.raft().unapplied().any(|it| it.kind == EntryKind::ConfChange);
        if is_changing || !node.is_ready() {
            return;
        }
        let cluster = node.applier.cluster.clone();
        // While a member is down, the leader adds none, and may keep a running one. So a second lost member goes first.
        let mut lost =
            cluster.voters().map(|it| it.id).filter(|id| self.life.injected.lost.contains(id));
        let is_adding =
            cluster.member(old).is_none() && new.is_some_and(|id| cluster.member(id).is_none());
        let is_held_up = is_adding || (cluster.member(old).is_some() && self.serves(old));
        if let Some(old) = lost.find(|id| !self.serves(*id)).filter(|_| is_held_up) {
            self.life.task = Some(Task::Replace { old, new });
            self.life.injected.unwanted.insert(old);
            return;
        }
        let listed_us = |id: u64| self.life.listed_us.get(&id).copied();
        let change = match (cluster.member(old), new.and_then(|id| cluster.member(id))) {
            (Some(_), _) => Change::Remove(old),
            // The cluster has added a successor while the person's request was on its way.
            (_, Some(added))
                if cluster.members().len() > self.life.size
                    && cluster.members().all(|it| listed_us(it.id) <= listed_us(added.id)) =>
            {
                self.life.injected.unwanted.insert(added.id);
                Change::Remove(added.id)
            }
            (_, Some(added))
                if added.is_learner && !self.life.injected.lost.contains(&added.id) =>
            {
                self.start_added(added.id, &cluster);
                Change::Promote(added.id)
            }
            (_, None)
                if cluster.members().len() < self.life.size
                    && new.is_none_or(|id| !cluster.is_removed(id)) =>
            {
                let id = new.unwrap_or_else(|| self.add_host());
                self.member(id).is_kept_down = true;
                self.life.task = Some(Task::Replace { old, new: Some(id) });
                let peer_urls = vec![self.members[&id].url.clone()];
                Change::Add(membership::Member {
                    id,
                    peer_urls,
                    is_learner: true,
                    ..Default::default()
                })
            }
            (_, added) => {
                let learner = added.filter(|it| it.is_learner);
                self.life.unpromoted.extend(learner.map(|it| it.peer_urls.clone()));
                new.filter(|_| added.is_none()).into_iter().for_each(|id| self.retire(id));
                self.count("members replaced by hand");
                self.life.task = None;
                return;
            }
        };
        let _ = self.process(leader).server.node_mut().propose_change(change);
        self.wake_member(leader);
    }

    fn start_added(&mut self, id: u64, cluster: &Cluster) {
        if let Some(member) = self.members.get_mut(&id).filter(|member| member.incarnation == 0) {
            (member.initial, member.is_kept_down) = ((cluster.clone(), id, true), false);
            self.start(id);
        }
    }

    pub(super) fn begin_resize(&mut self) -> bool {
        let size = self.disasters.pick(&[1, 3, 3, 5, 7]);
        // The leader cannot know of a loss that has only just happened, or of damage that nobody has found.
        let is_calm = self
            .known_voters()
            .all(|id| self.is_sound(id) && !self.life.injected.doubtful.contains(&id));
        let has_strays = self.members.values().any(|member| member.is_stray);
        let is_founded = self.known_voters().next().is_some();
        let is_safe = is_calm && is_founded && !has_strays && !self.life.injected.has_diverged;
        if self.life.task.is_some() || size == self.life.size || !is_safe {
            return false;
        }
        let hosts = self.wanted_hosts();
        // An empty process with the size 1 cannot tell a hidden cluster from none, so the manual demands the command.
        if size == 1 || self.life_params().grows_from_one || self.disasters.one_in(2) {
            let old = hosts.iter().map(|id| self.members[id].name.clone());
            let names: Vec<String> =
                old.chain((self.next_member..).map(|id| format!("m{id}"))).take(size).collect();
            self.life.task = Some(Task::Command(Resize::parse(&names.join(",")).expect("names")));
        } else {
            (self.life.size, self.life.task) = (size, Some(Task::Flags(hosts)));
            self.add_wanted_hosts();
        }
        true
    }

    fn add_wanted_hosts(&mut self) {
        while self.wanted_hosts().len() < self.life.size {
            let id = self.add_host();
            let at_us = self.now_us + self.disasters.around(1_000_000);
            self.plan(at_us, id, Event::Start);
        }
        self.publish_dns();
    }

    fn continue_resize(&mut self, resize: Resize, is_command: bool) {
        let Some(leader) = self.leading_host() else { return };
        // The flags have no say while an earlier command is pinned, so the operator repeats the size as a command.
        let is_pinned =
            self.members[&leader].node().is_some_and(|node| node.applier.spec().is_pinned);
        let request = Report::of_command(0, (is_command || is_pinned).then(|| resize.clone()));
        let Some(response) = self.ask(leader, Round::new(request, Vec::new())) else { return };
        let Some(view) = response.view().filter(|view| resize.progress(view).is_ok()) else {
            return;
        };
        let is_kept = |it: &Member| match is_command {
            true => resize.names.contains(&it.name),
            false => view.members.iter().any(|member| member.name == it.name),
        };
        if !is_command && view.members.len() != resize.size {
            return;
        }
        let left: Vec<u64> =
            self.members.values().filter(|it| !is_kept(it)).map(|it| it.id).collect();
        left.into_iter().for_each(|id| self.retire(id));
        (self.life.size, self.life.task) = (resize.size, None);
        for member in self.members.values_mut().filter(|member| !member.knows_only_itself) {
            member.size = resize.size;
        }
        // Hosts that were added meanwhile have taken numbers, so the new ones get their names from the command.
        let new =
            resize.names.iter().filter(|name| self.members.values().all(|it| it.name != **name));
        for name in new.cloned().collect::<Vec<String>>() {
            let id = self.add_host();
            self.member(id).name = name;
            self.plan(self.now_us + 1, id, Event::Start);
        }
        self.publish_dns();
        self.count(if is_command { "resizes by command" } else { "resizes by flags" });
    }
}
