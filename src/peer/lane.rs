//! One connection to a member, again and again: back-off, greeting, pings, and what waits for it.
//!
//! ```text
//! Idle --retry--> Connecting --connected--> Greeting --welcome--> Up
//!   ^                 |                        |                   |
//!   +---- failed -----+------------------------+-------------------+
//! ```

use bytes::Bytes;

use super::claims::Claims;
use super::etcd::{self, Dialled, Ends};
use super::frame::Frames;
use super::hello::{self, BOTH_WAYS, Hello, VERSION};
use super::limits::{
    GREETING_TIMEOUT_MS, PING_INTERVAL_MS, PING_TIMEOUT_MS, RETRY_MAX_MS, RETRY_MIN_MS,
};
use super::queue::Queue;
use super::{PeerError, codec};
use crate::node::PeerMessage;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// To be dialled at this time.
    Idle {
        retry_us: u64,
    },
    Connecting {
        since_us: u64,
    },
    Greeting {
        since_us: u64,
    },
    Up {
        since_us: u64,
    },
}

/// What a lane has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub sent_bytes: u64,
    /// Messages that were dropped: the queue was full, or there was no connection.
    pub dropped: u64,
}

#[derive(Debug)]
pub struct Lane {
    hello: Hello,
    state: State,
    /// Pause before the next attempt.
    retry_ms: u64,
    /// The last connection was given up on purpose.
    is_redialled: bool,
    frames: Frames,
    /// With an etcd member.
    etcd: Option<Dialled>,
    pub ends: Ends,
    queue: Queue,
    pub(super) claims: Claims,
    /// Greeting and pings, which come before what is in the queue.
    control: Vec<u8>,
    /// What an etcd member says to requests.
    said: Vec<PeerMessage>,
    heard_us: u64,
    ping_due_us: u64,
    pub counters: Counters,
}

impl Lane {
    pub fn new(hello: Hello, now_us: u64) -> Lane {
        Lane {
            hello,
            state: State::Idle { retry_us: now_us },
            retry_ms: RETRY_MIN_MS,
            is_redialled: false,
            frames: Frames::of_dialled(),
            etcd: None,
            ends: Ends::default(),
            queue: Queue::new(hello.lane),
            claims: Claims::default(),
            control: Vec::new(),
            said: Vec::new(),
            heard_us: now_us,
            ping_due_us: now_us,
            counters: Counters::default(),
        }
    }

