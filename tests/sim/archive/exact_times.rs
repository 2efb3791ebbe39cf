//! Faults follow each other quickly, while the clocks of the majority agree.
//!
//! The other runs allow for skewed clocks, and so accept a state that is seconds old. Here a restore to a time near a write
//! must be exact, or be refused. In the last second before a stop, it must have all writes up to the time that its warning names.

use std::collections::BTreeMap;

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::archive::Target;
use ringd::proto::etcdserverpb::PutRequest;
use ringd::raft::NodeId;

use super::deposed::cut_off;
use super::stops::{begin_stop, cluster};
use super::{Archive, EPOCH_MS, wall_clock};
use crate::random::Random;
use crate::runs::seeds;
use crate::world::World;

/// A state must have each write that any member has applied this long before.
const PRECISION_MS: u64 = 250;
/// A stopping leader may record this much time after its last confirmation.
const UNCONFIRMED_MAX_MS: u64 = 1_200;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Put,
    /// The others notice it by a timeout, or at once by refused connections.
    CutOff {
        is_refused: bool,
    },
    Reconnect,
    /// Only the clock of a member that is cut off jumps.
    Jump(i64),
    Stop,
    Crash,
    Pause(u64),
    PauseAfterSend(u64),
    /// The delay from the leader grows to this, without a silence.
    SlowLink(u64),
    SlowRead(u64),
    StallDisk(u64),
    /// The member's packets to this one are lost.
    CutLink(u64),
    Transfer,
    HoldUploads,
    ReleaseUploads,
}

pub(super) struct Run {
    pub(super) world: World,
    cut_off: Option<u64>,
}

impl Run {
    /// A cluster with equal clocks, whose clients have stopped `ms` ago.
    pub(super) fn idle(seed: u64, ms: u64) -> Run {
        let mut run = Run { world: cluster(seed, 3, 1_000_000), cut_off: None };
        (1..=3).for_each(|id| run.set_clock(id, 0));
        run.wait(3_000);
        run.world.clients_stop = true;
        run.wait(ms);
        run
    }

    fn set_clock(&mut self, id: u64, error_ms: i64) {
        self.world.member(id).wall_jump_ms = error_ms - (wall_clock(id, 0) - EPOCH_MS) as i64;
    }

    pub(super) fn wait(&mut self, ms: u64) {
        self.world.run_until(self.world.now_us + ms * 1_000);
    }

    fn put(&mut self) {
        let leader = self.world.last_leader().expect("a leader");
        if self.world.members[&leader].is_running() {
            let put = PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
            // A leader that stops refuses it.
            self.world.process(leader).server.node_mut().propose(Kind::Put, &put).ok();
            self.world.wake_member(leader);
        }
    }

    pub(super) fn take(&mut self, step: Step, id: u64) {
        let world = &mut self.world;
        match (step, self.cut_off) {
            _ if !world.members[&id].is_running() => world.start(id),
            (Step::CutOff { is_refused }, None) => {
                cut_off(world, id);
                for other in Vec::from_iter(world.nodes().map(|it| it.0).filter(|_| is_refused)) {
                    let now_ms = world.own_ms(other);
                    world.process(other).server.node_mut().has_ended(NodeId(id), now_ms);
                    world.wake_member(other);
                }
                self.cut_off = Some(id);
            }
            (Step::Reconnect, Some(id)) => {
                world.net.cut.clear();
                self.set_clock(id, 0);
                self.cut_off = None;
            }
            (Step::Jump(ms), Some(id)) => self.set_clock(id, ms),
            (Step::Stop, _) => begin_stop(world, id),
            (Step::Crash, _) => world.stop(id),
            (Step::Pause(ms), _) => world.process(id).paused_until_us = world.now_us + ms * 1_000,
            (Step::SlowRead(ms), _) => {
                world.params.store_op_us = (ms * 1_000, ms * 1_000);
                world.members[&id].store_disk.set_cached(0..u64::MAX, false);
                self.put();
                self.wait(50);
                self.world.params.store_op_us = (100, 100);
            }
            (Step::StallDisk(ms), _) => {
                world.member(id).stalled_until_us = world.now_us + ms * 1_000
            }
            (Step::CutLink(to), _) => world.net.cut.extend([(id, to)]),
            (Step::Reconnect, None) => world.net.cut.clear(),
            (Step::Transfer, _) => {
                world.process(id).server.node_mut().transfer_leadership(NodeId(id % 3 + 1)).ok();
                world.wake_member(id);
            }
            (Step::PauseAfterSend(ms), _) => {
                world.process(id).pause_after_send_us = Some(ms * 1_000)
            }
            (Step::SlowLink(max_ms), _) => {
                let leader = world.last_leader().expect("a leader");
                for ms in (0..max_ms).step_by(50) {
                    self.world.net.slow = Some(((leader, leader % 3 + 1), ms * 1_000));
                    self.wait(100);
                }
            }
            (Step::HoldUploads, _) => world.archive.held.push(id),
            (Step::ReleaseUploads, _) => world.archive.held.clear(),
            _ => self.put(),
        }
    }

    /// The revision of the last index in `times` up to the Unix time `ms`.
    pub(super) fn revision_at(&self, times: &BTreeMap<u64, u64>, ms: u64) -> i64 {
        let last = times.iter().rfind(|(_, at_ms)| **at_ms <= ms);
        last.map_or(0, |(index, _)| self.world.committed_history.at(*index).current)
    }

