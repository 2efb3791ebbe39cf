//! Pruned objects are told from lost ones by the tombstones of the leader.

use super::clocks::{annotation, branches_of, restore};
use super::missing::failures;
use super::*;

/// An archive from index 10 to 90, of a leader that writes tombstones.
fn archive() -> Names {
    let mut names = Names::run(10, 90, 10);
    names.add(annotation(90, 1, 90..90, Event::Stop)).prune(point(90, 0), 90_000, HOUR_MS);
    names
}

fn tombstones(names: &Names) -> usize {
    names.0.iter().filter(|it| it.contains("/tombstones/")).count()
}

#[test]
fn age_alone_excuses_no_loss() {
    let mut names = archive();
    assert_eq!(failures(&names).len(), 1, "the segment before the first snapshot");
    names.prune(point(90, 0), 90_000, 60_000);
    assert_eq!((ranges(&names.timeline()), failures(&names)), (vec![(30, 90)], Vec::new()));
    for name in names.0.iter().filter(|it| !it.contains("/annotations/")) {
        let mut damaged = names.clone();
        damaged.0.remove(name);
        assert_ne!(failures(&damaged), [""; 0], "{name}");
    }
}

#[test]
fn writer_that_has_lost_its_own_annotations_does_not_pass_for_release_0_3() {
    let mut names = archive();
    names.0.retain(|it| !it.ends_with("-stop"));
    assert_eq!(failures(&names).len(), 1);
    let mut upgraded = Names::run(10, 90, 10);
    upgraded.add(annotation(90, 2, 90..90, Event::Stop)).prune(point(90, 0), 90_000, HOUR_MS);
    assert_eq!(failures(&upgraded), [""; 0]);
}

#[test]
fn object_with_a_longer_retention_may_outlast_later_ones() {
    let mut names = archive();
    let first = SnapshotName { retention_s: 70, at: Point::root(5, 1), writer: 2, ..snapshot(5) };
    names.add(first).prune(point(90, 0), 90_000, 20_000);
    assert_eq!(ranges(&names.timeline()), [(70, 90)]);
    assert_eq!(failures(names.add(first)), [""; 0]);
}

#[test]
fn tombstone_stays_until_it_is_replaced_or_its_writer_has_no_objects() {
    let mut names = archive();
    names.add(SnapshotName { writer: 2, ..snapshot(5) });
    let counts = [60, 60, 40, 40, 3_600].map(|seconds| {
        names.prune(point(90, 0), 90_000, seconds * 1_000);
        assert_eq!(failures(&names), [""; 0], "{seconds}");
        tombstones(&names)
    });
    assert_eq!(counts, [2, 1, 2, 1, 1]);
}

#[test]
fn tombstones_hide_no_later_run_of_an_old_disk() {
    let mut names = archive();
    names.add(SnapshotName { at: Point::root(15, 1), ms: 80_000, writer: 2, ..snapshot(15) });
    names.prune(point(90, 0), 90_000, 60_000);
    assert!(tombstones(&names) > 0 && restore(&mut names, Target::Latest).contains("--range"));
}

#[test]
fn idle_copy_does_not_let_its_own_last_state_expire() {
    let mut names = archive();
    names.prune(point(90, 0), 90_000, 60_000);
    [12, 15].iter().for_each(|it| _ = names.add(SnapshotName { writer: 2, ..snapshot(*it) }));
    names.add(segment(12, 15, 2)).add(annotation(15, 2, 15..90, Event::Idle));
    names.prune(point(15, 0), 90_000, 60_000);
    assert_eq!((ranges(&names.timeline()), tombstones(&names)), (vec![(15, 15), (30, 90)], 2));
    assert!(restore(&mut names, Target::Latest).contains("--range"));
}

/// What `verify` reports as missing at the Unix time `now_ms`, and its number of branches.
fn verified(names: &mut Names, now_ms: u64) -> (usize, usize) {
    let branches = branches_of(names);
    (
        losses::losses_of(&branches, now_ms).iter().filter(|it| !it.is_expected).count(),
        branches.len(),
    )
}

