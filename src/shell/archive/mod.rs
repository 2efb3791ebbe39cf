//! The object store of the continuous backup.
//!
//! ```text
//! location.rs   the URL of an archive
//! options.rs    the settings from the URL and from variables
//! trust.rs      trusted certificates from a file
//! bucket.rs     blocking calls to the crate `object_store`
//! prefetch.rs   reads the objects of a restore in parallel
//! responses.rs  checks that a response comes from the store
//! errors.rs     that crate's errors
//! panics.rs     that crate's panics
//! staging.rs    files that crashed uploads leave in a directory
//! threads.rs    runs a member's jobs
//! ```

mod bucket;
mod errors;
mod location;
mod options;
mod panics;
mod prefetch;
mod responses;
mod staging;
mod threads;
mod trust;

use crate::archive::{Recipients, Settings};
use crate::{config, redact};

pub use bucket::ObjectBucket;
pub use location::Location;
pub use threads::ArchiveThreads;

/// Checks the flags of the backup, without any request to the store.
pub fn settings(flags: &config::Backup) -> Result<(Location, Settings), String> {
    let location = Location::parse(&flags.url)
        .map_err(|it| format!("--ringd-backup-url: {}", redact::message(&it)))?;
    let ends_encryption = flags.recipients.eq_ignore_ascii_case("none");
    let recipients = Recipients::parse(if ends_encryption { "" } else { &flags.recipients });
    let recipients = recipients.map_err(|it| format!("--ringd-backup-recipients: {it}"))?;
    let defaults = Settings::new(recipients, flags.retention_ms);
    Ok((location, Settings { ends_encryption, upload_interval_ms: flags.interval_ms, ..defaults }))
}
