//! Replaces a damaged store in place, with a copy of another member's. The member keeps its ID, term, vote and log.
//!
//! 1. The member names a source in its status, and the index of its last checkpoint. From then on it keeps its log.
//! 2. The source sends a snapshot at that index or a later one. Raft on neither side knows of the transfer.
//! 3. The member waits until its durable log contains the snapshot's last entry and the old store's. So the new store
//!    and the log have all that the old store and the log had. It then applies no more entries, and a peer confirms
//!    their effects (`last_effects`).
//! 4. The new store file replaces the old one. The driver starts the member again, which replays the log.
//!
//! A crash leaves either file, and the log continues from both. A snapshot that Raft sends has priority: it replaces the
//! store too, and the member's log may be too short for step 3.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::autopilot::REPAIRS_ALARM;
use crate::mutants::{self, OldRule};
use crate::node::Node;
use crate::node::limits::{
    REPAIR_ELECTIONS, REPLACEMENT_FAILURES_MAX, REPLACEMENT_FULL_DISK_MS, REPLACEMENT_LOG_MS,
    SOURCE_ELECTIONS, STORELESS_ALARM_ELECTIONS, STORELESS_ELECTIONS,
};
use crate::node::snapshot::Incoming;
use crate::raft::{LogPosition, NodeId};

/// The part of a member's status that concerns its store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoreStatus {
    /// False while the member joins, or runs on an outline.
    pub has_store: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_outline: bool,
    /// A checksum has failed, or a person has asked to replace the store.
    pub is_damaged: bool,
    /// The bytes in use, rounded up so that the status rarely changes.
    pub size_bytes: u64,
    /// The member knows or suspects that members differ, so that nobody knows whose store is right.
    pub sees_difference: bool,
    /// The index at which a difference has ended that is not settled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsettled: Option<u64>,
    pub request: Option<StoreRequest>,
    /// A person has asked to replace the store, so its data may be wrong under valid checksums.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_distrusted: bool,
    /// The member for which a person has chosen this store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered_to: Option<u64>,
    /// A number for this store, if it is a copy of another member's that no leader has compared yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncompared: Option<u64>,
    /// The numbers of the stores that the sender has compared last.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub compared: BTreeSet<u64>,
}

impl StoreStatus {
    pub(super) fn is_sound(&self) -> bool {
        self.has_store && !self.is_damaged
    }
}

/// Asks the member `source` for one snapshot at `index` or later, as the transfer with the number `transfer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreRequest {
    pub source: u64,
    pub index: u64,
    pub transfer: u64,
}

/// Why a member does not replace its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReplacementRefused {
    #[error("this member does not replace its store, because of --ringd-repair=false")]
    Disabled,
    #[error(
        "no other member can send a store: it must be sound, and run ringd 0.4.0 or later; start one, or restore a backup"
    )]
    NoSource,
    #[error("the disk has no room for a second store; free some space")]
    NoRoom,
    #[error(
        "members differ, or were not all compared since; choose the right data with `ringd repair`"
    )]
    MembersDiffer,
    #[error("a new store is being installed")]
    Installing,
    #[error(
        "the two members have committed different entries; remove the wrong one, and add it again, empty"
    )]
    Forked,
    #[error("the member is not known to run without a store")]
    NotOnOutline,
}

/// What a store is good for, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) enum Condition {
    Sound,
    Damaged,
    Missing,
}

#[derive(Default)]
pub(in crate::node) struct Replacement {
    is_enabled: bool,
    is_done: bool,
    free_disk_bytes: Option<u64>,
    /// Whether a snapshot from Raft has displaced a store that may have been right, or an earlier process has left the
    /// alarm of type 4 due, and no alarm says so yet.
    has_unreported_aside: bool,
    /// Set while this member needs a new store.
    need: Option<Need>,
}

#[derive(Default)]
struct Need {
    /// The source that a person has chosen.
    chosen: Option<NodeId>,
    /// The least index of the new store, if the old store cannot tell it.
    index_min: u64,
    request: Option<StoreRequest>,
    /// The source of the last request. Sources take turns.
    last_source: Option<NodeId>,
    failures: u64,
    /// The value of [`Node::transfer_progress`] at the last heartbeat.
    progress: u64,
    progress_ms: u64,
    /// When the request was made, or last made progress.
    active_ms: u64,
    /// After a transfer has filled the disk, no request is made until this time.
    full_until_ms: u64,
    /// After Raft has offered a snapshot, no request is made until this time, so that the next offer finds no file.
    yields_until_ms: u64,
    next_log_ms: u64,
}

