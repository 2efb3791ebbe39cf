//! One run of the randomized test: the members, their clients, and the expected state.

use seeded::Random;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::client::Client;
use super::contender::{Contender, Holders, Kind, State};
use super::history::History;
use super::net::Net;
use super::watches::Watches;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest};

pub const MEMBERS: u64 = 3;
pub const ELECTION: &str = "e";
pub const KEYS: [&str; 6] = ["a", "a1", "a2", "b", "b1", "c"];
const CLIENTS: usize = 8;
/// The number of simulation steps during which faults are injected. Each step advances the simulated time by
/// [`super::net::STEP_MS`].
const STEPS: u64 = 2_500;
/// Maximum number of simulation steps to wait for a condition.
const WAIT_STEPS_MAX: u64 = 20_000;

pub type Check = Result<(), String>;

/// The type of a pending call, with the data needed to check its responses.
pub enum Call {
    /// A call whose response the test does not check. The test only requires that the call ends.
    Any,
    Write,
    /// A Range call. The `i64` is the revision of the newest write that had been acknowledged to any client when the
    /// request was sent. It is used to detect stale reads.
    Range(RangeRequest, i64),
    Contender(usize),
    Watch(Watches),
    /// An Observe call on an election, with the value of the last leader that it has received.
    Observe(Bytes),
    KeepAlive,
}

impl Call {
    /// Whether the call lasts until its client ends it.
    pub fn is_endless(&self) -> bool {
        matches!(self, Call::Watch(_) | Call::Observe(_) | Call::KeepAlive)
    }
}

/// A simulated client, and its pending calls by stream ID, each with its start time.
pub struct Session {
    pub client: Client,
    pub calls: BTreeMap<u32, (u64, Call)>,
}

/// One of `choices`, or `None` if there is none.
pub fn one_of<T: Copy>(random: &mut Random, choices: &[T]) -> Option<T> {
    choices.get(random.index(choices.len().max(1))).copied()
}

