//! Decides whether a new self-managed cluster starts from the backup: `--ringd-restore-backup`.

use super::failure::Failure;
use super::settings::Settings;
use super::volume::Volume;
use crate::archive::{Catalog, Timeline};
use crate::autopilot::restore::{BackupEnd, Choice, Moment, Restore};
use crate::config::{RestoreBackup, RestoreMoment};
use crate::membership::Cluster;
use crate::mutants::{self, OldRule};

pub(super) enum Founded {
    /// The data was made from the backup.
    FromBackup,
    /// There is nothing to restore, or the flags say so.
    Empty,
    /// The backup cannot be reached, or is not there yet. The founder tries again.
    Later(String),
    /// The backup has less than the other founders have agreed to. It now reaches this far.
    Changed(BackupEnd),
    /// The backup must not or cannot be restored. The founders stop.
    Never(String),
}

pub(super) const HAS_DATA: &str = "all members are empty, but the backup has data; give --ringd-restore-backup=latest to restore it, \
                                   or --ringd-restore-backup=none to start empty";

/// Looks at the backup. Founders may see different ones, as before a volume is mounted.
pub(super) fn backup_end(volume: &mut dyn Volume) -> Result<Option<BackupEnd>, Failure> {
    Ok(volume.list_backup()?.and_then(|catalog| end_of(catalog.timelines())))
}

fn end_of(timelines: &[Timeline]) -> Option<BackupEnd> {
    let last_ms =
        |it: &Timeline| it.chains().iter().map(|chain| chain.last_ms()).max().unwrap_or(0);
    let last = timelines.iter().map(|it| (last_ms(it), it.id())).max();
    let revisions = timelines.iter().map(Timeline::revision).fold(0, i64::saturating_add);
    last.map(|(unix_ms, timeline)| BackupEnd { timeline, unix_ms, revisions })
}

/// Returns the restore setting that follows from the flags of this process.
pub(super) fn wanted(settings: &Settings) -> Restore {
    let RestoreMoment { unix_ms, revision, range } = settings.restore_moment.clone();
    let choice = match &settings.restore {
        _ if !settings.backs_up => Choice::NoBackup,
        RestoreBackup::Stop => Choice::Stop,
        RestoreBackup::Ignore => Choice::Ignore,
        RestoreBackup::Latest => Choice::Latest,
        RestoreBackup::IfPresent => Choice::IfPresent,
        RestoreBackup::Timeline(id) => Choice::Timeline(id.clone()),
    };
    Restore { choice, moment: Moment { unix_ms, revision, range }, end: None }
}

/// Creates the data of the member `id` from the backup, if the flags ask for that. The other founders have agreed to `end`.
pub(super) fn restore(
    settings: &Settings,
    volume: &mut dyn Volume,
    cluster: &Cluster,
    id: u64,
    end: Option<BackupEnd>,
) -> Founded {
    if !settings.backs_up || settings.restore == RestoreBackup::Ignore {
        return Founded::Empty;
    }
    let catalog = match volume.list_backup() {
        Ok(catalog) => catalog,
        Err(failure) => return Founded::Later(failure.line),
    };
    let timelines = catalog.as_ref().map_or(&[][..], Catalog::timelines);
    if end.is_some_and(|agreed| !agreed.is_covered_by(end_of(timelines))) {
        let gone =
            "its data has disappeared; mount it again, or restart all members to accept that";
        return end_of(timelines).map_or_else(|| Founded::Later(gone.to_owned()), Founded::Changed);
    }
    let timeline = match (&settings.restore, timelines) {
        (RestoreBackup::Timeline(id), _) if catalog.is_some() => Ok(id.clone()),
        // A volume that is not mounted yet looks like an empty backup.
        (RestoreBackup::Latest | RestoreBackup::Timeline(_), [])
            if !mutants::follows(OldRule::LatestFoundsEmpty) =>
        {
            let hint = "for a first installation, give --ringd-restore-backup=if-present";
            return Founded::Later(format!("it has no data; {hint}"));
        }
        (_, []) => return Founded::Empty,
        (RestoreBackup::Latest | RestoreBackup::IfPresent, _) => {
            latest(timelines).map(|id| format!("{id:016x}"))
        }
        (RestoreBackup::Stop | RestoreBackup::Ignore | RestoreBackup::Timeline(_), _) => {
            return Founded::Never(HAS_DATA.to_owned());
        }
    };
    match timeline.and_then(|it| volume.restore(&it, cluster, id).map_err(|failure| failure.line)) {
        Ok(report) => {
            tracing::warn!(report, "restored the backup, because all members are empty");
            Founded::FromBackup
        }
        Err(error) => Founded::Never(format!(
            "all members are empty, and the backup cannot be restored: {error}"
        )),
    }
}

/// The ID of the newest timeline, if all others are its ancestors and ended before it began. Any other choice would be a
/// guess: the URL may be shared with another cluster, or with a copy that was restored for a test.
fn latest(timelines: &[Timeline]) -> Result<u64, String> {
    let span = |timeline: &Timeline| {
        let chains = timeline.chains();
        let last_ms = chains.iter().map(|chain| chain.last_ms()).max()?;
        Some((chains.iter().map(|chain| chain.root().ms).min()?, last_ms))
    };
    // A timeline without a snapshot has nothing to restore.
    let mut spans: Vec<_> = timelines.iter().filter_map(|it| Some((span(it)?, it))).collect();
    spans.sort_by_key(|(span, _)| *span);
    let is_one_line = spans.windows(2).all(|pair| {
        let [((_, ended_ms), parent), ((began_ms, _), child)] = pair else { return false };
        ended_ms <= began_ms && child.origin().and_then(|(_, parent)| parent) == Some(parent.id())
    });
    match spans.last() {
        Some(((began_ms, _), newest)) if is_one_line => {
            for skipped in timelines.iter().filter(|it| has_later_entries_only(it, *began_ms)) {
                tracing::error!(
                    timeline = format!("{:016x}", skipped.id()),
                    "a later timeline of the backup has no snapshot, so its writes cannot be restored"
                );
            }
            Ok(newest.id())
        }
        Some(_) => Err("it has timelines that do not follow each other; choose one from `ringd backup list`, and give \
                        its ID in --ringd-restore-backup"
            .to_owned()),
        None => Err("it has no complete snapshot".to_owned()),
    }
}

fn has_later_entries_only(timeline: &Timeline, ms: u64) -> bool {
    timeline.origin().is_none() && timeline.stranded(&[]).iter().any(|run| run.last.last_ms > ms)
}
