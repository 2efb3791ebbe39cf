//! Queue of log lines for one output. A background thread writes them, so that logging never blocks on a full pipe, a
//! stopped terminal or a slow disk.
//!
//! Lines that do not fit are dropped and counted. When the output recovers, an extra line reports how many are missing.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Total number of log lines that were dropped because a queue was full, over all log outputs of the process.
static DROPPED: AtomicU64 = AtomicU64::new(0);

pub fn dropped() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// A callback that builds the warning that log lines were dropped because the queue was full. Its argument is the
/// number of dropped lines.
pub type Missing = Box<dyn Fn(u64) -> String + Send>;

pub struct Queue {
    shared: Arc<Shared>,
    bytes_max: usize,
    writer: Option<JoinHandle<()>>,
}

struct Shared {
    state: Mutex<State>,
    /// Signalled when a line is queued or the queue is closed.
    filled: Condvar,
    /// Signalled when all lines are written.
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Arc<str>>,
    bytes: usize,
    /// Number of dropped lines not yet reported in the output.
    missing: u64,
    /// Whether the writer thread has taken a line from the queue and has not finished writing it.
    is_writing: bool,
    has_ended: bool,
}

impl Shared {
    /// Locks the state. Ignores poisoning, because no panic can leave the state inconsistent.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    /// Starts the writer thread. `bytes_max` limits the total size of the queued lines.
    pub fn new(
        output: Box<dyn Write + Send>,
        bytes_max: usize,
        missing: Missing,
    ) -> io::Result<Queue> {
        let state = Mutex::new(State::default());
        let shared = Arc::new(Shared { state, filled: Condvar::new(), emptied: Condvar::new() });
        let own = shared.clone();
        let writer = std::thread::Builder::new().name("ringd-log".to_owned());
        let writer = writer.spawn(move || write_all(&own, output, &missing))?;
        Ok(Queue { shared, bytes_max, writer: Some(writer) })
    }

    pub fn push(&self, line: Arc<str>) {
        let mut state = self.shared.state();
        // After one dropped line, drop all others until the warning is written, so that it appears at the right
        // position.
        if state.missing > 0 || state.bytes + line.len() > self.bytes_max {
            state.missing += 1;
            DROPPED.fetch_add(1, Ordering::Relaxed);
        } else {
            state.bytes += line.len();
            state.lines.push_back(line);
        }
        drop(state);
        // Notify after a dropped line too: if that line alone exceeded the limit, the writer is asleep.
        self.shared.filled.notify_one();
    }

    /// Waits until all lines are written. Returns false if the deadline `until` passes first.
    pub fn flush(&self, until: Instant) -> bool {
        let mut state = self.shared.state();
        while state.is_writing || !state.lines.is_empty() || state.missing > 0 {
            let left = until.saturating_duration_since(Instant::now());
            if left == Duration::ZERO {
                return false;
            }
            let waited = self.shared.emptied.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }
}

impl Drop for Queue {
    /// Blocks until all queued lines are written. A running server never drops a queue, so it never blocks here.
    fn drop(&mut self) {
        self.shared.state().has_ended = true;
        self.shared.filled.notify_one();
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

fn write_all(shared: &Shared, mut output: Box<dyn Write + Send>, missing: &Missing) {
    let mut state = shared.state();
    loop {
        if state.lines.is_empty() && state.missing == 0 {
            state.is_writing = false;
            shared.emptied.notify_all();
            if state.has_ended {
                return;
            }
            state = shared.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
            continue;
        }
        state.is_writing = true;
        // Dequeue one line at a time, because a dequeued line no longer counts towards the limit.
        let line = match state.lines.pop_front() {
            Some(line) => {
                state.bytes -= line.len();
                line
            }
            // Lines are dropped from the end, so the warning belongs after all queued lines.
            None => missing(std::mem::take(&mut state.missing)).into(),
        };
        // The write may block, and `push` must never wait for it.
        drop(state);
        // One write per line. Errors are ignored, since there is nowhere to report them.
        let _ = output.write_all(line.as_bytes()).and_then(|()| output.flush());
        state = shared.state();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Receiver, Sender, channel};

    /// An output that blocks each write until the test permits it.
    struct Gate {
        permits: Receiver<()>,
        lines: Sender<String>,
    }

    impl Write for Gate {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.permits.recv().map_err(io::Error::other)?;
            self.lines
                .send(String::from_utf8(bytes.to_vec()).unwrap())
                .map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn queue(bytes_max: usize) -> (Queue, Sender<()>, Receiver<String>) {
        let ((open, permits), (lines, read)) = (channel(), channel());
        let missing: Missing = Box::new(|count| format!("{count} missing\n"));
        let queue = Queue::new(Box::new(Gate { permits, lines }), bytes_max, missing).unwrap();
        (queue, open, read)
    }

    #[test]
    fn full_log_queue_drops_lines_and_reports_the_count() {
        let (queue, open, read) = queue(10);
        let before = dropped();
        queue.push("first\n".into());
        while !queue.shared.state().lines.is_empty() {
            std::thread::yield_now();
        }
        // The first line is blocked in the writer, and two more fit in the queue.
        for line in ["a\n", "b\n", "too long\n", "c\n", "d\n"] {
            queue.push(line.into());
        }
        assert!(!queue.flush(Instant::now()));
        assert!(dropped() >= before + 3);
        (0..4).for_each(|_| open.send(()).unwrap());
        assert!(queue.flush(Instant::now() + Duration::from_secs(60)));
        open.send(()).unwrap();
        queue.push("e\n".into());
        drop(queue);
        assert_eq!(
            read.iter().collect::<Vec<_>>(),
            ["first\n", "a\n", "b\n", "3 missing\n", "e\n"]
        );
    }

    #[test]
    fn logging_continues_after_dropping_a_line_larger_than_the_queue() {
        let (queue, open, read) = queue(10);
        (0..2).for_each(|_| open.send(()).unwrap());
        queue.push("longer than all\n".into());
        assert!(queue.flush(Instant::now() + Duration::from_secs(60)));
        queue.push("a\n".into());
        drop(queue);
        assert_eq!(read.iter().collect::<Vec<_>>(), ["1 missing\n", "a\n"]);
    }

    #[test]
    fn dropping_the_queue_flushes_all_lines() {
        let (queue, open, read) = queue(1 << 20);
        (0..1000).for_each(|n| queue.push(format!("{n}\n").into()));
        (0..1000).for_each(|_| open.send(()).unwrap());
        drop(queue);
        assert!(read.iter().eq((0..1000).map(|n| format!("{n}\n"))));
    }
}
