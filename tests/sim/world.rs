//! The simulated world of one seed: virtual time, members, network and clients, all on one thread.
//!
//! Events are processed from a queue in time order. An input wakes its member. Shortly afterwards the member runs an
//! event-loop iteration (a *turn*) that takes all pending inputs, as the production reactor does. Raft's invariants are
//! checked after each step of a member, and its state after each applied batch.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fmt::Display;

use ringd::internals::serving::Save;
use ringd::mutants::{self, Mutant};
use ringd::node::io::{self, Io, Now, Queue, Work};
use ringd::node::{PageLoad, SnapshotOp};
use ringd::store;
use rustc_hash::FxHashMap;

use crate::archive::Archive;
use crate::calls::{ClientConn, Conn, Sent};
use crate::client::{Client, Role};
use crate::committed::{Check, CommittedHistory};
use crate::contender::Conduct;
use crate::disasters::{Minority, Restore, Stage};
use crate::disk::Done;
use crate::history::{History, OpId};
use crate::invariants::RaftInvariants;
use crate::leases::Leases;
use crate::life::{LifeEvent, LifeState};
use crate::locks::Claim;
use crate::member::{Input, LEASE_TTL_MIN_S, Member, Process};
use crate::net::{Net, SocketId};
use crate::params::{Fault, Params};
use crate::proposals::Proposals;
use crate::random::{Concern, Random};
use crate::rounds::RoundEvent;
use crate::shadow::Record;
use crate::table::Table;
use crate::trace::{Trace, What};
use crate::workers::Mail;

/// Interval at which an operation on a stalled disk checks whether the stall has ended.
pub const STALL_LOOK_US: u64 = 100_000;

const NOTES_MAX: usize = 300;

pub enum Event {
    Turn,
    LogDone(u64, wal::OpId),
    StoreDone(u64, store::OpId),
    SnapshotDone(u64, SnapshotOp),
    Loaded(u64, PageLoad),
    Mail(u64, Mail),
    Arrive(SocketId),
    Sent(Conn, Sent),
    /// Bytes from a server reach a client. The fields are the connection, the bytes (`None` closes the connection), and
    /// the time at which the server sent them.
    Said(Conn, Option<Vec<u8>>, u64),
    /// Runs the checks that repeat every simulated second, such as the check that no call has waited too long for its
    /// response.
    Audit,
    Start,
    /// A client's pause between two requests is over, and it sends its next request.
    Wake,
    ClientTimeout(OpId),
    /// A client that competes for a lock or an election renews its lease.
    KeepAlive,
    Fault,
    /// The current leader crashes.
    CrashLeader,
    /// A learner is promoted to a voter.
    Promote,
    /// A candidate from outside the cluster sends a member a vote request for a higher term.
    Outsider,
    Heal(Vec<(u64, u64)>),
    DiskHasSpace,
    Disaster(Stage),
    /// A job of the backup reaches the object store.
    Archive(u64, Box<ringd::archive::Job>),
    /// The write of a small file ends.
    Save(u64, Save),
    Round(u64, RoundEvent),
    Life(LifeEvent),
}

struct Planned {
    at_us: u64,
    number: u64,
    whose: u64,
    /// The scheduled event. It is boxed so that the entries of the priority queue stay small and are cheap to move.
    event: Box<Event>,
}

