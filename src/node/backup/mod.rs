//! The continuous backup: decides what a member uploads to the archive, and when.
//!
//! The leader uploads its applied entries in segments, and a snapshot from time to time (`backup/upload.rs`). Followers
//! only list the archive, and keep their log and their time marks from its end on. So whichever member leads next can
//! continue at that end.
//!
//! Clients never wait for the archive. If the store fails for too long, the log drops the entries (`consumers.rs`). That
//! leaves a gap, and a new snapshot follows.

mod annotations;
mod clock;
mod clock_record;
mod commits;
mod copies;
mod drift;
mod encryption;
mod ends;
mod jumps;
mod leadership;
mod link;
mod marks;
mod outages;
mod peer_clocks;
mod retry;
mod stop;
mod upload;

use std::ops::Range;
use std::sync::Arc;

use crate::apply::envelope::Kind;
use crate::apply::{checksum, history};
use crate::archive::directory::ListedDirectory;
use crate::archive::{
    Candidate, Job, Lane, Outcome, Point, Settings, Tail, Task, TaskResult, Writes,
};
use crate::node::Node;
use crate::node::log::consumers::ConsumerId;
use crate::raft::{self, LogIndex, Term};
use clock_record::ClockRecord;
pub(crate) use clock_record::{CLOCK_RECORD_BYTES, CLOCK_RECORD_INTERVAL_MS, Uptime};
use commits::{Commit, Commits};
use drift::Drift;
use encryption::Difference;
use jumps::{JUMP_MS, Jump, Jumps};
use leadership::Leadership;
use link::Link;
use marks::Marks;
use retry::Retry;
use stop::Handover;
use upload::{Snapshot, Upload};

/// A follower lists the archive early after this many bytes of entries, so that it keeps little log.
const FOLLOW_BYTES: u64 = 64 << 20;
const FOLLOW_INTERVAL_MIN_MS: u64 = 2_000;
/// The smallest part of an upload that S3 accepts.
const PART_BYTES_MIN: usize = 5 << 20;
/// Entries before the end of the archive that the log keeps. A new leader reads the last one to compare it, and
/// recovery turns the oldest entry into the start of the log.
const KEPT_BEFORE_END: u64 = 2;

/// The state of the continuous backup, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupStatus {
    /// The age of the newest restorable moment; 0 if the current state can be restored.
    pub age_ms: u64,
    /// The Unix time of the oldest restorable moment since the last gap, if this member uploads and knows it.
    pub oldest_ms: Option<u64>,
    /// The last index that this member knows to be restorable.
    pub restorable_index: u64,
    pub uploaded_bytes: u64,
    pub snapshots: u64,
    pub failures: u64,
    pub gaps: u64,
    pub(crate) clock_jumps: u64,
    /// How far this member's clock is behind that of the store at least, if it uploads. A negative value means ahead.
    pub(crate) clock_error_ms: Option<i64>,
    /// The age of the last snapshot, if this member uploads; 0 if nothing has changed since.
    pub(crate) snapshot_age_ms: Option<u64>,
}

enum Stage {
    /// Another member uploads. The archive was last listed at this time.
    Following {
        listed_ms: Option<u64>,
    },
    /// This member leads, and lists the archive to find its end.
    Listing,
    /// It compares these ends of the archive with its log, last first.
    Matching(Vec<Candidate>),
    /// Its log continues nothing in the archive, so it must begin with a snapshot.
    NeedsSnapshot,
    Uploading(Box<Upload>),
}

