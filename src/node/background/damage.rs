//! Corrupt pages that were found by reading, and the alarm CORRUPT that keeps writes away from them.
//!
//! The pages are read again from time to time, because a read error may pass. The alarm is raised only if no new store
//! is on its way (`integrity::replacement`). It records that a checksum has raised it, and only then does its member
//! disarm it, after it has verified its whole store.

use prost::Message;

use crate::apply::envelope::{self, Cause, Kind};
use crate::mutants::{self, OldRule};
use crate::node::integrity::replacement::Condition;
use crate::node::{Node, PeerMessage};
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::{EntryKind, NodeId};
use crate::store::{Corruption, PageId};

/// Retry interval for raising or disarming the CORRUPT alarm, and for reading corrupt pages.
const RETRY_MS: u64 = 1_000;
/// Damage that is found this many times, each within `RELAPSE_MS` of verifying again, is no passing read error. The pages
/// then count as corrupt for `RELAPSE_MS`, so that the leader hands over and the replacement goes on.
const FINDINGS_MAX: u32 = 3;
const RELAPSE_MS: u64 = 30_000;
/// Maximum number of corrupt pages to remember.
const PAGES_MAX: usize = 64;

/// Stands for both meta pages, because the ID of the first is that of `PageId::NONE`.
const META_PAGE: PageId = PageId(1);

#[derive(Default)]
pub(super) struct Damage {
    /// Corrupt pages, in the order in which they were found. `PageId::NONE` stands for a malformed record.
    pub pages: Vec<PageId>,
    /// Whether the store contradicts itself. It may have decided writes wrongly, so a person must choose the right data.
    pub has_contradiction: bool,
    recheck_ms: u64,
    /// How often damage was found in a row, and the time until which a further finding continues the row.
    findings: (u32, u64),
    /// The earliest time at which to propose a change of the alarm.
    propose_ms: u64,
    /// While this member's alarm is raised: the number of the scrubber's pass that shows the store to be sound.
    verifying_pass: Option<u64>,
}

impl Damage {
    fn add(&mut self, page: PageId) -> bool {
        self.verifying_pass = None;
        let has_room = self.pages.len() < PAGES_MAX || page == PageId::NONE;
        let is_new = !self.pages.contains(&page) && has_room;
        self.pages.extend(is_new.then_some(page));
        is_new
    }
}

impl Node {
    /// Records a corrupt store page that made a read fail. Unless the store is replaced in time, the member raises the
    /// CORRUPT alarm, so that no write touches the page.
    pub fn report_damage(&mut self, corruption: Corruption) {
        if !self.background.is_damaged() {
            let damage = &mut self.background.damage;
            let (findings, until_ms) = &mut damage.findings;
            *findings = if self.now_ms < *until_ms { findings.saturating_add(1) } else { 1 };
            damage.recheck_ms = if *findings < FINDINGS_MAX { 0 } else { self.now_ms + RELAPSE_MS };
            self.background.damage.propose_ms =
                match mutants::follows(OldRule::DamagedStoreReplacesMember) {
                    true => self.repair_deadline_ms(),
                    false => 0,
                };
        }
        let damage = &mut self.background.damage;
        if corruption.is_contradiction() && !std::mem::replace(&mut damage.has_contradiction, true)
        {
            damage.add(PageId::NONE);
            tracing::error!(
                error = corruption.what,
                remedy = "choose the right data with `ringd repair`",
                "the store contradicts itself, although its checksums hold; raising the CORRUPT alarm"
            );
        }
        let is_meta =
            corruption.page == PageId::NONE && self.applier.store.scrub_step(META_PAGE, 0).is_err();
        if self.background.damage.add(if is_meta { META_PAGE } else { corruption.page }) {
            let remedy = match self.can_replace_store() {
                true => "replacing the store",
                false => "raising the CORRUPT alarm",
            };
            tracing::error!(
                page = corruption.page.0,
                offset = corruption.offset,
                error = %corruption,
                "found a corrupt store page; {remedy}"
            );
        }
    }

    /// Forgets the corrupt pages that verify again, or are no longer in use.
    pub(in crate::node) fn recheck_damage(&mut self) {
        let damage = &mut self.background.damage;
        let waits = mutants::follows(OldRule::DamagedStoreReplacesMember)
            && self.now_ms < damage.propose_ms;
        if damage.pages.is_empty() || self.now_ms < damage.recheck_ms || waits {
            return;
        }
        damage.recheck_ms = self.now_ms + RETRY_MS;
        let mut other = None;
        for page in std::mem::take(&mut damage.pages) {
            // No checksum can clear a malformed record.
            if page == PageId::NONE {
                damage.add(page);
            } else if let Err(corruption) = self.applier.store.scrub_step(page, 1) {
                damage.add(PageId(corruption.page.0.max(META_PAGE.0)));
            } else if let Err(corruption) = self.applier.store.check_path_to(page) {
                damage.add(page);
                other = other.or((corruption.page != page).then_some(corruption));
            }
        }
        if damage.pages.is_empty() {
            damage.findings.1 = self.now_ms + RELAPSE_MS;
            tracing::warn!("the corrupt store pages verify again, or are no longer in use");
        }
        other.into_iter().for_each(|corruption| self.report_damage(corruption));
    }

