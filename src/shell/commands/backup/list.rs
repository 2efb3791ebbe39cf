//! `ringd backup list`: shows what can be restored. It reads no object, and needs no secret key.

use clap::Args;
use indicatif::HumanBytes;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::archive::Archive;
use super::choose::show;
use crate::archive::losses::{losses, orphaned};
use crate::archive::ranges::RangeId;
use crate::archive::{Timeline, earlier_jumps, times};

#[derive(Debug, Args)]
pub struct Arguments {
    /// The archive, as in --ringd-backup-url
    #[arg(value_name = "URL")]
    url: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    let (_, catalog) = Archive::open(&arguments.url, &[])?;
    let timelines = catalog.timelines();
    if arguments.json {
        return Ok(
            json!({ "timelines": timelines.iter().map(as_json).collect::<Value>() }).to_string()
        );
    }
    Ok(text(timelines))
}

pub fn text<'a>(timelines: impl IntoIterator<Item = &'a Timeline>) -> String {
    timelines.into_iter().flat_map(lines).collect::<Vec<_>>().join("\n")
}

fn lines(timeline: &Timeline) -> Vec<String> {
    let origin = match timeline.origin() {
        Some((cluster, Some(parent))) => {
            format!(" of cluster {cluster:x}, from timeline {parent:016x}")
        }
        Some((cluster, None)) => format!(" of cluster {cluster:x}"),
        None => String::new(),
    };
    let (id, objects, size) = (timeline.id(), timeline.objects(), HumanBytes(timeline.bytes()));
    let mut lines = vec![format!("timeline {id:016x}{origin}: {objects} objects, {size}")];
    let (chains, mut end_ms) = (timeline.chains(), u64::MAX);
    let needs_ids = chains.len() > 1 || losses(timeline).iter().any(|it| !it.is_expected);
    for (number, chain) in (1..).zip(&chains) {
        let root = chain.root();
        if end_ms < root.ms {
            lines.push(format!("  gap:     {} to {}", show(end_ms), show(root.ms)));
        }
        end_ms = chain.last_ms();
        let times = format!("{} to {}", show(root.ms), show(end_ms));
        let revisions = format!("revisions {} to {}", root.revision, chain.last_revision());
        let overlaps = if chains[number..].iter().any(|later| later.root().ms < end_ms) {
            ", overlaps a later range"
        } else {
            ""
        };

        let encrypted = match chain.encryption() {
            (true, false) => ", encrypted",
            (true, true) => ", partly in plain text",
            _ => "",
        };
        lines.push(format!("  range {number}: {times}, {revisions}{encrypted}{overlaps}"));
        lines.extend(needs_ids.then(|| format!("    --range-id {}", RangeId::of(chain))));
        for (from_ms, to_ms) in times::jumps(chain) {
            lines.push(format!("    the clock jumped from {} to {}", show(from_ms), show(to_ms)));
        }
        for jump in earlier_jumps::of_chain(timeline, chain) {
            lines.push(format!("    {}", earlier_jumps::describe(jump, &TimeZone::system())));
        }
    }
    for run in orphaned(timeline, &chains) {
        let times = format!("{} to {}", show(run.first.first_ms), show(run.last.last_ms));
        lines.push(format!("  not restorable: {times}, because {} is missing", run.missing()));
    }
    lines
}

fn as_json(timeline: &Timeline) -> Value {
    let chains = timeline.chains();
    let ranges = chains.iter().map(|chain| {
        let jumps = times::jumps(chain).into_iter().chain(earlier_jumps::of_chain(timeline, chain));
        json!({
            "id": RangeId::of(chain).to_string(),
            "first_time": show(chain.root().ms),
            "last_time": show(chain.last_ms()),
            "first_revision": chain.root().revision,
            "last_revision": chain.last_revision(),
            "last_index": chain.last_index(),
            "snapshots": chain.snapshots().len(),
            "encrypted": chain.encryption() == (true, false),
            "clock_jumps": jumps.map(|(from, to)| json!({ "from": show(from), "to": show(to) })).collect::<Value>(),
        })
    });
    let missing: Vec<String> =
        orphaned(timeline, &chains).iter().map(|run| run.missing()).collect();
    json!({
        "id": format!("{:016x}", timeline.id()),
        "cluster": timeline.origin().map(|(cluster, _)| format!("{cluster:x}")),
        "parent": timeline.origin().and_then(|(_, parent)| parent).map(|id| format!("{id:016x}")),
        "objects": timeline.objects(),
        "bytes": timeline.bytes(),
        "ranges": ranges.collect::<Value>(),
        "missing": missing,
    })
}
