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

/// The last index that a restore reads, or its refusal. The store has the clock of the writers.
pub(super) fn restore(names: &mut Names, target: Target) -> String {
    restore_dated(&mut measured(names), target, &|_, ms| ms)
}

/// Adds the annotations of writers that have found their clocks right at first.
fn measured(names: &Names) -> Names {
    let mut names = names.clone();
    (1..4).for_each(|writer| _ = names.add(annotation(10, writer, 0..0, Event::Sync)));
    names
}

/// Dates for writers whose clocks were behind that of the store by these numbers of `seconds`.
fn behind(seconds: [i64; 2]) -> impl Fn(u32, u64) -> u64 {
    move |writer, ms| ms.saturating_add_signed(seconds[usize::from(writer > 1)] * 1_000)
}

/// `date` gets the writer and the time of an object, and returns its date.
fn dated(names: &mut Names, date: &dyn Fn(u32, u64) -> u64) -> Timeline {
    let mut timeline = names.timeline();
    for name in names.0.iter().filter_map(|text| Name::parse(text, 1)) {
        let (writer, ms) = name.reading();
        timeline.store_clock.add(&name, date(writer, ms));
    }
    timeline
}

fn restore_dated(names: &mut Names, target: Target, date: &dyn Fn(u32, u64) -> u64) -> String {
    let timeline = dated(names, date);
    let now = jiff::Timestamp::from_second(100).unwrap().to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let mut source =
        Source { bucket: names, identities: &Identities::default(), progress: &|_| {} };
    match selection::select(
        &mut source,
        &timeline,
        selection::Request { target, range: None, range_id: None, trusts_clock: false },
        &now,
    ) {
        Ok(selection::Selected { plan, warning, notes, .. }) => {
            let is_idle = |it: &String| {
                ["still idle", "stopping leader", "no times", "two uploaders"]
                    .iter()
                    .any(|text| it.contains(text))
            };
            format!(
                "index {}.{}",
                plan.segments.last().map_or(plan.snapshot.at, |it| it.to).index,
                notes.into_iter().rfind(is_idle).or(warning).unwrap_or_default()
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
    let with_dates =
        |seconds| restore_dated(&mut measured(&with(60)), Target::Time(50_000), &behind(seconds));
    assert_eq!(with_dates([0, 1]), "index 20.");
    for seconds in [[0, -60], [60, 0]] {
        assert!(with_dates(seconds).contains("downtime or a jump"), "{seconds:?}");
    }
    expect(&mut with(3_600), &[(50, "a clock was wrong")]);
    expect(with(60).add(segment(30, 40, 3)), &[(50, "a clock was wrong")]);
}

#[test]
fn time_is_refused_unless_the_dates_confirm_its_clock() {
    for (seconds, wanted) in [
        ([0, 2], "index 80."),
        ([60, 0], "index 80."),
        ([0, -10], "10 s ahead of the store's clock around this time; choose"),
        ([-10, -10], "10 s ahead of the store's clock around this time; choose"),
        ([0, 10], "do not confirm"),
        ([9_000, 9_000], "do not confirm"),
    ] {
        let mut names = Names::run(10, 20, 99);
        names.add(segment(20, 40, 2)).add(segment(40, 80, 2));
        let found = restore_dated(&mut measured(&names), Target::Time(50_000), &behind(seconds));
        assert!(found.contains(wanted), "{seconds:?}: {found}");
    }
}

#[test]
fn late_uploads_are_confirmed_by_a_later_one() {
    let (mut names, outage) =
        (Names::run(10, 40, 99), |_, ms: u64| if ms > 10_000 { ms.max(70_000) } else { ms });
    assert!(restore_dated(&mut names, Target::Time(25_000), &outage).contains("30.release 0.3.0"));
    assert!(
        restore_dated(&mut measured(&names), Target::Time(25_000), &outage).starts_with("NotYet")
    );
    names.add(annotation(40, 1, 40..70, Event::Idle));
    assert!(restore_dated(&mut names, Target::Time(25_000), &outage).starts_with("NotYet"));
    names.add(annotation(40, 1, 70..70, Event::Sync));
    assert_eq!(restore_dated(&mut names, Target::Time(25_000), &outage), "index 30.");
}

#[test]
fn copy_without_dates_is_judged_by_the_measurements_of_its_writers() {
    let mut names = Names::run(10, 90, 99);
    let restore = |names: &mut Names, second: u64| {
        restore_dated(names, Target::Time(second * 1_000), &|_, _| HOUR_MS)
    };
    assert!(restore(&mut names, 25).starts_with("index 30.release 0.3.0"));
    names.add(annotation(10, 1, 10..10, Event::Start));
    assert!(restore(&mut names, 25).contains("do not confirm"));
    names.add(annotation(10, 1, 11..11, Event::Sync)).add(annotation(
        50,
        1,
        30..50,
        Event::Skew(-9_000),
    ));
    assert!(restore(&mut names, 75).contains("9 s ahead"));
    names.add(annotation(70, 1, 70..70, Event::Sync));
    for (second, wanted) in
        [(25, "index 30."), (35, "9 s ahead"), (65, "9 s ahead"), (75, "index 80.")]
    {
        assert!(restore(&mut names, second).contains(wanted), "second {second}");
    }
}

#[test]
fn measurements_stay_for_as_long_as_their_writer_has_objects() {
    let mut names = Names::run(20, 100, 10);
    let events =
        [(1, Event::Sync), (2, Event::Skew(5_000)), (3, Event::Sync), (4, Event::Skew(-5_000))];
    let own = events.map(|(index, event)| annotation(index, 1, index..index, event));
    own.iter().for_each(|it| _ = names.add(it));
    names.add(annotation(5, 2, 5..5, Event::Sync)).prune(point(100, 0), 100_000, 50_000);
    let left = names.timeline().annotations.into_iter().filter(Annotation::is_about_writer);
    assert_eq!(Vec::from_iter(left), own[2..]);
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
fn refusal_says_if_the_archive_ends_earlier_because_the_clock_was_set_back() {
    let mut names = Names::run(10, 20, 99);
    names.add(annotation(20, 1, 20..20, Event::Jump(80_000))).add(shifted(segment(20, 30, 2), 60));
    names.add(annotation(30, 2, 90..90, Event::Jump(30_000))).add(segment(30, 40, 3));
    expect(&mut names, &[(50, "clock was set back"), (95, "that time or an earlier one")]);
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
fn leader_that_seems_to_outlast_its_successor_causes_a_warning() {
    let mut names = Names::run(10, 20, 99);
    names.add(annotation(20, 1, 20..22, Event::Idle)).add(segment(20, 30, 2));
    assert_eq!(restore(&mut names, Target::Latest), "index 30.");
    names.add(annotation(20, 1, 20..90, Event::Idle));
    let latest = restore(&mut names, Target::Latest);
    assert!(latest.starts_with("index 30.") && latest.contains("--to-index 20"), "{latest}");
    assert_eq!(restore(&mut names, Target::Index(20)), "index 20.");
    let mut twice = names.clone();
    twice.add(annotation(30, 2, 30..95, Event::Idle)).add(segment(30, 40, 3));
    assert!(restore(&mut twice, Target::Latest).contains("--to-index 30"));
    // The leader itself has seen its clock jump back.
    names.add(annotation(20, 1, 20..91, Event::Jump(20_000)));
    assert_eq!(restore(&mut names, Target::Latest), "index 30.");
}

#[test]
fn unconfirmed_segment_claims_no_time_that_the_clock_has_jumped_back_over() {
    let mut names = Names::run(10, 20, 99);
    names.add(SegmentName { last_ms: 1_000, is_late: true, ..segment(20, 22, 1) });
    expect(names.add(annotation(22, 1, 22..22, Event::Jump(2_000))), &[(5, "NotYet")]);
}

#[test]
fn skew_at_another_time_causes_a_warning() {
    let mut names = Names::run(10, 90, 99);
    names.add(annotation(70, 1, 60..70, Event::Skew(-9_000)));
    expect(&mut names, &[(25, "index 30.the store's clock confirms this time, but")]);
}

#[test]
fn time_is_contradicted_if_a_clock_must_have_passed_it_in_a_gap() {
    let is_contradicted = |names: &Names| {
        let timeline = names.timeline();
        let chain = timeline.chains().into_iter().find(|it| it.root().at.index == 10).unwrap();
        let plan = Plan::new(&chain, Target::Time(35_000)).unwrap();
        contradictions::find(&timeline, &timeline, &chain, &plan).is_some()
    };
    let whole = || Names::run(10, 50, 99);
    assert!(!is_contradicted(whole().add(snapshot(5)).add(snapshot(90))));
    let ahead = SnapshotName { ms: 80_000, writer: 2, ..snapshot(10) };
    for (names, beyond_gap) in [
        (whole().add(shifted(segment(50, 60, 2), -40)), 90),
        (whole().add(annotation(55, 1, 55..55, Event::Jump(20_000))), 90),
        (Names::default().add(ahead).add(segment(10, 50, 1)), 5),
    ] {
        assert!(!is_contradicted(names), "{:?}", names.0);
        assert!(is_contradicted(names.add(snapshot(beyond_gap))), "{:?}", names.0);
    }
}

#[test]
fn stop_in_a_shorter_range_does_not_outlast_the_writes_of_a_successor() {
    let mut names = Names::run(10, 20, 99);
    names.add(segment(20, 22, 1)).add(annotation(22, 1, 22..24, Event::Stop));
    assert_eq!(names.timeline().chains()[0].last_ms(), 24_000);
    let chains = names.add(segment(20, 23, 2)).timeline().chains();
    assert_eq!(Vec::from_iter(chains.iter().map(|it| it.last_ms())), [22_000, 23_000]);
}

#[test]
fn time_that_only_a_stop_covers_has_a_warning() {
    let mut names = Names::run(10, 20, 99);
    names.add(annotation(20, 1, 20..21, Event::Idle)).add(annotation(20, 1, 21..22, Event::Stop));
    assert_eq!(restore(&mut names, Target::Time(21_000)), "index 20.");
    expect(&mut names, &[(22, "stopping leader")]);
    names.add(shifted(segment(20, 30, 2), 5));
    assert_eq!(restore(&mut names, Target::Time(22_000)), "index 20.");
}

#[test]
fn stop_that_begins_after_the_confirmed_time_confirms_nothing() {
    let mut names = Names::run(10, 20, 99);
    expect(names.add(annotation(20, 1, 22..22, Event::Stop)), &[(21, "stopping leader")]);
    expect(names.add(segment(20, 30, 2)), &[(22, "index 30.")]);
}

#[test]
fn time_before_a_jump_yields_only_to_another_leader() {
    for (writer, wanted) in [(2, "index 20."), (7, "index 30.")] {
        let mut names = Names::run(10, 20, 99);
        names.add(annotation(20, 1, 20..22, Event::Jump(21_000))).add(segment(20, 30, writer));
        expect(&mut names, &[(22, wanted)]);
    }
}

#[test]
fn only_unconfirmed_segments_at_the_end_of_a_plan_are_cut() {
    let whole = |segments: [SegmentName; 2], ms: u64| {
        let mut names = Names::run(10, 20, 99);
        names.add(segments[0]).add(segments[1]).add(segment(40, 50, 1));
        let chain = names.timeline().chains().remove(0);
        Plan::between(&chain, chain.root(), 40, Target::Time(ms)).whole_segments()
    };
    let [first, second] = [segment(20, 30, 1), segment(30, 40, 1)];
    assert_eq!(whole([first, second].map(|it| SegmentName { last_ms: 20_000, ..it }), 25_000), 1);
    // Release 0.3.0 keeps its writer when a clock that is ahead gets corrected.
    assert_eq!(whole([shifted(first, 3_600), second], 35_000), 2);
}

#[test]
fn corrected_clock_of_release_0_3_does_not_confirm_the_times_that_it_has_skipped() {
    for (behind_s, wanted) in [(20, "index 20.release 0.3.0"), (3_600, "do not confirm")] {
        let mut names = Names::run(10, 20, 99);
        names.add(shifted(segment(20, 30, 1), behind_s));
        let behind_ms = behind_s as u64 * 1_000;
        let date = |_, ms: u64| if ms <= 20_000 { ms + behind_ms } else { ms };
        let found = restore_dated(&mut names, Target::Time(15_000 + behind_ms), &date);
        assert!(found.contains(wanted) && found.contains("index") == (behind_s == 20), "{found}");
    }
}

#[test]
fn time_of_release_0_3_has_a_warning_and_stays_restorable_after_an_upgrade() {
    let mut names = Names::run(10, 30, 99);
    // The first upgraded leader annotates the old snapshot, a day later.
    names.add(annotation(10, 1, 9..9, Event::Snapshot));
    let date = |_, ms: u64| if ms == 9_000 { 86_400_000 } else { ms };
    let found = restore_dated(&mut names, Target::Time(15_000), &date);
    assert!(found.starts_with("index 20.release 0.3.0"), "{found}");
}

#[test]
fn copy_of_a_running_archive_of_release_0_3_stays_restorable() {
    let mut names = Names::run(10, 20, 99);
    names.add(shifted(segment(20, 30, 1), 3_600));
    let found = restore_dated(&mut names, Target::Time(25_000), &|_, _| 3_630_000);
    assert!(found.starts_with("index 20."), "{found}");
}

#[test]
fn moved_archive_of_release_0_3_stays_restorable_after_an_upgrade() {
    let mut names = Names::run(10, 30, 99);
    names.add(annotation(10, 1, 9..9, Event::Snapshot));
    let date = |_, ms: u64| if ms == 9_000 { 2 * HOUR_MS } else { HOUR_MS };
    let found = restore_dated(&mut names, Target::Time(15_000), &date);
    assert!(found.starts_with("index 20.release 0.3.0"), "{found}");
}

#[test]
fn log_doubts_all_times_of_release_0_3() {
    let names = Names::run(10, 30, 99);
    let doubts = [measured(&names), names]
        .map(|mut it| clock_check::has_doubted_times(&dated(&mut it, &|_, ms| ms), HOUR_MS));
    assert_eq!(doubts, [false, true]);
}

#[test]
fn idle_time_before_another_leaders_untimed_writes_has_a_warning() {
    for (writer, is_late, warns) in [(2, true, true), (2, false, false), (1, true, false)] {
        let mut names = Names::run(10, 20, 99);
        names.add(annotation(20, 1, 20..40, Event::Idle));
        names.add(SegmentName { is_late, ..shifted(segment(20, 30, writer), 30) });
        let found = restore(&mut names, Target::Time(30_000));
        assert!(found.starts_with("index 20.") && found.contains("no times") == warns, "{found}");
    }
}

/// A wrong clock keeps the first range for longer than the objects after it, and their annotations stay with it.
#[test]
fn annotation_of_pruned_entries_is_no_fork_after_the_retention() {
    let mut names = Names::run(30, 90, 10);
    names.add(SnapshotName { writer: 4, ms: 95_000, ..snapshot(10) });
    names.add(snapshot(20)).add(segment(20, 25, 1)).add(segment(25, 30, 3));
    names.add(annotation(25, 2, 37..37, Event::Jump(25_000)));
    names.prune(point(90, 0), 90_000, 60_000);
    let is_fork = |names: &mut Names| branches_of(names).iter().any(|it| it.tip.index == 25);
    assert!(!is_fork(&mut names));
    names.0.retain(|it| !it.contains("/tombstones/"));
    assert!(is_fork(&mut names));
}

#[test]
fn date_in_the_future_lets_no_recent_fork_expire() {
    let mut names = Names::run(30, 90, 10);
    names.add(SnapshotName { writer: 4, ..snapshot(10) });
    names.add(SnapshotName { writer: 2, ..snapshot(25) });
    let date = |writer: u32, ms: u64| match writer {
        2 => 95_000,
        4 => HOUR_MS,
        _ => ms,
    };
    let timeline = dated(&mut names, &date);
    let (own, present) = (
        timeline.chains().pop(),
        Present { ms: 90_000, index: 90, steady_ms: HOUR_MS, silent_ms: 0 },
    );
    let cutoff = retention::Cutoff::of(&names.listing(), own.as_ref(), 20_000, present);
    let expired = [(25, 2), (30, 1)]
        .map(|(index, writer)| cutoff.has_expired(&timeline, index, (writer, index * 1_000)));
    assert_eq!(expired, [false, true]);
    let mut source =
        Source { bucket: &mut names, identities: &Identities::default(), progress: &|_| {} };
    assert!(branches::split(&mut source, &timeline).iter().any(|it| it.tip.index == 25));
}

pub(super) fn branches_of(names: &mut Names) -> Vec<branches::Branch> {
    let timeline = dated(names, &|_, ms| ms);
    let mut source =
        Source { bucket: names, identities: &Identities::default(), progress: &|_| {} };
    branches::split(&mut source, &timeline)
}

#[test]
fn last_dates_in_the_future_let_no_recent_fork_expire() {
    let mut names = Names::run(30, 90, 10);
    names.add(shifted(segment(90, 91, 4), 3_600));
    names.add(SnapshotName { writer: 2, ms: 95_000, ..snapshot(25) });
    assert!(branches_of(&mut names).iter().any(|it| it.tip.index == 25));
}

#[test]
fn short_run_after_downtime_excuses_no_loss() {
    let of_old_disk = SegmentName { to: point(41, 1), ..segment(40, 41, 2) };
    for last in [segment(50, 51, 2), of_old_disk] {
        let mut names = Names::default();
        for index in [30, 40] {
            names.add(SnapshotName { retention_s: 70, ..snapshot(index) });
            names.add(Annotation::of_snapshot(&snapshot(index))).add(segment(index, index + 10, 1));
        }
        names.add(annotation(50, 1, 50..50, Event::Stop)).add(shifted(last, 3_600));
        names.add(Annotation { at: last.to, ..annotation(0, 2, 3_651..3_651, Event::Stop) });
        let found = losses::losses_of(&branches_of(&mut names), 0);
        assert!(found.iter().any(|it| !it.is_expected), "{last}: {found:?}");
    }
}

#[test]
fn stopped_or_old_timeline_does_not_lag() {
    let mut names = Names::run(10, 20, 99);
    let running = names.timeline();
    let stopped = names.add(annotation(20, 1, 20..21, Event::Stop)).timeline();
    let lags = [(&running, 22_000), (&running, HOUR_MS), (&stopped, 22_000)]
        .map(|(timeline, now_ms)| same_history::may_lag(&[timeline], 21, now_ms));
    assert_eq!(lags, [true, false, false]);
}

#[test]
fn fresh_copy_of_an_old_timeline_does_not_lag() {
    let copy = dated(&mut Names::run(10, 30, 10), &|_, ms| HOUR_MS + ms / 1_000);
    assert!(!same_history::may_lag(&[&copy], 31, HOUR_MS + 1_000));
}

#[test]
fn idle_time_before_a_gap_has_a_warning_if_another_leader_follows() {
    for (writer, warns) in [(2, true), (1, false)] {
        let mut names = Names::run(10, 20, 99);
        names.add(annotation(20, 1, 20..40, Event::Idle));
        names.add(SnapshotName { at: Point::root(50, 1), writer, ..snapshot(50) });
        let timeline = names.timeline();
        let chain = timeline.chains().remove(0);
        let plan = Plan::new(&chain, Target::Time(30_000)).unwrap();
        assert_eq!(hidden_writes::may_exist(&timeline, &chain, &plan), warns);
    }
}

#[test]
fn empty_entry_does_not_date_the_writes_after_it() {
    for (revision, warns) in [(20, true), (21, false)] {
        let mut names = Names::run(10, 20, 99);
        names.add(annotation(20, 1, 20..40, Event::Idle));
        names.add(SegmentName { revision, ..shifted(segment(20, 21, 2), 20) });
        names.add(SegmentName { is_late: true, ..shifted(segment(21, 30, 3), 30) });
        let found = restore(&mut names, Target::Time(30_000));
        assert!(found.starts_with("index 20.") && found.contains("no times") == warns, "{found}");
    }
}

#[test]
fn two_first_snapshots_at_one_point_cause_a_warning() {
    let (mut names, at) = (Names(BTreeSet::new()), Point::root(10, 1));
    for writer in [1, 2] {
        let found = restore(names.add(SnapshotName { at, writer, ..snapshot(10) }), Target::Latest);
        assert!(
            found.starts_with("index 10.") && found.contains("two uploaders") == (writer == 2),
            "{found}"
        );
    }
}

#[test]
fn leader_whose_clock_is_behind_is_active_while_its_objects_are_recent() {
    let mut busy = Names::run(10, 30, 99);
    busy.add(annotation(10, 1, 10..10, Event::Start));
    let mut idle = busy.clone();
    idle.add(annotation(30, 2, 5..6, Event::Idle));
    // Its first segment is still being uploaded.
    let mut restarted = busy.clone();
    restarted.add(annotation(31, 2, 5..5, Event::Start));
    let mut stopped = busy.clone();
    stopped.add(annotation(30, 1, 30..31, Event::Stop));
    for (mut names, seconds) in
        [(busy, [600, 0]), (stopped, [600, 0]), (idle, [0, 600]), (restarted, [0, 600])]
    {
        let timeline = dated(&mut names, &behind(seconds));
        let found = [700_000, 1_000_000]
            .map(|ms| activity::may_be_active(&timeline, &timeline.chains(), ms));
        assert_eq!(found, [true, false]);
        // These dates may be those of a copy, so an undo does not rely on them.
        assert!(!activity::is_active(&timeline, &timeline.chains(), 700_000));
    }
}

#[test]
fn leader_of_release_0_3_0_may_be_active_without_uploads() {
    let timeline = dated(&mut Names::run(10, 30, 99), &|_, ms| ms);
    assert!(activity::may_be_active(&timeline, &timeline.chains(), HOUR_MS));
}

#[test]
fn uploads_to_one_range_do_not_make_another_one_active() {
    let mut names = measured(&Names::run(10, 30, 99));
    names.add(SnapshotName { writer: 2, ..snapshot(50) });
    let timeline = dated(&mut names, &|writer, ms| ms + u64::from(writer == 2) * HOUR_MS);
    let found =
        timeline.chains().into_iter().map(|it| activity::may_be_active(&timeline, &[it], HOUR_MS));
    assert_eq!(Vec::from_iter(found), [false, true]);
}

impl dates::DatedBucket for Names {
    fn list_dated(
        &mut self,
        folder: &str,
        after: &str,
        visit: dates::Visitor<'_>,
    ) -> io::Result<()> {
        self.list(folder, after, &mut |name, bytes| visit(name, bytes, Some(HOUR_MS)))
    }
}

#[test]
fn clock_of_the_store_is_read_from_a_test_object() {
    let mut names = Names::default();
    assert_eq!(activity::store_time_ms(&mut names, 1).ok(), Some(HOUR_MS));
    assert!(activity::store_time_ms(&mut dates::Undated(&mut names), 2).is_err());
    assert!(names.0.is_empty());
}