impl Replacement {
    pub(super) fn assert_invariants(&self, own: NodeId) {
        let Some(Need { request: Some(request), chosen, index_min, .. }) = &self.need else {
            return;
        };
        assert!(self.is_enabled, "a store is requested only if repairs are on");
        assert_ne!(request.source, own.0, "a new store comes from another member");
        assert!(
            chosen.is_none_or(|it| it.0 == request.source),
            "a person's choice of source holds"
        );
        assert!(request.index >= *index_min, "a new store reaches the old one");
    }
}

impl Node {
    pub(super) fn store_status(&self) -> StoreStatus {
        let size_bytes = self.applier.store.in_use_bytes();
        StoreStatus {
            has_store: self.has_store() && self.applier.applied_index() > 0,
            is_outline: !self.has_store(),
            is_damaged: self.own_condition() == Condition::Damaged,
            size_bytes: size_bytes.next_multiple_of((size_bytes.next_power_of_two() / 16).max(1)),
            sees_difference: self.sees_difference(),
            unsettled: self.applier.alarms.unsettled_difference(),
            request: self.store_request(),
            is_distrusted: self.chosen_source().is_some(),
            offered_to: self.integrity.offer.map(|offer| offer.member.0),
            uncompared: self.integrity.received.own,
            compared: self.integrity.received.compared.clone(),
        }
    }

    fn own_condition(&self) -> Condition {
        if !self.has_store() {
            Condition::Missing
        } else if self.background.is_damaged() || self.chosen_source().is_some() {
            Condition::Damaged
        } else {
            Condition::Sound
        }
    }

    /// The condition of the store of the member `id`. A member that sends no status counts as sound.
    pub(in crate::node) fn store_condition(&self, id: NodeId) -> Condition {
        match self.status_of(id).map(|status| &status.store) {
            _ if id == self.raft.id() => self.own_condition(),
            Some(store) if !store.has_store => Condition::Missing,
            Some(store) if store.is_damaged => Condition::Damaged,
            _ => Condition::Sound,
        }
    }

    /// Whether this member has no store or a damaged one.
    pub(crate) fn needs_store(&self) -> bool {
        self.own_condition() != Condition::Sound
    }

    /// Whether this member keeps its log because its store is damaged. It may lead next, and can send no snapshot to a
    /// lagging member that has a sound store. The log must leave room for that store.
    pub(in crate::node) fn keeps_log_for_peers(&self) -> bool {
        let own = self.applier.store.in_use_bytes();
        let size_of = |id: NodeId| self.status_of(id).map_or(own, |it| it.store.size_bytes);
        let largest = || self.peers().map(|(id, _)| size_of(id)).max();
        self.needs_store() && largest().is_some_and(|bytes| self.has_room_for_store(bytes, 3))
    }

    /// Lets this member replace its store if a checksum fails.
    pub(crate) fn enable_store_replacement(&mut self) {
        self.integrity.replacement.is_enabled =
            !mutants::follows(OldRule::DamagedStoreReplacesMember);
    }

    /// Whether another member could send this one a store.
    pub(crate) fn can_replace_store(&self) -> bool {
        // A member that talks without a status runs an earlier release.
        let may_send = |id: NodeId| self.status_of(id).is_some() || !self.is_heard(id);
        self.integrity.replacement.is_enabled
            && !self.has_older_members()
            && self.peers().any(|(id, _)| may_send(id))
    }

    /// Replaces this member's store with a copy of that of `source`, because a person has decided so.
    pub(crate) fn request_store_replacement(
        &mut self,
        source: NodeId,
    ) -> Result<(), ReplacementRefused> {
        if !self.integrity.replacement.is_enabled {
            return Err(ReplacementRefused::Disabled);
        }
        if self.is_replacing_file() {
            return Err(ReplacementRefused::Installing);
        }
        if self.chosen_source() == Some(source) {
            return Ok(());
        }
        if self.forked_members().any(|id| id == source) {
            return Err(ReplacementRefused::Forked);
        }
        self.check_source(source, true)?;
        self.check_room(source)?;
        self.cancel_store_request();
        self.integrity.replacement.need = Some(Need { chosen: Some(source), ..self.new_need() });
        Ok(())
    }

