//! The client's writes, and the checks of a run.
//!
//! - A cluster is founded only if no volume has the state of an earlier one, and no member ID is used twice.
//! - A member that has caught up has every acknowledged write.
//! - After the faults, the cluster has its wanted members. Only a run that may lose the majority can instead end with a
//!   cluster that takes no writes and says why. If a diverged leader has sent its data to a lagging member, the majority
//!   may be wrong; only the writes are checked then.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::node::{Node, Output};
use ringd::proto::etcdserverpb::alarm_request::AlarmAction;
use ringd::proto::etcdserverpb::{
    AlarmRequest, AlarmType, PutRequest, RangeRequest, RangeResponse,
};

use super::host::{Host, Process};
use super::world::{Event, HOSTS, World};

const FAULTY_MS: u64 = 150_000;
/// The time in which the cluster must recover. A shrink may wait a minute for a silent member.
const RECOVERY_MS: u64 = 240_000;
const WRITE_EVERY_MS: u64 = 1_500;
/// The time in which a member makes a change of voters durable.
const DURABLE_MS: u64 = 100;

#[derive(Default)]
pub struct Ledger {
    used_ids: BTreeSet<u64>,
    /// The cluster ID and the voters that each member knew at its last turn, if it had a state.
    voters: BTreeMap<u64, (u64, Vec<u64>)>,
    /// The time of each member's last change of voters, and the voters before it.
    earlier: BTreeMap<u64, (u64, Vec<u64>)>,
    /// The voters at the highest applied index, and that index.
    latest: (u64, Vec<u64>),
    /// The keys of the pending writes, by member and proposal ID.
    pending: BTreeMap<(u64, u64), String>,
    acknowledged: BTreeSet<String>,
    pub has_diverged: bool,
    /// Whether a diverged leader has sent its data to a voter, or a member that had some. That may make a wrong majority.
    has_spread: bool,
    /// The IDs that any member has known as learners. A promotion may be under way.
    pub learners: BTreeSet<u64>,
}

impl Ledger {
    pub fn use_id(&mut self, id: u64) {
        assert!(self.used_ids.insert(id), "member {id:x} is created twice");
    }

    /// A member that crashes just after a change of voters may come back with the earlier ones.
    pub fn note_crash(&mut self, id: u64, now_ms: u64) {
        let earlier = self.earlier.remove(&id).filter(|(at_ms, _)| now_ms < at_ms + DURABLE_MS);
        if let (Some((_, earlier)), Some((_, known))) = (earlier, self.voters.get_mut(&id)) {
            *known = earlier;
        }
    }

    pub fn note_wrong_copy(&mut self, id: u64) {
        self.has_spread |= self.voters.contains_key(&id) || self.latest.1.contains(&id);
    }

    pub fn has_writes(&self) -> bool {
        !self.acknowledged.is_empty()
    }

    /// The latest voters, and the older lists that some of them still go by.
    pub fn voter_lists(&self) -> impl Iterator<Item = &Vec<u64>> {
        let known = self.latest.1.iter().filter_map(|id| self.voters.get(id));
        known.map(|(_, voters)| voters).chain([&self.latest.1]).filter(|voters| !voters.is_empty())
    }
}

fn keys_of(node: &Node) -> Option<BTreeSet<String>> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let mut body = Vec::new();
    node.applier.mvcc.range(node.applier.store.view(), &all, &mut body).ok()?;
    let found = RangeResponse::decode(&body[..]).expect("a response");
    Some(found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect())
}

impl World {
    pub fn run(&mut self) {
        self.run_for(FAULTY_MS);
        (self.operator.is_done, self.loss) = (true, 0);
        self.cut.clear();
        self.existing().into_iter().for_each(|at| self.start(at));
        let (mut healthy_s, mut verdict) = (0, Ok(()));
        for second in 0..RECOVERY_MS / 1_000 {
            self.run_for(1_000);
            if second % 30 == 29 {
                self.disarm();
            }
            verdict = self.check_recovered();
            healthy_s = if verdict.is_ok() { healthy_s + 1 } else { 0 };
            if healthy_s == 10 {
                return self.expect_all_writes();
            }
        }
        if self.ledger.has_spread {
            return self.expect_no_loss();
        }
        assert!(self.operator.is_reckless, "the cluster does not recover: {verdict:?}");
        self.expect_stopped();
    }

