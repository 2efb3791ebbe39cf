//! Fault injection. The seed determines the weight of each kind of fault and the times at which faults occur.

use ringd::membership::{self, Change};
use ringd::node::PeerMessage;
use ringd::raft::{Body, LogPosition, Message, NodeId, Term};

use crate::member::{ELECTION_MS, Input, Member, url_of};
use crate::params::Fault;
use crate::trace::What;
use crate::world::{Event, World};

impl World {
    pub fn next_fault(&mut self) {
        if self.is_healed {
            return;
        }
        let weights = std::mem::take(&mut self.params.fault_weights);
        let fault = Fault::ALL[self.nemesis.weighted(&weights)];
        self.params.fault_weights = weights;
        self.inflict(fault);
        let next_us = self.now_us + 1 + self.nemesis.around(self.params.fault_every_us);
        self.plan(next_us, 0, Event::Fault);
    }

    fn any_member(&mut self) -> u64 {
        let ids = self.member_ids();
        ids[self.nemesis.index(ids.len())]
    }

    /// Picks the member that the next fault will hit. Half of the time this is the leader, whose failure matters most.
    fn victim(&mut self) -> u64 {
        match self.last_leader() {
            Some(leader) if self.nemesis.one_in(2) => leader,
            _ => self.any_member(),
        }
    }

    pub fn inflict(&mut self, fault: Fault) {
        if self.is_healed {
            return;
        }
        let ids = self.member_ids();
        let alone = ids.len() == 1;
        let id = self.victim();
        let done = match fault {
            Fault::Crash => self.crash(id),
            Fault::CrashAll => {
                let crashed: Vec<bool> = ids.iter().map(|id| self.crash(*id)).collect();
                crashed.contains(&true)
            }
            Fault::Pause => self.pause(id),
            Fault::Freeze => self.freeze(id),
            Fault::Split if !alone => {
                let half: Vec<u64> =
                    ids.iter().copied().filter(|_| self.nemesis.one_in(2)).collect();
                let across = |from: &u64, to: &u64| half.contains(from) != half.contains(to);
                self.cut_where(across)
            }
            Fault::Isolate if !alone => self.cut_off(id),
            Fault::Link | Fault::OneWay if !alone => {
                let other = self.any_member();
                let both = fault == Fault::Link;
                let is_it = |from: &u64, to: &u64| {
                    (*from, *to) == (id, other) || (both && (*from, *to) == (other, id))
                };
                self.cut_where(is_it)
            }
            Fault::Reset | Fault::Firewall => {
                let other = self.any_member();
                if fault == Fault::Firewall {
                    let links = vec![(id, other), (other, id)];
                    self.net.firewalled.extend(&links);
                    let until_us = self.now_us + self.nemesis.around(self.params.cut_us);
                    self.plan(until_us, 0, Event::Heal(links));
                }
                self.reset(id, other)
            }
            Fault::ProxyRestart => {
                let down_us = self.nemesis.between(PROXY_DOWN_US / 2, PROXY_DOWN_US * 3 / 2);
                self.restart_proxy(down_us)
            }
            Fault::Outsider if !alone => {
                // A follower serves as well as the leader: its log then falls behind while its term is ahead.
                let id = self.any_member();
                // Wait until the member no longer trusts its leader, or it would ignore the vote request.
                self.plan(self.now_us + OUTSIDER_US, id, Event::Outsider);
                self.cut_off(id)
            }
            Fault::Split | Fault::Isolate | Fault::Link | Fault::OneWay | Fault::Outsider => false,
            Fault::DiskStall => {
                let until_us = self.now_us + self.nemesis.around(self.params.pause_us);
                let Some(member) = self.members.get_mut(&id) else { return };
                member.stalled_until_us = until_us;
                member.process.is_some()
            }
            Fault::DiskError => {
                let Some(member) = self.members.get_mut(&id) else { return };
                member.fails_next = member.process.is_some();
                member.fails_next
            }
            Fault::CrashInCheckpoint => {
                let Some(member) = self.members.get_mut(&id) else { return };
                member.crashes_in_sync = true;
                true
            }
            Fault::DiskFull => {
                let until_us = self.now_us + self.nemesis.around(self.params.down_us);
                let Some(member) = self.members.get_mut(&id) else { return };
                member.log_disk.is_full = true;
                member.store_disk.is_full = true;
                self.plan(until_us, id, Event::DiskHasSpace);
                true
            }
            Fault::Evict => {
                let Some(member) = self.members.get(&id) else { return };
                member.store_disk.set_cached(0..u64::MAX, false);
                member.process.is_some()
            }
            Fault::Transfer => self.transfer(),
            Fault::Add => self.add(),
            Fault::Promote => self.promote(),
            Fault::Remove => self.remove(id),
            Fault::Defragment => {
                let Some(member) = self.members.get_mut(&id) else { return };
                member.process.as_mut().is_some_and(|process| {
                    process.server.node_mut().start_defragment();
                    true
                })
            }
        };
        let is_change = matches!(fault, Fault::Add | Fault::Promote | Fault::Remove);
        if done && is_change && self.nemesis.one_in(2) {
            // By then some members have applied the change, and others have not received it.
            let at_us = self.now_us + self.nemesis.around(LEADER_CRASH_US);
            self.plan(at_us, 0, Event::CrashLeader);
        }
        if done {
            self.trace.note(self.now_us, id, What::Fault(fault));
            *self.faults.entry(fault).or_default() += 1;
        }
    }

