//! Restores the backup for the founder of a self-managed cluster: `--ringd-restore-backup`.

use super::archive::Archive;
use super::restore;
use crate::config::{Config, Extensions};
use crate::membership::Cluster;

/// Creates the data directory of the member `id` from the timeline whose ID begins with `timeline`.
pub fn restore(
    (config, extensions): (&Config, &Extensions),
    timeline: &str,
    (cluster, id): (&Cluster, u64),
) -> Result<String, String> {
    let (Some(backup), Some(managed)) = (&extensions.backup, &extensions.self_managed) else {
        return Err("there is no backup".to_owned());
    };
    // After the end of the encryption, the chart cannot know whether the restore needs a key.
    let identity = managed
        .identity_file
        .clone()
        .filter(|it| !backup.recipients.eq_ignore_ascii_case("none") || it.exists());
    if identity != managed.identity_file {
        tracing::warn!(
            "the file of --ringd-backup-identity-file is missing; restoring without a key"
        );
    }
    let opened = Archive::open(&backup.url, identity.as_slice())?;
    restore::to_founder(opened, timeline.to_owned(), (config, extensions), (cluster, id)).map_err(|error| {
        format!("{error}\nMembers choose with --ringd-restore-backup=TIMELINE, --ringd-restore-range, \
             --ringd-restore-to-time and --ringd-restore-to-revision. They have no --trust-clock.")
    })
}
