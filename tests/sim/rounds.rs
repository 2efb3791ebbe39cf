//! Rounds of reports, and the DNS that leads to the peers. A report travels whole, on a connection of its own.

use ringd::autopilot::{ROUND_TIMEOUT_MS, Report, Response, WAITING_INTERVAL_MS};
use ringd::internals::life::Life;
use ringd::internals::serving::Round;
use ringd::internals::waiting::{Step, Waiting};

use crate::member::url_of;
use crate::world::{Event, World};

/// The longest time for which DNS serves an old list of addresses.
const DNS_STALE_US: u64 = 30_000_000;

/// The steps of a round. Each belongs to one process of the asking host.
pub enum RoundEvent {
    /// A waiting process begins its next round.
    Begin,
    /// The request arrives at the host with this number, whose response has this place.
    Request(u64, usize, Box<Round>),
    End(Box<Round>),
}

impl World {
    /// Publishes the addresses of the hosts that should run, as a headless service does.
    pub fn publish_dns(&mut self) {
        let hosts = self.members.values().filter(|member| !member.is_stray);
        self.dns.push((self.now_us, hosts.map(|member| member.address).collect()));
    }

    fn look_up(&mut self) -> Vec<u64> {
        let is_stale = self.params.life.as_ref().is_some_and(|life| life.has_stale_dns);
        let age_us = if is_stale { self.network.below(DNS_STALE_US) } else { 0 };
        let at = self.dns.iter().rposition(|(since_us, _)| since_us + age_us <= self.now_us);
        let at = at.unwrap_or(0);
        if at + 1 < self.dns.len() {
            self.count("stale lookups");
        }
        self.dns[at].1.clone()
    }

    pub fn host_at(&self, url: &str) -> Option<u64> {
        self.members.values().find(|member| member.url == url).map(|member| member.id)
    }

    fn plan_round(&mut self, id: u64, after_us: u64, event: RoundEvent) {
        let incarnation = self.members[&id].incarnation;
        self.plan(self.now_us + after_us, id, Event::Round(incarnation, event));
    }

    pub fn begin_waiting(&mut self, id: u64, life: Life, waiting: Waiting) {
        self.member(id).waiting = Some(Box::new((life, waiting)));
        self.plan_round(id, 1, RoundEvent::Begin);
    }

    pub fn begin_round(&mut self, id: u64, round: Round) {
        let member = &self.members[&id];
        let addresses = match member.size {
            0 => Vec::new(),
            _ if member.knows_only_itself => vec![member.address],
            _ => self.look_up(),
        };
        let mut urls: Vec<String> = addresses.into_iter().map(url_of).collect();
        urls.extend(round.urls.iter().cloned());
        let (least_us, most_us) = self.params.delay_us;
        let mut took_us = 2 * most_us + 1;
        for (place, url) in urls.iter().enumerate() {
            let is_linked = |to: &u64| {
                let links = [(id, *to), (*to, id)];
                !self.net.silent.contains(to) && !links.iter().any(|it| self.net.cut.contains(it))
            };
            match self.host_at(url).filter(is_linked) {
                Some(to) => {
                    let delay_us = self.network.between(least_us, most_us);
                    let request = Box::new(round.clone());
                    self.plan_round(id, delay_us, RoundEvent::Request(to, place, request));
                }
                None => took_us = ROUND_TIMEOUT_MS * 1_000,
            }
        }
        let silent = |address| Response { address, report: Err("no response".to_owned()) };
        self.member(id).responses = urls.into_iter().map(silent).collect();
        self.plan_round(id, took_us, RoundEvent::End(Box::new(round)));
    }

    pub fn continue_round(&mut self, id: u64, incarnation: u64, event: RoundEvent) {
        let member = self.members.get(&id);
        if !member.is_some_and(|it| it.incarnation == incarnation && it.is_running()) {
            return;
        }
        match event {
            RoundEvent::Begin => {
                let volume = self.mounted(id);
                let waiting = &volume.member.waiting.as_ref().expect("it waits").1;
                if let Some(end) = waiting.must_end(&volume) {
                    return self.end(id, end);
                }
                let round = waiting.request();
                self.begin_round(id, round);
            }
            RoundEvent::Request(to, place, request) => {
                let is_lost = !self.is_healed && self.network.permille(self.params.loss);
                self.note_contact(id, to);
                if let Some(response) = self.ask(to, *request).filter(|_| !is_lost) {
                    self.member(id).responses[place].report = Ok(response);
                }
            }
            RoundEvent::End(round) => self.end_round(id, *round),
        }
    }

    /// Gives a request to the process on a host, and returns its response.
    pub fn ask(&mut self, id: u64, request: Round) -> Option<Report> {
        let member = self.members.get_mut(&id)?;
        let now_ms = member.clock.ms(self.now_us);
        if let Some(waiting) = &mut member.waiting {
            return Some(waiting.1.respond(&request, now_ms));
        }
        let process = member.process.as_mut().filter(|it| it.paused_until_us <= self.now_us)?;
        Some(ringd::internals::respond(process.server.node_mut(), request, now_ms))
    }

    fn end_round(&mut self, id: u64, round: Round) {
        let (now_us, now_ms) = (self.now_us, self.own_ms(id));
        let mut volume = self.mounted(id);
        let responses = std::mem::take(&mut volume.member.responses);
        if let Some(process) = &mut volume.member.process {
            process.is_asking = false;
            if process.paused_until_us <= now_us {
                process.serving.end_round(process.server.node_mut(), round, responses, now_ms);
            }
            return;
        }
        let mut state = volume.member.waiting.take().expect("it runs");
        let (life, waiting) = &mut *state;
        let before = waiting.status().to_owned();
        let mut step = waiting.decide(&responses, now_ms);
        if let Step::CarryOut(plan) = step {
            step = waiting.carried_out(plan.carry_out(&life.settings, &mut volume), now_ms);
        }
        match step {
            Step::Open => {
                life.created();
                self.open(id, life);
                self.note_created(id);
            }
            Step::End(end) => self.end(id, end),
            Step::Wait | Step::CarryOut(_) if self.members[&id].has_crashed() => {
                self.end(id, String::new().into());
            }
            Step::Wait | Step::CarryOut(_) => {
                if waiting.status() != before {
                    self.note(id, waiting.status());
                }
                self.member(id).waiting = Some(state);
                self.plan_round(id, WAITING_INTERVAL_MS * 1_000, RoundEvent::Begin);
            }
        }
    }
}
