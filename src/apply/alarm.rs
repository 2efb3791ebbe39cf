//! The active alarms of the cluster and the members that raised them, kept in memory and in the store.

use crate::mvcc::MvccError;
use crate::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use crate::store::{Corruption, Store};

use super::envelope::{self, Kind, SETTLED_FIELD};
use super::state::META;

pub(super) const PREFIX: &[u8] = b"alarm/";
pub(super) const DIFFERED: &[u8] = b"differed";
/// The value of the record of a CORRUPT alarm that only a failed checksum has raised. All others are empty.
const BY_CHECKSUM: &[u8] = &[1];
/// Follows the index in the record [`DIFFERED`] once all members have had equal hashes.
const SETTLED: &[u8] = &[1];

#[derive(Default)]
pub struct Alarms {
    /// The active alarms, sorted by member ID and then by alarm type.
    raised: Vec<AlarmMember>,
    /// The active alarms that only a failed checksum has raised.
    by_checksum: Vec<AlarmMember>,
    /// See [`Alarms::differed_until`].
    differed_until: Option<u64>,
    /// Whether all members have had equal hashes since `differed_until`.
    is_settled: bool,
}

fn record_key(member_id: u64, alarm: i32) -> Vec<u8> {
    [PREFIX, &member_id.to_be_bytes(), &alarm.to_be_bytes()].concat()
}

/// Decodes an alarm from the key under which it is stored: a member ID and an alarm type. The caller has removed
/// `PREFIX` from `key`.
pub(super) fn decode(key: &[u8]) -> Result<AlarmMember, MvccError> {
    let damaged = || MvccError::damaged("an alarm record");
    let (member, alarm) = key.split_first_chunk::<8>().ok_or_else(damaged)?;
    Ok(AlarmMember {
        member_id: u64::from_be_bytes(*member),
        alarm: i32::from_be_bytes(alarm.try_into().map_err(|_| damaged())?),
    })
}

/// Builds the entry that settles each difference that ended by the index `until`. etcd and earlier releases read it as a
/// request to list the alarms.
pub(crate) fn settling_entry(until: u64) -> Vec<u8> {
    let mut entry = envelope::wrap(0, Kind::Alarm, &[]);
    prost::encoding::bytes::encode(SETTLED_FIELD, &until.to_be_bytes().to_vec(), &mut entry);
    entry
}

impl Alarms {
    pub fn load(store: &Store) -> Result<Alarms, MvccError> {
        let (mut raised, mut by_checksum) = (Vec::new(), Vec::new());
        let mut cursor = store.view().cursor(META);
        let mut more = cursor.seek(PREFIX)?;
        while more && let Some(key) = cursor.key().strip_prefix(PREFIX) {
            let alarm = decode(key)?;
            raised.push(alarm);
            by_checksum.extend((cursor.value()? == BY_CHECKSUM).then_some(alarm));
            more = cursor.next()?;
        }
        let record = store.view().get(META, DIFFERED)?;
        let record = record.and_then(|it| it.split_first_chunk());
        let differed_until = record.map(|(index, _)| u64::from_be_bytes(*index));
        let is_settled = record.is_some_and(|(_, rest)| rest == SETTLED);
        Ok(Alarms { raised, by_checksum, differed_until, is_settled })
    }

    pub fn all(&self) -> &[AlarmMember] {
        &self.raised
    }

    pub fn active(&self, alarm: AlarmType) -> bool {
        self.raised.iter().any(|raised| raised.alarm == alarm as i32)
    }

    pub fn raised_by(&self, member_id: u64, alarm: AlarmType) -> bool {
        self.raised
            .iter()
            .any(|raised| raised.member_id == member_id && raised.alarm == alarm as i32)
    }

    /// Whether the member has the CORRUPT alarm, and only because a checksum has failed.
    pub(crate) fn is_raised_by_checksum(&self, member_id: u64) -> bool {
        self.by_checksum.contains(&AlarmMember { member_id, alarm: AlarmType::Corrupt as i32 })
    }

    /// Whether the member has the CORRUPT alarm for a difference, by hand, or for an unknown cause.
    pub(crate) fn is_raised_without_checksum(&self, member_id: u64) -> bool {
        self.raised_by(member_id, AlarmType::Corrupt) && !self.is_raised_by_checksum(member_id)
    }

    pub(crate) fn is_corrupt_without_checksum(&self) -> bool {
        self.raised.iter().any(|raised| self.is_raised_without_checksum(raised.member_id))
    }

