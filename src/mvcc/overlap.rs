//! Compares the changes that two stores of one history must both have. Unlike a hash, this works for stores at different
//! revisions, with different compactions, and for an old store that is partly unreadable.

use super::error::MvccError;
use super::keys::{KeyBuf, REV};
use super::reader::Reader;
use super::record::Record;
use super::revision::Revision;
use super::stored::Stored;
use crate::store::Cursor;

/// Maximum bytes of messages that one step compares, whatever its budget of changes.
const STEP_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The changes before this one are equal.
    At(Revision),
    Equal,
    /// The stores differ at this revision.
    Differs(i64),
}

impl Default for Comparison {
    fn default() -> Comparison {
        Comparison::At(Revision::default())
    }
}

impl Comparison {
    /// Compares up to `budget` further changes of the two stores. Only `old` may change between steps. Its unreadable
    /// changes are skipped, so an error concerns `new`.
    pub fn step(
        self,
        old: &Reader<'_>,
        new: &Reader<'_>,
        budget: usize,
    ) -> Result<Comparison, MvccError> {
        let Comparison::At(mut next) = self else { return Ok(self) };
        let last = old.revisions.current.min(new.revisions.current);
        let mut cursor = new.view.cursor(REV);
        cursor.read_ahead();
        let (mut found, mut bytes) = (cursor.seek(&next.to_bytes())?, 0);
        for _ in 0..budget {
            let of_new = found.then(|| change_at(&cursor)).transpose()?;
            let of_old = first_readable(old, next);
            let first = of_old.iter().chain(&of_new).map(|(revision, _)| *revision).min();
            let Some(revision) = first.filter(|it| it.main <= last) else {
                return Ok(Comparison::Equal);
            };
            let differs = match of_new.filter(|it| it.0 == revision) {
                None => of_old.is_some_and(|(_, record)| {
                    must_have(new, old, revision, &record).unwrap_or(false)
                }),
                Some((_, record)) => {
                    let message = Stored::new(new.view, revision, &record).whole()?;
                    (found, bytes) = (cursor.next()?, bytes + message.len());
                    match old.record(revision) {
                        Ok(Some(other)) => Stored::new(old.view, revision, &other)
                            .whole()
                            .is_ok_and(|it| it != message || other.tombstone != record.tombstone),
                        Ok(None) => must_have(old, new, revision, &record)?,
                        Err(_) => false,
                    }
                }
            };
            if differs {
                return Ok(Comparison::Differs(revision.main));
            }
            next = revision.next();
            if bytes >= STEP_BYTES_MAX {
                break;
            }
        }
        Ok(Comparison::At(next))
    }
}

/// The first change at or after `from`, if it can be read.
fn first_readable<'a>(reader: &Reader<'a>, from: Revision) -> Option<(Revision, Record<'a>)> {
    let mut cursor = reader.view.cursor(REV);
    cursor.seek(&from.to_bytes()).ok()?.then(|| change_at(&cursor).ok())?
}

fn change_at<'a>(cursor: &Cursor<'a>) -> Result<(Revision, Record<'a>), MvccError> {
    let change = Revision::from_bytes(cursor.key()).zip(Record::decode(cursor.value()?));
    change.ok_or_else(|| MvccError::damaged("a record of a change is malformed"))
}

/// Whether no compaction of `store` can have removed the change `record` of `other`.
fn must_have(
    store: &Reader<'_>,
    other: &Reader<'_>,
    revision: Revision,
    record: &Record<'_>,
) -> Result<bool, MvccError> {
    let compact = store.revisions.compact.max(other.revisions.compact);
    if revision.main > store.revisions.compact || compact > other.revisions.current {
        return Ok(revision.main > store.revisions.compact);
    }
    let key = record.key().ok_or_else(|| MvccError::damaged("a stored message has no key"))?;
    Ok(other.visible(&mut KeyBuf::of(key), compact)?.is_some_and(|it| it.revision == revision))
}
