//! Applies entries outside of a cluster, for a restore from the continuous backup, and makes the result a new cluster.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::checksum::{self, Running};
use super::state::{self, META};
use super::{Applier, FOUNDING_INDEX, FOUNDING_TERM, envelope, history};
use crate::membership::Cluster;
use crate::mvcc::MvccError;
use crate::store::{Corruption, Store};
use crate::version::{self, TooOld};

/// The state that decides the effect of an entry, or checks it, and that an etcd backup does not hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rules {
    level: u16,
    release: String,
    unchecked: bool,
    checksum_base: u64,
    checksum: u32,
}

impl Rules {
    pub fn expect_support(&self) -> Result<(), TooOld> {
        if self.level <= version::LEVEL {
            Ok(())
        } else {
            Err(TooOld { release: self.release.clone() })
        }
    }
}

/// The new cluster that a restored state becomes.
#[derive(Clone, Copy, Debug)]
pub struct Rebirth<'a> {
    pub cluster: &'a Cluster,
    pub member_id: u64,
    /// The history ID of the cluster that the state comes from.
    pub parent: u64,
    /// If set, the revision is raised to this one, and all earlier ones are compacted.
    pub revision: Option<i64>,
}

impl Applier {
    pub(crate) fn rules(&self) -> Result<Rules, Corruption> {
        Ok(Rules {
            level: self.level,
            release: self.release.clone(),
            unchecked: self.store.view().get(META, state::UNCHECKED)?.is_some(),
            checksum_base: self.checksum.base,
            checksum: self.checksum.sum,
        })
    }

    /// Continues with the `rules` of the member whose backup was just imported.
    pub(crate) fn follow(&mut self, rules: &Rules) -> Result<(), MvccError> {
        (self.level, self.release) = (rules.level, rules.release.clone());
        self.mvcc.may_cut = self.level >= version::CHUNKED_RECORDS;
        self.checksum = Running { base: rules.checksum_base, sum: rules.checksum };
        self.set_unchecked(rules.unchecked)?;
        Ok(self.commit()?)
    }

    pub(crate) fn set_lease_ttl_min(&mut self, seconds: i64) {
        self.options.lease_ttl_min_s = seconds;
    }

    /// Applies an untrusted entry. [`Applier::apply`] asserts what this checks.
    pub(crate) fn replay(&mut self, index: u64, term: u64, data: &Bytes) -> Result<(), String> {
        if index != self.applied_index + 1 {
            return Err(format!("it does not follow entry {}", self.applied_index));
        }
        match envelope::unwrap(data.clone()).map_err(|_| "it cannot be decoded")?.request {
            envelope::Request::Level(raised) if raised.level > version::LEVEL.into() => {
                return Err(TooOld { release: raised.release }.to_string());
            }
            _ => self.apply(index, term, data, 0).map_err(|error| error.to_string())?,
        };
        self.notices.clear();
        Ok(())
    }

    /// Whether the running checksum agrees with the one that a member had at this index. A sum with another base cannot
    /// be compared, and replaces this one.
    pub(crate) fn match_checksum(&mut self, recorded: Running) -> bool {
        let own = std::mem::replace(&mut self.checksum, recorded);
        own == recorded || own.base != recorded.base
    }

    /// Makes this state the first one of a new cluster, and returns the committed store. Keys, leases, users and roles
    /// stay. Members and alarms do not.
    pub fn found_again(mut self, new: Rebirth<'_>) -> Result<Store, MvccError> {
        let store = &mut self.store;
        if let Some(revision) = new.revision {
            self.mvcc.bump_to(store, revision)?;
        }
        state::forget_cluster(store)?;
        state::set_identity(store, new.cluster, new.member_id)?;
        state::set_applied(store, FOUNDING_INDEX, FOUNDING_TERM)?;
        // Members that restore different moments must refuse each other.
        let moment =
            [self.applied_index, self.checksum.sum.into(), self.mvcc.current_revision() as u64];
        let origin = moment.into_iter().fold(new.parent, checksum::mix);
        history::set_origin(store, origin.max(history::EMPTY_ORIGIN + 1))?;
        history::set_parent(store, new.parent)?;
        store.commit(FOUNDING_INDEX);
        Ok(self.store)
    }
}
