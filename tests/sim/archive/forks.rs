//! A copy of all disks writes to the archive of the original, and then objects are lost or damaged.
//!
//! A fault may turn a restore into a refusal. It must not change the result, nor turn a refusal into the state of only one
//! side, as long as each side has an object within the retention.

mod pruning;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::archive::{Plan, Target};
use ringd::internals::Selected;
use ringd::proto::etcdserverpb::PutRequest;

use super::{Archive, LATE_MS, RETENTION_MS, SKEW_MS};
use crate::params::Params;
use crate::random::Random;
use crate::runs::{quiet_params, seeds, setting};
use crate::world::World;

const STEP_US: u64 = 200_000;
/// Both sides may append the same empty entries after the copy.
const EMPTY_ENTRIES: u64 = 2;

/// The original and its copy, which is a second run of the same seed.
struct Fork {
    sides: [World; 2],
    /// The side that has written each object, and the true time.
    written: BTreeMap<String, (usize, u64)>,
    /// The sides differ after this index.
    parted: u64,
}

/// The indexes that the object `name` has, or annotates.
fn indexes(name: &str) -> RangeInclusive<u64> {
    let fields: Vec<&str> = name.rsplit('/').next().expect("a name").split('-').collect();
    let index = |at: usize| fields[at].parse().unwrap_or(0);
    if name.contains("/entries/") { index(2) + 1..=index(0) } else { index(0)..=index(0) }
}

/// Whether the object `name` is about its uploader's log. A leader also annotates snapshots and forks of the other side.
fn is_own(name: &str) -> bool {
    !["-snapshot", "-fork", "/probes/"].iter().any(|word| name.contains(word))
}

fn restart(world: &mut World) {
    world.member_ids().into_iter().for_each(|id| world.stop(id));
    world.member_ids().into_iter().for_each(|id| world.start(id));
}

impl Fork {
    /// Copies the disks after the original was idle for `idle_us`. The copy does not run yet.
    fn copy(seed: u64, idle_us: u64, random: &mut Random) -> Fork {
        let copied_us = random.between(3_000_000, 5_000_000);
        let sides = [(); 2].map(|()| {
            let quiet =
                Params { members: 1 + seed % 2 * 2, think_us: 200_000, ..quiet_params(100_000) };
            let small = Params {
                snapshot_count: 20,
                catch_up_entries: 10,
                segment_bytes: 64 << 10,
                ..quiet
            };
            let mut world = World::new(seed, Params { backs_up: true, reads_log: true, ..small });
            (world.is_healed, world.archive.has_other_history) = (true, true);
            world.run_until(copied_us);
            world.clients_stop = idle_us > 0;
            world.run_until(copied_us + idle_us);
            world
        });
        let last = sides[1].nodes().map(|(_, node)| node.raft().last_index().0).max();
        let mut fork = Fork {
            sides,
            written: BTreeMap::new(),
            parted: last.expect("a member") + EMPTY_ENTRIES,
        };
        let ([_, copy], jump_ms) =
            (&mut fork.sides, random.pick(&[0, 0, -4_000, -20_000, 3_600_000]));
        for id in copy.member_ids() {
            copy.stop(id);
            (copy.member(id).random, copy.member(id).wall_jump_ms) =
                (Random::new(!seed - id), jump_ms);
        }
        // A young cluster derives its proposal IDs from the millisecond of a start, so the sides must not run in step.
        copy.run_until(copy.now_us + 7_000);
        fork
    }

    fn new(seed: u64, random: &mut Random) -> Fork {
        let mut fork = Fork::copy(seed, 0, random);
        if random.one_in(2) {
            // Both sides then have the same terms.
            restart(&mut fork.sides[0]);
        }
        let runs_beside = random.one_in(3);
        fork.run(random.pick(&[u64::from(!runs_beside) * 3, 6]));
        let [original, copy] = &mut fork.sides;
        if !runs_beside {
            original.member_ids().into_iter().for_each(|id| original.stop(id));
        }
        copy.set_backup(!random.one_in(3));
        copy.clients_stop = random.one_in(5);
        copy.member_ids().into_iter().for_each(|id| copy.start(id));
        if !copy.params.backs_up {
            // The copy overtakes the original, and drops the log that would show the difference.
            fork.run(12);
            fork.sides[1].set_backup(true);
            restart(&mut fork.sides[1]);
        }
        fork.sides[0].clients_stop = random.one_in(4);
        fork.run(random.pick(&[3, 3, 7, 7, 27]));
        fork
    }

