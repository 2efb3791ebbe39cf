//! A simulated cluster, whose members can be partitioned, paused and restarted.

use crate::membership::Member;
use crate::node::PeerMessage;
use crate::rpc::tests::fixture::Fixture;

pub const STEP_MS: u64 = 10;

pub struct Machine {
    pub fixture: Fixture,
    /// Identifies the current run of this machine's server process. It changes with each restart, which invalidates the
    /// clients' connections.
    pub process: u64,
    /// The time at which the stopped server process starts again. `None` unless it is stopped.
    starts_ms: Option<u64>,
    /// The process is paused until this time.
    paused_until_ms: u64,
    /// The member is partitioned from the others until this time.
    cut_until_ms: u64,
}

impl Machine {
    pub fn runs(&self, now_ms: u64) -> bool {
        self.starts_ms.is_none() && self.paused_until_ms <= now_ms
    }

    pub fn is_up(&self) -> bool {
        self.starts_ms.is_none()
    }
}

pub struct Net {
    pub machines: Vec<Machine>,
    wires: Vec<(u64, u64, PeerMessage)>,
    pub now_ms: u64,
}

impl Net {
    pub fn new(count: u64) -> Net {
        let member =
            |id| Member { id, peer_urls: vec![format!("http://m{id}")], ..Member::default() };
        let machine = |id| Machine {
            fixture: Fixture::member(id, (1..=count).map(member)),
            process: 0,
            starts_ms: None,
            paused_until_ms: 0,
            cut_until_ms: 0,
        };
        Net { machines: (1..=count).map(machine).collect(), wires: Vec::new(), now_ms: 0 }
    }

    /// Runs one event-loop iteration of each running member, and delivers their messages.
    pub fn step(&mut self) {
        self.now_ms += STEP_MS;
        let now_ms = self.now_ms;
        for machine in &mut self.machines {
            if machine.starts_ms.is_some_and(|at_ms| at_ms <= now_ms) {
                machine.starts_ms = None;
                machine.fixture.now_ms = now_ms;
                machine.fixture.restart();
            }
            if !machine.runs(now_ms) {
                continue;
            }
            machine.fixture.now_ms = now_ms - 1;
            machine.fixture.turn();
            machine.fixture.finish_log_write();
            let id = machine.fixture.id;
            for (to, message) in machine.fixture.server.take_messages() {
                self.wires.push((id, to.0, message));
            }
        }
        for (from, to, message) in std::mem::take(&mut self.wires) {
            if self.is_cut(from) || self.is_cut(to) {
                continue;
            }
            let machine = &mut self.machines[to as usize - 1];
            if machine.runs(now_ms) {
                machine.fixture.hear(from, message);
            }
        }
    }

    fn is_cut(&self, id: u64) -> bool {
        self.machines[id as usize - 1].cut_until_ms > self.now_ms
    }

    pub fn stop(&mut self, index: usize, for_ms: u64) {
        let machine = &mut self.machines[index];
        machine.process += 1;
        machine.starts_ms = Some(self.now_ms + for_ms);
    }

    pub fn pause(&mut self, index: usize, for_ms: u64) {
        self.machines[index].paused_until_ms = self.now_ms + for_ms;
    }

    pub fn cut(&mut self, index: usize, for_ms: u64) {
        self.machines[index].cut_until_ms = self.now_ms + for_ms;
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        for machine in &mut self.machines {
            machine.starts_ms = machine.starts_ms.map(|_| self.now_ms);
            machine.paused_until_ms = 0;
            machine.cut_until_ms = 0;
        }
    }

    /// The index of the leader, if there is one.
    pub fn leader(&self) -> Option<usize> {
        let leads = |machine: &Machine| {
            machine.runs(self.now_ms) && machine.fixture.server.node().raft().is_leader()
        };
        self.machines.iter().position(leads)
    }

    /// Whether there is a leader, and all members are ready and have the same applied index.
    pub fn is_settled(&self) -> bool {
        let applied = |machine: &Machine| machine.fixture.server.node().applier.applied_index();
        self.leader().is_some()
            && self.machines.iter().all(Machine::is_up)
            && self.machines.iter().all(|machine| machine.fixture.server.is_ready())
            && self.machines.iter().all(|machine| applied(machine) == applied(&self.machines[0]))
    }
}
