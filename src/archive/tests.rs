//! The catalog and pruning, on made-up listings. `tests/sim/archive.rs` runs the whole backup.

mod clocks;
mod missing;
mod shared_points;
mod tombstones;

use std::collections::BTreeSet;

use super::listing::Listing;
use super::names::Name;
use super::retention::Cutoff;
use super::*;

const HOUR_MS: u64 = 3_600_000;

/// The point at `index`, in the log of the copy `copy` of the cluster.
fn point(index: u64, copy: u8) -> Point {
    Point::after(index, 1, &[copy])
}

/// A segment whose entries are one second apart, and each make a revision.
fn segment(from: u64, to: u64, writer: u32) -> SegmentName {
    SegmentName {
        to: point(to, 0),
        from: point(from, 0),
        revision: to as i64,
        first_ms: (from + 1) * 1_000,
        last_ms: to * 1_000,
        is_late: false,
        retention_s: 1,
        writer,
        key: 0,
        timeline: 7,
        bytes: 1,
    }
}

fn snapshot(index: u64) -> SnapshotName {
    let (at, revision, ms) = (point(index, 0), index as i64, index * 1_000);
    SnapshotName {
        at,
        revision,
        ms,
        cluster: 1,
        parent: 0,
        retention_s: 1,
        writer: 1,
        key: 9,
        timeline: 7,
        bytes: 1,
    }
}

/// Makes the timeline from the texts of the names, as from a listing.
fn timeline(snapshots: &[SnapshotName], segments: &[SegmentName]) -> Timeline {
    let texts =
        snapshots.iter().map(ToString::to_string).chain(segments.iter().map(ToString::to_string));
    Timeline::new(7, texts.map(|text| Name::parse(&text, 1).unwrap()).collect())
}

fn ranges(timeline: &Timeline) -> Vec<(u64, u64)> {
    timeline.chains().iter().map(|chain| (chain.root().at.index, chain.last_index())).collect()
}

#[test]
fn foreign_and_altered_names_are_ignored() {
    let name = segment(1, 2, 1).to_string();
    let others = [
        format!("{name}.tmp"),
        format!("x/{name}"),
        name.replace("v1", "v2"),
        name.replace("entries", "x"),
    ];
    for text in others.into_iter().chain([segment(2, 2, 1).to_string(), names::probe(1, 1)]) {
        assert!(Name::parse(&text, 1).is_none(), "{text}");
    }
    assert!((0..name.len()).all(|len| Name::parse(&name[..len], 1).is_none()));
}

#[test]
fn short_branch_is_a_range_of_its_own() {
    let segments = [segment(10, 20, 1), segment(20, 25, 1), segment(20, 30, 2), segment(30, 40, 2)];
    let found = timeline(&[snapshot(10)], &segments);
    assert_eq!(ranges(&found), [(10, 25), (10, 40)]);
    assert_eq!(found.stranded(&found.chains()), []);
}

#[test]
fn marker_counts_in_a_merged_segment_only_if_that_has_its_writer() {
    let chain = timeline(&[snapshot(10)], &[segment(10, 30, 1)]).chains().remove(0);
    let markers = [segment(20, 25, 1), segment(20, 30, 2), segment(20, 25, 2), segment(30, 35, 1)];
    assert_eq!(markers.map(|it| same_history::includes(&chain, &it)), [true, true, false, false]);
}

#[test]
fn earlier_undo_is_searched_from_where_two_ranges_part_and_never_across_a_gap() {
    let segments = [segment(10, 20, 1), segment(20, 25, 1), segment(20, 30, 2), segment(40, 50, 2)];
    let found = timeline(&[snapshot(10), snapshot(40)], &segments);
    assert_eq!([15, 22, 35].map(|it| same_history::plans(&found, it).len()), [1, 2, 0]);
    let chains = found.chains();
    let after = |own: &Chain| same_history::entries_after(own, &chains[0], 23).map(|it| it.1);
    assert_eq!(Vec::from_iter(chains.iter().map(after)), [Some(23), Some(20), None]);
}

#[test]
fn promised_retention_holds_until_it_has_passed() {
    for (end, first) in [(110, 10), (130, 120)] {
        let mut names = Names::run(20, end, 10);
        names.add(snapshot(10)).add(SegmentName { retention_s: 100, ..segment(10, 20, 1) });
        names.prune(point(end, 0), end * 1_000, 5_000);
        assert_eq!(ranges(&names.timeline()), [(first, end)]);
    }
}

