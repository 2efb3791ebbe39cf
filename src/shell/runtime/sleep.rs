//! Waiting between two event-loop iterations.

use super::clock::Clock;
use super::mailbox::Wakeup;
use super::notify::Notify;
use super::{Fence, Timer};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

/// The timer that wakes the event loop at its next deadline. To save work, the timer is rearmed only if the deadline
/// moves earlier. If the deadline moves later, the timer still fires at the old time, which costs just one idle
/// event-loop iteration.
#[derive(Default)]
pub struct Alarm {
    armed: Option<(u64, Timer)>,
}

impl Alarm {
    /// Sleeps until `deadline_ms`, until a task of this thread signals `wake`, or until another thread signals `wakeup`.
    /// Even if one of these has already happened, the runtime first polls for I/O, so that a busy loop cannot starve
    /// sockets and disks.
    pub async fn wait(
        &mut self,
        clock: &Clock,
        deadline_ms: u64,
        wake: &Notify,
        wakeup: &Wakeup,
        fence: &Fence,
    ) {
        let is_woken = |context: &mut Context<'_>| {
            // `|` and not `||`: both flags must be reset, and both must register the waker.
            wake.poll(context.waker()).is_ready() | wakeup.poll(context.waker()).is_ready()
        };
        let take_wakes = || poll_fn(|context| Poll::Ready(is_woken(context)));
        if deadline_ms <= clock.now_ms() || take_wakes().await {
            fence.pass().await;
            // The next turn covers all wake-ups that arrived during the pass, so they must not cause another one.
            take_wakes().await;
            return;
        }
        poll_fn(|context| match is_woken(context) {
            true => Poll::Ready(()),
            false => self.poll(context, clock, deadline_ms),
        })
        .await;
    }

    fn poll(&mut self, context: &mut Context<'_>, clock: &Clock, deadline: u64) -> Poll<()> {
        if self.armed.as_ref().is_none_or(|(at_ms, _)| deadline < *at_ms) {
            self.armed = Some((deadline, Timer::new(clock.until(deadline))));
        } else if self.armed.as_ref().is_some_and(|(at_ms, _)| clock.now_ms() < *at_ms) {
            // The timer is not due, and it has had this task's waker since it was first polled.
            return Poll::Pending;
        }
        let Some((_, timer)) = &mut self.armed else { return Poll::Pending };
        if Pin::new(timer).poll(context).is_ready() {
            self.armed = None;
            return Poll::Ready(());
        }
        Poll::Pending
    }
}
