//! `--write-out=table`: tables with box-drawing borders. Each column is as wide as its widest cell.

use super::{CommandResult, rows};
use unicode_width::UnicodeWidthStr;

pub use crate::ctl::compat::table::*;

/// Prints a command's result as a table. Returns false if this kind of result has no table format.
pub fn print_result(result: &CommandResult<'_>, out: &mut Vec<u8>) -> bool {
    let text = match result {
        CommandResult::MemberList(response) => table(rows::MEMBER, &response.members, rows::member),
        CommandResult::EndpointHealth(endpoints) => table(rows::HEALTH, endpoints, rows::health),
        CommandResult::EndpointStatus(endpoints) => table(rows::STATUS, endpoints, rows::status),
        CommandResult::EndpointHashKv(endpoints) => table(rows::HASH_KV, endpoints, rows::hash_kv),
        _ => return false,
    };
    out.extend_from_slice(text.as_bytes());
    true
}

/// Renders a table with one row per item. Titles are centred and cells are right-aligned.
pub fn table<T, const N: usize>(
    titles: [&str; N],
    items: &[T],
    row: impl Fn(&T) -> [String; N],
) -> String {
    let rows: Vec<[String; N]> =
        items.iter().map(|item| row(item).map(|cell| cell.trim().to_owned())).collect();
    let mut widths = titles.map(UnicodeWidthStr::width);
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.width().max(*width);
        }
    }
    let line = |left: &str, middle: &str, right: &str| {
        let cells: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", cells.join(middle))
    };
    let mut text = line("┌", "┬", "┐");
    for (title, width) in titles.iter().zip(widths) {
        text.push_str(&format!("│ {title:^width$} "));
    }
    text.push_str("│\n");
    if !rows.is_empty() {
        text.push_str(&line("├", "┼", "┤"));
    }
    for row in &rows {
        for (cell, width) in row.iter().zip(widths) {
            // Pad by hand: `format!` counts characters, not terminal columns.
            text.push_str(&format!("│ {}{cell} ", " ".repeat(width - cell.width())));
        }
        text.push_str("│\n");
    }
    text.push_str(&line("└", "┴", "┘"));
    text
}
