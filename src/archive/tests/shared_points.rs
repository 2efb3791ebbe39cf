//! Points to which the objects of two copies lead.

use std::collections::BTreeMap;

use super::*;
use crate::apply::envelope;
use crate::archive::shared_points::{describe, unproven_takeovers};

/// A bucket that can only be read.
struct Objects(BTreeMap<String, Bytes>);

impl Bucket for Objects {
    fn list(&mut self, _: &str, _: &str, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        self.0.iter().for_each(|(name, content)| visit(name, content.len() as u64));
        Ok(())
    }

    fn get(&mut self, name: &str, part: Range<u64>) -> io::Result<Bytes> {
        Ok(self.0[name].slice(part.start as usize..part.end as usize))
    }

    fn put(&mut self, _: &str, _: Bytes) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn put_part(&mut self, name: &str, part: Bytes, _: bool) -> io::Result<()> {
        self.put(name, part)
    }

    fn delete(&mut self, _: &[String]) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

#[test]
fn segments_with_one_end_and_different_writes_cause_a_warning() {
    for (second, warnings) in [("a", 0), ("b", 1), ("damaged", 1)] {
        let mut objects = Objects(BTreeMap::from([(snapshot(10).to_string(), Bytes::new())]));
        for (writer, write) in [(2, "a"), (3, second)] {
            let (name, mut body) = (segment(10, 12, writer), Body::default());
            body.push(11, 2, write.into());
            body.push(12, 2, Bytes::new());
            let content = body.seal(name, Vec::new(), 2).encode(&Recipients::default(), &objects);
            let content = if write == "damaged" { write.into() } else { content.unwrap() };
            objects.0.insert(name.to_string(), content);
        }
        let catalog = Catalog::list(&mut objects).unwrap();
        let (timeline, identities) = (&catalog.timelines()[0], &Identities::default());
        let mut source = Source { bucket: &mut objects, identities, progress: &|_| {} };
        assert_eq!(describe(&mut source, timeline, &timeline.chains()[0]).len(), warnings);
    }
}

#[test]
fn range_is_pruned_with_its_own_first_snapshot() {
    let from = Point::root(10, 1);
    let snapshots = [1, 2].map(|writer| SnapshotName { at: from, writer, ..snapshot(10) });
    let segments =
        [(20, 1), (30, 2)].map(|(to, writer)| SegmentName { from, ..segment(10, to, writer) });
    for (count, pruned) in [(1, &[][..]), (2, &snapshots[..1])] {
        let timeline = timeline(&snapshots[..count], &segments);
        let unneeded = prune::Unneeded::only_of(&timeline, &timeline.chains()[0], Some(from));
        assert_eq!(unneeded.snapshots, pruned);
    }
}

/// An old disk continues the end at 15, and its second segment ends where one of the original does.
#[test]
fn late_upload_of_an_old_disk_replaces_no_segment_and_hides_no_range() {
    for (is_late, ms) in [(false, 0), (false, HOUR_MS), (true, 0), (true, HOUR_MS)] {
        let own = [10, 20, 30].map(|from| SegmentName { is_late, ..segment(from, from + 10, 2) });
        let of_copy = [(15, 18), (18, 30)].map(|(from, to)| SegmentName {
            is_late: true,
            first_ms: ms,
            last_ms: ms,
            ..segment(from, to, 3)
        });
        let overlap = [segment(10, 15, 1)];
        let timeline = timeline(&[snapshot(10)], &[&own[..], &overlap, &of_copy].concat());
        let mut chains = timeline.chains();
        chains.sort_by_key(Chain::last_index);
        let found = Vec::from_iter(chains.iter().map(|it| &it.segments[..]));
        assert_eq!(found, [&[overlap[0], of_copy[0]][..], &own]);
        let unneeded = prune::Unneeded::only_of(&timeline, &chains[0], None);
        assert_eq!(unneeded.segments, [&overlap[..], &of_copy].concat());
    }
}

#[test]
fn only_the_leader_that_has_appended_a_proposal_ends_a_segment_at_its_plain_point() {
    let proposal = Bytes::from(envelope::wrap(9, envelope::Kind::Alarm, &[]));
    for (data, own_term, is_plain) in
        [(&proposal, 3, true), (&proposal, 4, false), (&Bytes::new(), 3, false)]
    {
        let mut body = Body::default();
        body.push(10, 3, data.clone());
        let [a, b] = [1, 2].map(|writer| body.end(0, writer, own_term).unwrap());
        assert_eq!([a == b, a == Point::after(10, 3, data)], [is_plain; 2]);
        assert!(a.is_in_log(3, data, 0) && a.is_after(3, data) && !a.is_after(4, data));
        assert_eq!(a.is_in_log(3, data, u64::MAX), !data.is_empty());
    }
}

#[test]
fn late_upload_of_an_old_disk_hides_no_lost_segment() {
    for lost in 0..3 {
        let mut segments = [10, 20, 30, 40].map(|from| segment(from, from + 10, 2)).to_vec();
        segments.extend([segment(10, 15, 1), SegmentName { is_late: true, ..segment(15, 40, 3) }]);
        assert_eq!(losses::losses(&timeline(&[snapshot(10)], &segments)), []);
        let wanted = names::leading_to(7, segments.remove(lost).to);
        let mut timeline = timeline(&[snapshot(10)], &segments);
        let start = Annotation::of_snapshot(&snapshot(10));
        timeline.annotations.push(Annotation { writer: 2, event: Event::Start, ..start });
        let found = losses::losses(&timeline);
        assert!(found.iter().any(|it| it.object == wanted && !it.is_expected), "{found:?}");
    }
}

#[test]
fn takeover_is_checked_from_before_the_snapshot_of_the_successor() {
    let snapshots = [snapshot(10), SnapshotName { writer: 2, ..snapshot(20) }];
    for count in 1..=3 {
        let segments = [segment(10, 20, 1), segment(20, 30, 2), segment(30, 40, 2)];
        let timeline = timeline(&snapshots, &segments[..count]);
        let (chain, identities) = (&timeline.chains()[0], &Identities::default());
        let mut source = Source { bucket: &mut Names::default(), identities, progress: &|_| {} };
        let latest = Plan::new(chain, Target::Latest).unwrap();
        let plans = unproven_takeovers(&mut source, &timeline, (chain, &latest));
        let found = Vec::from_iter(plans.iter().map(|it| (it.snapshot, it.target)));
        assert_eq!(found, [(snapshot(10), Target::Index(20))]);
    }
}

#[test]
fn writer_of_release_0_3_that_leads_again_has_lost_nothing() {
    let between = SegmentName { is_late: true, ..segment(20, 30, 2) };
    let timeline = timeline(&[snapshot(10)], &[segment(10, 20, 1), between, segment(30, 40, 1)]);
    assert_eq!(losses::losses(&timeline), []);
}