#[test]
fn missing_segment_ends_a_range_and_is_named() {
    let segments = [segment(10, 20, 1), segment(30, 40, 1), segment(40, 50, 1), segment(50, 60, 1)];
    let found = timeline(&[snapshot(10), snapshot(50)], &segments);
    assert_eq!(ranges(&found), [(10, 20), (50, 60)]);
    let [run] = found.stranded(&found.chains())[..] else { panic!("one run") };
    assert!(segment(20, 30, 1).to_string().starts_with(run.missing().trim_end_matches('*')));
    assert_eq!((run.first, run.last), (segments[1], segments[2]));
}

#[test]
fn member_with_a_rolled_back_disk_has_the_latest_range() {
    let again = SnapshotName { at: Point::root(15, 1), ms: HOUR_MS, ..snapshot(15) };
    assert_eq!(
        ranges(&timeline(&[snapshot(10), again], &[segment(10, 20, 1)])),
        [(10, 20), (15, 15)]
    );
}

/// A bucket whose objects have no content.
#[derive(Clone, Default)]
struct Names(BTreeSet<String>);

impl Names {
    fn add(&mut self, name: impl ToString) -> &mut Names {
        self.0.insert(name.to_string());
        self
    }

    /// Segments of ten entries, and a snapshot at every `step`th index.
    fn run(from: u64, to: u64, step: usize) -> Names {
        let segments = (from..to).step_by(10).map(|from| segment(from, from + 10, 1).to_string());
        Names(
            segments.chain((from..=to).step_by(step).map(|it| snapshot(it).to_string())).collect(),
        )
    }

    fn timeline(&self) -> Timeline {
        let mut timeline =
            Timeline::new(7, self.0.iter().filter_map(|it| Name::parse(it, 1)).collect());
        timeline.tombstones.extend(self.0.iter().filter_map(|it| names::Tombstone::parse(it)));
        timeline.tombstones.sort_unstable();
        timeline
    }

    fn listing(&mut self) -> Listing {
        Listing::whole(&mut dates::dated(&mut dates::Undated(self)), 7, u64::MAX).unwrap()
    }

    fn prune(&mut self, end: Point, ms: u64, retention_ms: u64) -> Inventory {
        inventory(self, end, (ms, 0), retention_ms)
    }
}

/// Runs the inventory of a leader whose uploads end at `end`, and whose clock shows `ms`.
fn inventory(
    bucket: &mut dyn Bucket,
    end: Point,
    (ms, silent_ms): (u64, u64),
    retention_ms: u64,
) -> Inventory {
    let present = Present { ms, index: end.index, steady_ms: HOUR_MS, silent_ms };
    let settings = Settings::new(Recipients::default(), retention_ms).into();
    let task = Task::Inventory { timeline: 7, end, present };
    match (Job { task, settings, writes: Writes::default(), directory: Default::default() })
        .run(bucket)
        .result
    {
        Ok(TaskResult::Inventory(inventory)) => inventory,
        _ => panic!("an inventory"),
    }
}

impl Bucket for Names {
    fn list(&mut self, folder: &str, _: &str, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        self.0.iter().filter(|it| it.starts_with(folder)).for_each(|it| visit(it, 1));
        Ok(())
    }
    fn get(&mut self, _: &str, _: Range<u64>) -> io::Result<Bytes> {
        Err(io::ErrorKind::NotFound.into())
    }
    fn put(&mut self, name: &str, _: Bytes) -> io::Result<()> {
        self.add(name);
        Ok(())
    }
    fn put_part(&mut self, _: &str, _: Bytes, _: bool) -> io::Result<()> {
        unreachable!()
    }
    fn delete(&mut self, names: &[String]) -> io::Result<()> {
        self.0.retain(|it| !names.contains(it));
        Ok(())
    }
}

/// The names that are pruned if everything up to the time `ms` is old.
fn unneeded(found: &Timeline, own: Point, ms: u64, merged_ms: u64) -> Vec<String> {
    let snapshots = found.snapshots.iter().map(ToString::to_string);
    let mut names =
        Names(snapshots.chain(found.segments.iter().map(ToString::to_string)).collect());
    let (listing, cutoff) = (names.listing(), Cutoff { index: u64::MAX, ms, ..Cutoff::NONE });
    prune::unneeded(&listing, found.chain_to(own).as_ref(), cutoff, merged_ms).batches().concat()
}

