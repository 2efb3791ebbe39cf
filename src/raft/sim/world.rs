//! The simulated cluster, its network, and the random actions and faults applied to them.

use std::collections::HashSet;

use bytes::Bytes;

use crate::raft::random::Random;
use crate::raft::{
    Body, ChangeStep, ConfChange, Config, Configuration, LogIndex, LogPosition, Mark, Message,
    NodeId, Raft, Term, Transition,
};

use super::checks::Checks;
use super::member::Member;

/// The election timeout in ticks. Short, so that a run has many elections.
const ELECTION_TICKS: u32 = 4;
/// The longest randomized election timeout, in ticks.
const ELECTION_TIMEOUT_MAX: u32 = 2 * ELECTION_TICKS;

/// The fault probabilities and action frequencies of one simulation run. They are chosen randomly for each seed, so
/// that a kind of fault may be absent in one run and dominate another.
struct Params {
    loss: u64,
    repeat: u64,
    reorder: u64,
    late_ready: u64,
    burst: u64,
    /// Maximum number of in-flight messages. Excess messages are dropped.
    network_max: usize,
    /// Whether a new network partition still lets through the messages that were already in flight. If false, it drops
    /// those too.
    cut_spares_old: bool,
    weights: [u64; Action::ALL.len()],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Tick,
    Deliver,
    Disk,
    Propose,
    Read,
    Crash,
    Restart,
    Checkpoint,
    Transfer,
    Change,
    Cut,
    Heal,
    SnapshotEnd,
    Unreachable,
    Campaign,
}

impl Action {
    const ALL: [Action; 15] = [
        Action::Tick,
        Action::Deliver,
        Action::Disk,
        Action::Propose,
        Action::Read,
        Action::Crash,
        Action::Restart,
        Action::Checkpoint,
        Action::Transfer,
        Action::Change,
        Action::Cut,
        Action::Heal,
        Action::SnapshotEnd,
        Action::Unreachable,
        Action::Campaign,
    ];

    /// The usual maximum weight of this action. Each simulation run draws a random weight for every action, and then
    /// picks actions in proportion to their weights. Some runs deliberately exceed this maximum.
    fn weight_max(self) -> u64 {
        match self {
            Action::Tick => 600,
            Action::Deliver => 1000,
            Action::Disk => 1500,
            Action::Propose => 200,
            Action::Read => 100,
            Action::Restart => 30,
            Action::Checkpoint | Action::SnapshotEnd => 30,
            Action::Change => 30,
            Action::Heal => 12,
            Action::Crash | Action::Transfer | Action::Campaign => 25,
            Action::Unreachable => 8,
            Action::Cut => 6,
        }
    }

    /// The minimum weight of this action. A simulation run picks actions in proportion to their randomly drawn weights.
    /// The minimum is above zero for the actions that the cluster needs in order to make progress.
    fn weight_min(self) -> u64 {
        match self {
            Action::Tick => 60,
            Action::Deliver => 400,
            Action::Disk => 100,
            Action::Propose => 50,
            Action::Restart | Action::SnapshotEnd | Action::Heal => 4,
            _ => 0,
        }
    }
}

pub(super) struct World {
    random: Random,
    params: Params,
    members: Vec<Member>,
    network: Vec<Message>,
    cut: HashSet<(NodeId, NodeId)>,
    pub(super) checks: Checks,
    pub(super) trace: Vec<u64>,
    pub(super) marks: Vec<u64>,
    pub(super) reads_answered: u64,
    pub(super) crashes: u64,
    proposals: u64,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        let mut random = Random::new(seed.wrapping_mul(0x5851_f42d_4c95_7f2d));
        let percent = |random: &mut Random, max| match random.below(3) {
            0 => 0,
            _ => random.below(max),
        };
        let params = Params {
            loss: percent(&mut random, 30),
            repeat: percent(&mut random, 30),
            reorder: percent(&mut random, 100),
            late_ready: percent(&mut random, 70),
            burst: 1 + random.below(12),
            network_max: 10 + random.below(100) as usize,
            cut_spares_old: random.below(2) == 0,
            weights: Action::ALL.map(|action| {
                let spread = action.weight_max() - action.weight_min();
                action.weight_min()
                    + match random.below(6) {
                        0 | 1 => 0,
                        2..=4 => random.below(spread),
                        _ => random.below(5 * spread),
                    }
            }),
        };

