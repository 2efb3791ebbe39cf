//! An event loop on epoll, for machines where io_uring may not be used.
//!
//! ```text
//! mod.rs        the loop: what can run, and when it looks for more
//! poller.rs     sockets and timers, through mio
//! socket.rs     reading, writing and accepting
//! file.rs       files, written by threads
//! threads.rs    the threads, and how their results come back
//! timer.rs      a time to wait for
//! ```
//!
//! Order: tasks run in the order in which they were woken. Only when none can run any more, or after [`PREEMPT_TIMER`],
//! is the kernel asked what else has happened. So everything that has arrived by then is one batch, as with io_uring.
//!
//! A loop is never taken down: it ends with the process.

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

/// So many tasks run between two looks at the clock.
const TASKS_PER_LOOK: u32 = 16;

thread_local! {
    /// The loop that this thread runs.
    static CURRENT: Cell<Option<&'static Loop>> = const { Cell::new(None) };
}

/// What is woken: a task, or the future that [`Loop::run`] was given.
enum Ready {
    Task(Runnable),
    Main,
}

pub struct Loop {
    poller: Poller,
    ready: RefCell<VecDeque<Ready>>,
    /// They wait until the kernel has been asked again.
    after_poll: RefCell<Vec<Waker>>,
    remote: &'static Remote,
    threads: Threads,
}

impl Loop {
    pub fn make(blocking_threads: usize) -> io::Result<&'static Loop> {
        let poller = Poller::new()?;
        let remote = Box::leak(Box::new(Remote::new(poller.waker()?)));
        Ok(Box::leak(Box::new(Loop {
            poller,
            ready: RefCell::default(),
            after_poll: RefCell::default(),
            remote,
            threads: Threads::start("ringd-files", blocking_threads)?,
        })))
    }

    /// The loop that this thread runs, if it is one on epoll.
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
                main.woken.store(false, Ordering::Release);
                future.as_mut().poll(&mut Context::from_waker(&waker))
            }) {
                CURRENT.set(before);
                return ended;
            }
            self.look();
        }
    }

    /// Runs what can run, and gives what the main future has ended with.
    fn run_ready<T>(&self, mut poll_main: impl FnMut() -> Poll<T>) -> Option<T> {
        let (mut started, mut count) = (None, 0_u32);
        loop {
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
            if count.is_multiple_of(TASKS_PER_LOOK)
                && started.get_or_insert_with(Instant::now).elapsed() >= PREEMPT_TIMER
            {
                return None;
            }
        }
    }

    /// Asks the kernel what has happened, and waits for something if no task can run.
    fn look(&self) {
        let must_return = !self.ready.borrow().is_empty() || !self.after_poll.borrow().is_empty();
        let may_sleep = !must_return && self.remote.fall_asleep();
        self.poller.poll(may_sleep);
        self.remote.wake_up(&mut self.ready.borrow_mut());
        for waker in self.after_poll.take() {
            waker.wake();
        }
    }

    /// Begins a task: what it does before it waits for something is done when this returns.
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

    /// The threads for everything that blocks.
    pub fn threads(&self) -> &Threads {
        &self.threads
    }

    /// Returns when all that can run has run, and the kernel has been asked what else there is.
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

/// Queues what was woken, on whichever thread that happened.
fn schedule(remote: &'static Remote, ready: Ready) {
    match CURRENT.get() {
        Some(current) if std::ptr::eq(current.remote, remote) => {
            current.ready.borrow_mut().push_back(ready);
        }
        _ => remote.push(ready),
    }
}

/// Wakes the main future.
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
