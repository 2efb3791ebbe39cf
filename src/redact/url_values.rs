//! Hides the values in the URL of a backup that may be credentials.
//!
//! After a mistyped `?` or `&`, a credential is part of the path or of another option, as in `s3://b/p&token=…`. No name
//! tells that from a folder such as `env=prod`, so all these values are hidden. Messages quote a path with various
//! escapes. A value is therefore recognised by its runs of letters and digits, which no escape changes.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use super::{HIDDEN, SECRETS_MAX, is_credential};

const SCHEMES: [&str; 4] = ["s3:/", "gs:/", "az:/", "file:/"];
/// `=` as it is, and escaped once or twice.
const SIGNS: [&str; 3] = ["=", "%3d", "%253d"];
/// The most bytes that an escape makes of one, as in `\u{1b}` or `&quot;`.
const ESCAPE_BYTES_MAX: usize = 6;
/// This much of a run identifies it, because a message may be cut within the run.
const START_CHARS: usize = 3;

static VALUES: Mutex<Vec<Value>> = Mutex::new(Vec::new());

/// A value and its name, in small letters.
#[derive(PartialEq)]
struct Value {
    /// The last run before the `=`.
    name: String,
    /// Each run, after the greatest distance from the `=` at which a message can have it.
    runs: Vec<(usize, String)>,
}

/// Makes [`hide`] hide the doubtful values in `text`, if it has a URL.
pub(super) fn note(text: &str) {
    let mut known = VALUES.lock().unwrap_or_else(PoisonError::into_inner);
    for value in values(text) {
        if known.len() < SECRETS_MAX && !known.contains(&value) {
            known.push(value);
        }
    }
}

pub(super) fn hide(text: String) -> String {
    hide_values(text, &VALUES.lock().unwrap_or_else(PoisonError::into_inner))
}

fn values(text: &str) -> Vec<Value> {
    let text = text.to_ascii_lowercase().replace(SIGNS[1], SIGNS[0]);
    let (path, query) = text.split_once('?').unwrap_or((&text, ""));
    let backup = SCHEMES.iter().filter_map(|scheme| path.find(scheme)).min().map(|at| &path[at..]);
    // The first `=` of an option is in order, unless the option is a credential.
    let options = query.split('&').filter(|_| path.contains(":/")).map(|option| {
        option.split_once('=').filter(|(name, _)| is_ordinary(name)).map_or(option, |it| it.1)
    });
    let parts = backup.into_iter().chain(options);
    let values = parts.flat_map(|part| {
        part.match_indices('=').map(|(at, _)| Value {
            name: runs(&part[..at])
                .pop()
                .map(|(_, run)| run)
                .filter(|run| part[..at].ends_with(run))
                .unwrap_or_default(),
            runs: runs(&part[at + 1..]),
        })
    });
    values.filter(|value| !value.runs.is_empty()).take(SECRETS_MAX).collect()
}

fn is_ordinary(name: &str) -> bool {
    !is_credential(name) && !name.ends_with("sig") && !name.ends_with("-signature")
}

