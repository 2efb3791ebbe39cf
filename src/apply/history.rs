//! The stored history ID, which tells apart clusters that were bootstrapped with the same flags, and the log entry that
//! sets it. See `node::integrity::cluster_identity`.

use prost::Message;

use super::envelope::{self, Kind};
use super::state::META;
use super::{Applier, FOUNDING_INDEX, checksum};
use crate::mvcc::MvccError;
use crate::store::{Corruption, Store};

pub(super) const RECORD: &[u8] = b"history";
pub(super) const PARENT: &[u8] = b"history/parent";
/// The ID of the store that a backup was restored into. A snapshot takes this record to a store with another ID.
pub(super) const RESTORED_INTO: &[u8] = b"history/restored-into";

/// The value that stands in for a backup's digest in a cluster that was bootstrapped empty. A cluster that was restored
/// from a backup records that backup's digest as its `origin`.
pub(crate) const EMPTY_ORIGIN: u64 = 0;

/// The content of the log entry that assigns a cluster its random ID. The ID tells apart clusters that were
/// bootstrapped with the same flags.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Mark {
    /// The random number that tells this cluster apart from others that were bootstrapped with the same flags. Never 0.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(fixed64, tag = "2")]
    pub origin: u64,
    /// The random ID that the cluster had before `--force-new-cluster` gave it a new one. 0 if this entry assigns the
    /// cluster's first random ID.
    #[prost(fixed64, tag = "3")]
    pub replaces: u64,
}

/// Returns a placeholder for the parent of the forced history `id`, if the old data had no history ID.
pub(crate) fn stand_in_for_parent(id: u64) -> u64 {
    checksum::mix(id, 0).max(1)
}

impl Mark {
    /// Builds the log entry that gives the cluster its random ID: a request to list the alarms, with `self` in an extra
    /// protobuf field. etcd and earlier ringd releases skip that field, so the entry is safe in any cluster.
    pub fn entry(&self) -> Vec<u8> {
        let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
        prost::encoding::message::encode(envelope::HISTORY_FIELD, self, &mut entry);
        entry
    }

    pub fn of(entry: &[u8]) -> Option<Mark> {
        let mark = Mark::decode(envelope::field_of(entry, envelope::HISTORY_FIELD)?).ok()?;
        (mark.id != 0).then_some(mark)
    }
}

/// The stored record that tells this cluster apart from others that were bootstrapped with the same flags. It holds a
/// random ID, and the digest of the backup that the cluster was restored from, if any. A store from etcd or an earlier
/// release has no such record until it applies the log entry that assigns the ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The data that the cluster was bootstrapped from: [`EMPTY_ORIGIN`], or the digest of a backup.
    pub origin: u64,
    /// The random ID that tells apart clusters that were bootstrapped with the same flags. 0 until the log entry that
    /// assigns it is applied.
    pub id: u64,
    /// The log index of the entry that assigned the cluster's random `id`. Until that entry is applied, this is the
    /// highest index up to which all applied entries were empty.
    pub index: u64,
}

impl Record {
    pub(super) fn load(store: &Store) -> Result<Option<Record>, MvccError> {
        let Some(record) = store.view().get(META, RECORD)? else { return Ok(None) };
        let (&[origin, id, index], []) = record.as_chunks::<8>() else {
            return Err(MvccError::damaged("the history's identity"));
        };
        let [origin, id, index] = [origin, id, index].map(u64::from_be_bytes);
        Ok(Some(Record { origin, id, index }))
    }

    fn save(self, store: &mut Store) -> Result<Record, Corruption> {
        let words = [self.origin, self.id, self.index].map(u64::to_be_bytes);
        store.put(META, RECORD, words.as_flattened(), false).map(|()| self)
    }
}

/// Stores what a new cluster is bootstrapped from. `origin` is the digest of a backup, or [`EMPTY_ORIGIN`] if the
/// cluster starts without data.
pub(crate) fn set_origin(store: &mut Store, origin: u64) -> Result<Record, Corruption> {
    if origin != EMPTY_ORIGIN {
        store.put(META, RESTORED_INTO, &store.id().to_be_bytes(), false)?;
    }
    Record { origin, id: 0, index: FOUNDING_INDEX }.save(store)
}

/// Stores the history ID of the cluster that this one was restored or forced from.
pub(super) fn set_parent(store: &mut Store, id: u64) -> Result<(), Corruption> {
    store.put(META, PARENT, &id.to_be_bytes(), false)
}

impl Applier {
    /// Whether a restore has created this very store file. Release 0.3.0 does not record that.
    pub(crate) fn is_restored_file(&self) -> bool {
        let record = self.store.view().get(META, RESTORED_INTO);
        record.is_ok_and(|id| id.is_some_and(|id| id == self.store.id().to_be_bytes()))
    }

    /// The history ID of the cluster that this one was restored or forced from; 0 if that is unknown.
    pub(crate) fn parent(&self) -> Result<u64, Corruption> {
        let record = self.store.view().get(META, PARENT)?;
        Ok(record.and_then(|id| id.try_into().ok()).map_or(0, u64::from_be_bytes))
    }

    /// Like [`Applier::parent`], but 0 if the forced data had no ID.
    pub(crate) fn parent_timeline(&self) -> Result<u64, Corruption> {
        let stand_in = self.history.map(|record| stand_in_for_parent(record.id));
        self.parent().map(|parent| if Some(parent) == stand_in { 0 } else { parent })
    }

    /// Records the digest of the backup that this state was restored from. No entry may have been applied since.
    pub fn set_origin(&mut self, digest: u64) -> Result<(), Corruption> {
        assert_eq!(self.applied_index, FOUNDING_INDEX, "only a new cluster gets an origin");
        self.history = Some(set_origin(&mut self.store, digest)?);
        self.commit()
    }

    pub(crate) fn history(&self) -> Option<Record> {
        self.history
    }

    /// Applies an empty log entry, such as a new leader appends. A cluster that has applied only empty entries still
    /// counts as newly bootstrapped. For such a cluster, this stores the entry's index as the last one at which that
    /// was true.
    pub(super) fn apply_empty(&mut self) -> Result<(), Corruption> {
        let index = self.applied_index;
        if let Some(record) = self.history.filter(|it| it.id == 0 && it.index + 1 == index) {
            self.history = Some(Record { index, ..record }.save(&mut self.store)?);
        }
        Ok(())
    }

    pub(super) fn apply_mark(&mut self, mark: Mark) -> Result<(), Corruption> {
        // The first marker wins. A later one takes effect only if it names the ID that it replaces.
        let is_free =
            self.history.is_none_or(|record| record.id == 0 || record.id == mark.replaces);
        // A member that replays entries from before it was added must not adopt an ID that was replaced since.
        if is_free && self.cluster.member(self.member_id).is_some() {
            let record = Record { origin: mark.origin, id: mark.id, index: self.applied_index };
            self.history = Some(record.save(&mut self.store)?);
            if mark.replaces != 0 {
                set_parent(&mut self.store, mark.replaces)?;
            }
        }
        Ok(())
    }
}
