//! A running member: the files that it keeps ready for a repair, the reports that it exchanges, and why it ends.

use super::dropped;
use super::failure::Failure;
use super::life::{Cause, End, Life, Retirement};
use super::settings::Repair;
use super::volume::{File, KnownPeers, Volume, read_peers, to_json, with_checksum};
use crate::apply::FOUNDING_INDEX;
use crate::apply::terms::{Committed, KeptTerms};
use crate::autopilot::restore::Restore;
use crate::autopilot::{self, Report, Response};
use crate::config::Url;
use crate::node::{History, Metadata, Node, StopReason};
use crate::raft::{Entry, NodeId, StepError};

/// Interval at which the driver calls [`Serving::next_write`] and [`Serving::next_round`].
pub const POLL_INTERVAL_MS: u64 = 250;
/// Pause between two rounds while the leader looks for the process at a member's address.
const VERIFY_INTERVAL_MS: u64 = 500;

/// Why a member must stop running. The driver must call [`Life::stop`], before the member takes another turn.
///
/// The entries are the writes that the member may have the last copy of, without knowing of their commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    End(End),
    Retire(Retirement, Vec<Entry>),
    /// The member was removed, and asks to join again.
    Rejoin(Committed, Vec<Entry>),
}

impl Stop {
    /// Whether a process that is about to exit may skip this. Its next start finds the same reason.
    pub(crate) fn can_wait(&self) -> bool {
        matches!(self, Stop::End(End::Restart(_)) | Stop::Rejoin(..))
    }
}

impl Life {
    /// Takes the last durable steps of a running member.
    pub fn stop(&self, stop: Stop, volume: &mut dyn Volume) -> End {
        match stop {
            Stop::End(end) => end,
            Stop::Retire(mut retirement, writes) => {
                // A crash during the longer write must not let the member vote again, or hide the writes.
                retirement.evidence += &dropped::whereabouts(&writes);
                let end = self.retire(retirement, volume);
                dropped::save_unconfirmed(volume, &writes);
                end
            }
            Stop::Rejoin(committed, writes) => {
                dropped::save_unconfirmed(volume, &writes);
                End::Restart(Cause::Removed(committed))
            }
        }
    }
}

/// One exchange of reports: `report` goes to the peers of `--ringd-peers`, and to `urls`.
#[derive(Clone, Debug)]
pub struct Round {
    pub report: Report,
    pub urls: Vec<String>,
    pub(crate) kept: Option<KeptTerms>,
    /// The restore settings of an empty sender. Release 0.3.0 sends none.
    pub(crate) restore: Option<Restore>,
}

impl Round {
    pub fn new(report: Report, urls: Vec<String>) -> Round {
        Round { report, urls, kept: None, restore: None }
    }
}

/// A file that has to be written or removed.
pub struct Save {
    pub file: File,
    content: Content,
}

enum Content {
    Whole(Vec<u8>),
    Dropped(Vec<Entry>),
    Removed,
}

impl Save {
    /// Returns the new content of the file, or `None` to remove it. `read` is called if the old content matters. This may
    /// take long.
    pub fn content<E>(
        self,
        read: impl FnOnce() -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Option<Vec<u8>>, E> {
        Ok(match self.content {
            Content::Whole(content) => Some(content),
            Content::Dropped(entries) => {
                Some(dropped::with_replaced(&read()?.unwrap_or_default(), &entries))
            }
            Content::Removed => None,
        })
    }
}

pub struct Serving {
    life: Life,
    has_asked_to_join: bool,
    /// The last index of the recovered log, if peers may repair this member.
    replay_end: Option<u64>,
    saved_peers: Option<KnownPeers>,
    /// The content of the write of [`File::Peers`] in progress.
    saving_peers: Option<KnownPeers>,
    /// The file of the write in progress.
    saving: Option<File>,
    /// When the last round ended, and the leader at its beginning.
    last_round: Option<(u64, Option<NodeId>)>,
}

impl Serving {
    pub(super) fn new(life: Life, node: &Node, volume: &dyn Volume) -> Result<Serving, Failure> {
        Ok(Serving {
            has_asked_to_join: life.has_asked_to_join(volume)?,
            replay_end: life.may_be_repaired(volume).then(|| node.raft().last_index().0),
            saved_peers: read_peers(volume)?,
            saving_peers: None,
            saving: None,
            last_round: None,
            life,
        })
    }

    pub fn life(&self) -> &Life {
        &self.life
    }

