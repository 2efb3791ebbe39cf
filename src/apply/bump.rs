//! Replicates the record of a revision bump (`src/mvcc/bump.rs`) to members that dropped it during import, as releases
//! before 0.3.0 did. Without the record, their hashes differ from those of etcd members.

use super::Applier;
use super::envelope::{self, BUMP_FIELD, Kind};
use crate::mvcc::{MvccError, bump};

impl Applier {
    /// Builds a log entry that tells the other members the revision set by a restore with `--bump-revision`. Returns
    /// `None` if this store records no such restore. etcd and earlier ringd releases read the entry as a harmless
    /// request to list the alarms.
    pub(crate) fn bump_entry(&self) -> Option<Vec<u8>> {
        let revision = bump::load(self.store.view()).ok()??;
        let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
        prost::encoding::bytes::encode(BUMP_FIELD, &revision.to_be_bytes().to_vec(), &mut entry);
        Some(entry)
    }

    pub(super) fn apply_bump(&mut self, entry: &[u8]) -> Result<(), MvccError> {
        let named = envelope::field_of(entry, BUMP_FIELD).and_then(|bytes| bytes.try_into().ok());
        // A bump also compacts, so a later revision cannot be a bump. The entry is repeated, so keep only the newest
        // one.
        if let Some(revision) = named.map(i64::from_be_bytes)
            && (1..=self.mvcc.compact_revision()).contains(&revision)
            && bump::load(self.store.view())? < Some(revision)
        {
            bump::save(&mut self.store, revision)?;
        }
        Ok(())
    }
}
