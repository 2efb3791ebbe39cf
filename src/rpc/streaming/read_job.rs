//! Read jobs: work on a read view that runs on another thread.
//!
//! A read job changes nothing, and takes about a millisecond. The event loop polls its [`JobHandle`] for the result. A
//! call has at most one job, so the limits on calls also bound the job queues.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::mvcc::{GuardedReader, Reader, Revisions};
use crate::rpc::Core;
use crate::store::ReadView;

/// A short read from a fixed version of the store, which can run on any thread. After running it, call `Server::turn`,
/// so that the server picks up the result.
pub struct ReadJob {
    producer: Box<dyn FnOnce() + Send>,
    handle: Weak<dyn Send + Sync>,
}

impl ReadJob {
    pub fn run(self) {
        (self.producer)();
    }

    fn is_wanted(&self) -> bool {
        self.handle.strong_count() > 0
    }
}

/// Receives the result of a store read that runs on another thread. Dropping the handle cancels the read if it has not
/// started.
pub struct JobHandle<T>(Arc<Mutex<Option<T>>>);

impl<T> JobHandle<T> {
    pub fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The kind of thread on which a store read is run outside the main thread.
#[derive(Clone, Copy)]
pub enum Runner {
    Worker(usize),
    /// A thread that serves no connections, and so may wait for the disk.
    Blocking,
}

/// Store reads that wait to be run on a thread other than the main one. Cancelled reads are removed whenever the queue
/// would otherwise have to grow.
#[derive(Default)]
pub struct ReadJobQueue(VecDeque<ReadJob>);

impl ReadJobQueue {
    pub fn push(&mut self, read_job: ReadJob) {
        // A queued job pins its read view, so cancelled ones must not pile up.
        if self.0.len() == self.0.capacity() {
            self.0.retain(ReadJob::is_wanted);
            // Leave as much space as is in use, so that the scans take amortized constant time.
            self.0.reserve(self.0.len());
        }
        self.0.push_back(read_job);
    }

    pub fn pop(&mut self) -> Option<ReadJob> {
        self.0.pop_front()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl Core {
    pub(crate) fn pin(&mut self) -> (ReadView, Revisions) {
        (self.node.applier.store.read_view(), self.node.applier.mvcc.revisions())
    }

    /// A reader of the current state whose results go to a client and nowhere else. It trusts pages that were verified
    /// during the last second.
    pub(crate) fn client_reader(&self) -> Reader<'_> {
        let applier = &self.node.applier;
        applier.mvcc.reader(applier.store.view()).trusting(self.now_ms)
    }

    /// Returns a function that tells a read job the time at which it runs, as far as the main thread knows it.
    pub(crate) fn job_time(&self) -> impl Fn() -> u64 + Send + use<> {
        let (spawned_ms, turn_ms) = (self.now_ms, self.turn_ms.clone());
        move || spawned_ms.max(turn_ms.load(Relaxed))
    }

    pub(crate) fn spawn_read_job<T: Send + 'static>(
        &mut self,
        runner: Runner,
        (read_view, revisions): (ReadView, Revisions),
        read: impl FnOnce(&GuardedReader) -> T + Send + 'static,
    ) -> JobHandle<T> {
        let applier = &self.node.applier;
        let guarded = applier.mvcc.guarded_reader(applier.store.read_guard(read_view), revisions);
        let handle = JobHandle(Arc::default());
        // The job holds only a weak reference, so that dropping the handle cancels it.
        let place = Arc::downgrade(&handle.0);
        let producer = Box::new(move || {
            let Some(place) = place.upgrade() else { return };
            let result = read(&guarded);
            // Release the read view before the event loop can see the result.
            drop(guarded);
            *place.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
        });
        let read_job = ReadJob { producer, handle: Arc::downgrade(&handle.0) as Weak<_> };
        match runner {
            Runner::Worker(worker) => self.workers[worker].send(read_job),
            Runner::Blocking => self.read_jobs.push(read_job),
        }
        handle
    }
}
