//! Faults of disks, directories, clocks and flags.

use ringd::internals;
use ringd::internals::volume::{File, Volume, read_peers};
use ringd::node::{ENTRY, SNAPSHOT};

use super::checks::scrub;
use super::{Focus, LifeEvent, TICK_US};
use crate::member::{Member, url_of};
use crate::random::Random;
use crate::volume::Image;
use crate::world::{Event, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifeFault {
    /// Bits flip in the store file, also under a running process that has verified them.
    RotStore,
    /// A bit flips in the log, or its newest files are deleted.
    RotLog,
    /// The store or the log gives wrong data or errors for a moment, on up to two hosts.
    PassingError,
    /// The disk has no room for a second copy of the data, and is damaged.
    NearlyFull,
    LoseVolume,
    /// A snapshot of the volume is taken, for the next two faults.
    SaveImage,
    /// The volume is put back to its snapshot. With `--wal-dir`, that may be only the log's volume.
    RollBack,
    /// A snapshot of the volume is booted on another machine.
    BootCopy,
    /// An empty process with a member's name runs elsewhere, while the member restarts.
    Namesake,
    /// A store gets a key that no entry has written, under valid checksums, and decides a write by it.
    Diverge,
    ClockJump,
    NewAddress,
    /// The process crashes at one of its next durable steps.
    CrashAtStep,
    Resize,
    /// A person replaces a lost member, although the cluster may be doing that too.
    RepairByHand,
    /// The first host loses its volume while all are down, and comes back first.
    FirstBootsEmpty,
    /// All volumes are lost, and the backup's volume is mounted late.
    LoseEverything,
}

impl LifeFault {
    pub const ALL: [LifeFault; 17] = {
        use LifeFault::*;
        [
            RotStore,
            RotLog,
            PassingError,
            NearlyFull,
            LoseVolume,
            SaveImage,
            RollBack,
            BootCopy,
            Namesake,
            Diverge,
            ClockJump,
            NewAddress,
            CrashAtStep,
            Resize,
            RepairByHand,
            FirstBootsEmpty,
            LoseEverything,
        ]
    };
}

/// Clients may read a damaged page for this long after it was verified.
const TRUSTED_US: u64 = 1_000_000;
const CRASH_LOOP_US: u64 = 40_000_000;

impl World {
    pub(super) fn next_life_fault(&mut self) {
        if self.is_healed {
            return;
        }
        let life = self.life_params().clone();
        let next_us = self.now_us + 1 + self.disasters.around(life.fault_every_us);
        self.plan(next_us, 0, Event::Life(LifeEvent::Fault));
        let weights: Vec<u64> = life.weights.iter().map(|weight| 8 * weight + 1).collect();
        let fault = match LifeFault::ALL[self.disasters.weighted(&weights)] {
            _ if life.focus.is_some() && !self.disasters.one_in(4) => match life.focus {
                Some(Focus::PassingErrors) => LifeFault::PassingError,
                Some(Focus::TotalLoss) => LifeFault::LoseEverything,
                _ => LifeFault::RotLog,
            },
            _ if life.grows_from_one && self.life.size == 1 => LifeFault::Resize,
            _ if life.forks_often && !self.disasters.one_in(4) => LifeFault::SaveImage,
            _ if life.grows_from_one && self.disasters.one_in(3) => LifeFault::FirstBootsEmpty,
            _ if life.is_managed
                && life.is_reckless
                && self.params.backs_up
                && self.disasters.one_in(8) =>
            {
                LifeFault::LoseEverything
            }
            fault => fault,
        };
        let hosts = self.wanted_hosts();
        let leader = self.leading_host().filter(|_| self.disasters.one_in(3));
        let id = leader.unwrap_or_else(|| self.disasters.pick(&hosts));
        self.inflict_on(id, fault);
    }

    pub(super) fn wanted_hosts(&self) -> Vec<u64> {
        self.members.values().filter(|member| !member.is_stray).map(|member| member.id).collect()
    }

    /// Plans a second fault for a host that has just joined or founded a cluster.
    pub fn note_created(&mut self, id: u64) {
        self.count("data directories created");
        self.adopt_namesake(id);
        let has_aside = self.members.get(&id).is_some_and(|member| !member.asides.is_empty());
        if self.disasters.one_in(if has_aside { 2 } else { 4 }) {
            let fault = self.disasters.pick(&[
                LifeFault::RotLog,
                LifeFault::RotStore,
                LifeFault::LoseVolume,
            ]);
            let after_us = self.disasters.pick(&[1_000, 100_000, 1_000_000]);
            self.plan(self.now_us + after_us, id, Event::Life(LifeEvent::Again(fault)));
        }
    }

    /// Plans a second fault for the host of the member `id`, which the cluster has just removed.
    pub(super) fn note_removed(&mut self, id: u64) {
        let focus = self.params.life.as_ref().and_then(|life| life.focus);
        let host = self.members.values().find(|it| it.facts.id == id && !it.is_stray);
        if let Some(host) = host.filter(|_| focus == Some(Focus::InterruptedRepairs)) {
            self.plan(self.now_us + 1, host.id, Event::Life(LifeEvent::ReplacedWhileDown));
        }
    }

    pub(super) fn replace_while_down(&mut self, id: u64) {
        if !self.is_healed && self.life.task.is_none() && self.members.get(&id).is_some() {
            self.stop(id);
            self.keep_down(id, 20_000_000);
            // The leader would add the successor at once, on the machine's last report.
            self.leading_host().into_iter().for_each(|leader| _ = self.crash(leader));
            for after_us in [4_000_000, 8_000_000] {
                let repair = LifeEvent::Again(LifeFault::RepairByHand);
                self.plan(self.now_us + after_us, id, Event::Life(repair));
            }
        }
    }

    pub(super) fn inflict_on(&mut self, id: u64, fault: LifeFault) {
        // Until then, the founder's volume may be the only one with a state.
        let has_begun = self.life.ledger.has_writes() || self.history.writes > 0;
        let member = self.members.get(&id).filter(|member| !member.is_stray);
        if self.is_healed || !has_begun || member.is_none() {
            return;
        }
        let (is_managed, is_reckless) = (self.params.is_managed(), !self.params.has_model());
        let done = match fault {
            LifeFault::RotStore => self.rot_store(id, true),
            LifeFault::RotLog => self.rot_log(id),
            LifeFault::PassingError => {
                let (hosts, in_log) = (self.wanted_hosts(), self.disasters.one_in(2));
                let in_log = in_log && self.life_params().focus != Some(Focus::PassingErrors);
                let other = self.disasters.pick(&hosts);
                self.passing_error(id, in_log) | self.passing_error(other, in_log)
            }
            LifeFault::NearlyFull => {
                let fault = self.disasters.pick(&[LifeFault::RotStore, LifeFault::RotLog]);
                self.plan(self.now_us + 1_500_000, id, Event::Life(LifeEvent::Again(fault)));
                let now_us = self.now_us;
                self.member(id).nearly_full_since_us.get_or_insert(now_us);
                true
            }
            LifeFault::LoseVolume => self.risks(id) && self.lose_volume(id),
            LifeFault::SaveImage => self.save_image(id),
            LifeFault::RollBack => self.roll_back(id),
            LifeFault::BootCopy => self.boot_copy(id),
            LifeFault::Namesake => is_managed && self.start_namesake(id),
            LifeFault::Diverge => is_reckless && self.diverge(id),
            LifeFault::ClockJump if is_reckless => {
                self.member(id).wall_jump_ms = self.disasters.pick(&[0, -20_000, 30 * 86_400_000]);
                true
            }
            LifeFault::ClockJump => false,
            LifeFault::NewAddress => is_managed && self.move_host(id),
            LifeFault::CrashAtStep => {
                self.member(id).steps_until_crash = Some(1 + self.disasters.below(12));
                true
            }
            LifeFault::Resize => is_managed && self.begin_resize(),
            LifeFault::RepairByHand => !is_managed && self.begin_repair_by_hand(),
            LifeFault::FirstBootsEmpty => {
                self.life_params().grows_from_one && self.first_boots_empty()
            }
            LifeFault::LoseEverything => is_managed && is_reckless && self.lose_everything(),
        };
        if done {
            self.note(id, format_args!("{fault:?}"));
            *self.life_faults.entry(format!("{fault:?}")).or_default() += 1;
            self.begin_crash_loop_beside(id);
        }
    }

    fn begin_crash_loop_beside(&mut self, id: u64) {
        let period_us = self.life_params().crash_loop_us;
        let other = self.wanted_hosts().into_iter().rfind(|it| *it != id);
        let Some((other, period_us)) = other.zip(period_us) else { return };
        if !std::mem::replace(&mut self.life.injected.has_crash_loop, true) {
            self.count("crash loops");
            self.continue_crash_loop(other, period_us, self.now_us + CRASH_LOOP_US);
        }
    }

    pub(super) fn continue_crash_loop(&mut self, id: u64, period_us: u64, until_us: u64) {
        if self.is_healed || until_us <= self.now_us {
            return;
        }
        self.stop(id);
        self.plan(self.now_us + period_us / 2, id, Event::Start);
        let again = LifeEvent::CrashLoop { period_us, until_us };
        self.plan(self.now_us + period_us, id, Event::Life(again));
    }

    /// Whether the member `id` has a volume with which it can go on.
    pub(super) fn is_sound(&self, id: u64) -> bool {
        let has_it = |it: &Member| it.facts.id == id && !it.is_stray && !it.is_damaged();
        !self.life.injected.lost.contains(&id) && self.members.values().any(has_it)
    }

    /// Whether a majority of sound volumes remains without that of `host`: among the voters as any member knows them, and
    /// after any change that may be under way.
    fn can_spare(&self, host: u64) -> bool {
        let own = self.members[&host].facts.id;
        let is_empty =
            |id: u64| self.members.values().any(|it| it.facts.id == id && it.facts.applied == 0);
        let is_at_risk = |id: u64| {
            id == own
                || !self.is_sound(id)
                || is_empty(id)
                || self.life.injected.doubtful.contains(&id)
        };
        let mut views =
            self.members.values().filter(|it| !it.is_stray && !it.known_members.is_empty());
        let least = self.least_size();
        views.all(|member| {
            let voters = member.known_members.iter().filter(|(_, is_learner)| !is_learner).count();
            let at_risk = member.known_members.iter().filter(|(id, _)| is_at_risk(*id)).count();
            at_risk <= (voters.min(least).max(1) - 1) / 2
        })
    }

    /// Whether the volume of `host` may be damaged or lost now. A reckless run sometimes risks the majority.
    fn risks(&mut self, host: u64) -> bool {
        self.risks_for(host, true)
    }

    /// Like [`World::risks`]. Damage that passes does not excuse a cluster that stays stopped.
    fn risks_for(&mut self, host: u64, is_lasting: bool) -> bool {
        if !self.members[&host].has_data || self.members[&host].facts.id == 0 {
            return false;
        }
        if !self.can_spare(host) {
            if self.params.has_model() || !self.disasters.one_in(4) {
                return false;
            }
            if is_lasting {
                self.life.injected.may_be_stopped = true;
                self.life.injected.last_risk_us = Some(self.now_us);
            }
        }
        self.lose_witness(host);
        true
    }

    /// Whether a host has a sound store without the key of [`LifeFault::Diverge`], whose hash can show that key.
    pub(super) fn is_witness(&self, host: &Member) -> bool {
        // A store that has applied only the founding has nothing to compare.
        let is_right = host.has_data && host.facts.applied > 1 && !host.facts.is_wrong;
        is_right && !host.is_stray && self.is_sound(host.facts.id)
    }

    fn is_last_witness(&self, host: u64) -> bool {
        let witnesses = self.members.values().filter(|it| self.is_witness(it));
        self.life.injected.has_diverged && witnesses.map(|it| it.id).eq([host])
    }

    /// Records that the simulator takes away the store of `host`.
    pub fn lose_witness(&mut self, host: u64) {
        self.life.injected.has_lost_witnesses |= self.is_last_witness(host);
    }

    /// Records that a snapshot replaces the store of `host`. That is the member's own step, so it excuses no missing alarm,
    /// unless that store is older than the wrong key and has nothing to compare.
    pub fn overtake_witness(&mut self, host: u64) {
        if self.members[&host].facts.applied <= self.life.injected.first_wrong_index {
            return self.lose_witness(host);
        }
        self.life.injected.has_overtaken_witness |= self.is_last_witness(host);
    }

    fn rot_store(&mut self, id: u64, is_lasting: bool) -> bool {
        if !self.risks_for(id, is_lasting) {
            return false;
        }
        let (member, now_us) = (self.members.get_mut(&id).expect("a member"), self.now_us);
        member.store_disk.rot(&mut self.disasters, is_lasting);
        member.trusts_until_us = now_us + TRUSTED_US;
        // Without an outline that fits its log, a member can only be replaced as a whole.
        let is_stale = member.has_stale_outline || member.store_disk.is_full;
        // No outline fits the empty log of a member that is installing its first snapshot.
        let (mut log, mut has_empty_log) = (member.image(&mut Random::new(0)).log, true);
        let mut visit =
            |it: wal::RecordRef<'_>| has_empty_log &= ![ENTRY, SNAPSHOT].contains(&it.kind);
        let has_empty_log = wal::recover(&mut log, &mut visit).is_ok() && has_empty_log;
        let has_outline = member.files.contains_key(&File::Outline);
        // A member that has recorded no peers can only exit.
        let known = read_peers(&self.mounted(id)).expect("no read error").unwrap_or_default();
        if !has_outline || is_stale || has_empty_log || known.urls.is_empty() {
            self.doubt(self.members[&id].facts.id);
        }
        // Otherwise a write mostly finds the damage first, and the member exits without an alarm.
        let focus = self.params.life.as_ref().and_then(|life| life.focus);
        if let Some(process) = &mut self.member(id).process
            && focus == Some(Focus::PassingErrors)
        {
            scrub(process.server.node_mut());
            self.wake_member(id);
        }
        self.close_client_conns(id);
        if self.disasters.one_in(3) {
            self.crash(id);
        }
        true
    }

    fn rot_log(&mut self, id: u64) -> bool {
        if !self.risks(id) {
            return false;
        }
        self.crash(id);
        let is_damaged = self.damage_log(id, true);
        self.life.injected.lost.extend(is_damaged.then_some(self.members[&id].facts.id));
        is_damaged
    }

    /// Flips a bit in the log, or takes its newest files away. If the directory has not recorded one of them, their loss
    /// is a rollback, which [`LifeFault::RollBack`] covers.
    fn damage_log(&mut self, id: u64, is_lasting: bool) -> bool {
        let known = read_peers(&self.mounted(id)).expect("no read error").unwrap_or_default();
        let checkpoint = self.mounted(id).store().map_or(0, |store| store.committed_mark());
        let applied = self.members[&id].facts.applied;
        let writes = self.life.ledger.acknowledged_between(checkpoint, applied);
        let own = self.members[&id].facts.id;
        self.life.injected.only_in_damaged_log.entry(own).or_default().extend(writes);
        let disk = &mut self.members.get_mut(&id).expect("a member").log_disk;
        match self.disasters.one_in(3) {
            true => disk.move_away(wal::SegmentId(known.segment), is_lasting),
            false => disk.rot(&mut self.disasters, is_lasting),
        }
    }

    fn passing_error(&mut self, id: u64, in_log: bool) -> bool {
        let at_us = self.now_us + self.disasters.between(100_000, 8_000_000);
        self.plan(at_us, id, Event::Life(LifeEvent::DiskRecovers));
        if !in_log {
            return self.rot_store(id, false);
        }
        // A member may be replaced meanwhile, which a lasting loss elsewhere could then interrupt.
        let injected = &self.life.injected;
        if !self.members[&id].has_data || self.known_voters().any(|id| injected.lost.contains(&id))
        {
            return false;
        }
        self.crash(id);
        self.lose_witness(id);
        self.plan(self.now_us + 50_000, id, Event::Start);
        self.doubt(self.members[&id].facts.id);
        self.damage_log(id, false)
    }

    pub(super) fn known_voters(&self) -> impl Iterator<Item = u64> {
        let known =
            self.members.values().filter(|it| !it.is_stray).flat_map(|it| &it.known_members);
        known.map(|(id, _)| *id)
    }

    pub(super) fn lose_volume(&mut self, id: u64) -> bool {
        self.crash(id);
        self.stop(id);
        self.expect_writes_kept();
        self.forget_commits(id, 0);
        self.forget_contacts(id);
        let writes = self.writes_on(id);
        let starts_unnoticed = !self.params.has_model() && self.disasters.one_in(4);
        let member = self.members.get_mut(&id).expect("a member");
        self.life.injected.lost.insert(member.facts.id);
        // An empty process of the size 1 cannot be told from a first installation.
        self.life.injected.may_have_forked |= member.size == 1;
        member.wipe();
        (member.has_data, member.files, member.asides, member.aside_stores) = Default::default();
        (member.known_members, member.cause) = Default::default();
        (member.is_emptied, member.starts_unnoticed) = (true, starts_unnoticed);
        self.life.injected.has_lost_each_volume |=
            self.members.values().all(|it| it.is_stray || it.facts.applied == 0);
        self.note_taken_writes(writes);
        self.forget_unkept_writes();
        true
    }

    fn save_image(&mut self, id: u64) -> bool {
        let member = &self.members[&id];
        if member.process.is_none() || !self.is_sound(member.facts.id) {
            return false;
        }
        let mut image = member.image(&mut self.disasters);
        let is_durable = member
            .node()
            .is_some_and(|node| node.applier.store.durable_mark() >= member.members_index);
        image.facts.members = if is_durable { member.known_members.clone() } else { Vec::new() };
        self.life.images.insert(id, image);
        let fault = self.disasters.pick(&[LifeFault::RollBack, LifeFault::BootCopy]);
        // A fork right after the next write of the ledger may have only a write whose commit no disk records.
        let is_soon = !self.params.has_model() && self.disasters.one_in(3);
        if !is_soon && !self.disasters.one_in(3) {
            self.crash(id);
        }
        let at_us = match is_soon {
            true => self.now_us.next_multiple_of(TICK_US) + self.disasters.between(5_000, 80_000),
            false => self.now_us + self.disasters.between(2_000_000, 25_000_000),
        };
        self.plan(at_us, id, Event::Life(LifeEvent::Again(fault)));
        // A member that misses the writes in between can elect a leader without them, together with the old data.
        let leader = self.leading_host();
        let third = self.wanted_hosts().into_iter().find(|it| *it != id && Some(*it) != leader);
        if let Some(third) =
            third.filter(|_| is_soon || (!self.params.has_model() && self.disasters.one_in(2)))
        {
            self.crash(third);
            self.keep_down(third, at_us + 1 - self.now_us);
        }
        true
    }

    /// Returns the snapshot of a host's volume, if it may be booted. It is marked if every other member knows durably of
    /// a later start.
    fn old_image(&mut self, id: u64) -> Option<Image> {
        let (mut image, original) = (self.life.images.get(&id)?.clone(), &self.members[&id]);
        if image.facts.id != original.facts.id || !self.is_sound(original.facts.id) {
            return None;
        }
        let knows = |other: &Member| {
            let (token, index) = *self.life.tokens.get(&(other.id, image.facts.id))?;
            let node =
                other.node().filter(|node| internals::has_store(node) && !other.is_damaged())?;
            let is_later =
                original.facts.tokens.contains(&token) && !image.facts.tokens.contains(&token);
            Some(is_later && index <= node.applier.store.durable_mark())
        };
        let mut others = self.members.values().filter(|it| it.id != id && !it.is_stray);
        let has_older = self.members.values().any(|it| it.level_max == 1);
        let is_known =
            image.files.contains_key(&File::Starts) && others.all(|it| knows(it) == Some(true));
        drop(others);
        // With an older list, the copy may need no vote, or ask members that are gone.
        let has_same_members =
            image.facts.members == original.known_members && image.facts.members.len() > 1;
        image.facts.is_known_copy =
            is_known && has_same_members && !has_older && self.life.task.is_none();
        (image.facts.is_known_copy || !self.params.has_model()).then_some(image)
    }

    fn roll_back(&mut self, id: u64) -> bool {
        let Some(image) = self.old_image(id).filter(|_| self.risks(id)) else { return false };
        self.life.injected.lost.insert(image.facts.id);
        self.life.injected.may_have_forked |= !image.facts.is_known_copy;
        self.crash(id);
        self.stop(id);
        self.expect_writes_kept();
        self.forget_contacts(id);
        let writes = self.writes_on(id);
        match self.disasters.one_in(3) {
            true => self.member(id).load_log(image),
            false => self.member(id).load(image),
        }
        self.note_returned_writes(id);
        self.note_taken_writes(writes);
        self.hide_leader_from(id);
        self.forget_unkept_writes();
        true
    }

    /// Sometimes takes the leader down for a while, because it alone knows what `host` has acknowledged.
    fn hide_leader_from(&mut self, host: u64) {
        let leader = self.leading_host().filter(|id| *id != host && self.disasters.one_in(2));
        if let Some(leader) = leader.filter(|id| self.crash(*id)) {
            self.keep_down(leader, 8_000_000);
            if let Some(fault) = self.life_params().hidden_leader_fault {
                for after_us in [1_000_000, 4_000_000, 7_000_000] {
                    self.plan(self.now_us + after_us, leader, Event::Life(LifeEvent::Again(fault)));
                }
            }
        }
    }

    pub(super) fn keep_down(&mut self, id: u64, down_us: u64) {
        self.member(id).down_until_us = self.now_us + down_us;
        self.plan(self.now_us + down_us, id, Event::Start);
    }

    fn add_stray(&mut self, like: u64) -> u64 {
        let id = self.add_host();
        let (name, size) = (self.members[&like].name.clone(), self.members[&like].size);
        let stray = self.member(id);
        (stray.name, stray.size, stray.is_stray) = (name, size, true);
        self.plan(self.now_us + 1, id, Event::Start);
        id
    }

    fn boot_copy(&mut self, id: u64) -> bool {
        let Some(image) = self.old_image(id) else { return false };
        let (stray, is_known) = (self.add_stray(id), image.facts.is_known_copy);
        if is_known {
            let at_us = self.now_us + self.disasters.between(5_000_000, 25_000_000);
            self.plan(at_us, stray, Event::Life(LifeEvent::StopStray));
        } else {
            self.life.injected.may_have_forked = true;
            self.life.injected.doubtful.insert(image.facts.id);
            self.life.injected.copied.insert(image.facts.id);
        }
        self.member(stray).load(image);
        self.note_returned_writes(stray);
        self.restart_slowly(id);
        self.hide_leader_from(id);
        true
    }

    fn start_namesake(&mut self, id: u64) -> bool {
        if self.life.size == 1 || self.members[&id].size == 1 {
            return false;
        }
        self.life.injected.imitated.insert(self.members[&id].facts.id);
        let stray = self.add_stray(id);
        self.plan(self.now_us + 15_000_000, stray, Event::Life(LifeEvent::StopStray));
        self.restart_slowly(id);
        true
    }

    /// If a member is lost, its namesake may be admitted first. The person then keeps that one, and stops the other.
    fn adopt_namesake(&mut self, id: u64) {
        let Some(name) = self.members.get(&id).filter(|it| it.is_stray).map(|it| it.name.clone())
        else {
            return;
        };
        let original = self.members.values_mut().find(|it| !it.is_stray && it.name == name);
        let Some(original) = original.filter(|_| !self.life.is_given_up) else { return };
        original.is_stray = true;
        let original = original.id;
        self.member(id).is_stray = false;
        self.plan(self.now_us + 1, original, Event::Life(LifeEvent::StopStray));
        self.publish_dns();
    }

    fn restart_slowly(&mut self, id: u64) {
        if !self.disasters.one_in(3) && self.crash(id) {
            self.keep_down(id, 7_000_000);
        }
    }

    /// Restarts a host at another address, which may be the former one of another host.
    fn move_host(&mut self, id: u64) -> bool {
        let address = 500 + self.disasters.below(8);
        if self.members.values().any(|member| member.address == address) {
            return false;
        }
        self.crash(id);
        self.stop(id);
        (self.member(id).address, self.member(id).url) = (address, url_of(address));
        self.publish_dns();
        true
    }

    fn first_boots_empty(&mut self) -> bool {
        let has_old_flags = self.members.get(&1).is_some_and(|first| first.knows_only_itself);
        if !has_old_flags || self.life.size == 1 || self.life.task.is_some() || !self.can_spare(1) {
            return false;
        }
        for id in self.wanted_hosts().into_iter().filter(|id| *id != 1) {
            self.crash(id);
            self.keep_down(id, 10_000_000);
        }
        self.lose_volume(1)
    }

    fn lose_everything(&mut self) -> bool {
        let injected = &self.life.injected;
        let has_one_timeline = !injected.has_lost_everything && !injected.has_lost_each_volume;
        let is_calm = has_one_timeline && !injected.may_have_forked && !injected.has_diverged;
        let has_only_members = self.members.len() == self.life.size && self.life.task.is_none();
        if !self.params.backs_up
            || !is_calm
            || !has_only_members
            || self.life_params().grows_from_one
        {
            return false;
        }
        let Ok(restored) = self.archive.latest() else { return false };
        self.expect_writes_kept();
        for id in self.member_ids() {
            self.stop(id);
            self.plan(self.now_us + 1_000_000, id, Event::Start);
            let member = self.member(id);
            member.wipe();
            (member.has_data, member.files, member.asides, member.aside_stores) =
                Default::default();
            (member.known_members, member.cause, member.restores_latest) = (Vec::new(), None, true);
        }
        let missing = self.life.ledger.keep_only_those_of(&restored, self.archive.reported);
        self.require_that(
            missing.is_empty(),
            format_args!(
                "the backup lacks the writes {missing:?}, which were reported as restorable"
            ),
        );
        (self.life.images, self.life.shelved) = Default::default();
        self.life.injected.may_be_stopped = false;
        (self.life.injected.has_lost_everything, self.archive.is_unmounted) = (true, true);
        let at_us = self.now_us + self.disasters.below(15_000_000);
        self.plan(at_us, 0, Event::Life(LifeEvent::BackupMounted));
        true
    }
}
