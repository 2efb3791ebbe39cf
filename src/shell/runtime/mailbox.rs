//! Non-blocking queues between threads. A thread drains its mailboxes in each event-loop iteration, and is woken by a
//! [`Wakeup`].

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A cross-thread wake-up flag: any thread can set it, and one task waits for it.
#[derive(Clone, Default)]
pub struct Wakeup(Arc<Mutex<(bool, Option<Waker>)>>);

impl Wakeup {
    pub fn ring(&self) {
        // Wake after the lock is released, so that the woken thread does not run into it.
        let (_, waiter) = std::mem::replace(&mut *lock(&self.0), (true, None));
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }

    /// Returns `Ready` and resets the flag if [`ring`](Self::ring) has set it. Otherwise registers `waker`.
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
    capacity: AtomicUsize,
    sender: Wakeup,
    receiver: Wakeup,
}

impl<T> Mailbox<T> {
    pub fn new(capacity: usize, sender: &Wakeup, receiver: &Wakeup) -> Mailbox<T> {
        Mailbox {
            items: Mutex::default(),
            capacity: capacity.into(),
            sender: sender.clone(),
            receiver: receiver.clone(),
        }
    }

    /// Sends one item if the queue has space. The closure `take` produces the item, or `None` if there is nothing to
    /// send. If the queue is full, `take` is not called, and the sending thread is woken when there is space again.
    pub fn send_with(&self, take: impl FnOnce() -> Option<T>) {
        // There is only one sender, so no other item is added between the two locks.
        let has_room = lock(&self.items).len() < self.capacity.load(SeqCst);
        if has_room && let Some(item) = take() {
            lock(&self.items).push(item);
            self.receiver.ring();
        }
    }

    pub fn take_all(&self) -> Vec<T> {
        let items = std::mem::take(&mut *lock(&self.items));
        // Only a full mailbox can have turned the sender away.
        if items.len() >= self.capacity.load(SeqCst) {
            self.sender.ring();
        }
        items
    }

    /// Changes the capacity. Only the receiver may call this.
    pub fn set_capacity(&self, capacity: usize) {
        if self.capacity.swap(capacity, SeqCst) < capacity {
            self.sender.ring();
        }
    }
}

/// Locks a mutex, ignoring poisoning. That is safe because none of the callers panics while it holds a lock.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_is_woken_when_a_full_queue_is_drained() {
        let (sender, receiver) = (Wakeup::default(), Wakeup::default());
        let is_rung = |wakeup: &Wakeup| wakeup.poll(Waker::noop()).is_ready();
        let mailbox = Mailbox::new(2, &sender, &receiver);
        let mut numbers = 0..;
        (0..5).for_each(|_| mailbox.send_with(|| numbers.next()));
        assert!(is_rung(&receiver) && !is_rung(&receiver) && !is_rung(&sender));
        assert_eq!(mailbox.take_all(), [0, 1]);
        assert!(is_rung(&sender));
        mailbox.send_with(|| numbers.next());
        assert_eq!(mailbox.take_all(), [2]);
        assert!(!is_rung(&sender));

        (0..2).for_each(|_| mailbox.send_with(|| numbers.next()));
        mailbox.set_capacity(1);
        assert!(mailbox.take_all() == [3, 4] && is_rung(&sender));
        (0..2).for_each(|_| mailbox.send_with(|| numbers.next()));
        mailbox.set_capacity(2);
        assert!(is_rung(&sender) && mailbox.take_all() == [5]);
    }
}
