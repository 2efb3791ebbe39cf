//! Passes the record of a bumped revision (`src/mvcc/bump.rs`) on to members whose import has dropped it, as releases
//! before 0.3.0 did. Without it, their hashes differ from those of etcd members.

use super::Applier;
use super::envelope::{self, BUMP_FIELD, Kind};
use crate::mvcc::{MvccError, bump};

impl Applier {
    /// An entry that names the bumped revision, if this state has one. etcd and earlier releases see a request to list the
    /// alarms.
    pub(crate) fn bump_entry(&self) -> Option<Vec<u8>> {
        let revision = bump::load(self.store.view()).ok()??;
        let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
        prost::encoding::bytes::encode(BUMP_FIELD, &revision.to_be_bytes().to_vec(), &mut entry);
        Some(entry)
    }

    pub(super) fn apply_bump(&mut self, entry: &[u8]) -> Result<(), MvccError> {
        let named = envelope::field_of(entry, BUMP_FIELD).and_then(|bytes| bytes.try_into().ok());
        if let Some(revision) = named.map(i64::from_be_bytes)
            && (1..=self.mvcc.compact_revision()).contains(&revision)
            && bump::load(self.store.view())? < Some(revision)
        {
            bump::save(&mut self.store, revision)?;
        }
        Ok(())
    }
}
