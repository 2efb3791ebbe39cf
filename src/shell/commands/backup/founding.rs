//! What the founder of a self-managed cluster does with the backup: `--ringd-restore-backup`.

use super::archive::Archive;
use super::restore;
use crate::archive::{Catalog, Timeline};
use crate::config::{Config, Extensions, RestoreBackup};
use crate::membership::Cluster;
use crate::shell::archive::{Location, ObjectBucket};
use crate::shell::autopilot::waiting::Restored;

/// Creates the data directory of the member `id` from the backup, if there is one and the flags allow it.
pub fn restore(config: &Config, extensions: &Extensions, cluster: &Cluster, id: u64) -> Restored {
    let (Some(backup), Some(managed)) = (&extensions.backup, &extensions.self_managed) else {
        return Restored::No;
    };
    if managed.restore == RestoreBackup::Ignore {
        return Restored::No;
    }
    let location = match Location::parse(&backup.url) {
        Ok(location) => location,
        Err(error) => return Restored::Refused(error.to_string()),
    };
    if location.is_yet_to_be_created() && !matches!(managed.restore, RestoreBackup::Timeline(_)) {
        return Restored::No;
    }
    let catalog = match Catalog::list(&mut ObjectBucket::for_reading(&location)) {
        Ok(catalog) => catalog,
        Err(error) => return Restored::Unreachable(format!("cannot list {location}: {error}")),
    };
    let timeline = match (&managed.restore, catalog.timelines()) {
        (RestoreBackup::Timeline(id), _) => Ok(id.clone()),
        (_, []) => return Restored::No,
        (RestoreBackup::Latest, timelines) => latest(timelines).map(|id| format!("{id:016x}")),
        _ => {
            return Restored::Refused(format!(
                "all members are empty, but the backup at {location} has data; give --ringd-restore-backup=latest to \
                 restore it, or --ringd-restore-backup=none to start empty"
            ));
        }
    };
    let restored = timeline.and_then(|timeline| {
        let opened = Archive::open(&backup.url, managed.identity_file.as_slice())?;
        restore::to_founder(opened, timeline, (config, extensions), (cluster, id))
    });
    match restored {
        Ok(report) => {
            tracing::warn!(report, "restored the backup, because all members are empty");
            Restored::Yes
        }
        Err(error) => Restored::Refused(format!(
            "all members are empty, and {location} cannot be restored: {error}"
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
        Some((_, newest)) if is_one_line => Ok(newest.id()),
        Some(_) => Err("it has timelines that do not follow each other; choose one from `ringd backup list`, and give \
                        its ID in --ringd-restore-backup"
            .to_owned()),
        None => Err("it has no complete snapshot".to_owned()),
    }
}
