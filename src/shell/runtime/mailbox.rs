//! Queues between threads. Nobody waits at one: a thread looks into it in each turn, and has a bell that wakes it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A flag that any thread sets, and one task waits for.
#[derive(Clone, Default)]
pub struct Bell(Arc<Mutex<(bool, Option<Waker>)>>);

impl Bell {
    pub fn ring(&self) {
        let (_, waiter) = std::mem::replace(&mut *lock(&self.0), (true, None));
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }

    /// Ready if it was rung since it was last ready.
    pub fn poll(&self, waker: &Waker) -> Poll<()> {
        let (is_rung, waiter) = &mut *lock(&self.0);
        if std::mem::take(is_rung) {
            return Poll::Ready(());
        }
        if waiter.as_ref().is_none_or(|kept| !kept.will_wake(waker)) {
            *waiter = Some(waker.clone());
        }
        Poll::Pending
    }
}

/// A bounded queue from one thread to another.
pub struct Mailbox<T> {
    items: Mutex<Vec<T>>,
    capacity: usize,
    sender: Bell,
    receiver: Bell,
}

impl<T> Mailbox<T> {
    pub fn new(capacity: usize, sender: &Bell, receiver: &Bell) -> Mailbox<T> {
        Mailbox {
            items: Mutex::default(),
            capacity,
            sender: sender.clone(),
            receiver: receiver.clone(),
        }
    }

    /// Sends what `take` gives. If the queue is full, `take` is not called, and the sender's bell rings later.
    pub fn send_with(&self, take: impl FnOnce() -> Option<T>) {
        let has_room = lock(&self.items).len() < self.capacity;
        if has_room && let Some(item) = take() {
            lock(&self.items).push(item);
            self.receiver.ring();
        }
    }

    pub fn take_all(&self) -> Vec<T> {
        let items = std::mem::take(&mut *lock(&self.items));
        if items.len() == self.capacity {
            self.sender.ring();
        }
        items
    }
}

/// Nothing panics while it holds a lock of the shell.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_mailbox_takes_nothing_and_rings_when_it_has_room() {
        let (sender, receiver) = (Bell::default(), Bell::default());
        let is_rung = |bell: &Bell| bell.poll(Waker::noop()).is_ready();
        let mailbox = Mailbox::new(2, &sender, &receiver);
        let mut numbers = 0..;
        (0..5).for_each(|_| mailbox.send_with(|| numbers.next()));
        assert!(is_rung(&receiver) && !is_rung(&receiver) && !is_rung(&sender));
        assert_eq!(mailbox.take_all(), [0, 1]);
        assert!(is_rung(&sender));
        mailbox.send_with(|| numbers.next());
        assert_eq!(mailbox.take_all(), [2]);
        assert!(!is_rung(&sender));
    }
}
