//! Makes a member from a store and a log. The store is opened first, since its applied index determines which entries
//! of the log are still needed.

use super::bootstrap::InitialMembership;
use super::failure::{Failure, Kind};
use super::life::{Cause, Life, Retirement};
use super::serving::Serving;
use super::settings::{Repair, Settings};
use super::volume::{Data, File, KnownPeers, Volume};
use super::volume::{read_checked, read_joining, read_peers, to_json, with_checksum};
use crate::apply::history::{EMPTY_ORIGIN, Mark, Record};
use crate::apply::starts::Chain;
use crate::apply::{self, Applier, FOUNDING_INDEX};
use crate::node::{self, ClockId, Metadata, Node, Recovered};
use crate::raft::{EntryKind, Term};

pub(crate) const LOST_CHECKPOINT: &str = "its newest meta page is damaged, and the checkpoint before has only a part of the data or none";

/// The clocks and the randomness of one start.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub now_ms: u64,
    pub unix_ms: u64,
    pub random: u64,
}

pub struct Opened {
    pub node: Node,
    pub serving: Serving,
    /// The driver must wait this long before the first turn.
    pub wait_ms: u64,
    /// The number of records that were read from the log.
    pub log_records: u64,
}

/// A node that is not configured yet, with the other fields of [`Opened`].
struct Recovery {
    node: Node,
    wait_ms: u64,
    log_records: u64,
}

impl Life {
    pub fn open(
        &self,
        volume: &mut dyn Volume,
        data: &mut dyn Data,
        moment: Moment,
    ) -> Result<Opened, Failure> {
        let settings = &self.settings;
        let Recovery { mut node, wait_ms, log_records } = match &self.cause {
            Some(Cause::StoreDamaged { damage, effects, .. }) => {
                let damaged = Failure { kind: Kind::Store, line: damage.clone() };
                let recovered = recover_on_outline(settings, volume, data, moment)?;
                let mut recovery = recovered.ok_or(damaged)?;
                recovery.node.inherit_effects(*effects);
                recovery
            }
            _ => {
                let (applier, basis) = open_store(settings, volume, data, moment)?;
                recover(settings, (applier, basis), data, moment)?
            }
        };
        match settings.force_new_cluster {
            true => expect_listed(&node, settings)?,
            false => expect_whole_log(&node, volume, data)?,
        }
        configure(&mut node, settings);
        let known = read_peers(volume)?.unwrap_or_default();
        if known.is_split_alarm_due {
            node.note_due_split_alarm();
        }
        let was_upgraded = known.was_upgraded || (known.id != 0 && known.store.is_none());
        node.set_releases(known.earlier_members, was_upgraded);
        let is_other =
            known.store.zip(node.independent_store_id()).is_some_and(|(old, new)| old != new);
        if is_other || self.cause == Some(Cause::StoreReplaced) {
            node.note_received_store();
        }
        let id = node.metadata().member_id;
        if read_joining(volume)?.is_none_or(|joining| joining.id == id) {
            // Even if the file is gone: an earlier process may have removed it without a sync.
            volume.remove(File::Joining)?;
        }
        if settings.force_new_cluster {
            self.retire_until_forced(&mut node, volume)?;
            // The member may have given way to another forced one.
            volume.remove(File::Joining)?;
        }
        let chain = record_start(&node, volume, moment.random, settings.force_new_cluster)?;
        if let Some(outline) = node.first_outline() {
            // A member must start on a full disk.
            let _ = volume.write(File::NextOutline, &with_checksum(outline));
        }
        node.set_start(chain, settings.peer_urls.clone());
        let serving = Serving::new(self.clone(), &node, volume)?;
        Ok(Opened { node, serving, wait_ms, log_records })
    }

    /// A forced start discards the evidence of a copy or a loss. So the member must not vote in its old cluster again,
    /// even if it stops before its log has the new cluster.
    fn retire_until_forced(&self, node: &mut Node, volume: &mut dyn Volume) -> Result<(), Failure> {
        if volume.read(File::Retired)?.is_none() {
            if !self.has_peers(volume)? {
                return Ok(());
            }
            let evidence = "a start with --force-new-cluster was interrupted".to_owned();
            let retirement = Retirement {
                evidence,
                may_be_replaced: true,
                is_forced: true,
                is_removed: false,
                committed: node.committed_before_force().clone(),
            };
            volume.write(File::Retired, &to_json(&retirement))?;
        }
        node.set_retired(true);
        Ok(())
    }
}

fn applier_options(settings: &Settings, joins: bool) -> apply::Options {
    let Settings { lease_ttl_min_s, level_max, .. } = *settings;
    apply::Options { lease_ttl_min_s, joins, level_max }
}

