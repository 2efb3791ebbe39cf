//! Restores and pruning with clocks that are wrong.

use super::*;

pub(super) fn annotation(index: u64, writer: u32, seconds: Range<u64>, event: Event) -> Annotation {
    let (since_ms, until_ms) = (seconds.start * 1_000, seconds.end * 1_000);
    Annotation { at: point(index, 0), writer, since_ms, until_ms, event, timeline: 7 }
}

fn shifted(name: SegmentName, seconds: i64) -> SegmentName {
    let [first_ms, last_ms] =
        [name.first_ms, name.last_ms].map(|ms| ms.strict_add_signed(seconds * 1_000));
    SegmentName { first_ms, last_ms, ..name }
}

/// The last index that a restore reads, or its refusal.
pub(super) fn restore(names: &mut Names, target: Target) -> String {
    restore_dated(names, target, &[])
}

/// `behind` says by how many seconds the clock of each writer was behind that of the store.
fn restore_dated(names: &mut Names, target: Target, behind: &[i64]) -> String {
    let mut timeline = names.timeline();
    for (writer, seconds) in (1..).zip(behind) {
        let index = 10_000 * u64::from(writer);
        let name = Name::Annotation(annotation(index, writer, index..index, Event::Start));
        timeline.store_clock.add(&name, index.strict_add_signed(*seconds) * 1_000);
    }
    let now = jiff::Timestamp::from_second(100).unwrap().to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let mut source =
        Source { bucket: names, identities: &Identities::default(), progress: &|_| {} };
    match selection::select(
        &mut source,
        &timeline,
        selection::Request { target, range: None, range_id: None, trusts_clock: false },
        &now,
    ) {
        Ok(selection::Selected { plan, warning, .. }) => {
            format!(
                "index {}.{}",
                plan.segments.last().map_or(plan.snapshot.at, |it| it.to).index,
                warning.unwrap_or_default()
            )
        }
        Err(refusal) => format!("{refusal:?}"),
    }
}

#[track_caller]
fn expect(names: &mut Names, results: &[(u64, &str)]) {
    for (second, wanted) in results {
        let found = restore(names, Target::Time(second * 1_000));
        assert!(found.contains(wanted), "second {second}: {found}");
    }
}

#[test]
fn time_that_two_leaders_have_shown_is_refused_unless_they_nearly_agree() {
    let with = |seconds| Names::run(10, 50, 99).add(shifted(segment(50, 90, 2), seconds)).clone();
    expect(&mut with(-20), &[(25, "index 30."), (35, "more than once"), (55, "index 90.")]);
    expect(&mut with(-2), &[(49, "index 50.")]);
}

#[test]
fn time_between_two_leaders_is_downtime_unless_a_clock_was_wrong() {
    let with = |seconds| Names::run(10, 20, 99).add(shifted(segment(20, 30, 2), seconds)).clone();
    let with_dates = |behind: &[i64]| restore_dated(&mut with(60), Target::Time(50_000), behind);
    assert_eq!(with_dates(&[0, 1]), "index 20.");
    for behind in [&[][..], &[0, -60], &[60, 0]] {
        assert!(with_dates(behind).contains("do not confirm"), "{behind:?}");
    }
    expect(&mut with(3_600), &[(50, "a clock was wrong")]);
    expect(with(60).add(segment(30, 40, 3)), &[(50, "a clock was wrong")]);
}

#[test]
fn time_of_a_leader_is_refused_if_the_store_and_another_leader_contradict_its_clock() {
    for (seconds, behind, wanted) in [
        (10, [0, -10], "10 s ahead when it showed this time; choose"),
        (-10, [0, 10], "10 s behind when it showed this time; choose"),
        (0, [-10, -10], "index 80.by the store's dates"),
        (0, [9_060, 9_000], "index 80.by the store's dates"),
    ] {
        let mut names = Names::run(10, 20, 99);
        let found = restore_dated(
            names.add(shifted(segment(20, 80, 2), seconds)),
            Target::Time(50_000),
            &behind,
        );
        assert!(found.contains(wanted), "{found}");
    }
}

#[test]
fn clock_that_was_ahead_for_a_moment_costs_only_that_moment() {
    let mut names = Names::run(10, 20, 99);
    names
        .add(annotation(20, 1, 20..20, Event::Jump(3_620_000)))
        .add(shifted(segment(20, 23, 2), 3_600));
    names.add(annotation(23, 2, 3_623..3_623, Event::Jump(23_000))).add(annotation(
        23,
        3,
        23..40,
        Event::Idle,
    ));
    expect(
        &mut names,
        &[(15, "index 20."), (22, "jumped over"), (30, "index 23."), (41, "NotYet")],
    );
    names.add(shifted(segment(23, 30, 3), 30));
    expect(&mut names, &[(41, "index 23."), (55, "index 30.")]);
}