/// An original that is idle at index 20, and a copy that has run from there to index 30.
fn idle_original_and_copy() -> Names {
    let mut names = Names::default();
    let (root, end) = (Point::root(10, 1), point(30, 1));
    names.add(SnapshotName { at: root, ..snapshot(10) });
    names.add(SegmentName { from: root, ..segment(10, 20, 1) });
    names.add(annotation(20, 1, 20..90, Event::Idle));
    names.add(SegmentName { from: root, to: end, revision: 15, ..segment(10, 30, 2) });
    for event in [Event::Start, Event::Sync, Event::Idle, Event::Stop] {
        names.add(Annotation { at: end, ..annotation(30, 2, 30..31, event) });
    }
    names
}

#[test]
fn pruned_branch_leaves_no_fork_although_an_earlier_snapshot_stays() {
    let mut names = idle_original_and_copy();
    let (second_copy, first_copy) = (Names::run(40, 90, 10), names.clone());
    for name in second_copy.0.iter().map(|it| it.replace("-00000001-0", "-00000003-0")) {
        names.add(name);
    }
    names.prune(point(90, 0), 90_000, 20_000);
    let mut locked = names.clone();
    (0..3).for_each(|_| _ = names.prune(point(90, 0), 90_000, 20_000));
    assert!(!names.0.iter().any(|it| it.contains("-00000002")), "{:#?}", names.0);
    // A person prunes the second copy, while the bucket still locks the annotations of the first.
    locked.0.retain(|it| !it.contains("-00000003"));
    locked.0.extend(first_copy.0.into_iter().filter(|it| it.contains("/annotations/")));
    assert_eq!((verified(&mut locked, 0), failures(&locked)), ((0, 1), Vec::new()));
    locked.0.retain(|it| !it.contains("/tombstones/"));
    assert_eq!(verified(&mut locked, 0), (1, 2));
}

#[test]
fn expired_range_with_the_highest_revision_is_no_leftover() {
    let mut names = archive();
    names.prune(point(90, 0), 90_000, 60_000);
    let other = SegmentName { from: point(12, 1), to: point(15, 1), ..segment(12, 15, 2) };
    names.add(names::Tombstone { writer: 2, index: 15, ms: 15_000, timeline: 7 });
    assert_eq!(verified(names.clone().add(other), 0).1, 1);
    let timeline = names.clone().add(other).timeline();
    assert_eq!(losses::orphaned(&timeline, &timeline.chains()), []);
    assert_eq!(verified(names.add(SegmentName { revision: 91, ..other }), 0).1, 2);
}

#[test]
fn segment_of_a_clock_that_was_ahead_leaves_no_branch_when_its_range_expires() {
    let mut names = archive();
    let [a, b, c] = [2, 4, 6].map(|index| point(index, 1));
    let ahead = SegmentName { from: a, to: b, last_ms: 80_000, ..segment(2, 4, 3) };
    names.add(SnapshotName { at: a, writer: 2, ..snapshot(2) }).add(ahead);
    names.add(SegmentName { from: b, to: c, ..segment(4, 6, 4) });
    names.prune(point(90, 0), 90_000, 60_000);
    assert!(names.0.contains(&ahead.to_string()));
    assert_eq!(ranges(&names.timeline()), [(30, 90)]);
    assert_eq!(verified(&mut names, 0), (0, 1));
}

#[test]
fn entries_whose_snapshot_has_failed_expire_together_although_a_clock_was_ahead() {
    let (root, mut names) = (Point::root(10, 1), Names::run(40, 130, 10));
    names.add(SegmentName { from: root, ..segment(10, 20, 2) });
    names.add(Annotation { at: root, ..annotation(10, 2, 10..10, Event::Start) });
    // The clock of the next writer is a minute ahead, until after its first snapshot.
    names.0.remove(&snapshot(40).to_string());
    names.add(SegmentName { first_ms: 81_000, last_ms: 100_000, ..segment(20, 40, 3) });
    names.add(SnapshotName { ms: 100_000, writer: 3, ..snapshot(40) });
    let counts = [3_600, 85, 20].map(|seconds| {
        names.prune(point(130, 0), 130_000, seconds * 1_000);
        assert_eq!(failures(&names), [""; 0], "{seconds}");
        names.timeline().segments.iter().filter(|it| it.to.index <= 40).count()
    });
    assert_eq!(counts, [2, 2, 0]);
}

