//! A future that completes at a given time.

use super::Loop;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

pub struct Timer {
    of: &'static Loop,
    at: Instant,
    /// The key under which this timer is registered with the poller: its deadline and a unique number. `None` while it
    /// is not registered.
    known: Option<(Instant, u64)>,
}

impl Timer {
    pub fn new(of: &'static Loop, at: Instant) -> Timer {
        Timer { of, at, known: None }
    }

    fn forget(&mut self) {
        if let Some(known) = self.known.take() {
            self.of.poller().remove_timer(known);
        }
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.at {
            self.forget();
            return Poll::Ready(());
        }
        let known = self.of.poller().set_timer(self.at, self.known, context.waker());
        self.known = Some(known);
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.forget();
    }
}
