//! The thread pool for blocking work, and the queue through which other threads wake the loop's tasks.

use super::Ready;
use crate::shell::runtime::mailbox::lock;
use async_task::{Runnable, Task};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// A small thread pool for blocking work, with one shared queue. The queue is unbounded, so each caller must limit how
/// much work it submits. For example, the WAL submits one write at a time.
pub struct Threads(Arc<Queue>);

#[derive(Default)]
struct Queue {
    work: Mutex<VecDeque<Runnable>>,
    more: Condvar,
}

impl Threads {
    /// Starts `count` threads, which run until the process exits.
    pub fn start(name: &str, count: usize) -> io::Result<Threads> {
        let queue = Arc::new(Queue::default());
        for _ in 0..count {
            let queue = queue.clone();
            std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                loop {
                    queue.next().run();
                }
            })?;
        }
        Ok(Threads(queue))
    }

    /// Queues `work` immediately, even if the returned task is not awaited yet. `work` must not panic.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
        let queue = self.0.clone();
        let (runnable, task) =
            async_task::spawn(async move { work() }, move |runnable| queue.push(runnable));
        runnable.schedule();
        task
    }
}

impl Queue {
    fn push(&self, work: Runnable) {
        lock(&self.work).push_back(work);
        self.more.notify_one();
    }

    fn next(&self) -> Runnable {
        let mut work = lock(&self.work);
        loop {
            match work.pop_front() {
                Some(next) => return next,
                None => work = self.more.wait(work).unwrap_or_else(PoisonError::into_inner),
            }
        }
    }
}

/// The handle through which other threads wake tasks of an epoll event loop. It queues the woken tasks, and interrupts
/// the loop if it is blocked in epoll.
pub struct Remote {
    state: Mutex<State>,
    waker: mio::Waker,
}

#[derive(Default)]
struct State {
    ready: Vec<Ready>,
    /// Whether the event loop is blocked in epoll or about to block. If so, a thread that queues a task must wake the
    /// loop.
    asleep: bool,
}

impl Remote {
    pub fn new(waker: mio::Waker) -> Remote {
        Remote { state: Mutex::default(), waker }
    }

    pub fn push(&self, ready: Ready) {
        let was_asleep = {
            let mut state = lock(&self.state);
            state.ready.push(ready);
            std::mem::replace(&mut state.asleep, false)
        };
        // A loop that is awake looks at the queue before it sleeps, so it needs no system call.
        if was_asleep {
            // This can only fail if the descriptor is not an eventfd.
            let _ = self.waker.wake();
        }
    }

    /// Called by the event loop before it blocks in epoll. Returns false if woken tasks are queued, so the loop must
    /// not block. Otherwise marks the loop as asleep, so that the next `push` wakes it, and returns true.
    pub fn fall_asleep(&self) -> bool {
        let mut state = lock(&self.state);
        state.asleep = state.ready.is_empty();
        state.asleep
    }

    pub fn wake_up(&self, ready: &mut VecDeque<Ready>) {
        let mut state = lock(&self.state);
        state.asleep = false;
        ready.extend(state.ready.drain(..));
    }
}
