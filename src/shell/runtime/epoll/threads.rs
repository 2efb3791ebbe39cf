//! Threads for work that blocks, and the way back from other threads to the loop.

use super::Ready;
use crate::shell::runtime::mailbox::lock;
use async_task::{Runnable, Task};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// A few threads that take their work from one queue. The queue is as long as its callers let it become: the log has one
/// write at a time, and the store's and passwords' work is bounded where it begins.
pub struct Threads(Arc<Queue>);

#[derive(Default)]
struct Queue {
    work: Mutex<VecDeque<Runnable>>,
    more: Condvar,
}

impl Threads {
    /// They end with the process.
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

    /// Begins the work at once, whether or not the task is awaited by then. It must not panic.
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

/// What other threads have woken.
pub struct Remote {
    state: Mutex<State>,
    waker: mio::Waker,
}

#[derive(Default)]
struct State {
    ready: Vec<Ready>,
    /// The loop sleeps, or is about to: it has to be woken.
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
        if was_asleep {
            // It fails only for a descriptor that is no eventfd.
            let _ = self.waker.wake();
        }
    }

    /// Whether the loop may sleep: if so, whoever has something for it wakes it from now on.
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