    /// Runs both sides with one bucket, which ends up with the original.
    fn run(&mut self, seconds: u64) {
        for side in (0..2 * seconds * 1_000_000 / STEP_US).map(|step| step as usize % 2) {
            let world = &mut self.sides[side];
            world.run_until(world.now_us + STEP_US);
            for (name, (_, ms)) in &world.archive.objects {
                self.written.entry(name.clone()).or_insert((side, *ms));
            }
            world.archive.now_ms = world.unix_ms();
            let recent = self
                .written
                .iter()
                .filter(|(_, (_, ms))| ms + RETENTION_MS > world.unix_ms() + LATE_MS);
            for (name, _) in recent.filter(|(name, _)| name.contains("/snapshots/")) {
                assert!(
                    world.archive.objects.contains_key(name),
                    "seed {}: {name} was pruned within the retention",
                    world.seed
                );
            }
            let [original, copy] = &mut self.sides;
            std::mem::swap(&mut original.archive.objects, &mut copy.archive.objects);
        }
    }

    fn archive(&mut self) -> &mut Archive {
        &mut self.sides[0].archive
    }

    /// The highest index that each side has left.
    fn ends(&self) -> [u64; 2] {
        let names = self.sides[0].archive.objects.keys();
        let own = names.filter(|it| is_own(it));
        [0, 1].map(|side| {
            own.clone()
                .filter(|it| self.written[*it].0 == side)
                .map(|it| *indexes(it).end())
                .max()
                .unwrap_or(0)
        })
    }

    /// Whether each side has an object within the retention. Otherwise a loss is the same as pruning.
    fn is_retained(&self) -> bool {
        let archive = &self.sides[0].archive;
        let recent = archive
            .objects
            .iter()
            .filter(|(_, (_, ms))| ms + RETENTION_MS > archive.now_ms + SKEW_MS);
        [0, 1].iter().all(|side| {
            recent.clone().any(|(name, _)| is_own(name) && self.written[name].0 == *side)
        })
    }

    /// The revision that `plan` restores, and its side unless both have that state.
    fn state(&mut self, plan: &Plan) -> Option<(i64, Option<usize>)> {
        let replay = self.archive().restore(plan).ok()?;
        let last = plan.segments.last().map_or(plan.snapshot.to_string(), ToString::to_string);
        let side = (replay.applier.applied_index() > self.parted).then(|| self.written[&last].0);
        let is_refused = matches!(plan.target, Target::Time(ms) if replay.doubt(ms).is_some());
        (!is_refused).then(|| (replay.applier.mvcc.current_revision(), side))
    }

    /// Whether a restore gives the state that each side really had at `target`.
    fn is_true_for_both(&mut self, target: Target) -> bool {
        self.sides[1].archive.objects = self.sides[0].archive.objects.clone();
        target != Target::Latest && self.sides.iter_mut().all(|it| it.check_restore(target).is_ok())
    }

    /// Removes or damages the object `name`, and those of its side and kind that could replace it.
    fn hit(&mut self, name: &str, is_lost: bool) {
        let (folder, index) = (name.rsplit_once('/').expect("a folder").0, *indexes(name).end());
        self.sides[0].archive.objects.retain(|it, (content, _)| {
            let is_hit = it.starts_with(folder)
                && indexes(it).contains(&index)
                && self.written[it].0 == self.written[name].0;
            if is_hit {
                *content = Bytes::from_static(b"damaged");
            }
            !(is_hit && is_lost)
        });
    }

    fn targets(&mut self, random: &mut Random) -> Vec<Target> {
        let chains = self.archive().chains();
        let some = chains.iter().flat_map(|it| {
            let (root, last_ms) = (it.root(), it.last_ms());
            [
                Target::Index(random.between(root.at.index, it.last_index())),
                Target::Revision(
                    random.between(root.revision as u64, it.last_revision() as u64) as i64
                ),
                Target::Time(random.between(root.ms.min(last_ms), last_ms)),
                Target::Revision(it.last_revision()),
                Target::Time(last_ms),
            ]
        });
        some.chain([Target::Latest]).collect()
    }
}

