//! Errands: reads of a pinned state that another thread carries out.
//!
//! An errand changes nothing, and takes about a millisecond. Its result waits in a [`Receipt`] until a turn looks there.
//! A call has one errand at most, so the limits of the calls also limit the queues.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::mvcc::{Lent, Revisions};
use crate::rpc::{Core, Server};
use crate::store::Snapshot;

/// Work for any thread. The server needs a turn after it has run.
pub struct Errand {
    work: Box<dyn FnOnce() + Send>,
    receipt: Weak<dyn Send + Sync>,
}

impl Errand {
    pub fn run(self) {
        (self.work)();
    }

    fn is_wanted(&self) -> bool {
        self.receipt.strong_count() > 0
    }
}

/// Receives the result of an errand. Dropping it cancels an errand that has not started.
pub struct Receipt<T>(Arc<Mutex<Option<T>>>);

impl<T> Receipt<T> {
    pub fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The thread that runs an errand.
#[derive(Clone, Copy)]
pub enum Runner {
    Front(usize),
    /// One that serves no connections, and so may wait for the disk.
    Blocking,
}

/// Errands that wait for their thread. Those of calls that have ended do not pile up.
#[derive(Default)]
pub struct Errands(VecDeque<Errand>);

impl Errands {
    pub fn push(&mut self, errand: Errand) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(Errand::is_wanted);
            self.0.reserve(self.0.len());
        }
        self.0.push_back(errand);
    }

    pub fn pop(&mut self) -> Option<Errand> {
        self.0.pop_front()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl Core {
    pub(crate) fn pin(&mut self) -> (Snapshot, Revisions) {
        (self.node.applier.store.snapshot(), self.node.applier.mvcc.revisions())
    }

    pub(crate) fn send_errand<T: Send + 'static>(
        &mut self,
        runner: Runner,
        (snapshot, revisions): (Snapshot, Revisions),
        read: impl FnOnce(&Lent) -> T + Send + 'static,
    ) -> Receipt<T> {
        let applier = &self.node.applier;
        let lent = applier.mvcc.lend(applier.store.lend(snapshot), revisions);
        let receipt = Receipt(Arc::default());
        let place = Arc::downgrade(&receipt.0);
        let work = Box::new(move || {
            let Some(place) = place.upgrade() else { return };
            let result = read(&lent);
            drop(lent);
            *place.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
        });
        let errand = Errand { work, receipt: Arc::downgrade(&receipt.0) as Weak<_> };
        match runner {
            Runner::Front(front) => self.fronts[front].send(errand),
            Runner::Blocking => self.errands.push(errand),
        }
        receipt
    }
}

impl Server {
    /// The next errand for a thread that may wait for the disk.
    pub fn next_errand(&mut self) -> Option<Errand> {
        self.core.errands.pop()
    }
}
