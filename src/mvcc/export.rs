//! Exports the history in the format of etcd's `key` bucket: all remaining changes, in revision order.

use super::bump::Bump;
use super::chunks::CHUNKED_BYTES_MAX;
use super::error::MvccError;
use super::keys::REV;
use super::record::Record;
use super::revision::Revision;
use super::stored::Stored;
use crate::store::View;

static ZEROS: [u8; CHUNKED_BYTES_MAX] = [0; CHUNKED_BYTES_MAX];

/// Calls `visit` with the etcd bucket key and value of each change from `from` on, until `budget` bytes were read.
/// Returns the revision to resume from, or `None` at the end. With `lengths_only`, a value may be replaced by zeros of
/// the same length.
pub fn walk(
    view: View<'_>,
    from: Revision,
    budget: usize,
    lengths_only: bool,
    visit: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<Option<Revision>, MvccError> {
    let malformed = || MvccError::damaged("a record of a change is malformed");
    let mut cursor = view.cursor(REV);
    cursor.read_ahead();
    let mut found = cursor.seek(&from.to_bytes())?;
    let mut bump = Bump::ahead_of(view, from)?;
    let mut seen = 0;
    while found {
        let revision = Revision::from_bytes(cursor.key()).ok_or_else(malformed)?;
        // Before the budget check: the next call starts at `revision`, and would not see an earlier bump record.
        bump.pass(Some(revision), |key| visit(key, &[]));
        if seen >= budget {
            return Ok(Some(revision));
        }
        let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
        let mut buffer = [0; 18];
        let key = revision.write_bucket_key(record.tombstone, &mut buffer);
        let stored = Stored::new(view, revision, &record).in_order();
        // The length is known without reading the chunks, so only the record's head counts against the budget.
        if lengths_only && let Some(zeros) = ZEROS.get(..stored.encoded_len()) {
            visit(key, zeros);
            seen += key.len() + record.head.len();
        } else {
            visit(key, &stored.whole()?);
            seen += key.len() + stored.encoded_len();
        }
        found = cursor.next()?;
    }
    bump.pass(None, |key| visit(key, &[]));
    Ok(None)
}
