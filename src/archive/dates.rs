//! Listings that have the date at which the store has received each object.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::Bucket;
use super::directory::DirectoryId;

/// Gets the name and size of an object, and the Unix time at which the store has received it.
pub type Visitor<'a> = &'a mut dyn FnMut(&str, u64, Option<u64>);
/// Like [`Bucket::list`], with dates.
pub(super) type Lister<'a> = &'a mut dyn FnMut(&str, &str, Visitor<'_>) -> io::Result<()>;

/// A [`Bucket`] whose listing has the date of each object.
pub trait DatedBucket: Bucket {
    fn list_dated(&mut self, folder: &str, after: &str, visit: Visitor<'_>) -> io::Result<()>;

    /// Identifies the directory of the archive. `None` if the store is no directory, or if that is missing.
    fn directory_id(&mut self) -> Option<DirectoryId> {
        None
    }
}

pub(super) fn dated(
    bucket: &mut dyn DatedBucket,
) -> impl FnMut(&str, &str, Visitor<'_>) -> io::Result<()> {
    |folder, after, visit| bucket.list_dated(folder, after, visit)
}

/// The size and the date of the object `name`. Members may not be allowed to read it, so this is a listing.
pub(super) fn look_up(
    bucket: &mut dyn DatedBucket,
    name: &str,
) -> io::Result<Option<(u64, Option<u64>)>> {
    let ((folder, _), mut found) = (name.rsplit_once('/').unwrap_or_default(), None);
    bucket.list_dated(folder, &name[..name.len() - 1], &mut |it, size, date_ms| {
        found = found.or((it == name).then_some((size, date_ms)))
    })?;
    Ok(found)
}

/// A bucket that knows no dates.
pub(super) struct Undated<'a>(pub &'a mut dyn Bucket);

impl DatedBucket for Undated<'_> {
    fn list_dated(&mut self, folder: &str, after: &str, visit: Visitor<'_>) -> io::Result<()> {
        self.0.list(folder, after, &mut |name, bytes| visit(name, bytes, None))
    }
}

impl Bucket for Undated<'_> {
    fn list(
        &mut self,
        folder: &str,
        after: &str,
        visit: &mut dyn FnMut(&str, u64),
    ) -> io::Result<()> {
        self.0.list(folder, after, visit)
    }

    fn get(&mut self, name: &str, part: Range<u64>) -> io::Result<Bytes> {
        self.0.get(name, part)
    }

    fn put(&mut self, name: &str, content: Bytes) -> io::Result<()> {
        self.0.put(name, content)
    }

    fn put_part(&mut self, name: &str, part: Bytes, is_last: bool) -> io::Result<()> {
        self.0.put_part(name, part, is_last)
    }

    fn delete(&mut self, names: &[String]) -> io::Result<()> {
        self.0.delete(names)
    }

    fn give_way(&self) {
        self.0.give_way();
    }
}
