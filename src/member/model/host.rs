//! One machine. It drives [`Life`] and [`Waiting`] as the shell does, and knows nothing of the other machines.
//!
//! Time has two values. A round is either at 0, before every timeout, or at [`LATE_MS`], after all of them.

use std::rc::Rc;

use super::disk::{Applied, Backup, Data, Disk, Mounted, Room};
use super::shared::{Shared, subsets};
use super::{Model, Violation};
use crate::autopilot::{Report, Response, State, View};
use crate::member::failure::{Failure, Kind};
use crate::member::life::{Begin, Cause, End, Life, Retirement};
use crate::member::serving::Round;
use crate::member::settings::{Repair, Settings};
use crate::member::volume::{File, Volume, read_joining};
use crate::member::waiting::{Step, Waiting};

const LATE_MS: u64 = 100_000;
/// A status with one of these tells a person what to do.
const REMEDIES: [&str; 8] = [
    "restore a backup",
    "make room",
    "replace it with",
    "remove the member, and add it again",
    "give --ringd-restore-backup",
    "its own --name",
    "waiting for exactly",
    "to have the same --ringd-cluster-size",
];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Process {
    /// Nobody starts it.
    Unused,
    /// A supervisor starts it at some time.
    Stopped,
    /// With its report.
    Waiting(Shared<Waiting>, Shared<Report>),
    /// A member that follows has caught up, and takes part in each commit.
    Serving { is_following: bool },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Host {
    pub name: u8,
    pub address: u8,
    /// The value of `--ringd-cluster-size`.
    pub size: usize,
    pub disk: Disk,
    pub last_id: u64,
    pub process: Process,
    /// Whether the next read of the log fails.
    pub fails_to_read: bool,
}

/// What happens to a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// With etcd's flags and no data: the ID under which a person has added it, and the members.
    Start(Option<(u64, Shared<Applied>)>),
    /// A round that reaches any of `peers`. Stale DNS hides the others.
    Rounds {
        peers: Vec<Shared<Report>>,
        is_any_silent: bool,
        is_dialled: bool,
    },
    Round {
        peers: Vec<Shared<Report>>,
        is_any_silent: bool,
        is_dialled: bool,
        is_late: bool,
    },
    Request(Shared<Report>),
    Retire,
    Removed,
    Orphaned,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub host: Host,
    /// Whether this is the state after a durable step, which only a fault leaves behind.
    pub is_interrupted: bool,
    /// Whether the process has told a person what to do.
    pub has_advice: bool,
    pub is_restored: bool,
    pub violation: Option<Violation>,
}

impl Host {
    pub fn url(&self) -> String {
        format!("http://host{}:2380", self.address)
    }

    /// The data of the member that runs here.
    pub fn serving(&self) -> Option<&Data> {
        self.disk.data.as_ref().filter(|_| matches!(self.process, Process::Serving { .. }))
    }

    /// The report of a process that waits and asks to join.
    pub fn request(&self) -> Option<&Shared<Report>> {
        match &self.process {
            Process::Waiting(_, report) if report.waiting().is_some() => Some(report),
            _ => None,
        }
    }

    pub fn member_report(&self, leader: Option<u64>) -> Report {
        let data = self.serving().expect("a member");
        let Applied { cluster, spec } = &*data.applied;
        let view = View {
            cluster: cluster.id,
            history: data.history(),
            members: cluster.members().cloned().collect(),
            leader,
            has_state: data.has_state,
            is_settled: true,
            removed: cluster.removed().collect(),
            spec: spec.clone(),
            obstacle: String::new(),
        };
        let (name, state) = (format!("m{}", self.name), State::Member(view));
        Report { name, id: data.id, peer_urls: vec![self.url()], size: self.size, state }
    }
}

impl Model {
    /// All that can follow from `event`.
    pub fn outcomes(&self, host: &Host, backup: Backup, event: Event) -> Rc<Vec<Outcome>> {
        self.outcomes.get((host.clone(), backup, event), |(_, _, event)| {
            let Event::Rounds { peers, is_any_silent, is_dialled } = event else {
                return Rc::new(Run::new(self, host, backup).handle(event));
            };
            let (mut all, is_dialled) = (Vec::new(), *is_dialled);
            let complete = (peers.clone(), *is_any_silent, true);
            let rounds = subsets(peers).map(|peers| (peers, false, false)).chain([complete]);
            for (peers, is_any_silent, is_complete) in rounds {
                for is_late in [false, true] {
                    let round =
                        Event::Round { peers: peers.clone(), is_any_silent, is_dialled, is_late };
                    for outcome in self.outcomes(host, backup, round).iter() {
                        // Advice that only stale DNS brings out does not count.
                        let has_advice = outcome.has_advice && is_complete;
                        let outcome = Outcome { has_advice, ..outcome.clone() };
                        if !all.contains(&outcome) {
                            all.push(outcome);
                        }
                    }
                }
            }
            Rc::new(all)
        })
    }
}

/// A process during one event.
struct Run<'a> {
    host: &'a Host,
    settings: Settings,
    volume: Mounted<'a>,
    fails_to_read: bool,
    has_advice: bool,
}