    pub(super) fn update_corrupt_alarm(&mut self) {
        let (own, alarms) = (self.raft.id().0, &self.applier.alarms);
        let damage = &mut self.background.damage;
        if !alarms.is_raised_by_checksum(own) {
            damage.verifying_pass = None;
        }
        let is_due = damage.propose_ms <= self.now_ms;
        // An alarm for a checksum would end by itself after a restart, which forgets a malformed record.
        let is_raised = match damage.pages.contains(&PageId::NONE) {
            true => alarms.is_raised_without_checksum(own),
            false => alarms.raised_by(own, AlarmType::Corrupt),
        };
        if damage.pages.is_empty() {
            if is_due
                && alarms.is_raised_by_checksum(own)
                && !mutants::follows(OldRule::CorruptStays)
            {
                self.verify_and_disarm();
            }
        } else if is_raised {
            // If a person disarms the alarm and the damage is still there, it is raised again at once.
            damage.propose_ms = 0;
        } else if is_due && !self.expects_store() {
            self.raise_corrupt();
        }
    }

    /// Whether a write must be refused without a proposal. Under CORRUPT it would fail anyway, but would first enlarge
    /// the log that a damaged member keeps. Damage ends before its alarm, so a write after the disarm is not refused here.
    pub(crate) fn refuses_writes(&self) -> bool {
        let alarms = &self.applier.alarms;
        alarms.active(AlarmType::Corrupt)
            && self.applier.cluster.members().map(|member| NodeId(member.id)).any(|id| {
                alarms.raised_by(id.0, AlarmType::Corrupt)
                    && (id == self.raft.id() || self.is_running(id))
                    && self.store_condition(id) != Condition::Sound
            })
    }

    fn raise_corrupt(&mut self) {
        self.background.damage.recheck_ms = 0;
        self.recheck_damage();
        let damage = &mut self.background.damage;
        if damage.pages.is_empty() {
            return;
        }
        // Retry until the alarm is raised: there may be no leader.
        damage.propose_ms = self.now_ms + RETRY_MS;
        let cause = (!damage.pages.contains(&PageId::NONE)).then_some(Cause::Checksum);
        let request = self.corrupt_request(AlarmAction::Activate);
        let _ = self.propose_because(None, Kind::Alarm as u32, &request, cause);
    }

    /// The whole store is verified, because a restart has forgotten which pages were corrupt.
    fn verify_and_disarm(&mut self) {
        let (scrub, damage) = (&mut self.background.scrub, &mut self.background.damage);
        let pass = *damage.verifying_pass.get_or_insert_with(|| scrub.hurry(self.now_ms));
        let is_verified = scrub.counts.passes >= pass && self.is_caught_up();
        let Some(leader) = self.raft.leader().filter(|_| is_verified) else { return };
        self.background.damage.propose_ms = self.now_ms + RETRY_MS;
        let (id, own) = (self.fresh_id(), self.raft.id());
        let request = self.corrupt_request(AlarmAction::Deactivate);
        let mut entry = envelope::wrap(id, Kind::Alarm, &request);
        Cause::Checksum.mark(&mut entry);
        // This is no pending proposal, because a retry could come after the cause of the alarm has changed.
        if leader != own {
            let (term, kind, entry) = (self.raft.term(), EntryKind::Normal, entry.into());
            self.messages
                .push((leader, PeerMessage::Propose { id, attempt: 1, term, kind, entry }));
        } else if self.may_disarm(own.0) {
            let _ = self.raft.propose(entry.into());
        }
    }

    /// On the leader: whether `entry`, which contains `request`, would disarm an alarm that a person must look at.
    pub(in crate::node) fn is_outdated_disarm(&self, request: &AlarmRequest, entry: &[u8]) -> bool {
        request.action == AlarmAction::Deactivate as i32
            && Cause::of(entry) == Some(Cause::Checksum)
            && !self.may_disarm(request.member_id)
    }

    /// On the leader: whether the alarm of the member `id` will still be due to a checksum alone at the end of the log.
    /// Applying cannot decide that, because etcd and earlier releases disarm in any case.
    fn may_disarm(&self, id: u64) -> bool {
        self.applier.alarms.is_raised_by_checksum(id)
            && !self.raft.unapplied().any(|entry| envelope::is_alarm(&entry.data))
    }

    fn corrupt_request(&self, action: AlarmAction) -> Vec<u8> {
        let (member_id, alarm) = (self.raft.id().0, AlarmType::Corrupt as i32);
        AlarmRequest { action: action as i32, member_id, alarm }.encode_to_vec()
    }
}