impl PartialEq for Planned {
    fn eq(&self, other: &Planned) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Planned {}

impl PartialOrd for Planned {
    fn partial_cmp(&self, other: &Planned) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Planned {
    fn cmp(&self, other: &Planned) -> std::cmp::Ordering {
        (self.at_us, self.number).cmp(&(other.at_us, other.number))
    }
}

pub struct World {
    pub seed: u64,
    pub params: Params,
    pub now_us: u64,
    plan: BinaryHeap<Reverse<Planned>>,
    planned: u64,
    pub members: Table<Member>,
    pub clients: Vec<Client>,
    pub lines: BTreeMap<Conn, ClientConn>,
    pub last_conn: Conn,
    pub received_bytes: usize,
    pub net: Net,
    /// ID of a member that clients must not choose for new connections, if there is one.
    pub avoided_by_clients: Option<u64>,
    pub committed_history: CommittedHistory,
    pub history: History,
    pub invariants: RaftInvariants,
    pub minority: Option<Minority>,
    pub restore: Option<Restore>,
    pub archive: Archive,
    pub leases: Leases,
    pub proposals: Proposals,
    pub claims: Vec<Claim>,
    pub conduct: Conduct,
    pub trace: Trace,
    pub counts: FxHashMap<&'static str, u64>,
    pub faults: BTreeMap<Fault, u64>,
    /// How often each instrumented branch of the Raft code was reached, summed over all members. Indexed by
    /// `raft::Mark`.
    pub marks: Vec<u64>,
    pub network: Random,
    pub nemesis: Random,
    pub crashes: Random,
    pub turns: Random,
    pub disasters: Random,
    /// Whether the simulator has stopped injecting faults and has repaired the existing ones.
    pub is_healed: bool,
    pub clients_stop: bool,
    /// Successful writes that were sent at or after this time are counted in `new_writes`.
    pub wrote_since_us: Option<u64>,
    pub new_writes: u64,
    pub refused_proposals: Vec<u64>,
    pub next_member: u64,
    /// The addresses in DNS, and since when.
    pub dns: Vec<(u64, Vec<u64>)>,
    pub life: LifeState,
    pub life_faults: BTreeMap<String, u64>,
    /// The latest events in the lives of the members, for the report of a failure.
    pub notes: VecDeque<String>,
}

impl World {
    pub fn new(seed: u64, params: Params) -> World {
        let members =
            (1..=params.members).map(|id| (id, Member::new(id, seed, &params, false))).collect();
        let clients = (1..=params.clients + params.lockers + params.candidates + params.observers)
            .map(|number| Client::new(number, Concern::Clients.random(seed, number), &params))
            .collect();
        let mut world = World {
            seed,
            now_us: 0,
            plan: BinaryHeap::new(),
            planned: 0,
            members,
            clients,
            lines: BTreeMap::new(),
            last_conn: 0,
            received_bytes: 0,
            net: Net::default(),
            avoided_by_clients: None,
            committed_history: CommittedHistory::new(params.members, LEASE_TTL_MIN_S),
            history: History::default(),
            invariants: RaftInvariants::default(),
            minority: None,
            restore: None,
            archive: Archive::new(seed),
            leases: Leases::new(2 * params.skew_ppm),
            proposals: Proposals::default(),
            claims: Vec::new(),
            conduct: Conduct::Careless,
            trace: Trace::new(),
            counts: FxHashMap::default(),
            faults: BTreeMap::new(),
            marks: vec![0; ringd::raft::Mark::ALL.len()],
            network: Concern::Network.random(seed, 0),
            nemesis: Concern::Faults.random(seed, 0),
            crashes: Concern::Crashes.random(seed, 0),
            turns: Concern::Turns.random(seed, 0),
            disasters: Concern::Disasters.random(seed, 0),
            is_healed: false,
            clients_stop: false,
            wrote_since_us: None,
            new_writes: 0,
            refused_proposals: Vec::new(),
            next_member: params.members + 1,
            dns: Vec::new(),
            life: LifeState::default(),
            life_faults: BTreeMap::new(),
            notes: VecDeque::new(),
            params,
        };
        for id in world.member_ids() {
            let at_us = world.crashes.below(200_000);
            world.plan(at_us, id, Event::Start);
        }
        for number in 1..=world.clients.len() as u64 {
            let at_us = world.crashes.below(500_000);
            world.think(number, at_us);
            if matches!(world.client(number).role, Role::Contender(_)) {
                world.plan(at_us, number, Event::KeepAlive);
            }
        }
        let first = world.nemesis.around(world.params.fault_every_us);
        world.plan(first, 0, Event::Fault);
        world.plan(0, 0, Event::Audit);
        world.plan_disaster();
        world.publish_dns();
        world.begin_life();
        world
    }

