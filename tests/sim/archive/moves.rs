//! A cluster moves to copies of its disks and writes there, while the original idles and then ends in some way. Later the
//! copies continue the original's archive. Two runs with one seed are equal up to the copy.
//!
//! An undo must give the state of the copies, or be refused. A restore may also give that of the original, with a warning.

use std::collections::BTreeMap;

use ringd::archive::Target;
use ringd::internals::{Selected, expect_undoable};

use super::exact_times::{Run, Step};
use super::stops::stop_all;
use crate::random::Random;
use crate::runs::{seeds, setting};

/// A shorter overlap passes for a difference between two clocks.
const OVERLAP_MS: u64 = 2_500;

fn restart(run: &mut Run, ids: &[u64]) {
    ids.iter().for_each(|id| run.world.stop(*id));
    ids.iter().for_each(|id| run.world.start(*id));
}

fn end(original: &mut Run, random: &mut Random) {
    for _ in 0..random.below(3) {
        let leader = original.world.last_leader().expect("a leader");
        original.take(random.pick(&[Step::Transfer, Step::Crash, Step::HoldUploads]), leader);
        original.wait(random.pick(&[2, 20, 100, 2_000]));
    }
    let (world, spread_us) = (&mut original.world, random.pick(&[1, 20_000, 200_000, 2_000_000]));
    let signals_us = world.nodes().map(|(id, _)| (id, world.now_us + random.below(spread_us)));
    let signals_us = BTreeMap::from_iter(signals_us);
    if !random.one_in(4) {
        stop_all(world, signals_us, world.now_us + random.pick(&[0, 100_000]));
    }
}

/// Returns whether a restore to `ms` gives the state of the original.
fn check(copy: &mut Run, ms: u64) -> Result<bool, String> {
    copy.world.archive.now_ms = copy.world.unix_ms();
    let Ok(Selected { chain, plan, notes, .. }) = copy.world.archive.choose(Target::Time(ms))
    else {
        return Ok(false);
    };
    let replay = copy.world.archive.restore(&plan)?;
    let revision_at = |ms: u64| copy.revision_at(&copy.world.archive.applied_ms, ms);
    if replay.doubt(ms).is_some()
        || replay.applier.mvcc.current_revision() >= revision_at(ms - OVERLAP_MS)
    {
        return Ok(false);
    }
    let is_unproven = chain.last_revision() < revision_at(u64::MAX);
    if !notes.iter().any(|it| it.contains("copy of a data directory")) {
        return Err(format!("a restore has no warning: {plan:?}"));
    }
    let selected = (chain, plan);
    match expect_undoable(&selected, &replay, is_unproven) {
        Ok(()) => Err(format!("an undo deletes writes: {:?}", selected.1)),
        Err(_) => Ok(true),
    }
}

#[test]
fn idle_original_does_not_hide_the_writes_of_its_moved_cluster() {
    let (mut runs, mut overlaps) = (0, 0);
    // In the last run, both sides have the same entry without a revision.
    for seed in seeds(100).chain(setting::<u64>("SIM_SEED").is_none().then_some(868)) {
        let random = &mut Random::new(seed);
        let idle_ms = random.pick(&[20, 300, 3_000]);
        let [mut original, mut copy] = [(); 2].map(|()| Run::idle(seed, idle_ms));
        let begin_ms = copy.world.unix_ms();
        original.wait(random.between(4_000, 9_000));
        end(&mut original, random);
        copy.world.archive.held = vec![1, 2, 3];
        restart(&mut copy, &[1, 2, 3]);
        while copy.world.now_us < original.world.now_us {
            copy.take(Step::Put, 1);
            copy.wait(random.between(200, 3_000));
        }
        let end_ms = copy.world.unix_ms();
        // A member that restarts loses the times of these writes.
        restart(&mut copy, random.pick(&[&[][..], &[1], &[1, 2], &[1, 2, 3], &[1, 2, 3]]));
        copy.world.archive.objects = original.world.archive.objects.clone();
        copy.world.archive.held.clear();
        copy.wait(4_000);
        copy.take(Step::Put, 1);
        copy.wait(2_000);
        for has_gap in [false, true] {
            let is_new = |name: &&String| {
                name.contains("/entries/") && !original.world.archive.objects.contains_key(*name)
            };
            let objects = &mut copy.world.archive.objects;
            if let Some(first) = objects.keys().find(is_new).filter(|_| has_gap).cloned() {
                objects.remove(&first);
            }
            for ms in (begin_ms..end_ms).step_by(450) {
                let result = check(&mut copy, ms)
                    .map_err(|why| format!("seed {seed}, time {ms}, gap {has_gap}: {why}"));
                overlaps += u64::from(result.expect("no hidden write"));
            }
        }
        runs += 1;
    }
    assert!(runs < 20 || overlaps > runs, "only {overlaps} times were in an overlap");
}