pub(super) struct Backup {
    pub(super) settings: Arc<Settings>,
    writes: Writes,
    directory: ListedDirectory,
    /// A number for the names of objects. It begins at random, and rises with each run of uploads, and with each jump or
    /// large drift of the clock.
    writer: u32,
    /// The history ID of the cluster; 0 until it is known.
    timeline: u64,
    stage: Stage,
    /// Holds back the log, and reads it while this member leads.
    consumer: Option<(ConsumerId, u64)>,
    commits: Commits,
    marks: Marks,
    drift: Drift,
    /// Bytes of the entries that were applied since this member last listed the archive as a follower.
    unlisted_bytes: u64,
    /// The Unix time since which nothing new can be restored until a snapshot is complete.
    broken_since_ms: Option<u64>,
    /// The snapshot that is being made. It outlasts the leadership, so that leader changes cannot starve snapshots.
    snapshot: Option<Snapshot>,
    /// The time in the name of the last snapshot.
    snapshot_ms: u64,
    /// A snapshot up to this index may have the data of a wrong member, so a later one must follow.
    distrusted_to: Option<u64>,
    /// The index at which a member was found to have received a store, until that is compared. Its old store may have
    /// been wrong, and be in the backup. But so far the new one may be wrong too.
    replaced_at: Option<u64>,
    /// The value of [`Node::uncompared_stores`] at the last turn.
    uncompared: Option<u64>,
    /// The last end of the archive at which this member's log has another entry, until that is recorded.
    contradicted: Option<Point>,
    /// Whether the last inventory has found encrypted objects, while this member would not encrypt.
    lacks_recipients: bool,
    /// The last term in which this member has proposed to record whether the backup is encrypted.
    encryption_term: Term,
    difference: Difference,
    entries: Retry,
    maintenance: Retry,
    /// Whether a small write must succeed before anything expensive is tried.
    needs_probe: bool,
    /// The earliest time of the next inventory that only prunes, because the store refuses writes.
    prune_ms: u64,
    /// The monotonic times since which this member stops, since which it leads without a jump of its clock, and of its last upload.
    stopping_ms: Option<u64>,
    steady_since_ms: u64,
    /// The monotonic time of the last reading of the wall clock.
    clock_read_ms: u64,
    uploaded_ms: u64,
    /// The last term in which this member has led, and the last in which it has committed an entry.
    led_term: Term,
    committed_term: Term,
    handover: Option<Handover>,
    /// The monotonic time since which the applied state may not be the cluster's.
    stale_since_ms: Option<u64>,
    /// This stopping member has ended its uploads before this index was restorable, for lack of a snapshot or of store pages.
    abandoned: u64,
    /// The monotonic time since which [`Backup::behind_since_ms`] has this value.
    waiting: Option<(u64, u64)>,
    leadership: Leadership,
    /// The monotonic times of an outage that the next writer must annotate.
    outage: Option<Range<u64>>,
    link: Link,
    status: BackupStatus,
}

impl Backup {
    pub(super) fn assert_invariants(&self, applied: u64) {
        let is_following = matches!(self.stage, Stage::Following { .. });
        assert!(is_following || self.timeline != 0, "nothing is uploaded without a history ID");
        if let Stage::Uploading(upload) = &self.stage {
            assert!(upload.uploaded.index <= applied, "only applied entries are uploaded");
        }
    }

    fn lane(&mut self, lane: Lane) -> &mut Retry {
        match lane {
            Lane::Entries => &mut self.entries,
            Lane::Upkeep => &mut self.maintenance,
        }
    }

    /// Makes the consumer continue after the index `after`, and lets the log drop the entries before.
    fn read_from(&mut self, node: &mut Node, after: u64) -> ConsumerId {
        self.stop_reading(node);
        let id = node.add_consumer(LogIndex(after));
        self.consumer = Some((id, after));
        id
    }

    fn stop_reading(&mut self, node: &mut Node) {
        self.consumer.take().inspect(|(id, _)| node.remove_consumer(*id));
    }

    /// Keeps the log from the index `end` of the archive on, as far as it is still there.
    fn hold_log(&mut self, node: &mut Node, end: u64) {
        let after = end.min(node.applier.applied_index()).saturating_sub(KEPT_BEFORE_END);
        self.read_from(node, after.max(node.raft.oldest_index().0));
    }

    fn follow(&mut self, node: &mut Node) {
        let end = match &self.stage {
            Stage::Uploading(upload) => upload.uploaded.index,
            _ => 0,
        };
        if !matches!(self.stage, Stage::Following { .. }) {
            self.marks.doubt_after(self.leadership.successor_ms(node));
        }
        if self.stopping_ms.is_some() && self.broken_since_ms.is_some() {
            self.abandoned = node.applier.applied_index();
        }
        if self.stopping_ms.is_some() && !node.can_apply() {
            self.abandoned = self.abandoned.max(self.last_unapplied_write(node).unwrap_or(0));
        }
        (self.stage, self.handover) = (Stage::Following { listed_ms: None }, None);
        (self.broken_since_ms, self.status.oldest_ms, self.status.age_ms) = (None, None, 0);
        self.hold_log(node, end);
    }

