//! Whether the continuous backup of this cluster is encrypted.
//!
//! A listing cannot prove that it is not: the archive's volume may not be mounted, or the URL may be mistyped.

use serde::{Deserialize, Serialize};

use super::Applier;
use super::envelope::{self, ENCRYPTION_FIELD, Kind};
use super::state::META;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"backup/encrypted";

/// The replicated encryption setting of the backup. Values are ordered by log index, so the maximum is the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Encryption {
    /// The log index of the entry that set this value; 0 if it was never set.
    pub index: u64,
    pub is_on: bool,
}

/// Builds the entry that sets the record. etcd and earlier releases read it as a request to list the alarms.
pub(crate) fn entry(is_encrypted: bool) -> Vec<u8> {
    let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
    prost::encoding::bytes::encode(ENCRYPTION_FIELD, &vec![u8::from(is_encrypted)], &mut entry);
    entry
}

pub(super) fn load(store: &Store) -> Result<Encryption, Corruption> {
    let Some(value) = store.view().get(META, RECORD)? else { return Ok(Encryption::default()) };
    let index = value.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
    Ok(Encryption { index, is_on: value.get(8) != Some(&0) })
}

impl Applier {
    pub(crate) fn encryption(&self) -> Encryption {
        self.encryption
    }

    pub(super) fn apply_encryption(&mut self, entry: &[u8]) -> Result<(), Corruption> {
        let Some(value) = envelope::field_of(entry, ENCRYPTION_FIELD) else { return Ok(()) };
        let (index, is_on) = (self.applied_index, value != [0]);
        self.encryption = Encryption { index, is_on };
        self.store.put(
            META,
            RECORD,
            &[&index.to_be_bytes()[..], &[u8::from(is_on)]].concat(),
            false,
        )
    }
}