pub struct World {
    pub net: Net,
    pub random: Random,
    pub history: History,
    pub sessions: BTreeMap<u64, Session>,
    last_session: u64,
    pub contenders: Vec<Contender>,
    pub holders: Holders,
    pub last_lease: i64,
    last_value: u64,
    /// The highest revision that any client has received in the response to a write.
    pub acknowledged: i64,
    pub compacted: i64,
    /// Whether the simulated lock and election clients compete again after releasing their lock or leadership.
    pub goes_on: bool,
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut world = World {
            net: Net::new(MEMBERS),
            random: Random::new(seed),
            history: History::default(),
            sessions: BTreeMap::new(),
            last_session: 0,
            contenders: Vec::new(),
            holders: Holders::default(),
            last_lease: 0,
            last_value: 0,
            acknowledged: 0,
            compacted: 0,
            goes_on: true,
        };
        for (kind, name, count) in
            [(Kind::Lock, "l", 3), (Kind::Lock, "m", 2), (Kind::Election, ELECTION, 3)]
        {
            (0..count).for_each(|_| world.add_contender(kind, name));
        }
        world
    }

    fn add_contender(&mut self, kind: Kind, name: &'static str) {
        self.last_lease += 1;
        let (lease, state) = (self.last_lease, State::New);
        self.contenders.push(Contender { kind, name, lease, state, asked: None });
    }

    pub fn run(mut self) -> Check {
        self.until("a leader", |world| world.net.is_settled())?;
        for _ in 0..STEPS {
            self.disturb();
            self.ask();
            self.step()?;
        }
        self.end()
    }

    fn step(&mut self) -> Check {
        self.connect();
        self.contend();
        self.net.step();
        for machine in &self.net.machines {
            if machine.is_up() {
                self.history.note(&machine.fixture);
            }
        }
        self.hear()?;
        self.check_deadlines()
    }

    /// Ends all injected faults. Then checks that every client that waits for a lock or an election succeeds, and that
    /// all Watch and Observe calls catch up.
    fn end(mut self) -> Check {
        self.net.heal();
        for session in self.sessions.values_mut() {
            session.client.slow_until_ms = 0;
        }
        self.goes_on = false;
        self.until("all locks and elections end", |world| {
            world.contenders.iter().all(|one| one.state == State::New && one.asked.is_none())
        })?;
        // Give each watcher and each observer one more event.
        self.contenders.clear();
        self.add_contender(Kind::Election, ELECTION);
        self.goes_on = true;
        self.until("the last one is elected", |world| {
            matches!(world.contenders[0].state, State::Has { .. })
        })?;
        self.contenders.clear();
        for key in KEYS {
            self.call(
                "/etcdserverpb.KV/Put",
                &PutRequest { key: key.into(), ..PutRequest::default() },
                Call::Write,
            );
        }
        self.until("all calls end", |world| {
            let mut calls = world.sessions.values().flat_map(|session| session.calls.values());
            world.net.is_settled() && calls.all(|(_, call)| call.is_endless())
        })?;
        for _ in 0..300 {
            self.step()?;
        }
        let last = self.history.oldest(b"e/", 0..=self.history.revision).pop();
        let last = last.map(|kv| kv.value).unwrap_or_default();
        for (_, call) in self.sessions.values().flat_map(|session| session.calls.values()) {
            match call {
                Call::Watch(watches) => watches.check_end(&self.history)?,
                Call::Observe(told) if *told != last => {
                    return Err("an observer has not seen the final leader".to_owned());
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn until(&mut self, what: &str, mut is_so: impl FnMut(&World) -> bool) -> Check {
        for _ in 0..WAIT_STEPS_MAX {
            if is_so(self) {
                return Ok(());
            }
            self.step()?;
        }
        Err(format!("timed out waiting for: {what}"))
    }

    /// Replaces lost connections by new ones.
    fn connect(&mut self) {
        let machines = &self.net.machines;
        let is_lost = |session: &Session| session.client.is_lost(&machines[session.client.at]);
        let lost = self.sessions.extract_if(.., |_, session| is_lost(session));
        for (_, session) in lost.collect::<Vec<_>>() {
            self.lose(session);
        }
        while self.sessions.len() < CLIENTS {
            let at = self.random.below(MEMBERS) as usize;
            let (machine, now_ms) = (&mut self.net.machines[at], self.net.now_ms);
            if !machine.runs(now_ms) {
                return;
            }
            let client = Client::new(at, machine, now_ms);
            self.last_session += 1;
            self.sessions.insert(self.last_session, Session { client, calls: BTreeMap::new() });
        }
    }

    /// Records that a simulated client has lost its connection, so that its pending calls will never get responses.
    pub fn lose(&mut self, session: Session) {
        for (_, call) in session.calls.into_values() {
            if let Call::Contender(index) = call
                && let Some(contender) = self.contenders.get_mut(index)
            {
                contender.lose();
            }
        }
    }

    /// Picks a random simulated client whose member is running, and returns its ID.
    pub fn pick(&mut self) -> Option<u64> {
        let runs = |session: &Session| self.net.machines[session.client.at].runs(self.net.now_ms);
        let usable = self.sessions.iter().filter(|(_, session)| runs(session));
        let ids: Vec<u64> = usable.map(|(id, _)| *id).collect();
        one_of(&mut self.random, &ids)
    }

    /// Makes a call from a random simulated client whose member is running. Does nothing if there is none.
    pub fn call(&mut self, path: &str, message: &impl prost::Message, call: Call) {
        let Some(id) = self.pick() else { return };
        let Some(Session { client, calls }) = self.sessions.get_mut(&id) else { return };
        let fixture = &mut self.net.machines[client.at].fixture;
        let stream = client.call(fixture, path, message);
        calls.insert(stream, (self.net.now_ms, call));
    }

    pub fn value(&mut self) -> Bytes {
        self.last_value += 1;
        format!("v{}", self.last_value).into()
    }
}