/// The runs of ASCII letters and digits in `text`, without those of escapes such as `%2f`. See [`Value::runs`].
fn runs(text: &str) -> Vec<(usize, String)> {
    let (mut runs, mut distance, mut at) = (Vec::new(), 0, 0);
    while let Some(rest) = text.as_bytes().get(at..).filter(|rest| !rest.is_empty()) {
        let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
        let skipped = match rest {
            [b'%', a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit() => 3,
            _ => usize::from(length == 0),
        };
        if length > 0 {
            runs.push((distance, text[at..at + length].to_owned()));
        }
        distance += length + skipped * ESCAPE_BYTES_MAX;
        at += length + skipped;
    }
    runs
}

fn hide_values(text: String, values: &[Value]) -> String {
    if values.is_empty() {
        return text;
    }
    let lower = text.to_ascii_lowercase();
    let mut found: Vec<Range<usize>> = values.iter().flat_map(|it| it.find_all(&lower)).collect();
    found.sort_by_key(|range| range.start);
    let (mut out, mut end) = (String::new(), 0);
    for range in found {
        if range.start > end {
            out.extend([&text[end..range.start], HIDDEN]);
        }
        end = end.max(range.end);
    }
    out + &text[end..]
}

impl Value {
    /// The places of this value in `text`, each up to the end of its word.
    fn find_all(&self, text: &str) -> Vec<Range<usize>> {
        let mut found: Vec<Range<usize>> = Vec::new();
        for sign in SIGNS {
            let (before, mut end) = (format!("{}{sign}", self.name), 0);
            for start in text.match_indices(&before).map(|(at, _)| at + before.len()) {
                let is_new = start > end && !text[start..].starts_with(HIDDEN);
                if is_new && let Some(last) = self.end_of_runs(text, start) {
                    let word =
                        text[last..].find(|it: char| it.is_whitespace() || "\"')".contains(it));
                    let word = &text[last..word.map_or(text.len(), |length| last + length)];
                    end = last + word.trim_end_matches([':', ';', ',']).len();
                    found.push(start..end);
                }
            }
        }
        found
    }

    /// Where the runs end that `text` has in order from `start`, if it has the first one.
    fn end_of_runs(&self, text: &str, start: usize) -> Option<usize> {
        let ends = self.runs.iter().scan(start, |end, (distance, run)| {
            let (rest, run) = (&text.as_bytes()[*end..], run.as_bytes());
            let common = |at: usize| rest[at..].iter().zip(run).take_while(|(a, b)| a == b).count();
            let gap = (start + distance).saturating_sub(*end).min(rest.len());
            let places = (0..=gap).map(|at| (at, common(at)));
            // Of equal matches, the nearest counts.
            let (at, length) = places.rev().max_by_key(|(_, length)| *length)?;
            *end += at + length;
            (length >= run.len().min(START_CHARS)).then_some(*end)
        });
        ends.last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_hidden_however_a_message_escapes_it() {
        let path = "s3://b/p&any_name=Wal/nut%2Bg 7==?region=eu";
        for (url, text, shown) in [
            (path, "s3://b/p&any_name=Wal/nut%2Bg%207==: gone", "s3://b/p&any_name=[hidden]: gone"),
            (
                path,
                "PUT /p%26any_name%3DWal/nut%2Bg%207%3D%3D/a in 1s",
                "PUT /p%26any_name%3D[hidden] in 1s",
            ),
            (path, "\"p&amp;any_name=Wal/nut+g 7==\" ü", "\"p&amp;any_name=[hidden]\" ü"),
            (path, "cut: any_name=wal/nu", "cut: any_name=[hidden]"),
            (path, "name=m1 region=eu", "name=m1 region=eu"),
            ("file:///p/a=1/b=x y", "/p/a=1/b=x y: gone", "/p/a=[hidden]: gone"),
            ("s3://b?region=eu;a=walnut", "region=eu;a=walnut", "region=eu;a=[hidden]"),
            ("https://b/c?sv=1&sig=walnut", "'b/c?sv=1&sig=walnut'", "'b/c?sv=1&sig=[hidden]'"),
            ("m1=http://a,m2=http://b", "m2=http://b", "m2=http://b"),
        ] {
            assert_eq!(hide_values(text.to_owned(), &values(url)), shown);
            assert_eq!(hide_values(shown.to_owned(), &values(url)), shown);
        }
    }

    proptest::proptest! {
        #[test]
        fn nothing_after_the_first_sign_is_shown(
            head in "[a-c/&ü ]{0,6}",
            value in "[=/&+ \"ß]{0,2}[w-zW-Z]([w-zW-Z=/&+ \"ß]|%2F){0,30}"
        ) {
            let url = format!("file:///{head}={value}");
            let escaped = url::form_urlencoded::byte_serialize(url.as_bytes()).collect();
            for text in [format!("{url:?}"), escaped, url.clone()] {
                let shown = hide_values(text, &values(&url)).to_lowercase();
                assert!(!shown.contains(['w', 'x', 'y', 'z']), "{shown}");
            }
        }
    }
}
