//! `ringd bench record`: saves the history that a cluster still has, and then its new writes, as a file of writes.

use std::io::Write;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{client_settings, driver};
use crate::bench::{Options, Until, append_record};
use crate::client::Method;
use crate::ctl::args::prefix_range;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::event::EventType;
use crate::shell::client::error::Error;
use crate::shell::client::watch::Watcher;
use crate::shell::client::{Client, dial};
use crate::shell::commands::out;
use crate::shell::disk::new_file::NewFile;

/// The longest wait for events before the end of the recording is checked again.
const WAIT: Duration = Duration::from_millis(100);

/// Records the writes of the keys below `prefix`. The file appears only at the end, and replaces no other.
pub(super) fn run(options: &Options, path: &Path, prefix: &str) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("cannot write {}: {error}", path.display());
    let count = if path == Path::new("-") {
        follow(options, prefix, |records| {
            out::write(records);
            Ok(())
        })?
    } else {
        if path.symlink_metadata().is_ok() {
            return Err(format!("{} exists already", path.display()));
        }
        let folder = path.parent().filter(|it| !it.as_os_str().is_empty());
        let mut new = NewFile::create(folder.unwrap_or(Path::new("."))).map_err(failed)?;
        let count = follow(options, prefix, |records| new.file.write_all(records).map_err(failed))?;
        new.finish(path).map_err(failed)?;
        count
    };
    if !options.quiet {
        eprintln!("recorded {count} writes");
    }
    Ok(())
}

/// Passes records to `save` until `--duration` or `--total` is reached, or a signal arrives. Returns their number.
fn follow(
    options: &Options,
    prefix: &str,
    mut save: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<u64, String> {
    let settings = client_settings(options)?;
    let stop = settings.stop.clone();
    driver::listen_to_signals(&stop).map_err(|error| format!("signals: {error}"))?;
    let (key, range_end) = prefix_range(prefix.as_bytes());
    // A watcher would retry a wrong address until the end.
    let probe = pb::RangeRequest { key: key.clone(), count_only: true, ..Default::default() };
    let until = Instant::now() + dial::attempt_timeout(&settings);
    Client::new(settings.clone())
        .call::<pb::RangeResponse>(Method::Range, &probe, until)
        .map_err(|error| error.to_string())?;

    let create = pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let mut watcher = Watcher::new(settings);
    watcher.add(create.clone());
    let (total, duration) = match options.until() {
        Until::Total(total) => (total, Duration::MAX),
        Until::Duration(ns) => (u64::MAX, Duration::from_nanos(ns)),
    };
    let (started, mut count, mut records) = (Instant::now(), 0, Vec::new());
    while count < total && started.elapsed() < duration && !stop.load(Ordering::Relaxed) {
        let updates = match watcher.next(Instant::now() + WAIT) {
            Err(Error::Interrupted) => break,
            updates => updates.map_err(|error| error.to_string())?,
        };
        for response in updates.into_iter().map(|it| it.response) {
            match response.compact_revision {
                0 if response.canceled => return Err(response.cancel_reason),
                0 => {}
                start_revision if count == 0 => {
                    watcher.add(pb::WatchCreateRequest { start_revision, ..create.clone() });
                }
                _ => {
                    return Err("a compaction has removed writes that were not recorded yet".into());
                }
            }
            for event in response.events.iter().take((total - count) as usize) {
                let Some(kv) = &event.kv else { continue };
                let value = (event.r#type() == EventType::Put).then_some(&kv.value[..]);
                append_record(&kv.key, value, &mut records);
                count += 1;
            }
        }
        save(&records)?;
        records.clear();
    }
    if count == 0 {
        return Err("the cluster had no writes to record".to_owned());
    }
    Ok(count)
}
