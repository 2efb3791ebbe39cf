//! A wake-up flag between the tasks of one thread.
//!
//! Only the single waiter's waker is stored. glommio counts a task's wakers in an i16, so letting many tasks hold
//! wakers of one task would eventually overflow and end the process.

use std::cell::{Cell, RefCell};
use std::task::{Poll, Waker};

/// A flag that any task can set and one task awaits. Several notifications before the waiter runs cause one wake-up.
#[derive(Debug, Default)]
pub struct Notify {
    set: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl Notify {
    pub fn notify(&self) {
        self.set.set(true);
        // `take` ends the borrow before the waker runs.
        if let Some(waiter) = self.waiter.take() {
            waiter.wake();
        }
    }

    /// Returns `Ready` and resets the flag if [`notify`](Self::notify) was called. Otherwise registers `waker`.
    pub fn poll(&self, waker: &Waker) -> Poll<()> {
        if self.set.replace(false) {
            return Poll::Ready(());
        }
        let mut waiter = self.waiter.borrow_mut();
        if waiter.as_ref().is_none_or(|kept| !kept.will_wake(waker)) {
            *waiter = Some(waker.clone());
        }
        Poll::Pending
    }

    pub async fn wait(&self) {
        std::future::poll_fn(|context| self.poll(context.waker())).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    struct Counter(AtomicUsize);
    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn notification_before_the_wait_is_not_lost() {
        let notify = Notify::default();
        notify.notify();
        assert!(notify.poll(Waker::noop()).is_ready());
        assert!(notify.poll(Waker::noop()).is_pending());
    }

    #[test]
    fn repeated_notifications_wake_the_waiter_once() {
        let notify = Notify::default();
        let counter = Arc::new(Counter(AtomicUsize::new(0)));
        let waker = Waker::from(counter.clone());
        for _ in 0..1000 {
            assert!(notify.poll(&waker).is_pending());
        }
        assert_eq!(Arc::strong_count(&counter), 3, "ours, the waker's, and one that is kept");
        notify.notify();
        notify.notify();
        assert_eq!(counter.0.load(Ordering::Relaxed), 1);
        assert!(notify.poll(&waker).is_ready());
    }
}