#[test]
fn archive_with_more_names_than_fit_is_pruned_in_batches() {
    // The branch passes the snapshot at 2000, and so needs the one at 1500.
    for (branch, first) in [(None, 2_000), (Some(segment(1_990, 2_400, 2)), 1_500)] {
        let mut names = Names::run(500, 5_000, 500);
        names.0.extend(branch.map(|it| it.to_string()));
        let listing = names.listing();
        assert_eq!((listing.timeline.segments.len(), listing.oldest.len()), (100, 20));
        let mut prune = || names.prune(point(5_000, 0), 5_000_000, 2_800_000);
        assert!(prune().base.is_some() && (0..20).any(|_| !prune().has_more));
        assert_eq!(ranges(&names.timeline()), [(first, 5_000)]);
        assert_eq!(names.timeline().segments[0].from.index, first);
    }
}

#[test]
fn latest_state_is_chosen_by_proof_and_not_by_time() {
    let choice = |last_ms: u64, writer: u32| {
        let segments = [SegmentName { last_ms, ..segment(10, 20, 1) }];
        let chains =
            timeline(&[snapshot(10), SnapshotName { writer, ..snapshot(30) }], &segments).chains();
        let mut source = Source {
            bucket: &mut Names::default(),
            identities: &Identities::default(),
            progress: &|_| {},
        };
        match choose(&mut source, &chains, Target::Latest)? {
            Choice::One(at, _) => Ok(chains[at].last_index()),
            other => Err(format!("{other:?}")),
        }
    };
    for last_ms in [20_000, HOUR_MS] {
        assert_eq!(choice(last_ms, 1), Ok(30), "one writer has one log");
        assert!(choice(last_ms, 2).unwrap_err().contains("the object"));
    }
}

#[test]
fn pruning_a_range_keeps_the_parts_that_another_one_needs() {
    let other = SegmentName { to: point(40, 1), ..segment(20, 40, 2) };
    let mut names = Names::run(10, 30, 99);
    names.add(segment(10, 30, 1)).add(segment(30, 50, 1)).add(other);
    let found = names.add(clocks::annotation(45, 1, 45..46, Event::Idle)).timeline();
    let unneeded = prune::Unneeded::only_of(&found, &found.chains()[1], None);
    names.delete(&unneeded.batches().concat()).unwrap();
    assert_eq!(names.0, Names::run(10, 20, 99).add(other).0);
}

#[test]
fn entries_of_two_copies_of_a_member_are_never_joined() {
    let other = |from: u64, copy, to: u64| SegmentName {
        from: point(from, copy),
        to: point(to, 1),
        ..segment(from, to, 2)
    };
    let segments = [segment(10, 20, 1), segment(20, 200, 1), other(10, 0, 20), other(20, 1, 100)];
    for chain in timeline(&[snapshot(10)], &segments).chains() {
        let writers: Vec<u32> =
            chain.segments_after(chain.root()).iter().map(|it| it.writer).collect();
        assert_eq!(writers, if chain.last_index() == 200 { [1, 1] } else { [2, 2] });
    }
}

#[test]
fn plan_begins_at_the_last_snapshot_that_is_not_past_the_target() {
    let segments = [segment(10, 20, 1), segment(20, 30, 1), segment(30, 40, 1)];
    let chain = timeline(&[snapshot(10), snapshot(30)], &segments).chains().remove(0);
    let plan =
        |target| Plan::new(&chain, target).map(|it| (it.snapshot.at.index, it.segments.len()));
    let times = [9_999, 10_000, 29_999, 30_000, 40_000, 40_001].map(|ms| plan(Target::Time(ms)));
    assert_eq!(times, [None, Some((10, 0)), Some((10, 2)), Some((30, 0)), Some((30, 1)), None]);
    let revisions = [9, 10, 30, 31, 41].map(|revision| plan(Target::Revision(revision)));
    assert_eq!(revisions, [None, Some((10, 0)), Some((10, 2)), Some((30, 1)), None]);
}

#[test]
fn pruning_keeps_the_window_and_the_last_state() {
    let snapshots = [10, 30, 50].map(snapshot);
    let segments = [10, 20, 30, 40, 50].map(|from| segment(from, from + 10, 1));
    let found = timeline(&snapshots, &segments);
    let left = |cutoff_ms| {
        let gone = unneeded(&found, point(0, 0), cutoff_ms, 0);
        let snapshots: Vec<_> =
            snapshots.into_iter().filter(|it| !gone.contains(&it.to_string())).collect();
        let segments: Vec<_> =
            segments.into_iter().filter(|it| !gone.contains(&it.to_string())).collect();
        (ranges(&timeline(&snapshots, &segments)), gone.len())
    };
    assert_eq!(left(29_999), (vec![(10, 60)], 0));
    assert_eq!(left(45_000), (vec![(30, 60)], 3));
    assert_eq!(left(1_000 * HOUR_MS), (vec![(50, 60)], 6));
}

