//! The stored [`Spec`] of the autopilot, and the log entry that replaces it.

use super::Applier;
use super::envelope::{self, Kind, SPEC_FIELD};
use super::state::META;
use crate::autopilot::Spec;
use crate::mvcc::MvccError;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"autopilot";

/// Builds the entry that stores `spec`. etcd and earlier releases read it as a request to list the alarms.
pub(crate) fn entry(spec: &Spec) -> Vec<u8> {
    let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
    prost::encoding::bytes::encode(SPEC_FIELD, &spec.encode(), &mut entry);
    entry
}

pub(super) fn load(store: &Store) -> Result<Spec, MvccError> {
    let Some(record) = store.view().get(META, RECORD)? else { return Ok(Spec::default()) };
    Spec::decode(record).ok_or_else(|| MvccError::damaged("the wanted members"))
}

impl Applier {
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    pub(super) fn apply_spec(&mut self, entry: &[u8]) -> Result<(), Corruption> {
        let Some(bytes) = envelope::field_of(entry, SPEC_FIELD) else { return Ok(()) };
        if let Some(spec) = Spec::decode(bytes) {
            self.store.put(META, RECORD, bytes, false)?;
            self.spec = spec;
        }
        Ok(())
    }
}