    /// Sets the free space on the store's disk.
    pub(crate) fn set_free_disk_bytes(&mut self, bytes: u64) {
        self.integrity.replacement.free_disk_bytes = Some(bytes);
    }

    /// Whether this member runs without a store, and has found no peer that could send one for a while.
    pub(crate) fn waits_for_store_in_vain(&self) -> bool {
        !self.has_store() && !self.has_replaced_store() && self.is_stalled(STORELESS_ELECTIONS)
    }

    /// Whether the old store must be kept when the new one is installed, because it may have the last right data.
    pub(crate) fn keeps_replaced_store(&self) -> bool {
        self.chosen_source().is_some()
            || self.keeps_second_opinion()
            || self.has_unconfirmed_effects()
            || self.snapshots.incoming.as_ref().is_some_and(|incoming| incoming.keeps_old_store)
    }

    /// Whether this member's store may have data that `source` lacks: members differ, or no terms can show a fork. Even a
    /// store that does not open may have such data.
    pub(in crate::node) fn may_have_more_than(&self, source: NodeId) -> bool {
        let (applied, terms) = (self.applier.applied_index(), self.applier.terms());
        let is_uncompared = match self.status_of(source) {
            Some(status) => terms.is_forgotten_by(applied, &status.terms),
            None => {
                self.applier.cluster.member(source.0).is_none() || self.is_doubtful_founder(source)
            }
        };
        // A source of an earlier release sends no status, and may be on the other side of a known fork.
        let knows_fork = self.forked_members().next().is_some();
        applied > 0 && (is_uncompared || knows_fork || self.may_differ(source))
    }

    /// Records that a snapshot from `source` is about to displace a store that is kept, and asks a person to look at it.
    pub(in crate::node) fn note_store_aside(&mut self, source: NodeId) {
        // Members that were upgraded or adopted at different indexes often cannot compare their terms, and members of
        // etcd or an earlier release never can.
        let is_usual = (self.status_of(source))
            .is_none_or(|status| self.applier.terms().is_partial() && status.terms.is_partial());
        let is_suspect = self.may_differ(source) || self.is_doubtful_founder(source);
        if is_usual && self.forked_members().next().is_none() && !is_suspect {
            return;
        }
        tracing::error!(
            remedy = "compare member/aside-store-N in the data directory with the cluster, and disarm the alarm",
            "a snapshot replaces a store that may have data which the cluster lacks; raising the alarm of type 4"
        );
        self.integrity.replacement.has_unreported_aside = true;
        // The proposal leaves before the store is replaced, because this process may end with that.
        self.report_store_aside();
    }

    /// Whether this member has yet to raise the alarm of type 4. It may restart before it has a leader, and never meet the
    /// cause again.
    pub(crate) fn is_split_alarm_due(&self) -> bool {
        self.integrity.replacement.has_unreported_aside
            || (self.is_fork_known() && !self.has_split_alarm())
    }

    /// Takes over the alarm that an earlier process could not raise.
    pub(crate) fn note_due_split_alarm(&mut self) {
        tracing::error!(
            remedy = "read the errors in this member's log from before the restart, and disarm the alarm",
            "this member has met a second side of the cluster, or set data aside, and has yet to raise the alarm of type 4"
        );
        self.integrity.replacement.has_unreported_aside = true;
    }

    fn report_store_aside(&mut self) {
        if self.has_split_alarm() {
            self.integrity.replacement.has_unreported_aside = false;
        } else {
            self.raise_warning_alarm(self.split_alarm());
        }
    }

    /// Whether a new store is in place, so that the member must start again.
    pub(crate) fn has_replaced_store(&self) -> bool {
        self.integrity.replacement.is_done
    }

    /// Whether a new store is likely to arrive soon, so that damage need not stop the writes of the whole cluster.
    pub(in crate::node) fn expects_store(&self) -> bool {
        self.can_replace_store()
            && !self.background.has_contradiction()
            && !self.is_stalled(REPAIR_ELECTIONS)
    }

