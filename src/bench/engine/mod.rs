//! State machine of a benchmark run: connections, phases, request slots and statistics.
//!
//! ```text
//! connect -> prepare -> set up -> load -> drain -> done
//! ```
//!
//! *Connect* waits for all connections. *Prepare* fills the key space. *Set up* opens the long-lived streams. *Load*
//! sends requests according to the schedule. *Drain* waits for the requests in flight.
//!
//! A slot holds at most one request in flight, on one connection. Free slots wait in a FIFO queue, so that an open loop
//! spreads its requests over all connections.
//!
//! An error before the load phase ends the run. Errors during the load are counted, and lost connections are reopened.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use crate::client::{Connection, Event, Outcome, Want};

use super::limits::{CONNECT_TIMEOUT_NS, DRAIN_TIMEOUT_NS, RECONNECT_PAUSE_NS};
use super::options::Options;
use super::random::Random;
use super::report::{Latency, Report};
use super::schedule::Schedule;
use super::stats::{Stats, describe};
use super::work::{self, Reaction, Request, RequestContext, Via, Workload};

/// Identifies one of the load generator's connections to the servers, by its index in the list of connections.
pub type LinkId = usize;

/// The gRPC status code NOT_FOUND.
const NOT_FOUND: u32 = 5;
/// The lowest call ID that is used for a long-lived stream, such as a watch. The load generator gives each gRPC call an
/// ID, which response events carry. An ID below this constant belongs to a unary request, and is an index into the
/// table of requests in flight.
const LONG_STREAMS: u32 = 1 << 31;

