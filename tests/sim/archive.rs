//! The continuous backup, with an object store that is slow, fails, and completes writes that it has reported as failed.
//! Some stores refuse to overwrite or to delete, and some members have wrong clocks.
//!
//! Whatever a member or the catalog reports as restorable must restore to the state of the reference model.

mod availability;
mod clocks;
mod deposed;
mod exact_times;
mod forks;
mod moves;
mod outages;
mod shared_clock;
mod stale;
mod stops;
mod twins;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use ringd::archive::{
    Bucket, Catalog, Chain, Identities, Job, Lane, Plan, Point, Recipients, Replay, Settings,
    Source, Target, Timeline, Workspace,
};
use ringd::internals::{
    DatedBucket, Request, Selected, Visitor, dated_catalog, missing_objects, run_dated, select,
};
use ringd::node::io::{Done, Io, Queue, Work};
use ringd::proto::etcdserverpb::{RangeRequest, RangeResponse};
use ringd::store::{self, MemoryDisk, Store};

use crate::committed::Check;
use crate::member::Input;
use crate::model::{At, Summary};
use crate::params::Params;
use crate::random::{Concern, Random};
use crate::runs::quiet_params;
use crate::world::{Event, World};

const RETENTION_MS: u64 = 21_000;
/// The Unix time at which a run begins.
const EPOCH_MS: u64 = 1_800_000_000_000;
/// The wall clocks of the members are ahead by less than this.
const SKEW_MS: u64 = 1_000;
/// A time mark that is not flagged as late may be this late: the skew, and a silence that a follower does not notice.
const LATE_MS: u64 = SKEW_MS + 2_000;
/// Time in which the backup must recover after the faults. Its longest pause is a minute.
const RECOVERY_US: u64 = 130_000_000;

/// Settings under which a short run has several snapshots, merged segments and prunings.
pub fn settings() -> Settings {
    let mut settings = Settings::new(Recipients::default(), RETENTION_MS);
    (settings.upload_interval_ms, settings.merge_interval_ms) = (400, 1_500);
    (settings.merged_grace_ms, settings.follow_interval_ms) = (12_000, 2_000);
    (settings.segment_bytes, settings.part_bytes) = (256 << 10, 2 << 10);
    settings
}

/// The Unix time on the clock of member `id`.
pub fn wall_clock(id: u64, now_us: u64) -> u64 {
    EPOCH_MS + now_us / 1_000 + id * 370 % SKEW_MS
}

pub struct Archive {
    /// The content of each object, and the true time of its upload.
    objects: BTreeMap<String, (Bytes, u64)>,
    /// The parts of unfinished uploads.
    parts: BTreeMap<String, Vec<u8>>,
    /// Writes that were reported as failed, and take effect with a later request.
    late: Vec<(String, Bytes)>,
    random: Random,
    /// How many of a thousand requests fail now.
    failures: u64,
    deleted: u64,
    /// Whether a founder finds nothing, because the volume is not mounted yet.
    pub is_unmounted: bool,
    /// Counts how often the URL has begun to lead to another directory.
    mounts: u64,
    /// The members whose requests wait.
    held: Vec<u64>,
    /// Whether the inventories and snapshots of all members wait.
    holds_maintenance: bool,
    /// The next requests with one of these texts in their name fail, one for each text.
    refused: Vec<&'static str>,
    /// The highest index that a member has reported as restorable.
    pub reported: u64,
    /// For each index at which a batch has ended, the time at which a member first had applied it.
    applied_ms: BTreeMap<u64, u64>,
    /// The same for the first member that knew it to be committed.
    committed_ms: BTreeMap<u64, u64>,
    is_write_once: bool,
    forbids_deletion: bool,
    /// A write fails if the objects would have more bytes than this.
    quota_bytes: Option<usize>,
    /// The objects that a failed deletion has left.
    undeleted: Vec<String>,
    clocks: clocks::Clocks,
    /// The indexes that were restorable at the last audit.
    ranges: Vec<(u64, u64)>,
    /// The value of `--range` for restores.
    range: Option<usize>,
    trusts_clock: bool,
    /// The true time of the last request or restore.
    now_ms: u64,
    /// Whether another run has written objects, so that the audits do not apply.
    has_other_history: bool,
}