    pub fn crash_leader(&mut self) {
        if let Some(leader) = self.last_leader().filter(|_| !self.is_healed) {
            self.crash(leader);
        }
    }

    pub fn crash(&mut self, id: u64) -> bool {
        if self.members.get(&id).is_none_or(|member| !member.is_running()) {
            return false;
        }
        // Sometimes the whole machine is down.
        if self.nemesis.one_in(2) {
            self.net.silent.insert(id);
        }
        self.stop(id);
        self.note(id, "crashes");
        let down_us = self.nemesis.around(self.params.down_us);
        self.plan(self.now_us + down_us, id, Event::Start);
        true
    }

    fn pause(&mut self, id: u64) -> bool {
        let until_us = self.now_us + self.nemesis.around(self.params.pause_us);
        let process = self.members.get_mut(&id).and_then(|member| member.process.as_mut());
        let Some(process) = process else { return false };
        process.paused_until_us = process.paused_until_us.max(until_us);
        true
    }

    fn freeze(&mut self, id: u64) -> bool {
        let mut ids = self.member_ids();
        ids.sort_by_key(|other| *other != id);
        let (minority, others) = ids.split_at(ids.len().saturating_sub(1) / 2);
        let until_us = self.now_us + self.nemesis.between(2, 5) * ELECTION_MS * 1_000;
        let mut links = Vec::new();
        for id in minority {
            if let Some(process) = self.members.get_mut(id).and_then(|it| it.process.as_mut()) {
                process.paused_until_us = process.paused_until_us.max(until_us);
            }
            links.extend(others.iter().flat_map(|other| [(*id, *other), (*other, *id)]));
        }
        self.net.cut.extend(&links);
        self.plan(until_us + ELECTION_MS * 1_000, 0, Event::Heal(links));
        !minority.is_empty()
    }

    fn cut_off(&mut self, id: u64) -> bool {
        self.cut_where(|from, to| (*from == id) != (*to == id))
    }

