//! Starts and ends the process of a host, as the shell and a supervisor do. `ringd`'s `member` module decides.

use ringd::internals::life::{Begin, Cause, DAMAGE_REMEDY, End, Life};
use ringd::internals::open::{Moment, Opened};
use ringd::internals::serving::{POLL_INTERVAL_MS, Save, Stop};
use ringd::internals::volume::File;
use ringd::internals::volume::Volume;
use ringd::internals::waiting::Waiting;

use crate::archive;
use crate::member::Member;
use crate::trace::What;
use crate::volume::{Disks, Mounted};
use crate::world::{Event, World};

/// The time that a process takes to execute itself anew.
const EXEC_US: u64 = 20_000;
/// Mean time after which a supervisor starts a process that has exited.
const SUPERVISOR_US: u64 = 2_000_000;

impl World {
    pub fn mounted(&mut self, id: u64) -> Mounted<'_> {
        let member = self.members.get_mut(&id).expect("a member");
        Mounted { member, archive: &mut self.archive }
    }

    pub fn start(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.is_running() || member.is_kept_down || self.now_us < member.down_until_us {
            return;
        }
        let level_before = member.level_max;
        member.is_suspended = matches!(member.cause, Some(Cause::Suspended { .. }));
        let life = Life::new(member.begin_process(), member.cause.take());
        if member.level_max > level_before {
            self.count("upgrades");
        }
        self.count("starts");
        self.net.silent.remove(&id);
        match life.begin(&self.mounted(id)) {
            Ok(Begin::Open)
                if self.params.life.is_some() && life.is_first_start(&self.mounted(id)) =>
            {
                match self.begin_first_start(id) {
                    Ok(()) => self.open(id, &life),
                    Err(line) => self.exit(id, line),
                }
            }
            Ok(Begin::Open) => self.open(id, &life),
            Ok(Begin::Wait(reason)) => {
                self.note(id, format_args!("waits: {reason:?}"));
                let now_ms = self.own_ms(id);
                match Waiting::begin(&life, reason, &mut self.mounted(id), now_ms) {
                    Ok(waiting) => self.begin_waiting(id, life, waiting),
                    Err(failure) => self.end(id, End::Failed(failure.line)),
                }
            }
            Err(end) => self.end(id, end),
        }
    }

    /// Opens the data of a host, and compares the recovered state with the reference model.
    pub fn open(&mut self, id: u64, life: &Life) {
        let (now_us, now_ms) = (self.now_us, self.own_ms(id));
        let mut volume = self.mounted(id);
        let moment = Moment {
            now_ms,
            unix_ms: archive::wall_clock(id, now_us),
            random: volume.member.random.next_u64(),
        };
        let opened = volume.open(life, moment);
        volume.member.facts.tokens.push(moment.random);
        let has_crashed = volume.member.has_crashed();
        let Opened { node, serving, .. } = match opened {
            Ok(opened) if !has_crashed => opened,
            Ok(_) => return self.end(id, End::Failed(String::new())),
            Err(failure) => {
                let end = life.after_failure(failure, &volume);
                return self.end(id, end);
            }
        };
        let member = volume.member;
        member.run(node, serving, now_us);
        member.last_error.clear();
        let (incarnation, is_retired) =
            (member.incarnation, member.facts.is_retired && !member.is_forced);
        let applied = self.process(id).server.node().applier.applied_index();
        let committed = self.process(id).server.node().raft().commit_index().0;
        self.forget_commits(id, committed);
        self.forget_writes_of_lost_checkpoint(id);
        self.trace.note(now_us, id, What::Start { incarnation, applied });
        self.require_that(!is_retired, format_args!("member {id} has retired, and runs again"));
        if let Some((member, committed_history, _)) = self.history_of(id) {
            let check = member.compare_after_start(committed_history);
            self.require(check.map_err(|error| format!("member {id}, after its start: {error}")));
        }
        self.check_invariants(id);
        self.wake_member(id);
    }

    /// Does what the shell does after each turn: ends the member if it must, saves its files and begins its rounds.
    pub fn after_turn(&mut self, id: u64) {
        let (now_us, now_ms) = (self.now_us, self.own_ms(id));
        let member = self.members.get_mut(&id).expect("it has a turn");
        let (free_bytes, incarnation) = (member.free_bytes(), member.incarnation);
        let process = member.process.as_mut().expect("it has a turn");
        let node = process.server.node_mut();
        member.facts.applied = member.facts.applied.max(node.applier.applied_index());
        match process.serving.must_stop(node, process.is_open) {
            Some(Stop::End(end)) => return self.end(id, end),
            Some(stop) => {
                let life = process.serving.life().clone();
                let retires = matches!(stop, Stop::Retire(..));
                if retires {
                    self.count("members that retired");
                }
                let mut volume = self.mounted(id);
                let end = life.stop(stop, &mut volume);
                let member = volume.member;
                let is_recorded =
                    !member.has_crashed() || member.files.contains_key(&File::Retired);
                member.facts.is_retired |= retires && is_recorded;
                return self.end(id, end);
            }
            None if now_us < process.next_poll_us => return,
            None => process.next_poll_us = now_us + POLL_INTERVAL_MS * 1_000,
        }
        let is_idle = !process.is_saving;
        let write = is_idle.then(|| process.serving.next_write(node, free_bytes)).flatten();
        process.is_saving |= write.is_some();
        let round =
            (!process.is_asking).then(|| process.serving.next_round(node, now_ms)).flatten();
        process.is_asking |= round.is_some();
        if let Some(save) = write {
            let took_us = member.random.below(4 * self.params.store_op_us.1 + 1);
            self.plan(now_us + took_us, id, Event::Save(incarnation, save));
        }
        if let Some(round) = round {
            self.begin_round(id, round);
        }
    }

    pub fn save(&mut self, id: u64, incarnation: u64, save: Save) {
        if self
            .members
            .get(&id)
            .is_none_or(|it| it.incarnation != incarnation || it.process.is_none())
        {
            return;
        }
        let (mut volume, file) = (self.mounted(id), save.file);
        let content = save.content(|| volume.read(file));
        let saved = content.and_then(|content| match content {
            Some(content) => volume.write(file, &content),
            None => volume.remove(file),
        });
        let is_durable = saved.is_ok();
        if self.members[&id].has_crashed() {
            return self.end(id, End::Failed(String::new()));
        }
        let process = self.process(id);
        process.is_saving = false;
        process.serving.written(process.server.node_mut(), is_durable);
        self.wake_member(id);
    }

    /// Ends a member whose turn has failed, because it cannot read its store.
    pub fn end_damaged(&mut self, id: u64, damage: String) {
        let process = self.process(id);
        let end = match process.serving.restarts_after_damage(process.server.node()) {
            true => End::Restart(
                process.serving.life().store_damaged(damage, Some(process.server.node())),
            ),
            false => End::Failed(format!("{damage}. {DAMAGE_REMEDY}")),
        };
        self.end(id, end);
    }

    pub fn end(&mut self, id: u64, end: End) {
        self.stop(id);
        let member = self.members.get_mut(&id).expect("it has run");
        if member.steps_until_crash.take_if(|steps| *steps == 0).is_some() {
            self.count("crashes at a durable step");
            let down_us = self.crashes.around(self.params.down_us);
            return self.plan(self.now_us + down_us, id, Event::Start);
        }
        self.note(id, format_args!("ends: {end:?}"));
        self.check_end(id, &end);
        let member = self.members.get_mut(&id).expect("it has run");
        match end {
            End::Restart(cause) => {
                // Release 0.1.0 asks for no successor. The level may rise while this member is removed.
                if matches!(cause, Cause::Suspended { .. } | Cause::Retired(_) | Cause::Removed(_))
                {
                    member.level_max = ringd::version::LEVEL;
                }
                let what = match cause {
                    Cause::StoreDamaged { .. } => "restarts without a store",
                    Cause::Suspended { .. } => "suspended members",
                    Cause::ReadAgain { .. } => "reads of damaged data again",
                    Cause::StoreReplaced => "stores replaced in place",
                    Cause::Retired(_) => "retired members that asked for a successor",
                    Cause::Removed(_) => "removed members that asked to join again",
                    Cause::Orphaned => "members without a state that started over",
                };
                member.cause = Some(cause);
                self.count(what);
                self.plan(self.now_us + EXEC_US, id, Event::Start);
            }
            End::Removed { .. } => {
                self.count("members that ended as they were removed");
                self.retire(id);
            }
            End::Failed(line) => self.exit(id, line),
        }
    }

    fn exit(&mut self, id: u64, error: String) {
        self.member(id).last_error = error;
        let down_us = 1 + self.crashes.around(SUPERVISOR_US);
        self.plan(self.now_us + down_us, id, Event::Start);
    }
}

impl Mounted<'_> {
    pub fn open(
        &mut self,
        life: &Life,
        moment: Moment,
    ) -> Result<Opened, ringd::internals::failure::Failure> {
        let Member { log_disk, store_disk, initial, .. } = &mut *self.member;
        let store = std::mem::replace(store_disk, store_disk.placeholder());
        let mut disks = Disks { log: std::mem::take(log_disk), store, initial: initial.clone() };
        let opened = life.open(self, &mut disks, moment);
        (self.member.log_disk, self.member.store_disk) = (disks.log, disks.store);
        opened
    }
}
