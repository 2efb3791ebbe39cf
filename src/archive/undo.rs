//! Finds the writes that return keys to an earlier state. Each write is guarded, so that it fails if its key has changed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::kubernetes::{self, Key, Owner, State};
use super::{SegmentName, Source};
use crate::apply::envelope;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{self as pb, request_op::Request};
use crate::proto::mvccpb::KeyValue;

/// Limits of one transaction: half of what etcd allows by default.
const TXN_OPS_MAX: usize = 64;
const TXN_BYTES_MAX: usize = 768 << 10;
/// Each transaction also requires that a key has not this impossible revision. So a later undo can find it in the archive.
const SIGNATURE: i64 = -0x756e_646f;
/// A key with a lease and one of these words counts as a lock.
const LOCK_WORDS: [&str; 7] =
    ["master", "lock", "locks", "mutex", "leader", "election", "elections"];

/// What undoing does to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub key: Bytes,
    /// The key's current `mod_revision`; 0 if it does not exist.
    pub seen: i64,
    /// The earlier value and lease, or `None` if the key did not exist.
    pub earlier: Option<(Bytes, i64)>,
    /// The earlier `create_revision`; `i64::MAX` if the key did not exist.
    created: i64,
    /// Whether the key is or was that of a lock or an election.
    pub is_lock: bool,
    /// The Kubernetes state of the current value.
    pub state: State,
    /// The ID of the current value, if that is an object of Kubernetes.
    current_uid: Option<Vec<u8>>,
    current_owners: Vec<Owner>,
    /// The current value, if that object is terminating or frozen.
    closed: Option<Bytes>,
    /// The current value and lease, if that value is encrypted.
    encrypted: Option<(Bytes, i64)>,
    /// The current `create_revision`; 0 if the key does not exist.
    pub current_created: i64,
    /// The length of the API server's prefix in the key, if that is known.
    pub root: Option<usize>,
    /// Whether the namespace that the undo is about has owned the earlier object, directly or not.
    pub is_owned_by_namespace: bool,
    /// Changes of a higher stage are written after a pause.
    pub stage: usize,
}

pub(super) fn is_lock(kv: &KeyValue) -> bool {
    let is_word =
        |segment: &[u8]| LOCK_WORDS.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(segment));
    match kv.lease {
        0 => {
            kubernetes::is_object(&kv.value)
                && kv.key.rsplit(|it| *it == b'/').nth(2) == Some(b"leases")
        }
        // etcd's locks and elections name the key after its lease. Go writes a negative ID with a sign, and Java does not.
        lease => {
            kv.key.ends_with(format!("/{lease:x}").as_bytes())
                // etcdctl prints an ID with leading zeros.
                || kv.key.ends_with(format!("/{lease:016x}").as_bytes())
                || (lease < 0
                    && kv.key.ends_with(format!("/-{:x}", lease.unsigned_abs()).as_bytes()))
                || kv.key.split(|it| !it.is_ascii_alphanumeric()).any(is_word)
        }
    }
}

