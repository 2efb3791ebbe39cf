//! Listings that lack an object.

use super::clocks::{annotation, restore};
use super::*;

/// An archive up to index 60 with a retention of 40 s, before its first inventory.
fn archive() -> Names {
    let mut names = Names::default();
    (10..60).step_by(10).for_each(|from| _ = names.add(segment(from, from + 10, 1)));
    [10, 30, 50]
        .iter()
        .for_each(|it| _ = names.add(SnapshotName { retention_s: 40, ..snapshot(*it) }));
    names
}

pub(super) fn failures(names: &Names) -> Vec<String> {
    let all = losses::losses(&names.timeline()).into_iter();
    all.filter(|it| !it.is_expected).map(|it| it.object.replace('*', "")).collect()
}

#[test]
fn each_missing_object_is_named() {
    let mut whole = archive();
    whole.add(annotation(60, 1, 60..61, Event::Stop)).prune(point(60, 0), 61_000, 40_000);
    assert_eq!(failures(&whole), [""; 0]);
    for name in archive().0 {
        let mut names = whole.clone();
        names.0.remove(&name);
        assert!(failures(&names).iter().any(|it| name.starts_with(it)), "{name}");
        let is_last = name == segment(50, 60, 1).to_string();
        assert_eq!(
            restore(&mut names, Target::Latest).contains("--to-index 50"),
            is_last,
            "{name}"
        );
    }
}

#[test]
fn annotation_about_a_clock_shows_a_lost_end_and_a_fork() {
    for event in [Event::Start, Event::Sync, Event::Skew(9_000), Event::Jump(90_000)] {
        // A merged segment may pass over its point, and pruning leaves it behind.
        for index in [5, 55, 60] {
            let mut names = archive();
            assert_eq!(failures(names.add(annotation(index, 1, 0..0, event))), [""; 0]);
            assert_eq!(restore(&mut names, Target::Latest), "index 60.");
        }
        let mut names = archive();
        assert_eq!(failures(names.add(annotation(70, 1, 70..70, event))).len(), 1, "{event:?}");
        assert!(restore(&mut names, Target::Latest).contains("--to-index 60"), "{event:?}");
        let other = Annotation { at: point(55, 1), ..annotation(55, 2, 55..55, event) };
        assert!(restore(archive().add(other), Target::Latest).contains("--range"), "{event:?}");
    }
}

#[test]
fn missing_first_snapshot_is_found_without_annotations() {
    let mut names = archive();
    names.0.remove(&names.timeline().snapshots[0].to_string());
    assert_eq!(failures(&names).len(), 1);
}

#[test]
fn snapshot_that_has_overtaken_its_segment_is_no_loss() {
    let mut names = archive();
    names.add(SnapshotName { retention_s: 40, ..snapshot(70) });
    assert_eq!(failures(&names).len(), 1, "of release 0.3.0");
    assert_eq!(failures(names.add(annotation(10, 1, 10..10, Event::Start))), [""; 0]);
    assert_eq!(failures(names.clone().add(segment(70, 80, 1))).len(), 1);
    assert_eq!(failures(names.add(annotation(70, 1, 70..71, Event::Stop))).len(), 1);
}

#[test]
fn deletion_by_age_within_the_retention_is_found() {
    let mut names = archive();
    names.prune(point(60, 0), 60_000, 40_000);
    names.0.retain(|it| it.rsplit('/').next() > Some(&format!("{:020}", 50)));
    names.add(annotation(50, 1, 50..50, Event::Jump(47_000)));
    assert_eq!(failures(&names).len(), 1);
}

#[test]
fn interrupted_pruning_is_no_loss() {
    let mut pruned = archive();
    pruned.add(annotation(60, 1, 60..70, Event::Idle)).prune(point(60, 0), 70_000, 40_000);
    let gone: Vec<String> = archive().0.difference(&pruned.0).cloned().collect();
    assert_eq!(gone.len(), 3);
    for name in gone {
        assert_eq!(failures(pruned.clone().add(&name)), [""; 0], "{name}");
    }
}

#[test]
fn range_of_an_old_disk_hides_no_missing_object_of_the_original() {
    let mut names = Names::default();
    names.add(SnapshotName { retention_s: 1_000, ..snapshot(10) }).add(segment(10, 20, 1));
    let copy = SnapshotName { at: point(21, 1), ms: 80_000, writer: 2, ..snapshot(21) };
    names.add(segment(30, 40, 1)).add(copy).add(SegmentName {
        from: copy.at,
        first_ms: 81_000,
        ..segment(21, 90, 2)
    });
    for target in [Target::Latest, Target::Time(85_000), Target::Revision(35)] {
        assert!(restore(&mut names, target).contains("after the missing object"), "{target:?}");
    }
    assert!(failures(&names).iter().any(|it| segment(20, 30, 1).to_string().starts_with(it)));
}

#[test]
fn earlier_range_hides_no_missing_object_of_a_later_one() {
    let mut names = Names::run(10, 50, 99);
    names.add(SegmentName {
        from: point(30, 1),
        to: point(40, 1),
        first_ms: 80_000,
        last_ms: 90_000,
        ..segment(30, 40, 2)
    });
    assert_eq!(failures(&names).len(), 1);
}