#[test]
fn start_from_an_old_disk_prunes_no_later_state() {
    // The original has only more entries, or only a higher revision.
    for (index, revision) in [(15, 20), (25, 15)] {
        let again = SnapshotName { at: Point::root(index, 1), ms: HOUR_MS, ..snapshot(revision) };
        let found = timeline(&[snapshot(10), again], &[segment(10, 20, 1)]);
        assert_eq!(unneeded(&found, again.at, HOUR_MS - 1, 0), [""; 0], "{index}");
    }
}

#[test]
fn parts_of_a_merged_segment_go_unless_another_leader_has_continued_from_one() {
    let mut segments = vec![segment(10, 20, 1), segment(20, 30, 1), segment(10, 30, 1)];
    let gone = |segments: &[SegmentName], merged_ms| {
        unneeded(&timeline(&[snapshot(10)], segments), point(0, 0), 0, merged_ms)
    };
    assert_eq!(gone(&segments, 30_000), [""; 0]);
    assert_eq!(gone(&segments, 30_001), [segments[0].to_string(), segments[1].to_string()]);
    segments.push(segment(20, 40, 2));
    assert_eq!(gone(&segments, 30_001), [segments[1].to_string()]);
}

#[test]
fn segment_round_trips_with_entries_of_any_size() {
    for lengths in [&[0, 5, 2_000, 7][..], &[3, 900_000, 1_024, 0, 2_500_000, 1_023]] {
        let entries: Vec<(u64, Bytes)> =
            (1..).zip(lengths).map(|(term, len)| (term, vec![term as u8; *len].into())).collect();
        let mut body = Body::default();
        entries.iter().for_each(|(term, data)| body.push(*term, *term, data.clone()));
        let name = segment(0, entries.len() as u64, 1);
        let object =
            body.seal(name, Vec::new(), 2).encode(&Recipients::default(), &Names::default());
        let content = segment::Content::read(&name, &object.unwrap()[..]).unwrap();
        assert!((content.entries, content.lease_ttl_min_s) == (entries, 2));
    }
}

#[test]
fn recipients_are_checked_and_never_quoted() {
    let secret = "AGE-SECRET-KEY-1QQQQQQQQ";
    for text in [secret, "age1qqqq", "ssh-ed25519 AAAA", ","] {
        let error = Recipients::parse(text).err().unwrap();
        assert!(!error.contains(text), "{error}");
    }
    assert_eq!(Recipients::parse("").map(|recipients| recipients.id()), Ok(0));
}

#[test]
fn leader_from_an_old_disk_finds_its_base_below_many_other_segments() {
    let mut names = Names::run(500, 5_000, 500);
    names.add(snapshot(10)).add(segment(10, 20, 2));
    assert!(names.prune(point(20, 0), 5_000_000, HOUR_MS).base.is_some());
}

#[test]
fn lock_with_a_negative_or_padded_lease_id_is_recognised() {
    for (key, lease, wanted) in [
        ("/job/-4d", -77, true),
        ("/job/ffffffffffffffb3", -77, true),
        ("/job/-4d", 77, false),
        ("/job/000000000000004d", 77, true),
    ] {
        let kv = crate::proto::mvccpb::KeyValue { key: key.into(), lease, ..Default::default() };
        assert_eq!(undo::is_lock(&kv), wanted, "{key} with the lease {lease}");
    }
}

#[test]
fn long_listing_has_the_same_ranges_without_the_parts_that_nothing_links_to() {
    let mut names = Names::run(0, 10_000, 99_999);
    (0..10_000).step_by(200).for_each(|from| _ = names.add(segment(from, from + 200, 1)));
    let copy = SegmentName { to: point(475, 1), ..segment(450, 475, 2) };
    let added = [snapshot(2_000).to_string(), copy.to_string(), snapshot(3_050).to_string()];
    for (name, kept) in added.into_iter().zip([50, 71, 91]) {
        let catalog = Catalog::list(names.add(name)).unwrap();
        let whole = Catalog::list_whole(&mut dates::Undated(&mut names)).unwrap();
        let [short, whole] = [&catalog, &whole].map(|it| &it.timelines()[0]);
        assert_eq!((short.segments.len(), whole.omitted.objects), (kept, 0));
        assert_eq!(short.chains(), whole.chains());
        assert_eq!((short.objects(), short.bytes()), (whole.objects(), whole.bytes()));
    }
}
