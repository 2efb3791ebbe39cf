//! Exports the applied state as the buckets of an etcd backend (`server/storage/schema` of 3.7.1), for backups and for
//! snapshots that are sent to etcd members.
//!
//! The export uses a read view, so the member keeps running meanwhile. It is scanned in slices, and can be scanned
//! repeatedly with the same entries. The first scan is only for planning the layout, and may return zeros instead of
//! values.

use super::state::{LEASE, META};
use super::{Applier, state};
use crate::auth;
use crate::autopilot::{REPAIRS_ALARM, SPLIT_ALARM};
use crate::membership::Member;
use crate::mvcc::{MvccError, Revision, Revisions, export};
use crate::proto::etcdserverpb::AlarmMember;
use crate::proto::leasepb;
use crate::store::{ReadView, Store, View};
use prost::Message;

/// The buckets of an etcd backend, sorted by name as in the file.
const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];

/// The auth revision that is exported if no user, role or auth setting was ever changed.
const AUTH_REVISION: u64 = 1;

/// The key-value pairs of one bucket of an etcd backend file.
type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// One item of the state as exported in etcd's backend format: the start of a bucket, or a key-value pair in that
/// bucket.
pub enum Item<'a> {
    /// Starts the named bucket. The `Entry` items that follow belong to it.
    Bucket(&'static str),
    Entry(&'a [u8], &'a [u8]),
}

/// An export of the applied state as the buckets of an etcd backend. It holds an unchanging view of the store, and the
/// position reached in that view.
pub struct Export {
    pinned: ReadView,
    revisions: Revisions,
    applied: (u64, u64),
    versions: Versions,
    at: Position,
    is_first_scan: bool,
    /// Whether the cluster has enabled lease checkpoints (stored remaining TTLs). If not, any stored checkpoint was
    /// imported from etcd and is stale, so the export omits it.
    has_checkpoints: bool,
    /// The name and the record of a role that is exported in place of the stored one.
    role: Option<(Vec<u8>, Vec<u8>)>,
}

/// The cluster version and the downgrade target to record in the exported etcd backend.
#[derive(Clone)]
pub struct Versions {
    pub cluster: String,
    /// The target version of a downgrade in progress.
    pub downgrade: Option<String>,
}

enum Position {
    Before(usize),
    Changes(usize, Revision),
    Leases(usize, Vec<u8>),
    End,
}

impl Export {
    /// Starts an export of the store's current state, which later writes do not affect. The store must have no
    /// uncommitted changes.
    pub fn begin(applier: &mut Applier, versions: Versions) -> Export {
        Export {
            pinned: applier.store.read_view(),
            revisions: applier.mvcc.revisions(),
            applied: (applier.applied_index, applier.applied_term),
            versions,
            at: Position::Before(0),
            is_first_scan: true,
            has_checkpoints: applier.level >= crate::version::LEASE_CHECKPOINTS,
            role: None,
        }
    }

    /// Starts an export that no log will continue. Between the two entries of a grant, it has the role from before them.
    pub(crate) fn begin_without_log(applier: &mut Applier, versions: Versions) -> Export {
        Export { role: applier.auth.replaced_role(), ..Export::begin(applier, versions) }
    }

