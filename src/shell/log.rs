//! Logging in the format of etcd's logger, zap, because tools parse these lines.
//!
//! A line is `{"level":"info","ts":"2026-01-02T15:04:05.000000Z","caller":"shell/log.rs:12","msg":"…",…}`, or the same
//! parts separated by tabs for `--log-format=console`. A background thread (`queue.rs`) writes each line with a single
//! call, so logging never blocks on the output. All text passes through `redact::message`.
//!
//! The rest of the program uses `tracing`'s macros and does not depend on this file. Two conventions cover zap features
//! that `tracing` lacks: the levels above error are an `error!` with the target [`FATAL`] or [`PANIC`], and a field
//! whose name ends in `[]` holds preformatted JSON ([`strings`]).

pub(crate) mod audit;
mod queue;
mod rotate;

use std::fmt::{self, Write as _};
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use time::UtcDateTime;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::config::{Log, LogFormat, LogLevel, LogOutput, LogRotation};
use crate::redact;
use crate::shell::limits::{LOG_FLUSH_TIMEOUT, LOG_QUEUE_BYTES_MAX};
use queue::Queue;
pub use queue::dropped;
use rotate::RotatingFile;

/// The process's log outputs, set by [`install`].
static OUTPUTS: OnceLock<Arc<[Queue]>> = OnceLock::new();

/// The `tracing` target that makes an `error!` line appear with the log level `fatal`. Some operators' scripts delete
/// the data directory when they see that level. So use it only when the process exits because its data is corrupt or
/// the member was removed.
pub const FATAL: &str = "fatal";
/// The `tracing` target for an `error!` line that explains why the process exits, if the member's data may be intact.
/// The line has the log level `error`, but is printed whatever `--log-level` is set to.
pub(crate) const EXIT: &str = "exit";
/// The JSON keys that every log line has. An event field with one of these names gets the prefix `field-`.
const RESERVED_KEYS: [&str; 4] = ["level", "ts", "caller", "msg"];
/// The `tracing` target that gives an `error!` line the level `panic`.
pub const PANIC: &str = "panic";

/// Error for a log file that cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open {} of --log-outputs: {error}", redact::message(&format!("{path:?}")))]
pub struct OpenError {
    path: PathBuf,
    error: io::Error,
}

/// Installs the global logger and a panic hook that logs panics. Call it only once.
pub fn install(config: &Log) -> Result<(), OpenError> {
    let opened = config.outputs.iter().map(|output| open(output, config.rotation));
    let outputs = opened.collect::<Result<Vec<_>, _>>()?;
    let logger = Logger::new(config.level, config.format, outputs, micros_since_1970)
        .map_err(|error| OpenError { path: PathBuf::from("a thread"), error })?;
    let queues = logger.outputs.clone();
    // Only the first call installs the hook, so that a panic is never logged twice.
    if tracing::subscriber::set_global_default(logger).is_ok() {
        let _ = OUTPUTS.set(queues);
        let stderr = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            tracing::error!(target: PANIC, panic = %panic, "panic");
            // Run the default hook only if the log was written: a full pipe would block it forever.
            if flush(Duration::ZERO) {
                stderr(panic);
            }
        }));
    }
    Ok(())
}

/// Waits up to `timeout` for all queued lines to be written before the process exits. Returns false on timeout.
pub fn flush(timeout: Duration) -> bool {
    let until = Instant::now() + timeout;
    audit::flush(until);
    OUTPUTS.get().is_none_or(|outputs| all_flushed(outputs, until))
}

fn all_flushed(outputs: &[Queue], until: Instant) -> bool {
    // Wait for every output, even if an earlier one timed out.
    let left = outputs.iter().filter(|output| !output.flush(until)).count();
    left == 0
}

/// Formats strings as a JSON array, for use as the value of a log field. The field's name must end in `[]`, which tells
/// the logger to insert the value as JSON instead of quoting it.
pub fn strings<T: AsRef<str>>(list: impl IntoIterator<Item = T>) -> String {
    let mut out = String::from("[");
    for (at, text) in list.into_iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        quote(&mut out, &redact::message(text.as_ref()));
    }
    out.push(']');
    out
}