        let voters = [3, 3, 5, 1][random.below(4) as usize];
        let configuration = Configuration::of_voters((1..=voters).map(NodeId));
        let begin = LogPosition { index: LogIndex(1), term: Term(1) };
        let apply_unpersisted = random.below(2) == 0;
        let reads_back = random.below(4) > 0;
        let members = (1..=voters + 2)
            .map(|id| {
                let mut config = Config::new(NodeId(id));
                config.election_ticks = ELECTION_TICKS;
                config.seed = seed;
                config.apply_unpersisted = apply_unpersisted;
                config.append_bytes_max = 1 + random.below(600) as usize;
                config.inflight_appends_max = 1 + random.below(6) as usize;
                config.inflight_bytes_max = 1 + random.below(3000) as usize;
                config.uncommitted_bytes_max = 500 + random.below(4000) as usize;
                config.committed_bytes_max = 1 + random.below(1000) as usize;
                config.log_bytes_max = random.below(4000) as usize;
                config.reads_max = 1 + random.below(20) as usize;
                if id <= voters {
                    Member::new(config, configuration.clone(), begin, reads_back)
                } else {
                    let begin = LogPosition::default();
                    Member::new(config, Configuration::default(), begin, reads_back)
                }
            })
            .collect();
        World {
            random,
            params,
            members,
            network: Vec::new(),
            cut: HashSet::new(),
            checks: Checks::default(),
            trace: Vec::new(),
            marks: vec![0; Mark::ALL.len()],
            reads_answered: 0,
            crashes: 0,
            proposals: 0,
        }
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    fn pick_action(&mut self) -> Action {
        let mut ticket = self.random.below(self.params.weights.iter().sum());
        for (action, &weight) in Action::ALL.iter().zip(&self.params.weights) {
            if ticket < weight {
                return *action;
            }
            ticket -= weight;
        }
        Action::Tick
    }

    pub(super) fn step(&mut self) {
        let action = self.pick_action();
        let member_index = self.random.below(self.members.len() as u64) as usize;
        let member_index = match action {
            Action::Deliver => {
                for _ in 0..self.random.below(self.params.burst) {
                    if let Some(member_index) = self.deliver_any() {
                        self.turn_in_time(member_index);
                    }
                }
                match self.deliver_any() {
                    Some(member_index) => member_index,
                    None => return,
                }
            }
            // Send most of these actions to the leader, and some to a deposed leader that does not know it yet.
            Action::Propose
            | Action::Read
            | Action::Change
            | Action::Transfer
            | Action::SnapshotEnd => match self.random.below(8) {
                0 | 1 => member_index,
                2 | 3 => self.deposed().unwrap_or(member_index),
                _ => self.leader().unwrap_or(member_index),
            },
            _ => member_index,
        };
        self.act(action, member_index);
        self.trace.push((action as u64) << 8 | member_index as u64);

        self.turn_in_time(member_index);
    }

    /// Lets the member at `member_index` process its pending Raft work (`Ready`s), and then checks the invariants. The
    /// processing is randomly skipped at times, to simulate a member that is busy.
    fn turn_in_time(&mut self, member_index: usize) {
        let late = self.params.late_ready;
        if !self.chance(late) {
            self.turn(member_index);
        }
        self.checks.after_step(&self.members[member_index], &self.members);
    }

    fn leader(&self) -> Option<usize> {
        (0..self.members.len()).max_by_key(|&member_index| self.members[member_index].leads_in())
    }

    /// Finds the member that is most likely a stale leader: the one with the lowest term among those that consider
    /// themselves leader. Returns its index in `members`.
    fn deposed(&self) -> Option<usize> {
        let leads = |&member_index: &usize| self.members[member_index].leads_in().is_some();
        (0..self.members.len())
            .filter(leads)
            .min_by_key(|&member_index| self.members[member_index].leads_in())
    }

    fn turn(&mut self, member_index: usize) {
        let (messages, answered) = self.members[member_index].turn(&mut self.checks);
        self.reads_answered += answered as u64;
        let (cut, spares_old) = (&self.cut, self.params.cut_spares_old);
        let gone = |message: &Message| spares_old && cut.contains(&(message.from, message.to));
        self.network.extend(messages.into_iter().filter(|message| !gone(message)));
    }