impl Archive {
    pub fn new(seed: u64) -> Archive {
        Archive {
            objects: BTreeMap::new(),
            parts: BTreeMap::new(),
            late: Vec::new(),
            random: Concern::Archive.random(seed, 0),
            failures: 0,
            deleted: 0,
            is_unmounted: false,
            mounts: 0,
            held: Vec::new(),
            holds_maintenance: false,
            refused: Vec::new(),
            reported: 0,
            applied_ms: BTreeMap::new(),
            committed_ms: BTreeMap::new(),
            is_write_once: seed % 5 >= 3,
            forbids_deletion: seed % 10 == 9,
            quota_bytes: None,
            undeleted: Vec::new(),
            clocks: clocks::Clocks::new(seed % 6 == 4),
            ranges: Vec::new(),
            range: None,
            trusts_clock: false,
            now_ms: 0,
            has_other_history: false,
        }
    }

    fn request(&mut self) -> io::Result<()> {
        if !self.late.is_empty() && self.random.one_in(2) {
            let (name, content) = self.late.remove(0);
            self.store(&name, content);
        }
        let fails = self.failures > 0 && self.random.permille(self.failures);
        if fails { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }

    fn admit(&mut self, name: &str) -> io::Result<()> {
        let Some(at) = self.refused.iter().position(|it| name.contains(it)) else { return Ok(()) };
        Err(io::Error::other(self.refused.remove(at)))
    }

    fn bytes(&self) -> usize {
        self.objects.values().map(|(content, _)| content.len()).sum()
    }

    fn store(&mut self, name: &str, content: Bytes) {
        let before = self.objects.insert(
            name.to_owned(),
            (content.clone(), self.now_ms.strict_add_signed(self.clocks.store_ahead_ms)),
        );
        assert!(before.is_none_or(|(before, _)| before == content), "{name} got another content");
    }

    /// Runs `check` with a store that works.
    fn reliably<T>(&mut self, check: impl FnOnce(&mut Archive) -> T) -> T {
        let failures = std::mem::take(&mut self.failures);
        let result = check(self);
        self.failures = failures;
        result
    }

    /// Restores the latest state.
    pub fn latest(&mut self) -> Result<ringd::apply::Applier, String> {
        let plan = self.choose(Target::Latest)?.plan;
        Ok(self.reliably(|archive| archive.restore(&plan))?.applier)
    }

    /// Restores the latest state of the timeline with the hexadecimal ID `id`.
    pub fn latest_of(&mut self, id: &str) -> Result<ringd::apply::Applier, String> {
        let catalog = self.reliably(|archive| Catalog::list(archive)).expect("a listing");
        let timeline = catalog.timelines().iter().find(|it| format!("{:016x}", it.id()) == id);
        let plan = self.choose_in(timeline.expect("it was listed"), Target::Latest)?.plan;
        Ok(self.reliably(|archive| archive.restore(&plan))?.applier)
    }

    fn catalog(&mut self) -> Catalog {
        let catalog = self.reliably(|archive| dated_catalog(archive)).expect("a listing");
        assert!(catalog.timelines().len() <= 1, "one cluster has several timelines");
        catalog
    }

    fn chains(&mut self) -> Vec<Chain> {
        self.catalog().timelines().iter().flat_map(Timeline::chains).collect()
    }

    /// The objects that `ringd backup verify` reports as missing.
    fn missing(&mut self) -> Vec<String> {
        let catalog = self.catalog();
        let mut source =
            Source { bucket: self, identities: &Identities::default(), progress: &|_| {} };
        missing_objects(&mut source, &catalog.timelines()[0])
    }

    /// Chooses as a restore does.
    fn choose(&mut self, target: Target) -> Result<Selected, String> {
        let catalog = self.catalog();
        self.choose_in(catalog.timelines().first().ok_or("refused: the archive is empty")?, target)
    }

    fn choose_in(&mut self, timeline: &Timeline, target: Target) -> Result<Selected, String> {
        let (range, trusts_clock) = (self.range, self.trusts_clock);
        let now = jiff::Timestamp::from_millisecond(self.now_ms as i64)
            .expect("a time")
            .to_zoned_datetime(jiff::tz::TimeZone::UTC);
        let mut source =
            Source { bucket: self, identities: &Identities::default(), progress: &|_| {} };
        select(&mut source, timeline, Request { target, range, range_id: None, trusts_clock }, &now)
            .map_err(|refusal| format!("refused: {refusal:?}"))
    }

    fn restore(&mut self, plan: &Plan) -> Result<Replay, String> {
        let mut disk = Disk(MemoryDisk::new(1 << 30, &store::Options::default()));
        let mut source =
            Source { bucket: self, identities: &Identities::default(), progress: &|_| {} };
        let mut backup = Vec::new();
        let manifest = source.download(&plan.snapshot, &mut backup)?;
        let store = disk.0.open().expect("a new store");
        let mut replay =
            Replay::import(store, &mut disk, (&plan.snapshot, &manifest, &backup), true)?;
        replay.verify(&plan.snapshot, &manifest)?;
        replay.run(&mut source, &mut disk, plan)?;
        Ok(replay)
    }
}

struct Disk(MemoryDisk);

impl Workspace for Disk {
    fn spill(&mut self, store: &mut Store) -> Result<(), String> {
        self.0.checkpoint(store);
        Ok(())
    }
}

impl DatedBucket for Archive {
    fn directory_id(&mut self) -> Option<u64> {
        Some(self.mounts)
    }