    fn cut_where(&mut self, is_cut: impl Fn(&u64, &u64) -> bool) -> bool {
        let ids = self.member_ids();
        let mut links = Vec::new();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from && is_cut(from, to)) {
                links.push((*from, *to));
            }
        }
        self.net.cut.extend(links.iter().copied());
        let done = !links.is_empty();
        let until_us = self.now_us + self.nemesis.around(self.params.cut_us);
        self.plan(until_us, 0, Event::Heal(links));
        done
    }

    /// Sends member `id` a vote request for a higher term from a candidate outside the cluster. No pre-vote precedes
    /// it, as can happen with a member that runs another version.
    pub fn ask_as_outsider(&mut self, id: u64) {
        let process = self.members.get(&id).and_then(|member| member.process.as_ref());
        let Some(process) = process.filter(|_| !self.is_healed) else { return };
        let (last, committed) = (LogPosition::default(), LogPosition::default());
        let message = Message {
            from: OUTSIDER,
            to: process.server.node().raft().id(),
            term: Term(process.server.node().raft().term().0 + 2),
            body: Body::VoteRequest { last, committed, transfer: false },
        };
        self.input(id, Input::Message(OUTSIDER, Box::new(PeerMessage::Raft(message))));
    }

    fn transfer(&mut self) -> bool {
        let to = self.any_member();
        let to = NodeId(self.members[&to].facts.id);
        let leads = |member: &&mut Member| {
            member.process.as_ref().is_some_and(|process| process.server.node().raft().is_leader())
        };
        let Some(leader) = self.members.values_mut().find(leads) else { return false };
        let id = leader.id;
        let process = leader.process.as_mut().expect("it runs");
        let done = process.server.node_mut().transfer_leadership(to).is_ok();
        self.wake_member(id);
        done
    }

    /// Proposes a membership change on a random member. Returns false if that member is down or rejects it.
    fn propose_change(&mut self, change: Change) -> bool {
        let at = self.victim();
        let Some(process) = self.members.get_mut(&at).and_then(|m| m.process.as_mut()) else {
            return false;
        };
        let done = process.server.node_mut().propose_change(change).is_ok();
        self.wake_member(at);
        done
    }

    fn add(&mut self) -> bool {
        if self.members.len() > MEMBERS_MAX {
            return false;
        }
        let id = self.next_member;
        let member = membership::Member {
            id,
            peer_urls: vec![url_of(id)],
            is_learner: !self.nemesis.one_in(4),
            ..membership::Member::default()
        };
        if !self.propose_change(Change::Add(member)) {
            return false;
        }
        self.next_member += 1;
        self.members.insert(id, Member::new(id, self.seed, &self.params, true));
        let at_us = self.now_us + self.nemesis.around(1_000_000);
        self.plan(at_us, id, Event::Start);
        if self.nemesis.one_in(2) {
            let at_us = at_us + self.nemesis.around(2_000_000);
            self.plan(at_us, 0, Event::Promote);
        }
        true
    }

    fn promote(&mut self) -> bool {
        let mut members = self.committed_history.model.members.iter();
        let Some((&id, _)) = members.find(|(_, is_learner)| **is_learner) else { return false };
        let done = self.propose_change(Change::Promote(id));
        if done && self.nemesis.one_in(2) {
            // Isolate the learner, so that it is asked for its vote before it learns that it is a voter.
            let mut links = Vec::new();
            for other in self.member_ids().into_iter().filter(|other| *other != id) {
                links.extend([(id, other), (other, id)]);
            }
            self.net.cut.extend(links.iter().copied());
            let at_us = self.now_us + self.nemesis.around(2 * LEADER_CRASH_US);
            self.plan(at_us, 0, Event::CrashLeader);
            self.plan(at_us + 1, 0, Event::Heal(links));
        }
        done
    }

    fn remove(&mut self, id: u64) -> bool {
        self.committed_history.model.members.len() > 1 && self.propose_change(Change::Remove(id))
    }
}

/// Mean time for which a simulated proxy between the members refuses connections while it restarts.
pub const PROXY_DOWN_US: u64 = 150_000;

/// Mean delay from proposing a membership change to the leader crash that the simulator sometimes injects after it.
const LEADER_CRASH_US: u64 = 40_000;

/// Node ID of a made-up candidate that is not a cluster member and sends disruptive vote requests.
const OUTSIDER: NodeId = NodeId(u64::MAX);
/// Delay from partitioning a member off to sending it a vote request from a candidate outside the cluster.
const OUTSIDER_US: u64 = 2 * ELECTION_MS * 1_000;

/// The simulator adds no further member while more than this many members exist.
const MEMBERS_MAX: usize = 8;