    /// Returns why the member must stop. Call it after each turn.
    pub fn must_stop(&self, node: &Node, was_ready: bool) -> Option<Stop> {
        let restart = |cause| Some(Stop::End(End::Restart(cause)));
        let retire = |evidence, may_be_replaced, is_removed| {
            let (committed, is_forced) = (node.committed(), false);
            let retirement =
                Retirement { evidence, may_be_replaced, is_forced, is_removed, committed };
            Some(Stop::Retire(retirement, node.unconfirmed_writes()))
        };
        let is_managed = self.life.settings.is_self_managed();
        if let Some(evidence) = node.evidence_of_copy() {
            // With etcd's flags, a blank directory may only hide a volume that is not mounted yet.
            return retire(evidence, is_managed || !node.is_blank(), false);
        }
        let Some(reason) = node.stop_reason() else {
            return if node.has_replaced_store() {
                restart(Cause::StoreReplaced)
            } else if node.waits_for_store_in_vain() {
                restart(Cause::ReadAgain { waited_ms: self.life.waited_ms() })
            } else {
                node.must_start_over().then(|| restart(Cause::Orphaned))?
            };
        };
        // A copy's request may have removed this member while it was down. The others must compare its entries.
        let reports = !was_ready && self.life.settings.repair == Repair::Members;
        let is_empty_founder = node.raft().last_index().0 == FOUNDING_INDEX
            && node.applier.mvcc.current_revision() <= 1;
        match reason {
            // An emptied member has forgotten its log, which keeps other removed members from forming a majority.
            StopReason::Removed if !is_managed && is_empty_founder => {
                retire(reason.to_string(), self.is_being_repaired(node) || reports, true)
            }
            StopReason::Removed if is_managed || self.is_being_repaired(node) || reports => {
                Some(Stop::Rejoin(node.committed(), node.unconfirmed_writes()))
            }
            StopReason::Removed => Some(Stop::End(End::Removed { was_ready })),
            StopReason::Contradiction(StepError::DataLost { .. }) => {
                let may_be_replaced = is_managed || matches!(node.history(), History::Bound { .. });
                retire(reason.to_string(), may_be_replaced, false)
            }
            // None of these shows whose data is right.
            StopReason::Contradiction(_) | StopReason::TooOld(_) | StopReason::Inconsistent => {
                Some(Stop::End(End::Failed(reason.to_string())))
            }
        }
    }

    fn is_being_repaired(&self, node: &Node) -> bool {
        let is_listed = node.applier.spec().repair_of(node.metadata().member_id).is_some();
        self.life.settings.repair > Repair::Nothing
            && (self.has_asked_to_join || is_listed || node.wants_repair())
    }

    /// Whether the member restarts with [`Life::store_damaged`] if it cannot read its store. Otherwise it exits.
    pub fn restarts_after_damage(&self, node: &Node) -> bool {
        // The store's checkpoint may be from before the peers were added or upgraded.
        let is_replaying = self.replay_end.is_some_and(|end| node.applier.applied_index() < end);
        is_replaying || node.can_replace_store() || node.can_be_repaired()
    }

    /// Returns a file that has to be written. The driver must call [`Serving::written`] before it asks again.
    pub fn next_write(&mut self, node: &mut Node, free_bytes: u64) -> Option<Save> {
        node.set_free_disk_bytes(free_bytes);
        self.due_write(node).inspect(|save| self.saving = Some(save.file))
    }

    fn due_write(&mut self, node: &mut Node) -> Option<Save> {
        if node.can_end_retirement() {
            return Some(Save { file: File::Retired, content: Content::Removed });
        }
        // This comes early, because a snapshot waits for it, and other writes may fail again and again.
        if let Some(outline) = node.poll_next_outline() {
            let content = Content::Whole(with_checksum(outline));
            return Some(Save { file: File::NextOutline, content });
        }
        let urls = node.peers().flat_map(|(_, urls)| urls).cloned().collect();
        let Metadata { cluster_id: cluster, member_id: id } = node.metadata();
        // After a crash, the store may lack the history's ID until a leader has confirmed the log.
        let history = match node.history_id() {
            0 => self.saved_peers.as_ref().map_or(0, |saved| saved.history),
            history => history,
        };
        let saved_store = self.saved_peers.as_ref().and_then(|saved| saved.store);
        let store = Some(node.independent_store_id().or(saved_store).unwrap_or(0));
        let peers = KnownPeers {
            cluster,
            id,
            history,
            urls,
            store,
            is_split_alarm_due: node.is_split_alarm_due(),
            earlier_members: node.earlier_members().clone(),
            was_upgraded: node.was_upgraded(),
            ..KnownPeers::default()
        }
        .with_segment(node.durable_segment());
        let is_new = (self.saved_peers.as_ref())
            .map_or(!peers.urls.is_empty() || peers.segment > 0, |saved| *saved != peers);
        // If a forced start is interrupted, the retired member needs its old peers to report its entries.
        if is_new && !node.is_retired() {
            let content = Content::Whole(to_json(self.saving_peers.insert(peers)));
            return Some(Save { file: File::Peers, content });
        }
        if let Some(entries) = node.poll_dropped() {
            return Some(Save { file: File::Dropped, content: Content::Dropped(entries) });
        }
        if let Some(outline) = node.poll_outline() {
            let content = Content::Whole(with_checksum(outline));
            return Some(Save { file: File::Outline, content });
        }
        // A leader has seen this member resume, and has begun no repair before that. So the request is void.
        let is_void = self.has_asked_to_join
            && node.is_start_stored()
            && node.applier.spec().repair_of(id).is_none();
        is_void.then_some(Save { file: File::Joining, content: Content::Removed })
    }