    pub fn member_ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    pub fn process(&mut self, id: u64) -> &mut Process {
        self.members.get_mut(&id).and_then(|it| it.process.as_mut()).expect("the member runs")
    }

    /// The time on a member's clock.
    pub fn own_ms(&self, id: u64) -> u64 {
        self.members[&id].clock.ms(self.now_us)
    }

    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub fn plan(&mut self, at_us: u64, whose: u64, event: Event) {
        self.planned += 1;
        let number = self.planned;
        self.plan.push(Reverse(Planned { at_us, number, whose, event: Box::new(event) }));
    }

    /// Panics with the seed and the simulated time if a check has failed.
    pub fn require(&self, check: Check) {
        if let Err(complaint) = check {
            panic!("seed {}, at {:.3} s: {complaint}", self.seed, self.now_us as f64 / 1e6);
        }
    }

    pub fn require_that(&self, holds: bool, complaint: impl Display) {
        self.require(if holds { Ok(()) } else { Err(complaint.to_string()) });
    }

    pub fn note(&mut self, id: u64, what: impl Display) {
        if self.notes.len() == NOTES_MAX {
            // The first notes have the faults, and a member that fails may repeat itself for minutes.
            self.notes.remove(NOTES_MAX * 2 / 3);
        }
        self.notes.push_back(format!("{:8.3} host {id}: {what}", self.now_us as f64 / 1e6));
    }

    /// The host of the member that has led last.
    pub fn last_leader(&self) -> Option<u64> {
        let leaders = self.members.values().filter_map(|it| Some((it.node()?.raft(), it.id)));
        let leader =
            leaders.filter(|(raft, _)| raft.is_leader()).max_by_key(|(raft, _)| raft.term());
        let elected = self.invariants.last_leader().map(|(_, id)| id % crate::volume::HOSTS_MAX);
        elected.or(leader.map(|(_, id)| id))
    }

    pub fn run_until(&mut self, end_us: u64) {
        while self.plan.peek().is_some_and(|Reverse(next)| next.at_us <= end_us) {
            let Some(Reverse(next)) = self.plan.pop() else { break };
            self.now_us = next.at_us;
            crate::log::CURRENT.set((next.at_us, next.whose));
            self.happen(next.whose, *next.event);
        }
        self.now_us = end_us;
    }

    fn happen(&mut self, whose: u64, event: Event) {
        match event {
            Event::Turn => self.turn_if_due(whose),
            Event::LogDone(incarnation, op) => {
                self.disk_done(whose, incarnation, DiskOp::Log(op));
                self.write_on(whose);
            }
            Event::StoreDone(incarnation, op) => {
                self.disk_done(whose, incarnation, DiskOp::Store(op));
            }
            Event::SnapshotDone(incarnation, op) => self.snapshot_done(whose, incarnation, op),
            Event::Loaded(incarnation, load) => self.pages_loaded(whose, incarnation, load),
            Event::Mail(incarnation, mail) => self.mail_arrives(whose, incarnation, mail),
            Event::Arrive(socket) => self.arrive(socket),
            Event::Sent(conn, sent) => self.reach_member(whose, conn, sent),
            Event::Said(conn, bytes, sent_us) => self.client_receives(conn, bytes, sent_us),
            Event::Audit => {
                let claims = self.check_claims();
                self.require(
                    claims.and(self.find_open_call(false)).and(self.check_refusals(false)),
                );
                self.audit_archive();
                self.plan(self.now_us + 1_000_000, 0, Event::Audit);
            }
            Event::Start => self.start(whose),
            Event::Wake => self.wake(whose),
            Event::ClientTimeout(op) => self.client_times_out(whose, op),
            Event::KeepAlive => self.keep_alive(whose),
            Event::Fault => self.next_fault(),
            Event::Disaster(stage) => self.continue_disaster(stage),
            Event::Archive(incarnation, job) => self.run_archive_job(whose, incarnation, *job),
            Event::Save(incarnation, save) => self.save(whose, incarnation, save),
            Event::Round(incarnation, event) => self.continue_round(whose, incarnation, event),
            Event::Life(event) => self.life_event(whose, event),
            Event::CrashLeader => self.crash_leader(),
            Event::Promote => self.inflict(Fault::Promote),
            Event::Outsider => self.ask_as_outsider(whose),
            Event::Heal(links) => {
                self.trace.note(self.now_us, 0, What::Heal);
                for link in links {
                    self.net.cut.remove(&link);
                    self.net.firewalled.remove(&link);
                }
            }
            Event::DiskHasSpace => {
                if let Some(member) = self.members.get_mut(&whose) {
                    member.log_disk.is_full = false;
                    member.store_disk.is_full = false;
                }
            }
        }
    }