    fn act(&mut self, action: Action, member_index: usize) {
        let other = NodeId(self.random.below(self.members.len() as u64) + 1);
        let floor = self.members.iter().map(Member::commit).max().unwrap_or_default();
        let member = &mut self.members[member_index];
        match action {
            Action::Deliver => {}
            Action::Tick => member.raft.iter_mut().for_each(Raft::tick),
            Action::Disk => member.disk_completes(&self.checks),
            Action::Read => member.read(floor),
            Action::Checkpoint => {
                let readable = self.random.below(40) as usize;
                member.checkpoint(self.random.below(4), readable);
            }
            Action::Campaign => member.raft.iter_mut().for_each(Raft::campaign),
            Action::Restart if member.raft.is_none() => member.start(),
            Action::Restart => {}
            Action::Crash => self.crash(member_index),
            Action::Propose => {
                self.proposals += 1;
                let length = 8 + self.random.below(80) as usize;
                let mut data = self.proposals.to_le_bytes().to_vec();
                data.resize(length, 7);
                if let Some(raft) = &mut member.raft {
                    let _ = raft.propose(data.into());
                }
            }
            Action::Change => self.change(member_index),
            Action::Transfer => {
                if let Some(raft) = &mut member.raft {
                    let _ = raft.transfer_leadership(other);
                }
            }
            Action::Unreachable => {
                if let Some(raft) = &mut member.raft {
                    raft.unreachable(other);
                }
            }
            Action::SnapshotEnd => {
                let arrived = self.random.below(2) == 0;
                if let Some(raft) = &mut member.raft {
                    if self.random.below(2) == 0 {
                        raft.snapshot_begun(other, raft.applied_index());
                    }
                    raft.snapshot_finished(other, arrived);
                }
            }
            Action::Cut => self.cut_somewhere(member_index, other),
            Action::Heal => self.cut.clear(),
        }
    }

    fn crash(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        let kept = self.random.below(member.disk.pending.len() as u64 + 1) as usize;
        let parts = self.random.below(member.disk.parts_after(kept) as u64 + 1) as usize;
        if let Some(raft) = member.crash(kept, parts, &self.checks) {
            self.crashes += 1;
            self.collect_marks(&raft);
        }
    }

    fn collect_marks(&mut self, raft: &Raft) {
        for (mark, count) in raft.marks() {
            self.marks[mark as usize] += count;
        }
    }

    /// Creates a network partition around the member at `member_index`. One of three kinds is chosen at random:
    ///
    /// - the member's messages to `other` are blocked;
    /// - messages between the member and `other` are blocked in both directions;
    /// - all messages to and from the member are blocked.
    fn cut_somewhere(&mut self, member_index: usize, other: NodeId) {
        let id = self.members[member_index].id;
        match self.random.below(3) {
            0 => {
                self.cut.insert((id, other));
            }
            1 => self.cut.extend([(id, other), (other, id)]),
            _ => {
                for peer in &self.members {
                    self.cut.extend([(id, peer.id), (peer.id, id)]);
                }
            }
        }
    }

    fn change(&mut self, member_index: usize) {
        let mut change = ConfChange {
            transition: [
                Transition::Auto,
                Transition::Auto,
                Transition::JointImplicit,
                Transition::JointExplicit,
            ][self.random.below(4) as usize],
            // 0 is a change that the application refuses.
            context: vec![self.random.below(8) as u8].into(),
            ..ConfChange::default()
        };
        let steps = [1, 1, 2, 3, 0][self.random.below(5) as usize];
        for _ in 0..steps {
            let id = NodeId(self.random.below(self.members.len() as u64) + 1);
            change.steps.push(match self.random.below(5) {
                0 => ChangeStep::Remove(id),
                1 => ChangeStep::AddLearner(id),
                _ => ChangeStep::AddVoter(id),
            });
        }
        if let Some(raft) = &mut self.members[member_index].raft {
            let _ = raft.propose_conf_change(&change);
        }
    }

    /// Removes a message from the network and, unless it is lost, delivers it. Returns the receiver's index.
    fn deliver_any(&mut self) -> Option<usize> {
        if self.network.is_empty() {
            return None;
        }
        while self.network.len() > self.params.network_max {
            let member_index = self.random.below(self.network.len() as u64) as usize;
            self.network.remove(member_index);
        }
        let reorder = self.params.reorder;
        let member_index = match self.chance(reorder) {
            true => self.random.below(self.network.len() as u64) as usize,
            false => 0,
        };
        let (loss, repeat) = (self.params.loss, self.params.repeat);
        let message = match self.chance(repeat) {
            true => self.network[member_index].clone(),
            false => self.network.remove(member_index),
        };
        let is_cut = self.cut.contains(&(message.from, message.to));
        if self.chance(loss) || (is_cut && !self.params.cut_spares_old) {
            return None;
        }
        Some(self.deliver(message))
    }

