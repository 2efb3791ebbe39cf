//! What happens to a cluster from outside: faults, and an operator who resizes it.

use ringd::autopilot::{Report, Resize, SIZES};
use ringd::membership::{Cluster, Member};
use ringd::proto::etcdserverpb::PutRequest;

use super::host::{Data, Host, Volume};
use super::world::{Event, HOSTS, World, url_of};
use crate::random::Random;

/// Interval at which the operator looks at a resize.
const OPERATE_MS: u64 = 300;

enum Resizing {
    /// `ringd resize` runs, as in the chart's hook. The hosts change when it has succeeded.
    Command(Resize),
    /// The flag has changed. These hosts have yet to be restarted with it.
    Flags(Vec<usize>),
}

pub struct Operator {
    /// The value of `--ringd-cluster-size` for processes that start from now on.
    pub flag: usize,
    resizing: Option<Resizing>,
    /// Whether faults and new resizes have ended.
    pub is_done: bool,
    /// Whether volumes are lost or damaged even if that costs the majority.
    pub is_reckless: bool,
    fault_every_ms: u64,
    weights: Vec<u64>,
    down_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    CrashAll,
    Partition,
    LoseVolume,
    RotStore,
    RotLog,
    Diverge,
    NewAddress,
    NewAddresses,
    Resize,
}

impl Fault {
    /// Each fault with its highest weight.
    const ALL: [(Fault, u64); 10] = [
        (Fault::Crash, 8),
        (Fault::CrashAll, 2),
        (Fault::Partition, 8),
        (Fault::LoseVolume, 10),
        (Fault::RotStore, 5),
        (Fault::RotLog, 5),
        (Fault::Diverge, 3),
        (Fault::NewAddress, 4),
        (Fault::NewAddresses, 1),
        (Fault::Resize, 8),
    ];
}

impl Operator {
    pub fn new(flag: usize, seed: u64, random: &mut Random) -> Operator {
        let weight =
            |(_, most): (Fault, u64)| 1 + u64::from(!random.one_in(4)) * random.below(4 * most);
        Operator {
            flag,
            resizing: None,
            is_done: false,
            is_reckless: seed % 7 == 3,
            weights: Fault::ALL.map(weight).to_vec(),
            fault_every_ms: random.pick(&[1_000, 4_000, 12_000]),
            down_ms: random.pick(&[200, 2_000, 10_000]),
        }
    }

    pub fn is_resizing(&self) -> bool {
        self.resizing.is_some()
    }

    /// The smallest size that the cluster is asked to have.
    fn least_size(&self) -> usize {
        match &self.resizing {
            Some(Resizing::Command(resize)) => resize.size.min(self.flag),
            _ => self.flag,
        }
    }
}

impl World {
    pub fn existing(&self) -> Vec<usize> {
        (0..HOSTS).filter(|at| self.hosts[*at].exists).collect()
    }

    /// Creates the first hosts. With ordinary flags, they found the cluster from `--initial-cluster`.
    pub fn install(&mut self) {
        let size = self.operator.flag;
        self.set_hosts(&(0..size).collect::<Vec<_>>());
        let member = |(id, host): (u64, &Host)| Member {
            id,
            name: host.name.clone(),
            peer_urls: vec![host.url.clone()],
            ..Member::default()
        };
        let cluster = Cluster::restore(0xc1, (1..).zip(&self.hosts[..size]).map(member));
        for at in (0..size).filter(|_| !self.is_managed) {
            self.hosts[at].volume.data =
                Some(Data::new(cluster.clone(), at as u64 + 1, false, &mut self.random));
        }
    }

    /// Starts the `wanted` hosts and stops the others, which may keep their volumes.
    fn set_hosts(&mut self, wanted: &[usize]) {
        for at in 0..HOSTS {
            match (
                std::mem::replace(&mut self.hosts[at].exists, wanted.contains(&at)),
                wanted.contains(&at),
            ) {
                (false, true) => self.start_later(at),
                (true, false) => {
                    self.stop(at, true);
                    if self.random.one_in(2) {
                        self.hosts[at].volume = Volume::default();
                    }
                }
                _ => {}
            }
        }
        self.publish_dns();
    }