    pub fn has_sound_data(&self, at: usize, id: u64) -> bool {
        let data = self.hosts[at].volume.data.as_ref().filter(|_| self.hosts[at].exists);
        data.is_some_and(|data| data.ids.member_id == id && !data.is_damaged)
    }

    pub fn write(&mut self) {
        let after_ms = 1 + self.random.around(WRITE_EVERY_MS);
        self.plan(after_ms, 0, Event::Write);
        let (all, key) = (self.existing(), format!("key/{}", self.now_ms));
        let at = self.random.pick(&all);
        let Some(node) = self.hosts[at].node_mut().filter(|node| node.is_ready()) else { return };
        let put = PutRequest { key: key.clone().into(), ..PutRequest::default() };
        if let Ok(proposal) = node.propose(Kind::Put, &put.encode_to_vec()) {
            self.ledger.pending.insert((node.raft().id().0, proposal), key);
            self.wake(at, self.now_ms);
        }
    }

    pub fn check_turn(&mut self, at: usize, output: &Output) {
        let (node, ledger) = (self.hosts[at].node().expect("it has a turn"), &mut self.ledger);
        let (id, cluster, applied) =
            (node.raft().id().0, &node.applier.cluster, node.applier.applied_index());
        for outcome in output.outcomes.iter().filter(|outcome| outcome.result.is_ok()) {
            ledger.acknowledged.extend(ledger.pending.remove(&(id, outcome.id)));
        }
        if node.raft().is_leader() {
            ledger.learners.retain(|id| !cluster.is_removed(*id));
            ledger.learners.extend(cluster.members().filter(|it| it.is_learner).map(|it| it.id));
        }
        let voters = || cluster.voters().map(|member| member.id);
        if applied == 0
            || ledger.voters.get(&id).is_some_and(|(_, known)| voters().eq(known.iter().copied()))
        {
            return;
        }
        if let Some((_, earlier)) = ledger.voters.insert(id, (cluster.id, voters().collect())) {
            ledger.earlier.insert(id, (self.now_ms, earlier));
        }
        if applied > ledger.latest.0 {
            ledger.latest = (applied, voters().collect());
            let names: Vec<String> = cluster.voters().map(|member| member.name.clone()).collect();
            self.note(at, format_args!("the voters are {names:?}"));
        }
    }

    /// Called before a cluster of `size` members is founded.
    pub fn check_founding(&mut self, size: usize) {
        for at in self.existing() {
            let id = self.hosts[at].volume.data.as_ref().map(|data| data.ids.member_id);
            let Some(id) = id.filter(|id| self.ledger.voters.contains_key(id)) else { continue };
            // The only voter has lost its volume. It cannot know of the old data of a member that was removed.
            let is_left_over =
                size == 1 && self.ledger.latest.1.len() == 1 && self.ledger.latest.1 != [id];
            assert!(is_left_over, "a second cluster is founded, although m{at} has the first");
            self.crash(at, false);
            self.hosts[at].volume = Default::default();
        }
        assert!(
            self.operator.is_reckless || !self.ledger.has_writes(),
            "a second cluster is founded"
        );
        self.count("clusters founded");
        // Volumes of stopped hosts would bring the old cluster back. The operator has to delete them.
        self.hosts
            .iter_mut()
            .filter(|host| !host.exists)
            .for_each(|host| host.volume = Default::default());
        let used_ids = std::mem::take(&mut self.ledger.used_ids);
        self.ledger = Ledger { used_ids, ..Ledger::default() };
    }

    /// Disarms CORRUPT after a divergence, as an operator has to if no majority was there to judge it.
    fn disarm(&mut self) {
        let mut nodes = self.hosts.iter_mut().filter_map(Host::node_mut);
        let Some(leader) =
            nodes.find(|node| node.raft().is_leader()).filter(|_| self.ledger.has_diverged)
        else {
            return;
        };
        for raised in leader.applier.alarms.get(AlarmType::Corrupt as i32).alarms {
            let (action, member_id, alarm) =
                (AlarmAction::Deactivate as i32, raised.member_id, raised.alarm);
            let _ = leader
                .propose(Kind::Alarm, &AlarmRequest { action, member_id, alarm }.encode_to_vec());
            *self.counts.entry("alarms disarmed by hand").or_default() += 1;
        }
    }

