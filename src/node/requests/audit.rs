//! Writes the audit log's lines for the entries that this member applies.
//!
//! Every member logs every change. An entry names its user, but only the member that has received the request knows the
//! client's address.

use std::sync::Arc;

use bytes::Bytes;

use crate::apply::envelope::{Cause, Request};
use crate::apply::{Applier, FOUNDING_INDEX, Outcome};
use crate::audit::{Fields, Log, Position};
use crate::auth::{self, Identity};
use crate::membership::Change;
use crate::mvcc::{MvccError, Revision};
use crate::node::Node;
use crate::node::limits::{AUDIT_GAP_CHANGES_MAX, AUDIT_ORIGINS_MAX};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::raft::Entry;
use crate::store::Corruption;

pub(in crate::node) struct Audit {
    log: Log,
    /// An earlier process has logged the entries up to this index.
    logged_to: u64,
    /// The clients of recent proposals, at the proposal ID modulo the length.
    origins: Vec<Option<(u64, Arc<Fields>)>>,
}

/// An entry that has just been applied.
#[derive(Clone, Copy)]
struct Applied<'a> {
    applier: &'a Applier,
    id: u64,
    user: &'a str,
    unix_ms: u64,
}

impl Node {
    /// Turns the audit log on. `last` is the position of the last line in the existing log, if that is known.
    pub(crate) fn audit_to(&mut self, log: Log, last: Option<Position>) {
        let (applied, revision) =
            (self.applier.applied_index(), self.applier.mvcc.current_revision());
        // A position that this member has not reached is from other data, as before a restore.
        let own = last.filter(|last| {
            last.index <= self.raft.last_index().0
                && (applied < last.index || last.revision <= revision)
        });
        let gap = match own {
            Some(last) => {
                self.has_covered_changes(&log, last.revision).then_some("changes before this start")
            }
            None if last.is_none()
                && self.raft.last_index().0 <= FOUNDING_INDEX + 1
                && revision == 1 =>
            {
                None
            }
            None => {
                Some("start without the earlier lines of this data; the next ones may repeat some")
            }
        };
        // A member without a store does not know what the entries change. Its next start reports the gap.
        let (logged_to, gap) = match self.has_store() {
            true => (own.map_or(0, |last| last.index), gap),
            false => (u64::MAX, None),
        };
        let origins = vec![None; AUDIT_ORIGINS_MAX];
        self.requests.audit = Some(Box::new(Audit { log, logged_to, origins }));
        gap.inspect(|cause| self.audit_gap(cause));
    }

    /// Whether the store may have changes after `revision` that belong into `log`.
    fn has_covered_changes(&self, log: &Log, revision: i64) -> bool {
        let Applier { mvcc, store, .. } = &self.applier;
        let mut changes =
            mvcc.reader(store.view()).changes(Revision::new(revision.saturating_add(1), 0));
        for _ in 0..AUDIT_GAP_CHANGES_MAX {
            match changes.next() {
                Ok(None) => return revision < mvcc.compact_revision(),
                Ok(Some(change)) if !log.covers(change.key, b"") => {}
                _ => return true,
            }
        }
        true
    }

    /// The position for a line that belongs to no entry. `None` while entries are applied again that the log has.
    pub(crate) fn audit_position(&self) -> Option<u64> {
        Some(self.applier.applied_index())
            .filter(|index| self.requests.audit.as_ref().is_some_and(|it| it.logged_to <= *index))
    }

    pub(crate) fn audit_log(&mut self) -> Option<&mut Log> {
        self.requests.audit.as_mut().map(|audit| &mut audit.log)
    }

    /// Records the fields that describe the client of the proposal `id`.
    pub(crate) fn note_origin(&mut self, id: u64, origin: Arc<Fields>) {
        if let Some(audit) = &mut self.requests.audit {
            audit.origins[id as usize % AUDIT_ORIGINS_MAX] = Some((id, origin));
        }
    }

    /// Applies an entry with a request, and logs what it has changed.
    pub(in crate::node) fn apply_request(
        &mut self,
        entry: &Entry,
        now_ms: u64,
    ) -> Result<Option<Outcome>, Corruption> {
        let (index, term, unix_ms) = (entry.index.0, entry.term.0, self.unix_ms());
        let (data, slices) = (&entry.data, self.requests.slices);
        let Some(audit) = self.requests.audit.as_mut().filter(|audit| audit.logged_to < index)
        else {
            return self.applier.apply_observed(
                (index, term),
                data,
                now_ms,
                slices,
                |_, _, _, _| Ok(()),
            );
        };
        let before = self.applier.mvcc.current_revision();
        let observe = |applier: &Applier, id, who: &Identity, request: &Request| {
            let applied = Applied { applier, id, user: &who.user, unix_ms };
            audit.request(applied, request, &entry.data, before).map_err(MvccError::into_corruption)
        };
        self.applier.apply_observed((index, term), data, now_ms, slices, observe)
    }