    fn start_later(&mut self, at: usize) {
        let down_ms = if self.operator.is_done { 200 } else { self.operator.down_ms };
        let after_ms = 1 + self.random.around(down_ms);
        self.plan(after_ms, at, Event::Start);
    }

    pub fn crash(&mut self, at: usize, is_silent: bool) {
        self.stop(at, is_silent);
        self.start_later(at);
    }

    pub fn next_fault(&mut self) {
        if self.operator.is_done {
            return;
        }
        let after_ms = 1 + self.random.around(self.operator.fault_every_ms);
        self.plan(after_ms, 0, Event::Fault);
        let (fault, _) = Fault::ALL[self.random.weighted(&self.operator.weights)];
        let all = self.existing();
        let leader = all
            .iter()
            .find(|at| self.hosts[**at].node().is_some_and(|node| node.raft().is_leader()));
        let at = leader
            .copied()
            .filter(|_| self.random.one_in(3))
            .unwrap_or_else(|| self.random.pick(&all));
        let needs_autopilot = matches!(
            fault,
            Fault::LoseVolume | Fault::NewAddress | Fault::NewAddresses | Fault::Resize
        );
        let costs_data =
            matches!(fault, Fault::LoseVolume | Fault::RotStore | Fault::RotLog | Fault::Diverge);
        // A majority with the same wrong data cannot be told from a right one.
        let may_lose = match fault {
            Fault::LoseVolume => self.can_spare(at) || self.operator.is_reckless,
            // Until the first write, the founder's volume may be the only one with a state.
            _ => self.can_spare(at) && self.ledger.has_writes(),
        };
        if (needs_autopilot && !self.is_managed) || (costs_data && !may_lose) {
            return;
        }
        self.note(at, format_args!("{fault:?}"));
        let is_silent = self.random.one_in(2);
        match fault {
            Fault::Crash => self.crash(at, is_silent),
            Fault::CrashAll => all.iter().for_each(|at| self.crash(*at, is_silent)),
            Fault::Partition => self.partition(at),
            Fault::LoseVolume => {
                self.crash(at, is_silent);
                self.hosts[at].volume = Volume::default();
                self.count("lost volumes");
            }
            Fault::RotStore | Fault::RotLog => self.rot(at, fault),
            Fault::Diverge => self.diverge(at),
            Fault::NewAddress => self.move_hosts(&[at]),
            Fault::NewAddresses => self.move_hosts(&all),
            Fault::Resize => self.begin_resize(),
        }
    }

    /// Whether a majority of sound volumes remains without that of host `at`, among the voters as any member knows them
    /// and at any size that the cluster is going to have.
    fn can_spare(&self, at: usize) -> bool {
        let is_sound =
            |id: u64| (0..HOSTS).any(|other| other != at && self.has_sound_data(other, id));
        let least = self.operator.least_size();
        self.ledger.voter_lists().all(|voters| {
            let lost = voters.iter().filter(|id| !is_sound(**id)).count();
            // A leader may have begun to promote a learner just before its loss.
            let learners = self.ledger.learners.iter().filter(|id| !voters.contains(id));
            let promoted = learners.filter(|id| !is_sound(**id)).count();
            [0, promoted]
                .iter()
                .all(|more| lost + more <= ((voters.len() + more).min(least) - 1) / 2)
        })
    }

    fn partition(&mut self, at: usize) {
        let (is_split, is_one_way) = (self.random.one_in(2), self.random.one_in(4));
        let side: Vec<bool> =
            (0..HOSTS).map(|other| other == at || (is_split && self.random.one_in(2))).collect();
        let pairs = (0..HOSTS).flat_map(|from| (0..HOSTS).map(move |to| (from, to)));
        let links: Vec<_> = pairs
            .filter(|(from, to)| side[*from] != side[*to] && (side[*from] || !is_one_way))
            .collect();
        self.cut.extend(&links);
        let after_ms = self.random.around(2 * self.operator.down_ms);
        self.plan(after_ms, 0, Event::Heal(links));
    }

    fn rot(&mut self, at: usize, fault: Fault) {
        self.crash(at, false);
        let Some(data) = &mut self.hosts[at].volume.data else { return };
        data.is_damaged = true;
        if fault == Fault::RotStore {
            data.store.rot(&mut self.random);
            self.count("rotten stores");
        } else if data.log.rot(&mut self.random) {
            self.count("rotten logs");
        }
    }