/// Opens the outline. One that is missing or damaged gives `None`.
pub(super) fn read_outline(
    settings: &Settings,
    volume: &dyn Volume,
) -> Result<Option<Applier>, Failure> {
    let outline = read_checked(volume, File::Outline)?;
    Ok(outline.and_then(|it| node::open_outline(&it, applier_options(settings, false), 0).ok()))
}

pub(super) fn peers_in_outline(
    settings: &Settings,
    volume: &dyn Volume,
) -> Result<Option<KnownPeers>, Failure> {
    Ok(read_outline(settings, volume)?.map(|outline| {
        let (id, history) = (outline.member_id(), outline.history().map_or(0, |it| it.id));
        let others = outline.cluster.members().filter(|member| member.id != id);
        let urls = others.flat_map(|member| member.peer_urls.clone()).collect();
        KnownPeers { cluster: outline.cluster.id, id, history, urls, ..KnownPeers::default() }
    }))
}

fn outlines(settings: &Settings, volume: &dyn Volume) -> impl Iterator<Item = Applier> {
    [File::Outline, File::NextOutline].into_iter().filter_map(move |file| {
        let outline = read_checked(volume, file).ok()??;
        node::open_outline(&outline, applier_options(settings, false), 0).ok()
    })
}

/// Returns `None` if no outline fits the log. That is no further damage.
fn recover_on_outline(
    settings: &Settings,
    volume: &dyn Volume,
    data: &mut dyn Data,
    moment: Moment,
) -> Result<Option<Recovery>, Failure> {
    for file in [File::Outline, File::NextOutline] {
        let Ok(Some(outline)) = read_checked(volume, file) else { continue };
        let options = applier_options(settings, false);
        let Ok(applier) = node::open_outline(&outline, options, moment.now_ms) else { continue };
        match recover(settings, (applier, Basis::Certain), data, moment) {
            Err(Failure { kind: Kind::Store | Kind::Log | Kind::Refused, line }) => {
                tracing::info!(?file, error = line, "an outline of the store does not fit the log");
            }
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Says whether the log must still be checked before the member may use its store.
#[derive(Clone, Copy)]
enum Basis {
    /// No check is needed: the store has an identity, the member is joining, or the outline shows that the cluster began empty.
    Certain,
    /// The store is empty. Replaying the log gives the right state only if the cluster began empty too.
    Empty { may_have_lost_content: bool },
    /// The store was restored, and has applied nothing since. Every log that begins at the start fits it by its indexes.
    Restored { origin: u64 },
    /// The store was restored and has its history ID, but is not known to have run in this directory.
    Continued(Record),
    /// The store was restored, and this directory has last run with another one.
    Moved,
}

impl Basis {
    /// Whether the store lacks data that `log` cannot restore.
    fn is_incomplete(self, log: &Recovered) -> bool {
        let Basis::Empty { may_have_lost_content } = self else { return false };
        log.origin().map_or(may_have_lost_content, |origin| origin != EMPTY_ORIGIN)
    }

    /// Whether `log` is left over from before the restore.
    fn is_foreign(self, log: &Recovered) -> bool {
        match self {
            Basis::Certain | Basis::Empty { .. } => false,
            Basis::Restored { origin } => log.first_request().is_some_and(|first| {
                // A forced start begins with removals. Only etcd's first entries have such changes in the first term.
                let is_forced = first.kind == EntryKind::ConfChange && first.term > Term(1);
                !is_forced && Mark::of(&first.data).is_none_or(|mark| mark.origin != origin)
            }),
            Basis::Continued(_) => log.has_other_mark(),
            Basis::Moved => log.first_request().is_some(),
        }
    }
}

fn incomplete(data: &dyn Data) -> Failure {
    Failure { kind: Kind::Store, line: format!("{}: {LOST_CHECKPOINT}", data.names().0) }
}

fn open_store(
    settings: &Settings,
    volume: &dyn Volume,
    data: &mut dyn Data,
    Moment { now_ms, random, .. }: Moment,
) -> Result<(Applier, Basis), Failure> {
    let (mut store, (name, _)) = (data.open_store()?, data.names());
    store.skip_transactions(random);
    let in_store = |error| Failure::at(&name, &error);
    if apply::is_half_filled(&store).map_err(in_store)? {
        return Err(incomplete(data));
    }
    if store.may_have_lost_checkpoint() {
        tracing::warn!(
            index = store.committed_mark(),
            "one of the store's two meta pages is torn or damaged; only the log has the entries after this index"
        );
    }
    let damaged = |error| Failure { kind: Kind::Store, line: format!("{name}: {error}") };
    store.check_fallback().map_err(damaged)?;
    let known = apply::identity(&store).map_err(in_store)?;
    let is_new = known.is_none();
    let InitialMembership { cluster, member_id, joins } = match known {
        // The stored membership wins: as in etcd, the `--initial-*` flags only apply to the first start.
        Some((cluster, member_id)) => InitialMembership { cluster, member_id, joins: false },
        None => first_membership(settings, volume, data)?,
    };
    let origin = || outlines(settings, volume).find_map(|it| Some(it.history()?.origin));
    let basis = match (is_new && !joins).then(origin) {
        None | Some(Some(EMPTY_ORIGIN)) => Basis::Certain,
        Some(Some(_)) => return Err(incomplete(data)),
        Some(None) => Basis::Empty { may_have_lost_content: apply::may_have_lost_content(&store) },
    };
    // Two processes with one ID would break Raft, and a self-managed cluster follows either to its address.
    let (stored, own) = (cluster.member(member_id).map_or("", |it| &it.name), &settings.node.name);
    if settings.is_self_managed() && !["", own].contains(&stored) {
        return Err(Failure::refused(format!(
            "data directory {} belongs to the member {stored}, not to {own}; start with --name {stored} if that \
             member runs nowhere else, or move the directory away",
            settings.data_dir
        )));
    }
    let options = applier_options(settings, joins);
    if is_new && settings.founding_level() != options.level_max {
        let founding = apply::Options { level_max: settings.founding_level(), ..options };
        let applier = Applier::open(store, cluster.clone(), member_id, founding, now_ms);
        store = applier.map_err(in_store)?.store;
    }
    let applier = Applier::open(store, cluster, member_id, options, now_ms).map_err(in_store)?;
    let restored = restored_basis(&applier, &read_peers(volume)?.unwrap_or_default());
    Ok((applier, restored.unwrap_or(basis)))
}

/// The basis of a restored store, unless this directory's log is known to continue it.
fn restored_basis(applier: &Applier, known: &KnownPeers) -> Option<Basis> {
    // A forced start gives a history its ID as its origin.
    let record = applier.history().filter(|it| ![EMPTY_ORIGIN, it.id].contains(&it.origin))?;
    let has_applied = applier.applied_index() > FOUNDING_INDEX;
    // A founder that runs on an outline from its first start on records the ID 0.
    let has_had_store = known.store.is_some_and(|id| id != 0);
    if known.store == Some(applier.store.id()) {
        None
    } else if has_applied {
        // A snapshot brings another store too, but never another history.
        let is_other = ![0, record.id].contains(&known.history);
        (record.id != 0).then_some(if is_other { Basis::Moved } else { Basis::Continued(record) })
    } else if applier.is_restored_file() && (known.history != 0 || has_had_store) {
        Some(Basis::Moved)
    } else {
        Some(Basis::Restored { origin: record.origin })
    }
}

/// The membership for a store that has none. A store whose newest meta page is damaged may open as it was before its first
/// checkpoint, and the flags must not give such a member another identity.
fn first_membership(
    settings: &Settings,
    volume: &dyn Volume,
    data: &mut dyn Data,
) -> Result<InitialMembership, Failure> {
    let Some(known) = read_peers(volume)? else {
        // Self-managed flags list no members, so they would make this one a cluster of its own.
        if settings.size > 1 {
            let line = format!(
                "{}: it has no identity; if its first start had etcd's flags, start it once more with them, and \
                 otherwise move the directory away",
                data.names().0
            );
            return Err(Failure { kind: Kind::Store, line });
        }
        return data.initial_membership();
    };
    let initial = if settings.is_self_managed() { None } else { Some(data.initial_membership()?) };
    initial.filter(|it| (it.cluster.id, it.member_id) == (known.cluster, known.id)).ok_or_else(
        || {
            let line =
                format!("{}: it has lost the identity of member {:x}", data.names().0, known.id);
            Failure { kind: Kind::Store, line }
        },
    )
}

fn recover(
    settings: &Settings,
    (applier, basis): (Applier, Basis),
    data: &mut dyn Data,
    Moment { now_ms, unix_ms, random }: Moment,
) -> Result<Recovery, Failure> {
    let metadata = Metadata { cluster_id: applier.cluster.id, member_id: applier.member_id() };
    let mut options = node::Options { metadata, seed: random, ..settings.node.clone() };
    let (applied, (_, name)) = (applier.applied_index(), data.names());
    let (entries, bytes) = options.kept_log(applier.cluster.members().len());
    // The archive may lack entries that the last checkpoint has, and a member without a store can send no snapshot.
    let entries = if settings.backs_up || applier.is_outline() { usize::MAX } else { entries };
    let mut recovered = Recovered::new((applied, applier.applied_term()), entries, bytes);
    if settings.force_new_cluster {
        recovered = recovered.forcing_new_cluster();
    }
    if let Basis::Continued(history) = basis {
        recovered = recovered.expecting_mark(history);
    }
    let mut visit = |it: wal::RecordRef<'_>| recovered.visit(it.kind, it.index, it.bytes());
    let log = wal::recover(data.log()?, &mut visit).map_err(|error| Failure::at(&name, &error))?;
    if basis.is_incomplete(&recovered) {
        return Err(incomplete(data));
    }
    if basis.is_foreign(&recovered) {
        return Err(Failure::refused(format!(
            "{name}: the log is older than the restored store; restore the backup into an empty directory, and copy \
             nothing over old data"
        )));
    }
    if let Some(torn) = &log.torn {
        tracing::warn!(
            segment = %torn.segment,
            offset = torn.offset,
            bytes = torn.bytes,
            "the log ends in a write that was interrupted; it was never acknowledged and is dropped"
        );
    }
    // A leader of release 0.1.0 drops proposals whose IDs are below those that it has seen, and that release derives
    // them from the clock. While a downgrade is possible, the IDs must therefore follow the clock too.
    let ClockId { id, wait_ms } = recovered
        .first_id_by_clock(&applier, unix_ms)
        .unwrap_or_else(|| ClockId { id: recovered.first_id(&applier, random), wait_ms: 0 });
    options.first_id = id;
    let log_records = log.records;
    let log = wal::Writer::new(settings.wal, log);
    let node = Node::new(applier, log, recovered, options, now_ms);
    Ok(Recovery { node: node.map_err(|error| Failure::at(&name, &error))?, wait_ms, log_records })
}

/// Fails if the member list lacks this member, which then cannot be the only one of a new cluster.
fn expect_listed(node: &Node, settings: &Settings) -> Result<(), Failure> {
    let (cluster, id) = (&node.applier.cluster, node.metadata().member_id);
    let why = match cluster.member(id) {
        Some(_) => return Ok(()),
        None if cluster.is_removed(id) => "was removed from its cluster",
        None => "has only the data from before it was added",
    };
    Err(Failure::refused(format!(
        "--force-new-cluster is refused, because this member {why}; use another member, or give {} to `ringd snapshot \
         restore`, with --source-wal-dir if the log is elsewhere",
        settings.data_dir
    )))
}

/// Fails if the newest segments of the log are gone. The member would vote without knowing what it has acknowledged.
fn expect_whole_log(node: &Node, volume: &dyn Volume, data: &dyn Data) -> Result<(), Failure> {
    let known = read_peers(volume)?.unwrap_or_default();
    known.lost_segment(node.durable_segment()).map_or(Ok(()), |loss| {
        Err(Failure { kind: Kind::Log, line: format!("{}: {loss}", data.names().1) })
    })
}

fn configure(node: &mut Node, settings: &Settings) {
    if settings.is_self_managed() {
        node.manage_members(settings.size, settings.peer_urls.clone());
    }
    if settings.restores_by_itself() {
        node.note_automatic_restores();
    }
    if settings.repair >= Repair::Stores {
        node.enable_store_replacement();
        node.finish_open_repairs();
    }
    if settings.repair == Repair::Members {
        node.enable_repairs();
    }
    node.keep_dropped_entries();
    node.limit_learners(settings.max_learners);
    node.set_compression(settings.compression);
    if settings.checkpoints_leases {
        node.checkpoint_leases();
    }
    if settings.checks_before_serving {
        node.check_before_serving();
    }
}

/// Makes a token for this start durable, and returns the chain that ends with it.
fn record_start(
    node: &Node,
    volume: &mut dyn Volume,
    random: u64,
    is_forced: bool,
) -> Result<Chain, Failure> {
    // The store may know of a later start, which must not count against the new cluster's only member.
    let earlier = if is_forced { None } else { read_checked(volume, File::Starts)? };
    let has = |file| volume.read(file).map(|content| content.is_some());
    // A new chain would hide a rollback. Without peers, nobody could notice one.
    let stored = node.applier.starts().of(node.metadata().member_id);
    let has_existed = !is_forced && (has(File::Starts)? || stored.is_some());
    if earlier.is_none() && has_existed && node.peers().next().is_some() {
        let line = "the file `starts` beside the log is damaged or missing".to_owned();
        return Err(Failure { kind: Kind::Log, line });
    }
    // Either release 0.3.0 has run here, or the log's volume has gone back to that time. The offline commands write neither file.
    let is_inherited = !is_forced && has(File::Peers)? && !has(File::Starts)?;
    let empty = if is_inherited { Chain::inherited() } else { Chain::default() };
    let earlier: Chain = earlier.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or(empty);
    let chain = earlier.extended(random, stored);
    match volume.write(File::Starts, &with_checksum(to_json(&chain))) {
        Ok(()) => Ok(chain),
        // A member must start on a full disk. The cluster must never learn of a token that the directory lacks.
        Err(error) => {
            tracing::warn!(%error, "could not record this start; a copy of the directory may go unnoticed");
            if is_forced {
                volume.remove(File::Starts)?;
            }
            Ok(earlier)
        }
    }
}
