//! An event loop on epoll, for machines where io_uring is unavailable.
//!
//! ```text
//! mod.rs        the executor: runs ready tasks, then polls
//! poller.rs     readiness of sockets and timers, through mio
//! socket.rs     reading, writing and accepting
//! file.rs       file I/O on blocking threads
//! threads.rs    the blocking threads, and wake-ups from other threads
//! timer.rs      a timer future
//! ```
//!
//! Tasks run in the order in which they were woken. The loop polls for new events only when no task is runnable, or
//! after [`PREEMPT_TIMER`]. So all input that has arrived by then forms one batch, as with io_uring.
//!
//! A loop is never dropped: it lives until the process exits.

pub mod file;
mod poller;
pub mod socket;
mod threads;
pub mod timer;

use crate::shell::limits::PREEMPT_TIMER;
use async_task::{Runnable, Task};
use poller::Poller;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;
use threads::{Remote, Threads};

/// Number of tasks that the event loop runs between two checks of the elapsed time. Once tasks have run for
/// [`PREEMPT_TIMER`], the loop stops running them and polls for I/O.
const TASKS_PER_CLOCK_CHECK: u32 = 16;

thread_local! {
    /// The loop that this thread runs.
    static CURRENT: Cell<Option<&'static Loop>> = const { Cell::new(None) };
}

/// An entry in the run queue: a spawned task, or the main future passed to [`Loop::run`].
enum Ready {
    Task(Runnable),
    Main,
}

pub struct Loop {
    poller: Poller,
    ready: RefCell<VecDeque<Ready>>,
    /// Tasks to wake after the next poll for events.
    after_poll: RefCell<Vec<Waker>>,
    remote: &'static Remote,
    threads: Threads,
}

impl Loop {
    pub fn make(blocking_threads: usize) -> io::Result<&'static Loop> {
        let poller = Poller::new()?;
        // Wakers on other threads may outlive any scope, and the loop lives until the process exits anyway.
        let remote = Box::leak(Box::new(Remote::new(poller.waker()?)));
        Ok(Box::leak(Box::new(Loop {
            poller,
            ready: RefCell::default(),
            after_poll: RefCell::default(),
            remote,
            threads: Threads::start("ringd-files", blocking_threads)?,
        })))
    }

    /// The current thread's event loop, if it uses epoll.
    pub fn current() -> Option<&'static Loop> {
        CURRENT.get()
    }

    pub fn run<T>(&'static self, future: impl Future<Output = T>) -> T {
        let before = CURRENT.replace(Some(self));
        let main = Arc::new(Main { remote: self.remote, woken: AtomicBool::new(false) });
        let waker = Waker::from(main.clone());
        let mut future = pin!(future);
        main.wake_by_ref();
        loop {
            if let Some(ended) = self.run_ready(|| {
                // Reset the flag before polling, so that a wake-up during the poll queues the future again.
                main.woken.store(false, Ordering::Release);
                future.as_mut().poll(&mut Context::from_waker(&waker))
            }) {
                CURRENT.set(before);
                return ended;
            }
            self.poll_events();
        }
    }

    /// Runs ready tasks until none is left or [`PREEMPT_TIMER`] has passed. `poll_main` polls the future that was
    /// passed to [`Loop::run`]. Returns that future's result if it has finished.
    fn run_ready<T>(&self, mut poll_main: impl FnMut() -> Poll<T>) -> Option<T> {
        let (mut started, mut count) = (None, 0_u32);
        loop {
            // A separate statement, because the task will borrow the queue to wake others.
            let next = self.ready.borrow_mut().pop_front();
            match next? {
                Ready::Task(task) => {
                    task.run();
                }
                Ready::Main => {
                    if let Poll::Ready(ended) = poll_main() {
                        return Some(ended);
                    }
                }
            }
            count += 1;
            // Tasks that keep waking each other must not starve the sockets. Short bursts never read the clock.
            if count.is_multiple_of(TASKS_PER_CLOCK_CHECK)
                && started.get_or_insert_with(Instant::now).elapsed() >= PREEMPT_TIMER
            {
                return None;
            }
        }
    }

    /// Polls for events. Blocks only if no task is runnable.
    fn poll_events(&self) {
        let must_return = !self.ready.borrow().is_empty() || !self.after_poll.borrow().is_empty();
        // `fall_asleep` checks for remote wake-ups and sets the flag under one lock, so none can be missed.
        let may_sleep = !must_return && self.remote.fall_asleep();
        self.poller.poll(may_sleep);
        self.remote.wake_up(&mut self.ready.borrow_mut());
        // Wake these last, so that they run after the tasks that this poll has woken.
        for waker in self.after_poll.take() {
            waker.wake();
        }
    }

    /// Spawns a task, and runs it up to its first suspension before returning.
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) -> Task<()> {
        let remote = self.remote;
        let (task, handle) =
            async_task::spawn_local(future, move |task| schedule(remote, Ready::Task(task)));
        task.run();
        handle
    }

    pub fn poller(&self) -> &Poller {
        &self.poller
    }

    /// The thread pool for blocking work.
    pub fn threads(&self) -> &Threads {
        &self.threads
    }

    /// Yields until all runnable tasks have run and the loop has polled for events.
    pub async fn pass(&self) {
        let mut waits = false;
        poll_fn(|context| {
            if std::mem::replace(&mut waits, true) {
                return Poll::Ready(());
            }
            self.after_poll.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// Adds the woken task `ready` to an event loop's run queue. `remote` is that loop's handle for other threads, so any
/// thread may call this.
fn schedule(remote: &'static Remote, ready: Ready) {
    match CURRENT.get() {
        // On the loop's own thread, neither a lock nor a wake-up of epoll is needed.
        Some(current) if std::ptr::eq(current.remote, remote) => {
            current.ready.borrow_mut().push_back(ready);
        }
        _ => remote.push(ready),
    }
}

/// The waker of the top-level future, the one passed to [`Loop::run`].
struct Main {
    remote: &'static Remote,
    woken: AtomicBool,
}

impl Wake for Main {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            schedule(self.remote, Ready::Main);
        }
    }
}
