//! The empty record that etcd writes to raise the revision, when it restores a backup with `--bump-revision`.
//!
//! etcd treats it as the live version of the empty key. No client can read or delete that key, so the newest such
//! record stays in etcd's hashes forever. ringd stores only its revision, and adds the record to hashes and exports.

use super::Mvcc;
use super::error::MvccError;
use super::keys::{META, meta};
use super::revision::Revision;
use crate::store::{Corruption, Store, View};

pub(crate) fn load(view: View<'_>) -> Result<Option<i64>, MvccError> {
    let Some(record) = view.get(META, meta::BUMP)? else { return Ok(None) };
    let main = record.try_into().map_err(|_| MvccError::damaged("the bumped revision"))?;
    Ok(Some(i64::from_be_bytes(main)))
}

pub(crate) fn save(store: &mut Store, revision: i64) -> Result<(), Corruption> {
    store.put(META, meta::BUMP, &revision.to_be_bytes(), false)
}

impl Mvcc {
    /// Raises the revision to `revision` and compacts all earlier ones, as a restore with `--bump-revision` does.
    pub(crate) fn bump_to(&mut self, store: &mut Store, revision: i64) -> Result<(), MvccError> {
        assert!(revision > self.current, "a bump raises the revision");
        self.current = revision;
        save(store, revision)?;
        self.compact(store, revision)
    }
}

/// A record that a running KV hash or export has yet to add to its output, identified by its revision.
///
/// When etcd restores a backup with `--bump-revision`, it writes an empty record at the new revision. ringd's store has
/// no such record, so a hash or export must add it, in revision order, to match etcd. Holds `None` if there is no
/// record to add, or once it has been added.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bump(Option<Revision>);

impl Bump {
    /// Loads the revision of the empty record that a restore with `--bump-revision` leaves in etcd. The result is empty
    /// unless there is such a record at or after revision `from`.
    pub fn ahead_of(view: View<'_>, from: Revision) -> Result<Bump, MvccError> {
        Ok(Bump(load(view)?.map(|main| Revision::new(main, 0)).filter(|at| from <= *at)))
    }

    pub fn is_ahead(self) -> bool {
        self.0.is_some()
    }

    /// Lets a hash or export add, in revision order, the empty record that etcd writes for a restore with
    /// `--bump-revision`. Call it before each change, with that change's revision as `next`, and with `None` after the
    /// last change. When the record's position is reached, `visit` is called once with the record's key in etcd's
    /// format.
    pub fn pass(&mut self, next: Option<Revision>, visit: impl FnOnce(&[u8])) {
        if let Some(at) = self.0.take_if(|at| next.is_none_or(|next| *at < next)) {
            visit(at.write_bucket_key(false, &mut [0; 18]));
        }
    }
}
