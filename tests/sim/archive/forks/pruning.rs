//! A person prunes the ranges of one side of a fork, and any overlaps. The other side must keep its moments.

use ringd::archive::{Chain, Identities, Plan, Source, Target};
use ringd::internals::pruned_with_range;

use super::{EMPTY_ENTRIES, Fork, restart};
use crate::random::Random;
use crate::runs::seeds;

impl Fork {
    /// Runs only `side` for a while. It may leave a gap, or miss the last uploads and overlap them.
    fn take_turn(&mut self, side: usize, random: &mut Random) {
        let other = &mut self.sides[1 - side];
        other.member_ids().into_iter().for_each(|id| other.stop(id));
        if random.one_in(4) {
            self.sides[side].set_backup(false);
            restart(&mut self.sides[side]);
            self.run(random.pick(&[2, 5]));
        }
        let archive = self.archive();
        let since_ms = archive.now_ms - random.pick(&[0, 0, 700, 2_000, 5_000]);
        let hidden = archive
            .objects
            .extract_if(.., |name, (_, ms)| *ms > since_ms && !name.contains("/snapshots/"));
        let hidden = Vec::from_iter(hidden);
        self.sides[side].set_backup(true);
        restart(&mut self.sides[side]);
        self.run(4);
        self.archive().objects.extend(hidden);
    }

    /// The side that has the last writes of `chain`. `None` if both have them.
    fn side_of(&self, chain: &Chain) -> Option<usize> {
        let last = chain.segments_after(chain.root()).last();
        let name = last.map_or(chain.root().to_string(), ToString::to_string);
        (chain.last_index() > self.parted).then(|| self.written[&name].0)
    }

    /// The plan of any range that gives the state that `side` had at `target`.
    fn plan(&mut self, side: usize, target: Target) -> Option<Plan> {
        self.sides[side].archive.objects = self.archive().objects.clone();
        (1..=self.archive().chains().len()).find_map(|range| {
            self.sides.iter_mut().for_each(|it| it.archive.range = Some(range));
            let plan = self.archive().choose(target).ok()?.plan;
            let index = self.state(&plan).and(self.sides[side].check_restore(target).ok())?;
            // Both sides have the same clients, so different entries can give the same state.
            let last = plan.segments.last().map_or(plan.snapshot.to_string(), ToString::to_string);
            (index + EMPTY_ENTRIES <= self.parted || self.written[&last].0 == side).then_some(plan)
        })
    }

    /// Whether the moment of `plan` is still there. A side whose clock was set back refuses the times that it has repeated.
    fn has_moment(&mut self, side: usize, plan: &Plan) -> bool {
        // Times are exact to a tenth of a second, so the last write may stand for a time right after it.
        let written = plan.segments.last().map(|it| it.last_ms).filter(|last_ms| {
            matches!(plan.target, Target::Time(ms) if (*last_ms..=last_ms + 100).contains(&ms))
        });
        let mut targets = [plan.target].into_iter().chain(written.map(Target::Time));
        targets.any(|it| self.plan(side, it).is_some()) || {
            self.archive().range = None;
            self.archive().choose(plan.target).is_err_and(|it| it.contains("more than once"))
                && self.state(plan).is_some()
        }
    }

    /// Returns false if the command refuses.
    fn prune(&mut self, chain: &Chain) -> bool {
        let (catalog, archive) = (self.archive().catalog(), self.archive());
        let mut source =
            Source { bucket: archive, identities: &Identities::default(), progress: &|_| {} };
        let Ok(names) = pruned_with_range(&mut source, &catalog.timelines()[0], chain) else {
            return false;
        };
        archive.objects.retain(|name, _| !names.contains(name));
        true
    }
}

#[test]
fn pruned_range_takes_no_moment_from_another_branch() {
    let mut pruned = 0;
    for seed in seeds(24) {
        let random = &mut Random::new(seed);
        let mut fork = Fork::copy(seed, 0, random);
        let shared = fork.sides[1].archive.applied_ms.range(..=fork.parted - EMPTY_ENTRIES);
        let times = Vec::from_iter(shared.map(|(_, ms)| Target::Time(ms - 1)));
        fork.run(random.below(2));
        let first = random.below(2) as usize;
        (0..random.between(2, 3) as usize)
            .for_each(|turn| fork.take_turn((first + turn) % 2, random));
        let (whole, chains) = (fork.archive().objects.clone(), fork.archive().chains());
        for side in 0..2 {
            fork.archive().objects = whole.clone();
            let own = chains.iter().filter(|it| fork.side_of(it) == Some(side));
            let Some(kept) = own.max_by_key(|it| it.last_index()) else { continue };
            let revisions = (2..=kept.last_revision()).map(Target::Revision);
            let targets = revisions.chain(times.iter().copied());
            let plans = Vec::from_iter(targets.filter_map(|it| fork.plan(side, it)));
            let (missing, mut tried) = (fork.archive().missing(), vec![kept.clone()]);
            while let Some(chain) =
                fork.archive().chains().into_iter().rfind(|it| !tried.contains(it))
            {
                if fork.prune(&chain) && fork.side_of(&chain) == Some(1 - side) {
                    assert!(
                        !fork.archive().chains().contains(&chain),
                        "seed {seed}: {chain:#?} stays"
                    );
                    pruned += 1;
                }
                tried.push(chain);
            }
            let targets = Vec::from_iter(
                plans.iter().filter(|it| !fork.has_moment(side, it)).map(|it| it.target),
            );
            let left = fork.archive().objects.clone();
            let names = Vec::from_iter(
                whole.keys().map(|it| format!("{it} stays: {}", left.contains_key(it))),
            );
            assert_eq!(targets, [], "seed {seed}: side {side} has lost moments of {names:#?}");
            let lost = Vec::from_iter(
                fork.archive().missing().into_iter().filter(|it| !missing.contains(it)),
            );
            assert_eq!(lost, [""; 0], "seed {seed}: {names:#?}");
        }
    }
    assert!(pruned > 0, "every prune was refused");
}