impl Change {
    pub fn kubernetes_key(&self) -> Option<Key<'_>> {
        Key::parse(&self.key, self.root)
    }

    /// The keys of the namespace and of the definition whose deletion would also delete the earlier object.
    pub fn containers(&self) -> [Option<Bytes>; 2] {
        if !kubernetes::is_object(self.earlier_value()) {
            return [None, None];
        }
        self.containers_of_key()
    }

    /// The same for any object with this key.
    pub fn containers_of_key(&self) -> [Option<Bytes>; 2] {
        [
            self.kubernetes_key().map(|it| it.of_namespace()),
            kubernetes::definition_of(&self.key, self.root),
        ]
    }

    /// Whether this change writes or deletes an object of Kubernetes.
    pub fn is_object(&self) -> bool {
        self.removes_object() || kubernetes::is_object(self.earlier_value())
    }

    /// Empty if the key did not exist.
    pub fn earlier_value(&self) -> &[u8] {
        self.earlier.as_ref().map_or(&[], |(value, _)| value)
    }

    /// Whether the key was there and not terminating, and now is gone or may be terminating.
    pub fn is_deleted(&self) -> bool {
        self.earlier_state().is_some_and(|it| !it.is_closed())
            && (self.seen == 0 || self.state != State::Live)
    }

    /// Whether this change ends the deletion of an object, and keeps its labels, annotations and finalizers.
    pub fn only_stops_deletion(&self) -> bool {
        self.closed
            .as_ref()
            .is_some_and(|it| kubernetes::keeps_protection(self.earlier_value(), it))
            && self.is_deleted()
            && !self.removes_object()
    }

    /// Whether the labels, annotations and finalizers of `value` are the earlier ones, or those that this change replaces.
    pub fn knows_metadata(&self, value: &[u8]) -> bool {
        let mut known = self.closed.as_deref().into_iter().chain([self.earlier_value()]);
        self.closed.is_none() || known.any(|it| kubernetes::keeps_protection(it, value))
    }

    pub fn earlier_state(&self) -> Option<State> {
        self.earlier.as_ref().map(|(value, _)| State::of(value))
    }

    /// Whether `value` is the earlier object of Kubernetes, or the one that this change replaces.
    pub fn is_same_object(&self, value: &[u8]) -> bool {
        let uid = kubernetes::uid(value);
        uid == self.current_uid
            || self.earlier.as_ref().is_some_and(|it| kubernetes::uid(&it.0) == uid)
    }

    /// The name of the namespace that this key describes.
    pub fn namespace(&self) -> Option<&str> {
        self.kubernetes_key().filter(Key::is_namespace).map(|it| it.namespace)
    }

    /// Whether this change brings back a namespace that is gone or closed.
    pub fn revives_namespace(&self) -> bool {
        self.namespace().is_some()
            && (self.seen == 0 || self.state.is_closed())
            && self.earlier_state() == Some(State::Live)
    }

    /// Whether this change deletes an object of Kubernetes, or may replace it by another one with the same name.
    pub fn removes_object(&self) -> bool {
        (self.state == State::Encrypted || self.current_uid.is_some())
            && match (&self.current_uid, kubernetes::uid(self.earlier_value())) {
                (Some(current), Some(earlier)) => *current != earlier,
                _ => self.created != self.current_created,
            }
    }

    /// The ID of that object, unless it is encrypted.
    pub fn removed_uid(&self) -> Option<&Vec<u8>> {
        self.current_uid.as_ref().filter(|_| self.removes_object())
    }

    /// Whether the deletion of `namespace` may have caused this difference.
    pub fn is_lost_with(&self, namespace: &str) -> bool {
        if self.is_owned_by_namespace && self.is_deleted() {
            return true;
        }
        let (Some(key), Some(_)) = (self.kubernetes_key(), &self.earlier) else { return false };
        // A controller replaces this account with an empty one.
        let is_replaced = (key.resource, key.name) == ("serviceaccounts", "default");
        key.namespace == namespace && (key.is_namespace() || is_replaced || self.is_deleted())
    }

    /// Whether somebody has created this object of `namespace`, or one that it has owned, anew. Kubernetes itself does that
    /// with its CA, and with the endpoints of services.
    pub fn is_created_again(&self, namespace: &str) -> bool {
        let is_within = self
            .kubernetes_key()
            .is_some_and(|it| it.namespace == namespace && it.name != "kube-root-ca.crt");
        let is_derived = memchr::memmem::find(&self.key, b"/services/endpoints/").is_some();
        (is_within || self.is_owned_by_namespace)
            && self.seen != 0
            && self.earlier.as_ref().is_some_and(|it| kubernetes::uid(&it.0) != self.current_uid)
            && !is_derived
            && !self.is_lock
            && !self.is_lost_with(namespace)
    }

    pub fn has_owners(&self) -> bool {
        !kubernetes::owners(self.earlier_value()).is_empty()
    }

    /// Whether Kubernetes may delete the earlier object for lack of an owner. Encryption hides the owners.
    pub fn may_have_owners(&self) -> bool {
        match self.earlier_state() {
            Some(State::Live) => self.has_owners(),
            state => state == Some(State::Encrypted),
        }
    }

    /// Whether the earlier value is an object of Kubernetes that should stay.
    pub fn restores_lasting_object(&self) -> bool {
        self.earlier.as_ref().is_some_and(|(value, lease)| {
            *lease == 0
                && !self.is_lock
                && kubernetes::is_object(value)
                && !State::of(value).is_closed()
        })
    }

    /// Returns the reason why the restored object is lost, given its `current` value. `None` if it is intact.
    pub fn why_lost(&self, current: Option<&[u8]>) -> Option<&'static str> {
        let Some(value) = current else {
            return Some("Kubernetes has deleted it; its owner may be gone");
        };
        match State::of(value) {
            _ if value == self.earlier_value() => None,
            State::Encrypted => Some("it is encrypted and has changed, so it may be terminating"),
            State::Terminating => Some("Kubernetes is deleting it; its owner may be gone"),
            _ => (kubernetes::uid(value) != kubernetes::uid(self.earlier_value()))
                .then_some("another object has its name"),
        }
    }

    /// The change that creates the key again with the encrypted value that this one has overwritten.
    pub fn taken_back(&self) -> Option<Change> {
        Some(Change { seen: 0, earlier: Some(self.encrypted.clone()?), ..self.clone() })
    }

    /// Whether this key was an object outside of all namespaces that had an owner, such as a namespace.
    pub fn is_owned_cluster_object(&self) -> bool {
        self.kubernetes_key().is_none() && self.has_owners()
    }

    /// Whether this change brings back an object of Kubernetes whose deletion the controllers may remember.
    pub fn revives_object(&self) -> bool {
        kubernetes::is_object(self.earlier_value()) && (self.is_deleted() || self.removes_object())
    }

    /// Whether an object that may be live would get other owners than it is known to have.
    pub fn changes_owners(&self) -> bool {
        self.seen != 0
            && !self.state.is_closed()
            && kubernetes::owners(self.earlier_value()) != self.current_owners
    }

    /// Whether this change overwrites an object, and encryption hides whether the earlier one is the same.
    pub fn hides_uid(&self) -> bool {
        self.seen != 0
            && self.earlier_state().is_some_and(|it| [it, self.state].contains(&State::Encrypted))
    }

    /// Whether a live object would depend only on owners that it does not have now. The garbage collector may remember them as
    /// missing, even if they exist again.
    pub fn replaces_owners(&self) -> bool {
        let owners = kubernetes::owners(self.earlier_value());
        self.seen != 0
            && self.state == State::Live
            && !owners.is_empty()
            && !owners.iter().any(|it| self.current_owners.contains(it))
    }

    /// Whether an object that may be live would get owners that cannot be compared with its current ones.
    pub fn hides_owners(&self) -> bool {
        self.hides_uid() && !self.state.is_closed() && self.may_have_owners()
    }

    fn bytes(&self) -> usize {
        3 * self.key.len() + self.earlier.as_ref().map_or(0, |(value, _)| value.len())
    }
}

