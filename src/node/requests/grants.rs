//! How a leader appends the grant of a permission.
//!
//! A grant alone can keep the former permission on its range (`auth::grants`). The leader then puts a revocation of that
//! range directly before it. etcd and all releases apply these two entries alike, so the cluster needs no level for this.
//!
//! etcd and earlier releases sort the permissions differently (`auth::Order`). A grant has etcd's order if the cluster has etcd
//! members. A member that moves to etcd later must not get the other grants, if that matters.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::hash::BuildHasher;

use bytes::Bytes;
use prost::Message;
use rustc_hash::FxBuildHasher;

use super::proposals::refusal_of;
use crate::apply::envelope::{self, DecodedEntry, Request};
use crate::auth::{self, Identity};
use crate::node::{Node, Omitted, Refusal};
use crate::proto::authpb::Permission;
use crate::proto::etcdserverpb::AuthRoleRevokePermissionRequest;
use crate::raft::{self, Entry, EntryKind};

#[derive(Default)]
pub(super) struct Grants {
    /// The index of each grant that this leader has appended and not yet applied, and the hashes of its role and its start key.
    /// The limits of the log bound their number.
    unapplied: VecDeque<(u64, [u64; 2])>,
    /// The index of the last grant that has caused a warning.
    withheld: u64,
}

impl Node {
    /// Whether the leader is known to put a revocation before a grant. Those that send a status do.
    pub(crate) fn leader_replaces_permissions(&self) -> bool {
        let replaces = |leader| {
            leader == self.raft.id() || (!self.is_etcd(leader) && self.status_of(leader).is_some())
        };
        self.raft.leader().is_some_and(replaces)
    }

    pub(super) fn append_grant(&mut self, entry: Bytes) -> Result<(), Refusal> {
        // An invalid grant fails when it is applied, and must revoke nothing.
        let Some((who, role, given)) = valid_grant(&entry) else {
            return self.raft.propose(entry).map(drop).map_err(refusal_of);
        };
        let auth = &self.applier.auth;
        // The proposer has checked the size, but perhaps with an old state.
        if auth.require_admin(&who).is_ok() && auth.would_outgrow(&role, &given, true) {
            return Err(Refusal::Invalid);
        }
        let entry = if self.etcd_members() > 0 { envelope::with_etcd_order(entry) } else { entry };
        let hashes = [role.as_bytes(), &given.key].map(|it| FxBuildHasher.hash_one(it));
        let needs_revocation = self.needs_revocation(&role, &given, hashes);
        let index = if needs_revocation {
            let revocation = self.revocation(&who, Omitted::of_entry(&entry), role, given);
            self.raft.propose_pair(revocation, entry)
        } else {
            self.raft.propose(entry)
        };
        self.requests.grants.unapplied.push_back((index.map_err(refusal_of)?.0, hashes));
        Ok(())
    }

    /// In doubt the result is true: a needless revocation fails, or is undone by the grant.
    fn needs_revocation(&mut self, role: &str, given: &Permission, hashes: [u64; 2]) -> bool {
        let (applied, grants) = (self.applier.applied_index(), &mut self.requests.grants.unapplied);
        grants.retain(|(index, _)| *index > applied);
        let may_grow = grants.iter().any(|(_, other)| other[0] == hashes[0]);
        // The entries of earlier leaders are not in the list.
        self.applier.applied_term() < self.raft.term().0
            || grants.iter().any(|(_, other)| *other == hashes)
            || self.applier.auth.may_list_twice(role, given, may_grow)
    }

    /// The entry has the user and the omitted checks of the grant, so that both are permitted or none.
    fn revocation(
        &mut self,
        who: &Identity,
        omitted: Omitted,
        role: String,
        given: Permission,
    ) -> Bytes {
        let Permission { key, range_end, .. } = given;
        let request = AuthRoleRevokePermissionRequest { role, key, range_end }.encode_to_vec();
        let kind = auth::Kind::RoleRevokePermission as u32;
        let mut entry = envelope::wrap_for(who, self.fresh_id(), kind, &request);
        envelope::mark_precedes_grant(&mut entry);
        let mut entry = entry.into();
        omitted.mark(&mut entry);
        entry
    }

    /// The index of the first grant in `entries` after which etcd could have the permissions in another order than ringd.
    pub(crate) fn first_differing_in_etcd<'e>(
        &self,
        entries: impl Iterator<Item = &'e Entry>,
    ) -> Option<u64> {
        let is_grant = |it: &&Entry| it.kind == EntryKind::Normal && envelope::is_grant(&it.data);
        let unapplied = LazyCell::new(|| self.raft.unapplied().filter(is_grant).count());
        let may_differ = |entry: &&Entry| {
            // The role may have been much larger at an applied entry.
            entry.index.0 <= self.applier.applied_index()
                || valid_grant(&entry.data).is_some_and(|(_, role, given)| {
                    self.applier.auth.may_depend_on_order(
                        &role,
                        &given,
                        unapplied.saturating_sub(1),
                    )
                })
        };
        let mut stable = entries.filter(is_grant).filter(|it| !envelope::has_etcd_order(&it.data));
        stable.find(may_differ).map(|it| it.index.0)
    }

    /// Whether `message` would give such a grant to a member that has moved to etcd since. That one gets a snapshot instead.
    #[inline]
    pub(in crate::node) fn withholds_grant(&mut self, message: &raft::Message) -> bool {
        let raft::Body::Append { entries, .. } = &message.body else { return false };
        if !self.is_etcd(message.to) {
            return false;
        }
        let Some(index) = self.first_differing_in_etcd(entries.iter()) else { return false };
        if index <= self.applier.applied_index() {
            self.raft.send_snapshot_to(message.to);
        } else if std::mem::replace(&mut self.requests.grants.withheld, index) != index {
            tracing::warn!(
                member = %format_args!("{:x}", message.to.0),
                remedy = "if writes do not resume, start the other ringd members; if there are none, stop this leader for ten seconds",
                "an etcd member gets no entries until the ringd members have committed a grant of a permission"
            );
        }
        true
    }

    /// Appends the revocation of a grant that a change of the leader has dropped.
    #[cfg(test)]
    pub(crate) fn append_revocation_alone(&mut self, role: &str, given: Permission) {
        let root = self.applier.auth.root().unwrap_or_default();
        let revocation = self.revocation(&root, Omitted::default(), role.to_owned(), given);
        self.raft.propose(revocation).unwrap();
    }
}

/// The user, the role and the permission of the grant in `entry`.
fn valid_grant(entry: &Bytes) -> Option<(Identity, String, Permission)> {
    let DecodedEntry { who, request, .. } = envelope::unwrap(entry.clone()).ok()?;
    let Request::Auth(request) = request else { return None };
    let auth::Request::RoleGrantPermission(grant) = *request else { return None };
    let given = grant.perm.filter(|it| auth::is_valid(&it.key, &it.range_end))?;
    Some((who, grant.name, given))
}