    // Members.

    pub fn stop(&mut self, id: u64) {
        self.collect_marks(id);
        if !self.members.get(&id).is_some_and(Member::is_running) {
            return;
        }
        self.note_stop(id);
        self.members.get_mut(&id).expect("it runs").stop(&mut self.crashes);
        if let Some((member, _, invariants)) = self.history_of(id) {
            invariants.stopped(member.facts.id);
        }
        self.trace.note(self.now_us, id, What::Stop);
        self.close_sockets(id);
        self.close_client_conns(id);
    }

    pub fn collect_marks(&mut self, id: u64) {
        if let Some(process) = self.members.get(&id).and_then(|member| member.process.as_ref()) {
            for (mark, count) in process.server.node().raft().marks() {
                self.marks[mark as usize] += count;
            }
        }
    }

    /// Schedules an event-loop iteration for member `id` now. Needed after the simulator has called the member's server
    /// directly, because only input queued in its inbox wakes it automatically.
    pub fn wake_member(&mut self, id: u64) {
        self.plan_turn(id, self.now_us);
    }

    fn plan_turn(&mut self, id: u64, at_us: u64) {
        let Some(process) = self.members.get_mut(&id).and_then(|m| m.process.as_mut()) else {
            return;
        };
        let at_us = at_us.max(process.paused_until_us);
        if process.turn_at_us.is_none_or(|planned| at_us < planned) {
            process.turn_at_us = Some(at_us);
            self.plan(at_us, id, Event::Turn);
        }
    }

    /// Queues an input for a member and schedules its next event-loop iteration.
    pub fn input(&mut self, id: u64, input: Input) {
        let busy_us = match self.params.turn_us {
            0 => 0,
            turn_us => self.turns.below(turn_us),
        };
        let Some(process) = self.members.get_mut(&id).and_then(|m| m.process.as_mut()) else {
            return;
        };
        process.inbox.push_back(input);
        self.plan_turn(id, self.now_us + busy_us);
    }

    fn turn_if_due(&mut self, id: u64) {
        let Some(process) = self.members.get_mut(&id).and_then(|m| m.process.as_mut()) else {
            return;
        };
        if process.turn_at_us != Some(self.now_us) {
            return;
        }
        process.turn_at_us = None;
        if process.paused_until_us > self.now_us {
            let until_us = process.paused_until_us;
            self.plan_turn(id, until_us);
            return;
        }
        self.turn(id);
    }

