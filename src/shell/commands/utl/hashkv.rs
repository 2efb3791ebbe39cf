//! `etcdutl hashkv`: computes the hash of `etcdctl endpoint hashkv` for a backup or a stopped member. Unlike etcdutl,
//! it does not modify the file.

use super::{Failure, Row, history};
use crate::mvcc::{HashKv, HashKvValue, MvccError};
use crate::shell::commands::offline;
use crate::shell::commands::snapshot::source::Source;
use crate::shell::disk::data_dir::DataDir;
use serde::Serialize;
use std::path::Path;

/// The output of `--write-out=json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Json {
    hash: u32,
    hash_revision: i64,
    compact_revision: i64,
}

/// Runs `etcdutl hashkv` on the backup or data directory at `path`: hashes the MVCC history up to `revision` (0 for the
/// latest). Returns the text to print; `format` is the value of `--write-out`.
pub fn run(
    path: &Path,
    revision: i64,
    wal_dir: Option<&Path>,
    format: &str,
) -> Result<String, Failure> {
    // Any other directory goes there too, so that `inspect` explains what is wrong with it.
    let value = match DataDir::resolve(path).or(path.is_dir().then_some(path)) {
        Some(dir) => of_member(dir, wal_dir, revision)?,
        None => {
            let source = Source::find(path)?;
            let value = history::hash(source.database(), revision, history::KEYS_AT_A_TIME);
            value.map_err(|why| match why {
                history::Error::Revision(error) => Failure::from(error_message(&error)),
                history::Error::Damage(damage) => format!("{}: {damage}", path.display()).into(),
            })?
        }
    };
    let HashKvValue { hash, hash_revision, compact_revision } = value;
    let cells = [hash.to_string(), hash_revision.to_string(), compact_revision.to_string()];
    let row = Row {
        titles: ["HASH", "HASH REVISION", "COMPACT REVISION"],
        fields: ["Hash", "Hash revision", "Compact revision"],
        values: cells.clone(),
        cells,
    };
    row.print(format, &Json { hash, hash_revision, compact_revision })
}

fn of_member(dir: &Path, wal_dir: Option<&Path>, revision: i64) -> Result<HashKvValue, Failure> {
    let data_dir = DataDir::inspect(dir, wal_dir)?;
    let node = offline::member(&data_dir)?;
    let reader = node.applier.mvcc.reader(node.applier.store.view());
    let mut hash = HashKv::begin(&reader, revision).map_err(|error| error_message(&error))?;
    loop {
        if let Some(value) =
            hash.step(&reader, usize::MAX).map_err(|error| error_message(&error))?
        {
            return Ok(value);
        }
    }
}

/// The error message without the `etcdserver:` prefix, as etcdutl prints it.
fn error_message(error: &MvccError) -> String {
    error.to_string().trim_start_matches("etcdserver: ").to_owned()
}
