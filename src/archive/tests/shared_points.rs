//! Points to which release 0.3.0 has led the objects of two copies.

use std::collections::BTreeMap;

use super::*;
use crate::archive::shared_points::describe;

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
    for (second, warnings) in [("a", 0), ("b", 1)] {
        let mut objects = Objects(BTreeMap::from([(snapshot(10).to_string(), Bytes::new())]));
        for (writer, write) in [(2, "a"), (3, second)] {
            let (name, mut body) = (segment(10, 12, writer), Body::default());
            body.push(11, 2, write.into());
            body.push(12, 2, Bytes::new());
            let content = body.seal(name, Vec::new(), 2).encode(&Recipients::default(), &objects);
            objects.0.insert(name.to_string(), content.unwrap());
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
