//! The events of one run, and the network and the DNS between its hosts. Time is in milliseconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringd::autopilot::{ROUND_TIMEOUT_MS, Report, Response};
use ringd::node::{PeerMessage, SnapshotOp};
use ringd::raft::NodeId;

use super::checks::Ledger;
use super::host::{Host, Process};
use super::operator::Operator;
use crate::random::Random;

/// More hosts than the largest size, so that some have old volumes.
pub const HOSTS: usize = 8;
/// The longest time for which DNS serves an old list of addresses.
const DNS_STALE_MS: u64 = 30_000;
/// Interval at which the transport dials a peer that it cannot reach.
pub const DIAL_MS: u64 = 800;
/// Number of events that a failure prints.
const TRACE_MAX: usize = 1_000;

pub enum Event {
    Start,
    Turn,
    Dial,
    Log(wal::OpId),
    Store(ringd::store::OpId),
    Snapshot(SnapshotOp),
    /// A message with its cluster ID, sender and receiver.
    Message(u64, NodeId, NodeId, Box<PeerMessage>),
    BeginRound,
    /// The request of a round arrives. The fields are the asking host, its incarnation, and the place of the response.
    Request(usize, u64, usize, Box<Report>),
    EndRound,
    Write,
    Fault,
    Operate,
    Heal(Vec<(usize, usize)>),
}

pub struct World {
    pub seed: u64,
    pub now_ms: u64,
    pub random: Random,
    /// The events by time and order, each with its host and the incarnation of that host's process.
    plan: BTreeMap<(u64, u64), (usize, u64, Event)>,
    planned: u64,
    pub hosts: Vec<Host>,
    /// Directed links that drop everything.
    pub cut: BTreeSet<(usize, usize)>,
    /// The addresses in DNS, and since when.
    dns: Vec<(u64, Vec<u64>)>,
    pub operator: Operator,
    pub ledger: Ledger,
    pub counts: BTreeMap<&'static str, u64>,
    trace: VecDeque<String>,
    /// False if the members have ordinary flags, with which only damage is repaired.
    pub is_managed: bool,
    pub heartbeat_ms: u64,
    delay_ms: u64,
    /// Share of lost messages, in thousandths.
    pub loss: u64,
    pub has_stale_dns: bool,
}

