//! Finds out what a failed write has left in the store: nothing, the whole object, or a part of it.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::Bucket;
use super::dates::{Lister, Undated, Visitor, look_up};

/// Maximum number of failed writes that wait for their check. After a failure, a member begins no new snapshot until a test
/// write succeeds.
const UNCHECKED_MAX: usize = 64;

/// The name and the whole size of an object.
type Object = (String, u64);

/// The failed writes of one member whose result is unknown. Its jobs share them.
#[derive(Clone, Default)]
pub(crate) struct Writes(Arc<Mutex<VecDeque<Object>>>);

impl Writes {
    pub(super) fn put(
        &self,
        bucket: &mut dyn Bucket,
        name: String,
        content: Bytes,
    ) -> io::Result<()> {
        let bytes = content.len() as u64;
        bucket.put(&name, content).or_else(|error| self.unless_stored(bucket, (name, bytes), error))
    }

    /// Takes the `error` of an upload for a success if the whole object is there. A write-once bucket refuses the repetition
    /// of a request whose response was lost.
    pub(super) fn unless_stored(
        &self,
        bucket: &mut dyn Bucket,
        object: Object,
        error: io::Error,
    ) -> io::Result<()> {
        let is_stored = check(bucket, &object).unwrap_or_else(|_| {
            let mut unchecked = self.unchecked();
            if unchecked.len() < UNCHECKED_MAX && !unchecked.contains(&object) {
                unchecked.push_back(object);
            }
            false
        });
        if is_stored { Ok(()) } else { Err(error) }
    }

    /// Deletes the partial objects, as far as the store allows that.
    pub(super) fn remove_parts(&self, bucket: &mut dyn Bucket) {
        let mut all = std::mem::take(&mut *self.unchecked());
        all.retain(|object| check(bucket, object).is_err());
        self.unchecked().extend(all);
    }

    /// Leaves the remaining partial objects out of a listing. Pruning would take them for whole ones.
    pub(super) fn hide_parts(
        &self,
        list: Lister<'_>,
    ) -> impl FnMut(&str, &str, Visitor<'_>) -> io::Result<()> {
        let all = self.unchecked().clone();
        move |folder, after, visit| {
            list(folder, after, &mut |name, size, date| {
                if !all.iter().any(|(it, bytes)| it == name && size < *bytes) {
                    visit(name, size, date);
                }
            })
        }
    }

    fn unchecked(&self) -> MutexGuard<'_, VecDeque<Object>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the whole object is stored, and deletes a part of it.
fn check(bucket: &mut dyn Bucket, (name, bytes): &Object) -> io::Result<bool> {
    let stored = look_up(&mut Undated(bucket), name)?.map(|(size, _)| size);
    if stored.is_some_and(|size| size < *bytes) {
        bucket.delete(std::slice::from_ref(name))?;
    }
    Ok(stored == Some(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_partial_object_is_hidden() {
        let (writes, mut listed) = (Writes::default(), String::new());
        writes.unchecked().extend([("a".to_owned(), 5), ("b".to_owned(), 9)]);
        let list: Lister<'_> = &mut |_, _, visit| {
            ["a", "b", "c"].iter().for_each(|name| visit(name, 5, None));
            Ok(())
        };
        writes.hide_parts(list)("", "", &mut |name, _, _| listed += name).unwrap();
        assert_eq!(listed, "ac");
    }
}
