//! The output of `usage`.

use serde::Serialize;

use super::{columns, shown};
use crate::ctl::print::size;
use crate::proto::ringdpb::{Size, UsageResponse};
use crate::text;

#[derive(Serialize)]
pub struct Report {
    revision: i64,
    total: Row,
    prefixes: Vec<Row>,
    /// The number of rows, including those beyond the limit.
    prefix_count: u64,
    largest: Vec<Row>,
    most_versions: Vec<Row>,
    /// What the numbers lack.
    notes: Vec<&'static str>,
}

#[derive(Serialize)]
struct Row {
    name: String,
    keys: u64,
    live_bytes: u64,
    /// `None` if the server cannot tell.
    history_bytes: Option<u64>,
    versions: u64,
}

impl Report {
    pub fn new(response: UsageResponse, has_history: bool) -> Report {
        let row = |size: Size| Row {
            name: text::escape(&size.name),
            keys: size.keys,
            live_bytes: size.live_bytes,
            history_bytes: has_history.then_some(size.history_bytes),
            versions: size.versions,
        };
        let rows = |sizes: Vec<Size>| sizes.into_iter().map(row).collect();
        let notes = [
            (response.is_partial, "Only the keys that you may read are counted."),
            (
                !has_history,
                "This server cannot tell the size of its history, and its versions include compacted ones. For both, \
                 save a snapshot and give it to --file.",
            ),
        ];
        Report {
            revision: response.header.unwrap_or_default().revision,
            total: row(response.total.unwrap_or_default()),
            prefixes: rows(response.prefixes),
            prefix_count: response.prefix_count,
            largest: rows(response.largest),
            most_versions: rows(response.most_versions),
            notes: notes
                .into_iter()
                .filter_map(|(applies, note)| applies.then_some(note))
                .collect(),
        }
    }

    pub fn text(&self) -> String {
        let cells = |row: &Row, count: u64, name: String| {
            let all = row.live_bytes.saturating_add(row.history_bytes.unwrap_or(0));
            [
                size(all),
                size(row.live_bytes),
                row.history_bytes.map_or("-".to_owned(), size),
                count.to_string(),
                name,
            ]
        };
        let total = match (self.prefix_count, self.prefixes.len() as u64) {
            (all, listed) if all > listed => {
                format!("total of {all} prefixes, at revision {}", self.revision)
            }
            _ => format!("total at revision {}", self.revision),
        };
        let prefixes = self.prefixes.iter().map(|row| cells(row, row.keys, shown(&row.name)));
        let total = cells(&self.total, self.total.keys, total);
        let mut out =
            columns(["SIZE", "LIVE", "HISTORY", "KEYS", "PREFIX"], prefixes.chain([total]));
        for (title, rows) in
            [("LARGEST KEYS", &self.largest), ("KEYS WITH THE MOST VERSIONS", &self.most_versions)]
        {
            if !rows.is_empty() {
                let rows = rows.iter().map(|row| cells(row, row.versions, row.name.clone()));
                out = out + "\n" + &columns(["SIZE", "LIVE", "HISTORY", "VERSIONS", title], rows);
            }
        }
        self.notes.iter().fold(out, |out, note| format!("{out}\n{note}\n"))
    }
}
