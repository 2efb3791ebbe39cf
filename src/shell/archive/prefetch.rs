//! Reads the objects of a restore ahead, with many requests at once. A day of small segments would otherwise take a
//! round trip for each second.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};

use super::errors::{THROTTLED, describe};
use super::panics::{self, Stops};
use crate::shell::runtime::uring::soft_limit;

/// Maximum number of requests at once.
pub(super) const REQUESTS_MAX: usize = 512;
/// The same for a directory, where each request takes a thread.
pub(super) const FILES_MAX: usize = 16;
/// Maximum size of the parts that are requested and not used yet.
const BYTES_MAX: u64 = 64 << 20;

pub(super) type Part = (Path, Range<u64>);

pub(super) struct Prefetch {
    store: Arc<dyn ObjectStore>,
    runtime: Handle,
    /// The thread that serves the requests ends with this task.
    running: AbortHandle,
    planned: Box<dyn Iterator<Item = Part> + Send + Sync>,
    requested: VecDeque<(Part, JoinHandle<object_store::Result<Bytes>>)>,
    requested_bytes: u64,
    /// The number of requests at once. It grows while the reader has to wait, and shrinks after an error: for
    /// good, unless the store was only busy.
    window: usize,
    window_max: usize,
}

impl Prefetch {
    /// `store` must have no connections of another runtime.
    pub fn start(store: Arc<dyn ObjectStore>, window_max: usize) -> io::Result<Prefetch> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (handle, task) =
            (runtime.handle().clone(), runtime.spawn(std::future::pending::<()>()));
        let running = task.abort_handle();
        let serve = move || panics::guard(Stops::Process, || _ = runtime.block_on(task));
        std::thread::Builder::new().name("ringd-prefetch".to_owned()).spawn(serve)?;
        Ok(Prefetch {
            store,
            runtime: handle,
            running,
            planned: Box::new(std::iter::empty()),
            requested: VecDeque::new(),
            requested_bytes: 0,
            window: 4,
            window_max: window_max.min(open_files_max() / 2).max(1),
        })
    }

    /// Announces the next `parts` that are read, instead of the earlier ones.
    pub fn plan(&mut self, parts: impl Iterator<Item = Part> + Send + Sync + 'static) {
        self.requested.drain(..).for_each(|(_, task)| task.abort());
        (self.planned, self.requested_bytes) = (Box::new(parts), 0);
        self.request();
    }

    /// Returns `None` if `part` is not the next one, or if its request has failed. The caller then reads it itself.
    pub fn take(&mut self, part: &Part) -> Option<Bytes> {
        let (_, task) = self.requested.pop_front_if(|(next, _)| next == part)?;
        let has_waited = !task.is_finished();
        let result = futures_lite::future::block_on(task).map_err(io::Error::other);
        let content = result.and_then(|it| it.map_err(describe));
        self.requested_bytes -= part.1.end - part.1.start;
        match &content {
            Ok(_) => {}
            Err(error) if error.kind() == THROTTLED => self.window = (self.window / 2).max(1),
            Err(_) => self.window_max = (self.window / 2).max(1),
        }
        self.window = (self.window + 2 * usize::from(has_waited)).min(self.window_max);
        self.request();
        content.ok()
    }

    fn request(&mut self) {
        while self.requested.len() < self.window
            && self.requested_bytes < BYTES_MAX
            && let Some(part) = self.planned.next()
        {
            let (store, (path, range)) = (self.store.clone(), part.clone());
            self.requested_bytes += range.end - range.start;
            let task = self.runtime.spawn(async move { store.get_range(&path, range).await });
            self.requested.push_back((part, task));
        }
    }
}

/// Each request has a connection.
fn open_files_max() -> usize {
    soft_limit(libc::RLIMIT_NOFILE).try_into().unwrap_or(usize::MAX)
}

impl Drop for Prefetch {
    fn drop(&mut self) {
        self.running.abort();
    }
}
