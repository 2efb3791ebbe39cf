//! The lines of the audit log, and the bounded buffer through which they reach the thread that writes them.
//!
//! A line is one JSON object. Keys and names in it are escaped with [`crate::text`] first.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::text;

/// Maximum bytes of lines that wait to be written. Further lines are dropped and counted.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// Longer keys and names are cut, and end with `\...`.
const TEXT_BYTES_MAX: usize = 4 << 10;

/// The lines that wait to be written.
#[derive(Default)]
pub struct Pending {
    pub lines: Vec<u8>,
    /// The number of lines after these that did not fit.
    pub dropped: u64,
}

#[derive(Clone, Default)]
pub struct Buffer(Arc<Mutex<Pending>>);

impl Buffer {
    /// Exchanges the waiting lines for `empty`. The lock is never held during a write.
    pub fn swap(&self, empty: &mut Pending) {
        std::mem::swap(&mut *self.lock(), empty);
    }

    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Some fields of a line, each after a comma.
#[derive(Clone, Debug, Default)]
pub struct Fields(Vec<u8>);

impl Fields {
    /// Adds a text, unless it is empty.
    #[inline]
    pub fn text(&mut self, name: &str, value: impl AsRef<[u8]>) -> &mut Fields {
        let value = value.as_ref();
        if value.is_empty() {
            return self;
        }
        self.name(name);
        // No early exit, so that the compiler can use vector instructions.
        let is_plain = |all: bool, byte: &u8| {
            all & (b' '..=b'~').contains(byte) & (*byte != b'"') & (*byte != b'\\')
        };
        if value.len() <= TEXT_BYTES_MAX && value.iter().fold(true, is_plain) {
            self.0.push(b'"');
            self.0.extend_from_slice(value);
            self.0.push(b'"');
        } else {
            let (start, rest) = value.split_at(value.len().min(TEXT_BYTES_MAX));
            let escaped = text::escape(start) + if rest.is_empty() { "" } else { r"\..." };
            // Writing to a vector cannot fail.
            let _ = serde_json::to_writer(&mut self.0, &escaped);
        }
        self
    }

    #[inline]
    pub fn number(&mut self, name: &str, value: u64) -> &mut Fields {
        self.name(name);
        self.0.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
        self
    }

    /// Adds an ID as etcdctl shows it. As a JSON number it would lose digits.
    pub fn id(&mut self, name: &str, value: u64) -> &mut Fields {
        self.text(name, format!("{value:x}"))
    }

    #[inline]
    pub fn extend(&mut self, other: &Fields) -> &mut Fields {
        self.0.extend_from_slice(&other.0);
        self
    }

    #[inline]
    fn name(&mut self, name: &str) {
        for part in [b",\"", name.as_bytes(), b"\":"] {
            self.0.extend_from_slice(part);
        }
    }
}

pub struct Log {
    buffer: Buffer,
    /// If there are any, only keys with one of these prefixes are logged.
    prefixes: Vec<Vec<u8>>,
    /// The time of the last line, and its start.
    start: (u64, String),
    fields: Fields,
}

impl Log {
    pub fn new(buffer: Buffer, prefixes: Vec<Vec<u8>>) -> Log {
        Log { buffer, prefixes, start: (0, start_of_line(0)), fields: Fields::default() }
    }

    /// Whether a range of keys, in the form of etcd's requests, has any that are logged.
    #[inline]
    pub fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let has = |prefix: &Vec<u8>| {
            key.starts_with(prefix)
                || (key < &prefix[..] && (range_end == b"\0" || &prefix[..] < range_end))
        };
        self.prefixes.is_empty() || self.prefixes.iter().any(has)
    }

    #[inline]
    pub fn write(&mut self, unix_ms: u64, operation: &str, fill: impl FnOnce(&mut Fields)) {
        let mut pending = self.buffer.lock();
        // Once a line is dropped all later ones are, so that the count stands at the right place.
        if pending.lines.len() >= PENDING_BYTES_MAX {
            pending.dropped += 1;
            return;
        }
        if self.start.0 != unix_ms {
            self.start = (unix_ms, start_of_line(unix_ms));
        }
        std::mem::swap(&mut self.fields.0, &mut pending.lines);
        for part in [self.start.1.as_bytes(), operation.as_bytes(), b"\""] {
            self.fields.0.extend_from_slice(part);
        }
        fill(&mut self.fields);
        self.fields.0.extend_from_slice(b"}\n");
        std::mem::swap(&mut self.fields.0, &mut pending.lines);
    }
}

fn start_of_line(unix_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms as i64).unwrap_or_default();
    format!("{{\"time\":\"{time:.3}\",\"operation\":\"")
}

/// The line that stands for `count` missing ones.
pub fn dropped_line(unix_ms: u64, count: u64) -> String {
    format!("{}dropped\",\"lines\":{count}}}\n", start_of_line(unix_ms))
}

/// The log has all changes up to this point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct Position {
    pub index: u64,
    pub revision: i64,
}

/// The position in the last complete line of `lines` that has one.
pub fn last_position(lines: &[u8]) -> Option<Position> {
    lines.rsplit(|byte| *byte == b'\n').find_map(|line| serde_json::from_slice(line).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_make_one_line_of_json() {
        let (buffer, mut pending) = (Buffer::default(), Pending::default());
        let mut log = Log::new(buffer.clone(), Vec::new());
        log.write(1_500, "put", |it| {
            _ = it.text("key", b"\"}\n\\\xff").text("user", "").number("index", 7)
        });
        buffer.swap(&mut pending);
        let line = r#"{"time":"1970-01-01T00:00:01.500Z","operation":"put","key":"\"}\\x0a\\\\\\xff","index":7}"#;
        assert_eq!(String::from_utf8_lossy(&pending.lines), format!("{line}\n"));
        let lines = br#"{"revision":2,"index":7}
{"lines":1}
{"revision":3,"index":8"#;
        assert_eq!(last_position(lines), Some(Position { index: 7, revision: 2 }));
    }

    #[test]
    fn lines_beyond_the_limit_are_counted() {
        let (buffer, mut pending) = (Buffer::default(), Pending::default());
        let mut log = Log::new(buffer.clone(), Vec::new());
        (0..10_000)
            .for_each(|_| log.write(0, "put", |it| _ = it.text("key", [b'k'; TEXT_BYTES_MAX])));
        buffer.swap(&mut pending);
        let kept = memchr::memchr_iter(b'\n', &pending.lines).count() as u64;
        assert!(pending.dropped > 0 && kept + pending.dropped == 10_000);
    }

    #[test]
    fn range_is_covered_if_it_overlaps_a_prefix() {
        let log = Log::new(Buffer::default(), vec![b"m/".to_vec()]);
        for (key, end, expected) in [
            ("m/a", "", true),
            ("m", "", false),
            ("a", "m/", false),
            ("a", "m/a", true),
            ("a", "\0", true),
            ("n", "\0", false),
        ] {
            assert_eq!(log.covers(key.as_bytes(), end.as_bytes()), expected, "{key} {end}");
        }
    }
}