    fn cluster(&self) -> Entries {
        let mut entries = vec![("clusterVersion".into(), self.versions.cluster.clone().into())];
        if let Some(target) = &self.versions.downgrade {
            let info = format!(r#"{{"target-version":"{target}","enabled":true}}"#);
            entries.push(("downgrade".into(), info.into()));
        }
        entries
    }

    /// Restarts the export at its first bucket, so that the same entries are produced again.
    pub fn rewind(&mut self) {
        self.at = Position::Before(0);
        self.is_first_scan = false;
    }

    /// Passes the next exported items to `visit`, about `budget` bytes of them. Returns false when the export is
    /// complete.
    pub fn step(
        &mut self,
        store: &Store,
        budget: usize,
        visit: &mut dyn FnMut(Item<'_>),
    ) -> Result<bool, MvccError> {
        self.step_in(store.view_at(&self.pinned.clone()), budget, visit)
    }

    pub fn read_view(&self) -> (ReadView, Revisions) {
        (self.pinned.clone(), self.revisions)
    }

    /// Passes about `budget` more bytes of bucket names and key-value pairs to `visit`. Returns false when the export
    /// is complete. Unlike `step`, this does not need the store itself: the caller opens `view` from the result of
    /// `read_view`.
    pub fn step_in(
        &mut self,
        view: View<'_>,
        budget: usize,
        visit: &mut dyn FnMut(Item<'_>),
    ) -> Result<bool, MvccError> {
        view.verified_twice(|| self.visit_next(view, budget, visit))
    }

    fn visit_next(
        &mut self,
        view: View<'_>,
        budget: usize,
        visit: &mut dyn FnMut(Item<'_>),
    ) -> Result<bool, MvccError> {
        let mut left = budget;
        let mut entry = |key: &[u8], value: &[u8]| {
            left = left.saturating_sub(key.len() + value.len());
            visit(Item::Entry(key, value));
        };
        self.at = match &self.at {
            Position::End => return Ok(false),
            Position::Before(index) if *index == BUCKETS.len() => Position::End,
            Position::Before(index) => {
                let (index, name) = (*index, BUCKETS[*index]);
                visit(Item::Bucket(name));
                match name {
                    "key" => Position::Changes(index, Revision::default()),
                    "lease" => Position::Leases(index, Vec::new()),
                    _ => {
                        for (key, value) in self.small(view, name)? {
                            visit(Item::Entry(&key, &value));
                        }
                        Position::Before(index + 1)
                    }
                }
            }
            Position::Changes(index, from) => {
                match export::walk(view, *from, budget, self.is_first_scan, &mut entry)? {
                    Some(next) => Position::Changes(*index, next),
                    None => Position::Before(index + 1),
                }
            }
            Position::Leases(index, from) => {
                let mut cursor = view.cursor(LEASE);
                let mut more = cursor.seek(from)?;
                let mut seen = 0;
                while more && seen < budget {
                    let value = cursor.value()?;
                    seen += cursor.key().len() + value.len();
                    match leasepb::Lease::decode(value) {
                        Ok(lease) if lease.remaining_ttl != 0 && !self.has_checkpoints => {
                            // Below that level, renewals do not clear an imported checkpoint, so etcd would expire the
                            // lease early.
                            let renewed = leasepb::Lease { remaining_ttl: 0, ..lease };
                            entry(cursor.key(), &renewed.encode_to_vec());
                        }
                        _ => entry(cursor.key(), value),
                    }
                    more = cursor.next()?;
                }
                match more {
                    true => Position::Leases(*index, cursor.key().to_vec()),
                    false => Position::Before(index + 1),
                }
            }
        };
        Ok(!matches!(self.at, Position::End))
    }

    /// Returns all key-value pairs that the export puts into the etcd bucket named `bucket`, sorted by key. Not for the
    /// `key` and `lease` buckets, which may be too large to return at once.
    fn small(&self, view: View<'_>, bucket: &str) -> Result<Entries, MvccError> {
        let mut entries: Entries = match bucket {
            "alarm" => alarms(view)?,
            "auth" => auth_state(view)?,
            "authRoles" => {
                let mut roles = named(view, auth::ROLE)?;
                if let Some(role) = &self.role {
                    roles.retain(|(name, _)| *name != role.0);
                    roles.push(role.clone());
                }
                roles
            }
            "authUsers" => named(view, auth::USER)?,
            "cluster" => self.cluster(),
            "members" => state::members(view)?
                .into_iter()
                .map(|member| (Member::key(member.id).into_bytes(), member.encode()))
                .collect(),
            "members_removed" => state::removed(view)?
                .into_iter()
                .map(|id| (Member::key(id).into_bytes(), b"removed".to_vec()))
                .collect(),
            "meta" => self.meta(view)?,
            _ => Vec::new(),
        };
        // bbolt needs the keys of a bucket in byte order.
        entries.sort_unstable();
        Ok(entries)
    }

    fn meta(&self, view: View<'_>) -> Result<Entries, MvccError> {
        let (index, term) = self.applied;
        let members = state::members(view)?;
        let ids = |is_learner| -> Vec<u64> {
            members.iter().filter(|m| m.is_learner == is_learner).map(|m| m.id).collect()
        };
        let mut conf_state = serde_json::json!({ "voters": ids(false), "auto_leave": false });
        if let learners = ids(true)
            && !learners.is_empty()
        {
            conf_state["learners"] = learners.into();
        }
        let mut entries = vec![
            (b"confState".to_vec(), conf_state.to_string().into_bytes()),
            (b"consistent_index".to_vec(), index.to_be_bytes().to_vec()),
            (b"term".to_vec(), term.to_be_bytes().to_vec()),
        ];
        // etcd has this key only since 3.6.
        if !crate::version::is_before_3_6(&self.versions.cluster) {
            entries.push((b"storageVersion".to_vec(), self.versions.cluster.clone().into()));
        }
        let bounds = [
            (&b"finishedCompactRev"[..], self.revisions.removed),
            (&b"scheduledCompactRev"[..], self.revisions.compact),
        ];
        for (name, revision) in bounds {
            // -1 means that there was no such compaction. etcd has no key in that case.
            if revision >= 0 {
                let mut buffer = [0; 18];
                let value = Revision::new(revision, 0).write_bucket_key(false, &mut buffer);
                entries.push((name.to_vec(), value.to_vec()));
            }
        }
        Ok(entries)
    }
}

/// The `auth` bucket: the auth revision and, if auth was ever enabled, the enabled flag.
fn auth_state(view: View<'_>) -> Result<Entries, MvccError> {
    let record = |name: &[u8]| view.get(META, &[state::AUTH, name].concat());
    // ringd stores no revision before the first change.
    let revision = record(auth::REVISION)?.map(<[u8]>::to_vec);
    let revision = revision.unwrap_or_else(|| AUTH_REVISION.to_be_bytes().to_vec());
    let mut entries = vec![(b"authRevision".to_vec(), revision)];
    if let Some(enabled) = record(auth::ENABLED)? {
        entries.push((b"authEnabled".to_vec(), enabled.to_vec()));
    }
    Ok(entries)
}

/// Returns the key-value pairs of etcd's `authUsers` or `authRoles` bucket, as `kind` selects. ringd stores users and
/// roles in etcd's format, so they are copied unchanged.
fn named(view: View<'_>, kind: &[u8]) -> Result<Entries, MvccError> {
    let prefix = [state::AUTH, kind].concat();
    let mut entries = Vec::new();
    let mut cursor = view.cursor(META);
    let mut more = cursor.seek(&prefix)?;
    while more && let Some(name) = cursor.key().strip_prefix(prefix.as_slice()) {
        entries.push((name.to_vec(), cursor.value()?.to_vec()));
        more = cursor.next()?;
    }
    Ok(entries)
}

/// The `alarm` bucket. etcd uses the encoded message as the key, with an empty value.
fn alarms(view: View<'_>) -> Result<Entries, MvccError> {
    let mut entries = Vec::new();
    let mut cursor = view.cursor(META);
    let mut more = cursor.seek(super::alarm::PREFIX)?;
    while more && let Some(key) = cursor.key().strip_prefix(super::alarm::PREFIX) {
        let alarm: AlarmMember = super::alarm::decode(key)?;
        // An unknown type would crash etcd 3.5.
        if ![REPAIRS_ALARM, SPLIT_ALARM].contains(&alarm.alarm) {
            entries.push((alarm.encode_to_vec(), Vec::new()));
        }
        more = cursor.next()?;
    }
    Ok(entries)
}