    /// The bytes of the incomplete message.
    pub(super) fn receiving_bytes(&self) -> usize {
        self.etcd.as_ref().map_or(self.frames.receiving_bytes(), Dialled::receiving_bytes)
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// Whether the other end may be dialled now; the lane then waits for `connected` or `failed`.
    pub fn dial(&mut self, now_us: u64) -> bool {
        let due = matches!(self.state, State::Idle { retry_us } if retry_us <= now_us);
        let due = due && self.has_purpose();
        if due {
            self.state = State::Connecting { since_us: now_us };
        }
        due
    }

    /// Tries at once what would be tried later.
    pub fn hasten(&mut self, now_us: u64) {
        self.retry_ms = RETRY_MIN_MS;
        if let State::Idle { retry_us } = &mut self.state {
            *retry_us = now_us;
        }
    }

    /// The other end has refused the version of the greeting, and speaks this one. What waits goes on waiting. Whatever
    /// else ends a connection, the next greeting is of the newest version again: the other end may have been upgraded.
    pub fn greet_again(&mut self, version: u16, now_us: u64) {
        self.hello.version = version;
        self.state = State::Idle { retry_us: now_us };
        self.control.clear();
    }

    /// Gives up a working connection for a new one to the same address. Queued messages stay.
    pub(super) fn dial_again(&mut self, now_us: u64) {
        self.greet_again(self.hello.version, now_us);
        self.is_redialled = true;
    }

    /// The other end is an etcd member. The next greeting is etcd's; after that it may be another one again.
    pub fn greet_as_etcd(&mut self, now_us: u64) {
        self.etcd = Some(Dialled::new(self.hello.lane));
        self.state = State::Idle { retry_us: now_us };
        self.control.clear();
        self.counters.dropped += self.queue.clear();
    }

    /// Whether there is something that a connection would be good for: an etcd member is not always asked something.
    fn has_purpose(&self) -> bool {
        self.etcd.as_ref().is_none_or(|etcd| etcd.is_stream() || !self.queue.is_empty())
    }

    /// Whether messages can be sent at once. What an etcd member was dialled for only brings some.
    pub fn takes_messages(&self) -> bool {
        matches!(self.state, State::Up { .. }) && self.etcd.is_none()
    }

    pub fn is_of_etcd(&self) -> bool {
        self.etcd.is_some()
    }

    /// Major and minor version of the etcd member that has answered the request for a stream.
    pub fn etcd_release(&self) -> Option<(u16, u16)> {
        self.etcd.as_ref()?.release
    }

    /// Moves what an etcd member has said to requests to `into`.
    pub fn drain_said(&mut self, into: &mut Vec<PeerMessage>) {
        if let Some(etcd) = &mut self.etcd {
            etcd.asks.drain_to(into);
        }
        into.append(&mut self.said);
    }

    /// In which the other end is greeted, and then spoken to.
    pub fn version(&self) -> u16 {
        self.hello.version
    }

    pub fn connected(&mut self, now_us: u64) {
        self.state = State::Greeting { since_us: now_us };
        self.frames = Frames::of_dialled();
        self.claims.reset();
        self.control.clear();
        match &mut self.etcd {
            Some(etcd) if etcd.is_stream() => etcd.ask(&self.hello, &mut self.control),
            // Requests need no greeting.
            Some(_) => self.state = State::Up { since_us: now_us },
            None => self.hello.encode(&mut self.control),
        }
    }

    /// The connection could not be made, or is over. What waited is lost, and whoever needs it says
    /// it again.
    pub fn failed(&mut self, now_us: u64) {
        if matches!(self.state, State::Up { .. }) {
            self.retry_ms = RETRY_MIN_MS;
        }
        self.state = State::Idle { retry_us: now_us + self.retry_ms * 1000 };
        self.retry_ms = (self.retry_ms * 2).min(RETRY_MAX_MS);
        self.counters.dropped += self.queue.clear();
        self.control.clear();
        self.hello.version = VERSION;
        self.is_redialled = false;
        if let Some(mut etcd) = self.etcd.take() {
            etcd.asks.fail();
            etcd.asks.drain_to(&mut self.said);
        }
    }

    /// Bytes of the other end, whose messages go to `into`. Gives the time that a ping took, in microseconds.
    pub fn receive(
        &mut self,
        piece: Bytes,
        now_us: u64,
        into: &mut Vec<PeerMessage>,
    ) -> Result<Option<u64>, PeerError> {
        let Hello { version, from, to, .. } = self.hello;
        self.heard_us = now_us;
        if let Some(etcd) = &mut self.etcd {
            etcd.receive(&self.hello, piece, into)?;
            if matches!(self.state, State::Greeting { .. }) && etcd.is_open() {
                self.state = State::Up { since_us: now_us };
            }
            return Ok(None);
        }
        if matches!(self.state, State::Greeting { .. }) && etcd::is_answer(&piece) {
            return Err(PeerError::Etcd);
        }
        self.frames.feed(piece);
        let mut round_trip_us = None;
        loop {
            let greeting = matches!(self.state, State::Greeting { .. });
            // Whoever cannot answer a greeting is something else.
            let next = self.frames.next();
            let next = if greeting { next.map_err(|_| PeerError::NotRingd)? } else { next? };
            let Some(frame) = next else { return Ok(round_trip_us) };
            if greeting {
                hello::read_answer(version, frame)?;
                if version >= BOTH_WAYS {
                    self.frames.trust();
                }
                self.state = State::Up { since_us: now_us };
                self.ping_due_us = now_us;
            } else if frame.kind == hello::PONG {
                round_trip_us = Some(now_us.saturating_sub(hello::read_word(frame)?));
            } else if version >= BOTH_WAYS {
                into.push(codec::decode(to, from, version, frame)?);
            } else {
                return Err(PeerError::OutOfPlace { kind: frame.kind });
            }
        }
    }

    /// The other end takes what the socket did not take at first. That is a sign of life: a ping waits behind a long
    /// frame, and so does the answer to it.
    pub fn progressed(&mut self, now_us: u64) {
        self.heard_us = now_us;
    }

    /// Whether it is to be dialled only to greet again.
    pub fn greets_again(&self) -> bool {
        let is_other = self.hello.version != VERSION || self.etcd.is_some() || self.is_redialled;
        matches!(self.state, State::Idle { .. }) && is_other
    }

    pub fn send(&mut self, message: PeerMessage) {
        let is_idle = matches!(self.state, State::Idle { .. }) && !self.greets_again();
        if is_idle || self.etcd.as_ref().is_some_and(Dialled::is_stream) {
            self.counters.dropped += 1;
        } else {
            self.counters.dropped += self.queue.push(message);
        }
    }

    pub fn has_output(&self) -> bool {
        let is_up = matches!(self.state, State::Up { .. });
        let takes_more = self.etcd.as_ref().is_none_or(|etcd| etcd.asks.takes_more());
        !self.control.is_empty()
            || (is_up && takes_more && !self.queue.is_empty())
            || (self.takes_messages() && self.claims.has_output())
    }

    /// Appends frames, until they are more than `max` bytes. A frame is never cut.
    pub fn take_output(&mut self, max: usize, out: &mut Vec<u8>) {
        let before = out.len();
        out.append(&mut self.control);
        if let Some(etcd) = &mut self.etcd {
            while matches!(self.state, State::Up { .. })
                && out.len() - before < max
                && etcd.asks.takes_more()
                && let Some(message) = self.queue.pop()
            {
                etcd.asks.put(&self.hello, &self.ends, &message, out);
            }
        } else if matches!(self.state, State::Up { .. }) {
            self.claims.take_output(self.hello.version, out);
            while out.len() - before < max
                && let Some(message) = self.queue.pop()
            {
                codec::encode(&message, self.hello.version, out);
            }
        }
        self.counters.sent_bytes += (out.len() - before) as u64;
    }

    /// Pings when it is time. An error ends the connection.
    pub fn tick(&mut self, now_us: u64) -> Result<(), PeerError> {
        let silent = |since_us: u64, max_ms: u64| {
            let silent_ms = now_us.saturating_sub(since_us) / 1000;
            if silent_ms >= max_ms { Err(PeerError::Silent(silent_ms)) } else { Ok(()) }
        };
        match self.state {
            State::Idle { .. } => {}
            State::Connecting { since_us } | State::Greeting { since_us } => {
                silent(since_us, GREETING_TIMEOUT_MS)?;
            }
            State::Up { .. } if self.etcd.is_some() => {
                if let Some(etcd) = &mut self.etcd {
                    match etcd.is_stream() {
                        true => silent(self.heard_us, etcd::limits::SILENCE_MS)?,
                        false => etcd.asks.tick(now_us)?,
                    }
                }
            }
            State::Up { .. } => {
                silent(self.heard_us, PING_TIMEOUT_MS)?;
                if self.ping_due_us <= now_us {
                    self.ping_due_us = now_us + PING_INTERVAL_MS * 1000;
                    hello::put_word(hello::PING, now_us, &mut self.control);
                }
            }
        }
        Ok(())
    }

    /// When `dial` or `tick` has something to do.
    pub fn next_deadline_us(&self) -> u64 {
        match self.state {
            State::Idle { .. } if !self.has_purpose() => u64::MAX,
            State::Idle { retry_us } => retry_us,
            State::Connecting { since_us } | State::Greeting { since_us } => {
                since_us + GREETING_TIMEOUT_MS * 1000
            }
            State::Up { .. } if self.etcd.as_ref().is_some_and(Dialled::is_stream) => {
                self.heard_us + etcd::limits::SILENCE_MS * 1000
            }
            // While it is asked something, time is looked at in each turn.
            State::Up { .. } if self.etcd.is_some() => u64::MAX,
            State::Up { .. } => self.ping_due_us.min(self.heard_us + PING_TIMEOUT_MS * 1000),
        }
    }
}
