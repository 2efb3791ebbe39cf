//! Selects the event loop backend: io_uring if it is available, otherwise epoll.

use super::{Fence, Loop, epoll, uring};
use crate::config::Io;
use crate::shell::limits::{BLOCKING_THREADS, IO_MEMORY_BYTES, PREEMPT_TIMER, RING_DEPTH};
use glommio::{LocalExecutorBuilder, Placement, PoolPlacement};

impl Loop {
    /// Creates an event loop with the `wanted` backend, io_uring or epoll. The error is a one-line message.
    pub fn make(wanted: Io) -> Result<Loop, String> {
        // Raise the limits first, because the check of io_uring reads the one on locked memory.
        uring::raise_limit(libc::RLIMIT_NOFILE);
        uring::raise_limit(libc::RLIMIT_MEMLOCK);
        if wanted != Io::Epoll {
            match uring::check().and_then(|()| on_uring()) {
                Err(reason) if wanted == Io::Auto => {
                    tracing::info!("{reason}; epoll is used instead")
                }
                // If io_uring was asked for explicitly, its error is reported instead of falling back.
                made => return made,
            }
        }
        epoll::Loop::make(BLOCKING_THREADS)
            .map(Loop::Epoll)
            .map_err(|error| format!("cannot start the event loop: {error}"))
    }

    /// Creates an epoll event loop for a thread that only serves client connections. The loop has no thread pool for
    /// blocking work, so it can handle sockets but not files. Also returns a [`Fence`], with which a task can wait
    /// until the loop has polled for events.
    pub fn for_sockets() -> std::io::Result<(Loop, Fence)> {
        epoll::Loop::make(0).map(|made| (Loop::Epoll(made), Fence::Epoll(made)))
    }
}

fn on_uring() -> Result<Loop, String> {
    LocalExecutorBuilder::new(Placement::Unbound)
        .name("ringd")
        .io_memory(IO_MEMORY_BYTES)
        .ring_depth(RING_DEPTH)
        .preempt_timer(PREEMPT_TIMER)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(BLOCKING_THREADS))
        .make()
        .map(Loop::Uring)
        .map_err(|error| format!("io_uring cannot be used: {error}"))
}