    /// Returns whether it has made a proposal or requested a read, which Raft must send.
    fn turn(&mut self, node: &mut Node) -> bool {
        let timeline = node.applier.history().map_or(0, |record| record.id);
        let before = std::mem::replace(&mut self.uncompared, node.uncompared_stores());
        if self.uncompared.is_none() {
            self.distrusted_to = self.distrusted_to.max(self.replaced_at.take());
        } else if self.uncompared != before {
            self.replaced_at = self.replaced_at.max(Some(node.applier.applied_index()));
        }
        if node.may_have_wrong_member() {
            self.distrusted_to = Some(node.applier.applied_index());
        }
        if node.raft.is_leader() && self.led_term != node.raft.term() {
            self.led_term = node.raft.term();
            if self.stopping_ms.is_some() {
                self.hand_over(node.unix_ms());
            }
        }
        if node.raft.term_at(node.raft.commit_index()) == Some(self.led_term) {
            self.committed_term = self.led_term;
        }
        self.note_staleness(node);
        // A later term proves no time for the state at the handover.
        if self.handover.is_none() || !node.raft.is_leader() {
            self.leadership.observe(node);
        }
        self.observe_outage(node);
        let is_following = matches!(self.stage, Stage::Following { .. });
        // A deposed leader uploads what it has until there is a new one: the cluster may have lost its majority.
        let is_replaced =
            self.handover.is_some() || (!node.raft.is_leader() && node.raft.leader().is_some());
        if timeline != self.timeline || (is_replaced && !is_following && !self.must_finish()) {
            self.timeline = timeline;
            self.follow(node);
        }
        self.end_plain_uploads(node);
        let may_begin = matches!(self.stage, Stage::Following { .. })
            && self.is_in_charge(node)
            && node.may_upload(self.own_term(node));
        let must_record = may_begin && self.must_record_encryption(node);
        let has_proposed =
            (must_record && self.propose_encryption(node)) || self.repeat_encryption(node);
        match &mut self.stage {
            Stage::Following { .. } if may_begin && !must_record => self.begin_listing(node),
            Stage::Matching(ends) => {
                let ends = std::mem::take(ends);
                self.match_ends(node, ends);
            }
            _ => {}
        }
        self.collect(node);
        self.annotate_pause(node);
        if self.waiting.map(|(_, ms)| ms) != self.behind_since_ms() {
            self.waiting = self.behind_since_ms().map(|ms| (node.now_ms, ms));
        }
        let waits = self.date_objects(node);
        let reads = timeline != 0 && self.link.check(node, &mut self.marks);
        (self.handover.is_none() && self.leadership.renew(node, waits)) || reads || has_proposed
    }

    fn begin_listing(&mut self, node: &Node) {
        (self.stage, self.steady_since_ms) = (Stage::Listing, node.now_ms);
        self.entries.hurry();
    }

    /// Looks for the end of the archive again, because the uploads so far have gone to another directory.
    fn change_directory(&mut self, node: &mut Node) {
        self.snapshot = None;
        if matches!(self.stage, Stage::Following { .. }) {
            return;
        }
        tracing::warn!("the URL of the backup now leads to another directory; continuing there");
        self.broken_since_ms.get_or_insert(self.marks.oldest_ms().unwrap_or(node.unix_ms()));
        self.hold_log(node, 0);
        self.begin_listing(node);
    }

    /// Notes that the log does not continue the archive.
    fn lose_track(&mut self, node: &mut Node) {
        self.broken_since_ms.get_or_insert(self.marks.oldest_ms().unwrap_or(node.unix_ms()));
        self.stop_reading(node);
        self.stage = Stage::NeedsSnapshot;
        self.prune_ms = node.now_ms + self.settings.inventory_interval_ms();
    }