    fn is_stalled(&self, elections: u64) -> bool {
        let need = self.integrity.replacement.need.as_ref();
        need.is_some_and(|it| it.progress_ms + elections * self.options.election_ms <= self.now_ms)
    }

    pub(super) fn chosen_source(&self) -> Option<NodeId> {
        self.integrity.replacement.need.as_ref()?.chosen
    }

    pub(in crate::node) fn store_request(&self) -> Option<StoreRequest> {
        self.integrity.replacement.need.as_ref()?.request
    }

    fn new_need(&self) -> Need {
        // The checkpoint of an unusable store is unknown, but the store had only committed entries.
        let index_min = if self.has_store() { 0 } else { self.log.durable_commit.0 };
        Need { index_min, progress_ms: self.now_ms, ..Need::default() }
    }

    /// Asks for a store, watches the transfer, and turns to another source if it fails. Runs once per heartbeat.
    pub(in crate::node) fn continue_replacement(&mut self) {
        if self.integrity.replacement.has_unreported_aside {
            self.report_store_aside();
        }
        self.report_old_store();
        self.ask_for_confirmation();
        self.continue_offers();
        if self.is_replacing_file() {
            return self.note_progress();
        }
        if !self.needs_store() {
            self.cancel_store_request();
            self.integrity.replacement.need = None;
            return;
        }
        let need = self.integrity.replacement.need.take().unwrap_or_else(|| self.new_need());
        let yields = self.now_ms < need.yields_until_ms;
        self.integrity.replacement.need = Some(need);
        self.note_progress();
        // CORRUPT would stop the writes of the others, although no write can touch this member's store.
        if !self.has_store() && self.is_stalled(STORELESS_ALARM_ELECTIONS) {
            self.raise_warning_alarm(REPAIRS_ALARM);
        }
        if self.store_request().is_some_and(|request| self.has_failed(request)) {
            self.fail_store_request();
        }
        // The file of an earlier transfer must be gone, and a snapshot from Raft will do as well.
        let is_free = self.store_request().is_none() && self.snapshots.incoming.is_none();
        // The last failure of a person's request has ended the need.
        if is_free && !yields && self.integrity.replacement.need.is_some() {
            self.ask_for_store();
        }
    }

    /// A number that changes while a transfer gets on, and 0 without one.
    fn transfer_progress(&self) -> u64 {
        self.snapshots.incoming.as_ref().map_or(0, |incoming| match incoming.is_durable() {
            true => self.raft.persisted_index().0,
            false => incoming.received_bytes(),
        })
    }

    fn note_progress(&mut self) {
        let (progress, now_ms) = (self.transfer_progress(), self.now_ms);
        let is_busy = self.snapshots.incoming.as_ref().is_some_and(Incoming::waits_for_disk)
            || self.compares_old_store();
        let Some(need) = &mut self.integrity.replacement.need else { return };
        if (std::mem::replace(&mut need.progress, progress) != progress && progress > 0) || is_busy
        {
            need.active_ms = now_ms;
            // Transfers that fail again and again must not postpone the alarm for ever.
            if need.failures < REPLACEMENT_FAILURES_MAX || self.applier.is_outline() {
                need.progress_ms = now_ms;
            }
        }
    }

    fn has_failed(&self, request: StoreRequest) -> bool {
        let Some(need) = &self.integrity.replacement.need else { return false };
        let (source, is_chosen) = (NodeId(request.source), need.chosen.is_some());
        if self.snapshots.incoming.as_ref().is_some_and(Incoming::is_durable) {
            // The copy is complete, and no longer depends on its source.
            return !is_chosen && self.may_differ(source);
        }
        // A source may need time to reach the index, so each failure makes the wait longer.
        let elections = SOURCE_ELECTIONS * (1 + need.failures.min(REPLACEMENT_FAILURES_MAX));
        self.check_source(source, is_chosen).is_err()
            || need.active_ms + elections * self.options.election_ms <= self.now_ms
    }

    /// Ends the request, so that the next one goes to another source.
    pub(in crate::node) fn fail_store_request(&mut self) {
        let Some(request) = self.cancel_store_request() else { return };
        let Some(need) = &mut self.integrity.replacement.need else { return };
        need.failures += 1;
        let source = format!("{:x}", request.source);
        if need.chosen.is_some() && need.failures >= REPLACEMENT_FAILURES_MAX {
            tracing::error!(source, "the chosen member has sent no store; keeping the old one");
            self.integrity.replacement.need = None;
        } else if need.failures <= REPLACEMENT_FAILURES_MAX {
            tracing::warn!(source, index = request.index, "a member has not sent its store");
        }
    }

