//! The outline of a store: the records that a member needs to take part in Raft, without keys, leases and users. A
//! member whose store is unusable runs on its outline until it has a new store (`node::integrity::outline`).

use prost::Message;

use super::envelope::Request;
use super::state::{self, META};
use super::{Applier, Options};
use crate::mvcc::MvccError;
use crate::store::{self, Corruption, MemoryDisk};

/// An outline has a few kilobytes. The limits keep a malformed one within what the store accepts.
const BYTES_MAX: usize = 16 << 20;
const KEY_BYTES_MAX: usize = 256;

#[derive(Message)]
struct Outline {
    #[prost(message, repeated, tag = "1")]
    records: Vec<Record>,
}

#[derive(Message)]
struct Record {
    #[prost(bytes, tag = "1")]
    key: Vec<u8>,
    #[prost(bytes, tag = "2")]
    value: Vec<u8>,
}

/// Whether `request` can change a record of the outline. Extensions travel with requests for the alarms.
pub(super) fn is_changed_by(request: &Request) -> bool {
    matches!(
        request,
        Request::Alarm(_)
            | Request::MemberAttributes(_)
            | Request::Downgrade(_)
            | Request::ClusterVersion(_)
            | Request::Level(_)
    )
}

impl Applier {
    /// Encodes the outline at the last commit. The store must have no uncommitted changes.
    pub(crate) fn outline(&self) -> Result<Vec<u8>, Corruption> {
        let mut records = Vec::new();
        let mut cursor = self.store.view().cursor(META);
        let mut more = cursor.first()?;
        while more {
            let key = cursor.key().to_vec();
            if !key.starts_with(state::AUTH) && !key.starts_with(b"mvcc/") {
                records.push(Record { key, value: cursor.value()?.to_vec() });
            }
            more = cursor.next()?;
        }
        Ok(Outline { records }.encode_to_vec())
    }

    /// Loads an outline into a store in memory, which must never be checkpointed.
    pub(crate) fn open_outline(
        outline: &[u8],
        options: Options,
        now_ms: u64,
    ) -> Result<Applier, MvccError> {
        let malformed = || MvccError::damaged("the outline of the store");
        let is_valid = |record: &Record| (1..=KEY_BYTES_MAX).contains(&record.key.len());
        let Outline { records } = Outline::decode(outline).map_err(|_| malformed())?;
        if outline.len() > BYTES_MAX || !records.iter().all(is_valid) {
            return Err(malformed());
        }
        let disk = MemoryDisk::new(4 * BYTES_MAX as u64, &store::Options::default());
        let mut store = disk.open().expect("an empty store opens");
        for Record { key, value } in &records {
            store.put(META, key, value, false)?;
        }
        let (cluster, member_id) = state::identity(&store)?.ok_or_else(malformed)?;
        let (index, _) = state::applied(&store)?;
        if index == 0 {
            return Err(malformed());
        }
        store.commit(index);
        let applier = Applier::open(store, cluster, member_id, options, now_ms)?;
        Ok(Applier { is_outline: true, ..applier })
    }

    pub(crate) fn is_outline(&self) -> bool {
        self.is_outline
    }
}