    fn next_task(&mut self, node: &mut Node, lane: Lane) -> Option<Task> {
        if lane == Lane::Upkeep {
            return self.next_maintenance(node);
        }
        let from = self.consumer.map_or(0, |(_, after)| after).max(node.raft.oldest_index().0);
        let leads = matches!(self.stage, Stage::Listing);
        // The encrypted objects may be older than the log.
        let from = if leads && self.lacks_recipients { 0 } else { from };
        let parent = if leads { node.source_timeline() } else { None };
        let is_encrypted = leads && node.must_encrypt();
        let tail = Task::Tail { timeline: self.timeline, from, leads, parent, is_encrypted };
        match &mut self.stage {
            Stage::Following { listed_ms } => {
                let interval_ms = match self.unlisted_bytes {
                    FOLLOW_BYTES.. => FOLLOW_INTERVAL_MIN_MS,
                    _ => self.settings.follow_interval_ms,
                };
                let next_ms = *listed_ms.get_or_insert(node.now_ms) + interval_ms;
                let oldest_ms = self.marks.oldest_ms().filter(|_| node.now_ms >= next_ms)?;
                (*listed_ms, self.unlisted_bytes) = (Some(node.now_ms), 0);
                if self.timeline == 0 {
                    self.status.age_ms = node.unix_ms().saturating_sub(oldest_ms);
                    tracing::warn!("the backup waits until all members run ringd 0.3.0 or later");
                    return None;
                }
                Some(tail)
            }
            Stage::Listing => Some(tail),
            Stage::Uploading(upload) => upload.next_task(),
            Stage::Matching(_) | Stage::NeedsSnapshot => None,
        }
    }

    fn handle(&mut self, node: &mut Node, Outcome { lane, action, result }: Outcome) {
        self.lane(lane).end(action, result.as_ref().err(), node.now_ms);
        match result {
            Ok(TaskResult::Probed) => self.needs_probe = false,
            Ok(TaskResult::OtherDirectory) => self.change_directory(node),
            Ok(TaskResult::Tail(tail)) => self.listed(node, tail),
            Ok(report) => self.handle_upload(node, report),
            Err(_) => {
                self.status.failures += 1;
                if lane == Lane::Upkeep {
                    self.needs_probe = true;
                    self.snapshot.take_if(|snapshot| snapshot.is_in_job());
                }
            }
        }
        if lane == Lane::Entries {
            // A follower knows the age only at the moment of a listing.
            self.status.age_ms = self.age_ms(node);
        }
    }

    fn listed(&mut self, node: &mut Node, Tail { ends, newest, is_empty }: Tail) {
        match (&self.stage, newest) {
            // This listing was for a follower, and may be older than the last upload of the previous leader.
            (Stage::Listing, _) if self.entries.is_hurried() => {}
            // An empty archive is a gap if this member has filled it before.
            (Stage::Listing, _) if is_empty && self.status.restorable_index == 0 => {
                self.lose_track(node)
            }
            (Stage::Listing, _) => self.stage = Stage::Matching(ends),
            (Stage::Following { .. }, Some(end)) => {
                // A short branch may have the last time, because of a wrong clock.
                let applied = ends
                    .iter()
                    .map(|it| it.at.index)
                    .filter(|it| *it <= node.applier.applied_index());
                let end = applied.fold(end, u64::max);
                let uploaded = ends.iter().filter(|it| !it.lacks_segment && !it.at.is_root());
                let last = uploaded.map(|it| it.at.index).filter(|it| *it <= end).max();
                self.drop_jumps_before(node, last.unwrap_or(0));
                self.marks.drop_to(end);
                // If the leader crashes before it uploads the entries before its snapshot, its successor must do that.
                let reached = ends.iter().filter(|it| !it.lacks_segment).map(|it| it.at.index);
                self.hold_log(node, reached.filter(|it| *it <= end).max().unwrap_or(end));
            }
            _ => {}
        }
    }

    /// The Unix time of the oldest write that cannot be restored.
    fn behind_since_ms(&self) -> Option<u64> {
        self.broken_since_ms.or(self.marks.oldest_ms())
    }

    fn age_ms(&self, node: &Node) -> u64 {
        let Some(since_ms) = self.behind_since_ms() else { return 0 };
        // A clock that is set back must not hide the age.
        let waited_ms =
            self.waiting.filter(|(_, ms)| *ms == since_ms).map_or(0, |(ms, _)| node.now_ms - ms);
        node.unix_ms().saturating_sub(since_ms).max(waited_ms).max(1)
    }
}

/// Proposes an entry that only lists the alarms. A copy of this member can have the same empty entry at the same index,
/// but never the same proposal. Returns whether the log has taken it.
fn propose_nothing(node: &mut Node) -> bool {
    node.propose_as_leader(None, Kind::Alarm, &[]).is_some()
}