impl<'a> Run<'a> {
    fn new(model: &'a Model, host: &'a Host, backup: Backup) -> Run<'a> {
        let mut settings = model.settings.clone();
        (settings.node.name, settings.size) = (format!("m{}", host.name), host.size);
        settings.peer_urls = vec![host.url()];
        let volume = Mounted::new(&model.stores, host.disk.clone(), backup, host.last_id);
        Run { host, settings, volume, fails_to_read: host.fails_to_read, has_advice: false }
    }

    fn handle(mut self, event: &Event) -> Vec<Outcome> {
        let life = Life::new(self.settings.clone(), None);
        let process = match (event, &self.host.process) {
            (Event::Start(added), _) => self.start(&life, added.as_ref()),
            (
                Event::Round { peers, is_any_silent, is_dialled, is_late },
                Process::Waiting(waiting, _),
            ) => {
                let (mut waiting, now_ms) = (Waiting::clone(waiting), LATE_MS * *is_late as u64);
                if *is_dialled {
                    waiting.greeted(now_ms);
                }
                let reports = peers.iter().map(|report| Ok(Report::clone(report)));
                let reports = reports.chain(is_any_silent.then(|| Err("timeout".to_owned())));
                let responses: Vec<_> =
                    reports.map(|report| Response { address: String::new(), report }).collect();
                self.round(life, waiting, &responses, now_ms)
            }
            (Event::Request(report), Process::Waiting(waiting, _)) => {
                let mut waiting = Waiting::clone(waiting);
                waiting.respond(&Round::new(Report::clone(report), Vec::new()), 0);
                keep_waiting(waiting)
            }
            (Event::Retire, _) => {
                let retirement = Retirement {
                    evidence: "lost".to_owned(),
                    may_be_replaced: true,
                    is_forced: false,
                    is_removed: false,
                    committed: Default::default(),
                };
                let end = life.retire(retirement, &mut self.volume);
                self.volume.disk.data.as_mut().expect("a member").has_retired = true;
                self.end(end)
            }
            (Event::Removed, _) => {
                // As `Serving::must_stop`, which needs a whole node.
                let data = self.host.serving().expect("a member");
                let is_repaired = self.settings.repair > Repair::Nothing
                    && (life.has_asked_to_join(&self.volume).expect("files")
                        || data.applied.spec.repair_of(data.id).is_some());
                self.end(match self.settings.is_self_managed() || is_repaired {
                    true => End::Restart(Cause::Removed(Default::default())),
                    false => End::Removed { was_ready: true },
                })
            }
            (Event::Orphaned, _) => self.end(End::Restart(Cause::Orphaned)),
            _ => unreachable!("{event:?}"),
        };
        let Mounted { disk, last_id, steps, is_restored, violation, .. } = self.volume;
        let outcome = |(disk, last_id), process, is_interrupted: bool| Outcome {
            host: Host { disk, last_id, process, fails_to_read: self.fails_to_read, ..*self.host },
            is_interrupted,
            has_advice: self.has_advice && !is_interrupted,
            is_restored,
            violation,
        };
        let interrupted = steps.into_iter().map(|step| outcome(step, Process::Stopped, true));
        interrupted.chain([outcome((disk, last_id), process, false)]).collect()
    }

    fn start(&mut self, life: &Life, added: Option<&(u64, Shared<Applied>)>) -> Process {
        if self.volume.disk.room == Room::Lost {
            self.volume.disk.room = Room::Lacking;
        }
        match life.begin(&self.volume) {
            Err(end) => self.end(end),
            Ok(Begin::Wait(reason)) => {
                keep_waiting(Waiting::begin(life, reason, &mut self.volume, 0).expect("room"))
            }
            Ok(Begin::Open) => {
                if let (None, Some((id, applied))) = (&self.volume.disk.data, added) {
                    self.volume.put_data(*id, applied.cluster.clone(), false);
                }
                self.open(life)
            }
        }
    }

    /// Stands for `Life::open`.
    fn open(&mut self, life: &Life) -> Process {
        let Some(data) = self.volume.disk.data.clone() else {
            return self.end(End::Failed("the member has already been bootstrapped".to_owned()));
        };
        if std::mem::take(&mut self.fails_to_read) || data.is_damaged {
            let failure = Failure { kind: Kind::Log, line: "bad checksum".to_owned() };
            return self.end(life.after_failure(failure, &self.volume));
        }
        self.volume.expect(!data.has_retired, Violation::RetiredMemberVotes);
        if read_joining(&self.volume).expect("a file").is_some_and(|it| it.id == data.id) {
            self.volume.remove(File::Joining).expect("a file");
        }
        self.volume.disk.data = Some(Data { has_run: true, ..data });
        Process::Serving { is_following: false }
    }

    fn round(
        &mut self,
        mut life: Life,
        mut waiting: Waiting,
        responses: &[Response],
        now_ms: u64,
    ) -> Process {
        let mut step = waiting.decide(responses, now_ms);
        if let Step::CarryOut(plan) = step {
            self.volume.plan = format!("{plan:?}");
            step = waiting.carried_out(plan.carry_out(&self.settings, &mut self.volume), 0);
        }
        match step {
            Step::Open => {
                life.created();
                self.open(&life)
            }
            Step::End(end) => self.end(end),
            Step::Wait | Step::CarryOut(_) => {
                self.has_advice = REMEDIES.iter().any(|it| waiting.status().contains(it));
                keep_waiting(waiting)
            }
        }
    }

    fn end(&mut self, end: End) -> Process {
        let cause = match end {
            End::Restart(Cause::ReadAgain { .. }) => Cause::ReadAgain { waited_ms: 0 },
            End::Restart(cause) => cause,
            End::Removed { .. } | End::Failed(_) => {
                self.has_advice = true;
                return Process::Stopped;
            }
        };
        self.start(&Life::new(self.settings.clone(), Some(cause)), None)
    }
}

/// Sets the clock back, and resets the status by a round without responses. Otherwise equal states would differ.
fn keep_waiting(mut waiting: Waiting) -> Process {
    waiting.greeted(0);
    assert!(matches!(waiting.decide(&[], 0), Step::Wait), "a process acts without any response");
    let report = Shared::new(waiting.request().report);
    Process::Waiting(Shared::new(waiting), report)
}