/// Compares two states of a range of keys, page by page, and keeps only the differences.
#[derive(Default)]
pub(crate) struct Difference {
    /// The earlier keys that no current key has matched yet.
    earlier: BTreeMap<Bytes, KeyValue>,
    changes: BTreeMap<Bytes, Change>,
}

impl Difference {
    /// Adds keys of the earlier state. Each must come before the current version of the same key.
    pub fn add_earlier(&mut self, page: Vec<KeyValue>) {
        self.earlier.extend(page.into_iter().map(|kv| (kv.key.clone(), kv)));
    }

    pub fn add_current(&mut self, page: Vec<KeyValue>) {
        for now in page {
            let earlier = self.earlier.remove(&now.key);
            let created = earlier.as_ref().map_or(i64::MAX, |kv| kv.create_revision);
            if earlier.as_ref().is_none_or(|kv| (&kv.value, kv.lease) != (&now.value, now.lease)) {
                let (is_lock, state) =
                    (earlier.iter().chain([&now]).any(is_lock), State::of(&now.value));
                // Copies let go of the page that the key and the value are part of.
                let key = Bytes::copy_from_slice(&now.key);
                let earlier = earlier.map(|kv| (Bytes::copy_from_slice(&kv.value), kv.lease));
                self.changes.insert(
                    key.clone(),
                    Change {
                        key,
                        seen: now.mod_revision,
                        earlier,
                        created,
                        is_lock,
                        state,
                        current_uid: kubernetes::uid(&now.value),
                        current_owners: kubernetes::owners(&now.value),
                        closed: state.is_closed().then(|| Bytes::copy_from_slice(&now.value)),
                        current_created: now.create_revision,
                        encrypted: (state == State::Encrypted)
                            .then(|| (Bytes::copy_from_slice(&now.value), now.lease)),
                        root: None,
                        is_owned_by_namespace: false,
                        stage: 0,
                    },
                );
            }
        }
    }