    /// Returns whether the time is confirmed and restored.
    fn check(&mut self, ms: u64) -> Result<bool, String> {
        self.world.archive.now_ms = self.world.unix_ms();
        let Ok(chosen) = self.world.archive.choose(Target::Time(ms)) else { return Ok(false) };
        let confirmed_ms = chosen.notes.iter().find_map(|it| confirmed_ms(it)).unwrap_or(ms);
        assert!(ms - confirmed_ms <= UNCONFIRMED_MAX_MS, "{:?} at {ms}", chosen.notes);
        let replay = self.world.archive.reliably(|it| it.restore(&chosen.plan))?;
        let found = replay.applier.mvcc.current_revision();
        let Archive { applied_ms, committed_ms, .. } = &self.world.archive;
        let wanted = self.revision_at(applied_ms, confirmed_ms - PRECISION_MS)
            ..=self.revision_at(committed_ms, ms + 1);
        match replay.doubt(ms) {
            None if !wanted.contains(&found) => Err(format!("revision {found}, not {wanted:?}")),
            None => Ok(confirmed_ms == ms),
            // The time of a mark is a special case, and messages show it.
            Some(next_ms) if next_ms > ms => self.check(next_ms).map(|_| false),
            Some(_) => Ok(false),
        }
    }
}

/// The Unix time in a warning about an unconfirmed stop.
fn confirmed_ms(note: &str) -> Option<u64> {
    let time = note.split_once("the stopping leader after ")?.1.split_once(',')?.0;
    Some(time.parse::<jiff::Timestamp>().expect("a time").as_millisecond() as u64)
}

fn random_step(random: &mut Random) -> Step {
    let (ms, jump_ms) = (random.between(300, 2_500), random.pick(&[-1_000, 600, 1_000, 60_000]));
    random.pick(&[
        Step::Put,
        Step::CutOff { is_refused: true },
        Step::CutOff { is_refused: true },
        Step::CutOff { is_refused: false },
        Step::Reconnect,
        Step::Jump(jump_ms),
        Step::Jump(jump_ms),
        Step::Stop,
        Step::Crash,
        Step::Pause(ms),
        Step::PauseAfterSend(ms),
        Step::SlowLink(ms / 2),
        Step::SlowRead(ms),
        Step::StallDisk(ms),
        Step::CutLink(ms % 3 + 1),
        Step::Transfer,
        Step::HoldUploads,
        Step::ReleaseUploads,
    ])
}

#[test]
fn time_near_a_write_is_restored_exactly_or_not_at_all() {
    let (mut tried, mut restored) = (0, 0);
    for seed in seeds(400) {
        let random = &mut Random::new(seed);
        // Pages can be missing in memory only after a checkpoint.
        let mut run = Run::idle(seed, random.between(21_000, 24_000));
        let (begin_ms, mut steps) = (run.world.unix_ms(), Vec::new());
        let first = run.world.last_leader().expect("a leader");
        for _ in 0..random.between(2, 14) {
            let (leader, any) = (run.world.last_leader().expect("a leader"), random.between(1, 3));
            let (step, id) = (random_step(random), random.pick(&[first, leader, any]));
            for step in [step].into_iter().chain(random.one_in(2).then_some(Step::Put)) {
                steps.push((run.world.unix_ms() - EPOCH_MS, step, id));
                run.take(step, id);
                let max_ms = random.pick(&[5, 5, 400, 400, 800, 2_500]);
                run.wait(random.between(1, max_ms));
            }
        }
        // First all members are as good as destroyed, and then they upload what they can.
        for wait_ms in [0, 4_000] {
            run.wait(wait_ms);
            run.world.archive.held.clear();
            let applied = &run.world.archive.applied_ms;
            let writes = Vec::from_iter(applied.values().copied().filter(|ms| {
                *ms >= begin_ms && run.revision_at(applied, *ms) > run.revision_at(applied, ms - 1)
            }));
            let ends = Vec::from_iter(run.world.archive.chains().iter().map(|it| it.last_ms()));
            for ms in writes.iter().flat_map(|ms| [ms - 2, ms + PRECISION_MS, ms + 700]).chain(ends)
            {
                let result = run.check(ms).map_err(|why| {
                    format!("seed {seed}: {why} at {ms}, after {steps:?} with the leader {first}")
                });
                tried += 1;
                restored += u64::from(result.expect("the right state"));
            }
        }
    }
    assert!(tried < 100 || restored > tried / 2, "only {restored} of {tried} times are restored");
}

#[test]
fn write_that_a_slow_link_still_carries_at_its_recovery_or_a_leader_change_gets_no_exact_time() {
    for (seed, (wait_ms, recovers)) in (0..).zip([(700, false), (1_460, false), (1_300, true)]) {
        let mut run = Run::idle(seed, 3_000);
        let old = run.world.last_leader().expect("a leader");
        let (slow, next) = (old % 3 + 1, (old + 1) % 3 + 1);
        run.take(Step::SlowLink(1_500), old);
        run.wait(4_000);
        run.world.archive.held = vec![old, next];
        run.put();
        let ms = run.world.unix_ms() + 500;
        for (from, to) in [(old, next), (next, slow)] {
            run.wait(wait_ms);
            if recovers {
                run.world.speed_up_link();
                run.wait(1_000);
            }
            let node = run.world.process(from).server.node_mut();
            node.transfer_leadership(NodeId(to)).expect("it leads");
            run.world.wake_member(from);
        }
        run.wait(4_000);
        assert_eq!(run.check(ms), Ok(false), "seed {seed}");
        assert_eq!(run.check(ms + 2_000), Ok(true), "seed {seed}");
    }
}
