//! Log file rotation by size, with the same file names as Go's `lumberjack`: `ringd.log` is renamed to
//! `ringd-2026-01-02T15-04-05.000.log`, plus `.gz` if it is compressed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;

use super::timestamp;
use crate::config::LogRotation;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub struct RotatingFile {
    path: PathBuf,
    file: File,
    len: u64,
    rules: LogRotation,
    now_us: fn() -> u64,
    /// The permissions of a new file.
    mode: u32,
    follows: bool,
}

impl RotatingFile {
    pub fn open(path: &Path, rules: LogRotation, now_us: fn() -> u64) -> io::Result<RotatingFile> {
        RotatingFile::open_with(path, rules, now_us, 0o666)
    }

    /// Like [`RotatingFile::open`], but only the owner may read new files.
    pub fn open_private(
        path: &Path,
        rules: LogRotation,
        now_us: fn() -> u64,
    ) -> io::Result<RotatingFile> {
        RotatingFile::open_with(path, rules, now_us, 0o600)
    }

    fn open_with(
        path: &Path,
        rules: LogRotation,
        now_us: fn() -> u64,
        mode: u32,
    ) -> io::Result<RotatingFile> {
        let file = append_to(path, mode)?;
        let len = file.metadata()?.len();
        Ok(RotatingFile { path: path.to_owned(), file, len, rules, now_us, mode, follows: false })
    }

    /// Makes each write begin a new file if another program has moved or deleted the old one.
    pub fn following(self) -> RotatingFile {
        RotatingFile { follows: true, ..self }
    }

    fn rotate(&mut self) -> io::Result<()> {
        let stamp = timestamp((self.now_us)()).replace(':', "-");
        // Truncate to milliseconds.
        let stamp = stamp.get(..23).unwrap_or(&stamp).to_owned();
        let (stem, extension) = parts(&self.path);
        let rotated = self.path.with_file_name(format!("{stem}-{stamp}{extension}"));
        if rotated.exists() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::rename(&self.path, &rotated)?;
        self.file = append_to(&self.path, self.mode)?;
        self.len = 0;
        // Compress in the background, so that logging does not wait for it.
        let (path, rules) = (self.path.clone(), self.rules);
        std::thread::Builder::new().name("ringd-log".to_owned()).spawn(move || {
            if rules.compress {
                let _ = compress(&rotated);
            }
            let _ = prune(&path, &rules, SystemTime::now());
        })?;
        Ok(())
    }
}

impl Write for RotatingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.follows
            && self.path.metadata().map(|it| it.ino()).ok() != Some(self.file.metadata()?.ino())
        {
            self.file = append_to(&self.path, self.mode)?;
            self.len = self.file.metadata()?.len();
        }
        let max_bytes = self.rules.maxsize.saturating_mul(1 << 20);
        // An empty file is not rotated: a line above the limit would not fit into the next file either.
        if self.len > 0 && self.len + bytes.len() as u64 > max_bytes {
            // If rotation fails, keep appending: a large log is better than none.
            let _ = self.rotate();
        }
        let written = self.file.write(bytes)?;
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(mode).open(path)
}

/// Splits a file name into its stem and its extension, including the dot.
fn parts(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| {
        part.map(|part| part.to_string_lossy().into_owned()).unwrap_or_default()
    };
    let extension = path.extension().map(|_| format!(".{}", text(path.extension())));
    (text(path.file_stem()), extension.unwrap_or_default())
}

fn compress(rotated: &Path) -> io::Result<()> {
    let mut name = rotated.as_os_str().to_owned();
    name.push(".gz");
    let file = File::create(&name)?;
    file.set_permissions(fs::metadata(rotated)?.permissions())?;
    let mut encoder = GzEncoder::new(file, Compression::default());
    io::copy(&mut File::open(rotated)?, &mut encoder)?;
    // Make the compressed copy durable before the original is deleted.
    encoder.finish()?.sync_all()?;
    fs::remove_file(rotated)
}

/// Deletes the rotated log files that are older than `rules.maxage` days, and those beyond the newest
/// `rules.maxbackups` files. A limit of 0 means no limit.
fn prune(path: &Path, rules: &LogRotation, now: SystemTime) -> io::Result<()> {
    let (stem, extension) = parts(path);
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    let mut rotated = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let stamp = name
            .strip_prefix(&format!("{stem}-"))
            .and_then(|rest| rest.strip_suffix(".gz").unwrap_or(rest).strip_suffix(&extension));
        // Only names with a timestamp are rotated logs. Other files with the same stem must survive.
        let is_stamp = |stamp: &str| stamp.len() == 23 && stamp.as_bytes()[10] == b'T';
        if stamp.is_some_and(is_stamp) {
            rotated.push(entry.path());
        }
    }
    // The names contain the time, so this puts the newest file first.
    rotated.sort();
    rotated.reverse();
    for (at, path) in rotated.iter().enumerate() {
        let age = fs::metadata(path)?.modified().map(|at| now.duration_since(at));
        let is_old = rules.maxage > 0
            && matches!(age, Ok(Ok(age)) if age > DAY * u32::try_from(rules.maxage).unwrap_or(u32::MAX));
        if is_old || (rules.maxbackups > 0 && at >= rules.maxbackups) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// A fake clock that advances by one second on each call.
    fn clock() -> u64 {
        static SECONDS: AtomicU64 = AtomicU64::new(1_767_366_245);
        SECONDS.fetch_add(1, Ordering::Relaxed) * 1_000_000
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn log_file_is_rotated_at_the_size_limit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.log");
        let rules = LogRotation { maxsize: 1, ..LogRotation::default() };
        let mut file = RotatingFile::open(&path, rules, clock).unwrap();
        let line = vec![b'x'; 600 << 10];
        for _ in 0..3 {
            file.write_all(&line).unwrap();
        }
        let names = names(folder.path());
        assert_eq!(names.len(), 3, "{names:?}");
        assert!(
            names[0].starts_with("a-2026-01-02T") && names[0].ends_with(".000.log"),
            "{names:?}"
        );
        assert_eq!(names[2], "a.log");
        assert_eq!(fs::metadata(&path).unwrap().len(), line.len() as u64);
        // The existing content counts towards the size limit.
        let reopened = RotatingFile::open(&path, rules, clock).unwrap();
        assert_eq!(reopened.len, line.len() as u64);
    }

    #[test]
    fn rotated_logs_are_compressed_and_pruned() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.log");
        for second in 1..=4 {
            let name = format!("a-2026-01-02T15-04-0{second}.000.log");
            fs::write(folder.path().join(name), b"line\n").unwrap();
        }
        fs::write(folder.path().join("a-b.log"), b"another's").unwrap();
        compress(&folder.path().join("a-2026-01-02T15-04-04.000.log")).unwrap();
        let rules = LogRotation { maxbackups: 2, ..LogRotation::default() };
        prune(&path, &rules, SystemTime::now()).unwrap();
        assert_eq!(
            names(folder.path()),
            ["a-2026-01-02T15-04-03.000.log", "a-2026-01-02T15-04-04.000.log.gz", "a-b.log"]
        );
        let rules = LogRotation { maxage: 1, ..LogRotation::default() };
        prune(&path, &rules, SystemTime::now() + 2 * DAY).unwrap();
        assert_eq!(names(folder.path()), ["a-b.log"]);
    }
}