    /// Runs one event-loop iteration of member `id`, with the same steps as the production event loop.
    fn turn(&mut self, id: u64) {
        let (now_us, now_ms) = (self.now_us, self.own_ms(id));
        let now = self.io_time(id);
        self.set_wall_clock(id);
        let cost = self.cost(id);
        while let Some(input) = self.process(id).inbox.pop_front() {
            let server = &mut self.process(id).server;
            match input {
                Input::Message(from, message) => self.deliver(id, from, *message),
                Input::Peer(socket, packet) => self.receive_packet(id, socket, packet),
                Input::Client(conn, sent) => self.serve(id, conn, sent),
                Input::Mail(mail) => self.open_mail(id, mail),
                Input::Io(done) => {
                    let is_log = matches!(done, io::Done::Log(_));
                    server.handle_io(done, now);
                    if is_log {
                        self.check_invariants(id);
                    }
                }
                Input::Snapshot(op, full) => self.snapshot_answer(id, op, full),
            }
        }
        if self.process(id).server.begin_turn(now_ms) > 0 {
            self.check_invariants(id);
            self.start_disk_ops(id);
            self.send_messages(id);
            if let Some(pause_us) = self.process(id).pause_after_send_us.take() {
                self.process(id).paused_until_us = self.now_us + pause_us;
                self.date_entries(id);
                return self.wake_member(id);
            }
        }
        let process = self.process(id);
        if let Err(corruption) = process.server.turn(now_ms) {
            return self.end_damaged(id, corruption.to_string());
        }
        self.charge_turn(id, cost);
        let process = self.process(id);
        process.is_open = process.is_open || process.server.is_ready();
        // The scrubber's read takes no simulated time.
        process.server.drive(&[Queue::Scrub], now, |_| Some(io::Done::Scrub));
        let node = process.server.node();
        let what = What::Turn {
            term: node.raft().term().0,
            commit: node.raft().commit_index().0,
            applied: node.applier.applied_index(),
            leads: node.raft().is_leader(),
        };
        self.trace.note(now_us, id, what);
        self.check_invariants(id);
        self.check_appended(id);
        self.tick_transport(id);
        self.send_messages(id);
        if self.params.reads_log {
            self.read_log(id);
        }
        self.start_disk_ops(id);
        self.check_state(id);
        self.start_archive_jobs(id);
        self.send_client_output(id);
        self.turn_threads(id);
        self.hold_write(id);
        self.plan_next_turn(id);
        if self.params.life.is_some() {
            self.member(id).last_served_us = now_us;
            self.note_acknowledged(id);
            self.follow_wrong_key(id);
            self.check_members_of(id);
        }
        self.after_turn(id);
    }

    /// Tells member `id` that its responses have been sent. The member may then delay its next log write briefly, to
    /// include those clients' next requests. If it does, this schedules an event-loop iteration for the end of the
    /// delay.
    fn hold_write(&mut self, id: u64) {
        if !self.params.holds_writes {
            return;
        }
        let now_us = self.now_us;
        let process = self.members.get_mut(&id).and_then(|member| member.process.as_mut());
        let wait_us = process.and_then(|process| process.server.responses_sent(now_us));
        if let Some(wait_us) = wait_us {
            self.count("writes of the log that were held back");
            self.plan_turn(id, now_us + wait_us.max(1));
        }
    }

    pub fn retire(&mut self, id: u64) {
        self.stop(id);
        self.lose_witness(id);
        self.shelve(id);
        self.members.remove(&id);
    }

    /// Asserts that no write was committed after its client was told that the server had refused it.
    pub fn expect_rejected_not_committed(&self) {
        for id in &self.refused_proposals {
            let found = self.committed_history.index_of(*id);
            assert_eq!(found, None, "seed {}: {id:x} was refused, and is committed", self.seed);
        }
    }

    fn plan_next_turn(&mut self, id: u64) {
        let now_us = self.now_us;
        let Some(member) = self.members.get_mut(&id) else { return };
        let now_ms = member.clock.ms(now_us);
        let Some(process) = member.process.as_ref() else { return };
        let deadline_ms =
            process.server.next_deadline(now_ms).min(process.transport.next_deadline_ms());
        let of_threads = process.threads.iter().map(|thread| thread.worker.next_deadline(now_ms));
        let deadline_ms = of_threads.fold(deadline_ms, u64::min);
        let at_us = member.clock.when(deadline_ms).max(now_us + 50);
        self.plan_turn(id, at_us);
    }