#[derive(Debug)]
enum Link {
    /// Disconnected. The next connection attempt is due at `retry_at_ns`.
    Down {
        retry_at_ns: u64,
    },
    Dialling,
    Up(Box<Connection>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
enum Phase {
    Connect,
    Prepare,
    SetUp,
    Load,
    Drain,
    Done,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    start_ns: u64,
    request: Request,
    is_measured: bool,
    is_malformed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LongStreamState {
    Closed,
    /// The stream is open. Holds the handle that `Connection::open_stream` returned for it.
    Open(usize),
}

/// The state of a benchmark run that changes when responses arrive, such as the statistics and the requests in flight.
/// The connections are stored elsewhere, so that this state can be changed while a connection is mutably borrowed.
struct RunState {
    options: Options,
    work: Box<dyn Workload>,
    stats: Stats,
    phase: Phase,
    slots: Vec<Option<InFlight>>,
    in_flight: usize,
    /// Time of the latest response during the final phase of the run, which only waits for outstanding responses. The
    /// engine takes this value, leaving `None`, to restart the timeout of that phase.
    drained_ns: Option<u64>,
    free: VecDeque<usize>,
    long: Vec<LongStreamState>,
    /// Messages waiting to be sent on long-lived streams, each with the index of its stream.
    outbox: Vec<(usize, Vec<u8>)>,
    failure: Option<String>,
}

pub struct Engine {
    core: RunState,
    links: Vec<Link>,
    /// Time of the latest connection attempt, per connection.
    dialled_ns: Vec<u64>,
    schedule: Schedule,
    random: Random,
    message: Vec<u8>,
    /// Connections that may have output to send.
    dirty: Vec<LinkId>,
    started_ns: u64,
    drain_until_ns: u64,
    is_stopped: bool,
    unsent: u64,
    bytes_received: u64,
    bytes_sent: u64,
    lost: u64,
}

impl Engine {
    pub fn new(options: Options, now_ns: u64) -> Engine {
        let work = work::of(&options);
        let dialled_ns = vec![now_ns; options.connections];
        let links = (0..options.connections).map(|_| Link::Down { retry_at_ns: now_ns }).collect();
        // A placeholder: `begin_load` replaces it once the start time is known.
        let schedule = Schedule::new(None, now_ns, 0, options.until());
        let lacks_writes = options.writes_path().is_some() && options.writes.is_none();
        let core = RunState {
            stats: Stats::new(work.operations()),
            phase: Phase::Connect,
            slots: vec![None; options.slots()],
            in_flight: 0,
            drained_ns: None,
            free: VecDeque::with_capacity(options.slots()),
            long: vec![LongStreamState::Closed; work.streams().len()],
            outbox: Vec::new(),
            failure: lacks_writes.then(|| "the file of writes has not been read".to_owned()),
            work,
            options,
        };
        Engine {
            random: Random::new(core.options.seed),
            core,
            links,
            dialled_ns,
            schedule,
            message: Vec::new(),
            dirty: Vec::new(),
            started_ns: now_ns,
            drain_until_ns: u64::MAX,
            is_stopped: false,
            unsent: 0,
            bytes_received: 0,
            bytes_sent: 0,
            lost: 0,
        }
    }

    /// Host and port of the server for connection `link`. Connections are assigned to endpoints round-robin.
    fn address(&self, link: LinkId) -> String {
        let places = &self.core.options.places;
        places[link % places.len()].authority()
    }

    /// Returns the index of a connection that the caller must open now, if any. The caller must report the result with
    /// [`Engine::connected`] or [`Engine::lost`].
    pub fn wants_connection(&mut self, now_ns: u64) -> Option<LinkId> {
        if matches!(self.core.phase, Phase::Drain | Phase::Done) {
            return None;
        }
        let is_due =
            |link: &Link| matches!(link, Link::Down { retry_at_ns } if *retry_at_ns <= now_ns);
        let link = self.links.iter().position(is_due)?;
        self.links[link] = Link::Dialling;
        self.dialled_ns[link] = now_ns;
        Some(link)
    }

    pub fn connected(&mut self, link: LinkId) {
        let mut connection = Connection::new(&self.address(link));
        if let Some(token) = &self.core.options.token {
            connection.set_token(token.clone());
        }
        self.links[link] = Link::Up(Box::new(connection));
        self.dirty.push(link);
    }

    /// Records that a connection attempt failed or that the connection ended. The caller must close the socket.
    pub fn lost(&mut self, link: LinkId, why: &str, now_ns: u64) {
        if let Link::Up(connection) = &self.links[link] {
            // The counter is dropped with the connection, so add it to the total now.
            self.bytes_received += connection.bytes_received();
        }
        self.links[link] = Link::Down { retry_at_ns: now_ns + RECONNECT_PAUSE_NS };
        let address = self.address(link);
        let core = &mut self.core;
        match core.phase {
            // The server may still be starting, so keep retrying.
            Phase::Connect if now_ns < self.started_ns + CONNECT_TIMEOUT_NS => {}
            Phase::Connect | Phase::Prepare | Phase::SetUp => {
                core.fail(format!("no connection to {address}: {why}"));
            }
            Phase::Load => self.lost += 1,
            Phase::Drain | Phase::Done => {}
        }
        core.release_link(link, why, now_ns);
    }

    /// Processes bytes read from a connection. On an error the caller must close the socket; the engine has already
    /// marked the connection as down, so [`Engine::lost`] need not be called.
    pub fn receive(&mut self, link: LinkId, input: &[u8], now_ns: u64) -> Result<(), String> {
        let Link::Up(connection) = &mut self.links[link] else { return Ok(()) };
        let was_ready = connection.is_ready();
        let core = &mut self.core;
        // With `--reconnect`, a connection carries one request. Note whether that request is in flight.
        let only = core.options.reconnect.then(|| core.slots[link].is_some());
        let received = connection.receive(input, &mut |event| core.event(event, now_ns));
        if let Err(broken) = received {
            self.lost(link, broken.0, now_ns);
            return Err(broken.to_string());
        }
        // Slots become free only now, because the server's stream limit arrives with its SETTINGS.
        if !was_ready && connection.is_ready() {
            let streams = core.options.streams;
            let used = core.work.streams().iter().filter(|long| long.connection == link).count();
            // Long-lived streams count against the server's stream limit too.
            let capacity = connection.concurrent_max().saturating_sub(used).max(1);
            core.free.extend(link * streams..link * streams + streams.min(capacity));
        }
        if only == Some(true) && core.slots[link].is_none() && core.phase == Phase::Load {
            // The one request of `--reconnect` has ended. Bypass `lost`, which would count a lost connection and pause
            // before redialling. The error only makes the caller close the socket.
            self.bytes_received += connection.bytes_received();
            self.links[link] = Link::Down { retry_at_ns: now_ns };
            self.core.free.retain(|free| *free != link);
            return Err("its request is answered".to_owned());
        }
        // After a GOAWAY, keep the connection until the accepted calls have their responses.
        if connection.is_ending() && connection.is_idle() {
            self.lost(link, "the server is going away", now_ns);
            return Err("the server is going away".to_owned());
        }
        self.flush_outbox();
        self.fill(now_ns);
        self.dirty.push(link);
        Ok(())
    }

    /// Advances the benchmark run: runs timers, sends the requests that are due, and starts the next phase (such as
    /// prefill or load) if the current one is over.
    pub fn turn(&mut self, now_ns: u64) {
        // Repeat until the phase is stable: a new phase may have work at once, and no input would trigger it.
        loop {
            let before = self.core.phase;
            self.advance(now_ns);
            self.fill(now_ns);
            if self.core.phase == before {
                break;
            }
        }
        if matches!(self.core.phase, Phase::Load | Phase::Drain) {
            self.message.clear();
            while let Some(stream) = self.core.work.timer(now_ns, &mut self.message) {
                self.core.outbox.push((stream, std::mem::take(&mut self.message)));
            }
            // Reopen the streams that have ended or lost their connection.
            self.open_streams();
        }
        self.flush_outbox();
    }

    /// Returns the time by which the caller must call [`Engine::turn`] again, even if no data arrives.
    pub fn next_deadline_ns(&self) -> Option<u64> {
        let core = &self.core;
        let is_loading = matches!(core.phase, Phase::Load | Phase::Drain);
        let mut next = core.work.next_timer_ns().filter(|_| is_loading);
        let mut at = |ns: Option<u64>| next = next.into_iter().chain(ns).min();
        match core.phase {
            Phase::Load => {
                // An overdue request that cannot be sent yet would make the caller spin. The next response wakes it
                // instead.
                if !core.free.is_empty() && !core.work.is_passive() && core.work.has_request() {
                    at(self.schedule.next_due_ns());
                }
                at(self.schedule.end_ns());
                at(Some(self.drain_until_ns));
            }
            Phase::Drain => at(Some(self.drain_until_ns)),
            _ => {}
        }
        for link in &self.links {
            if let Link::Down { retry_at_ns } = link
                && !matches!(core.phase, Phase::Drain | Phase::Done)
            {
                at(Some(*retry_at_ns));
            }
        }
        next
    }

    pub fn take_dirty(&mut self, into: &mut Vec<LinkId>) {
        into.append(&mut self.dirty);
    }

    pub fn output(&self, link: LinkId) -> &[u8] {
        match &self.links[link] {
            Link::Up(connection) => connection.output(),
            _ => &[],
        }
    }

    pub fn sent(&mut self, link: LinkId, bytes: usize) {
        self.bytes_sent += bytes as u64;
        if let Link::Up(connection) = &mut self.links[link] {
            connection.sent(bytes);
        }
    }

    /// Stops sending new requests before the planned end of the run. The run still waits for the requests in flight.
    pub fn stop(&mut self) {
        self.is_stopped = true;
        if matches!(self.core.phase, Phase::Connect | Phase::Prepare | Phase::SetUp) {
            self.core.fail("stopped before the load began".to_owned());
        }
    }

    /// Returns the result of the benchmark run, or `None` while it is still running. An error means that the run failed
    /// during its preparation, before any load was sent.
    pub fn outcome(&self) -> Option<Result<(), &str>> {
        match (&self.core.failure, self.core.phase) {
            (Some(failure), _) => Some(Err(failure)),
            (None, Phase::Done) => Some(Ok(())),
            (None, _) => None,
        }
    }

    pub fn report(&self) -> Report {
        let received = self.links.iter().map(|link| match link {
            Link::Up(connection) => connection.bytes_received(),
            _ => 0,
        });
        let bytes = (self.bytes_sent, self.bytes_received + received.sum::<u64>());
        Report::new(&self.core.options, &self.core.stats, self.unsent, self.lost, bytes)
    }

    /// With `--every`, returns the report of a period once it is over. It has what ended in that period.
    pub(crate) fn take_period(&mut self, now_ns: u64) -> Option<Report> {
        let end_ns = self.core.stats.period.as_ref()?.start_ns + self.core.options.every?;
        let period = (now_ns >= end_ns).then(|| self.core.stats.begin_period(end_ns))??;
        Some(Report::new(&self.core.options, &period, 0, 0, (0, 0)))
    }

    /// Returns the data for the progress line of `ringd bench`: the name of the current phase, the number of completed
    /// requests, the number of failed requests, and the latency so far.
    pub fn progress(&self) -> (&'static str, u64, u64, Latency) {
        let stats = &self.core.stats;
        let phase = match self.core.phase {
            Phase::Connect => "connecting",
            Phase::Prepare => "filling",
            Phase::SetUp => "setting up",
            Phase::Load => "loading",
            Phase::Drain | Phase::Done => "ending",
        };
        (phase, stats.done_count(), stats.failed_count(), Latency::of(&stats.merged(None)))
    }

    fn advance(&mut self, now_ns: u64) {
        let is_ready = |link: &Link| matches!(link, Link::Up(c) if c.is_ready());
        if self.core.phase == Phase::Connect && now_ns >= self.started_ns + CONNECT_TIMEOUT_NS {
            let is_silent = |link: &Link| matches!(link, Link::Up(_)) && !is_ready(link);
            if let Some(silent) = self.links.iter().position(is_silent) {
                // The server accepted the connection but sent no SETTINGS. Most likely it expects a TLS handshake.
                let address = self.address(silent);
                let why = "does not speak HTTP/2 without TLS; https:// in front asks for TLS";
                self.core.fail(format!("{address} {why}"));
            }
        }
        let core = &mut self.core;
        match core.phase {
            Phase::Connect if self.links.iter().all(is_ready) => core.phase = Phase::Prepare,
            // `fill` advances to the set-up phase when the prefill is done.
            Phase::Connect | Phase::Prepare => {}
            Phase::SetUp => {
                self.open_streams();
                if self.core.work.is_set_up() {
                    self.begin_load(now_ns);
                }
            }
            Phase::Load => {
                let is_over = self.is_stopped || self.schedule.is_over(now_ns);
                if is_over || now_ns >= self.drain_until_ns {
                    let is_passive = core.work.is_passive();
                    self.unsent = if is_passive { 0 } else { self.schedule.late(now_ns) };
                    core.phase = Phase::Drain;
                    self.drain_until_ns = self.drain_until_ns.min(now_ns + DRAIN_TIMEOUT_NS);
                }
            }
            Phase::Drain => {
                // Each response extends the deadline, because flow control can spread the last requests over a long
                // time.
                if let Some(at_ns) = core.drained_ns.take() {
                    self.drain_until_ns = at_ns + DRAIN_TIMEOUT_NS;
                }
                let is_drained = core.in_flight == 0 && core.work.missing() == 0;
                if is_drained || now_ns >= self.drain_until_ns {
                    core.give_up(now_ns);
                    core.phase = Phase::Done;
                }
            }
            Phase::Done => {}
        }
    }

    fn begin_load(&mut self, now_ns: u64) {
        let options = &self.core.options;
        self.schedule = Schedule::new(options.rate(), now_ns, options.warmup, options.until());
        self.core.stats.start_ns = self.schedule.measured_from_ns();
        if options.every.is_some() {
            self.core.stats.begin_period(self.schedule.measured_from_ns());
        }
        self.core.phase = Phase::Load;
        // An open loop that is behind schedule at the end gets only this long to catch up.
        if let Some(end_ns) = self.schedule.end_ns() {
            self.drain_until_ns = end_ns + DRAIN_TIMEOUT_NS;
        }
    }

    /// Sends the benchmark requests that are due, until every connection has its maximum number of requests in flight.
    fn fill(&mut self, now_ns: u64) {
        let core = &mut self.core;
        while let Some(&slot) = core.free.front() {
            let link = slot / core.options.streams;
            let connection = match &mut self.links[link] {
                Link::Up(connection) if !connection.is_ending() => connection,
                // The slot is queued again when the connection is reopened.
                _ => {
                    core.free.pop_front();
                    continue;
                }
            };
            let (start_ns, is_measured) = match core.phase {
                Phase::Prepare => (now_ns, false),
                Phase::Load if self.is_stopped || core.work.is_passive() => return,
                Phase::Load if !core.work.has_request() => return,
                Phase::Load => match self.schedule.take(now_ns) {
                    // In a closed loop the latency includes the dial. An open loop already counts from the due time.
                    Some(due) if core.options.reconnect && core.options.rate().is_none() => {
                        (self.dialled_ns[link], due.is_measured)
                    }
                    Some(due) => (due.start_ns, due.is_measured),
                    None => return,
                },
                _ => return,
            };
            self.message.clear();
            let draw =
                RequestContext { random: &mut self.random, start_ns, message: &mut self.message };
            let request = match core.phase {
                Phase::Prepare => match core.work.prepare(draw) {
                    Some(request) => request,
                    None => {
                        // Wait for the last prefill responses, so that no watcher sees their events.
                        if core.in_flight == 0 {
                            core.phase = Phase::SetUp;
                        }
                        return;
                    }
                },
                _ => core.work.next(slot, draw),
            };
            core.free.pop_front();
            core.in_flight += 1;
            core.slots[slot] =
                Some(InFlight { start_ns, request, is_measured, is_malformed: false });
            match request.via {
                Via::Unary(method) => {
                    connection.open(method, &self.message, request.want, slot as u32);
                }
                // The stream is looked up through `self.links`, which is borrowed here, so `flush_outbox` sends it.
                Via::Stream(stream) => core.outbox.push((stream, self.message.clone())),
            }
            self.dirty.push(link);
        }
    }

    fn open_streams(&mut self) {
        for stream in 0..self.core.long.len() {
            if self.core.long[stream] != LongStreamState::Closed {
                continue;
            }
            let long = self.core.work.streams()[stream];
            let Link::Up(connection) = &mut self.links[long.connection] else { continue };
            if !connection.is_ready() || connection.is_ending() {
                continue;
            }
            self.message.clear();
            let has_message = self.core.work.open_stream(stream, &mut self.message);
            let token = LONG_STREAMS | stream as u32;
            let key = connection.open_stream(long.method, Want::Message, token);
            if has_message {
                connection.send(key, &self.message, false);
            }
            self.core.long[stream] = LongStreamState::Open(key);
            self.dirty.push(long.connection);
        }
    }

    fn flush_outbox(&mut self) {
        for (stream, message) in std::mem::take(&mut self.core.outbox) {
            let link = self.core.work.streams()[stream].connection;
            if let (LongStreamState::Open(key), Link::Up(connection)) =
                (self.core.long[stream], &mut self.links[link])
            {
                connection.send(key, &message, false);
                self.dirty.push(link);
            }
        }
    }
}

impl RunState {
    fn fail(&mut self, why: String) {
        // Keep the first failure; later ones are usually its consequences.
        self.failure.get_or_insert(why);
    }

    fn event(&mut self, event: Event<'_>, now_ns: u64) {
        match event {
            Event::Message { token, message } if token < LONG_STREAMS => {
                let slot = token as usize;
                let Some(in_flight) = &mut self.slots[slot] else { return };
                let answered = self.work.handle_response(slot, in_flight.request.tag, message);
                // Only note it: the slot stays in use until its stream ends.
                in_flight.is_malformed |= answered.is_err();
            }
            Event::Message { token, message } => {
                let stream = (token & !LONG_STREAMS) as usize;
                let RunState { work, stats, .. } = self;
                match work.stream_message(stream, message, now_ns, stats) {
                    Ok(Reaction::Nothing) => {}
                    Ok(Reaction::Completes(slot)) => self.finish(slot, Outcome::Ok, now_ns),
                    Ok(Reaction::Fails(slot)) => {
                        let text = "the server says that it is not there".to_owned();
                        self.finish(slot, Outcome::Status(NOT_FOUND, text), now_ns);
                    }
                    Ok(Reaction::Send(message)) => self.outbox.push((stream, message)),
                    Err(_) => stats.failed_with(now_ns, &Outcome::Malformed),
                }
            }
            Event::End { token, outcome } if token < LONG_STREAMS => {
                self.finish(token as usize, outcome, now_ns);
            }
            Event::End { token, outcome } => {
                self.long[(token & !LONG_STREAMS) as usize] = LongStreamState::Closed;
                let (code, text) = describe(&outcome);
                if self.phase < Phase::Load {
                    self.fail(format!("a stream has ended before the load: {code}: {text}"));
                } else if self.phase == Phase::Load {
                    self.stats.failed(now_ns, &code, &format!("a stream has ended: {text}"));
                }
            }
        }
    }

    fn finish(&mut self, slot: usize, mut outcome: Outcome, now_ns: u64) {
        let Some(in_flight) = self.slots[slot].take() else { return };
        if in_flight.is_malformed && outcome == Outcome::Ok {
            outcome = Outcome::Malformed;
        }
        let InFlight { start_ns, request, is_measured, .. } = in_flight;
        let is_ok = outcome == Outcome::Ok;
        self.in_flight -= 1;
        if self.phase == Phase::Drain {
            self.drained_ns = Some(now_ns);
        }
        self.free.push_back(slot);
        self.work.finished(slot, request.tag, is_ok);
        if is_measured && is_ok {
            self.stats.done(request.operation, start_ns, now_ns);
        } else if is_measured {
            self.stats.failed_with(now_ns, &outcome);
        } else if !is_ok && self.phase < Phase::Load {
            // Only a failed prefill ends the run. A failure during the warm-up is ignored.
            let (code, text) = describe(&outcome);
            self.fail(format!("the key space cannot be filled: {code}: {text}"));
        }
    }

    /// Cleans up after a lost connection: counts its requests in flight as failed, stops assigning requests to it, and
    /// marks its long-lived streams as closed.
    fn release_link(&mut self, link: LinkId, why: &str, now_ns: u64) {
        let streams = self.options.streams;
        let slots = link * streams..(link + 1) * streams;
        for slot in slots.clone() {
            let Some(InFlight { request, is_measured, .. }) = self.slots[slot].take() else {
                continue;
            };
            self.in_flight -= 1;
            self.work.finished(slot, request.tag, false);
            if is_measured {
                self.stats.failed(now_ns, "connection lost", why);
            }
        }
        // `receive` queues these slots again after reconnecting, and none may be in the queue twice.
        self.free.retain(|free| !slots.contains(free));
        for (stream, state) in self.long.iter_mut().enumerate() {
            if self.work.streams()[stream].connection == link {
                *state = LongStreamState::Closed;
            }
        }
    }

    /// Ends the wait for outstanding responses at the end of a benchmark run. Each unanswered request and each
    /// undelivered watch event is counted as an error.
    fn give_up(&mut self, now_ns: u64) {
        let waiting = self.slots.iter().flatten().filter(|in_flight| in_flight.is_measured);
        let count = waiting.count() as u64;
        if count > 0 {
            self.stats.count_error("no answer", count, "not answered when the run ended");
            self.stats.last_ns = self.stats.last_ns.max(now_ns);
        }
        let missing = self.work.missing();
        if missing > 0 {
            self.stats.count_error("not delivered", missing, "events that no watcher has got");
        }
    }
}
