//! Finds from names alone which points of a timeline lie in one log.
//!
//! A segment links two points. The objects of one writer lie in one log too, so a missing one does not separate them.

use std::collections::BTreeSet;

use super::catalog::Timeline;
use super::names::{Event, Point};
use super::tombstones::Leftovers;

/// A point that has no link to a later one, and the points that are known to precede it.
pub(super) struct Ancestors {
    pub tip: Point,
    /// Includes the tip.
    pub points: BTreeSet<Point>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    at: Point,
    from: Option<Point>,
    writer: u32,
    /// Whether a merged segment of the same writer may pass over this point.
    may_be_merged: bool,
    /// False for an object that may outlast the pruning of the segments before it.
    may_be_tip: bool,
}

/// The tips of `timeline`, highest first. Without gaps, deposed leaders and forks, there is one.
pub(super) fn tips(timeline: &Timeline) -> impl Iterator<Item = Ancestors> {
    let links = links(timeline);
    let mut open: Vec<Point> = links.iter().filter(|it| it.may_be_tip).map(|it| it.at).collect();
    std::iter::from_fn(move || {
        let tip = open.pop()?;
        let points = ancestors(&links[..links.partition_point(|it| it.at <= tip)], tip);
        open.retain(|at| !points.contains(at));
        Some(Ancestors { tip, points })
    })
}

fn links(timeline: &Timeline) -> Vec<Link> {
    let leftovers = Leftovers::of(timeline);
    let link = |at: Point, writer: u32| Link {
        at,
        from: None,
        writer,
        may_be_merged: false,
        may_be_tip: true,
    };
    let snapshots = timeline.snapshots.iter().map(|it| link(it.at, it.writer));
    let segments = timeline.segments.iter().zip(&timeline.merged_ms).map(|(it, merged)| Link {
        from: Some(it.from),
        may_be_merged: merged.is_some(),
        may_be_tip: !leftovers.has_segment(it),
        ..link(it.to, it.writer)
    });
    // The writer of a fork's annotation does not have that point, and that of a start may only seem to.
    let annotations = timeline
        .annotations
        .iter()
        .filter(|it| it.event != Event::Fork && !it.is_about_writer())
        .map(|it| Link {
            may_be_merged: true,
            may_be_tip: it.jumped_to().is_none() && !leftovers.has_annotation(it),
            ..link(it.at, it.writer)
        });
    let trailing = timeline
        .trailing_annotations()
        .map(|it| Link { may_be_tip: !leftovers.has_annotation(it), ..link(it.at, it.writer) });
    let mut links = Vec::from_iter(snapshots.chain(segments).chain(annotations).chain(trailing));
    links.sort_unstable();
    links
}

fn ancestors(links: &[Link], tip: Point) -> BTreeSet<Point> {
    let (mut points, mut writers, mut lowest) = (BTreeSet::from([tip]), BTreeSet::new(), tip.index);
    for group in links.chunk_by(|a, b| a.at == b.at).rev() {
        // A machine that is cloned with its memory keeps its writer, so a writer does not overrule the segments.
        let is_own =
            |it: &Link| writers.contains(&it.writer) && (it.may_be_merged || it.at.index < lowest);
        if points.contains(&group[0].at) || group.iter().any(is_own) {
            for link in group {
                points.extend([link.at].into_iter().chain(link.from));
                writers.insert(link.writer);
                lowest = lowest.min(link.from.unwrap_or(link.at).index);
            }
        }
    }
    points
}
