//! The settings that were added after release 0.2.0. They are not fields of `Config`, because programs may construct
//! that struct field by field.

use std::path::PathBuf;

use super::args::Settings;
use super::value::{ns_to_ms, read_duration};
use super::{LogRotation, SelfManaged, UsageError};

const MEMORY_BYTES_MIN: u64 = 128 << 20;
const DAY_MS: u64 = 86_400_000;
const RETENTION_MIN_MS: u64 = 1_000;
const INTERVALS_MS: std::ops::RangeInclusive<u64> = 100..=300_000;

/// The settings of a member that [`super::Config`] does not have.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Extensions {
    /// Whether large values and the log may be stored compressed.
    pub compression: bool,
    pub backup: Option<Backup>,
    /// Whether a damaged member is repaired. The process then executes itself anew, so the default is false for programs
    /// that run the server as a library.
    pub repair: bool,
    /// Whether repairs leave the member list alone.
    pub(crate) repairs_only_stores: bool,
    pub(crate) self_managed: Option<SelfManaged>,
    pub(crate) root_password_file: Option<PathBuf>,
    /// Whether requests are counted for `ringd ctl top`.
    pub statistics: bool,
    pub(crate) audit: Option<Audit>,
    pub(crate) memory_limit_bytes: Option<u64>,
    pub(crate) early_progress: bool,
    /// The times from which calls and entries are logged. [`super::Config`] has them in milliseconds.
    pub(crate) warnings_ns: Option<[u64; 2]>,
}

/// The settings of the audit log.
#[derive(Clone, Debug)]
pub(crate) struct Audit {
    pub path: PathBuf,
    pub prefixes: Vec<Vec<u8>>,
    pub rotation: LogRotation,
}

/// The settings of the continuous backup. The URL and the recipients are checked when the server starts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    pub url: String,
    pub recipients: String,
    pub retention_ms: u64,
    pub(crate) interval_ms: u64,
}

impl Default for Extensions {
    fn default() -> Extensions {
        Extensions {
            compression: true,
            backup: None,
            repair: false,
            repairs_only_stores: false,
            self_managed: None,
            root_password_file: None,
            statistics: true,
            audit: None,
            memory_limit_bytes: None,
            early_progress: true,
            warnings_ns: None,
        }
    }
}

impl Extensions {
    /// Reads the settings. `--ringd-peers` changes the defaults of other flags in `settings`.
    pub(super) fn of(settings: &mut Settings) -> Result<Extensions, UsageError> {
        let (self_managed, is_repair_given) =
            (SelfManaged::of(settings)?, settings.is_set("ringd-repair"));
        Ok(Extensions {
            compression: settings.bool("ringd-compression"),
            backup: backup(settings)?,
            repair: !is_repair_given || settings.bool("ringd-repair"),
            repairs_only_stores: !is_repair_given && self_managed.is_none(),
            self_managed,
            root_password_file: super::security::path(settings, "ringd-root-password-file"),
            statistics: settings.bool("ringd-statistics"),
            audit: audit(settings)?,
            memory_limit_bytes: memory_limit_bytes(settings)?,
            warnings_ns: Some(warnings_ns(settings)),
            early_progress: settings.bool("ringd-early-progress"),
        })
    }
}

fn warnings_ns(settings: &Settings) -> [u64; 2] {
    const REQUEST_DEFAULT_NS: u64 = 300_000_000;
    let [request, apply] = ["warning-unary-request-duration", "warning-apply-duration"]
        .map(|flag| settings.duration_ns(flag).unsigned_abs());
    // As in etcd, 0 means the default only for requests.
    [if request == 0 { REQUEST_DEFAULT_NS } else { request }, apply]
}

fn memory_limit_bytes(settings: &Settings) -> Result<Option<u64>, UsageError> {
    const NAME: &str = "ringd-memory-limit-bytes";
    match settings.uint(NAME) {
        0 => Ok(None),
        bytes @ MEMORY_BYTES_MIN.. => Ok(Some(bytes)),
        _ => Err(settings.invalid(NAME, "must be 0, or at least 134217728 (128 MiB)")),
    }
}

fn audit(settings: &Settings) -> Result<Option<Audit>, UsageError> {
    const ROTATION: &str = "ringd-audit-rotation-json";
    let prefixes = settings.text("ringd-audit-prefixes").split(',').map(str::trim);
    let prefixes: Vec<Vec<u8>> = prefixes
        .filter(|it| !it.is_empty())
        .map(|it| crate::text::unescape(it.as_bytes()))
        .collect();
    let rotation = serde_json::from_str::<LogRotation>(settings.text(ROTATION)).ok();
    let Some(rotation) = rotation.filter(|rotation| rotation.maxsize > 0) else {
        return Err(settings.invalid(
            ROTATION,
            "must be JSON as for --log-rotation-config-json, with a maxsize above 0",
        ));
    };
    match super::security::path(settings, "ringd-audit-log") {
        None if !prefixes.is_empty() => {
            Err(settings.invalid("ringd-audit-prefixes", "needs --ringd-audit-log"))
        }
        path => Ok(path.map(|path| Audit { path, prefixes, rotation })),
    }
}

fn backup(settings: &Settings) -> Result<Option<Backup>, UsageError> {
    let [url, recipients, retention, interval] = ["url", "recipients", "retention", "interval"]
        .map(|name| settings.text(&format!("ringd-backup-{name}")).trim().to_owned());
    let retention_ms = match retention.strip_suffix('d') {
        Some(days) => days.parse::<u32>().ok().map(|days| u64::from(days) * DAY_MS),
        None => read_duration(&retention).ok().filter(|ns| *ns > 0).map(ns_to_ms),
    };
    let Some(retention_ms) = retention_ms.filter(|ms| *ms >= RETENTION_MIN_MS) else {
        let rule = "must be days such as 7d, or a duration of at least 1s such as 36h";
        return Err(settings.invalid("ringd-backup-retention", rule));
    };
    let interval_ms = read_duration(&interval).ok().filter(|ns| *ns > 0).map(ns_to_ms);
    let Some(interval_ms) = interval_ms.filter(|ms| INTERVALS_MS.contains(ms)) else {
        return Err(
            settings.invalid("ringd-backup-interval", "must be a duration from 100ms to 5m")
        );
    };
    if url.is_empty() && !recipients.is_empty() {
        // The value is not quoted, because it may be a secret key.
        return Err(super::err("--ringd-backup-recipients needs --ringd-backup-url".to_owned()));
    }
    Ok((!url.is_empty()).then_some(Backup { url, recipients, retention_ms, interval_ms }))
}
