//! Request checks that older etcd releases omit.
//!
//! Such an etcd member applies and acknowledges a request that ringd would reject. To keep the same state, ringd must
//! apply it too. So the set of omitted checks is written into each entry that comes from such a member, or is proposed
//! while one is in the cluster. All ringd members then apply the entry in the same way, even after a restart or after
//! the etcd members have left.

use bytes::Bytes;

use super::envelope::{self, Kind, OMITTED_FIELD};
use super::{Applier, state};
use crate::auth;
use crate::mvcc::MvccError;

/// A set of permission and quota checks that an older etcd release skips, and that ringd must then skip too to keep the
/// same state. The bit values are part of the log entry format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Omitted(pub u8);

impl Omitted {
    /// Older etcd releases skip the permission checks inside a nested transaction.
    pub const NESTED_PERMISSIONS: Omitted = Omitted(1);
    /// Older etcd releases skip the permission checks for the `lease` and `prev_kv` fields of a put in a transaction.
    pub const PUT_OPTIONS: Omitted = Omitted(2);
    /// Older etcd releases let a put in a nested transaction succeed despite a NOSPACE alarm.
    pub const NESTED_QUOTA: Omitted = Omitted(4);
    /// Older etcd 3.5 releases skip all permission checks from the time a NOSPACE alarm is raised until they restart.
    pub const PERMISSIONS_WITHOUT_SPACE: Omitted = Omitted(8);

    /// The permission and quota checks that an etcd version, such as `3.5.21`, skips when it applies a request.
    pub fn by_etcd(version: &str) -> Omitted {
        let mut numbers = version.split(['.', '-', '+']).map(|part| part.parse::<u16>().ok());
        let [major, minor, patch] = [(); 3].map(|()| numbers.next().flatten());
        // The first patch release that has each check.
        let [nested, put_options, quota, without_space] = match (major, minor) {
            (Some(3), Some(5)) => [28, 30, 33, 36],
            (Some(3), Some(6)) => [9, 11, 14, 0],
            (Some(3), Some(7)) => [0, 0, 1, 0],
            _ => [0; 4],
        };
        let checks = [
            (Omitted::NESTED_PERMISSIONS, nested),
            (Omitted::PUT_OPTIONS, put_options),
            (Omitted::NESTED_QUOTA, quota),
            (Omitted::PERMISSIONS_WITHOUT_SPACE, without_space),
        ];
        let omitted = checks.into_iter().filter(|(_, first)| patch.is_some_and(|it| it < *first));
        // Each check has its own bit, so the sum is their union.
        Omitted(omitted.map(|(check, _)| check.0).sum())
    }

    /// All permission and quota checks that any etcd patch release of `cluster_version` skips.
    pub fn at_most(cluster_version: &str) -> Omitted {
        // Patch release 0 omits the most.
        let minor = cluster_version.rsplit_once('.').map_or("", |(minor, _)| minor);
        Omitted::by_etcd(&format!("{minor}.0"))
    }

    pub fn contains(self, check: Omitted) -> bool {
        self.0 & check.0 != 0
    }

    pub fn of_entry(entry: &[u8]) -> Omitted {
        let bits = envelope::field_of(entry, OMITTED_FIELD).and_then(<[u8]>::first);
        Omitted(bits.copied().unwrap_or_default())
    }

    /// Whether skipping this set of permission and quota checks can change the outcome of a request. `field` is the
    /// field number of the request's type in `InternalRaftRequest`.
    pub fn concerns(self, field: u32) -> bool {
        // Permissions are omitted only during NOSPACE, which rejects puts and lease grants anyway.
        let is_allowed_without_space = [Kind::DeleteRange, Kind::LeaseRevoke, Kind::Alarm]
            .iter()
            .any(|kind| *kind as u32 == field)
            || auth::Kind::ALL.iter().any(|kind| *kind as u32 == field);
        (self != Omitted::default() && field == Kind::Txn as u32)
            || (self.contains(Omitted::PERMISSIONS_WITHOUT_SPACE) && is_allowed_without_space)
    }

    /// Records in a log entry which permission and quota checks older etcd members skip, so that all ringd members skip
    /// them too. Does nothing if those checks do not affect the entry's request, or if the entry already records some.
    pub fn mark(self, entry: &mut Bytes) {
        if self != Omitted::default()
            && envelope::fields(entry).any(|(field, _)| self.concerns(field))
            && envelope::field_of(entry, OMITTED_FIELD).is_none()
        {
            let mut marked = entry.to_vec();
            // Protobuf fields may come in any order, so the field is appended without re-encoding the entry.
            prost::encoding::bytes::encode(OMITTED_FIELD, &vec![self.0], &mut marked);
            *entry = marked.into();
        }
    }
}

impl Applier {
    /// Whether `entry` must be applied without permission checks, to match etcd 3.5 members that stopped checking after
    /// a NOSPACE alarm.
    pub(super) fn is_unchecked(&self, entry: &[u8]) -> Result<bool, MvccError> {
        Ok(Omitted::of_entry(entry).contains(Omitted::PERMISSIONS_WITHOUT_SPACE)
            && self.store.view().get(state::META, state::UNCHECKED)?.is_some())
    }

    /// Stores whether the cluster's etcd members currently skip all permission checks, as some 3.5 releases do after a
    /// NOSPACE alarm.
    pub(super) fn set_unchecked(&mut self, is_unchecked: bool) -> Result<(), MvccError> {
        if is_unchecked {
            self.store.put(state::META, state::UNCHECKED, &[1], false)?;
        } else if self.store.view().get(state::META, state::UNCHECKED)?.is_some() {
            self.store.delete(state::META, state::UNCHECKED)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_version_determines_which_request_checks_are_skipped() {
        for (version, bits) in [
            ("3.5.21", 15),
            ("3.5.30", 12),
            ("3.5.33", 8),
            ("3.5.36", 0),
            ("3.6.0-rc.1", 7),
            ("3.6.10", 6),
            ("3.6.14", 0),
            ("3.7.0", 4),
            ("3.7.1", 0),
            ("3.8.0", 0),
            ("nonsense", 0),
        ] {
            assert_eq!(Omitted::by_etcd(version), Omitted(bits), "{version}");
        }
    }

    #[test]
    fn txn_entry_records_skipped_permission_checks_only_once() {
        let [mut txn, mut put] = [Kind::Txn, Kind::Put].map(|it| envelope::wrap(1, it, b"").into());
        for omitted in [Omitted(6), Omitted(7)] {
            omitted.mark(&mut txn);
            omitted.mark(&mut put);
        }
        assert_eq!([&txn, &put].map(|it| Omitted::of_entry(it)), [Omitted(6), Omitted(0)]);
        assert_eq!(envelope::unwrap(txn).map(|entry| entry.id), Ok(1));
    }
}