#[test]
fn fork_after_a_missing_object_still_needs_a_choice() {
    let mut names = Names::run(10, 20, 99);
    assert_eq!(
        restore(names.add(segment(30, 40, 1)).clone().add(snapshot(80)), Target::Latest),
        "index 80."
    );
    assert!(
        restore(names.add(SnapshotName { writer: 2, ..snapshot(80) }), Target::Latest)
            .contains("--range")
    );
}

#[test]
fn object_that_is_written_during_a_listing_is_no_loss() {
    // Each listing lacks the last segment but one.
    let mut end = 30;
    let catalog = Catalog::list_with(&mut |_, _, visit| {
        end += 20;
        let mut names = Names::run(10, end, 99);
        names.0.remove(&segment(end - 20, end - 10, 1).to_string());
        names.0.iter().for_each(|name| visit(name, 1, None));
        Ok(())
    });
    let catalog = catalog.unwrap();
    let found = &catalog.timelines()[0];
    assert_eq!((ranges(found), losses::losses(found)), (vec![(10, 50)], Vec::new()));
}

#[test]
fn neither_an_earlier_retention_nor_a_clock_that_is_ahead_excuses_a_loss() {
    let mut names = Names::run(10, 20, 99);
    names
        .add(SnapshotName { retention_s: 70, ..snapshot(30) })
        .add(SegmentName { retention_s: 70, ..segment(30, 60, 1) });
    assert_eq!(failures(&names).len(), 1);
    names.add(annotation(60, 1, 60..60, Event::Jump(HOUR_MS))).add(annotation(
        60,
        2,
        3_600..3_603,
        Event::Idle,
    ));
    assert_eq!(failures(&names).len(), 1);
}

#[test]
fn downtime_excuses_no_loss() {
    let mut names = archive();
    names.prune(point(60, 0), 60_000, 40_000);
    names
        .add(annotation(60, 2, 3_600..3_601, Event::Idle))
        .0
        .remove(&segment(30, 40, 1).to_string());
    assert_eq!(failures(&names).len(), 1);
}

#[test]
fn id_of_a_range_follows_its_writer_and_never_names_a_copy() {
    let mut names = Names::run(10, 30, 99);
    let id = ranges::RangeId::of(&names.timeline().chains()[0]);
    names
        .add(SegmentName { to: point(50, 1), ..segment(20, 50, 2) })
        .add(SegmentName { retention_s: 99, ..segment(30, 40, 3) });
    let last_index = |names: &mut Names| {
        let timeline = names.timeline();
        let mut source =
            Source { bucket: names, identities: &Identities::default(), progress: &|_| {} };
        let chains = timeline.chains();
        id.position(&branches::split(&mut source, &timeline), &chains)
            .map(|at| chains[at].last_index())
    };
    assert_eq!(last_index(&mut names), Some(40));
    names.0.remove(&segment(20, 30, 1).to_string());
    assert_eq!(last_index(&mut names), None);
}

#[test]
fn past_of_the_original_is_shared_although_its_next_segment_is_missing() {
    let mut names = Names::run(10, 20, 99);
    let timeline = names
        .add(SegmentName { to: point(50, 1), ..segment(20, 50, 2) })
        .add(SegmentName { retention_s: 99, ..segment(30, 40, 1) })
        .timeline();
    let mut source =
        Source { bucket: &mut names, identities: &Identities::default(), progress: &|_| {} };
    let consent = prune_range::Consent { uncompared: true, shared: true };
    let unneeded =
        prune_range::plan(&mut source, &timeline, &timeline.chains()[0], consent).unwrap();
    assert_eq!(unneeded.snapshots, []);
    assert_eq!(Vec::from_iter(unneeded.segments.iter().map(|it| it.to)), [point(50, 1)]);
}

#[test]
fn empty_or_replayed_entries_of_a_copy_prove_no_shared_time() {
    let chain = Names::run(10, 20, 99).timeline().chains().remove(0);
    let (plan, next) = (Plan::new(&chain, Target::Latest).unwrap(), segment(20, 21, 2));
    let all = [next, SegmentName { revision: 20, ..next }, SegmentName { is_late: true, ..next }];
    assert_eq!(all.map(|it| choice::has_timed_write(&plan, &it)), [true, false, false]);
}

#[test]
fn id_of_a_range_does_not_name_the_one_that_begins_at_its_last_index() {
    let (from, tip) = (Point::root(20, 1), point(30, 0));
    let objects = timeline(
        &[snapshot(10), SnapshotName { at: from, writer: 2, ..snapshot(20) }],
        &[segment(10, 20, 1), SegmentName { from, ..segment(20, 30, 2) }],
    );
    let (chains, points) = (objects.chains(), objects.states().map(|it| it.at).collect());
    let all = [branches::Branch { objects, tip, points, doubt: None, unproven_gaps: Vec::new() }];
    let found = chains.iter().map(|it| ranges::RangeId::of(it).position(&all, &chains));
    assert_eq!(Vec::from_iter(found), [Some(0), Some(1)]);
}

#[test]
fn loss_after_a_longer_retention_is_no_pruning() {
    for (retention_s, is_lost) in [(1, false), (20, false), (3_600, true)] {
        let mut names = Names::run(30, 90, 10);
        names.add(SnapshotName { retention_s, at: Point::root(10, 1), ..snapshot(10) });
        names.add(annotation(20, 2, 20..20, Event::Snapshot));
        assert_eq!(!failures(&names).is_empty(), is_lost, "{retention_s}");
    }
}
