//! Which kind of loop there is to be: io_uring where it may be used, and epoll elsewhere.

use super::{Fence, Loop, epoll, uring};
use crate::config::Io;
use crate::shell::limits::{BLOCKING_THREADS, IO_MEMORY_BYTES, PREEMPT_TIMER, RING_DEPTH};
use glommio::{LocalExecutorBuilder, Placement, PoolPlacement};

impl Loop {
    /// Makes a loop of the wanted kind. The error is one line.
    pub fn make(wanted: Io) -> Result<Loop, String> {
        uring::raise_limit(libc::RLIMIT_NOFILE);
        uring::raise_limit(libc::RLIMIT_MEMLOCK);
        if wanted != Io::Epoll {
            match uring::check().and_then(|()| on_uring()) {
                Err(reason) if wanted == Io::Auto => {
                    tracing::info!("{reason}; epoll is used instead")
                }
                made => return made,
            }
        }
        epoll::Loop::make(BLOCKING_THREADS)
            .map(Loop::Epoll)
            .map_err(|error| format!("cannot start the event loop: {error}"))
    }

    /// A loop for a thread that has only sockets. It cannot run work that blocks.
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