    pub fn check_invariants(&mut self, id: u64) {
        let Some((member, committed_history, invariants)) = self.history_of(id) else { return };
        let Some(process) = member.process.as_ref() else { return };
        let check =
            invariants.after_step(member.facts.id, process.server.node().raft(), committed_history);
        self.require(check);
        self.check_leases();
    }

    fn check_appended(&mut self, id: u64) {
        self.recognise_appended(id);
        let process = self.members[&id].process.as_ref().expect("it has a turn");
        let check = self.proposals.after_turn(id, process.server.node().raft(), self.now_us);
        self.require(check);
    }

    /// Passes the newly committed lease grants and revocations to the checker that detects early lease expiry.
    pub fn check_leases(&mut self) {
        while let Some(change) = self.committed_history.lease_changes.pop_front() {
            let by_client = self.proposals.is_of_client(change.proposal);
            let check = self.leases.committed(change, by_client, self.now_us);
            self.require(check);
        }
    }

    fn check_state(&mut self, id: u64) {
        let now_us = self.now_us;
        let Some((member, committed_history, _)) = self.history_of(id) else { return };
        let check = member
            .compare(committed_history, now_us)
            .map_err(|error| format!("member {id}: {error}"));
        self.require(check);
    }

    // Disks.

    /// Returns the current time in the form that member `id`'s server takes when it starts or completes disk I/O.
    pub fn io_time(&mut self, id: u64) -> Now {
        let us = if self.params.holds_writes { self.now_us } else { u64::MAX };
        Now { ms: self.own_ms(id), us }
    }

    fn start_disk_ops(&mut self, id: u64) {
        let (now_us, now) = (self.now_us, self.io_time(id));
        let mut events = Vec::new();
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(process) = member.process.as_mut() else { return };
        let mut logged = Vec::new();
        let log = if self.params.writes_ahead { Queue::LogAhead } else { Queue::Log };
        let queues = [log, Queue::Store, Queue::Snapshot, Queue::PageLoad];
        process.server.drive(&queues, now, |work| {
            if let Work::Log(op_id, op) | Work::LogAhead(op_id, op) = &work
                && let wal::Op::Write { segment, offset, data } = op
            {
                let records = Record::of_write(*segment, *offset, data);
                logged.extend(member.shadow.write(*op_id, records));
            }
            let incarnation = member.incarnation;
            let (event, (least, most)) = match work {
                Work::LogAhead(op_id, op) => {
                    process.write_ahead = Some((op_id, op));
                    return None;
                }
                Work::Log(op_id, op) => {
                    member.log_disk.start(op_id, op);
                    (Event::LogDone(incarnation, op_id), self.params.log_write_us)
                }
                Work::Store(op_id, op) => {
                    member.store_disk.start(op_id, op, &mut member.random);
                    (Event::StoreDone(incarnation, op_id), self.params.store_op_us)
                }
                Work::Snapshot(op) => {
                    if let (SnapshotOp::Store(op_id, op), Some(disk)) = (&op, &mut member.incoming)
                    {
                        disk.start(*op_id, op.clone(), &mut member.random);
                    }
                    (Event::SnapshotDone(incarnation, op), self.params.store_op_us)
                }
                Work::PageLoad(load) => (Event::Loaded(incarnation, load), self.params.store_op_us),
                _ => unreachable!("no other queue is polled"),
            };
            events.push((now_us + member.random.between(least, most), event));
            None
        });
        for (at_us, event) in events {
            self.plan(at_us, id, event);
        }
        let is_older = self.members.get(&id).is_some_and(|member| member.level_max == 1);
        for (index, term, entry) in logged {
            if is_older && entry.is_newer() {
                let complaint = "gets an entry that its release does not know";
                self.require(Err(format!("member {id} {complaint}: {entry:?}")));
            }
            let Some((_, committed_history, _)) = self.history_of(id) else { continue };
            let check = committed_history.logged(index, term, entry);
            self.require(check);
        }
        self.check_leases();
    }

