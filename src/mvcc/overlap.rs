//! Compares the changes that two stores of one history must both have. Unlike a hash, this works for stores at different
//! revisions, with different compactions, and for an old store that is partly unreadable.

use super::error::MvccError;
use super::keys::{KeyBuf, REV};
use super::reader::Reader;
use super::record::Record;
use super::revision::Revision;
use super::stored::Stored;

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
    /// Compares up to `budget` further changes of `new` with `old`. Only `old` may change between steps. Its unreadable
    /// changes are skipped, so an error concerns `new`.
    pub fn step(
        self,
        old: &Reader<'_>,
        new: &Reader<'_>,
        budget: usize,
    ) -> Result<Comparison, MvccError> {
        let Comparison::At(mut next) = self else { return Ok(self) };
        let malformed = || MvccError::damaged("a record of a change is malformed");
        let mut cursor = new.view.cursor(REV);
        cursor.read_ahead();
        let (mut found, mut bytes) = (cursor.seek(&next.to_bytes())?, 0);
        for _ in 0..budget {
            if !found {
                return Ok(Comparison::Equal);
            }
            let revision = Revision::from_bytes(cursor.key()).ok_or_else(malformed)?;
            if revision.main > old.revisions.current {
                return Ok(Comparison::Equal);
            }
            let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
            let message = Stored::new(new.view, revision, &record).whole()?;
            let differs = match old.record(revision) {
                Ok(Some(other)) => Stored::new(old.view, revision, &other)
                    .whole()
                    .is_ok_and(|it| it != message || other.tombstone != record.tombstone),
                Ok(None) => must_have(old, new, revision, &record)?,
                Err(_) => false,
            };
            if differs {
                return Ok(Comparison::Differs(revision.main));
            }
            (next, bytes) = (revision.next(), bytes + message.len());
            if bytes >= STEP_BYTES_MAX {
                break;
            }
            found = cursor.next()?;
        }
        Ok(Comparison::At(next))
    }
}

/// Whether no compaction of `old` can have removed the change `record` of `new`.
fn must_have(
    old: &Reader<'_>,
    new: &Reader<'_>,
    revision: Revision,
    record: &Record<'_>,
) -> Result<bool, MvccError> {
    let compact = new.revisions.compact;
    if revision.main > old.revisions.compact || old.revisions.compact > compact {
        return Ok(revision.main > old.revisions.compact);
    }
    let key = record.key().ok_or_else(|| MvccError::damaged("a stored message has no key"))?;
    Ok(new.visible(&mut KeyBuf::of(key), compact)?.is_some_and(|it| it.revision == revision))
}