#[test]
fn slow_clock_after_a_crash_is_noticed_once_it_is_corrected() {
    let mut names = Names::run(10, 20, 99);
    names.add(segment(20, 30, 2)).add(annotation(30, 2, 30..30, Event::Jump(50_000)));
    expect(&mut names, &[(15, "index 20."), (25, "clock was behind")]);
}

#[test]
fn idle_time_counts_against_a_later_leader_with_a_slow_clock() {
    let mut names = Names::run(10, 20, 99);
    names.add(annotation(20, 1, 20..90, Event::Idle));
    expect(&mut names, &[(90, "index 20."), (91, "NotYet")]);
    expect(names.add(segment(20, 70, 2)), &[(50, "more than once")]);
}

#[test]
fn leader_whose_clock_is_far_ahead_prunes_only_by_the_time_that_has_passed() {
    for (end, first) in [(105, 30), (135, 60)] {
        let mut names = Names::run(10, 100, 10);
        names.add(shifted(segment(100, end, 2), 3_600));
        names.prune(point(end, 0), HOUR_MS + end * 1_000, 70_000);
        assert_eq!(ranges(&names.timeline()), [(first, end)]);
    }
}

#[test]
fn objects_from_the_future_are_pruned_in_their_turn() {
    let mut names = Names::run(20, 100, 10);
    names.add(SnapshotName { ms: HOUR_MS, writer: 2, ..snapshot(10) });
    names.add(shifted(segment(10, 20, 2), 3_600)).add(shifted(segment(20, 25, 2), 3_600));
    names.prune(point(100, 0), 100_000, 50_000);
    assert_eq!(names.timeline().objects(), Names::run(50, 100, 10).0.len());
}

#[test]
fn only_the_last_annotation_of_the_last_pause_stays() {
    let mut names = Names::run(10, 30, 99);
    let all = [(20, 20..21), (30, 30..40), (30, 30..50)]
        .map(|(index, it)| annotation(index, 1, it, Event::Idle));
    all.iter().for_each(|it| _ = names.add(it));
    names.prune(point(30, 0), 50_000, HOUR_MS);
    assert_eq!(names.timeline().annotations, [Annotation::of_snapshot(&snapshot(10)), all[2]]);
}

#[test]
fn disk_from_before_the_oldest_snapshot_neither_wins_nor_inherits_the_age_of_the_original() {
    let mut names = Names::run(100, 200, 50);
    [10, 20].iter().for_each(|it| {
        _ = names.add(SnapshotName { ms: (300 + it) * 1_000, writer: 2, ..snapshot(*it) })
    });
    expect(names.add(shifted(segment(10, 20, 2), 300)), &[(315, "--range"), (145, "--range")]);
    names.prune(point(20, 0), HOUR_MS, 70_000);
    assert_eq!(ranges(&names.timeline()), [(100, 200), (10, 20)]);
}

#[test]
fn last_moments_of_a_stopped_leader_yield_to_its_successor() {
    let mut names = Names::run(10, 20, 99);
    expect(names.add(annotation(20, 1, 20..22, Event::Stop)), &[(22, "index 20.")]);
    expect(names.clone().add(shifted(segment(20, 30, 2), -5)), &[(22, "more than once")]);
    expect(names.add(segment(20, 30, 2)), &[(22, "index 30.")]);
}

#[test]
fn clock_that_is_set_back_during_a_restart_makes_no_fork() {
    let mut names = Names::run(10, 20, 99);
    names.add(annotation(20, 1, 20..90, Event::Idle)).add(segment(20, 30, 2));
    // The store is a directory with the same clock.
    assert_eq!(restore_dated(&mut names, Target::Latest, &[0, 0]), "index 30.");
}

#[test]
fn unconfirmed_segment_claims_no_time_that_the_clock_has_jumped_back_over() {
    let mut names = Names::run(10, 20, 99);
    names.add(SegmentName { last_ms: 1_000, is_late: true, ..segment(20, 22, 1) });
    expect(names.add(annotation(22, 1, 22..22, Event::Jump(2_000))), &[(5, "NotYet")]);
}

#[test]
fn late_segments_alone_refute_no_clock() {
    let mut clock = store_clock::StoreClock::default();
    clock.add(&Name::Segment(segment(0, 10, 1)), 10_000);
    [60, 120]
        .iter()
        .for_each(|to| clock.add(&Name::Segment(segment(to - 50, *to, 2)), (to + 7) * 1_000));
    assert_eq!((clock.refutes(2), clock.error_ms(2)), (false, Some(7_000)));
    clock.add(&Name::Annotation(annotation(10, 2, 11..11, Event::Start)), 11_000);
    assert_eq!(clock.error_ms(2), None);
    assert_eq!([11_000, 50_000].map(|ms| clock.has_drifted_by(2, ms)), [false, true]);
}