    /// Makes way for a snapshot from Raft, which replaces the store too. The member cannot catch up without it.
    pub(in crate::node) fn yield_to_raft(&mut self) {
        if !self.is_replacing_file() {
            self.cancel_store_request();
        }
        if let Some(need) = &mut self.integrity.replacement.need {
            need.yields_until_ms = self.now_ms + self.options.election_ms;
        }
    }

    fn cancel_store_request(&mut self) -> Option<StoreRequest> {
        let request = self.integrity.replacement.need.as_mut()?.request.take()?;
        if let Some(incoming) = &mut self.snapshots.incoming {
            incoming.discard_if_requested();
        }
        Some(request)
    }

    /// Gives up the transfer, because the disk is full. Returns whether that frees space.
    pub(in crate::node) fn yield_disk_space(&mut self) -> bool {
        if mutants::follows(OldRule::RoomNotChecked) {
            return false;
        }
        let has_file = self.snapshots.incoming.as_ref().is_some_and(Incoming::is_requested);
        if !self.is_replacing_file() {
            self.fail_store_request();
            if let Some(need) = &mut self.integrity.replacement.need {
                need.full_until_ms = self.now_ms + REPLACEMENT_FULL_DISK_MS;
            }
        }
        has_file
    }

    fn ask_for_store(&mut self) {
        let (source, now_ms) = (self.choose_source(), self.now_ms);
        if source == Err(ReplacementRefused::NoRoom) {
            self.compact_log();
            self.release_log(self.applier.store.durable_mark());
        }
        let index = self.applier.store.durable_mark().max(self.released_log());
        let transfer = if source.is_ok() { self.fresh_id() } else { 0 };
        let is_overdue = self.is_stalled(REPAIR_ELECTIONS);
        let Some(need) = &mut self.integrity.replacement.need else { return };
        let is_logged = need.next_log_ms <= now_ms;
        match source {
            Ok(source) => {
                let index = index.max(need.index_min);
                need.request = Some(StoreRequest { source: source.0, index, transfer });
                (need.last_source, need.active_ms) = (Some(source), now_ms);
                if need.failures < REPLACEMENT_FAILURES_MAX {
                    let source = format!("{:x}", source.0);
                    tracing::warn!(source, index, "replacing the store with a copy of another");
                } else if is_logged {
                    need.next_log_ms = now_ms + REPLACEMENT_LOG_MS;
                    tracing::error!(
                        index,
                        "no sound member sends a store that reaches this member's checkpoint; \
                         start the other members, or restore a backup"
                    );
                }
            }
            Err(reason) if is_overdue && is_logged => {
                need.next_log_ms = now_ms + REPLACEMENT_LOG_MS;
                tracing::error!(%reason, "cannot replace the store; keeping the old one");
                self.integrity.replacement.need.take_if(|need| need.chosen.is_some());
            }
            Err(_) => {}
        }
    }

    fn choose_source(&self) -> Result<NodeId, ReplacementRefused> {
        let need = self.integrity.replacement.need.as_ref().expect("a store is needed");
        if !self.integrity.replacement.is_enabled {
            return Err(ReplacementRefused::Disabled);
        }
        if need.chosen.is_none() && self.may_differ(self.raft.id()) {
            let can_choose = self.peers().any(|(id, _)| self.check_source(id, true).is_ok());
            return Err(match can_choose {
                true => ReplacementRefused::MembersDiffer,
                false => ReplacementRefused::NoSource,
            });
        }
        let ids =
            self.peers().map(|(id, _)| id).filter(|id| need.chosen.is_none_or(|it| it == *id));
        let sources = ids.filter(|id| self.check_source(*id, need.chosen.is_some()).is_ok());
        // The first request spares the leader, and prefers a member that is known to run.
        let source = sources.min_by_key(|id| match need.last_source {
            Some(last) => (*id <= last, false, *id),
            None => (!self.is_running(*id), self.raft.leader() == Some(*id), *id),
        });
        let source = source.ok_or(ReplacementRefused::NoSource)?;
        if self.now_ms < need.full_until_ms {
            return Err(ReplacementRefused::NoRoom);
        }
        self.check_room(source).map(|()| source)
    }

