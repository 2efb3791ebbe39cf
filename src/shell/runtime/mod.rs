//! The async runtime behind a small interface: tasks, timers, sockets, files and blocking work.
//!
//! ```text
//! mod.rs        the event loop, tasks, timers and blocking work
//! backend.rs     selects the backend: io_uring through glommio, or epoll
//! net.rs        sockets
//! file.rs       asynchronous file writes
//! uring.rs      checks whether io_uring is usable
//! liburing.rs   the system calls of glommio's rings
//! parking.rs    keeps glommio from sleeping while tasks are runnable
//! epoll/        the epoll backend
//! sleep.rs, clock.rs, heap.rs, mailbox.rs, notify.rs, signals.rs, thread.rs
//! ```
//!
//! Invariants: only this folder uses glommio (`tests/tidy.rs`), and no code outside it depends on the backend. Tasks,
//! timers, sockets and files stay on the thread of the loop that created them.

mod backend;
pub mod clock;
mod epoll;
pub mod file;
pub(crate) mod heap;
mod liburing;
pub mod mailbox;
pub mod net;
pub mod notify;
mod parking;
pub mod pipes;
pub mod restart;
pub mod signals;
pub mod sleep;
#[cfg(test)]
mod tests;
mod thread;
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
pub use thread::on_own_thread;

/// An event loop that has not been started yet.
pub enum Loop {
    Uring(LocalExecutor),
    Epoll(&'static epoll::Loop),
}

impl Loop {
    /// Runs this thread's event loop until `future` completes. The loop is then leaked, because dropping it would wait
    /// for the tasks that are still pending.
    pub fn run<T>(self, future: impl Future<Output = T>) -> T {
        match self {
            Loop::Uring(executor) => {
                let ended = parking::run(&executor, future);
                std::mem::forget(executor);
                ended
            }
            Loop::Epoll(event_loop) => event_loop.run(future),
        }
    }

    /// Whether this backend can use O_DIRECT on `device`, provided that the file system supports it.
    pub fn writes_directly_to(&self, device: u64) -> bool {
        match self {
            Loop::Uring(_) => file::is_device_supported(device),
            Loop::Epoll(_) => true,
        }
    }
}

/// Handle of a spawned task. Dropping it cancels the task.
#[must_use = "a task ends when it is dropped; `detach` lets it run"]
pub enum Task {
    Uring(glommio::Task<()>),
    Epoll(async_task::Task<()>),
}

impl Task {
    /// Lets the task run to completion without a handle.
    pub fn detach(self) {
        match self {
            Task::Uring(task) => drop(task.detach()),
            Task::Epoll(task) => task.detach(),
        }
    }
}

/// Spawns a task on this thread's loop, and runs it up to its first suspension before returning.
pub fn spawn(future: impl Future<Output = ()> + 'static) -> Task {
    match epoll::Loop::current() {
        Some(current) => Task::Epoll(current.spawn(future)),
        None => Task::Uring(glommio::spawn_local(future)),
    }
}

/// A future that completes after a given duration.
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

/// Runs `work` on a blocking thread. A panic in `work` becomes an error, since the future would otherwise never
/// complete.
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

/// Lets a task wait until earlier I/O has been submitted to the kernel, or until the loop has polled for events.
pub enum Fence {
    /// The io_uring variant, which holds an open `/dev/null`. An empty write to it is queued behind all earlier I/O, so
    /// its completion proves that the earlier I/O was submitted.
    Uring(BufferedFile),
    Epoll(&'static epoll::Loop),
}

impl Fence {
    pub async fn open() -> io::Result<Fence> {
        if let Some(current) = epoll::Loop::current() {
            return Ok(Fence::Epoll(current));
        }
        let null = OpenOptions::new().write(true).buffered_open("/dev/null").await;
        null.map(Fence::Uring).map_err(file::to_io_error)
    }

    /// Waits until all I/O started so far has been submitted to the kernel.
    ///
    /// glommio submits I/O only when no task is runnable. Without this wait, a WAL write queued before sends to a
    /// hundred sockets would reach the disk only after those sends. The wait is an empty write to `/dev/null`, which is
    /// queued behind the earlier I/O and completes immediately. The epoll backend has nothing to wait for, since it
    /// hands each write to a thread at once.
    pub async fn submitted(&self) {
        if let Fence::Uring(null) = self {
            // The result does not matter: any completion proves the submission.
            drop(null.write_at(Vec::new(), 0).await);
        }
    }

    /// Yields until all runnable tasks have run and the loop has polled for events.
    pub async fn pass(&self) {
        match self {
            Fence::Uring(_) => self.submitted().await,
            Fence::Epoll(event_loop) => event_loop.pass().await,
        }
    }
}
