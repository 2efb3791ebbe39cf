//! Whether the continuous backup of this cluster is encrypted.
//!
//! A listing cannot prove that it is not: the archive's volume may not be mounted, or the URL may be mistyped.

use super::Applier;
use super::envelope::{self, ENCRYPTION_FIELD, Kind};
use super::state::META;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"backup/encrypted";

/// Builds the entry that sets or removes the record. etcd and earlier releases read it as a request to list the alarms.
pub(crate) fn entry(is_encrypted: bool) -> Vec<u8> {
    let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
    prost::encoding::bytes::encode(ENCRYPTION_FIELD, &vec![u8::from(is_encrypted)], &mut entry);
    entry
}

pub(super) fn load(store: &Store) -> Result<bool, Corruption> {
    Ok(store.view().get(META, RECORD)?.is_some())
}

impl Applier {
    pub(crate) fn is_backup_encrypted(&self) -> bool {
        self.is_backup_encrypted
    }

    pub(super) fn apply_encryption(&mut self, entry: &[u8]) -> Result<(), Corruption> {
        let Some(value) = envelope::field_of(entry, ENCRYPTION_FIELD) else { return Ok(()) };
        self.is_backup_encrypted = value != [0];
        match self.is_backup_encrypted {
            true => self.store.put(META, RECORD, b"", false),
            false => self.store.delete(META, RECORD).map(drop),
        }
    }
}