    fn check_recovered(&self) -> Result<(), String> {
        let hosts: Vec<&Host> = self.hosts.iter().filter(|host| host.exists).collect();
        if self.operator.is_resizing() || hosts.len() != self.operator.flag {
            return Err("a resize does not end".to_owned());
        }
        for host in &hosts {
            let node = host.node().ok_or(format!("{} is no member", host.name))?;
            let cluster = &node.applier.cluster;
            let is_voter = |host: &&Host| {
                let member = host.node().and_then(|node| cluster.member(node.raft().id().0));
                member.is_some_and(|it| !it.is_learner && it.peer_urls == [host.url.as_str()])
            };
            if cluster.members().len() != hosts.len() || !hosts.iter().all(is_voter) {
                return Err(format!("{} knows other members", host.name));
            }
            let is_wrong = keys_of(node)
                .is_none_or(|keys| keys.last().is_some_and(|key| key.starts_with("wrong")));
            if !node.raft().leader().is_some_and(|id| node.is_heard(id))
                || node.applier.alarms.active(AlarmType::Corrupt)
                || node.applier.store.check().is_err()
                || is_wrong
            {
                return Err(format!("{} is not healthy", host.name));
            }
        }
        Ok(())
    }

    fn expect_all_writes(&mut self) {
        let written = self.ledger.acknowledged.clone();
        for _ in 0..60 {
            if self.ledger.acknowledged.len() == written.len() {
                self.run_for(1_000);
            }
        }
        assert!(self.ledger.acknowledged.len() > written.len(), "no write succeeds");
        self.run_for(2_000);
        for at in self.existing() {
            let keys = self.hosts[at].node().and_then(keys_of).expect("a healthy member");
            let lost: Vec<&String> = written.difference(&keys).collect();
            assert!(lost.is_empty(), "m{at} lacks acknowledged writes: {lost:?}");
        }
        *self.counts.entry("writes checked").or_default() += written.len() as u64;
        self.count("runs that recovered");
    }

    /// No member can know which data is right, but every acknowledged write must still exist.
    fn expect_no_loss(&mut self) {
        let kept = self.hosts.iter().filter_map(Host::node).filter_map(keys_of).flatten().collect();
        assert!(self.ledger.acknowledged.is_subset(&kept), "acknowledged writes are lost");
        self.count("runs in which a snapshot spread wrong data");
    }

    fn expect_stopped(&mut self) {
        let is_lost = |voters: &Vec<u64>| {
            let sound =
                voters.iter().filter(|id| (0..HOSTS).any(|at| self.has_sound_data(at, **id)));
            sound.count() <= voters.len() / 2
        };
        assert!(
            self.ledger.voter_lists().any(is_lost),
            "the cluster has a majority, and does not recover"
        );
        // A CORRUPT alarm that was just disarmed comes back with the next check.
        self.run_for(if self.ledger.has_diverged { 45_000 } else { 0 });
        let written = self.ledger.acknowledged.len();
        self.run_for(30_000);
        assert_eq!(self.ledger.acknowledged.len(), written, "writes succeed without a majority");
        let has_state =
            |host: &Host| host.node().is_some_and(|node| node.applier.applied_index() > 0);
        let says_so = |host: &Host| match &host.process {
            Process::Waiting { status, .. } => status.contains("the majority is lost"),
            Process::Member { node, .. } => {
                node.lost_majority().is_some() || node.applier.alarms.active(AlarmType::Corrupt)
            }
            Process::Down => false,
        };
        // Without any state, nobody knows of a majority. The processes then say why they found nothing.
        let is_said = self.hosts.iter().any(says_so) || !self.hosts.iter().any(has_state);
        assert!(is_said, "nobody says that the majority is lost");
        self.count("runs that stopped for a lost majority");
    }
}