    /// The last index at which a CORRUPT alarm without a failed checksum was active, if one has ended.
    pub(crate) fn differed_until(&self) -> Option<u64> {
        self.differed_until
    }

    /// [`Alarms::differed_until`], until all members have had equal hashes. Any member may be the wrong one meanwhile.
    pub(crate) fn unsettled_difference(&self) -> Option<u64> {
        self.differed_until.filter(|_| !self.is_settled)
    }

    /// Applies an entry of [`settling_entry`]. Any other entry has no effect, and neither has one for an older difference.
    pub(super) fn settle(&mut self, store: &mut Store, entry: &[u8]) -> Result<(), Corruption> {
        let Some(until) = self.unsettled_difference() else { return Ok(()) };
        let settled = envelope::field_of(entry, SETTLED_FIELD).and_then(|it| it.try_into().ok());
        if settled.map(u64::from_be_bytes) >= Some(until) {
            store.put(META, DIFFERED, &[&until.to_be_bytes(), SETTLED].concat(), false)?;
            self.is_settled = true;
        }
        Ok(())
    }

    /// The alarms of one type, or all alarms for `NONE`.
    pub fn get(&self, alarm: i32) -> AlarmResponse {
        let wanted =
            |raised: &&AlarmMember| alarm == AlarmType::None as i32 || raised.alarm == alarm;
        let alarms = self.raised.iter().filter(wanted).copied().collect();
        AlarmResponse { header: None, alarms }
    }

    /// Raises an alarm. As in etcd, the response includes the alarm even if it was already active.
    pub fn activate(
        &mut self,
        store: &mut Store,
        member_id: u64,
        alarm: i32,
    ) -> Result<AlarmResponse, Corruption> {
        if alarm == AlarmType::None as i32 {
            return Ok(AlarmResponse::default());
        }
        let member = AlarmMember { member_id, alarm };
        if !self.raised.contains(&member) {
            // The key identifies the alarm completely, so the value is empty.
            store.put(META, &record_key(member_id, alarm), b"", false)?;
            self.raised.push(member);
            // Use the order of the record keys, so that the list is the same after a restart.
            self.raised.sort_by_key(|raised| (raised.member_id, raised.alarm));
        }
        Ok(AlarmResponse { header: None, alarms: vec![member] })
    }

    /// Like [`Alarms::activate`], and records the cause. Any other cause outlasts a failed checksum.
    pub(super) fn activate_because(
        &mut self,
        store: &mut Store,
        &AlarmRequest { member_id, alarm, .. }: &AlarmRequest,
        is_checksum: bool,
    ) -> Result<AlarmResponse, Corruption> {
        let member = AlarmMember { member_id, alarm };
        let is_new = !self.raised.contains(&member);
        let response = self.activate(store, member_id, alarm)?;
        if is_checksum && is_new && alarm == AlarmType::Corrupt as i32 {
            store.put(META, &record_key(member_id, alarm), BY_CHECKSUM, false)?;
            self.by_checksum.push(member);
        } else if !is_checksum && self.by_checksum.contains(&member) {
            store.put(META, &record_key(member_id, alarm), b"", false)?;
            self.by_checksum.retain(|other| *other != member);
        }
        Ok(response)
    }

    /// Like [`Alarms::deactivate`], and records the end of a difference. `applied` is the index of the previous entry.
    pub(super) fn deactivate_after(
        &mut self,
        store: &mut Store,
        &AlarmRequest { member_id, alarm, .. }: &AlarmRequest,
        applied: u64,
    ) -> Result<AlarmResponse, Corruption> {
        if alarm == AlarmType::Corrupt as i32 && self.is_raised_without_checksum(member_id) {
            store.put(META, DIFFERED, &applied.to_be_bytes(), false)?;
            (self.differed_until, self.is_settled) = (Some(applied), false);
        }
        self.deactivate(store, member_id, alarm)
    }

    pub fn deactivate(
        &mut self,
        store: &mut Store,
        member_id: u64,
        alarm: i32,
    ) -> Result<AlarmResponse, Corruption> {
        let member = AlarmMember { member_id, alarm };
        let Some(at) = self.raised.iter().position(|raised| *raised == member) else {
            return Ok(AlarmResponse::default());
        };
        store.delete(META, &record_key(member_id, alarm))?;
        self.raised.remove(at);
        self.by_checksum.retain(|other| *other != member);
        Ok(AlarmResponse { header: None, alarms: vec![member] })
    }
}