#[test]
fn lost_objects_hide_no_fork_and_a_fork_hides_no_lost_object() {
    // In two runs, only an annotation about its clock shows the end of the copy. In two more, it loses its snapshot.
    for seed in seeds(12)
        .chain([14, 82, 47, 162].into_iter().filter(|_| setting::<u64>("SIM_SEED").is_none()))
    {
        let random = &mut Random::new(seed);
        let mut fork = Fork::new(seed, random);
        let (whole, whole_ends, parted) =
            (fork.archive().objects.clone(), fork.ends(), fork.parted);
        let names: Vec<&String> = whole.keys().filter(|it| !it.contains("/probes/")).collect();
        let mut wanted = Vec::new();
        for target in fork.targets(random) {
            let plan = fork.archive().choose(target).ok().map(|it| it.plan);
            let state = plan.as_ref().and_then(|it| fork.state(it));
            let is_forked = whole_ends.iter().all(|end| *end > parted);
            assert!(
                target != Target::Latest || !is_forked || state.is_none(),
                "seed {seed}: {names:#?}"
            );
            wanted.push((target, plan.map(|it| format!("{it:?}")), state));
        }
        assert_eq!(fork.archive().missing(), [""; 0], "seed {seed}: {names:#?}");
        let single = names.iter().flat_map(|name| [vec![(*name, true)], vec![(*name, false)]]);
        let several = (0..100).map(|round| {
            (0..2 + round % 4).map(|_| (random.pick(&names), !random.one_in(4))).collect()
        });
        for faults in single.chain(several) {
            fork.archive().objects = whole.clone();
            faults.iter().for_each(|(name, is_lost)| fork.hit(name, *is_lost));
            let (ends, is_retained) = (fork.ends(), fork.is_retained());
            for (target, whole_plan, state) in &wanted {
                // Nothing shows that a side has lost all of its newest objects.
                let is_visible = ends == whole_ends
                    || (*target == Target::Latest && ends.iter().all(|end| *end > parted));
                if let (true, Ok(Selected { plan, .. })) =
                    (is_visible && is_retained, fork.archive().choose(*target))
                    && Some(format!("{plan:?}")) != *whole_plan
                    && let Some(found) = fork.state(&plan)
                {
                    assert!(
                        Some(found) == *state
                            || (state.is_none()
                                && found.1.is_none()
                                && fork.is_true_for_both(*target)),
                        "seed {seed}: {target:?} gives {found:?}, not {state:?}, after {faults:#?} in {names:#?}"
                    );
                }
            }
            if let [(name, true)] = faults[..] {
                let (side, written_ms) = fork.written[name];
                let is_recent = written_ms + RETENTION_MS / 2 > fork.archive().now_ms;
                if name.contains("/entries/")
                    && is_recent
                    && (parted..=ends[side]).contains(indexes(name).end())
                {
                    assert!(
                        !fork.archive().missing().is_empty(),
                        "seed {seed}: {name} is not missed in {names:#?}"
                    );
                }
            }
        }
    }
}

#[test]
fn copy_of_an_idle_cluster_neither_hides_nor_prunes_its_state() {
    for seed in seeds(6) {
        let mut fork = Fork::copy(seed, 20_000_000, &mut Random::new(seed));
        let [original, copy] = &mut fork.sides;
        // It proposes one entry to tell itself from the copy.
        let last = original.check_restore(Target::Latest).expect("a restore") + 1;
        copy.member_ids().into_iter().for_each(|id| copy.start(id));
        for _ in 0..4 {
            fork.run(12);
            let original = &mut fork.sides[0];
            original.archive.range = None;
            assert!(
                original.check_restore(Target::Latest).is_err_and(|it| it.contains("--range")),
                "seed {seed}"
            );
            original.archive.range = original
                .archive
                .chains()
                .iter()
                .position(|it| it.last_index() == last)
                .map(|at| at + 1);
            assert_eq!(original.check_restore(Target::Latest), Ok(last), "seed {seed}");
        }
    }
}

/// Both sides have the same term, but their first proposals in it can be at different indexes.
#[test]
fn fork_shows_after_the_original_has_lost_its_majority_for_a_while() {
    for seed in seeds(24) {
        let random = &mut Random::new(seed);
        let mut fork = Fork::copy(seed * 2 + 1, 2_000_000, random);
        let original = &mut fork.sides[0];
        let leader = original.last_leader().expect("a leader");
        (1..=3).filter(|id| *id != leader).for_each(|id| original.stop(id));
        fork.run(3);
        for (side, puts) in [(0, 3), (1, 60)] {
            let world = &mut fork.sides[side];
            world.set_backup(side == 0);
            for id in 1..=3 {
                world.member(id).wall_jump_ms = 0;
                world.start(id);
            }
            let put = PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
            // Only the copy writes as soon as it has a leader.
            fork.run(if side == 0 { 4 } else { 0 });
            let world = &mut fork.sides[side];
            while !world.nodes().any(|(_, node)| node.raft().is_leader()) {
                assert!(world.now_us < 60_000_000, "seed {seed}: no leader is elected");
                world.run_until(world.now_us + 1_000);
            }
            let leader = world.last_leader().expect("a leader");
            for _ in 0..puts {
                world.process(leader).server.node_mut().propose(Kind::Put, &put).expect("it leads");
            }
            world.wake_member(leader);
            fork.run(2);
            (1..=3).for_each(|id| fork.sides[side].stop(id));
        }
        fork.sides[1].set_backup(true);
        restart(&mut fork.sides[1]);
        fork.run(5);
        fork.archive().objects.retain(|name, _| !name.ends_with("-fork"));
        let refusal = fork.archive().choose(Target::Latest).err().unwrap_or_default();
        assert!(refusal.contains("have different writes"), "seed {seed}: {refusal:?}");
    }
}
