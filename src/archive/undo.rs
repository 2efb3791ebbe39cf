//! Finds the writes that return keys to an earlier state. Each write is guarded, so that it fails if its key has changed.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{self as pb, request_op::Request};
use crate::proto::mvccpb::KeyValue;

/// Limits of one transaction: half of what etcd allows by default.
const TXN_OPS_MAX: usize = 64;
const TXN_BYTES_MAX: usize = 768 << 10;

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
}

impl Change {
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
            let earlier = earlier.map(|kv| (kv.value, kv.lease));
            if earlier != Some((now.value, now.lease)) {
                // Copies let go of the page that the key and the value are part of.
                let key = Bytes::copy_from_slice(&now.key);
                let earlier = earlier.map(|(value, lease)| (Bytes::copy_from_slice(&value), lease));
                self.changes
                    .insert(key.clone(), Change { key, seen: now.mod_revision, earlier, created });
            }
        }
    }

    /// The changes, in key order.
    pub fn finish(mut self) -> Vec<Change> {
        for (key, kv) in self.earlier {
            let earlier = Some((kv.value, kv.lease));
            self.changes
                .insert(key.clone(), Change { key, seen: 0, earlier, created: kv.create_revision });
        }
        self.changes.into_values().collect()
    }
}

/// Sorts the changes into the order in which their keys were first created, with deletions last. Kubernetes deletes an
/// object whose owner is missing, and owners are older.
pub(crate) fn sort_for_writing(changes: &mut [Change]) {
    changes.sort_by_key(|change| change.created);
}

/// Takes as many of the first `changes` as fit into one transaction, but at least one.
pub(crate) fn batch(changes: &[Change]) -> &[Change] {
    let mut bytes = 0;
    let fitting = changes.iter().take(TXN_OPS_MAX).take_while(|change| {
        bytes += change.bytes();
        bytes <= TXN_BYTES_MAX
    });
    &changes[..fitting.count().max(1).min(changes.len())]
}

/// Whether the failed transaction for one `change` has found its key as the change would leave it.
pub(crate) fn is_done_already(change: &Change, response: &pb::TxnResponse) -> bool {
    match response.responses.first().and_then(|op| op.response.as_ref()) {
        Some(pb::response_op::Response::ResponseRange(found)) => {
            found.kvs.first().map(|kv| (kv.value.clone(), kv.lease)) == change.earlier
        }
        _ => false,
    }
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
    if let [Change { key, .. }] = changes {
        let read =
            Request::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
        txn.failure.push(pb::RequestOp { request: Some(read) });
    }
    txn
}