impl Node {
    /// Turns the continuous backup on. Call it before the first turn and after the wall clock is set. The driver must
    /// then poll `Queue::Archive`.
    pub fn back_up(&mut self, mut settings: Settings) {
        // Several segments and a part can be in memory at once, each in two forms.
        let share = |bytes: usize| self.memory_budget().share(bytes as u64) as usize;
        settings.segment_bytes = share(settings.segment_bytes);
        settings.part_bytes =
            share(settings.part_bytes).max(settings.part_bytes.min(PART_BYTES_MIN));
        let mut backup = Box::new(Backup {
            marks: Marks::new(Jumps::new(self.unix_ms(), settings.retention_ms)),
            settings: Arc::new(settings),
            writes: Writes::default(),
            directory: ListedDirectory::default(),
            writer: checksum::mix(self.options.seed, self.options.first_id) as u32,
            timeline: 0,
            stage: Stage::Following { listed_ms: None },
            consumer: None,
            commits: Commits::default(),
            drift: Drift::default(),
            clock_read_ms: self.now_ms,
            unlisted_bytes: 0,
            broken_since_ms: None,
            snapshot: None,
            snapshot_ms: 0,
            distrusted_to: None,
            // The new store may be older than a snapshot that this member took of its old one.
            replaced_at: self.uncompared_stores().map(|_| self.raft.last_index().0),
            uncompared: None,
            contradicted: None,
            lacks_recipients: false,
            encryption_term: Term(0),
            difference: Difference::default(),
            entries: Retry::of_entries(),
            maintenance: Retry::of_maintenance(),
            needs_probe: true,
            prune_ms: 0,
            stopping_ms: None,
            led_term: Term(0),
            committed_term: Term(0),
            handover: None,
            stale_since_ms: None,
            abandoned: 0,
            steady_since_ms: 0,
            uploaded_ms: 0,
            waiting: None,
            leadership: Leadership::default(),
            outage: None,
            link: Link::default(),
            status: BackupStatus::default(),
        });
        if let Some(index) = self.raft.last_applied_request() {
            // The times of the entries from before this start are lost.
            backup.marks.add(index.0, self.unix_ms(), true, &self.applier);
        }
        backup.hold_log(self, 0);
        self.backup = Some(backup);
    }

    /// `None` if the continuous backup is off.
    pub fn backup_status(&self) -> Option<BackupStatus> {
        let backup = self.backup.as_ref()?;
        Some(match &backup.stage {
            Stage::Uploading(upload) => BackupStatus {
                age_ms: backup.age_ms(self),
                snapshot_age_ms: Some(upload.snapshot_age_ms(self, backup.steady_since_ms)),
                clock_error_ms: upload.clock.error_ms,
                ..backup.status
            },
            Stage::Following { .. } => backup.status,
            _ => BackupStatus { age_ms: backup.age_ms(self), ..backup.status },
        })
    }

    /// Sets the Unix time in milliseconds at which the monotonic clock was 0. That clock now shows `now_ms`.
    pub(crate) fn set_wall_clock(&mut self, unix_ms_at_zero: u64, now_ms: u64) {
        let before = std::mem::replace(&mut self.unix_ms_at_zero, unix_ms_at_zero);
        let Some(backup) = &mut self.backup else { return };
        let elapsed_ms =
            now_ms.saturating_sub(std::mem::replace(&mut backup.clock_read_ms, now_ms));
        // The earlier reading counts, because a jump back makes past times coming ones.
        backup.marks.jumps.age(elapsed_ms, before.saturating_add(now_ms));
        let [from_ms, to_ms] = [before, unix_ms_at_zero].map(|ms| ms.saturating_add(self.now_ms));
        // The annotation of a jump claims the time up to it. A leader that may be replaced dates it back to its last proof.
        let unproven_ms = match backup.stage {
            Stage::Uploading(_) => backup
                .leadership
                .overdue_ms(self.now_ms)
                .min(from_ms.saturating_sub(backup.marks.written_ms())),
            _ => 0,
        };
        let [from_ms, to_ms] = [from_ms, to_ms].map(|ms| ms.saturating_sub(unproven_ms));
        let (index, monotonic_ms) = (self.applier.applied_index(), self.now_ms - unproven_ms);
        let between_ms = (self.now_ms, now_ms.max(self.now_ms));
        let jump = Jump { index, from_ms, to_ms, monotonic_ms, between_ms };
        if from_ms.abs_diff(to_ms) > JUMP_MS {
            let by_ms = to_ms.wrapping_sub(from_ms) as i64;
            tracing::warn!(
                by_ms,
                "the clock has jumped; the backup refuses times that it skips or repeats"
            );
            backup.marks.jumped(jump);
            backup.commits.jumped(to_ms + unproven_ms);
            backup.drift.reset();
            backup.status.clock_jumps += 1;
            backup.steady_since_ms = self.now_ms;
            self.renew_status();
        } else if backup.drift.exceeds_limit(unix_ms_at_zero, self.now_ms) {
            backup.marks.jumped(Jump { to_ms: from_ms, ..jump });
            backup.commits.jumped(from_ms + unproven_ms);
        }
    }

