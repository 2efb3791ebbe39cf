//! `snapshot status`: prints the hash, revision, key count, size and version of a backup.

use super::Failure;
use super::source::Source;
use crate::bbolt::read::{self, Damage};
use crate::ctl::print::size;
use crate::mvcc::{Revision, key_in_message};
use crate::shell::commands::utl::Row;
use serde::Serialize;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

/// Maximum number of keys held in memory while the keys of a backup are counted. With more keys, the file is read in
/// several passes, each for a subset of the keys.
const KEYS_AT_A_TIME: usize = 2_000_000;

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    hash: u32,
    revision: i64,
    total_key: u64,
    total_size: u64,
    version: String,
}

pub fn run(files: &[PathBuf], format: &str) -> Result<String, Failure> {
    let [file] = files else {
        return Err(Failure::arguments("snapshot status requires exactly one argument"));
    };
    let source = Source::find(file)?;
    source.verify_unless_plain()?;
    let status = read(source.database(), KEYS_AT_A_TIME);
    let status = status.map_err(|error| format!("{}: {error}", file.display()))?;
    row(&status).print(format, &status)
}

fn read(database: &[u8], keys_at_a_time: usize) -> Result<Status, String> {
    let file = read::File::open(database).map_err(|damage| damage.to_string())?;
    let mut status = summarise(&file).map_err(|damage| damage.to_string())?;
    let mut parts = 1;
    status.total_key = loop {
        match count_keys(&file, keys_at_a_time, parts)? {
            Some(keys) => break keys,
            None => parts *= 2,
        }
    };
    Ok(status)
}

/// Computes the hash, revision, size and version of a backup. The number of keys is left at 0, for `count_keys` to
/// find.
fn summarise(file: &read::File<'_>) -> Result<Status, Damage> {
    let (mut hash, mut revision, mut version) = (0, 0, String::new());
    let mut buckets = file.buckets()?;
    while let Some(bucket) = buckets.next()? {
        hash = crc32c::crc32c_append(hash, bucket.key);
        let mut entries = file.open_bucket(&bucket)?;
        while let Some(entry) = entries.next()? {
            hash = crc32c::crc32c_append(hash, entry.key);
            hash = crc32c::crc32c_append(hash, entry.value);
            if bucket.key == b"key" {
                let damage = Damage { offset: entry.offset, what: "a key that is no revision" };
                // The bucket is sorted by revision, so its last key is the newest.
                revision = Revision::from_bucket_key(entry.key).ok_or(damage)?.0.main;
            } else if (bucket.key, entry.key) == (b"meta", b"storageVersion") {
                version = String::from_utf8_lossy(entry.value).into_owned();
            }
        }
    }
    Ok(Status { hash, revision, total_key: 0, total_size: file.size_bytes(), version })
}

/// Counts the keys that exist at the backup's newest revision. To bound memory, the keys are split by hash into `parts`
/// subsets, with one pass over the file for each. Returns `None` if a subset exceeds `at_a_time` keys.
fn count_keys(file: &read::File<'_>, at_a_time: usize, parts: u64) -> Result<Option<u64>, String> {
    // Keys are compared by a 64-bit hash. With a few million keys, about one file in a million has a collision.
    let hasher = RandomState::new();
    let mut count = 0;
    for part in 0..parts {
        let mut seen = HashSet::new();
        let Some(mut entries) = file.bucket(b"key").map_err(|damage| damage.to_string())? else {
            return Ok(Some(0));
        };
        while let Some(entry) = entries.next().map_err(|damage| damage.to_string())? {
            // `etcdutl snapshot restore --bump-revision` leaves an entry without a key.
            let key =
                if entry.value.is_empty() { Some(&[][..]) } else { key_in_message(entry.value) };
            let key =
                key.ok_or_else(|| format!("a change is not readable at offset {}", entry.offset))?;
            let hash = hasher.hash_one(key);
            if hash % parts != part {
                continue;
            }
            // etcd marks a tombstone by appending `t` to the 17 bytes of the revision.
            match entry.key.ends_with(b"t") && entry.key.len() == 18 {
                true => seen.remove(&hash),
                false => seen.insert(hash),
            };
            if seen.len() > at_a_time {
                return Ok(None);
            }
        }
        count += seen.len() as u64;
    }
    Ok(Some(count))
}

fn row(status: &Status) -> Row<5> {
    let Status { hash, revision, total_key, total_size, version } = status;
    let [revision, keys] = [revision.to_string(), total_key.to_string()];
    Row {
        titles: ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"],
        fields: ["Hash", "Revision", "Keys", "Size", "Version"],
        values: [
            hash.to_string(),
            revision.clone(),
            keys.clone(),
            total_size.to_string(),
            version.clone(),
        ],
        cells: [format!("{hash:x}"), revision, keys, size(*total_size), version.clone()],
    }
}