#[test]
fn locked_segment_before_the_first_snapshot_lacks_nothing() {
    let mut names = archive();
    names.prune(point(90, 0), 90_000, 60_000);
    let orphans = [true, false].map(|has_tombstones| {
        names.0.retain(|it| has_tombstones || !it.contains("/tombstones/"));
        let timeline = names.add(segment(20, 30, 1)).timeline();
        losses::orphaned(&timeline, &timeline.chains()).len()
    });
    assert_eq!(orphans, [0, 1]);
}

#[test]
fn annotations_beyond_the_limit_of_a_listing_get_tombstones_and_are_deleted() {
    let mut names = archive();
    names.add(snapshot(5)).add(segment(5, 8, 2));
    let (idle, limit) = (
        |index, writer, from_ms: u64, number: usize| Annotation {
            until_ms: from_ms + number as u64,
            ..annotation(index, writer, 0..0, Event::Idle)
        },
        listing::BATCH_MAX,
    );
    // The last annotation of the old writer is neither among the oldest nor among the newest.
    (0..2 * limit).for_each(|number| _ = names.add(idle(8, 2, 9_000, number)));
    let locked = Vec::from_iter((0..2 * limit).map(|number| idle(90, 1, 90_000, number)));
    for round in 0..4 {
        locked.iter().for_each(|it| _ = names.add(it));
        names.prune(point(90, 0), 91_000, 60_000);
        let last = (2, 9_000 + 2 * limit as u64 - 1);
        assert!(round > 0 || names.timeline().has_tombstone(8, last));
    }
    assert!(!names.0.iter().any(|it| it.ends_with("-00000002-idle")), "{:#?}", names.0);
}

#[test]
fn range_whose_last_annotation_a_listing_lacks_is_not_pruned_early() {
    let mut names = archive();
    names.add(SnapshotName { writer: 2, ..snapshot(5) }).add(segment(5, 8, 2));
    for ms in 0..2 * listing::BATCH_MAX as u64 {
        names.add(Annotation { until_ms: 9_000 + ms, ..annotation(8, 2, 8..8, Event::Idle) });
        names.add(Annotation { until_ms: 90_000 + ms, ..annotation(90, 1, 90..90, Event::Idle) });
    }
    names.add(annotation(8, 2, 8..50, Event::Idle)).prune(point(90, 0), 91_000, 60_000);
    assert_eq!(ranges(&names.timeline())[0], (5, 8));
}

#[test]
fn pruning_a_range_by_hand_leaves_nothing_of_its_writers() {
    let mut names = archive();
    names.add(annotation(12, 1, 12..12, Event::Sync)).prune(point(90, 0), 90_000, 60_000);
    let left = |names: &Names| {
        let timeline = names.timeline();
        let chain = timeline.chains().into_iter().find(|it| it.last_index() == 90).unwrap();
        let deleted = prune::Unneeded::only_of(&timeline, &chain, None).batches().concat();
        Vec::from_iter(names.0.iter().filter(|it| !deleted.contains(it)).cloned())
    };
    assert_eq!(left(&names), [""; 0]);
    let other = SnapshotName { at: Point::root(5, 1), writer: 2, ..snapshot(5) };
    assert!(!left(names.add(other)).iter().any(|it| it.contains("/annotations/")));
}

#[test]
fn pruning_a_range_by_hand_keeps_the_measurements_that_a_later_one_needs() {
    let mut names = Names::run(10, 20, 99);
    let sync = annotation(10, 1, 10..10, Event::Sync);
    let timeline = names.add(sync).add(snapshot(30)).add(segment(30, 40, 1)).timeline();
    let deleted =
        prune::Unneeded::only_of(&timeline, &timeline.chains()[0], None).batches().concat();
    assert_eq!(deleted, [snapshot(10).to_string(), segment(10, 20, 1).to_string()]);
}