    /// The record that the driver must save at the monotonic time `now_ms`. `None` if the backup is off.
    pub(crate) fn clock_record(
        &self,
        now_ms: u64,
        uptime: Uptime,
    ) -> Option<[u8; CLOCK_RECORD_BYTES]> {
        let unix_ms = self.unix_ms_at_zero.saturating_add(now_ms);
        Some(self.backup.as_ref()?.marks.jumps.record(unix_ms, uptime).encode())
    }

    /// Gives the backup the last [`Node::clock_record`] of an earlier process, and the Unix times at which the log's
    /// files were last written. These cover a run that has saved no record. Call it before the first turn.
    pub(crate) fn restore_clock_record(
        &mut self,
        (bytes, log_dates_ms): (Option<&[u8]>, &[u64]),
        now_ms: u64,
        uptime: Uptime,
    ) {
        // `back_up` has dated the recovered entries with the time from before the recovery, so use that time here too.
        let unix_ms = self.unix_ms();
        let uptime_ms = uptime.ms.saturating_sub(now_ms.saturating_sub(self.now_ms));
        let Some(backup) = &mut self.backup else { return };
        let record = bytes.and_then(ClockRecord::decode);
        if bytes.is_some() && record.is_none() {
            tracing::warn!("the record of the clock is damaged; using the dates of the log");
        }
        let read_ms = self.unix_ms_at_zero.saturating_add(now_ms);
        let future = log_dates_ms.iter().copied().filter(|ms| ms.saturating_sub(read_ms) > JUMP_MS);
        let is_new = |ms: &u64| record.as_ref().is_none_or(|it| !it.covers(*ms));
        let guessed = ClockRecord::of_dates(future.filter(is_new));
        let records = record.into_iter().chain(guessed);
        let uptime = Uptime { ms: uptime_ms, ..uptime };
        let jumps_ms = records.filter_map(|it| backup.marks.jumps.restore(it, unix_ms, uptime));
        if let Some(by_ms) = jumps_ms.min() {
            tracing::warn!(
                by_ms,
                "the clock was set since the last run; the backup refuses times that it skips or repeats"
            );
            backup.status.clock_jumps += 1;
        }
        self.renew_status();
    }

    /// Sets how far the monotonic clock is ahead of the hardware's, because its speed was adjusted.
    pub(crate) fn set_slew(&mut self, slewed_ms: i64) {
        if let Some(backup) = &mut self.backup {
            backup.drift.slewed_ms = slewed_ms;
        }
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        self.unix_ms_at_zero.saturating_add(self.now_ms)
    }

    /// Whether the leader of `term` has applied everything that decides where the archive ends and what its ID is.
    fn may_upload(&self, term: Term) -> bool {
        self.has_store()
            && self.applier.applied_term() == term.0
            && !self.integrity.histories.is_forced()
            && !self.raft.unapplied().any(|entry| history::Mark::of(&entry.data).is_some())
    }

    /// The timeline from which the cluster has got its first data. It is 0 if that is unknown, as after a restore from a file.
    fn source_timeline(&self) -> Option<u64> {
        let is_restored =
            self.applier.history().is_some_and(|it| it.origin != history::EMPTY_ORIGIN);
        match self.applier.parent_timeline() {
            Ok(0) if !is_restored => None,
            // The snapshot reads this record again, and reports its damage.
            parent => Some(parent.unwrap_or(0)),
        }
    }

