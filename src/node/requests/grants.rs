//! How a leader appends the grant of a permission.
//!
//! A grant alone can keep the former permission on its range (`auth::grants`). The leader then puts a revocation of that
//! range directly before it. etcd and all releases apply these two entries alike, so the cluster needs no level for this.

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

#[derive(Default)]
pub(super) struct Grants {
    /// The index of each grant that this leader has appended and not yet applied, and the hashes of its role and its start key.
    /// The limits of the log bound their number.
    unapplied: VecDeque<(u64, [u64; 2])>,
    /// The index of the last withheld grant that has caused a warning.
    pub withheld: u64,
    /// The earliest time of the next warning about a grant that waits.
    pub warns_ms: u64,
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
        let hashes = [role.as_bytes(), &given.key].map(|it| FxBuildHasher.hash_one(it));
        let earlier = self.unapplied_grants(hashes);
        let entry = self.with_order(entry, &role, &given, earlier.map(|(count, _)| count))?;
        // A needless revocation fails, or is undone by the grant.
        let needs_revocation = earlier.is_none_or(|(count, has_key)| {
            has_key || self.applier.auth.may_list_twice(&role, &given, count > 0)
        });
        let index = if needs_revocation {
            let revocation = self.revocation(&who, Omitted::of_entry(&entry), role, given);
            self.raft.propose_pair(revocation, entry)
        } else {
            self.raft.propose(entry)
        };
        self.requests.grants.unapplied.push_back((index.map_err(refusal_of)?.0, hashes));
        Ok(())
    }

    /// The number of unapplied grants for a role, and whether one has the same start key. `None` if entries of earlier leaders
    /// are unapplied, because those are not in the list.
    fn unapplied_grants(&mut self, hashes: [u64; 2]) -> Option<(usize, bool)> {
        let (applied, grants) = (self.applier.applied_index(), &mut self.requests.grants.unapplied);
        grants.retain(|(index, _)| *index > applied);
        let count = grants.iter().filter(|(_, other)| other[0] == hashes[0]).count();
        let has_key = grants.iter().any(|(_, other)| *other == hashes);
        (self.applier.applied_term() == self.raft.term().0).then_some((count, has_key))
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

    /// Appends the revocation of a grant that a change of the leader has dropped.
    #[cfg(test)]
    pub(crate) fn append_revocation_alone(&mut self, role: &str, given: Permission) {
        let root = self.applier.auth.root().unwrap_or_default();
        let revocation = self.revocation(&root, Omitted::default(), role.to_owned(), given);
        self.raft.propose(revocation).unwrap();
    }
}

/// The user and the request of an entry of the Auth service.
pub(super) fn auth_request(entry: &Bytes) -> Option<(Identity, auth::Request)> {
    let DecodedEntry { who, request, .. } = envelope::unwrap(entry.clone()).ok()?;
    let Request::Auth(request) = request else { return None };
    Some((who, *request))
}

/// The user, the role and the permission of the grant in `entry`.
pub(super) fn valid_grant(entry: &Bytes) -> Option<(Identity, String, Permission)> {
    let (who, auth::Request::RoleGrantPermission(grant)) = auth_request(entry)? else {
        return None;
    };
    let given = grant.perm.filter(|it| auth::is_valid(&it.key, &it.range_end))?;
    Some((who, grant.name, given))
}