    fn check_source(&self, id: NodeId, is_chosen: bool) -> Result<(), ReplacementRefused> {
        let is_peer = self.peers().any(|(peer, _)| peer == id);
        if !is_peer || !self.status_of(id).is_some_and(|status| status.store.is_sound()) {
            Err(ReplacementRefused::NoSource)
        } else if is_chosen {
            Ok(())
        } else if self.has_older_members() {
            // No checksums show whether such members agree with the source.
            Err(ReplacementRefused::NoSource)
        } else if self.may_differ(id) {
            Err(ReplacementRefused::MembersDiffer)
        } else {
            Ok(())
        }
    }

    /// The new store needs room to grow, and the log needs a further segment.
    fn check_room(&self, source: NodeId) -> Result<(), ReplacementRefused> {
        let size_bytes = self.status_of(source).map_or(0, |status| status.store.size_bytes);
        let fits =
            self.has_room_for_store(size_bytes, 1) || mutants::follows(OldRule::RoomNotChecked);
        if fits { Ok(()) } else { Err(ReplacementRefused::NoRoom) }
    }

    fn has_room_for_store(&self, store_bytes: u64, segments: u64) -> bool {
        let segment_bytes = self.log.writer.segments().last().map_or(0, |segment| segment.bytes);
        let needed_bytes = store_bytes.saturating_add(store_bytes / 4 + segments * segment_bytes);
        self.integrity.replacement.free_disk_bytes.is_none_or(|it| it >= needed_bytes)
    }

    fn sees_difference(&self) -> bool {
        self.applier.alarms.is_corrupt_without_checksum()
            || self.applier.alarms.unsettled_difference().is_some()
            || self.has_checksum_mismatch()
            || self.background.has_contradiction()
            || self.integrity.old_store.differs
            || self.now_ms < self.integrity.repairs.suspect_until_ms
    }

    /// Whether a person has yet to decide about a difference, or is replacing the data of a member.
    pub(in crate::node) fn may_have_wrong_member(&self) -> bool {
        self.applier.alarms.is_corrupt_without_checksum()
            || self.chosen_source().is_some()
            || self.peer_statuses().any(|status| status.store.is_distrusted)
    }

    /// Whether this member, the leader or the member `id` knows or suspects that members differ.
    pub(in crate::node) fn may_differ(&self, id: NodeId) -> bool {
        let says_so = |id| self.status_of(id).is_some_and(|status| status.store.sees_difference);
        self.sees_difference() || says_so(id) || self.raft.leader().is_some_and(says_so)
    }

    /// Whether the requested store, which ends at `position`, may replace the old one now.
    pub(in crate::node) fn may_install(&self, position: LogPosition) -> bool {
        let Some(request) = self.store_request() else { return false };
        assert!(position.index.0 >= request.index, "an older snapshot is refused");
        let is_in_log = position.index <= self.raft.commit_index()
            || self.raft.term_at(position.index) == Some(position.term);
        // The old store may have made further checkpoints since the request. The log has been kept for those entries.
        let last = position.index.0.max(self.applier.store.durable_mark());
        is_in_log
            && self.raft.persisted_index().0 >= last
            && self.released_log() <= position.index.0
            && (self.chosen_source().is_some() || !self.may_differ(NodeId(request.source)))
    }

    /// Records that a store from `source` is in place. `must_restart` says that this process cannot go on with it.
    pub(in crate::node) fn note_new_store(&mut self, source: NodeId, must_restart: bool) {
        self.note_received_store();
        self.integrity.old_store.differs = false;
        let is_done = must_restart || self.chosen_source() == Some(source);
        if is_done {
            tracing::warn!(source = format!("{:x}", source.0), "replaced the store");
            self.integrity.replacement.is_done = true;
        }
    }

    /// Whether the store file is being replaced or was replaced, so that nothing can be cancelled any more.
    pub(in crate::node) fn is_replacing_file(&self) -> bool {
        self.has_replaced_store()
            || self.snapshots.incoming.as_ref().is_some_and(Incoming::is_installing)
    }
}