fn open(
    output: &LogOutput,
    rotation: Option<LogRotation>,
) -> Result<Box<dyn Write + Send>, OpenError> {
    match output {
        LogOutput::Stderr => Ok(Box::new(io::stderr())),
        LogOutput::Stdout => Ok(Box::new(io::stdout())),
        LogOutput::File(path) if rotation.is_some() => {
            let rules = rotation.unwrap_or_default();
            match RotatingFile::open(path, rules, micros_since_1970) {
                Ok(file) => Ok(Box::new(file)),
                Err(error) => Err(OpenError { path: path.clone(), error }),
            }
        }
        LogOutput::File(path) => {
            let opened = OpenOptions::new().create(true).append(true).open(path);
            match opened {
                Ok(file) => Ok(Box::new(file)),
                Err(error) => Err(OpenError { path: path.clone(), error }),
            }
        }
    }
}

fn micros_since_1970() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(0))
}

/// The `tracing` subscriber. It handles events only, because ringd does not use spans.
struct Logger {
    level: LogLevel,
    format: LogFormat,
    outputs: Arc<[Queue]>,
    now_us: fn() -> u64,
}

/// The parts of a log line, except its timestamp.
struct Entry<'a> {
    level: &'a str,
    caller: &'a str,
    message: &'a str,
    /// The event's fields as comma-separated JSON `"key":value` pairs, without the enclosing braces.
    fields: &'a str,
}

impl Logger {
    fn new(
        level: LogLevel,
        format: LogFormat,
        outputs: Vec<Box<dyn Write + Send>>,
        now_us: fn() -> u64,
    ) -> io::Result<Self> {
        let queue = |output| {
            let missing = move |count: u64| {
                let fields = match format {
                    LogFormat::Json => format!("\"lines\":{count}"),
                    LogFormat::Console => format!("\"lines\": {count}"),
                };
                let message =
                    "log lines are missing here: the output was not read or written fast enough";
                let entry =
                    Entry { level: "warn", caller: "shell/log.rs", message, fields: &fields };
                format_line(format, now_us(), &entry)
            };
            Queue::new(output, LOG_QUEUE_BYTES_MAX, Box::new(missing))
        };
        let outputs = outputs.into_iter().map(queue).collect::<io::Result<Vec<_>>>()?;
        Ok(Self { level, format, outputs: outputs.into(), now_us })
    }

    fn line(&self, event: &Event<'_>) -> String {
        let mut fields = Fields {
            message: String::new(),
            json: String::new(),
            keys: RESERVED_KEYS.map(str::to_owned).into(),
            format: self.format,
        };
        event.record(&mut fields);
        let metadata = event.metadata();
        let entry = Entry {
            level: name(if metadata.target() == EXIT {
                LogLevel::Error
            } else {
                severity(metadata)
            }),
            caller: &caller(metadata),
            message: &redact::message(&fields.message),
            fields: &fields.json,
        };
        format_line(self.format, (self.now_us)(), &entry)
    }
}