    fn with_backup<T>(&mut self, work: impl FnOnce(&mut Backup, &mut Node) -> T) -> Option<T> {
        let mut backup = self.backup.take()?;
        let result = work(&mut backup, self);
        self.backup = Some(backup);
        Some(result)
    }

    /// Notes the time of newly committed entries. Returns the last index that the next batch may have, which gets one time.
    pub(super) fn date_commits(&mut self) -> Option<LogIndex> {
        let (index, ms) = (self.raft.commit_index().0, self.unix_ms());
        let backup = self.backup.as_mut()?;
        backup.commits.add(Commit {
            index,
            ms,
            is_late: backup.marks.may_be_behind(self.now_ms) && !self.raft.is_leader(),
        });
        // A sole voter acknowledges all writes itself, so they count from when it applies them.
        let is_alone = self.raft.configuration().is_sole_voter(self.raft.id());
        backup.commits.drop_to(if is_alone { index } else { self.applier.applied_index() });
        backup.commits.oldest().map(|it| LogIndex(it.index))
    }

    /// Notes the time of a batch of `bytes` bytes that was just applied. Its first request has the term `term`, and its
    /// last one the index `last`.
    pub(super) fn mark_backup_time(&mut self, (term, last): (Term, LogIndex), bytes: usize) {
        let (unix_ms, is_own) = (self.unix_ms(), self.raft.is_leader() && self.raft.term() == term);
        if let Some(backup) = &mut self.backup {
            if !self.raft.is_leader() && self.raft.term_at(last) > Some(backup.led_term) {
                backup.hand_over(unix_ms);
            }
            backup.marks.applied(self.applier.applied_index(), self.now_ms);
            // An earlier leader may have committed the entry without telling this member, unless this member was that leader.
            let is_inherited = self.raft.term().0 > term.0 + u64::from(term == backup.led_term);
            let is_late = is_inherited || (!is_own && backup.marks.may_be_behind(self.now_ms));
            let commit = backup.commits.oldest();
            let is_late = is_late || commit.is_some_and(|it| it.is_late);
            backup.marks.add(last.0, commit.map_or(unix_ms, |it| it.ms), is_late, &self.applier);
            backup.unlisted_bytes += bytes as u64;
        }
    }

    pub(super) fn show_to_backup(&mut self, message: &raft::Body) {
        if let Some(backup) = &mut self.backup {
            backup.marks.heard(message, self.now_ms);
        }
    }

    pub(super) fn show_leader_to_backup(&mut self, applied: u64) {
        if let Some(backup) = &mut self.backup {
            backup.marks.heard_applied(applied, self.applier.applied_index(), self.now_ms);
        }
    }

    pub(super) fn continue_backup(&mut self) {
        self.date_commits();
        if self.with_backup(Backup::turn) == Some(true) {
            self.advance_raft();
        }
    }

    pub(super) fn poll_archive(&mut self) -> Option<Job> {
        self.with_backup(|backup, node| {
            [Lane::Entries, Lane::Upkeep].into_iter().find_map(|lane| {
                let is_free = backup.lane(lane).is_free(node.now_ms);
                let task = is_free.then(|| backup.next_task(node, lane))??;
                backup.lane(lane).begin();
                Some(Job {
                    task,
                    settings: backup.settings.clone(),
                    writes: backup.writes.clone(),
                    directory: backup.directory.clone(),
                })
            })
        })?
    }

    /// Returns false if the backup has not requested this read.
    pub(super) fn backup_read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        self.with_backup(|backup, node| {
            let is_proof = backup.leadership.read_done(read, is_confirmed);
            if is_proof {
                backup.observe_outage(node);
                backup.date_objects(node);
            }
            is_proof || backup.link.read_done(node, &mut backup.marks, read, is_confirmed)
        }) == Some(true)
    }

    pub(super) fn handle_archive(&mut self, outcome: Outcome) {
        self.with_backup(|backup, node| backup.handle(node, outcome));
    }

    /// Forgets everything about the old store and log, after a snapshot from the leader has replaced them.
    pub(super) fn restart_backup(&mut self) {
        self.with_backup(|backup, node| {
            let mut jumps = std::mem::take(&mut backup.marks.jumps);
            jumps.forget_indexes();
            (backup.snapshot, backup.marks) = (None, Marks::new(jumps));
            backup.follow(node);
        });
    }
}
