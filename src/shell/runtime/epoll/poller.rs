//! Waits for socket readiness and timers, and wakes the tasks concerned.
//!
//! Each socket is registered once, edge-triggered. So a socket counts as readable until a read shows that it is
//! drained.
//!
//! epoll timeouts are whole milliseconds, so near deadlines use a timerfd.

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Registry, Token, Waker as LoopWaker};
use slab::Slab;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::task::Waker;
use std::time::{Duration, Instant};

const WAKER: Token = Token(usize::MAX - 1);
const TIMER: Token = Token(usize::MAX - 2);
const EVENTS_MAX: usize = 1024;
/// Minimum wait for which epoll's own timeout, in whole milliseconds, is precise enough. Shorter waits use a timerfd.
const COARSE_WAIT_MIN: Duration = Duration::from_millis(20);

pub struct Poller {
    poll: RefCell<Poll>,
    events: RefCell<Events>,
    registry: Registry,
    sources: RefCell<Slab<Rc<Source>>>,
    timers: RefCell<BTreeMap<(Instant, u64), Waker>>,
    timers_made: Cell<u64>,
    timer: OwnedFd,
    /// The time at which the timerfd will fire, or `None` if it is not armed.
    armed: Cell<Option<Instant>>,
}

/// Readiness state and wakers of a registered socket.
#[derive(Default)]
pub struct Source {
    token: Cell<usize>,
    pub readable: Cell<bool>,
    /// Whether the other side has closed the connection or the socket has failed. The socket then counts as readable
    /// forever, because epoll reports this only once.
    pub ended: Cell<bool>,
    pub reader: Cell<Option<Waker>>,
    pub writer: Cell<Option<Waker>>,
}

impl Poller {
    pub fn new() -> io::Result<Poller> {
        let poll = Poll::new()?;
        let registry = poll.registry().try_clone()?;
        // SAFETY: no pointers are passed.
        let timer = unsafe {
            libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_NONBLOCK | libc::TFD_CLOEXEC)
        };
        if timer < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new and has no other owner.
        let timer = unsafe { OwnedFd::from_raw_fd(timer) };
        registry.register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        Ok(Poller {
            poll: RefCell::new(poll),
            events: RefCell::new(Events::with_capacity(EVENTS_MAX)),
            registry,
            sources: RefCell::default(),
            timers: RefCell::default(),
            timers_made: Cell::new(0),
            timer,
            armed: Cell::new(None),
        })
    }

    /// Creates the handle with which any thread can interrupt `poll`. Call it only once.
    pub fn waker(&self) -> io::Result<LoopWaker> {
        LoopWaker::new(&self.registry, WAKER)
    }

    /// Polls epoll once and wakes the tasks whose sockets or timers are ready. Blocks only if `may_sleep` is set.
    pub fn poll(&self, may_sleep: bool) {
        let timeout = if may_sleep { self.until_next_timer() } else { Some(Duration::ZERO) };
        let mut events = self.events.borrow_mut();
        match self.poll.borrow_mut().poll(&mut events, timeout) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => events.clear(),
            Err(error) => {
                panic!("epoll_wait failed, which only happens if its arguments are wrong: {error}")
            }
        }
        for event in events.iter() {
            let source = match event.token() {
                // This event only interrupts the wait. The woken tasks are in `Remote`.
                WAKER => continue,
                TIMER => {
                    // The timerfd need not be read: it is edge-triggered, and arming it again resets it.
                    self.armed.set(None);
                    continue;
                }
                Token(at) => self.sources.borrow().get(at).cloned(),
            };
            // The event may belong to a closed socket whose token was reused. That only causes one needless read.
            let Some(source) = source else { continue };
            // An edge-triggered close is reported only once, so it has to be remembered.
            if event.is_read_closed() || event.is_error() {
                source.ended.set(true);
            }
            if event.is_readable() || source.ended.get() {
                source.readable.set(true);
                wake(&source.reader);
            }
            // An error wakes the writer too, which would otherwise wait forever for space.
            if event.is_writable() || event.is_error() || event.is_write_closed() {
                wake(&source.writer);
            }
        }
        drop(events);
        self.fire_timers();
    }

    fn fire_timers(&self) {
        if self.timers.borrow().is_empty() {
            return;
        }
        let now = Instant::now();
        loop {
            let due = {
                let mut timers = self.timers.borrow_mut();
                match timers.first_entry() {
                    Some(first) if first.key().0 <= now => first.remove(),
                    _ => return,
                }
            };
            due.wake();
        }
    }

    /// The timeout for the next epoll call, or `None` to wait forever. Arms the timerfd if the next deadline is near.
    fn until_next_timer(&self) -> Option<Duration> {
        let at = self.timers.borrow().first_key_value().map(|((at, _), _)| *at)?;
        let left = at.saturating_duration_since(Instant::now());
        if left.is_zero() || left >= COARSE_WAIT_MIN {
            return Some(left);
        }
        // An earlier deadline stays armed. It costs one needless wake-up, but saves a system call now.
        if self.armed.get().is_none_or(|armed| armed > at) {
            self.arm(left);
            self.armed.set(Some(at));
        }
        // Fallback: if the timerfd does not fire, epoll times out a millisecond later.
        Some(left + Duration::from_millis(1))
    }

    fn arm(&self, left: Duration) {
        let once = libc::itimerspec {
            it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 },
            // `left` is below `COARSE_WAIT_MIN`, so it has no whole seconds. A value of zero would disarm the timer.
            it_value: libc::timespec {
                tv_sec: 0,
                tv_nsec: libc::c_long::from(left.subsec_nanos().max(1)),
            },
        };
        // SAFETY: the kernel reads `once`, and the descriptor is open.
        unsafe {
            libc::timerfd_settime(self.timer.as_raw_fd(), 0, &raw const once, std::ptr::null_mut())
        };
    }

    pub fn register(&self, fd: RawFd, interest: Interest) -> io::Result<Rc<Source>> {
        let source = Rc::new(Source::default());
        // Assume readable at first. The first read finds out whether data is already waiting.
        source.readable.set(true);
        let at = self.sources.borrow_mut().insert(source.clone());
        source.token.set(at);
        if let Err(error) = self.registry.register(&mut SourceFd(&fd), Token(at), interest) {
            self.sources.borrow_mut().remove(at);
            return Err(error);
        }
        Ok(source)
    }

    pub fn deregister(&self, fd: RawFd, source: &Source) {
        // Closing a socket removes it from epoll only if no other descriptor refers to it.
        let _ = self.registry.deregister(&mut SourceFd(&fd));
        self.sources.borrow_mut().remove(source.token.get());
    }

    /// Registers `waker` to be woken at the time `at`, and returns the key of that timer. To replace the waker of an
    /// existing timer, pass its key as `known`.
    pub fn set_timer(
        &self,
        at: Instant,
        known: Option<(Instant, u64)>,
        waker: &Waker,
    ) -> (Instant, u64) {
        // The counter keeps timers with the same deadline apart.
        let new = || (at, self.timers_made.replace(self.timers_made.get() + 1));
        let timer = known.unwrap_or_else(new);
        self.timers.borrow_mut().insert(timer, waker.clone());
        timer
    }

    pub fn remove_timer(&self, timer: (Instant, u64)) {
        self.timers.borrow_mut().remove(&timer);
    }
}

fn wake(waiter: &Cell<Option<Waker>>) {
    if let Some(waker) = waiter.take() {
        waker.wake();
    }
}
