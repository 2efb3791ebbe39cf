//! Fills a new store from an etcd database. An incomplete store is useless, so it is synced only once, at the end.

use crate::apply::import::{Import, Imported};
use crate::bbolt::read;
use crate::shell::disk::store_file::{StoreFile, Sync};
use crate::shell::progress_bar;
use crate::store::Store;
use std::io;
use std::path::Path;

/// Imports etcd's bbolt `database` into the empty ringd store file at `path`. The callback `finish` completes the
/// import: it runs after the last record is copied, and before the store file is synced.
pub fn fill_store(
    path: &Path,
    database: &[u8],
    finish: impl FnOnce(Import, &mut Store) -> Result<Imported, String>,
) -> Result<Imported, String> {
    fill_store_with(Import::default(), path, database, finish)
}

/// Like [`fill_store`], with an `import` that the caller has configured.
pub(crate) fn fill_store_with(
    mut import: Import,
    path: &Path,
    database: &[u8],
    finish: impl FnOnce(Import, &mut Store) -> Result<Imported, String>,
) -> Result<Imported, String> {
    let in_store = |error: io::Error| format!("{}: {error}", path.display());
    let damaged = |damage: read::Damage| damage.to_string();
    let file = read::File::open(database).map_err(damaged)?;
    let mut new = StoreFile::open(path, false, Sync::Once)?;
    let bar = progress_bar::of_bytes(database.len() as u64);
    let mut buckets = file.buckets().map_err(damaged)?;
    while let Some(bucket) = buckets.next().map_err(damaged)? {
        let mut entries = file.open_bucket(&bucket).map_err(damaged)?;
        while let Some(entry) = entries.next().map_err(damaged)? {
            check_name(bucket.key, entry.key)?;
            import
                .entry(&mut new.store, bucket.key, entry.key, entry.value)
                .map_err(|error| format!("{error} at offset {}", entry.offset))?;
            // Checkpoint along the way, so that memory use does not grow with the database.
            if new.is_full() {
                new.store.commit(0);
                new.checkpoint().map_err(in_store)?;
            }
            bar.inc((entry.key.len() + entry.value.len()) as u64);
        }
    }
    bar.finish_and_clear();
    let imported = finish(import, &mut new.store)?;
    new.finish().map_err(in_store)?;
    Ok(imported)
}

/// Fails if `key` is a user or role name that is not valid UTF-8. `bucket` is the bbolt bucket that holds the key. etcd
/// 3.5 accepts any bytes in these names, but ringd does not.
pub(crate) fn check_name(bucket: &[u8], key: &[u8]) -> Result<(), String> {
    let kind = match bucket {
        b"authUsers" => "user",
        b"authRoles" => "role",
        _ => return Ok(()),
    };
    str::from_utf8(key).map(drop).map_err(|_| {
        let name = key.escape_ascii();
        format!("the name of the {kind} \"{name}\" is not valid UTF-8; in etcd, replace this {kind} with one whose name is")
    })
}