    pub(in crate::node) fn audit_change(&mut self, id: u64, change: &Change) {
        let (applier, unix_ms) = (&self.applier, self.unix_ms());
        let Some(audit) =
            self.requests.audit.as_mut().filter(|it| it.logged_to < applier.applied_index())
        else {
            return;
        };
        let (operation, member, urls) = match change {
            Change::Add(member) => ("member add", member.id, &member.peer_urls[..]),
            Change::Promote(id) => ("member promote", *id, &[][..]),
            Change::Remove(id) => ("member remove", *id, &[][..]),
            Change::UpdatePeerUrls { id, peer_urls } => ("member update", *id, &peer_urls[..]),
        };
        audit.write(Applied { applier, id, user: "", unix_ms }, operation, |line| {
            line.id("member", member).text("peer_urls", urls.join(","));
        });
    }

    /// Logs that the state may have changes for which the log has no lines.
    pub(in crate::node) fn audit_gap(&mut self, cause: &str) {
        let applied = Applied { applier: &self.applier, id: 0, user: "", unix_ms: self.unix_ms() };
        if let Some(audit) = &mut self.requests.audit {
            audit.write(applied, "gap", |line| _ = line.text("cause", cause));
        }
    }
}

impl Audit {
    #[inline]
    fn write(&mut self, applied: Applied<'_>, operation: &str, fill: impl FnOnce(&mut Fields)) {
        let Applied { applier, id, user, unix_ms } = applied;
        let origin = self.origins[id as usize % AUDIT_ORIGINS_MAX].as_ref().filter(|it| it.0 == id);
        self.log.write(unix_ms, operation, |line| {
            fill(line);
            line.number("revision", applier.mvcc.current_revision() as u64).text("user", user);
            origin.map(|(_, origin)| line.extend(origin));
            line.number("index", applier.applied_index());
        });
    }

    /// Logs a request that has succeeded. `before` is the revision before it.
    fn request(
        &mut self,
        mut applied: Applied<'_>,
        request: &Request,
        entry: &Bytes,
        before: i64,
    ) -> Result<(), MvccError> {
        let mut lease = None;
        match request {
            // This spares the most frequent request a lookup.
            Request::Put(put) => {
                if self.log.covers(&put.key, b"") {
                    self.write(applied, "put", |line| _ = line.text("key", &put.key));
                }
                return Ok(());
            }
            Request::LeaseRevoke(revoke) => lease = Some(revoke.id as u64),
            Request::Compaction(compaction) => self.write(applied, "compaction", |line| {
                line.number("compact_revision", compaction.revision.max(0) as u64);
            }),
            Request::Alarm(alarm) if alarm.action() != AlarmAction::Get => {
                let is_raised = alarm.action() == AlarmAction::Activate;
                self.write(
                    applied,
                    if is_raised { "alarm raise" } else { "alarm disarm" },
                    |line| {
                        line.id("member", alarm.member_id)
                            .number("alarm", alarm.alarm.max(0) as u64);
                    },
                );
            }
            Request::Auth(request) => self.auth_request(applied, request),
            _ => {}
        }
        let Applier { mvcc, store, .. } = applied.applier;
        if mvcc.current_revision() == before {
            return Ok(());
        }
        // A member makes its own requests as root.
        let (cause, user) = match Cause::of(entry) {
            Some(Cause::LeaseExpired) => ("lease expired", ""),
            Some(Cause::WaitEnded) => ("wait for a lock or election ended", ""),
            Some(Cause::Checksum) => ("checksum of a page", ""),
            None => (if lease.is_some() { "lease revoked" } else { "" }, applied.user),
        };
        applied.user = user;
        let mut changes = mvcc.reader(store.view()).changes(Revision::new(before + 1, 0));
        while let Some(change) = changes.next()? {
            if self.log.covers(change.key, b"") {
                self.write(applied, if change.delete { "delete" } else { "put" }, |line| {
                    line.text("key", change.key).text("cause", cause);
                    lease.map(|lease| line.id("lease", lease));
                });
            }
        }
        Ok(())
    }

    fn auth_request(&mut self, applied: Applied<'_>, request: &auth::Request) {
        use auth::Request::*;
        let mut more = Fields::default();
        let (operation, name, role) = match request {
            Enable(_) => ("auth enable", "", ""),
            Disable(_) => ("auth disable", "", ""),
            UserAdd(it) => ("user add", &*it.name, ""),
            UserDelete(it) => ("user delete", &*it.name, ""),
            UserChangePassword(it) => ("user passwd", &*it.name, ""),
            UserGrantRole(it) => ("user grant-role", &*it.user, &*it.role),
            UserRevokeRole(it) => ("user revoke-role", &*it.name, &*it.role),
            RoleAdd(it) => ("role add", "", &*it.name),
            RoleDelete(it) => ("role delete", "", &*it.role),
            RoleGrantPermission(it) => {
                if let Some(permission) = &it.perm {
                    more.text("permission", permission.perm_type().as_str_name());
                    more.text("key", &permission.key).text("range_end", &permission.range_end);
                }
                ("role grant-permission", "", &*it.name)
            }
            RoleRevokePermission(it) => {
                more.text("key", &it.key).text("range_end", &it.range_end);
                ("role revoke-permission", "", &*it.role)
            }
            Authenticate(_) | Status(_) | UserGet(_) | UserList(_) | RoleList(_) | RoleGet(_) => {
                return;
            }
        };
        self.write(applied, operation, |line| {
            _ = line.text("name", name).text("role", role).extend(&more)
        });
    }
}