fn format_line(format: LogFormat, now_us: u64, entry: &Entry<'_>) -> String {
    let Entry { level, caller, message, fields } = entry;
    let time = timestamp(now_us);
    let mut line = String::with_capacity(128 + message.len() + fields.len());
    match format {
        LogFormat::Json => {
            let _ = write!(line, r#"{{"level":"{level}","ts":"{time}","caller":"#);
            quote(&mut line, caller);
            line.push_str(r#","msg":"#);
            quote(&mut line, message);
            if !fields.is_empty() {
                line.push(',');
                line.push_str(fields);
            }
            line.push('}');
        }
        LogFormat::Console => {
            let _ = write!(line, "{time}\t{level}\t{caller}\t{message}");
            if !fields.is_empty() {
                let _ = write!(line, "\t{{{fields}}}");
            }
        }
    }
    line.push('\n');
    line
}

impl Subscriber for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && severity(metadata) >= self.level
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.level {
            LogLevel::Debug => LevelFilter::TRACE,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Error | LogLevel::Panic | LogLevel::Fatal => LevelFilter::ERROR,
        })
    }

    fn event(&self, event: &Event<'_>) {
        let line: Arc<str> = self.line(event).into();
        self.outputs.iter().for_each(|output| output.push(line.clone()));
        if severity(event.metadata()) >= LogLevel::Panic {
            // The process exits after this line, and the writer threads end with it.
            all_flushed(&self.outputs, Instant::now() + LOG_FLUSH_TIMEOUT);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

fn severity(metadata: &Metadata<'_>) -> LogLevel {
    match *metadata.level() {
        // `EXIT` lines count as fatal, so that no `--log-level` hides them. `line` still prints them as `error`.
        Level::ERROR if [FATAL, EXIT].contains(&metadata.target()) => LogLevel::Fatal,
        Level::ERROR if metadata.target() == PANIC => LogLevel::Panic,
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warn,
        Level::INFO => LogLevel::Info,
        _ => LogLevel::Debug,
    }
}

fn name(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warn => "warn",
        LogLevel::Error => "error",
        LogLevel::Panic => "panic",
        LogLevel::Fatal => "fatal",
    }
}

/// Formats the source location of a log event as `folder/file:line`. For a file directly in `src`, the crate name
/// replaces the folder.
fn caller(metadata: &Metadata<'_>) -> String {
    let mut parts = metadata.file().unwrap_or("").rsplit('/');
    let file = parts.next().unwrap_or("");
    let folder = match parts.next() {
        Some("src") | None => {
            metadata.module_path().and_then(|path| path.split("::").next()).unwrap_or("ringd")
        }
        Some(folder) => folder,
    };
    format!("{folder}/{file}:{}", metadata.line().unwrap_or(0))
}

/// Collects the message of a `tracing` event, and formats its other fields as JSON `"key":value` pairs.
struct Fields {
    message: String,
    json: String,
    /// The JSON keys already used in this log line. A field that would repeat one gets the prefix `field-`.
    keys: Vec<String>,
    format: LogFormat,
}

impl Fields {
    /// Appends `"key":` for `field` to the JSON text. Returns true if the field's name ends in `[]`, which means that
    /// its value is already JSON and must not be quoted.
    fn key(&mut self, field: &Field) -> bool {
        // zap's console encoder puts a space after commas and colons, its JSON encoder does not.
        let (comma, colon) = match self.format {
            LogFormat::Json => (",", ":"),
            LogFormat::Console => (", ", ": "),
        };
        if !self.json.is_empty() {
            self.json.push_str(comma);
        }
        let (name, is_json) = match field.name().strip_suffix("[]") {
            Some(name) => (name, true),
            None => (field.name(), false),
        };
        // etcd's keys have dashes, which names in Rust cannot have.
        let mut key = name.replace('_', "-");
        // A field must not repeat a key: most JSON parsers keep the last value, which could replace `level` or `msg`.
        while self.keys.contains(&key) {
            key.insert_str(0, "field-");
        }
        quote(&mut self.json, &key);
        self.keys.push(key);
        self.json.push_str(colon);
        is_json
    }

    fn text(&mut self, field: &Field, text: fmt::Arguments<'_>) {
        if field.name() == "message" {
            let _ = self.message.write_fmt(text);
        } else if self.key(field) {
            let _ = self.json.write_fmt(text);
        } else {
            quote(&mut self.json, &redact::message(&text.to_string()));
        }
    }

    fn number(&mut self, field: &Field, number: fmt::Arguments<'_>) {
        self.key(field);
        let _ = self.json.write_fmt(number);
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.text(field, format_args!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.text(field, format_args!("{value}"));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.text(field, format_args!("{value}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.number(field, format_args!("{value}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.number(field, format_args!("{value}"));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.number(field, format_args!("{value}"));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        // JSON has no numbers for NaN and infinity.
        if value.is_finite() {
            self.number(field, format_args!("{value}"));
        } else {
            self.text(field, format_args!("{value}"));
        }
    }
}

fn quote(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c.is_control() => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

/// Formats microseconds since the Unix epoch as `2026-01-02T15:04:05.000000Z`, always in UTC.
fn timestamp(us: u64) -> String {
    // A clock beyond the year 9999 must not make logging panic.
    let at =
        UtcDateTime::from_unix_timestamp_nanos(i128::from(us) * 1000).unwrap_or(UtcDateTime::MAX);
    let (year, month, day) = (at.year(), u8::from(at.month()), at.day());
    let (hour, minute, second, micros) = at.as_hms_micro();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// The fixed time that the tests log at, 2026-01-02T15:04:05.000006Z, in microseconds since the Unix epoch.
    const THEN_US: u64 = 1_767_366_245_000_006;

    #[derive(Clone, Default)]
    struct Memory(Arc<Mutex<Vec<u8>>>);

    impl Write for Memory {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(level: LogLevel, format: LogFormat, log: impl FnOnce()) -> Vec<String> {
        let memory = Memory::default();
        let logger = Logger::new(level, format, vec![Box::new(memory.clone())], || THEN_US);
        let logger = logger.unwrap();
        let outputs = logger.outputs.clone();
        tracing::subscriber::with_default(logger, log);
        // Dropping the logger would flush too, but `tracing` may still hold it on another test's thread.
        assert!(all_flushed(&outputs, Instant::now() + Duration::from_secs(60)));
        let text = String::from_utf8(memory.0.lock().unwrap().clone()).unwrap();
        assert!(text.is_empty() || text.ends_with('\n'));
        text.lines().map(str::to_owned).collect()
    }

    /// Replaces the source line number in a log line's `caller` field with `N`, so that the tests do not depend on it.
    fn without_line_number(line: &str) -> String {
        let (head, tail) = line.split_once("log.rs:").unwrap();
        format!("{head}log.rs:N{}", tail.trim_start_matches(|c: char| c.is_ascii_digit()))
    }

    #[test]
    fn json_line_matches_zap_format() {
        let lines = logged(LogLevel::Info, LogFormat::Json, || {
            let error = io::Error::other("no \"luck\"");
            tracing::info!(
                "data-dir" = "default.etcd",
                count = 3,
                at = -4_i64,
                on = true,
                share = 0.5,
                error = &error as &dyn std::error::Error,
                shown = %LevelFilter::INFO,
                "urls[]" = strings(["http://a:1", "b\n"]),
                "hello {}",
                "world"
            );
        });
        assert_eq!(lines.len(), 1);
        assert_eq!(
            without_line_number(&lines[0]),
            concat!(
                r#"{"level":"info","ts":"2026-01-02T15:04:05.000006Z","caller":"shell/log.rs:N","#,
                r#""msg":"hello world","data-dir":"default.etcd","count":3,"at":-4,"on":true,"#,
                r#""share":0.5,"error":"no \"luck\"","shown":"info","urls":["http://a:1","b\n"]}"#
            )
        );
    }

    #[test]
    fn duplicate_json_keys_get_a_prefix() {
        let lines = logged(LogLevel::Info, LogFormat::Json, || {
            tracing::info!(level = 2, msg = "x", peer_id = 1, "peer-id" = 2, "hello");
        });
        let fields =
            r#""msg":"hello","field-level":2,"field-msg":"x","peer-id":1,"field-peer-id":2}"#;
        assert!(lines[0].ends_with(fields), "{lines:?}");
    }

    #[test]
    fn reason_for_exiting_is_logged_even_at_log_level_fatal() {
        let lines = logged(LogLevel::Fatal, LogFormat::Json, || {
            tracing::error!("filtered");
            tracing::error!(target: EXIT, "last");
        });
        assert!(
            matches!(&lines[..], [line] if line.starts_with(r#"{"level":"error""#)),
            "{lines:?}"
        );
    }

    #[test]
    fn console_log_lines_are_tab_separated_with_optional_fields() {
        let lines = logged(LogLevel::Info, LogFormat::Console, || {
            tracing::warn!(a = 1, b = "c", "careful");
            tracing::info!("bare");
        });
        let lines: Vec<_> = lines.iter().map(|line| without_line_number(line)).collect();
        assert_eq!(
            lines,
            [
                "2026-01-02T15:04:05.000006Z\twarn\tshell/log.rs:N\tcareful\t{\"a\": 1, \"b\": \"c\"}",
                "2026-01-02T15:04:05.000006Z\tinfo\tshell/log.rs:N\tbare",
            ]
        );
    }

    #[test]
    fn log_level_filters_out_less_severe_lines() {
        let all = [
            (LogLevel::Debug, "debug"),
            (LogLevel::Info, "info"),
            (LogLevel::Warn, "warn"),
            (LogLevel::Error, "error"),
            (LogLevel::Panic, "panic"),
            (LogLevel::Fatal, "fatal"),
        ];
        for (at, (level, _)) in all.iter().enumerate() {
            let lines = logged(*level, LogFormat::Json, || {
                tracing::debug!("x");
                tracing::info!("x");
                tracing::warn!("x");
                tracing::error!("x");
                tracing::error!(target: PANIC, "x");
                tracing::error!(target: FATAL, "x");
            });
            let heads: Vec<_> = lines.iter().map(|l| l.split('"').nth(3).unwrap()).collect();
            let expected: Vec<_> = all[at..].iter().map(|(_, name)| *name).collect();
            assert_eq!(heads, expected);
        }
    }

    #[test]
    fn quotes_and_control_characters_are_escaped() {
        let mut out = String::new();
        quote(&mut out, "a\"b\\c\nd\re\tf\u{1}g\u{7f}\u{85}h\u{fc}");
        assert_eq!(out, r#""a\"b\\c\nd\re\tf\u0001g\u007f\u0085hü""#);
        let lines = logged(LogLevel::Info, LogFormat::Json, || {
            tracing::info!(name = "a\nb", nan = f64::NAN, "c\nd");
        });
        assert_eq!(lines.len(), 1);
        assert!(lines[0].ends_with(r#""msg":"c\nd","name":"a\nb","nan":"NaN"}"#), "{lines:?}");
    }

    /// Returns the `(year, month, day)` that `timestamp` prints for the date `days` days after 1970-01-01.
    fn date(days: u64) -> (u64, u64, u64) {
        let text = timestamp(days * 86_400 * 1_000_000);
        (text[..4].parse().unwrap(), text[5..7].parse().unwrap(), text[8..10].parse().unwrap())
    }

    #[test]
    fn dates_are_right_around_leap_days() {
        for (days, expected) in [
            (0, (1970, 1, 1)),
            (58, (1970, 2, 28)),
            (59, (1970, 3, 1)),
            (789, (1972, 2, 29)),
            (10_957, (2000, 1, 1)),
            (11_016, (2000, 2, 29)),
            (11_017, (2000, 3, 1)),
            (20_454, (2026, 1, 1)),
            (47_540, (2100, 2, 28)),
            (47_541, (2100, 3, 1)),
            (47_847, (2101, 1, 1)),
        ] {
            assert_eq!(date(days), expected, "day {days}");
        }
        // Each day follows the one before, for 400 years.
        let mut last = date(0);
        for days in 1..=146_097 {
            let next = date(days);
            let (year, month, day) = last;
            let follows = next == (year, month, day + 1)
                || next == (year, month + 1, 1)
                || (next == (year + 1, 1, 1) && month == 12);
            assert!(follows, "{last:?} then {next:?}");
            last = next;
        }
        assert_eq!(last, (2370, 1, 1));
    }

    #[test]
    fn log_file_is_appended_to_and_open_errors_name_the_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        for _ in 0..2 {
            let mut file = open(&LogOutput::File(path.clone()), None).unwrap();
            file.write_all(b"line\n").unwrap();
        }
        assert_eq!(std::fs::read(&path).unwrap(), b"line\nline\n");
        let missing = dir.path().join("no/such/dir.log");
        let Err(error) = open(&LogOutput::File(missing), None) else { panic!("opened") };
        let error = error.to_string();
        assert!(error.contains("no/such/dir.log\" of --log-outputs: "), "{error}");
    }
}
