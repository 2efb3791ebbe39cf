//! Keeps glommio from sleeping while tasks are runnable.
//!
//! Each turn of glommio 0.9's loop polls for I/O, starts a time slice, and runs its scheduler until no task is left or
//! the slice has ended. If the slice ends before the scheduler has run at all, glommio concludes that no task is left,
//! and sleeps. That happens if the thread loses the processor at that moment, or if any other event ends the slice. The
//! runnable tasks then wait for the next event, which may never come.
//!
//! Invariant: the thread sleeps only after a turn in which the scheduler has run. glommio's statistics show that, and
//! `liburing.rs` asks here before each `io_uring_enter`.

use std::cell::Cell;

use glommio::LocalExecutor;

thread_local! {
    /// Whether the scheduler has run in the last complete turn. `None` outside of [`run`].
    static HAS_SCHEDULED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Runs `executor` until `future` completes.
pub(super) fn run<T>(executor: &LocalExecutor, future: impl Future<Output = T>) -> T {
    struct Running;
    impl Drop for Running {
        fn drop(&mut self) {
            HAS_SCHEDULED.set(None);
        }
    }
    let _running = Running;
    HAS_SCHEDULED.set(Some(false));
    executor.run(future)
}

/// Whether the thread may wait for completions. Call it before every `io_uring_enter`, also one that does not wait:
/// each turn begins with such a call, so the statistics never cover two turns.
pub(super) fn may_sleep() -> bool {
    let Some(has_scheduled) = HAS_SCHEDULED.get() else { return true };
    // Reading the statistics resets them. The total runtime grows once per turn, right after the scheduler's part.
    let stats = glommio::executor().executor_stats();
    if stats.total_runtime().is_zero() {
        return has_scheduled;
    }
    let has_scheduled = stats.scheduler_runs() > 0;
    HAS_SCHEDULED.set(Some(has_scheduled));
    has_scheduled
}