#[test]
fn return_to_release_0_3_prunes_by_the_wall_clock() {
    let mut names = Names::default();
    names.add(annotation(10, 1, 10..10, Event::Snapshot)).add(annotation(
        30,
        1,
        30..30,
        Event::Stop,
    ));
    names.add(SnapshotName { retention_s: 70, ..snapshot(30) });
    let old = SegmentName { retention_s: 70, ..segment(30, 40, 2) };
    // An idle leader of that release uploads nothing.
    assert_eq!(
        [60_000, 100_000].map(|ms| verified(names.clone().add(old), ms).0 > 0),
        [true, false]
    );
    assert!(verified(names.clone().add(old).add(segment(20, 30, 1)), 100_000).0 > 0);
    for (upgraded_s, is_lost) in [(60, true), (100, false)] {
        let first = SegmentName {
            first_ms: upgraded_s * 1_000,
            last_ms: upgraded_s * 1_000,
            retention_s: 70,
            ..segment(40, 50, 3)
        };
        let mut upgraded = names.clone();
        upgraded.add(old).add(first).add(annotation(50, 3, upgraded_s..upgraded_s, Event::Start));
        assert_eq!(verified(&mut upgraded, 500_000).0 > 0, is_lost, "{upgraded_s}");
    }
    assert!(verified(&mut names, 100_000).0 > 0, "without an object of that release");
}

#[test]
fn release_0_3_may_prune_up_to_a_gap() {
    let (mut names, root) = (Names::default(), Point::root(30, 1));
    names.add(annotation(20, 1, 20..20, Event::Stop)).add(annotation(40, 2, 40..40, Event::Stop));
    names.add(SnapshotName { at: root, writer: 2, ..snapshot(30) });
    names.add(SegmentName { from: root, ..segment(30, 40, 2) });
    assert_eq!(verified(&mut names, 90_000), (1, 2));
    assert_eq!(verified(names.add(segment(40, 90, 3)), 90_000), (0, 1));
}

/// A store that holds at most `capacity` objects, and keeps its state after each change.
struct Recording {
    names: Names,
    capacity: usize,
    states: Vec<Names>,
}

impl Bucket for Recording {
    fn list(&mut self, folder: &str, _: &str, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        self.names.list(folder, "", visit)
    }
    fn get(&mut self, _: &str, _: Range<u64>) -> io::Result<Bytes> {
        unreachable!()
    }
    fn put(&mut self, name: &str, _: Bytes) -> io::Result<()> {
        if self.names.0.len() >= self.capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.states.push(self.names.add(name).clone());
        Ok(())
    }
    fn put_part(&mut self, _: &str, _: Bytes, _: bool) -> io::Result<()> {
        unreachable!()
    }
    fn delete(&mut self, names: &[String]) -> io::Result<()> {
        for name in names {
            self.names.0.remove(name);
            self.states.push(self.names.clone());
        }
        Ok(())
    }
}

#[test]
fn pruning_shows_no_loss_after_any_request() {
    let mut store = Recording { names: archive(), capacity: usize::MAX, states: Vec::new() };
    inventory(&mut store, point(90, 0), (90_000, 0), 40_000);
    assert_eq!((ranges(&store.names.timeline()), tombstones(&store.names)), (vec![(50, 90)], 1));
    store.states.iter().for_each(|it| assert_eq!(failures(it), [""; 0], "{:?}", it.0));
}

#[test]
fn full_store_is_pruned_first_and_then_gets_its_tombstone() {
    for (capacity, has_room) in [(archive().0.len(), true), (0, false)] {
        let mut store = Recording { names: archive(), capacity, states: Vec::new() };
        // One failed request is no sign of a full store.
        assert!(inventory(&mut store, point(90, 0), (90_000, 0), 40_000).has_more);
        assert_eq!(store.names.0, archive().0);
        let first = inventory(&mut store, point(90, 0), (99_000, 9_000), 40_000);
        assert_eq!(ranges(&store.names.timeline()), [(50, 90)]);
        assert_eq!((failures(&store.names).is_empty(), first.has_more), (has_room, !has_room));
        store.names.prune(point(90, 0), 90_000, 40_000);
        assert_eq!(failures(&store.names), [""; 0]);
    }
}
