//! The output of `history`: each version with its difference from the one before.

use std::ops::Range;

use imara_diff::{Algorithm, Diff, Hunk, InternedInput, Token};
use serde::Serialize;

use super::value::{self, Shown};
use crate::ctl::print::size;
use crate::proto::mvccpb::KeyValue;
use crate::text;

/// Unchanged lines that are shown around a change.
const CONTEXT_LINES: u32 = 2;
/// Comparing takes quadratic time. If more lines lie between the first and the last change, all count as changed.
const COMPARED_LINES_MAX: usize = 10_000;

#[derive(Serialize)]
pub struct Report {
    key: String,
    /// Newest first.
    versions: Vec<Version>,
    /// The revision of the next older version, if there is one.
    next_revision: Option<i64>,
    notes: Vec<&'static str>,
}

#[derive(Serialize)]
struct Version {
    revision: i64,
    /// 0 for a deletion, and 1 for the put that has created the key.
    version: i64,
    /// In hexadecimal.
    lease: Option<String>,
    bytes: usize,
    /// `text`, `JSON`, `binary`, or the kind of a Kubernetes object.
    format: String,
    value: String,
    /// A unified diff. `None` for a deletion, and if no value before this one is known.
    difference: Option<String>,
}

impl Report {
    /// `versions` are newest first. One beyond `limit` is only compared with. With `has_deletions` false, the server
    /// could not look beyond a deletion.
    pub fn new(key: &[u8], versions: &[KeyValue], limit: usize, has_deletions: bool) -> Report {
        let shown: Vec<Shown> =
            versions.iter().map(|version| value::show(&version.value)).collect();
        let version = |(at, kv): (usize, &KeyValue)| {
            let has_earlier =
                kv.version > 1 && versions.get(at + 1).is_some_and(|it| it.version > 0);
            Version {
                revision: kv.mod_revision,
                version: kv.version,
                lease: (kv.lease != 0).then(|| format!("{:x}", kv.lease)),
                bytes: kv.value.len(),
                format: shown[at].format.clone(),
                value: shown[at].lines.clone(),
                difference: has_earlier.then(|| {
                    let (before, earlier) = (&versions[at + 1].value, &shown[at + 1].lines);
                    match *before != kv.value && *earlier == shown[at].lines {
                        // The lines leave out white space and empty fields.
                        true => difference(&value::hex_dump(before), &value::hex_dump(&kv.value)),
                        false => difference(earlier, &shown[at].lines),
                    }
                }),
            }
        };
        let next_revision = versions.get(limit).map(|it| it.mod_revision);
        let oldest = versions.last().filter(|_| next_revision.is_none());
        let notes = [
            (versions.is_empty(), "The key has no kept version."),
            (oldest.is_some_and(|it| it.version != 1), "Older versions were compacted."),
            (
                !has_deletions,
                "This server shows nothing before a deletion. Give --rev to look there.",
            ),
        ];
        Report {
            key: text::escape(key),
            versions: versions.iter().take(limit).enumerate().map(version).collect(),
            next_revision,
            notes: notes
                .into_iter()
                .filter_map(|(applies, note)| applies.then_some(note))
                .collect(),
        }
    }

    pub fn text(&self) -> String {
        let mut parts: Vec<String> = self.versions.iter().map(Version::text).collect();
        parts.extend(
            self.next_revision.map(|next| format!("For older versions, give --rev {next}.\n")),
        );
        parts.extend(self.notes.iter().map(|note| format!("{note}\n")));
        parts.join("\n")
    }
}

impl Version {
    fn text(&self) -> String {
        let what = match self.version {
            0 => return format!("revision {}: deleted\n", self.revision),
            1 => "created".to_owned(),
            version => format!("version {version}"),
        };
        let lease = self.lease.as_ref().map_or(String::new(), |lease| format!(", lease {lease}"));
        let head = format!(
            "revision {}: {what}, {}, {}{lease}\n",
            self.revision,
            size(self.bytes as u64),
            self.format
        );
        let body = match self.difference.as_deref() {
            Some("") => "(the value is unchanged)",
            Some(difference) => difference,
            None => &self.value,
        };
        // The indent keeps a value from passing for a heading.
        body.lines().fold(head, |out, line| out + "    " + line + "\n")
    }
}

/// Returns a unified diff. The crate's own printer gets the numbers of lines wrong.
fn difference(before: &str, after: &str) -> String {
    let input = InternedInput::new(before, after);
    let (hunks, mut out) = (hunks(&input), String::new());
    let lines = |mark: &str, tokens: &[Token], range: Range<u32>| -> String {
        let tokens = &tokens[range.start as usize..range.end as usize];
        tokens.iter().flat_map(|token| [mark, input.interner[*token]]).collect()
    };
    for near in hunks.chunk_by(|one, next| next.before.start - one.before.end <= 2 * CONTEXT_LINES)
    {
        let (first, last) = (&near[0], &near[near.len() - 1]);
        let lead = CONTEXT_LINES.min(first.before.start);
        let trail = CONTEXT_LINES.min(input.before.len() as u32 - last.before.end);
        let span =
            |start: u32, end: u32| format!("{},{}", start - lead + 1, end + trail + lead - start);
        out += &format!(
            "@@ -{} +{} @@\n",
            span(first.before.start, last.before.end),
            span(first.after.start, last.after.end)
        );
        let mut at = first.before.start - lead;
        for hunk in near {
            out += &lines(" ", &input.before, at..hunk.before.start);
            out += &lines("-", &input.before, hunk.before.clone());
            out += &lines("+", &input.after, hunk.after.clone());
            at = hunk.before.end;
        }
        out += &lines(" ", &input.before, at..at + trail);
    }
    out
}

fn hunks(input: &InternedInput<&str>) -> Vec<Hunk> {
    let (before, after) = (&input.before, &input.after);
    let head = before.iter().zip(after).take_while(|(one, other)| one == other).count();
    let (before, after) = (&before[head..], &after[head..]);
    let tail =
        before.iter().rev().zip(after.iter().rev()).take_while(|(one, other)| one == other).count();
    if before.len().max(after.len()) - tail > COMPARED_LINES_MAX {
        let changed = |lines: &[Token]| head as u32..(head + lines.len() - tail) as u32;
        return vec![Hunk { before: changed(before), after: changed(after) }];
    }
    let mut diff = Diff::compute(Algorithm::Myers, input);
    diff.postprocess_lines(input);
    diff.hunks().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_span_of_changes_is_compared_line_by_line() {
        for (same, shown) in [(100, 2), (COMPARED_LINES_MAX, 1)] {
            let value = |end: &str| format!("start\n{end}\n{}{end}\n", "same\n".repeat(same));
            let difference = difference(&value("old"), &value("new"));
            assert_eq!(difference.matches("@@ -").count(), shown);
            assert!(difference.contains("\n start\n-old\n") && difference.ends_with("+new\n"));
        }
    }
}