    fn list_dated(&mut self, folder: &str, after: &str, visit: Visitor<'_>) -> io::Result<()> {
        self.admit(&format!("{folder} is listed"))?;
        self.request()?;
        let listed = self
            .objects
            .iter()
            .filter(|(name, _)| name.starts_with(folder) && name.as_str() > after);
        for (name, (content, ms)) in listed.rev() {
            visit(name, content.len() as u64, Some(ms - ms % 1_000));
        }
        Ok(())
    }
}

impl Bucket for Archive {
    fn list(
        &mut self,
        folder: &str,
        after: &str,
        visit: &mut dyn FnMut(&str, u64),
    ) -> io::Result<()> {
        self.list_dated(folder, after, &mut |name, bytes, _| visit(name, bytes))
    }

    fn get(&mut self, name: &str, part: Range<u64>) -> io::Result<Bytes> {
        let (content, _) = self.objects.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(content.slice(part.start as usize..part.end as usize))
    }

    fn put(&mut self, name: &str, content: Bytes) -> io::Result<()> {
        self.admit(name)?;
        if self.quota_bytes.is_some_and(|max| self.bytes() + content.len() > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let result = self.request();
        if self.is_write_once && self.objects.contains_key(name) {
            self.store(name, content);
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        match if result.is_ok() { 0 } else { self.random.below(3) } {
            0 => self.store(name, content),
            1 => self.late.push((name.to_owned(), content)),
            _ => {}
        }
        result
    }

    fn put_part(&mut self, name: &str, part: Bytes, is_last: bool) -> io::Result<()> {
        let mut content = self.parts.remove(name).unwrap_or_default();
        content.extend_from_slice(&part);
        if is_last {
            return self.put(name, content.into());
        }
        self.request().map(|()| _ = self.parts.insert(name.to_owned(), content))
    }

    fn delete(&mut self, names: &[String]) -> io::Result<()> {
        if self.forbids_deletion {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let result = self.request();
        for name in names {
            if result.is_ok() || self.random.one_in(2) {
                self.deleted += u64::from(self.objects.remove(name).is_some());
            } else if name.contains("/entries/") {
                self.undeleted.push(name.clone());
            }
        }
        self.undeleted.retain(|name| self.objects.contains_key(name));
        result
    }
}

impl World {
    fn unix_ms(&self) -> u64 {
        EPOCH_MS + self.now_us / 1_000
    }

    /// Turns the backup on or off for the next start of each member.
    fn set_backup(&mut self, is_on: bool) {
        self.params.backs_up = is_on;
        self.member_ids().into_iter().for_each(|id| self.member(id).params.backs_up = is_on);
    }

    pub fn set_wall_clock(&mut self, id: u64) {
        if self.params.backs_up || self.params.life.is_some() {
            let unix_ms =
                wall_clock(id, self.now_us).saturating_add_signed(self.members[&id].wall_jump_ms);
            let own_ms = self.own_ms(id);
            self.process(id).server.set_wall_clock(unix_ms, own_ms);
            let reading = (self.members[&id].incarnation, wall_clock(id, self.now_us), own_ms);
            self.archive.clocks.note_reading(id, reading);
            self.save_clock_record(id);
        }
    }

    fn save_clock_record(&mut self, id: u64) {
        let (now_us, own_ms) = (self.now_us, self.own_ms(id));
        let member = self.member(id);
        let uptime = (member.boots, now_us / 1_000);
        if now_us >= member.clock_record_due_us
            && let Some(record) =
                member.node().and_then(|it| ringd::internals::clock_record(it, own_ms, uptime))
        {
            member.clock_record = Some(record);
            member.clock_record_due_us =
                now_us + ringd::internals::CLOCK_RECORD_INTERVAL_MS * 1_000;
        }
    }

    /// Records the entries that member `id` is the first to commit or to apply.
    pub fn date_entries(&mut self, id: u64) {
        let (unix_ms, node) = (self.unix_ms(), self.process(id).server.node());
        let (applied, committed) = (node.applier.applied_index(), node.raft().commit_index().0);
        let Archive { applied_ms, committed_ms, .. } = &mut self.archive;
        for (times, index) in [(applied_ms, applied), (committed_ms, committed)] {
            if times.last_key_value().is_none_or(|(last, _)| *last < index) {
                times.insert(index, unix_ms);
            }
        }
    }

    pub fn start_archive_jobs(&mut self, id: u64) {
        let Some(status) = self.process(id).server.node().backup_status() else { return };
        let (now, incarnation) = (self.io_time(id), self.members[&id].incarnation);
        self.archive.reported = self.archive.reported.max(status.restorable_index);
        self.date_entries(id);
        while let Some(Work::Archive(job)) = self.process(id).server.poll_io(Queue::Archive, now) {
            let is_slow = !self.is_healed && self.archive.random.one_in(30);
            let delay_us = self.archive.random.below(if is_slow { 3_000_000 } else { 20_000 });
            self.plan(self.now_us + delay_us, id, Event::Archive(incarnation, job));
        }
    }

    pub fn run_archive_job(&mut self, id: u64, incarnation: u64, job: Job) {
        if self.archive.held.contains(&id)
            || (self.archive.holds_maintenance && job.lane() == Lane::Upkeep)
        {
            return self.plan(self.now_us + 100_000, id, Event::Archive(incarnation, job.into()));
        }
        self.archive.now_ms = self.unix_ms();
        let member = self.members.get(&id);
        if member.is_some_and(|it| it.incarnation == incarnation && it.process.is_some()) {
            let outcome = run_dated(job, &mut self.archive);
            self.input(id, Input::Io(Done::Archive(Box::new(outcome))));
        } else if job.lane() == Lane::Entries {
            // The request was on its way when the member crashed.
            job.run(&mut self.archive);
        }
    }

    /// Changes the health of the store, and checks what is reported as restorable. Runs once a second.
    pub fn audit_archive(&mut self) {
        if !self.params.backs_up {
            return;
        }
        let archive = &mut self.archive;
        if self.is_healed || archive.random.one_in(3) {
            archive.failures =
                if self.is_healed { 0 } else { archive.random.pick(&[0, 0, 50, 300, 1_000]) };
        }
        if !self.params.has_model() || archive.has_other_history {
            return;
        }
        let (chains, reported) = (archive.chains(), archive.reported);
        let last = chains.iter().map(Chain::last_index).max().unwrap_or(0);
        let lost =
            format!("index {reported} was reported as restorable, but the archive ends at {last}");
        self.require(if last >= reported { Ok(()) } else { Err(lost) });
        let check = self.check_retention(&chains).and_then(|()| self.audit_clocks());
        self.require_of_archive(check);
        if !chains.is_empty() && self.archive.random.one_in(6) {
            let chain = &chains[self.archive.random.below(chains.len() as u64) as usize];
            let (root, random) = (chain.root(), &mut self.archive.random);
            let target = match random.below(3) {
                0 => Target::Index(random.between(root.at.index, chain.last_index())),
                1 if !self.archive.clocks.are_wrong => {
                    Target::Time(random.between(root.ms.min(chain.last_ms()), chain.last_ms()))
                }
                _ => Target::Revision(
                    random.between(root.revision as u64, chain.last_revision() as u64) as i64,
                ),
            };
            let is_skipped =
                matches!(target, Target::Time(ms) if self.archive.clocks.skipped.contains(&ms));
            let is_paused =
                matches!(target, Target::Time(ms) if self.archive.clocks.has_jumped_in_pause(ms));
            let check = match self.check_chosen_restore(target, chain) {
                Err(why) if is_paused && why.contains("a leader's clock") => {
                    self.count("times refused for a jump during a pause");
                    Ok(())
                }
                Err(why) if is_skipped && why.contains("jumped over") => Ok(()),
                Err(why)
                    if why.contains("the store's dates") && self.archive.is_unproven(target) =>
                {
                    Ok(())
                }
                result => result.map(drop),
            };
            self.require_of_archive(
                check.map_err(|error| format!("restoring {target:?}: {error}")),
            );
        }
    }

    fn require_of_archive(&self, check: Check) {
        self.require(check.map_err(|error| format!("{error}\n{:#?}", self.archive.objects.keys())));
    }

    /// No state that was current within the retention may have gone since the last audit, whatever the clocks say.
    fn check_retention(&mut self, chains: &[Chain]) -> Check {
        let oldest = self.oldest_retained();
        let ranges: Vec<_> =
            chains.iter().map(|it| (it.root().at.index, it.last_index())).collect();
        let before = std::mem::replace(&mut self.archive.ranges, ranges.clone());
        let mut indexes = before.into_iter().flat_map(|(first, last)| first.max(oldest)..=last);
        match indexes
            .find(|index| !ranges.iter().any(|(first, last)| (first..=last).contains(&index)))
        {
            Some(index) => Err(format!("index {index} was pruned within the retention")),
            None => Ok(()),
        }
    }

    /// The applied index at the beginning of the retention.
    fn oldest_retained(&self) -> u64 {
        let oldest_ms = self.unix_ms() + SKEW_MS - RETENTION_MS;
        self.archive
            .applied_ms
            .iter()
            .rfind(|(_, ms)| **ms <= oldest_ms)
            .map_or(0, |(index, _)| *index)
    }

    /// `verify` must notice if a rule of the bucket deletes everything before a snapshot within the retention.
    fn expect_loss_is_noticed(&mut self) {
        let (oldest, chains) = (self.oldest_retained(), self.archive.chains());
        let is_annotated = |at: &Point| {
            let prefix = format!("/annotations/{at}-");
            self.archive.objects.keys().any(|it| it.contains(&prefix) && it.ends_with("snapshot"))
        };
        let points = chains.iter().flat_map(Chain::snapshots).map(|it| it.at);
        let has_segment = |at: &Point| chains.iter().all(|it| it.root().at.index != at.index);
        let Some(first) =
            points.filter(|at| at.index > oldest && has_segment(at) && is_annotated(at)).min()
        else {
            return;
        };
        let (whole, bound) = (self.archive.objects.clone(), first.to_string());
        self.archive.objects.retain(|name, _| {
            name.contains("/tombstones/")
                || (name.rsplit('/').next() >= Some(&bound)
                    && !name.contains(&format!("/entries/{bound}")))
        });
        let is_noticed = !self.archive.missing().is_empty();
        self.archive.objects = whole;
        self.count("losses that `verify` had to notice");
        let unnoticed = format!("`verify` misses the loss of all objects before {first}");
        self.require_of_archive(if is_noticed { Ok(()) } else { Err(unnoticed) });
    }

    /// Like [`World::check_restore`]. If a wrong clock or the remains of a failed pruning make the restore ask for a
    /// range, the answer is `chain`.
    fn check_chosen_restore(&mut self, target: Target, chain: &Chain) -> Result<u64, String> {
        match self.check_restore(target) {
            Err(why)
                if (self.archive.clocks.are_wrong && why.contains("with a wrong clock"))
                    || (!self.archive.undeleted.is_empty()
                        && why.contains("cannot be compared")) =>
            {
                self.archive.range = self
                    .archive
                    .chains()
                    .iter()
                    .position(|it| {
                        it.root() == chain.root() && it.last_index() >= chain.last_index()
                    })
                    .map(|at| at + 1);
                let result = self.check_restore(target);
                self.archive.range = None;
                result
            }
            result => result,
        }
    }

    /// Restores `target`, and compares it with the reference model. Returns the restored index.
    fn check_restore(&mut self, target: Target) -> Result<u64, String> {
        self.archive.now_ms = self.unix_ms();
        let Selected { chain, plan, .. } = self.archive.choose(target)?;
        let replay = self.archive.reliably(|archive| archive.restore(&plan))?;
        let applier = &replay.applier;
        self.count("moments restored from the archive");
        let (index, history) = (applier.applied_index(), &self.committed_history);
        let wanted = history.summary(index).ok_or("the index was never committed")?;
        let at = At {
            current: applier.mvcc.current_revision(),
            compact: applier.mvcc.compact_revision(),
        };
        let mut leases: Vec<i64> = applier.lessor.list().iter().map(|lease| lease.0).collect();
        leases.sort_unstable();
        let alarms = applier.alarms.all().iter().map(|raised| (raised.member_id, raised.alarm));
        let found = Summary {
            members: wanted.members,
            warnings: wanted.warnings,
            ..Summary::new(at, leases, alarms, [], applier.level)
        };
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let mut body = Vec::new();
        applier.mvcc.range(applier.store.view(), &all, &mut body).map_err(|it| it.to_string())?;
        let keys = RangeResponse::decode(&body[..]).map_err(|error| error.to_string())?.kvs;
        if found != wanted || keys != history.model.range(&all, at).expect("a revision").kvs {
            return Err(format!(
                "at index {index} the state is {found:?}, not {wanted:?}, or keys differ"
            ));
        }
        // A segment may end with a new leader's empty entry or a change of members. These have no time of their own, and
        // change nothing that a backup has.
        let archived =
            |it: Summary| Summary { members: wanted.members, warnings: wanted.warnings, ..it };
        let same = (1..=index)
            .rev()
            .take_while(|it| history.summary(*it).map(archived).as_ref() == Some(&wanted));
        let since = same.last().unwrap_or(index);
        let committed_ms = self.archive.committed_ms.range(since..).next().map_or(0, |(_, ms)| *ms);
        let is_right = match target {
            Target::Time(ms) => {
                let error_ms = self.archive.clocks.unnoticed_ms;
                let mut earlier = self.archive.applied_ms.iter();
                let due = earlier.rfind(|(_, at_ms)| **at_ms + LATE_MS + error_ms < ms);
                let due = due.map_or(0, |(index, _)| history.at(*index).current);
                let is_doubted = replay.doubt(ms).is_some();
                let is_complete = at.current >= due || is_doubted;
                let is_true = committed_ms <= ms + SKEW_MS + error_ms && is_complete;
                if is_true && !is_doubted {
                    self.archive.clocks.restored.insert(ms);
                }
                // The command refuses a time before the last write of a snapshot.
                is_true || (is_doubted && (replay.ms() > ms || self.archive.clocks.are_wrong))
            }
            Target::Revision(revision) => {
                index == history.first_with(revision).max(chain.root().at.index)
            }
            Target::Index(wanted) => index == wanted,
            Target::Latest => true,
        };
        if is_right {
            Ok(index)
        } else {
            Err(format!(
                "index {index} is another moment: committed at {committed_ms}, dated {}",
                replay.ms()
            ))
        }
    }

    fn find_backup_behind(&self) -> Check {
        for (id, member) in self.members.iter() {
            let node = member.process.as_ref().expect("everybody runs").server.node();
            let status = node.backup_status().expect("it backs up");
            if status.age_ms > 0 || (node.raft().is_leader() && status.oldest_ms.is_none()) {
                return Err(format!("member {id} does not catch up with its backup: {status:?}"));
            }
        }
        Ok(())
    }

    fn find_unproven_end(&self) -> Check {
        let last_ms =
            self.archive.objects.keys().filter_map(|it| clocks::times(it)).map(|it| it.2).max();
        match self.archive.is_unproven(Target::Time(last_ms.unwrap_or(0))) {
            true => Err("the last time of the archive stays unconfirmed".to_owned()),
            false => Ok(()),
        }
    }

    /// After all faults and requests, the latest state of the archive must be that of the cluster.
    pub fn expect_backed_up(&mut self) {
        if !self.params.backs_up {
            return;
        }
        self.run_until_passed(RECOVERY_US, World::find_backup_behind);
        let last =
            self.archive.chains().into_iter().max_by_key(Chain::last_index).expect("a range");
        let check = self.check_chosen_restore(Target::Latest, &last).and_then(|index| {
            let history = &self.committed_history;
            let state = |index| history.summary(index).map(|it| (it.at, it.leases));
            let is_latest = state(index) == state(history.committed());
            if is_latest {
                Ok(())
            } else {
                Err(format!("the archive ends early, at index {index}"))
            }
        });
        self.require_of_archive(check);
        // The leader has had time to confirm its clock.
        if !self.archive.clocks.are_wrong {
            self.run_until_passed(RECOVERY_US, World::find_unproven_end);
        }
        self.expect_nothing_missing();
        self.expect_loss_is_noticed();
        *self.counts.entry("objects pruned").or_default() += self.archive.deleted;
    }

    fn expect_nothing_missing(&mut self) {
        let missing = self.archive.missing();
        self.require_of_archive(if missing.is_empty() {
            Ok(())
        } else {
            Err(format!("`verify` reports {missing:?}"))
        });
    }
}

/// The members keep few entries in memory, so each new leader needs the log that it has held back for the archive.
#[test]
fn backup_has_no_gap_across_crashes_of_the_leader_and_keeps_its_window() {
    for (seed, members) in [(1, 3), (2, 3), (3, 1)] {
        let quiet = Params { members, think_us: 100_000, ..quiet_params(100_000) };
        let small =
            Params { snapshot_count: 20, catch_up_entries: 10, segment_bytes: 64 << 10, ..quiet };
        let mut world =
            World::new(seed, Params { backs_up: true, reads_log: true, down_us: 100_000, ..small });
        for round in 1..=12 {
            world.run_until(round * 6_000_000);
            world.crash_leader();
        }
        world.is_healed = true;
        world.run_until(world.now_us + 10_000_000);
        let chains = world.archive.chains();
        // A crash can leave a snapshot without the entries before it, so other chains may lie within the last one.
        let root = *chains.last().expect("a range").root();
        let is_within = |it: &Chain| it.root().at.index >= root.at.index;
        assert!(chains.iter().all(is_within), "seed {seed}: {chains:#?}");
        let age_ms = world.unix_ms() - root.ms;
        assert!(
            (RETENTION_MS - SKEW_MS..3 * RETENTION_MS).contains(&age_ms),
            "seed {seed}: {age_ms} ms"
        );
        world.clients_stop = true;
        world.run_until(world.now_us + 20_000_000);
        world.expect_backed_up();
    }
}

#[test]
fn followers_keep_the_entries_that_a_snapshot_has_overtaken() {
    let mut overtaken = 0;
    for seed in 1..=8 {
        let quiet = Params { think_us: 100_000, ..quiet_params(100_000) };
        let mut world = World::new(seed, Params { backs_up: true, reads_log: true, ..quiet });
        world.is_healed = true;
        world.run_until(5_000_000 + seed * 375_000);
        let before = world.archive.chains()[0].last_index();
        world.archive.refused = vec!["/entries/"; 1_000];
        world.run_until(world.now_us + 6_000_000);
        overtaken += world.archive.chains().len() - 1;
        world.crash(world.last_leader().expect("a leader"));
        world.archive.refused.clear();
        world.run_until(world.now_us + 6_000_000);
        world.expect_nothing_missing();
        // The successor's segments pass over that snapshot, which stays a range of its own.
        let last =
            world.archive.chains().into_iter().max_by_key(Chain::last_index).expect("a range");
        assert!(last.root().at.index <= before, "seed {seed} has a gap");
    }
    assert!(overtaken > 0, "no snapshot has overtaken its entries");
}