    /// The changes, in key order.
    pub fn finish(mut self) -> Vec<Change> {
        for (key, kv) in self.earlier {
            let (is_lock, earlier) = (is_lock(&kv), Some((kv.value, kv.lease)));
            self.changes.insert(
                key.clone(),
                Change {
                    key,
                    seen: 0,
                    earlier,
                    created: kv.create_revision,
                    is_lock,
                    state: State::Live,
                    current_uid: None,
                    current_owners: Vec::new(),
                    closed: None,
                    current_created: 0,
                    encrypted: None,
                    root: None,
                    is_owned_by_namespace: false,
                    stage: 0,
                },
            );
        }
        self.changes.into_values().collect()
    }
}

/// The names of the namespaces among `changes`.
pub(crate) fn names<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Vec<String> {
    changes.into_iter().filter_map(Change::namespace).map(str::to_owned).collect()
}

/// Sorts the changes into the order in which their keys were first created, with deletions last. Kubernetes deletes an
/// object whose owner is missing, and owners are older. Namespaces come after all that, so that controllers create nothing too early.
pub(crate) fn sort_for_writing(changes: &mut [Change]) {
    changes.sort_by_key(|change| (change.namespace().is_some(), change.created));
}

/// Takes as many of the first `changes` as fit into one transaction, but at least one.
pub(crate) fn batch(changes: &[Change]) -> &[Change] {
    let mut bytes = 0;
    let fitting = changes.iter().take(TXN_OPS_MAX).take_while(|change| {
        bytes += change.bytes();
        bytes <= TXN_BYTES_MAX && change.stage == changes[0].stage
    });
    &changes[..fitting.count().max(1).min(changes.len())]
}

/// A transaction that makes all `changes` if none of their keys has changed, and nothing otherwise.
pub(crate) fn transaction(changes: &[Change]) -> pb::TxnRequest {
    let mut txn = pb::TxnRequest::default();
    for Change { key, seen, earlier, .. } in changes.iter().cloned() {
        txn.compare.push(pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(seen)),
            ..Default::default()
        });
        let request = match earlier {
            Some((value, lease)) => {
                Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
            }
            None => {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
        };
        txn.success.push(pb::RequestOp { request: Some(request) });
    }
    txn
}

/// Marks a transaction for [`find_earlier_undo`].
pub(crate) fn signed(mut txn: pb::TxnRequest) -> pb::TxnRequest {
    let (result, target_union) =
        (CompareResult::NotEqual as i32, Some(TargetUnion::ModRevision(SIGNATURE)));
    txn.compare.extend(txn.compare.first().cloned().map(|it| pb::Compare {
        result,
        target_union,
        ..it
    }));
    txn
}

/// A marked transaction without any effect, for a `change` whose own request has no room for the mark.
pub(crate) fn signature_of(change: &Change) -> pb::TxnRequest {
    signed(transaction(&[Change { seen: SIGNATURE, earlier: None, ..change.clone() }]))
}

/// Returns a key of `changes` that an undo has written in `segments`, after the index `after`.
pub(crate) fn find_earlier_undo(
    source: &mut Source<'_>,
    (segments, after): (&[SegmentName], u64),
    changes: &[Change],
) -> Result<Option<Bytes>, String> {
    let keys: BTreeSet<&Bytes> = changes.iter().map(|it| &it.key).collect();
    for segment in segments {
        let (name, content) = source.segment_or_merged(*segment)?;
        for (_, data) in
            content.entries.into_iter().skip(after.saturating_sub(name.from.index) as usize)
        {
            if let Ok(envelope::Request::Txn(txn)) = envelope::unwrap(data).map(|it| it.request)
                && txn
                    .compare
                    .last()
                    .is_some_and(|it| it.target_union == Some(TargetUnion::ModRevision(SIGNATURE)))
                && let Some(found) = txn.compare.iter().find(|it| keys.contains(&it.key))
            {
                return Ok(Some(found.key.clone()));
            }
        }
    }
    Ok(None)
}
