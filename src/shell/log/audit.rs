//! The thread that writes the audit log. The server never waits for it, and does not even wake it.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use super::micros_since_1970;
use super::rotate::RotatingFile;
use crate::audit::{self, Buffer, Log, Pending, Position};
use crate::config::Audit;

/// The pause between two writes.
const INTERVAL: Duration = Duration::from_millis(20);
/// A write ends with the first line after this many bytes, so that a file is rotated near its limit.
const WRITE_BYTES: usize = 256 << 10;
/// The last position is searched in this many bytes at the end of the file.
const TAIL_BYTES: u64 = 256 << 10;

static WRITER: OnceLock<Mutex<Writer>> = OnceLock::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);
/// The number of times that the thread has written all waiting lines.
static PASSES: AtomicU64 = AtomicU64::new(0);

/// The number of lines that were dropped since the start.
pub fn dropped() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Opens the output, and starts the thread. Also returns the last position in the existing file.
pub fn start(settings: &Audit) -> Result<(Log, Option<Position>), String> {
    let failed =
        |error: io::Error| format!("--ringd-audit-log: {}: {error}", settings.path.display());
    let (mut output, mut tail): (Box<dyn Write + Send>, _) = (Box::new(io::stdout()), Vec::new());
    if settings.path == Path::new("stderr") {
        output = Box::new(io::stderr());
    } else if settings.path != Path::new("stdout") {
        // Opening a pipe would block, and a device must not be renamed.
        if settings.path.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(failed(io::Error::other("give a regular file, or `stdout`")));
        }
        let file = RotatingFile::open_private(&settings.path, settings.rotation, micros_since_1970);
        output = Box::new(file.map_err(failed)?.following());
        tail = read_tail(&settings.path).map_err(failed)?;
    }
    let (buffer, is_torn) = (Buffer::default(), tail.last().is_some_and(|last| *last != b'\n'));
    let writer =
        Writer { buffer: buffer.clone(), output, pending: Pending::default(), missing: 0, is_torn };
    let writer = WRITER.get_or_init(|| Mutex::new(writer));
    let run = move || {
        loop {
            std::thread::sleep(INTERVAL);
            writer.lock().unwrap_or_else(PoisonError::into_inner).write_waiting();
            PASSES.fetch_add(1, Ordering::SeqCst);
        }
    };
    std::thread::Builder::new().name("ringd-audit".to_owned()).spawn(run).map_err(failed)?;
    Ok((Log::new(buffer, settings.prefixes.clone()), audit::last_position(&tail)))
}

/// Waits until the lines so far are written, or until `until`.
pub fn flush(until: Instant) {
    // The pass in progress may have begun before the last line.
    let wanted = PASSES.load(Ordering::SeqCst) + 2;
    while WRITER.get().is_some() && PASSES.load(Ordering::SeqCst) < wanted && Instant::now() < until
    {
        std::thread::sleep(INTERVAL / 4);
    }
}

fn read_tail(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let mut tail = vec![0; len.min(TAIL_BYTES) as usize];
    file.read_exact_at(&mut tail, len - len.min(TAIL_BYTES))?;
    Ok(tail)
}

struct Writer {
    buffer: Buffer,
    output: Box<dyn Write + Send>,
    pending: Pending,
    /// The number of dropped lines that the output does not tell of yet.
    missing: u64,
    /// Whether the output ends within a line.
    is_torn: bool,
}

impl Writer {
    fn write_waiting(&mut self) {
        let mut pending = std::mem::take(&mut self.pending);
        self.buffer.swap(&mut pending);
        let mut rest = &pending.lines[..];
        while !rest.is_empty() && self.report_missing() {
            let from = rest.len().min(WRITE_BYTES) - 1;
            let len = memchr::memchr(b'\n', &rest[from..]).map_or(rest.len(), |at| from + at + 1);
            if let Err(written) = self.write(&rest[..len]) {
                rest = &rest[written..];
                break;
            }
            rest = &rest[len..];
        }
        let lost =
            memchr::memchr_iter(b'\n', rest).count() as u64 + std::mem::take(&mut pending.dropped);
        self.missing += lost;
        DROPPED.fetch_add(lost, Ordering::Relaxed);
        self.report_missing();
        pending.lines.clear();
        pending.lines.shrink_to(8 * WRITE_BYTES);
        self.pending = pending;
    }

    /// Ends a torn line, and writes the count of missing ones. Returns whether that has worked.
    fn report_missing(&mut self) -> bool {
        if self.is_torn && self.write(b"\n").is_err() {
            return false;
        }
        let line = |count| audit::dropped_line(micros_since_1970() / 1_000, count);
        if self.missing > 0 && self.write(line(self.missing).as_bytes()).is_ok() {
            self.missing = 0;
        }
        self.missing == 0
    }

    /// Writes whole lines. The error is the number of bytes that were written.
    fn write(&mut self, lines: &[u8]) -> Result<(), usize> {
        let mut written = 0;
        while written < lines.len() {
            match self.output.write(&lines[written..]) {
                Ok(len @ 1..) => written += len,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                _ => return Err(written),
            }
            self.is_torn = lines[written - 1] != b'\n';
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Its content, and its capacity.
    struct Disk(Arc<Mutex<(Vec<u8>, usize)>>);

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let (content, capacity) = &mut *self.0.lock().unwrap();
            content.write(&bytes[..bytes.len().min(*capacity - content.len())])
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_that_a_full_disk_loses_are_counted_in_the_log() {
        let (disk, buffer) = (Arc::new(Mutex::new((Vec::new(), 80))), Buffer::default());
        let (mut log, output) =
            (Log::new(buffer.clone(), Vec::new()), Box::new(Disk(disk.clone())));
        let mut writer =
            Writer { buffer, output, pending: Pending::default(), missing: 0, is_torn: false };
        for (lines, capacity) in [(3, 80), (2, 80), (1, 1_000)] {
            disk.lock().unwrap().1 = capacity;
            (0..lines).for_each(|_| log.write(0, "put", |_| {}));
            writer.write_waiting();
        }
        let text = String::from_utf8(disk.lock().unwrap().0.clone()).unwrap();
        let ends: Vec<&str> = text
            .lines()
            .map(|line| line.split("\"operation\":").nth(1).unwrap_or("torn"))
            .collect();
        assert_eq!(ends, ["\"put\"}", "torn", "\"dropped\",\"lines\":4}", "\"put\"}"]);
    }
}