    /// Gives a member a key that no entry has written.
    fn diverge(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Some(node) = host.node_mut().filter(|node| node.is_ready()) else { return };
        let put =
            PutRequest { key: format!("wrong/{}", self.now_ms).into(), ..PutRequest::default() };
        let applier = &mut node.applier;
        if applier.mvcc.put(&mut applier.store, &put).is_ok() && applier.commit().is_ok() {
            host.volume.data.as_mut().expect("a member has data").is_damaged = true;
            self.ledger.has_diverged = true;
            self.count("diverged members");
        } else {
            self.crash(at, false);
        }
    }

    /// Restarts hosts at other addresses. An address may be the former one of another host.
    fn move_hosts(&mut self, moved: &[usize]) {
        moved.iter().for_each(|at| self.crash(*at, true));
        for at in moved {
            let address = self.random.below(2 * HOSTS as u64);
            if self.hosts.iter().all(|host| host.address != address) {
                (self.hosts[*at].address, self.hosts[*at].url) = (address, url_of(address));
                self.count("new addresses");
            }
        }
        self.publish_dns();
    }

    fn begin_resize(&mut self) {
        let size = self.random.pick(&SIZES);
        // The leader cannot know of a loss that has only just happened, or of damage that nobody has found.
        let voters = self.ledger.voter_lists().flatten();
        let is_sound =
            voters.into_iter().all(|id| (0..HOSTS).any(|at| self.has_sound_data(at, *id)));
        let is_safe = is_sound || size > self.operator.flag;
        if self.operator.is_resizing()
            || size == self.operator.flag
            || !self.ledger.has_writes()
            || !is_safe
        {
            return;
        }
        self.note(0, format_args!("resize to {size}"));
        let mut hosts = self.existing();
        hosts.extend((0..HOSTS).filter(|at| !self.hosts[*at].exists));
        // An empty process with the size 1 cannot tell a hidden cluster from none, so the manual demands the command.
        if self.random.one_in(2) || size == 1 {
            let names: Vec<&str> =
                hosts[..size].iter().map(|at| self.hosts[*at].name.as_str()).collect();
            self.operator.resizing =
                Some(Resizing::Command(Resize::parse(&names.join(",")).expect("names")));
        } else {
            self.operator.flag = size;
            self.operator.resizing = Some(Resizing::Flags(self.existing()));
            self.set_hosts(&hosts[..size.max(self.existing().len())]);
        }
    }

    pub fn operate(&mut self) {
        self.plan(OPERATE_MS, 0, Event::Operate);
        let (size, is_command) =
            (self.operator.flag, matches!(self.operator.resizing, Some(Resizing::Command(_))));
        let resize = match &mut self.operator.resizing {
            None => return,
            Some(Resizing::Command(resize)) => resize.clone(),
            Some(Resizing::Flags(hosts)) if hosts.is_empty() => Resize { size, names: Vec::new() },
            Some(Resizing::Flags(hosts)) => {
                let at = hosts.pop().filter(|at| {
                    self.random.one_in(5) || {
                        hosts.push(*at);
                        false
                    }
                });
                return at.into_iter().for_each(|at| self.crash(at, false));
            }
        };
        for at in self.existing() {
            // The flags have no say while an earlier command is pinned, so the operator repeats the size as a command.
            let is_pinned = self.hosts[at].node().is_some_and(|node| node.applier.spec().is_pinned);
            let request =
                Report::of_command(0, Some(resize.clone()).filter(|_| is_command || is_pinned));
            let Some(response) = self.ask(at, request) else { continue };
            let Some(view) = response.view().filter(|view| view.leader == Some(response.id)) else {
                continue;
            };
            let is_kept = |at: &usize| match is_command {
                true => resize.names.contains(&self.hosts[*at].name),
                false => view.members.iter().any(|member| member.name == self.hosts[*at].name),
            };
            let kept: Vec<usize> = (0..HOSTS).filter(is_kept).collect();
            if resize.progress(view).is_ok() && kept.len() == resize.size {
                self.note(at, format_args!("resized: {kept:?}"));
                self.count(if is_command { "resizes by command" } else { "resizes by flags" });
                (self.operator.flag, self.operator.resizing) = (resize.size, None);
                return self.set_hosts(&kept);
            }
        }
    }
}