pub fn url_of(address: u64) -> String {
    format!("https://a{address}:2380")
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut random = Random::new(seed);
        let is_managed = seed % 5 != 4;
        let size = random.pick(if is_managed { &[1, 3, 3, 3, 3, 5, 5, 7][..] } else { &[3, 3, 5] });
        let mut world = World {
            seed,
            now_ms: 0,
            plan: BTreeMap::new(),
            planned: 0,
            hosts: (0..HOSTS).map(Host::new).collect(),
            cut: BTreeSet::new(),
            dns: Vec::new(),
            operator: Operator::new(size, seed, &mut random),
            ledger: Ledger::default(),
            counts: BTreeMap::new(),
            trace: VecDeque::new(),
            is_managed,
            heartbeat_ms: random.pick(&[100, 250, 250]),
            delay_ms: random.pick(&[1, 5, 40]),
            loss: random.pick(&[0, 0, 10, 100]),
            has_stale_dns: !random.one_in(3),
            random,
        };
        world.install();
        [Event::Write, Event::Fault, Event::Operate]
            .into_iter()
            .for_each(|it| world.plan(500, 0, it));
        world
    }

    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub fn note(&mut self, at: usize, what: impl std::fmt::Display) {
        if self.trace.len() == TRACE_MAX {
            self.trace.pop_front();
        }
        self.trace.push_back(format!("{:8.3} m{at}: {what}", self.now_ms as f64 / 1e3));
    }

    pub fn plan(&mut self, after_ms: u64, at: usize, event: Event) {
        self.planned += 1;
        let planned = (at, self.hosts[at].incarnation, event);
        self.plan.insert((self.now_ms + after_ms, self.planned), planned);
    }

    pub fn run_for(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        while let Some(next) = self.plan.first_entry().filter(|next| next.key().0 <= end_ms) {
            let ((at_ms, _), (at, incarnation, event)) = next.remove_entry();
            self.now_ms = at_ms;
            let is_current = self.hosts[at].incarnation == incarnation;
            match event {
                Event::Write => self.write(),
                Event::Fault => self.next_fault(),
                Event::Operate => self.operate(),
                Event::Heal(links) => links.iter().for_each(|link| _ = self.cut.remove(link)),
                Event::Start => self.start(at),
                // Everything else was meant for a process that has ended since.
                _ if !is_current => {}
                Event::Turn => self.turn_if_due(at),
                Event::Dial => self.dial(at),
                Event::Log(_) | Event::Store(_) | Event::Snapshot(_) => self.disk_done(at, event),
                Event::Message(cluster, from, to, message) => {
                    self.deliver(at, (cluster, from, to), *message)
                }
                Event::BeginRound => self.begin_round(at),
                Event::Request(from, asked_in, slot, report) => {
                    self.respond(at, (from, asked_in, slot), *report)
                }
                Event::EndRound => self.end_round(at),
            }
        }
        self.now_ms = end_ms;
    }

    // DNS.

    /// Publishes the addresses of the hosts that should run, as a headless service does.
    pub fn publish_dns(&mut self) {
        let addresses = self.hosts.iter().filter(|host| host.exists).map(|host| host.address);
        self.dns.push((self.now_ms, addresses.collect()));
    }

    fn look_up(&mut self) -> Vec<u64> {
        let age_ms = if self.has_stale_dns { self.random.below(DNS_STALE_MS) } else { 0 };
        let at = self
            .dns
            .iter()
            .rposition(|(since_ms, _)| *since_ms + age_ms <= self.now_ms)
            .unwrap_or(0);
        if at + 1 < self.dns.len() {
            self.count("stale lookups");
        }
        self.dns[at].1.clone()
    }

    // The network.

    fn host_at(&self, url: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.exists && host.url == url)
    }

    fn is_linked(&self, one: usize, other: usize) -> bool {
        !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one))
    }

    fn delay(&mut self) -> u64 {
        self.random.between(1, self.delay_ms)
    }

    /// The host that the member on host `from` reaches when it dials the member `id`.
    fn dialled(&self, from: usize, id: NodeId) -> Option<usize> {
        let (_, urls) = self.hosts[from].node()?.peers().find(|(other, _)| *other == id)?;
        self.host_at(urls.first()?)
    }

    /// Sends a message on the connection that the sender has dialled, or else on the one that the receiver has.
    pub fn send(&mut self, from: usize, to: NodeId, message: PeerMessage) {
        let Some(own) = self.hosts[from].node().map(|node| node.metadata()) else { return };
        let Some(at) =
            self.hosts.iter().position(|it| it.node().is_some_and(|node| node.raft().id() == to))
        else {
            return;
        };
        let sender = NodeId(own.member_id);
        let is_connected =
            self.dialled(from, to) == Some(at) || self.dialled(at, sender) == Some(from);
        if is_connected && !self.cut.contains(&(from, at)) && !self.random.permille(self.loss) {
            let delay_ms = self.delay();
            self.plan(delay_ms, at, Event::Message(own.cluster_id, sender, to, Box::new(message)));
        }
    }

    fn deliver(
        &mut self,
        at: usize,
        (cluster, from, to): (u64, NodeId, NodeId),
        message: PeerMessage,
    ) {
        let now_ms = self.now_ms;
        let Some(node) = self.hosts[at].node_mut() else { return };
        let is_refused =
            node.settled_removal().is_some() && node.applier.cluster.is_removed(from.0);
        if node.raft().id() == to && node.metadata().cluster_id == cluster && !is_refused {
            node.receive(from, message, now_ms);
            self.wake(at, now_ms);
        }
    }

    /// Makes the handshakes of a member with its peers, as far as they tell either side anything.
    fn dial(&mut self, from: usize) {
        let Some(node) = self.hosts[from].node() else { return };
        let (own, now_ms) = (node.metadata(), self.now_ms);
        for id in node.peers().map(|(id, _)| id).collect::<Vec<_>>() {
            let Some(at) = self.dialled(from, id).filter(|at| self.is_linked(from, *at)) else {
                continue;
            };
            match &mut self.hosts[at].process {
                Process::Waiting { joiner, .. } => joiner.greeted(now_ms),
                Process::Member { node, .. }
                    if node.raft().id() == id
                        && node.settled_removal().is_some()
                        && node.applier.cluster.is_removed(own.member_id) =>
                {
                    let gone = Event::Message(
                        own.cluster_id,
                        id,
                        NodeId(own.member_id),
                        Box::new(PeerMessage::Gone),
                    );
                    self.plan(1, from, gone);
                }
                _ => {}
            }
        }
        self.plan(DIAL_MS, from, Event::Dial);
    }

    // Rounds of reports.

    fn begin_round(&mut self, from: usize) {
        let (report, mut urls) = match &self.hosts[from].process {
            Process::Waiting { joiner, .. } => (joiner.report(), joiner.leader_urls().to_vec()),
            Process::Member { node, .. } => (node.report(), node.leader_urls().to_vec()),
            Process::Down => return,
        };
        match self.is_managed {
            true => urls.extend(self.look_up().into_iter().map(url_of)),
            false => urls
                .extend(self.hosts.iter().filter(|host| host.exists).map(|host| host.url.clone())),
        }
        let mut took_ms = 2 * self.delay_ms + 1;
        for (slot, url) in urls.iter().enumerate() {
            match self.host_at(url).filter(|at| self.is_linked(from, *at)) {
                Some(at) => {
                    let request = Event::Request(
                        from,
                        self.hosts[from].incarnation,
                        slot,
                        Box::new(report.clone()),
                    );
                    let delay_ms = self.delay();
                    self.plan(delay_ms, at, request);
                }
                None => took_ms = ROUND_TIMEOUT_MS,
            }
        }
        let silent = |address| Response { address, report: Err("timed out".to_owned()) };
        self.hosts[from].responses = urls.into_iter().map(silent).collect();
        self.plan(took_ms, from, Event::EndRound);
    }

    fn respond(
        &mut self,
        at: usize,
        (from, incarnation, slot): (usize, u64, usize),
        request: Report,
    ) {
        let Some(response) = self.ask(at, request) else { return };
        if self.hosts[from].incarnation == incarnation && !self.random.permille(self.loss) {
            self.hosts[from].responses[slot].report = Ok(response);
        }
    }

    /// Gives a request to the process on host `at`, and returns its response.
    pub fn ask(&mut self, at: usize, request: Report) -> Option<Report> {
        match &mut self.hosts[at].process {
            Process::Waiting { joiner, .. } => {
                joiner.receive(&request, self.now_ms);
                Some(joiner.report())
            }
            Process::Member { node, .. } => Some(node.respond_to_report(request, self.now_ms)),
            Process::Down => None,
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.trace.iter().for_each(|line| eprintln!("{line}"));
            self.hosts.iter().for_each(|host| eprintln!("{}", host.describe()));
            eprintln!(
                "replay: AUTOPILOT_SEED={} cargo test --release --features internals --test sim autopilot -- --nocapture",
                self.seed
            );
        }
    }
}
