//! Keeps the permissions of a role in the same order on ringd and etcd members.
//!
//! etcd and earlier releases sort them differently (`auth::Order`), so a grant is marked for etcd's order if the cluster has
//! etcd members. etcd must not get an unmarked grant for which that matters. It gets a snapshot once the ringd members have
//! committed the grant. So they must be able to do that alone.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::grants::{auth_request, valid_grant};
use crate::apply::envelope;
use crate::auth::{Request, Shape};
use crate::membership::Member;
use crate::node::{Node, Refusal};
use crate::proto::authpb::Permission;
use crate::raft::{self, Entry, EntryKind, NodeId};

const WARNING_INTERVAL_MS: u64 = 10_000;

/// The worst-case state of a role after the unapplied grants that were scanned so far.
struct Growth {
    shape: Shape,
    /// The range ends of the added permissions, by their start keys.
    ends: BTreeMap<Bytes, Bytes>,
    may_be_reordered: bool,
}

impl Node {
    /// Marks the `entry` that grants `given` to `role`, if etcd is a member. The entry is deferred if its sort order matters
    /// and a voter may run etcd. `earlier` is the number of unapplied grants for the role, if known.
    pub(super) fn with_order(
        &mut self,
        entry: Bytes,
        role: &str,
        given: &Permission,
        earlier: Option<usize>,
    ) -> Result<Bytes, Refusal> {
        if self.etcd_members() > 0 || envelope::has_etcd_order(&entry) {
            return Ok(envelope::with_etcd_order(entry));
        }
        let mut members = self.applier.cluster.members();
        let unknown = members.find(|it| !it.is_learner && !self.is_ringd(it)).map(|it| it.id);
        let auth = &self.applier.auth;
        let depends_on_order = |earlier: usize| {
            let shares_key = earlier > 0 || auth.shares_key(role, given);
            auth.shape_of(role).after(earlier + 1, shares_key).depends_on_order()
        };
        let has_doubt = || unknown.is_some() || self.is_changing_members();
        if !(earlier.is_none_or(depends_on_order) && has_doubt()) {
            return Ok(entry);
        }
        // Every kind of member may get such an entry.
        if self.has_one_order(role, given, earlier) {
            return Ok(envelope::with_etcd_order(entry));
        }
        if let Some(id) = unknown.filter(|_| self.requests.grants.warns_ms <= self.now_ms) {
            self.requests.grants.warns_ms = self.now_ms + WARNING_INTERVAL_MS;
            tracing::warn!(
                member = %format_args!("{id:x}"),
                remedy = "start that member, or remove it",
                "a grant to a role with more than 12 permissions waits until it is known whether a member runs etcd"
            );
        }
        Err(Refusal::Later)
    }

    /// Whether both orders give the same list after a grant of `given`, whichever of the unapplied entries succeed.
    fn has_one_order(&self, role: &str, given: &Permission, earlier: Option<usize>) -> bool {
        let auth = &self.applier.auth;
        let mut ends = BTreeMap::from([(given.key.clone(), given.range_end.clone())]);
        let (mut grants, mut revocations, mut shares_key) = (0, 0, auth.shares_key(role, given));
        let changes = self.raft.unapplied().filter(|it| {
            is_grant(it)
                || (it.kind == EntryKind::Normal && envelope::removes_permissions(&it.data))
        });
        for (_, request) in changes.filter_map(|it| auth_request(&it.data)) {
            match request {
                Request::RoleGrantPermission(grant) if grant.name == role => {
                    let other = grant.perm.unwrap_or_default();
                    shares_key |= auth.shares_key(role, &other);
                    let former = ends.insert(other.key, other.range_end.clone());
                    shares_key |= former.is_some_and(|end| end != other.range_end);
                    grants += 1;
                }
                Request::RoleRevokePermission(revoke) if revoke.role == role => revocations += 1,
                Request::RoleDelete(delete) if delete.role == role => return false,
                _ => {}
            }
        }
        // Otherwise the grant may get a revocation that the applied state does not need, and is then sorted.
        let is_alone = earlier == Some(0) && grants + revocations == 0;
        !auth.shape_of(role).after(grants + 1, shares_key).depends_on_order()
            || auth.is_sorted_stably_after(role, revocations)
            || (is_alone && auth.has_one_order_after(role, given))
    }

    /// Only `export` turns a ringd member into an etcd member, and that is for all members together.
    fn is_ringd(&self, member: &Member) -> bool {
        let id = NodeId(member.id);
        // The first message of an etcd member says that it is one. `earlier_members` has those too.
        self.is_heard(id)
            || self.has_announced_level(id)
            || self.status_of(id).is_some()
            || self.applier.starts().of(member.id).is_some()
            // A leader would ignore such a member if it ran etcd.
            || (self.applier.history().is_some() && self.is_unpublished_founder(id))
    }

    /// The index of each unapplied grant after which etcd could have the permissions in another order than ringd.
    pub(crate) fn grants_that_differ_in_etcd(&self) -> impl Iterator<Item = u64> {
        let (auth, mut roles) = (&self.applier.auth, BTreeMap::<String, Growth>::new());
        let mut may_have_removal = false;
        let requests = self.raft.unapplied().filter(|it| it.kind == EntryKind::Normal);
        requests.filter_map(move |entry| {
            may_have_removal |= envelope::removes_permissions(&entry.data);
            let (_, role, given) = is_grant(entry).then(|| valid_grant(&entry.data))??;
            let (is_shared, is_first) =
                (auth.shares_key(&role, &given), auth.is_first(&role, &given));
            let growth = roles.entry(role).or_insert_with_key(|role| Growth {
                shape: auth.shape_of(role),
                ends: BTreeMap::new(),
                may_be_reordered: false,
            });
            // A grant that only changes the type of a permission sorts nothing.
            if is_first && !may_have_removal && !growth.may_be_reordered {
                return None;
            }
            let former = growth.ends.insert(given.key, given.range_end.clone());
            let is_shared = is_shared || former.is_some_and(|end| end != given.range_end);
            growth.shape = growth.shape.after(1, is_shared);
            growth.may_be_reordered = growth.shape.depends_on_order();
            (growth.may_be_reordered && !envelope::has_etcd_order(&entry.data))
                .then_some(entry.index.0)
        })
    }

    /// Whether `message` would give an etcd member a grant that it may apply in another way.
    #[inline]
    pub(in crate::node) fn withholds_grant(&mut self, message: &raft::Message) -> bool {
        let raft::Body::Append { entries, .. } = &message.body else { return false };
        if !self.is_etcd(message.to) {
            return false;
        }
        let unmarked =
            entries.iter().filter(|it| is_grant(it) && !envelope::has_etcd_order(&it.data));
        let unmarked = Vec::from_iter(unmarked.map(|it| it.index.0));
        let Some(first) = unmarked.first() else { return false };
        // The role may have been much larger at an applied entry.
        if *first <= self.applier.applied_index() {
            self.raft.send_snapshot_to(message.to);
            return true;
        }
        let found = self.grants_that_differ_in_etcd().find(|it| unmarked.binary_search(it).is_ok());
        let Some(index) = found else { return false };
        if std::mem::replace(&mut self.requests.grants.withheld, index) != index {
            tracing::warn!(
                member = %format_args!("{:x}", message.to.0),
                remedy = "if writes do not resume, start the other ringd members",
                "an etcd member gets no entries until the ringd members have committed a grant of a permission"
            );
        }
        true
    }
}

fn is_grant(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && envelope::is_grant(&entry.data)
}