    /// Reports the end of a write. A failed one, as on a full disk, is repeated later.
    pub fn written(&mut self, node: &mut Node, is_durable: bool) {
        match self.saving.take() {
            Some(File::Peers) if is_durable => self.saved_peers = self.saving_peers.take(),
            Some(File::Retired) if is_durable => node.set_retired(false),
            Some(File::Retired) => {
                tracing::error!("cannot remove the file `retired`; trying again")
            }
            Some(File::Joining) => self.has_asked_to_join &= !is_durable,
            Some(File::Dropped) => node.dropped_saved(is_durable),
            Some(File::Outline) => node.outline_saved(is_durable),
            Some(File::NextOutline) => node.next_outline_saved(),
            _ => {}
        }
    }

    /// Returns a round if one is due. The driver must call [`Serving::end_round`] before it asks again.
    pub fn next_round(&mut self, node: &Node, now_ms: u64) -> Option<Round> {
        let mut urls = node.urls_to_verify();
        urls.extend_from_slice(node.urls_of_remover());
        urls.extend(node.urls_of_foreign_processes().cloned());
        let interval_ms = match (urls.is_empty(), self.life.settings.is_self_managed()) {
            (false, _) => VERIFY_INTERVAL_MS,
            (true, true) => node.report_interval_ms(),
            (true, false) => return None,
        };
        let leader = node.raft().leader();
        if self.last_round.is_some_and(|(ms, led)| led == leader && now_ms < ms + interval_ms) {
            return None;
        }
        self.last_round = Some((now_ms, leader));
        urls.extend_from_slice(node.leader_urls());
        Some(Round { kept: Some(node.running_terms()), ..Round::new(node.report(), urls) })
    }

    pub fn end_round(
        &mut self,
        node: &mut Node,
        round: Round,
        responses: Vec<Response>,
        now_ms: u64,
    ) {
        self.last_round = self.last_round.map(|(_, leader)| (now_ms, leader));
        for Response { address, report } in responses {
            let Ok(report) = report else { continue };
            let is_asked =
                |url: &&String| Url::parse(url).is_ok_and(|it| it.to_string() == address);
            let id = report.id;
            node.receive_report(report, now_ms);
            round.urls.iter().filter(is_asked).for_each(|url| node.note_reached(url, id));
        }
    }
}

/// The round that must precede `--force-new-cluster` in a self-managed cluster, if one is needed.
pub fn round_before_force(life: &Life, volume: &dyn Volume) -> Result<Option<Round>, End> {
    let KnownPeers { urls, .. } = life.known_peers(volume)?.unwrap_or_default();
    let is_needed = life.settings.force_new_cluster && life.settings.is_self_managed();
    Ok(is_needed.then(|| Round::new(Report::of_command(0, None), urls)))
}

/// Fails if the cluster still has a majority. `--force-new-cluster` would drop its latest writes.
pub fn allow_force(life: &Life, volume: &dyn Volume, responses: &[Response]) -> Result<(), End> {
    let KnownPeers { cluster, id, .. } = life.known_peers(volume)?.unwrap_or_default();
    let reports: Vec<&Report> = responses.iter().filter_map(|it| it.report.as_ref().ok()).collect();
    autopilot::running_majority(cluster, id, &reports).map_or(Ok(()), |names| {
        Err(End::Failed(format!(
            "--force-new-cluster is refused, because the majority is not lost (running: {names}); start without \
             the flag, or stop those members first"
        )))
    })
}