    fn deliver(&mut self, message: Message) -> usize {
        let member_index = message.to.0 as usize - 1;
        self.trace.push(message.from.0 << 32 | message.term.0);
        if let Some(raft) = &mut self.members[member_index].raft
            && let Err(error) = raft.step(message)
        {
            panic!("member {}: {error}", self.members[member_index].id);
        }
        member_index
    }

    /// Stops all faults. Checks that a leader commits within 10 election timeouts, and that all members then reach the
    /// same state.
    pub(super) fn heal_and_settle(&mut self) {
        self.cut.clear();
        for member in &mut self.members {
            if member.raft.is_none() {
                member.start();
            }
        }
        let goal = self.members.iter().map(Member::commit).max().unwrap_or_default();
        let mut ticks_left = 10 * ELECTION_TIMEOUT_MAX;
        while !self.is_led_beyond(goal) {
            assert!(ticks_left > 0, "no progress within 10 election timeouts: {}", self.describe());
            ticks_left -= 1;
            for raft in self.members.iter_mut().filter_map(|member| member.raft.as_mut()) {
                let _ = raft.propose(Bytes::from_static(b"anything"));
            }
            self.round();
        }
        // Run on: a snapshot transfer that failed earlier is only noticed at the next response.
        for _ in 0..10 * ELECTION_TIMEOUT_MAX {
            self.round();
        }

        let leader = self.leader().expect("there are members");
        let led = &self.members[leader];
        let configuration = &led.state.configuration;
        for member in self.members.iter().filter(|member| configuration.contains(member.id)) {
            assert_eq!(member.state, led.state, "{}", self.describe());
        }
        assert!(!configuration.is_joint() || !configuration.auto_leave, "{}", self.describe());
        let rafts: Vec<Raft> = self.members.iter_mut().filter_map(|m| m.raft.take()).collect();
        for raft in &rafts {
            self.collect_marks(raft);
        }
    }

    fn is_led_beyond(&self, goal: LogIndex) -> bool {
        self.members.iter().any(|member| {
            let Some(raft) = &member.raft else { return false };
            raft.is_leader()
                && raft.commit_index() > goal
                && raft.term_at(raft.commit_index()) == Some(raft.term())
        })
    }

    /// Ticks every member once, and completes all writes and messages immediately.
    fn round(&mut self) {
        for member_index in 0..self.members.len() {
            self.members[member_index].raft.iter_mut().for_each(Raft::tick);
            self.turn(member_index);
        }
        for _ in 0..50 {
            for member_index in 0..self.members.len() {
                while !self.members[member_index].disk.pending.is_empty() {
                    self.members[member_index].disk_completes(&self.checks);
                }
                self.turn(member_index);
                self.checks.after_step(&self.members[member_index], &self.members);
            }
            for message in std::mem::take(&mut self.network) {
                let (from, to) = (message.from, message.to);
                let is_snapshot = matches!(message.body, Body::Snapshot { .. });
                let member_index = self.deliver(message);
                self.turn(member_index);
                self.checks.after_step(&self.members[member_index], &self.members);
                if is_snapshot && let Some(raft) = &mut self.members[from.0 as usize - 1].raft {
                    raft.snapshot_finished(to, true);
                }
            }
        }
        // Fail the snapshot transfers left over from before the faults stopped.
        for member_index in 0..self.members.len() {
            if let Some(raft) = &mut self.members[member_index].raft {
                for other in raft.status().members {
                    raft.snapshot_finished(other.id, false);
                }
            }
        }
    }

    /// The number of batches of compacted entries that leaders have read from disk for lagging followers.
    pub(super) fn pages(&self) -> u64 {
        self.members.iter().map(|member| member.pages).sum()
    }

    fn describe(&self) -> String {
        let rafts = self.members.iter().filter_map(|member| member.raft.as_ref());
        rafts.map(|raft| format!("\n{:?}", raft.status())).collect()
    }
}