    /// Starts member `id`'s queued log write if the previous log write has completed. This happens without waiting for
    /// the member's next event-loop iteration.
    fn write_on(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id).filter(|it| !it.log_disk.is_writing()) else {
            return;
        };
        let Some((op_id, op)) = member.process.as_mut().and_then(|it| it.write_ahead.take()) else {
            return;
        };
        member.log_disk.start(op_id, op);
        let took_us = member.random.between(self.params.log_write_us.0, self.params.log_write_us.1);
        let done = Event::LogDone(member.incarnation, op_id);
        self.plan(self.now_us + took_us, id, done);
        self.count("writes of the log that were handed out ahead");
    }

    fn pages_loaded(&mut self, id: u64, incarnation: u64, load: PageLoad) {
        if let Some(member) = self.members.get(&id).filter(|it| it.incarnation == incarnation) {
            load.parts.into_iter().for_each(|part| member.store_disk.set_cached(part, true));
            self.count("loads of pages");
            self.input(id, Input::Io(io::Done::PageLoad(load.number)));
        }
    }

    fn disk_done(&mut self, id: u64, incarnation: u64, op: DiskOp) {
        let now_us = self.now_us;
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.incarnation != incarnation || member.process.is_none() {
            return;
        }
        if member.stalled_until_us > now_us {
            let again = match op {
                DiskOp::Log(op) => Event::LogDone(incarnation, op),
                DiskOp::Store(op) => Event::StoreDone(incarnation, op),
            };
            // Looked at again from time to time: healing ends a stall early.
            let at_us = member.stalled_until_us.min(now_us + STALL_LOOK_US);
            self.plan(at_us, id, again);
            return;
        }
        if member.store_disk.is_syncing() && std::mem::take(&mut member.crashes_in_sync) {
            self.count("crashes during a sync of the store");
            self.crash(id);
            return;
        }
        if std::mem::take(&mut member.fails_next) {
            if mutants::is_on(Mutant::FailedIsDone) {
                let input = match op {
                    DiskOp::Log(op) => {
                        member.log_disk.lose(op);
                        Input::Io(io::Done::Log(op))
                    }
                    DiskOp::Store(op) => {
                        member.store_disk.lose(op);
                        Input::Io(io::Done::Store(op))
                    }
                };
                self.input(id, input);
                return;
            }
            // A failed operation ends the process, and nothing else may happen.
            self.count("failed operations of a disk");
            self.stop(id);
            let down_us = self.crashes.around(self.params.down_us);
            self.plan(now_us + down_us, id, Event::Start);
            return;
        }
        let input = match op {
            DiskOp::Log(op) => {
                self.trace.note(now_us, id, What::LogDone);
                match member.log_disk.complete(op) {
                    Done::Done => {
                        member.shadow.write_done(op);
                        Input::Io(io::Done::Log(op))
                    }
                    Done::NoSpace => Input::Io(io::Done::LogNoSpace(op)),
                }
            }
            DiskOp::Store(op) => {
                self.trace.note(now_us, id, What::StoreDone);
                match member.store_disk.complete(op) {
                    Done::Done => Input::Io(io::Done::Store(op)),
                    Done::NoSpace => Input::Io(io::Done::StoreNoSpace(op)),
                }
            }
        };
        if matches!(input, Input::Io(io::Done::LogNoSpace(_) | io::Done::StoreNoSpace(_))) {
            self.member(id).has_stale_outline = true;
            self.count("operations without room on the disk");
        }
        self.input(id, input);
    }
}

#[derive(Clone, Copy)]
enum DiskOp {
    Log(wal::OpId),
    Store(store::OpId),
}
