//! What runs the event loop, behind a small interface: tasks, timers, sockets, files and work that blocks.
//!
//! ```text
//! mod.rs        the loop, its tasks, timers, and work that blocks
//! choice.rs     which of two kinds a loop is: io_uring through glommio, or epoll
//! net.rs        sockets
//! file.rs       files that are written while the loop goes on
//! uring.rs      whether io_uring may be used
//! epoll/        the second kind
//! alarm.rs, clock.rs, mailbox.rs, notify.rs, signals.rs
//! ```
//!
//! Invariants: only this folder names glommio (`tests/tidy.rs`), and nothing outside it depends on the kind of the loop.
//! Whatever a loop has made belongs to its thread.

pub mod alarm;
mod choice;
pub mod clock;
mod epoll;
pub mod file;
pub mod mailbox;
pub mod net;
pub mod notify;
pub mod signals;
#[cfg(test)]
mod tests;
pub mod uring;

use glommio::LocalExecutor;
use glommio::io::{BufferedFile, OpenOptions};
pub use glommio::sync::Semaphore;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use crate::shell::limits::GUARD_PERIOD;

/// An event loop that does not run yet.
pub enum Loop {
    Uring(LocalExecutor),
    Epoll(&'static epoll::Loop),
}

impl Loop {
    /// Runs this thread's loop until `future` has ended. Tasks that still wait for something are abandoned with the
    /// process; taking the loop down would wait for them.
    pub fn run<T>(self, future: impl Future<Output = T>) -> T {
        match self {
            Loop::Uring(executor) => {
                let ended = executor.run(async {
                    spawn(guard()).detach();
                    future.await
                });
                std::mem::forget(executor);
                ended
            }
            Loop::Epoll(event_loop) => event_loop.run(future),
        }
    }

    /// Whether files on this device can be written past the page cache, if their file system allows it.
    pub fn writes_directly_to(&self, device: u64) -> bool {
        match self {
            Loop::Uring(_) => file::describable(device),
            Loop::Epoll(_) => true,
        }
    }
}

/// Keeps a loop of glommio from sleeping for ever, see [`GUARD_PERIOD`].
async fn guard() {
    loop {
        sleep(GUARD_PERIOD).await;
    }
}

/// A task of the loop. Dropping it ends it.
#[must_use = "a task ends when it is dropped; `detach` lets it run"]
pub enum Task {
    Uring(glommio::Task<()>),
    Epoll(async_task::Task<()>),
}

impl Task {
    /// Lets the task run until it ends by itself.
    pub fn detach(self) {
        match self {
            Task::Uring(task) => drop(task.detach()),
            Task::Epoll(task) => task.detach(),
        }
    }
}

/// Begins a task on this thread's loop. What it does before it waits for something is done when this returns.
pub fn spawn(future: impl Future<Output = ()> + 'static) -> Task {
    match epoll::Loop::current() {
        Some(current) => Task::Epoll(current.spawn(future)),
        None => Task::Uring(glommio::spawn_local(future)),
    }
}

/// Ends after a time.
pub enum Timer {
    Uring(glommio::timer::Timer),
    Epoll(epoll::timer::Timer),
}

impl Timer {
    pub fn new(duration: Duration) -> Timer {
        match epoll::Loop::current() {
            Some(current) => {
                Timer::Epoll(epoll::timer::Timer::new(current, Instant::now() + duration))
            }
            None => Timer::Uring(glommio::timer::Timer::new(duration)),
        }
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Timer::Uring(timer) => Pin::new(timer).poll(context).map(drop),
            Timer::Epoll(timer) => Pin::new(timer).poll(context),
        }
    }
}

pub async fn sleep(duration: Duration) {
    Timer::new(duration).await;
}

/// Runs `work` on another thread. A panic there would leave the future waiting for ever, so it becomes an error.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let work = move || {
        catch_unwind(AssertUnwindSafe(work))
            .unwrap_or_else(|_| Err(io::Error::other("the blocking thread panicked")))
    };
    match epoll::Loop::current() {
        Some(current) => current.threads().run(work).await,
        None => glommio::executor().spawn_blocking(work).await,
    }
}

/// Tells how far the kernel has got with what was started.
pub enum Fence {
    /// `/dev/null`.
    Uring(BufferedFile),
    Epoll(&'static epoll::Loop),
}

impl Fence {
    pub async fn open() -> io::Result<Fence> {
        if let Some(current) = epoll::Loop::current() {
            return Ok(Fence::Epoll(current));
        }
        let null = OpenOptions::new().write(true).buffered_open("/dev/null").await;
        null.map(Fence::Uring).map_err(file::plain)
    }

    /// Returns when everything that was started before has been handed to the kernel.
    ///
    /// glommio submits when no task can run any more, so a log write that is started before a
    /// hundred sockets are sent to would begin a hundred system calls later. A write of nothing
    /// goes through the same queue behind it, and the kernel completes it on the spot. On epoll a thread has it at once.
    pub async fn submitted(&self) {
        if let Fence::Uring(null) = self {
            // Whatever it answers, it has been submitted.
            drop(null.write_at(Vec::new(), 0).await);
        }
    }

    /// Returns when all tasks that can run have run, and the kernel has been asked what else has happened.
    pub async fn pass(&self) {
        match self {
            Fence::Uring(_) => self.submitted().await,
            Fence::Epoll(event_loop) => event_loop.pass().await,
        }
    }
}
